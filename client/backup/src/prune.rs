//! Removes backups, and then by mark and sweep what no other needs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt};
use weft_core::ids::{ChunkId, SiteId};
use weft_proto::image::batches;

use crate::check::Checker;
use crate::error::{Error, Result};
use crate::format::{BACKUPS, EVIDENCE, INDEX, INVENTORY, Inventory, MERGED, Manifest, PACKS, PAGES, ROSTER};
use crate::history::{History, Made, Survey};
use crate::index::{Form, Index, Pack};
use crate::lock::{Lock, Sharing};
use crate::merged::{IndexedPack, Merger};
use crate::pack::Sealed;
use crate::repository::{READS, Repository};
use crate::retention::{Branch, Dated, Retention};
use crate::roster::Roster;
use crate::spare::{spare_name, spare_of};
use crate::store::Listed;
use crate::transfer::Transfer;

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
    /// A backup that would be kept has damage that no [verification](Repository::verify) has recorded, or has lost
    /// records. Nothing is then removed: an older one may be the last that is intact. Or the key may not delete.
    pub async fn prune(&self, retention: &Retention, dry_run: bool, transfer: &Transfer) -> Result<Pruned> {
        if dry_run {
            let Survey { history, roster, .. } = Survey::load_proven(self).await?;
            let index = Index::load_beside(self, &roster.condemned, &self.condition().await?).await?;
            return Ok(self.mark_kept(&history, retention, &index).await?.0);
        }

        // Otherwise it would condemn what it cannot delete.
        self.store.delete(&format!("{PACKS}/probe")).await?;

        Lock::during(&self.store, Sharing::Exclusive, transfer, async |lock| {
            Roster::settle(&self.store).await?;
            let Survey { history, mut roster, missed } = Survey::load_proven(self).await?;
            roster.ids = history.ids().into_iter().collect();

            // Before the packs, so that it has no copy of an index that this prune does not see.
            let mut outdated = BTreeSet::new();
            for dir in [INVENTORY, MERGED] {
                self.store.visit(dir, |name, _| _ = outdated.insert(format!("{dir}/{name}"))).await?;
            }

            let mut index = self.load_proven(&roster.condemned, transfer).await?;
            let (mut pruned, mut marks) = match self.mark_kept(&history, retention, &index).await {
                // A listing may have omitted what seems to be missing.
                Err(Error::Invalid(_)) => {
                    index = self.load_proven(&roster.condemned, transfer).await?;
                    self.mark_kept(&history, retention, &index).await?
                }
                marked => marked?,
            };

            // Rewriting a pack may meet damage, and an intact backup must not be gone by then.
            while !pruned.removed.is_empty() && !self.prove_sparse(&mut index, &marks, transfer).await? {
                transfer.note(
                    "a backup has damaged data, and displaces no intact one: `weft backup verify` names the files",
                );
                (pruned, marks) = self.mark_kept(&history, retention, &index).await?;
            }

            let backups = self.store.list(BACKUPS).await?;
            let pages = self.store.list(PAGES).await?;
            let garbage = Garbage::find(&index, &marks, &pages, &roster.condemned);
            let removed: Vec<String> = pruned.removed.iter().cloned().chain(missed).collect();

            lock.check().await?;
            let dirs = [BACKUPS, PAGES, PACKS, INDEX, MERGED, INVENTORY, EVIDENCE, ROSTER];
            let partial: u64 = dirs.into_iter().map(|dir| self.store.remove_partial_files(dir)).sum();
            let manifests: u64 = removed.iter().filter_map(|id| backups.get(id)).map(|listed| listed.bytes).sum();

            // Whole objects go first, so that a full store has room for the packs that are rewritten.
            let sweep = Sweep { repository: self, index: &index, lock, transfer };
            sweep.remove(&mut roster, &removed, &garbage.objects).await?;
            let mut gone = garbage.objects;
            gone.extend(garbage.sparse.iter().map(|(pack, _)| pack.object()));
            let written = sweep.repack(&mut roster, garbage.sparse).await;
            if written.is_err() {
                self.record_findings(&index, transfer).await;
            }
            let written = written?;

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

    /// The index, in which the best copy of each chunk that has several was read. The others are about to be deleted.
    async fn load_proven(&self, condemned: &BTreeSet<String>, transfer: &Transfer) -> Result<Index> {
        let mut index = Index::load_beside(self, condemned, &self.condition().await?).await?;
        let copies = index.entries.chunk_by(|one, next| one.chunk == next.chunk);
        let repeated: Vec<(ChunkId, u32)> =
            copies.filter(|copies| copies.len() > 1).map(|copies| (copies[0].chunk, copies[0].stored_bytes)).collect();

        self.prove(&mut index, &repeated, transfer).await?;
        Ok(index)
    }

    /// As [`Repository::prove`], for the chunks that would be moved to new packs.
    async fn prove_sparse(&self, index: &mut Index, marks: &Marks, transfer: &Transfer) -> Result<bool> {
        let sparse = Garbage::find(index, marks, &BTreeMap::new(), &BTreeSet::new()).sparse;
        let entries = sparse.iter().flat_map(|(_, used)| used).map(|at| &index.entries[*at]);
        let moved: Vec<(ChunkId, u32)> = entries.map(|entry| (entry.chunk, entry.stored_bytes)).collect();
        self.prove(index, &moved, transfer).await
    }

    /// Reads these chunks, with their stored sizes. Returns false if that has found new damage, which is recorded.
    async fn prove(&self, index: &mut Index, chunks: &[(ChunkId, u32)], transfer: &Transfer) -> Result<bool> {
        let mut condition = self.condition().await?;
        let known = index.findings();
        for batch in batches(chunks) {
            index.read(self, &Vec::from_iter(batch.into_iter().map(|(chunk, _)| chunk)), transfer).await?;
        }

        if condition.add_findings(index) {
            self.record_findings(index, transfer).await;
            index.distrust(&condition);
        }
        Ok(index.findings() == known)
    }

    /// Selects the backups to keep, and marks what they need. One that turns out to lack data displaces no other.
    async fn mark_kept(&self, history: &History, retention: &Retention, index: &Index) -> Result<(Pruned, Marks)> {
        let mut checker = Checker::new(self, index, false).await?;
        let mut layers = BTreeSet::new();
        let mut incomplete = BTreeSet::new();
        let mut marked = BTreeMap::new();

        let pruned = loop {
            let pruned = select(history, retention, &incomplete)?;
            let Some(id) = pruned.kept.iter().rfind(|id| !marked.contains_key(*id)).cloned() else { break pruned };

            let manifest = self.manifest(&id).await?;
            let flaws = checker.check(&manifest).await?;
            if let Some(fault) = &flaws.unrecorded {
                return Err(kept_is_damaged(&id, fault));
            } else if !flaws.losses.is_empty() {
                incomplete.insert(id.clone());
            }

            for layer in manifest.parts.into_iter().flat_map(|part| part.pages).flat_map(|page| page.layers) {
                layers.extend([spare_name(&layer.name), layer.name]);
            }
            layers.insert(id.clone());
            marked.insert(id, Manifest { parts: Vec::new(), ..manifest });
        };

        let mut latest = BTreeMap::new();
        let mut backups = Vec::new();
        for (id, manifest) in pruned.kept.iter().filter_map(|id| marked.remove_entry(id)) {
            latest.insert(manifest.backup(&id)?.cluster.site, id.clone());
            backups.push(Made { id, manifest: Ok(manifest) });
        }

        // An inventory would say that it has all its chunks.
        latest.retain(|_, id| !incomplete.contains(id));
        Ok((pruned, Marks { layers, chunks: checker.is_used, latest, backups }))
    }
}

fn select(history: &History, retention: &Retention, incomplete: &BTreeSet<String>) -> Result<Pruned> {
    let mut pruned = Pruned::default();
    for id in &retention.remove {
        pruned.removed.push(history.resolve(id)?);
    }

    let mut ids = Vec::new();
    let mut backups = Vec::new();
    for Made { id, manifest } in history.0.iter().filter(|made| !pruned.removed.contains(&made.id)) {
        let manifest = manifest.as_ref().map_err(|fault| kept_is_damaged(id, fault))?;
        let backup = manifest.backup(id).map_err(|fault| kept_is_damaged(id, &fault))?;
        backups.push(Dated {
            site: backup.cluster.site,
            branch: Branch { term: manifest.term, skip: manifest.skip },
            time: backup.time,
            is_doubted: manifest.is_time_doubted,
            is_incomplete: manifest.unread_chunks > 0 || incomplete.contains(id),
        });
        ids.push(id.clone());
    }

    let kept = retention.select(&backups);
    for (at, id) in ids.into_iter().enumerate() {
        if kept.contains(&at) { &mut pruned.kept } else { &mut pruned.removed }.push(id);
    }

    pruned.removed.sort();
    pruned.removed.dedup();
    Ok(pruned)
}

fn kept_is_damaged(id: &str, fault: &dyn std::fmt::Display) -> Error {
    Error::Invalid(format!(
        "backup {id} cannot be restored, so nothing was removed: {fault}. To give it up, add --remove {id}"
    ))
}

/// What the kept backups need.
struct Marks {
    /// Names in `pages/`: layers, their spares, and those of manifests.
    layers: BTreeSet<String>,
    /// For each entry of the index.
    chunks: Vec<bool>,
    /// The id of the last backup of each cluster.
    latest: BTreeMap<SiteId, String>,
    backups: Vec<Made>,
}

/// A pack, and the positions of its entries that are in use.
type Sparse<'a> = (&'a Pack, Vec<usize>);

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
            let has_damage = positions.iter().any(|at| index.entries[*at].is_damaged);
            let used: Vec<usize> = positions.into_iter().filter(|at| marks.chunks[*at]).collect();
            let waste = pack.bytes - size_of(index, &used);

            objects.remove(&pack.object());
            if used.is_empty() {
                objects.insert(pack.object());
            } else if pack.check().is_err() || used.iter().any(|at| index.entries[*at].is_damaged) {
                // It stays as it is, so that a copy of it can be put back.
                continue;
            } else if waste >= pack.bytes / WASTE_DIVISOR && waste > 0 || pack.has_lost_index() || has_damage {
                sparse.push((pack, used));
            } else {
                continue;
            }
            bytes += if pack.check().is_ok() { waste } else { 0 };
        }
        Garbage { objects, sparse, bytes }
    }
}

