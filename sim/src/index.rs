//! A chunk index that a crash damages like an on-disk database: it comes back some batches old, with holes, or empty.
//! The product must detect this and rebuild the missing entries from the segments. An index with a manifest comes back
//! as it was at its last commit, perhaps with a damaged manifest, or empty.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rand::RngExt;
use rand::rngs::SmallRng;
use weft_core::ids::{ChunkId, PgId, SpaceId};
use weft_node::chunk::index::memory::MemoryIndex;
use weft_node::chunk::index::{
    ChunkIndex, ChunkIndexes, ChunkKey, ChunkLocation, IndexError, ManifestPage, SegmentCheckpoint,
};

/// Maximum batches kept in the undo log since the last persist; older ones count as durable.
const MAX_BATCHES: usize = 10_000;
/// A store gets a manifest at either size, so that most runs have both kinds of start.
const LARGE_SEGMENTS: usize = 6;
const LARGE_CHUNKS: u64 = 32;

/// One node's index. Clones share it: keep one across the node's crashes.
#[derive(Clone, Default)]
pub struct SimIndexes(Arc<Mutex<Arc<SimIndex>>>);

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The effect of a crash on an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// Nothing was lost.
    None,
    /// The latest batches were lost.
    Stale,
    /// Some entries were lost.
    Holed,
    /// The whole index was lost.
    Empty,
}

impl SimIndexes {
    /// Simulates a power loss. Call while the node is down.
    pub fn crash(&self, rng: &mut SmallRng) -> Damage {
        let old = locked(&self.0).clone();
        if let Some(mut commit) = locked(&old.durable).clone() {
            let page = commit.pages.keys().nth(rng.random_range(0..commit.pages.len().max(1))).copied().unwrap_or(0);
            match rng.random_range(0..20) {
                0 => drop(commit.pages.remove(&page)),
                1 => commit.pages.get_mut(&page).into_iter().for_each(|bytes| bytes[7] ^= 1),
                2 => {
                    self.clear();
                    return Damage::Empty;
                }
                _ => {}
            }
            *locked(&self.0) = commit.reopen();
            return Damage::Stale;
        }

        let undo = std::mem::take(&mut *locked(&old.undo));
        let keep = rng.random_range(0..=undo.len());
        let mut damage = if keep == undo.len() { Damage::None } else { Damage::Stale };
        for step in undo.into_iter().skip(keep).rev() {
            step.take_back(&old.now);
        }
        let mut left = old.now.clone();
        match rng.random_range(0..10) {
            0 => (left, damage) = (MemoryIndex::default(), Damage::Empty),
            1 => {
                let mut lost = Vec::new();
                let each = &mut |key, _| {
                    if rng.random_bool(0.1) {
                        lost.push((key, None));
                    }
                };
                if left.scan(each).is_ok() && !lost.is_empty() && left.write(&lost, &[]).is_ok() {
                    damage = Damage::Holed;
                }
            }
            _ => {}
        }
        *locked(&self.0) = Arc::new(SimIndex { now: left, ..SimIndex::default() });
        damage
    }

    /// Replaces the index with a copy of another. Call while this index's node is down.
    pub fn copy_from(&self, other: &SimIndexes) {
        let other = locked(&other.0).clone();
        let durable = Mutex::new(locked(&other.durable).clone());
        *locked(&self.0) = Arc::new(SimIndex { now: other.now.clone(), durable, ..SimIndex::default() });
    }

    /// Makes `persist` fail, as on a full disk, or work again.
    pub fn set_full(&self, is_full: bool) {
        locked(&self.0).is_full.store(is_full, Ordering::Relaxed);
    }

    /// Erases the index. Call while the node is down.
    pub fn clear(&self) {
        *locked(&self.0) = Arc::default();
    }
}

#[async_trait::async_trait]
impl ChunkIndexes for SimIndexes {
    async fn open(&self, _: &Path) -> Result<Arc<dyn ChunkIndex>, IndexError> {
        let mut index = locked(&self.0);
        let durable = locked(&index.durable).clone();
        match durable {
            Some(commit) => *index = commit.reopen(),
            None => *locked(&index.staged) = None,
        }
        Ok(index.clone())
    }

    async fn wipe(&self, _: &Path) -> Result<(), IndexError> {
        self.clear();
        Ok(())
    }
}

#[derive(Default)]
struct SimIndex {
    now: MemoryIndex,
    /// Undo log of the batches since the last persist, oldest first.
    undo: Mutex<Vec<Undo>>,
    staged: Mutex<Option<Commit>>,
    durable: Mutex<Option<Commit>>,
    is_full: AtomicBool,
}

/// An index with its manifest.
#[derive(Clone, Default)]
struct Commit {
    index: MemoryIndex,
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Commit {
    fn reopen(self) -> Arc<SimIndex> {
        let copy = || Mutex::new(Some(self.clone()));
        Arc::new(SimIndex { now: self.index.clone(), staged: copy(), durable: copy(), ..SimIndex::default() })
    }
}

/// The values that a batch replaced.
struct Undo {
    places: Vec<(ChunkKey, Option<ChunkLocation>)>,
    covered: Vec<SegmentCheckpoint>,
    uncovered: Vec<u64>,
}

impl Undo {
    fn take_back(self, index: &MemoryIndex) {
        let written = index.write(&self.places, &self.covered);
        let forgotten = self.uncovered.into_iter().try_for_each(|segment| index.forget(segment));
        assert!(written.is_ok() && forgotten.is_ok(), "an in-memory index cannot fail");
    }
}

impl SimIndex {
    fn remember(&self, undo: Undo) {
        let mut steps = locked(&self.undo);
        steps.push(undo);
        if steps.len() > MAX_BATCHES {
            steps.drain(..MAX_BATCHES / 2);
        }
    }

