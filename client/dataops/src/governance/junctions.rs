//! Where volumes are attached. No volume records that, so the namespace is searched.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures::TryStreamExt;
use weft_client::fs::Fs;
use weft_client::{Flags, Kind, VolumeId};

use crate::error::{Error, Result, visible};

const MAX_SEARCHED_DIRS: usize = 1000;

/// What to put before a path in each of the `wanted` volumes: the path of its junction, or `NAME:` if none is found.
pub async fn prefixes(fs: &Fs, mut wanted: BTreeSet<VolumeId>) -> Result<BTreeMap<VolumeId, String>> {
    let volumes = fs.client().volumes().await?;
    let name = |id: VolumeId| volumes.iter().find(|volume| volume.id == id).map(|volume| volume.name.clone());
    let mut found: BTreeMap<_, _> =
        wanted.iter().map(|id| (*id, format!("{}:", name(*id).unwrap_or_else(|| format!("#{id}"))))).collect();

    wanted.retain(|id| name(*id).is_some());
    if let Some(root) = fs.metadata("/").await.ok().filter(|root| wanted.remove(&root.volume)) {
        found.insert(root.volume, String::new());
    }

    let mut dirs = VecDeque::from([String::from("/")]);
    for _ in 0..MAX_SEARCHED_DIRS {
        let Some(dir) = dirs.pop_front().filter(|_| !wanted.is_empty()) else { break };
        // Listing a directory under a policy would itself be audited.
        if !super::inspect(fs, &dir).await.is_ok_and(|(_, dir)| dir.readable && dir.policies.is_empty()) {
            continue;
        }

        // It may be removed meanwhile.
        let Some(mut entries) = visible(fs.read_dir(&dir).await.map_err(Error::from))? else { continue };
        while let Some(entry) = visible(entries.try_next().await.map_err(Error::from))?.flatten() {
            let Some(path) = entry.path().to_str().filter(|_| entry.kind() == Kind::Directory) else { continue };
            let Ok(attr) = entry.metadata().await else { continue };
            if entry.is_junction() && wanted.remove(&attr.volume) {
                found.insert(attr.volume, path.into());
            }

            // Releases hold no junctions.
            if attr.nlink > 2 && !attr.flags().has(Flags::LEDGER) && dirs.len() < MAX_SEARCHED_DIRS {
                dirs.push_back(path.into());
            }
        }
    }
    Ok(found)
}

/// A prefix and a path in its volume, which is empty for the root.
pub(super) fn join(prefix: &str, path: &str) -> String {
    if path.is_empty() && !prefix.starts_with('/') { format!("{prefix}/") } else { format!("{prefix}{path}") }
}
