//! Patches: the records in those key ranges of a part that have changed since a standby's last round.

use bytes::Bytes;

use super::{Digest, END, Page, PageSize, Part, Record, START};
use crate::changed::ChangedKeys;
use crate::ids::{SpaceId, VolumeId};
use crate::keys::{self, KeyRange};
use crate::view::{View, ViewError};

/// The most ranges in one patch.
const MAX_RANGES: usize = 1024;

/// Identifies one view of a group. The id alone does not: a request that was repeated may have reached two leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MarkedView {
    /// The id under which it was opened.
    pub id: u64,
    /// The group's count of the standby's rounds then.
    pub count: u64,
}

impl MarkedView {
    /// The view that `OpenMarked` has opened.
    pub fn new(id: u64, count: u64) -> MarkedView {
        MarkedView { id, count }
    }
}

/// The key ranges that the next patch is to read.
#[derive(Debug)]
pub struct Plan {
    from: Bytes,
    ranges: Vec<KeyRange>,
    end: Bytes,
}

impl Plan {
    /// Selects the next changed ranges of a part. All records of the volumes in `whole` count as changed.
    pub fn new(changed: &ChangedKeys, part: &Part, whole: &[VolumeId], from: &Bytes) -> Plan {
        let whole = keys::of_space(SpaceId(0), whole);
        let mut ranges = Vec::new();
        for table in part.ranges().into_iter().filter(|table| *from < table.end) {
            let rest = from.max(&table.start).clone()..table.end.clone();
            if whole.contains(&table) {
                ranges.push(rest);
            } else {
                ranges.extend(changed.within(&rest).take(MAX_RANGES + 1));
            }
            if ranges.len() > MAX_RANGES {
                break;
            }
        }

        let end = ranges.get(MAX_RANGES).map_or(END, |next| next.start.clone());
        ranges.truncate(MAX_RANGES);
        Plan { from: from.clone(), ranges, end }
    }

    /// Reads the ranges, until they fill a large page.
    ///
    /// # Errors
    /// The store failed, or a record does not decode.
    pub fn read(self, view: &dyn View) -> Result<Patch, ViewError> {
        let mut spans = Vec::new();
        let mut room = PageSize::LARGE;
        let mut end = self.end;
        for range in self.ranges {
            let page = super::read_ranges(view, std::slice::from_ref(&range), &range.start, &range.end, room)?;
            room.records -= page.records.len();
            room.bytes =
                room.bytes.saturating_sub(page.records.iter().map(|(key, value)| key.len() + value.len()).sum());

            let reached = page.end.clone();
            spans.push((range.start, page));
            if reached < range.end {
                end = reached;
                break;
            }
        }
        Ok(Patch { digest: digest(&self.from, &spans, &end), spans, end })
    }
}

/// All changes of a part from some key up to `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Patch {
    /// In key order: the start of each range, and all its records.
    pub spans: Vec<(Bytes, Page)>,
    /// The key at which the next patch starts.
    pub end: Bytes,
    pub(crate) digest: [u8; 16],
}

impl Patch {
    /// Whether it starts at `from` and is complete. Staging would remove a record that it omits.
    pub fn is_intact(&self, from: &Bytes) -> bool {
        *from < self.end && digest(from, &self.spans, &self.end) == self.digest
    }

    /// The records of all its ranges.
    pub fn records(&self) -> Vec<Record> {
        self.spans.iter().flat_map(|(_, page)| page.records.iter().cloned()).collect()
    }
}

fn digest(from: &Bytes, spans: &[(Bytes, Page)], end: &Bytes) -> [u8; 16] {
    let mut digest = Digest::default();
    digest.add(&[(from.clone(), end.clone())]);
    for (start, page) in spans {
        digest.add(&[(start.clone(), page.end.clone())]);
        digest.add(&page.records);
    }
    digest.finish()
}

/// The key from which patches suffice. The cluster state's volumes, users, keys and rules come before it: their portable
/// values depend on other records, and an importing cluster adapts them, so they are always compared.
pub fn first_key(part: &Part) -> Bytes {
    if *part == Part::Cluster { keys::site_table(&keys::site_request(0)).start } else { START }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::ids::Ino;

    #[test]
    fn patches_carry_the_changes_and_new_volumes_and_nothing_else() {
        let [old, new] = [1, 2].map(VolumeId);
        let part = Part::Space { space: SpaceId(1), volumes: vec![old, new] };
        let inodes = |volume, count| (0..count).map(move |ino| (keys::inode(volume, Ino(ino)), Bytes::from("old")));
        let mut copy: BTreeMap<Bytes, Bytes> = inodes(old, 6000).collect();

        let mut source = copy.clone();
        let mut changed = ChangedKeys::default();
        source.extend(inodes(new, 3000));
        for (at, (key, _)) in inodes(old, 7500).step_by(5).enumerate() {
            changed.insert(&key);
            source.remove(&key);
            source.extend((at % 2 == 0).then(|| (key, Bytes::from("new"))));
        }

        let mut sent = 0;
        let mut from = START;
        while from < END {
            let mut patch = Plan::new(&changed, &part, &[new], &from).read(&source).unwrap();
            assert!(patch.is_intact(&from) && patch.records().len() <= PageSize::LARGE.records);
            for (start, page) in &patch.spans {
                copy.extract_if(start.clone()..page.end.clone(), |_, _| true).for_each(drop);
            }
            copy.extend(patch.records());
            sent += patch.records().len();

            patch.spans.pop();
            assert!(!patch.is_intact(&from));
            from = patch.end;
        }
        assert!(copy == source);
        assert_eq!(sent, 750 + 3000);
    }
}
