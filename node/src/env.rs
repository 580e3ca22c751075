//! The node's injected environment: all clock, randomness, disk and network access goes through these traits. The
//! release binary passes real implementations and the simulator its own, so both run the same code.
//!
//! Blocking work has no trait of its own; it is hidden inside the implementation of whatever it waits for. Files are
//! written by threads behind [`Disk`]. Database calls that wait for a disk (open, wipe, persist) are moved to tokio's
//! blocking pool inside the real [`RecordStores`] and [`ChunkIndexes`]. So no other code starts a thread or hands work
//! to one, and in the simulator everything runs inline. `clippy.toml` forbids calls that would bypass these traits.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::time::Instant;
use weft_core::time::Timestamp;
use weft_proto::link::{Dial, Listen};

use crate::chunk::index::ChunkIndexes;
pub use crate::deprecated::env::*;
use crate::records::RecordStores;

/// The injected environment of one node.
#[derive(Clone)]
pub struct NodeEnv {
    /// Wall clock.
    pub clock: Arc<dyn Clock>,
    /// Random number generator.
    pub dice: Arc<dyn Rng>,
    /// File storage.
    pub disk: Arc<dyn Disk>,
    /// Outgoing connections.
    pub dial: Arc<dyn Dial>,
    /// Incoming connections.
    pub listen: Arc<dyn Listen>,
    /// Datagram sockets.
    pub datagrams: Arc<dyn Datagrams>,
    /// The record stores of the metadata groups.
    pub records: Arc<dyn RecordStores>,
    /// The chunk server's index.
    pub indexes: Arc<dyn ChunkIndexes>,
}

/// The wall clock. Durations are measured with tokio's time, never with this.
pub trait Clock: Send + Sync + 'static {
    /// The current time. It may jump, also backwards.
    fn now(&self) -> Timestamp;

    /// The time by which data is purged for its age. In a running node, it follows a jump ahead only after a day.
    fn settled(&self) -> Timestamp {
        self.now()
    }

    /// As [`Clock::settled`], but a step back is not followed at once either. Nodes report and exchange this time.
    fn counted(&self) -> Timestamp {
        self.settled()
    }

    /// Whether the machine may have been suspended since `at`. Tokio's time stops meanwhile, so a lease from before
    /// then may have ended.
    fn was_suspended_since(&self, _at: Instant) -> bool {
        false
    }
}

/// A random number generator.
pub trait Rng: Send + Sync + 'static {
    /// 64 random bits.
    fn roll(&self) -> u64;
}

/// Opens datagram sockets and resolves their addresses.
#[async_trait::async_trait]
pub trait Datagrams: Send + Sync + 'static {
    /// Binds a socket to `addr` (`host:port`). Port 0 picks a free port.
    async fn bind(&self, addr: &str) -> io::Result<Arc<dyn DatagramSocket>>;
    /// Resolves `addr` (`host:port`) to one socket address.
    async fn find(&self, addr: &str) -> io::Result<SocketAddr>;
    /// Resolves `addr` to all its socket addresses.
    async fn find_all(&self, addr: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(vec![self.find(addr).await?])
    }
}

/// A non-blocking datagram socket, in the form that the QUIC stack needs.
///
/// Datagrams may be lost, duplicated or reordered. Each arrives whole or not at all, and its source address may be
/// spoofed.
pub trait DatagramSocket: Send + Sync + Debug + 'static {
    /// The bound address, with the actual port.
    fn local_addr(&self) -> io::Result<SocketAddr>;
    /// The maximum number of datagrams per send call and per receive call (GSO and GRO). Batching amortises the cost of
    /// the kernel's network stack.
    fn at_once(&self) -> (usize, usize);
    /// Sends concatenated datagrams of `each` bytes; the last may be shorter. On `WouldBlock`, wait for
    /// [`DatagramSocket::poll_send_ready`] and retry.
    fn try_send(&self, to: SocketAddr, datagrams: &[u8], each: usize) -> io::Result<()>;
    /// Ready when a send is worth retrying; it may still fail with `WouldBlock`. Wakes only the last task that polled.
    fn poll_send_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Receives the next datagrams from one sender, truncated to `buf`. Wakes only the last task that polled.
    fn poll_recv(&self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<Received>>;
}

/// Describes the concatenated datagrams in a receive buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// Their total length in bytes.
    pub len: usize,
    /// The length of each datagram; the last may be shorter.
    pub each: usize,
    /// Their source address.
    pub from: SocketAddr,
}

/// A write's completion callback, called once with its result. It may run on any thread and must not block.
pub type WriteDone = Box<dyn FnOnce(io::Result<()>) + Send + 'static>;

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Like `Write`, for a log: each write comes after all earlier ones in the file, and may zero the bytes up to the
    /// next 4 KiB boundary.
    Append,
    /// Opens for reading and writing. A missing file is created and durably filled with zeroes (written, not just
    /// allocated), so that later durable writes within it change no file-system metadata.
    Create {
        /// The file's length.
        len: u64,
    },
    /// Opens for reading and writing. A missing file is created with its space allocated but not written; it reads as
    /// zeroes. This costs no writes now, and slightly more at the first write to each block.
    Reserve {
        /// The file's length.
        len: u64,
    },
}

