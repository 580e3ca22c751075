//! Collects the states of the replicas of several nodes. It needs no quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;
use weft_core::codec;
use weft_core::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb::recovery_client::RecoveryClient;
use weft_proto::{pb, status};

use super::copies;
use super::markers::Floor;
use crate::map::SharedMap;
use crate::meta::Groups;
use crate::peers::Peers;

/// A node that does not answer within this time counts as silent.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A log id, or with index 0 a vote. Its order is Raft's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LogPosition {
    pub(crate) term: u64,
    node: u32,
    incarnation: u64,
    pub(crate) index: u64,
}

/// One node's replica of a group. `recovery.proto` explains the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaState {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) era: u64,
    pub(crate) vote: Option<LogPosition>,
    pub(crate) last: Option<LogPosition>,
    pub(crate) voters: Vec<BTreeSet<ReplicaId>>,
    pub(crate) learners: Vec<ReplicaId>,
    pub(crate) leads: bool,
    pub(crate) fenced: bool,
    pub(crate) damaged: bool,
    pub(crate) forced: bool,
    pub(crate) changed: i64,
}

/// The answers of some nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Survey {
    pub(crate) answered: BTreeSet<NodeId>,
    /// Why each of the other nodes did not answer.
    pub(crate) silent: BTreeMap<NodeId, Refusal>,
    pub(crate) replicas: Vec<ReplicaState>,
}

impl LogPosition {
    pub(crate) fn new(term: u64, leader: ReplicaId, index: u64) -> LogPosition {
        LogPosition { term, node: leader.node.0, incarnation: leader.incarnation.0, index }
    }

    pub(crate) fn leader(self) -> ReplicaId {
        ReplicaId { node: NodeId(self.node), incarnation: Incarnation(self.incarnation) }
    }
}

impl ReplicaState {
    /// The replica's vote and the end of its log.
    pub(crate) fn floor(&self) -> Floor {
        Floor { vote: self.vote, last: self.last }
    }

    /// Whether its membership counts `replica` as a voter.
    pub(crate) fn has_voter(&self, replica: ReplicaId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&replica))
    }

    pub(super) fn to_wire(&self) -> pb::ReplicaState {
        let position = |at: LogPosition| pb::LogPosition {
            term: at.term,
            leader: Some(replica_to_wire(at.leader())),
            index: at.index,
        };
        let voters =
            |set: &BTreeSet<ReplicaId>| pb::Voters { replicas: set.iter().copied().map(replica_to_wire).collect() };
        pb::ReplicaState {
            group: self.group.0,
            replica: Some(replica_to_wire(self.replica)),
            era: self.era,
            vote: self.vote.map(position),
            last: self.last.map(position),
            voters: self.voters.iter().map(voters).collect(),
            learners: self.learners.iter().copied().map(replica_to_wire).collect(),
            leads: self.leads,
            fenced: self.fenced,
            damaged: self.damaged,
            forced: self.forced,
            changed: self.changed,
        }
    }

    fn parse(wire: pb::ReplicaState) -> ReplicaState {
        let position =
            |at: pb::LogPosition| LogPosition::new(at.term, parse_replica(at.leader.unwrap_or_default()), at.index);
        ReplicaState {
            group: GroupId(wire.group),
            replica: parse_replica(wire.replica.unwrap_or_default()),
            era: wire.era,
            vote: wire.vote.map(position),
            last: wire.last.map(position),
            voters: wire.voters.into_iter().map(|set| set.replicas.into_iter().map(parse_replica).collect()).collect(),
            learners: wire.learners.into_iter().map(parse_replica).collect(),
            leads: wire.leads,
            fenced: wire.fenced,
            damaged: wire.damaged,
            forced: wire.forced,
            changed: wire.changed,
        }
    }
}

impl Survey {
    /// The replicas of a group's latest era.
    pub(crate) fn of(&self, group: GroupId) -> impl Iterator<Item = &ReplicaState> + Clone {
        let era = self.era(group);
        self.replicas.iter().filter(move |state| state.group == group && state.era == era)
    }

