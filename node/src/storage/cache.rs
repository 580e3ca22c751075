//! A chunk server's cache of chunks that have a locator: one file for each, outside the chunk index.
//!
//! A file is the chunk's data, then its block checksums. Its name says all that the index needs, so the cache survives a
//! restart. Each *pool*, a tier or a lazy mirror, has its own budget, and evicts the least recently used chunk.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use weft_core::checksum::first_bad_block;
use weft_core::ids::{ChunkId, ClientId, SpaceId};
use weft_core::limits::BLOCK;

use crate::env::{Disk, OpenMode};

const DIRECTORY: &str = "cache";

pub(super) type Key = (SpaceId, ChunkId);

/// Whole blocks of a chunk.
#[derive(Clone, Debug)]
pub(crate) struct Blocks {
    pub(crate) offset: u32,
    pub(crate) data: Bytes,
    pub(crate) sums: Vec<u32>,
    pub(crate) chunk_len: u32,
}

impl Blocks {
    /// The blocks that cover `start..end`, as far as these do.
    pub(crate) fn covering(&self, start: u32, end: u32) -> Blocks {
        let (from, to) = aligned(start - self.offset, end - self.offset, self.data.len() as u32);
        let sums = self.sums[(from / BLOCK) as usize..to.div_ceil(BLOCK) as usize].to_vec();
        Blocks { offset: self.offset + from, data: self.data.slice(from as usize..to as usize), sums, ..*self }
    }
}

/// Widens a range to whole blocks of a chunk of `len` bytes.
fn aligned(start: u32, end: u32, len: u32) -> (u32, u32) {
    (start.min(len) / BLOCK * BLOCK, end.min(len).next_multiple_of(BLOCK).min(len))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    key: Key,
    pool: u64,
    len: u32,
}

impl Entry {
    fn path(&self) -> PathBuf {
        let (space, chunk) = self.key;
        let name = format!("{:x}-{:x}-{:x}-{:x}-{:x}", self.pool, space.0, chunk.client.0, chunk.counter, self.len);
        Path::new(DIRECTORY).join(name)
    }

    fn parse(name: &str) -> Option<Entry> {
        let numbers: Vec<u64> =
            name.split('-').map(|part| u64::from_str_radix(part, 16).ok()).collect::<Option<_>>()?;
        let [pool, space, client, counter, len] = numbers[..] else { return None };

        let key = (SpaceId(space), ChunkId { client: ClientId(client), counter });
        Some(Entry { key, pool, len: len.try_into().ok()? })
    }

    fn file_bytes(&self) -> u64 {
        u64::from(self.len) + 4 * u64::from(self.len.div_ceil(BLOCK))
    }
}

#[derive(Default)]
struct Index {
    /// Each chunk's pool.
    places: BTreeMap<Key, u64>,
    pools: BTreeMap<u64, LruCache<Key, Entry>>,
    pool_bytes: BTreeMap<u64, u64>,
}

impl Index {
    fn insert(&mut self, entry: Entry) {
        self.remove(entry.key);
        self.places.insert(entry.key, entry.pool);
        self.pools.entry(entry.pool).or_insert_with(LruCache::unbounded).put(entry.key, entry);
        *self.pool_bytes.entry(entry.pool).or_default() += entry.file_bytes();
    }

    fn remove(&mut self, key: Key) -> Option<Entry> {
        let entry = self.pools.get_mut(&self.places.remove(&key)?)?.pop(&key)?;
        self.pool_bytes.entry(entry.pool).and_modify(|bytes| *bytes -= entry.file_bytes());
        Some(entry)
    }

    fn touch(&mut self, key: Key) -> Option<Entry> {
        self.pools.get_mut(self.places.get(&key)?)?.get(&key).copied()
    }

    /// Takes out the oldest entries of a pool until it is within `budget`.
    fn shrink(&mut self, pool: u64, budget: u64) -> Vec<Entry> {
        let mut evicted = Vec::new();
        while self.pool_bytes.get(&pool).is_some_and(|bytes| *bytes > budget)
            && let Some((&oldest, _)) = self.pools.get(&pool).and_then(LruCache::peek_lru)
        {
            evicted.extend(self.remove(oldest));
        }
        evicted
    }
}

pub(super) struct Cache {
    disk: Arc<dyn Disk>,
    /// The cache gives way to replicas when the disk has less than this left.
    min_free_bytes: u64,
    index: Mutex<Index>,
}

