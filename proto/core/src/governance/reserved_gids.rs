//! The groups that ACLs may name: those shared with here, or at the sources of mirrors. Nodes get them with the rules.
//!
//! Sites reserve gids independently, so two groups may have one. Their members are refused in mirrored volumes.

use bytes::Bytes;

use super::Rules;
use super::change::{Context, invalid};
use crate::access::group_gids::{full_name, hash};
use crate::access::principal::Principal;
use crate::codec::{self, CodecError};
use crate::ids::{SpaceId, TenantId};
use crate::keys;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::records::get;
use crate::view::{View, ViewError};

const MAX_PER_TENANT: usize = 4096;

/// One record of the system group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservedGids {
    /// Sorted. Each name is `GROUP` or `TENANT/GROUP`.
    pub(crate) groups: Vec<(u32, String)>,
    /// The spaces whose ACLs may come from another site.
    pub(crate) mirrored: Vec<SpaceId>,
}

impl ReservedGids {
    /// Reads the record.
    ///
    /// # Errors
    /// The store failed, or the record does not decode.
    pub fn read(view: &dyn View) -> Result<ReservedGids, ViewError> {
        Ok(get(view, &keys::site_reserved_gids())?.unwrap_or_default())
    }

    /// For a heartbeat's reply.
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// A leader of an earlier release sends no bytes.
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<ReservedGids, CodecError> {
        if bytes.is_empty() { Ok(ReservedGids::default()) } else { codec::decode(bytes) }
    }

    /// Whether no group has a reserved gid.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// The groups that a volume of this tenant can be shared with.
    pub fn names(&self, rules: &Rules, tenant: TenantId) -> Vec<String> {
        self.groups.iter().map(|group| &group.1).filter(|name| can_share(rules, tenant, name)).cloned().collect()
    }

    /// Whether these groups of a mirror's source are recorded.
    pub fn covers(&self, space: SpaceId, names: &[String]) -> bool {
        self.mirrored.contains(&space) && names.iter().all(|name| self.holders(hash(name)).any(|held| held == name))
    }

    /// Checks that the ACLs of a space cannot mistake one of the user's groups for another site's.
    ///
    /// # Errors
    /// [`Refusal::NotTrusted`].
    pub fn check(&self, rules: &Rules, user: &Principal, space: SpaceId, tenant: TenantId) -> Result<(), Refusal> {
        if !self.mirrored.contains(&space) {
            return Ok(());
        }

        for name in user.groups.iter().filter_map(|group| full_name(rules, user.tenant, group)) {
            if self.holders(hash(&name)).any(|held| *held != name && can_share(rules, tenant, held)) {
                let why = format!(
                    "this volume comes from another site, and your group {name} has the gid of a different group: ask \
                     an administrator to move its members to a group with another name"
                );
                return Err(Refusal::NotTrusted { why });
            }
        }
        Ok(())
    }

    pub(crate) fn gids(&self) -> impl Iterator<Item = u32> {
        self.groups.iter().map(|group| group.0)
    }

    /// Returns whether it is new.
    pub(crate) fn insert(&mut self, name: &str) -> bool {
        let group = (hash(name), name.to_string());
        let Err(place) = self.groups.binary_search(&group) else { return false };
        self.groups.insert(place, group);
        true
    }

    fn holders(&self, gid: u32) -> impl Iterator<Item = &String> {
        let first = self.groups.partition_point(|group| group.0 < gid);
        self.groups[first..].iter().take_while(move |group| group.0 == gid).map(|group| &group.1)
    }

    fn store(&self, cx: &mut Context<'_, '_>) {
        cx.out.put(keys::site_reserved_gids(), self.encode());
        cx.rules.version += 1;
    }
}

/// Adds a group of this cluster.
pub(super) fn add(cx: &mut Context<'_, '_>, name: &str) -> Result<(), Fail> {
    let mut reserved = ReservedGids::read(cx.out)?;
    if !reserved.insert(name) {
        return Ok(());
    }
    if reserved.holders(hash(name)).count() > 1 {
        return Err(invalid(format!("group {name} would have the gid of another site's group: give it another name")));
    }

    let count = reserved.groups.iter().filter(|group| tenant_of(&group.1) == tenant_of(name)).count();
    Refusal::check_size("the list of a tenant's groups with shares", count as u64, MAX_PER_TENANT as u64)?;
    reserved.store(cx);
    Ok(())
}

/// Adds the groups of a mirror's source.
pub(super) fn add_mirrored(cx: &mut Context<'_, '_>, space: SpaceId, names: &[String]) -> Result<(), Fail> {
    let mut reserved = ReservedGids::read(cx.out)?;
    if !reserved.mirrored.contains(&space) {
        reserved.mirrored.push(space);
    }
    for name in names {
        reserved.insert(name);
    }

    reserved.store(cx);
    Ok(())
}

fn tenant_of(name: &str) -> Option<&str> {
    name.split_once('/').map(|parts| parts.0)
}

fn can_share(rules: &Rules, volume_tenant: TenantId, name: &str) -> bool {
    match (rules.tenant(volume_tenant), tenant_of(name)) {
        (Some(owner), Some(tenant)) => owner.name == tenant,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_with_the_gid_of_another_sites_is_refused_only_in_mirrors() {
        // These names have the same hash.
        let [theirs, ours] = ["team11146", "team45354"];
        let mut reserved = ReservedGids { groups: Vec::new(), mirrored: vec![SpaceId(1)] };
        reserved.insert(theirs);
        assert!(reserved.covers(SpaceId(1), &[theirs.into()]));
        assert!(!reserved.covers(SpaceId(1), &[ours.into()]));

        let admits = |group: &str, space| {
            let user = Principal { groups: vec![group.into()], ..Principal::default() };
            reserved.check(&Rules::default(), &user, SpaceId(space), TenantId(0)).is_ok()
        };
        assert_eq!([admits(theirs, 1), admits(ours, 1), admits(ours, 2)], [true, false, true]);
    }
}
