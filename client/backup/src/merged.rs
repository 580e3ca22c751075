//! Merged indexes: second copies of the indexes of many packs.
//!
//! Each index is copied before an inventory covers it. A backup then verifies these few objects instead of the many
//! indexes, and a reader that finds an index damaged falls back on its copy.

use std::collections::BTreeMap;

use crate::error::{Error, Result, damage};
use crate::format::{Inventory, MERGED, MergedIndex, PackIndex};
use crate::repository::{Repository, new_name};
use crate::seal::random;
use crate::transfer::Transfer;

/// 12 MiB in memory.
pub(crate) const MERGED_CHUNKS: usize = 512 << 10;

/// A pack and its index, both of which are stored.
pub(crate) struct IndexedPack {
    pub(crate) name: String,
    pub(crate) index: PackIndex,
    /// The size of the index's object.
    pub(crate) index_bytes: u64,
}

impl IndexedPack {
    pub(crate) fn bytes(&self) -> u64 {
        self.index.chunks.iter().map(|packed| u64::from(packed.stored_bytes)).sum()
    }
}

/// What was found in all merged indexes.
#[derive(Default)]
pub(crate) struct Copies {
    /// By the name of the pack.
    pub(crate) indexes: BTreeMap<String, PackIndex>,
    pub(crate) faults: Vec<Error>,
}

/// Writes merged indexes, and enters them in an inventory as a batch of their own.
pub(crate) struct Merger<'a> {
    repository: &'a Repository,
    inventory: &'a mut Inventory,
    batch: String,
    next: MergedIndex,
    chunks: usize,
    bytes: u64,
}

impl<'a> Merger<'a> {
    pub(crate) fn new(repository: &'a Repository, inventory: &'a mut Inventory) -> Merger<'a> {
        Merger {
            repository,
            inventory,
            batch: hex::encode(random::<8>()),
            next: MergedIndex::default(),
            chunks: 0,
            bytes: 0,
        }
    }

    pub(crate) async fn add(&mut self, pack: String, index: PackIndex) -> Result<()> {
        self.chunks += index.chunks.len();
        self.next.packs.insert(pack, index);
        if self.chunks >= MERGED_CHUNKS { self.flush().await } else { Ok(()) }
    }

    /// Returns the bytes added.
    pub(crate) async fn finish(mut self) -> Result<u64> {
        if !self.next.packs.is_empty() {
            self.flush().await?;
        }
        Ok(self.bytes)
    }

    async fn flush(&mut self) -> Result<()> {
        let name = format!("{}-{}", new_name(), self.batch);
        let merged = std::mem::take(&mut self.next);
        let stored = self.repository.write(&format!("{MERGED}/{name}"), merged, &Transfer::default()).await?;

        self.inventory.add(MERGED, &name, stored);
        self.bytes += stored;
        self.chunks = 0;
        Ok(())
    }
}

impl Repository {
    pub(crate) async fn merged(&self, name: &str) -> Result<MergedIndex> {
        self.read(&format!("{MERGED}/{name}")).await
    }

    /// Reads all merged indexes, and keeps those of the packs `wanted`, which is sorted.
    pub(crate) async fn read_merged(&self, wanted: &[String]) -> Result<Copies> {
        let mut copies = Copies::default();
        for name in self.store.list(MERGED).await?.keys() {
            match damage(self.merged(name).await)? {
                Ok(mut merged) => {
                    merged.packs.retain(|pack, _| wanted.binary_search(pack).is_ok());
                    copies.indexes.extend(merged.packs);
                }
                Err(fault) => copies.faults.push(fault),
            }
        }
        Ok(copies)
    }
}
