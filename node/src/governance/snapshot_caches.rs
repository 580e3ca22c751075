//! Bounds how long clients may still answer from their caches of snapshots, which cannot be recalled.
//!
//! A cache lasts for [`SNAPSHOT_CACHE_TTL`] from its last reply. A reply from a space that is guarded or has erasures
//! ends it instead. A mount's kernel also keeps a snapshot's name, so the name is not reused until that has expired.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{SpaceId, VolumeId};
use weft_core::name::Name;
use weft_core::namespace::restrictions::{self, SNAPSHOT_CACHE_TTL};
use weft_core::refusal::Refusal;

use crate::meta::Group;

/// Longer than a mount lets its kernel keep a name.
const NAME_TTL: Duration = Duration::from_millis(1050);

#[derive(Default)]
pub(super) struct SnapshotCaches {
    /// When this node last gave a cacheable reply about a snapshot in each space.
    replies: Mutex<BTreeMap<SpaceId, Instant>>,
    /// When it last looked up each name.
    names: Mutex<BTreeMap<(VolumeId, Name), Instant>>,
}

impl SnapshotCaches {
    pub(super) fn note_name(&self, volume: VolumeId, name: &Name) {
        let mut names = self.names.lock();
        if names.insert((volume, name.clone()), Instant::now()).is_none() {
            names.retain(|_, at| at.elapsed() < NAME_TTL);
        }
    }

    /// Returns once no mount takes a name for that of an earlier snapshot.
    pub(super) async fn wait_for_name(&self, group: &Group, volume: VolumeId, name: &Name) {
        // The former leader may have replied until this one took over.
        let last = self.names.lock().get(&(volume, name.clone())).copied().max(group.leading_since());
        if let Some(last) = last.filter(|last| last.elapsed() < NAME_TTL) {
            tokio::time::sleep_until(last + NAME_TTL).await;
        }
    }

    pub(super) fn note_reply(&self, space: SpaceId) {
        let mut replies = self.replies.lock();
        if replies.insert(space, Instant::now()).is_none() {
            replies.retain(|_, at| at.elapsed() < SNAPSHOT_CACHE_TTL);
        }
    }

    pub(super) async fn expire_in(&self, group: &Group, volume: VolumeId) -> Result<Duration, Refusal> {
        let space = group.read(|view| restrictions::space_with_snapshots(view, volume)).await??;
        let Some(space) = space else { return Ok(Duration::ZERO) };

        // The former leader may have replied until this one took over.
        let took_over = group.leading_since().unwrap_or_else(Instant::now);
        let last = self.replies.lock().get(&space).map_or(took_over, |at| took_over.max(*at));
        Ok(SNAPSHOT_CACHE_TTL.saturating_sub(last.elapsed()))
    }
}
