//! Short-circuit local reads: chunks on a disk of this machine are read directly from the node's files.
//!
//! The node is asked once for the chunk's file and offset; later reads need no RPC. File permissions decide access. The
//! data is verified as on any other read, against checksums that cover the chunk id and block number. If the file
//! region has been reused, verification fails and the read falls back to the chunk server. A location is cached for
//! [`LOCATION_TTL`], so that files which the node has deleted get closed.
#![allow(clippy::disallowed_methods, reason = "reads the files of real nodes, and only if `read_near` is set")]

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use weft_core::checksum::first_bad_block;
use weft_core::ids::{ChunkId, NodeId, SpaceId};
use weft_core::limits::BLOCK;
use weft_core::recent_reads::RecentReads;
use weft_core::refusal::Refusal;

use super::local_file::LocalFile;
use crate::client::Shared;
use crate::servers::{GetChunk, Located};

/// How long a location is cached, and how long a node stays marked as remote.
const LOCATION_TTL: Duration = Duration::from_secs(30);
/// Maximum number of cached locations, each about 4 KiB.
const MAX_LOCATIONS: usize = 4096;
/// Longer reads go to the blocking thread pool.
const MAX_INLINE_READ: usize = 64 << 10;
/// A read of this length enters the page cache only when it is repeated, as on the chunk server.
const MIN_DIRECT_READ: usize = 256 << 10;
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

