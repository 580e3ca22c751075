//! Changing the replication factor of volumes, and following the data that moves because of it.

use std::collections::BTreeSet;

use weft_core::ids::{GroupId, SpaceId, VolumeId};
use weft_core::site;

use crate::client::Client;
use crate::error::Result;
use crate::health::{self, ClusterState};

/// A change of the replication factor that the cluster has recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicationChange {
    /// The volumes that it applies to. Clones share chunks with their origin, so they change together.
    pub volumes: Vec<site::Volume>,
    map_version: u64,
}

/// How much of the data of a [`ReplicationChange`] has the new factor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicationProgress {
    /// Whether all of it has, including the data of snapshots.
    pub is_done: bool,
    /// Bytes that are known to lack it, not counting replicas.
    pub left_bytes: u64,
    /// Why the last attempt to copy some data failed. The cluster keeps trying.
    pub error: Option<String>,
}

impl Client {
    /// Sets the replication factor of a volume or, with `None`, of all volumes. New data gets it at once. Existing data
    /// is copied in the background: see [`Client::replication_progress`].
    ///
    /// # Errors
    /// The volume does not exist, the cluster has fewer chunk nodes than `replication`, or its feature level is below
    /// 6. Changing all volumes needs a cluster administrator.
    pub async fn set_replication(&self, volume: Option<&str>, replication: u8) -> Result<ReplicationChange> {
        let named = match volume {
            Some(name) => Some(self.volume(name).await?.info().clone()),
            None => None,
        };

        let shared = &self.shared;
        let id = named.as_ref().map_or(VolumeId(0), |named| named.id);
        let ask =
            |addr: String, call| async move { shared.servers.set_replication(&addr, call, id, replication).await };
        let map_version = shared.at_any_node(ask).await?;

        let is_changed = |volume: &site::Volume| named.as_ref().is_none_or(|named| named.space == volume.space);
        let volumes = self.volumes().await?.into_iter().filter(|volume| !volume.deleting && is_changed(volume));
        let volumes = volumes.map(|volume| site::Volume { replication, ..volume }).collect();
        Ok(ReplicationChange { volumes, map_version })
    }

    /// Asks the nodes how far a change has come.
    ///
    /// # Errors
    /// No node supplied the cluster map within the deadline.
    pub async fn replication_progress(&self, change: &ReplicationChange) -> Result<ReplicationProgress> {
        let map = self.refresh_map().await?;
        Ok(progress(change, &health::observe(self, &map).await))
    }
}

fn progress(change: &ReplicationChange, state: &ClusterState) -> ReplicationProgress {
    let groups: BTreeSet<GroupId> = change.volumes.iter().map(|volume| volume.group).collect();
    let knows_change = |group: &GroupId| {
        let leader = state.leader(*group).and_then(|(node, _)| state.reports.get(&node));
        leader.is_some_and(|leader| leader.map_version >= change.map_version)
    };

    let spaces: BTreeSet<SpaceId> = change.volumes.iter().map(|volume| volume.space).collect();
    let relocations = state.findings.values().flat_map(|findings| &findings.relocations);
    let pending: Vec<_> = relocations.filter(|relocation| spaces.contains(&relocation.space)).collect();

    ReplicationProgress {
        is_done: pending.is_empty() && groups.iter().all(knows_change),
        left_bytes: pending.iter().map(|relocation| relocation.left_bytes).sum(),
        error: pending.iter().find_map(|relocation| relocation.error.clone()),
    }
}
