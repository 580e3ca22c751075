//! Uploads the cold chunks of a space, and recalls those that are in another tier than its rule says.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use weft_core::broken::Bug;
use weft_core::ids::{ChunkId, VolumeId};
use weft_core::machine::{self, ReferencedChunk};
use weft_core::mirror::copies::Copy;
use weft_core::namespace::relocate;
use weft_core::refusal::Refusal;
use weft_core::storage::locator::{self, Location, LocatorStep};
use weft_core::storage::tracking::{ColdTracker, UsageTracker};
use weft_core::storage::{StorageUsage, TierRule};

use super::keeper::{Keeper, PAGE_PAUSE, TRANSFERS, trouble_of};
use super::passes::Passes;
use super::tiers::Connection;
use crate::chunk::index::ChunkKey;
use crate::meta::copier::Uploader;
use crate::meta::relocate::move_records;

const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Added for each upload that failed. Each leaves a record for the retention period, so their rate needs a bound.
const FAILED_UPLOAD_PAUSE: Duration = Duration::from_secs(1);
/// Chunks that are moved for one log entry.
const BATCH: usize = 32;

/// The result of a count.
#[derive(Default)]
struct Count {
    usage: StorageUsage,
    /// The records that it read.
    read: u64,
    cold_bytes: u64,
    misplaced_bytes: u64,
}

/// What the mover keeps between its passes.
struct Trackers {
    passes: Passes,
    usage: UsageTracker,
    /// With the rule that it is for.
    cold: Option<(TierRule, ColdTracker)>,
}

impl Keeper {
    /// Ends when the space has neither a rule nor locators.
    pub(super) async fn run_mover(&self) {
        let mut directories = self.storage.watch_directory();
        let mut trackers = Trackers { passes: Passes::default(), usage: UsageTracker::new(self.space), cold: None };
        while self.storage.needs_keeper(&self.group, self.space) != Ok(false) {
            let rule = self.rule();
            let result = self.run_pass(rule, &mut trackers).await;
            self.update(|state| state.mover_trouble = trouble_of(&result));

            let failed = self.storage.spaces.with(self.space, |state| std::mem::take(&mut state.failed_uploads));
            let pause = result.unwrap_or(RETRY_PAUSE + FAILED_UPLOAD_PAUSE * failed.unwrap_or(0).min(BATCH) as u32);

            let changed = directories.wait_for(|directory| directory.rule(self.space) != rule);
            // A new rule ends the pause.
            let _ = tokio::time::timeout(pause, async { changed.await.is_ok() }).await;
        }
    }

    fn rule(&self) -> Option<TierRule> {
        self.storage.directory().rule(self.space)
    }

    /// Returns the pause before the next.
    async fn run_pass(&self, rule: Option<TierRule>, trackers: &mut Trackers) -> Result<Duration, Refusal> {
        self.begin_pass(rule, trackers).await?;
        let count = self.count(rule, trackers).await?;
        if count.misplaced_bytes + count.cold_bytes > 0 {
            let uploader = self.node.copier.open_session(&self.group, self.space).await?;
            let mut moved = Ok(());
            if count.misplaced_bytes > 0 {
                moved = self.recall_all(rule, &uploader).await;
            }
            if let Some((rule, cold)) = trackers.cold.as_mut().filter(|_| count.cold_bytes > 0) {
                moved = moved.and(self.upload_all(*rule, cold, &uploader).await);
            }
            moved.and(uploader.end(&self.group).await)?;
        }
        Ok(trackers.passes.pause(count.read, count.usage.left_bytes > 0))
    }

    /// Tells the trackers what has changed.
    async fn begin_pass(&self, rule: Option<TierRule>, trackers: &mut Trackers) -> Result<(), Refusal> {
        // The records of a new leader may lag behind its log.
        self.group.read(|_| Ok(())).await?;
        let volumes = if rule.is_some() { self.volumes()? } else { Vec::new() };

        let changed = trackers.passes.begin(self, &volumes);
        let kept = trackers.cold.take().filter(|(known, _)| changed.is_some() && Some(*known) == rule);
        match &changed {
            Some(changed) => trackers.usage.begin(changed),
            None => trackers.usage = UsageTracker::new(self.space),
        }

        let Some(rule) = rule else { return Ok(()) };
        let mut cold = kept.map_or_else(|| ColdTracker::new(self.space, rule.after_s), |(_, cold)| cold);
        let now = self.group.stamp();
        let settled = self.group.settled_now();
        self.group.read_local(|view| {
            cold.begin(view, &changed.unwrap_or_default(), &volumes, now, settled);
            Ok(())
        })?;
        trackers.cold = Some((rule, cold));
        Ok(())
    }

