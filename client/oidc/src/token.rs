//! Verifies an ID token.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openidconnect::core::{CoreIdToken, CoreIdTokenVerifier, CoreJsonWebKeySet, CoreJwsSigningAlgorithm as Algorithm};
use openidconnect::{ClaimsVerificationError, ClientId, IssuerUrl, Nonce};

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

/// What a token must say.
pub(crate) struct Expected<'a> {
    pub(crate) issuer: &'a IssuerUrl,
    pub(crate) client_id: &'a str,
    /// The device flow has none.
    pub(crate) nonce: Option<&'a str>,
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

/// Checks signature, algorithm, issuer, audience, expiry and nonce. Returns all claims.
pub(crate) fn verify(text: &str, keys: &CoreJsonWebKeySet, expected: &Expected<'_>) -> Result<Claims, Rejection> {
    let refuse = |why| Rejection { is_signature: false, why };
    let token: CoreIdToken = text.parse().map_err(|error| refuse(format!("it is malformed: {}", causes(&error))))?;

    let client = ClientId::new(expected.client_id.into());
    let verifier = CoreIdTokenVerifier::new_public_client(client.clone(), expected.issuer.clone(), keys.clone())
        .set_allowed_algs(ALGORITHMS)
        .set_other_audience_verifier_fn(|_| true);

    let verified = match expected.nonce {
        Some(nonce) => token.claims(&verifier, &Nonce::new(nonce.into())),
        None => token.claims(&verifier, |_: Option<&Nonce>| Ok(())),
    };
    let verified = verified.map_err(|error| Rejection {
        is_signature: matches!(error, ClaimsVerificationError::SignatureVerification(_)),
        why: causes(&error),
    })?;

    // A token for several audiences must have been issued to this one.
    if verified.authorized_party().map_or(verified.audiences().len() > 1, |party| *party != client) {
        return Err(refuse("it names this client as an audience, but was issued to another".into()));
    }

    payload(text).ok_or_else(|| refuse("its claims are malformed".into()))
}

fn payload(token: &str) -> Option<Claims> {
    let encoded = token.split('.').nth(1)?.trim_end_matches('=');
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use ring::hmac;
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::{Value, json};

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
        verify(token, &keys, &Expected { issuer: &issuer, client_id: "weft", nonce: Some("n") })
    }

    #[test]
    fn a_valid_token_gives_all_its_claims() {
        assert_eq!(check(&signed_by(1, json!({}))).unwrap()["groups"], json!(["risk"]));
        check(&signed_by(1, json!({ "aud": ["weft", "project"], "azp": "weft" }))).unwrap();
    }

    #[test]
    fn each_wrong_claim_is_refused_by_name() {
        for (changes, word) in [
            (json!({ "iss": "https://id.example/" }), "issuer"),
            (json!({ "aud": "other" }), "audience"),
            (json!({ "aud": ["weft", "other"] }), "audience"),
            (json!({ "azp": "other" }), "audience"),
            (json!({ "exp": 1_700_000_000 }), "expired"),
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
        for forged in [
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
