//! Changing the replication factor of volumes, and following the data that moves because of it.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_core::ids::{GroupId, SpaceId, VolumeId};
use weft_core::refusal::Refusal;
use weft_core::site::{self, ClusterMap};

use crate::client::Client;
use crate::error::Result;
use crate::findings::Relocation;
use crate::health::{self, ClusterState};
use crate::stall::{LONG_GRACE, StallTimer, stalled};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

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

    /// Waits until all data of a change has the new factor. `report` sees each state before that.
    ///
    /// # Errors
    /// As [`Client::replication_progress`]; EBUSY if the factor is changed again. [`crate::Reason::Stalled`] if lost
    /// data or full disks keep the rest from being copied.
    pub async fn wait_for_replication(
        &self,
        change: &ReplicationChange,
        mut report: impl FnMut(&ReplicationProgress),
    ) -> Result<()> {
        let mut timer = StallTimer::default();
        let mut least_bytes = u64::MAX;
        loop {
            let map = self.refresh_map().await?;
            require_unchanged(change, &map)?;
            let state = health::observe(self, &map).await;
            let now = progress(change, &state);
            if now.is_done {
                return Ok(());
            }
            report(&now);

            let stall = pending(change, &state).into_iter().find(|relocation| relocation.is_stalled);
            let is_advancing = now.left_bytes < least_bytes;
            least_bytes = if stall.is_some() { least_bytes.min(now.left_bytes) } else { u64::MAX };
            if timer.observe(stall.is_some() && !is_advancing) >= LONG_GRACE {
                let why = stall.and_then(|stall| stall.error.as_deref()).unwrap_or_default();
                return Err(stalled(format!(
                    "some data cannot be copied: {why}. Free space, or delete the lost files that `weft fsck` lists"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The nodes report on the present factor, so after another change their progress says nothing of this one.
fn require_unchanged(change: &ReplicationChange, map: &ClusterMap) -> Result<()> {
    if map.version < change.map_version {
        return Ok(());
    }

    for wanted in &change.volumes {
        if let Some(now) = map.volume(wanted.id).filter(|now| now.replication != wanted.replication) {
            let why = format!("the replication of volume {} was changed to {} meanwhile", now.name, now.replication);
            return Err(Refusal::InUse { why }.into());
        }
    }
    Ok(())
}

fn pending<'a>(change: &ReplicationChange, state: &'a ClusterState) -> Vec<&'a Relocation> {
    let spaces: BTreeSet<SpaceId> = change.volumes.iter().map(|volume| volume.space).collect();
    let relocations = state.findings.values().flat_map(|findings| &findings.relocations);
    relocations.filter(|relocation| spaces.contains(&relocation.space)).collect()
}

fn progress(change: &ReplicationChange, state: &ClusterState) -> ReplicationProgress {
    let groups: BTreeSet<GroupId> = change.volumes.iter().map(|volume| volume.group).collect();
    let knows_change = |group: &GroupId| {
        let leader = state.leader(*group).and_then(|(node, _)| state.reports.get(&node));
        leader.is_some_and(|leader| leader.map_version >= change.map_version)
    };

    let pending = pending(change, state);
    ReplicationProgress {
        is_done: pending.is_empty() && groups.iter().all(knows_change),
        left_bytes: pending.iter().map(|relocation| relocation.left_bytes).sum(),
        error: pending.iter().find_map(|relocation| relocation.error.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_change_ends_the_wait_for_an_earlier_one() {
        let volumes = |replication| vec![site::Volume { id: VolumeId(2), replication, ..site::Volume::default() }];
        let change = ReplicationChange { volumes: volumes(3), map_version: 7 };
        let goes_on = |version, replication| {
            let map = ClusterMap { version, volumes: volumes(replication), ..ClusterMap::default() };
            require_unchanged(&change, &map).is_ok()
        };
        assert_eq!([goes_on(6, 1), goes_on(7, 3), goes_on(8, 1)], [true, true, false]);
    }
}
