//! Enrolment: a site that trusts this one presents a token, and is trusted in return.
//!
//! The new site opens the connection, so it may be behind NAT. It sends the secret only after verifying the other end.

use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, VarInt};
use weft_core::ids::SiteId;
use weft_core::mirror::frame::{MAX_ASK, MirrorRequest, MirrorResponse, decode_ask, encode_told};
use weft_core::refusal::Refusal;
use weft_core::site::peers::PeerSite;
use weft_core::storage::{StorageAsk, StorageCommand};

use super::Mirrors;
use super::lazy::require_lazy;
use super::link::unexpected;
use crate::meta::Group;
use crate::trust::admin::trust_bundle;
use crate::trust::token;

/// The time that a site which is not trusted gets for its request, and then for reading the response.
const STRANGER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node waits until it listens for other sites, which it does once it trusts one.
const ENDPOINT_WAIT: Duration = Duration::from_secs(5);

impl Mirrors {
    /// Whether a token has not expired yet.
    pub(super) fn is_inviting(&self) -> bool {
        let now = self.clock.now().secs;
        self.copier.storage.directory().invitations.iter().any(|invitation| invitation.until > now)
    }

    /// Answers the first request of a site that is not trusted, if that is an enrolment. Returns whether it was.
    pub(super) async fn serve_stranger(&self, conn: &Connection) -> bool {
        let request = async {
            let (send, mut receive) = conn.accept_bi().await.ok()?;
            Some((send, decode_ask(&receive.read_to_end(MAX_ASK).await.ok()?).ok()?))
        };
        let request = tokio::time::timeout(STRANGER_TIMEOUT, request).await.ok().flatten();
        let Some((mut send, ask)) = request else { return false };
        let MirrorRequest::Enrol { id, secret, site } = ask else {
            // Before the stream is dropped, so that the caller learns why.
            return self.verify_peer(conn).map(|_| conn.close(VarInt::from_u32(0), b"again")).is_err();
        };

        let response = self.redeem(conn, id, &secret, *site).await.unwrap_or_else(MirrorResponse::Refused);
        let sent = async {
            send.write_chunk(encode_told(&response)).await.ok()?;
            send.finish().ok()?;
            Some(conn.closed().await)
        };
        // If the response is lost, the site asks again.
        let _ = tokio::time::timeout(STRANGER_TIMEOUT, sent).await;
        true
    }

    pub(super) async fn redeem(
        &self,
        conn: &Connection,
        id: u64,
        secret: &[u8],
        site: PeerSite,
    ) -> Result<MirrorResponse, Refusal> {
        let own = |named| (named == site.site).then(|| site.authorities.clone());
        self.identify_by(conn, own).map_err(|why| Refusal::from(&why))?;

        // A stranger without a token causes no log entry.
        let hash = token::hash(secret);
        let storage = &self.copier.storage;
        if !storage.refresh().await?.invitations.iter().any(|known| known.id == id && known.hash == hash) {
            return Err(Refusal::NotTrusted { why: "the token has expired, or is not of that site".into() });
        }

        let enrolled = site.site;
        let redeem = StorageAsk::Change(StorageCommand::Redeem { id, hash, peer: site });
        let version = storage.ask_directory(&redeem).await?.version;
        self.map.watch_until(ENDPOINT_WAIT, |map| map.version >= version).await;
        self.peer(enrolled).map(|peer| MirrorResponse::Enrolled(peer.name)).ok_or(Refusal::Busy { retry_after_ms: 200 })
    }

    /// Presents a token to a site. Returns the name that this one has there.
    pub(crate) async fn enrol(&self, system: &Group, site: SiteId, id: u64, secret: Bytes) -> Result<String, Refusal> {
        let bundle = Box::new(trust_bundle(&self.site.leader, system).await?);
        let peer = self.peer(site).filter(|_| self.site_endpoint.lock().is_some());
        let peer = peer.ok_or(Refusal::Busy { retry_after_ms: 100 })?;
        let ask = MirrorRequest::Enrol { id, secret, site: bundle };

        let mut last = Refusal::Unknown { why: "the token has no address".into() };
        for addr in &peer.addrs {
            let asked = async {
                let link = self.handshake(site, addr, None).await?;
                let response = require_lazy(&link).map(|()| link.ask(&ask))?.await;
                link.close();
                response
            };
            match asked.await {
                Ok(MirrorResponse::Enrolled(name)) => return Ok(name),
                Ok(_) => return Err(unexpected()),
                Err(refusal @ Refusal::Unknown { .. }) => last = refusal,
                Err(refusal) => return Err(refusal),
            }
        }

        let why = if let Refusal::Unknown { why } = last { why } else { last.to_string() };
        Err(Refusal::offline(format!("site {} cannot be reached over UDP, or its token has expired: {why}", peer.name)))
    }
}
