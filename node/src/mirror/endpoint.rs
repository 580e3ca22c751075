//! This node's TLS identity towards other sites, peer verification, and outbound connections.
//!
//! In a cluster with TLS the node presents its usual certificate. In a cluster without TLS it gets a certificate from
//! the cluster for this purpose only.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, Endpoint};
use ring::hmac::{HMAC_SHA256, Key, sign};
use rustls::pki_types::CertificateDer;
use tonic::Request;
use weft_core::ids::SiteId;
use weft_core::mirror::frame::{ALPN, Hello, MirrorRequest, MirrorResponse, PROTOCOL, alpn_names};
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb;
use weft_proto::pb::site_server::Site;
use weft_proto::status;
use weft_proto::trust::{
    Credential, HandshakeObserver, Identity, NodeName, Now, SiteTls, VerifyError, new_key, verify_site,
};

use super::link::{Link, broken, distrust, unexpected};
use super::{Mirrors, quic};
use crate::trust::authority::NODE_S;

/// Never verified: certificates name nodes and sites, not hosts.
const SERVER_NAME: &str = "weft.invalid";
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);
/// Handshake timeout.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The QUIC endpoint, and the certificate that it presents.
pub(crate) struct SiteEndpoint {
    pub(super) endpoint: Endpoint,
    held: Identity,
    /// Expiry of the certificate, in Unix seconds.
    until: i64,
}

impl SiteEndpoint {
    /// Closes all connections.
    pub(super) fn close(&self) {
        self.endpoint.close(0u32.into(), b"the node stops");
    }
}

impl Mirrors {
    /// Opens the endpoint if necessary, and installs the node's current certificate. Returns the endpoint only if it
    /// was just opened.
    pub(super) async fn refresh_endpoint(&self) -> Result<Option<Arc<SiteEndpoint>>, Refusal> {
        let known = self.site_endpoint.lock().clone();
        let now = self.clock.now().secs;
        let (held, until) = match (&self.site.key_store, &known) {
            (Some(key_store), Some(site_endpoint))
                if key_store.held().certificate == site_endpoint.held.certificate =>
            {
                return Ok(None);
            }
            (Some(key_store), _) => (key_store.held(), key_store.until()),
            (None, Some(site_endpoint)) if site_endpoint.until - now > NODE_S / 3 => return Ok(None),
            (None, _) => {
                let credential = self.request_certificate().await?;
                (credential.held, credential.until)
            }
        };
        let failed = |error: std::io::Error| Refusal::Unknown {
            why: format!("listen for other sites on {}: {error}", self.bound),
        };
        let endpoint = match &known {
            Some(site_endpoint) => site_endpoint.endpoint.clone(),
            None => {
                let socket = self.datagrams.bind(&self.bound).await.map_err(failed)?;
                quic::endpoint(socket, &self.rng, self.reset_key(&held)).map_err(failed)?
            }
        };
        let shown = self.tls(&held).map_err(|why| Refusal::from(&why))?;
        endpoint.set_server_config(Some(quic::server(shown.server).map_err(failed)?));
        let site_endpoint = Arc::new(SiteEndpoint { endpoint, held, until });
        *self.site_endpoint.lock() = Some(site_endpoint.clone());
        Ok(known.is_none().then_some(site_endpoint))
    }

    /// The stateless reset key. It is stable across restarts unless the node's certificate changes. A cluster without
    /// TLS has no persistent secret, so the key is then derived from the incarnation.
    fn reset_key(&self, held: &Identity) -> Key {
        let replica = self.site.node_state.identity.replica();
        let known = match &self.site.key_store {
            Some(_) => Key::new(HMAC_SHA256, &held.key),
            None => Key::new(HMAC_SHA256, &replica.incarnation.0.to_be_bytes()),
        };
        Key::new(HMAC_SHA256, sign(&known, b"connections between sites").as_ref())
    }

    /// Obtains a certificate from a cluster whose nodes do not use TLS among themselves.
    async fn request_certificate(&self) -> Result<Credential, Refusal> {
        let failed = |why: &dyn std::fmt::Display| Refusal::Unknown { why: why.to_string() };
        let key = new_key().map_err(|why| failed(&why))?;
        let identity = &self.site.node_state.identity;
        let request = pb::RenewRequest {
            envelope: Some(Envelope { deadline_ms: RENEW_TIMEOUT.as_millis() as u32, ..Envelope::default() }.to_wire()),
            node: identity.node.0,
            incarnation: identity.incarnation.0,
            public_key: key.public.into(),
        };
        let reply = match tokio::time::timeout(RENEW_TIMEOUT, self.site.renew(Request::new(request))).await {
            Ok(reply) => reply.map_err(|status| status::from_status(&status))?.into_inner(),
            Err(_) => return Err(failed(&"the certificate request timed out")),
        };
        let certificate = reply.certificate.ok_or_else(|| failed(&"the reply holds no certificate"))?;
        let others = certificate.authorities.iter().map(|der| der.to_vec());
        Ok(Credential::of(certificate.own.to_vec(), key.private, others, certificate.until))
    }

    /// TLS settings that offer the protocol of every feature level.
    fn tls(&self, held: &Identity) -> Result<SiteTls, VerifyError> {
        let mut tls = SiteTls::new(held, ALPN, self.now())?;
        tls.client.alpn_protocols = alpn_names();
        tls.server.alpn_protocols = alpn_names();
        Ok(tls)
    }

    fn now(&self) -> Now {
        let clock = self.clock.clone();
        Arc::new(move || clock.now().secs.max(0).unsigned_abs())
    }

