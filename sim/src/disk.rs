//! A simulated disk: a node's data directory in memory, which the harness keeps across the node's crashes.
//!
//! Writes are visible to reads immediately, but are durable only after their file is flushed. At a crash each unflushed
//! write may be kept, lost, or torn into 512-byte sectors of which any subset is kept. A later write may survive an
//! earlier one, which is the reordering that the `Disk` trait allows. Small-file writes, renames and removals are
//! atomic and durable on return, as the trait guarantees. Killing only the process loses no writes, since they are in
//! the page cache.
//!
//! Depending on the seed, a failed flush behaves as on Linux: pages that could not be written are marked clean. Reads
//! see them until they are evicted, no later flush writes them, and a crash loses them; only a new write to such a page
//! makes the whole page durable. (For ext4 and XFS: Rebello and others, Can Applications Recover from fsync Failures?,
//! USENIX ATC 2020.)
//!
//! At run time a disk can be made slow, failing, full or stalled, or made to skip flushes, and its bits can be flipped.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_node::env::{Disk, DiskFile, OpenMode, Space, WriteDone};

const PAGE: usize = 4096;
const SECTOR: usize = 512;
const TOTAL: u64 = 1 << 40;
/// How often a frozen disk polls whether it may resume.
const FROZEN_POLL: Duration = Duration::from_millis(5);
/// A flush of a busy hard disk, or of a throttled network disk.
const SLOW_FLUSH: Duration = Duration::from_millis(60);

type Page = Box<[u8; PAGE]>;

/// A file's bytes; missing pages read as zeroes.
#[derive(Clone, Default)]
struct Sparse(BTreeMap<u64, Page>);

impl Sparse {
    fn write(&mut self, offset: u64, data: &[u8]) {
        for (page, at, piece) in pieces(offset, data) {
            self.page(page)[at..at + piece.len()].copy_from_slice(piece);
        }
    }

    fn page(&mut self, page: u64) -> &mut Page {
        self.0.entry(page).or_insert_with(|| Box::new([0; PAGE]))
    }

    fn read(&self, mut offset: u64, out: &mut [u8]) {
        let mut done = 0;
        while done < out.len() {
            let at = offset as usize % PAGE;
            let n = (out.len() - done).min(PAGE - at);
            match self.0.get(&(offset / PAGE as u64)) {
                Some(page) => out[done..done + n].copy_from_slice(&page[at..at + n]),
                None => out[done..done + n].fill(0),
            }
            offset += n as u64;
            done += n;
        }
    }
}

/// Splits a write into (page, offset in page, bytes).
fn pieces(mut offset: u64, mut data: &[u8]) -> impl Iterator<Item = (u64, usize, &[u8])> {
    std::iter::from_fn(move || {
        let at = offset as usize % PAGE;
        let n = data.len().min(PAGE - at);
        let (piece, rest) = data.split_at(n);
        let page = offset / PAGE as u64;
        (offset, data) = (offset + n as u64, rest);
        (n > 0).then_some((page, at, piece))
    })
}

#[derive(Default)]
struct File {
    len: u64,
    /// The contents that reads see.
    current: Sparse,
    /// Durable contents of the pages that may differ from `current`; `None` is all zeroes.
    media: BTreeMap<u64, Option<Page>>,
    /// Writes since the last flush, in order.
    unflushed: VecDeque<Unflushed>,
    /// Number of the next write.
    next: u64,
    /// Pages that a failed flush marked clean: they will not be written back.
    given_up: BTreeSet<u64>,
}

struct Unflushed {
    number: u64,
    offset: u64,
    data: Bytes,
}

impl File {
    fn write(&mut self, mut offset: u64, parts: Vec<Bytes>) {
        for part in parts {
            self.len = self.len.max(offset + part.len() as u64);
            for (page, at, piece) in pieces(offset, &part) {
                if self.given_up.remove(&page) {
                    self.dirty(page, self.next);
                }
                let Sparse(current) = &self.current;
                self.media.entry(page).or_insert_with(|| current.get(&page).cloned());
                self.current.page(page)[at..at + piece.len()].copy_from_slice(piece);
            }
            let len = part.len() as u64;
            self.unflushed.push_back(Unflushed { number: self.next, offset, data: part });
            self.next += 1;
            offset += len;
        }
    }

