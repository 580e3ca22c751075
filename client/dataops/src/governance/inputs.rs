//! The inodes that something is derived from, so that their policies can be asked for again before it is committed.
//!
//! A cluster without TLS has no policies, and is not asked.

mod links;
mod pathless;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::governance::Governance;
use weft_client::inheritance::Governing;
use weft_client::locate::DirLookup;
use weft_client::{Flags, Ino, Kind, Resolved, Volume, VolumeId};
use weft_core::access::EXECUTE;
use weft_core::governance::hints::Birth;

use super::inheritance::InputPolicies;
use super::name_index::{NameIndex, admitting};
use super::read_files::ReadFiles;
use super::resolved::{OriginInodes, ResolvedOrigin, ResolvedOrigins};
use super::{governance, now_s, policies, strict};
use crate::error::{At, Error, Result, optional, visible};
use crate::path::{canonicalize, split};

/// Inputs and sources, with the policies that they had when they were added.
#[derive(Clone, Default)]
pub(crate) struct Origins {
    pub(crate) policies: InputPolicies,
    /// Loaded for the first input that needs it.
    pub(crate) names: Option<Arc<NameIndex>>,
    /// Spent so far on searches for namesakes.
    pub(crate) search_time: Duration,
    /// Warnings about inputs whose policies are not known for certain.
    pub(crate) doubt: Option<String>,
    /// Set while the user can still spell an input differently, unlike one that a run has recorded.
    pub(crate) refuses_ambiguity: bool,
    /// Set for the inputs of a run that is an origin too. It has the policies of those that were removed since.
    pub(crate) ignores_removed: bool,
    /// The ambiguous inputs that were not refused.
    pub(crate) ambiguous: BTreeSet<String>,
    /// Where the result registers as a [consumer](super::consumers).
    pub(crate) paths: BTreeSet<String>,
    /// Those of `paths` that are directories, and count with all that is below them.
    pub(crate) trees: BTreeSet<String>,
    /// See [`ResolvedOrigins::locations`].
    pub(crate) locations: BTreeSet<String>,
    batches: Vec<Batch>,
    to_record: Vec<OriginInodes>,
    /// The files that were read, by the path of their input and their volume.
    files: BTreeMap<(String, VolumeId), Vec<Ino>>,
    /// The records of incomplete searches and of dangling links.
    gaps: BTreeSet<ResolvedOrigin>,
}

/// Inodes of one input, in one volume or snapshot.
#[derive(Clone)]
struct Batch {
    volume: Volume,
    inos: Vec<Ino>,
    input: String,
}

impl Origins {
    /// Adds the object at a path, which people know as `input`, without what is below it.
    pub(crate) fn add_path<'a>(&'a mut self, fs: &'a Fs, path: &'a str, input: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !fs.client().is_authenticated() {
                return Ok(());
            }

