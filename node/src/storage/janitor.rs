//! Deletes what locators have made unnecessary: the replicas of referenced chunks, and the objects of collected ones.

use std::collections::BTreeMap;

use futures::StreamExt;
use weft_core::ids::{ChunkId, PgId};
use weft_core::refusal::Refusal;
use weft_core::storage::locator::{Listed, Location, LocatorStep};

use super::grace;
use super::keeper::{Keeper, scan_pause, trouble_of};
use super::scrub::is_referenced;
use crate::meta::garbage::delete_replicas;

/// Objects that are deleted at a time.
const DELETIONS: usize = 16;

impl Keeper {
    pub(super) async fn run_janitor(&self) {
        loop {
            let mut locators = 0;
            let result = self.clean(&mut locators).await;
            let is_busy = self.storage.spaces.with(self.space, |state| {
                state.janitor_trouble = trouble_of(&result);
                state.lost.retain(|chunk, _| is_referenced(&self.group, self.space, *chunk));
                state.usage.as_ref().is_none_or(|usage| usage.left_bytes > 0)
            });

            tokio::time::sleep(scan_pause(locators, is_busy == Some(true) && result.is_ok())).await;
        }
    }

    async fn clean(&self, locators: &mut u64) -> Result<(), Refusal> {
        let mut result = Ok(());
        let mut after = None;
        while let Some(page) = self.next_locators(&mut after).await? {
            *locators += page.len() as u64;
            result = result.and(self.free_replicas(&page).await);
            result = result.and(self.remove_collected(&page).await);
        }
        result
    }

    async fn free_replicas(&self, page: &[Listed]) -> Result<(), Refusal> {
        let Some(groups) = &self.storage.groups else { return Ok(()) };
        let now = self.group.stamp();
        let mut due: BTreeMap<PgId, Vec<ChunkId>> = BTreeMap::new();
        for listed in
            page.iter().filter(|listed| listed.locator.has_replicas && listed.locator.is_due(now, grace(groups)))
        {
            if let Some((pg, _)) = listed.referenced() {
                due.entry(pg).or_default().push(listed.chunk);
            }
        }

        let mut result = Ok(());
        let mut freed = Vec::new();
        for (pg, chunks) in due {
            let keys: Vec<_> = chunks.iter().map(|chunk| (self.space, *chunk)).collect();
            match delete_replicas(groups, pg, &keys).await {
                Ok(()) => freed.extend(chunks),
                Err(_) => result = Err(Refusal::offline("some replicas are on a node that is down".into())),
            }
        }

        if !freed.is_empty() {
            self.commit(LocatorStep::ReplicasDeleted { chunks: freed }).await?;
        }
        result
    }

    async fn remove_collected(&self, page: &[Listed]) -> Result<(), Refusal> {
        let deletions: Vec<_> =
            page.iter().filter(|listed| listed.is_collected()).map(|one| self.delete_copy(one)).collect();
        let mut deletions = futures::stream::iter(deletions).buffered(DELETIONS);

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

    async fn delete_copy(&self, listed: &Listed) -> Result<ChunkId, Refusal> {
        if let Location::Object { tier, copy, .. } = listed.locator.location {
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