    /// Queues a write of the whole page, ordered before write `number`.
    fn dirty(&mut self, page: u64, number: u64) {
        let data = Bytes::copy_from_slice(&self.current.page(page)[..]);
        let whole = Unflushed { number, offset: page * PAGE as u64, data };
        let at = self.unflushed.partition_point(|write| write.number < number);
        self.unflushed.insert(at, whole);
    }

    /// Makes the writes numbered below `below` durable. Another handle may have flushed some of them already.
    fn flush(&mut self, below: u64) {
        if self.unflushed.back().is_none_or(|last| last.number < below) {
            self.unflushed.clear();
            let given_up = &self.given_up;
            self.media.retain(|page, _| given_up.contains(page));
            return;
        }
        while let Some(write) = self.unflushed.pop_front_if(|write| write.number < below) {
            reach(&mut self.media, write.offset, &write.data);
        }
    }

    /// Fails the flush of the writes numbered below `below`. Some of their pages become durable anyway. Pages are
    /// marked clean unless they were written again since.
    fn give_up(&mut self, below: u64, rng: &mut SmallRng) {
        let keep = [0.0, 0.5][rng.random_range(0..2)];
        let mut pages = BTreeSet::new();
        while let Some(write) = self.unflushed.pop_front_if(|write| write.number < below) {
            for (page, at, piece) in pieces(write.offset, &write.data) {
                pages.insert(page);
                if rng.random_bool(keep) {
                    reach(&mut self.media, page * PAGE as u64 + at as u64, piece);
                }
            }
        }
        let later = self.unflushed.iter().flat_map(|write| pieces(write.offset, &write.data).map(|(page, ..)| page));
        let later: BTreeSet<u64> = later.collect();
        for page in pages {
            match later.contains(&page) {
                true => self.dirty(page, 0),
                false => drop(self.given_up.insert(page)),
            }
        }
    }

    /// Evicts the pages that a failed flush marked clean: reads see the durable contents again.
    fn evict(&mut self) {
        for page in std::mem::take(&mut self.given_up) {
            match self.media.remove(&page) {
                Some(Some(bytes)) => drop(self.current.0.insert(page, bytes)),
                Some(None) => drop(self.current.0.remove(&page)),
                None => {}
            }
        }
    }

    /// Whether the range is known to be in the page cache, which holds recently written pages.
    fn is_cached(&self, offset: u64, len: usize) -> bool {
        let page = offset / PAGE as u64;
        let end = (offset + len as u64).div_ceil(PAGE as u64);
        (page..end).all(|page| self.media.contains_key(&page))
    }

    /// Returns how many unflushed writes were lost or torn.
    fn crash(&mut self, rng: &mut SmallRng) -> u64 {
        let keep: f64 = [0.0, 0.5, 0.9][rng.random_range(0..3)];
        let tear = rng.random_bool(0.5);
        let mut hurt = 0;
        for Unflushed { offset, data, .. } in std::mem::take(&mut self.unflushed) {
            if !tear {
                if rng.random_bool(keep) {
                    reach(&mut self.media, offset, &data);
                } else {
                    hurt += 1;
                }
                continue;
            }
            let mut whole = true;
            let mut at = 0;
            while at < data.len() {
                // Aligned to the disk's sectors, not to the start of the write.
                let n = (SECTOR - (offset as usize + at) % SECTOR).min(data.len() - at);
                if rng.random_bool(keep) {
                    reach(&mut self.media, offset + at as u64, &data[at..at + n]);
                } else {
                    whole = false;
                }
                at += n;
            }
            hurt += u64::from(!whole);
        }
        self.given_up.clear();
        for (page, on_media) in std::mem::take(&mut self.media) {
            match on_media {
                Some(bytes) => self.current.0.insert(page, bytes),
                None => self.current.0.remove(&page),
            };
        }
        hurt
    }