    /// Counts where the chunks are and what is left to do, and publishes that.
    async fn count(&self, rule: Option<TierRule>, trackers: &mut Trackers) -> Result<Count, Refusal> {
        let mut count = Count::default();
        while let Some(read) = self.group.read_local(|view| trackers.usage.step(view))? {
            count.read += read as u64;
            tokio::time::sleep(PAGE_PAUSE).await;
        }

        while let Some((_, tracker)) = &mut trackers.cold
            && let Some((cold, read)) = self.group.read_local(|view| tracker.step(view))?
        {
            count.read += read as u64;
            count.cold_bytes += cold.iter().map(|chunk| u64::from(chunk.len)).sum::<u64>();
            tokio::time::sleep(PAGE_PAUSE).await;
        }

        let totals = trackers.usage.totals(rule.map(|rule| rule.tier));
        let tiers = totals.tiers;
        count.misplaced_bytes = totals.misplaced_bytes;
        count.usage.local_bytes = totals.local_bytes;
        count.usage.external_bytes = totals.external_bytes;
        count.usage.left_bytes = totals.replicated_bytes + count.cold_bytes + count.misplaced_bytes;
        count.usage.rule = rule;
        count.usage.tier = tiers.first().map(|tier| self.storage.tier_name(*tier));
        self.update(|state| {
            state.usage = Some(count.usage.clone());
            state.tiers.extend(tiers);
        });
        Ok(count)
    }

    fn volumes(&self) -> Result<Vec<VolumeId>, Refusal> {
        let all = self.group.read_local(machine::volume_list)?;
        Ok(all.into_iter().filter(|(_, space)| *space == self.space).map(|(volume, _)| volume).collect())
    }

    /// A chunk that cannot be read is left for the next pass, and its error is returned at the end.
    async fn upload_all(&self, rule: TierRule, tracker: &mut ColdTracker, uploader: &Uploader) -> Result<(), Refusal> {
        let connection = self.storage.connect(rule.tier).await?;
        connection.check_marker().await?;

        let mut result = Ok(());
        tracker.repeat(self.group.stamp());
        while let Some((cold, _)) = self.group.read_local(|view| tracker.step(view))? {
            for batch in cold.chunks(BATCH) {
                if self.rule() != Some(rule) || result.as_ref().is_err_and(Refusal::is_offline) {
                    return result;
                }
                result = self.upload_batch(batch, &connection, uploader).await?.and(result);
            }
            tokio::time::sleep(PAGE_PAUSE).await;
        }
        result
    }

    /// The inner error is that of a chunk which was left out.
    async fn upload_batch(
        &self,
        batch: &[ReferencedChunk],
        connection: &Connection,
        uploader: &Uploader,
    ) -> Result<Result<(), Refusal>, Refusal> {
        let tier = connection.tier.id;
        let copies: Vec<ChunkId> = batch.iter().map(|_| uploader.next()).collect();
        let is_tracked = self.tracks_objects()?;
        if is_tracked {
            let uploads = batch.iter().map(|named| named.chunk).zip(copies.iter().copied()).collect();
            self.commit(LocatorStep::Announce { tier, uploads }).await?;
        }

        let unsent = Mutex::new(BTreeSet::from_iter(copies.iter().copied()));
        let uploads: Vec<_> =
            batch.iter().zip(copies).map(|(named, copy)| self.upload(*named, copy, connection, &unsent)).collect();
        let uploads: Vec<_> = futures::stream::iter(uploads).buffered(TRANSFERS).collect().await;

        let chunks: Vec<(ChunkId, Location)> = uploads.iter().flatten().copied().collect();
        let unsent: Vec<ChunkId> = std::mem::take(&mut *unsent.lock()).into_iter().collect();
        self.update(|state| state.failed_uploads += batch.len() - chunks.len() - unsent.len());
        if is_tracked && !unsent.is_empty() {
            self.commit(LocatorStep::Forget { copies: unsent }).await?;
        }

        connection.check_marker().await?;
        // The objects may be only in the tier's former location.
        if self.storage.directory().tier(tier).is_some_and(|current| current.url != connection.tier.url) {
            return Err(Refusal::Busy { retry_after_ms: 0 });
        }
        if !chunks.is_empty() {
            self.commit(LocatorStep::Add { chunks }).await?;
        }
        uploader.only(std::iter::empty());
        uploader.keep_alive(&self.group);

        let moved = batch.iter().zip(&uploads).filter(|(_, upload)| upload.is_ok());
        self.note_progress(moved.map(|(chunk, _)| i64::from(chunk.len)).sum());
        Ok(uploads.into_iter().try_for_each(|upload| upload.map(drop)))
    }

