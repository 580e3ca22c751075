//! Compares a space's objects with its locators, to find missing and damaged objects.
//!
//! Below feature level 11 it also deletes the orphans that it finds. From then on, only `disposal` deletes objects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::machine::{self, ChunkState, ReferencedChunk};
use weft_core::refusal::Refusal;
use weft_core::storage::cold::MIN_BYTES;
use weft_core::storage::locator::{self, Listed, Location};
use weft_core::storage::{Checked, Fault, StorageAsk, TierId, losses};

use super::Storage;
use super::keeper::{Keeper, Keepers};
use super::mismatches::Mismatches;
use super::tiers::Connection;
use crate::chunk::index::ChunkKey;
use crate::meta::Group;
use crate::meta::known_losses::LostObjects;

/// The pause before a new leader's first scrub, and after one that failed.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
/// How many objects of a space one scrub reads, on average. Stores charge for downloads.
const SAMPLES: u64 = 8;
/// Objects in one request of fsck, if they are read and if not.
const DEEP_PAGE: usize = 8;
const PAGE: usize = 256;
/// Concurrent requests to the store.
const REQUESTS: usize = 8;

pub(super) fn in_words(fault: Fault) -> &'static str {
    match fault {
        Fault::Missing => "missing",
        Fault::Archived => "archived",
        _ => "damaged",
    }
}

impl Keepers {
    /// Deletes the orphans that no keeper finds: an upload can fail, or arrive late, as a space stops using a tier.
    pub(super) async fn sweep(self: Arc<Self>) {
        let Some(interval) = self.scrub_interval else { return std::future::pending().await };
        let storage = &self.copier.storage;
        loop {
            tokio::time::sleep(interval.max(Duration::from_secs(1))).await;
            for tier in storage.directory().live_tiers() {
                for group in storage.groups.iter().flat_map(|groups| groups.at_work()) {
                    self.sweep_group(group, tier.id).await;
                }
            }
        }
    }

    async fn sweep_group(self: &Arc<Self>, group: Arc<Group>, tier: TierId) {
        let storage = &self.copier.storage;
        let volumes = group.read_local(machine::volume_list).unwrap_or_default();
        for space in volumes.into_iter().map(|(_, space)| space).collect::<BTreeSet<_>>() {
            let keeper = Keeper { node: self.clone(), storage: storage.clone(), group: group.clone(), space };
            let is_kept = storage.spaces.with(space, |state| state.tiers.contains(&tier)) == Some(true);
            if is_kept || keeper.tracks_objects() != Ok(false) {
                continue;
            }

            if let Err(refusal) = keeper.scrub(tier).await {
                tracing::info!(%space, %refusal, "cannot sweep a tier; will retry");
                break;
            }
        }
    }
}

impl Keeper {
    pub(super) async fn run_scrub(&self) {
        let Some(interval) = self.node.scrub_interval else { return std::future::pending().await };
        let mut is_done = false;
        loop {
            let pause = if is_done { interval } else { interval.min(FIRST_PAUSE) };
            tokio::time::sleep(pause.max(Duration::from_secs(1))).await;
            is_done = self.scrub_tiers().await;
        }
    }

    /// Returns whether all tiers answered.
    pub(super) async fn scrub_tiers(&self) -> bool {
        let mut is_done = true;
        for tier in self.storage.spaces.with(self.space, |state| state.tiers.clone()).unwrap_or_default() {
            let result = self.scrub(tier).await;
            if let Err(refusal) = &result {
                tracing::info!(space = %self.space, %refusal, "cannot scrub a tier; will retry");
                is_done = false;
            }

            // An outage is reported by itself, and ends sooner than the next scrub.
            let failure = result.err().filter(|why| why.is_offline() && self.storage.tier_trouble(tier).is_none());
            let name = self.storage.tier_name(tier);
            self.update(|state| state.note_scrub(name, failure));
        }
        is_done
    }

