//! The proof with which a node renews an expired certificate: a signature of its new public key with the old key.
//!
//! No connection accepts an expired certificate, so the proof travels in a request. Replaying it gains nothing, because
//! the new certificate is only of use with the new private key.

use std::time::Duration;

use ring::signature::Ed25519KeyPair;
use rustls::pki_types::{CertificateDer, UnixTime};
use weft_core::ids::SiteId;

use super::keys::Identity;
use super::names::{Name, NodeName};
use super::verify::{Roots, VerifyError, good_until, verify_chain};

/// Keeps the signature from being valid for any other purpose.
const CONTEXT: &[u8] = b"weft: renew an expired certificate\0";

/// Signs a new public key with the key of `held`.
///
/// # Errors
/// That key is not an Ed25519 key.
pub fn sign_renewal(held: &Identity, public_key: &[u8]) -> Result<Vec<u8>, VerifyError> {
    let key = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&held.key).map_err(|why| garbled(&why))?;
    Ok(key.sign(&[CONTEXT, public_key].concat()).as_ref().to_vec())
}

/// Verifies that a chain was valid for a node of `site` when it expired, and that its key has signed `public_key`.
/// The caller must check that the node is still a member.
///
/// # Errors
/// The reason why verification failed.
pub fn verify_renewal(
    chain: &[impl AsRef<[u8]>],
    authorities: &[impl AsRef<[u8]>],
    site: SiteId,
    public_key: &[u8],
    signature: &[u8],
) -> Result<NodeName, VerifyError> {
    let chain: Vec<_> = chain.iter().map(|der| CertificateDer::from(der.as_ref())).collect();
    let own = chain.first().ok_or(VerifyError::NoCertificate)?;
    let until = good_until(own).ok_or_else(|| garbled(&"it has no expiry"))?;

    let roots = Roots::These(authorities.iter().map(|der| CertificateDer::from(der.as_ref().to_vec())).collect());
    let then = UnixTime::since_unix_epoch(Duration::from_secs(until.unsigned_abs()));
    let node = match verify_chain(&chain, &roots, Some(site), &|_| false, then)? {
        Name::Node(node) => node,
        user => return Err(VerifyError::NotANode { whom: user.short() }),
    };

    let parsed = webpki::EndEntityCert::try_from(own).map_err(|why| garbled(&why))?;
    let signed = parsed.verify_signature(webpki::ring::ED25519, &[CONTEXT, public_key].concat(), signature);
    signed.map_err(|_| VerifyError::Handshake("the request was not signed with the certificate's key".into()))?;
    Ok(node)
}

fn garbled(why: &dyn std::fmt::Display) -> VerifyError {
    VerifyError::Garbled(why.to_string())
}
