//! Log retention: how far a replica purges its log. openraft's own policy, which counts entries, is switched off.
//!
//! The log is kept for a member that lacks entries, for as long as sending them is cheaper than a snapshot. It is kept
//! without a limit from the start of a snapshot transfer until the receiver has caught up or stalls, or the receiver
//! would need another. Followers keep what their leader keeps, because any of them may be the next. A nearly full disk
//! overrides this ([`Room`]). Retention never affects safety: a member whose entries are purged gets a snapshot.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::ReplicaId;
use weft_core::refusal::Refusal;

use super::{Consensus, GroupStatus, MAX_PROMOTION_LAG, codec, kind, stopped};
use crate::settings::RaftSettings;

/// However small the group, a member may lack this many times `keep_logs` entries, in this many segments.
const BACKLOG_FACTOR: u64 = 100;
const BACKLOG_SEGMENTS: u64 = 8;
/// However large the group, it may lack no more than this many times `keep_logs`: each entry takes 64 bytes of memory.
const MAX_BACKLOG_FACTOR: u64 = 400;
/// A segment is this many times as large as a short backlog.
const SHORT_BACKLOGS_PER_SEGMENT: u64 = 16;
/// The receiver of a snapshot counts as any other member after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// What the node's disk asks of a group's log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pressure {
    /// Keep about this many entries, instead of `snapshot_every` plus `keep_logs`.
    pub(crate) spared: Option<u64>,
    pub(crate) room: Room,
}

/// The space for entries that other members lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    Ample,
    /// Only for those that get a snapshot, which would otherwise never catch up.
    Scarce,
    /// The same, but they must not grow: see [`Consensus::has_long_backlog`].
    Tight,
    /// Only for a short backlog of those that get a snapshot. The log relocates that, so it pins no segment.
    Exhausted,
}

/// The state of one replica's retention.
pub(crate) struct Retention {
    settings: RaftSettings,
    receivers: Mutex<BTreeMap<ReplicaId, Receiver>>,
    /// The commit index when this replica was last seen to follow.
    followed_to: AtomicU64,
}

/// A member that gets a snapshot, or the entries that were appended meanwhile.
struct Receiver {
    /// It needs the entries after this one.
    index: u64,
    progressed: Instant,
    /// Whether the snapshot is on its way, as opposed to tried or installed.
    is_moving: bool,
}

impl Retention {
    pub(crate) fn new(settings: &RaftSettings) -> Retention {
        Retention { settings: settings.clone(), receivers: Mutex::default(), followed_to: AtomicU64::new(0) }
    }

    /// Holds the entries after a snapshot that ends at `index`. Must be repeated during the transfer.
    pub(super) fn hold(&self, to: ReplicaId, index: u64, is_moving: bool) {
        self.receivers.lock().insert(to, Receiver { index, progressed: Instant::now(), is_moving });
    }

    pub(super) fn release(&self, to: ReplicaId) {
        self.receivers.lock().remove(&to);
    }

    /// Notes the receivers' progress, and drops those that have caught up, stalled or left.
    fn follow_receivers(&self, matched: &BTreeMap<ReplicaId, Option<u64>>, snapshot: u64) {
        self.receivers.lock().retain(|member, receiver| {
            let Some(&matched) = matched.get(member) else { return false };
            if let Some(index) = matched.filter(|index| *index > receiver.index) {
                *receiver = Receiver { index, progressed: Instant::now(), is_moving: false };
            }
            matched < Some(snapshot) && receiver.progressed.elapsed() < STALL_TIMEOUT
        });
    }

    /// The index after which the receivers need the entries, for those whose entries are not `purged` yet.
    fn held_for_receivers(&self, purged: u64) -> Option<u64> {
        self.receivers.lock().values().map(|receiver| receiver.index).filter(|index| *index >= purged).min()
    }
}

/// The entries that a member lacks.
#[derive(Clone, Copy)]
struct Backlog {
    entries: u64,
    bytes: u64,
}

impl Backlog {
    fn is_worth_keeping(self, settings: &RaftSettings, record_bytes: u64) -> bool {
        let is_within =
            |factor, bytes| self.entries <= settings.keep_logs.saturating_mul(factor) && self.bytes <= bytes;
        is_within(BACKLOG_FACTOR, BACKLOG_SEGMENTS * (u64::from(settings.segment_mib) << 20))
            || is_within(MAX_BACKLOG_FACTOR, record_bytes)
    }
}

