//! Security administration on the leader of the system group: users, join tokens, keys and certificates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use weft_core::access::held_secrets;
use weft_core::access::principal::{FEDERATED, IdRanges, OWN_UIDS, Principal};
use weft_core::codec;
use weft_core::ids::{Incarnation, NodeId, PrincipalId, ReplicaId, SiteId, TenantId};
use weft_core::refusal::Refusal;
use weft_core::site::SiteCommand;
use weft_core::site::SiteOutcome;
use weft_core::site::accounts::{self, Account};
use weft_core::site::peers::{self, PeerCommand, PeerSite};
use weft_core::site::trust::{self, Authority, Secret, Token, TrustCommand, TrustOutcome, TrustRecord, User};
use weft_core::time::Timestamp;
use weft_core::view::{View, ViewError};
use weft_proto::convert::Envelope;
use weft_proto::pb;
use weft_proto::trust::{Fingerprint, Name, NodeName, UserName};
use zeroize::Zeroizing;

use super::authority::{self, USER_S};
use super::token::{self, JoinToken};
use super::{Audit, KeyStore, jobs, secrets};
pub use crate::deprecated::trust_admin::*;
use crate::env::{Clock, Rng};
use crate::meta::Group;
use crate::site::lead::{Act, ClusterLeader};

/// Maximum lifetime of a user credential, in days.
const MAX_CREDENTIAL_DAYS: u32 = 3650;
/// Timeout of a linearizable read.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const DAY_S: i64 = 86_400;

/// The context for security administration requests.
#[derive(Clone)]
pub struct TrustAdmin {
    /// The clock for validity periods.
    pub clock: Arc<dyn Clock>,
    /// The source of secrets.
    pub dice: Arc<dyn Rng>,
    /// The audit log.
    pub audit: Audit,
    /// This node's key store; `None` in a plaintext cluster.
    pub keeper: Option<Arc<KeyStore>>,
}

impl TrustAdmin {
    fn now(&self) -> i64 {
        self.clock.now().secs
    }
}

/// The time from which a new credential, token or CA lasts, in Unix seconds. Fails if the clock has not been set.
pub(super) fn issue_time(clock: &dyn Clock) -> Result<i64, Refusal> {
    let now = clock.now().secs;
    // A node that knows no time counts on from the earliest.
    if now < Timestamp::EARLIEST.secs + 180 * 86_400 {
        return Err(invalid("the clock of the cluster's leader has not been set: set it, and try again"));
    }
    Ok(now)
}

/// 32 random bytes.
pub(super) fn random_secret(rng: &dyn Rng) -> Secret {
    let mut key = Zeroizing::new([0; 32]);
    for part in key.as_chunks_mut().0 {
        *part = rng.roll().to_be_bytes();
    }
    Secret::new(&key[..])
}

