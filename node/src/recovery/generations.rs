//! Detects a data directory that has gone back to an older copy.
//!
//! Each directory has a generation, which rises at every start and while the node stores data. Nodes remember the
//! highest generation that they have seen of each other, and send it along. A node that is shown a higher one than its
//! own has been reverted.
//!
//! Invariants: a generation is durable before it is published. It rises only after contact with the cluster, so that a
//! reverted node does not catch up with its lost future unnoticed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use weft_core::broken::Bug;
use weft_core::ids::{GroupId, PgId, ReplicaId};
use weft_proto::pb;

use crate::env::Disk;
use crate::identity::{DataDir, DataDirError};

const FILE: &str = "generation";
/// How often the generation of a busy node rises. A copy that is younger than this may be noticed only by the leaders
/// of its groups.
const TICK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum intervals between two writes of the file: after a success, and after a failure.
const SAVE_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A node, and the half of its incarnation that stays the same when it discards its log.
type Directory = (u32, u32);

/// This node's generation, and those that it has seen of others.
pub(crate) struct Generations {
    disk: Arc<dyn Disk>,
    state: Mutex<State>,
    must_save: Notify,
    /// Signalled when the node's own generation or its being reverted changes.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    own: u64,
    seen: BTreeMap<Directory, u64>,
    revert: Option<Revert>,
    /// The reverts detected since the start.
    reverts: u32,
    must_tick: bool,
    /// The time of the last rise, and the node's activity counter then.
    last_tick: Option<(Instant, u64)>,
}

/// The progress of a reverted node.
#[derive(Default)]
struct Revert {
    /// The groups whose replicas know what they may have forgotten.
    unfenced: BTreeSet<GroupId>,
    /// The placement groups in which the cluster may count on chunks that the node has lost. `None` stands for all,
    /// until the node has a current map.
    doubted: Option<BTreeSet<PgId>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    own: u64,
    reverted: bool,
    seen: Vec<(Directory, u64)>,
}

impl Generations {
    /// Reads the file. Without a usable one the generation is 1, and a node that had more counts as reverted.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) async fn open(disk: Arc<dyn Disk>) -> Result<Arc<Generations>, DataDirError> {
        let stored: Stored = match DataDir(&*disk).read_json(FILE).await {
            Err(DataDirError::Damaged { .. }) => Stored::default(),
            read => read?,
        };