impl Consensus {
    /// Purges the entries that are no longer needed. Called about once a second.
    ///
    /// # Errors
    /// The replica was stopped, or its records cannot be made durable.
    pub(crate) async fn purge_log(&self, pressure: Pressure) -> Result<(), Refusal> {
        let Retention { settings, followed_to, .. } = &*self.network.retention;
        let GroupStatus { leading, committed, applied, snapshot, purged, .. } = self.status();
        if !leading {
            followed_to.store(committed, Ordering::Relaxed);
        }
        let held = self.held_as_leader();

        let (kept, min_batch) = match pressure.spared {
            Some(spared) => {
                if applied.saturating_sub(snapshot) > spared {
                    self.raft.trigger().snapshot().await.map_err(stopped)?;
                }
                (spared.min(settings.keep_logs), spared.min(settings.snapshot_every))
            }
            // A start counts as a snapshot, but a short log that is complete can still rebuild the records.
            None if snapshot + 1 < settings.snapshot_every => return Ok(()),
            None => (settings.keep_logs, (settings.snapshot_every / 8).clamp(1, 1024)),
        };

        let mut upto = snapshot.saturating_sub(kept);
        if upto >= purged + min_batch {
            upto = upto.min(match (pressure.room, held) {
                (Room::Ample, Some(held)) => held,
                (Room::Ample, None) => self.held_as_follower(purged).await,
                // Twice, for the entries that are not refused.
                (Room::Exhausted, _) if self.receivers_lack_more_than(2) => u64::MAX,
                _ => self.network.retention.held_for_receivers(purged).unwrap_or(u64::MAX),
            });
        }
        if upto < purged + min_batch {
            return Ok(());
        }

        // The records that a replica was opened with may not be durable.
        self.machine.persist().await.map_err(|error| Refusal::DiskFailed { why: error.to_string() })?;
        self.raft.trigger().purge_log(upto).await.map_err(stopped)
    }

    /// Whether a snapshot's receiver lacks so much that a nearly full leader must refuse changes to keep it.
    pub(crate) fn has_long_backlog(&self) -> bool {
        self.receivers_lack_more_than(1)
    }

    fn receivers_lack_more_than(&self, short_backlogs: u64) -> bool {
        let retention = &self.network.retention;
        let limit = short_backlogs * (u64::from(retention.settings.segment_mib) << 20) / SHORT_BACKLOGS_PER_SEGMENT;
        retention.held_for_receivers(self.status().purged).is_some_and(|index| self.log.size_after(index).1 > limit)
    }

    /// Whether a change of leader would restart a snapshot transfer.
    pub(crate) fn is_sending_snapshot(&self) -> bool {
        self.network.retention.receivers.lock().values().any(|receiver| receiver.is_moving)
    }

    /// The index after which entries are kept for other members; `None` if this replica does not lead.
    pub(super) fn held_as_leader(&self) -> Option<u64> {
        let retention = &self.network.retention;
        let replication = self.raft.metrics().borrow_watched().replication.clone();
        let Some(replication) = replication else {
            retention.receivers.lock().clear();
            return None;
        };
        let others = replication.into_iter().filter(|(member, _)| *member != self.me);
        let matched: BTreeMap<_, _> = others.map(|(member, last)| (member, last.map(|id| id.index))).collect();

        let GroupStatus { snapshot, purged, last_log, .. } = self.status();
        let mut needs: Vec<u64> = matched.values().flatten().copied().collect();
        if matched.values().any(Option::is_none) {
            // A member that has not answered this leader may need anything, but is probably the former leader.
            needs.extend([purged, retention.followed_to.load(Ordering::Relaxed).saturating_sub(MAX_PROMOTION_LAG)]);
        }

        needs.retain(|index| *index >= purged && self.is_worth_keeping_after(*index));
        retention.follow_receivers(&matched, snapshot);
        needs.extend(retention.held_for_receivers(purged));
        Some(needs.into_iter().min().unwrap_or(last_log))
    }

    async fn held_as_follower(&self, purged: u64) -> u64 {
        if let Some(leader) = self.leader_link() {
            match leader.call(kind::ASK_RETENTION, Bytes::new(), ASK_TIMEOUT).await.map(codec::decode::<Option<u64>>) {
                Ok(Ok(Some(held))) => return held,
                // A leader of an earlier release keeps nothing.
                Err(Refusal::Unsupported { .. }) => return u64::MAX,
                _ => {}
            }
        }
        if self.is_worth_keeping_after(purged) { purged } else { u64::MAX }
    }

    fn is_worth_keeping_after(&self, index: u64) -> bool {
        let (entries, bytes) = self.log.size_after(index);
        Backlog { entries, bytes }.is_worth_keeping(&self.network.retention.settings, self.machine.stored_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_is_kept_while_it_is_short_or_smaller_than_the_records() {
        let is_kept = |entries, mib: u64, record_mib: u64| {
            Backlog { entries, bytes: mib << 20 }.is_worth_keeping(&RaftSettings::default(), record_mib << 20)
        };

        assert!(is_kept(1_000_000, 512, 0));
        assert!(!is_kept(1_000_001, 100, 0) && !is_kept(600, 513, 0));
        assert!(is_kept(4_000_000, 30_000, 30_000));
        assert!(!is_kept(4_000_001, 1000, 30_000) && !is_kept(50_000, 30_001, 30_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_receiver_holds_the_log_until_it_catches_up_stalls_or_leaves() {
        let retention = Retention::new(&RaftSettings::default());
        let member = ReplicaId::default();
        let held = |matched| {
            retention.follow_receivers(&[(member, matched)].into(), 1000);
            retention.held_for_receivers(0)
        };

        retention.hold(member, 100, false);
        assert_eq!([held(None), held(Some(7))], [Some(100); 2]);
        for index in [200, 300, 400] {
            tokio::time::advance(STALL_TIMEOUT / 2).await;
            assert_eq!(held(Some(index)), Some(index));
        }
        tokio::time::advance(STALL_TIMEOUT).await;
        assert_eq!(held(Some(400)), None);

        retention.hold(member, 100, false);
        assert_eq!(held(Some(1000)), None);
        retention.hold(member, 100, true);
        retention.follow_receivers(&BTreeMap::new(), 1000);
        assert_eq!(retention.held_for_receivers(0), None);
    }
}
