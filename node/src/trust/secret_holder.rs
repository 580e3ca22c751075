//! The side of a process that has a cluster secret. The secret authenticates the cluster too, so it needs no CA beforehand.
//!
//! Invariant: the proof is sent only to a peer whose CA the cluster has vouched for, with a MAC that needs the proof's hash.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::{SystemRandom, generate};
use tonic::transport::Channel;
use weft_core::refusal::Refusal;
use weft_core::site::secrets::{ClusterSecret, Purpose};
use weft_proto::convert::Envelope;
use weft_proto::link::{self, Dial};
use weft_proto::pb::upkeep_client::UpkeepClient;
use weft_proto::trust::{Credential, Fingerprint, SecureDial, Trust, new_key};
use weft_proto::{pb, status};
use zeroize::Zeroizing;

use super::admin::invalid;
use super::token::{self, JoinToken};
use super::{KeyStore, recover_admin, secrets};
use crate::env::{Clock, Disk};
use crate::peers::client;

/// Its id is public, so a shorter secret could be guessed.
const MIN_SECRET_BYTES: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster secret, as its holder has it.
#[derive(Clone)]
pub struct HeldSecret {
    id: u64,
    proof: Zeroizing<[u8; 16]>,
}

/// How a process reaches a cluster.
#[derive(Clone)]
#[non_exhaustive]
pub struct Caller {
    dial: Arc<dyn Dial>,
    clock: Arc<dyn Clock>,
}

impl HeldSecret {
    /// Derives it from any text. A byte order mark and surrounding white space do not count.
    ///
    /// # Errors
    /// The text is too short.
    pub fn parse(text: &str) -> Result<HeldSecret, Refusal> {
        let text = text.trim_start_matches('\u{feff}').trim();
        if text.len() < MIN_SECRET_BYTES {
            let why = format!("a secret needs {MIN_SECRET_BYTES} random characters: `openssl rand -hex 32` makes one");
            return Err(invalid(&why));
        }

        let derived = digest(&SHA256, Zeroizing::new(format!("weft cluster secret {text}")).as_bytes());
        let (id, rest) = derived.as_ref().split_first_chunk().expect("a digest has 32 bytes");
        let proof = rest.first_chunk().expect("a digest has 32 bytes");
        Ok(HeldSecret { id: u64::from_be_bytes(*id), proof: Zeroizing::new(*proof) })
    }

    /// What the cluster stores of it.
    pub fn record(&self, purpose: Purpose) -> ClusterSecret {
        ClusterSecret::new(self.id, self.hash(), purpose)
    }

    pub(crate) fn mac_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.hash())
    }

    fn hash(&self) -> Bytes {
        token::hash(&self.proof[..])
    }
}

impl Caller {
    /// With a dialler that has no TLS of its own.
    pub fn new(dial: Arc<dyn Dial>, clock: Arc<dyn Clock>) -> Caller {
        Caller { dial, clock }
    }

    /// Has the cluster at `peer` prove that it knows the secret, and returns a token for that cluster.
    ///
    /// # Errors
    /// The peer is unreachable, or its cluster does not know the secret.
    pub async fn authenticate(&self, secret: &HeldSecret, peer: &str) -> Result<JoinToken, Refusal> {
        let nonce = nonce()?;
        let ask = pb::RedeemSecretRequest { id: secret.id, nonce: nonce.to_vec().into(), ..Default::default() };
        let reply = self.call(None, peer, ask).await?;

        let is_authentic =
            hmac::verify(&secret.mac_key(), &[&nonce, &reply.authority[..]].concat(), &reply.mac).is_ok();
        match reply.authority[..].try_into() {
            Ok(authority) if is_authentic => {
                Ok(JoinToken { id: secret.id, secret: secret.proof.clone(), authority: Fingerprint(authority) })
            }
            _ => Err(Refusal::NotTrusted { why: "the peer has not proved that its cluster knows the secret".into() }),
        }
    }

