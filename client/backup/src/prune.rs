//! Removes backups, and then by mark and sweep what no other needs.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt};

use crate::error::{Error, Result};
use crate::format::{BACKUPS, INDEX, PACKS, PAGES, ROSTER};
use crate::history::History;
use crate::index::{Entry, Index};
use crate::lock::{Lock, Sharing};
use crate::repository::{READS, Repository};
use crate::retention::{Dated, Retention};
use crate::transfer::Transfer;
use crate::verify::Checker;

/// A pack is rewritten once this fraction of it is unused.
const WASTE_DIVISOR: u64 = 10;
/// Packs that are rewritten before their originals are deleted, which bounds the extra space.
const REPACKED_AT_ONCE: usize = 8;

/// The result of a prune.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pruned {
    /// The ids of the backups that are kept.
    pub kept: Vec<String>,
    /// Those of the others.
    pub removed: Vec<String>,
    /// The space that was freed; 0 for a dry run.
    pub freed_bytes: u64,
}

impl Repository {
    /// Removes the backups that `retention` does not keep. It waits for other commands, and they wait for it.
    ///
    /// # Errors
    /// A backup that would be kept is damaged. Nothing is then removed: an older one may be the last that is intact.
    pub async fn prune(&self, retention: &Retention, dry_run: bool, transfer: &Transfer) -> Result<Pruned> {
        if dry_run {
            return self.select(retention).await;
        }

        Lock::during(&self.store, Sharing::Exclusive, transfer, async |lock| {
            let pruned = self.select(retention).await?;
            let (index, marks) = match self.mark(&pruned.kept).await {
                // A listing may have omitted what seems to be missing.
                Err(Error::Invalid(_)) => self.mark(&pruned.kept).await?,
                marked => marked?,
            };
            let sweep = Sweep { repository: self, index: &index, lock, transfer };

            let mut freed_bytes = 0;
            let backups = self.store.list(BACKUPS).await?;
            for id in &pruned.removed {
                sweep.delete(format!("{BACKUPS}/{id}")).await?;
                freed_bytes += backups.get(id).map_or(0, |listed| listed.bytes);
            }
            freed_bytes += sweep.pages(&marks).await? + sweep.packs(&marks).await?;
            Ok(Pruned { freed_bytes, ..pruned })
        })
        .await
    }

    async fn mark(&self, kept: &[String]) -> Result<(Index, Marks)> {
        let index = Index::load(self).await?;
        let mut checker = Checker::new(self, &index, false).await?;
        let mut layers = BTreeSet::new();
        for id in kept {
            let manifest = self.manifest(id).await?;
            if let Some(fault) = checker.check(&manifest).await?.first() {
                return Err(kept_is_damaged(id, fault));
            }

            let pages = manifest.parts.into_iter().flat_map(|part| part.pages);
            layers.extend(pages.flat_map(|page| page.layers).map(|layer| layer.name));
        }

        let marks = Marks { layers, chunks: checker.is_used };
        Ok((index, marks))
    }

    async fn select(&self, retention: &Retention) -> Result<Pruned> {
        let history = History::load_proven(self).await?;
        let mut pruned = Pruned::default();
        for id in &retention.remove {
            pruned.removed.push(history.resolve(id)?);
        }

        let mut ids = Vec::new();
        let mut backups = Vec::new();
        for made in history.0.into_iter().filter(|made| !pruned.removed.contains(&made.id)) {
            let id = made.id.clone();
            let is_doubted = made.manifest.as_ref().is_ok_and(|manifest| manifest.is_time_doubted);
            let backup = made.backup().map_err(|fault| kept_is_damaged(&id, &fault))?;
            backups.push(Dated { site: backup.cluster.site, time: backup.time, is_doubted });
            ids.push(id);
        }

        let kept = retention.select(&backups);
        for (at, id) in ids.into_iter().enumerate() {
            if kept.contains(&at) { &mut pruned.kept } else { &mut pruned.removed }.push(id);
        }

        pruned.removed.sort();
        pruned.removed.dedup();
        Ok(pruned)
    }
}