fn size_of(index: &Index, positions: &[usize]) -> u64 {
    positions.iter().map(|at| u64::from(index.entries[*at].stored_bytes)).sum()
}

struct Sweep<'a> {
    repository: &'a Repository,
    index: &'a Index,
    lock: &'a Lock,
    transfer: &'a Transfer,
}

impl Sweep<'_> {
    /// Deletes the manifests of these backups, and then the objects.
    async fn remove(&self, roster: &mut Roster, ids: &[String], objects: &BTreeSet<String>) -> Result<()> {
        if ids.is_empty() && objects.is_empty() && !roster.is_blocked() {
            return Ok(());
        }

        let spares: BTreeSet<String> = ids.iter().map(|id| spare_of(&format!("{BACKUPS}/{id}"))).collect();
        let objects = &(objects | &spares);
        roster.condemned.extend(objects.iter().cloned());
        self.announce(roster).await?;

        // An id stays until its manifest is gone, or the next prune could overlook that backup and delete its data.
        for id in ids {
            let manifest = format!("{BACKUPS}/{id}");
            self.delete(&spare_of(&manifest)).await?;
            self.delete(&manifest).await?;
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
        self.transfer.expect(sparse.iter().map(|(_, used)| size_of(self.index, used)).sum());
        sparse.sort_by_key(|(pack, _)| Reverse(pack.bytes));

        let mut written = Vec::new();
        let mut done = 0;
        while done < sparse.len() {
            // Each batch costs an entry, so they grow with the space that has been freed.
            let end = sparse.len().min(done + REPACKED_AT_ONCE + done / WASTE_DIVISOR as usize);
            let some = &sparse[done..end];
            let chunks = futures::stream::iter(some).then(|(_, used)| self.read_sealed(used));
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
        self.lock.check().await?;
        self.repository.store.delete(object).await
    }

    /// The chunks are authenticated, or a pass of verification could miss the damage in a new pack.
    async fn read_sealed(&self, positions: &[usize]) -> Result<Vec<Sealed>> {
        let sealed =
            self.index.read_entries(self.repository, positions.to_vec(), Form::Sealed, &Transfer::default()).await?;
        self.transfer.advance(size_of(self.index, positions));
        positions.iter().zip(sealed).map(|(at, sealed)| Ok((self.index.entries[*at].chunk, sealed?))).collect()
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

        let pruned =
            select(&history, &Retention { daily: 7, weekly: 8, ..Retention::default() }, &BTreeSet::new()).unwrap();
        assert_eq!(pruned.kept, ["fenced", "late", "reverted"]);
    }
}
