//! The cluster's trust state: CAs, users, join tokens and capability keys.
//!
//! Invariants: the trust record exists from the cluster's initialisation on, or never (a plaintext cluster). A join
//! token admits one data directory. A user name belongs to one user at a time, and a user id is never reused.

use std::fmt;

use bytes::Bytes;
use zeroize::Zeroizing;

use super::accounts::{self, Account};
use super::apply::invalid;
use super::records::{get, table};
use super::secrets::{self, ClusterSecret};
use crate::access::capability::LIFETIME_S;
use crate::access::principal::Principal;
use crate::codec;
pub use crate::deprecated::site_trust::*;
use crate::governance::service_account;
use crate::ids::{Incarnation, PrincipalId};
use crate::keys;
use crate::level::FeatureLevel;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};

/// The maximum number of unexpired join tokens.
pub const MAX_TOKENS: usize = 256;
/// The maximum lifetime of a join token, in seconds.
pub const MAX_TOKEN_LIFETIME_S: u32 = 30 * 86_400;
/// The maximum number of users that are not revoked.
pub const MAX_USERS: usize = 10_000;
/// The length from which the revocation list drops users whose credentials have expired. It drops no others.
pub const MAX_REVOKED: usize = 10_000;
/// The maximum number of CAs trusted at once.
pub const MAX_AUTHORITIES: usize = 4;
/// The number of capability keys that are valid at once.
pub const LIVE_KEYS: usize = 2;

/// The seconds until every serving node knows a new key: several lease terms, plus clock skew.
pub const KEY_PROPAGATION_S: i64 = 10;
/// The seconds before and after a credential's expiry during which it is reported as expiring.
pub const EXPIRY_WARNING_S: i64 = 30 * 86_400;

/// Secret bytes: hidden from `Debug` output and zeroised on drop.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    /// Copies `bytes` into a new secret.
    pub fn new(bytes: &[u8]) -> Secret {
        Secret(Zeroizing::new(bytes.to_vec()))
    }

    /// Exposes the secret bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// A certificate authority (CA): its certificate and signing key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authority {
    /// The CA's number within the cluster, from 1.
    pub number: u32,
    /// The self-signed certificate, in DER.
    pub certificate: Bytes,
    /// A cross-certificate for the same key, signed by the previous CA, so that peers that trust only that one accept
    /// this one too. Empty for the first CA.
    pub cross: Bytes,
    /// The private key, in PKCS#8.
    pub key: Secret,
}

/// A MAC key for capabilities.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkKey {
    /// Increases with every new key.
    pub version: u32,
    /// 32 random bytes.
    pub secret: Secret,
    /// When it was created.
    pub made: Timestamp,
}

/// The trust record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustRecord {
    /// Increases with every change.
    pub version: u64,
    /// The trusted CAs. The last one signs new certificates.
    pub authorities: Vec<Authority>,
    /// The revocation list: users that are rejected even if their certificates are still valid.
    pub revoked: Vec<PrincipalId>,
    /// The accepted capability keys, oldest first.
    pub keys: Vec<ChunkKey>,
    /// The next user id to allocate.
    pub next_user: u64,
}

/// The trust state that is distributed to every node: the trust record without the CA keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustConfig {
    /// As in [`TrustRecord`]; 0 for a plaintext cluster.
    pub version: u64,
    /// The CA certificates, in DER.
    pub authorities: Vec<Bytes>,
    /// The cross-certificates from each CA to its successor, in DER.
    pub crosses: Vec<Bytes>,
    /// The revocation list.
    pub revoked: Vec<PrincipalId>,
    /// The capability keys.
    pub keys: Vec<ChunkKey>,
}

/// A user's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The user's identity and permissions.
    pub principal: Principal,
    /// The credential's expiry time, in Unix seconds.
    pub until: i64,
    /// Whether it was revoked.
    pub revoked: bool,
}

/// A join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The token's id.
    pub id: u64,
    /// SHA-256 of its secret.
    pub hash: Bytes,
    /// The expiry time, in Unix seconds.
    pub until: i64,
    /// The incarnation of the data directory that used it.
    pub used: Option<Incarnation>,
}