            let Resolved { volume, found } = fs.locate(path).await?;
            let governing = volume.governing(fs.cred(), &[found.ino]).await.at(path)?.pop().flatten();
            let governing = governing.ok_or_else(|| Error::NotFound(format!("{path} was removed")))?;
            self.policies.add(fs, &governing, input).await?;
            self.record(&volume, input, path).inos.insert(found.ino);
            self.note_files(path, (found.kind == Kind::File).then(|| (volume.id(), found.ino)));
            self.batches.push(Batch { volume, inos: vec![found.ino], input: input.into() });
            self.paths.insert(path.into());
            Ok(())
        })
    }

    /// Records files of the input at `path`, for a policy that they come under later.
    pub(crate) fn note_files(&mut self, path: &str, files: impl IntoIterator<Item = (VolumeId, Ino)>) {
        for (volume, ino) in files {
            self.files.entry((path.into(), volume)).or_default().push(ino);
        }
    }

    pub(crate) fn add_doubt(&mut self, doubt: String) {
        self.doubt = Some(match self.doubt.take() {
            Some(earlier) if earlier.contains(&doubt) => earlier,
            Some(earlier) => format!("{earlier}; {doubt}"),
            None => doubt,
        });
    }

    /// An error or a warning, by [`Origins::refuses_ambiguity`].
    pub(crate) fn add_ambiguity(&mut self, input: &str, why: String) -> Result<()> {
        if self.refuses_ambiguity {
            return Err(Error::Invalid(why));
        }
        self.ambiguous.insert(input.into());
        self.add_doubt(why);
        Ok(())
    }

    /// Takes over the warnings and gaps of another search.
    pub(crate) fn add_doubts_of(&mut self, other: Origins) {
        self.gaps.extend(other.gaps);
        if let Some(doubt) = other.doubt {
            self.add_doubt(doubt);
        }
    }

    pub(crate) fn passes_on_all(&self, policies: &[String]) -> bool {
        policies.iter().all(|policy| self.policies.passes_on(policy))
    }

    /// Fails closed for an input that was not searched completely: it may have any strict policy that admits the user.
    pub(crate) fn add_unsearched<'a>(&'a mut self, fs: &'a Fs, input: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !fs.client().is_authenticated() {
                return Ok(());
            }

            self.record_partial(input);
            for policy in admitting(fs).await? {
                if !self.policies.passes_on(&policy) {
                    self.policies.assume(&policy, input);
                    self.add_doubt(format!(
                        "{input} passes on policy {policy} as a precaution: to avoid that, name smaller directories, \
                         or their paths in the cluster"
                    ));
                }
            }
            Ok(())
        })
    }

    /// As [`Origins::add_unsearched`], for an input that is gone.
    pub(crate) async fn add_removed(&mut self, fs: &Fs, input: &str) -> Result<()> {
        if self.ignores_removed {
            return Ok(());
        }

        let before = self.doubt.clone();
        self.add_unsearched(fs, input).await?;
        if self.doubt != before {
            self.add_doubt(format!("{input} was not found, and may have been removed"));
        }
        Ok(())
    }

    /// Makes the result an orphan for a policy that becomes strict later.
    fn record_partial(&mut self, input: &str) {
        self.gaps.insert(ResolvedOrigin { path: input.into(), partial: true, ..ResolvedOrigin::default() });
    }

    /// Adds those of the inodes that exist. `path` is the input's in the cluster, or empty.
    pub(crate) async fn add_inodes(
        &mut self,
        fs: &Fs,
        inodes: Vec<(Volume, Ino)>,
        input: &str,
        path: &str,
    ) -> Result<()> {
        self.note_files(path, inodes.iter().map(|(volume, ino)| (volume.id(), *ino)));
        for mut batch in batches(inodes, input) {
            batch.inos.extend(batch.volume.moved_below(fs.cred(), &batch.inos).await.at(input)?);
            batch.add_to(fs, &mut self.policies).await?;
            self.record(&batch.volume, input, path).inos.extend(&batch.inos);
            self.batches.push(batch);
        }
        Ok(())
    }

    /// Adds the object at a path, what is below it, and what the links there lead to.
    pub(crate) fn add_tree<'a>(&'a mut self, fs: &'a Fs, path: &'a str, input: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.add_directories(fs, path, input).await?;
            self.add_links(fs, path).await
        })
    }

    /// As [`Origins::add_path`], with the directories below it. One that a policy closes to this user is no input.
    fn add_directories<'a>(&'a mut self, fs: &'a Fs, path: &'a str, input: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !fs.client().is_authenticated() {
                return Ok(());
            }
            self.add_path(fs, path, input).await?;
            let top = fs.locate(path).await?;
            self.record(&top.volume, input, path).trees.insert(top.found.ino);
            if top.found.kind == Kind::Directory {
                self.trees.insert(path.into());
                self.add_moved(fs, &top, input, path).await?;
            }
            if !has_subdirectories(&top) {
                return Ok(());
            }

            // Only a strict policy is worth a full walk, and inside a release nothing inherits by itself.
            let is_full = !top.found.flags().has(Flags::SEALED) && !fs.client().strict_policies().await?.is_empty();
            let attached = top.volume.attachments(fs.cred()).await.at(path)?.unwrap_or_default();
            let attached: Vec<String> = attached.into_iter().map(|(path, _)| path).collect();
            if !is_full && attached.is_empty() {
                return Ok(());
            }
            if !is_full && top.found.ino != Ino::ROOT && !may_lead_to(&attached, &canonicalize(fs, path).await?) {
                return Ok(());
            }

            let known = governance(fs).await?;
            let mut entered = HashSet::from([top.volume.id()]);
            let mut left = vec![path.to_string()];
            while let Some(dir) = left.pop() {
                if known.rules.policies.iter().all(|policy| self.policies.passes_on(&policy.name)) {
                    break;
                }

                let Some(below) = visible(subdirectories(fs, &dir, is_full).await)? else {
                    if is_searchable(fs, Path::new(&dir)).await? {
                        self.add_unsearched(fs, &dir).await?;
                    }
                    continue;
                };
                let inodes = below.iter().map(|(_, each)| (each.volume.clone(), each.found.ino)).collect();
                let mut answers = Vec::new();
                for batch in batches(inodes, input) {
                    answers.extend(batch.volume.governing(fs.cred(), &batch.inos).await.at(&dir)?);
                }

                let mut admitted = Vec::new();
                for ((path, each), governing) in below.into_iter().zip(answers) {
                    let Some(governing) = governing.filter(|governing| admits(&known, governing)) else { continue };
                    self.policies.add(fs, &governing, &path).await?;
                    let descends = has_subdirectories(&each) && (is_full || may_lead_to(&attached, &path));
                    // Junctions can form a cycle.
                    if descends && (each.found.ino != Ino::ROOT || entered.insert(each.volume.id())) {
                        left.push(path);
                    }
                    admitted.push((each.volume, each.found.ino));
                }
                self.batches.extend(batches(admitted, input));
            }
            Ok(())
        })
    }

    /// Adds what has moved under a policy, if `top` is a copy from before that.
    async fn add_moved(&mut self, fs: &Fs, top: &Resolved, input: &str, path: &str) -> Result<()> {
        let inos = top.volume.moved_below(fs.cred(), &[top.found.ino]).await.at(path)?;
        if !inos.is_empty() {
            let batch = Batch { volume: top.volume.clone(), inos, input: input.into() };
            batch.add_to(fs, &mut self.policies).await?;
            self.batches.push(batch);
        }
        Ok(())
    }

    /// As [`Origins::add_tree`], for an input whose identity the manifest has anyway.
    pub(crate) async fn add_identified(&mut self, fs: &Fs, path: &str, input: &str) -> Result<()> {
        let count = self.to_record.len();
        self.add_directories(fs, path, input).await?;
        self.to_record.truncate(count);
        self.add_links(fs, path).await
    }

    fn record(&mut self, volume: &Volume, input: &str, path: &str) -> &mut OriginInodes {
        let known = self.to_record.iter().position(|each| each.input == input && each.volume.is_same(volume));
        let at = known.unwrap_or(self.to_record.len());
        if known.is_none() {
            self.to_record.push(OriginInodes {
                volume: volume.clone(),
                input: input.into(),
                path: path.into(),
                inos: BTreeSet::new(),
                trees: BTreeSet::new(),
            });
        }
        &mut self.to_record[at]
    }

    /// The record for the result's document. `None` without TLS, where nothing is resolved.
    pub(crate) fn resolved<'a>(&'a self, fs: &'a Fs) -> BoxFuture<'a, Result<Option<ResolvedOrigins>>> {
        Box::pin(async move {
            if !fs.client().is_authenticated() {
                return Ok(None);
            }

            let mut origins = self.gaps.clone();
            for each in &self.to_record {
                origins.insert(each.resolve(fs).await?);
            }
            let files = self.read_files(fs).await?;
            Ok(Some(ResolvedOrigins { origins, locations: self.locations.clone(), files }))
        })
    }

    async fn read_files(&self, fs: &Fs) -> Result<Vec<ReadFiles>> {
        let mut all = Vec::new();
        for ((path, id), inos) in &self.files {
            let volume = fs.client().volume_by_id(*id).await?;
            let root = volume.find_directories(fs.cred(), &[Ino::ROOT]).await?.unwrap_or_default().pop();
            // Below feature level 12.
            let Some(DirLookup::Present { born, .. }) = root else { continue };

            let record = ReadFiles {
                path: path.clone(),
                root: Birth { ino: Ino::ROOT, time: born }.to_string(),
                volume: volume.info().name.clone(),
                volume_id: id.0,
                time: now_s(),
                inodes: inos.iter().map(|ino| (*ino, *ino)).collect(),
                approximate: false,
            };
            record.merge_into(&mut all);
        }
        Ok(all)
    }

    /// Lets a directory that has inherited [`Origins::policies`] also inherit those that have come since.
    pub(crate) async fn apply_new(&self, fs: &Fs, volume: &Volume, dir: Ino) -> Result<()> {
        let mut now = self.policies.clone();
        for batch in &self.batches {
            batch.add_to(fs, &mut now).await?;
        }
        if now.inherited() == self.policies.inherited() { Ok(()) } else { now.apply(fs, volume, dir).await }
    }

    /// Also passes on the policies that are not strict, unless they govern `target` already.
    /// Below feature level 12 nothing can inherit.
    pub(crate) async fn pass_on_to(&mut self, fs: &Fs, target: &str) -> Result<()> {
        let present = self.present_at(fs, target).await?;
        if self.policies.warning(target, &present).is_some() && strict::is_supported(fs).await? {
            self.policies.pass_on_except(&present);
        }
        Ok(())
    }

    /// [`InputPolicies::warning`] and [`Origins::doubt`]. `target` need not exist.
    pub(crate) async fn warning(&self, fs: &Fs, target: &str) -> Result<Option<String>> {
        let present = self.present_at(fs, target).await?;
        let all: Vec<String> = self.policies.warning(target, &present).into_iter().chain(self.doubt.clone()).collect();
        Ok((!all.is_empty()).then(|| all.join("; ")))
    }

    /// The policies of `target`, which matter only if an input has one that is not passed on.
    async fn present_at(&self, fs: &Fs, target: &str) -> Result<Vec<String>> {
        if self.policies.warning(target, &[]).is_none() {
            return Ok(Vec::new());
        }
        Box::pin(policies::nearest(fs, target, false)).await
    }
}