    async fn scrub(&self, tier: TierId) -> Result<(), Refusal> {
        let connection = self.storage.connect(tier).await?;
        connection.check_marker().await?;

        // A listing is in no order, and may be larger than memory.
        let bytes = self.storage.spaces.with(self.space, |state| Some(state.usage.as_ref()?.external_bytes)).flatten();
        let mut mismatches = Mismatches::for_objects(bytes.unwrap_or(u64::MAX) / u64::from(MIN_BYTES));
        let mut objects = 1;
        let mut names = connection.store.list(&tier.directory(self.storage.identity.site, self.space));
        while let Some(name) = connection.require(names.try_next()).await? {
            let Some((chunk, copy)) = TierId::parse_object(&name) else { continue };
            let locator = self.group.read_local(|view| locator::get(view, self.space, chunk))?;
            match locator.filter(|locator| locator::names(locator, copy)) {
                Some(_) => mismatches.note_listed(chunk),
                None => self.delete_if_orphan(&connection, chunk, copy).await?,
            }
            objects += 1;
        }

        let is_in_tier = |listed: &Listed| listed.locator.location.tier() == Some(tier);
        let mut after = None;
        while let Some(page) = self.next_locators(&mut after).await? {
            page.into_iter().filter(is_in_tier).for_each(|one| mismatches.note_expected(one.chunk));
        }

        let lost = lost_objects(&self.group, self.space)?;
        let is_sampled = |one: &Listed| lost.contains_key(&one.chunk) || self.storage.rng.roll() % objects < SAMPLES;
        while let Some(page) = self.next_locators(&mut after).await? {
            let (sampled, mut others): (Vec<_>, Vec<_>) = page.into_iter().filter(is_in_tier).partition(is_sampled);
            self.storage.check(&self.group, self.space, &sampled, true).await?;

            others.retain(|one| mismatches.may_be_missing(one.chunk));
            self.storage.check(&self.group, self.space, &others, false).await?;
        }
        self.group.record_lost_objects(self.space).await
    }

    async fn delete_if_orphan(&self, connection: &Connection, chunk: ChunkId, copy: ChunkId) -> Result<(), Refusal> {
        let space = self.space;
        if self.tracks_objects()?
            || !self.group.read_local(|view| locator::is_orphan(view, space, chunk, copy))?
            || self.may_need_orphan(chunk).await?
        {
            return Ok(());
        }

        let name = connection.tier.id.object(self.storage.identity.site, space, chunk, copy);
        tracing::info!(name, "deleting an orphaned object");
        connection.require(connection.store.delete(&name)).await
    }

    /// Whether a chunk is referenced and unreadable. If a forced recovery has lost its locator, an orphaned object may
    /// be all that is left of it.
    pub(super) async fn may_need_orphan(&self, chunk: ChunkId) -> Result<bool, Refusal> {
        let space = self.space;
        let state = self.group.read_local(|view| machine::chunk_state(view, space, chunk))?;
        let ChunkState::Named { pg, len, .. } = state else { return Ok(false) };

        Ok(self.node.copier.read(ChunkKey { pg, space, chunk }, len).await.is_err())
    }
}

impl Storage {
    /// Checks a page of objects for fsck.
    pub(super) async fn check_page(
        &self,
        group: &Group,
        space: SpaceId,
        after: Option<ChunkId>,
        is_deep: bool,
    ) -> Result<Checked, Refusal> {
        // The caller may just have changed a tier's location, and wants that one checked.
        if after.is_none() && !self.directory().tiers.is_empty() && self.needs_keeper(group, space)? {
            self.ask_directory(&StorageAsk::Directory).await.map_err(|_| Refusal::Busy { retry_after_ms: 200 })?;
        }

        let limit = if is_deep { DEEP_PAGE } else { PAGE };
        let page = group.read(|view| locator::list(view, space, after, limit)).await?;

        let mut checked = self.check(group, space, &page, is_deep).await?;
        group.record_lost_objects(space).await?;
        checked.next = page.get(limit - 1).map(|last| last.chunk);
        Ok(checked)
    }

