//! The `Upkeep` gRPC service. Like `Site`, it forwards each request to the leader of the system group.

use futures::future::BoxFuture;
use tonic::{Request, Response, Status};
use weft_core::ids::NodeId;
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_CHANGES;
use weft_core::refusal::Refusal;
use weft_core::site::{NodeStatus, SiteCommand, lost_chunks};
use weft_proto::convert::Envelope;
use weft_proto::pb;
use weft_proto::pb::upkeep_client::UpkeepClient;
use weft_proto::pb::upkeep_server::Upkeep;

use super::lead::{Act, ClusterLeader};
use super::service::{self, SiteService};
use super::{numbers, replication};
use crate::meta::Group;
use crate::recovery;
use crate::trust::{expired, secrets};

#[tonic::async_trait]
impl Upkeep for SiteService {
    async fn set_replication(
        &self,
        request: Request<pb::SetReplicationRequest>,
    ) -> Result<Response<pb::SetReplicationReply>, Status> {
        self.at_leader_over(request, replication::set_replication, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).set_replication(request).await })
        })
        .await
    }

    async fn renew_expired(
        &self,
        request: Request<pb::RenewExpiredRequest>,
    ) -> Result<Response<pb::RenewReply>, Status> {
        self.at_leader_over(request, expired::renew, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).renew_expired(request).await })
        })
        .await
    }

    async fn redeem_secret(
        &self,
        request: Request<pb::RedeemSecretRequest>,
    ) -> Result<Response<pb::RedeemSecretReply>, Status> {
        self.at_leader_over(request, secrets::redeem, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).redeem_secret(request).await })
        })
        .await
    }

    async fn reassign(&self, request: Request<pb::ReassignRequest>) -> Result<Response<pb::ReassignReply>, Status> {
        self.at_leader_over(request, recovery::reassign, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).reassign(request).await })
        })
        .await
    }

    async fn reinstate(&self, request: Request<pb::ReinstateRequest>) -> Result<Response<pb::JoinReply>, Status> {
        self.at_leader_over(request, reinstate, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).reinstate(request).await })
        })
        .await
    }

    async fn accept_chunk_loss(
        &self,
        request: Request<pb::AcceptChunkLossRequest>,
    ) -> Result<Response<pb::AcceptChunkLossReply>, Status> {
        self.at_leader_over(request, accept_chunk_loss, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).accept_chunk_loss(request).await })
        })
        .await
    }

    async fn numbering(&self, request: Request<pb::NumberingRequest>) -> Result<Response<pb::NumberingReply>, Status> {
        // The leader may then be too old to know the request, and has skipped nothing.
        if self.fence.level() < FeatureLevel::RECOVERY {
            return Ok(Response::new(pb::NumberingReply::default()));
        }

        self.at_leader_over(request, numbers::numbering, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).numbering(request).await })
        })
        .await
    }

    async fn trash(&self, request: Request<pb::TrashRequest>) -> Result<Response<pb::TrashReply>, Status> {
        if request.get_ref().ask.is_none() && self.fence.level() < FeatureLevel::BACKUP {
            return Ok(Response::new(pb::TrashReply::default()));
        }

        self.fence.level().require(FeatureLevel::BACKUP).map_err(|refusal| weft_proto::status::to_status(&refusal))?;
        self.at_leader_over(request, super::trash::trash, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).trash(request).await })
        })
        .await
    }

    async fn promotions(
        &self,
        request: Request<pb::PromotionsRequest>,
    ) -> Result<Response<pb::PromotionsReply>, Status> {
        // The leader may then be too old to know the request, and has recorded none. A caller with a promotion to
        // finish knows of a level that this node has yet to hear of.
        if request.get_ref().finish == 0 && self.fence.level() < FeatureLevel::REFERENCES {
            return Ok(Response::new(pb::PromotionsReply::default()));
        }

        self.at_leader_over(request, super::promotion::promotions, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).promotions(request).await })
        })
        .await
    }

    async fn skip_numbers(
        &self,
        request: Request<pb::NumberingRequest>,
    ) -> Result<Response<pb::NumberingReply>, Status> {
        self.at_leader_over(request, numbers::skip_numbers, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).skip_numbers(request).await })
        })
        .await
    }
}

fn accept_chunk_loss<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::AcceptChunkLossRequest,
) -> BoxFuture<'a, Result<pb::AcceptChunkLossReply, Refusal>> {
    Box::pin(async move {
        super::refresh(group, &leader.map)?;
        let map = leader.map();
        let lost: Vec<NodeId> = request.lost.into_iter().map(NodeId).collect();
        for id in &lost {
            let Some(node) = map.node(*id) else {
                let why = format!("the cluster has no node {id}: leave out those that were removed or replaced");
                return Err(Refusal::Invalid { why });
            };
            if leader.is_running(node.replica()).await? {
                return Err(Refusal::Invalid {
                    why: format!("node {id} is up, so it is not lost: leave it out if it was replaced"),
                });
            }
            if node.status != NodeStatus::Away {
                return Err(Refusal::Busy { retry_after_ms: 500 });
            }
        }

        let mut pgs = lost_chunks::continue_without(&map, &lost);
        pgs.extend(leader.reverted.continue_without(&map, &lost));
        for some in pgs.chunks(MAX_CHANGES).filter(|_| !request.dry_run) {
            // The record comes first, because a retry may find nothing left to do.
            let act = Act::new("chunk loss accepted", format!("{} placement groups", some.len()));
            leader.note(group, envelope.cred.principal, act).await?;
            match leader.propose(group, SiteCommand::SetPgs { pgs: some.to_vec() }).await {
                // The planner has changed one of them meanwhile.
                Err(Refusal::StalePlacement { .. }) => return Err(Refusal::Busy { retry_after_ms: 100 }),
                proposed => proposed?,
            };
        }
        Ok(pb::AcceptChunkLossReply { pgs: pgs.iter().map(|pg| pg.id.0).collect() })
    })
}

/// Lets a data directory join again, provided that it gets its former node id.
fn reinstate<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::ReinstateRequest,
) -> BoxFuture<'a, Result<pb::JoinReply, Refusal>> {
    let map = leader.map();
    let node = NodeId(request.node);
    let join = request.join.unwrap_or_default();
    let why = match map.node(node) {
        _ if request.site != map.site.0 => "the data directory belongs to another cluster".into(),
        Some(known) if known.addr == join.addr => return service::join(leader, group, envelope, join),
        _ => format!("node {node} was removed from the cluster, or its address is not {}", join.addr),
    };
    Box::pin(async { Err(Refusal::Invalid { why }) })
}
