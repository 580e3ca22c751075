//! Where the importing cluster puts the spaces of an image.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::{Description, Record};
use crate::ids::{GroupId, SpaceId, VolumeId};
use crate::refusal::Refusal;
use crate::site::{ClusterMap, ROOT_VOLUME, Volume};
use crate::{codec, keys};

/// The metadata group and the replication factor of each space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Layout {
    pub(crate) spaces: Vec<(SpaceId, (GroupId, u8))>,
}

impl Layout {
    /// Plans the layout of an image in the cluster `here`, whose map is `map`.
    ///
    /// A space keeps its group if it is in the map or in `pending`; the others go to the emptiest groups. Volumes with
    /// the source's default replication get this cluster's. The others keep theirs, as far as there are nodes for it.
    ///
    /// # Errors
    /// This cluster cannot hold the image.
    pub fn plan(
        image: &Description,
        here: &Description,
        map: &ClusterMap,
        pending: &[(SpaceId, GroupId)],
    ) -> Result<Layout, Refusal> {
        Layout::plan_with_owners(image, here, map, pending, &[])
    }

    /// As [`Layout::plan`], and gives each of the [`owners`](Layout::owners) a group to itself while one is empty.
    ///
    /// # Errors
    /// This cluster cannot hold the image.
    pub fn plan_with_owners(
        image: &Description,
        here: &Description,
        map: &ClusterMap,
        pending: &[(SpaceId, GroupId)],
        owners: &[SpaceId],
    ) -> Result<Layout, Refusal> {
        check_fits(image, here)?;

        let default_of =
            |volumes: &[Volume]| volumes.iter().find(|volume| volume.name == ROOT_VOLUME).map(|root| root.replication);
        let theirs = default_of(&image.volumes);
        let ours = default_of(&map.volumes).unwrap_or(1);
        let servers = u8::try_from(map.nodes.iter().filter(|node| node.chunk).count()).unwrap_or(u8::MAX);
        let factor = |volume: &Volume| match volume.replication {
            factor if Some(factor) == theirs => ours,
            factor => factor.min(servers.max(1)),
        };

        let mut placed: BTreeMap<SpaceId, (GroupId, u8)> =
            map.volumes.iter().map(|volume| (volume.space, (volume.group, volume.replication))).collect();
        let groups = map.groups.iter().map(|group| group.id).filter(|group| *group != GroupId::SYSTEM);
        let mut held: BTreeMap<GroupId, Vec<SpaceId>> = groups.map(|group| (group, Vec::new())).collect();
        let mut known: BTreeMap<SpaceId, GroupId> = pending.iter().copied().collect();
        known.extend(placed.iter().map(|(space, (group, _))| (*space, *group)));
        for (space, group) in &known {
            held.entry(*group).and_modify(|spaces| spaces.push(*space));
        }

        let is_owned = |spaces: &[SpaceId]| matches!(spaces, [space] if owners.contains(space));
        let (first, others): (Vec<_>, Vec<_>) = image.volumes.iter().partition(|volume| owners.contains(&volume.space));
        for volume in first.into_iter().chain(others) {
            if placed.contains_key(&volume.space) {
                continue;
            }
            let group = known.get(&volume.space).copied().or_else(|| {
                let (group, spaces) = held.iter_mut().min_by_key(|(_, spaces)| (is_owned(spaces), spaces.len()))?;
                spaces.push(volume.space);
                Some(*group)
            });
            let group = group.ok_or(Refusal::Busy { retry_after_ms: 200 })?;
            placed.insert(volume.space, (group, factor(volume)));
        }
        Ok(Layout { spaces: placed.into_iter().collect() })
    }

    /// The keys of the cluster state that name the [`owners`](Layout::owners).
    pub fn owner_keys() -> Range<Bytes> {
        keys::site_table(&keys::site_own_group(SpaceId(0)))
    }

    /// The spaces that, by these records of an image's cluster state, were created in a group of their own.
    pub fn owners(records: &[Record]) -> Vec<SpaceId> {
        let keys = Layout::owner_keys();
        records
            .iter()
            .filter(|(key, _)| keys.contains(key))
            .filter_map(|(_, value)| codec::decode(value).ok())
            .collect()
    }

    /// Whether another space is in the group of this one.
    pub fn shares_group(&self, space: SpaceId) -> bool {
        let (group, _) = self.of(space);
        self.spaces.iter().any(|(other, (theirs, _))| *other != space && *theirs == group)
    }

    /// The group and the replication factor of a space. Space 0 stands for the cluster state.
    pub fn of(&self, space: SpaceId) -> (GroupId, u8) {
        let found = self.spaces.binary_search_by_key(&space, |(space, _)| *space);
        found.map_or((GroupId::SYSTEM, 0), |at| self.spaces[at].1)
    }

    /// `pending`, with the spaces of this layout that are not in the map.
    pub fn pending(&self, map: &ClusterMap, pending: &[(SpaceId, GroupId)]) -> Vec<(SpaceId, GroupId)> {
        let mut all: BTreeMap<SpaceId, GroupId> = pending.iter().copied().collect();
        all.extend(self.spaces.iter().map(|(space, (group, _))| (*space, *group)));
        for volume in &map.volumes {
            all.remove(&volume.space);
        }
        all.into_iter().collect()
    }

    /// Gives the volumes among `records` their places.
    pub fn place(&self, records: &mut [Record]) {
        let sample = keys::site_volume(VolumeId(0));
        for (_, value) in records.iter_mut().filter(|(key, _)| keys::is_site_table(key, &sample)) {
            *value = self.placed(value).unwrap_or_else(|| value.clone());
        }
    }

    fn placed(&self, value: &[u8]) -> Option<Bytes> {
        let volume: Volume = codec::decode(value).ok()?;
        let (group, replication) = self.of(volume.space);
        Some(codec::encode(&Volume { group, replication, ..volume }))
    }
}

fn check_fits(image: &Description, here: &Description) -> Result<(), Refusal> {
    let name = &image.name;
    let why = if image.level > here.level {
        format!(
            "cluster {name} has feature level {}: install a newer weft here, and run `weft cluster upgrade`",
            image.level
        )
    } else if image.has_users && !here.has_users {
        format!("cluster {name} has users, and this one has no TLS, so it would open their data to everyone")
    } else if image.site == here.site {
        format!("this is cluster {name} itself: use a new cluster, from `weft cluster init`")
    } else {
        return Ok(());
    };
    Err(Refusal::Invalid { why })
}
