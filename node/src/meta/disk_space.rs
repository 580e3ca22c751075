//! Keeps metadata operable when a node's disk is nearly full.
//!
//! Chunks leave a reserve of the disk free for the log and the records. If new metadata used it up, nothing could be
//! deleted any more, because a deletion is a log entry too. So when half of the reserve is used, the node is
//! *critically full* (`Packed`): it purges as much of its log as it can, transfers leadership to nodes with free space,
//! and reports its state to the cluster. If no quorum of a group's voters has free space, the leader rejects mutations
//! that would grow the records, and recalls the write leases under which mounts create files locally. Deletions,
//! truncations and their follow-up steps continue.
//!
//! A replica that gets a snapshot needs the log from there on, or it would get one after another. A leader that has no
//! space for more of that log also rejects changes in place, until the replica has caught up.

use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use weft_core::ids::{NodeId, ReplicaId};
use weft_core::namespace::lease::{self, LeaseInfo, Requester};
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;
use weft_core::site::NodeStatus;

use super::group::Group;
use super::groups::Groups;
use super::raft::{Pressure, Room};
use crate::env::Space;

const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a pass waits for recalled leases. The next pass recalls them again.
const RECALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum leases recalled per pass.
const MAX_RECALLS_PER_PASS: usize = 1024;
/// Log entries that each group retains on a critically full disk.
const RETAINED_WHEN_FULL: u64 = 1024;
/// Log retention counts entries, but an entry can be a batch of a megabyte. Once the live log fills this many segments,
/// each group retains only `RETAINED_WHEN_OVERSIZED` entries, and those that a member lacks.
const OVERSIZED_LOG_SEGMENTS: u64 = 8;
const RETAINED_WHEN_OVERSIZED: u64 = 256;

/// Tracks whether the metadata disk has free space for growth.
#[derive(Debug)]
pub(super) struct DiskSpace {
    reserve: u64,
    packed: AtomicBool,
    /// The room is [`Room::Tight`] or less.
    tight: AtomicBool,
}

impl DiskSpace {
    /// Starts as not full. `reserve` is the number of bytes that chunks leave free.
    pub(super) fn new(reserve: u64) -> DiskSpace {
        DiskSpace { reserve, packed: AtomicBool::new(false), tight: AtomicBool::new(false) }
    }

    pub(super) fn is_packed(&self) -> bool {
        self.packed.load(Ordering::Relaxed)
    }

    /// Updates the state from the current free space. Returns whether the disk is critically full.
    fn update(&self, free: u64) -> bool {
        // Hysteresis, so that the state does not flap.
        let least = if self.is_packed() { self.reserve / 8 * 5 } else { self.reserve / 2 };
        let packed = free < least;
        if self.packed.swap(packed, Ordering::Relaxed) != packed {
            tracing::warn!(packed, free, "the critically-full state of the metadata disk changed");
        }
        packed
    }

    /// The log of lagging members never takes the space that new chunks need. That of a snapshot's receiver may, but it
    /// stops growing before the disk is critically full, when another leader would start the transfer again.
    fn room(&self, space: &Space, segment_bytes: u64) -> Room {
        if space.free_bytes >= self.reserve + space.total_bytes / 32 + 4 * segment_bytes {
            Room::Ample
        } else if !self.is_packed() && space.free_bytes >= self.reserve / 2 + 3 * segment_bytes {
            Room::Scarce
        } else if space.free_bytes >= self.floor() + 2 * segment_bytes {
            Room::Tight
        } else {
            Room::Exhausted
        }
    }

    /// The free space that the log must not use: the last part of the reserve is for deleting chunks.
    pub(super) fn floor(&self) -> u64 {
        self.reserve / 8
    }

    /// Whether `free` bytes are enough to reopen the log, which takes a new segment.
    pub(super) fn fits_log(&self, free: u64, segment_bytes: u64) -> bool {
        self.floor() == 0 || free >= self.floor() + segment_bytes
    }
}

/// Periodically purges the log of each group.
pub(super) async fn purge_logs(node: Weak<Groups>) {
    loop {
        tokio::time::sleep(PURGE_INTERVAL).await;
        let Some(groups) = node.upgrade() else { return };

        let pressure = pressure(&groups).await;
        let purges = groups.all().into_iter().map(|group| async move {
            if let Err(refusal) = group.consensus().purge_log(pressure).await {
                tracing::debug!(group = %group.id(), %refusal, "failed to purge the Raft log");
            }
        });
        join_all(purges).await;
    }
}