    /// A group's latest era.
    pub(crate) fn era(&self, group: GroupId) -> u64 {
        self.replicas.iter().filter(|state| state.group == group).map(|state| state.era).max().unwrap_or(0)
    }

    /// Sends `request` to `nodes`, and offers their maps to `map`. `heard` sees each reply.
    pub(super) async fn ask(
        peers: &Peers,
        map: &SharedMap,
        nodes: &BTreeSet<NodeId>,
        request: &pb::SurveyRequest,
        heard: impl Fn(&pb::SurveyReply) + Sync,
    ) -> Survey {
        let ask_one = async |node: NodeId| {
            let mut client = client(peers.node(node)?);
            let reply = match tokio::time::timeout(TIMEOUT, client.survey(request.clone())).await {
                Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
                    return Err(Refusal::Unsupported { what: "surveys, in an earlier release".into() });
                }
                Ok(reply) => reply.map_err(|status| status::from_status(&status))?.into_inner(),
                Err(_) => return Err(Refusal::Unknown { why: format!("node {node} did not answer in time") }),
            };
            // Without TLS, any node may have taken over that address.
            if reply.own.as_ref().is_none_or(|own| own.node != node.0) {
                return Err(Refusal::WrongRecipient { why: format!("another node answers for node {node}") });
            }
            heard(&reply);
            Ok(reply)
        };
        let replies = join_all(nodes.iter().map(|node| ask_one(*node))).await;

        let mut survey = Survey::default();
        for (node, reply) in nodes.iter().zip(replies) {
            match reply {
                Ok(reply) => {
                    if let Ok(newer) = codec::decode_sitemap(&reply.map) {
                        map.offer(newer);
                    }
                    survey.answered.insert(*node);
                    survey.replicas.extend(reply.replicas.into_iter().map(ReplicaState::parse));
                }
                Err(refusal) => _ = survey.silent.insert(*node, refusal),
            }
        }
        survey
    }

    /// Surveys this node and `nodes`. The exchange also tells both sides of reverts and later eras.
    pub(super) async fn take(groups: &Groups, mut nodes: BTreeSet<NodeId>) -> Survey {
        let guard = groups.guard();
        let me = groups.me();
        nodes.remove(&me.node);
        let request = pb::SurveyRequest {
            envelope: Some(Envelope::default().to_wire()),
            site: groups.identity().site.0,
            from: Some(guard.generations.own_on_wire(me)),
            have_map: groups.map().get().version,
            is_original: copies::is_original(groups),
        };
        let heard = |reply: &pb::SurveyReply| {
            guard.copied.note_other(reply.is_original);
            guard.generations.compare_own(reply.your_generation);
            reply.own.iter().for_each(|own| _ = guard.generations.witness_wire(own));
            reply.replicas.iter().for_each(|state| guard.note_era(GroupId(state.group), state.era));
        };

        // First, because silent nodes delay the end: this node's states must not be much newer than the others'.
        let own = groups.replica_states().await;
        let mut survey = Survey::ask(groups.peers(), groups.map(), &nodes, &request, heard).await;
        survey.answered.insert(me.node);
        survey.replicas.extend(own);
        survey
    }
}

/// All metadata nodes of the cluster.
pub(super) fn metadata_nodes(map: &SharedMap) -> BTreeSet<NodeId> {
    map.get().nodes.iter().filter(|node| node.meta).map(|node| node.id).collect()
}

pub(super) fn client(channel: Channel) -> RecoveryClient<Channel> {
    RecoveryClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT)
}

pub(crate) fn replica_to_wire(replica: ReplicaId) -> pb::Replica {
    pb::Replica { node: replica.node.0, incarnation: replica.incarnation.0 }
}

pub(crate) fn parse_replica(wire: pb::Replica) -> ReplicaId {
    ReplicaId { node: NodeId(wire.node), incarnation: Incarnation(wire.incarnation) }
}
