//! The `.snapshot` directory. It is in the root of each volume, is hidden from listings, and has one entry for each
//! snapshot.
//!
//! A snapshot keeps its original inode numbers, in a view of its own. The cluster assigns the lower half of the view
//! ids and the mount the upper half. A snapshot keeps its view for the lifetime of the mount.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_client::{Cred, Dirent, Epoch, Ino, ListedEntry, Name, ViewId, Volume, VolumeId};

use super::{FsResult, State};
use crate::inodes::{InodeRef, st_ino};
use crate::request::{Entry, Errno, NodeId};

/// The first view id that the mount assigns.
const FIRST_VIEW: u32 = 1 << 23;
/// The last one. The id above it is reserved for broken junctions.
const LAST_VIEW: u32 = (1 << 24) - 2;

/// The views assigned so far, by snapshot. Epoch 0 stands for the `.snapshot` directory itself.
#[derive(Default)]
pub(super) struct SnapshotViews(Mutex<BTreeMap<(VolumeId, Epoch), ViewId>>);

impl SnapshotViews {
    fn of(&self, volume: VolumeId, epoch: Epoch) -> FsResult<ViewId> {
        let mut views = self.0.lock();
        let next = FIRST_VIEW + views.len() as u32;
        if let Some(view) = views.get(&(volume, epoch)) {
            return Ok(*view);
        }
        if next > LAST_VIEW {
            tracing::error!("this mount has run out of view ids for snapshots; remount to access more");
            return Err(Errno(libc::ENOSPC));
        }
        views.insert((volume, epoch), ViewId(next));
        Ok(ViewId(next))
    }
}

impl State {
    /// Looks up `.snapshot` or a snapshot in it. Returns `None` for an ordinary name.
    pub(super) async fn lookup_snapshot(
        &self,
        cred: &Cred,
        parent: NodeId,
        place: &InodeRef<Volume>,
        name: &Name,
    ) -> FsResult<Option<Entry>> {
        let began = Instant::now();
        let Some(volume) = place.volume.lookup_virtual(cred, place.ino, name).await? else { return Ok(None) };
        let volume = volume.with_view(self.snapshots.of(volume.id(), volume.epoch())?);
        let asked = Instant::now();
        let attr = volume.getattr(cred, Ino::ROOT).await?;
        let mut entry = self.entry(&volume, attr, Some(parent), asked).await?;
        // This name is never invalidated, so a deleted snapshot may stay visible until the TTL expires. The leader
        // waits as long before it reuses the name.
        entry.ttl.name =
            volume.entry_cache_ttl(Ino::ROOT, &entry.attr, asked).min(self.ttl).saturating_sub(began.elapsed());
        Ok(Some(entry))
    }

    /// The `st_ino` of an entry in a `.snapshot` directory; `None` in any other directory.
    pub(super) fn snapshot_ino(&self, volume: &Volume, entry: &ListedEntry) -> FsResult<Option<u64>> {
        match entry.dirent {
            Dirent::Inode { ino, .. } if volume.is_snapshot_dir() => {
                let view = self.snapshots.of(volume.id(), Epoch(ino.0))?;
                Ok(Some(st_ino(view, Ino::ROOT)))
            }
            _ => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_snapshot_gets_a_distinct_view_above_those_of_volumes() {
        let views = SnapshotViews::default();
        let all: Vec<ViewId> = (0..3)
            .flat_map(|volume| (0..100).map(move |epoch| (VolumeId(volume), Epoch(epoch))))
            .map(|(volume, epoch)| views.of(volume, epoch).expect("a free view id"))
            .collect();
        assert!(all.windows(2).all(|pair| pair[0] < pair[1]) && all[0] == ViewId(FIRST_VIEW));
        assert_eq!(views.of(VolumeId(1), Epoch(5)), Ok(all[105]), "the view is stable");
    }
}
