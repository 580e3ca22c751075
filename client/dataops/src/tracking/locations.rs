//! From the URI or path of an input to what it names in the cluster, for the sake of its policies.

use futures::future::BoxFuture;
use weft_client::Flags;

use super::datasets::candidates;
use super::{Dataset, ModelId, RunId, Tracking};
use crate::error::{Error, Result, visible};
use crate::governance::inputs::Origins;
use crate::path::{components, join};
use crate::release::{Ledger, Ref};

/// How far a path leads.
enum Reached {
    /// To this object, or to a pattern that selects entries below it.
    Whole(String),
    /// To this directory. The rest is missing, or closed to this user.
    Part(String),
}

impl Tracking {
    pub(super) async fn add_dataset(&self, origins: &mut Origins, dataset: &Dataset) -> Result<()> {
        if let Some(id) = &dataset.release {
            return origins.add_tree(&self.fs, &join(&id.path, id.version), &id.to_string()).await;
        }

        if let Some(location) = dataset.location() {
            self.add_location(origins, &location).await?;
        }
        if dataset.name.starts_with('/') {
            self.add_location(origins, &dataset.name).await?;
        }
        Ok(())
    }

    /// Adds nothing for a location outside the cluster.
    pub(crate) fn add_location<'a>(&'a self, origins: &'a mut Origins, location: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !self.fs.client().is_authenticated() {
                return Ok(());
            }
            if let Some(("runs" | "models" | "mlflow-artifacts", rest)) = location.split_once(':') {
                return self.add_artifact(origins, location, rest).await;
            }

            let mut paths = candidates(location, &self.roots);
            let decoded = urlencoding::decode(location).unwrap_or(location.into());
            if decoded != location {
                paths.extend(candidates(&decoded, &self.roots));
            }

            for (nth, path) in paths.into_iter().enumerate() {
                match self.reach(&path).await? {
                    Reached::Whole(path) if !path.is_empty() => return origins.add_tree(&self.fs, &path, &path).await,
                    // The later candidates are guesses at a mount point.
                    Reached::Part(dir) if nth == 0 && !dir.is_empty() => origins.add_path(&self.fs, &dir, &dir).await?,
                    _ => {}
                }
            }
            Ok(())
        })
    }

    async fn add_artifact(&self, origins: &mut Origins, uri: &str, rest: &str) -> Result<()> {
        // An id also leads to a run or model that is deleted, or has its files elsewhere.
        let first = components(rest).next().unwrap_or_default();
        let mut paths = Vec::new();
        paths.extend(first.parse::<RunId>().ok().map(|id| self.run_path(id)));
        paths.extend(first.parse::<ModelId>().ok().map(|id| self.logged_model_path(id)));
        if let Some((owner, _)) = visible(Box::pin(self.find_source(uri)).await)? {
            paths.extend(self.path_below(&owner, "").ok());
        }

        for path in paths {
            visible(origins.add_tree(&self.fs, &path, uri).await)?;
        }
        Ok(())
    }

    /// Follows a path, in which `PATH@REF` and the `PATH` of releases stand for a version.
    async fn reach(&self, path: &str) -> Result<Reached> {
        let parts: Vec<&str> = components(path).collect();
        let mut dir = String::new();
        for (nth, part) in parts.iter().enumerate() {
            let next = join(&dir, part);
            let found = visible(self.fs.metadata(&next).await.map_err(Error::from))?;
            let (ledger, at) = match (found, part.split_once('@')) {
                (Some(attr), _) if attr.flags().has(Flags::LEDGER) && nth + 1 == parts.len() => (next, "latest"),
                (Some(_), _) => {
                    dir = next;
                    continue;
                }
                (None, Some((name, at))) => (join(&dir, name), at),
                (None, None) if part.contains(['*', '?', '[', '{']) => return Ok(Reached::Whole(dir)),
                (None, None) => return Ok(Reached::Part(dir)),
            };

            let resolve = async {
                let at = at.parse::<Ref>()?;
                Ledger::open(&self.fs, &ledger).await?.resolve(&at).await
            };
            if let Some(version) = visible(resolve.await)? {
                return Ok(Reached::Whole(join(&ledger, version)));
            }
            let exists = visible(self.fs.metadata(&ledger).await.map_err(Error::from))?.is_some();
            return Ok(Reached::Part(if exists { ledger } else { dir }));
        }
        Ok(Reached::Whole(dir))
    }
}
