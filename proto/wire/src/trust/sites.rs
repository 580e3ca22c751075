//! TLS between sites, independent of the transport. The handshake only proves that each side has its certificate's key.
//! Each side then verifies the other's chain before any other exchange, which lets it report the reason for a rejection
//! as text.

use std::sync::Arc;

use bytes::Bytes;
use rustls::client::Resumption;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::version::TLS13;
use rustls::{ClientConfig, Error, ServerConfig};
use weft_core::ids::SiteId;

use super::keys::{Clocked, Held, Now, handshake, key, provider};
use super::names::{Name, NodeName};
use super::verify::{Distrust, HasTheKey, Roots, judge, proves_its_key};

/// The TLS configurations for connections between sites.
pub struct BetweenSites {
    /// For outbound connections.
    pub client: ClientConfig,
    /// For inbound connections.
    pub server: ServerConfig,
}

impl BetweenSites {
    /// Creates configurations that present a node's identity and offer one ALPN protocol.
    ///
    /// # Errors
    /// The key does not match the certificate.
    pub fn new(held: &Held, protocol: &[u8], now: Now) -> Result<BetweenSites, Distrust> {
        let clock = Arc::new(Clocked(now));
        // The cross-certificates let a peer that trusts only an earlier CA verify the chain.
        let all = std::iter::once(&held.certificate).chain(&held.crosses).chain(&held.authorities);
        let chain: Vec<_> = all.map(|der| CertificateDer::from(der.clone())).collect();
        let proof = Arc::new(HasTheKey { provider: provider() });
        let mut client = ClientConfig::builder_with_details(provider(), clock.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(handshake)?
            .dangerous()
            .with_custom_certificate_verifier(proof.clone())
            .with_client_auth_cert(chain.clone(), key(held))
            .map_err(handshake)?;
        client.alpn_protocols = vec![protocol.to_vec()];
        client.enable_sni = false;
        client.resumption = Resumption::disabled();
        let mut server = ServerConfig::builder_with_details(provider(), clock)
            .with_protocol_versions(&[&TLS13])
            .map_err(handshake)?
            .with_client_cert_verifier(proof)
            .with_single_cert(chain, key(held))
            .map_err(handshake)?;
        server.alpn_protocols = vec![protocol.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(BetweenSites { client, server })
    }
}

/// Verifies the certificate chain of a peer site's node, and returns its name. `known` returns a trusted site's CA
/// certificates in DER; `now` is in Unix seconds.
///
/// # Errors
/// The reason why verification failed.
pub fn judge_site(
    chain: &[CertificateDer<'_>],
    known: impl FnOnce(SiteId) -> Option<Vec<Bytes>>,
    now: u64,
) -> Result<NodeName, Distrust> {
    let own = chain.first().ok_or(Distrust::NoCertificate)?;
    let parsed = webpki::EndEntityCert::try_from(own).map_err(|error| Distrust::Garbled(error.to_string()))?;
    // The name is still unverified; it only selects the CAs to verify against.
    let says = parsed.valid_uri_names().find_map(|uri| uri.parse::<Name>().ok()).ok_or(Distrust::NoName)?;
    let site = says.site();
    let roots = known(site).ok_or(Distrust::StrangeSite { site })?;
    let roots = Roots::These(roots.iter().map(|der| CertificateDer::from(der.to_vec())).collect());
    let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(now));
    match judge(chain, &roots, Some(site), &|_| false, now)? {
        Name::Node(node) => Ok(node),
        user => Err(Distrust::NotANode { whom: user.short() }),
    }
}

/// As a server verifier it also checks only possession of the key.
impl ServerCertVerifier for HasTheKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    proves_its_key!();
}
