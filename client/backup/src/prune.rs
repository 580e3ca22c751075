//! Removes backups, and then by mark and sweep what no other needs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt};
use weft_core::ids::SiteId;

use crate::error::{Error, Result};
use crate::format::{BACKUPS, EVIDENCE, INDEX, INVENTORY, Inventory, MERGED, Manifest, PACKS, PAGES, ROSTER};
use crate::history::{History, Made, Survey};
use crate::index::{Entry, Index, Pack};
use crate::lock::{Lock, Sharing};
use crate::merged::{IndexedPack, Merger};
use crate::repository::{READS, Repository};
use crate::retention::{Branch, Dated, Retention};
use crate::roster::Roster;
use crate::store::Listed;
use crate::transfer::Transfer;
use crate::verify::Checker;

/// A pack is rewritten once this fraction of it is unused.
const WASTE_DIVISOR: u64 = 10;
/// Packs that are rewritten before the first originals are deleted, which bounds the extra space.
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
            return select(Survey::load_proven(self).await?.history, retention);
        }

        Lock::during(&self.store, Sharing::Exclusive, transfer, async |lock| {
            Roster::settle(&self.store).await?;
            let Survey { history, mut roster, missed } = Survey::load_proven(self).await?;
            roster.ids = history.ids().into_iter().collect();
            let pruned = select(history, retention)?;

            // Before the packs, so that it has no copy of an index that this prune does not see.
            let mut outdated = BTreeSet::new();
            for dir in [INVENTORY, MERGED] {
                self.store.visit(dir, |name, _| _ = outdated.insert(format!("{dir}/{name}"))).await?;
            }

            let (index, marks) = match self.mark(&pruned.kept, &roster.condemned).await {
                // A listing may have omitted what seems to be missing.
                Err(Error::Invalid(_)) => self.mark(&pruned.kept, &roster.condemned).await?,
                marked => marked?,
            };

            let backups = self.store.list(BACKUPS).await?;
            let pages = self.store.list(PAGES).await?;
            let garbage = Garbage::find(&index, &marks, &pages, &roster.condemned);
            let removed: Vec<String> = pruned.removed.iter().cloned().chain(missed).collect();

            lock.check()?;
            let dirs = [BACKUPS, PAGES, PACKS, INDEX, MERGED, INVENTORY, EVIDENCE, ROSTER];
            let partial: u64 = dirs.into_iter().map(|dir| self.store.remove_partial_files(dir)).sum();
            let manifests: u64 = removed.iter().filter_map(|id| backups.get(id)).map(|listed| listed.bytes).sum();

            // Whole objects go first, so that a full store has room for the packs that are rewritten.
            let sweep = Sweep { repository: self, lock, transfer };
            sweep.remove(&mut roster, &removed, &garbage.objects).await?;
            let mut gone = garbage.objects;
            gone.extend(garbage.sparse.iter().map(|(pack, _)| pack.object()));
            let written = sweep.repack(&mut roster, garbage.sparse).await?;

            let mut left: Vec<IndexedPack> = index.sound_packs().chain(written).collect();
            left.retain(|pack| !gone.contains(&format!("{PACKS}/{}", pack.name)));
            if let Err(error) = sweep.take_inventory(left, &marks, outdated).await {
                transfer.note(&format!("the prune is complete, but the next backup may read all indexes: {error}"));
            }
            if let Err(error) = self.prune_evidence(&marks.backups, &removed, lock).await {
                transfer.note(&format!("the prune is complete, but outdated evidence stays until the next: {error}"));
            }
            Ok(Pruned { freed_bytes: partial + manifests + garbage.bytes, ..pruned })
        })
        .await
    }

    async fn mark(&self, kept: &[String], condemned: &BTreeSet<String>) -> Result<(Index, Marks)> {
        let index = Index::load_beside(self, condemned).await?;
        let mut checker = Checker::new(self, &index, false).await?;
        let mut layers = BTreeSet::new();
        let mut latest = BTreeMap::new();
        let mut backups = Vec::new();
        for id in kept {
            let manifest = self.manifest(id).await?;
            if let Some(fault) = checker.check(&manifest).await?.first() {
                return Err(kept_is_damaged(id, fault));
            }

            latest.insert(manifest.backup(id)?.cluster.site, id.clone());
            let pages = manifest.parts.into_iter().flat_map(|part| part.pages);
            layers.extend(pages.flat_map(|page| page.layers).map(|layer| layer.name));
            backups.push(Made { id: id.clone(), manifest: Ok(Manifest { parts: Vec::new(), ..manifest }) });
        }

        let marks = Marks { layers, chunks: checker.is_used, latest, backups };
        Ok((index, marks))
    }
}

