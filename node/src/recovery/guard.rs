//! Checks the generations and the era of every Raft message, before openraft sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use weft_core::broken::Bug;
use weft_core::ids::{GroupId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_proto::pb::RaftMessage;

use super::Generations;
use super::copies::Copied;
use super::markers::Markers;
use super::survey::LogPosition;
use crate::env::Disk;
use crate::identity::DataDirError;

/// The delay after which a sender may try a fenced replica again.
const RETRY_AFTER_MS: u32 = 100;

/// Why a message must not be handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// Its sender was reverted, or is of an earlier era. A reply tells it so.
    StaleSender,
    /// The local replica was reverted, or is of an earlier era.
    Fenced,
}

impl From<Rejection> for Refusal {
    fn from(_: Rejection) -> Refusal {
        Refusal::Busy { retry_after_ms: RETRY_AFTER_MS }
    }
}

/// The recovery state that all replicas of a node share.
pub(crate) struct ReplicaGuard {
    pub(crate) generations: Arc<Generations>,
    pub(crate) markers: Markers,
    pub(crate) copied: Copied,
    /// The later eras that other nodes have shown, until the local replica has been set aside.
    later_eras: Mutex<BTreeMap<GroupId, u64>>,
    /// The groups whose leaders lack entries that the local replica has applied, until that has been set aside.
    pub(super) diverged: Mutex<BTreeSet<GroupId>>,
    /// The groups whose leaders have addressed the local replica as a member since the last survey of moved replicas.
    pub(crate) addressed: Mutex<BTreeSet<GroupId>>,
    pub(super) era_seen: Notify,
    pub(super) forced: Notify,
}

impl ReplicaGuard {
    /// # Errors
    /// The file `recovery` is corrupt, or the disk failed.
    pub(crate) async fn open(disk: Arc<dyn Disk>) -> Result<Arc<ReplicaGuard>, DataDirError> {
        let markers = Markers::open(disk.clone()).await?;
        Ok(Arc::new(ReplicaGuard {
            copied: Copied::detect(&*disk, &markers).await,
            generations: Generations::open(disk).await?,
            markers,
            later_eras: Mutex::default(),
            diverged: Mutex::default(),
            addressed: Mutex::default(),
            era_seen: Notify::new(),
            forced: Notify::new(),
        }))
    }

    /// Adds the generations to a message for `to`.
    pub(crate) fn stamp(&self, message: RaftMessage, to: ReplicaId) -> RaftMessage {
        RaftMessage { from_generation: self.generations.own(), to_generation: self.generations.seen(to), ..message }
    }

    /// Learns what a request or a reply says about either node.
    ///
    /// # Errors
    /// The message must not be handled.
    pub(crate) fn receive(&self, message: &RaftMessage, from: ReplicaId) -> Result<(), Rejection> {
        let group = GroupId(message.group);
        self.generations.compare_own(message.to_generation);
        let seen = self.generations.witness(from, message.from_generation);
        self.note_era(group, message.era);

        // Earlier releases keep no generation.
        let is_reverted = (1..seen).contains(&message.from_generation) && !Bug::RevertIgnored.is_on();
        if is_reverted || message.era < self.markers.group(group).era {
            return Err(Rejection::StaleSender);
        }
        self.check(group)
    }

    /// Checks that the local replica of a group may speak.
    ///
    /// # Errors
    /// [`Rejection::Fenced`].
    pub(crate) fn check(&self, group: GroupId) -> Result<(), Rejection> {
        let later_era = self.later_eras.lock().get(&group).copied();
        let is_superseded = later_era.is_some_and(|era| era > self.markers.group(group).era);
        let is_fenced = is_superseded || self.diverged.lock().contains(&group) || self.generations.is_fenced(group);
        if is_fenced { Err(Rejection::Fenced) } else { Ok(()) }
    }

    /// Checks that the local replica may vote for a candidate, itself included, whose log ends at `last`.
    ///
    /// # Errors
    /// [`Rejection::Fenced`].
    pub(crate) fn check_candidate(&self, group: GroupId, last: Option<LogPosition>) -> Result<(), Rejection> {
        if last < self.markers.group(group).floor.last { Err(Rejection::Fenced) } else { Ok(()) }
    }

    /// Notes the era of another node's replica.
    pub(crate) fn note_era(&self, group: GroupId, era: u64) {
        if era > self.markers.group(group).era {
            let mut later_eras = self.later_eras.lock();
            let known = later_eras.entry(group).or_default();
            *known = era.max(*known);
            self.era_seen.notify_one();
        }
    }

    /// Notes that the local replica has applied entries that its group has lost.
    pub(crate) fn note_diverged(&self, group: GroupId) {
        self.diverged.lock().insert(group);
        self.era_seen.notify_one();
    }

    /// The groups that have a later era on another node, with that era.
    pub(super) fn superseded(&self) -> Vec<(GroupId, u64)> {
        let mut later_eras = self.later_eras.lock();
        later_eras.retain(|group, era| *era > self.markers.group(*group).era);
        later_eras.iter().map(|(group, era)| (*group, *era)).collect()
    }
}
