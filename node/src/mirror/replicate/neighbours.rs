//! Finds chunks of the source that another local volume already has, so that they are copied instead of transferred.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_core::ids::{ChunkId, SpaceId};
use weft_core::mirror::{self, DestinationState, MirrorState, copies};

use super::Replicator;
use crate::chunk::index::ChunkKey;
use crate::meta::Group;

/// Maximum other spaces searched for a chunk before it is requested from the source. Each costs a few record lookups.
const NEIGHBOURS: usize = 16;

impl Replicator {
    /// The spaces of other volumes that mirror the same site. They have the same chunks if a volume was cloned there or
    /// is mirrored twice. Other tenants' volumes are excluded, or their data could be obtained by chunk id.
    pub(super) fn neighbours(&self, target: &DestinationState) -> Vec<(Arc<Group>, SpaceId)> {
        let map = self.mirrors.map.get();
        let Some(own) = map.volume(self.volume) else { return Vec::new() };
        let is_near =
            |state: MirrorState| state.target.is_some_and(|other| other.follows() && other.site == target.site);
        let mut found: BTreeMap<SpaceId, Arc<Group>> = BTreeMap::new();
        for volume in map.volumes.iter().filter(|volume| volume.space != own.space && volume.tenant == own.tenant) {
            // Skip groups without a local replica; their chunks are transferred instead.
            let Some(group) = self.mirrors.groups.group(volume.group) else { continue };
            if found.len() < NEIGHBOURS
                && group.read_local(|view| mirror::read_state(view, volume.id)).is_ok_and(is_near)
            {
                found.insert(volume.space, group);
            }
        }
        found.into_iter().map(|(space, group)| (group, space)).collect()
    }
}

/// Finds a copy of an origin chunk in another local space.
pub(super) fn find_near(neighbours: &[(Arc<Group>, SpaceId)], origin: ChunkId, len: u32) -> Option<ChunkKey> {
    neighbours.iter().find_map(|(group, space)| {
        let copy = group.read_local(|view| copies::find(view, *space, origin)).ok()??;
        (copy.len == len).then_some(ChunkKey { pg: copy.pg, space: *space, chunk: copy.chunk })
    })
}
