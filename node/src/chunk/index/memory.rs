//! An in-memory index for the simulator and tests. Every startup rebuilds it from the segments.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use parking_lot::RwLock;
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};

use super::{ChunkIndex, ChunkIndexes, ChunkKey, ChunkLocation, IndexError, SegmentCheckpoint};

/// Opens in-memory indexes, which always start empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryIndexes;

#[async_trait::async_trait]
impl ChunkIndexes for MemoryIndexes {
    async fn open(&self, _: &Path) -> Result<Arc<dyn ChunkIndex>, IndexError> {
        Ok(Arc::new(MemoryIndex::default()))
    }

    async fn wipe(&self, _: &Path) -> Result<(), IndexError> {
        Ok(())
    }
}

/// An in-memory index. `clone` makes a deep copy.
#[derive(Default)]
pub struct MemoryIndex(RwLock<Content>);

#[derive(Clone, Default)]
struct Content {
    places: BTreeMap<ChunkKey, ChunkLocation>,
    covered: BTreeMap<u64, (u64, u64)>,
}

impl Clone for MemoryIndex {
    fn clone(&self) -> Self {
        MemoryIndex(RwLock::new(self.0.read().clone()))
    }
}

impl ChunkIndex for MemoryIndex {
    fn get(&self, key: ChunkKey) -> Result<Option<ChunkLocation>, IndexError> {
        Ok(self.0.read().places.get(&key).copied())
    }

    fn write(
        &self,
        changes: &[(ChunkKey, Option<ChunkLocation>)],
        covered: &[SegmentCheckpoint],
    ) -> Result<(), IndexError> {
        let content = &mut *self.0.write();
        for (key, place) in changes {
            match place {
                Some(place) => content.places.insert(*key, *place),
                None => content.places.remove(key),
            };
        }
        for covered in covered {
            content.covered.insert(covered.segment, (covered.generation, covered.offset));
        }
        Ok(())
    }

    fn forget(&self, segment: u64) -> Result<(), IndexError> {
        self.0.write().covered.remove(&segment);
        Ok(())
    }

    fn covered(&self) -> Result<Vec<SegmentCheckpoint>, IndexError> {
        let content = self.0.read();
        let covered = content.covered.iter();
        Ok(covered.map(|(&segment, &(generation, offset))| SegmentCheckpoint { segment, generation, offset }).collect())
    }

    fn list(
        &self,
        pg: PgId,
        after: Option<(SpaceId, ChunkId)>,
        limit: usize,
    ) -> Result<Vec<(ChunkKey, ChunkLocation)>, IndexError> {
        let from = match after {
            Some((space, chunk)) => Bound::Excluded(ChunkKey { pg, space, chunk }),
            None => Bound::Included(ChunkKey { pg, space: SpaceId(0), chunk: ChunkId::default() }),
        };
        let last = ChunkId { client: ClientId(u64::MAX), counter: u64::MAX };
        let to = Bound::Included(ChunkKey { pg, space: SpaceId(u64::MAX), chunk: last });
        if let Bound::Excluded(key) = from
            && Bound::Included(key) == to
        {
            return Ok(Vec::new());
        }
        Ok(self.0.read().places.range((from, to)).take(limit).map(|(key, place)| (*key, *place)).collect())
    }

    fn scan(&self, each: &mut dyn FnMut(ChunkKey, ChunkLocation)) -> Result<(), IndexError> {
        self.0.read().places.iter().for_each(|(key, place)| each(*key, *place));
        Ok(())
    }

    fn persist(&self) -> Result<(), IndexError> {
        Ok(())
    }
}
