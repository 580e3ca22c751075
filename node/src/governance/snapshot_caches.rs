//! Bounds how long clients may still answer from their caches of snapshots, which cannot be recalled.
//!
//! A cache lasts for [`SNAPSHOT_CACHE_TTL`] from its last reply. A reply from a space that is guarded or has erasures
//! ends it instead.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{SpaceId, VolumeId};
use weft_core::namespace::restrictions::{self, SNAPSHOT_CACHE_TTL};
use weft_core::refusal::Refusal;

use crate::meta::Group;

/// When this node last gave a cacheable reply about a snapshot in each space.
#[derive(Default)]
pub(super) struct SnapshotCaches(Mutex<BTreeMap<SpaceId, Instant>>);

impl SnapshotCaches {
    pub(super) fn note_reply(&self, space: SpaceId) {
        let mut replies = self.0.lock();
        if replies.insert(space, Instant::now()).is_none() {
            replies.retain(|_, at| at.elapsed() < SNAPSHOT_CACHE_TTL);
        }
    }

    pub(super) async fn expire_in(&self, group: &Group, volume: VolumeId) -> Result<Duration, Refusal> {
        let space = group.read(|view| restrictions::space_with_snapshots(view, volume)).await??;
        let Some(space) = space else { return Ok(Duration::ZERO) };

        // The former leader may have replied until this one took over.
        let took_over = group.leading_since().unwrap_or_else(Instant::now);
        let last = self.0.lock().get(&space).map_or(took_over, |at| took_over.max(*at));
        Ok(SNAPSHOT_CACHE_TTL.saturating_sub(last.elapsed()))
    }
}
