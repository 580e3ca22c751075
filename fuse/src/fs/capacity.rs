//! STATFS: the capacity that `df` shows.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weft_client::Volume;
use weft_client::site::NodeStatus;

use super::{FsResult, State};
use crate::request::{NodeId, Process, Statfs};

/// The size shown for a volume without a quota when no node reports free space.
const UNLIMITED_BYTES: u64 = 1 << 50;
const UNLIMITED_INODES: u64 = 1 << 40;
/// How long the nodes' free space is cached. It is never exact anyway, because other volumes share it.
const FREE_SPACE_TTL: Duration = Duration::from_secs(5);
/// The timeout for a node's reply.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// The cached total of free bytes on all chunk servers.
#[derive(Default)]
pub(super) struct Capacity(tokio::sync::Mutex<Option<(Instant, u64)>>);

impl State {
    pub(super) async fn statfs(&self, process: Process, node: NodeId) -> FsResult<Statfs> {
        let place = self.inode_ref(node)?;
        let used = place.volume.statfs(&self.cred(process)).await?;
        let copies = u64::from(place.volume.info().replication.max(1));
        let free_disks = match self.capacity.free(&place.volume).await {
            0 => UNLIMITED_BYTES,
            free => free / copies,
        };
        let left = |limit: u64, used: u64, unlimited: u64| match limit {
            0 => unlimited,
            limit => limit.saturating_sub(used).min(unlimited),
        };
        let free_bytes = left(used.max_bytes, used.bytes, free_disks);
        let free_inodes = left(used.max_inodes, used.inodes, UNLIMITED_INODES);
        Ok(Statfs {
            bytes: used.bytes.saturating_add(free_bytes),
            free_bytes,
            inodes: used.inodes.saturating_add(free_inodes),
            free_inodes,
        })
    }
}

impl Capacity {
    async fn free(&self, volume: &Volume) -> u64 {
        let mut known = self.0.lock().await;
        if let Some((asked, free)) = *known
            && asked.elapsed() < FREE_SPACE_TTL
        {
            return free;
        }
        let map = volume.client().cluster_map();
        let mut asked = JoinSet::new();
        for node in map.nodes.iter().filter(|node| node.chunk && node.status != NodeStatus::Away) {
            let client = volume.client().clone();
            let id = node.id;
            asked.spawn(async move { timeout(NODE_TIMEOUT, client.node_status(id)).await });
        }
        let mut free = 0u64;
        while let Some(answer) = asked.join_next().await {
            match answer {
                Ok(Ok(Ok(report))) => free = free.saturating_add(report.free_bytes),
                Ok(Ok(Err(error))) => tracing::debug!(%error, "could not query a node's free space"),
                Ok(Err(_)) | Err(_) => tracing::debug!("timed out querying a node's free space"),
            }
        }
        *known = Some((Instant::now(), free));
        free
    }
}