impl OpenMode {
    /// The minimum length of the file, if this mode creates missing files.
    pub fn makes(self) -> Option<u64> {
        match self {
            OpenMode::Read | OpenMode::Write | OpenMode::Append => None,
            OpenMode::Create { len } | OpenMode::Reserve { len } => Some(len),
        }
    }
}

/// A node's directory tree. Paths are relative to its root.
#[async_trait::async_trait]
pub trait Disk: Send + Sync + 'static {
    /// Opens a file.
    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// The sorted names in a directory; empty if the directory is missing.
    async fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// The sorted numbers that `parse` makes of a directory's names. It is cheaper than `list` for a large directory.
    async fn list_numbers(&self, dir: &Path, parse: for<'name> fn(&'name str) -> Option<u64>) -> io::Result<Vec<u64>> {
        let mut numbers: Vec<u64> = self.list(dir).await?.iter().filter_map(|name| parse(name)).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }
    /// Creates a directory and its parents, durably.
    async fn make_folder(&self, dir: &Path) -> io::Result<()>;
    /// Renames a file over another, durably.
    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file, durably.
    async fn remove(&self, path: &Path) -> io::Result<()>;
    /// Reads a whole small file; `NotFound` if it is missing.
    async fn read_small(&self, path: &Path) -> io::Result<Bytes>;
    /// Atomically and durably replaces a small file: a crash leaves either the old or the new contents.
    async fn write_small(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;
    /// Writes a file and its directory. A crash may lose the file, or leave any part of it.
    async fn write_scratch(&self, path: &Path, parts: Vec<Bytes>) -> io::Result<()> {
        self.make_folder(path.parent().unwrap_or(Path::new(""))).await?;
        self.write_small(path, &parts.concat()).await
    }
    /// Removes a file. A crash may bring it back.
    async fn remove_scratch(&self, path: &Path) -> io::Result<()> {
        self.remove(path).await
    }
    /// The size and free space of the underlying file system.
    async fn space(&self) -> io::Result<Space>;
    /// Text that tells a file from its copies, and that renaming or changing it keeps; `None` if there is none.
    async fn birth(&self, _path: &Path) -> io::Result<Option<String>> {
        Ok(None)
    }
}

/// The capacity of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Its size in bytes.
    pub total_bytes: u64,
    /// Bytes available to an unprivileged user.
    pub free_bytes: u64,
}

/// An open file.
///
/// A crash may lose data written with `write`, tear it at 512-byte boundaries or reorder it, until a later
/// `write_durable` or `sync` on the same file has completed.
///
/// After one of those fails, it is unknown which earlier writes are durable, and the others may never become so: reads
/// may still see them, and later flushes succeed without writing them. The only remedy is to write the data again. The
/// same applies to data left by a killed process.
#[async_trait::async_trait]
pub trait DiskFile: Send + Sync + 'static {
    /// Its length in bytes.
    fn len(&self) -> u64;
    /// Whether its length is zero.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Exactly `len` bytes from `offset`; `UnexpectedEof` beyond the end.
    async fn read(&self, offset: u64, len: usize) -> io::Result<Bytes>;
    /// As [`DiskFile::read`], past the page cache where that is possible.
    async fn read_direct(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.read(offset, len).await
    }
    /// A read-ahead hint for a range. Never blocks and never fails.
    fn will_read(&self, _offset: u64, _len: u64) {}
    /// How other processes on this machine can open the file; `None` if they cannot.
    fn outside(&self) -> Option<FileLocation> {
        None
    }
    /// Queues a vectored write at `offset`, and calls `done` once it and all earlier writes to this file are durable.
    /// Never blocks. Writes queued while another is in flight share one flush (group commit). Writes to a file take
    /// effect in the order in which they were queued.
    fn write_durable(&self, offset: u64, parts: Vec<Bytes>, done: WriteDone);
    /// Queues a write that completes without being durable.
    fn write(&self, offset: u64, parts: Vec<Bytes>, done: WriteDone);
    /// Waits until all earlier writes are durable.
    async fn sync(&self) -> io::Result<()>;
    /// Punches a hole: frees the range's space, after which it reads as zeroes.
    async fn punch(&self, offset: u64, len: u64) -> io::Result<()>;
}

/// Identifies a file to other processes on the same machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileLocation {
    /// The kernel's boot id.
    pub machine: String,
    /// The absolute path.
    pub path: PathBuf,
    /// The device number. With `inode`, it lets a reader verify that it opened the right file.
    pub device: u64,
    /// The inode number.
    pub inode: u64,
}

/// [`DiskFile::write_durable`] as a future.
pub async fn write_durable(file: &dyn DiskFile, offset: u64, parts: Vec<Bytes>) -> io::Result<()> {
    completion(|done| file.write_durable(offset, parts, done)).await
}

/// [`DiskFile::write`] as a future.
pub async fn write(file: &dyn DiskFile, offset: u64, parts: Vec<Bytes>) -> io::Result<()> {
    completion(|done| file.write(offset, parts, done)).await
}

async fn completion(ask: impl FnOnce(WriteDone)) -> io::Result<()> {
    let (done, wait) = tokio::sync::oneshot::channel();
    ask(Box::new(move |result| {
        // The caller may have stopped waiting.
        let _ = done.send(result);
    }));
    wait.await.unwrap_or_else(|_| Err(io::Error::other("the disk was shut down")))
}
