//! Snapshots on the mount: `.snapshot` in the root of each volume, which no listing shows, and in there each snapshot.
//!
//! What a snapshot saw has the inode numbers that it had, in a view of its own: the upper half of all views is the mount's
//! to give, the lower half the site's. A view is given to one snapshot for as long as the mount lives.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_client::{Cred, Dirent, Epoch, Ino, ListedEntry, Name, ViewId, Volume, VolumeId};

use super::{Answer, State};
use crate::inodes::{Place, st_ino};
use crate::request::{Entry, Errno, NodeId};

/// The first view that is the mount's to give.
const FIRST: u32 = 1 << 23;
/// The last one; the one above stands for what can't be followed.
const LAST: u32 = (1 << 24) - 2;

/// The views of what was looked up so far: of each snapshot, and under epoch 0 of the directory of them.
#[derive(Default)]
pub(super) struct SnapshotViews(Mutex<BTreeMap<(VolumeId, Epoch), ViewId>>);

impl SnapshotViews {
    fn of(&self, volume: VolumeId, epoch: Epoch) -> Answer<ViewId> {
        let mut views = self.0.lock();
        let next = FIRST + views.len() as u32;
        if let Some(view) = views.get(&(volume, epoch)) {
            return Ok(*view);
        }
        if next > LAST {
            tracing::error!("this mount has shown as many snapshots as it can tell apart: mount the site anew");
            return Err(Errno(libc::ENOSPC));
        }
        views.insert((volume, epoch), ViewId(next));
        Ok(ViewId(next))
    }
}

impl State {
    /// Looks for a name that leads to snapshots; `None`: it is like any other.
    pub(super) async fn lookup_snapshot(
        &self,
        cred: &Cred,
        parent: NodeId,
        place: &Place<Volume>,
        name: &Name,
    ) -> Answer<Option<Entry>> {
        let Some(volume) = place.volume.behind(cred, place.ino, name).await? else { return Ok(None) };
        let volume = volume.shown_as(self.snapshots.of(volume.id(), volume.epoch())?);
        let asked = Instant::now();
        let attr = volume.getattr(cred, Ino::ROOT).await?;
        let mut entry = self.entry(&volume, attr, Some(parent), asked).await?;
        // Nobody takes it back: a snapshot that is deleted may be found for as long.
        entry.ttl.name = volume.sure_of_name(Ino::ROOT, &entry.attr, asked).min(self.ttl);
        Ok(Some(entry))
    }

    /// The `st_ino` of an entry in a directory of snapshots; `None` in any other.
    pub(super) fn snapshot_ino(&self, volume: &Volume, entry: &ListedEntry) -> Answer<Option<u64>> {
        match entry.dirent {
            Dirent::Inode { ino, .. } if volume.is_snapshot_list() => {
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
    fn each_snapshot_has_a_view_of_its_own_above_those_of_volumes() {
        let views = SnapshotViews::default();
        let all: Vec<ViewId> = (0..3)
            .flat_map(|volume| (0..100).map(move |epoch| (VolumeId(volume), Epoch(epoch))))
            .map(|(volume, epoch)| views.of(volume, epoch).expect("there are enough"))
            .collect();
        assert!(all.windows(2).all(|pair| pair[0] < pair[1]) && all[0] == ViewId(FIRST));
        assert_eq!(views.of(VolumeId(1), Epoch(5)), Ok(all[105]), "the same as before");
    }
}
