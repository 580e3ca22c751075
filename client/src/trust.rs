//! The client's identity, and security administration: users, join tokens, capability keys and CAs.

use std::borrow::Cow;
use std::future::Future;

use tonic::transport::Channel;
use tonic::{Response, Status};
use weft_core::access::group_gids;
use weft_core::access::principal::{IdRanges, NOBODY, Principal};
use weft_core::entry::Cred;
use weft_core::ids::{PrincipalId, TenantId};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::link::{self, MESSAGE_LIMIT};
use weft_proto::pb;
use weft_proto::pb::site_client::SiteClient;
use weft_proto::pb::trust_request::Ask;
use weft_proto::status::from_status;
use weft_proto::trust::{Credential, Name, NewKey, new_key, new_p256_key};

use crate::client::{Client, Shared};
use crate::error::{Error, Result};
use crate::servers::Call;

/// The algorithm of a credential's key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyType {
    /// Ed25519.
    #[default]
    Ed25519,
    /// ECDSA P-256, for TLS libraries that cannot sign with Ed25519, such as the one in `grpcio`.
    P256,
}

impl KeyType {
    pub(crate) fn generate(self) -> Result<NewKey> {
        let key = match self {
            KeyType::Ed25519 => new_key(),
            KeyType::P256 => new_p256_key(),
        };
        key.map_err(|error| Error::Local { what: "cannot generate a key", why: error.to_string() })
    }
}

/// A user to create.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewUser {
    /// The user name.
    pub name: String,
    /// The names of the groups that the user belongs to.
    pub groups: Vec<String>,
    /// The user's roles. `admin` may administer the cluster.
    pub roles: Vec<String>,
    /// The tenant whose volumes the user can see; 0 for all tenants.
    pub tenant: u32,
    /// The uids that the user may act as.
    pub uids: IdRanges,
    /// The gids that the user may act as.
    pub gids: IdRanges,
    /// The QoS class of the user's requests; 0 is the default.
    pub qos: u32,
    /// Validity of the credential, in days; 0 means one year.
    pub days: u32,
}

/// A user of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The user's identity and permissions.
    pub principal: Principal,
    /// Expiry of the credential, in Unix seconds.
    pub until: i64,
    /// Whether the user has been revoked.
    pub revoked: bool,
}

/// The identity of a client, as the cluster sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Whoami {
    /// The cluster uses plaintext connections and does not authenticate clients.
    Plain,
    /// The authenticated user.
    User(Principal),
}

impl Client {
    /// The ids under which the cluster runs requests that are made with `cred`. A credential may map them to others.
    ///
    /// # Errors
    /// The credential does not allow these ids.
    pub fn effective_cred(&self, cred: &Cred) -> Result<Cred> {
        Ok(self.shared.speak(cred)?.into_owned())
    }