/// Handles a request about users, join tokens, keys, CAs or trusted sites.
pub(crate) fn trust<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::TrustRequest,
) -> BoxFuture<'a, Result<pb::TrustReply, Refusal>> {
    Box::pin(async move {
        use pb::trust_request::Ask;
        let by = envelope.cred.principal;
        let mut ask = request.ask.ok_or_else(|| invalid("the request is empty"))?;
        super::tenant_admin::confine(group, &envelope.cred, &mut ask).await?;

        let trust_admin = &leader.trust_admin;
        let note = |event, what: String| leader.note(group, by, Act::new(event, what));
        let note_user = |event, user: &Principal| leader.note(group, by, user_act(event, user));
        let done = |()| pb::TrustReply::default();
        match ask {
            Ask::AddUser(add) => {
                let reply = add_user(leader, group, add).await?;
                note_user("user added", &first_user(&reply)?).await?;
                Ok(reply)
            }
            Ask::RenewUser(add) => {
                let name = add.principal.unwrap_or_default().name;
                let until = until(issue_time(&*trust_admin.clock)?, add.days);
                check_key(&add.public_key)?;
                check_is_local(group, &name).await?;
                let command = TrustCommand::RenewUser { name, until };
                let reply = certify_user(leader, group, command, &add.public_key, until).await?;
                let renewed = first_user(&reply)?;
                super::service_users::note_holder(leader, group, by, &renewed).await?;
                note_user("user renewed", &renewed).await?;
                Ok(reply)
            }
            Ask::RecoverAdmin(ask) => super::recover_admin::handle(leader, group, by, ask).await,
            Ask::RevokeUser(name) => {
                // The state machine checks this too, but only from feature level 6 on.
                let users = trust::users(&*linear(group).await?).map_err(failed)?;
                trust::check_admin_remains(&users, &name, trust_admin.now())?;

                let TrustOutcome::User(user) = change(leader, group, TrustCommand::RevokeUser { name }).await? else {
                    return Err(unexpected());
                };
                note_user("user revoked", &user.principal).await?;
                Ok(pb::TrustReply { users: vec![user_to_wire(&user)], ..pb::TrustReply::default() })
            }
            Ask::ListUsers(_) => {
                let users = list_users(&*linear(group).await?, envelope.cred.tenant).map_err(failed)?;
                Ok(pb::TrustReply { users, ..pb::TrustReply::default() })
            }
            Ask::AddTokenS(seconds) => {
                let token = add_token(leader, group, seconds).await?;
                note("join token made", format!("{token:?}")).await?;
                Ok(pb::TrustReply { token: token.encode().to_string(), ..pb::TrustReply::default() })
            }
            Ask::AddSecret(secret) => secrets::add(leader, group, by, secret).await.map(done),
            Ask::RevokeSecret(id) => secrets::revoke(leader, group, by, id).await.map(done),
            Ask::ListSecrets(_) => Ok(pb::TrustReply { secrets: secrets::list(group).await?, ..done(()) }),
            Ask::BindJob(binding) => jobs::bind(leader, group, by, binding).await.map(done),
            Ask::UnbindJob(binding) => jobs::unbind(leader, group, by, binding).await.map(done),
            Ask::ListJobs(_) => Ok(pb::TrustReply { bindings: jobs::list(group).await?, ..done(()) }),
            Ask::RotateKeys(_) => {
                record(group).await?.may_add_key(trust_admin.now())?;
                change(leader, group, TrustCommand::AddKey { secret: random_secret(&*trust_admin.dice) }).await?;
                note("key of capabilities made", String::new()).await?;
                Ok(pb::TrustReply::default())
            }
            Ask::ReplaceKeys(_) => {
                for _ in 0..trust::LIVE_KEYS {
                    change(leader, group, TrustCommand::AddKey { secret: random_secret(&*trust_admin.dice) }).await?;
                }
                note("keys of capabilities replaced", String::new()).await?;
                Ok(pb::TrustReply::default())
            }
            Ask::RotateAuthority(_) => {
                let record = record(group).await?;
                let site = leader.site();
                let now = issue_time(&*trust_admin.clock)?;
                let created = authority::make(site, now, record.authorities.last()).map_err(unsigned)?;
                let what = format!("authority {}", created.number);
                change(leader, group, TrustCommand::AddAuthority(created)).await?;
                note("authority made", what).await?;
                Ok(pb::TrustReply::default())
            }
            Ask::ShowSite(_) => {
                let site = codec::encode_peer(&trust_bundle(leader, group).await?);
                Ok(pb::TrustReply { site, ..pb::TrustReply::default() })
            }
            Ask::TrustSite(peer) => {
                let peer = codec::decode_peer(&peer)
                    .map_err(|error| invalid(&format!("malformed trust bundle of the other site: {error}")))?;
                peer.check_distinct(
                    &linear(group).await.and_then(|view| weft_core::site::map(&*view).map_err(failed))?.peers,
                )?;
                // Make sure that this site has a CA with which to authenticate itself to the other.
                peer_ca(leader, group).await?;
                let what = format!("site {} ({}) at {}", peer.name, peer.site, peer.addrs.join(", "));
                leader.propose(group, SiteCommand::Peer(PeerCommand::Trust(peer))).await?;
                note("site trusted", what).await?;
                Ok(pb::TrustReply::default())
            }
            Ask::ForgetSite(site) => {
                leader.propose(group, SiteCommand::Peer(PeerCommand::Forget(SiteId(site)))).await?;
                note("site trusted no more", format!("site {site}")).await?;
                Ok(pb::TrustReply::default())
            }
            Ask::DropAuthorities(_) => {
                let record = record(group).await?;
                let newest = record.authorities.last().ok_or_else(unexpected)?;
                if let Some(node) = leader.not_signed_by(Fingerprint::of(&newest.certificate)) {
                    return Err(invalid(&format!(
                        "node {node} has no certificate from the newest CA yet, and would no longer be trusted: \
                         it renews within seconds, or its log says why it cannot"
                    )));
                }
                change(leader, group, TrustCommand::DropAuthorities).await?;
                note("former authorities dropped", String::new()).await?;
                Ok(pb::TrustReply::default())
            }
        }
    })
}

