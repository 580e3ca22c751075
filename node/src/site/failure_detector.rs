//! The failure detector: the soft state that the leader of the system group keeps about node heartbeats. It takes the
//! time as an argument and does no I/O.
//!
//! Invariant: a chunk server's lease, counted from when it sent its heartbeat, has expired before the leader evicts it
//! from a placement group. Three rules ensure this:
//! - A node counts as silent only a lease term plus 10% after its last heartbeat arrived.
//! - A new leader, or one that was paused, waits that long before it declares any node silent, because another leader
//!   may have granted leases meanwhile. A leader is new in every term, even if it regained leadership without noticing
//!   the break.
//! - While an entry that evicts a node is in flight, the node's heartbeats are answered without a lease, until the term
//!   ends or the entry's outcome is known.
//!
//! A live member is removed by a different rule: it was first marked as leaving, at an epoch in which it may not
//! acknowledge writes, and it has since reported that it adopted that epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use crate::deprecated::site_failure_detector::*;
use bytes::Bytes;
use tokio::time::Instant;
use weft_core::ids::{PgEpoch, PgId, ReplicaId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::site::plan::{Presence, Report};
use weft_core::site::{ClusterMap, Labels, MemberState, NodeStatus, PgMember, SiteCommand};

/// The contents of a node's heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The node's current address.
    pub addr: String,
    /// It accepts no new chunks, because its disk is full or has failed.
    pub full: bool,
    /// Its disk failed.
    pub failed: bool,
    /// Its disk is critically full: not even metadata may grow.
    pub packed: bool,
    /// Milliseconds for which it has been full, or low on space since being full; 0 if it has space.
    pub cramped_ms: u64,
    /// Milliseconds since its Raft log failed; 0 if the log works.
    pub log_failed_ms: u64,
    /// Placement groups in which it has finished backfilling or is leaving, each with the epoch at which that holds.
    pub complete: Vec<(PgId, PgEpoch)>,
    /// Volumes whose records it has created, as the leader of their groups.
    pub attached: Vec<VolumeId>,
    /// Volumes whose records it has deleted, as the leader of their groups.
    pub dropped: Vec<VolumeId>,
    /// The map version whose placement epochs it has adopted.
    pub adopted: u64,
    /// Its failure domains.
    pub labels: Labels,
    /// Size of the disk that holds its chunks, in bytes.
    pub total_bytes: u64,
    /// Free bytes on that disk.
    pub free_bytes: u64,
    /// Number of Raft logs that it has discarded.
    pub lost_logs: u32,
    /// SHA-256 of the CA that signed its certificate; empty in a plaintext cluster.
    pub authority: Bytes,
    /// The highest feature level that its binary supports.
    pub max_level: FeatureLevel,
}

/// The liveness of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a short-lived return value")]
pub enum Liveness {
    /// It sent this heartbeat within its lease term.
    Alive(Heartbeat),
    /// Its lease has expired. Holds the time since its last heartbeat.
    Silent(Duration),
    /// Not known yet: it may hold a lease from an earlier leader.
    Unsure,
}

impl Liveness {
    /// Converts this to the planner's input.
    pub fn presence(&self) -> Presence {
        match self {
            Liveness::Alive(beat) => Presence::Alive(Report {
                full: beat.full,
                failed: beat.failed,
                packed: beat.packed,
                cramped_ms: beat.cramped_ms,
                log_failed_ms: beat.log_failed_ms,
                complete: beat.complete.clone(),
                total_bytes: beat.total_bytes,
                free_bytes: beat.free_bytes,
            }),
            Liveness::Silent(time) => Presence::Silent { for_ms: time.as_millis() as u64 },
            Liveness::Unsure => Presence::Unsure,
        }
    }
}

/// The failure detector of the system group's leader.
#[derive(Debug)]
pub struct FailureDetector {
    timeout: Duration,
    /// The last term in which this node led.
    term: Option<u64>,
    /// The start of its uninterrupted leadership; `None` while it is not the leader.
    since: Option<Instant>,
    last_tick: Instant,
    latest: BTreeMap<ReplicaId, (Instant, Heartbeat)>,
    /// Nodes that an in-flight entry evicts. They get no lease.
    evicting: BTreeSet<ReplicaId>,
}

