//! Finds the inodes whose strict policies a new version inherits: those of its inputs, and of its source.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use weft_client::Resolved;

use super::ledger::CONCURRENCY;
use super::listing::Listing;
use super::{Info, Input, Provenance, Releases, Source, mount_search};
use crate::error::{At, Error, Result, blocking, visible};
use crate::governance::inputs::Origins;
use crate::governance::name_index::admitting;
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
            let dir = join(&id.path, id.version);
            origins.add_identified(fs, &dir, &id.to_string()).await?;
            // It lists the new version among its dependents anyway.
            origins.paths.remove(&dir);
        }
        for input in &info.inputs {
            if let Input::Snapshot { path, .. } = input {
                origins.add_identified(fs, path, path).await?;
            }
        }

        // The URIs of a registration are its run's, and say nothing about the gateway's machine.
        if self.registration.is_some() {
            return Ok(origins);
        }

        let tracking = Tracking::new(fs.clone(), Arc::default(), Arc::new(RevisionCache::new(0)));
        for uri in &provenance.external_inputs {
            // The mounts of this machine identify a file that it has.
            let local = local_file(uri);
            origins.refuses_ambiguity = local.is_none();
            let Some(local) = local else {
                tracking.add_location(&mut origins, uri).await?;
                continue;
            };
            let strict = if fs.client().is_authenticated() { Box::pin(admitting(fs)).await? } else { Vec::new() };
            let limit = if origins.passes_on_all(&strict) { mount_search::MAX_ENTRIES } else { usize::MAX };
            let top = local.clone();
            let search =
                move || Ok(mount_search::targets(&top.canonicalize().at(top.as_path())?, &mount::points()?, limit));
            let (points, is_complete) = blocking(search).await?;
            if !is_complete {
                Box::pin(self.check_foreign_links(local.clone())).await?;
                origins.add_doubt(format!("only a part of {uri} was searched for links to strictly governed data"));
                origins.add_unsearched(fs, uri).await?;
            }

            Box::pin(self.add_local(&mut origins, &tracking, local, uri)).await?;
            for point in points {
                let below = format!("file://{}", point.display());
                match tokio::fs::metadata(&point).await {
                    Ok(_) => Box::pin(self.add_local(&mut origins, &tracking, point, &below)).await?,
                    // Another user's private mount.
                    Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                    Err(error) => {
                        origins.add_doubt(format!("{below} was not searched for strict policies: {error}"));
                        origins.add_unsearched(fs, &below).await?;
                    }
                }
            }
            origins.locations.insert(uri.clone());
        }
        Ok(origins)
    }

    /// Refuses a link to another cluster's strict policy, which no precaution in this one can stand in for.
    async fn check_foreign_links(&self, top: PathBuf) -> Result<()> {
        let site = u64::from(self.fs.client().cluster_map().site.0);
        for target in blocking(move || foreign_targets(&top, site)).await? {
            let paths = mount::input_paths(&target).await?;
            mount::inodes(&self.fs, paths.governed).await?;
        }
        Ok(())
    }

    async fn add_local(&self, origins: &mut Origins, tracking: &Tracking, local: PathBuf, uri: &str) -> Result<()> {
        let mounted = visible(mount::cluster_path(&self.fs, &local).await)?;
        match mounted {
            Some(Some(path)) => origins.add_tree(&self.fs, &path, &path).await,
            Some(None) => tracking.add_resolved(origins, uri).await.map(drop),
            // It is on a mount, but has no path in this cluster.
            None => {
                let paths = mount::input_paths(&local).await?;
                let inodes = Box::pin(mount::inodes(&self.fs, paths.governed)).await?;
                if !inodes.is_empty() {
                    origins.note_files("", mount::own_inodes(&self.fs, paths.files).await?);
                }
                origins.add_inodes(&self.fs, inodes, &local.to_string_lossy(), "").await?;
                tracking.add_location(origins, uri).await
            }
        }
    }

    pub(super) async fn add_listing(&self, origins: &mut Origins, listing: &Listing) -> Result<()> {
        if let Some(path) = self.add_source(origins, &listing.root, &listing.origin_paths).await? {
            origins.note_files(&path, listing.inodes(&self.fs).await?);
        }
        Ok(())
    }

    /// Adds entries of a source, by their relative paths. Each may be in another volume, snapshot or mount. If any is in
    /// the cluster, returns the source's path there, or an empty one.
    pub(crate) async fn add_source(
        &self,
        origins: &mut Origins,
        root: &Source,
        paths: &[String],
    ) -> Result<Option<String>> {
        let fs = &self.fs;
        let inodes = match root {
            Source::Local(root) => {
                let whole = |path: &String| if path.is_empty() { root.clone() } else { root.join(path) };
                mount::inodes(fs, paths.iter().map(whole).collect()).await?
            }
            Source::Cluster(_) if !fs.client().is_authenticated() => Vec::new(),
            Source::Cluster(root) => {
                let found = stream::iter(paths).map(|path| async move {
                    let whole = if path.is_empty() { root.clone() } else { join(root, path) };
                    let Resolved { volume, found } = fs.locate(whole).await?;
                    Ok::<_, Error>((volume, found.ino))
                });
                found.buffered(CONCURRENCY).try_collect::<Vec<_>>().await?
            }
        };

        let top = match root {
            Source::Local(_) if inodes.is_empty() => None,
            Source::Local(root) => visible(Box::pin(mount::cluster_path(fs, root)).await)?.flatten(),
            Source::Cluster(root) => Some(root.clone()),
        };
        let path = top.clone().unwrap_or_default();
        origins.trees.extend(top.clone());
        origins.paths.extend(top);

        let is_in_cluster = !inodes.is_empty();
        origins.add_inodes(fs, inodes, root.shown("").trim_start_matches("weft:"), &path).await?;
        Ok(is_in_cluster.then_some(path))
    }
}

/// Everything on other clusters' mounts that a local directory leads to. It blocks.
fn foreign_targets(top: &Path, site: u64) -> Result<Vec<PathBuf>> {
    let points = mount::points()?;
    if !points.iter().any(|point| mount::is_foreign(point, site)) {
        return Ok(Vec::new());
    }

    let (mut targets, is_complete) = mount_search::all_targets(&top.canonicalize().at(top)?, &points);
    if !is_complete {
        return Err(Error::Conflict(format!(
            "a part of {} cannot be read, and may link to strictly governed data of another cluster: name the \
             directories that you have used",
            top.display()
        )));
    }

    targets.retain(|target| mount::is_foreign(target, site));
    Ok(targets)
}

/// The file that a `file:` URI names, if this machine has it.
fn local_file(uri: &str) -> Option<PathBuf> {
    let local = uri.strip_prefix("file:")?;
    let local = PathBuf::from(OsString::from_vec(urlencoding::decode_binary(local.as_bytes()).into_owned()));
    local.exists().then_some(local)
}