fn first_user(reply: &pb::TrustReply) -> Result<Principal, Refusal> {
    parse_principal(reply.users.first().and_then(|user| user.principal.clone()).ok_or_else(unexpected)?)
}

fn user_act(event: &'static str, user: &Principal) -> Act {
    Act::new(event, user.summary()).in_tenant(user.tenant)
}

/// Issues a renewed node certificate.
pub(crate) fn renew<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    _: Envelope,
    request: pb::RenewRequest,
) -> BoxFuture<'a, Result<pb::RenewReply, Refusal>> {
    Box::pin(async move {
        let replica = ReplicaId { node: NodeId(request.node), incarnation: Incarnation(request.incarnation) };
        leader.known(replica)?;
        let record = match peer_ca(leader, group).await? {
            Some(ca) => TrustRecord { authorities: vec![ca], ..TrustRecord::default() },
            None => record(group).await?,
        };
        let certificate = certify(leader, &record, replica, leader.site(), &request.public_key)?;
        Ok(pb::RenewReply { certificate: Some(certificate) })
    })
}

/// The CA with which a plaintext cluster authenticates itself to other sites, created on first use. `None` for a TLS
/// cluster, which uses its own CA.
async fn peer_ca(leader: &ClusterLeader, group: &Group) -> Result<Option<Authority>, Refusal> {
    let view = linear(group).await?;
    if trust::record(&*view).map_err(failed)?.is_some() {
        return Ok(None);
    }
    if let Some(ca) = peers::plaintext_ca(&*view).map_err(failed)? {
        return Ok(Some(ca));
    }
    let created = authority::make(leader.site(), issue_time(&*leader.trust_admin.clock)?, None).map_err(unsigned)?;
    leader.propose(group, SiteCommand::Peer(PeerCommand::Face(created))).await?;
    // Read it back, because a concurrent request may have created one first.
    peers::plaintext_ca(&*linear(group).await?).map_err(failed)
}

/// This site's trust bundle, which other sites import to trust it.
pub(crate) async fn trust_bundle(leader: &ClusterLeader, group: &Group) -> Result<PeerSite, Refusal> {
    let authorities = match peer_ca(leader, group).await? {
        Some(ca) => vec![ca.certificate],
        None => record(group).await?.news().authorities,
    };
    let map = leader.map();
    let addrs = map.nodes.iter().filter(|node| node.meta).map(|node| node.addr.clone()).collect();
    Ok(PeerSite { site: map.site, name: map.name.clone(), authorities, addrs, ..PeerSite::default() })
}

/// Verifies and consumes a joining node's token, if the cluster has a CA. Returns whether it has one.
pub(crate) async fn check_token(
    leader: &ClusterLeader,
    group: &Group,
    request: &pb::JoinRequest,
) -> Result<bool, Refusal> {
    let view = linear(group).await?;
    if trust::record(&*view).map_err(failed)?.is_none() {
        return Ok(false);
    }
    let incarnation = Incarnation(request.incarnation);
    if request.token_secret.is_empty() {
        let why = "this cluster requires a join token: `weft cluster token` prints one for `weft cluster join --token`";
        return Err(Refusal::NotTrusted { why: why.into() });
    }
    if secrets::admits_node(&*view, request)? {
        return Ok(true);
    }

    let id = request.token;
    let hash = token::hash(&request.token_secret);
    trust::check_token(&*view, leader.trust_admin.now(), id, &hash, incarnation).map_err(failed)??;
    change(leader, group, TrustCommand::UseToken { id, hash, incarnation }).await?;
    Ok(true)
}

/// Issues the certificate of a node that has joined.
pub(crate) async fn certify_joined(
    leader: &ClusterLeader,
    group: &Group,
    node: NodeId,
    site: SiteId,
    request: &pb::JoinRequest,
) -> Result<pb::Certificate, Refusal> {
    let replica = ReplicaId { node, incarnation: Incarnation(request.incarnation) };
    let certificate = certify(leader, &record(group).await?, replica, site, &request.public_key)?;
    leader.trust_admin.audit.changed("node joined", PrincipalId(0), format!("node {node} at {}", request.addr));
    Ok(certificate)
}