impl FailureDetector {
    /// Creates the detector of a node that is not the leader yet.
    pub fn new(lease: Duration, now: Instant) -> FailureDetector {
        FailureDetector {
            timeout: lease + lease / 10,
            term: None,
            since: None,
            last_tick: now,
            latest: BTreeMap::new(),
            evicting: BTreeSet::new(),
        }
    }

    /// Advances the detector, given the term in which this node leads. Call it at least twice per lease term: a longer
    /// gap means that the process was paused, which resets the detector.
    pub fn tick(&mut self, now: Instant, leads: Option<u64>) {
        let gap = now.duration_since(self.last_tick) > self.timeout / 2;
        self.last_tick = now;
        let Some(term) = leads else {
            self.since = None;
            return;
        };
        if self.term != Some(term) {
            // An entry proposed in an earlier term is either in this term's log or never will be.
            self.evicting.clear();
        }
        if self.term != Some(term) || self.since.is_none() || gap {
            // Within the same term, proposed evictions may still be in flight, so they stay pending.
            self.term = Some(term);
            self.since = Some(now);
            self.latest.clear();
        }
    }

    /// Records a heartbeat.
    pub fn note(&mut self, now: Instant, from: ReplicaId, beat: Heartbeat) {
        self.latest.insert(from, (now, beat));
    }

    /// Whether the heartbeat may be answered with a lease.
    pub fn may_grant(&self, to: ReplicaId) -> bool {
        !self.evicting.contains(&to)
    }

    /// The liveness of a node.
    pub fn heard(&self, now: Instant, of: ReplicaId) -> Liveness {
        match (&self.latest.get(&of), self.since) {
            (Some((at, beat)), _) if now.duration_since(*at) <= self.timeout => Liveness::Alive(beat.clone()),
            (last, Some(since)) if now.duration_since(since) > self.timeout => {
                Liveness::Silent(now.duration_since(last.map_or(since, |(at, _)| *at)))
            }
            _ => Liveness::Unsure,
        }
    }

    /// Whether a heartbeat of a node has arrived after `since`.
    pub(super) fn is_heard_since(&self, since: Instant, of: ReplicaId) -> bool {
        self.latest.get(&of).is_some_and(|(at, _)| *at > since)
    }

    /// Registers the evictions of a command that is about to be proposed. Returns `false` if it would evict a node that
    /// may hold a lease, in which case it must wait.
    pub fn try_evict(&mut self, now: Instant, map: &ClusterMap, command: &SiteCommand) -> bool {
        let mut evicting = BTreeSet::new();
        for (node, left) in evicted_by(map, command) {
            match (self.heard(now, node), left) {
                (Liveness::Silent(_), _) => drop(evicting.insert(node)),
                (Liveness::Alive(beat), Some(left)) if beat.complete.contains(&left) => {}
                _ => return false,
            }
        }
        self.evicting.extend(evicting);
        true
    }

    /// Whether an eviction may still be in flight.
    pub fn is_unsettled(&self) -> bool {
        !self.evicting.is_empty()
    }

    /// Clears the pending evictions. Call it when a later entry has been applied: they then have been too, or never
    /// will be.
    pub fn settle(&mut self) {
        self.evicting.clear();
    }
}

