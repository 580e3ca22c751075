//! The standard gRPC health service, `grpc.health.v1.Health`. It gives the verdict of `/healthz`.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::http::Pages;

/// How often `Watch` looks for a change.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Evaluates the node's health on each request, so it costs nothing while unused.
#[derive(Clone)]
pub(crate) struct HealthService {
    node: Arc<dyn Pages>,
    /// The services that this node's roles provide.
    services: Arc<[&'static str]>,
}

impl HealthService {
    pub(crate) fn server(node: Arc<dyn Pages>, meta: bool, chunk: bool) -> HealthServer<HealthService> {
        let all = [("", true), ("weft.v1.Cluster", true), ("weft.v1.Site", true)];
        let all = all.into_iter().chain([("weft.v1.Meta", meta), ("weft.v1.Chunk", chunk)]);
        let services = all.filter_map(|(name, served)| served.then_some(name)).collect();
        HealthServer::new(HealthService { node, services })
    }

    fn status(&self, service: &str) -> ServingStatus {
        match self.node.health() {
            _ if !self.services.contains(&service) => ServingStatus::ServiceUnknown,
            Ok(_) => ServingStatus::Serving,
            Err(_) => ServingStatus::NotServing,
        }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match self.status(&request.get_ref().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("this node has no such service")),
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let start = (self.clone(), request.into_inner().service, None);
        let changes = stream::unfold(start, |(health, service, last)| async move {
            loop {
                let status = health.status(&service);
                if last != Some(status) {
                    return Some((Ok(HealthCheckResponse { status: status.into() }), (health, service, Some(status))));
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}