thread_local! {
    static BLOCKING_ALLOWED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` with the current thread marked as allowed to block on disk I/O. Small short-circuit local reads are then
/// done inline instead of on the blocking thread pool.
pub fn allow_blocking<T>(work: impl FnOnce() -> T) -> T {
    let before = BLOCKING_ALLOWED.replace(true);
    let result = work();
    BLOCKING_ALLOWED.set(before);
    result
}

/// Whether the current thread is inside [`allow_blocking`].
pub(super) fn may_block() -> bool {
    BLOCKING_ALLOWED.get()
}

/// The cache of local chunk locations.
pub(crate) struct LocalReads {
    /// The kernel's boot id, which identifies this machine.
    machine: String,
    known: Mutex<Locations>,
}

/// Holds `None` if no local node has the chunk.
type LocationCell = Arc<OnceCell<Option<Arc<LocalChunk>>>>;

#[derive(Default)]
struct Locations {
    places: BTreeMap<ChunkId, (Instant, LocationCell)>,
    /// Nodes whose files this process cannot open.
    remote: BTreeMap<NodeId, Instant>,
    /// Open files by device and inode number.
    files: BTreeMap<(u64, u64), Weak<LocalFile>>,
}

impl Locations {
    fn expire(&mut self) {
        self.places.retain(|_, (since, _)| since.elapsed() < LOCATION_TTL);
        self.remote.retain(|_, since| since.elapsed() < LOCATION_TTL);
        self.files.retain(|_, file| file.strong_count() > 0);
    }
}

impl LocalReads {
    /// Returns `None` if the boot id is unavailable.
    pub(crate) fn new() -> Option<LocalReads> {
        let machine = std::fs::read_to_string(BOOT_ID).ok()?.trim().to_string();
        Some(LocalReads { machine, known: Mutex::default() })
    }

    /// Evicts expired entries.
    pub(crate) fn expire(&self) {
        self.known.lock().expire();
    }

    fn place(&self, chunk: ChunkId) -> LocationCell {
        let known = &mut *self.known.lock();
        if let Some((since, place)) = known.places.get(&chunk)
            && since.elapsed() < LOCATION_TTL
        {
            return place.clone();
        }

        if known.places.len() >= MAX_LOCATIONS {
            known.expire();
            if known.places.len() >= MAX_LOCATIONS {
                known.places.clear();
            }
        }

        let place = LocationCell::default();
        known.places.insert(chunk, (Instant::now(), place.clone()));
        place
    }

    fn is_remote(&self, node: NodeId) -> bool {
        self.known.lock().remote.get(&node).is_some_and(|since| since.elapsed() < LOCATION_TTL)
    }

    /// Opens the file that a node reported, if it is on this machine and has the reported device and inode number.
    async fn open(&self, addr: String, located: Located) -> io::Result<LocalChunk> {
        let Located { machine, path, file: id, at, sums } = located;
        if machine != self.machine {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the file is on another machine"));
        }

        let open = self.known.lock().files.get(&id).and_then(Weak::upgrade);
        let file = match open {
            Some(file) => file,
            None => {
                let file = Arc::new(blocking(move || LocalFile::open(&path, id)).await?);
                self.known.lock().files.insert(id, Arc::downgrade(&file));
                file
            }
        };
        Ok(LocalChunk { addr, file, at, sums, long_reads: RecentReads::default() })
    }
}

/// A chunk in an open local file.
struct LocalChunk {
    /// Address of the chunk server that owns the file.
    addr: String,
    file: Arc<LocalFile>,
    /// File offset of the chunk.
    at: u64,
    /// Checksums of all the chunk's blocks.
    sums: Vec<u32>,
    long_reads: RecentReads,
}

impl LocalChunk {
    /// Reads full blocks of the chunk. Fails with `InvalidData` on a checksum mismatch.
    async fn read(self: &Arc<Self>, get: GetChunk) -> io::Result<Bytes> {
        let at = self.at + u64::from(get.offset);
        let len = get.len as usize;
        if len <= MAX_INLINE_READ
            && let Some(bytes) = self.file.read_at_once(at, len, may_block())?
        {
            return self.verify(get, bytes);
        }

        let is_direct = len >= MIN_DIRECT_READ && !self.long_reads.note(get.offset);
        let found = self.clone();
        blocking(move || {
            let bytes = if is_direct { found.file.read_direct(at, len) } else { found.file.read(at, len) };
            found.verify(get, bytes?)
        })
        .await
    }

    fn verify(&self, get: GetChunk, bytes: Bytes) -> io::Result<Bytes> {
        let first = get.offset / BLOCK;
        let count = get.len.div_ceil(BLOCK);
        let sums = self.sums.get(first as usize..(first + count) as usize).unwrap_or_default();
        match first_bad_block(get.chunk, first, &bytes, sums) {
            Some(block) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, format!("checksum mismatch in block {block}")))
            }
            None => Ok(bytes),
        }
    }
}

/// Bounds disk I/O by the same time as a request to a replica. After that, the read falls back to the chunk server.
pub(super) async fn with_timeout<T>(within: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(within, work).await.unwrap_or_else(|late| Err(late.into()))
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

impl Shared {
    /// Reads and verifies full blocks of a chunk from a local disk. On `None` the caller must use a chunk server.
    pub(super) async fn read_local(&self, space: SpaceId, get: GetChunk) -> Option<Bytes> {
        let local = self.local.as_ref()?;
        let place = local.place(get.chunk);
        let found = place.get_or_init(|| self.locate(local, space, get)).await.as_ref()?;

        match with_timeout(self.options.hedge_after, found.read(get)).await {
            Ok(bytes) => Some(bytes),
            Err(error) => {
                tracing::debug!(%error, chunk = %get.chunk, "short-circuit local read failed");
                if error.kind() == io::ErrorKind::InvalidData {
                    self.suspect(space, get, found.addr.clone());
                }

                // Use the chunk server until this entry expires.
                let nowhere = LocationCell::new(OnceCell::new_with(Some(None)));
                local.known.lock().places.insert(get.chunk, (Instant::now(), nowhere));
                None
            }
        }
    }

    async fn locate(&self, local: &LocalReads, space: SpaceId, get: GetChunk) -> Option<Arc<LocalChunk>> {
        for (node, addr) in self.replicas_to_read(&get) {
            if local.is_remote(node) {
                continue;
            }

            // Use a short timeout: the chunk server can always serve the read instead.
            let call = self.chunk_call(space, self.options.hedge_after);
            let why = match self.servers.locate(&addr, call, get).await {
                Ok(located) => match with_timeout(self.options.hedge_after, local.open(addr, located)).await {
                    Ok(found) => return Some(Arc::new(found)),
                    Err(error) => error.to_string(),
                },
                Err(Refusal::NoChunk) => continue,
                Err(refusal) => refusal.to_string(),
            };

            tracing::debug!(%node, why, "short-circuit local reads are unavailable for this node");
            local.known.lock().remote.insert(node, Instant::now());
        }
        None
    }
}