        let state = State {
            own: stored.own.max(1),
            seen: stored.seen.into_iter().collect(),
            revert: stored.reverted.then(Revert::default),
            reverts: stored.reverted.into(),
            ..State::default()
        };
        let changed = watch::Sender::new(());
        Ok(Arc::new(Generations { disk, state: Mutex::new(state), must_save: Notify::new(), changed }))
    }

    pub(crate) fn own(&self) -> u64 {
        self.state.lock().own
    }

    /// This node's generation, as others record it.
    pub(crate) fn own_on_wire(&self, me: ReplicaId) -> pb::SeenGeneration {
        to_wire(directory(me), self.own())
    }

    /// The highest generation seen of another node.
    pub(crate) fn seen(&self, of: ReplicaId) -> u64 {
        self.state.lock().seen.get(&directory(of)).copied().unwrap_or(0)
    }

    /// Records another node's generation, and returns the highest seen of it.
    pub(crate) fn witness(&self, of: ReplicaId, generation: u64) -> u64 {
        self.witness_wire(&to_wire(directory(of), generation))
    }

    /// [`Generations::witness`] for a generation that was passed on.
    pub(crate) fn witness_wire(&self, wire: &pb::SeenGeneration) -> u64 {
        let mut state = self.state.lock();
        let seen = state.seen.entry((wire.node, wire.directory)).or_default();
        if wire.generation > *seen {
            *seen = wire.generation;
            self.must_save.notify_one();
        }
        *seen
    }

    /// Makes a node count as reverted, because it lacks entries that it has acknowledged.
    pub(crate) fn mark_reverted(&self, node: ReplicaId) {
        self.witness(node, self.seen(node) + 1);
    }

    /// All generations seen and their version, unless that is `have`.
    pub(crate) fn seen_since(&self, have: u64) -> (Vec<pb::SeenGeneration>, u64) {
        let state = self.state.lock();
        let version = state.seen.values().fold(0, |sum: u64, generation| sum.wrapping_add(*generation));
        let all = state.seen.iter().filter(|_| version != have).map(|(of, generation)| to_wire(*of, *generation));
        (all.collect(), version)
    }

    /// Compares this node's generation with the highest that another has seen of it.
    pub(crate) fn compare_own(&self, seen: u64) {
        let mut state = self.state.lock();
        if seen <= state.own || Bug::RevertIgnored.is_on() {
            return;
        }

        if state.revert.replace(Revert::default()).is_none() {
            state.reverts += 1;
            tracing::error!(
                "this node's data directory is an older copy: it does not vote until it has heard from the other \
                 voters and caught up"
            );
        }
        state.own = seen;
        self.must_save.notify_one();
        self.changed.send_replace(());
    }

    /// Notes that the cluster has answered. `activity` is any counter that changes when the node stores data.
    pub(crate) fn note_contact(&self, activity: u64) {
        let mut state = self.state.lock();
        let is_due = state.last_tick.is_none_or(|(at, before)| before != activity && at.elapsed() >= TICK_INTERVAL);
        if is_due && state.revert.is_none() {
            state.last_tick = Some((Instant::now(), activity));
            state.must_tick = true;
            self.must_save.notify_one();
        }
    }

    pub(crate) fn is_reverted(&self) -> bool {
        self.state.lock().revert.is_some()
    }

    /// The reverts detected since the node started.
    pub(crate) fn reverts(&self) -> u32 {
        self.state.lock().reverts
    }

    /// Whether a group's replica must stay silent.
    pub(crate) fn is_fenced(&self, group: GroupId) -> bool {
        self.state.lock().revert.as_ref().is_some_and(|revert| !revert.unfenced.contains(&group))
    }

    /// Whether the node was reverted, and the cluster may still count on its chunks.
    pub(crate) fn needs_backfill(&self) -> bool {
        let state = self.state.lock();
        state.revert.as_ref().is_some_and(|revert| revert.doubted.as_ref().is_none_or(|pgs| !pgs.is_empty()))
    }

    /// [`Generations::needs_backfill`] for one placement group.
    pub(crate) fn doubts(&self, pg: PgId) -> bool {
        let state = self.state.lock();
        state.revert.as_ref().is_some_and(|revert| revert.doubted.as_ref().is_none_or(|pgs| pgs.contains(&pg)))
    }

    /// The doubted placement groups; none until the node has a current map.
    pub(crate) fn doubted(&self) -> BTreeSet<PgId> {
        self.state.lock().revert.as_ref().and_then(|revert| revert.doubted.clone()).unwrap_or_default()
    }

    /// Lets a group's replica speak again. Like the next three, it does nothing if the generation is no longer `own`,
    /// because the revert has then been detected anew.
    pub(crate) fn unfence(&self, own: u64, group: GroupId) {
        self.with_revert(own, |revert| _ = revert.unfenced.insert(group));
    }

    /// Clears the doubts about all placement groups but `left`.
    pub(crate) fn narrow_doubts(&self, own: u64, mut left: BTreeSet<PgId>) {
        self.with_revert(own, |revert| {
            if let Some(doubted) = &revert.doubted {
                left.retain(|pg| doubted.contains(pg));
            }
            revert.doubted = Some(left);
        });
    }

    /// Clears the doubt about one placement group.
    pub(crate) fn clear_doubt(&self, own: u64, pg: PgId) {
        self.with_revert(own, |revert| {
            if let Some(doubted) = &mut revert.doubted {
                doubted.remove(&pg);
            }
        });
    }

    /// Ends the revert.
    pub(crate) fn finish_revert(&self, own: u64) {
        let mut state = self.state.lock();
        if state.own == own && state.revert.take().is_some() {
            tracing::info!("this node has caught up after its start from an older copy");
            state.last_tick = None;
            self.must_save.notify_one();
        }
    }

    fn with_revert(&self, own: u64, change: impl FnOnce(&mut Revert)) {
        let mut state = self.state.lock();
        if state.own == own {
            state.revert.as_mut().map(change);
        }
    }

    /// Subscribes to changes of the node's own generation.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Writes the file after every change. Never returns.
    pub(super) async fn save_changes(&self) {
        loop {
            self.must_save.notified().await;
            let saved = self.save().await;
            if let Err(error) = &saved {
                tracing::warn!(%error, "failed to save the generations");
                self.must_save.notify_one();
            }
            tokio::time::sleep(if saved.is_ok() { SAVE_INTERVAL } else { RETRY_DELAY }).await;
        }
    }

    async fn save(&self) -> Result<(), DataDirError> {
        let stored = {
            let state = self.state.lock();
            let reverted = state.revert.is_some();
            let seen = state.seen.iter().map(|(of, generation)| (*of, *generation)).collect();
            Stored { own: state.own + u64::from(state.must_tick && !reverted), reverted, seen }
        };
        DataDir(&*self.disk).write_json(FILE, &stored).await?;

        let mut state = self.state.lock();
        if stored.own > state.own {
            state.own = stored.own;
            state.must_tick = false;
            self.changed.send_replace(());
        }
        Ok(())
    }
}

