//! Amends an image with the erasures, revocations and inheritance of a later one.
//!
//! Each function fails if a record cannot be read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::Part;
use super::adopt::FIRST_ADMIN;
use crate::access::guard::split;
use crate::access::principal::ADMIN;
use crate::governance::erasures::Erasure;
use crate::governance::hints::Birth;
use crate::governance::requests::{AccessRequest, RequestState};
use crate::governance::{Expr, GOVERNANCE, Policy, strict, uncovered};
use crate::ids::{PrincipalId, SlotId, SpaceId, TenantId};
use crate::namespace::bindings::Bindings;
use crate::namespace::labels::Guard;
use crate::namespace::records;
use crate::namespace::restrictions::{self, Restriction};
use crate::site::accounts::{self, Account};
use crate::site::trust::{self, User};
use crate::site::{access_keys, job_bindings, key_terms};
use crate::view::{Overlay, View, ViewError};
use crate::{codec, governance, keys};

/// What an image has lost by its amendments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Withdrawn {
    /// The erased versions, as `PATH@VERSION`.
    pub versions: Vec<String>,
    /// The names of the revoked users.
    pub users: Vec<String>,
    /// The names of the users whose groups or roles have changed.
    pub memberships: BTreeSet<String>,
    /// The number of revoked access keys.
    pub keys: u64,
    /// The number of revoked grants.
    pub grants: u64,
    /// The policies that have become strict.
    pub strict: Vec<String>,
}

/// A policy, and the place where it is attached.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Attached {
    /// The policy's name.
    pub policy: String,
    /// The slot of the volume.
    pub slot: SlotId,
    /// From the volume's root.
    pub path: String,
}

/// The records of a later cluster state that amend an earlier one.
pub struct LaterState(BTreeMap<Bytes, Bytes>);

