//! Finds the runs and logged models in which an erasure looks for a version's files.

use std::collections::BTreeSet;

use weft_client::{Ino, Volume};
use weft_core::limits::MAX_READDIR;

use super::run_copy::is_out_of_reach;
use super::{ErasePlan, Ledger};
use crate::error::{At, Result};
use crate::path::{components, join, split};
use crate::tracking::{ModelId, Roots, RunId, experiment_of, source_path};

/// What the sources of a version's trace name. Runs and logged models are given by their directories.
#[derive(Default)]
pub(super) struct NamedRuns {
    /// The path or URI from which the version was published.
    pub(super) given: Option<String>,
    /// Its path, if it is among artifacts.
    pub(super) source: Option<String>,
    /// Those that made the version.
    pub(super) own: BTreeSet<String>,
    /// Those from which it was only derived.
    pub(super) inputs: BTreeSet<String>,
    /// Unless these directories exist, the search is in the wrong place.
    expected: BTreeSet<String>,
}

impl NamedRuns {
    /// The leader puts the manifest's inputs last, each as `run:` or `input:` with a directory or an id.
    pub(super) fn parse(sources: &[String]) -> NamedRuns {
        let mut named = NamedRuns::default();
        let mut root = Roots::default().experiments;
        for text in sources {
            if let Some((tag @ ("run" | "input"), name)) = text.split_once(':') {
                let is_path = name.starts_with('/');
                let owner = if is_path { Some(live_path(name)) } else { owner_path(&root, name) };
                let Some(owner) = owner else { continue };
                named.require(&owner, is_path);

                let set = if tag == "run" && named.given.is_none() { &mut named.own } else { &mut named.inputs };
                set.insert(owner);
            } else if named.given.is_none() {
                named.given = Some(text.clone());
                let Some(source) = source_path(text).as_deref().map(live_path) else { continue };
                let Some(home) = experiment_of(&source) else { continue };
                root = split(home).0.to_string();

                let names: Vec<&str> = components(&source[home.len()..]).take(2).collect();
                let owner = join(home, names.join("/"));
                named.require(&owner, text.starts_with('/'));
                named.own.insert(owner);
                named.source = Some(source);
            } else if let Some(owner) = owner_path(&root, split(text).1) {
                // Beside its source, a registration may name a run of another server.
                if named.source.is_none() {
                    named.require(&owner, false);
                }
                named.own.insert(owner);
            }
        }
        named
    }

    /// An id does not tell its gateway's root, and every root may have an experiment 0.
    fn require(&mut self, owner: &str, is_path: bool) {
        let dir = if is_path { experiment_above(owner) } else { owner };
        self.expected.insert(dir.to_string());
    }
}

impl Ledger {
    /// Adds the runs of the named models, and then all models that the runs have logged, in any experiment.
    pub(super) async fn add_related(&self, named: &mut NamedRuns, plan: &mut ErasePlan) -> Result<()> {
        for dir in &named.expected {
            if self.logged_models(dir, plan).await?.is_none() {
                plan.leave(format!(
                    "its experiment or run {dir} was not found: unless that is deleted or on another server, make it \
                     reachable there"
                ));
            }
        }

        let mut experiments: BTreeSet<String> =
            named.own.union(&named.inputs).map(|owner| experiment_above(owner).to_string()).collect();
        let roots: BTreeSet<String> = experiments.iter().map(|experiment| join(split(experiment).0, "")).collect();
        for root in roots {
            match Box::pin(self.list_experiments(&root, &mut experiments)).await {
                Err(error) if is_out_of_reach(&error) => plan.leave(format!(
                    "other experiments may have models of its run: erase it as a user who can list {root}: {error}"
                )),
                listed => listed?,
            }
        }

        let mut logged: Vec<(String, String)> = Vec::new();
        for experiment in experiments {
            let Some(models) = self.logged_models(&experiment, plan).await? else { continue };
            let root = split(&experiment).0;
            for (model, run) in models {
                logged.extend(owner_path(root, &model).zip(owner_path(root, &run)));
            }
        }

        add_logged(&mut named.own, &logged);
        add_logged(&mut named.inputs, &logged);
        named.inputs.retain(|owner| !named.own.contains(owner));
        Ok(())
    }

