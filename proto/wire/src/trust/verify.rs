//! Certificate verification: the issuing CA, the validity period and the name.

use std::fmt;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DistinguishedName, Error};
use weft_core::ids::{NodeId, PrincipalId, SiteId};
use weft_core::time::Timestamp;

use super::names::Name;

/// The reason why a peer failed verification.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// The peer presented no certificate.
    #[error(
        "no credential was presented, and this cluster requires one: pass a credential file with \
         --credential or WEFT_CREDENTIAL"
    )]
    NoCertificate,
    /// The certificate cannot be parsed.
    #[error("the certificate is malformed: {0}")]
    Garbled(String),
    /// The certificate was signed by an untrusted CA.
    #[error("the certificate was not signed by this cluster's CA")]
    WrongAuthority,
    /// The certificate is self-signed.
    #[error("the certificate is self-signed")]
    SelfSigned,
    /// The certificate has expired.
    #[error("the certificate of {whom} expired {ago_s} s ago")]
    Expired {
        /// The certificate's subject.
        whom: String,
        /// The seconds since it expired.
        ago_s: u64,
    },
    /// The certificate is not yet valid.
    #[error("the certificate of {whom} is not valid for another {in_s} s: check the clocks")]
    NotYet {
        /// The certificate's subject.
        whom: String,
        /// The seconds until it becomes valid.
        in_s: u64,
    },
    /// The certificate does not identify a Weft node or user.
    #[error("the certificate does not identify a Weft node or user")]
    NoName,
    /// The certificate belongs to another cluster.
    #[error("the certificate is for cluster {found}, but this is cluster {expected}")]
    WrongSite {
        /// The cluster in the certificate.
        found: SiteId,
        /// The expected cluster.
        expected: SiteId,
    },
    /// The certificate belongs to a site that is not a trusted peer.
    #[error("site {site} is not trusted: run `weft site trust export` there and `weft site trust import` here")]
    StrangeSite {
        /// The site in the certificate.
        site: SiteId,
    },
    /// A user's certificate was presented where a node's is required.
    #[error("expected a node's certificate, but the peer presented that of {whom}")]
    NotANode {
        /// The certificate's subject.
        whom: String,
    },
    /// The peer is not the expected node.
    #[error("expected node {expected}, but the peer is node {found}")]
    WrongNode {
        /// The node in the certificate.
        found: NodeId,
        /// The expected node.
        expected: NodeId,
    },
    /// The user is revoked.
    #[error("the credential of user {name} was revoked")]
    Revoked {
        /// The user's name.
        name: String,
    },
    /// The server was rejected during the handshake: it failed verification or has no compatible TLS.
    #[error("{0}")]
    Answers(String),
    /// The handshake failed for another reason.
    #[error("{0}")]
    Handshake(String),
}

/// The SHA-256 fingerprint of a CA certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// Computes the fingerprint of a DER certificate.
    pub fn of(certificate: &[u8]) -> Fingerprint {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, certificate).as_ref());
        Fingerprint(bytes)
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Whether a certificate names this CA as its issuer. The signature is not verified.
pub fn issued_by(certificate: &[u8], authority: &[u8]) -> bool {
    let certificate = CertificateDer::from(certificate);
    let authority = CertificateDer::from(authority);
    match (webpki::EndEntityCert::try_from(&certificate), webpki::EndEntityCert::try_from(&authority)) {
        (Ok(certificate), Ok(authority)) => certificate.issuer() == authority.subject(),
        _ => false,
    }
}

/// A certificate's expiry time in Unix seconds, without verifying its issuer. `None` if it cannot be parsed.
pub fn good_until(certificate: &[u8]) -> Option<i64> {
    let own = CertificateDer::from(certificate);
    let parsed = webpki::EndEntityCert::try_from(&own).ok()?;
    let anchor = webpki::anchor_from_trusted_cert(&own).ok()?;
    // webpki reports the expiry time only in the error for a time after it.
    let far = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1 << 37));
    let usage = webpki::KeyUsage::client_auth();
    match parsed.verify_for_usage(webpki::ALL_VERIFICATION_ALGS, &[anchor], &[], far, usage, None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => i64::try_from(not_after.as_secs()).ok(),
        _ => None,
    }
}

/// The time to verify at when the clock shows `secs`. A clock that has not been set must not revive every expired
/// certificate.
pub(super) fn verification_time(secs: u64) -> UnixTime {
    UnixTime::since_unix_epoch(std::time::Duration::from_secs(secs.max(Timestamp::EARLIEST.secs.unsigned_abs())))
}

/// Whether a time to verify at is only the lower bound of [`verification_time`].
fn is_unset(now: UnixTime) -> bool {
    now.as_secs() <= Timestamp::EARLIEST.secs.unsigned_abs()
}

/// Whether a CA certificate is a cross-certificate rather than self-signed.
pub(super) fn is_cross(certificate: &[u8]) -> bool {
    let certificate = CertificateDer::from(certificate);
    webpki::EndEntityCert::try_from(&certificate).is_ok_and(|parsed| parsed.issuer() != parsed.subject())
}