fn directory(of: ReplicaId) -> Directory {
    (of.node.0, of.incarnation.0 as u32)
}

fn to_wire((node, directory): Directory, generation: u64) -> pb::SeenGeneration {
    pb::SeenGeneration { node, directory, generation }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{Incarnation, NodeId};

    use super::*;
    use crate::disk::MemDisk;

    const OTHER: ReplicaId = ReplicaId { node: NodeId(2), incarnation: Incarnation(7) };

    #[tokio::test]
    async fn a_generation_is_published_only_once_it_is_durable() {
        let disk = Arc::new(MemDisk::new());
        let generations = Generations::open(disk.clone()).await.unwrap();
        generations.note_contact(0);
        generations.witness(OTHER.after_lost_logs(3), 9);
        assert_eq!(generations.own(), 1);

        generations.save().await.unwrap();
        let reopened = Generations::open(disk).await.unwrap();
        assert_eq!((generations.own(), reopened.own(), reopened.seen(OTHER)), (2, 2, 9));
    }

    #[tokio::test]
    async fn a_cleared_doubt_returns_only_with_a_new_revert() {
        let generations = Generations::open(Arc::new(MemDisk::new())).await.unwrap();
        generations.compare_own(5);
        generations.narrow_doubts(5, [PgId(1), PgId(2)].into());
        generations.clear_doubt(5, PgId(1));
        generations.narrow_doubts(5, [PgId(1), PgId(2), PgId(3)].into());
        assert_eq!([1, 2, 3].map(|pg| generations.doubts(PgId(pg))), [false, true, false]);

        generations.clear_doubt(5, PgId(2));
        assert!(!generations.needs_backfill());

        generations.compare_own(6);
        generations.narrow_doubts(5, BTreeSet::new());
        assert!(generations.doubts(PgId(1)));
    }

    #[tokio::test]
    async fn a_reverted_node_stays_fenced_across_a_restart() {
        let disk = Arc::new(MemDisk::new());
        let generations = Generations::open(disk.clone()).await.unwrap();
        generations.compare_own(1);
        assert!(!generations.is_reverted());

        generations.compare_own(5);
        generations.unfence(4, GroupId(1));
        generations.unfence(5, GroupId(2));
        assert!(generations.is_fenced(GroupId(1)) && !generations.is_fenced(GroupId(2)));

        generations.save().await.unwrap();
        let reopened = Generations::open(disk).await.unwrap();
        assert!(reopened.is_fenced(GroupId(2)) && reopened.needs_backfill());
    }
}
