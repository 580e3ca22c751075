//! Join tokens: a single string with the token's id, its secret, and the fingerprint of the CA that the joining node
//! must trust.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use weft_proto::trust::Fingerprint;
use zeroize::Zeroizing;

use crate::env::Rng;

const PREFIX: &str = "weft-join-";

/// A join token, as given to the operator of a new node.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The token's id.
    pub id: u64,
    /// The secret. The cluster stores only its hash.
    pub secret: Zeroizing<[u8; 16]>,
    /// The fingerprint of the cluster's CA.
    pub authority: Fingerprint,
}

impl JoinToken {
    /// Generates a random token.
    pub fn roll(rng: &dyn Rng, authority: Fingerprint) -> JoinToken {
        let mut secret = Zeroizing::new([0; 16]);
        secret[..8].copy_from_slice(&rng.roll().to_be_bytes());
        secret[8..].copy_from_slice(&rng.roll().to_be_bytes());
        JoinToken { id: rng.roll(), secret, authority }
    }

    /// The token's text form, zeroed on drop.
    pub fn encode(&self) -> Zeroizing<String> {
        // Allocate the full length up front, so that no reallocation leaves a copy behind.
        let mut text = Zeroizing::new(String::with_capacity(PREFIX.len() + 2 * (8 + 16 + 32) + 2));
        text.push_str(PREFIX);
        text.push_str(&hex::encode(self.id.to_be_bytes()));
        text.push('-');
        text.push_str(&Zeroizing::new(hex::encode(&self.secret[..])));
        text.push('-');
        text.push_str(&hex::encode(self.authority.0));
        text
    }
}

/// The hash of a secret that the cluster stores.
pub fn hash(secret: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, secret).as_ref())
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({:016x})", self.id)
    }
}

/// The text is not a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid join token: pass the complete token that `weft cluster token` prints")]
pub struct NoToken;

impl FromStr for JoinToken {
    type Err = NoToken;

    fn from_str(text: &str) -> Result<JoinToken, NoToken> {
        let rest = text.trim().strip_prefix(PREFIX).ok_or(NoToken)?;
        let mut parts = rest.split('-');
        let mut part = || parts.next().ok_or(NoToken);
        let id: [u8; 8] = unhex(part()?)?;
        let secret = Zeroizing::new(unhex(part()?)?);
        let authority = Fingerprint(unhex(part()?)?);
        match parts.next() {
            None => Ok(JoinToken { id: u64::from_be_bytes(id), secret, authority }),
            Some(_) => Err(NoToken),
        }
    }
}

fn unhex<const N: usize>(text: &str) -> Result<[u8; N], NoToken> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).map_err(|_| NoToken)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::SystemRng;

    #[test]
    fn a_token_round_trips_and_a_truncated_one_is_rejected() {
        let token = JoinToken::roll(&SystemRng, Fingerprint([7; 32]));
        let text = token.encode();
        let text = text.as_str();
        assert_eq!(text.parse::<JoinToken>(), Ok(token.clone()));
        assert_eq!(format!(" {text}\n").parse::<JoinToken>(), Ok(token.clone()));
        for cut in 0..text.len() {
            assert_eq!(text[..cut].parse::<JoinToken>(), Err(NoToken), "{cut}");
        }
        assert_eq!(format!("{text}-1").parse::<JoinToken>(), Err(NoToken));
        assert_eq!(text.replace("weft-join", "other").parse::<JoinToken>(), Err(NoToken));
        let shown = format!("{token:?}");
        assert!(!shown.contains(&text[27..40]), "{shown}");
    }
}
