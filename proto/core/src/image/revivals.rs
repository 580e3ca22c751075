//! Finds the keys, grants, job bindings, groups and roles that a standby has revoked, and that its source's image has.
//!
//! Most of these revocations leave no record but an audit event. Only that tells them from what the source has added since.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::Record;
use super::adopt::FIRST_ADMIN;
use super::amend::{literals_of, narrowed};
use crate::governance::audit::Event;
use crate::governance::requests::{AccessRequest, RequestState};
use crate::namespace::records::{self, damaged};
use crate::site::{access_keys, job_bindings, trust};
use crate::view::{View, ViewError};
use crate::{codec, governance, keys};

/// A revocation that the image may undo.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revival {
    /// What was revoked, in words.
    pub what: String,
    /// The audit event of a revocation that can be lifted. If the source has it too, it has lifted that on purpose.
    pub event: Option<Record>,
}

/// The action of an audit event, and the start of its detail.
type Trace = (&'static str, String);

/// The records of the source that [`find`] needs.
pub fn tables() -> [Range<Bytes>; 4] {
    [keys::site_rules(), keys::site_user(FIRST_ADMIN), keys::site_access_key(0), keys::site_job_binding(0)]
        .map(|sample| keys::site_table(&sample))
}

/// Compares a standby's cluster state with its source's [`tables`].
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn find(standby: &dyn View, source: &dyn View) -> Result<Vec<Revival>, ViewError> {
    let mut found = Vec::new();
    for grant in governance::rules(source)?.grants {
        if let Some(own) = records::get::<AccessRequest>(standby, &keys::site_request(grant.request))?
            && own.state == RequestState::Revoked
            && own.user == grant.user
            && own.policy == grant.policy
        {
            found.push(Revival { what: format!("grant {} of user {}", own.id, own.name), event: None });
        }
    }

    let suspects = differences(standby, source)?;
    if suspects.is_empty() {
        return Ok(found);
    }

    let mut last: BTreeMap<&String, Record> = BTreeMap::new();
    records::scan(standby, keys::site_event(true, 0)..keys::site_event(true, u64::MAX), |key, value| {
        let mut event: Event = codec::decode(value).map_err(|err| damaged(key, &err))?;
        event.take_origin();
        for ((action, start), what) in &suspects {
            if event.action == *action && event.detail.starts_with(start.as_str()) {
                last.insert(what, (Bytes::copy_from_slice(key), value.clone()));
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;

    found.extend(last.into_iter().map(|(what, event)| Revival { what: what.clone(), event: Some(event) }));
    Ok(found)
}

/// What gives access at the source and not at the standby, each with the event that would have revoked it.
fn differences(standby: &dyn View, source: &dyn View) -> Result<Vec<(Trace, String)>, ViewError> {
    let mut users = trust::users(source)?;
    users.retain(|user| !user.revoked);
    let names: BTreeMap<_, _> = users.iter().map(|user| (user.principal.id, &user.principal.name)).collect();

    let mut found = Vec::new();
    for key in access_keys::all(source)? {
        if let Some(name) = names.get(&key.user)
            && access_keys::key(standby, key.id)?.is_none()
        {
            let id = format!("key WEFT{:016X}", key.id);
            let what = format!("{id} of user {name}");
            found.push((("access-key-revoked", id), what));
        }
    }

    for binding in job_bindings::all(source)? {
        if let Some(name) = names.get(&binding.user)
            && job_bindings::find(standby, &binding.identity)?.is_none_or(|own| own.user != binding.user)
        {
            let what = format!("user {name}: {}", binding.identity);
            found.push((("job-unbound", what.clone()), format!("the binding of {what}")));
        }
    }

    let literals = literals_of(&governance::rules(source)?.policies);
    for theirs in users.iter().map(|user| &user.principal) {
        // Each cluster has its own first administrator, and only a sign-in sets the groups of a federated user.
        if theirs.id == FIRST_ADMIN || theirs.is_federated() {
            continue;
        }
        let Some(own) = access_keys::user(standby, theirs.id)? else { continue };

        let groups = narrowed('g', &theirs.groups, &own.principal.groups, &literals);
        let roles = narrowed('r', &theirs.roles, &own.principal.roles, &literals);
        let name = &theirs.name;
        if own.principal.name == *name && (groups != theirs.groups || roles != theirs.roles) {
            let what =
                format!("rights of user {name} (set groups [{}] and roles [{}])", groups.join(", "), roles.join(", "));
            found.push((("user-changed", format!("user {name}:")), what));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::principal::Principal;
    use crate::ids::PrincipalId;
    use crate::site::trust::User;

    #[test]
    fn a_missing_group_is_revoked_only_if_the_trail_says_so() {
        let site = |groups: Vec<String>| {
            let principal = Principal { id: PrincipalId(7), name: "bob".into(), groups, ..Principal::default() };
            let user = User { principal, until: 0, revoked: false };
            BTreeMap::from([(keys::site_user(PrincipalId(7)), codec::encode(&user))])
        };
        let source = site(vec!["risk".into()]);
        let mut standby = site(Vec::new());
        assert!(find(&standby, &source).unwrap().is_empty());

        let detail = "user bob: groups [], roles []".into();
        let event = codec::encode(&Event { action: "user-changed".into(), detail, ..Event::default() });
        standby.insert(keys::site_event(true, 3), event.clone());
        assert_eq!(find(&standby, &source).unwrap()[0].event, Some((keys::site_event(true, 3), event)));
        assert!(find(&standby, &site(Vec::new())).unwrap().is_empty());
    }
}