/// The trust anchors.
#[derive(Clone, Debug)]
pub(super) enum Roots {
    /// These CA certificates.
    These(Vec<CertificateDer<'static>>),
    /// The CA certificate with this fingerprint, which the peer must include in its chain.
    Named(Fingerprint),
    /// Any CA certificate in the peer's chain, which authenticates nothing.
    Offered,
}

/// Verifies a chain, and returns the name in it. The first certificate is the peer's own.
///
/// # Errors
/// The reason why verification failed.
pub(super) fn verify_chain(
    chain: &[CertificateDer<'_>],
    roots: &Roots,
    site: Option<SiteId>,
    revoked: &dyn Fn(PrincipalId) -> bool,
    now: UnixTime,
) -> Result<Name, VerifyError> {
    let (own, others) = chain.split_first().ok_or(VerifyError::NoCertificate)?;
    let certificate = webpki::EndEntityCert::try_from(own).map_err(|error| VerifyError::Garbled(error.to_string()))?;
    // The name is still unverified; until then it is used only in error messages.
    let name = certificate.valid_uri_names().find_map(|uri| uri.parse::<Name>().ok());
    let trusted: Vec<_> = match roots {
        Roots::These(roots) => roots.iter().collect(),
        Roots::Named(fingerprint) => others.iter().filter(|other| Fingerprint::of(other) == *fingerprint).collect(),
        Roots::Offered => others.iter().collect(),
    };
    let anchors = trusted
        .into_iter()
        .map(|root| webpki::anchor_from_trusted_cert(root))
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| VerifyError::Garbled(error.to_string()))?;
    let check_at = |time: UnixTime| {
        let usage = webpki::KeyUsage::client_auth();
        certificate.verify_for_usage(webpki::ALL_VERIFICATION_ALGS, &anchors, others, time, usage, None, None).map(drop)
    };
    let checked = match check_at(now) {
        // The CA knew the time better than a clock that has not been set.
        Err(webpki::Error::CertNotValidYet { not_before, .. }) if is_unset(now) => check_at(not_before),
        checked => checked,
    };
    let subject = || name.as_ref().map_or("an unknown subject".to_string(), Name::short);
    let since = |then: UnixTime| now.as_secs().abs_diff(then.as_secs());
    match checked {
        Ok(()) => {}
        Err(webpki::Error::CertExpired { not_after, .. }) => {
            let is_federated = matches!(&name, Some(Name::User(user)) if user.principal.is_federated());
            let whom = if is_federated { format!("{}, which `weft login` renews,", subject()) } else { subject() };
            return Err(VerifyError::Expired { whom, ago_s: since(not_after) });
        }
        Err(webpki::Error::CertNotValidYet { not_before, .. }) => {
            return Err(VerifyError::NotYet { whom: subject(), in_s: since(not_before) });
        }
        Err(webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey) => {
            return Err(match certificate.issuer() == certificate.subject() {
                true => VerifyError::SelfSigned,
                false => VerifyError::WrongAuthority,
            });
        }
        Err(webpki::Error::CaUsedAsEndEntity) => return Err(VerifyError::SelfSigned),
        Err(error) => return Err(VerifyError::Garbled(error.to_string())),
    }
    let name = name.ok_or(VerifyError::NoName)?;
    if let Some(expected) = site.filter(|site| *site != name.site()) {
        return Err(VerifyError::WrongSite { found: name.site(), expected });
    }
    match &name {
        Name::User(user) if revoked(user.principal.id) => {
            Err(VerifyError::Revoked { name: user.principal.name.clone() })
        }
        _ => Ok(name),
    }
}

/// Implements the methods that rustls's client and server verifiers share, which check that the peer has its
/// certificate's key. The type must have a `provider` field.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &rustls::pki_types::CertificateDer<'_>,
            _: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General("only TLS 1.3 is supported".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let known = &self.provider.signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signed, known)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            self.provider.signature_verification_algorithms.supported_schemes()
        }
    };
}
pub(super) use verify_signatures;

/// A server verifier that accepts only nodes of the cluster, before any request is sent. The full reason for a failure
/// is kept in the rustls error.
#[derive(Debug)]
pub(super) struct NodeVerifier {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) roots: Roots,
    pub(super) site: Option<SiteId>,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain: Vec<_> = [own].into_iter().chain(others).cloned().collect();
        let name = verify_chain(&chain, &self.roots, self.site, &|_| false, now);
        let node = name.and_then(|name| match name {
            Name::Node(_) => Ok(()),
            Name::User(_) => Err(VerifyError::NotANode { whom: name.short() }),
        });
        node.map(|()| ServerCertVerified::assertion()).map_err(|why| Error::General(why.to_string()))
    }

    verify_signatures!();
}

/// A verifier that checks only that the peer has its certificate's key. The chain is verified right after the
/// handshake, so that a rejected peer can be sent the reason as text.
#[derive(Debug)]
pub(super) struct KeyPossessionVerifier {
    pub(super) provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for KeyPossessionVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
