//! Finds the same chunks as a [`Search`] of all extents, but reads a page again only when it has changed, or when its
//! oldest file may have become cold.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::pages::Pages;
use crate::changed::ChangedKeys;
use crate::ids::{ChunkId, Epoch, Ino, SpaceId, VolumeId};
use crate::image::Record;
use crate::keys::{self, KeyRange};
use crate::machine::ReferencedChunk;
use crate::namespace::inode::ExtentBody;
use crate::namespace::records::{self, damaged};
use crate::storage::cold::{MAX_SHARED, MIN_BYTES, Search};
use crate::storage::locator;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

const AT_ONCE: Timestamp = Timestamp { secs: i64::MIN, nanos: 0 };

/// What a page of extents has that may yet move.
#[derive(Debug, Default)]
struct Summary {
    /// The settled time from which it must be read again.
    due: Option<Timestamp>,
    /// The keys in [`ColdTracker::shared`] that name it.
    shared: Vec<Bytes>,
    /// Whether some extent has no inode or snapshot, as while a mirror receives it.
    has_undated: bool,
}

impl Summary {
    /// Whether `due` covers all of it.
    fn is_only_waiting(&self) -> bool {
        self.shared.is_empty() && !self.has_undated
    }
}

/// The cold chunks of a space.
#[derive(Debug)]
pub struct ColdTracker {
    space: SpaceId,
    after_s: u32,
    now: Timestamp,
    settled: Timestamp,
    volumes: BTreeSet<VolumeId>,
    pages: Pages<Summary>,
    /// The pages that have a due time.
    timers: BTreeSet<(Timestamp, Bytes)>,
    /// For the key of each chunk that has cold references and others, the page of each cold one.
    shared: BTreeMap<Bytes, Vec<Bytes>>,
}

impl ColdTracker {
    /// Looks for chunks that have not been used for `after_s`.
    pub fn new(space: SpaceId, after_s: u32) -> ColdTracker {
        ColdTracker {
            space,
            after_s,
            now: AT_ONCE,
            settled: AT_ONCE,
            volumes: BTreeSet::new(),
            pages: Pages::new([]),
            timers: BTreeSet::new(),
            shared: BTreeMap::new(),
        }
    }

    /// Begins a pass through the space's `volumes`, which finds all cold chunks without a locator. The times are those
    /// of a [`Search`].
    pub fn begin(
        &mut self,
        view: &dyn View,
        changed: &ChangedKeys,
        volumes: &[VolumeId],
        now: Timestamp,
        settled: Timestamp,
    ) {
        // The due times came from a clock that was ahead.
        if now < self.now {
            *self = ColdTracker::new(self.space, self.after_s);
        }
        self.now = now;
        self.settled = settled;

        self.set_volumes(volumes.iter().copied().collect());
        for volume in volumes {
            self.note_volume(view, changed, *volume);
        }
        self.note_chunks(changed);
        self.repeat(now);
    }

    /// Begins the last pass again. Uses up to `now` count.
    pub fn repeat(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
        while let Some((_, start)) = self.timers.first().filter(|(due, _)| *due <= self.settled).cloned() {
            self.invalidate(&start);
        }
    }

    /// The cold chunks of the next page, and the number of its records; `None` at the end of the pass.
    ///
    /// # Errors
    /// The store failed.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<(Vec<ReferencedChunk>, usize)>, ViewError> {
        let Some((range, records)) = self.pages.read_stale(view)? else { return Ok(None) };
        let mut summary = Summary::default();
        let mut references = Vec::new();
        for record in &records {
            references.extend(self.cold_reference(view, record, &mut summary)?);
        }

        let start = range.start.clone();
        self.timers.extend(summary.due.map(|due| (due, start.clone())));
        self.pages.insert(range, summary);

