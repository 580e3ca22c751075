//! A process's TLS identity and trust anchors. They can be replaced while connections are open; later connections use
//! the new ones.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};
use weft_core::ids::{PrincipalId, SiteId};
use zeroize::Zeroizing;

use super::names::Name;
use super::stock::StockCertificate;
use super::verify::{
    Fingerprint, KeyPossessionVerifier, NodeVerifier, Roots, VerifyError, good_until, verification_time, verify_chain,
};

/// The ALPN protocol id of HTTP/2.
const ALPN: &[u8] = b"h2";

/// A clock that returns the current time in Unix seconds. A time before 2025 counts as the start of that year.
pub type Now = Arc<dyn Fn() -> u64 + Send + Sync>;

/// A TLS identity: a certificate with its private key, and the CAs that its holder trusts.
#[derive(Clone)]
pub struct Identity {
    /// The certificate, in DER.
    pub certificate: Vec<u8>,
    /// The private key, in PKCS#8.
    pub key: Zeroizing<Vec<u8>>,
    /// The trusted CA certificates, in DER.
    pub authorities: Vec<Vec<u8>>,
    /// Cross-certificates from earlier CAs to later ones, in DER. They are sent for peers that trust only an earlier
    /// CA.
    pub crosses: Vec<Vec<u8>>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity")
    }
}

/// A newly generated key pair.
pub struct NewKey {
    /// The private key, in PKCS#8.
    pub private: Zeroizing<Vec<u8>>,
    /// The public key: 32 bytes for Ed25519, 65 for P-256.
    pub public: Vec<u8>,
}

/// Generates an Ed25519 key pair.
///
/// # Errors
/// The system's random number generator failed.
pub fn new_key() -> Result<NewKey, VerifyError> {
    let failed = |what: String| VerifyError::Handshake(format!("failed to generate a key: {what}"));
    let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).map_err(|error| failed(error.to_string()))?;
    let pair = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).map_err(|error| failed(error.to_string()))?;
    Ok(NewKey { private: Zeroizing::new(pkcs8.as_ref().to_vec()), public: pair.public_key().as_ref().to_vec() })
}

/// The TLS configuration and revocation list for inbound and outbound connections. Clones share the same state.
#[derive(Clone)]
pub struct Trust {
    now: Clock,
    state: Arc<RwLock<Arc<State>>>,
    revoked: Arc<RwLock<Arc<BTreeSet<PrincipalId>>>>,
    pub(super) stock: Arc<StockCertificate>,
}

pub(super) struct State {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Option<Arc<ServerConfig>>,
    pub(super) roots: Roots,
    pub(super) site: Option<SiteId>,
    own: Option<Arc<Name>>,
    /// When the own certificate expires, in Unix seconds.
    pub(super) until: Option<i64>,
}

#[derive(Clone)]
pub(super) struct Clock(pub(super) Now);

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.time())
    }
}

impl Clock {
    fn time(&self) -> UnixTime {
        verification_time((self.0)())
    }
}

impl Trust {
    /// Creates the configuration for a node's or user's identity.
    ///
    /// # Errors
    /// The certificate is not currently valid, or the key does not match it.
    pub fn new(held: &Identity, now: Now) -> Result<Trust, VerifyError> {
        let now = Clock(now);
        let state = state(held, &now)?;
        Ok(Trust { now, state: Arc::new(RwLock::new(Arc::new(state))), revoked: Arc::default(), stock: Arc::default() })
    }

    /// Creates the configuration of a joining node: it has no certificate, and trusts only the CA whose fingerprint is
    /// in the join token.
    ///
    /// # Errors
    /// TLS cannot be set up.
    pub fn joining(authority: Fingerprint, now: Now) -> Result<Trust, VerifyError> {
        Trust::anonymous(Roots::Named(authority), now)
    }

    /// Creates a configuration that accepts the nodes of any cluster. Nothing secret may be sent with it, and a reply
    /// must carry its own proof.
    ///
    /// # Errors
    /// TLS cannot be set up.
    pub fn unverified(now: Now) -> Result<Trust, VerifyError> {
        Trust::anonymous(Roots::Offered, now)
    }

    fn anonymous(roots: Roots, now: Now) -> Result<Trust, VerifyError> {
        let now = Clock(now);
        let client = client(&roots, None, None, &now)?;
        let state = State { client: Arc::new(client), server: None, roots, site: None, own: None, until: None };
        Ok(Trust { now, state: Arc::new(RwLock::new(Arc::new(state))), revoked: Arc::default(), stock: Arc::default() })
    }

    /// Checks that an identity is currently usable, without installing it.
    ///
    /// # Errors
    /// As [`Trust::new`].
    pub fn check(&self, held: &Identity) -> Result<(), VerifyError> {
        state(held, &self.now).map(drop)
    }