    /// Writes a chunk's object, and reads it back. `copy` leaves `unsent` before the store hears of it.
    async fn upload(
        &self,
        named: ReferencedChunk,
        copy: ChunkId,
        connection: &Connection,
        unsent: &Mutex<BTreeSet<ChunkId>>,
    ) -> Result<(ChunkId, Location), Refusal> {
        let ReferencedChunk { chunk, pg, len } = named;
        let _turn = self.node.transfers.acquire().await;
        let tier = connection.tier.id;
        if let Some(why) = self.storage.tier_trouble(tier) {
            return Err(Refusal::offline(why));
        }
        self.node.pace.wait(len.into()).await;
        let (data, _) = self.node.copier.read(ChunkKey { pg, space: self.space, chunk }, len).await?;

        unsent.lock().remove(&copy);
        let location = Location::Object { tier, copy, digest: locator::digest(&data) };
        let name = tier.object(self.storage.identity.site, self.space, chunk, copy);
        let stored = connection.require(connection.store.put(&name, data)).await;
        if Bug::UploadAssumed.is_on() {
            return Ok((chunk, location));
        }
        stored?;

        let lost = || Refusal::offline(format!("tier {} does not return what was stored", connection.tier.name));
        self.storage.download(self.space, chunk, &location).await?.map_err(|_| lost())?;
        Ok((chunk, location))
    }

    /// Points the extent records of misplaced chunks at new replicated ones.
    async fn recall_all(&self, rule: Option<TierRule>, uploader: &Uploader) -> Result<(), Refusal> {
        let mut result = Ok(());
        for volume in self.volumes()? {
            let mut cursor = Some(Bytes::new());
            while let Some(from) = cursor.filter(|_| self.rule() == rule) {
                tokio::time::sleep(PAGE_PAUSE).await;
                let page = self.group.read_local(|view| relocate::scan(view, volume, &from, |_| true))?;
                cursor = page.next;

                let mut records = Vec::new();
                for (record, chunk) in page.misplaced {
                    let locator = self.group.read_local(|view| locator::get(view, self.space, chunk.chunk))?;
                    if locator.is_some_and(|locator| is_misplaced(&locator.location, rule)) {
                        records.push((record, chunk));
                    }
                }

                for batch in records.chunks(BATCH) {
                    let recall = |chunk| self.recall(chunk, uploader);
                    match move_records(&self.group, uploader, volume, batch.to_vec(), recall).await {
                        Ok(failure) => result = result.and(failure.map_or(Ok(()), Err)),
                        Err(Refusal::NoVolume { .. }) => break,
                        Err(refusal) => return Err(refusal),
                    }
                }
            }
        }
        result
    }

    async fn recall(&self, old: ReferencedChunk, uploader: &Uploader) -> Result<Copy, Refusal> {
        let _turn = self.node.transfers.acquire().await;
        let tier = self.storage.locate_here(self.space, old.chunk).and_then(|at| at.locator.location.tier());
        if let Some(why) = tier.and_then(|tier| self.storage.tier_trouble(tier)) {
            return Err(Refusal::offline(why));
        }

        let copy = self.node.copier.recall(&self.group, old, uploader, &self.node.pace).await?;
        self.note_progress(-i64::from(old.len));
        Ok(copy)
    }

    /// Notes bytes that have left the cluster, or come back if they are negative.
    fn note_progress(&self, bytes: i64) {
        self.update(|state| {
            let Some(usage) = &mut state.usage else { return };
            usage.local_bytes = usage.local_bytes.saturating_add_signed(-bytes);
            usage.external_bytes = usage.external_bytes.saturating_add_signed(bytes);
            // Only a count may say that nothing is left.
            usage.left_bytes = usage.left_bytes.saturating_sub(bytes.unsigned_abs()).max(bytes.unsigned_abs());
        });
    }
}

fn is_misplaced(location: &Location, rule: Option<TierRule>) -> bool {
    location.tier().is_some_and(|tier| rule.is_none_or(|rule| rule.tier != tier))
}