fn kept_is_damaged(id: &str, fault: &Error) -> Error {
    Error::Invalid(format!(
        "backup {id} cannot be restored, so nothing was removed: {fault}. To give it up, add --remove {id}"
    ))
}

/// What the kept backups need.
struct Marks {
    layers: BTreeSet<String>,
    /// For each entry of the index.
    chunks: Vec<bool>,
}

struct Sweep<'a> {
    repository: &'a Repository,
    index: &'a Index,
    lock: &'a Lock,
    transfer: &'a Transfer,
}

impl Sweep<'_> {
    async fn delete(&self, object: String) -> Result<()> {
        self.lock.check()?;
        self.repository.store.delete(&object).await
    }

    async fn delete_packs(&self, names: impl IntoIterator<Item = &String>) -> Result<()> {
        let delete = |name: &String| {
            let [index, pack] = [INDEX, PACKS].map(|dir| format!("{dir}/{name}"));
            async move {
                self.delete(index).await?;
                self.delete(pack).await
            }
        };
        futures::stream::iter(names).map(delete).buffer_unordered(READS).try_collect().await
    }

    /// Returns the bytes freed.
    async fn pages(&self, marks: &Marks) -> Result<u64> {
        let store = &self.repository.store;
        let mut unused = store.list(PAGES).await?;
        unused.retain(|name, _| !marks.layers.contains(name));

        let deleted = futures::stream::iter(unused.keys()).map(|name| self.delete(format!("{PAGES}/{name}")));
        deleted.buffer_unordered(READS).try_collect::<()>().await?;

        self.lock.check()?;
        let dirs = [BACKUPS, PAGES, PACKS, INDEX, ROSTER];
        let partial: u64 = dirs.into_iter().map(|dir| store.remove_partial_files(dir)).sum();
        Ok(partial + unused.values().map(|listed| listed.bytes).sum::<u64>())
    }

    /// Returns the bytes freed. Whole packs go first, so that a full store has room for the others.
    async fn packs(&self, marks: &Marks) -> Result<u64> {
        let index = self.index;
        let mut unused: Vec<&String> = index.unindexed.keys().chain(&index.damaged).collect();
        let mut freed: u64 = index.unindexed.values().sum();
        let mut sparse = Vec::new();

        for (pack, positions) in index.packs.iter().zip(index.by_pack()) {
            let used: Vec<Entry> =
                positions.into_iter().filter(|at| marks.chunks[*at]).map(|at| index.entries[at]).collect();
            let waste = pack.bytes - used.iter().map(|entry| u64::from(entry.stored_bytes)).sum::<u64>();
            if used.is_empty() {
                unused.push(&pack.name);
            } else if waste >= pack.bytes / WASTE_DIVISOR && waste > 0 {
                self.transfer.expect(pack.bytes - waste);
                sparse.push((pack, used));
            } else {
                continue;
            }
            freed += if pack.check().is_ok() { waste } else { 0 };
        }
        self.delete_packs(unused).await?;

        for some in sparse.chunks(REPACKED_AT_ONCE) {
            let chunks = futures::stream::iter(some).then(|(pack, used)| self.read_sealed(pack.object(), used));
            self.repository.write_packs(chunks, self.transfer).await?;
            self.delete_packs(some.iter().map(|(pack, _)| &pack.name)).await?;
        }
        Ok(freed)
    }

    async fn read_sealed(&self, object: String, entries: &[Entry]) -> Result<Vec<crate::pack::Sealed>> {
        let ranges: Vec<_> = entries.iter().map(Entry::range).collect();
        let sealed = self.repository.store.get_ranges(&object, &ranges).await?;
        self.transfer.advance(entries.iter().map(|entry| u64::from(entry.stored_bytes)).sum());
        Ok(entries.iter().map(|entry| entry.chunk).zip(sealed).collect())
    }
}
