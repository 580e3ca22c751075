//! Publishing: check the arguments, stage the files, seal them, and switch the tree to the next number.

use std::collections::BTreeMap;
use std::time::SystemTime;

use futures::future::{BoxFuture, LocalBoxFuture};
use serde::Serialize;
use weft_client::Expect;

use super::history::note;
use super::ledger::{Ledger, user_name};
use super::reference::LATEST;
use super::source::Listing;
use super::staging::Staged;
use super::upload::{Previous, Upload};
use super::{Content, Entry, Git, Info, Kind, MANIFEST, Manifest, Publisher, Reference, Release, Releases, Source};
use super::{alias, dependents, inputs, manifest, tree};
use crate::catalog::Catalog;
use crate::error::{Error, Result, optional};
use crate::governance::policies;
use crate::path::{self, join, name};

/// What to record with a version.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PublishOptions {
    /// Releases (`PATH@REF`), files or directories in the cluster that it was made from.
    pub inputs: Vec<String>,
    /// The environment that it was made in.
    pub env: Option<Reference>,
    /// Its parameters.
    pub params: BTreeMap<String, String>,
    /// Its metrics, which must be finite.
    pub metrics: BTreeMap<String, f64>,
    /// Its tags.
    pub tags: Vec<String>,
    /// An alias to point to it.
    pub alias: Option<String>,
    /// A description.
    pub message: String,
    /// The code that made it; see [`Git::of`].
    pub git: Option<Git>,
    /// Leave the catalog as it is.
    pub unlisted: bool,
}

/// The result of publishing.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Published {
    /// The new version.
    #[serde(flatten)]
    pub release: Release,
    /// The bytes that were sent. The others are shared with the source or the previous version.
    pub uploaded_bytes: u64,
    /// Problems that did not prevent it.
    pub warnings: Vec<String>,
}

impl Releases {
    /// Publishes a file or directory as the next version of `path`, which is created if necessary. The version
    /// appears whole and sealed, or not at all.
    pub async fn publish(&self, source: &Source, path: &str, options: &PublishOptions) -> Result<Published> {
        let (path, info) = (check_path(path)?, self.describe(options).await?);
        let listing = self.list_source(source).await?;
        policies::check_copy(&self.fs, &listing.origins, &path).await?;
        let ledger = Ledger::create(&self.fs, &path, self.kind, &info.publisher.name).await?;
        let draft = Manifest { info, files: Vec::new() };
        let staged = Staged::begin(&ledger, &draft).await?;
        let mut published = match self.fill(&staged, listing, draft.info, !options.unlisted).await {
            Ok(published) => published,
            Err(error) => {
                if let Err(error) = staged.abandon().await {
                    tracing::warn!(%error, "the staged files remain until the next publish");
                }
                return Err(error);
            }
        };
        if !options.unlisted {
            published.warnings.extend(match Catalog::new(self.fs.clone()).add(&path).await {
                Ok((_, warnings)) => warnings,
                Err(error) => vec![format!("{path} was not listed in the catalog: {error}")],
            });
        }
        if let Some(alias) = &options.alias {
            let release = &mut published.release;
            let set = self.alias(&path, alias, Some(release.info.version), None).await;
            let unset = |error| Error::Conflict(format!("{release} was published, but {alias} was not moved: {error}"));
            let alias = set.map_err(unset)?.alias;
            release.aliases.insert(0, alias);
        }
        Ok(published)
    }

    /// Checks everything but the source, so that a caller can fail before it produces the files.
    pub async fn check_publish(&self, path: &str, options: &PublishOptions) -> Result<()> {
        optional(self.ledger(&check_path(path)?).await)?;
        self.describe(options).await.map(drop)
    }

    fn list_source<'a>(&'a self, source: &'a Source) -> BoxFuture<'a, Result<Listing>> {
        Box::pin(async move {
            let shown = match source {
                Source::Local(path) => path.display().to_string(),
                Source::Cluster(path) => format!("weft:{path}"),
            };
            // uv cannot use a lock file without its project.
            let is_uv_lock = self.kind == Kind::Env && path::split(&shown).1 == "uv.lock";
            let companions: &[&str] = if is_uv_lock { &["pyproject.toml", ".python-version"] } else { &[] };
            let listing = Listing::of(&self.fs, source, companions).await?;
            if listing.entries.is_empty() {
                return Err(Error::Invalid(format!("{shown} is empty: there is nothing to publish")));
            }
            tree::check(&listing.entries).map_err(|why| Error::Invalid(format!("{shown}: {why}")))?;
            Ok(listing)
        })
    }

