//! Deletes the replicas of chunks that have a copy elsewhere, and the locators of collected chunks.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;
use weft_core::ids::{ChunkId, PgId};
use weft_core::refusal::Refusal;
use weft_core::site::{MemberState, Pg};
use weft_core::storage::locator::{Listed, Location, LocatorStep};
use weft_core::storage::tracking::CleanupTracker;

use super::keeper::{Keeper, PAGE_PAUSE, trouble_of};
use super::passes::Passes;
use super::scrub::{in_words, is_referenced};
use crate::meta::garbage::delete_replicas;
use crate::meta::known_losses::LostObjects;

/// Concurrent requests to the store.
const REQUESTS: usize = 16;
/// The longest that replicas outlive the commit of their locator. Readers do not need them, but a forced recovery may
/// lose the last entries of a log.
const MAX_GRACE: Duration = Duration::from_secs(10);

/// How often replicas are deleted in a placement group with a member that is down. Each attempt asks the store for all
/// those objects again.
const OUTAGE_INTERVAL: Duration = Duration::from_secs(600);

/// Chunks by their placement groups.
type Placed = BTreeMap<PgId, Vec<ChunkId>>;

impl Keeper {
    pub(super) async fn run_janitor(&self) {
        let mut passes = Passes::default();
        let mut tracker = CleanupTracker::new(self.space);
        let mut next_full = Instant::now();
        loop {
            let is_full = Instant::now() >= next_full;
            if is_full {
                next_full = Instant::now() + OUTAGE_INTERVAL;
            }

            match passes.begin(self, &[]) {
                Some(changed) => tracker.begin(&changed),
                None => tracker = CleanupTracker::new(self.space),
            }

            let mut locators = 0;
            let result = self.clean(&mut tracker, is_full, &mut locators).await;
            self.forget_freed_losses().await;
            let is_busy = self.storage.spaces.with(self.space, |state| {
                state.janitor_trouble = trouble_of(&result);
                state.usage.as_ref().is_none_or(|usage| usage.left_bytes > 0)
            });

            tokio::time::sleep(passes.pause(locators, is_busy == Some(true) && result.is_ok())).await;
        }
    }

    pub(super) async fn forget_freed_losses(&self) {
        let forget = |lost: &mut LostObjects| lost.retain(|chunk, _| is_referenced(&self.group, self.space, *chunk));
        let changed = self.group.change_lost_objects(self.space, forget);
        if let Err(refusal) = changed.and(self.group.record_lost_objects(self.space).await) {
            tracing::debug!(space = %self.space, %refusal, "cannot record lost objects; will retry");
        }
    }

    async fn clean(&self, tracker: &mut CleanupTracker, is_full: bool, locators: &mut u64) -> Result<(), Refusal> {
        let mut result = Ok(());
        while let Some(page) = self.group.read_local(|view| tracker.step(view))? {
            *locators += page.len() as u64;
            result = result.and(self.free_replicas(&page, is_full).await);
            result = result.and(self.remove_collected(&page).await);
            tokio::time::sleep(PAGE_PAUSE).await;
        }
        result
    }

    async fn free_replicas(&self, page: &[Listed], is_full: bool) -> Result<(), Refusal> {
        let Some(groups) = &self.storage.groups else { return Ok(()) };
        let now = self.group.stamp();
        let grace = groups.gc_grace().min(MAX_GRACE);
        let map = self.storage.map.get();

        let mut result = Ok(());
        let mut due = Vec::new();
        for listed in page {
            let is_due = listed.locator.has_replicas && listed.locator.is_due(now, grace);
            match listed.referenced() {
                Some((pg, _))
                    if is_due && !is_full && listed.locator.location.tier().is_some() && !is_up(map.pg(pg)) =>
                {
                    result = Err(node_down());
                }
                Some((pg, _)) if is_due => due.push((pg, *listed)),
                _ => {}
            }
        }

        let mut stored = Placed::new();
        result = self.find_copies(&due, &mut stored).await.and(result);

        let mut freed = Vec::new();
        for (pg, chunks) in stored {
            let keys: Vec<_> = chunks.iter().map(|chunk| (self.space, *chunk)).collect();
            match delete_replicas(groups, pg, &keys).await {
                Ok(()) => freed.extend(chunks),
                Err(_) => result = Err(node_down()),
            }
        }

        if !freed.is_empty() {
            self.commit(LocatorStep::ReplicasDeleted { chunks: freed }).await?;
        }
        result
    }

