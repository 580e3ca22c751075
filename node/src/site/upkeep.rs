//! The `Upkeep` gRPC service. Like `Site`, it forwards each request to the leader of the system group.

use tonic::{Request, Response, Status};
use weft_proto::pb;
use weft_proto::pb::upkeep_client::UpkeepClient;
use weft_proto::pb::upkeep_server::Upkeep;

use super::replication;
use super::service::SiteService;
use crate::recovery;
use crate::trust::expired;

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

    async fn reassign(&self, request: Request<pb::ReassignRequest>) -> Result<Response<pb::ReassignReply>, Status> {
        self.at_leader_over(request, recovery::reassign, &|to, request| {
            Box::pin(async move { UpkeepClient::new(to).reassign(request).await })
        })
        .await
    }
}