    /// The manifest's description, apart from what depends on the files and the version.
    fn describe<'a>(&'a self, options: &'a PublishOptions) -> BoxFuture<'a, Result<Info>> {
        Box::pin(async move {
            options.alias.as_deref().map(alias::check_name).transpose()?;
            if let Some((name, value)) = options.metrics.iter().find(|(_, value)| !value.is_finite()) {
                return Err(Error::Invalid(format!("the metric {name} is {value}, which is not a finite number")));
            }
            let uid = self
                .fs
                .client()
                .effective_cred(self.fs.cred())
                .map_err(|cause| weft_client::fs::Error::new("/", cause))?
                .uid;
            let (pin, mut inputs) = (inputs::new_pin_name(uid), Vec::new());
            for given in &options.inputs {
                let input = inputs::resolve(&self.fs, given, &pin).await?;
                if !inputs.contains(&input) {
                    inputs.push(input);
                }
            }
            let environment = match &options.env {
                Some(env) => Some(Releases::new(self.fs.clone(), Kind::Env).show(env).await?.id()),
                None => None,
            };
            let info = Info {
                format: manifest::FORMAT,
                kind: self.kind,
                version: 0,
                digest: manifest::digest(&[]),
                size: 0,
                file_count: 0,
                publisher: Publisher { name: user_name(&self.fs).await?, uid },
                time: String::new(),
                message: options.message.clone(),
                inputs,
                environment,
                git: options.git.clone(),
                params: options.params.clone(),
                metrics: options.metrics.clone(),
                tags: options.tags.clone(),
            };
            let draft = Manifest { info, files: Vec::new() };
            if draft.encode().len() > manifest::MAX_INFO_BYTES {
                return Err(Error::Invalid(
                    "the message, parameters and metrics exceed 1 MiB: put them in a file".into(),
                ));
            }
            Ok(draft.info)
        })
    }

    fn fill<'a>(
        &'a self,
        staged: &'a Staged,
        listing: Listing,
        info: Info,
        is_listed: bool,
    ) -> LocalBoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let (Listing { root, mut entries, .. }, ledger) = (listing, &staged.ledger);
            let mut warnings = ledger.empty_trash().await?;
            warnings.extend(inputs::pin(&self.fs, &info.inputs).await?);
            let previous = previous(ledger).await?;
            let upload = Upload { staged, root: &root, previous, progress: &*self.progress, uploaded: 0.into() };
            let mut top = upload.run(&mut entries).await?;
            staged.set_listed(is_listed).await?;
            let digest = manifest::digest(&entries);
            let size = entries.iter().map(Entry::size).sum();
            let file_count =
                entries.iter().filter(|entry| matches!(entry.content, Content::File { .. })).count() as u64;

            // The manifest holds the number and is sealed with the tree, so the number cannot be found by retrying.
            let _lock = ledger.lock().await?;
            let (last, version) = ledger.last_and_next().await?;
            if version > last + 1 {
                let why = "the cluster was restored or recovered, and may have lost versions with such numbers";
                warnings.push(format!("the numbers {} to {} were skipped: {why}", last + 1, version - 1));
            }

            let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
            let manifest = Manifest { info: Info { version, digest, size, file_count, time, ..info }, files: entries };
            top.push((name(MANIFEST)?, staged.write_manifest(&manifest).await?));
            upload.seal(staged.ino, top).await?;
            let info = manifest.info;
            warnings.extend(dependents::register(&self.fs, &ledger.path, &info).await?);
            let note = note("publish", &info.publisher.name);
            staged.publish(version, note.clone()).await?;

            let mut release = Release { path: ledger.path.clone(), aliases: Vec::new(), info };
            match ledger.set_alias(LATEST, Some(version), Expect::Any, note).await {
                Ok(()) => release.aliases.push(LATEST.into()),
                Err(error) => warnings.push(format!("@{LATEST} was not moved to {release}: {error}")),
            }
            Ok(Published { release, uploaded_bytes: upload.uploaded.into_inner(), warnings })
        })
    }
}

fn check_path(given: &str) -> Result<String> {
    let path = path::normalize(given)?;
    if path == "/" || path::split(&path).1.contains('@') {
        let why = "publish to a path such as /models/churn, without `@`: versions are numbered automatically";
        return Err(Error::Invalid(format!("{given}: {why}")));
    }
    Ok(path)
}

/// The newest version's files, if this user can read them.
async fn previous(ledger: &Ledger) -> Result<Previous> {
    let Some(version) = ledger.alias(LATEST).await? else { return Ok(Previous::default()) };
    let dir = join(&ledger.path, version);
    // Sharing only saves space, so an unreadable version must not prevent the next one.
    Ok(Manifest::read(&ledger.fs, &dir).await.map(|manifest| Previous::new(dir, manifest.files)).unwrap_or_default())
}
