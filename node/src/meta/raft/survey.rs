//! A replica's state in the terms of `crate::recovery`, which does not depend on openraft.

use std::io;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftLogStorage;
use openraft::vote::RaftLeaderId;

use super::Consensus;
use super::log::LogStore;
use super::types::{LeaderId, LogId, Vote};
use crate::meta::log::GroupLog;
use crate::recovery::markers::Floor;
use crate::recovery::survey::{LogPosition, ReplicaState};

pub(super) fn position(id: LogId) -> LogPosition {
    LogPosition::new(id.leader_id.term, id.leader_id.node_id, id.index)
}

pub(super) fn vote_position(vote: Vote) -> LogPosition {
    LogPosition::new(vote.leader_id.term, vote.leader_id.node_id, 0)
}

/// The vote and the last entry of a stopped replica.
///
/// # Errors
/// The log cannot be read.
pub(crate) async fn floor_of(log: GroupLog) -> io::Result<Floor> {
    let mut log = LogStore::new(log)?;
    let last = log.get_log_state().await?.last_log_id;
    Ok(Floor { vote: log.vote().map(vote_position), last: last.map(position) })
}

/// Raises a stopped replica's vote to that of its floor, so that it follows no leader that it may have voted out.
pub(super) async fn raise_vote(log: &mut LogStore, floor: Floor) -> io::Result<()> {
    match floor.vote {
        Some(vote) if log.vote().map(vote_position) < floor.vote => {
            log.save_vote(&Vote { leader_id: LeaderId::new(vote.term, vote.leader()), committed: false }).await
        }
        _ => Ok(()),
    }
}

impl Consensus {
    /// The era in which the replica was started.
    pub(crate) fn era(&self) -> u64 {
        self.network.era
    }

    /// Whether the replica has applied an entry of its leader's term, and so all that earlier leaders committed.
    pub(crate) fn has_applied_own_term(&self) -> bool {
        let applied = self.raft.metrics().borrow_watched().last_applied;
        applied.is_some_and(|id| self.log.vote().is_some_and(|vote| vote.leader_id == id.leader_id))
    }

    /// What Raft knows of the replica.
    pub(crate) async fn state(&self) -> ReplicaState {
        let log_state = self.log.clone().get_log_state().await;
        let is_settled = self.has_applied_own_term() && !self.status().changing;

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        ReplicaState {
            group: self.group,
            replica: self.me,
            era: self.era(),
            vote: self.log.vote().map(vote_position),
            last: log_state.as_ref().ok().and_then(|state| state.last_log_id).map(position),
            voters: membership.get_joint_config().iter().filter(|voters| !voters.is_empty()).cloned().collect(),
            learners: membership.non_write_voter_ids().collect(),
            leads: metrics.state == ServerState::Leader && is_settled,
            damaged: log_state.is_err() || self.is_rebuilding(),
            ..ReplicaState::default()
        }
    }
}
