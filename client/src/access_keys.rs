//! Access keys, with which gateways authenticate users. They need [`crate::FeatureLevel::RELEASES`].

use std::time::Duration;

use weft_core::entry::Cred;
use weft_core::ids::PrincipalId;
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb::{self, keys_request::Ask};
use weft_proto::trust::Name;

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

/// An access key with its terms.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyDetails {
    /// The key.
    pub key: AccessKey,
    /// What its owner made it for.
    pub label: String,
    /// When it stops working, in Unix seconds.
    pub expires: Option<i64>,
    /// When a gateway last accepted it, in Unix seconds. It may be five minutes behind.
    pub last_used: Option<i64>,
    /// Whether it is a session of the console. No list shows those.
    pub is_session: bool,
    /// The default expiry of keys that are made with this one: its own or, for a session, that of the key behind it.
    pub sign_in_ends: Option<i64>,
    /// The key with which it was obtained. Revoking that one revokes this one too.
    pub parent: Option<String>,
    /// The earlier of its own expiry and its user's.
    pub(crate) valid_until: Option<i64>,
    pub(crate) is_use_due: bool,
}

/// The settings of a new key. All but `user` need [`FeatureLevel::SIGN_IN`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyOptions {
    /// Its user, if that is not the caller.
    pub user: Option<String>,
    /// What it is for.
    pub label: String,
    /// It expires after this long.
    pub lifetime: Option<Duration>,
    /// It expires no later than this, in Unix seconds.
    pub not_after: Option<i64>,
    /// For a gateway: the session or key with which the user asks. The new key ends with the key behind that.
    pub made_with: Option<String>,
}