impl Cache {
    /// Finds the files of earlier runs.
    pub(super) async fn open(disk: Arc<dyn Disk>, min_free_bytes: u64) -> Cache {
        let mut index = Index::default();
        for name in disk.list(Path::new(DIRECTORY)).await.unwrap_or_default() {
            match Entry::parse(&name) {
                Some(entry) => index.insert(entry),
                // An unfinished write. If it stays, the next start tries again.
                None => _ = disk.remove(&Path::new(DIRECTORY).join(name)).await,
            }
        }
        Cache { disk, min_free_bytes, index: Mutex::new(index) }
    }

    /// The verified blocks that cover `start..end`, as far as the chunk goes.
    pub(super) async fn read(&self, key: Key, start: u32, end: u32) -> Option<Blocks> {
        let entry = self.index.lock().touch(key)?;

        let read = self.read_file(entry, start, end).await.ok();
        let read = read.filter(|read| first_bad_block(key.1, read.offset / BLOCK, &read.data, &read.sums).is_none());
        if read.is_none() {
            self.remove(&[key]).await;
        }
        read
    }

    async fn read_file(&self, entry: Entry, start: u32, end: u32) -> io::Result<Blocks> {
        let (from, to) = aligned(start, end, entry.len);
        let file = self.disk.open(&entry.path(), OpenMode::Read).await?;
        let data = file.read(from.into(), (to - from) as usize).await?;

        let sums_at = u64::from(entry.len) + 4 * u64::from(from / BLOCK);
        let sums = file.read(sums_at, 4 * (to - from).div_ceil(BLOCK) as usize).await?;
        let sums = sums.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum)).collect();
        Ok(Blocks { offset: from, data, sums, chunk_len: entry.len })
    }

    /// Adds a whole chunk, if the pool's budget and the disk have room for it.
    pub(super) async fn insert(&self, key: Key, pool: u64, budget: u64, chunk: &Blocks) {
        let entry = Entry { key, pool, len: chunk.chunk_len };
        let Some(room) = budget.checked_sub(entry.file_bytes()) else { return };
        let lacking = self.lacking(entry.file_bytes()).await;

        let evicted = {
            let mut index = self.index.lock();
            let held = index.pool_bytes.get(&pool).copied().unwrap_or(0);
            let Some(affordable) = held.checked_sub(lacking) else { return };
            let evicted = index.shrink(pool, room.min(affordable));
            // Counted before it is written, so that concurrent insertions keep to the budget.
            index.insert(entry);
            evicted
        };
        self.delete(evicted).await;

        let sums: Vec<u8> = chunk.sums.iter().flat_map(|sum| sum.to_le_bytes()).collect();
        if let Err(error) = self.disk.write_scratch(&entry.path(), vec![chunk.data.clone(), sums.into()]).await {
            tracing::debug!(%error, "cannot cache a chunk");
            self.index.lock().remove(key);
        }
        if !self.index.lock().places.contains_key(&key) {
            self.delete(vec![entry]).await;
        }
    }

    pub(super) async fn remove(&self, keys: &[Key]) {
        let removed = keys.iter().filter_map(|key| self.index.lock().remove(*key)).collect();
        self.delete(removed).await;
    }

    /// Applies the present budgets, and makes room on a disk that has filled up.
    pub(super) async fn trim(&self, budget: impl Fn(u64) -> u64) {
        let pools = self.index.lock().pool_bytes.clone();
        for (pool, held) in pools.into_iter().filter(|(_, held)| *held > 0) {
            let allowed = budget(pool).min(held.saturating_sub(self.lacking(0).await));
            if allowed < held {
                let evicted = self.index.lock().shrink(pool, allowed);
                self.delete(evicted).await;
            }
        }
    }

    /// How much the disk lacks for another `bytes`.
    async fn lacking(&self, bytes: u64) -> u64 {
        let free = self.disk.space().await.map_or(0, |space| space.free_bytes);
        (self.min_free_bytes + bytes).saturating_sub(free)
    }

    async fn delete(&self, entries: Vec<Entry>) {
        for entry in entries {
            // A file that stays is found at the next start.
            let _ = self.disk.remove_scratch(&entry.path()).await;
        }
    }
}

#[cfg(test)]
mod tests;