/// A user who may not list such a directory may still read what is below it.
async fn is_searchable(fs: &Fs, dir: &Path) -> Result<bool> {
    let Some(found) = visible(fs.locate(dir).await.map_err(Error::from))? else { return Ok(false) };
    Ok(visible(found.volume.access(fs.cred(), found.found.ino, EXECUTE).await.at(dir))?.is_some())
}

impl Batch {
    async fn add_to(&self, fs: &Fs, policies: &mut InputPolicies) -> Result<()> {
        let all = self.volume.governing(fs.cred(), &self.inos).await.at(&self.input)?;
        for governing in all.into_iter().flatten() {
            policies.add(fs, &governing, &self.input).await?;
        }
        Ok(())
    }
}

/// Keeps the order.
fn batches(inodes: Vec<(Volume, Ino)>, input: &str) -> Vec<Batch> {
    let mut all: Vec<Batch> = Vec::new();
    for (volume, ino) in inodes {
        match all.last_mut() {
            Some(last) if last.volume.is_same(&volume) => last.inos.push(ino),
            _ => all.push(Batch { volume, inos: vec![ino], input: input.into() }),
        }
    }
    all
}

fn has_subdirectories(dir: &Resolved) -> bool {
    dir.found.kind == Kind::Directory && dir.found.nlink != 2
}

/// Whether a directory's name occurs on the way to one of these paths in its volume.
fn may_lead_to(attached: &[String], dir: &str) -> bool {
    let through = format!("/{}/", split(dir).1);
    attached.iter().any(|path| path.contains(&through))
}

fn admits(known: &Governance, governing: &Governing) -> bool {
    let Some(user) = &known.caller else { return true };
    let mut all = governing.attached.iter().chain(&governing.strict);
    all.all(|policy| known.rules.decide_inherited(policy, user, now_s()).allows())
}

async fn subdirectories(fs: &Fs, dir: &str, with_junctions: bool) -> Result<Vec<(String, Resolved)>> {
    let mut found = Vec::new();
    let Some(mut entries) = optional(fs.read_dir(dir).await)? else { return Ok(found) };
    while let Some(entry) = entries.try_next().await? {
        if entry.kind() == Kind::Directory
            && (with_junctions || !entry.is_junction())
            && let Some(resolved) = visible(entry.locate().await.map_err(Error::from))?
        {
            found.push((entry.path().display().to_string(), resolved));
        }
    }
    Ok(found)
}
