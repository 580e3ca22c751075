//! Tiers, lazy mirrors and subscriptions. All but [`Volume::storage_usage`] needs a cluster administrator.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use weft_core::entry::Cred;
use weft_core::ids::{GroupId, Ino, NodeId, SiteId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::lazy::Reported;
use weft_core::name::{Name, XattrName};
use weft_core::namespace::inode::SlotRef;
use weft_core::namespace::query::Found;
use weft_core::refusal::Refusal;
use weft_core::site::{Node, NodeStatus, ROOT_VOLUME};
use weft_core::storage::junctions::MARK;
pub use weft_core::storage::{
    DEFAULT_DIRECTORY, Directory, Invitation, LazyMirror, LazyStatus, StorageCommand, StorageUsage, Subscription,
    SubscriptionStatus, Tier, TierId, TierRule,
};
use weft_core::storage::{StorageAsk, StorageReply};
use weft_proto::storage::unexpected;

use crate::client::{Client, Shared};
use crate::error::{Error, Result};
use crate::options::ConnectOptions;
use crate::retry::Retry;
use crate::volume::Volume;

/// The time for a request that a node passes on to a store or to other nodes.
const SLOW_ATTEMPT: Duration = Duration::from_secs(40);

impl Shared {
    pub(crate) fn ask_storage(&self, group: GroupId, ask: StorageAsk) -> BoxFuture<'_, Result<StorageReply>> {
        Box::pin(async move {
            let is_slow = matches!(
                ask,
                StorageAsk::Check { .. }
                    | StorageAsk::Uses { .. }
                    | StorageAsk::Enrol { .. }
                    | StorageAsk::Change(StorageCommand::DeleteTier { .. })
            );
            let attempt = if is_slow { SLOW_ATTEMPT.max(self.options.deadline / 2) } else { self.options.attempt };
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

    /// Has each running node read and write a tier's store, and returns those that cannot. For a tier that `is_new`,
    /// the first one marks the store, and the others must find that mark.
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

        let late = || Refusal::offline(format!("{} does not answer", tier.url));
        let answer = tokio::time::timeout(SLOW_ATTEMPT, probe).await.unwrap_or_else(|_| Err(late()));
        Some((node.id, answer.err()?))
    }

    /// Counts the missing objects of the spaces that have data in a tier, by asking the nodes to find each one. With
    /// `is_deep` they read each one, and damaged objects count too.
    ///
    /// # Errors
    /// A group or a store did not answer, or the caller is no administrator.
    pub async fn count_lost_objects(&self, tier: TierId, is_deep: bool) -> Result<u64> {
        let groups: BTreeSet<GroupId> = self.refresh_map().await?.volumes.iter().map(|volume| volume.group).collect();

        let mut lost = 0;
        for group in groups {
            let reply = self.shared.ask_storage(group, StorageAsk::Uses { tier }).await?;
            let StorageReply::Spaces(spaces) = reply else { return Err(unexpected().into()) };

            for space in spaces {
                let mut after = None;
                loop {
                    let reply = self.shared.ask_storage(group, StorageAsk::Check { space, after, is_deep }).await?;
                    let StorageReply::Checked(page) = reply else { return Err(unexpected().into()) };

                    lost += page.faults.len() as u64;
                    after = page.next;
                    if after.is_none() {
                        break;
                    }
                }
            }
        }
        Ok(lost)
    }

    /// Creates a volume that is a lazy mirror, with a junction at `at`. It starts to follow its source within moments.
    ///
    /// # Errors
    /// As [`Client::change_storage`], or the name or the path is taken.
    pub async fn create_lazy_mirror(
        &self,
        name: &str,
        replication: u8,
        mirror: LazyMirror,
        at: &[u8],
    ) -> Result<Volume> {
        let place = self.resolve_parent(&Cred::root(), at).await?;
        let token = weft_core::mirror::reserved::token(self.shared.parts.dice.roll());
        self.change_storage(StorageCommand::CreateLazy { name: name.into(), replication, token, mirror }).await?;

        let is_new = |volume: &&weft_core::site::Volume| volume.token == token && volume.name == name;
        let volume = self.ready_volume(|map| map.volumes.iter().find(is_new), name).await?;
        let slot = SlotRef { space: volume.info().space, slot: volume.info().slot };
        place.volume.create_junction(&Cred::root(), place.parent, place.name, slot).await?;
        Ok(volume)
    }

    /// Whether sites can appear in the top-level directory `name`: it is Weft's own, or does not exist.
    ///
    /// # Errors
    /// The name is invalid, or the root volume did not answer.
    pub async fn may_hold_sites(&self, name: &str) -> Result<bool> {
        let root = self.volume(ROOT_VOLUME).await?;
        let found = match root.lookup(&Cred::root(), Ino::ROOT, Name::parse(name.to_string())?).await {
            Ok(Found::Inode(found)) => found,
            Ok(_) => return Ok(false),
            Err(Error::Refused(Refusal::NoEntry)) => return Ok(true),
            Err(error) => return Err(error),
        };

        match root.get_xattr(&Cred::root(), found.ino, XattrName::parse(MARK)?).await {
            Ok(_) => Ok(found.uid == 0),
            Err(Error::Refused(Refusal::NoXattr)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// How the subscriptions are doing.
    ///
    /// # Errors
    /// As [`Client::storage_directory`].
    pub async fn subscription_statuses(&self) -> Result<Vec<SubscriptionStatus>> {
        match self.shared.ask_storage(GroupId::SYSTEM, StorageAsk::Subscriptions).await? {
            StorageReply::Subscriptions(statuses) => Ok(statuses),
            _ => Err(unexpected().into()),
        }
    }

    /// Presents a token to a site that this one trusts already. Returns the name that this site has there.
    ///
    /// # Errors
    /// As [`Client::storage_directory`], or the other site refuses or cannot be reached.
    pub async fn enrol(&self, site: SiteId, id: u64, secret: Bytes) -> Result<String> {
        match self.shared.ask_storage(GroupId::SYSTEM, StorageAsk::Enrol { site, id, secret }).await? {
            StorageReply::Enrolled(name) => Ok(name),
            _ => Err(unexpected().into()),
        }
    }

    /// Whether the caller may ask about lazy mirrors, and the cluster may have any.
    ///
    /// # Errors
    /// No node answered.
    pub async fn sees_lazy_mirrors(&self) -> Result<bool> {
        let is_user = matches!(self.whoami().await?, crate::Whoami::User(user) if !user.is_cluster_admin());
        Ok(!is_user && !self.predates_locators().await)
    }

    /// Whether the cluster cannot have data outside it. Its nodes may then be too old to be asked.
    pub(crate) async fn predates_locators(&self) -> bool {
        let reports = self.node_reports(&self.cluster_map()).await;
        crate::cluster_level(&reports).is_some_and(|level| level < FeatureLevel::LOCATORS)
    }
}

impl Volume {
    /// How far the volume has come with its kept paths; `None` unless it is a lazy mirror.
    ///
    /// # Errors
    /// The volume's group did not answer, or the caller is no administrator.
    pub async fn lazy_status(&self) -> Result<Option<LazyStatus>> {
        match self.client().shared.ask_storage(self.info().group, StorageAsk::Lazy { volume: self.info().id }).await? {
            StorageReply::Lazy(status) => Ok(status),
            _ => Err(unexpected().into()),
        }
    }

    /// What the volume's lazy mirrors on other sites have last reported.
    ///
    /// # Errors
    /// As [`Volume::lazy_status`].
    pub async fn mirror_reports(&self) -> Result<Vec<Reported>> {
        match self.client().shared.ask_storage(self.info().group, StorageAsk::Fleet { volume: self.info().id }).await? {
            StorageReply::Fleet(reports) => Ok(reports),
            _ => Err(unexpected().into()),
        }
    }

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
