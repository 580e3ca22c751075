//! Verifies an ID token.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openidconnect::core::{CoreIdToken, CoreIdTokenVerifier, CoreJsonWebKeySet, CoreJwsSigningAlgorithm as Algorithm};
use openidconnect::{ClientId, IssuerUrl, JsonWebKey, Nonce, SignatureVerificationError};
use serde_json::Value;

use crate::error::{Error, causes};
use crate::mapping::Claims;

/// Only those with a public key: whoever knows the client's secret could make a token with an HMAC.
const ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RsaSsaPkcs1V15Sha256,
    Algorithm::RsaSsaPkcs1V15Sha384,
    Algorithm::RsaSsaPkcs1V15Sha512,
    Algorithm::RsaSsaPssSha256,
    Algorithm::RsaSsaPssSha384,
    Algorithm::RsaSsaPssSha512,
    Algorithm::EcdsaP256Sha256,
    Algorithm::EcdsaP384Sha384,
    Algorithm::EdDsa,
];

/// The library refuses a token in which any standard claim has an unusual type, so it is shown only these.
const CHECKED_CLAIMS: [&str; 7] = ["iss", "sub", "aud", "azp", "exp", "iat", "nonce"];
/// How far the provider's clock may be ahead.
const MAX_SKEW: Duration = Duration::from_secs(300);

/// What a token must say.
pub(crate) struct Expected<'a> {
    pub(crate) issuer: &'a IssuerUrl,
    pub(crate) client_id: &'a str,
    /// The device flow has none.
    pub(crate) nonce: Option<&'a str>,
    /// A job's token is issued to the job, so any of its audiences may take it.
    pub(crate) is_of_job: bool,
}

/// Why a token was refused.
#[derive(Debug)]
pub(crate) struct Rejection {
    /// Whether newer keys of the provider might verify it.
    pub(crate) is_signature: bool,
    why: String,
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        Error::Token(rejection.why)
    }
}

/// Checks signature, algorithm, issuer, audience, validity period and nonce. Returns all claims.
pub(crate) fn verify(text: &str, keys: &CoreJsonWebKeySet, expected: &Expected<'_>) -> Result<Claims, Rejection> {
    let refuse = |why| Rejection { is_signature: false, why };
    let malformed = || refuse("it is malformed".to_string());
    let (signed, signature) = text.rsplit_once('.').ok_or_else(malformed)?;
    let (header, _) = signed.split_once('.').ok_or_else(malformed)?;
    let signature = decode(signature).ok_or_else(malformed)?;
    let claims = unverified_claims(text).ok_or_else(malformed)?;

    let mut checked = claims.clone();
    checked.retain(|name, _| CHECKED_CLAIMS.contains(&name.as_str()));
    let mut header = header.to_string();
    if expected.is_of_job {
        // It may be an access token, which has another type and needs no `iat`.
        let mut fields: Claims =
            decode(&header).and_then(|json| serde_json::from_slice(&json).ok()).ok_or_else(malformed)?;
        fields.retain(|name, _| name != "typ");
        header = encode(fields);
        checked.entry("iat").or_insert(0.into());
    }

    let reduced = format!("{header}.{}.", encode(checked));
    let token: CoreIdToken = reduced.parse().map_err(|error| refuse(format!("it is malformed: {}", causes(&error))))?;

    let client = ClientId::new(expected.client_id.into());
    let verifier = CoreIdTokenVerifier::new_public_client(client.clone(), expected.issuer.clone(), keys.clone())
        .set_other_audience_verifier_fn(|_| true);

    // The signature covers the original text, and not the reduced token.
    check_signature(&token, &verifier, signed, &signature).map_err(|error| Rejection {
        is_signature: true,
        why: format!("Signature verification failed: {}", causes(&error)),
    })?;
    let verifier = verifier.insecure_disable_signature_check();

    let verified = match expected.nonce {
        Some(nonce) => token.claims(&verifier, &Nonce::new(nonce.into())),
        None => token.claims(&verifier, |_: Option<&Nonce>| Ok(())),
    };
    let verified = verified.map_err(|error| refuse(causes(&error)))?;

    // A token for several audiences must have been issued to this one.
    let is_for_another = verified.authorized_party().map_or(verified.audiences().len() > 1, |party| *party != client);
    if is_for_another && !expected.is_of_job {
        return Err(refuse("it names this client as an audience, but was issued to another".into()));
    }

    if is_premature(&claims) {
        return Err(refuse("it is not valid yet: compare the clocks of the gateway and the provider".into()));
    }
    Ok(claims)
}

