//! The erasures and revocations that a standby hands to its source, whose image would otherwise undo them.

use bytes::Bytes;

use super::adopt::FIRST_ADMIN;
use super::{END, PageSize, Part, first_records};
use crate::governance::erasures::Erasure;
use crate::governance::hints::Birth;
use crate::ids::{PrincipalId, SpaceId, TenantId};
use crate::namespace::records::damaged;
use crate::namespace::restrictions::{Restriction, RestrictionSummary};
use crate::site::access_keys;
use crate::site::accounts::Account;
use crate::site::trust::User;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// A change that takes access away for good, and so can be repeated in any branch of a cluster's history.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Withdrawal {
    /// A directory or file of a space is erased.
    Tree(Birth),
    /// The cluster's record of an erasure.
    Erasure(Erasure),
    /// A user is revoked.
    User { id: PrincipalId, name: String },
}

impl Withdrawal {
    /// The directory or file that it erases.
    pub fn tree(&self) -> Option<Birth> {
        if let Withdrawal::Tree(tree) = self { Some(*tree) } else { None }
    }
}

/// Some withdrawals of a space or of the cluster state, and the key at which the next page starts; [`END`] after the last.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn page(view: &dyn View, space: SpaceId, from: &Bytes) -> Result<(Vec<Withdrawal>, Bytes), ViewError> {
    if space == Part::Cluster.space() {
        return cluster_page(view, from);
    }
    if !RestrictionSummary::of(view, space)?.has_erasures {
        return Ok((Vec::new(), END));
    }

    let changes = keys::restriction_change(space, 0)..keys::restriction_change(space, u64::MAX);
    let page = first_records(view, &[changes], from, &END, PageSize::LARGE)?;

    let mut list = Vec::new();
    for (key, value) in &page.records {
        let tree: Birth = codec::decode(value).map_err(|err| damaged(key, &err))?;
        if Restriction::of(view, space, tree)?.is_erased {
            list.push(Withdrawal::Tree(tree));
        }
    }
    Ok((list, page.end))
}

fn cluster_page(view: &dyn View, from: &Bytes) -> Result<(Vec<Withdrawal>, Bytes), ViewError> {
    let erasures = keys::site_table(&keys::site_erasure(0, 0, 0));
    let accounts = keys::site_table(&keys::site_account(TenantId(0), "", ""));
    let mut tables = [erasures.clone(), accounts.clone(), keys::site_table(&keys::site_user(FIRST_ADMIN))];
    tables.sort_by_key(|table| table.start.clone());
    let page = first_records(view, &tables, from, &END, PageSize::SMALL)?;

    let mut list = Vec::new();
    for (key, value) in &page.records {
        if erasures.contains(key) {
            list.push(Withdrawal::Erasure(codec::decode(value).map_err(|err| damaged(key, &err))?));
        } else if accounts.contains(key) {
            let account: Account = codec::decode(value).map_err(|err| damaged(key, &err))?;
            if !account.is_readmitted {
                list.extend(access_keys::user(view, account.user)?.and_then(revocation));
            }
        } else {
            // A sign-in that replaces a person's user revokes the former one, so only the account tells of a ban.
            let user: User = codec::decode(value).map_err(|err| damaged(key, &err))?;
            if !user.principal.is_federated() {
                list.extend(revocation(user));
            }
        }
    }
    Ok((list, page.end))
}

/// Each cluster has its own first administrator.
fn revocation(user: User) -> Option<Withdrawal> {
    let id = user.principal.id;
    (user.revoked && id != FIRST_ADMIN).then_some(Withdrawal::User { id, name: user.principal.name })
}
