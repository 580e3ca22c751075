//! Merged indexes: second copies of the indexes of many packs.
//!
//! A backup does not read the indexes that an inventory covers, and so would not notice that one has rotted. Each is
//! therefore copied before an inventory covers it, and readers fall back on the copy.

use std::collections::BTreeMap;

use crate::error::{Error, Result, damage};
use crate::format::{Inventory, MERGED, MergedIndex, PackIndex};
use crate::repository::{Repository, new_name};
use crate::seal::{hex, random};
use crate::transfer::Transfer;

/// About 3 MiB before compression.
const MERGED_CHUNKS: usize = 128 << 10;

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

impl Repository {
    /// Enters the new objects in `inventory`, as a batch of their own. Returns the bytes added.
    pub(crate) async fn write_merged(
        &self,
        mut packs: impl Iterator<Item = IndexedPack>,
        inventory: &mut Inventory,
    ) -> Result<u64> {
        let batch = hex(&random::<8>());
        let mut bytes = 0;
        loop {
            let mut merged = MergedIndex::default();
            let mut chunks = 0;
            while chunks < MERGED_CHUNKS
                && let Some(pack) = packs.next()
            {
                chunks += pack.index.chunks.len();
                merged.packs.insert(pack.name, pack.index);
            }

            if merged.packs.is_empty() {
                return Ok(bytes);
            }

            let name = format!("{}-{batch}", new_name());
            let stored = self.write(&format!("{MERGED}/{name}"), merged, &Transfer::default()).await?;
            inventory.add(MERGED, &name, stored);
            bytes += stored;
        }
    }

    /// Reads all merged indexes, and keeps those of the packs `wanted`, which is sorted.
    pub(crate) async fn read_merged(&self, wanted: &[String]) -> Result<Copies> {
        let mut copies = Copies::default();
        for name in self.store.list(MERGED).await?.keys() {
            match damage(self.read::<MergedIndex>(&format!("{MERGED}/{name}")).await)? {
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
