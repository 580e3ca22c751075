//! Images: a cluster's records in a form that another cluster can take over. Backups and standbys consist of them.
//!
//! An image has one [`Part`] for the cluster state and one for each space. Its records keep their keys, so volumes,
//! snapshots and chunks keep their ids. Their values are *portable*: they name no placement group, and hold no key of a
//! CA.
//!
//! The importing cluster stages what differs from its own records, and applies that only once all of it has arrived,
//! chunks included ([`import`], [`intake`]). See `docs/internals/backup.md`.

mod adopt;
pub mod amend;
pub mod backups;
pub mod browse;
pub mod handover;
pub mod hold;
pub mod import;
pub mod intake;
mod layout;
mod message;
pub mod patch;
mod portable;
pub mod replicas;
pub mod revivals;
pub mod unreplicated;
pub mod withdrawals;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

pub use self::layout::Layout;
pub use self::message::{Fetched, ImageAsk, ImageReply};
use crate::ids::{ChunkId, GroupId, SiteId, SpaceId, VolumeId};
use crate::keys::KeyRange;
use crate::level::FeatureLevel;
use crate::namespace::records;
use crate::record::ChunkRef;
use crate::site::{self, Volume};
use crate::view::{View, ViewError};
use crate::{codec, keys, machine};

/// A key and its portable value.
pub type Record = (Bytes, Bytes);

/// A key and its new value, or `None` to remove it.
pub type Difference = (Bytes, Option<Bytes>);

/// A key before all records.
pub const START: Bytes = Bytes::new();
/// A key after all records.
pub const END: Bytes = Bytes::from_static(&[keys::END]);

/// A part of an image. One metadata group holds all its records.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Part {
    /// The cluster state: volumes, users, access keys, tenants, policies, the catalog and the audit trail.
    Cluster,
    /// Volumes that share chunks, with their snapshots.
    Space {
        /// The space.
        space: SpaceId,
        /// Its volumes.
        volumes: Vec<VolumeId>,
    },
}

impl Part {
    /// Its space; 0 for the cluster state.
    pub fn space(&self) -> SpaceId {
        match self {
            Part::Cluster => SpaceId(0),
            Part::Space { space, .. } => *space,
        }
    }

    /// The parts of the spaces of `volumes`, each with the group of its first volume.
    pub fn of_volumes<'a>(volumes: impl IntoIterator<Item = &'a Volume>) -> Vec<(GroupId, Part)> {
        let mut spaces: BTreeMap<SpaceId, (GroupId, Vec<VolumeId>)> = BTreeMap::new();
        for volume in volumes {
            spaces.entry(volume.space).or_insert((volume.group, Vec::new())).1.push(volume.id);
        }
        spaces.into_iter().map(|(space, (group, volumes))| (group, Part::Space { space, volumes })).collect()
    }

    fn ranges(&self) -> Vec<KeyRange> {
        match self {
            Part::Cluster => keys::cluster_state(),
            Part::Space { space, volumes } => keys::of_space(*space, volumes),
        }
    }
}

/// The cluster that an image is of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Description {
    /// Its id.
    pub site: SiteId,
    /// Its name.
    pub name: String,
    /// The feature level of its records.
    pub level: FeatureLevel,
    /// Whether it has a CA and users.
    pub has_users: bool,
    /// Its volumes.
    pub volumes: Vec<Volume>,
}

impl Description {
    /// Reads it from the system group.
    ///
    /// # Errors
    /// The store failed.
    pub fn read(view: &dyn View) -> Result<Description, ViewError> {
        let map = site::map(view)?;
        let level = FeatureLevel(machine::feature_level(view)?);
        let has_users = site::trust::record(view)?.is_some();

        // A lazy mirror has no data of its own.
        let directory = crate::storage::Directory::read(view)?;
        let volumes = map.volumes.into_iter().filter(|volume| directory.lazy_mirror(volume.id).is_none()).collect();
        Ok(Description { site: map.site, name: map.name, level, has_users, volumes })
    }

    /// The parts of its image, each with the group that holds it. The cluster state is last.
    pub fn parts(&self) -> Vec<(GroupId, Part)> {
        let mut parts = Part::of_volumes(&self.volumes);
        parts.push((GroupId::SYSTEM, Part::Cluster));
        parts
    }

    /// Its stored form.
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// # Errors
    /// The bytes are not an output of [`Description::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Description, codec::CodecError> {
        codec::decode(bytes)
    }
}

/// All records of a part from some key up to `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// In key order.
    pub records: Vec<Record>,
    /// The key at which the next page starts.
    pub end: Bytes,
}

impl Page {
    /// Whether this page, which was read at `from`, is proven to equal the one with this `end` and `digest` elsewhere.
    ///
    /// A summary has no start key, so after an omitted one it seems to begin too early. An equal digest therefore
    /// counts only if the first record is at the start of the range, as it is in almost every page.
    pub fn matches(&self, part: &Part, from: &Bytes, end: &Bytes, digest: &[u8; 16]) -> bool {
        let ranges = part.ranges();
        let start = ranges.first().map_or(from, |first| from.max(&first.start));

        let begins_at_start = self.records.first().is_some_and(|(key, _)| key == start);
        begins_at_start && self.end == *end && Digest::of(&self.records) == *digest
    }
}

