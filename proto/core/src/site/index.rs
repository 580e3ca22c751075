//! Lookups in the cluster map. None searches it linearly: ids are found by binary search, and all else in an index that
//! is built once for each version of the map.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use super::{ClusterMap, Group, Node, NodeStatus, Pg, PgHistory, Volume};
use crate::ids::{GroupId, NodeId, PgId, ReplicaId, SpaceId, VolumeId};

impl ClusterMap {
    /// The node with this id.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        by_id(&self.nodes, id, |node| node.id)
    }

    /// The node of a chunk replica, unless it has a new incarnation.
    pub fn node_of(&self, replica: ReplicaId) -> Option<&Node> {
        self.node(replica.node).filter(|node| node.replica() == replica)
    }

    /// The metadata group with this id.
    pub fn group(&self, id: GroupId) -> Option<&Group> {
        by_id(&self.groups, id, |group| group.id)
    }

    /// The volume with this id.
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        by_id(&self.volumes, id, |volume| volume.id)
    }

    /// The placement group with this id.
    pub fn pg(&self, id: PgId) -> Option<&Pg> {
        by_id(&self.pgs, id, |pg| pg.id)
    }

    /// The history of a placement group.
    pub fn past(&self, id: PgId) -> Option<&PgHistory> {
        by_id(&self.pasts, id, |past| past.pg)
    }

    /// The number of volumes in each metadata group that has any.
    pub fn volumes_per_group(&self) -> BTreeMap<GroupId, usize> {
        let mut counts = BTreeMap::new();
        self.volumes.iter().for_each(|volume| *counts.entry(volume.group).or_default() += 1);
        counts
    }
}

pub(super) fn by_id<T, K: Ord>(sorted: &[T], id: K, id_of: impl FnMut(&T) -> K) -> Option<&T> {
    sorted.binary_search_by_key(&id, id_of).ok().map(|at| &sorted[at])
}

/// A cluster map with secondary indexes.
#[derive(Debug, Default)]
pub struct MapIndex {
    map: Arc<ClusterMap>,
    /// Positions in the map's list of volumes.
    by_space: BTreeMap<SpaceId, Vec<usize>>,
    by_name: BTreeMap<String, usize>,
    /// Positions in the map's list of placement groups.
    by_factor: BTreeMap<u8, Vec<usize>>,
    live_servers: usize,
    any_critically_full: bool,
}

impl MapIndex {
    /// Indexes a map.
    pub fn new(map: ClusterMap) -> MapIndex {
        let mut index = MapIndex {
            live_servers: map.nodes.iter().filter(|node| node.chunk && node.status != NodeStatus::Away).count(),
            any_critically_full: map.nodes.iter().any(|node| node.status == NodeStatus::Packed),
            ..MapIndex::default()
        };
        for (at, volume) in map.volumes.iter().enumerate() {
            index.by_space.entry(volume.space).or_default().push(at);
            if !volume.deleting {
                index.by_name.insert(volume.name.clone(), at);
            }
        }
        for (at, pg) in map.pgs.iter().enumerate() {
            index.by_factor.entry(pg.factor).or_default().push(at);
        }
        MapIndex { map: Arc::new(map), ..index }
    }

    /// The map itself.
    pub fn map(&self) -> &Arc<ClusterMap> {
        &self.map
    }

    /// The volumes of a space: a volume and its clones. They have one tenant and one metadata group.
    pub fn volumes_of(&self, space: SpaceId) -> impl Iterator<Item = &Volume> {
        self.by_space.get(&space).into_iter().flatten().map(|at| &self.map.volumes[*at])
    }

    /// The volume with this name that is not being deleted.
    pub fn volume_named(&self, name: &str) -> Option<&Volume> {
        self.by_name.get(name).map(|at| &self.map.volumes[*at])
    }

    /// The placement groups of a replication factor: all of them, or `limit` consecutive ones from a position that
    /// `random` chooses.
    pub fn sample_pgs(&self, factor: u8, limit: usize, random: u64) -> impl Iterator<Item = &Pg> {
        let all = self.by_factor.get(&factor).map_or(&[][..], Vec::as_slice);
        let (before, after) = all.split_at((random % all.len().max(1) as u64) as usize);
        after.iter().chain(before).take(limit).map(|at| &self.map.pgs[*at])
    }

    /// The number of chunk servers that are not down.
    pub fn live_servers(&self) -> usize {
        self.live_servers
    }

    /// Whether any node's disk is critically full.
    pub fn any_packed(&self) -> bool {
        self.any_critically_full
    }
}

impl Deref for MapIndex {
    type Target = ClusterMap;

    fn deref(&self) -> &ClusterMap {
        &self.map
    }
}
