//! Space accounting of a volume: live data, snapshots and clones.

use super::query::VolumeUse;
use crate::ids::{Epoch, VolumeId};
use crate::keys;
use crate::limits::MAX_CLONES_LISTED;
use crate::name::Name;
use crate::namespace::clone::{self, FlattenProgress, Origin};
use crate::namespace::fail::Fail;
use crate::namespace::records;
use crate::namespace::snapshot::{SnapshotSummary, of_epoch};
use crate::record::Head;
use crate::view::View;

/// A breakdown of a volume's usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Current usage and hard quotas. A clone's bytes include those that it shares.
    pub live: VolumeUse,
    /// The soft quota in bytes; 0 for none. Exceeding it is only reported.
    pub soft_bytes: u64,
    /// The soft quota in inodes; 0 for none.
    pub soft_inodes: u64,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The bytes retained only for snapshots. Includes deleted snapshots until they are reclaimed.
    pub kept_bytes: u64,
    /// Its origin, if it is a clone that still depends on one.
    pub cloned: Option<Cloned>,
    /// The first 1024 clones that depend on it, each with the epoch of its origin snapshot.
    pub clones: Vec<(VolumeId, Epoch)>,
}

/// A clone's origin, and how far it has diverged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cloned {
    /// The origin volume.
    pub volume: VolumeId,
    /// The origin snapshot.
    pub snapshot: Name,
    /// The bytes that the clone stores itself. The rest are shared.
    pub own_bytes: u64,
    /// Whether it is being flattened.
    pub settling: bool,
}

impl Usage {
    /// Whether a soft quota is exceeded.
    pub fn is_over(&self) -> bool {
        let over = |now: u64, limit: u64| limit != 0 && now > limit;
        over(self.live.bytes, self.soft_bytes) || over(self.live.inodes, self.soft_inodes)
    }
}

pub(crate) fn of(view: &dyn View, volume: VolumeId, head: &Head) -> Result<Usage, Fail> {
    let SnapshotSummary { snapshots, bytes: kept_bytes, .. } =
        records::get(view, &keys::kept(volume))?.unwrap_or_default();
    let cloned = match head.origin.filter(Origin::is_below) {
        None => None,
        Some(Origin { volume: below, epoch }) => Some(Cloned {
            volume: below,
            snapshot: of_epoch(view, below, epoch)?.name,
            own_bytes: records::get(view, &keys::own(volume))?.unwrap_or_default(),
            settling: records::get::<FlattenProgress>(view, &keys::settling(volume))?.is_some(),
        }),
    };
    let clones = clone::dependent_clones(view, volume, None, MAX_CLONES_LISTED)?;
    Ok(Usage {
        live: VolumeUse {
            bytes: head.bytes,
            inodes: head.inodes,
            max_bytes: head.max_bytes,
            max_inodes: head.max_inodes,
        },
        soft_bytes: head.soft_bytes,
        soft_inodes: head.soft_inodes,
        snapshots,
        kept_bytes,
        cloned,
        clones: clones.into_iter().map(|(epoch, volume)| (volume, epoch)).collect(),
    })
}
