//! A cache of chunks on a local disk, with LRU eviction. Chunks are immutable, so it is never stale.
//!
//! Invariant: the cache can only make a read faster. Its data is verified like a server's, and after an error or a
//! timeout of its disk the read goes to a server.
#![allow(clippy::disallowed_methods, reason = "uses a real disk, and only if a program asks for it")]

mod file;
mod lru;
#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::ids::{ChunkId, ClientId, SiteId, SpaceId};

use self::lru::Lru;
use super::ChunkLocation;
use super::local::{blocking, may_block, with_timeout};
use crate::Client;
use crate::servers::GetChunk;

/// The subdirectories that the files are spread over.
const SHARDS: u64 = 64;
/// How long a read waits for the cache disk.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cache is bypassed after a timeout, and not written after a failed write.
const PAUSE: Duration = Duration::from_secs(10);

type Key = (SpaceId, ChunkId);

/// The size of a client's disk cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskCacheUsage {
    /// The bytes that it takes on disk.
    pub used_bytes: u64,
    /// Its limit. Lower than was asked for if the disk became full.
    pub limit_bytes: u64,
}

pub(crate) struct DiskCache {
    dir: PathBuf,
    state: Mutex<State>,
    _lock: File,
}

#[derive(Default)]
struct State {
    lru: Lru,
    limit_bytes: u64,
    no_reads_until: Option<Instant>,
    no_writes_until: Option<Instant>,
}

impl Client {
    /// Keeps the chunks that this client reads below `dir`, up to `limit_bytes`, and uses those that an earlier client
    /// of the cluster left there. This replaces short-circuit local reads.
    ///
    /// # Errors
    /// The directory cannot be used, another process uses it for this cluster, or this client has a cache already.
    pub async fn use_disk_cache(&self, dir: &Path, limit_bytes: u64) -> io::Result<()> {
        let dir = dir.to_path_buf();
        let site = self.cluster_map().site;
        let cache = blocking(move || DiskCache::open(&dir, site, limit_bytes)).await?;
        self.shared.disk_cache.set(Arc::new(cache)).map_err(|_| io::Error::other("the client has a cache already"))
    }

    /// The size of the disk cache, if there is one.
    pub fn disk_cache_usage(&self) -> Option<DiskCacheUsage> {
        let state = self.shared.disk_cache.get()?.state.lock();
        Some(DiskCacheUsage { used_bytes: state.lru.bytes, limit_bytes: state.limit_bytes })
    }
}

impl DiskCache {
    /// Takes over the files of an earlier run, the oldest first. Files with other names are left alone.
    fn open(parent: &Path, site: SiteId, limit_bytes: u64) -> io::Result<DiskCache> {
        let dir = parent.join(format!("weft-{:06x}", site.0));
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let lock = File::open(&dir)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::new(io::ErrorKind::ResourceBusy, "another mount is using it"),
            TryLockError::Error(error) => error,
        })?;

        let shards = (0..SHARDS).filter_map(|shard| fs::read_dir(dir.join(format!("{shard:02x}"))).ok());
        let cached = |entry: fs::DirEntry| {
            let about = entry.metadata().ok().filter(fs::Metadata::is_file)?;
            Some((about.modified().ok()?, parse_name(entry.file_name().to_str()?)?, file::size_on_disk(&about)))
        };
        let mut found: Vec<_> = shards.flatten().flatten().filter_map(cached).collect();
        found.sort_unstable();

        let mut state = State { limit_bytes, ..State::default() };
        found.into_iter().for_each(|(_, key, bytes)| state.lru.insert(key, bytes));
        let cache = DiskCache { dir, state: Mutex::new(state), _lock: lock };
        cache.evict();
        Ok(cache)
    }

    /// Whether a chunk's file is large enough to hold all of it. Only a hint.
    pub(crate) fn has_all(&self, space: SpaceId, place: ChunkLocation) -> bool {
        self.state.lock().lru.size((space, place.chunk)) > u64::from(place.len)
    }

    /// Reads and verifies whole blocks. `None` on a miss.
    pub(super) async fn read(&self, space: SpaceId, get: GetChunk) -> Option<Bytes> {
        let key = (space, get.chunk);
        {
            let mut state = self.state.lock();
            if state.no_reads_until > Some(Instant::now()) || !state.lru.touch(key) {
                return None;
            }
        }

        let path = self.path(key);
        let read = match may_block() {
            true => file::read(&path, get),
            false => with_timeout(TIMEOUT, blocking(move || file::read(&path, get))).await,
        };
        read.inspect_err(|error| self.failed(key, error)).ok().flatten()
    }

    /// Stores blocks that a server returned. The reader waits, so a slow disk cannot pile up writes in memory.
    pub(super) async fn write(self: &Arc<Self>, space: SpaceId, get: GetChunk, parts: Vec<Bytes>) {
        if self.state.lock().no_writes_until > Some(Instant::now()) {
            return;
        }

        let cache = self.clone();
        let key = (space, get.chunk);
        if let Err(error) = with_timeout(TIMEOUT, blocking(move || cache.store(key, get, &parts))).await {
            self.state.lock().no_writes_until = Some(Instant::now() + PAUSE);
            self.failed(key, &error);
        }
    }

    fn store(&self, key: Key, get: GetChunk, parts: &[Bytes]) -> io::Result<()> {
        let path = self.path(key);
        let written = file::write(&path, get, parts).or_else(|error| match (error.kind(), path.parent()) {
            (io::ErrorKind::NotFound, Some(shard)) => {
                DirBuilder::new().recursive(true).mode(0o700).create(shard)?;
                file::write(&path, get, parts)
            }
            _ => Err(error),
        });

        match &written {
            Ok(bytes) => self.state.lock().lru.insert(key, *bytes),
            Err(error) => {
                // The file may not exist.
                let _ = fs::remove_file(&path);
                let mut state = self.state.lock();
                state.lru.remove(key);
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
                    // Leave some room for the disk's other users.
                    state.limit_bytes = state.limit_bytes.min(state.lru.bytes / 8 * 7);
                }
            }
        }

        self.evict();
        written.map(drop)
    }

    fn evict(&self) {
        let evicted = {
            let state = &mut *self.state.lock();
            state.lru.shrink_to(state.limit_bytes)
        };
        for key in evicted {
            // A file that stays is found again at the next start.
            let _ = fs::remove_file(self.path(key));
        }
    }

    fn failed(&self, key: Key, error: &io::Error) {
        let mut state = self.state.lock();
        match error.kind() {
            io::ErrorKind::NotFound => {
                state.lru.remove(key);
                return;
            }
            io::ErrorKind::TimedOut => state.no_reads_until = Some(Instant::now() + PAUSE),
            _ => {}
        }
        tracing::warn!(dir = %self.dir.display(), %error, "the cache disk failed; reading from the cluster");
    }

    fn path(&self, (space, chunk): Key) -> PathBuf {
        let shard = chunk.counter % SHARDS;
        let client = chunk.client.0;
        self.dir.join(format!("{shard:02x}/{:x}-{client:x}-{:x}.chunk", space.0, chunk.counter))
    }
}

fn parse_name(name: &str) -> Option<Key> {
    let numbers = name.strip_suffix(".chunk")?.split('-').map(|number| u64::from_str_radix(number, 16).ok());
    let [space, client, counter] = numbers.collect::<Option<Vec<_>>>()?[..] else { return None };
    Some((SpaceId(space), ChunkId { client: ClientId(client), counter }))
}