    /// Replaces the identity.
    ///
    /// # Errors
    /// As [`Trust::new`]; the old identity stays in use.
    pub fn replace(&self, held: &Identity) -> Result<(), VerifyError> {
        let new = state(held, &self.now)?;
        *self.state.write() = Arc::new(new);
        self.stock.set(None);
        Ok(())
    }

    /// Returns when a stock TLS client is waiting for [`Trust::set_stock_certificate`].
    pub async fn stock_certificate_wanted(&self) {
        self.stock.wanted().await;
    }

    /// Sets the node's certificate for stock TLS clients. It is used until the next [`Trust::replace`].
    ///
    /// # Errors
    /// As [`Trust::new`].
    pub fn set_stock_certificate(&self, identity: &Identity) -> Result<(), VerifyError> {
        self.stock.set(state(identity, &self.now)?.server);
        Ok(())
    }

    /// Replaces the revocation list. It also applies to open connections.
    pub fn revoke(&self, revoked: BTreeSet<PrincipalId>) {
        *self.revoked.write() = Arc::new(revoked);
    }

    /// Whether a user is revoked.
    pub fn is_revoked(&self, user: PrincipalId) -> bool {
        self.revoked.read().contains(&user)
    }

    /// The name in this process's own certificate. The same `Arc` is returned until the identity is replaced.
    pub fn own(&self) -> Option<Arc<Name>> {
        self.state().own.clone()
    }

    pub(super) fn is_current(&self, state: &Arc<State>) -> bool {
        Arc::ptr_eq(&self.state.read(), state)
    }

    pub(super) fn state(&self) -> Arc<State> {
        self.state.read().clone()
    }

    /// The remaining validity of a certificate.
    pub(super) fn left(&self, certificate: &CertificateDer<'_>) -> Option<Duration> {
        let until = u64::try_from(good_until(certificate)?).ok()?;
        Some(Duration::from_secs(until.saturating_sub(self.now.time().as_secs())))
    }

    /// Verifies a peer's certificate chain, and returns the name in it.
    pub(super) fn verify_chain(&self, state: &State, chain: &[CertificateDer<'_>]) -> Result<Name, VerifyError> {
        verify_chain(chain, &state.roots, state.site, &|user| self.is_revoked(user), self.now.time())
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trust({:?})", self.state().own)
    }
}

/// The cryptography of every TLS connection.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds quickly (decision 0017)")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn state(held: &Identity, now: &Clock) -> Result<State, VerifyError> {
    let own = vec![CertificateDer::from(held.certificate.clone())];
    let authorities: Vec<_> = held.authorities.iter().map(|der| CertificateDer::from(der.clone())).collect();
    let roots = Roots::These(authorities.clone());
    let name = verify_chain(&own, &roots, None, &|_| false, now.time())?;
    let site = Some(name.site());
    // A server sends its CA certificates too, because a joining node knows only a fingerprint.
    let crosses: Vec<_> = held.crosses.iter().map(|der| CertificateDer::from(der.clone())).collect();
    let shown: Vec<_> = own.into_iter().chain(crosses).collect();
    let chain: Vec<_> = shown.iter().cloned().chain(authorities).collect();
    let client = client(&roots, site, Some((shown, key(held))), now)?;
    let server = match name {
        Name::Node(_) => Some(Arc::new(server(chain, key(held), now)?)),
        Name::User(_) => None,
    };
    Ok(State {
        client: Arc::new(client),
        server,
        roots,
        site,
        own: Some(Arc::new(name)),
        until: good_until(&held.certificate),
    })
}

pub(super) fn key(held: &Identity) -> PrivateKeyDer<'static> {
    PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(held.key.to_vec()))
}

pub(super) fn handshake(error: rustls::Error) -> VerifyError {
    VerifyError::Handshake(error.to_string())
}

fn client(
    roots: &Roots,
    site: Option<SiteId>,
    own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    now: &Clock,
) -> Result<ClientConfig, VerifyError> {
    let provider = provider();
    let verifier = Arc::new(NodeVerifier { provider: provider.clone(), roots: roots.clone(), site });
    let builder = ClientConfig::builder_with_details(provider, Arc::new(now.clone()))
        .with_protocol_versions(&[&TLS13])
        .map_err(handshake)?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match own {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).map_err(handshake)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.enable_sni = false;
    // Disable session resumption, so that a revoked peer cannot reconnect with an old ticket.
    config.resumption = Resumption::disabled();
    Ok(config)
}

fn server(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    now: &Clock,
) -> Result<ServerConfig, VerifyError> {
    let provider = provider();
    let mut config = ServerConfig::builder_with_details(provider.clone(), Arc::new(now.clone()))
        .with_protocol_versions(&[&TLS13])
        .map_err(handshake)?
        .with_client_cert_verifier(Arc::new(KeyPossessionVerifier { provider }))
        .with_single_cert(chain, key)
        .map_err(handshake)?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}