fn select(history: History, retention: &Retention) -> Result<Pruned> {
    let mut pruned = Pruned::default();
    for id in &retention.remove {
        pruned.removed.push(history.resolve(id)?);
    }

    let mut ids = Vec::new();
    let mut backups = Vec::new();
    for made in history.0.into_iter().filter(|made| !pruned.removed.contains(&made.id)) {
        let id = made.id.clone();
        let is_doubted = made.manifest.as_ref().is_ok_and(|manifest| manifest.is_time_doubted);
        let branch = made.manifest.as_ref().map_or(Branch::default(), |it| Branch { term: it.term, skip: it.skip });
        let backup = made.backup().map_err(|fault| kept_is_damaged(&id, &fault))?;
        backups.push(Dated { site: backup.cluster.site, branch, time: backup.time, is_doubted });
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
    /// The id of the last backup of each cluster.
    latest: BTreeMap<SiteId, String>,
    backups: Vec<Made>,
}

/// A pack, and its entries that are in use.
type Sparse<'a> = (&'a Pack, Vec<Entry>);

/// What the kept backups do not need.
struct Garbage<'a> {
    /// Layers and whole packs, as names of objects.
    objects: BTreeSet<String>,
    sparse: Vec<Sparse<'a>>,
    bytes: u64,
}

impl<'a> Garbage<'a> {
    /// What an earlier prune has `condemned` may still be needed: it may not have removed its backups yet, and Weft
    /// 0.2.1 knows nothing of it. Such an object stays, and stays condemned.
    fn find(index: &'a Index, marks: &Marks, pages: &BTreeMap<String, Listed>, condemned: &BTreeSet<String>) -> Self {
        let mut objects = condemned.clone();
        let mut bytes: u64 = index.unindexed.values().sum();
        let mut sparse = Vec::new();
        objects.extend(index.unindexed.keys().chain(&index.damaged).map(|name| format!("{PACKS}/{name}")));

        for name in &marks.layers {
            objects.remove(&format!("{PAGES}/{name}"));
        }
        for (name, listed) in pages.iter().filter(|(name, _)| !marks.layers.contains(*name)) {
            objects.insert(format!("{PAGES}/{name}"));
            bytes += listed.bytes;
        }

        for (pack, positions) in index.packs.iter().zip(index.by_pack()) {
            let used: Vec<Entry> =
                positions.into_iter().filter(|at| marks.chunks[*at]).map(|at| index.entries[at]).collect();
            let waste = pack.bytes - size_of(&used);
            objects.remove(&pack.object());
            if used.is_empty() {
                objects.insert(pack.object());
            } else if waste >= pack.bytes / WASTE_DIVISOR && waste > 0 || pack.has_lost_index() {
                sparse.push((pack, used));
            } else {
                continue;
            }
            bytes += if pack.check().is_ok() { waste } else { 0 };
        }
        Garbage { objects, sparse, bytes }
    }
}

fn size_of(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| u64::from(entry.stored_bytes)).sum()
}

struct Sweep<'a> {
    repository: &'a Repository,
    lock: &'a Lock,
    transfer: &'a Transfer,
}