fn certify(
    leader: &ClusterLeader,
    record: &TrustRecord,
    replica: ReplicaId,
    site: SiteId,
    public_key: &[u8],
) -> Result<pb::Certificate, Refusal> {
    let until = authority::node_until(leader.trust_admin.now());
    sign(leader, record, &Name::Node(NodeName { site, replica }), public_key, until)
}

async fn add_user(leader: &ClusterLeader, group: &Group, add: pb::AddUser) -> Result<pb::TrustReply, Refusal> {
    let mut principal = parse_principal(add.principal.unwrap_or_default())?;
    if principal.is_service() {
        return Err(invalid("add a service user with `weft user add NAME --service-of GROUP`"));
    }
    if principal.is_federated() {
        return Err(invalid(&format!("only a sign-in with an identity provider gives the role {FEDERATED}")));
    }

    let users = trust::users(&*linear(group).await?).map_err(failed)?;
    if users.iter().any(|user| user.principal.name == principal.name && user.principal.is_federated()) {
        let name = &principal.name;
        return Err(invalid(&format!("the name {name} belongs to a user of an identity provider: choose another")));
    }

    let now = leader.trust_admin.clock.now();
    held_secrets::check_new_user(&*linear(group).await?, now, &principal).map_err(failed)??;

    if principal.uids.0.is_empty() {
        principal.uids = unused_uid(&users, &*leader.trust_admin.dice);
        if principal.gids.0.is_empty() {
            principal.gids = principal.uids.clone();
        }
    }

    let until = until(issue_time(&*leader.trust_admin.clock)?, add.days);
    check_key(&add.public_key)?;
    certify_user(leader, group, TrustCommand::AddUser { principal, until }, &add.public_key, until).await
}

/// It is random, because files keep their owners in mirrors at other sites, and in restores.
fn unused_uid(users: &[User], rng: &dyn Rng) -> IdRanges {
    loop {
        let uid = OWN_UIDS.start + (rng.roll() % OWN_UIDS.len() as u64) as u32;
        if users.iter().all(|user| user.principal.own_uid() != Some(uid)) {
            return IdRanges(vec![(uid, uid)]);
        }
    }
}

pub(super) fn until(now: i64, days: u32) -> i64 {
    match days {
        0 => now + USER_S,
        days => now + i64::from(days.min(MAX_CREDENTIAL_DAYS)) * DAY_S,
    }
}

/// Checked before anything is stored, so that an invalid key does not leave a user behind.
pub(super) fn check_key(public_key: &[u8]) -> Result<(), Refusal> {
    authority::key_algorithm(public_key).map(drop).map_err(|error| Refusal::Invalid { why: error.to_string() })
}

pub(super) async fn certify_user(
    leader: &ClusterLeader,
    group: &Group,
    command: TrustCommand,
    public_key: &[u8],
    until: i64,
) -> Result<pb::TrustReply, Refusal> {
    let TrustOutcome::User(user) = change(leader, group, command).await? else { return Err(unexpected()) };
    let name = Name::User(UserName { site: leader.site(), principal: user.principal.clone() });
    let certificate = sign(leader, &record(group).await?, &name, public_key, until)?;
    Ok(pb::TrustReply { certificate: Some(certificate), users: vec![user_to_wire(&user)], ..pb::TrustReply::default() })
}

async fn add_token(leader: &ClusterLeader, group: &Group, seconds: u32) -> Result<JoinToken, Refusal> {
    if !(1..=trust::MAX_TOKEN_LIFETIME_S).contains(&seconds) {
        return Err(invalid("the lifetime of a join token must be between 1 second and 30 days"));
    }
    let record = record(group).await?;
    let authority = record.authorities.last().ok_or_else(unexpected)?;
    let token = JoinToken::roll(&*leader.trust_admin.dice, Fingerprint::of(&authority.certificate));
    let until = issue_time(&*leader.trust_admin.clock)? + i64::from(seconds);
    let hash = token::hash(&token.secret[..]);
    change(leader, group, TrustCommand::AddToken(Token { id: token.id, hash, until, used: None })).await?;
    Ok(token)
}

