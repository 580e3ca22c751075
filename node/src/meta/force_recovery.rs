//! Forced recovery from quorum loss: a surviving node becomes the only voter of its groups after a majority of the
//! metadata nodes is permanently lost.
//!
//! It uses the replicas of one node only, and remains for programs that call it. `weft cluster accept-loss` uses those
//! of all survivors ([`crate::recovery::quorum_loss`]).
//!
//! This breaks Raft's guarantees: acknowledged entries that only the lost nodes had are gone. So it needs an operator's
//! decision, a stopped node, and no other metadata node reachable.
//!
//! Invariant: a returning node never takes part in a group with its old votes and entries. The survivor gets a new Raft
//! identity, as after a corrupt log (`log_reset`), and so does every other node: the system group records their logs
//! as lost, and each discards its log when it learns this. If two or more nodes return together without learning it,
//! they form a separate cluster (split brain). Only the operator can prevent that.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use weft_core::codec;
use weft_core::entry::{Command, Entry};
use weft_core::ids::{GroupId, NodeId, ReplicaId};
use weft_core::site::{self, ClusterMap, SiteCommand};
use weft_core::time::Timestamp;

use super::groups::RECORDS_DIR;
use super::log::SegmentLog;
use super::log_reset;
use super::machine::POSITION;
use super::raft::OfflineReplica;
pub use crate::deprecated::meta_force_recovery::*;
use crate::env::{Disk, NodeEnv};
use crate::identity::{DataDir, DataDirError, Identity, LogGeneration};
use crate::settings::Settings;

/// A node that does not accept a connection within this time counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// An error in forced recovery.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The data directory is unusable.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// The node has no replica of the system group.
    #[error(
        "this node has no replica of the system group (metadata group 0): run the recovery on a node that \
         has one"
    )]
    NoSite,
    /// The node is already the only voter of all its groups.
    #[error("this node already has a quorum by itself: no recovery is needed, start it")]
    Needless,
    /// Another metadata node is reachable.
    #[error(
        "node {node} is reachable at {addr}: with a quorum the cluster recovers by itself; if there is none, \
         stop the other nodes first"
    )]
    Answered {
        /// The reachable node.
        node: NodeId,
        /// Its address.
        addr: String,
    },
    /// The local replica of a group cannot be used for recovery.
    #[error("metadata group {group}: {why}")]
    Group {
        /// The group's id.
        group: GroupId,
        /// The cause.
        why: io::Error,
    },
    /// The Raft log is unusable.
    #[error("cannot use the Raft log: {0}")]
    Log(String),
}

/// How much of a group survives on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SurvivingGroup {
    /// The group's id.
    pub group: GroupId,
    /// Index of the last local log entry.
    pub last: u64,
    /// Time of the last mutation, if known.
    pub until: Option<Timestamp>,
}

/// A stopped node that is eligible for forced recovery.
pub struct ForcedRecovery {
    disk: Arc<dyn Disk>,
    identity: Identity,
    addr: String,
    clock: Timestamp,
    map: ClusterMap,
    life: LogGeneration,
    groups: Vec<(GroupId, OfflineReplica)>,
    log: Arc<SegmentLog>,
}

