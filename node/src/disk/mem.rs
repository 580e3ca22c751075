//! An in-memory disk with fault injection, for tests. A crash loses unflushed data and tears writes in progress. Tests
//! can also delay writes, fail them, and corrupt data.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::within;
use crate::env::{Disk, DiskFile, OpenMode, Space, WriteDone};

/// Unit in which a crash tears a write.
const SECTOR: usize = 512;

/// The disk. Clones share it.
#[derive(Clone, Default)]
pub struct MemDisk {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    /// Incremented by every crash, which invalidates the files opened before it.
    incarnation: u64,
    files: BTreeMap<PathBuf, File>,
    dirs: BTreeSet<PathBuf>,
    /// The last file number. Handles refer to files by number, so that they survive a rename.
    next: u64,
    held: Option<VecDeque<DelayedWrite>>,
    fail: Option<io::ErrorKind>,
    fail_flushes: bool,
    /// The offset at which reads of any file fail.
    unreadable: Option<u64>,
    /// The same for direct reads alone: the page cache still has a good copy.
    unreadable_directly: Option<u64>,
    free_bytes: Option<u64>,
}

struct File {
    number: u64,
    /// The contents that reads see.
    bytes: Vec<u8>,
    /// The contents that are guaranteed to survive a crash.
    flushed: Vec<u8>,
    /// Written since the last flush.
    pending: Vec<Range<usize>>,
}

struct DelayedWrite {
    number: u64,
    offset: u64,
    parts: Vec<Bytes>,
    durable: bool,
    done: WriteDone,
}

impl Inner {
    fn file(&mut self, number: u64) -> io::Result<&mut File> {
        self.files.values_mut().find(|file| file.number == number).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn make(&mut self, path: PathBuf, bytes: Vec<u8>) {
        self.next += 1;
        let file = File { number: self.next, flushed: bytes.clone(), bytes, pending: Vec::new() };
        self.files.insert(path, file);
    }

    fn write(&mut self, number: u64, offset: u64, parts: &[Bytes], durable: bool) -> io::Result<()> {
        if let Some(kind) = self.fail {
            return Err(kind.into());
        }
        let fail_flushes = self.fail_flushes;
        let file = self.file(number)?;
        let mut at = offset as usize;
        for part in parts {
            let end = at + part.len();
            if file.bytes.len() < end {
                file.bytes.resize(end, 0);
            }
            file.bytes[at..end].copy_from_slice(part);
            file.pending.push(at..end);
            at = end;
        }
        match (durable, fail_flushes) {
            (false, _) => {}
            (true, false) => file.flush(),
            (true, true) => {
                // The kernel marks the pages clean although they never reached the disk.
                file.pending.clear();
                return Err(io::Error::other("the flush failed"));
            }
        }
        Ok(())
    }
}

impl File {
    fn flush(&mut self) {
        self.flushed.resize(self.bytes.len(), 0);
        for range in self.pending.drain(..) {
            self.flushed[range.clone()].copy_from_slice(&self.bytes[range]);
        }
    }
}

impl MemDisk {
    /// An empty disk that finishes each write before the call returns.
    pub fn new() -> MemDisk {
        MemDisk::default()
    }

    /// With `true`, further writes wait for [`MemDisk::release`]. With `false`, completes all waiting writes and stops
    /// delaying new ones.
    pub fn hold(&self, hold: bool) {
        if hold {
            self.inner.lock().held.get_or_insert_default();
        } else {
            while self.release() {}
            self.inner.lock().held = None;
        }
    }

    /// Completes the oldest waiting write. Returns false if there is none.
    pub fn release(&self) -> bool {
        let mut inner = self.inner.lock();
        let Some(held) = inner.held.as_mut().and_then(VecDeque::pop_front) else { return false };
        let result = inner.write(held.number, held.offset, &held.parts, held.durable);
        drop(inner);
        (held.done)(result);
        true
    }

