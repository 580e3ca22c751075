//! Annotations: what is learned about a version after it was sealed.
//!
//! Those of a version are the lines of one file in `.staging`, which is replaced on the condition that it is unchanged.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize, Serializer};
use weft_client::{Cred, Expect, FileMetadata, Refusal, Source, Switch};
use weft_core::limits::MAX_INLINE;

use super::erase::permitted;
use super::ledger::{CONCURRENCY, Ledger, lost_race, user_name};
use super::list::readable;
use super::reference::parse_version;
use super::{Info, Provenance, Reference, Release, Releases, Tags, manifest};
use crate::catalog::Catalog;
use crate::error::{At, Error, Result, optional};
use crate::path::{join, name};

const PREFIX: &str = "annotations-";
const SUFFIX: &str = ".jsonl";
/// For all annotations of one version.
const MAX_BYTES: usize = 1 << 20;

/// Metrics, tags or a comment, added to a version.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Annotation {
    /// When, in RFC 3339, by the author's clock. [`Releases::annotate`] sets it.
    pub time: String,
    /// The user's name. [`Releases::annotate`] sets it.
    pub author: String,
    /// They take the place of earlier metrics with the same names.
    pub metrics: BTreeMap<String, f64>,
    /// Further tags.
    pub tags: Vec<String>,
    /// Free text.
    pub comment: String,
    /// MLflow's tags, which have values. `None` removes one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
    /// It takes the place of the message in MLflow and in the console.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// MLflow's stage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stage: Option<String>,
    /// Whether the servers vouch for its author and time. It is never read from a file, which any publisher can write.
    #[serde(skip_deserializing, skip_serializing_if = "std::ops::Not::not")]
    pub verified: bool,
}

impl Annotation {
    fn is_only_comment(&self) -> bool {
        self.metrics.is_empty()
            && self.tags.is_empty()
            && self.labels.is_empty()
            && self.description.is_none()
            && self.stage.is_none()
    }

    /// What it says beside its metrics and tags, as phrases.
    pub fn remarks(&self) -> Vec<String> {
        let label = |(key, value): (&String, &Option<String>)| match value {
            Some(value) => format!("tag {key}={value}"),
            None => format!("removed tag {key}"),
        };
        let mut remarks: Vec<String> = self.labels.iter().map(label).collect();
        remarks.extend(self.description.as_ref().map(|text| format!("description: {text}")));
        remarks.extend(self.stage.as_ref().map(|stage| format!("stage {stage}")));

        if !self.comment.trim().is_empty() {
            remarks.push(self.comment.clone());
        }
        remarks
    }
}

/// All that is known about a version. Its JSON is that of [`Details::annotated`], with the other fields added.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Details {
    /// As it was published.
    pub release: Release,
    /// The rest of its manifest's description.
    pub provenance: Provenance,
    /// Oldest first.
    pub annotations: Vec<Annotation>,
}

impl Details {
    /// The version with the metrics and tags of its annotations.
    pub fn annotated(&self) -> Release {
        let mut release = self.release.clone();
        release.info.tags = Tags::of(self).listed;
        for annotation in &self.annotations {
            release.info.metrics.extend(annotation.metrics.clone());
        }
        release
    }
}

impl Serialize for Details {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Shown<'a> {
            #[serde(flatten)]
            release: Release,
            #[serde(flatten)]
            provenance: &'a Provenance,
            annotations: &'a [Annotation],
        }
        let shown = Shown { release: self.annotated(), provenance: &self.provenance, annotations: &self.annotations };
        shown.serialize(serializer)
    }
}

impl Releases {
    /// As [`Releases::show`], with annotations.
    pub async fn details(&self, reference: &Reference) -> Result<Details> {
        let ledger = self.ledger(&reference.path).await?;
        let version = ledger.resolve(&reference.at).await?;
        ledger.details(version, ledger.names().await?.aliases_of(version)).await
    }

    /// As [`Releases::versions`], with annotations.
    pub async fn all_details(&self, path: &str) -> Result<Vec<Details>> {
        let ledger = self.ledger(path).await?;
        let names = ledger.names().await?;

        let reads = stream::iter(names.versions.clone()).map(|each| ledger.details(each, names.aliases_of(each)));
        reads
            .buffered(CONCURRENCY)
            .filter_map(|read| std::future::ready(readable(read).transpose()))
            .try_collect()
            .await
    }

    /// The part of a version's manifest that [`Info`] lacks.
    pub async fn provenance(&self, release: &Release) -> Result<Provenance> {
        Ok(Info::read_with_provenance(&self.fs, &release.directory()).await?.1)
    }

    /// Adds an annotation to a version. Any reader may add a comment; the rest needs the right to publish there. Also
    /// returns warnings.
    pub async fn annotate(&self, reference: &Reference, mut annotation: Annotation) -> Result<(Details, Vec<String>)> {
        manifest::check_metrics(&annotation.metrics)?;
        annotation.tags = annotation.tags.iter().map(|tag| tag.trim().into()).collect();
        annotation.tags.retain(|tag| !tag.is_empty());
        if annotation.metrics.is_empty() && annotation.tags.is_empty() && annotation.remarks().is_empty() {
            return Err(Error::Invalid("the annotation is empty: give a metric, a tag or a comment".into()));
        }

        let ledger = self.ledger(&reference.path).await?;
        let version = ledger.resolve(&reference.at).await?;
        // Nothing is added to a version that is closed to this user.
        ledger.digest(version).await?;

        let mut warnings = Vec::new();
        let commented = match annotation.is_only_comment() {
            true => Box::pin(ledger.add_comment(version, &annotation.comment)).await,
            false => Ok(false),
        };
        match commented {
            Ok(true) => {}
            Ok(false) => ledger.store_annotation(version, &mut annotation).await?,
            // A publisher has more room in the file.
            Err(limit) if matches!(limit.refusal(), Some(Refusal::TooLarge { .. })) => {
                warnings.push(format!("the comment's author is not verified: {limit}"));
                permitted(ledger.store_annotation(version, &mut annotation).await)?.ok_or(limit)?;
            }
            Err(error) => return Err(error),
        }

        if !annotation.tags.is_empty() || !annotation.labels.is_empty() {
            warnings = Catalog::new(self.fs.clone()).refresh_version(&ledger.path, version).await;
        }
        Ok((ledger.details(version, ledger.names().await?.aliases_of(version)).await?, warnings))
    }
}

