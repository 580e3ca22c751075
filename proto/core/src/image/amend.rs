//! Amends an image with the erasures and revocations of a later one.
//!
//! Each function fails if a record cannot be read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::adopt::FIRST_ADMIN;
use crate::access::guard::split;
use crate::governance::erasures::Erasure;
use crate::governance::hints::Birth;
use crate::governance::requests::{AccessRequest, RequestState};
use crate::governance::{Counters, strict};
use crate::ids::{PrincipalId, SpaceId, TenantId};
use crate::namespace::records;
use crate::namespace::restrictions::{self, Restriction};
use crate::site::accounts::{self, Account};
use crate::site::trust::{self, User};
use crate::site::{access_keys, key_terms, numbers};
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
    /// The number of revoked access keys.
    pub keys: u64,
    /// The number of revoked grants.
    pub grants: u64,
    /// The access keys that stay, although another branch of the history lacks them.
    pub unproven_keys: BTreeSet<u64>,
    /// The policies that became strict later. They stay as they were.
    pub later_strict: BTreeSet<String>,
}

/// The records of a later cluster state that amend an earlier one.
pub struct LaterState(BTreeMap<Bytes, Bytes>);

impl LaterState {
    /// Copies them from the cluster state of an image.
    pub fn read(view: &dyn View) -> Result<LaterState, ViewError> {
        let samples = [
            keys::site_number_skip(),
            keys::site_counters(),
            keys::site_strict_policies(),
            keys::site_user(FIRST_ADMIN),
            keys::site_access_key(0),
            keys::site_account(TenantId(0), "", ""),
            keys::site_request(0),
            keys::site_erasure(0, 0, 0),
        ];

        let mut all = BTreeMap::new();
        for table in samples.iter().map(|sample| keys::site_table(sample)) {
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

    /// Repeats its revocations in an earlier cluster state.
    pub fn revoke(
        &self,
        out: &mut Overlay<'_>,
        is_same_site: bool,
        withdrawn: &mut Withdrawn,
    ) -> Result<(), ViewError> {
        // A missing record proves its removal only in a state that descends from the earlier one without a loss.
        let is_descendant = is_same_site
            && numbers::latest(&self.0)?.map(|skip| skip.count) == numbers::latest(out)?.map(|skip| skip.count)
            && Counters::read(&self.0)?.changes >= Counters::read(out)?.changes;

        self.revoke_users(out, withdrawn)?;
        self.update_accounts(out)?;
        self.revoke_keys(out, is_descendant, withdrawn)?;
        self.revoke_grants(out, is_descendant, withdrawn)?;

        let known = strict::names(out)?;
        withdrawn.later_strict.extend(strict::names(&self.0)?.into_iter().filter(|name| !known.contains(name)));
        Ok(())
    }

    /// A revoked key leaves no record. A session ends in any case, since its user can sign in again.
    fn revoke_keys(
        &self,
        out: &mut Overlay<'_>,
        is_descendant: bool,
        withdrawn: &mut Withdrawn,
    ) -> Result<(), ViewError> {
        for key in access_keys::all(out)? {
            if access_keys::key(&self.0, key.id)?.is_some() {
                continue;
            }

            let is_session = key_terms::of(out, key.id)?.is_session;
            if is_descendant || is_session {
                withdrawn.keys += u64::from(!is_session);
                withdrawn.unproven_keys.remove(&key.id);
                out.remove(keys::site_access_key(key.id));
                out.remove(keys::site_key_terms(key.id));
            } else {
                withdrawn.unproven_keys.insert(key.id);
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

    fn revoke_grants(
        &self,
        out: &mut Overlay<'_>,
        is_descendant: bool,
        withdrawn: &mut Withdrawn,
    ) -> Result<(), ViewError> {
        let mut rules = governance::rules(out)?;
        let count = rules.grants.len();

        for grant in std::mem::take(&mut rules.grants) {
            let key = keys::site_request(grant.request);
            // A request is forgotten only once its grant has ended.
            let later = records::get::<AccessRequest>(&self.0, &key)?;
            if later.as_ref().map_or(!is_descendant, |later| later.state != RequestState::Revoked) {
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

/// Erases directories in the records of a space.
pub fn erase(out: &mut Overlay<'_>, space: SpaceId, dirs: &[Birth]) -> Result<(), ViewError> {
    for dir in dirs {
        if !Restriction::of(out, space, *dir)?.is_erased {
            let stored = split(restrictions::store(out, space, &[(*dir, Restriction::erased())]))?;
            stored.map_err(|refusal| ViewError(refusal.to_string()))?;
        }
    }
    Ok(())
}

fn is_revoked(view: &dyn View, id: PrincipalId) -> Result<bool, ViewError> {
    Ok(matches!(access_keys::user(view, id)?, Some(User { revoked: true, .. })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::governance::{Grant, Rules};
    use crate::time::Timestamp;

    #[test]
    fn a_missing_record_revokes_only_in_an_unbroken_history() {
        let grant = Grant { request: 1, user: PrincipalId(2), policy: "p".into(), until: 9 };
        let rules = Rules { grants: vec![grant], ..Rules::default() };
        let earlier = BTreeMap::from([(keys::site_rules(), codec::encode(&rules))]);
        let revoked = |later: BTreeMap<Bytes, Bytes>, is_same_site: bool| {
            let mut withdrawn = Withdrawn::default();
            LaterState::read(&later)
                .unwrap()
                .revoke(&mut Overlay::new(&earlier), is_same_site, &mut withdrawn)
                .unwrap();
            withdrawn.grants
        };

        let skip = numbers::NumberSkip::new(Timestamp::default(), 1000);
        assert_eq!(revoked(BTreeMap::new(), true), 1);
        assert_eq!(revoked(BTreeMap::new(), false), 0);
        assert_eq!(revoked(BTreeMap::from([(keys::site_number_skip(), codec::encode(&skip))]), true), 0);
    }
}
