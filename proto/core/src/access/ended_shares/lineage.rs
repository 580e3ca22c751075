//! Tells the removals that an older state has seen from those that came after it.

use crate::ids::{Epoch, VolumeId};
use crate::namespace::fail::Fail;
use crate::namespace::{clone, fence};
use crate::view::View;

/// The history of an inode in a snapshot or a volume.
pub(super) struct Lineage {
    /// Whether it, or its nearest ancestor that still exists, has another place now.
    pub(super) has_moved: bool,
    /// The volumes that it descends from, each with the last of its epochs that it has.
    ancestry: Vec<(VolumeId, Epoch)>,
    /// The volume whose shares are in force, and the epoch of its promotion.
    promoted: Option<(VolumeId, Epoch)>,
}

impl Lineage {
    pub(super) fn of(
        view: &dyn View,
        volume: VolumeId,
        epoch: Option<Epoch>,
        present: VolumeId,
        has_moved: bool,
    ) -> Result<Lineage, Fail> {
        let mut ancestry = clone::ancestry(view, volume)?;
        for (_, last) in &mut ancestry {
            *last = epoch.map_or(*last, |epoch| epoch.min(*last));
        }
        let promoted = fence::promotion_epoch(view, present)?.map(|since| (present, since));
        Ok(Lineage { has_moved, ancestry, promoted })
    }

    /// Whether it includes what a volume has removed in an epoch. A promotion takes in the removals of all other volumes.
    pub(super) fn has_seen(&self, volume: VolumeId, epoch: Epoch) -> bool {
        let is_promoted = |(present, since)| volume != present && self.last(present) >= since;
        self.last(volume) >= epoch || self.promoted.is_some_and(is_promoted)
    }

    fn last(&self, volume: VolumeId) -> Epoch {
        self.ancestry.iter().find(|(ancestor, _)| *ancestor == volume).map_or(Epoch(0), |(_, last)| *last)
    }
}