impl LaterState {
    /// Copies them from the cluster state of an image.
    pub fn read(view: &dyn View) -> Result<LaterState, ViewError> {
        let mut all = BTreeMap::new();
        for table in amending_keys(Part::Cluster.space()) {
            records::scan(view, table, |key, value| {
                all.insert(Bytes::copy_from_slice(key), value.clone());
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(LaterState(all))
    }

    /// Adds its records of erasures to an earlier cluster state, and returns those that were new.
    pub fn add_erasures(&self, out: &mut Overlay<'_>) -> Result<Vec<Erasure>, ViewError> {
        let mut added = Vec::new();
        for (key, value) in self.0.range(keys::site_table(&keys::site_erasure(0, 0, 0))) {
            if out.get(key)?.is_none() {
                out.put(key.clone(), value.clone());
                added.extend(records::get::<Erasure>(&self.0, key)?);
            }
        }
        Ok(added)
    }

    /// Repeats its revocations in an earlier cluster state, and makes its strict policies strict there.
    ///
    /// A revoked key leaves no record, and an ended grant is forgotten in time. So one that is missing counts as revoked,
    /// although a failover or a restore may have lost it.
    pub fn revoke(&self, out: &mut Overlay<'_>, withdrawn: &mut Withdrawn) -> Result<(), ViewError> {
        self.revoke_users(out, withdrawn)?;
        self.update_accounts(out)?;
        self.revoke_keys(out, withdrawn)?;
        self.revoke_grants(out, withdrawn)?;
        self.make_strict(out, withdrawn)?;
        self.narrow_memberships(out, withdrawn)
    }

    /// The policies of an earlier cluster state that may allow more there than they do in this one.
    pub fn tightened(&self, earlier: &dyn View) -> Result<Vec<String>, ViewError> {
        let later = governance::rules(&self.0)?;
        let mut policies = governance::rules(earlier)?.policies;
        policies.retain(|policy| later.policy(&policy.name).is_some_and(|later| is_tightened(policy, later)));
        Ok(policies.into_iter().map(|policy| policy.name).collect())
    }

    /// Repeats the changes of groups and roles that take access away.
    fn narrow_memberships(&self, out: &mut Overlay<'_>, withdrawn: &mut Withdrawn) -> Result<(), ViewError> {
        let before = governance::rules(out)?;
        let mut rules = before.clone();
        let literals = literals_of(&before.policies);

        for mut user in trust::users(out)? {
            let own = &mut user.principal;
            let id = own.id;
            let Some(User { principal: later, .. }) = access_keys::user(&self.0, id)? else { continue };
            // Another branch of the history may have given the id to another user.
            if user.revoked || later.name != own.name {
                continue;
            }

            let groups = narrowed('g', &own.groups, &later.groups, &literals);
            let roles = narrowed('r', &own.roles, &later.roles, &literals);
            if groups == own.groups && roles == own.roles {
                continue;
            }

            if let Some(membership) = rules.users.iter_mut().find(|membership| membership.user == id) {
                membership.groups.clone_from(&groups);
                membership.roles.clone_from(&roles);
            }
            own.groups = groups;
            own.roles = roles;
            withdrawn.memberships.insert(later.name);
            out.put(keys::site_user(id), codec::encode(&user));
        }

        if rules != before {
            out.put(keys::site_rules(), codec::encode(&rules));
        }
        Ok(())
    }

    /// Each needs a search: the later state knows nothing of the results that were deleted before it became strict.
    fn make_strict(&self, out: &mut Overlay<'_>, withdrawn: &mut Withdrawn) -> Result<(), ViewError> {
        let later = governance::rules(&self.0)?;
        let mut rules = governance::rules(out)?;
        let mut names = strict::names(out)?;

        for name in strict::names(&self.0)? {
            let Err(place) = names.binary_search(&name) else { continue };
            if let Err(at) = rules.policies.binary_search_by(|policy| policy.name.cmp(&name)) {
                // The policy of a later tenant stays unknown, and so denies.
                let Some(policy) = later.policy(&name) else { continue };
                if policy.tenant.0 != 0 && rules.tenant(policy.tenant).is_none() {
                    continue;
                }
                rules.policies.insert(at, policy.clone());
                out.put(keys::site_rules(), codec::encode(&rules));
            }

            names.insert(place, name.clone());
            out.put(keys::site_strict_policies(), codec::encode(&names));
            uncovered::mark(out, &name)?;
            withdrawn.strict.push(name);
        }
        Ok(())
    }

    fn revoke_keys(&self, out: &mut Overlay<'_>, withdrawn: &mut Withdrawn) -> Result<(), ViewError> {
        for key in access_keys::all(out)? {
            if access_keys::key(&self.0, key.id)?.is_none() {
                withdrawn.keys += u64::from(!key_terms::of(out, key.id)?.is_session);
                out.remove(keys::site_access_key(key.id));
                out.remove(keys::site_key_terms(key.id));
            }
        }

        for binding in job_bindings::all(out)? {
            if job_bindings::find(&self.0, &binding.identity)?.is_none_or(|later| later.user != binding.user) {
                out.remove(keys::site_job_binding(binding.identity.id()));
            }
        }
        Ok(())
    }

    /// Also those that the earlier state lacks, or they could sign in anew with their identity provider.
    fn revoke_users(&self, out: &mut Overlay<'_>, withdrawn: &mut Withdrawn) -> Result<(), ViewError> {
        let Some(mut record) = trust::record(out)? else { return Ok(()) };
        let before = record.clone();

        for user in trust::users(&self.0)? {
            let id = user.principal.id;
            if !user.revoked || id == FIRST_ADMIN || is_revoked(out, id)? {
                continue;
            }

            out.put(keys::site_user(id), codec::encode(&user));
            record.revoked.push(id);
            record.next_user = record.next_user.max(id.0 + 1);
            withdrawn.users.push(user.principal.name);
        }

        if record != before {
            out.put(keys::site_trust(), codec::encode(&record));
        }
        Ok(())
    }

    /// A sign-in that replaces a person's user revokes the former one, which must not lock the person out.
    fn update_accounts(&self, out: &mut Overlay<'_>) -> Result<(), ViewError> {
        for later in accounts::all(&self.0)? {
            let earlier = accounts::find(out, later.scope, &later.issuer, &later.subject)?;
            if is_revoked(&self.0, later.user)? {
                accounts::store(out, &later);
            } else if let Some(earlier) = earlier
                && is_revoked(&self.0, earlier.user)?
            {
                accounts::store(out, &Account { is_readmitted: true, ..earlier });
            }
        }
        Ok(())
    }

    fn revoke_grants(&self, out: &mut Overlay<'_>, withdrawn: &mut Withdrawn) -> Result<(), ViewError> {
        let mut rules = governance::rules(out)?;
        let count = rules.grants.len();

        for grant in std::mem::take(&mut rules.grants) {
            let key = keys::site_request(grant.request);
            let later = records::get::<AccessRequest>(&self.0, &key)?;
            if later.as_ref().is_some_and(|later| !matches!(later.state, RequestState::Revoked | RequestState::Denied))
            {
                rules.grants.push(grant);
                continue;
            }

            withdrawn.grants += 1;
            match later {
                Some(later) => out.put(key, codec::encode(&later)),
                None => out.remove(key),
            }
        }

        if rules.grants.len() < count {
            out.put(keys::site_rules(), codec::encode(&rules));
        }
        Ok(())
    }
}

/// The records of a space, or of the cluster state, that amend an earlier image.
pub fn amending_keys(space: SpaceId) -> Vec<Range<Bytes>> {
    if space != Part::Cluster.space() {
        let restrictions = keys::restriction_summary(space)..keys::restriction_change(space, u64::MAX);
        let only = |key: Bytes| key.clone()..Bytes::from([&key[..], &[0_u8][..]].concat());
        let foreign = only(keys::foreign_policies(space));
        return vec![
            only(keys::bindings(space)),
            restrictions,
            foreign,
            keys::ended_tops(space),
            keys::ended_holders(space),
        ];
    }

    let samples = [
        keys::site_rules(),
        keys::site_strict_policies(),
        keys::site_user(FIRST_ADMIN),
        keys::site_access_key(0),
        keys::site_job_binding(0),
        keys::site_account(TenantId(0), "", ""),
        keys::site_request(0),
        keys::site_erasure(0, 0, 0),
    ];
    samples.iter().map(|sample| keys::site_table(sample)).collect()
}

/// The attachments of a space, from feature level 6 on.
pub fn attachments(view: &dyn View, space: SpaceId) -> Result<BTreeSet<Attached>, ViewError> {
    let mut all = BTreeSet::new();
    for binding in Bindings::of(view, space)?.list {
        let names: Vec<String> = binding.bound.path.iter().map(ToString::to_string).collect();
        all.insert(Attached { slot: binding.slot(), policy: binding.bound.policy, path: names.join("/") });
    }
    Ok(all)
}

/// Merges restrictions into the records of a space, and guards it if they have policies.
pub fn restrict(out: &mut Overlay<'_>, space: SpaceId, list: &[(Birth, Restriction)]) -> Result<(), ViewError> {
    for (dir, new) in list {
        if !Restriction::of(out, space, *dir)?.merge(new) {
            continue;
        }

        if !new.inherited.is_empty() && !Guard::exists(out, space)? {
            out.put(keys::guard(space), codec::encode(&Guard::default()));
        }
        let stored = split(restrictions::store(out, space, &[(*dir, new.clone())]))?;
        stored.map_err(|refusal| ViewError(refusal.to_string()))?;
    }
    Ok(())
}

/// The groups and roles that decide access, each with whether it is negated.
pub(super) fn literals_of(policies: &[Policy]) -> BTreeSet<(String, bool)> {
    let expressions = policies.iter().flat_map(|policy| [&policy.read, &policy.write, &policy.approvers]);
    let mut literals: BTreeSet<(String, bool)> = expressions.flat_map(Expr::literals).collect();
    literals.extend([ADMIN, GOVERNANCE].map(|role| (format!("r:{role}"), false)));
    literals
}

/// The intersection of two lists of groups or roles. But a name that a policy negates takes access away: it is added,
/// and stays unless it also gives access.
pub(super) fn narrowed(
    kind: char,
    earlier: &[String],
    later: &[String],
    literals: &BTreeSet<(String, bool)>,
) -> Vec<String> {
    let admits = |name: &str| literals.contains(&(format!("{kind}:{name}"), false));
    let excludes = |name: &str| literals.contains(&(format!("{kind}:{name}"), true));

    let kept = earlier.iter().filter(|&name| later.contains(name) || (excludes(name) && !admits(name)));
    let added = later.iter().filter(|&name| !earlier.contains(name) && excludes(name));
    kept.chain(added).cloned().collect()
}

pub(super) fn is_tightened(earlier: &Policy, later: &Policy) -> bool {
    let keeps_rights = later.read.includes(&earlier.read)
        && later.write.includes(&earlier.write)
        && later.approvers.includes(&earlier.approvers);
    !later.audit_only && (earlier.audit_only || !keeps_rights)
}

fn is_revoked(view: &dyn View, id: PrincipalId) -> Result<bool, ViewError> {
    Ok(matches!(access_keys::user(view, id)?, Some(User { revoked: true, .. })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::governance::{Grant, Rules};
    use crate::namespace::restrictions::Inherited;

    #[test]
    fn a_forgotten_grant_ends_and_a_later_strict_policy_is_added() {
        let grant = Grant { request: 1, user: PrincipalId(2), policy: "p".into(), until: 9 };
        let rules = Rules { grants: vec![grant], ..Rules::default() };
        let earlier = BTreeMap::from([(keys::site_rules(), codec::encode(&rules))]);

        let rules = Rules { policies: vec![Policy { name: "risk".into(), ..Policy::default() }], ..Rules::default() };
        let later = BTreeMap::from([
            (keys::site_rules(), codec::encode(&rules)),
            (keys::site_strict_policies(), codec::encode(&vec!["risk".to_string()])),
        ]);

        let mut out = Overlay::new(&earlier);
        LaterState::read(&later).unwrap().revoke(&mut out, &mut Withdrawn::default()).unwrap();
        assert_eq!(governance::rules(&out).unwrap(), rules);
        assert_eq!(uncovered::list(&out).unwrap(), [("risk".to_string(), 1)]);
    }

    #[test]
    fn only_the_changes_of_groups_that_take_access_away_are_repeated() {
        let expr: Expr = "(g:risk | g:audit) & !(g:temps | g:leavers)".parse().unwrap();
        let literals: BTreeSet<_> = expr.literals().into_iter().collect();
        let earlier = ["staff", "risk", "temps"].map(String::from);
        let later = ["staff", "audit", "leavers"].map(String::from);
        assert_eq!(narrowed('g', &earlier, &later, &literals), ["staff", "temps", "leavers"]);
    }

    #[test]
    fn a_policy_is_tightened_unless_it_only_gives_access() {
        let policy = |read: &str, audit_only| Policy { read: read.parse().unwrap(), audit_only, ..Policy::default() };
        let earlier = policy("g:a | g:b", false);
        for (read, expected) in [("g:b | g:c | g:a", false), ("p", false), ("g:a", true), ("g:a & g:b", true)] {
            assert_eq!(is_tightened(&earlier, &policy(read, false)), expected, "{read}");
        }
        assert!(is_tightened(&policy("g:a", true), &policy("g:a", false)));
    }

    #[test]
    fn the_names_of_foreign_policies_amend_too() {
        let key = keys::foreign_policies(SpaceId(1));
        assert!(amending_keys(SpaceId(1)).iter().any(|range| range.contains(&key)));
    }

    #[test]
    fn an_inherited_policy_guards_the_space() {
        let earlier: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        let mut out = Overlay::new(&earlier);
        let restriction = Restriction::inheriting(vec![Inherited::new("risk", "/loans@1")]);
        restrict(&mut out, SpaceId(1), &[(Birth::default(), restriction.clone())]).unwrap();

        assert!(Guard::exists(&out, SpaceId(1)).unwrap());
        assert_eq!(Restriction::of(&out, SpaceId(1), Birth::default()).unwrap(), restriction);
    }
}
