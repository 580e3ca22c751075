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

use super::keys::{Clock, Identity, Now, handshake, key, provider};
use super::names::{Name, NodeName};
use super::verify::{KeyPossessionVerifier, Roots, VerifyError, verification_time, verify_chain, verify_signatures};

/// The TLS configurations for connections between sites.
pub struct SiteTls {
    /// For outbound connections.
    pub client: ClientConfig,
    /// For inbound connections.
    pub server: ServerConfig,
}

impl SiteTls {
    /// Creates configurations that present a node's identity and offer one ALPN protocol.
    ///
    /// # Errors
    /// The key does not match the certificate.
    pub fn new(held: &Identity, protocol: &[u8], now: Now) -> Result<SiteTls, VerifyError> {
        let clock = Arc::new(Clock(now));
        // The cross-certificates let a peer that trusts only an earlier CA verify the chain.
        let all = std::iter::once(&held.certificate).chain(&held.crosses).chain(&held.authorities);
        let chain: Vec<_> = all.map(|der| CertificateDer::from(der.clone())).collect();
        let proof = Arc::new(KeyPossessionVerifier { provider: provider() });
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
        Ok(SiteTls { client, server })
    }
}

/// Verifies the certificate chain of a peer site's node, and returns its name. `known` returns a trusted site's CA
/// certificates in DER; `now` is in Unix seconds.
///
/// # Errors
/// The reason why verification failed.
pub fn verify_site(
    chain: &[CertificateDer<'_>],
    known: impl FnOnce(SiteId) -> Option<Vec<Bytes>>,
    now: u64,
) -> Result<NodeName, VerifyError> {
    let own = chain.first().ok_or(VerifyError::NoCertificate)?;
    let parsed = webpki::EndEntityCert::try_from(own).map_err(|error| VerifyError::Garbled(error.to_string()))?;
    // The name is still unverified; it only selects the CAs to verify against.
    let claimed = parsed.valid_uri_names().find_map(|uri| uri.parse::<Name>().ok()).ok_or(VerifyError::NoName)?;
    let site = claimed.site();
    let roots = known(site).ok_or(VerifyError::StrangeSite { site })?;
    let roots = Roots::These(roots.iter().map(|der| CertificateDer::from(der.to_vec())).collect());
    match verify_chain(chain, &roots, Some(site), &|_| false, verification_time(now))? {
        Name::Node(node) => Ok(node),
        user => Err(VerifyError::NotANode { whom: user.short() }),
    }
}

/// As a server verifier it also checks only possession of the key.
impl ServerCertVerifier for KeyPossessionVerifier {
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

    verify_signatures!();
}