        references.retain(|(cold, count)| self.is_last_reference(&start, cold.chunk, *count));
        Ok(Some((references.into_iter().map(|(cold, _)| cold).collect(), records.len())))
    }

    fn search(&self) -> Search {
        Search::new(self.space, self.now, self.after_s).settled_at(self.settled)
    }

    /// The chunk of a cold extent, with its reference count. An extent that may become cold is noted in `summary`.
    fn cold_reference(
        &self,
        view: &dyn View,
        (key, value): &Record,
        summary: &mut Summary,
    ) -> Result<Option<(ReferencedChunk, u64)>, ViewError> {
        let body = records::extent(key, value)?.map(|extent| extent.body);
        let Some(ExtentBody::Chunk { chunk, pg, chunk_len: len, .. }) = body else { return Ok(None) };
        if len < MIN_BYTES || locator::get(view, self.space, chunk)?.is_some() {
            return Ok(None);
        }

        let search = self.search();
        let volume = keys::head_volume(key).map_err(|error| damaged(key, &error))?;
        let Some(used) = search.last_use(view, volume, key)? else {
            summary.has_undated = true;
            return Ok(None);
        };
        if !search.is_cold(used) {
            summary.due = summary.due.into_iter().chain([search.cold_at(used)]).min();
            return Ok(None);
        }

        let known = records::chunk_ref(view, self.space, chunk)?;
        Ok(known.map(|known| (ReferencedChunk { chunk, pg, len }, known.count)))
    }

    /// Counts a cold reference in the page at `start`. The pages of a cold chunk stay due until it has a locator.
    fn is_last_reference(&mut self, start: &Bytes, chunk: ChunkId, count: u64) -> bool {
        let key = keys::chunk(self.space, chunk);
        let mut starts = self.shared.remove(&key).unwrap_or_else(|| Vec::with_capacity(1));
        starts.push(start.clone());

        let seen = starts.len() as u64;
        if seen < count && self.shared.len() < MAX_SHARED {
            if let Some(summary) = self.pages.get_mut(start) {
                summary.shared.push(key.clone());
            }
            self.shared.insert(key, starts);
            return false;
        }

        starts.dedup();
        for start in &starts {
            if let Some(summary) = self.pages.get_mut(start) {
                summary.shared.retain(|other| *other != key);
                summary.shared.shrink_to_fit();
            }
            self.wake_by(start, AT_ONCE);
        }
        seen == count
    }

    fn set_volumes(&mut self, volumes: BTreeSet<VolumeId>) {
        let before = std::mem::take(&mut self.volumes);
        for table in before.difference(&volumes).copied().flat_map(tables) {
            self.invalidate_if(&table, |_| true);
            self.pages.remove_table(&table);
        }
        for table in volumes.difference(&before).copied().flat_map(tables) {
            self.pages.add_table(table);
        }
        self.volumes = volumes;
    }

    fn note_volume(&mut self, view: &dyn View, changed: &ChangedKeys, volume: VolumeId) {
        let [extents, past] = tables(volume);
        for range in changed.within(&extents).chain(changed.within(&past)) {
            self.invalidate_if(&range, |_| true);
        }

        let atimes = keys::atime(volume, Ino(0));
        for table in [&keys::inodes(volume).start[..], &atimes[..atimes.len() - size_of::<Ino>()]] {
            for range in changed.mapped(table, &extents.start) {
                self.note_times(view, volume, &range);
            }
        }

        // An old version is as old as its first snapshot, so one that has a due time can only get a later one.
        if changed.within(&keys::snapshots(volume, Epoch(0))).next().is_some() {
            self.invalidate_if(&past, |summary| !summary.is_only_waiting());
        }
    }

    /// Notes that the files with these extents have new times, which may have been set back.
    fn note_times(&mut self, view: &dyn View, volume: VolumeId, extents: &KeyRange) {
        self.invalidate_if(extents, |summary| !summary.is_only_waiting());
        let mut waiting = self.pages.overlapping(extents);
        waiting.retain(|start| self.pages.get_mut(start).is_some_and(|summary| summary.due.is_some()));

        // One lookup spares reading all extents of a large file after each write to it.
        let search = self.search();
        let is_one_file =
            keys::ino_and_rest(&extents.start).is_ok_and(|(ino, _)| keys::file_extents(volume, ino) == *extents);
        let mut due = AT_ONCE;
        if is_one_file
            && waiting.len() > 1
            && let Ok(Some(used)) = search.last_use(view, volume, &extents.start)
        {
            due = search.cold_at(used);
        }

        for start in &waiting {
            self.wake_by(start, due);
        }
    }

    /// A shared chunk becomes cold when it loses its last warm reference.
    fn note_chunks(&mut self, changed: &ChangedKeys) {
        for range in changed.within(&keys::chunks_of(self.space)) {
            let starts: BTreeSet<Bytes> = self.shared.range(range).flat_map(|(_, starts)| starts).cloned().collect();
            for start in &starts {
                self.invalidate(start);
            }
        }
    }

    fn wake_by(&mut self, start: &Bytes, due: Timestamp) {
        let Some(summary) = self.pages.get_mut(start) else { return };
        if summary.due.is_some_and(|earlier| earlier <= due) {
            return;
        }

        if let Some(later) = summary.due.replace(due) {
            self.timers.remove(&(later, start.clone()));
        }
        self.timers.insert((due, start.clone()));
    }

    fn invalidate_if(&mut self, range: &KeyRange, is_affected: impl Fn(&Summary) -> bool) {
        for start in self.pages.overlapping(range) {
            if self.pages.get_mut(&start).is_some_and(|summary| is_affected(summary)) {
                self.invalidate(&start);
            }
        }
    }

    fn invalidate(&mut self, start: &Bytes) {
        let Some(summary) = self.pages.invalidate(start) else { return };
        if let Some(due) = summary.due {
            self.timers.remove(&(due, start.clone()));
        }

        for key in BTreeSet::from_iter(summary.shared) {
            let mut starts = self.shared.remove(&key).unwrap_or_default();
            starts.retain(|other| other != start);
            if !starts.is_empty() {
                self.shared.insert(key, starts);
            }
        }
    }
}

fn tables(volume: VolumeId) -> [KeyRange; 2] {
    [keys::all_extents(volume), keys::past_extents(volume)]
}
