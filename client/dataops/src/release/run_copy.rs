//! The files of a version in its run, and in that run's logged models. They are erased with it.

use std::collections::BTreeSet;

use weft_client::erasures::{CopySearch, RunCopies, VersionTrace};
use weft_client::{Ino, Refusal, Volume, VolumeId, XattrMode, XattrName};
use weft_core::access::guard::SOURCE_XATTR;

use super::erase::permitted;
use super::staging::Staged;
use super::{ErasePlan, Holder, HolderKind, Ledger, Source};
use crate::error::{At, Error, Result, optional};
use crate::path::{self, components, join};
use crate::tracking::{ModelId, Roots, RunId, experiment_of, source_path};

impl Staged {
    /// The manifest names only the source of a registration, and by a URI.
    pub(super) async fn set_source(&self, source: &Source) -> Result<()> {
        let Source::Cluster(source) = source else { return Ok(()) };
        if experiment_of(source).is_none() {
            return Ok(());
        }

        let Ledger { fs, volume, path, .. } = &self.ledger;
        let name = XattrName::parse(SOURCE_XATTR).expect("a valid name");
        volume.set_xattr(fs.cred(), self.ino, name, source.clone().into(), XattrMode::Set).await.at(path)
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
        let Some((first, uris)) = trace.sources.split_first() else { return Ok(Vec::new()) };

        let mut search = CopySearch::default();
        search.files.clone_from(files);

        // The source has a search of its own, which nothing in the rest of the run can prevent.
        let mut volumes = Vec::new();
        let source = source_path(first);
        if let Some(source) = &source {
            search.is_source = true;
            volumes.extend(Box::pin(self.erase_in(source, &mut search, reason, plan)).await?);
        } else if first.starts_with("models:/") {
            plan.warnings.push(format!("it is a copy of the version {first}, which needs an erasure of its own"));
        } else {
            plan.leave(format!("files in {first} stay: that is no run or logged model of this cluster"));
        }

        search.is_source = false;
        let owners = Box::pin(self.run_and_models(source.as_deref(), uris, plan)).await?;
        for owner in owners {
            let artifacts = join(&owner, "artifacts");
            if source.as_ref() != Some(&artifacts) {
                search.skip =
                    source.as_deref().and_then(|path| path.strip_prefix(artifacts.as_str())).map(String::from);
                volumes.extend(Box::pin(self.erase_in(&artifacts, &mut search, reason, plan)).await?);
            }
        }
        Ok(volumes)
    }

    /// The directories of the runs and logged models that a version names, of those models' runs, and of all models
    /// that these runs have logged.
    async fn run_and_models(
        &self,
        source: Option<&str>,
        uris: &[String],
        plan: &mut ErasePlan,
    ) -> Result<BTreeSet<String>> {
        let home = source.and_then(experiment_of);
        let root = home.map_or_else(|| Roots::default().experiments, |home| path::split(home).0.to_string());

        let mut named: BTreeSet<String> = uris.iter().filter_map(|uri| owner_path(&root, path::split(uri).1)).collect();
        if let Some((source, home)) = source.zip(home) {
            let names: Vec<&str> = components(&source[home.len()..]).take(2).collect();
            named.insert(join(home, names.join("/")));
        }

        let experiments: BTreeSet<String> =
            named.iter().map(|owner| path::split(path::split(owner).0).0.to_string()).collect();
        let mut logged: Vec<(String, String)> = Vec::new();
        for experiment in experiments {
            match self.logged_models(&experiment).await {
                Ok(models) => {
                    for (model, run) in models {
                        logged.extend(owner_path(&root, &model).zip(owner_path(&root, &run)));
                    }
                }
                // A registration may name a run of another server.
                Err(error) if error.is_gone() && home.is_some_and(|home| home != experiment) => {}
                Err(error) if error.is_gone() => plan.leave(format!(
                    "its experiment {experiment} was not found: unless that is deleted, make it reachable there"
                )),
                Err(error) if is_out_of_reach(&error) => {
                    plan.leave(format!("the logged models in {experiment} were not searched: {error}"));
                }
                Err(error) => return Err(error),
            }
        }

        for (model, run) in &logged {
            if named.contains(model) {
                named.insert(run.clone());
            }
        }
        for (model, run) in logged {
            if named.contains(&run) {
                named.insert(model);
            }
        }
        Ok(named)
    }

    async fn logged_models(&self, experiment: &str) -> Result<Vec<(String, String)>> {
        let (volume, dir, rest) = self.approach(experiment, experiment).await?;
        volume.logged_models(self.fs.cred(), dir, &rest).await.at(experiment)
    }

    /// Returns the volume, if it was searched.
    async fn erase_in(
        &self,
        path: &str,
        search: &mut CopySearch,
        reason: Option<&str>,
        plan: &mut ErasePlan,
    ) -> Result<Option<Volume>> {
        let (volume, copies) = match self.erase_copies(path, search, reason).await {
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

    async fn erase_copies(
        &self,
        path: &str,
        search: &mut CopySearch,
        reason: Option<&str>,
    ) -> Result<(Volume, RunCopies)> {
        let (volume, dir, rest) = self.approach(experiment_of(path).unwrap_or_default(), path).await?;
        search.dir = dir;
        search.path = rest;

        let copies = volume.erase_copies(self.fs.cred(), search, reason).await.at(path)?;
        Ok((volume, copies))
    }

    /// An experiment may be closed to the governor, or be only in snapshots. Returns the nearest directory that is
    /// neither, and the rest of `target`, which the leader follows.
    async fn approach(&self, experiment: &str, target: &str) -> Result<(Volume, Ino, String)> {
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

/// The directory of the run or logged model with this id, if it is one.
fn owner_path(root: &str, id: &str) -> Option<String> {
    match (id.parse::<RunId>(), id.parse::<ModelId>()) {
        (Ok(run), _) => Some(format!("{root}/{}/runs/{run}", run.experiment())),
        (_, Ok(model)) => Some(format!("{root}/{}/models/{model}", model.experiment())),
        _ => None,
    }
}

/// Whether no repetition could remove the files. A publisher chooses the source, so this must not prevent an erasure.
fn is_out_of_reach(error: &Error) -> bool {
    let is_unfit = matches!(error.refusal(), Some(Refusal::Invalid { .. } | Refusal::TooLarge { .. }));
    is_unfit || error.is_bad_path() || error.is_gone() || error.is_unwritable()
}