    /// Checks the objects of referenced chunks, and remembers the result for the cluster's status.
    async fn check(&self, group: &Group, space: SpaceId, page: &[Listed], is_deep: bool) -> Result<Checked, Refusal> {
        let objects = page.iter().filter(|listed| listed.locator.location.tier().is_some());
        let objects: Vec<_> = objects.filter_map(|listed| Some((listed, listed.referenced()?))).collect();
        let lost = lost_objects(group, space)?;
        let must_read = |listed: &Listed| is_deep || lost.contains_key(&listed.chunk);
        let checks: Vec<_> =
            objects.iter().map(|(listed, _)| self.check_object(space, listed, must_read(listed))).collect();
        let faults: Vec<Option<Fault>> = futures::stream::iter(checks).buffered(REQUESTS).try_collect().await?;

        let mut checked = Checked::default();
        let mut results = Vec::new();
        for ((listed, (pg, len)), fault) in objects.into_iter().zip(faults) {
            let Listed { chunk, locator, .. } = *listed;
            checked.chunks += 1;
            checked.bytes += u64::from(len);

            let fault = fault.filter(|_| is_referenced(group, space, chunk));
            let tier = locator.location.tier().map(|tier| self.tier_name(tier)).unwrap_or_default();
            results.push((chunk, fault.map(|_| tier), must_read(listed)));
            if let Some(fault) = fault {
                let object = self.describe_object(space, chunk, &locator.location);
                tracing::error!("{object} is {}", in_words(fault));
                checked.faults.push((ReferencedChunk { chunk, pg, len }, (fault, object)));
            }
        }

        let note_all = |lost: &mut LostObjects| {
            results.into_iter().for_each(|(chunk, tier, was_read)| note(lost, chunk, tier, was_read));
        };
        group.change_lost_objects(space, note_all)?;
        Ok(checked)
    }

    pub(super) async fn check_suspect(&self, group: &Group, space: SpaceId, chunk: ChunkId) -> Result<(), Refusal> {
        let listed = group.read(|view| locator::listed(view, space, chunk)).await?;
        self.check(group, space, listed.as_slice(), true).await?;

        // A long list is left to the janitor, or each read of an archived tier would record all of it again.
        if lost_objects(group, space)?.len() <= PAGE {
            group.record_lost_objects(space).await?;
        }
        Ok(())
    }

    pub(super) async fn check_object(
        &self,
        space: SpaceId,
        listed: &Listed,
        is_deep: bool,
    ) -> Result<Option<Fault>, Refusal> {
        let Location::Object { tier, copy, .. } = listed.locator.location else { return Ok(None) };
        if !is_deep {
            let connection = self.connect(tier).await?;
            let name = tier.object(self.identity.site, space, listed.chunk, copy);
            if connection.call(connection.store.find(&name)).await?.is_ok() {
                return Ok(None);
            }
        }
        Ok(self.download(space, listed.chunk, &listed.locator.location).await?.err())
    }
}

pub(super) fn is_referenced(group: &Group, space: SpaceId, chunk: ChunkId) -> bool {
    matches!(group.read_local(|view| machine::chunk_state(view, space, chunk)), Ok(ChunkState::Named { .. }) | Err(_))
}

fn lost_objects(group: &Group, space: SpaceId) -> Result<LostObjects, Refusal> {
    group.with_lost_objects(|all| all.get(&space).cloned().unwrap_or_default())
}

/// Only reading an object shows that it is whole again.
fn note(lost: &mut LostObjects, chunk: ChunkId, tier: Option<String>, was_read: bool) {
    match tier {
        Some(tier) if lost.len() < losses::MAX_CHUNKS => _ = lost.insert(chunk, tier),
        None if was_read => _ = lost.remove(&chunk),
        _ => {}
    }
}
