//! The numbers that people type, after a restore or a rollback.

use weft_core::ids::{Ino, VolumeId};
use weft_core::site::numbers::NumberSkip;
use weft_proto::pb;

use crate::client::Client;
use crate::error::Result;
use crate::grpc::number_skip;
use crate::volume::Volume;

/// The events after which the contents at a volume's path may lack changes that were acknowledged there.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SlotHistory {
    /// No swap that this version of the cluster map shows is missing. See [`Volume::fence_file_at`].
    pub map_version: u64,
    /// All promotions and rollbacks among the volume and its clones, oldest first. `None` below feature level 12.
    pub swaps: Option<Vec<Swap>>,
    /// The latest restore or failover of the cluster.
    pub skip: Option<NumberSkip>,
}

/// A promotion or a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Swap {
    /// The first version of the cluster map that shows it.
    pub map_version: u64,
    /// The volume that left the slot, and may be deleted by now. `None` for a swap between two other slots.
    pub former: Option<VolumeId>,
}

impl Client {
    /// Makes the next version of every release and the next access request skip some numbers. Call it after the
    /// cluster has returned to a snapshot of its disks.
    ///
    /// # Errors
    /// The caller is no administrator; the feature level is below 6; no node replied within the deadline.
    pub async fn skip_numbers(&self) -> Result<NumberSkip> {
        let shared = &self.shared;
        shared.at_any_node(|addr, call| async move { shared.servers.skip_numbers(&addr, call).await }).await
    }
}

impl Volume {
    /// The highest version that was published in a directory under this volume's name, even if it was rolled back, and
    /// the latest occasion on which the cluster may have forgotten numbers.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn numbering(&self, ledger: Ino) -> Result<(u64, Option<NumberSkip>)> {
        let request = pb::NumberingRequest { slot: self.info.slot.0, dir: ledger.0, ..Default::default() };
        let reply = self.ask_numbering(&request).await?;
        Ok((reply.last_version, latest_skip(&reply)))
    }

    /// The history of the slot in [`Volume::info`]. It waits until no write by path can reach a former volume.
    ///
    /// # Errors
    /// The volume is purged, or no node replied within the deadline.
    pub async fn slot_history(&self) -> Result<SlotHistory> {
        let map_version = self.client.shared.topology.map().version;
        let request = pb::NumberingRequest { slot: self.info.slot.0, volume: self.info.id.0, ..Default::default() };
        let reply = self.ask_numbering(&request).await?;

        let parse = |wire: &pb::SlotSwap| Swap {
            map_version: wire.map_version,
            former: (wire.former != 0).then_some(VolumeId(wire.former)),
        };
        let swaps = reply.has_swaps.then(|| reply.swaps.iter().map(parse).collect());
        Ok(SlotHistory { map_version, swaps, skip: latest_skip(&reply) })
    }

    async fn ask_numbering(&self, request: &pb::NumberingRequest) -> Result<pb::NumberingReply> {
        let shared = &self.client.shared;
        shared
            .at_any_node(|addr, call| async move { shared.servers.numbering(&addr, call, request.clone()).await })
            .await
    }
}

fn latest_skip(reply: &pb::NumberingReply) -> Option<NumberSkip> {
    (reply.skipped > 0).then(|| number_skip(reply))
}
