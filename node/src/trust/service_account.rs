//! Gives the program that embeds a metadata node the work and the credential of the cluster's service account.
//!
//! This grants nothing new: that program holds the CA's key. No request from the network leads here.

use std::sync::Arc;

use weft_core::governance::service_account::principal;
use weft_core::governance::uncovered::{self, PendingSearch};
use weft_core::ids::GroupId;
use weft_core::refusal::Refusal;
use weft_core::site::trust;
use weft_proto::trust::{Credential, Name, UserName, new_key};

use super::admin::{invalid, issue_time};
use super::{authority, recover_admin};
use crate::env::Clock;
use crate::meta::{Group, Groups};

/// The searches for derived data that this node should run: none unless it leads the system group.
///
/// # Errors
/// The store failed.
pub fn pending_searches(groups: &Groups) -> Result<Vec<PendingSearch>, Refusal> {
    match led_system_group(groups) {
        Some(group) => group.read_local(uncovered::pending),
        None => Ok(Vec::new()),
    }
}

/// Signs a credential for a new key.
///
/// # Errors
/// The node does not lead the system group, the cluster has no CA, or the clock is not set.
pub fn credential(groups: &Groups, clock: &dyn Clock, lifetime_s: u32) -> Result<Credential, Refusal> {
    let group = led_system_group(groups).ok_or_else(|| invalid("this node does not lead the cluster"))?;
    let record = group.read_local(trust::record)?.ok_or_else(|| invalid("the cluster has no CA"))?;
    let now = issue_time(clock)?;

    let key = new_key().map_err(|why| Refusal::from(&why))?;
    let subject = Name::User(UserName { site: groups.identity().site, principal: principal() });
    let certificate = authority::certify(&record, &subject, &key.public, now, now + i64::from(lifetime_s), None)?;
    Ok(recover_admin::credential(certificate, key))
}

fn led_system_group(groups: &Groups) -> Option<Arc<Group>> {
    groups.group(GroupId::SYSTEM).filter(|group| group.leading() && !group.is_frozen())
}