/// A command that changes the trust state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustCommand {
    /// Initialises the trust state with the first CA, the first capability key and the administrator, who is user 1.
    /// Idempotent.
    Found {
        /// The CA.
        authority: Authority,
        /// The first capability key.
        key: Secret,
        /// The administrator.
        admin: Principal,
        /// The expiry time of the administrator's credential.
        until: i64,
    },
    /// Adds a user and allocates its id. Returns `User`.
    AddUser {
        /// The user; its id is ignored.
        principal: Principal,
        /// The credential's expiry time.
        until: i64,
    },
    /// Records a new credential for an existing user. Returns `User`.
    RenewUser {
        /// The user's name.
        name: String,
        /// The new credential's expiry time.
        until: i64,
    },
    /// Revokes a user. Returns `User`.
    RevokeUser {
        /// The user's name.
        name: String,
    },
    /// Adds a join token. Returns `Done`.
    AddToken(Token),
    /// Redeems a join token. The same data directory may retry. Returns `Done`.
    UseToken {
        /// The token's id.
        id: u64,
        /// SHA-256 of the secret that the node presented.
        hash: Bytes,
        /// The incarnation of the joining data directory.
        incarnation: Incarnation,
    },
    /// Adds a capability key and drops all but the last two. Returns `Done`.
    AddKey {
        /// 32 random bytes.
        secret: Secret,
    },
    /// Adds a CA, which signs from now on. The earlier CAs remain trusted. Returns `Done`.
    AddAuthority(Authority),
    /// Stops trusting all CAs but the newest. Returns `Done`.
    DropAuthorities,
    /// Adds a cluster secret, unless it is there. Needs feature level 12. Returns `Done`.
    AddSecret(ClusterSecret),
    /// Revokes a cluster secret. Needs feature level 12. Returns `Done`.
    RevokeSecret {
        /// The secret's id.
        id: u64,
    },
}

/// The result of a [`TrustCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustOutcome {
    /// Success, with no data.
    Done,
    /// The user as recorded.
    User(User),
}

/// The trust record, if the cluster has one.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn record(view: &dyn View) -> Result<Option<TrustRecord>, ViewError> {
    get(view, &keys::site_trust())
}

/// The trust state to distribute to every node.
///
/// # Errors
/// As [`record`].
pub fn news(view: &dyn View) -> Result<TrustConfig, ViewError> {
    Ok(record(view)?.map(|record| record.news()).unwrap_or_default())
}

/// All users, including revoked ones, sorted by id.
///
/// # Errors
/// As [`record`].
pub fn users(view: &dyn View) -> Result<Vec<User>, ViewError> {
    table(view, &keys::site_user(PrincipalId(0)))
}

/// Whether a credential expires soon or has expired recently, and so deserves a warning.
pub fn expires_soon(until: i64, now: i64) -> bool {
    (now - EXPIRY_WARNING_S..now + EXPIRY_WARNING_S).contains(&until)
}

/// The cluster administrator whose credential lasts longest, even if that has expired.
pub fn last_admin(users: &[User]) -> Option<&User> {
    let local = users.iter().filter(|user| !user.principal.is_federated());
    local.filter(|user| !user.revoked && user.principal.is_cluster_admin()).max_by_key(|user| user.until)
}

/// Checks that revoking the user `name` leaves a cluster administrator with a valid credential.
///
/// # Errors
/// [`Refusal::Invalid`].
pub fn check_admin_remains(users: &[User], name: &str, now: i64) -> Result<(), Refusal> {
    let admins = users.iter().filter(|user| !user.revoked && user.principal.is_cluster_admin());
    let (named, others): (Vec<&User>, Vec<&User>) = admins.partition(|user| user.principal.name == name);
    if named.is_empty() || others.iter().any(|user| user.until > now) {
        return Ok(());
    }

    Err(invalid(&format!(
        "{name} is the last administrator with a valid credential: add another first, with `weft user add NAME --role \
         admin`"
    )))
}

