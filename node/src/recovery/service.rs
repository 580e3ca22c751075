//! The `Recovery` gRPC service, and the system group's side of a takeover.

use std::sync::Arc;

use futures::future::BoxFuture;
use tonic::{Request, Response, Status};
use weft_core::entry::Command;
use weft_core::ids::GroupId;
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::SiteCommand;
use weft_proto::convert::{Envelope, parse_envelope};
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb::recovery_server::{Recovery, RecoveryServer};
use weft_proto::{pb, status};

use super::survey::{ReplicaState, parse_replica};
use crate::cancel::shield;
use crate::meta::{Group, Groups};
use crate::site::failure_detector::Liveness;
use crate::site::lead::ClusterLeader;
use crate::site::service::newer;

/// Answers surveys and takes groups over.
pub(crate) struct RecoveryService(Arc<Groups>);

impl RecoveryService {
    pub(crate) fn server(groups: Arc<Groups>) -> RecoveryServer<RecoveryService> {
        RecoveryServer::new(RecoveryService(groups)).max_encoding_message_size(MESSAGE_LIMIT)
    }
}

#[tonic::async_trait]
impl Recovery for RecoveryService {
    async fn survey(&self, request: Request<pb::SurveyRequest>) -> Result<Response<pb::SurveyReply>, Status> {
        let request = request.into_inner();
        let groups = &self.0;
        check(groups, request.envelope, request.site).map_err(|refusal| status::to_status(&refusal))?;

        groups.guard().copied.note_other(request.is_original);
        let generations = &groups.guard().generations;
        Ok(Response::new(pb::SurveyReply {
            your_generation: request.from.map_or(0, |from| generations.witness_wire(&from)),
            replicas: groups.replica_states().await.iter().map(ReplicaState::to_wire).collect(),
            map: newer(&groups.map().get(), request.have_map),
            own: Some(generations.own_on_wire(groups.me())),
            is_original: super::copies::is_original(groups),
        }))
    }

    async fn force(&self, request: Request<pb::ForceRequest>) -> Result<Response<pb::ForceReply>, Status> {
        // A caller that hangs up must not leave the replica stopped.
        let groups = self.0.clone();
        let result = shield(async move { force(&groups, request.into_inner()).await }).await;
        result.map(|()| Response::new(pb::ForceReply {})).map_err(|refusal| status::to_status(&refusal))
    }
}

fn check(groups: &Groups, envelope: Option<pb::Envelope>, site: u32) -> Result<(), Refusal> {
    parse_envelope(envelope)?;
    let own = groups.identity().site;
    if site == own.0 {
        Ok(())
    } else {
        Err(Refusal::WrongRecipient { why: format!("this is cluster {own}, not {site}") })
    }
}

pub(super) async fn force(groups: &Arc<Groups>, request: pb::ForceRequest) -> Result<(), Refusal> {
    check(groups, request.envelope, request.site)?;
    let forced = groups.force(GroupId(request.group), request.from_era, request.empty).await;
    groups.guard().forced.notify_one();
    forced.map_err(|error| Refusal::DiskFailed { why: error.to_string() })
}

/// Assigns a group to the node that has taken it over, and to those of its former nodes that are alive.
pub(crate) fn reassign<'a>(
    leader: &'a ClusterLeader,
    system: &'a Group,
    _: Envelope,
    request: pb::ReassignRequest,
) -> BoxFuture<'a, Result<pb::ReassignReply, Refusal>> {
    Box::pin(async move {
        let id = GroupId(request.group);
        let holder = parse_replica(request.holder.unwrap_or_default());
        let map = leader.map();
        let former = map.group(id).ok_or_else(|| Refusal::NotServed { what: format!("group {id}") })?;

        let mut replicas = vec![holder];
        for replica in former.replicas.iter().filter(|replica| replica.node != holder.node) {
            match map.node(replica.node).map(|node| leader.liveness(node.replica())) {
                Some(Liveness::Alive(_)) => replicas.push(*replica),
                Some(Liveness::Unsure) => return Err(Refusal::Busy { retry_after_ms: 500 }),
                Some(Liveness::Silent(_)) | None => {}
            }
        }

        // This keeps out returning nodes of earlier releases, which know nothing of eras.
        if system.level()? < FeatureLevel::RECOVERY {
            system.propose(None, Command::RaiseFeatureLevel(FeatureLevel::RECOVERY.0)).await?;
        }
        leader.propose(system, system.advance().number_skip()).await?;
        leader.propose(system, SiteCommand::SetGroup { group: id, replicas }).await?;
        leader
            .audit(system, "quorum-recovered", format!("metadata group {id} continues from node {}", holder.node))
            .await?;
        Ok(pb::ReassignReply {})
    })
}
