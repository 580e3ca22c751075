//! Offline access to a stopped replica: inspects its log, and makes it the only voter of its group.
//!
//! openraft uses the last membership in the log, whether or not it is committed. So appending one entry is enough: at
//! its next start the replica elects itself and commits its whole log.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use openraft::storage::RaftLogStorage;
use openraft::vote::RaftLeaderId;
use weft_core::ids::ReplicaId;

use super::codec::{self, Position};
use super::log::LogStore;
use super::survey::{position, vote_position};
use super::types::{Address, Entry, EntryPayload, LeaderId, LogId, Membership, Payload, Vote};
use crate::meta::log::GroupLog;
use crate::recovery::survey::ReplicaState;

/// How many applied entries are searched for the last command.
const LOOKBACK_ENTRIES: u64 = 256;

/// The state of a stopped replica.
pub(crate) struct OfflineReplica {
    log: LogStore,
    last: LogId,
    /// One set, or two during a membership change.
    voters: Vec<BTreeSet<ReplicaId>>,
    newest: Option<Bytes>,
}

impl OfflineReplica {
    /// Inspects a group's log, given the applied position of its records. Returns `None` if the log is empty.
    ///
    /// # Errors
    /// The log cannot be read, or the log and records are unusable without another replica.
    pub(crate) async fn inspect(log: GroupLog, position: Option<Bytes>) -> io::Result<Option<OfflineReplica>> {
        let mut log = LogStore::new(log)?;
        let position = position.map(codec::decode::<Position>).transpose()?.unwrap_or_default();
        let state = log.get_log_state().await?;
        let Some(last) = state.last_log_id else { return Ok(None) };
        if state.last_purged_log_id > position.applied {
            return Err(io::Error::other(
                "its records are missing entries that are purged from its log; only another replica has them",
            ));
        }
        if let Some(applied) = position.applied
            && (applied > last || log.id_at(applied.index).await?.is_some_and(|at| at != applied))
        {
            return Err(io::Error::other("its log and its records do not match: start the node once, then stop it"));
        }
        let mut voters = position.membership.membership().get_joint_config().clone();
        let mut newest = None;
        let first = state.last_purged_log_id.map_or(0, |purged| purged.index + 1);
        // Scan the unapplied entries for a membership, and some applied ones for the last command.
        let mut from = position.applied.map_or(0, |applied| applied.index.saturating_sub(LOOKBACK_ENTRIES)).max(first);
        while from <= last.index {
            let entries = log.read_some(from, last.index + 1).await?;
            let Some(end) = entries.last().map(|entry| entry.log_id.index) else { break };
            for entry in entries {
                match entry.payload {
                    EntryPayload::Normal(Payload(command)) => newest = Some(command),
                    EntryPayload::Membership(membership) if Some(entry.log_id) > position.applied => {
                        voters.clone_from(membership.get_joint_config());
                    }
                    EntryPayload::Membership(_) | EntryPayload::Blank => {}
                }
            }
            from = end + 1;
        }
        Ok(Some(OfflineReplica { log, last, voters, newest }))
    }

    /// Index of its last entry.
    pub(crate) fn last(&self) -> u64 {
        self.last.index
    }

    /// The voters, according to the last membership in the log.
    pub(crate) fn voters(&self) -> BTreeSet<ReplicaId> {
        self.voters.iter().flatten().copied().collect()
    }

    /// What its log shows of it.
    pub(crate) fn state(&self) -> ReplicaState {
        let newest = self.newest.as_ref().and_then(|command| weft_core::codec::decode_entry(command).ok());
        ReplicaState {
            vote: self.log.vote().map(vote_position),
            last: Some(position(self.last)),
            voters: self.voters.iter().filter(|voters| !voters.is_empty()).cloned().collect(),
            changed: newest.map_or(0, |entry| entry.time.secs),
            ..ReplicaState::default()
        }
    }

    /// The last command in the log, if it is near the end.
    pub(crate) fn newest(&self) -> Option<&Bytes> {
        self.newest.as_ref()
    }

    /// Durably appends a membership with `me`, at `addr`, as the only voter, followed by `commands`.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) async fn make_sole_voter(mut self, me: ReplicaId, addr: &str, commands: Vec<Bytes>) -> io::Result<()> {
        let voted = self.log.vote().map_or(0, |vote| vote.leader_id.term);
        let leader = LeaderId::new(voted.max(self.last.leader_id.term) + 1, me);
        self.log.save_vote(&Vote { leader_id: leader, committed: false }).await?;
        let members = BTreeMap::from([(me, Address { addr: addr.to_string() })]);
        let membership = Membership::new(vec![BTreeSet::from([me])], members).map_err(io::Error::other)?;
        let commands = commands.into_iter().map(|command| EntryPayload::Normal(Payload(command)));
        let payloads = [EntryPayload::Membership(membership)].into_iter().chain(commands);
        let indexes = self.last.index + 1..;
        let entries =
            indexes.zip(payloads).map(|(index, payload)| Entry { log_id: LogId::new(leader, index), payload });
        self.log.append_durably(entries.collect()).await
    }
}
