//! The driver of `weft_core::storage`: moves chunks to tiers and back, and reads those that have a locator.
//!
//! - On every node: `directory` keeps a copy of the system group's, and `tiers` the connections to the stores. `service`
//!   answers requests.
//! - On a chunk server: `reader` serves the chunks that it has no replica of, through the `cache` and its
//!   `doorkeeper`.
//! - On a group's leader, `keeper` runs three tasks for each space: the `mover` uploads and recalls chunks, the
//!   `janitor` deletes replicas and locators, and `scrub` compares the store with the locators. `disposal` deletes the
//!   objects that no locator names.

mod cache;
mod directory;
mod disposal;
mod doorkeeper;
mod janitor;
pub(crate) mod keeper;
mod mismatches;
mod mover;
mod passes;
pub(crate) mod reader;
mod scrub;
mod service;
mod store;
mod tiers;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use weft_core::ids::{ChunkId, GroupId, SpaceId};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::storage::locator::{self, Located, Location};
use weft_core::storage::{Directory, StorageAsk, StorageReply, losses};
use weft_proto::pb;

pub(crate) use self::directory::CALL_TIMEOUT;
pub(crate) use self::service::StorageService;
pub(crate) use self::store::NoStores;
pub use self::store::{StoreError, TierStore, TierStores};
use crate::env::Rng;
use crate::identity::Identity;
use crate::level::LevelFence;
use crate::map::SharedMap;
use crate::meta::Groups;
use crate::meta::known_losses::LostObjects;
use crate::mirror::Mirrors;
use crate::peers::Peers;

/// The time for a chunk to come from another site. The leader that fetches it gives up as soon as the link is silent.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);

/// A node's means to reach data outside the cluster.
pub(crate) struct Storage {
    identity: Identity,
    map: SharedMap,
    peers: Peers,
    groups: Option<Arc<Groups>>,
    fence: Arc<LevelFence>,
    rng: Arc<dyn Rng>,
    directory: watch::Sender<Arc<Directory>>,
    tiers: tiers::Connections,
    spaces: keeper::Spaces,
    /// Set on a metadata node. It has the connections to other sites.
    pub(crate) mirrors: OnceLock<Weak<Mirrors>>,
}

/// The parts of a node that [`Storage`] uses.
pub(crate) struct NodeParts {
    pub(crate) identity: Identity,
    pub(crate) map: SharedMap,
    pub(crate) peers: Peers,
    pub(crate) groups: Option<Arc<Groups>>,
    pub(crate) fence: Arc<LevelFence>,
    pub(crate) rng: Arc<dyn Rng>,
    pub(crate) stores: Arc<dyn TierStores>,
}

impl Storage {
    pub(crate) fn new(parts: NodeParts) -> Arc<Storage> {
        let NodeParts { identity, map, peers, groups, fence, rng, stores } = parts;
        let directory = watch::Sender::default();
        let tiers = tiers::Connections::new(stores);
        Arc::new(Storage {
            identity,
            map,
            peers,
            groups,
            fence,
            rng,
            directory,
            tiers,
            spaces: Default::default(),
            mirrors: OnceLock::new(),
        })
    }

