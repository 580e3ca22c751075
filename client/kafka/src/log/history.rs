//! Keeps a partition from reusing offsets after a rollback or a promotion.
//!
//! A path leads to a slot, which the volumes of one space occupy in turn. The first writer after a swap reads how far
//! the partition got in that slot in the other volumes, and skips to there. It also names itself as their successor, so
//! that they notice when the swap is undone. All of this is in extended attributes, which a full quota does not refuse.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use weft_client::{Lock, Refusal, VolumeId};

use super::reader::Reader;
use super::writer::LOCK;
use crate::dir::Dir;
use crate::error::{Result, found};
use crate::topic::Topic;

const HISTORY: &str = "user.weft.history";
const SUCCESSOR: &str = "user.weft.successor";
/// Skipped if the replaced log is deleted or unreadable: as many offsets as one batch can stand for.
const BLIND_GAP: i64 = 1 << 31;
/// Bounds the empty batches that a damaged attribute can ask for.
const MAX_FLOOR: i64 = 1 << 48;
/// Earlier gaps count towards a group's lag.
const MAX_GAPS: usize = 64;
/// A gateway gives up the partitions of a replaced volume within a second.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(2);
const RESIGN_POLL: Duration = Duration::from_millis(50);

/// Where a partition has been written. Snapshots, clones and mirrors inherit it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    /// That of the last writer.
    location: Option<Location>,
    /// The end of the log when its volume left each former slot.
    left: BTreeMap<u64, i64>,
    /// The skipped offsets, in order. The log may not have reached the last of them yet.
    gaps: Vec<Range<i64>>,
    /// The end of the log when it last moved. It may lack batches that were acknowledged before then.
    pub(super) moved_at: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Location {
    site: String,
    volume: u64,
    slot: u64,
}

impl History {
    pub(crate) async fn read(dir: &Dir) -> Result<History> {
        Ok(read_xattr(dir, HISTORY).await?.unwrap_or_default())
    }

    /// Brings the history up to date with the swaps of the volume. The caller holds the lock of the log.
    pub(super) async fn update(topic: &Topic, index: i32, log: &Reader) -> Result<History> {
        // A writer whose own volume has been replaced must not become a successor.
        let dir = &Dir { volume: log.dir.volume.fenced(), ..log.dir.clone() };
        let here = Location::of(dir);
        let (mut history, successor) = tokio::try_join!(History::read(dir), read_xattr::<Location>(dir, SUCCESSOR))?;
        let successor = successor.filter(|successor| successor.shares_slot_with(&here));
        if history.location.as_ref() == Some(&here) && successor.is_none() {
            return Ok(history);
        }

        let end = log.offsets().end;
        let ends = former_ends(topic, index, &here).await?;
        let mut next = ends.values().copied().fold(end.max(history.floor()), i64::max);
        let is_unread = |former: &Location| former.shares_slot_with(&here) && !ends.contains_key(&former.volume);
        if history.location.iter().chain(&successor).any(is_unread) {
            next = next.saturating_add(BLIND_GAP);
        }

        history.move_to(here, end, next);
        write_xattr(dir, HISTORY, &history).await?;
        if successor.is_some() {
            dir.set_xattr(dir.ino(), SUCCESSOR, Bytes::new()).await?;
        }
        Ok(history)
    }

    /// No new record gets an offset below this.
    pub(super) fn floor(&self) -> i64 {
        self.gaps.last().map_or(0, |gap| gap.end.min(MAX_FLOOR))
    }

    /// The number of these offsets that were not skipped.
    pub(crate) fn used_among(&self, offsets: Range<i64>) -> i64 {
        let overlap = |gap: &Range<i64>| gap.end.min(offsets.end).saturating_sub(gap.start.max(offsets.start)).max(0);
        self.gaps.iter().map(overlap).fold(offsets.end - offsets.start, i64::saturating_sub).max(0)
    }

    /// Records that a log that ends at `end` goes on `here`, at the offset `next`.
    fn move_to(&mut self, here: Location, end: i64, next: i64) {
        self.moved_at = end;

        let reached = end.max(self.floor());
        match &self.location {
            Some(before) if before.is_in_volume_of(&here) => _ = self.left.insert(before.slot, reached),
            _ => self.left.clear(),
        }
        self.location = Some(here);

        if next > reached {
            self.gaps.push(reached..next);
        }
        if self.gaps.len() > MAX_GAPS {
            self.gaps.remove(0);
        }
    }
}

impl Location {
    fn of(dir: &Dir) -> Location {
        let site = dir.volume.client().cluster_map().site.to_string();
        Location { site, volume: dir.volume.id().0, slot: dir.volume.info().slot.0 }
    }

