//! The node's copy of the system group's [`Directory`], and its requests to the leaders of groups.

use std::sync::Arc;
use std::time::Duration;

use weft_core::ids::{GroupId, NodeId, SiteId};
use weft_core::refusal::Refusal;
use weft_core::storage::{Directory, StorageAsk, StorageReply};
use weft_proto::convert::Envelope;
use weft_proto::storage::{send, unexpected};

use super::Storage;
use crate::leader::ask_leader;

/// The time that one node gets to answer a request that needs only its records.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the copy is compared with the cluster map, even if that does not change.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the copy is read again in a possible standby, even if the cluster map does not change.
const REREAD_INTERVAL: Duration = Duration::from_secs(5);

impl Storage {
    /// The copy. Its version is 0 until the first one has arrived.
    pub(crate) fn directory(&self) -> Arc<Directory> {
        self.directory.borrow().clone()
    }

    pub(super) async fn follow_directory(&self) {
        let mut maps = self.map.watch();
        loop {
            if let Err(refusal) = self.refresh().await {
                tracing::debug!(%refusal, "cannot read the directory of tiers");
            }
            // Either outcome is a reason to look again.
            let _ = tokio::time::timeout(CHECK_INTERVAL, maps.changed()).await;
        }
    }

    /// A standby takes over its source's changes of tiers without a new cluster map. Only nodes with a replica of the
    /// system group know that they are in a standby, so all poll if the cluster trusts a site.
    pub(super) async fn poll_directory(&self) {
        loop {
            tokio::time::sleep(REREAD_INTERVAL).await;
            if !self.is_enabled() || self.map.get().peers.is_empty() {
                continue;
            }

            if let Err(refusal) = self.ask_directory(&StorageAsk::Directory).await {
                tracing::debug!(%refusal, "cannot read the directory of tiers");
            }
        }
    }

    /// Changes with the copy.
    pub(crate) fn watch_directory(&self) -> tokio::sync::watch::Receiver<Arc<Directory>> {
        self.directory.subscribe()
    }

    /// The directory, at least as new as this node's cluster map.
    pub(crate) async fn refresh(&self) -> Result<Arc<Directory>, Refusal> {
        let wanted = self.map.get().version;
        if !self.is_enabled() || self.directory().version >= wanted {
            return Ok(self.directory());
        }

        let replica = self.groups.as_ref().and_then(|groups| groups.group(GroupId::SYSTEM));
        match replica.and_then(|replica| replica.read_local(Directory::read).ok()) {
            Some(read) if read.version >= wanted => Ok(self.offer(read)),
            _ => self.ask_directory(&StorageAsk::Directory).await,
        }
    }

    /// Sends the system group a request whose reply is the present directory.
    pub(crate) async fn ask_directory(&self, ask: &StorageAsk) -> Result<Arc<Directory>, Refusal> {
        match self.ask_leader(GroupId::SYSTEM, ask, CALL_TIMEOUT).await? {
            StorageReply::Directory(read) => Ok(self.offer(read)),
            _ => Err(unexpected()),
        }
    }

    /// The last name of a site that is no longer trusted.
    pub(crate) async fn former_name(&self, site: SiteId) -> Result<Option<String>, Refusal> {
        match self.ask_leader(GroupId::SYSTEM, &StorageAsk::FormerName { site }, CALL_TIMEOUT).await? {
            StorageReply::FormerName(name) => Ok(name),
            _ => Err(unexpected()),
        }
    }

    fn offer(&self, read: Directory) -> Arc<Directory> {
        self.directory.send_if_modified(|known| {
            let is_newer = read.version >= known.version && read != **known;
            if is_newer {
                *known = Arc::new(read);
            }
            is_newer
        });
        self.directory()
    }

    /// Sends a request to the leader of a group. Each node that is tried gets `timeout`.
    pub(crate) async fn ask_leader(
        &self,
        group: GroupId,
        ask: &StorageAsk,
        timeout: Duration,
    ) -> Result<StorageReply, Refusal> {
        let likely = self.groups.as_ref().and_then(|groups| groups.group(group)?.leader());
        ask_leader(&self.map.get(), group, likely, |node| self.ask_node(node, group, ask, timeout)).await
    }

    async fn ask_node(
        &self,
        node: NodeId,
        group: GroupId,
        ask: &StorageAsk,
        timeout: Duration,
    ) -> Result<StorageReply, Refusal> {
        let sent = send(self.peers.node(node)?, Envelope::default(), group, ask);
        let late = || Refusal::Unknown { why: format!("node {node} did not answer in time") };
        tokio::time::timeout(timeout, sent).await.unwrap_or_else(|_| Err(late()))
    }
}