impl ForcedRecovery {
    /// Inspects a stopped node without modifying it.
    ///
    /// # Errors
    /// Recovery is not possible, or not needed.
    pub async fn inspect(settings: &Settings, env: &NodeEnv) -> Result<ForcedRecovery, RecoveryError> {
        let data_dir = DataDir(&*env.disk);
        let identity = data_dir.identity().await?.ok_or(DataDirError::Fresh)?;
        let life = data_dir.log_life().await?.filter(|life| life.begun).ok_or(RecoveryError::NoSite)?;
        let opened = log_reset::open_log(env, &settings.raft).await;
        let (log, states) = opened.map_err(|error| RecoveryError::Log(error.to_string()))?;
        let records = settings.data.join(RECORDS_DIR);
        let mut groups = Vec::new();
        let mut map = ClusterMap::default();
        for group in states.into_keys() {
            let failed = |why| RecoveryError::Group { group, why };
            let store = env.records.open(&records, group).await.map_err(|error| failed(io::Error::other(error)))?;
            if group == GroupId::SYSTEM {
                map = site::map(&*store).map_err(|error| failed(io::Error::other(error)))?;
            }
            let position = store.get(POSITION).map_err(|error| failed(io::Error::other(error)))?;
            if let Some(stopped) = OfflineReplica::inspect(log.group(group), position).await.map_err(failed)? {
                groups.push((group, stopped));
            }
        }
        let me = identity.replica();
        let now = me.after_lost_logs(life.lost);
        let next = me.after_lost_logs(life.lost + 1);
        // `next` is a voter if an earlier recovery was interrupted.
        groups.retain(|(_, stopped)| stopped.voters().contains(&now) || stopped.voters().contains(&next));
        // A replica that has moved away may still count itself as a voter.
        let is_assigned = |id| map.group(id).is_some_and(|group| group.replicas.iter().any(|r| r.node == me.node));
        groups.retain(|(id, _)| is_assigned(*id));
        if map.version == 0 || !groups.iter().any(|(group, _)| *group == GroupId::SYSTEM) {
            return Err(RecoveryError::NoSite);
        }
        if groups.iter().all(|(_, stopped)| stopped.voters().iter().eq([&now])) {
            return Err(RecoveryError::Needless);
        }
        let addr = settings.advertised(&settings.listen);
        let clock = env.clock.now();
        Ok(ForcedRecovery { disk: env.disk.clone(), identity, addr, clock, map, life, groups, log })
    }

    /// The identity of the node.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The cluster map in this node's records.
    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// The surviving state of each local group. Groups without a local replica are lost.
    pub fn left(&self) -> Vec<SurvivingGroup> {
        let time = |command: &Bytes| codec::decode_entry(command).ok().map(|entry| entry.time);
        let left = |(group, stopped): &(GroupId, OfflineReplica)| SurvivingGroup {
            group: *group,
            last: stopped.last(),
            until: stopped.newest().and_then(time),
        };
        self.groups.iter().map(left).collect()
    }

    /// Checks that no other metadata node of the cluster is reachable.
    ///
    /// # Errors
    /// One of them accepts a connection.
    pub async fn check_others_unreachable(&self, env: &NodeEnv) -> Result<(), RecoveryError> {
        let others = self.map.nodes.iter().filter(|node| node.meta && node.id != self.identity.node);
        let asked = others.map(|node| async move {
            let answer = tokio::time::timeout(CONNECT_TIMEOUT, env.dial.dial(&node.addr)).await;
            matches!(answer, Ok(Ok(_))).then(|| RecoveryError::Answered { node: node.id, addr: node.addr.clone() })
        });
        join_all(asked).await.into_iter().flatten().next().map_or(Ok(()), Err)
    }

    /// Makes this node the only voter of its groups, effective at its next start. If interrupted, it must be run again.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn execute(self) -> Result<(), RecoveryError> {
        let lost_logs = self.life.lost + 1;
        let survivor = self.identity.replica();
        let me: ReplicaId = survivor.after_lost_logs(lost_logs);
        let accept = Command::Site(SiteCommand::AcceptLoss { survivor, lost_logs });
        for (group, stopped) in self.groups {
            // An interrupted run may have done part of this.
            let is_alone = stopped.voters().iter().eq([&me]);
            let said = stopped.newest().and_then(|last| codec::decode_entry(last).ok()).map(|last| last.command);
            let is_said = group != GroupId::SYSTEM || said.as_ref() == Some(&accept);
            if is_alone && is_said {
                continue;
            }
            let entry = Entry { time: self.clock, caller: None, command: accept.clone() };
            let command = (!is_said).then(|| codec::encode_entry(&entry));
            let voted = stopped.make_sole_voter(me, &self.addr, command.into_iter().collect()).await;
            voted.map_err(|why| RecoveryError::Group { group, why })?;
        }
        self.log.flush().await.map_err(|error| RecoveryError::Log(error.to_string()))?;
        // Last, because this switches the node to its new Raft identity.
        DataDir(&*self.disk).set_log_life(LogGeneration { lost: lost_logs, begun: true }).await?;
        Ok(())
    }
}