    /// Records in `undo` the current coverage of each segment, or that it has none.
    fn coverage(&self, segments: impl Iterator<Item = u64>, undo: &mut Undo) -> Result<(), IndexError> {
        let known = self.now.covered()?;
        for segment in segments {
            match known.iter().find(|covered| covered.segment == segment) {
                Some(covered) => undo.covered.push(*covered),
                None => undo.uncovered.push(segment),
            }
        }
        Ok(())
    }
}

impl ChunkIndex for SimIndex {
    fn get(&self, key: ChunkKey) -> Result<Option<ChunkLocation>, IndexError> {
        self.now.get(key)
    }

    fn write(
        &self,
        changes: &[(ChunkKey, Option<ChunkLocation>)],
        covered: &[SegmentCheckpoint],
    ) -> Result<(), IndexError> {
        let mut undo = Undo { places: Vec::new(), covered: Vec::new(), uncovered: Vec::new() };
        for (key, _) in changes {
            undo.places.push((*key, self.now.get(*key)?));
        }
        self.coverage(covered.iter().map(|covered| covered.segment), &mut undo)?;
        self.remember(undo);
        self.now.write(changes, covered)
    }

    fn forget(&self, segment: u64) -> Result<(), IndexError> {
        let mut undo = Undo { places: Vec::new(), covered: Vec::new(), uncovered: Vec::new() };
        self.coverage(std::iter::once(segment), &mut undo)?;
        self.remember(undo);
        self.now.forget(segment)
    }

    fn covered(&self) -> Result<Vec<SegmentCheckpoint>, IndexError> {
        self.now.covered()
    }

    fn list(
        &self,
        pg: PgId,
        after: Option<(SpaceId, ChunkId)>,
        limit: usize,
    ) -> Result<Vec<(ChunkKey, ChunkLocation)>, IndexError> {
        self.now.list(pg, after, limit)
    }

    fn scan(&self, each: &mut dyn FnMut(ChunkKey, ChunkLocation)) -> Result<(), IndexError> {
        self.now.scan(each)
    }

    fn persist(&self) -> Result<(), IndexError> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(IndexError::full());
        }
        locked(&self.undo).clear();
        locked(&self.durable).clone_from(&locked(&self.staged));
        Ok(())
    }

    fn takes_manifest(&self, segments: usize, chunks: u64) -> bool {
        segments >= LARGE_SEGMENTS || chunks >= LARGE_CHUNKS || locked(&self.staged).is_some()
    }

    fn stage(&self, pages: Vec<ManifestPage>) {
        let mut staged = locked(&self.staged);
        let commit = staged.get_or_insert_default();
        commit.index = self.now.clone();
        for (number, page) in pages {
            match page {
                Some(page) => commit.pages.insert(number, page),
                None => commit.pages.remove(&number),
            };
        }
    }

    fn manifest(&self, each: &mut dyn FnMut(u64, &[u8])) -> Result<(), IndexError> {
        locked(&self.staged).iter().flat_map(|commit| &commit.pages).for_each(|(number, page)| each(*number, page));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use weft_core::ids::ClientId;

    use super::*;

    fn key(counter: u64) -> ChunkKey {
        ChunkKey { pg: PgId(1), space: SpaceId(1), chunk: ChunkId { client: ClientId(1), counter } }
    }

    #[tokio::test]
    async fn crash_leaves_the_index_stale_holed_or_empty() {
        let mut seen = Vec::new();
        for seed in 0..64 {
            let indexes = SimIndexes::default();
            let index = indexes.open(Path::new("")).await.unwrap();
            let place = |offset| ChunkLocation { segment: 1, offset, len: 9 };
            for batch in 0..100 {
                if batch == 50 {
                    index.persist().unwrap();
                }
                let covered = SegmentCheckpoint { segment: 1, generation: 1, offset: batch + 1 };
                index.write(&[(key(batch), Some(place(batch))), (key(1000), Some(place(batch)))], &[covered]).unwrap();
            }
            let damage = indexes.crash(&mut SmallRng::seed_from_u64(seed));
            let left = indexes.open(Path::new("")).await.unwrap();
            let listed = left.list(PgId(1), None, 1000).unwrap().len();
            match damage {
                Damage::Empty => assert_eq!((listed, left.covered().unwrap()), (0, Vec::new())),
                Damage::None => assert_eq!(listed, 101),
                Damage::Holed => assert!(listed < 101),
                Damage::Stale => {
                    let batches = left.covered().unwrap()[0].offset;
                    assert!((50..100).contains(&batches) && listed as u64 == batches + 1);
                    assert_eq!(left.get(key(1000)).unwrap(), Some(place(batches - 1)));
                }
            }
            if !seen.contains(&damage) {
                seen.push(damage);
            }
        }
        assert!([Damage::Stale, Damage::Holed, Damage::Empty].iter().all(|damage| seen.contains(damage)), "{seen:?}");
    }
}
