//! Creates CAs and issues certificates. CA keys are Ed25519, so signing needs no randomness.
//!
//! The cluster's certificates are valid from 1970 on. A later start would protect nothing, and would lock everyone out
//! after the issuer's clock was ahead, or while the verifier's is behind.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData, SanType, SignatureAlgorithm, string::Ia5String,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use weft_core::ids::{NodeId, SiteId};
use weft_core::refusal::Refusal;
use weft_core::site::trust::{Authority, Secret, TrustRecord};
use weft_core::time::Timestamp;
use weft_proto::pb;
use weft_proto::trust::{Name, SERVER_NAME};
use zeroize::Zeroizing;

/// Lifetime of a CA, in seconds.
pub const AUTHORITY_S: i64 = 10 * 365 * 86_400;
/// Lifetime of a node certificate, in seconds. It is renewed when a third remains.
pub const NODE_S: i64 = 90 * 86_400;
/// Default lifetime of a user's credential, in seconds.
pub const USER_S: i64 = 365 * 86_400;
/// The start of the cluster's certificates, in seconds since 1970.
pub(super) const VALID_FROM: i64 = 0;
/// Tolerated clock skew, in seconds.
const SKEW_S: i64 = 300;
/// Lengths of public keys. A P-256 key is an uncompressed point.
const ED25519_KEY_BYTES: usize = 32;
const P256_KEY_BYTES: usize = 65;

/// Signing failed: a key is invalid, a name cannot be encoded in a certificate, or the clock has not been set.
#[derive(Debug, thiserror::Error)]
#[error("issue a certificate: {0}")]
pub struct SignError(String);

impl SignError {
    /// Wraps a key generation error.
    pub fn of(error: &dyn std::error::Error) -> SignError {
        SignError(error.to_string())
    }
}

impl From<rcgen::Error> for SignError {
    fn from(error: rcgen::Error) -> SignError {
        SignError(error.to_string())
    }
}

/// Checks that the clock has been set. Otherwise whatever is issued now has expired as soon as it is.
pub(super) fn check_clock(now: i64) -> Result<(), SignError> {
    if now >= Timestamp::EARLIEST.secs {
        return Ok(());
    }

    let (year, month, day) = Timestamp { secs: now, nanos: 0 }.date();
    Err(SignError(format!("the node's clock shows {year}-{month:02}-{day:02}: set the time, and try again")))
}

/// The end of a node certificate that is issued now. A node must start even if no clock has been set.
pub(super) fn node_until(now: i64) -> i64 {
    now.max(Timestamp::EARLIEST.secs) + NODE_S
}

/// Whether a node certificate ends in less than `least` seconds, or so late that its issuer's clock was ahead.
pub(super) fn is_due(until: i64, now: i64, least: i64) -> bool {
    let left = until - now;
    left < least || left > NODE_S + SKEW_S && now > Timestamp::EARLIEST.secs
}

/// Creates a CA for a cluster, which lasts ten years from `now` (seconds since 1970). `before` is its predecessor,
/// which cross-signs it.
///
/// # Errors
/// [`SignError`].
pub fn make(site: SiteId, now: i64, before: Option<&Authority>) -> Result<Authority, SignError> {
    check_clock(now)?;

    let number = before.map_or(1, |before| before.number + 1);
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let params = params(site, number, now + AUTHORITY_S)?;
    let certificate = params.self_signed(&key)?.der().to_vec();
    let cross = match before {
        Some(before) => params.signed_by(&key, &issuer(site, before)?)?.der().to_vec(),
        None => Vec::new(),
    };
    let private = Zeroizing::new(key.serialize_der());
    Ok(Authority { number, certificate: certificate.into(), cross: cross.into(), key: Secret::new(&private) })
}

fn issuer(site: SiteId, authority: &Authority) -> Result<Issuer<'static, KeyPair>, SignError> {
    let pkcs8 = PrivatePkcs8KeyDer::from(authority.key.bytes());
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&pkcs8, &PKCS_ED25519)?;
    // Only the CA's name and key matter here.
    Ok(Issuer::new(params(site, authority.number, 0)?, key))
}

/// Issues a certificate for `public_key`, valid from `now` until `until`.
///
/// # Errors
/// [`SignError`].
pub fn sign(authority: &Authority, name: &Name, public_key: &[u8], now: i64, until: i64) -> Result<Vec<u8>, SignError> {
    sign_at(authority, name, public_key, now, until, None)
}

