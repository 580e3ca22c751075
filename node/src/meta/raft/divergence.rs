//! Detects a leader that lacks entries which this replica has applied.
//!
//! Raft rules that out, and openraft would append to the diverged log. It happens when a cluster is restored from copies
//! of different ages, and the older ones elect a leader.

use std::sync::atomic::{AtomicU64, Ordering};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use openraft::vote::RaftLeaderId;
use parking_lot::Mutex;
use weft_core::refusal::Refusal;

use super::Consensus;
use super::survey::{position, vote_position};
use super::types::{LeaderId, TypeConfig, Vote};
use crate::recovery::Rejection;
use crate::recovery::survey::LogPosition;

/// A skip is at least this many terms, and less than twice as many.
const MIN_SKIP: u64 = 256;

/// Makes the first leader after a start of all voters take a term that no lost future has used. With the same term, its
/// entries would have the ids of other entries, and no replica could tell them apart.
#[derive(Default)]
pub(crate) struct TermSkip {
    /// 0 once it has been used, or the replica has heard from a leader.
    terms: AtomicU64,
    /// The term of the election that was given up for it, and the term to go on from.
    used: Mutex<Option<(u64, u64)>>,
}

impl TermSkip {
    /// For a replica that starts with a log.
    pub(crate) fn new(random: u64) -> TermSkip {
        TermSkip { terms: AtomicU64::new(MIN_SKIP + random % MIN_SKIP), used: Mutex::default() }
    }

    /// Answers every request of the replica's first election with its own vote in a later term, which it adopts. It has
    /// won a pre-vote, so no working leader is disturbed.
    pub(super) fn refusal(&self, request: &VoteRequest<TypeConfig>) -> Option<VoteResponse<TypeConfig>> {
        let candidate = request.vote.leader_id;
        let mut used = self.used.lock();
        if let terms @ 1.. = self.terms.swap(0, Ordering::Relaxed) {
            *used = Some((candidate.term, candidate.term + terms));
        }

        let (_, later) = used.filter(|(given_up, _)| *given_up == candidate.term)?;
        let vote = Vote { leader_id: LeaderId::new(later, candidate.node_id), committed: false };
        Some(VoteResponse::new(vote, None, false))
    }
}

impl Consensus {
    /// A check for append requests. After one has failed, the replica is set aside.
    pub(super) fn history_check(&self) -> impl Fn(&AppendEntriesRequest<TypeConfig>) -> Result<(), Refusal> + use<> {
        let group = self.group;
        let metrics = self.raft.metrics();
        let log = self.log.clone();
        let guard = self.network.guard.clone();
        self.network.term_skip.terms.store(0, Ordering::Relaxed);
        move |request| {
            let Some(applied) = metrics.borrow_watched().last_applied else { return Ok(()) };
            let entries = request.entries.iter().map(|entry| entry.log_id);
            let differs =
                request.prev_log_id.into_iter().chain(entries).any(|id| contradicts(position(id), position(applied)));

            // A deposed leader may have other entries.
            if differs && Some(vote_position(request.vote)) >= log.vote().map(vote_position) {
                guard.note_diverged(group);
                return Err(Rejection::Fenced.into());
            }
            Ok(())
        }
    }
}

/// Whether no log can contain both entries, given that `applied` is committed.
fn contradicts(sent: LogPosition, applied: LogPosition) -> bool {
    if sent.index == applied.index { sent != applied } else { sent.index < applied.index && sent > applied }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{Incarnation, NodeId, ReplicaId};

    use super::*;

    #[test]
    fn only_an_entry_that_replaces_an_applied_one_contradicts_it() {
        let entry =
            |term, index| LogPosition::new(term, ReplicaId { node: NodeId(1), incarnation: Incarnation(1) }, index);
        let applied = entry(2, 20);
        for (term, index, expected) in
            [(1, 19, false), (2, 20, false), (3, 21, false), (3, 20, true), (1, 20, true), (3, 12, true)]
        {
            assert_eq!(contradicts(entry(term, index), applied), expected, "term {term}, index {index}");
        }
    }
}