    /// Verifies the peer's certificate. On failure, writes an audit entry and closes the connection with the reason.
    pub(super) fn verify_peer(&self, conn: &Connection) -> Result<NodeName, VerifyError> {
        self.identify(conn).inspect_err(|why| {
            tracing::warn!(from = %conn.remote_address(), %why, "rejected an untrusted node of another site");
            self.audit.refused(Some(conn.remote_address()), why);
            distrust(conn, &why.to_string());
        })
    }

    /// The node of a trusted site at the other end.
    pub(super) fn identify(&self, conn: &Connection) -> Result<NodeName, VerifyError> {
        self.identify_by(conn, |site| self.peer(site).map(|peer| peer.authorities))
    }

    /// The node at the other end, if one of the CAs that are `known` for its site has certified it.
    pub(super) fn identify_by(
        &self,
        conn: &Connection,
        known: impl FnOnce(SiteId) -> Option<Vec<bytes::Bytes>>,
    ) -> Result<NodeName, VerifyError> {
        let shown = conn.peer_identity().and_then(|shown| shown.downcast::<Vec<CertificateDer<'static>>>().ok());
        verify_site(shown.as_deref().map_or(&[][..], Vec::as_slice), known, self.clock.now().secs.max(0).unsigned_abs())
    }

    pub(super) fn hello(&self, serves: bool) -> Hello {
        let map = self.map.get();
        let node = self.site.node_state.identity.node;
        let addr = self.site.node_state.addr.clone();
        Hello { protocol: PROTOCOL, site: map.site, name: map.name.clone(), node, addr, serves }
    }

    /// The endpoint and address for a connection to `addr`: the listening socket if that can reach one of its addresses,
    /// otherwise a new socket that lasts as long as the connection.
    async fn route_to(&self, site_endpoint: &SiteEndpoint, addr: &str) -> std::io::Result<(Endpoint, SocketAddr)> {
        let local = site_endpoint.endpoint.local_addr()?;
        let found = self.datagrams.find_all(addr).await?;
        let reaches =
            |to: &&SocketAddr| to.is_ipv4() == local.is_ipv4() && (to.ip().is_loopback() || !local.ip().is_loopback());
        if let Some(to) = found.iter().find(reaches) {
            return Ok((site_endpoint.endpoint.clone(), *to));
        }
        let to = found.iter().min_by_key(|to| to.is_ipv4() != local.is_ipv4());
        let to = *to.ok_or_else(|| std::io::Error::other("the name has no address"))?;
        let socket = self.datagrams.bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
        Ok((quic::endpoint(socket, &self.rng, self.reset_key(&site_endpoint.held))?, to))
    }

    /// Connects to a node of another site, with windows sized for `bytes_per_s`. With `serves`, this node also answers
    /// the peer's requests on that connection.
    pub(super) async fn dial(
        &self,
        site: SiteId,
        addr: &str,
        bytes_per_s: Option<u64>,
        serves: bool,
    ) -> Result<Link, Refusal> {
        let link = self.handshake(site, addr, bytes_per_s).await?;
        let MirrorResponse::Hello(hello) = link.ask(&MirrorRequest::Hello(self.hello(serves))).await? else {
            return Err(unexpected());
        };
        if hello.protocol != PROTOCOL {
            link.close();
            return Err(Refusal::WrongVersion { theirs: hello.protocol, ours: PROTOCOL });
        }
        Ok(link)
    }

    /// Connects to a node of a trusted site, which may not trust this one.
    pub(super) async fn handshake(&self, site: SiteId, addr: &str, bytes_per_s: Option<u64>) -> Result<Link, Refusal> {
        let conn = self.open_connection(addr, bytes_per_s).await?;
        self.authenticate(site, conn).map_err(|why| Refusal::from(&why))
    }

    /// Connects to `addr`, without verifying the peer. Fails with `Invalid` if that has an incompatible protocol.
    pub(super) async fn open_connection(&self, addr: &str, bytes_per_s: Option<u64>) -> Result<Connection, Refusal> {
        let unreachable = |why: &dyn std::fmt::Display| Refusal::Unknown { why: format!("connect to {addr}: {why}") };
        let site_endpoint = self
            .site_endpoint
            .lock()
            .clone()
            .ok_or_else(|| unreachable(&"this node has no certificate for other sites yet"))?;
        let (endpoint, to) = self.route_to(&site_endpoint, addr).await.map_err(|error| unreachable(&error))?;
        let shown = self.tls(&site_endpoint.held).map_err(|why| unreachable(&why))?;
        let config = quic::client(shown.client, bytes_per_s).map_err(|error| unreachable(&error))?;
        let connecting = endpoint.connect_with(config, to, SERVER_NAME).map_err(|error| unreachable(&error))?;
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await {
            Ok(conn) => conn.map_err(|error| match broken(&error) {
                incompatible @ Refusal::Invalid { .. } => incompatible,
                refusal => unreachable(&refusal),
            }),
            Err(_) => Err(unreachable(&"no answer")),
        }
    }

    /// Verifies that the peer is a node of `site`.
    pub(super) fn authenticate(&self, site: SiteId, conn: Connection) -> Result<Link, VerifyError> {
        let node = self.verify_peer(&conn)?;
        if node.site != site {
            let why = VerifyError::WrongSite { found: node.site, expected: site };
            distrust(&conn, &why.to_string());
            return Err(why);
        }
        Ok(Link { conn, site, node: node.replica.node })
    }
}
