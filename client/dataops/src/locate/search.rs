//! Searches the namespace for junctions that the cluster has not recorded yet. Finding none proves nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures::TryStreamExt;
use weft_client::fs::Fs;
use weft_client::{Flags, Kind, VolumeId};

use crate::error::{Error, Result, visible};
use crate::governance::inspect;

const MAX_SEARCHED_DIRS: usize = 1000;

/// The first junction that it finds to each of the `wanted` volumes.
pub(super) async fn junctions(fs: &Fs, mut wanted: BTreeSet<VolumeId>) -> Result<BTreeMap<VolumeId, String>> {
    let mut found = BTreeMap::new();
    let mut dirs = VecDeque::from([String::from("/")]);
    for _ in 0..MAX_SEARCHED_DIRS {
        let Some(dir) = dirs.pop_front().filter(|_| !wanted.is_empty()) else { break };
        // Listing a directory under a policy would itself be audited.
        if !inspect(fs, &dir).await.is_ok_and(|(_, dir)| dir.readable && dir.policies.is_empty()) {
            continue;
        }

        // It may be removed meanwhile.
        let Some(mut entries) = visible(fs.read_dir(&dir).await.map_err(Error::from))? else { continue };
        while let Some(entry) = visible(entries.try_next().await.map_err(Error::from))?.flatten() {
            let Some(path) = entry.path().to_str().filter(|_| entry.kind() == Kind::Directory) else { continue };
            let Ok(attr) = entry.metadata().await else { continue };
            if entry.is_junction() && wanted.remove(&attr.volume) {
                found.insert(attr.volume, path.to_string());
            }

            // Releases hold no junctions.
            if attr.nlink > 2 && !attr.flags().has(Flags::LEDGER) && dirs.len() < MAX_SEARCHED_DIRS {
                dirs.push_back(path.into());
            }
        }
    }
    Ok(found)
}
