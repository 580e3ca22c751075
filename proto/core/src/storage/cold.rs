//! Finds the chunks that a tier rule selects.
//!
//! A chunk has no age, so it takes that of the extent records that reference it, and is cold only if all of them are.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::locator;
use crate::codec;
use crate::ids::{ChunkId, Epoch, SpaceId, VolumeId};
use crate::keys;
use crate::level::FeatureLevel;
use crate::machine::{self, ReferencedChunk};
use crate::namespace::inode::{Extent, Inode};
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::namespace::{atime, clone, relocate, snapshot};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};

/// Smaller chunks stay on their replicas: a store charges for each object and request.
pub const MIN_BYTES: u32 = 64 << 10;
/// The most chunks that are remembered until their other references turn up. Further ones wait for a later search.
pub(super) const MAX_SHARED: usize = 1 << 20;

/// One search of the volumes of a space.
#[derive(Debug)]
pub struct Search {
    space: SpaceId,
    now: Timestamp,
    /// The time up to which ages are measured.
    settled: Timestamp,
    after: Duration,
    /// The cold references that were found to chunks that have more.
    shared: BTreeMap<ChunkId, u64>,
}

impl Search {
    /// Looks for chunks that have not been used for `after_s`.
    pub fn new(space: SpaceId, now: Timestamp, after_s: u32) -> Search {
        Search { space, now, settled: now, after: Duration::from_secs(after_s.into()), shared: BTreeMap::new() }
    }

    /// Measures ages only up to a lower bound of the real time, so that a clock that jumps ahead makes nothing cold.
    #[must_use]
    pub fn settled_at(self, settled: Timestamp) -> Search {
        Search { settled, ..self }
    }

    /// The cold chunks without a locator in a page of a volume's extent records, and the cursor of the next page. The
    /// first cursor is empty.
    ///
    /// # Errors
    /// The store failed.
    pub fn page(
        &mut self,
        view: &dyn View,
        volume: VolumeId,
        from: &Bytes,
    ) -> Result<(Vec<ReferencedChunk>, Option<Bytes>), ViewError> {
        let page = relocate::scan(view, volume, from, |_| true)?;

        let mut found = Vec::new();
        for (record, chunk) in page.misplaced {
            if chunk.len >= MIN_BYTES
                && locator::get(view, self.space, chunk.chunk)?.is_none()
                && self.last_use(view, volume, &record)?.is_some_and(|used| self.is_cold(used))
                && self.is_last_reference(view, chunk.chunk)?
            {
                found.push(chunk);
            }
        }
        Ok((found, page.next))
    }

    /// A use after the settled time has an age of zero.
    pub(super) fn is_cold(&self, used: Timestamp) -> bool {
        used.min(self.settled).after(self.after) <= self.settled
    }

    /// The settled time at which a use is old enough.
    pub(super) fn cold_at(&self, used: Timestamp) -> Timestamp {
        used.after(self.after)
    }

    /// `None` for an extent that is being deleted.
    pub(super) fn last_use(
        &self,
        view: &dyn View,
        volume: VolumeId,
        record: &Bytes,
    ) -> Result<Option<Timestamp>, ViewError> {
        match self.last_own_use(view, volume, record)? {
            Some(used) if self.is_cold(used) => Ok(Some(used.max(self.last_use_in_clones(view, volume, record)?))),
            used => Ok(used),
        }
    }

    /// A clone reads the extents that it inherits without a record of its own.
    fn last_use_in_clones(&self, view: &dyn View, volume: VolumeId, record: &Bytes) -> Result<Timestamp, ViewError> {
        let mut latest = Timestamp::default();
        let mut clones = clone::dependents(view, volume, None)?;
        if clones.is_empty() {
            return Ok(latest);
        }

        let stored = view.get(record)?;
        let key = match keys::is_past_extent(record) {
            true => keys::past_parts(record).map_err(|error| damaged(record, &error))?.0,
            false => record.clone(),
        };
        while let Some(heir) = clones.pop() {
            let key = keys::moved(&key, heir);
            if Layers::of(view, heir)?.get(&key)? == stored {
                latest = latest.max(self.last_own_use(view, heir, &key)?.unwrap_or_default());
            }
            clones.extend(clone::dependents(view, heir, None)?);
        }
        Ok(latest)
    }

    fn last_own_use(&self, view: &dyn View, volume: VolumeId, record: &Bytes) -> Result<Option<Timestamp>, ViewError> {
        if keys::is_past_extent(record) {
            // An old version was written before the first snapshot that sees it.
            let Some(value) = view.get(record)? else { return Ok(None) };
            let (born, _) = codec::decode_born::<Extent>(&value).map_err(|error| damaged(record, &error))?;
            let first = snapshot::above(view, volume, Epoch(born.0.saturating_sub(1)))?;
            return first.map(|first| self.corrected(view, first.made)).transpose();
        }

        let (ino, _) = keys::ino_and_rest(record).map_err(|error| damaged(record, &error))?;
        let Some(mut inode) = records::inode_if(&Layers::of(view, volume)?, volume, ino)? else { return Ok(None) };
        atime::merge_into(view, volume, ino, &mut inode)?;
        Ok(Some(last_use(&inode, self.corrected(view, inode.ctime)?, self.now)))
    }

    /// An upper bound of the real time at which a clock gave `time`.
    fn corrected(&self, view: &dyn View, time: Timestamp) -> Result<Timestamp, ViewError> {
        // While the group's own clock is ahead, it goes on giving such times.
        if !time.is_ahead_of(self.now) || machine::is_clock_ahead(view, self.now)? {
            return Ok(time.min(self.now));
        }

        let noted: Option<Timestamp> = records::get(view, &keys::future_times())?;
        Ok(noted.map_or(self.now, |noted| noted.min(self.now)))
    }

    fn is_last_reference(&mut self, view: &dyn View, chunk: ChunkId) -> Result<bool, ViewError> {
        let Some(known) = records::chunk_ref(view, self.space, chunk)? else { return Ok(false) };
        let seen = self.shared.remove(&chunk).unwrap_or(0) + 1;
        if seen < known.count && self.shared.len() < MAX_SHARED {
            self.shared.insert(chunk, seen);
        }
        Ok(seen == known.count)
    }
}

/// Notes that the group may have times from a clock that was ahead. Their ages count from `now`.
pub(crate) fn note_future_times(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    if machine::has_level(out, FeatureLevel::HANDOVER)? {
        out.put(keys::future_times(), codec::encode(&now));
    }
    Ok(())
}

/// A time in the future was set by hand or by a wrong clock, and counts as the time at which the inode `changed`.
fn last_use(inode: &Inode, changed: Timestamp, now: Timestamp) -> Timestamp {
    let plausible = |time: Timestamp| if time > now { changed } else { time };
    plausible(inode.atime).max(plausible(inode.mtime))
}