/// The replicas that a command evicts. For a leaving member, also the placement group and epoch that it must have
/// reported.
fn evicted_by(map: &ClusterMap, command: &SiteCommand) -> Vec<(ReplicaId, Option<(PgId, PgEpoch)>)> {
    match command {
        SiteCommand::NodeStatus { changes } => {
            let away = |id| changes.contains(&(id, NodeStatus::Away));
            map.nodes.iter().filter(|node| away(node.id)).map(|node| (node.replica(), None)).collect()
        }
        // Only a forced removal can evict a node that is still a member.
        SiteCommand::RemoveNode { node: id, force: true } => {
            map.nodes.iter().filter(|node| node.id == *id).map(|node| (node.replica(), None)).collect()
        }
        SiteCommand::SetPgs { pgs } => pgs
            .iter()
            .filter_map(|new| Some((map.pg(new.id)?, new)))
            .flat_map(|(old, new)| {
                let is = |was: &PgMember| new.members.iter().find(|is| is.replica == was.replica).map(|is| is.state);
                old.members.iter().filter_map(move |was| match (was.state, is(was)) {
                    (MemberState::Away, _) => None,
                    (MemberState::Leaving, Some(MemberState::Leaving)) => None,
                    (MemberState::Leaving, _) => Some((was.replica, Some((old.id, old.epoch)))),
                    (_, None | Some(MemberState::Away)) => Some((was.replica, None)),
                    _ => None,
                })
            })
            .collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{Incarnation, NodeId};
    use weft_core::site::{Node, Pg};

    use super::*;

    fn replica(node: u32) -> ReplicaId {
        ReplicaId { node: NodeId(node), incarnation: Incarnation(7) }
    }

    const LEASE: Duration = Duration::from_secs(3);

    fn at(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    /// Advances the detector every 200 ms, like the control loop.
    fn tick_until(beats: &mut FailureDetector, start: Instant, from: u64, to: u64) {
        (from..=to).step_by(200).for_each(|ms| beats.tick(at(start, ms), Some(1)));
    }

    #[test]
    fn a_new_leader_waits_a_lease_term_plus_margin_before_declaring_silence() {
        let start = Instant::now();
        let mut beats = FailureDetector::new(LEASE, start);
        tick_until(&mut beats, start, 0, 3200);
        assert_eq!(beats.heard(at(start, 3300), replica(1)), Liveness::Unsure);
        assert_eq!(beats.heard(at(start, 3301), replica(1)), Liveness::Silent(Duration::from_millis(3301)));
        beats.note(at(start, 3400), replica(1), Heartbeat::default());
        tick_until(&mut beats, start, 3400, 6600);
        assert_eq!(beats.heard(at(start, 6700), replica(1)), Liveness::Alive(Heartbeat::default()));
        assert_eq!(beats.heard(at(start, 6701), replica(1)), Liveness::Silent(Duration::from_millis(3301)));
    }

    #[test]
    fn a_pause_or_leadership_change_resets_the_detector() {
        let start = Instant::now();
        for interrupt in [
            |beats: &mut FailureDetector, start| beats.tick(at(start, 9000), Some(1)),
            |beats: &mut FailureDetector, start| {
                tick_until(beats, start, 4200, 9000);
                beats.tick(at(start, 9001), Some(3));
            },
            |beats: &mut FailureDetector, start| {
                beats.tick(at(start, 4100), None);
                tick_until(beats, start, 4200, 9000);
                beats.tick(at(start, 9000), None);
                beats.tick(at(start, 9001), Some(1));
            },
        ] {
            let mut beats = FailureDetector::new(LEASE, start);
            tick_until(&mut beats, start, 0, 4000);
            assert_eq!(beats.heard(at(start, 4000), replica(1)), Liveness::Silent(Duration::from_secs(4)));
            interrupt(&mut beats, start);
            assert_eq!(beats.heard(at(start, 9002), replica(1)), Liveness::Unsure);
        }
    }

    #[test]
    fn eviction_and_holding_a_lease_are_mutually_exclusive() {
        let start = Instant::now();
        let mut beats = FailureDetector::new(LEASE, start);
        tick_until(&mut beats, start, 0, 4000);
        beats.note(at(start, 3900), replica(2), Heartbeat::default());
        let member = |node, state| PgMember { replica: replica(node), state };
        let pg = |members| Pg { id: PgId(1), factor: 2, epoch: PgEpoch(1), members };
        let serving = vec![member(1, MemberState::Serving), member(2, MemberState::Serving)];
        let node = Node {
            id: NodeId(1),
            incarnation: Incarnation(7),
            addr: "a:1".into(),
            meta: true,
            chunk: true,
            ..Node::default()
        };
        let map = ClusterMap { pgs: vec![pg(serving)], nodes: vec![node], ..ClusterMap::default() };
        let out = |node| SiteCommand::SetPgs {
            pgs: vec![pg((1..=2)
                .map(|id| member(id, if id == node { MemberState::Away } else { MemberState::Serving }))
                .collect())],
        };
        let now = at(start, 4000);
        assert!(!beats.try_evict(now, &map, &out(2)), "node 2 holds a lease");
        assert!(beats.may_grant(replica(2)));
        assert!(beats.try_evict(now, &map, &out(1)));
        beats.note(now, replica(1), Heartbeat::default());
        assert!(!beats.may_grant(replica(1)), "the entry may already be in flight");
        assert!(beats.is_unsettled());
        beats.settle();
        assert!(beats.may_grant(replica(1)));
        let away = SiteCommand::NodeStatus { changes: vec![(NodeId(1), NodeStatus::Away)] };
        assert!(!beats.try_evict(now, &map, &away), "it sent another heartbeat");
    }

    #[test]
    fn a_live_member_is_removed_after_it_adopts_the_leaving_epoch() {
        let start = Instant::now();
        let mut beats = FailureDetector::new(LEASE, start);
        tick_until(&mut beats, start, 0, 4000);
        let member = |node, state| PgMember { replica: replica(node), state };
        let pg = |epoch, members| Pg { id: PgId(1), factor: 1, epoch: PgEpoch(epoch), members };
        let serving = member(1, MemberState::Serving);
        let map = |pg| ClusterMap { pgs: vec![pg], ..ClusterMap::default() };
        let set = |pg| SiteCommand::SetPgs { pgs: vec![pg] };
        let leaving = pg(2, vec![serving, member(2, MemberState::Leaving)]);
        let now = at(start, 4000);
        beats.note(now, replica(2), Heartbeat::default());
        let both = map(pg(1, vec![serving, member(2, MemberState::Serving)]));
        assert!(!beats.try_evict(now, &both, &set(pg(2, vec![serving]))), "it is not marked as leaving");
        assert!(beats.try_evict(now, &both, &set(leaving.clone())), "marking it as leaving is not an eviction");
        let draining_map = map(leaving);
        let gone = set(pg(3, vec![serving]));
        assert!(!beats.try_evict(now, &draining_map, &gone), "it has not reported the epoch");
        let beat = |epoch| Heartbeat { complete: vec![(PgId(1), PgEpoch(epoch))], ..Heartbeat::default() };
        beats.note(now, replica(2), beat(1));
        assert!(!beats.try_evict(now, &draining_map, &gone), "it reported an older epoch");
        beats.note(now, replica(2), beat(2));
        assert!(beats.try_evict(now, &draining_map, &gone));
        assert!(beats.may_grant(replica(2)), "it keeps its lease for its other placement groups");
        // A leaving member that reports nothing is removed only after its lease expires.
        tick_until(&mut beats, start, 4000, 7400);
        assert!(beats.try_evict(at(start, 7400), &draining_map, &gone));
        assert!(!beats.may_grant(replica(2)));
    }

    #[test]
    fn pending_evictions_survive_a_pause_within_a_term() {
        let start = Instant::now();
        let mut beats = FailureDetector::new(LEASE, start);
        tick_until(&mut beats, start, 0, 4000);
        let node = Node {
            id: NodeId(1),
            incarnation: Incarnation(7),
            addr: "a:1".into(),
            meta: true,
            chunk: true,
            ..Node::default()
        };
        let map = ClusterMap { nodes: vec![node], ..ClusterMap::default() };
        let away = SiteCommand::NodeStatus { changes: vec![(NodeId(1), NodeStatus::Away)] };
        assert!(beats.try_evict(at(start, 4000), &map, &away));
        // The proposal blocks for so long that the detector sees a gap.
        beats.tick(at(start, 7100), Some(1));
        beats.note(at(start, 7200), replica(1), Heartbeat::default());
        assert!(!beats.may_grant(replica(1)), "the entry may still be applied");
        // In a new term, the entry has been applied or never will be.
        beats.tick(at(start, 7300), Some(2));
        assert!(beats.may_grant(replica(1)));
    }
}
