//! Renews a node's certificate well before it expires, and soon after a CA rotation. Existing connections continue; new
//! ones use the new certificate. Each renewal generates a new private key, which never leaves the node.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Request;
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb;
use weft_proto::pb::site_server::Site;
use weft_proto::status;
use weft_proto::trust::{Credential, NewKey, new_key, new_p256_key};

use super::KeyStore;
use super::authority::{self, NODE_S};
use crate::site::service::SiteService;

/// Delay before a failed renewal is retried.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Renews the certificate if it is due. `last` is the time of the last attempt that did not help.
pub(crate) async fn renew_if_due(service: &SiteService, last: &mut Option<Instant>) {
    let Some(key_store) = &service.key_store else { return };
    let clock = &service.leader.trust_admin.clock;
    if !key_store.is_old(clock.now().secs, NODE_S / 3) || last.is_some_and(|last| last.elapsed() < RETRY_DELAY) {
        return;
    }
    *last = Some(Instant::now());
    match tokio::time::timeout(2 * TIMEOUT, renew(service)).await {
        Ok(Ok(until)) => {
            // While this node and the leader disagree about the time, each new certificate is due at once.
            if !authority::is_due(until, clock.now().secs, NODE_S / 3) {
                *last = None;
            }
            tracing::info!(until, "renewed this node's certificate");
        }
        Ok(Err(refusal)) => tracing::warn!(%refusal, "failed to renew this node's certificate"),
        Err(_) => tracing::warn!("timed out renewing this node's certificate"),
    }
}

/// Obtains the certificate for stock TLS clients whenever one of them needs it. Never returns.
pub(crate) async fn serve_stock_clients(service: SiteService, key_store: Arc<KeyStore>) {
    loop {
        key_store.trust.stock_certificate_wanted().await;
        let obtain = async {
            let before = key_store.held().authorities;
            let credential = request(&service, new_p256_key().map_err(|error| failed(&error))?).await?;
            if key_store.held().authorities != before {
                // The CA changed meanwhile, so the old one may have signed this. The next client asks again.
                return Ok(());
            }
            key_store.trust.set_stock_certificate(&credential.held).map_err(|error| failed(&error))
        };
        if let Err(refusal) = obtain.await {
            tracing::warn!(%refusal, "failed to obtain the certificate for stock TLS clients");
            // Unauthenticated peers cause these requests, so limit their rate.
            tokio::time::sleep(TIMEOUT).await;
        }
    }
}

fn failed(error: &dyn std::error::Error) -> Refusal {
    Refusal::Unknown { why: error.to_string() }
}

async fn renew(service: &SiteService) -> Result<i64, Refusal> {
    let Some(key_store) = &service.key_store else { return Ok(0) };
    let current = Credential { held: key_store.held(), until: key_store.until() };
    let renewal = &service.expired_renewal;
    let credential = if renewal.is_out_of_date(&current) {
        // The machine was suspended or cut off from the cluster, or a clock has jumped.
        let system = service.route.group().and_then(|group| group.local_view().ok());
        let ca = system.and_then(|view| renewal.own_ca(&*view));
        renewal.obtain(&current, &service.map.get(), ca.as_ref()).await?
    } else {
        request(service, new_key().map_err(|error| failed(&error))?).await?
    };

    let until = credential.until;
    key_store.renew(credential).await.map_err(|error| failed(&error))?;
    Ok(until)
}

/// Has the CA certify a key for this node.
async fn request(service: &SiteService, key: NewKey) -> Result<Credential, Refusal> {
    let identity = &service.node_state.identity;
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
    Ok(Credential::of(certificate.own.to_vec(), key.private, others, certificate.until))
}
