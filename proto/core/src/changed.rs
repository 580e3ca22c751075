//! The keys that have changed, in bounded memory.
//!
//! Invariant: the set includes every key that was inserted. When it grows too large, neighbouring keys are merged into
//! ranges, so it may include others too.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::keys::{self, KeyRange};

/// About 3 MiB.
const MAX_RANGES: usize = 16 << 10;

/// A superset of the keys that were inserted.
#[derive(Clone, Debug, Default)]
pub struct ChangedKeys {
    /// Disjoint ranges: the first key of each, by its last.
    ranges: BTreeMap<Bytes, Bytes>,
}

impl ChangedKeys {
    /// Adds a key.
    pub fn insert(&mut self, key: &Bytes) {
        if self.ranges_from(key).next().is_some_and(|(first, _)| first <= key) {
            return;
        }

        self.ranges.insert(key.clone(), key.clone());
        if self.ranges.len() > MAX_RANGES {
            self.coarsen();
        }
    }

    /// Closes the narrower half of the gaps. The longer the common prefix of its ends, the narrower a gap.
    fn coarsen(&mut self) {
        let ranges: Vec<(Bytes, Bytes)> = std::mem::take(&mut self.ranges).into_iter().collect();
        let common =
            |at: usize| ranges[at].0.iter().zip(&ranges[at + 1].1).take_while(|(one, other)| one == other).count();
        let mut gaps: Vec<usize> = (0..ranges.len() - 1).collect();
        gaps.sort_by_cached_key(|at| Reverse(common(*at)));

        let mut joins_next = vec![false; ranges.len()];
        for at in &gaps[..gaps.len() / 2] {
            joins_next[*at] = true;
        }

        let mut begun = None;
        for ((last, first), joins_next) in ranges.into_iter().zip(joins_next) {
            let first = begun.take().unwrap_or(first);
            if joins_next {
                begun = Some(first);
            } else {
                self.ranges.insert(last, first);
            }
        }
    }

    /// The first and last keys of the ranges that do not end before `key`.
    fn ranges_from<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> + use<'a> {
        self.ranges.range::<[u8], _>((Bound::Included(key), Bound::Unbounded)).map(|(last, first)| (first, last))
    }

    /// The ranges, clipped to `bounds`, which must not be empty.
    pub(crate) fn within<'a>(&'a self, bounds: &'a KeyRange) -> impl Iterator<Item = KeyRange> + 'a {
        self.ranges_from(&bounds.start).take_while(|(first, _)| **first < bounds.end).map(|(first, last)| {
            let end = Bytes::from([&last[..], &[0]].concat());
            first.max(&bounds.start).clone()..end.min(bounds.end.clone())
        })
    }

    /// Maps changes to another table: if the key `from + SUFFIX` has changed, the result covers all keys that start with
    /// `to + SUFFIX`. The keys below `from` must have one length.
    pub(crate) fn mapped<'a>(&'a self, from: &'a [u8], to: &'a [u8]) -> impl Iterator<Item = KeyRange> + 'a {
        let moved = move |key: &Bytes| [to, key.strip_prefix(from).unwrap_or_default()].concat();
        let overlapping =
            self.ranges_from(from).take_while(move |(first, _)| first[..] < *from || first.starts_with(from));
        overlapping.map(move |(first, last)| Bytes::from(moved(first))..keys::prefixed(&moved(last)).end)
    }
}

/// The id after a key's table byte. In the tables of volumes and spaces, it is that of the volume or space.
pub fn owner_of(key: &[u8]) -> Option<u64> {
    key.get(1..)?.first_chunk().copied().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Ino, VolumeId};

    #[test]
    fn a_full_set_keeps_every_key_and_does_not_spread_to_other_tables() {
        let volume = VolumeId(1);
        let inos = || (0..MAX_RANGES as u64).map(|n| Ino(n * 7919 % 100_003));
        let mut changed = ChangedKeys::default();
        for ino in inos() {
            changed.insert(&keys::inode(volume, ino));
            changed.insert(&keys::extent(volume, ino, 0, 1));
        }
        assert!(changed.ranges.len() <= MAX_RANGES);
        assert_eq!(changed.within(&keys::all_dirents(volume)).count(), 0);

        let mapped: Vec<_> = changed.mapped(&keys::inodes(volume).start, &keys::all_extents(volume).start).collect();
        for ino in inos() {
            assert_eq!(changed.within(&keys::prefixed(&keys::inode(volume, ino))).count(), 1);

            let extent = keys::extent(volume, ino, 9, 9);
            assert!(mapped[mapped.partition_point(|range| range.end <= extent)].contains(&extent));
        }
    }
}
