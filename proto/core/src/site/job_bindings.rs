//! Workload identity: the bindings by which a job's OpenID Connect token stands for a service user.
//!
//! Invariants: an issuer, an audience and a subject stand for at most one user. The keys that a binding gave end with it.

use xxhash_rust::xxh3::xxh3_64;

use super::apply::invalid;
use super::records::{get, table};
use super::trust::User;
use super::{access_keys, key_terms};
use crate::ids::PrincipalId;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The most bindings of a cluster.
pub const MAX_BINDINGS: usize = 4096;
/// The longest issuer, audience or subject, in bytes.
pub const MAX_CLAIM_BYTES: usize = 512;
/// The longest life of a key or a certificate that a token gives, in seconds.
pub const MAX_LIFETIME_S: u32 = 3600;
/// How long a transfer that began with a job's key may outlast it, in seconds. The key's record stays for that long.
pub const GRACE_S: i64 = 1800;

/// The claims that identify a job. Each must match exactly.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobIdentity {
    /// The claim `iss`.
    pub issuer: String,
    /// One value of the claim `aud`.
    pub audience: String,
    /// The claim `sub`.
    pub subject: String,
}

/// A binding's record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobBinding {
    /// The job.
    pub identity: JobIdentity,
    /// The service user that it acts as.
    pub user: PrincipalId,
    /// Random, and changed when one of its keys is revoked, so that no id of a key comes back.
    pub nonce: u64,
}

impl JobIdentity {
    /// An identity with these claims.
    pub fn new(issuer: String, audience: String, subject: String) -> JobIdentity {
        JobIdentity { issuer, audience, subject }
    }

    /// The id of its binding, which the keys of that binding have as their parent.
    pub fn id(&self) -> u64 {
        xxh3_64(&codec::encode(self))
    }

    fn check(&self) -> Result<(), Refusal> {
        for (what, text) in [("issuer", &self.issuer), ("audience", &self.audience), ("subject", &self.subject)] {
            if text.is_empty() || text.len() > MAX_CLAIM_BYTES || text.contains(char::is_control) {
                let why = format!("the {what} must have 1 to {MAX_CLAIM_BYTES} bytes and no control characters");
                return Err(invalid(&why));
            }
        }
        Ok(())
    }
}

impl std::fmt::Display for JobIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "subject {:?} of issuer {:?} for audience {:?}", self.subject, self.issuer, self.audience)
    }
}

impl JobBinding {
    /// Binds an identity to a user.
    pub fn new(identity: JobIdentity, user: PrincipalId, nonce: u64) -> JobBinding {
        JobBinding { identity, user, nonce }
    }
}

/// The binding of an identity.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn find(view: &dyn View, identity: &JobIdentity) -> Result<Option<JobBinding>, ViewError> {
    Ok(by_id(view, identity.id())?.filter(|binding| binding.identity == *identity))
}

/// The binding with this [id](JobIdentity::id).
///
/// # Errors
/// As [`find`].
pub fn by_id(view: &dyn View, id: u64) -> Result<Option<JobBinding>, ViewError> {
    get(view, &keys::site_job_binding(id))
}

/// All bindings.
///
/// # Errors
/// As [`find`].
pub fn all(view: &dyn View) -> Result<Vec<JobBinding>, ViewError> {
    table(view, &keys::site_job_binding(0))
}

/// The id of one of a user's bindings. The keys that the user makes itself get it as their parent, since a credential
/// does not say which job it was given to.
///
/// # Errors
/// As [`find`].
pub fn any_of(view: &dyn View, user: PrincipalId) -> Result<Option<u64>, ViewError> {
    Ok(all(view)?.iter().find(|binding| binding.user == user).map(|binding| binding.identity.id()))
}

/// The keys that a user has made itself while it had a binding. Any of its jobs may hold them.
///
/// # Errors
/// As [`find`].
pub fn keys_made_by(view: &dyn View, user: PrincipalId) -> Result<Vec<u64>, ViewError> {
    let mut made = Vec::new();
    for terms in key_terms::all(view)? {
        if !terms.is_session
            && let Some(parent) = terms.parent
            && by_id(view, parent)?.is_some_and(|binding| binding.user == user)
        {
            made.push(terms.id);
        }
    }
    Ok(made)
}

/// When a key that is asked for now expires, in Unix seconds. Times are rounded down, so that the many pods of a job share
/// a few keys. At least three quarters of the lifetime remain.
pub fn key_expiry(now: i64, lifetime_s: u32) -> i64 {
    let lifetime_s = i64::from(lifetime_s.clamp(1, MAX_LIFETIME_S));
    let step = (lifetime_s / 4).clamp(1, i64::from(MAX_LIFETIME_S) / 16);
    (now + lifetime_s) / step * step
}

pub(super) fn bind(out: &mut Overlay<'_>, new: &JobBinding) -> Result<(), Fail> {
    new.identity.check()?;
    if !live_user(out, new.user)?.is_some_and(|user| user.principal.is_service()) {
        return Err(invalid("jobs act only as service users: see `weft user add --service-of`").into());
    }

    match by_id(out, new.identity.id())? {
        Some(known) if known.identity == new.identity && known.user == new.user => return Ok(()),
        Some(known) => {
            if let Some(other) = live_user(out, known.user)? {
                let why = format!("that job is bound to user {}: run `weft user unbind` first", other.principal.name);
                return Err(invalid(&why).into());
            }
        }
        None => make_room(out)?,
    }

    out.put(keys::site_job_binding(new.identity.id()), codec::encode(new));
    Ok(())
}

/// At the limit, removes a binding of a revoked user, which no list shows.
fn make_room(out: &mut Overlay<'_>) -> Result<(), Fail> {
    let known = all(out)?;
    if known.len() < MAX_BINDINGS {
        return Ok(());
    }

    for binding in known {
        if live_user(out, binding.user)?.is_none() {
            return unbind(out, binding.identity.id());
        }
    }
    Err(Refusal::NoSpace { why: format!("a cluster has at most {MAX_BINDINGS} bindings") }.into())
}

fn live_user(view: &dyn View, id: PrincipalId) -> Result<Option<User>, ViewError> {
    Ok(access_keys::user(view, id)?.filter(|user| !user.revoked))
}

/// If a binding gave this key, makes it give other ids from now on.
pub(super) fn retire_key(out: &mut Overlay<'_>, key: u64) -> Result<(), ViewError> {
    let Some(parent) = key_terms::of(out, key)?.parent else { return Ok(()) };
    if let Some(binding) = by_id(out, parent)? {
        let nonce = xxh3_64(&codec::encode(&(binding.nonce, key)));
        out.put(keys::site_job_binding(parent), codec::encode(&JobBinding { nonce, ..binding }));
    }
    Ok(())
}

pub(super) fn unbind(out: &mut Overlay<'_>, id: u64) -> Result<(), Fail> {
    out.remove(keys::site_job_binding(id));
    key_terms::forget(out, id)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_keys_of_a_binding_stay_within_the_limit_of_sessions() {
        let end = 1_800_003_600;
        let mut valid = BTreeSet::new();
        for now in end - 3600..end {
            for lifetime_s in [900, 1000, 2345, 3600, 43_200] {
                let expiry = key_expiry(now, lifetime_s);
                let asked_s = i64::from(lifetime_s.min(MAX_LIFETIME_S));
                assert!((asked_s * 3 / 4..=asked_s).contains(&(expiry - now)));
                valid.extend((expiry > end).then_some(expiry));
            }
        }
        assert!(valid.len() < key_terms::MAX_SESSIONS, "{}", valid.len());
    }
}
