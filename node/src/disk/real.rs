//! The real disk: a directory of a local file system.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::UNIX_EPOCH;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::direct::{self, Direct};
use super::ring::{self, Ring};
use super::writer::{Job, Writer};
use super::{sys, within};
use crate::env::{Disk, DiskFile, FileLocation, OpenMode, Space, WriteDone};

/// Suffix of a temporary file that is being created. Only a crash leaves one behind, and `list` hides it.
const TEMP_SUFFIX: &str = ".weft-tmp";
/// Changes with every boot of the machine.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Zeroes written between two flushes while a file is filled, so that other files' flushes are not delayed for long.
const FILL: u64 = 4 << 20;
/// Zeroes written to the page cache per call. Linux keeps the data of one call in folios as large as possible, and
/// visits every block of a folio on each small write to it. In files filled by multi-megabyte calls, a durable write
/// costs 50% more.
const ZEROES: usize = 64 << 10;

/// A directory of a local file system.
pub struct RealDisk {
    root: PathBuf,
    /// Serialises small-file replacements, because replacements of one file share a temporary name.
    replacing: Arc<Mutex<()>>,
    /// Opened by the first read that misses the page cache; `None` if io_uring is unavailable.
    ring: Arc<OnceLock<Option<Ring>>>,
}

impl RealDisk {
    /// Creates the directory if needed. Blocks, so call it once at startup. The caller must lock out other processes.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(root: &Path) -> io::Result<RealDisk> {
        create_dirs(root)?;
        let root = root.canonicalize().map_err(|error| named(root, error))?;
        Ok(RealDisk { root, replacing: Arc::default(), ring: Arc::default() })
    }

    /// The absolute path of the directory.
    pub fn root(&self) -> &Path {
        &self.root
    }
}

#[async_trait::async_trait]
impl Disk for RealDisk {
    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let path = within(&self.root, path)?;
        let ring = self.ring.clone();
        blocking(move || {
            let file = match mode {
                OpenMode::Read => OpenOptions::new().read(true).open(&path),
                OpenMode::Write | OpenMode::Append => OpenOptions::new().read(true).write(true).open(&path),
                OpenMode::Create { len } => create(&path, len, fill_zeroes),
                OpenMode::Reserve { len } => create(&path, len, reserve),
            };
            let file = Arc::new(file.map_err(|error| named(&path, error))?);
            let len = Arc::new(AtomicU64::new(file.metadata()?.len()));
            let name = path.display().to_string();
            let writer = Writer::new(file.clone(), name, len.clone(), mode == OpenMode::Append);
            let readonly = mode == OpenMode::Read;
            let cached_reads = AtomicBool::new(true);
            let direct = Arc::default();
            Ok(Arc::new(RealFile { file, len, writer, ring, readonly, cached_reads, direct }) as Arc<dyn DiskFile>)
        })
        .await
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let dir = within(&self.root, dir)?;
        blocking(move || list_parsed(&dir, |name| Some(name.to_owned()))).await
    }

    async fn list_numbers(&self, dir: &Path, parse: for<'name> fn(&'name str) -> Option<u64>) -> io::Result<Vec<u64>> {
        let dir = within(&self.root, dir)?;
        blocking(move || list_parsed(&dir, parse)).await
    }

    async fn make_folder(&self, dir: &Path) -> io::Result<()> {
        let dir = within(&self.root, dir)?;
        blocking(move || create_dirs(&dir)).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = within(&self.root, from)?;
        let to = within(&self.root, to)?;
        blocking(move || {
            std::fs::rename(&from, &to).map_err(|error| named(&from, error))?;
            sync_parent(&to)?;
            if from.parent() == to.parent() { Ok(()) } else { sync_parent(&from) }
        })
        .await
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        let path = within(&self.root, path)?;
        blocking(move || {
            std::fs::remove_file(&path).map_err(|error| named(&path, error))?;
            sync_parent(&path)
        })
        .await
    }

    async fn read_small(&self, path: &Path) -> io::Result<Bytes> {
        let path = within(&self.root, path)?;
        blocking(move || std::fs::read(&path).map(Bytes::from).map_err(|error| named(&path, error))).await
    }

    async fn write_small(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let path = within(&self.root, path)?;
        let bytes = bytes.to_vec();
        let replacing = self.replacing.clone();
        blocking(move || {
            let _one = replacing.lock();
            finish(&path, |file| file.write_all(&bytes))?;
            Ok(())
        })
        .await
    }

    async fn write_scratch(&self, path: &Path, parts: Vec<Bytes>) -> io::Result<()> {
        let path = within(&self.root, path)?;
        blocking(move || {
            path.parent().map(std::fs::create_dir_all).transpose()?;
            let mut file = std::fs::File::create(&path)?;
            parts.iter().try_for_each(|part| file.write_all(part))
        })
        .await
    }

    async fn remove_scratch(&self, path: &Path) -> io::Result<()> {
        let path = within(&self.root, path)?;
        blocking(move || std::fs::remove_file(path)).await
    }

    async fn space(&self) -> io::Result<Space> {
        let root = self.root.clone();
        blocking(move || sys::space(&root)).await
    }

    async fn birth(&self, path: &Path) -> io::Result<Option<String>> {
        let path = within(&self.root, path)?;
        let file = blocking(move || std::fs::metadata(&path).map_err(|error| named(&path, error))).await?;

        // Inode numbers are reused, so they serve only where the file system has no time of creation.
        let created = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(Some(created.map_or_else(|| format!("inode {}", file.ino()), |since| since.as_nanos().to_string())))
    }
}

