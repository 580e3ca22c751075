//! Decides a session's leases again when the rules change, and recalls only those that they no longer allow.
//!
//! Invariant: no lease is renewed on an outdated decision. The review precedes the renewal, so a client that does not
//! ask for one needs none: its leases expire.

use std::sync::Arc;

use tokio::time::Instant;
use weft_core::broken::Bug;
use weft_core::entry::Cred;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::lease::{self, LeaseInfo};
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;
use weft_core::view::{View, ViewError};

use super::Request;
use crate::meta::{Group, SessionKey};

/// The facts outside the group's records on which all leases of a session were decided. A new leader knows none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Basis {
    /// The user's groups and roles. They also decide file permissions, so no cached answer outlasts a change of them.
    membership: (Vec<String>, Vec<String>),
    /// `None` if the leases differ in that.
    rules: Option<RulesState>,
    /// Whether the client serves guests. Only a request for a lease says so.
    has_guests: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RulesState {
    version: u64,
    ended_grants: usize,
    strict: Arc<[String]>,
}

/// What a renewal does to the session's leases in a guarded space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Review {
    Keep,
    Decide { as_guest: bool },
    RecallAll,
}

impl Basis {
    /// The basis of a session that has got a further lease on this one.
    fn joined(self, held: Option<Basis>) -> Option<Basis> {
        let held = held.filter(|held| held.membership == self.membership)?;
        Some(if self.rules == held.rules { self } else { Basis { rules: None, ..self } })
    }

    /// Makes this the basis of a session, and returns what its leases need for that.
    fn replace(self, held: &mut Option<Basis>) -> Review {
        let has_guests = held.as_ref().and_then(|held| held.has_guests);
        let review = match held.take().filter(|held| held.membership == self.membership) {
            None => Review::RecallAll,
            Some(held) if held.rules == self.rules => Review::Keep,
            Some(_) => Review::Decide { as_guest: has_guests.unwrap_or(true) },
        };
        *held = Some(Basis { has_guests, ..self });
        review
    }
}

impl Request<'_> {
    /// Call it before the request is decided: a grant may end in between.
    pub(crate) fn basis(&self, lease_asker: Option<&Cred>) -> Basis {
        let now = self.enforcer.clock.now().secs;
        let ended_grants = self.rules.grants.iter().filter(|grant| grant.until <= now).count();
        Basis {
            membership: (self.user.groups.clone(), self.user.roles.clone()),
            rules: Some(RulesState { version: self.rules.version, ended_grants, strict: self.strict.clone() }),
            has_guests: lease_asker.map(Cred::is_guest),
        }
    }

    /// Precedes the renewal of a session's leases. The records must be current.
    pub(crate) fn review_leases(&self, group: &Group, key: SessionKey, cred: &Cred) -> Result<(), Refusal> {
        let review = self.basis(None).replace(group.leases().lock().basis(key));
        if review == Review::Keep || self.rules.version == 0 || Bug::ReviewSkipped.is_on() {
            return Ok(());
        }

        let outdated = group.read_local(|view| self.outdated_leases(view, key, cred, review));
        let mut table = group.leases().lock();
        let outdated = outdated.inspect_err(|_| *table.basis(key) = None)?;
        for lease in &outdated {
            table.ask_back(key, (lease.volume, lease.dir), Instant::now());
        }
        group.lease_counts().recalled(outdated.len());
        Ok(())
    }

    fn outdated_leases(
        &self,
        view: &dyn View,
        (client, space): SessionKey,
        cred: &Cred,
        review: Review,
    ) -> Result<Vec<LeaseInfo>, ViewError> {
        if !Guard::exists(view, space)? {
            return Ok(Vec::new());
        }
        let leases = lease::of_session(view, client, space)?;
        let Review::Decide { as_guest } = review else { return Ok(leases) };
        let cred = if as_guest { cred.clone().into_guest() } else { cred.clone() };

        let mut outdated = Vec::new();
        for leases in leases.chunk_by(|one, other| one.volume == other.volume) {
            let request = self.for_volume(leases[0].volume);
            let Some((_, guard)) = Guard::of_volume(view, request.volume)? else { continue };
            let may_defer = request.check_tenant(view, &Op::LeaseForRemoval { dirs: Vec::new() })?.is_ok();

            let mut judge = request.judge(view, &guard, &cred);
            for lease in leases {
                if !(judge.may_keep(lease)? && (lease.shared || may_defer)) {
                    outdated.push(*lease);
                }
            }
        }
        Ok(outdated)
    }
}

impl Group {
    /// Precedes the proposal of a lease. A session that has none starts on the basis of that request.
    pub(crate) async fn begin_basis(&self, key: SessionKey, basis: &Basis) -> Result<(), Refusal> {
        let held = self.leases().lock().basis(key).clone();
        let is_unknown = basis.clone().joined(held).is_none();
        if is_unknown && self.read(|view| lease::of_session(view, key.0, key.1)).await?.is_empty() {
            *self.leases().lock().basis(key) = Some(basis.clone());
        }
        Ok(())
    }

    /// Follows the proposal of a lease, which a review under newer rules may have overtaken.
    pub(crate) fn join_basis(&self, key: SessionKey, basis: Basis) {
        let mut table = self.leases().lock();
        let held = table.basis(key);
        *held = basis.joined(held.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn basis(group: &str, version: u64, has_guests: Option<bool>) -> Basis {
        let rules = Some(RulesState { version, ..RulesState::default() });
        Basis { membership: (vec![group.into()], Vec::new()), rules, has_guests }
    }

    #[test]
    fn leases_are_decided_once_for_each_change_of_the_rules() {
        let mut held = Some(basis("risk", 1, Some(false)));
        assert_eq!(basis("risk", 1, None).replace(&mut held), Review::Keep);
        assert_eq!(basis("risk", 2, None).replace(&mut held), Review::Decide { as_guest: false });
        assert_eq!(basis("risk", 2, None).replace(&mut held), Review::Keep);
        assert_eq!(basis("sales", 3, None).replace(&mut held), Review::RecallAll);
    }

    #[test]
    fn a_lease_that_a_review_has_overtaken_gets_the_next() {
        let reviewed = Some(basis("risk", 2, Some(true)));

        let mut held = basis("risk", 1, Some(true)).joined(reviewed.clone());
        assert_eq!(basis("risk", 2, None).replace(&mut held), Review::Decide { as_guest: true });

        let mut held = basis("sales", 1, Some(true)).joined(reviewed);
        assert_eq!(basis("risk", 2, None).replace(&mut held), Review::RecallAll);
    }

    #[test]
    fn a_new_leader_trusts_no_earlier_lease() {
        let mut held = basis("risk", 1, Some(false)).joined(None);
        assert_eq!(basis("risk", 1, None).replace(&mut held), Review::RecallAll);
        assert_eq!(basis("risk", 2, None).replace(&mut held), Review::Decide { as_guest: true });
    }
}
