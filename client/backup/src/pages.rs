//! Records in the repository.
//!
//! A page is a range of keys, stored as layers. A backup cuts its pages where the previous one did, and adds a layer with
//! only the records that have changed. Scattered changes therefore cost what they weigh, and not a page each.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::image::{self, Difference, Digest, END, PageSize, Record, START};

use crate::error::{Error, Result, damage};
use crate::format::{Change, Condition, Layer, LayerRef, Manifest, PAGES, Page};
use crate::repository::{READS, Repository, new_name};
use crate::spare::{SPARE_SUFFIX, spare_name, spare_of};
use crate::store::Listed;
use crate::transfer::Transfer;

/// Beyond this, the layers above the first are merged.
const MAX_LAYERS: usize = 8;

/// Records that are to become a page.
pub(crate) struct Draft {
    start: Bytes,
    end: Bytes,
    pub(crate) records: Vec<Record>,
    /// The page of the previous backup that covers them.
    previous: Option<Page>,
}

/// Cuts the records of a part into drafts.
pub(crate) struct Cutter<'a> {
    previous: &'a [Page],
    start: Bytes,
    pending: Vec<Record>,
}

impl Cutter<'_> {
    pub(crate) fn new(previous: &[Page]) -> Cutter<'_> {
        Cutter { previous, start: START, pending: Vec::new() }
    }

    /// Takes the next records, which are all that are before `end`. Returns the drafts that are now complete.
    pub(crate) fn push(&mut self, records: Vec<Record>, end: &Bytes) -> Vec<Draft> {
        self.pending.extend(records);

        let mut drafts = Vec::new();
        while self.start < END {
            self.previous = &self.previous[self.previous.partition_point(|page| page.end <= self.start)..];
            let previous = self.previous.first().filter(|page| page.start <= self.start);
            let boundary = previous.map(|page| &page.end).or(self.previous.first().map(|page| &page.start));
            let boundary = boundary.cloned().unwrap_or(END);

            // A page is split only once it has doubled, or each that grows a little would leave a tiny one.
            let within = &self.pending[..self.pending.partition_point(|(key, _)| *key < boundary)];
            let first = full_page(within);
            let (count, cut) = match first + full_page(&within[first..]) < within.len() {
                true => (first, within[first].0.clone()),
                false if boundary <= *end => (within.len(), boundary),
                false => break,
            };

            let start = std::mem::replace(&mut self.start, cut.clone());
            if count > 0 {
                drafts.push(Draft {
                    start,
                    end: cut,
                    records: self.pending.drain(..count).collect(),
                    previous: previous.cloned(),
                });
            }
        }
        drafts
    }
}

/// The number of records that fill a page; all of them if they do not.
fn full_page(records: &[Record]) -> usize {
    let mut bytes = 0;
    let is_beyond = |(count, (key, value)): (usize, &Record)| {
        let is_full = PageSize::LARGE.is_reached(count, bytes);
        bytes += key.len() + value.len();
        is_full
    };
    records.iter().enumerate().position(is_beyond).unwrap_or(records.len())
}