/// What a token claims, before anything is known about it.
pub(crate) fn unverified_claims(text: &str) -> Option<Claims> {
    let (_, payload) = text.rsplit_once('.')?.0.split_once('.')?;
    serde_json::from_slice(&decode(payload)?).ok()
}

fn encode(part: Claims) -> String {
    URL_SAFE_NO_PAD.encode(Value::Object(part).to_string())
}

fn decode(part: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(part.trim_end_matches('=')).ok()
}

fn check_signature(
    token: &CoreIdToken,
    verifier: &CoreIdTokenVerifier<'_>,
    signed: &str,
    signature: &[u8],
) -> Result<(), SignatureVerificationError> {
    let algorithm = token.signing_alg()?;
    if !ALGORITHMS.contains(algorithm) {
        return Err(SignatureVerificationError::DisallowedAlg(format!("{algorithm:?}")));
    }
    token.signing_key(verifier)?.verify_signature(algorithm, signed.as_bytes(), signature)
}

fn is_premature(claims: &Claims) -> bool {
    let Ok(latest) = (SystemTime::now() + MAX_SKEW).duration_since(UNIX_EPOCH) else { return true };
    let is_later = |seconds: f64| seconds > latest.as_secs_f64();
    match claims.get("nbf") {
        Some(Value::String(text)) => text.parse::<f64>().is_ok_and(is_later),
        other => other.and_then(Value::as_f64).is_some_and(is_later),
    }
}

#[cfg(test)]
mod tests {
    use ring::hmac;
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    fn key(seed: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
    }

    fn token(algorithm: &str, changes: Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
        let mut claims = json!({
            "iss": "https://id.example", "aud": "weft", "sub": "1", "iat": 1, "exp": 32_000_000_000u64,
            "nonce": "n", "groups": ["risk"],
        });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let signed =
            [json!({ "alg": algorithm }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(sign(signed.as_bytes())))
    }

    fn signed_by(seed: u8, changes: Value) -> String {
        token("EdDSA", changes, |text| key(seed).sign(text).as_ref().to_vec())
    }

    fn check(token: &str) -> Result<Claims, Rejection> {
        let public = URL_SAFE_NO_PAD.encode(key(1).public_key());
        let keys =
            serde_json::from_value(json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": public }] })).unwrap();
        let issuer = IssuerUrl::new("https://id.example".into()).unwrap();
        verify(token, &keys, &Expected { issuer: &issuer, client_id: "weft", nonce: Some("n"), is_of_job: false })
    }

    #[test]
    fn a_valid_token_gives_all_its_claims() {
        assert_eq!(check(&signed_by(1, json!({}))).unwrap()["groups"], json!(["risk"]));
        check(&signed_by(1, json!({ "aud": ["weft", "project"], "azp": "weft" }))).unwrap();
        check(&signed_by(1, json!({ "amr": "pwd", "address": "Oslo", "email": ["a@x"], "nbf": 1 }))).unwrap();
    }

    #[test]
    fn each_wrong_claim_is_refused_by_name() {
        for (changes, word) in [
            (json!({ "iss": "https://id.example/" }), "issuer"),
            (json!({ "aud": "other" }), "audience"),
            (json!({ "aud": ["weft", "other"] }), "audience"),
            (json!({ "azp": "other" }), "audience"),
            (json!({ "exp": 1_700_000_000 }), "expired"),
            (json!({ "nbf": 31_000_000_000u64 }), "not valid yet"),
            (json!({ "nonce": "m" }), "nonce"),
            (json!({ "nonce": null }), "nonce"),
            (json!({ "sub": null }), "malformed"),
        ] {
            let rejection = check(&signed_by(1, changes.clone())).unwrap_err();
            assert!(rejection.why.contains(word) && !rejection.is_signature, "{changes}: {rejection:?}");
        }
    }

    #[test]
    fn only_the_providers_signature_counts() {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, key(1).public_key().as_ref());
        let valid = signed_by(1, json!({}));
        let signature = URL_SAFE_NO_PAD.decode(valid.rsplit('.').next().unwrap()).unwrap();
        for forged in [
            token("EdDSA", json!({ "groups": ["admin"] }), |_| signature.clone()),
            signed_by(2, json!({})),
            token("none", json!({}), |_| Vec::new()),
            token("HS256", json!({}), |text| hmac::sign(&secret, text).as_ref().to_vec()),
        ] {
            assert!(check(&forged).unwrap_err().is_signature, "{forged}");
        }
        for garbage in ["", "..", "a.b.c", "e30.e30."] {
            check(garbage).unwrap_err();
        }
    }
}
