//! Detects a leader that lacks entries which this replica has applied.
//!
//! Raft rules that out, and openraft would append to the diverged log. It happens when a cluster is restored from copies
//! of different ages, and the older ones elect a leader.

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use weft_core::refusal::Refusal;

use super::Consensus;
use super::survey::{position, vote_position};
use super::types::TypeConfig;
use crate::recovery::Rejection;
use crate::recovery::survey::LogPosition;

impl Consensus {
    /// A check for append requests. After one has failed, the replica is set aside.
    pub(super) fn history_check(&self) -> impl Fn(&AppendEntriesRequest<TypeConfig>) -> Result<(), Refusal> + use<> {
        let group = self.group;
        let metrics = self.raft.metrics();
        let log = self.log.clone();
        let guard = self.network.guard.clone();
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
