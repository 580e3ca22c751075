//! Finds the inodes whose strict policies a new version inherits: those of its inputs, and of its source.

use std::path::Path;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use weft_client::Resolved;

use super::ledger::{CONCURRENCY, Ledger};
use super::{Info, Input, Provenance, Releases, Source};
use crate::error::{Error, Result, visible};
use crate::governance::inputs::Origins;
use crate::path::join;
use crate::tracking::Tracking;
use crate::{RevisionCache, mount};

impl Releases {
    /// What is published also inherits from these.
    pub(crate) fn deriving_from(self, origins: Origins) -> Releases {
        Releases { origins: Arc::new(origins), ..self }
    }

    pub(super) async fn origins_of_inputs(&self, info: &Info, provenance: &Provenance) -> Result<Origins> {
        let fs = &self.fs;
        let mut origins = Origins::clone(&self.origins);
        for id in info.dependencies() {
            origins.add_tree(fs, &join(&id.path, id.version), &id.to_string()).await?;
        }
        for input in &info.inputs {
            if let Input::Snapshot { path, .. } = input {
                origins.add_tree(fs, path, path).await?;
            }
        }

        // The URIs of a registration are its run's, and say nothing about the gateway's machine.
        if self.registration.is_some() {
            return Ok(origins);
        }

        let tracking = Tracking::new(fs.clone(), Arc::default(), Arc::new(RevisionCache::new(0)));
        for uri in &provenance.external_inputs {
            match self.mounted(uri).await? {
                Some(path) => origins.add_tree(fs, &path, &path).await?,
                None => tracking.add_location(&mut origins, uri).await?,
            }
        }
        Ok(origins)
    }

    /// The path in the cluster of a `file:` URI that leads to a mount.
    async fn mounted(&self, uri: &str) -> Result<Option<String>> {
        let Some(local) = uri.strip_prefix("file:") else { return Ok(None) };
        let local = urlencoding::decode(local).unwrap_or(local.into()).into_owned();
        if !Path::new(&local).exists() {
            return Ok(None);
        }
        Ok(visible(mount::cluster_path(&self.fs, Path::new(&local)).await)?.flatten())
    }

    /// Adds entries of a source, by their relative paths. Each may be in another volume, snapshot or mount.
    pub(crate) async fn add_source(&self, origins: &mut Origins, root: &Source, paths: &[String]) -> Result<()> {
        let fs = &self.fs;
        if !fs.client().is_authenticated() {
            return Ok(());
        }

        let inodes = match root {
            Source::Local(root) => {
                let whole = |path: &String| if path.is_empty() { root.clone() } else { root.join(path) };
                mount::inodes(fs, paths.iter().map(whole).collect()).await?
            }
            Source::Cluster(root) => {
                let found = stream::iter(paths).map(|path| async move {
                    let whole = if path.is_empty() { root.clone() } else { join(root, path) };
                    let Resolved { volume, found } = fs.locate(whole).await?;
                    Ok::<_, Error>((volume, found.ino))
                });
                found.buffered(CONCURRENCY).try_collect::<Vec<_>>().await?
            }
        };
        origins.add_inodes(fs, inodes, root.shown("").trim_start_matches("weft:")).await
    }
}

/// Notes a version in the runs that it names, so that it inherits from the inputs that they log later.
pub(super) async fn note_in_runs(ledger: &Ledger, version: u64, provenance: &Provenance) -> Result<()> {
    // A registration is noted by its model's name, and a copy inherits only from its origin.
    if provenance.registration.is_some() || provenance.origin.is_some() {
        return Ok(());
    }

    let tracking = Tracking::new(ledger.fs.clone(), Arc::default(), Arc::new(RevisionCache::new(0)));
    for uri in &provenance.external_inputs {
        tracking.note_consumer(uri, &join(&ledger.path, version)).await?;
    }
    Ok(())
}
