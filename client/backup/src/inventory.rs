//! Inventories, which let a backup rely on the chunks of an earlier one without reading the index of each pack.
//!
//! A *batch* is the packs that one command wrote together; their names have one suffix. An inventory has a checksum of
//! each batch's listing, and says that its backup has all its chunks, except those that its manifest lists as
//! unread, while these objects exist. That stays true whatever
//! other commands do. An inventory that is outdated, damaged or missing only costs the next backup a read of all indexes.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::{Result, damage};
use crate::format::{Condition, INDEX, INVENTORY, Inventory, MERGED, PACKS};
use crate::index::{Index, Listing};
use crate::merged::{IndexedPack, MERGED_CHUNKS, Merger};
use crate::pack::batch_of;
use crate::repository::Repository;
use crate::transfer::Transfer;

/// Each backup that adds packs adds a merged index. At this many small ones, it combines them with its own.
pub(crate) const MAX_SMALL_COPIES: usize = if cfg!(test) { 4 } else { 32 };

impl Inventory {
    pub(crate) fn add(&mut self, dir: &str, name: &str, bytes: u64) {
        let sum = self.sums.entry(batch_of(name).into()).or_default();
        *sum = sum.wrapping_add(xxh3_64_with_seed(format!("{dir}/{name}").as_bytes(), bytes));
    }

    pub(crate) fn add_pack(&mut self, pack: &IndexedPack) {
        self.add(PACKS, &pack.name, pack.bytes());
        self.add(INDEX, &pack.name, pack.index_bytes);
    }

    /// Returns the object's size.
    pub(crate) async fn write(&self, repository: &Repository, id: &str) -> Result<u64> {
        repository.write(&format!("{INVENTORY}/{id}"), self.clone(), &Transfer::default()).await
    }
}

/// The chunks that a new backup need not store.
pub(crate) struct Stock {
    /// The inventory of an earlier backup, if all chunks of that are known to be there.
    proven: Option<Inventory>,
    /// Its merged indexes that are under half full, and alone in their batches.
    small_copies: Vec<String>,
    /// Of the packs that it does not cover.
    pub(crate) index: Index,
}

impl Stock {
    /// Uses the inventory of the backup `base`, if the repository still matches that and its merged indexes are intact.
    pub(crate) async fn load(
        repository: &Repository,
        base: Option<&str>,
        condemned: &BTreeSet<String>,
        condition: &Condition,
    ) -> Result<Stock> {
        if let Some(id) = base
            && let Ok(inventory) = damage(repository.read::<Inventory>(&format!("{INVENTORY}/{id}")).await)?
            && let Some((added, copies)) = list_additions(repository, &inventory, condemned, condition).await?
            && let Ok(small_copies) = damage(verify_copies(repository, copies).await)?
        {
            return Ok(Stock {
                proven: Some(inventory),
                small_copies,
                index: Index::of_listing(repository, added, condemned, condition).await?,
            });
        }

        let all = Listing::of(repository).await?;
        Ok(Stock {
            proven: None,
            small_copies: Vec::new(),
            index: Index::of_listing(repository, all, condemned, condition).await?,
        })
    }

    pub(crate) fn has_base(&self) -> bool {
        self.proven.is_some()
    }

    /// Stores the inventory of a backup that has added the packs `written`. Returns the bytes added.
    pub(crate) async fn record(self, repository: &Repository, id: &str, written: Vec<IndexedPack>) -> Result<u64> {
        let mut inventory = self.proven.unwrap_or_default();
        inventory.sums.extend(self.index.inventory.sums.clone());
        for pack in &written {
            inventory.add_pack(pack);
        }

        // The next prune deletes the copies that were combined.
        let must_combine = !written.is_empty() && self.small_copies.len() >= MAX_SMALL_COPIES;
        let combined = if must_combine { self.small_copies } else { Vec::new() };
        for name in &combined {
            inventory.sums.remove(batch_of(name));
        }

        let mut merger = Merger::new(repository, &mut inventory);
        for name in &combined {
            for (pack, index) in repository.merged(name).await?.packs {
                merger.add(pack, index).await?;
            }
        }
        for pack in self.index.sound_packs().chain(written) {
            merger.add(pack.name, pack.index).await?;
        }
        Ok(merger.finish().await? + inventory.write(repository, id).await?)
    }
}

/// Reads merged indexes one at a time, and returns those whose batch is small.
async fn verify_copies(repository: &Repository, mut names: Vec<String>) -> Result<Vec<String>> {
    let mut chunks: BTreeMap<String, usize> = BTreeMap::new();
    for name in &names {
        let count: usize = repository.merged(name).await?.packs.values().map(|index| index.chunks.len()).sum();
        *chunks.entry(batch_of(name).into()).or_default() += count;
    }

    names.retain(|name| chunks[batch_of(name)] < MERGED_CHUNKS / 2);
    Ok(names)
}

/// The objects of the batches that an inventory lacks, and its merged indexes; `None` if one of its batches has changed
/// or is damaged.
async fn list_additions(
    repository: &Repository,
    inventory: &Inventory,
    condemned: &BTreeSet<String>,
    condition: &Condition,
) -> Result<Option<(Listing, Vec<String>)>> {
    let is_trusted = |pack: &String| !condemned.contains(pack) && !condition.damaged.contains_key(pack);

    let mut found = Inventory::default();
    let mut added = Listing::default();
    let mut copies = Vec::new();
    let mut other_copies = BTreeMap::new();
    for (dir, added) in [(INDEX, &mut added.indexes), (PACKS, &mut added.packs), (MERGED, &mut other_copies)] {
        let visit = |name: String, listed: crate::store::Listed| {
            if !inventory.sums.contains_key(batch_of(&name)) {
                added.insert(name, listed);
            } else if is_trusted(&format!("{PACKS}/{name}")) {
                found.add(dir, &name, listed.bytes);
                copies.extend((dir == MERGED).then_some(name));
            }
        };
        repository.store.visit(dir, visit).await?;
    }
    Ok((found == *inventory).then_some((added, copies)))
}
