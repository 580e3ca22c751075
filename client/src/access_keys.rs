//! Access keys, with which gateways authenticate users. They need [`crate::FeatureLevel::RELEASES`].

use weft_core::entry::Cred;
use weft_core::ids::PrincipalId;
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb::{self, keys_request::Ask};

use crate::client::Client;
use crate::env::Credential;
use crate::error::{Error, Result};
use crate::trust::KeyType;

const PREFIX: &str = "WEFT";

/// An access key, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessKey {
    /// `WEFT` and 16 hexadecimal digits.
    pub id: String,
    /// Its user's name; empty in a plaintext cluster.
    pub user: String,
    /// The user and the ids that its requests run as.
    pub cred: Cred,
    /// When it was created, in Unix seconds.
    pub created: i64,
}

impl Client {
    /// Creates a key and returns it with its secret. A key of the caller acts with the ids in `cred`, and one of
    /// another `user` with that user's first uid and gid.
    ///
    /// # Errors
    /// The user does not exist or has too many keys, or the caller is not its administrator.
    pub async fn create_access_key(&self, cred: &Cred, user: Option<&str>) -> Result<(AccessKey, String)> {
        first(self.call_keys(cred.clone(), Ask::Create(user.unwrap_or_default().into())).await?.keys)
    }

    /// The caller's keys or, for an administrator, those of all its users.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn access_keys(&self) -> Result<Vec<AccessKey>> {
        Ok(self.call_keys(Cred::root(), Ask::List(true)).await?.keys.into_iter().map(|key| parse(key).0).collect())
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// ENOENT if there is no such key, or the caller may not revoke it.
    pub async fn revoke_access_key(&self, id: &str) -> Result<AccessKey> {
        Ok(first(self.call_keys(Cred::root(), Ask::Revoke(parse_id(id)?)).await?.keys)?.0)
    }

    /// For a gateway: a key and its secret.
    ///
    /// # Errors
    /// ENOENT if there is no such key, its user is revoked or expired, or the caller may not act as that user.
    pub async fn access_key_secret(&self, id: &str) -> Result<(AccessKey, String)> {
        let assume = pb::AssumeKey { id: parse_id(id)?, ..pb::AssumeKey::default() };
        first(self.call_keys(Cred::root(), Ask::Assume(assume)).await?.keys)
    }

    /// For a gateway: a credential of the key's user, valid for two hours. `None` in a plaintext cluster.
    ///
    /// # Errors
    /// As [`Client::access_key_secret`].
    pub async fn assume_access_key(&self, id: &str) -> Result<Option<Credential>> {
        let key = KeyType::default().generate()?;
        let assume = pb::AssumeKey { id: parse_id(id)?, public_key: key.public.clone().into() };
        let certificate = self.call_keys(Cred::root(), Ask::Assume(assume)).await?.certificate;
        Ok(certificate.map(|pb::Certificate { own, authorities, until }| {
            Credential::of(own.to_vec(), key.private, authorities.iter().map(|der| der.to_vec()), until)
        }))
    }

    async fn call_keys(&self, cred: Cred, ask: Ask) -> Result<pb::KeysReply> {
        let (shared, cred, ask) = (&self.shared, &cred, &ask);
        let call = |addr: String, call: crate::servers::Call| async move {
            let deadline_ms = u32::try_from(call.wait.as_millis()).unwrap_or(u32::MAX);
            let envelope = Some(Envelope { deadline_ms, cred: cred.clone(), ..Envelope::default() }.to_wire());
            let request = pb::KeysRequest { envelope, ask: Some(ask.clone()) };
            shared.call_site_service(&addr, &call, |mut site| async move { site.keys(request).await }).await
        };
        self.shared.at_any_node(call).await
    }
}

fn parse_id(id: &str) -> Result<u64> {
    let number = id.strip_prefix(PREFIX).and_then(|digits| u64::from_str_radix(digits, 16).ok());
    number.filter(|number| format_id(*number) == id).ok_or(Error::Refused(Refusal::NoEntry))
}

fn format_id(id: u64) -> String {
    format!("{PREFIX}{id:016X}")
}

fn first(keys: Vec<pb::AccessKey>) -> Result<(AccessKey, String)> {
    keys.into_iter().next().map(parse).ok_or_else(|| Error::unexpected("an access key request"))
}

fn parse(wire: pb::AccessKey) -> (AccessKey, String) {
    let cred =
        Cred { uid: wire.uid, gid: wire.gid, gids: wire.gids, principal: PrincipalId(wire.user_id), ..Cred::default() };
    (AccessKey { id: format_id(wire.id), user: wire.user, cred, created: wire.created }, wire.secret)
}
