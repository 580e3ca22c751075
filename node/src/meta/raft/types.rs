//! The type configuration for openraft.

use std::fmt;

use bytes::Bytes;
use weft_core::ids::ReplicaId;
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

use super::state_machine::StateMachine;

/// A member's address at the time it was added. The cluster map takes precedence if it lists the member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Address {
    /// `host:port`.
    pub(crate) addr: String,
}

/// The payload of a log entry: an encoded [`weft_core::entry::Entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Payload(pub(crate) Bytes);

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The result of an entry; `None` for openraft's own entries. Never leaves the process.
pub(crate) type Reply = Option<Result<Outcome, Refusal>>;

openraft::declare_raft_types!(
    /// Members are replicas: a node id and an incarnation.
    pub(crate) TypeConfig:
        D = Payload,
        R = Reply,
        NodeId = ReplicaId,
        Node = Address,
);

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type LeaderId = openraft::alias::LeaderIdOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type EntryPayload = openraft::alias::EntryPayloadOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<ReplicaId, Address>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, super::state_machine::Image>;
