//! Chooses the metadata group of a new volume, and keeps other volumes out of a group that one has to itself.
//!
//! The claim belongs to the space, so it covers clones, outlasts a rollback, and ends with the space's last volume.

use std::collections::{BTreeMap, BTreeSet};

use super::{Volume, records};
use crate::ids::{GroupId, SpaceId};
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The groups that take no further volumes. A restore can put other spaces beside one with a claim, which is then void.
/// The root volume has no claim, so one group always remains.
///
/// # Errors
/// The store failed.
pub fn own_groups(view: &dyn View, volumes: &[Volume]) -> Result<BTreeSet<GroupId>, ViewError> {
    let claims: BTreeSet<SpaceId> = records::table(view, &keys::site_own_group(SpaceId(0)))?.into_iter().collect();
    let (owners, others): (Vec<_>, Vec<_>) = volumes.iter().partition(|volume| claims.contains(&volume.space));

    let mut groups: BTreeSet<GroupId> = owners.iter().map(|volume| volume.group).collect();
    for volume in others {
        groups.remove(&volume.group);
    }
    Ok(groups)
}

/// The group with the fewest volumes, of those that take any.
pub(super) fn emptiest(view: &dyn View) -> Result<GroupId, Fail> {
    let volumes = records::volumes(view)?;
    let own = own_groups(view, &volumes)?;
    let mut loads: BTreeMap<GroupId, usize> = BTreeMap::new();
    volumes.iter().for_each(|volume| *loads.entry(volume.group).or_default() += 1);

    let groups = records::groups(view)?.into_iter().map(|group| group.id);
    let shared = groups.filter(|group| *group != GroupId::SYSTEM && !own.contains(group));
    let none = || Refusal::NotServed { what: "volumes: the cluster has no metadata group for them".into() }.into();
    shared.min_by_key(|group| (loads.get(group).copied(), *group)).ok_or_else(none)
}

/// Claims the group of a volume that this entry has created. `Busy` if no group was empty.
pub(super) fn claim(out: &mut Overlay<'_>, volume: &Volume) -> Result<(), Fail> {
    if records::volumes(out)?.iter().any(|other| other.group == volume.group && other.space != volume.space) {
        return Err(Refusal::Busy { retry_after_ms: 200 }.into());
    }
    out.put(keys::site_own_group(volume.space), codec::encode(&volume.space));
    Ok(())
}

/// Ends the claim of a space that has no volume left.
pub(super) fn release(out: &mut Overlay<'_>, space: SpaceId) -> Result<(), ViewError> {
    let key = keys::site_own_group(space);
    if out.get(&key)?.is_some() && records::volumes(out)?.iter().all(|volume| volume.space != space) {
        out.remove(key);
    }
    Ok(())
}