impl Sweep<'_> {
    /// Deletes the manifests of these backups, and then the objects.
    async fn remove(&self, roster: &mut Roster, ids: &[String], objects: &BTreeSet<String>) -> Result<()> {
        if ids.is_empty() && objects.is_empty() && !roster.is_blocked() {
            return Ok(());
        }

        roster.condemned.extend(objects.iter().cloned());
        self.announce(roster).await?;

        // An id stays until its manifest is gone, or the next prune could overlook that backup and delete its data.
        for id in ids {
            self.delete(&format!("{BACKUPS}/{id}")).await?;
            roster.ids.remove(id);
        }
        // Another prune may end the block without knowing what is condemned. From here on it finds the same garbage.
        if roster.is_blocked() {
            self.announce(roster).await?;
        }
        self.delete_condemned(roster, objects).await?;

        // This ends a block, and spares the next entries the list.
        roster.record_prune(self.repository).await
    }

    /// Makes an entry, which is empty if the store takes no other.
    async fn announce(&self, roster: &mut Roster) -> Result<()> {
        match roster.record_prune(self.repository).await {
            Err(error @ Error::Store { .. }) => roster.block(&self.repository.store).await.or(Err(error)),
            recorded => recorded,
        }
    }

    /// A pack is condemned only once its chunks have another copy. Returns the new packs.
    async fn repack(&self, roster: &mut Roster, mut sparse: Vec<Sparse<'_>>) -> Result<Vec<IndexedPack>> {
        self.transfer.expect(sparse.iter().map(|(_, used)| size_of(used)).sum());
        sparse.sort_by_key(|(pack, _)| Reverse(pack.bytes));

        let mut written = Vec::new();
        let mut done = 0;
        while done < sparse.len() {
            // Each batch costs an entry, so they grow with the space that has been freed.
            let end = sparse.len().min(done + REPACKED_AT_ONCE + done / WASTE_DIVISOR as usize);
            let some = &sparse[done..end];
            let chunks = futures::stream::iter(some).then(|(pack, used)| self.read_sealed(pack.object(), used));
            written.extend(self.repository.write_packs(chunks, self.transfer).await?);

            let objects: BTreeSet<String> = some.iter().map(|(pack, _)| pack.object()).collect();
            roster.condemned.extend(objects.iter().cloned());
            roster.record_prune(self.repository).await?;
            self.delete_condemned(roster, &objects).await?;
            done = end;
        }
        Ok(written)
    }

    /// Replaces the `outdated` merged indexes and inventories with those of the packs that are `left`.
    async fn take_inventory(
        &self,
        left: Vec<IndexedPack>,
        marks: &Marks,
        mut outdated: BTreeSet<String>,
    ) -> Result<()> {
        let mut inventory = Inventory::default();
        for pack in &left {
            inventory.add_pack(pack);
        }

        let mut merger = Merger::new(self.repository, &mut inventory);
        for pack in left {
            merger.add(pack.name, pack.index).await?;
        }
        merger.finish().await?;

        for id in marks.latest.values() {
            inventory.write(self.repository, id).await?;
            outdated.remove(&format!("{INVENTORY}/{id}"));
        }
        for object in &outdated {
            self.delete(object).await?;
        }
        Ok(())
    }

    async fn delete_condemned(&self, roster: &mut Roster, objects: &BTreeSet<String>) -> Result<()> {
        let delete = |object: String| async move {
            if let Some((PACKS, name)) = object.split_once('/') {
                self.delete(&format!("{INDEX}/{name}")).await?;
            }
            self.delete(&object).await
        };
        futures::stream::iter(objects.clone()).map(delete).buffer_unordered(READS).try_collect::<()>().await?;

        roster.condemned.retain(|object| !objects.contains(object));
        Ok(())
    }

    async fn delete(&self, object: &str) -> Result<()> {
        self.lock.check()?;
        self.repository.store.delete(object).await
    }

    async fn read_sealed(&self, object: String, entries: &[Entry]) -> Result<Vec<crate::pack::Sealed>> {
        let ranges: Vec<_> = entries.iter().map(Entry::range).collect();
        let sealed = self.repository.store.get_ranges(&object, &ranges).await?;
        self.transfer.advance(size_of(entries));
        Ok(entries.iter().map(|entry| entry.chunk).zip(sealed).collect())
    }
}

#[cfg(test)]
mod tests {
    use weft_core::image::Description;

    use super::*;

    #[test]
    fn backups_after_a_fail_back_or_an_older_copy_displace_none_of_the_discarded_changes() {
        let made = |(id, term, skip): (&str, u64, u64)| {
            let manifest = Manifest { cluster: Description::default().encode(), term, skip, ..Manifest::default() };
            Made { id: id.into(), manifest: Ok(manifest) }
        };
        let backups = [("early", 0, 0), ("fenced", 0, 0), ("back", 2, 0), ("late", 2, 0), ("reverted", 2, 7)];
        let history = History(backups.map(made).into());

        let pruned = select(history, &Retention { daily: 7, weekly: 8, ..Retention::default() }).unwrap();
        assert_eq!(pruned.kept, ["fenced", "late", "reverted"]);
    }
}