    /// Keeps the directory current and watches the tiers, for ever.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(biased; self.follow_directory(), self.poll_directory(), self.watch_tiers());
    }

    /// Whether the cluster may have locators.
    pub(crate) fn is_enabled(&self) -> bool {
        self.fence.level() >= FeatureLevel::LOCATORS
    }

    fn group_of(&self, space: SpaceId) -> Option<GroupId> {
        self.map.index().volumes_of(space).next().map(|volume| volume.group)
    }

    /// A chunk's locator, according to this node's replica of its group.
    pub(crate) fn locate_here(&self, space: SpaceId, chunk: ChunkId) -> Option<Located> {
        let group = self.groups.as_ref()?.group(self.group_of(space)?)?;
        group.read_local(|view| locator::locate(view, space, chunk)).ok()?
    }

    /// Reads a whole chunk from where its locator leads.
    ///
    /// # Errors
    /// [`Refusal::offline`].
    pub(crate) async fn fetch(&self, space: SpaceId, chunk: ChunkId, located: &Located) -> Result<Bytes, Refusal> {
        let location = &located.locator.location;
        if let Location::Source { .. } = location {
            return self.fetch_through_leader(space, chunk).await;
        }

        let fault = match self.download(space, chunk, location).await? {
            Ok(data) => {
                if self.is_recorded_lost(space, chunk) {
                    self.have_checked(space, chunk).await;
                }
                return Ok(data);
            }
            Err(fault) => fault,
        };
        self.have_checked(space, chunk).await;

        let object = self.describe_object(space, chunk, location);
        Err(Refusal::offline(format!("{object} is {}: run `weft fsck --deep`", scrub::in_words(fault))))
    }

    /// According to this node's replica of the group, if it has one.
    fn is_recorded_lost(&self, space: SpaceId, chunk: ChunkId) -> bool {
        let group = self.group_of(space).and_then(|id| self.groups.as_ref()?.group(id));
        let lost = group.and_then(|group| group.read_local(|view| losses::chunks(view, space, true)).ok());
        lost.is_some_and(|lost| lost.contains(&chunk))
    }

    /// Has the leader check an object that seems lost or mended. Otherwise the next scrub does that.
    async fn have_checked(&self, space: SpaceId, chunk: ChunkId) {
        if let Err(refusal) = self.suspect(space, chunk, true).await {
            tracing::debug!(%space, %refusal, "cannot have an object checked");
        }
    }

    pub(crate) async fn note_lost_replicas(&self, space: SpaceId, chunk: ChunkId) -> Result<(), Refusal> {
        self.suspect(space, chunk, false).await
    }

    async fn suspect(&self, space: SpaceId, chunk: ChunkId, is_object: bool) -> Result<(), Refusal> {
        if self.fence.level() < FeatureLevel::REFERENCES {
            return Ok(());
        }
        let group = self.group_of(space).ok_or(Refusal::NoChunk)?;
        self.ask_leader(group, &StorageAsk::Suspect { space, chunk, is_object }, CALL_TIMEOUT).await.map(drop)
    }

    /// The connection that a site behind NAT has opened ends at one node, so the leader fetches for all.
    async fn fetch_through_leader(&self, space: SpaceId, chunk: ChunkId) -> Result<Bytes, Refusal> {
        let id = self.group_of(space).ok_or(Refusal::NoChunk)?;
        if let Some(group) = self.groups.as_ref().and_then(|groups| groups.group(id)).filter(|group| group.leading()) {
            return self.mirrors()?.fetch_lazily(&group, space, chunk).await;
        }

        match self.ask_leader(id, &StorageAsk::Fetch { space, chunk }, FETCH_TIMEOUT).await? {
            StorageReply::Data(data) => Ok(data),
            _ => Err(weft_proto::storage::unexpected()),
        }
    }

    pub(crate) fn mirrors(&self) -> Result<Arc<Mirrors>, Refusal> {
        self.mirrors.get().and_then(Weak::upgrade).ok_or(Refusal::Busy { retry_after_ms: 100 })
    }

    /// What is wrong with the tiers, as far as this node knows.
    pub(crate) fn findings(&self) -> Vec<pb::TierTrouble> {
        let mut found = self.tier_troubles();
        found.extend(self.spaces.troubles());

        for group in self.groups.iter().flat_map(|groups| groups.at_work()) {
            let trouble = |(space, lost): (&SpaceId, &LostObjects)| pb::TierTrouble {
                tier: lost.values().next().cloned().unwrap_or_default(),
                space: space.0,
                lost_objects: lost.len() as u64,
                ..Default::default()
            };
            found.extend(group.with_lost_objects(|all| Vec::from_iter(all.iter().map(trouble))).unwrap_or_default());
        }
        found
    }
}
