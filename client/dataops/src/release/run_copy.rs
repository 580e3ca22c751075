//! The files of a version in its run, and in that run's logged models. They are erased with it.

use weft_client::erasures::{CopySearch, RunCopies, VersionTrace};
use weft_client::{Ino, Refusal, Volume, VolumeId, XattrMode, XattrName};
use weft_core::access::guard::SOURCE_XATTR;

use super::erase::permitted;
use super::run_search::NamedRuns;
use super::staging::Staged;
use super::{ErasePlan, Holder, HolderKind, Ledger, Source};
use crate::error::{At, Error, Result, optional, visible};
use crate::mount;
use crate::path::{self, join};
use crate::tracking::experiment_of;

impl Staged {
    /// The manifest names only the source of a registration, and by a URI.
    pub(super) async fn set_source(&self, source: &Source) -> Result<()> {
        let Ledger { fs, volume, path, .. } = &self.ledger;
        let source = match source {
            Source::Cluster(dir) => Some(Box::pin(path::canonicalize(fs, dir)).await?),
            // The directory of a bare file name is empty.
            Source::Local(dir) => visible(Box::pin(mount::cluster_path(fs, &dir.join("."))).await)?.flatten(),
        };
        let Some(source) = source else { return Ok(()) };
        if experiment_of(&source).is_none() {
            return Ok(());
        }

        let name = XattrName::parse(SOURCE_XATTR).expect("a valid name");
        volume.set_xattr(fs.cred(), self.ino, name, source.into(), XattrMode::Set).await.at(path)
    }
}

impl Ledger {
    /// Without a reason, only adds them to the plan. Returns the volumes that were searched.
    pub(super) async fn erase_run_copies(
        &self,
        trace: &VersionTrace,
        reason: Option<&str>,
        plan: &mut ErasePlan,
    ) -> Result<Vec<Volume>> {
        let Some(files) = &trace.files else {
            if trace.tree.is_some() {
                let run = trace.sources.first().map_or_else(String::new, |source| format!(", as in {source}"));
                let why = "its manifest is missing, unreadable, malformed or too long";
                plan.leave(format!("{why}: delete any copies in its run{run}"));
            }
            return Ok(Vec::new());
        };

        let mut named = NamedRuns::parse(&trace.sources);
        let mut search = CopySearch::default();
        search.files.clone_from(files);

        // The source has a search of its own, which nothing in the rest of the run can prevent.
        let mut volumes = Vec::new();
        match (&named.source, &named.given) {
            (Some(source), _) => {
                search.is_source = true;
                volumes.extend(Box::pin(self.erase_in(source, &mut search, reason, plan)).await?);
            }
            (None, Some(uri)) if uri.starts_with("models:/") => {
                plan.warnings.push(format!("it is a copy of the version {uri}, which needs an erasure of its own"));
            }
            (None, Some(uri)) => {
                plan.leave(format!("files in {uri} stay: that is no run or logged model of this cluster"))
            }
            (None, None) => {}
        }

        search.is_source = false;
        Box::pin(self.add_related(&mut named, plan)).await?;
        for owner in &named.own {
            let artifacts = join(owner, "artifacts");
            if named.source.as_ref() != Some(&artifacts) {
                search.skip =
                    named.source.as_deref().and_then(|path| path.strip_prefix(artifacts.as_str())).map(String::from);
                volumes.extend(Box::pin(self.erase_in(&artifacts, &mut search, reason, plan)).await?);
            }
        }

        Box::pin(self.list_siblings(trace, &named.own, plan)).await;

        search.skip = None;
        for owner in &named.inputs {
            Box::pin(self.report_copies(&join(owner, "artifacts"), &mut search, plan)).await?;
        }
        Ok(volumes)
    }

    /// Removes nothing: an input may be a base model, which must outlast what was derived from it.
    async fn report_copies(&self, path: &str, search: &mut CopySearch, plan: &mut ErasePlan) -> Result<()> {
        let mut found = ErasePlan::default();
        self.erase_in(path, search, None, &mut found).await?;

        for file in found.artifacts {
            plan.leave(format!(
                "the copy {file} stays, because it belongs to an input: delete it, unless it is harmless"
            ));
        }
        for Holder { kind, name } in found.holders {
            if kind != HolderKind::Input {
                plan.leave(format!("copies in its input {path} stay until the {} {name} is deleted", kind.name()));
            }
        }
        for warning in found.incomplete {
            plan.leave(warning);
        }
        Ok(())
    }

