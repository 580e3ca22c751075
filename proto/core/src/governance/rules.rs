//! The rules that every node knows.

use std::borrow::Cow;

use super::Expr;
use crate::access::principal::Principal;
use crate::ids::{PrincipalId, TenantId, VolumeId};
use crate::keys;
use crate::site::records::get;
use crate::view::{View, ViewError};

/// The role that may change policies, beside `admin`.
pub const GOVERNANCE: &str = "governance";

/// One record of the system group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// Increases with every change.
    pub version: u64,
    /// Sorted by name.
    pub policies: Vec<Policy>,
    /// The approved requests that have not ended.
    pub grants: Vec<Grant>,
    /// Sorted by user. They take the place of what the users' certificates say.
    pub users: Vec<Membership>,
    /// Sorted by id.
    pub tenants: Vec<Tenant>,
    /// Each volume's share of its tenant's bytes.
    pub allocations: Vec<(VolumeId, u64)>,
}

/// Who may read and write the directories that it is attached to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Unique in the cluster.
    pub name: String,
    /// The tenant of its creator. Unless that is 0, it counts only in that tenant's volumes.
    pub tenant: TenantId,
    /// Who may read.
    pub read: Expr,
    /// Who may write.
    pub write: Expr,
    /// Who decides requests for access.
    pub approvers: Expr,
    /// Record denials, but do not enforce them.
    pub audit_only: bool,
}

/// A user's temporary right to read under a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The request that was approved.
    pub request: u64,
    /// Its author.
    pub user: PrincipalId,
    /// The policy's name.
    pub policy: String,
    /// The expiry time, in Unix seconds.
    pub until: i64,
}

/// A user's present groups and roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The user.
    pub user: PrincipalId,
    /// As in [`Principal::groups`].
    pub groups: Vec<String>,
    /// As in [`Principal::roles`].
    pub roles: Vec<String>,
}

/// A tenant's name and limits. A limit of 0 is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenant {
    /// The number in its users' certificates and its volumes.
    pub id: TenantId,
    /// Unique, and not a number.
    pub name: String,
    /// The most that the quotas of its volumes add up to.
    pub bytes: u64,
    /// Its share under contention. A tenant without a record has 1.
    pub weight: u32,
    /// In bytes per second, for reads and writes together.
    pub max_bandwidth: u64,
    /// Metadata requests per second, at each node.
    pub max_ops: u64,
}

/// What a policy is asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// Reading files and listing directories.
    Read,
    /// Any change.
    Write,
}

/// The verdict of one policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision<'a> {
    /// The expression matches.
    Matches,
    /// It does not, but the user has this grant.
    Granted(&'a Grant),
    /// It does not, but the policy is only audited.
    WouldDeny,
    /// It does not.
    Denied,
    /// The cluster has no policy of that name, which denies.
    Unknown,
}

impl Decision<'_> {
    /// Whether the access goes ahead.
    pub fn allows(self) -> bool {
        !matches!(self, Decision::Denied | Decision::Unknown)
    }
}

impl Policy {
    /// The expression for a right.
    pub fn expr(&self, right: Right) -> &Expr {
        if right == Right::Read { &self.read } else { &self.write }
    }
}

impl Rules {
    /// A policy by name.
    pub fn policy(&self, name: &str) -> Option<&Policy> {
        self.policies.binary_search_by(|policy| policy.name.as_str().cmp(name)).ok().map(|at| &self.policies[at])
    }

    /// A tenant by id.
    pub fn tenant(&self, id: TenantId) -> Option<&Tenant> {
        self.tenants.binary_search_by_key(&id, |tenant| tenant.id).ok().map(|at| &self.tenants[at])
    }

    /// A volume's share of its tenant's bytes.
    pub fn allocation(&self, volume: VolumeId) -> Option<u64> {
        self.allocations.iter().find(|(id, _)| *id == volume).map(|(_, bytes)| *bytes)
    }

    /// The user of a certificate, with its present groups and roles.
    pub fn current<'a>(&self, user: &'a Principal) -> Cow<'a, Principal> {
        match self.users.binary_search_by_key(&user.id, |known| known.user).map(|at| &self.users[at]) {
            Ok(now) if (&now.groups, &now.roles) != (&user.groups, &user.roles) => {
                Cow::Owned(Principal { groups: now.groups.clone(), roles: now.roles.clone(), ..user.clone() })
            }
            _ => Cow::Borrowed(user),
        }
    }

    /// Asks an inherited policy about reading. That of a tenant holds in any volume, and admits no other tenant.
    pub fn decide_inherited(&self, policy: &str, user: &Principal, now: i64) -> Decision<'_> {
        match self.policy(policy).filter(|known| user.sees(known.tenant)) {
            Some(known) => self.decide(policy, known.tenant, user, Right::Read, now),
            None => Decision::Unknown,
        }
    }

    /// Asks a policy that is attached in a volume of `tenant`.
    pub fn decide(&self, policy: &str, tenant: TenantId, user: &Principal, right: Right, now: i64) -> Decision<'_> {
        let Some(policy) = self.policy(policy).filter(|policy| [TenantId(0), tenant].contains(&policy.tenant)) else {
            return Decision::Unknown;
        };
        if policy.expr(right).admits(user, policy.tenant) {
            return Decision::Matches;
        }
        let granted = |grant: &&Grant| grant.user == user.id && grant.policy == policy.name && now < grant.until;
        match self.grants.iter().find(granted) {
            Some(grant) if right == Right::Read => Decision::Granted(grant),
            _ if policy.audit_only => Decision::WouldDeny,
            _ => Decision::Denied,
        }
    }
}

/// Whether a user may change the policies of `tenant`, and read its audit trail.
pub fn governs(user: &Principal, tenant: TenantId) -> bool {
    (user.is_admin() || user.roles.iter().any(|role| role == GOVERNANCE))
        && [TenantId(0), tenant].contains(&user.tenant)
}

/// The stored rules; version 0 if there are none.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn rules(view: &dyn View) -> Result<Rules, ViewError> {
    Ok(get(view, &keys::site_rules())?.unwrap_or_default())
}

/// The ids and counts that change more often than the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    /// As [`Rules::version`], so that a heartbeat need not decode the rules.
    pub(crate) rules_version: u64,
    pub(crate) last_request: u64,
    pub(crate) changes: u64,
    pub(crate) accesses: u64,
    pub(crate) catalog_entries: u64,
}

impl Counters {
    pub(crate) fn read(view: &dyn View) -> Result<Counters, ViewError> {
        Ok(get(view, &keys::site_counters())?.unwrap_or_default())
    }
}

impl Rules {
    /// The version of the stored rules.
    ///
    /// # Errors
    /// As [`rules`].
    pub fn stored_version(view: &dyn View) -> Result<u64, ViewError> {
        Ok(Counters::read(view)?.rules_version)
    }
}