async fn pressure(groups: &Groups) -> Pressure {
    let spared = if groups.live_log_segments() >= OVERSIZED_LOG_SEGMENTS {
        Some(RETAINED_WHEN_OVERSIZED)
    } else {
        groups.is_packed().then_some(RETAINED_WHEN_FULL)
    };

    let segment_bytes = u64::from(groups.settings().segment_mib) << 20;
    let room = match groups.disk().space().await {
        Ok(space) => groups.disk_space().room(&space, segment_bytes),
        Err(_) if groups.is_packed() => Room::Exhausted,
        Err(_) => Room::Ample,
    };
    groups.disk_space().tight.store(matches!(room, Room::Tight | Room::Exhausted), Ordering::Relaxed);
    Pressure { spared, room }
}

/// Checks the free space, and reacts to a critically full disk.
pub(super) async fn run_pass(groups: &Groups) {
    let packed = match groups.disk().space().await {
        Ok(space) => groups.disk_space().update(space.free_bytes),
        Err(error) => {
            tracing::warn!(%error, "failed to query the free disk space");
            groups.disk_space().is_packed()
        }
    };
    for group in groups.all() {
        if !group.leading() {
            continue;
        }
        // If a quorum is full, no other leader would do better. And after a failed transfer a leader accepts nothing
        // for the rest of its term.
        if packed
            && may_grow(groups, &group)
            && let Some(successor) = successor(groups, &group)
        {
            tracing::info!(group = %group.id(), to = %successor, "the disk is critically full; transferring leadership");
            if let Err(refusal) = group.transfer_lead(successor).await {
                tracing::debug!(group = %group.id(), %refusal, "leadership transfer failed");
            }
        } else if !may_grow(groups, &group) || awaits_receiver(groups, &group) {
            recall_write_leases(&group).await;
        }
    }
}

/// Another voter that has space for metadata.
fn successor(groups: &Groups, group: &Group) -> Option<NodeId> {
    let map = groups.map().get();
    let voters = group.status().voters.into_iter().filter(|voter| *voter != groups.me());
    let able = |voter: &ReplicaId| {
        let able = |status| matches!(status, NodeStatus::Up | NodeStatus::Full);
        map.nodes.iter().any(|node| node.id == voter.node && able(node.status))
    };
    voters.filter(able).map(|voter| voter.node).min()
}

fn may_grow(groups: &Groups, group: &Group) -> bool {
    let own = groups.identity().node;
    let packed = groups.disk_space().is_packed();
    let map = groups.map().index();
    // Fast path: this runs before every growing mutation, and hardly ever is a node critically full.
    if !packed && !map.any_packed() {
        return true;
    }
    map.may_grow(&group.status().voters, |node| (node == own).then_some(packed))
}

fn awaits_receiver(groups: &Groups, group: &Group) -> bool {
    groups.disk_space().tight.load(Ordering::Relaxed) && group.consensus().has_long_backlog()
}

async fn recall_write_leases(group: &Group) {
    let leases = match group.read_local(|view| lease::write_leases(view, None)) {
        Ok(leases) => leases,
        Err(refusal) => return tracing::warn!(group = %group.id(), %refusal, "failed to read the write leases"),
    };
    let until = Instant::now() + RECALL_TIMEOUT;
    let recall_dir = |lease: LeaseInfo| group.recall_dir(lease.volume, lease.dir, Requester::READER, until);
    let wanted = leases.into_iter().take(MAX_RECALLS_PER_PASS).map(recall_dir);
    let held = join_all(wanted).await.into_iter().filter(Result::is_err).count();
    if held > 0 {
        tracing::debug!(group = %group.id(), held, "write leases recalled for lack of disk space are still held");
    }
}

/// Why there is no space for a mutation, if there is none.
pub(super) fn shortage(groups: &Groups, group: &Group, op: &Op) -> Option<Refusal> {
    // Unlike deletions, these can go on for ever.
    let changes_in_place = matches!(
        op,
        Op::Setattr { .. }
            | Op::Rename { .. }
            | Op::Truncate { .. }
            | Op::Commit(_)
            | Op::Allocate { .. }
            | Op::Revise { .. }
    );
    let why = if op.grows() && !may_grow(groups, group) {
        "the metadata disks are full: only deletions are accepted"
    } else if (op.grows() || changes_in_place) && awaits_receiver(groups, group) {
        "the metadata disk is nearly full: only deletions are accepted until a replica has caught up"
    } else {
        return None;
    };
    Some(Refusal::NoSpace { why: why.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_is_critically_full_below_half_the_reserve_with_hysteresis() {
        let disk_space = DiskSpace::new(800);
        assert_eq!(
            [900, 400, 399, 400, 499, 500, 400].map(|free| disk_space.update(free)),
            [false, false, true, true, true, false, false]
        );
        assert!(!DiskSpace::new(0).update(0), "without a reserve the disk is never critically full");
    }
}
