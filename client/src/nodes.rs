//! Draining and removing nodes.

use std::sync::Arc;

use weft_core::ids::NodeId;
use weft_core::refusal::Refusal;

use crate::ClusterMap;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::servers::NodeCommand;

impl Client {
    /// Starts or cancels draining a node. Returns once the cluster has recorded it; the data moves in the background.
    ///
    /// # Errors
    /// The node does not exist, or no node replied within the deadline.
    pub async fn drain_node(&self, node: NodeId, on: bool) -> Result<Arc<ClusterMap>> {
        self.command_node(node, NodeCommand::Drain { on }).await
    }

    /// Removes a node from the cluster. With `force`, also removes a node that is down and held the only replica of
    /// some data.
    ///
    /// # Errors
    /// The node still holds data or does not exist, or no node replied within the deadline.
    pub async fn remove_node(&self, node: NodeId, force: bool) -> Result<Arc<ClusterMap>> {
        let is_known = |map: &ClusterMap| map.nodes.iter().any(|known| known.id == node);
        let known = is_known(&*self.refresh_map().await?);
        match self.command_node(node, NodeCommand::Remove { force }).await {
            // A retry after a lost reply fails because the node has already been removed.
            Err(Error::Refused(Refusal::Invalid { why })) if known => match self.refresh_map().await? {
                map if is_known(&map) => Err(Error::Refused(Refusal::Invalid { why })),
                map => Ok(map),
            },
            answer => answer,
        }
    }

    /// The placement groups that have no complete replica, apart from the nodes in `lost`.
    ///
    /// # Errors
    /// One of those nodes is up or does not exist, or the caller is not a cluster administrator.
    pub async fn incomplete_placement_groups(&self, lost: &[NodeId]) -> Result<Vec<u32>> {
        let shared = &self.shared;
        shared
            .at_any_node(|addr, call| async move { shared.servers.accept_chunk_loss(&addr, call, lost, true).await })
            .await
    }

    /// Lets those placement groups go on with the chunks that remain. The others are lost for good, even if a node in
    /// `lost` returns.
    ///
    /// # Errors
    /// As [`Client::incomplete_placement_groups`].
    pub async fn accept_chunk_loss(&self, lost: &[NodeId]) -> Result<()> {
        let shared = &self.shared;
        let ask = |addr: String, call| async move { shared.servers.accept_chunk_loss(&addr, call, lost, false).await };
        shared.at_any_node(ask).await.map(drop)
    }

    /// Sends the command to each node in turn until one replies; nodes forward it to the leader. The commands are
    /// idempotent.
    async fn command_node(&self, node: NodeId, order: NodeCommand) -> Result<Arc<ClusterMap>> {
        let shared = &self.shared;
        let ask = |addr: String, call| async move { shared.servers.command_node(&addr, call, node, order).await };
        shared.topology.offer(shared.at_any_node(ask).await?);
        Ok(self.cluster_map())
    }
}