    fn is_in_volume_of(&self, other: &Location) -> bool {
        self.site == other.site && self.volume == other.volume
    }

    /// Whether they are two volumes that had the same path.
    fn shares_slot_with(&self, other: &Location) -> bool {
        self.site == other.site && self.slot == other.slot && self.volume != other.volume
    }
}

/// How far the partition got in this slot, for each other volume that can tell.
async fn former_ends(topic: &Topic, index: i32, here: &Location) -> Result<BTreeMap<u64, i64>> {
    let own = topic.dir.volume.info();
    let map = topic.dir.volume.client().cluster_map();

    let mut ends = BTreeMap::new();
    for other in &map.volumes {
        if other.space != own.space || other.id == own.id || !other.ready || other.deleting {
            continue;
        }
        if let Some(end) = accessible(succeed(topic, index, other.id, here).await)?.flatten() {
            ends.insert(other.id.0, end);
        }
    }
    Ok(ends)
}

/// Becomes the successor of the partition in another volume, and returns its end. `None` if it was never in this slot.
async fn succeed(topic: &Topic, index: i32, volume: VolumeId, here: &Location) -> Result<Option<i64>> {
    // A clone keeps the inode numbers of its origin.
    let volume = topic.dir.volume.client().volume_by_id(volume).await?.unfenced();
    let dir = Dir { volume, ..topic.dir.clone() }.child(&index.to_string()).await?;
    let there = Location::of(&dir);
    let history = History::read(&dir).await?;

    let end = match &history.location {
        Some(last) if !last.is_in_volume_of(&there) => None,
        Some(last) if last.slot != here.slot => history.left.get(&here.slot).copied(),
        Some(_) => Some(final_end(&dir).await?.max(history.floor())),
        // Weft 0.2.1 keeps no history. Only a swap gives the older of two volumes the newer slot.
        None if there.volume < here.volume && there.slot > here.slot => Some(final_end(&dir).await?),
        None => None,
    };

    if end.is_some() {
        accessible(write_xattr(&dir, SUCCESSOR, here).await)?;
    }
    Ok(end)
}

/// The end of a replaced log. Its writer can append until the promotion raises the fence, so it gets time to resign.
async fn final_end(dir: &Dir) -> Result<i64> {
    if let Some(lock) = accessible(dir.open_file(LOCK, true).await)? {
        let deadline = Instant::now() + RESIGN_TIMEOUT;
        while lock.conflicting_lock(Lock { owner: 0, ..Lock::WRITER }).await?.is_some() && Instant::now() < deadline {
            tokio::time::sleep(RESIGN_POLL).await;
        }
    }
    Ok(Reader::open(dir.clone()).await?.offsets().end)
}

/// `None` for a lasting failure, with which another volume must not block this one.
fn accessible<T>(result: Result<T>) -> Result<Option<T>> {
    use Refusal::{Denied, Mirrored, NotPermitted, ReadOnly};
    match result {
        Err(crate::Error::Refused(..)) => Ok(None),
        Err(error) if matches!(error.refusal(), Some(Denied | NotPermitted | ReadOnly | Mirrored)) => Ok(None),
        Err(error) if error.refusal().is_some_and(Refusal::is_offline) => Ok(None),
        result => found(result),
    }
}

async fn read_xattr<T: DeserializeOwned>(dir: &Dir, name: &'static str) -> Result<Option<T>> {
    Ok(dir.xattr(dir.ino(), name).await?.and_then(|json| serde_json::from_slice(&json).ok()))
}

async fn write_xattr(dir: &Dir, name: &'static str, value: &impl Serialize) -> Result<()> {
    dir.set_xattr(dir.ino(), name, serde_json::to_vec(value).expect("the value is JSON").into()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(volume: u64, slot: u64) -> Location {
        Location { site: "here".into(), volume, slot }
    }

    #[test]
    fn skipped_offsets_count_once_and_not_as_lag() {
        let mut history = History::default();
        history.move_to(at(1, 1), 5, 5);
        assert_eq!((history.floor(), history.moved_at), (0, 5));

        history.move_to(at(2, 1), 10, 30);
        history.move_to(at(3, 1), 10, 40);
        assert_eq!((history.floor(), history.moved_at), (40, 10));
        assert_eq!([4..10, 4..42, 20..42].map(|offsets| history.used_among(offsets)), [6, 8, 2]);
    }

    #[test]
    fn a_volume_remembers_its_end_in_a_former_slot_and_its_clone_does_not() {
        let mut history = History::default();
        history.move_to(at(1, 1), 0, 0);
        history.move_to(at(1, 2), 30, 30);
        assert_eq!(history.left, BTreeMap::from([(1, 30)]));

        history.move_to(at(3, 3), 50, 50);
        assert!(history.left.is_empty());
    }
}
