//! Finds a standby's erasures and revocations that its source's image lacks. Below feature level 12 they cannot be handed over.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::adopt::FIRST_ADMIN;
use super::withdrawals::{self, Withdrawal};
use super::{END, Part, START};
use crate::governance::erasures::{Erasure, find};
use crate::namespace::records::{self, damaged};
use crate::site::access_keys;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The keys of the erasures in the cluster state.
pub fn table() -> Range<Bytes> {
    keys::site_table(&keys::site_erasure(0, 0, 0))
}

/// All erasures of a cluster.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn erasures(view: &dyn View) -> Result<Vec<Erasure>, ViewError> {
    let mut all: Vec<Erasure> = Vec::new();
    records::scan(view, table(), |key, value| {
        all.push(codec::decode(value).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(all)
}

/// The standby's erasures that the source has neither recorded nor repeated. `source` has its [`table`].
///
/// # Errors
/// As [`erasures`].
pub fn missing(standby: &dyn View, source: &BTreeMap<Bytes, Bytes>) -> Result<Vec<Erasure>, ViewError> {
    let mut lost = Vec::new();
    for erasure in erasures(standby)? {
        let ours = find(standby, None, &erasure.path, erasure.version)?;
        let theirs = find(source, None, &erasure.path, erasure.version)?;

        // Another record that both sites have may be about an earlier release with the same path and number.
        let repeats = |other: &Erasure| !ours.contains(other) && erasure.may_have_digest(&other.digest);
        if !theirs.iter().any(|other| other.time == erasure.time || repeats(other)) {
            lost.push(erasure);
        }
    }
    Ok(lost)
}

/// The keys of the users in the cluster state.
pub fn users() -> Range<Bytes> {
    keys::site_table(&keys::site_user(FIRST_ADMIN))
}

/// The names of the users that the standby has revoked, and that the source admits. `source` has its [`users`].
///
/// # Errors
/// As [`erasures`].
pub fn revived(standby: &dyn View, source: &BTreeMap<Bytes, Bytes>) -> Result<Vec<String>, ViewError> {
    let mut names = Vec::new();
    let mut from = START;
    while from != END {
        let (list, next) = withdrawals::page(standby, Part::Cluster.space(), &from)?;
        for withdrawal in list {
            if let Withdrawal::User { id, name } = withdrawal
                && access_keys::user(source, id)?.is_some_and(|user| !user.revoked && user.principal.name == name)
            {
                names.push(name);
            }
        }
        from = next;
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::access::principal::Principal;
    use crate::ids::PrincipalId;
    use crate::site::trust::User;

    fn site(erased: &[(i64, &str)]) -> BTreeMap<Bytes, Bytes> {
        let mut all = BTreeMap::new();
        for &(time, digest) in erased {
            let erasure = Erasure { path: "/d".into(), version: 1, digest: digest.into(), time, ..Erasure::default() };
            all.insert(keys::site_erasure(xxh3_64(b"/d"), 1, time as u64), codec::encode(&erasure));
        }
        all
    }

    #[test]
    fn a_revoked_user_is_revived_only_by_a_source_that_admits_it() {
        let site = |name: &str, revoked| {
            let principal = Principal { id: PrincipalId(7), name: name.into(), ..Principal::default() };
            let user = User { principal, until: 0, revoked };
            BTreeMap::from([(keys::site_user(PrincipalId(7)), codec::encode(&user))])
        };
        let standby = site("bob", true);

        assert_eq!(revived(&standby, &site("bob", false)).unwrap(), ["bob"]);
        for source in [site("bob", true), site("another", false), BTreeMap::new()] {
            assert!(revived(&standby, &source).unwrap().is_empty());
        }
    }

    #[test]
    fn an_erasure_is_missing_until_the_source_repeats_it() {
        let standby = site(&[(1, "a"), (2, "a")]);
        let count = |source: &[(i64, &str)]| missing(&standby, &site(source)).unwrap().len();

        assert_eq!(count(&[]), 2);
        assert_eq!(count(&[(1, "a")]), 1);
        assert_eq!(count(&[(1, "a"), (3, "b")]), 1);
        assert_eq!(count(&[(1, "a"), (3, "a")]), 0);
        assert_eq!(count(&[(1, "a"), (2, "a")]), 0);
    }
}