impl Ledger {
    pub(crate) async fn details(&self, version: u64, aliases: Vec<String>) -> Result<Details> {
        let (info, provenance) = Info::read_with_provenance(&self.fs, &join(&self.path, version)).await?;
        let release = Release { path: self.path.clone(), aliases, info: Info { version, ..info } };

        let annotations = permitted(self.annotations(version).await)?.unwrap_or_default();
        let annotations = Box::pin(self.with_comments(version, annotations)).await?;
        Ok(Details { release, provenance, annotations })
    }

    /// Oldest first, without the verified comments.
    pub(crate) async fn annotations(&self, version: u64) -> Result<Vec<Annotation>> {
        let (text, _) = self.read_annotations(version).await?;

        // Any publisher can write the file, so a line that does not parse must not hide the version.
        let lines = text.split(|byte| *byte == b'\n');
        Ok(lines.filter_map(|line| serde_json::from_slice(line).ok()).collect())
    }

    /// Removes the annotations of versions that are gone.
    pub(super) async fn sweep_annotations(&self) -> Result<()> {
        let entries: Vec<_> = self.fs.read_dir(self.staging_path()).await?.try_collect().await?;
        // Read afterwards, so that it has the version of every file that was listed and is still needed.
        let versions: BTreeSet<u64> = self.names().await?.versions;

        for entry in entries {
            let name = entry.name().to_string();
            let version =
                name.strip_prefix(PREFIX).and_then(|rest| parse_version(rest.strip_suffix(SUFFIX)?.as_bytes()));
            if version.is_some_and(|version| !versions.contains(&version)) {
                entry.remove().await?;
            }
        }
        Ok(())
    }

    /// The file's content, and the condition under which it is still that.
    async fn read_annotations(&self, version: u64) -> Result<(Bytes, Expect)> {
        let path = join(&self.staging_path(), file_name(version));
        loop {
            let Some(found) = optional(self.fs.metadata(&path).await)? else {
                return Ok((Bytes::new(), Expect::Absent));
            };
            let read = async {
                let file = self.volume.open(self.fs.cred(), found.ino, true, false).await?;
                file.read_at(0, MAX_BYTES.min(found.size as usize)).await
            };

            // A file that has been replaced may be reclaimed between the two requests.
            if let Some(text) = optional(read.await.at(&path))? {
                return Ok((text, Expect::Entry((&found).into())));
            }
        }
    }

    async fn store_annotation(&self, version: u64, annotation: &mut Annotation) -> Result<()> {
        annotation.author = user_name(&self.fs).await?;
        annotation.verified = false;

        loop {
            annotation.time = manifest::now();
            let appended = self.append_annotation(version, annotation).await;
            let was_created = matches!(appended.as_ref().err().and_then(Error::refusal), Some(Refusal::Exists { .. }));
            if !lost_race(&appended) && !was_created {
                return appended;
            }
        }
    }

    async fn append_annotation(&self, version: u64, annotation: &Annotation) -> Result<()> {
        let shown = format!("{}@{version}", self.path);
        let (earlier, expect) = self.read_annotations(version).await?;
        let line = serde_json::to_vec(annotation).expect("the keys are strings");
        let text = Bytes::from([&earlier[..], &line, b"\n"].concat());
        if text.len() > MAX_BYTES {
            return Err(Error::Invalid(format!("the annotations of {shown} would exceed 1 MiB: publish a report")));
        }

        // They are for the readers of the version, whatever the umask of the last author.
        let mode = self.version_dir(version).await?.mode & 0o666;
        let cred = Cred { umask: 0, ..self.fs.cred().clone() };
        let parent = self.staging().await?;

        let metadata = FileMetadata::default();
        let mut unnamed = None;
        let source = if text.len() <= MAX_INLINE as usize {
            Source::Inline { data: text, mode, metadata }
        } else {
            let file = unnamed.insert(self.volume.create_tmpfile(&cred, parent, mode).await.at(&shown)?.0);
            file.write_at(0, text).await.at(&shown)?;
            Source::Unnamed { ino: file.ino(), metadata }
        };

        let switch = Switch { parent, name: name(&file_name(version))?, expect, source, note: String::new() };
        self.volume.switch(&cred, switch).await.at(&shown).map(drop)
    }
}

fn file_name(version: u64) -> String {
    format!("{PREFIX}{version}{SUFFIX}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_annotation_decodes_and_encodes_to_the_same_bytes() {
        let stored = include_str!("../../fixtures/annotations.jsonl").trim_end();
        let annotation: Annotation = serde_json::from_str(stored).unwrap();

        assert_eq!(annotation.metrics["live_auc"], 0.87);
        assert_eq!(serde_json::to_string(&annotation).unwrap(), stored);
    }
}