pub(super) fn sign(
    leader: &ClusterLeader,
    record: &TrustRecord,
    name: &Name,
    public_key: &[u8],
    until: i64,
) -> Result<pb::Certificate, Refusal> {
    let map = leader.map();
    let node = map.nodes.iter().find(|node| matches!(name, Name::Node(named) if named.replica == node.replica()));
    let addr = node.map(|node| node.addr.as_str());
    authority::certify(record, name, public_key, leader.trust_admin.now(), until, addr)
}

/// A linearizable view of the records, with a timeout.
pub(crate) async fn linear(group: &Group) -> Result<Arc<dyn View + Send + Sync>, Refusal> {
    let late = || Err(Refusal::Unknown { why: "no quorum answered in time".into() });
    tokio::time::timeout(READ_TIMEOUT, group.linear_view()).await.unwrap_or_else(|_| late())
}

pub(super) async fn record(group: &Group) -> Result<TrustRecord, Refusal> {
    let view = linear(group).await?;
    let none = || Refusal::NotServed { what: "credentials: this is a plaintext cluster".into() };
    trust::record(&*view).map_err(failed)?.ok_or_else(none)
}

pub(super) async fn change(
    leader: &ClusterLeader,
    group: &Group,
    command: TrustCommand,
) -> Result<TrustOutcome, Refusal> {
    match leader.propose(group, SiteCommand::Trust(command)).await? {
        SiteOutcome::Trust(outcome) => Ok(outcome),
        _ => Err(unexpected()),
    }
}

pub(super) fn parse_principal(wire: pb::Principal) -> Result<Principal, Refusal> {
    let principal = Principal {
        id: PrincipalId(wire.id),
        name: wire.name,
        tenant: TenantId(wire.tenant),
        groups: wire.groups,
        roles: wire.roles,
        uids: wire.uids.parse().map_err(|why: String| invalid(&why))?,
        gids: wire.gids.parse().map_err(|why: String| invalid(&why))?,
        qos: wire.qos,
    };
    principal.check()?;
    Ok(principal)
}

/// Converts a principal to its protobuf form.
pub(crate) fn principal_to_wire(principal: &Principal) -> pb::Principal {
    pb::Principal {
        id: principal.id.0,
        name: principal.name.clone(),
        tenant: principal.tenant.0,
        groups: principal.groups.clone(),
        roles: principal.roles.clone(),
        uids: principal.uids.to_string(),
        gids: principal.gids.to_string(),
        qos: principal.qos,
    }
}

pub(super) fn user_to_wire(user: &User) -> pb::User {
    let principal = Some(principal_to_wire(&user.principal));
    pb::User { principal, until: user.until, revoked: user.revoked, account: None }
}

/// The users that the caller's tenant sees, with their accounts.
fn list_users(view: &dyn View, tenant: TenantId) -> Result<Vec<pb::User>, ViewError> {
    let mut accounts: BTreeMap<PrincipalId, pb::Account> = BTreeMap::new();
    for Account { user, issuer, subject, label, signed_in, is_readmitted, .. } in accounts::all(view)? {
        accounts.insert(user, pb::Account { issuer, subject, label, signed_in, is_readmitted });
    }

    let mut users = trust::users(view)?;
    users.retain(|user| [TenantId(0), user.principal.tenant].contains(&tenant));
    Ok(users
        .iter()
        .map(|user| pb::User { account: accounts.remove(&user.principal.id), ..user_to_wire(user) })
        .collect())
}

/// A credential from an administrator would outlast the person's place at the identity provider.
async fn check_is_local(group: &Group, name: &str) -> Result<(), Refusal> {
    let users = trust::users(&*linear(group).await?).map_err(failed)?;
    match users.iter().any(|user| user.principal.name == name && !user.revoked && user.principal.is_federated()) {
        true => {
            Err(invalid(&format!("{name} is a user of an identity provider, and gets credentials with `weft login`")))
        }
        false => Ok(()),
    }
}

pub(super) fn invalid(why: &str) -> Refusal {
    Refusal::Invalid { why: why.into() }
}

fn unexpected() -> Refusal {
    Refusal::Unknown { why: "unexpected reply from the system group".into() }
}

pub(crate) fn failed(error: ViewError) -> Refusal {
    Refusal::DiskFailed { why: error.to_string() }
}

fn unsigned(error: authority::SignError) -> Refusal {
    Refusal::Unknown { why: error.to_string() }
}
