//! Finds the keys, grants, job bindings, groups, roles and rights under policies that a standby has revoked, and that
//! its source's image has.
//!
//! Most of these revocations leave no record but an audit event. Only that tells them from what the source has added since.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::Record;
use super::adopt::FIRST_ADMIN;
use super::amend::{is_tightened, literals_of, narrowed};
use crate::governance::audit::{Event, MAX_TEXT};
use crate::governance::requests::{AccessRequest, RequestState};
use crate::governance::{Policy, strict};
use crate::ids::{SpaceId, VolumeId};
use crate::namespace::bindings::Bindings;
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

/// A policy that a standby's audit trail shows as attached.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attachment {
    /// The policy's name.
    pub policy: String,
    /// The volume.
    pub volume: VolumeId,
    /// From the volume's root, without a leading slash.
    pub path: String,
    /// As [`Revival::event`].
    pub event: Record,
}

impl Attachment {
    /// The key of the record that [`Attachment::is_in`] needs.
    pub fn key(space: SpaceId) -> Bytes {
        keys::bindings(space)
    }

    /// Whether the volume's `space` has it at the source.
    ///
    /// # Errors
    /// The store failed, or a record does not decode.
    pub fn is_in(&self, source: &dyn View, space: SpaceId) -> Result<bool, ViewError> {
        // An event cuts a long path, and has an inode's number for one that was too costly to find.
        let is_cut = self.path.len() + size_of::<char>() >= MAX_TEXT;
        let is_unknown = self.path.starts_with('#');

        Ok(Bindings::of(source, space)?.list.iter().any(|binding| {
            let names: Vec<_> =
                binding.bound.path.iter().map(|name| String::from_utf8_lossy(name.as_bytes())).collect();
            let path = names.join("/");
            let is_here = path == self.path || is_unknown || (is_cut && path.starts_with(&self.path));
            is_here && binding.bound.policy == self.policy && binding.holds_in(self.volume)
        }))
    }
}

/// The action of an audit event, and the start of its detail.
type Trace = (&'static str, String);

/// The records of the source that [`find`] needs.
pub fn tables() -> [Range<Bytes>; 5] {
    [
        keys::site_rules(),
        keys::site_strict_policies(),
        keys::site_user(FIRST_ADMIN),
        keys::site_access_key(0),
        keys::site_job_binding(0),
    ]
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

    let mut suspects = differences(standby, source)?;
    suspects.extend(tighter_policies(standby, source)?);
    if suspects.is_empty() {
        return Ok(found);
    }

    let mut last: BTreeMap<&String, Record> = BTreeMap::new();
    scan_changes(standby, |event, key, value| {
        for ((action, start), what) in &suspects {
            if event.action == *action && event.detail.starts_with(start.as_str()) {
                last.insert(what, (Bytes::copy_from_slice(key), value.clone()));
            }
        }
    })?;

    found.extend(last.into_iter().map(|(what, event)| Revival { what: what.clone(), event: Some(event) }));
    Ok(found)
}

/// The policies that were attached in a standby's history, and not detached again.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn attachments(standby: &dyn View) -> Result<Vec<Attachment>, ViewError> {
    let rules = governance::rules(standby)?;
    if rules.policies.is_empty() {
        return Ok(Vec::new());
    }

    let mut attached = BTreeMap::new();
    scan_changes(standby, |event, key, value| {
        // The events of attachments that follow from others go on after the name.
        let Some(policy) = event.detail.strip_prefix("policy ").and_then(|name| rules.policy(name)) else { return };
        let place = (policy.name.clone(), event.volume, event.path.trim_matches('/').to_string());
        if event.action == "policy-attached" {
            attached.insert(place, (Bytes::copy_from_slice(key), value.clone()));
        } else if event.action == "policy-detached" {
            attached.remove(&place);
        }
    })?;

    Ok(attached.into_iter().map(|((policy, volume, path), event)| Attachment { policy, volume, path, event }).collect())
}

/// Visits the audit events of changes, the oldest first, each with its key and stored form.
fn scan_changes(view: &dyn View, mut visit: impl FnMut(&Event, &[u8], &Bytes)) -> Result<(), ViewError> {
    records::scan(view, keys::site_event(true, 0)..keys::site_event(true, u64::MAX), |key, value| {
        let mut event: Event = codec::decode(value).map_err(|err| damaged(key, &err))?;
        event.take_origin();
        visit(&event, key, value);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(())
}

/// The policies that may allow more at the source than at the standby, each with the events that would have caused that.
fn tighter_policies(standby: &dyn View, source: &dyn View) -> Result<Vec<(Trace, String)>, ViewError> {
    let rules = governance::rules(standby)?;
    let own_strict = strict::names(standby)?;
    let their_strict = strict::names(source)?;

    let mut found = Vec::new();
    for theirs in governance::rules(source)?.policies {
        let Some(own) = rules.policy(&theirs.name) else { continue };
        let Policy { name, read, write, approvers, .. } = own;
        if is_tightened(&theirs, own) {
            let what =
                format!("rights under policy {name} (enforce read `{read}`, write `{write}`, approvers `{approvers}`)");
            for action in ["policy-created", "policy-changed"] {
                found.push(((action, format!("policy {name}, enforced:")), what.clone()));
            }
        }

        if own_strict.contains(name) && !their_strict.contains(name) {
            let what = format!("rights under policy {name} (make it strict)");
            found.push((("policy-changed", format!("policy {name}, strict")), what));
        }
    }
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

    #[test]
    fn tightened_and_attached_policies_are_found() {
        let site = |read: &str| {
            let policy = Policy { name: "risk".into(), read: read.parse().unwrap(), ..Policy::default() };
            let rules = governance::Rules { policies: vec![policy], ..governance::Rules::default() };
            BTreeMap::from([(keys::site_rules(), codec::encode(&rules))])
        };
        let event = |action: &str, path: &str, detail: &str| {
            codec::encode(&Event {
                action: action.into(),
                path: path.into(),
                detail: detail.into(),
                ..Event::default()
            })
        };

        let mut standby = site("g:a");
        standby.insert(keys::site_event(true, 1), event("policy-changed", "", "policy risk, enforced: read `g:a`"));
        assert_eq!(find(&standby, &site("g:a | g:b")).unwrap().len(), 1);
        assert!(find(&standby, &site("g:a")).unwrap().is_empty());

        standby.insert(keys::site_event(true, 2), event("policy-attached", "/d", "policy risk"));
        assert!(!attachments(&standby).unwrap()[0].is_in(&site("g:a"), SpaceId(1)).unwrap());
        standby.insert(keys::site_event(true, 3), event("policy-detached", "d", "policy risk"));
        assert!(attachments(&standby).unwrap().is_empty());
    }
}