    /// Flips one bit of a random page. Returns false if that page has unflushed writes or is all zeroes.
    fn flip_bit(&mut self, rng: &mut SmallRng) -> bool {
        let Some(&last) = self.current.0.keys().next_back() else { return false };
        let from = rng.random_range(0..=last);
        let Some((page, bytes)) = self.current.0.range_mut(from..).next() else { return false };
        if self.media.contains_key(page) || bytes.iter().all(|byte| *byte == 0) {
            return false;
        }
        let bit = rng.random_range(0..PAGE * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        true
    }
}

/// Makes bytes durable, in pages that `media` already tracks.
fn reach(media: &mut BTreeMap<u64, Option<Page>>, offset: u64, data: &[u8]) {
    for (page, at, piece) in pieces(offset, data) {
        let bytes = media.entry(page).or_default().get_or_insert_with(|| Box::new([0; PAGE]));
        bytes[at..at + piece.len()].copy_from_slice(piece);
    }
}

/// A disk's latency and faults; can be changed at run time.
#[derive(Clone, Copy, Debug)]
pub struct Behaviour {
    /// Minimum flush latency.
    pub flush_min: Duration,
    /// Maximum flush latency.
    pub flush_max: Duration,
    /// Flushes and reads per thousand that stall for up to [`Behaviour::stall_max`].
    pub stalls: u32,
    /// Maximum duration of a stall.
    pub stall_max: Duration,
    /// Everything fails with EIO.
    pub fails: bool,
    /// Operations that allocate space fail with ENOSPC.
    pub full: bool,
    /// The disk is frozen: no operation completes until this is cleared.
    pub frozen: bool,
    /// Flushes are acknowledged but not performed, to verify that the invariant checks detect it.
    pub lies: bool,
}

impl Default for Behaviour {
    fn default() -> Self {
        Behaviour {
            flush_min: Duration::from_micros(50),
            flush_max: Duration::from_millis(3),
            stalls: 0,
            stall_max: Duration::ZERO,
            fails: false,
            full: false,
            frozen: false,
            lies: false,
        }
    }
}

/// Counts of the faults that a disk has injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFaults {
    /// Unflushed writes lost or torn by crashes.
    pub writes: u64,
    /// Pages that a failed flush marked clean.
    pub given_up: u64,
    /// Reads, writes and flushes that failed with EIO.
    pub failed: u64,
    /// Calls that failed with ENOSPC.
    pub full: u64,
    /// Reads and flushes that stalled.
    pub stalled: u64,
    /// Bits flipped at rest.
    pub flipped: u64,
}

struct State {
    files: BTreeMap<PathBuf, Arc<Mutex<File>>>,
    rng: SmallRng,
    behaviour: Behaviour,
    /// Unlike a fault in `behaviour`, this never heals.
    is_slow: bool,
    read_delay: Duration,
    hurt: DiskFaults,
}

