//! Narrows down where a listing differs from the locators, without holding either in memory.
//!
//! As in a counting Bloom filter, each chunk has a cell in each of a few tables. A cell sums the hashes of the listed
//! chunks, less those of the expected ones. All cells of a missing chunk are then non-zero, which few others' are.

use weft_core::ids::ChunkId;
use weft_core::storage::locator;

/// Each takes 16 bits of the hash.
const TABLES: usize = 4;
const MIN_CELLS: u64 = 1 << 8;
const MAX_CELLS: u64 = 1 << 16;

pub(super) struct Mismatches(Vec<[u64; TABLES]>);

impl Mismatches {
    /// Takes at most 2 MiB.
    pub(super) fn for_objects(count: u64) -> Mismatches {
        Mismatches(vec![[0; TABLES]; count.clamp(MIN_CELLS, MAX_CELLS).next_power_of_two() as usize])
    }

    pub(super) fn note_listed(&mut self, chunk: ChunkId) {
        self.update(chunk, u64::wrapping_add);
    }

    pub(super) fn note_expected(&mut self, chunk: ChunkId) {
        self.update(chunk, u64::wrapping_sub);
    }

    pub(super) fn may_be_missing(&self, chunk: ChunkId) -> bool {
        let hash = hash(chunk);
        (0..TABLES).all(|table| self.0[self.cell(hash, table)][table] != 0)
    }

    fn update(&mut self, chunk: ChunkId, combine: fn(u64, u64) -> u64) {
        let hash = hash(chunk);
        for table in 0..TABLES {
            let cell = self.cell(hash, table);
            self.0[cell][table] = combine(self.0[cell][table], hash);
        }
    }

    fn cell(&self, hash: u64, table: usize) -> usize {
        (hash >> (16 * table)) as usize % self.0.len()
    }
}

fn hash(chunk: ChunkId) -> u64 {
    locator::digest(&[chunk.client.0.to_be_bytes(), chunk.counter.to_be_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suspects_are_the_missing_objects_and_hardly_any_other() {
        let all = || (0..20_000).map(|counter| ChunkId { counter, ..ChunkId::default() });
        for missing in [0, 1, 500] {
            let mut mismatches = Mismatches::for_objects(20_000);
            all().skip(missing).for_each(|chunk| mismatches.note_listed(chunk));
            all().for_each(|chunk| mismatches.note_expected(chunk));
            assert!(all().filter(|chunk| mismatches.may_be_missing(*chunk)).eq(all().take(missing)));
        }
    }
}
