//! The record of the files that a result was made from, by inode number. It finds those that have left their directories.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use weft_client::Ino;

/// Files that were written together have consecutive numbers, so most inputs need a few.
const MAX_RANGES: usize = 16_384;

/// The files of one input or source in one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReadFiles {
    /// The input's path in the cluster at the time; empty if it had none.
    pub(super) path: String,
    /// The birth of the volume's root, which its clones and mirrors share.
    pub(super) root: String,
    pub(super) volume: String,
    pub(super) volume_id: u64,
    /// In Unix seconds. A volume that replaces this one gives some of the numbers out again, to younger files.
    pub(super) time: i64,
    pub(super) inodes: InoRanges,
    /// The ranges were too many, and now include other files.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) approximate: bool,
}

/// Sorted inclusive ranges with gaps between them, written as `5-9,12`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct InoRanges(Vec<(Ino, Ino)>);

impl ReadFiles {
    /// Adds this to a list, which has one record for each input and volume.
    pub(super) fn merge_into(mut self, all: &mut Vec<ReadFiles>) {
        let same =
            all.iter().position(|it| (&it.path, &it.root, it.volume_id) == (&self.path, &self.root, self.volume_id));
        if let Some(known) = same.map(|at| all.remove(at)) {
            self.inodes = self.inodes.iter().chain(known.inodes.iter()).collect();
            self.time = self.time.max(known.time);
            self.approximate |= known.approximate;
        }

        self.approximate |= self.inodes.coarsen(MAX_RANGES);
        all.insert(same.unwrap_or(all.len()), self);
    }
}

impl InoRanges {
    pub(super) fn iter(&self) -> impl Iterator<Item = (Ino, Ino)> {
        self.0.iter().copied()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The values of the inodes that are in these ranges.
    pub(super) fn select<'a, T>(&'a self, map: &'a BTreeMap<Ino, T>) -> impl Iterator<Item = &'a T> {
        self.iter().flat_map(|(first, last)| map.range(first..=last)).map(|(_, value)| value)
    }

    /// Closes the smallest gaps until at most `limit` ranges remain. Returns whether it closed any.
    fn coarsen(&mut self, limit: usize) -> bool {
        let excess = self.0.len().saturating_sub(limit);
        let mut gaps: Vec<(Ino, Ino)> = self.0.windows(2).map(|pair| (pair[0].1, pair[1].0)).collect();
        gaps.sort_by_key(|(from, to)| to.0 - from.0);

        *self = self.iter().chain(gaps.into_iter().take(excess)).collect();
        excess > 0
    }
}

impl FromIterator<(Ino, Ino)> for InoRanges {
    fn from_iter<I: IntoIterator<Item = (Ino, Ino)>>(ranges: I) -> InoRanges {
        let mut merged: Vec<(Ino, Ino)> = Vec::new();
        for (first, last) in BTreeSet::from_iter(ranges) {
            match merged.last_mut() {
                Some((_, end)) if first.0 <= end.0.saturating_add(1) => *end = last.max(*end),
                _ => merged.push((first, last)),
            }
        }
        InoRanges(merged)
    }
}

impl fmt::Display for InoRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (nth, (Ino(first), Ino(last))) in self.iter().enumerate() {
            write!(f, "{}{first}", if nth == 0 { "" } else { "," })?;
            if last > first {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}

impl From<InoRanges> for String {
    fn from(ranges: InoRanges) -> String {
        ranges.to_string()
    }
}

impl TryFrom<String> for InoRanges {
    type Error = &'static str;

    fn try_from(text: String) -> Result<InoRanges, Self::Error> {
        let parse = |range: &str| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let first = Ino(first.parse().ok()?);
            let last = Ino(last.parse().ok()?);
            (first <= last).then_some((first, last))
        };
        text.split_terminator(',').map(parse).collect::<Option<_>>().ok_or("expected ranges of inodes, such as 5-9,12")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(inos: &BTreeSet<u64>) -> ReadFiles {
        ReadFiles { inodes: inos.iter().map(|ino| (Ino(*ino), Ino(*ino))).collect(), ..ReadFiles::default() }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]

        #[test]
        fn a_record_has_all_its_files_and_says_if_it_has_others(
            parts in prop::collection::vec(prop::collection::btree_set(0..90_000u64, 0..20_000), 1..3),
        ) {
            let mut all = Vec::new();
            parts.iter().for_each(|part| record(part).merge_into(&mut all));
            let [stored]: [ReadFiles; 1] = serde_json::from_value(serde_json::to_value(&all).unwrap()).unwrap();
            prop_assert!(stored.inodes.len() <= MAX_RANGES);

            let volume: BTreeMap<Ino, u64> = (0..90_000).map(|ino| (Ino(ino), ino)).collect();
            let found: BTreeSet<u64> = stored.inodes.select(&volume).copied().collect();
            let read: BTreeSet<u64> = parts.into_iter().flatten().collect();
            prop_assert!(found.is_superset(&read));
            prop_assert!(stored.approximate || found == read);
        }

        #[test]
        fn any_text_gives_usable_ranges_or_an_error(text in "([0-9]{0,3}[-,x]?|18446744073709551615){0,8}") {
            if let Ok(ranges) = InoRanges::try_from(text) {
                prop_assert!(ranges.select(&BTreeMap::from([(Ino(1), ())])).count() <= 1);
                prop_assert_eq!(InoRanges::try_from(ranges.to_string()), Ok(ranges));
            }
        }
    }
}
