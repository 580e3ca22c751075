//! This node's connections to the stores of tiers, and whether they work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::image::Fetched;
use weft_core::refusal::Refusal;
use weft_core::storage::locator::{self, Location};
use weft_core::storage::{Fault, StorageAsk, StorageReply, Tier, TierId};
use weft_proto::pb;
use weft_proto::storage::unexpected;

use super::scrub::in_words;
use super::{CALL_TIMEOUT, Storage, StoreError, TierStore, TierStores};

/// The interval between two checks of a tier, and the least one when a read asks for a check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for a request without data, and for one with a chunk unless the store detects silence itself.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
const MARKER: Bytes = Bytes::from_static(b"weft tier 1");

pub(super) struct Connections {
    stores: Arc<dyn TierStores>,
    /// Locked while a store is opened, which is slow by design.
    open: tokio::sync::Mutex<BTreeMap<TierId, Connection>>,
    /// Why the last check of a tier failed.
    troubles: Mutex<BTreeMap<TierId, String>>,
    /// Why unneeded objects could not be deleted in the last pass.
    deletion_troubles: Mutex<BTreeMap<TierId, String>>,
    check_requested: Notify,
}

/// An open store.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) tier: Arc<Tier>,
    pub(super) store: Arc<dyn TierStore>,
}

impl Connections {
    pub(super) fn new(stores: Arc<dyn TierStores>) -> Connections {
        Connections {
            stores,
            open: Default::default(),
            troubles: Mutex::default(),
            deletion_troubles: Mutex::default(),
            check_requested: Notify::new(),
        }
    }
}

impl Connection {
    /// Makes a request with a timeout. The inner error is about the object, and the outer one about the store.
    pub(super) async fn call<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<Result<T, Fault>, Refusal> {
        let limit = (!self.store.detects_silence()).then_some(TRANSFER_TIMEOUT);
        self.judge(self.within(limit, request).await)
    }

    /// `None` if the request takes longer than `limit`, and the store does not throttle.
    async fn within<T>(&self, limit: Option<Duration>, request: impl Future<Output = T>) -> Option<T> {
        let Some(limit) = limit else { return Some(request.await) };
        let mut request = std::pin::pin!(request);
        loop {
            match tokio::time::timeout(limit, &mut request).await {
                Err(_) if self.store.is_throttled() => {}
                outcome => return outcome.ok(),
            }
        }
    }

    fn judge<T>(&self, outcome: Option<Result<T, StoreError>>) -> Result<Result<T, Fault>, Refusal> {
        match outcome {
            Some(Ok(value)) => Ok(Ok(value)),
            Some(Err(StoreError::Missing)) => Ok(Err(Fault::Missing)),
            Some(Err(StoreError::Damaged)) => Ok(Err(Fault::Damaged)),
            Some(Err(StoreError::Archived)) => Ok(Err(Fault::Archived)),
            Some(Err(error)) => Err(unavailable(&self.tier, error)),
            None => Err(unavailable(&self.tier, format!("{} does not answer", self.tier.url))),
        }
    }

    /// Makes a request that has no object to be wrong about.
    pub(super) async fn require<T>(&self, request: impl Future<Output = Result<T, StoreError>>) -> Result<T, Refusal> {
        let why = || unavailable(&self.tier, format!("{} does not exist", self.tier.url));
        self.call(request).await?.map_err(|_| why())
    }

    /// Checks that this is the tier's store. A directory that is not mounted would accept objects too.
    pub(super) async fn check_marker(&self) -> Result<(), Refusal> {
        let Tier { id, url, .. } = &*self.tier;
        let marker = id.marker();
        let mut outcome = self.within(Some(CHECK_TIMEOUT), self.store.get(&marker)).await;
        if outcome.is_none() && self.store.detects_silence() {
            // One silent connection is no outage.
            outcome = self.within(Some(CHECK_TIMEOUT), self.store.get(&marker)).await;
        }

        let why = match self.judge(outcome)? {
            Ok(_) => return Ok(()),
            Err(Fault::Missing) => format!("{url} has no object {marker}: every node must see the same store there"),
            Err(fault) => format!("the object {marker} in {url} is {}", in_words(fault)),
        };
        Err(unavailable(&self.tier, why))
    }
}

