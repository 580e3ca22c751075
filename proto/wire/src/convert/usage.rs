//! Conversions of volume usage.

use weft_core::ids::{Epoch, VolumeId};
use weft_core::name::Name;
use weft_core::namespace::query::VolumeUse;
use weft_core::namespace::usage::{Cloned, Usage};
use weft_core::refusal::Refusal;

use super::need;
use crate::pb;

pub(super) fn volume_use(used: &VolumeUse) -> pb::VolumeUse {
    let VolumeUse { bytes, inodes, max_bytes, max_inodes } = *used;
    pb::VolumeUse { bytes, inodes, max_bytes, max_inodes }
}

pub(super) fn parse_volume_use(wire: pb::VolumeUse) -> VolumeUse {
    let pb::VolumeUse { bytes, inodes, max_bytes, max_inodes } = wire;
    VolumeUse { bytes, inodes, max_bytes, max_inodes }
}

pub(super) fn usage(usage: &Usage) -> pb::Usage {
    let Usage { live, soft_bytes, soft_inodes, snapshots, kept_bytes, cloned, clones } = usage;
    pb::Usage {
        live: Some(volume_use(live)),
        soft_bytes: *soft_bytes,
        soft_inodes: *soft_inodes,
        snapshots: *snapshots,
        kept_bytes: *kept_bytes,
        cloned: cloned.as_ref().map(|cloned| pb::Cloned {
            volume: cloned.volume.0,
            snapshot: cloned.snapshot.to_bytes(),
            own_bytes: cloned.own_bytes,
            settling: cloned.settling,
        }),
        clones: clones.iter().map(|(volume, epoch)| pb::RestingClone { volume: volume.0, epoch: epoch.0 }).collect(),
    }
}

pub(super) fn parse_usage(wire: pb::Usage) -> Result<Usage, Refusal> {
    let cloned = |wire: pb::Cloned| -> Result<Cloned, Refusal> {
        Ok(Cloned {
            volume: VolumeId(wire.volume),
            snapshot: Name::parse(wire.snapshot)?,
            own_bytes: wire.own_bytes,
            settling: wire.settling,
        })
    };
    Ok(Usage {
        live: parse_volume_use(need(wire.live, "the volume's usage")?),
        soft_bytes: wire.soft_bytes,
        soft_inodes: wire.soft_inodes,
        snapshots: wire.snapshots,
        kept_bytes: wire.kept_bytes,
        cloned: wire.cloned.map(cloned).transpose()?,
        clones: wire.clones.into_iter().map(|clone| (VolumeId(clone.volume), Epoch(clone.epoch))).collect(),
    })
}