    /// Makes further writes fail with `kind`, or succeed again with `None`.
    pub fn fail_writes(&self, kind: Option<io::ErrorKind>) {
        self.inner.lock().fail = kind;
    }

    /// Makes further flushes fail, or succeed again. As on Linux, a failed flush marks the data clean: reads still see
    /// it, no later flush makes it durable, and a crash loses it.
    pub fn fail_flushes(&self, fail: bool) {
        self.inner.lock().fail_flushes = fail;
    }

    /// Sets the free space that the disk reports. Writes still succeed.
    #[cfg(test)]
    pub(crate) fn set_free_bytes(&self, bytes: u64) {
        self.inner.lock().free_bytes = Some(bytes);
    }

    /// Makes reads that include `offset` fail, or succeed again with `None`.
    #[cfg(test)]
    pub(crate) fn fail_reads(&self, offset: Option<u64>) {
        self.inner.lock().unreadable = offset;
    }

    /// Like `fail_reads`, for damage that the page cache hides.
    #[cfg(test)]
    pub(crate) fn fail_direct_reads(&self, offset: Option<u64>) {
        self.inner.lock().unreadable_directly = offset;
    }

    /// Simulates a power failure. Each sector of an unflushed or waiting write survives at random, determined by
    /// `seed`. Open files become invalid, and waiting writes never complete.
    pub fn crash(&self, seed: u64) {
        let mut inner = self.inner.lock();
        inner.incarnation += 1;
        inner.fail = None;
        inner.fail_flushes = false;
        for held in inner.held.take().into_iter().flatten() {
            // Writes that were still waiting may be partly applied too. Their callbacks never run.
            let _ = inner.write(held.number, held.offset, &held.parts, false);
        }
        let mut state = seed;
        for file in inner.files.values_mut() {
            let mut flushed = std::mem::take(&mut file.flushed);
            flushed.resize(file.bytes.len(), 0);
            for range in std::mem::take(&mut file.pending) {
                let mut at = range.start;
                while at < range.end {
                    let end = ((at / SECTOR + 1) * SECTOR).min(range.end);
                    if mix(&mut state).is_multiple_of(2) {
                        flushed[at..end].copy_from_slice(&file.bytes[at..end]);
                    }
                    at = end;
                }
            }
            file.bytes.clone_from(&flushed);
            file.flushed = flushed;
        }
    }

    /// Flips the bits of `mask` in one byte of a file, to simulate silent corruption.
    ///
    /// # Panics
    /// If there is no such byte.
    pub fn corrupt(&self, path: &Path, offset: usize, mask: u8) {
        let mut inner = self.inner.lock();
        let file = inner.files.get_mut(path).expect("the file exists");
        file.bytes[offset] ^= mask;
        file.flushed[offset] ^= mask;
    }

    /// A file's bytes as reads see them.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn bytes(&self, path: &Path) -> Vec<u8> {
        self.inner.lock().files.get(path).expect("the file exists").bytes.clone()
    }
}