/// Checks that a data directory may join with a token now. It is called before [`TrustCommand::UseToken`] is proposed,
/// so that unauthenticated callers cannot write to the log, and again when the command is applied.
///
/// # Errors
/// As [`record`].
pub fn check_token(
    view: &dyn View,
    now: i64,
    id: u64,
    hash: &[u8],
    incarnation: Incarnation,
) -> Result<Result<Token, Refusal>, ViewError> {
    let no = |why: &str| Ok(Err(Refusal::NotTrusted { why: why.into() }));
    let token: Option<Token> = get(view, &keys::site_token(id))?;
    // A wrong secret reveals nothing about the token.
    let Some(token) = token.filter(|token| token.hash == hash) else {
        return no("the join token is not valid for this cluster");
    };
    if token.until <= now {
        return no("the join token has expired: create a new one with `weft cluster token`");
    }
    match token.used {
        Some(used) if used != incarnation => {
            no("the join token has already been used: create a new one with `weft cluster token`")
        }
        _ => Ok(Ok(token)),
    }
}

impl TrustConfig {
    /// The key for new capabilities: the newest one that has propagated to every node.
    pub fn key_in_use(&self, now: i64) -> Option<&ChunkKey> {
        let has_propagated = |key: &&ChunkKey| key.made.secs + KEY_PROPAGATION_S <= now;
        self.keys.iter().rev().find(has_propagated).or(self.keys.first())
    }
}

impl TrustRecord {
    /// Checks that adding a capability key, which drops the oldest one, would not invalidate capabilities in use.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] if capabilities issued under the oldest key may still be valid.
    pub fn may_add_key(&self, now: i64) -> Result<(), Refusal> {
        let [_, .., last] = &self.keys[..] else { return Ok(()) };
        match last.made.secs + KEY_PROPAGATION_S + LIFETIME_S - now {
            left if left > 0 => Err(invalid(&format!(
                "the key was rotated recently, and capabilities issued under the previous key are valid for \
                 another {left} s: retry then, or use --now if a key was stolen"
            ))),
            _ => Ok(()),
        }
    }

    /// The part of the record that is distributed to every node, which omits the CA keys.
    pub fn news(&self) -> TrustConfig {
        TrustConfig {
            version: self.version,
            authorities: self.authorities.iter().map(|authority| authority.certificate.clone()).collect(),
            // Kept after the previous CA is dropped, so that a peer that trusts only that CA gets a readable error.
            crosses: self.authorities.iter().map(|each| each.cross.clone()).filter(|der| !der.is_empty()).collect(),
            revoked: self.revoked.clone(),
            keys: self.keys.clone(),
        }
    }
}

/// Applies one command.
pub(crate) fn apply(out: &mut Overlay<'_>, now: Timestamp, command: &TrustCommand) -> Result<TrustOutcome, Fail> {
    let known = record(out)?;
    let mut record = match (known, command) {
        (known, TrustCommand::Found { authority, key, admin, until }) => {
            return found(out, now, known, authority, key, admin, *until);
        }
        (Some(record), _) => record,
        (None, _) => return Err(Refusal::NotServed { what: "credentials: the cluster has no CA".into() }.into()),
    };
    let before = record.clone();
    let outcome = match command {
        TrustCommand::Found { .. } => return Err(invalid("the cluster already has a CA").into()),
        TrustCommand::AddUser { principal, until } => {
            if crate::machine::has_level(out, FeatureLevel::RECOVERY)? {
                crate::governance::audit::note_user(out, now, PrincipalId(record.next_user), &principal.name)?;
            }
            add_user(out, &mut record, principal, *until)?
        }
        TrustCommand::RenewUser { name, until } => renew_user(out, name, *until)?,
        TrustCommand::RevokeUser { name } => revoke_user(out, &mut record, now, name)?,
        TrustCommand::AddToken(token) => add_token(out, now, token)?,
        TrustCommand::UseToken { id, hash, incarnation } => use_token(out, now, *id, hash, *incarnation)?,
        TrustCommand::AddSecret(secret) => secrets::add(out, secret).map(|()| TrustOutcome::Done)?,
        TrustCommand::RevokeSecret { id } => secrets::revoke(out, *id).map(|()| TrustOutcome::Done)?,
        TrustCommand::AddKey { secret } => {
            add_key(&mut record, secret, now)?;
            TrustOutcome::Done
        }
        TrustCommand::AddAuthority(authority) => {
            if !record.authorities.iter().any(|known| known.certificate == authority.certificate) {
                if record.authorities.len() >= MAX_AUTHORITIES {
                    return Err(invalid("too many CAs are trusted: finish an earlier rotation first").into());
                }
                record.authorities.push(authority.clone());
            }
            TrustOutcome::Done
        }
        TrustCommand::DropAuthorities => {
            record.authorities.drain(..record.authorities.len() - 1);
            TrustOutcome::Done
        }
    };
    if record != before {
        record.version += 1;
        out.put(keys::site_trust(), codec::encode(&record));
    }
    Ok(outcome)
}

