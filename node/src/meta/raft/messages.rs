//! The Raft messages whose released encoding differs from openraft's types. Nodes of different releases share a group
//! during an upgrade, so the encoding is fixed and the conversions are here.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};

use super::types::{LogId, TypeConfig, Vote};

/// A RequestVote or Pre-Vote request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WireVoteRequest {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    /// Whether the leader of the previous term asked for this election.
    pub(crate) leadership_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> WireVoteRequest {
        let leadership_transfer = request.leadership_transfer_from.is_some();
        WireVoteRequest { vote: request.vote, last_log_id: request.last_log_id, leadership_transfer }
    }
}

impl WireVoteRequest {
    /// The request as seen by a voter whose saved vote is `own`.
    ///
    /// A transfer overrides the lease of the leader that asked for it, which the wire identifies only by the term. A
    /// wrong match costs an election and no more, because reads never rely on that lease.
    pub(crate) fn for_voter(self, own: Option<Vote>) -> VoteRequest<TypeConfig> {
        let previous_term = self.vote.leader_id.term.checked_sub(1);
        let from = own.filter(|own| self.leadership_transfer && Some(own.leader_id.term) == previous_term);

        VoteRequest { vote: self.vote, last_log_id: self.last_log_id, leadership_transfer_from: from }
    }
}

/// The reply to a single AppendEntries request. Its log ids are implied by the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AppendReply {
    Success,
    /// Only the entries up to this one were accepted.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> AppendReply {
        match result {
            Ok(_) => AppendReply::Success,
            Err(AppendError::Conflict { .. }) => AppendReply::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(vote),
        }
    }
}

impl AppendReply {
    /// The result of `request`. `None` for a conflict before the first entry, which no correct follower reports.
    pub(crate) fn result_of(self, request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            AppendReply::Success => Ok(request.last_log_id()),
            AppendReply::PartialSuccess(matching) => Ok(matching),
            AppendReply::Conflict => Err(AppendError::Conflict { log_id: request.prev_log_id?, hint: None }),
            AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId;
    use weft_core::ids::ReplicaId;

    use super::super::types::{Entry, EntryPayload, LeaderId};
    use super::*;

    fn vote(term: u64) -> Vote {
        Vote { leader_id: LeaderId::new(term, ReplicaId::default()), committed: true }
    }

    fn log_id(index: u64) -> LogId {
        LogId::new(vote(1).leader_id, index)
    }

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_previous_term() {
        let from = |leadership_transfer, own| {
            let request = WireVoteRequest { vote: vote(5), last_log_id: None, leadership_transfer };
            request.for_voter(own).leadership_transfer_from
        };

        assert_eq!(from(true, Some(vote(4))), Some(vote(4)));
        assert_eq!(from(false, Some(vote(4))), None);
        assert_eq!([Some(vote(3)), Some(vote(5)), None].map(|own| from(true, own)), [None; 3]);
    }

    #[test]
    fn a_reply_takes_its_log_ids_from_the_request() {
        let request = |prev_log_id| AppendEntriesRequest {
            vote: vote(1),
            prev_log_id,
            entries: vec![Entry { log_id: log_id(8), payload: EntryPayload::Blank }],
            leader_commit: None,
        };
        let conflict = AppendError::Conflict { log_id: log_id(7), hint: None };

        assert_eq!(AppendReply::Success.result_of(&request(Some(log_id(7)))), Some(Ok(Some(log_id(8)))));
        assert_eq!(AppendReply::Conflict.result_of(&request(Some(log_id(7)))), Some(Err(conflict)));
        assert_eq!(AppendReply::Conflict.result_of(&request(None)), None);
    }
}