/// The next output of a splitmix64 generator.
fn mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[async_trait::async_trait]
impl Disk for MemDisk {
    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let path = within(Path::new(""), path)?;
        let mut inner = self.inner.lock();
        if let Some(len) = mode.makes() {
            match inner.files.get_mut(&path) {
                None => inner.make(path.clone(), vec![0; len as usize]),
                Some(file) if (file.bytes.len() as u64) < len => {
                    file.bytes.resize(len as usize, 0);
                    file.flush();
                }
                Some(_) => {}
            }
        }
        let incarnation = inner.incarnation;
        let file = inner.files.get(&path).ok_or(io::ErrorKind::NotFound)?;
        let number = file.number;
        Ok(Arc::new(MemFile { inner: self.inner.clone(), number, incarnation, readonly: mode == OpenMode::Read }))
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let inner = self.inner.lock();
        let mut names = BTreeSet::new();
        for path in inner.files.keys().chain(&inner.dirs) {
            if let Ok(rest) = path.strip_prefix(dir)
                && let Some(name) = rest.iter().next()
            {
                names.insert(name.to_string_lossy().into_owned());
            }
        }
        Ok(names.into_iter().collect())
    }

    async fn make_folder(&self, dir: &Path) -> io::Result<()> {
        self.inner.lock().dirs.insert(dir.to_path_buf());
        Ok(())
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut inner = self.inner.lock();
        let file = inner.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        inner.files.insert(to.to_path_buf(), file);
        Ok(())
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.lock().files.remove(path).map(|_| ()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    async fn read_small(&self, path: &Path) -> io::Result<Bytes> {
        let path = within(Path::new(""), path)?;
        let inner = self.inner.lock();
        Ok(Bytes::from(inner.files.get(&path).ok_or(io::ErrorKind::NotFound)?.bytes.clone()))
    }

    async fn write_small(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut inner = self.inner.lock();
        if let Some(kind) = inner.fail {
            return Err(kind.into());
        }
        inner.make(path.to_path_buf(), bytes.to_vec());
        Ok(())
    }

    async fn space(&self) -> io::Result<Space> {
        Ok(Space { total_bytes: 1 << 40, free_bytes: self.inner.lock().free_bytes.unwrap_or(1 << 39) })
    }
}

/// An open file of a [`MemDisk`].
struct MemFile {
    inner: Arc<Mutex<Inner>>,
    number: u64,
    incarnation: u64,
    readonly: bool,
}

impl MemFile {
    fn live(&self) -> io::Result<parking_lot::MutexGuard<'_, Inner>> {
        let inner = self.inner.lock();
        if inner.incarnation == self.incarnation { Ok(inner) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }

    fn queue(&self, offset: u64, parts: Vec<Bytes>, durable: bool, done: WriteDone) {
        let result = match self.live() {
            Err(_) => return,
            Ok(_) if self.readonly => Err(io::ErrorKind::PermissionDenied.into()),
            Ok(mut inner) => {
                if let Some(held) = &mut inner.held {
                    held.push_back(DelayedWrite { number: self.number, offset, parts, durable, done });
                    return;
                }
                inner.write(self.number, offset, &parts, durable)
            }
        };
        done(result);
    }
}

#[async_trait::async_trait]
impl DiskFile for MemFile {
    fn len(&self) -> u64 {
        self.live().and_then(|mut inner| Ok(inner.file(self.number)?.bytes.len() as u64)).unwrap_or(0)
    }

    async fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let mut inner = self.live()?;
        if inner.unreadable.is_some_and(|at| at >= offset && at - offset < len as u64) {
            return Err(io::Error::other("the read failed"));
        }

        let file = inner.file(self.number)?;
        let end = (offset as usize).checked_add(len);
        let bytes = end.and_then(|end| file.bytes.get(offset as usize..end));
        bytes.map(Bytes::copy_from_slice).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    async fn read_direct(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let unreadable = self.live()?.unreadable_directly;
        if unreadable.is_some_and(|at| at >= offset && at - offset < len as u64) {
            return Err(io::Error::other("the read failed"));
        }
        self.read(offset, len).await
    }

    fn write_durable(&self, offset: u64, parts: Vec<Bytes>, done: WriteDone) {
        self.queue(offset, parts, true, done);
    }

    fn write(&self, offset: u64, parts: Vec<Bytes>, done: WriteDone) {
        self.queue(offset, parts, false, done);
    }

    async fn sync(&self) -> io::Result<()> {
        self.live()?.write(self.number, 0, &[], true)
    }

    async fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        let mut inner = self.live()?;
        let end = offset.saturating_add(len).min(inner.file(self.number)?.bytes.len() as u64);
        let zeroes = Bytes::from(vec![0; end.saturating_sub(offset) as usize]);
        inner.write(self.number, offset, &[zeroes], false)
    }
}