/// The size at which a page ends: it has at most one record beyond `bytes`.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct PageSize {
    records: usize,
    bytes: usize,
}

impl PageSize {
    /// For transfers.
    pub const LARGE: PageSize = PageSize { records: 2048, bytes: 1 << 20 };
    /// For finding what differs.
    pub const SMALL: PageSize = PageSize { records: 256, bytes: 64 << 10 };

    /// Whether a page of this many records and bytes is full.
    pub fn is_reached(self, records: usize, bytes: usize) -> bool {
        records >= self.records || bytes >= self.bytes
    }
}

/// Reads the first page of a part's records in `from..until`.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn read(view: &dyn View, part: &Part, from: &Bytes, until: &Bytes, size: PageSize) -> Result<Page, ViewError> {
    read_ranges(view, &part.ranges(), from, until, size)
}

fn read_ranges(
    view: &dyn View,
    ranges: &[KeyRange],
    from: &Bytes,
    until: &Bytes,
    size: PageSize,
) -> Result<Page, ViewError> {
    let mut page = first_records(view, ranges, from, until, size)?;

    let mut records = Vec::with_capacity(page.records.len());
    for (key, value) in page.records {
        if let Some(value) = portable::value(view, &key, value)? {
            records.push((key, value));
        }
    }
    page.records = records;
    Ok(page)
}

/// The first page of the records that are in `ranges`, which are sorted, and in `from..until`.
fn first_records(
    view: &dyn View,
    ranges: &[KeyRange],
    from: &Bytes,
    until: &Bytes,
    size: PageSize,
) -> Result<Page, ViewError> {
    let mut page = Page { records: Vec::new(), end: until.clone() };
    let mut bytes = 0;
    for KeyRange { start, end } in ranges {
        let bounds = start.max(from).clone()..end.min(&page.end).clone();
        if bounds.is_empty() {
            continue;
        }

        records::scan(view, bounds, |key, value| {
            let key = Bytes::copy_from_slice(key);
            if size.is_reached(page.records.len(), bytes) {
                page.end = key;
                return Ok(ControlFlow::Break(()));
            }
            bytes += key.len() + value.len();
            page.records.push((key, value.clone()));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(page)
}

/// A hash of records. Its value does not depend on how they are divided into pages.
#[derive(Clone, Default)]
pub struct Digest(Xxh3);

impl Digest {
    /// The hash of `records`.
    pub fn of(records: &[Record]) -> [u8; 16] {
        let mut digest = Digest::default();
        digest.add(records);
        digest.finish()
    }

    /// Adds the next records.
    pub fn add(&mut self, records: &[Record]) {
        for bytes in records.iter().flat_map(|(key, value)| [key, value]) {
            self.0.update(&(bytes.len() as u32).to_be_bytes());
            self.0.update(bytes);
        }
    }

    /// The hash of the records so far.
    pub fn finish(&self) -> [u8; 16] {
        self.0.digest128().to_be_bytes()
    }
}

/// What turns the records `have` into `wanted`. All three lists are in key order.
pub fn differences(have: &[Record], wanted: &[Record]) -> Vec<Difference> {
    let mut found = Vec::new();
    let mut have = have.iter().peekable();
    for (key, value) in wanted {
        while let Some((gone, _)) = have.next_if(|(old, _)| old < key) {
            found.push((gone.clone(), None));
        }
        if have.next_if(|(old, _)| old == key).is_none_or(|(_, old)| old != value) {
            found.push((key.clone(), Some(value.clone())));
        }
    }
    found.extend(have.map(|(gone, _)| (gone.clone(), None)));
    found
}

/// The chunks whose reference counts are among `records`, with their lengths.
pub fn chunks_in(records: &[Record]) -> Vec<(ChunkId, u32)> {
    let chunk = |(key, value): &Record| {
        let (_, chunk) = keys::space_chunk(key).ok()?;
        Some((chunk, codec::decode::<ChunkRef>(value).ok()?.len))
    };
    records.iter().filter(|(key, _)| keys::is_chunk(key)).filter_map(chunk).collect()
}

/// The keys between which a space's records name its chunks.
pub fn chunk_range(space: SpaceId) -> (Bytes, Bytes) {
    let range = keys::chunks_of(space);
    (range.start, range.end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Ino;

    #[test]
    fn a_page_does_not_match_in_the_place_of_one_whose_summary_was_omitted() {
        let volume = VolumeId(1);
        let part = Part::Space { space: SpaceId(1), volumes: vec![volume] };
        let inode = |ino| keys::inode(volume, Ino(ino));
        let page = |key: Bytes, end: Bytes| Page { records: vec![(key, Bytes::new())], end };
        let pages = [page(keys::head(volume), inode(1)), page(inode(1), inode(2)), page(inode(2), END)];
        let starts = [START, inode(1), inode(2)];

        for (at, page) in pages.iter().enumerate() {
            for (first, from) in starts.iter().enumerate().take(at + 1) {
                assert_eq!(page.matches(&part, from, &page.end, &Digest::of(&page.records)), first == at);
            }
            assert!(!page.matches(&part, &starts[at], &page.end, &Digest::of(&[])));
        }

        let cluster = page(keys::site(), END);
        assert!(cluster.matches(&Part::Cluster, &START, &END, &Digest::of(&cluster.records)));
    }
}
