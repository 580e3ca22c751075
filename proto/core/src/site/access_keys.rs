//! Access keys, with which gateways authenticate users that have no certificate at hand.
//!
//! A request signature is an HMAC, so the secret itself is stored. A key is worthless once its user is revoked or
//! expired.

use super::apply::invalid;
use super::job_bindings::{self, JobBinding};
use super::key_terms::{self, KeyTerms};
use super::records::{get, table};
use super::trust::{Secret, User};
use crate::access::principal::Principal;
use crate::ids::PrincipalId;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The most keys of one user.
pub const MAX_KEYS_PER_USER: usize = 100;
/// The role that may read any key's secret, and act as its user.
pub const GATEWAY: &str = "gateway";

/// An access key's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessKey {
    /// Its public id.
    pub id: u64,
    /// Its secret.
    pub secret: Secret,
    /// Its user; 0 in a plaintext cluster.
    pub user: PrincipalId,
    /// The user id that its requests run as.
    pub uid: u32,
    /// Their primary group.
    pub gid: u32,
    /// Their other groups.
    pub gids: Vec<u32>,
    /// When it was created.
    pub made: Timestamp,
}

/// A command that changes the access keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyCommand {
    /// Adds a key.
    Add(AccessKey),
    /// Removes a key, if it exists.
    Revoke { id: u64 },
    /// Adds a key or a session with its terms, and may remove expired ones. Needs feature level 10.
    Issue { key: AccessKey, terms: KeyTerms },
    /// Notes that a key is in use. Needs feature level 10.
    NoteUse { id: u64 },
    /// Lets a job's tokens stand for a service user. Needs feature level 12.
    Bind(JobBinding),
    /// Removes a binding with its keys, if it exists. Needs feature level 12.
    Unbind { id: u64 },
}

/// The key with this id.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn key(view: &dyn View, id: u64) -> Result<Option<AccessKey>, ViewError> {
    get(view, &keys::site_access_key(id))
}

/// All keys.
///
/// # Errors
/// As [`key`].
pub fn all(view: &dyn View) -> Result<Vec<AccessKey>, ViewError> {
    table(view, &keys::site_access_key(0))
}

/// The user with this id.
///
/// # Errors
/// As [`key`].
pub fn user(view: &dyn View, id: PrincipalId) -> Result<Option<User>, ViewError> {
    get(view, &keys::site_user(id))
}

/// Whether `caller` may create, list and revoke the keys of `owner`. A tenant's administrator may for that tenant.
pub fn may_manage(caller: &Principal, owner: &Principal) -> bool {
    caller.id == owner.id || caller.is_cluster_admin() || caller.is_admin() && caller.tenant == owner.tenant
}

/// Whether `caller` may read the secrets of `owner` and act as that user. A tenant's gateway may for that tenant.
pub fn may_assume(caller: &Principal, owner: &Principal) -> bool {
    may_manage(caller, owner) || is_gateway(caller) && (caller.tenant.0 == 0 || caller.tenant == owner.tenant)
}

/// Whether a user has the role [`GATEWAY`].
pub fn is_gateway(user: &Principal) -> bool {
    user.roles.iter().any(|role| role == GATEWAY)
}

pub(super) fn apply(out: &mut Overlay<'_>, now: Timestamp, command: &KeyCommand) -> Result<(), Fail> {
    match command {
        KeyCommand::Add(new) | KeyCommand::Issue { key: new, .. } if key(out, new.id)?.is_some() => {
            Err(invalid("the access key's id is taken").into())
        }
        KeyCommand::Add(new) => {
            check_room(all(out)?.iter().filter(|key| key.user == new.user).count())?;
            out.put(keys::site_access_key(new.id), codec::encode(new));
            Ok(())
        }
        KeyCommand::Issue { key, terms } => key_terms::issue(out, now, key, terms),
        KeyCommand::NoteUse { id } => key_terms::note_use(out, now, *id),
        KeyCommand::Bind(binding) => job_bindings::bind(out, binding),
        KeyCommand::Unbind { id } => job_bindings::unbind(out, *id),
        KeyCommand::Revoke { id } => {
            job_bindings::retire_key(out, *id)?;
            out.remove(keys::site_access_key(*id));
            key_terms::forget(out, *id)
        }
    }
}

/// Checks that a user with this many keys may have another.
pub(super) fn check_room(count: usize) -> Result<(), Refusal> {
    match count < MAX_KEYS_PER_USER {
        true => Ok(()),
        false => {
            Err(Refusal::NoSpace { why: format!("a user has at most {MAX_KEYS_PER_USER} access keys: revoke some") })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::TenantId;

    #[test]
    fn rights_over_keys_stay_within_a_tenant() {
        let user = |id, tenant, role: &str| Principal {
            id: PrincipalId(id),
            tenant: TenantId(tenant),
            roles: vec![role.into()],
            ..Principal::default()
        };
        let owner = user(9, 1, "analyst");
        for (caller, manages, assumes) in [
            (owner.clone(), true, true),
            (user(1, 1, "analyst"), false, false),
            (user(1, 0, "admin"), true, true),
            (user(1, 1, "admin"), true, true),
            (user(1, 2, "admin"), false, false),
            (user(1, 0, "gateway"), false, true),
            (user(1, 1, "gateway"), false, true),
            (user(1, 2, "gateway"), false, false),
        ] {
            assert_eq!((may_manage(&caller, &owner), may_assume(&caller, &owner)), (manages, assumes), "{caller:?}");
        }
        assert!(!may_assume(&user(1, 1, "admin"), &user(2, 0, "admin")));
    }
}