    /// Adds the chunks whose copies exist to `stored`, also if it fails. Since their upload, the store may have failed,
    /// or its location may have changed.
    async fn find_copies(&self, due: &[(PgId, Listed)], stored: &mut Placed) -> Result<(), Refusal> {
        let checks: Vec<_> = due.iter().map(|(pg, listed)| self.find_copy(*pg, *listed)).collect();
        let mut checks = futures::stream::iter(checks).buffered(REQUESTS);

        let mut result = Ok(());
        while let Some(checked) = checks.next().await {
            match checked? {
                Ok((pg, chunk)) => stored.entry(pg).or_default().push(chunk),
                Err(refusal) => result = Err(refusal),
            }
        }
        result
    }

    /// The inner error is about the object, and the outer one about the store.
    async fn find_copy(&self, pg: PgId, listed: Listed) -> Result<Result<(PgId, ChunkId), Refusal>, Refusal> {
        let location = listed.locator.location;
        if let Some(why) = location.tier().and_then(|tier| self.storage.tier_trouble(tier)) {
            return Err(Refusal::offline(why));
        }

        let fault = self.storage.check_object(self.space, &listed, false).await?;
        let Some(fault) = fault else { return Ok(Ok((pg, listed.chunk))) };
        let object = self.storage.describe_object(self.space, listed.chunk, &location);
        Ok(Err(Refusal::offline(format!("{object} is {}, so its replicas are kept", in_words(fault)))))
    }

    async fn remove_collected(&self, page: &[Listed]) -> Result<(), Refusal> {
        let deletions: Vec<_> =
            page.iter().filter(|listed| listed.is_collected()).map(|one| self.delete_copy(one)).collect();
        let mut deletions = futures::stream::iter(deletions).buffered(REQUESTS);

        let mut result = Ok(());
        let mut chunks = Vec::new();
        while result.is_ok()
            && let Some(deleted) = deletions.next().await
        {
            result = deleted.map(|chunk| chunks.push(chunk));
        }

        if !chunks.is_empty() {
            self.commit(LocatorStep::Remove { chunks }).await?;
        }
        result
    }

    /// Does nothing if the group tracks its objects: removing the locator then leaves the object to `disposal`.
    async fn delete_copy(&self, listed: &Listed) -> Result<ChunkId, Refusal> {
        if let Location::Object { tier, copy, .. } = listed.locator.location
            && !self.tracks_objects()?
        {
            // In a directory that is not mounted, the deletion would seem to succeed.
            if let Some(why) = self.storage.tier_trouble(tier) {
                return Err(Refusal::offline(why));
            }

            let connection = self.storage.connect(tier).await?;
            let name = tier.object(self.storage.identity.site, self.space, listed.chunk, copy);
            connection.require(connection.store.delete(&name)).await?;
            self.update(|state| _ = state.tiers.insert(tier));
        }
        Ok(listed.chunk)
    }
}

/// Whether all members can delete their replicas.
fn is_up(pg: Option<&Pg>) -> bool {
    let can_delete = |state: MemberState| matches!(state, MemberState::Serving | MemberState::Leaving);
    pg.is_some_and(|pg| pg.members.iter().all(|member| can_delete(member.state)))
}

fn node_down() -> Refusal {
    Refusal::offline("some replicas are on a node that is down".into())
}