    /// This client's identity, as the cluster sees it.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn whoami(&self) -> Result<Whoami> {
        let reply = self.shared.at_any_node(|addr, call| async move {
            let request = pb::WhoamiRequest { envelope: envelope(&call) };
            self.shared.call_site_service(&addr, &call, |mut site| async move { site.whoami(request).await }).await
        });
        Ok(match reply.await?.principal {
            Some(principal) => Whoami::User(parse(principal)?),
            None => Whoami::Plain,
        })
    }

    /// Creates a user. The private key is generated locally and exists only in the returned credential.
    ///
    /// # Errors
    /// The name is in use, the caller is not an administrator, or the cluster uses plaintext.
    pub async fn add_user(&self, new: NewUser) -> Result<(User, Credential)> {
        self.add_user_with_key(new, KeyType::default()).await
    }

    /// As [`Client::add_user`], with a choice of key.
    pub async fn add_user_with_key(&self, new: NewUser, key: KeyType) -> Result<(User, Credential)> {
        let key = key.generate()?;
        let principal = pb::Principal {
            id: 0,
            name: new.name,
            tenant: new.tenant,
            groups: new.groups,
            roles: new.roles,
            uids: new.uids.to_string(),
            gids: new.gids.to_string(),
            qos: new.qos,
        };
        let add = pb::AddUser { principal: Some(principal), public_key: key.public.clone().into(), days: new.days };
        credential(self.call_trust(Ask::AddUser(add)).await?, key)
    }

    /// Issues a new credential for a user, signed by the newest CA. Existing credentials stay valid until they expire.
    ///
    /// # Errors
    /// The user does not exist, or the caller is not an administrator.
    pub async fn renew_user(&self, name: &str, days: u32) -> Result<(User, Credential)> {
        self.renew_user_with_key(name, days, KeyType::default()).await
    }

    /// As [`Client::renew_user`], with a choice of key.
    pub async fn renew_user_with_key(&self, name: &str, days: u32, key: KeyType) -> Result<(User, Credential)> {
        let key = key.generate()?;
        let principal = pb::Principal { name: name.to_string(), ..pb::Principal::default() };
        let add = pb::AddUser { principal: Some(principal), public_key: key.public.clone().into(), days };
        credential(self.call_trust(Ask::RenewUser(add)).await?, key)
    }

    /// Revokes a user and all of the user's credentials.
    ///
    /// # Errors
    /// The user does not exist, or the caller is not an administrator.
    pub async fn revoke_user(&self, name: &str) -> Result<User> {
        let reply = self.call_trust(Ask::RevokeUser(name.to_string())).await?;
        let user = reply.users.into_iter().next().ok_or_else(|| Error::unexpected("a user revocation"))?;
        parse_user(user)
    }

    /// Lists all users, including revoked ones.
    ///
    /// # Errors
    /// The caller is not an administrator.
    pub async fn users(&self) -> Result<Vec<User>> {
        self.call_trust(Ask::ListUsers(true)).await?.users.into_iter().map(parse_user).collect()
    }

    /// Creates a single-use join token for a node, valid for `seconds`.
    ///
    /// # Errors
    /// The caller is not an administrator, or the cluster uses plaintext.
    pub async fn join_token(&self, seconds: u32) -> Result<String> {
        Ok(self.call_trust(Ask::AddTokenS(seconds)).await?.token)
    }

    /// Rotates the key that signs capabilities. Capabilities signed with the previous key stay valid until they expire.
    ///
    /// # Errors
    /// The last rotation was only minutes ago, the caller is not an administrator, or the cluster uses plaintext.
    pub async fn rotate_keys(&self) -> Result<()> {
        self.call_trust(Ask::RotateKeys(true)).await.map(drop)
    }

    /// Replaces the capability key immediately and revokes all capabilities signed with older keys. Use it after a key
    /// is compromised. Clients pause briefly and renew their capabilities automatically.
    ///
    /// # Errors
    /// The caller is not an administrator, or the cluster uses plaintext.
    pub async fn replace_keys(&self) -> Result<()> {
        self.call_trust(Ask::ReplaceKeys(true)).await.map(drop)
    }

    /// Creates a new CA, which signs all certificates from now on. Nodes renew their certificates automatically.
    /// Certificates from the previous CA stay valid until [`Client::drop_old_cas`].
    ///
    /// # Errors
    /// As [`Client::rotate_keys`]; also if too many rotations are in progress.
    pub async fn rotate_ca(&self) -> Result<()> {
        self.call_trust(Ask::RotateAuthority(true)).await.map(drop)
    }

    /// Stops trusting all CAs but the newest. Credentials signed by an older CA are rejected.
    ///
    /// # Errors
    /// As [`Client::rotate_keys`].
    pub async fn drop_old_cas(&self) -> Result<()> {
        self.call_trust(Ask::DropAuthorities(true)).await.map(drop)
    }

    /// For the requests of a feature level, which an older node takes for empty ones.
    pub(crate) async fn call_trust_of(&self, needed: FeatureLevel, ask: Ask) -> Result<pb::TrustReply> {
        self.or_upgrade_required(needed, self.call_trust(ask).await).await
    }

    pub(crate) async fn or_upgrade_required<T>(&self, needed: FeatureLevel, reply: Result<T>) -> Result<T> {
        if matches!(&reply, Err(Error::Refused(Refusal::Invalid { .. }))) {
            let reports = self.node_reports(&self.cluster_map()).await;
            crate::cluster_level(&reports).map_or(Ok(()), |level| level.require(needed))?;
        }
        reply
    }

    pub(crate) async fn call_trust(&self, ask: Ask) -> Result<pb::TrustReply> {
        let ask = &ask;
        self.shared
            .at_any_node(|addr, call| async move {
                let request = pb::TrustRequest { envelope: self.with_origin(envelope(&call)), ask: Some(ask.clone()) };
                self.shared.call_site_service(&addr, &call, |mut site| async move { site.trust(request).await }).await
            })
            .await
    }
}

