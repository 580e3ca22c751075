//! What the passes of a keeper's task have in common: the changes since the last, and the pause before the next.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::changed::ChangedKeys;
use weft_core::ids::VolumeId;

use super::keeper::{Keeper, scan_pause};
use crate::meta::watches::{Scope, Watch};

/// How often a pass reads everything. That is a safety net, and merges the pages that deletions have emptied.
const FULL_PASS_INTERVAL: Duration = Duration::from_secs(86_400);

#[derive(Default)]
pub(super) struct Passes {
    /// With when it began.
    watch: Option<(Watch, Instant)>,
    /// The records that the last pass read.
    last_read: u64,
}

impl Passes {
    /// The keys of the space that have changed since the last call, and those of the `volumes` that it named. `None` if
    /// everything must be read.
    pub(super) fn begin(&mut self, keeper: &Keeper, volumes: &[VolumeId]) -> Option<ChangedKeys> {
        let recent = self.watch.as_ref().filter(|(_, began)| began.elapsed() < FULL_PASS_INTERVAL);
        let changed = recent.and_then(|(watch, _)| watch.take());
        if changed.is_none() {
            self.watch = None;
        }

        let start = || (keeper.group.watches().watch(Scope::Owner(keeper.space.0)), Instant::now());
        let (watch, _) = self.watch.get_or_insert_with(start);
        for volume in volumes {
            watch.widen(Scope::Owner(volume.0));
        }
        changed
    }

    /// The pause after a pass that has read this many records. A single long pass does not delay the next.
    pub(super) fn pause(&mut self, read: u64, is_busy: bool) -> Duration {
        scan_pause(std::mem::replace(&mut self.last_read, read).min(read), is_busy)
    }
}