fn unavailable(tier: &Tier, why: impl std::fmt::Display) -> Refusal {
    Refusal::offline(format!("tier {} is unavailable: {why}", tier.name))
}

impl Storage {
    pub(super) async fn connect(&self, id: TierId) -> Result<Connection, Refusal> {
        let mut directory = self.directory();
        if directory.tier(id).is_none() {
            directory = self.ask_directory(&StorageAsk::Directory).await?;
        }
        let tier = directory.tier(id).ok_or_else(|| Refusal::offline(format!("tier {id} is unknown")))?;

        let mut open = self.tiers.open.lock().await;
        if let Some(known) = open.get(&id).filter(|known| *known.tier == *tier) {
            return Ok(known.clone());
        }
        let connection = self.open(tier).await?;
        open.insert(id, connection.clone());
        Ok(connection)
    }

    async fn open(&self, tier: &Tier) -> Result<Connection, Refusal> {
        match tokio::time::timeout(CHECK_TIMEOUT, self.tiers.stores.open(tier)).await {
            Ok(Ok(store)) => Ok(Connection { tier: Arc::new(tier.clone()), store }),
            Ok(Err(error)) => Err(unavailable(tier, error)),
            Err(_) => Err(unavailable(tier, "opening it timed out")),
        }
    }

    /// Tries all that this node would do with a tier that is not in the directory yet.
    pub(super) async fn probe(&self, tier: &Tier, is_new: bool) -> Result<(), Refusal> {
        let connection = self.open(tier).await?;
        let store = &connection.store;
        if is_new {
            connection.require(store.put(&tier.id.marker(), MARKER)).await?;
        }
        connection.check_marker().await?;

        let name = format!("{}/probe-{:x}", tier.id, self.rng.roll());
        connection.require(store.put(&name, MARKER)).await?;
        connection.require(store.delete(&name)).await
    }

    /// Reads and verifies an object.
    pub(super) async fn download(
        &self,
        space: SpaceId,
        chunk: ChunkId,
        location: &Location,
    ) -> Result<Result<Bytes, Fault>, Refusal> {
        let Location::Object { tier, copy, digest } = *location else { return Err(unexpected()) };
        let connection = self.connect(tier).await?;

        let name = tier.object(self.identity.site, space, chunk, copy);
        let data = connection.call(connection.store.get(&name)).await.inspect_err(|_| self.request_tier_check())?;
        if data == Err(Fault::Missing) {
            connection.check_marker().await.inspect_err(|_| self.request_tier_check())?;
        }
        Ok(data.and_then(|data| if locator::digest(&data) == digest { Ok(data) } else { Err(Fault::Damaged) }))
    }

    /// As [`Storage::download`], for an image. A tier that is known to be down is not asked.
    pub(crate) async fn fetch_object(&self, space: SpaceId, chunk: ChunkId, location: &Location) -> Fetched {
        if let Some(why) = location.tier().and_then(|tier| self.tier_trouble(tier)) {
            return Fetched::Unavailable(why);
        }

        let why = |fault| format!("{} is {}", self.describe_object(space, chunk, location), in_words(fault));
        let downloaded = self.download(space, chunk, location).await;
        if matches!(downloaded, Ok(Err(_))) {
            self.have_checked(space, chunk).await;
        }
        match downloaded {
            Ok(Ok(data)) => Fetched::Data(data),
            Ok(Err(Fault::Archived)) => Fetched::Archived(why(Fault::Archived)),
            Ok(Err(fault)) => Fetched::Lost(why(fault)),
            Err(refusal) => Fetched::Unavailable(refusal.to_string()),
        }
    }