fn found(
    out: &mut Overlay<'_>,
    now: Timestamp,
    known: Option<TrustRecord>,
    authority: &Authority,
    key: &Secret,
    admin: &Principal,
    until: i64,
) -> Result<TrustOutcome, Fail> {
    if let Some(known) = known {
        return match known.authorities.contains(authority) {
            true => Ok(TrustOutcome::Done),
            false => Err(invalid("the cluster already has a different CA").into()),
        };
    }
    let mut record = TrustRecord { authorities: vec![authority.clone()], next_user: 1, ..TrustRecord::default() };
    add_key(&mut record, key, now)?;
    add_user(out, &mut record, admin, until)?;
    record.version = 1;
    out.put(keys::site_trust(), codec::encode(&record));
    Ok(TrustOutcome::Done)
}

fn add_key(record: &mut TrustRecord, secret: &Secret, made: Timestamp) -> Result<(), Fail> {
    if secret.bytes().len() != 32 {
        return Err(invalid("a capability key must be 32 bytes long").into());
    }
    let version = record.keys.last().map_or(1, |last| last.version + 1);
    record.keys.push(ChunkKey { version, secret: secret.clone(), made });
    let old = record.keys.len().saturating_sub(LIVE_KEYS);
    record.keys.drain(..old);
    Ok(())
}

fn add_user(
    out: &mut Overlay<'_>,
    record: &mut TrustRecord,
    principal: &Principal,
    until: i64,
) -> Result<TrustOutcome, Fail> {
    principal.check()?;
    if principal.name == service_account::NAME && crate::machine::has_level(out, FeatureLevel::REFERENCES)? {
        return Err(invalid(&format!("the name {} is reserved: choose another", principal.name)).into());
    }

    let live: Vec<User> = users(out)?.into_iter().filter(|user| !user.revoked).collect();
    if live.iter().any(|user| user.principal.name == principal.name) {
        return Err(invalid(&format!(
            "user {} already exists: revoke it first, or choose another name",
            principal.name
        ))
        .into());
    }
    if live.len() >= MAX_USERS {
        return Err(Refusal::NoSpace { why: format!("the limit of {MAX_USERS} users is reached: revoke some") }.into());
    }
    crate::governance::grantees::check_groups(out, principal)?;

    let id = PrincipalId(record.next_user);
    record.next_user += 1;
    let user = User { principal: Principal { id, ..principal.clone() }, until, revoked: false };
    out.put(keys::site_user(id), codec::encode(&user));
    Ok(TrustOutcome::User(user))
}

fn renew_user(out: &mut Overlay<'_>, name: &str, until: i64) -> Result<TrustOutcome, Fail> {
    let live = users(out)?.into_iter().find(|user| user.principal.name == name && !user.revoked);
    let Some(user) = live else { return Err(invalid(&format!("no such user: {name}")).into()) };
    let user = User { until, ..user };
    out.put(keys::site_user(user.principal.id), codec::encode(&user));
    Ok(TrustOutcome::User(user))
}

