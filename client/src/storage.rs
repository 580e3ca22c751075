//! Tiers: object stores for cold data. All but [`Volume::storage_usage`] needs a cluster administrator.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use weft_core::ids::{GroupId, NodeId};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::{Node, NodeStatus};
pub use weft_core::storage::{Directory, StorageCommand, StorageUsage, Tier, TierId, TierRule};
use weft_core::storage::{StorageAsk, StorageReply};
use weft_proto::storage::unexpected;

use crate::client::{Client, Shared};
use crate::error::Result;
use crate::options::ConnectOptions;
use crate::retry::Retry;
use crate::volume::Volume;

/// The time for a request that a node passes on to a store or to other nodes.
const SLOW_ATTEMPT: Duration = Duration::from_secs(40);

impl Shared {
    pub(crate) fn ask_storage(&self, group: GroupId, ask: StorageAsk) -> BoxFuture<'_, Result<StorageReply>> {
        Box::pin(async move {
            let is_slow =
                matches!(ask, StorageAsk::Check { .. } | StorageAsk::Change(StorageCommand::DeleteTier { .. }));
            let attempt = if is_slow { SLOW_ATTEMPT } else { self.options.attempt };
            let mut retry = Retry::new(&ConnectOptions { attempt, ..self.options.clone() });

            let ask = &ask;
            let send = |addr: String, wait| async move {
                self.servers.storage(&addr, self.plain_call(wait), group, ask).await
            };
            Ok(self.at_leader(group, &mut retry, send).await?)
        })
    }
}

impl Client {
    /// The cluster's tiers and their rules.
    ///
    /// # Errors
    /// The system group did not answer, or the caller is no administrator.
    pub async fn storage_directory(&self) -> Result<Directory> {
        self.ask_directory(StorageAsk::Directory).await
    }

    /// Changes the directory, and returns it. Data moves in the background.
    ///
    /// # Errors
    /// As [`Client::storage_directory`], or the change is invalid.
    pub async fn change_storage(&self, command: StorageCommand) -> Result<Directory> {
        self.ask_directory(StorageAsk::Change(command)).await
    }

    async fn ask_directory(&self, ask: StorageAsk) -> Result<Directory> {
        match self.shared.ask_storage(GroupId::SYSTEM, ask).await? {
            StorageReply::Directory(directory) => Ok(directory),
            _ => Err(unexpected().into()),
        }
    }

    /// Has each running node read and write a tier's store, and returns those that cannot. For a tier that `is_new`, the
    /// first one marks the store, and the others must find that mark.
    ///
    /// # Errors
    /// No node supplied the cluster map.
    pub async fn probe_tier(&self, tier: &Tier, is_new: bool) -> Result<Vec<(NodeId, Refusal)>> {
        let map = self.refresh_map().await?;
        let running: Vec<&Node> = map.nodes.iter().filter(|node| node.status != NodeStatus::Away).collect();
        let Some((first, others)) = running.split_first() else { return Ok(Vec::new()) };

        if let Some(failure) = self.probe_on(first, tier, is_new).await {
            return Ok(vec![failure]);
        }
        Ok(join_all(others.iter().map(|node| self.probe_on(node, tier, false))).await.into_iter().flatten().collect())
    }

    async fn probe_on(&self, node: &Node, tier: &Tier, is_new: bool) -> Option<(NodeId, Refusal)> {
        let ask = StorageAsk::Probe { tier: tier.clone(), is_new };
        let probe =
            self.shared.servers.storage(&node.addr, self.shared.plain_call(SLOW_ATTEMPT), GroupId::SYSTEM, &ask);

        let late = || Refusal::Offline { why: format!("{} does not answer", tier.url) };
        let answer = tokio::time::timeout(SLOW_ATTEMPT, probe).await.unwrap_or_else(|_| Err(late()));
        Some((node.id, answer.err()?))
    }

    /// Whether the cluster cannot have data outside it. Its nodes may then be too old to be asked.
    pub(crate) async fn predates_locators(&self) -> bool {
        let reports = self.node_reports(&self.cluster_map()).await;
        crate::cluster_level(&reports).is_some_and(|level| level < FeatureLevel::LOCATORS)
    }
}

impl Volume {
    /// Where the data of the volume, its snapshots and the clones that share it is. `None` if all of it is on the
    /// cluster's disks, and is to stay there.
    ///
    /// # Errors
    /// The volume's group did not answer.
    pub async fn storage_usage(&self) -> Result<Option<StorageUsage>> {
        let client = self.client();
        match client.shared.ask_storage(self.info().group, StorageAsk::Usage { volume: self.info().id }).await {
            Ok(StorageReply::Usage(usage)) => Ok(usage),
            Ok(_) => Err(unexpected().into()),
            Err(_) if client.predates_locators().await => Ok(None),
            Err(error) => Err(error),
        }
    }
}