impl Client {
    /// Why this client can check no access key at all, with the remedy. The cluster hides them from service users.
    pub fn obstacle_to_keys(&self) -> Option<&'static str> {
        let own = self.shared.parts.dial.shown();
        let is_service = matches!(own.as_deref(), Some(Name::User(user)) if user.principal.is_service());
        is_service.then_some(
            "this server runs as a service user, which cannot check access keys: start it with a credential that has \
             the role `gateway`",
        )
    }

    /// Creates a key and returns it with its secret. A key of the caller acts with the ids in `cred`, and one of
    /// another `user` with that user's first uid and gid.
    ///
    /// # Errors
    /// The user does not exist or has too many keys, or the caller is not its administrator.
    pub async fn create_access_key(&self, cred: &Cred, user: Option<&str>) -> Result<(AccessKey, String)> {
        first(self.call_keys(cred.clone(), Ask::Create(user.unwrap_or_default().into())).await?.keys)
    }

    /// As [`Client::create_access_key`], with a label or an expiry. The key of a user of an identity provider works
    /// only while that user is signed in. Without a lifetime, it expires with the latest sign-in.
    ///
    /// # Errors
    /// As [`Client::create_access_key`].
    pub async fn create_access_key_with(&self, cred: &Cred, options: KeyOptions) -> Result<(KeyDetails, String)> {
        let KeyOptions { user, label, lifetime, not_after, made_with } = options;
        let user = user.unwrap_or_default();
        if label.is_empty() && lifetime.is_none() && not_after.is_none() && made_with.is_none() {
            return first_details(self.call_keys(cred.clone(), Ask::Create(user)).await?.keys);
        }

        let lifetime_s = lifetime.map(|lifetime| i64::try_from(lifetime.as_secs()).unwrap_or(i64::MAX));
        let made_with = made_with.as_deref().map(parse_id).transpose()?;
        let issue = pb::IssueKey { user, label, lifetime_s, not_after, made_with };
        first_details(self.call_newer_keys(cred.clone(), Ask::Issue(issue)).await?.keys)
    }

    /// As [`Client::access_keys`], with their terms. Expired keys are left out of both.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn access_key_details(&self) -> Result<Vec<KeyDetails>> {
        let reply = self.call_keys(Cred::root(), Ask::List(true)).await?;
        Ok(reply.keys.into_iter().map(|key| parse_details(key).0).collect())
    }

    /// The keys of the caller and its groups' service users or, for an administrator, those of all its users.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn access_keys(&self) -> Result<Vec<AccessKey>> {
        Ok(self.call_keys(Cred::root(), Ask::List(true)).await?.keys.into_iter().map(|key| parse(key).0).collect())
    }

    /// Deletes a key, with the sessions and keys that were obtained with it.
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
        self.look_up_key(id).await.map(|(details, secret)| (details.key, secret))
    }

    pub(crate) async fn look_up_key(&self, id: &str) -> Result<(KeyDetails, String)> {
        let assume = pb::AssumeKey { id: parse_id(id)?, ..pb::AssumeKey::default() };
        first_details(self.call_keys(Cred::root(), Ask::Assume(assume)).await?.keys)
    }

    /// Fails once a request that began with the key must end.
    pub(crate) async fn confirm_key(&self, id: &str) -> Result<()> {
        let assume = pb::AssumeKey { id: parse_id(id)?, is_running: true, ..pb::AssumeKey::default() };
        self.call_keys(Cred::root(), Ask::Assume(assume)).await.map(drop)
    }

    pub(crate) async fn note_key_use(&self, id: &str) -> Result<()> {
        self.call_keys(Cred::root(), Ask::NoteUse(parse_id(id)?)).await.map(drop)
    }

    /// For a gateway that has checked a key's secret: a session, which is a key of the same user that ends with that
    /// one. Returns it with its secret.
    ///
    /// # Errors
    /// As [`Client::access_key_secret`], or the cluster is below [`FeatureLevel::SIGN_IN`] or is a standby.
    pub async fn open_key_session(&self, id: &str, lifetime: Duration) -> Result<(KeyDetails, String)> {
        let lifetime_s = u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX);
        let open = pb::KeySession { key: parse_id(id)?, lifetime_s };
        first_details(self.call_newer_keys(Cred::root(), Ask::OpenSession(open)).await?.keys)
    }

    /// For a gateway: a credential of the key's user, valid for up to two hours. `None` in a plaintext cluster.
    ///
    /// # Errors
    /// As [`Client::access_key_secret`].
    pub async fn assume_access_key(&self, id: &str) -> Result<Option<Credential>> {
        let key = KeyType::default().generate()?;
        let assume = pb::AssumeKey { id: parse_id(id)?, public_key: key.public.clone().into(), is_running: false };
        let certificate = self.call_keys(Cred::root(), Ask::Assume(assume)).await?.certificate;
        Ok(certificate.map(|pb::Certificate { own, authorities, until }| {
            Credential::of(own.to_vec(), key.private, authorities.iter().map(|der| der.to_vec()), until)
        }))
    }

    /// For the requests of [`FeatureLevel::SIGN_IN`], which an older node takes for empty ones.
    pub(crate) async fn call_newer_keys(&self, cred: Cred, ask: Ask) -> Result<pb::KeysReply> {
        self.call_keys_of(FeatureLevel::SIGN_IN, cred, ask).await
    }

    /// As [`Client::call_newer_keys`], for the requests of any level.
    pub(crate) async fn call_keys_of(&self, needed: FeatureLevel, cred: Cred, ask: Ask) -> Result<pb::KeysReply> {
        self.or_upgrade_required(needed, self.call_keys(cred, ask).await).await
    }

    async fn call_keys(&self, cred: Cred, ask: Ask) -> Result<pb::KeysReply> {
        let shared = &self.shared;
        let cred = &*shared.adopt(&cred);
        let ask = &ask;
        let call = |addr: String, call: crate::servers::Call| async move {
            let deadline_ms = u32::try_from(call.wait.as_millis()).unwrap_or(u32::MAX);
            let envelope = Some(Envelope { deadline_ms, cred: cred.clone(), ..Envelope::default() }.to_wire());
            let request = pb::KeysRequest { envelope: self.with_origin(envelope), ask: Some(ask.clone()) };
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

pub(crate) fn first_details(keys: Vec<pb::AccessKey>) -> Result<(KeyDetails, String)> {
    keys.into_iter().next().map(parse_details).ok_or_else(|| Error::unexpected("an access key request"))
}

fn parse_details(mut wire: pb::AccessKey) -> (KeyDetails, String) {
    let pb::AccessKey { expires, last_used, is_session, sign_in_ends, valid_until, is_use_due, .. } = wire;
    let label = std::mem::take(&mut wire.label);
    let parent = wire.parent.map(format_id);
    let (key, secret) = parse(wire);
    (KeyDetails { key, label, expires, last_used, is_session, sign_in_ends, parent, valid_until, is_use_due }, secret)
}

fn parse(wire: pb::AccessKey) -> (AccessKey, String) {
    let cred =
        Cred { uid: wire.uid, gid: wire.gid, gids: wire.gids, principal: PrincipalId(wire.user_id), ..Cred::default() };
    (AccessKey { id: format_id(wire.id), user: wire.user, cred, created: wire.created }, wire.secret)
}