/// What `parse` makes of a directory's names, sorted. `read_dir` would allocate twice for each name.
fn list_parsed<T: Ord>(dir: &Path, parse: fn(&str) -> Option<T>) -> io::Result<Vec<T>> {
    let opened = match OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY).open(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened.map_err(|error| named(dir, error))?,
    };

    let mut buffer = Vec::with_capacity(32 << 10);
    let mut entries = rustix::fs::RawDir::new(opened, buffer.spare_capacity_mut());
    let mut parsed = Vec::new();
    while let Some(entry) = entries.next() {
        // Weft creates only UTF-8 names.
        if let Ok(name) = entry?.file_name().to_str()
            && !matches!(name, "." | "..")
            && !name.ends_with(TEMP_SUFFIX)
            && let Some(value) = parse(name)
        {
            parsed.push(value);
        }
    }
    parsed.sort_unstable();
    Ok(parsed)
}

/// Runs a call on tokio's blocking pool.
async fn blocking<T: Send + 'static>(call: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(call)
        .await
        .unwrap_or_else(|error| Err(io::Error::other(format!("disk task was aborted: {error}"))))
}

fn named(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Creates a directory and its parents, and syncs the parent of each.
fn create_dirs(dir: &Path) -> io::Result<()> {
    match std::fs::create_dir(dir) {
        Ok(()) => sync_parent(dir),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let Some(parent) = dir.parent() else { return Err(named(dir, error)) };
            create_dirs(parent)?;
            match std::fs::create_dir(dir) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(named(dir, error)),
                _ => sync_parent(dir),
            }
        }
        Err(error) => Err(named(dir, error)),
    }
}

/// Syncs the parent directory, which makes its entries durable.
fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    File::open(parent).and_then(|dir| dir.sync_all()).map_err(|error| named(parent, error))
}

/// Creates or replaces a file atomically: fills and syncs a temporary file, then renames it. A crash leaves the old
/// file (or none), or the complete new one.
fn finish(path: &Path, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<File> {
    let mut unfinished = path.as_os_str().to_os_string();
    unfinished.push(TEMP_SUFFIX);
    let unfinished = PathBuf::from(unfinished);
    let filled = (|| {
        let mut file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&unfinished)?;
        fill(&mut file)?;
        file.sync_all()?;
        std::fs::rename(&unfinished, path)?;
        Ok(file)
    })();
    match filled {
        Ok(file) => {
            sync_parent(path)?;
            Ok(file)
        }
        Err(error) => {
            // A leftover takes space but is never read; the next attempt overwrites it.
            let _ = std::fs::remove_file(&unfinished);
            Err(named(path, error))
        }
    }
}