    /// Gets the credential that a secret gives.
    ///
    /// # Errors
    /// As [`Caller::authenticate`], or the secret is revoked or for nodes.
    pub async fn redeem(&self, secret: &HeldSecret, peer: &str) -> Result<Credential, Refusal> {
        let token = self.authenticate(secret, peer).await?;
        let key = new_key().map_err(|why| Refusal::from(&why))?;

        let ask = pb::RedeemSecretRequest {
            id: secret.id,
            proof: secret.proof.to_vec().into(),
            public_key: key.public.clone().into(),
            ..Default::default()
        };
        let certificate = self.call(Some(token.authority), peer, ask).await?.certificate;
        Ok(recover_admin::credential(certificate.ok_or_else(|| unknown("the reply has no certificate"))?, key))
    }

    /// Adds a secret to the cluster, as the running node at `addr` whose data directory is `disk`.
    ///
    /// # Errors
    /// The cluster has no leader, or refuses the secret.
    pub async fn add_as_node(&self, disk: Arc<dyn Disk>, addr: &str, secret: &ClusterSecret) -> Result<(), Refusal> {
        let key_store = KeyStore::open(disk, self.clock.clone()).await.map_err(unknown)?;
        let key_store = key_store.ok_or_else(|| invalid("a cluster without TLS has no secrets"))?;
        let channel = self.channel(key_store.trust.clone(), addr)?;

        let ask = pb::trust_request::Ask::AddSecret(pb::ClusterSecret {
            hash: secret.hash.clone(),
            ..secrets::to_wire(secret)
        });
        in_time(client(channel).trust(pb::TrustRequest { envelope: envelope(), ask: Some(ask) })).await.map(drop)
    }

    async fn call(
        &self,
        authority: Option<Fingerprint>,
        peer: &str,
        ask: pb::RedeemSecretRequest,
    ) -> Result<pb::RedeemSecretReply, Refusal> {
        let clock = self.clock.clone();
        let now = Arc::new(move || clock.now().secs.max(0).unsigned_abs());
        let trust = match authority {
            Some(authority) => Trust::joining(authority, now),
            None => Trust::unverified(now),
        };

        let mut upkeep = UpkeepClient::new(self.channel(trust.map_err(unknown)?, peer)?);
        in_time(upkeep.redeem_secret(pb::RedeemSecretRequest { envelope: envelope(), ..ask })).await
    }

    fn channel(&self, trust: Trust, addr: &str) -> Result<Channel, Refusal> {
        let dial = Arc::new(SecureDial::new(self.dial.clone(), trust));
        link::channel(dial, addr).map_err(|error| invalid(&format!("address {addr}: {error}")))
    }
}

/// An unpredictable challenge.
pub(crate) fn nonce() -> Result<[u8; 16], Refusal> {
    Ok(generate(&SystemRandom::new()).map_err(|_| unknown("the system has no source of randomness"))?.expose())
}

fn envelope() -> Option<pb::Envelope> {
    Some(Envelope { deadline_ms: TIMEOUT.as_millis() as u32 / 2, ..Envelope::default() }.to_wire())
}

async fn in_time<T>(call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>) -> Result<T, Refusal> {
    let reply = tokio::time::timeout(TIMEOUT, call).await.map_err(|_| unknown("the request timed out"))?;
    reply.map(tonic::Response::into_inner).map_err(|status| status::from_status(&status))
}

fn unknown(why: impl ToString) -> Refusal {
    Refusal::Unknown { why: why.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_the_same_however_an_editor_saves_it() {
        let text = "0123456789abcdef0123456789abcdef";
        let record = |text: &str| HeldSecret::parse(text).map(|secret| secret.record(Purpose::Join));

        assert_eq!(record(&format!("\u{feff}{text}\r\n")), record(text));
        assert_ne!(record(&format!("{text}0")), record(text));
        assert!(record(text).is_ok() && record(&text[1..]).is_err());
    }
}
