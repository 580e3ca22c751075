//! Renews a node's certificate well before it expires, and soon after a CA rotation. Existing connections continue; new
//! ones use the new certificate. Each renewal generates a new private key, which never leaves the node.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Request;
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb;
use weft_proto::pb::site_server::Site;
use weft_proto::status;
use weft_proto::trust::{Credential, new_key};

use super::authority::NODE_S;
use crate::site::service::SiteService;

/// Delay before a failed renewal is retried.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Renews the certificate if it is due. `last` is the time of the last failed attempt.
pub(crate) async fn renew_if_due(service: &SiteService, last: &mut Option<Instant>) {
    let Some(keeper) = &service.keeper else { return };
    let now = service.lead.desk.clock.now().secs;
    if !keeper.is_old(now, NODE_S / 3) || last.is_some_and(|last| last.elapsed() < RETRY_DELAY) {
        return;
    }
    *last = Some(Instant::now());
    match tokio::time::timeout(TIMEOUT, renew(service)).await {
        Ok(Ok(until)) => {
            *last = None;
            tracing::info!(until, "renewed this node's certificate");
        }
        Ok(Err(refusal)) => tracing::warn!(%refusal, "failed to renew this node's certificate"),
        Err(_) => tracing::warn!("timed out renewing this node's certificate"),
    }
}

async fn renew(service: &SiteService) -> Result<i64, Refusal> {
    let Some(keeper) = &service.keeper else { return Ok(0) };
    let failed = |error: &dyn std::error::Error| Refusal::Unknown { why: error.to_string() };
    let key = new_key().map_err(|error| failed(&error))?;
    let identity = &service.standing.identity;
    let request = pb::RenewRequest {
        envelope: Some(Envelope { deadline_ms: TIMEOUT.as_millis() as u32, ..Envelope::default() }.to_wire()),
        node: identity.node.0,
        incarnation: identity.incarnation.0,
        public_key: key.public.into(),
    };
    // As with a heartbeat, call the local service, which forwards the request to the leader.
    let reply = service.renew(Request::new(request)).await.map_err(|status| status::from_status(&status))?;
    let none = || Refusal::Unknown { why: "the reply contains no certificate".into() };
    let certificate = reply.into_inner().certificate.ok_or_else(none)?;
    let others = certificate.authorities.iter().map(|der| der.to_vec());
    let credential = Credential::of(certificate.own.to_vec(), key.private, others, certificate.until);
    keeper.renew(credential).await.map_err(|error| failed(&error))?;
    Ok(certificate.until)
}