/// Opens a file, creating it or extending it to `len` bytes with `fill` if necessary.
fn create(path: &Path, len: u64, fill: impl Fn(&File, u64, u64) -> io::Result<()>) -> io::Result<File> {
    match OpenOptions::new().read(true).write(true).open(path) {
        Ok(file) => {
            let have = file.metadata()?.len();
            if have < len {
                fill(&file, have, len)?;
                file.sync_all()?;
            }
            Ok(file)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => finish(path, |file| fill(file, 0, len)),
        Err(error) => Err(error),
    }
}

fn reserve(file: &File, at: u64, end: u64) -> io::Result<()> {
    match sys::reserve(file, at, end - at) {
        // Not every file system supports fallocate; writing zeroes also allocates the space.
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => fill_zeroes(file, at, end),
        result => result,
    }
}

fn fill_zeroes(file: &File, mut at: u64, end: u64) -> io::Result<()> {
    let zeroes = [0; ZEROES];
    let mut direct = Direct::default();
    while at < end {
        let flushed = end.min(at + FILL);
        let parts = std::iter::repeat_n(&zeroes[..], (flushed - at) as usize / ZEROES);
        let len = (parts.len() * ZEROES) as u64;
        if direct.suits(at, len) && direct.write(file, parts, at, false)? {
            at += len;
        }
        while at < flushed {
            let len = zeroes.len().min((flushed - at) as usize);
            file.write_all_at(&zeroes[..len], at)?;
            at += len as u64;
        }
        file.sync_data()?;
    }
    Ok(())
}

/// An open file of a [`RealDisk`].
struct RealFile {
    file: Arc<File>,
    len: Arc<AtomicU64>,
    writer: Arc<Writer>,
    ring: Arc<OnceLock<Option<Ring>>>,
    readonly: bool,
    /// Whether the file system supports non-blocking reads from the page cache (`RWF_NOWAIT`).
    cached_reads: AtomicBool,
    /// Opened by the first direct read; `None` if the file system does not support that.
    direct: Arc<OnceLock<Option<File>>>,
}

impl RealFile {
    fn submit(&self, job: Job) {
        self.writer.submit(job);
    }

    fn refuse(done: WriteDone) {
        done(Err(io::Error::new(io::ErrorKind::PermissionDenied, "the file was opened for reading only")));
    }

    async fn wait(&self, job: impl FnOnce(WriteDone) -> Job) -> io::Result<()> {
        if self.readonly {
            return Ok(());
        }
        let (done, wait) = oneshot::channel();
        self.submit(job(Box::new(move |result| {
            // The caller may have stopped waiting.
            let _ = done.send(result);
        })));
        wait.await.unwrap_or_else(|_| Err(io::Error::other("the disk was shut down")))
    }
}

impl Drop for RealFile {
    fn drop(&mut self) {
        self.writer.close();
    }
}

#[async_trait::async_trait]
impl DiskFile for RealFile {
    fn len(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    async fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        if offset.checked_add(len as u64).is_none_or(|end| end > self.len()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut buffer = BytesMut::with_capacity(len);
        if self.cached_reads.load(Ordering::Relaxed) {
            match fill(&mut buffer, len, |rest, at| sys::read_cached(&self.file, rest, offset + at)) {
                Ok(()) => return Ok(buffer.freeze()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL)) => {
                    self.cached_reads.store(false, Ordering::Relaxed);
                }
                Err(error) => return Err(error),
            }
        }
        if len - buffer.len() <= ring::MAX_READ_BYTES
            && let Some(ring) = self.ring.get_or_init(Ring::open)
        {
            let at = offset + buffer.len() as u64;
            let rest = len - buffer.len();
            let result;
            (buffer, result) = ring.read(&self.file, buffer, at, rest).await;
            match result {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) if buffer.len() == len => return Ok(buffer.freeze()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            // If the ring kept the buffer, this is a new one without capacity.
            buffer.reserve(len - buffer.len());
        }
        let file = self.file.clone();
        blocking(move || {
            fill(&mut buffer, len, |rest, at| sys::read_once(&file, rest, offset + at))?;
            Ok(buffer.freeze())
        })
        .await
    }

    async fn read_direct(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let is_inside = offset.checked_add(len as u64).is_some_and(|end| end <= self.len());
        if !is_inside {
            return self.read(offset, len).await;
        }

        let file = self.file.clone();
        let handle = self.direct.clone();
        let read = blocking(move || {
            let handle = handle.get_or_init(|| direct::reopen(&file, OpenOptions::new().read(true)).ok());
            direct::read(handle.as_ref().ok_or(io::Error::from_raw_os_error(libc::EOPNOTSUPP))?, offset, len)
        });
        match read.await {
            Err(error) if direct::is_unsupported(&error) => self.read(offset, len).await,
            result => result,
        }
    }

    fn outside(&self) -> Option<FileLocation> {
        let machine = std::fs::read_to_string(BOOT_ID).ok()?.trim().to_string();
        let about = self.file.metadata().ok()?;
        // The file may have been renamed since it was opened.
        let path = std::fs::read_link(format!("/proc/self/fd/{}", self.file.as_raw_fd())).ok()?;
        Some(FileLocation { machine, path, device: about.dev(), inode: about.ino() })
    }

    fn will_read(&self, offset: u64, len: u64) {
        let file = self.file.clone();
        // The call can block on memory allocation, so run it in the background.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(move || sys::will_read(&file, offset, len));
        }
    }

    fn write_durable(&self, offset: u64, parts: Vec<Bytes>, done: WriteDone) {
        if self.readonly {
            return RealFile::refuse(done);
        }
        self.submit(Job::Write { offset, parts, durable: true, done });
    }

    fn write(&self, offset: u64, parts: Vec<Bytes>, done: WriteDone) {
        if self.readonly {
            return RealFile::refuse(done);
        }
        self.submit(Job::Write { offset, parts, durable: false, done });
    }

    async fn sync(&self) -> io::Result<()> {
        self.wait(|done| Job::Sync { done }).await
    }

    async fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        if self.readonly {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.wait(|done| Job::Punch { offset, len, done }).await
    }
}

/// Reads until the buffer holds `len` bytes, appending to its current contents.
fn fill(
    buffer: &mut BytesMut,
    len: usize,
    read: impl Fn(&mut [std::mem::MaybeUninit<u8>], u64) -> io::Result<usize>,
) -> io::Result<()> {
    while buffer.len() < len {
        let have = buffer.len();
        match read(&mut buffer.spare_capacity_mut()[..len - have], have as u64) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            // SAFETY: the call initialised `count` bytes after the existing ones.
            Ok(count) => unsafe { buffer.set_len(have + count) },
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