/// One node's disk. Cloning shares it.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<State>>);

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SimDisk {
    /// An empty disk.
    pub fn new(seed: u64, behaviour: Behaviour) -> SimDisk {
        let rng = SmallRng::seed_from_u64(seed);
        let state = State {
            files: BTreeMap::new(),
            rng,
            behaviour,
            is_slow: false,
            read_delay: Duration::ZERO,
            hurt: DiskFaults::default(),
        };
        SimDisk(Arc::new(Mutex::new(state)))
    }

    /// Makes every flush 60 ms longer for good, including those of directories and record stores.
    pub fn stay_slow(&self) {
        locked(&self.0).is_slow = true;
    }

    /// Makes every read of an open file take this long.
    pub(crate) fn delay_reads(&self, delay: Duration) {
        locked(&self.0).read_delay = delay;
    }

    /// Waits for flushes whose time is negligible unless the disk stays slow.
    pub(crate) async fn slow_flushes(&self, count: u32) {
        if locked(&self.0).is_slow {
            tokio::time::sleep(SLOW_FLUSH * count).await;
        }
    }

    /// Simulates a power loss. Call while the node is down.
    pub fn crash(&self) {
        let state = &mut *locked(&self.0);
        for file in state.files.values() {
            state.hurt.writes += locked(file).crash(&mut state.rng);
        }
    }

    /// Erases the disk. Call while the node is down.
    pub fn wipe(&self) {
        locked(&self.0).files.clear();
    }

    /// Replaces all files with what reads of another disk see, as a backup does. Call while this disk's node is down.
    pub fn copy_from(&self, other: &SimDisk) {
        let copy = |(path, file): (&PathBuf, &Arc<Mutex<File>>)| {
            let file = locked(file);
            (
                path.clone(),
                Arc::new(Mutex::new(File { len: file.len, current: file.current.clone(), ..File::default() })),
            )
        };
        let files = locked(&other.0).files.iter().map(copy).collect();
        locked(&self.0).files = files;
    }

    /// The faults injected so far.
    pub fn hurt(&self) -> DiskFaults {
        locked(&self.0).hurt
    }

    /// The current behaviour.
    pub fn behaviour(&self) -> Behaviour {
        locked(&self.0).behaviour
    }

    /// Changes the behaviour.
    pub fn behave(&self, behaviour: Behaviour) {
        locked(&self.0).behaviour = behaviour;
    }

    /// Tries to flip a bit in a random file below `dir`. Returns whether it did.
    pub fn flip_bit(&self, dir: &Path) -> bool {
        let state = &mut *locked(&self.0);
        let files: Vec<_> = state.files.iter().filter(|(path, _)| path.starts_with(dir)).collect();
        if files.is_empty() {
            return false;
        }
        let (_, file) = files[state.rng.random_range(0..files.len())];
        let flipped = locked(file).flip_bit(&mut state.rng);
        state.hurt.flipped += u64::from(flipped);
        flipped
    }

    /// Waits while the disk is frozen, then for a time in `latency` or a stall. Then fails if the disk is
    /// failing.
    async fn turn(&self, latency: RangeInclusive<Duration>) -> io::Result<()> {
        let min = *latency.start();
        let max = *latency.end();

        while locked(&self.0).behaviour.frozen {
            tokio::time::sleep(FROZEN_POLL).await;
        }
        let wait = {
            let state = &mut *locked(&self.0);
            let behaviour = state.behaviour;
            match behaviour.stalls > 0 && state.rng.random_ratio(behaviour.stalls.min(1000), 1000) {
                true => {
                    state.hurt.stalled += 1;
                    state.rng.random_range(min..=behaviour.stall_max.max(min))
                }
                false if max.is_zero() => Duration::ZERO,
                false => state.rng.random_range(min..=max),
            }
        };
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        self.works()
    }

    /// Handles a failed flush of the writes numbered below `below`.
    fn flush_failed(&self, file: &Mutex<File>, below: u64) {
        let state = &mut *locked(&self.0);
        // Some file systems keep the pages dirty and retry.
        if state.rng.random_bool(0.8) {
            let mut file = locked(file);
            let before = file.given_up.len();
            file.give_up(below, &mut state.rng);
            state.hurt.given_up += (file.given_up.len() - before) as u64;
        }
    }

    /// Simulates occasional memory pressure.
    fn may_evict(&self, file: &mut File) {
        if !file.given_up.is_empty() && locked(&self.0).rng.random_ratio(1, 16) {
            file.evict();
        }
    }

    fn flushes(&self) -> RangeInclusive<Duration> {
        let State { behaviour, is_slow, .. } = *locked(&self.0);
        let extra = if is_slow { SLOW_FLUSH } else { Duration::ZERO };
        behaviour.flush_min + extra..=behaviour.flush_max + extra
    }

    fn works(&self) -> io::Result<()> {
        let state = &mut *locked(&self.0);
        if state.behaviour.fails {
            state.hurt.failed += 1;
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        Ok(())
    }

    fn check_space(&self) -> io::Result<()> {
        let state = &mut *locked(&self.0);
        if state.behaviour.full {
            state.hurt.full += 1;
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        Ok(())
    }
}

const AT_ONCE: RangeInclusive<Duration> = Duration::ZERO..=Duration::ZERO;

fn missing(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{} does not exist", path.display()))
}

#[async_trait::async_trait]
impl Disk for SimDisk {
    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if !locked(&self.0).files.contains_key(path) && mode.makes().is_some() {
            self.slow_flushes(2).await;
        }
        self.turn(AT_ONCE).await?;
        let known = locked(&self.0).files.get(path).cloned();
        let file = match (known, mode) {
            (Some(file), _) => file,
            (None, OpenMode::Create { .. } | OpenMode::Reserve { .. }) => {
                self.check_space()?;
                let file = Arc::<Mutex<File>>::default();
                locked(&self.0).files.insert(path.to_path_buf(), file.clone());
                file
            }
            (None, _) => return Err(missing(path)),
        };
        if let Some(len) = mode.makes()
            && locked(&file).len < len
        {
            self.check_space()?;
            locked(&file).len = len;
        }
        Ok(Arc::new(SimFile { disk: self.clone(), file, queue: Arc::default() }))
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.works()?;
        let state = locked(&self.0);
        let mut names: Vec<String> = state
            .files
            .keys()
            .filter_map(|path| path.strip_prefix(dir).ok()?.components().next())
            .map(|first| first.as_os_str().to_string_lossy().into_owned())
            .collect();
        names.dedup();
        Ok(names)
    }

    async fn make_folder(&self, _: &Path) -> io::Result<()> {
        self.works()
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.slow_flushes(1).await;
        self.turn(AT_ONCE).await?;
        let mut state = locked(&self.0);
        let file = state.files.remove(from).ok_or_else(|| missing(from))?;
        state.files.insert(to.to_path_buf(), file);
        Ok(())
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        self.slow_flushes(1).await;
        self.turn(AT_ONCE).await?;
        locked(&self.0).files.remove(path).map(drop).ok_or_else(|| missing(path))
    }

    async fn read_small(&self, path: &Path) -> io::Result<Bytes> {
        self.turn(AT_ONCE).await?;
        let file = locked(&self.0).files.get(path).cloned().ok_or_else(|| missing(path))?;
        let file = locked(&file);
        let mut out = vec![0; file.len as usize];
        file.current.read(0, &mut out);
        Ok(out.into())
    }

    async fn write_small(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.slow_flushes(1).await;
        self.turn(self.flushes()).await?;
        self.check_space()?;
        let mut file = File { len: bytes.len() as u64, ..File::default() };
        file.current.write(0, bytes);
        locked(&self.0).files.insert(path.to_path_buf(), Arc::new(Mutex::new(file)));
        Ok(())
    }

    async fn space(&self) -> io::Result<Space> {
        self.works()?;
        Ok(Space { total_bytes: TOTAL, free_bytes: if self.behaviour().full { 0 } else { TOTAL / 2 } })
    }
}

/// Completion callbacks of pending durable writes, in order.
type Waiting = VecDeque<WriteDone>;

struct SimFile {
    disk: SimDisk,
    file: Arc<Mutex<File>>,
    queue: Arc<Mutex<Waiting>>,
}

impl SimFile {
    /// Queues `done`. The first entry in an empty queue starts the flusher, which batches all entries queued meanwhile.
    fn flush_later(&self, done: WriteDone) {
        let mut queue = locked(&self.queue);
        queue.push_back(done);
        if queue.len() > 1 {
            return;
        }
        let disk = self.disk.clone();
        let file = self.file.clone();
        let queue = self.queue.clone();
        tokio::spawn(async move {
            loop {
                let served = locked(&queue).len();
                let below = locked(&file).next;
                let flushed = disk.turn(disk.flushes()).await;
                match &flushed {
                    Ok(()) if disk.behaviour().lies => {}
                    Ok(()) => locked(&file).flush(below),
                    Err(_) => disk.flush_failed(&file, below),
                }
                // Entries stay queued until completed, so that a new write does not start a second flusher.
                for at in 0..served {
                    let done = std::mem::replace(&mut locked(&queue)[at], Box::new(|_| ()));
                    done(match &flushed {
                        Ok(()) => Ok(()),
                        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
                    });
                }
                let mut queue = locked(&queue);
                queue.drain(..served);
                if queue.is_empty() {
                    return;
                }
            }
        });
    }
}

#[async_trait::async_trait]
impl DiskFile for SimFile {
    fn len(&self) -> u64 {
        locked(&self.file).len
    }

    async fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let delay = locked(&self.disk.0).read_delay;
        let turn = self.disk.turn(delay..=delay).await;
        let mut file = locked(&self.file);
        if offset.checked_add(len as u64).is_none_or(|end| end > file.len) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.disk.may_evict(&mut file);
        if !file.is_cached(offset, len) {
            turn?;
        }
        let mut out = vec![0; len];
        file.current.read(offset, &mut out);
        Ok(out.into())
    }

    fn write_durable(&self, offset: u64, parts: Vec<Bytes>, done: WriteDone) {
        locked(&self.file).write(offset, parts);
        self.flush_later(done);
    }

    fn write(&self, offset: u64, parts: Vec<Bytes>, done: WriteDone) {
        locked(&self.file).write(offset, parts);
        done(Ok(()));
    }

    async fn sync(&self) -> io::Result<()> {
        let (done, wait) = tokio::sync::oneshot::channel();
        self.flush_later(Box::new(move |result| {
            // The caller may have stopped waiting.
            let _ = done.send(result);
        }));
        wait.await.unwrap_or_else(|_| Err(io::Error::other("the disk was shut down")))
    }

    async fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        self.disk.turn(AT_ONCE).await?;
        let zeroes = Bytes::from(vec![0; len as usize]);
        locked(&self.file).write(offset, vec![zeroes]);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: &str = "raft/segment";

    async fn file(disk: &SimDisk) -> Arc<dyn DiskFile> {
        disk.open(Path::new(PATH), OpenMode::Create { len: 1 << 16 }).await.unwrap()
    }

    fn filled(byte: u8, len: usize) -> Vec<Bytes> {
        vec![Bytes::from(vec![byte; len])]
    }

    #[tokio::test(start_paused = true)]
    async fn crash_loses_any_subset_of_unflushed_sectors() {
        let mut mixed = 0;
        let mut reordered = 0;
        for seed in 0..64 {
            let disk = SimDisk::new(seed, Behaviour::default());
            let open = file(&disk).await;
            weft_node::env::write_durable(&*open, 100, filled(1, 5000)).await.unwrap();
            open.write(100, filled(2, 5000), Box::new(|done| done.unwrap()));
            open.write(20_000, filled(3, 700), Box::new(|done| done.unwrap()));
            assert_eq!(open.read(100, 5000).await.unwrap(), vec![2; 5000], "a write is visible immediately");
            disk.crash();
            let left = file(&disk).await.read(0, 1 << 16).await.unwrap();
            let old = left[100..5100].iter().filter(|byte| **byte == 1).count();
            let new = left[100..5100].iter().filter(|byte| **byte == 2).count();
            assert_eq!((old + new, left[99], left[5100]), (5000, 0, 0));
            for sector in left[512..5100 / 512 * 512].chunks(512) {
                assert!(sector.iter().all(|byte| *byte == sector[0]), "a sector is old or new");
            }
            mixed += usize::from(old > 0 && new > 0);
            reordered += usize::from(new == 0 && left[20_000..20_700].contains(&3));
            assert!(disk.hurt().writes <= 2);
        }
        assert!(mixed > 5, "{mixed} of 64 are torn");
        assert!(reordered > 0, "a later write can survive an earlier one");
    }

    #[tokio::test(start_paused = true)]
    async fn pages_of_a_failed_flush_are_lost_at_a_crash_unless_rewritten() {
        let mut lost = 0;
        let mut kept = 0;
        for seed in 0..64 {
            let disk = SimDisk::new(seed, Behaviour::default());
            let open = file(&disk).await;
            disk.behave(Behaviour { fails: true, ..Behaviour::default() });
            let failed = weft_node::env::write_durable(&*open, 0, filled(7, 8192)).await;
            assert_eq!(failed.unwrap_err().to_string(), io::Error::from_raw_os_error(libc::EIO).to_string());
            assert!(open.read(9000, 1).await.is_err() && disk.space().await.is_err());
            disk.behave(Behaviour::default());
            open.sync().await.unwrap();
            let mut seen = open.read(0, 8192).await.unwrap().to_vec();
            weft_node::env::write_durable(&*open, 5000, filled(8, 1)).await.unwrap();
            seen[5000] = 8;
            disk.crash();
            let left = file(&disk).await.read(0, 8192).await.unwrap();
            assert_eq!(left[4096..], seen[4096..], "a page that is written again is flushed in full");
            let old = left[..4096].iter().all(|byte| *byte == 0);
            assert!(old || left[..4096] == [7; 4096]);
            lost += usize::from(old && seen[0] == 7);
            kept += usize::from(!old);
        }
        assert!(lost > 16 && kept > 4, "{lost} lost, {kept} kept");
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_accepts_writes_to_allocated_space() {
        let disk = SimDisk::new(1, Behaviour::default());
        let open = file(&disk).await;
        disk.behave(Behaviour { full: true, ..Behaviour::default() });
        let refused = disk.open(Path::new("chunks/1"), OpenMode::Create { len: 4096 }).await.err();
        assert_eq!(refused.and_then(|error| error.raw_os_error()), Some(libc::ENOSPC));
        assert!(disk.write_small(Path::new("map"), b"x").await.is_err());
        assert_eq!(disk.space().await.unwrap().free_bytes, 0);
        weft_node::env::write_durable(&*open, 0, filled(7, 4096)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn lying_disk_loses_acknowledged_writes() {
        let mut lost = 0;
        for seed in 0..64 {
            let disk = SimDisk::new(seed, Behaviour { lies: true, ..Behaviour::default() });
            let open = file(&disk).await;
            weft_node::env::write_durable(&*open, 0, filled(7, 4096)).await.unwrap();
            disk.crash();
            lost += usize::from(file(&disk).await.read(0, 4096).await.unwrap() != vec![7; 4096]);
        }
        assert!(lost > 16, "{lost} of 64 lost something");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_disk_latency_is_determined_by_the_seed() {
        let quick = Duration::from_millis(5);
        let slow = Duration::from_millis(50);
        let stalled = Duration::from_secs(1);
        let flushes = async |seed| {
            let disk = SimDisk::new(seed, Behaviour::default());
            let open = file(&disk).await;
            disk.behave(Behaviour {
                flush_min: quick,
                flush_max: slow,
                stalls: 100,
                stall_max: stalled,
                ..Behaviour::default()
            });
            let mut took = Vec::new();
            for _ in 0..200 {
                let began = tokio::time::Instant::now();
                weft_node::env::write_durable(&*open, 0, filled(7, 1)).await.unwrap();
                took.push(began.elapsed());
            }
            assert!(took.iter().all(|time| (quick..stalled + quick).contains(time)), "{took:?}");
            let long = took.iter().filter(|time| **time > slow + quick).count() as u64;
            assert!((1..=disk.hurt().stalled).contains(&long), "{long} took longer than a slow flush");
            took
        };
        let first = flushes(1).await;
        assert_eq!(flushes(1).await, first);
        assert_ne!(flushes(2).await, first);
    }

    #[tokio::test(start_paused = true)]
    async fn frozen_disk_resumes_later() {
        let disk = SimDisk::new(1, Behaviour::default());
        let open = file(&disk).await;
        disk.behave(Behaviour { frozen: true, ..Behaviour::default() });
        let write = weft_node::env::write_durable(&*open, 0, filled(7, 4096));
        tokio::pin!(write);
        assert!(tokio::time::timeout(Duration::from_secs(60), &mut write).await.is_err());
        disk.behave(Behaviour::default());
        write.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn corruption_flips_one_bit_of_flushed_data() {
        let disk = SimDisk::new(1, Behaviour::default());
        let open = file(&disk).await;
        assert!(!disk.flip_bit(Path::new("raft")), "the file is empty");
        open.write(0, filled(7, 4096), Box::new(|done| done.unwrap()));
        assert!(!disk.flip_bit(Path::new("raft")), "the write is unflushed");
        open.sync().await.unwrap();
        assert!(!disk.flip_bit(Path::new("chunks")) && disk.flip_bit(Path::new("raft")));
        let left = open.read(0, 4096).await.unwrap();
        assert_eq!(left.iter().map(|byte| (byte ^ 7).count_ones()).sum::<u32>(), 1);
        assert_eq!(disk.hurt().flipped, 1);
    }
}