    /// Writes a lost object again under its name, and reads it back. Its locator stays valid, so no record changes.
    pub(crate) async fn put_back(&self, space: SpaceId, chunk: ChunkId, data: Bytes) -> Result<(), Refusal> {
        let group = self.group_of(space).ok_or(Refusal::NoChunk)?;
        let location = match self.ask_leader(group, &StorageAsk::Locate { space, chunk }, CALL_TIMEOUT).await? {
            StorageReply::Located(Some(located)) => located.locator.location,
            StorageReply::Located(None) => return Ok(()),
            _ => return Err(unexpected()),
        };
        let Location::Object { tier, copy, digest } = location else { return Err(unexpected()) };
        if locator::digest(&data) != digest {
            return Err(Refusal::Invalid { why: format!("chunk {chunk} and its original differ") });
        }

        let connection = self.connect(tier).await?;
        connection.check_marker().await?;
        let name = tier.object(self.identity.site, space, chunk, copy);
        connection.require(connection.store.put(&name, data)).await?;

        let read = self.download(space, chunk, &location).await?;
        read.map_err(|_| unavailable(&connection.tier, "it does not return what was stored"))?;

        self.have_checked(space, chunk).await;
        Ok(())
    }

    /// An object and its tier, for a message.
    pub(super) fn describe_object(&self, space: SpaceId, chunk: ChunkId, location: &Location) -> String {
        let Location::Object { tier, copy, .. } = *location else { return format!("chunk {chunk}") };
        let name = tier.object(self.identity.site, space, chunk, copy);
        format!("object {name} of tier {}", self.tier_name(tier))
    }

    pub(super) fn tier_name(&self, id: TierId) -> String {
        self.directory().tier(id).map_or_else(|| id.to_string(), |tier| tier.name.clone())
    }

    /// Has the tiers checked soon.
    pub(super) fn request_tier_check(&self) {
        self.tiers.check_requested.notify_one();
    }

    /// Why the last check of a tier failed.
    pub(super) fn tier_trouble(&self, id: TierId) -> Option<String> {
        self.tiers.troubles.lock().get(&id).cloned()
    }

    pub(super) fn set_deletion_troubles(&self, troubles: BTreeMap<TierId, String>) {
        *self.tiers.deletion_troubles.lock() = troubles;
    }

    pub(super) fn tier_troubles(&self) -> Vec<pb::TierTrouble> {
        let trouble = |tier: &Tier| {
            let why = self.tier_trouble(tier.id).or_else(|| self.tiers.deletion_troubles.lock().get(&tier.id).cloned());
            Some(pb::TierTrouble { tier: tier.name.clone(), why: why?, ..Default::default() })
        };
        self.directory().live_tiers().filter_map(trouble).collect()
    }

    pub(super) async fn watch_tiers(&self) {
        loop {
            let directory = self.directory();
            self.tiers.troubles.lock().retain(|id, _| directory.live_tiers().any(|tier| tier.id == *id));
            futures::future::join_all(directory.live_tiers().map(|tier| self.check_tier(tier.id))).await;

            tokio::time::sleep(MIN_CHECK_INTERVAL).await;
            // Either outcome is a reason to check.
            let _ =
                tokio::time::timeout(CHECK_INTERVAL - MIN_CHECK_INTERVAL, self.tiers.check_requested.notified()).await;
        }
    }

    async fn check_tier(&self, id: TierId) {
        let check = async {
            let connection = self.connect(id).await?;
            connection.check_marker().await?;
            connection.require(connection.store.check_key()).await
        };

        match check.await {
            Ok(()) => _ = self.tiers.troubles.lock().remove(&id),
            Err(refusal) => {
                if self.tiers.troubles.lock().insert(id, refusal.to_string()).is_none() {
                    tracing::warn!(%refusal, "cannot use a tier");
                }
            }
        }
    }
}
