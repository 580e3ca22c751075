//! The commands that follow a permanent loss of the system group's quorum.
//!
//! Entries that only the lost nodes had are gone, even if acknowledged, and with them id allocations and placement
//! changes. None of these may be confused with later state, so ids and versions skip far beyond them.

use super::apply::invalid;
use super::records::{self, SiteHead};
use super::{Pg, PgHistory, SiteOutcome, trust};
use crate::codec;
use crate::ids::{PgEpoch, ReplicaId};
use crate::keys;
use crate::level::FeatureLevel;
use crate::namespace::fail::Fail;
use crate::view::Overlay;

/// The number of versions, epochs, client ids and user ids to skip.
const VERSION_GAP: u64 = 1 << 20;
/// The number of volume, space, slot, view, node and group ids to skip.
const ID_GAP: u32 = 64;
/// The amount to add to a node's `lost_logs`, since a lost entry may have increased it.
const LOST_LOGS_GAP: u32 = 8;

/// Continues the cluster from `survivor` alone, whose count of discarded logs becomes `lost_logs`. Every other metadata
/// node gets a new Raft identity too.
pub(super) fn accept(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    survivor: ReplicaId,
    lost_logs: u32,
) -> Result<SiteOutcome, Fail> {
    let nodes = records::nodes(out)?;
    if !nodes.iter().any(|node| node.meta && node.replica() == survivor) {
        return Err(invalid(&format!("{survivor} is not a metadata node of this cluster")).into());
    }
    for mut node in nodes.into_iter().filter(|node| node.meta) {
        node.lost_logs =
            if node.replica() == survivor { lost_logs } else { node.lost_logs.saturating_add(LOST_LOGS_GAP) };
        out.put(keys::site_node(node.id), codec::encode(&node));
    }
    skip_epochs(out)?;
    if let Some(mut record) = trust::record(out)? {
        // Surviving nodes may have seen later versions, and users created in lost entries still have certificates.
        record.version += VERSION_GAP;
        record.next_user += VERSION_GAP;
        out.put(keys::site_trust(), codec::encode(&record));
    }
    if FeatureLevel(crate::machine::feature_level(out)?) >= FeatureLevel::SCALE {
        super::groups::remove_lost(out, survivor.node, ID_GAP)?;
    }
    head.version += VERSION_GAP;
    head.next_client += VERSION_GAP;
    head.next_volume += u64::from(ID_GAP);
    head.next_space += u64::from(ID_GAP);
    head.next_slot += u64::from(ID_GAP);
    head.next_view += ID_GAP;
    head.next_node += ID_GAP;
    Ok(SiteOutcome::Done)
}

/// Skips what [`super::SiteCommand::AdvanceIds`] leaves alone: surviving nodes may still act on lost placement epochs,
/// and hold replicas of groups that were added in lost entries.
pub(super) fn skip_lost_changes(out: &mut Overlay<'_>, head: &mut SiteHead) -> Result<SiteOutcome, Fail> {
    skip_epochs(out)?;
    super::groups::skip_ids(out, ID_GAP)?;
    head.version += VERSION_GAP;
    Ok(SiteOutcome::Done)
}

fn skip_epochs(out: &mut Overlay<'_>) -> Result<(), Fail> {
    let later = |epoch: PgEpoch| PgEpoch(epoch.0 + VERSION_GAP);
    for pg in records::pgs(out)? {
        // Shift the history too, which preserves the knowledge of which members are complete.
        if let Some(PgHistory { pg, took, served }) = records::past(out, pg.id)? {
            let served = served.into_iter().map(|(replica, epoch)| (replica, later(epoch))).collect();
            out.put(keys::site_past(pg), codec::encode(&PgHistory { pg, took: later(took), served }));
        }
        out.put(keys::site_pg(pg.id), codec::encode(&Pg { epoch: later(pg.epoch), ..pg }));
    }
    Ok(())
}