/// Checks that a public key has the form of a supported algorithm.
pub(crate) fn key_algorithm(public_key: &[u8]) -> Result<&'static SignatureAlgorithm, SignError> {
    match public_key {
        key if key.len() == ED25519_KEY_BYTES => Ok(&PKCS_ED25519),
        key @ [4, ..] if key.len() == P256_KEY_BYTES => Ok(&PKCS_ECDSA_P256_SHA256),
        _ => Err(SignError("a public key must be Ed25519 (32 bytes) or uncompressed P-256 (65 bytes)".into())),
    }
}

/// The names under which stock TLS clients verify a node that advertises `addr`.
fn host_names(node: NodeId, addr: Option<&str>) -> Vec<SanType> {
    let host = addr.and_then(|addr| addr.rsplit_once(':')).map(|(host, _)| host.trim_matches(['[', ']']).to_string());
    let names = [SERVER_NAME.to_string(), format!("node-{node}.{SERVER_NAME}")].into_iter().chain(host);
    let name = |name: String| match name.parse() {
        Ok(ip) => Some(SanType::IpAddress(ip)),
        // No wildcards: a node chooses its own address.
        Err(_) if name.contains('*') => None,
        Err(_) => Ia5String::try_from(name).ok().map(SanType::DnsName),
    };
    names.filter_map(name).collect()
}

/// As [`sign`]. A node's P-256 certificate is for stock TLS clients, so it also gets host names, including that of
/// `addr`. A user's never does, so that it cannot pass for a node.
pub(crate) fn sign_at(
    authority: &Authority,
    name: &Name,
    public_key: &[u8],
    from: i64,
    until: i64,
    addr: Option<&str>,
) -> Result<Vec<u8>, SignError> {
    let key = PublicKey(public_key, key_algorithm(public_key)?);
    let mut params = CertificateParams::new(Vec::<String>::new())?;
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + since(from - SKEW_S);
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + since(until);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name.short());
    params.subject_alt_names = vec![SanType::URI(Ia5String::try_from(name.to_string())?)];
    if let Name::Node(node) = name
        && public_key.len() == P256_KEY_BYTES
    {
        params.subject_alt_names.extend(host_names(node.replica.node, addr));
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    Ok(params.signed_by(&key, &issuer(name.site(), authority)?)?.der().to_vec())
}

/// Issues a certificate with the newest CA of a trust record, as [`sign_at`] does, and adds the CAs to trust.
pub(crate) fn certify(
    record: &TrustRecord,
    name: &Name,
    public_key: &[u8],
    now: i64,
    until: i64,
    addr: Option<&str>,
) -> Result<pb::Certificate, Refusal> {
    let unsigned = |why: String| Refusal::Unknown { why };
    let authority = record.authorities.last().ok_or_else(|| unsigned("the cluster has no CA".into()))?;
    // A user's certificate from a clock that is ahead must not last for the jump as well.
    let from = if matches!(name, Name::User(_)) { now } else { VALID_FROM };
    let signed = sign_at(authority, name, public_key, from, until, addr);
    let own = signed.map_err(|error| unsigned(error.to_string()))?;

    let news = record.news();
    Ok(pb::Certificate {
        own: own.into(),
        authorities: news.authorities.into_iter().chain(news.crosses).collect(),
        until,
    })
}

fn params(site: SiteId, number: u32, until: i64) -> Result<CertificateParams, SignError> {
    let mut params = CertificateParams::new(Vec::<String>::new())?;
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + since(VALID_FROM);
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + since(until);
    params.distinguished_name = DistinguishedName::new();
    // Frozen: `issuer` rebuilds this name for CAs that are already stored.
    params.distinguished_name.push(DnType::CommonName, format!("Weft site {site}, authority {number}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(4));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

fn since(secs: i64) -> Duration {
    Duration::from_secs(secs.max(0).unsigned_abs())
}

struct PublicKey<'a>(&'a [u8], &'static SignatureAlgorithm);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }
    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000;

    #[test]
    fn no_ca_is_created_before_the_clock_is_set() {
        let refused = make(SiteId(1), 86_400, None).unwrap_err().to_string();
        assert!(refused.contains("1970-01-02"), "{refused}");
    }

    #[test]
    fn a_certificate_is_renewed_if_its_end_is_near_or_too_far() {
        let is_due_after = |days: i64| is_due(node_until(NOW), NOW + days * 86_400, NODE_S / 3);
        assert_eq!([-1, 0, 60, 61].map(is_due_after), [true, false, false, true]);
        assert!(!is_due(node_until(NOW), 0, NODE_S / 3), "a clock that has not been set cannot tell");
    }
}