impl Shared {
    /// The ids that stand for this process's, if the cluster chose the user's uid. No machine has that one.
    pub(crate) fn adopted_ids(&self) -> Option<(u32, u32)> {
        let process_uid = *self.process_uid.get()?;
        let name = self.parts.dial.shown()?;
        let Name::User(user) = &*name else { return None };

        // The cluster maps root itself.
        let uid = user.principal.own_uid().filter(|uid| ![0, *uid].contains(&process_uid))?;
        Some((uid, if user.principal.gids.contains(uid) { uid } else { NOBODY }))
    }

    /// `cred` with the [adopted ids](Shared::adopted_ids), if it is that of this process.
    pub(crate) fn adopt<'a>(&self, cred: &'a Cred) -> Cow<'a, Cred> {
        let is_own = self.process_uid.get() == Some(&cred.uid) && !cred.is_guest();
        match is_own.then(|| self.adopted_ids()).flatten() {
            Some((uid, gid)) => Cow::Owned(Cred { uid, gid, gids: Vec::new(), ..cred.clone() }),
            None => Cow::Borrowed(cred),
        }
    }

    /// The effective credentials of a request: `cred` as mapped by this client's certificate, exactly as a node would
    /// map it. Call this before serving or buffering anything locally.
    ///
    /// # Errors
    /// The certificate does not allow acting as that uid (EACCES).
    pub(crate) fn speak<'a>(&self, cred: &'a Cred) -> Result<Cow<'a, Cred>> {
        match self.parts.dial.shown().as_deref() {
            Some(Name::User(user)) => {
                Ok(Cow::Owned(group_gids::assign(user.principal.speak(&self.adopt(cred))?, &self.servers.group_gids())))
            }
            Some(Name::Node(_)) | None => Ok(Cow::Borrowed(cred)),
        }
    }

    /// Makes one call to the `Site` service of the node at `addr`.
    pub(crate) async fn call_site_service<T, F>(
        &self,
        addr: &str,
        call: &Call,
        ask: impl FnOnce(SiteClient<Channel>) -> F,
    ) -> Result<T, Refusal>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let channel = self
            .servers
            .channel(addr)
            .map_or_else(|| link::channel(self.parts.dial.clone(), addr), Ok)
            .map_err(|error| Refusal::Invalid { why: format!("invalid address {addr}: {error}") })?;
        let site = SiteClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
        match tokio::time::timeout(call.wait, ask(site)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(from_status(&status)),
            Err(_) => Err(Refusal::Unknown { why: format!("{addr} did not answer in time") }),
        }
    }
}

fn credential(reply: pb::TrustReply, key: NewKey) -> Result<(User, Credential)> {
    let unexpected = || Error::unexpected("a credential request");
    let certificate = reply.certificate.ok_or_else(unexpected)?;
    let user = reply.users.into_iter().next().ok_or_else(unexpected)?;

    let others = certificate.authorities.iter().map(|der| der.to_vec());
    let credential = Credential::of(certificate.own.to_vec(), key.private, others, certificate.until);
    Ok((parse_user(user)?, credential))
}

pub(crate) fn envelope(call: &Call) -> Option<pb::Envelope> {
    let deadline_ms = u32::try_from(call.wait.as_millis()).unwrap_or(u32::MAX);
    Some(Envelope { deadline_ms, cred: Cred::root(), ..Envelope::default() }.to_wire())
}

fn parse(wire: pb::Principal) -> Result<Principal> {
    let ids = |text: String| text.parse::<IdRanges>().map_err(|_| Error::unexpected("a user query"));
    Ok(Principal {
        id: PrincipalId(wire.id),
        name: wire.name,
        tenant: TenantId(wire.tenant),
        groups: wire.groups,
        roles: wire.roles,
        uids: ids(wire.uids)?,
        gids: ids(wire.gids)?,
        qos: wire.qos,
    })
}

pub(crate) fn parse_user(wire: pb::User) -> Result<User> {
    let principal = wire.principal.ok_or_else(|| Error::unexpected("a user query"))?;
    Ok(User { principal: parse(principal)?, until: wire.until, revoked: wire.revoked })
}
