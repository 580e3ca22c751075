//! What a leader observes of its followers beyond Raft: entries that they have lost, and a lack of progress.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendError, AppendResult};
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{NodeId, ReplicaId};

use super::Consensus;
use super::types::{LogId, TypeConfig, Vote};

/// A voter that is silent, or behind without progress, for this long counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A voter that has not answered for this long is silent.
const SILENCE: Duration = Duration::from_secs(1);

/// The observations of one replica, while it leads.
#[derive(Default)]
pub(crate) struct Followers {
    /// The last entry that each follower has acknowledged, and to which leader.
    acknowledged: Mutex<BTreeMap<ReplicaId, (Vote, LogId)>>,
    /// Each voter's matched index, and when it was last seen to keep up.
    progress: Mutex<BTreeMap<ReplicaId, (Option<u64>, Instant)>>,
}

impl Followers {
    /// Forgets a follower, which may have been removed and added again.
    pub(super) fn forget(&self, follower: ReplicaId) {
        self.acknowledged.lock().remove(&follower);
    }

    /// The last entry that a follower has acknowledged to the leader with this vote.
    pub(super) fn acknowledged(&self, follower: ReplicaId, vote: Vote) -> Option<LogId> {
        self.acknowledged.lock().get(&follower).filter(|(to, _)| *to == vote).map(|(_, last)| *last)
    }

    /// Records the result of an append. Returns whether the follower lacks an entry up to `before`, which it had
    /// acknowledged when the append was sent.
    pub(super) fn has_lost_entries(
        &self,
        follower: ReplicaId,
        vote: Vote,
        before: Option<LogId>,
        result: &AppendResult<TypeConfig>,
    ) -> bool {
        let mut acknowledged = self.acknowledged.lock();
        match result {
            Ok(Some(matching)) => {
                let known = acknowledged.get(&follower).filter(|(to, _)| *to == vote).map(|(_, last)| *last);
                acknowledged.insert(follower, (vote, known.unwrap_or(*matching).max(*matching)));
                false
            }
            Err(AppendError::Conflict { log_id, .. }) if Some(*log_id) <= before => {
                acknowledged.remove(&follower).is_some()
            }
            _ => false,
        }
    }
}

impl Consensus {
    /// The voters that do not keep up with this leader. It must be called every few seconds.
    pub(crate) fn stalled_voters(&self) -> Vec<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut progress = self.network.followers.progress.lock();
        let before = std::mem::take(&mut *progress);
        if metrics.state != ServerState::Leader {
            return Vec::new();
        }

        let now = Instant::now();
        let committed = metrics.local_committed.map(|id| id.index);
        for voter in metrics.membership_config.voter_ids().filter(|voter| *voter != self.me) {
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(&voter)?).map(|id| id.index);
            let heard = metrics.heartbeat.as_ref().and_then(|all| *all.get(&voter)?);
            let answers = heard.is_some_and(|at| openraft::Instant::elapsed(&*at) < SILENCE);

            let (matched_before, since) = before.get(&voter).copied().unwrap_or((matched, now));
            let keeps_up = answers && (matched >= committed || matched > matched_before);
            progress.insert(voter, (matched, if keeps_up { now } else { since }));
        }

        progress.iter().filter(|(_, (_, since))| now - *since >= STALL_TIMEOUT).map(|(voter, _)| voter.node).collect()
    }
}