/// Idempotent.
fn revoke_user(
    out: &mut Overlay<'_>,
    record: &mut TrustRecord,
    now: Timestamp,
    name: &str,
) -> Result<TrustOutcome, Fail> {
    let all = users(out)?;
    // Earlier entries must be replayed as the release that wrote them applied them.
    let is_guarded = crate::machine::has_level(out, FeatureLevel::RECOVERY)?;
    let has_accounts = crate::machine::has_level(out, FeatureLevel::SIGN_IN)?;
    if is_guarded {
        // The cluster must stay manageable without the identity provider.
        let mut local = all.clone();
        local.retain(|user| !(has_accounts && user.principal.is_federated()));
        check_admin_remains(&local, name, now.secs)?;
    }

    let named: Vec<&User> = all.iter().filter(|user| user.principal.name == name).collect();
    let live = named.iter().find(|user| !user.revoked);
    let Some(user) = live.or(named.last()) else { return Err(invalid(&format!("no such user: {name}")).into()) };
    let user = User { revoked: true, ..User::clone(user) };
    accounts::cancel_readmission(out, user.principal.id)?;
    if !record.revoked.contains(&user.principal.id) {
        record.revoked.push(user.principal.id);
        let excess = record.revoked.len().saturating_sub(MAX_REVOKED);
        if !is_guarded {
            record.revoked.drain(..excess);
        } else if excess > 0 {
            let until = |id: &PrincipalId| {
                all.binary_search_by_key(id, |user| user.principal.id).map_or(i64::MIN, |at| all[at].until)
            };
            let mut expired: Vec<PrincipalId> =
                record.revoked.iter().copied().filter(|id| until(id) <= now.secs).collect();
            if crate::machine::has_level(out, FeatureLevel::HANDOVER)? {
                // The clock may be wrong, so only as many go as must, from those that expired first.
                expired.sort_by_key(until);
                expired.truncate(excess);
            }

            expired.sort_unstable();
            record.revoked.retain(|id| expired.binary_search(id).is_err());
        }
        out.put(keys::site_user(user.principal.id), codec::encode(&user));
    }

    // These come back once the shared account is readmitted.
    for account in accounts::at_tenants_gateways(out, user.principal.id)? {
        if let Some(other) = all.iter().find(|other| other.principal.id == account.user && !other.revoked) {
            revoke_user(out, record, now, &other.principal.name)?;
            accounts::store(out, &Account { is_readmitted: true, ..account });
        }
    }
    Ok(TrustOutcome::User(user))
}

pub(super) fn tokens(view: &dyn View) -> Result<Vec<Token>, ViewError> {
    table(view, &keys::site_token(0))
}

fn add_token(out: &mut Overlay<'_>, now: Timestamp, token: &Token) -> Result<TrustOutcome, Fail> {
    let (valid, expired): (Vec<Token>, Vec<Token>) = tokens(out)?.into_iter().partition(|token| token.until > now.secs);
    // The clock may be wrong, so expired tokens stay until their room is needed.
    if valid.len() + expired.len() >= MAX_TOKENS || !crate::machine::has_level(out, FeatureLevel::HANDOVER)? {
        expired.iter().for_each(|token| out.remove(keys::site_token(token.id)));
    }
    if valid.iter().any(|known| known.id == token.id) {
        return Ok(TrustOutcome::Done);
    }
    if valid.len() >= MAX_TOKENS {
        return Err(Refusal::NoSpace {
            why: format!("the limit of {MAX_TOKENS} valid join tokens is reached: wait for some to expire"),
        }
        .into());
    }
    out.put(keys::site_token(token.id), codec::encode(token));
    Ok(TrustOutcome::Done)
}

fn use_token(
    out: &mut Overlay<'_>,
    now: Timestamp,
    id: u64,
    hash: &Bytes,
    incarnation: Incarnation,
) -> Result<TrustOutcome, Fail> {
    let token = check_token(out, now.secs, id, hash, incarnation)??;
    if token.used.is_none() {
        out.put(keys::site_token(id), codec::encode(&Token { used: Some(incarnation), ..token }));
    }
    Ok(TrustOutcome::Done)
}

#[cfg(test)]
mod tests;