pub(crate) fn size_of(records: &[Record]) -> u64 {
    records.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

fn size_of_changes(changes: &[Difference]) -> u64 {
    changes.iter().map(|(key, value)| (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64).sum()
}

impl LayerRef {
    /// How many of the layer and its spare are listed with the right size.
    fn copies(&self, stored: &BTreeMap<String, Listed>) -> usize {
        let is_stored = |name: &String| stored.get(name).is_some_and(|listed| listed.bytes == self.stored_bytes);
        usize::from(is_stored(&self.name)) + usize::from(is_stored(&spare_name(&self.name)))
    }
}

impl Page {
    /// Checks the page's objects against a listing of them.
    pub(crate) fn check_stored(&self, stored: &BTreeMap<String, Listed>) -> Result<()> {
        self.layers.iter().try_for_each(|layer| match stored.get(&layer.name) {
            _ if layer.copies(stored) > 0 => Ok(()),
            Some(_) => Err(Error::Damaged(format!("{PAGES}/{}", layer.name))),
            None => Err(Error::Missing(format!("{PAGES}/{}", layer.name))),
        })
    }

    /// Whether it may hold reference counts of chunks.
    pub(crate) fn counts_chunks(&self, space: SpaceId) -> bool {
        let (first, end) = image::chunk_range(space);
        space.0 != 0 && self.start < end && first < self.end
    }
}

impl Repository {
    /// A page's records, checked against its digest.
    pub(crate) async fn read_page(&self, page: &Page) -> Result<Vec<Record>> {
        let records = self.merge(&page.layers, &page.start, &page.end).await?;
        if page.digest != Digest::of(&records)[..] {
            return Err(Error::Damaged(format!("{PAGES}/{}", page.layers.first().map_or("", |layer| &layer.name))));
        }
        Ok(records)
    }

    /// The chunks whose reference counts a page holds, with their lengths.
    pub(crate) async fn chunks_of(&self, space: SpaceId, page: &Page) -> Result<Vec<(ChunkId, u32)>> {
        Ok(if page.counts_chunks(space) { image::chunks_in(&self.read_page(page).await?) } else { Vec::new() })
    }

    /// Those of a draft's chunks that the previous backup is not known to have.
    pub(crate) async fn new_chunks(&self, draft: &Draft) -> Result<Vec<(ChunkId, u32)>> {
        let mut chunks = image::chunks_in(&draft.records);
        let Some(previous) = draft.previous.as_ref().filter(|_| !chunks.is_empty()) else { return Ok(chunks) };
        if previous.digest == Digest::of(&draft.records)[..] {
            return Ok(Vec::new());
        }

        let known = image::chunks_in(&damage(self.read_page(previous).await)?.unwrap_or_default());
        chunks.retain(|chunk| known.binary_search(chunk).is_err());
        Ok(chunks)
    }

    /// The listing of the layers of a backup that a new one can use. Those that lack a copy get it again.
    pub(crate) async fn usable_layers(
        &self,
        manifest: &Manifest,
        condemned: &BTreeSet<String>,
        condition: &Condition,
    ) -> Result<BTreeMap<String, Listed>> {
        let mut wanted = BTreeMap::new();
        for page in manifest.parts.iter().flat_map(|part| &part.pages) {
            wanted.extend(page.layers.iter().map(|layer| (layer.name.clone(), layer.clone())));
        }
        wanted.retain(|name, _| {
            let object = format!("{PAGES}/{name}");
            !condemned.contains(&spare_of(&object)) && !condemned.contains(&object)
        });

        let mut stored = BTreeMap::new();
        let visit = |name: String, listed| {
            let object = format!("{PAGES}/{name}");
            if wanted.contains_key(name.trim_end_matches(SPARE_SUFFIX)) && !condition.damaged.contains_key(&object) {
                stored.insert(name, listed);
            }
        };
        self.store.visit(PAGES, visit).await?;

        let lacking: Vec<LayerRef> = wanted.into_values().filter(|layer| layer.copies(&stored) < 2).collect();
        let mend = |layer: LayerRef| async move {
            Ok::<_, Error>((self.mend(&format!("{PAGES}/{}", layer.name)).await?, layer))
        };
        let mut mended = futures::stream::iter(lacking).map(mend).buffer_unordered(READS);
        while let Some((is_intact, layer)) = mended.try_next().await? {
            stored.remove(&spare_name(&layer.name));
            stored.remove(&layer.name);
            stored.extend(is_intact.then_some((layer.name, Listed { bytes: layer.stored_bytes, modified: 0 })));
        }
        Ok(stored)
    }

    async fn merge(&self, layers: &[LayerRef], start: &Bytes, end: &Bytes) -> Result<Vec<Record>> {
        let read = |layer: &LayerRef| {
            let name = format!("{PAGES}/{}", layer.name);
            async move {
                let read = self.read_either::<Layer>(&name).await;
                if read.as_ref().is_err_and(Error::is_damage) {
                    self.store.lost_layers.lock().insert(name);
                }
                read
            }
        };
        let layers = futures::future::try_join_all(layers.iter().map(read)).await?;

        let changes =
            layers.into_iter().flat_map(|layer| layer.changes).filter(|change| (start..end).contains(&&change.key));
        let mut changes: Vec<Change> = changes.collect();

        // The sort is stable, so of equal keys the topmost layer's comes last.
        changes.sort_by(|one, other| one.key.cmp(&other.key));
        let newest = changes.chunk_by(|one, other| one.key == other.key).filter_map(<[Change]>::last);
        Ok(newest.filter_map(|change| Some((change.key.clone(), change.value.clone()?))).collect())
    }

    /// Stores what the repository lacks of a draft. Returns the page, and the bytes that were added.
    pub(crate) async fn write_page(
        &self,
        draft: Draft,
        stored: &BTreeMap<String, Listed>,
        transfer: &Transfer,
    ) -> Result<(Page, u64)> {
        let Draft { start, end, records, previous } = draft;
        let digest = Bytes::copy_from_slice(&Digest::of(&records));
        let previous = previous.filter(|page| page.check_stored(stored).is_ok());
        let is_same =
            previous.as_ref().is_some_and(|page| page.digest == digest && page.start == start && page.end == end);

        let mut page = Page { start, end, digest, layers: previous.map(|page| page.layers).unwrap_or_default() };
        if is_same {
            return Ok((page, 0));
        }

        if page.layers.len() >= MAX_LAYERS {
            page.layers.truncate(1);
        }

        let below = damage(self.merge(&page.layers, &page.start, &page.end).await)?;
        let changes = below.map(|below| image::differences(&below, &records));
        let above: u64 = page.layers.iter().skip(1).map(|layer| layer.bytes).sum();
        let changes = match changes {
            Ok(changes) if changes.is_empty() => return Ok((page, 0)),
            Ok(changes) if page.layers.is_empty() || 2 * (above + size_of_changes(&changes)) <= size_of(&records) => {
                changes
            }
            _ => {
                page.layers.clear();
                image::differences(&[], &records)
            }
        };

        let name = new_name();
        let bytes = size_of_changes(&changes);
        let layer = Layer { changes: changes.into_iter().map(|(key, value)| Change { key, value }).collect() };

        let stored_bytes = self.write_twice(&format!("{PAGES}/{name}"), layer, transfer).await?;
        page.layers.push(LayerRef { name, stored_bytes, bytes });
        Ok((page, 2 * stored_bytes))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::repository::tests::in_memory;
    use crate::seal::random;

    type Records = BTreeMap<Bytes, Bytes>;

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    /// Stores records as a backup does, checks that they read back, and returns the pages and the bytes added.
    async fn store(repository: &Repository, previous: &[Page], records: &Records) -> (Vec<Page>, u64) {
        let all: Vec<Record> = records.clone().into_iter().collect();
        let mut cutter = Cutter::new(previous);
        let mut drafts = Vec::new();
        for (at, some) in all.chunks(7).enumerate() {
            drafts.extend(cutter.push(some.to_vec(), &all.get(7 * at + 7).map_or(END, |(key, _)| key.clone())));
        }

        let stored = repository.store.list(PAGES).await.unwrap();
        let mut pages = Vec::new();
        let mut added = 0;
        let mut read = Vec::new();
        for draft in drafts {
            let (page, bytes) = repository.write_page(draft, &stored, &Transfer::default()).await.unwrap();
            read.extend(repository.read_page(&page).await.unwrap());
            assert!(page.layers.len() <= MAX_LAYERS);
            pages.push(page);
            added += bytes;
        }
        assert!(read == all);
        (pages, added)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]
        #[test]
        fn each_generation_reads_back(generations in prop::collection::vec(prop::collection::vec((0u32..60, 1u32..30, 0u8..4), 1..4), 1..14)) {
            tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
                let repository = in_memory();
                let mut records = Records::new();
                let mut pages = Vec::new();
                for edits in generations {
                    for (first, count, byte) in edits {
                        for key in (first..first + count).map(key) {
                            match byte {
                                0 => records.remove(&key),
                                _ => records.insert(key, vec![byte; 100_000].into()),
                            };
                        }
                    }
                    pages = store(&repository, &pages, &records).await.0;
                }
            });
        }
    }

    #[tokio::test]
    async fn scattered_changes_cost_what_they_weigh() {
        let repository = in_memory();
        let value = || Bytes::copy_from_slice(&random::<1000>());
        let mut records: Records = (0..3000).map(|number| (key(number), value())).collect();
        let (mut pages, full) = store(&repository, &[], &records).await;
        assert_eq!(store(&repository, &pages, &records).await, (pages.clone(), 0));

        for day in 0..5 {
            records.extend((day..3000).step_by(100).map(|number| (key(number), value())));
            let added;
            (pages, added) = store(&repository, &pages, &records).await;
            assert!(added < full / 50, "{added} of {full}");
        }
    }
}
