//! Connects to the leader of the source's group, and sends it requests.

use futures::future::BoxFuture;
use weft_core::mirror::DestinationState;
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::refusal::Refusal;
use weft_proto::rate::RateLimiter;

use super::Replicator;
use crate::mirror::lazy::require_lazy;
use crate::mirror::link::Link;

/// Maximum redirects while looking for the source's leader.
const MAX_REDIRECTS: usize = 6;

impl Replicator {
    /// Sends a request to the leader of the source's group.
    pub(super) async fn ask(
        &mut self,
        target: &DestinationState,
        ask: &MirrorRequest,
    ) -> Result<MirrorResponse, Refusal> {
        self.ask_at(target, ask, &RateLimiter::new(0)).await
    }

    /// Like `ask`, with a rate limit on the response.
    pub(super) async fn ask_at(
        &mut self,
        target: &DestinationState,
        ask: &MirrorRequest,
        pace: &RateLimiter,
    ) -> Result<MirrorResponse, Refusal> {
        for _ in 0..MAX_REDIRECTS {
            let link = match self.link.take().filter(|link| !link.is_closed()) {
                Some(link) => link,
                None => self.connect(target).await?,
            };
            let response = match self.is_lazy {
                true => self.mirrors.while_alive(&link, link.ask_at(ask, pace)).await,
                false => link.ask_at(ask, pace).await,
            };
            match response {
                Ok(MirrorResponse::Elsewhere { node, addr }) => {
                    // If the source connects to this site, its leader may have an inbound connection too.
                    let called = self.mirrors.callers.lock().get(&(target.site, node)).cloned();
                    self.link = called.filter(|link| !link.is_closed());
                    self.leader = Some((node, addr));
                }
                response => {
                    // A node that answers instead of the known leader has replaced it.
                    if response.is_ok() && self.leader.as_ref().is_some_and(|(node, _)| *node != link.node) {
                        self.leader = None;
                    }
                    self.link = Some(link);
                    return response;
                }
            }
        }
        Err(Refusal::Busy { retry_after_ms: 500 })
    }

    pub(super) fn connect(&self, target: &DestinationState) -> BoxFuture<'static, Result<Link, Refusal>> {
        let mirrors = self.mirrors.clone();
        let leader = self.leader.clone();
        let DestinationState { site, site_name, terms, .. } = target.clone();
        match self.is_lazy {
            true => Box::pin(async move {
                let link = mirrors.shared_link(site, terms.waits, leader.as_ref()).await?;
                require_lazy(&link).map(|()| link)
            }),
            false => Box::pin(async move { mirrors.connect(site, &site_name, terms, leader.as_ref()).await }),
        }
    }

    /// Tells the source which snapshot to keep for this mirror; 0 releases all.
    pub(super) async fn release(&mut self, target: &DestinationState, keep: u64) {
        let release = MirrorRequest::Release { volume: target.volume.clone(), token: target.token, keep };
        if let Err(refusal) = self.ask(target, &release).await {
            tracing::debug!(volume = %self.volume, %refusal, "cannot release a snapshot on the source");
        }
    }
}