    /// Returns the volume, if it was searched.
    async fn erase_in(
        &self,
        path: &str,
        search: &mut CopySearch,
        reason: Option<&str>,
        plan: &mut ErasePlan,
    ) -> Result<Option<Volume>> {
        let (volume, copies) =
            match self.erase_copies(experiment_of(path).unwrap_or_default(), path, search, reason).await {
                Err(error) if is_out_of_reach(&error) => {
                    plan.holders.push(Holder { kind: HolderKind::Input, name: path.into() });
                    plan.leave(format!("any copies in {path} stay until they are deleted: {error}"));
                    return Ok(None);
                }
                searched => searched?,
            };
        self.list_holders(volume.id(), &copies, plan).await?;

        if !search.is_source {
            plan.artifacts.extend(copies.removed.iter().map(|file| format!("{path}{file}")));
        } else if !copies.removed.is_empty() {
            plan.artifacts.push(path.into());
        } else {
            plan.warnings.push(format!("its files are no longer in {path}: any that were moved out of the run stay"));
        }
        if search.is_source && copies.has_other_files {
            plan.warnings.push(format!("files in {path} that have other contents stay"));
        }

        for file in copies.spared {
            plan.holders.push(Holder { kind: HolderKind::Input, name: format!("{path}{file}") });
        }
        for file in copies.rewritten {
            plan.holders.push(Holder { kind: HolderKind::Input, name: format!("{path}{file}") });
            plan.leave(format!(
                "{path}{file} stays, because it is a copy in only some of its volumes and snapshots: delete the file, \
                 or the snapshots and clones in which it differs"
            ));
        }
        for dir in copies.unsearched {
            plan.leave(format!("{path}{dir} lies behind a symlink or in another volume: delete any copies there"));
        }
        Ok(Some(volume))
    }

    /// The leader follows `path` from `above`, or from a directory above that.
    pub(super) async fn erase_copies(
        &self,
        above: &str,
        path: &str,
        search: &mut CopySearch,
        reason: Option<&str>,
    ) -> Result<(Volume, RunCopies)> {
        let (volume, dir, rest) = self.approach(above, path).await?;
        search.dir = dir;
        search.path = rest;

        let copies = volume.erase_copies(self.fs.cred(), search, reason).await.at(path)?;
        Ok((volume, copies))
    }

    /// An experiment may be closed to the governor, or be only in snapshots. Returns the nearest directory that is
    /// neither, and the rest of `target`, which the leader follows.
    pub(super) async fn approach(&self, experiment: &str, target: &str) -> Result<(Volume, Ino, String)> {
        let mut above = experiment;
        while !above.is_empty() && permitted(optional(self.fs.metadata(above).await))?.flatten().is_none() {
            above = path::split(above).0;
        }

        let dir = self.fs.locate(join(above, "")).await?;
        Ok((dir.volume, dir.found.ino, target[above.len()..].to_string()))
    }

    async fn list_holders(&self, own: VolumeId, copies: &RunCopies, plan: &mut ErasePlan) -> Result<()> {
        let volumes = self.fs.client().volumes().await?;
        for (id, snapshot) in &copies.holders {
            let name = volumes.iter().find(|each| each.id == *id).map_or_else(|| id.to_string(), |it| it.name.clone());
            let holder = match snapshot {
                Some(snapshot) => Holder { kind: HolderKind::Snapshot, name: format!("{name}@{snapshot}") },
                None if *id != own => Holder { kind: HolderKind::Clone, name },
                None => continue,
            };
            if plan.holders.iter().all(|known| known.name != holder.name) {
                plan.holders.push(holder);
            }
        }
        Ok(())
    }
}

/// Whether no repetition could remove the files. A publisher chooses the source, so this must not prevent an erasure.
pub(super) fn is_out_of_reach(error: &Error) -> bool {
    let is_unfit = matches!(error.refusal(), Some(Refusal::Invalid { .. } | Refusal::TooLarge { .. }));
    is_unfit || error.is_bad_path() || error.is_gone() || error.is_unwritable()
}