    /// Also those that only a snapshot or a clone has.
    async fn list_experiments(&self, root: &str, found: &mut BTreeSet<String>) -> Result<()> {
        let dir = self.fs.locate(root).await?;
        let mut volumes = vec![dir.volume.clone()];
        volumes.extend(dir.volume.relatives().await.at(root)?);

        for volume in volumes {
            let list = async {
                self.list_numbered(&volume, dir.found.ino, root, found).await?;
                for snapshot in volume.snapshots(self.fs.cred()).await.at(root)? {
                    self.list_numbered(&volume.at(&snapshot), dir.found.ino, root, found).await?;
                }
                Result::<()>::Ok(())
            };
            match list.await {
                Err(denial) if denial.is_denied() => {
                    found.extend(self.with_models(&volume, root).await?.ok_or(denial)?)
                }
                listed => listed?,
            }
        }
        Ok(())
    }

    /// The experiments that have logged models, from the leader's slower search. `None` if that hides a result's name.
    async fn with_models(&self, volume: &Volume, root: &str) -> Result<Option<BTreeSet<String>>> {
        let products = self.fs.client().products(self.fs.cred(), volume.info()).await?;
        let names = products.iter().map(|product| split(&product.path).1);
        if names.clone().any(|name| name.starts_with('#')) {
            return Ok(None);
        }
        Ok(Some(names.filter_map(|name| name.parse::<ModelId>().ok()).map(|id| join(root, id.experiment())).collect()))
    }

    async fn list_numbered(&self, volume: &Volume, dir: Ino, root: &str, found: &mut BTreeSet<String>) -> Result<()> {
        let mut after = None;
        loop {
            let page = match volume.readdir(self.fs.cred(), dir, after, MAX_READDIR, false).await.at(root) {
                Err(error) if error.is_absent() => return Ok(()),
                page => page?,
            };
            for entry in &page.entries {
                if let Ok(number) = entry.name.to_string().parse::<u32>() {
                    found.insert(join(root, number));
                }
            }

            after = page.entries.last().map(|entry| entry.name.clone());
            if page.end || after.is_none() {
                return Ok(());
            }
        }
    }

    /// Each model's id with that of its run. `None` if not even a snapshot has the directory.
    async fn logged_models(&self, path: &str, plan: &mut ErasePlan) -> Result<Option<Vec<(String, String)>>> {
        let listed = match self.approach(path, path).await {
            Ok((volume, dir, rest)) => volume.logged_models(self.fs.cred(), dir, &rest).await.at(path),
            Err(error) => Err(error),
        };

        match listed {
            Err(error) if error.is_gone() => Ok(None),
            Err(error) if is_out_of_reach(&error) => {
                plan.leave(format!("the logged models in {path} were not searched: {error}"));
                Ok(Some(Vec::new()))
            }
            listed => listed.map(Some),
        }
    }
}

fn add_logged(owners: &mut BTreeSet<String>, logged: &[(String, String)]) {
    for (model, run) in logged {
        if owners.contains(model) {
            owners.insert(run.clone());
        }
    }
    for (model, run) in logged {
        if owners.contains(run) {
            owners.insert(model.clone());
        }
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

fn experiment_above(owner: &str) -> &str {
    split(split(owner).0).0
}

/// A search starts in the live volume, and covers its snapshots.
fn live_path(path: &str) -> String {
    let Some((top, rest)) = path.split_once("/.snapshot/") else { return path.to_string() };
    join(top, rest.split_once('/').map_or("", |(_, below)| below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_run_itself_confirms_the_root_of_a_uri() {
        let id = format!("{:032}", 1);
        let by_uri = NamedRuns::parse(&[format!("runs:/{id}/model")]);
        assert_eq!(by_uri.expected, BTreeSet::from([format!("/experiments/0/runs/{id}")]));
        assert_eq!(by_uri.own, by_uri.expected);

        let by_path = NamedRuns::parse(&[format!("/v/.snapshot/s/0/runs/{id}/artifacts")]);
        assert_eq!(by_path.expected, BTreeSet::from(["/v/0".to_string()]));
    }
}
