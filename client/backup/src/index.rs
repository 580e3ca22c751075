//! Where the repository's chunks are. It is built from the indexes of packs, and takes 32 bytes for each chunk.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use weft_core::ids::ChunkId;

use crate::error::{Error, Result, damage};
use crate::format::{Condition, INDEX, Inventory, PACKS, PackIndex, PackedChunk};
use crate::merged::{Copies, IndexedPack};
use crate::pack::label;
use crate::repository::{READS, Repository};
use crate::store::{Listed, Store};
use crate::transfer::{Transfer, compute};

/// A chunk in a pack.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) chunk: ChunkId,
    /// A position in [`Index::packs`].
    pub(crate) pack: u32,
    offset: u32,
    pub(crate) stored_bytes: u32,
    /// Whether a command has found it damaged.
    pub(crate) is_damaged: bool,
}

impl Entry {
    pub(crate) fn range(&self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.stored_bytes)
    }
}

/// How chunks are returned once they have been authenticated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Opened,
    /// A compressed pack may hold far more than fits into memory.
    Sealed,
}

/// A pack that has an index.
pub(crate) struct Pack {
    pub(crate) name: String,
    /// By its index.
    pub(crate) bytes: u64,
    /// By the store; `None` if it is missing.
    found_bytes: Option<u64>,
    /// The size of its index; `None` if that is damaged or missing, and a merged index has stood in.
    index_bytes: Option<u64>,
    /// A prune may delete it at any time.
    is_condemned: bool,
}

impl Pack {
    pub(crate) fn object(&self) -> String {
        format!("{PACKS}/{}", self.name)
    }

    pub(crate) fn has_lost_index(&self) -> bool {
        self.index_bytes.is_none()
    }

    pub(crate) fn check(&self) -> Result<()> {
        match self.found_bytes {
            Some(bytes) if bytes == self.bytes => Ok(()),
            Some(_) => Err(Error::Damaged(self.object())),
            None => Err(Error::Missing(self.object())),
        }
    }

    /// The sealed chunks. A truncated pack or a bad sector costs only those that it touches.
    async fn read(&self, store: &Store, entries: &[Entry]) -> Result<Vec<Result<Bytes>>> {
        let object = self.object();
        let all = |fault: fn(String) -> Error| entries.iter().map(|_| Err(fault(object.clone()))).collect();
        let Some(found_bytes) = self.found_bytes else { return Ok(all(Error::Missing)) };

        let ranges: Vec<_> = entries.iter().map(Entry::range).filter(|range| range.end <= found_bytes).collect();
        let read: Vec<Option<Bytes>> = match store.get_ranges(&object, &ranges).await {
            Ok(read) => read.into_iter().map(Some).collect(),
            Err(Error::Missing(_)) => return Ok(all(Error::Missing)),
            Err(Error::Archived(_)) => return Ok(all(Error::Archived)),
            Err(_) if store.may_be_bad(&object).await => {
                let mut read = Vec::new();
                let mut cause = None;
                for range in ranges.chunks(1) {
                    let one = store.get_ranges(&object, range).await;
                    read.push(one.map_err(|error| cause = Some(error)).ok().and_then(|mut one| one.pop()));
                }
                if let Some(cause) = cause {
                    tracing::warn!("{cause}; the unreadable chunks count as damaged");
                }
                read
            }
            Err(error) => return Err(error),
        };

        let mut read = read.into_iter();
        let mut next = |entry: &Entry| if entry.range().end <= found_bytes { read.next().flatten() } else { None };
        Ok(entries.iter().map(|entry| next(entry).ok_or_else(|| Error::Damaged(object.clone()))).collect())
    }
}

/// Packs and indexes, by their names.
#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) indexes: BTreeMap<String, Listed>,
    pub(crate) packs: BTreeMap<String, Listed>,
}

impl Listing {
    pub(crate) async fn of(repository: &Repository) -> Result<Listing> {
        // In this order, since a pack is written before its index.
        let indexes = repository.store.list(INDEX).await?;
        let packs = repository.store.list(PACKS).await?;
        Ok(Listing { indexes, packs })
    }
}

#[derive(Default)]
pub(crate) struct Index {
    pub(crate) packs: Vec<Pack>,
    /// Sorted by chunk. Of several copies, the sound ones come first, and of these the lasting ones.
    pub(crate) entries: Vec<Entry>,
    /// The names of the indexes that are damaged, in order.
    pub(crate) damaged: Vec<String>,
    /// The packs that have no index, as an interrupted backup leaves them, with their sizes.
    pub(crate) unindexed: BTreeMap<String, u64>,
    /// Of all objects that were found, except the condemned ones.
    pub(crate) inventory: Inventory,
    /// For each pack's object, the offsets of the chunks that could not be read.
    findings: Mutex<BTreeMap<String, BTreeSet<u32>>>,
}

impl Index {
    pub(crate) async fn load(repository: &Repository) -> Result<Index> {
        Index::load_beside(repository, &BTreeSet::new(), &repository.condition().await?).await
    }

    /// As [`Index::load`], for a command that must know which objects are `condemned`.
    pub(crate) async fn load_beside(
        repository: &Repository,
        condemned: &BTreeSet<String>,
        condition: &Condition,
    ) -> Result<Index> {
        let mut index = Index::unsorted(repository, Listing::of(repository).await?, condemned).await?;
        let mut lost: Vec<String> = index.unindexed.keys().cloned().collect();
        lost.retain(|name| !condemned.contains(&format!("{PACKS}/{name}")));
        lost.extend(index.damaged.iter().cloned());
        lost.sort();

        let copies = if lost.is_empty() { Copies::default() } else { repository.read_merged(&lost).await? };
        for (name, contents) in copies.indexes {
            let found_bytes = damage(repository.store.size(&format!("{PACKS}/{name}")).await)?.ok();
            index.unindexed.remove(&name);
            index.add(name, found_bytes, None, &contents, condemned);
        }
        index.distrust(condition);
        Ok(index)
    }

    /// Reads the indexes of these packs. It lacks the chunks of those that are damaged.
    pub(crate) async fn of_listing(
        repository: &Repository,
        listing: Listing,
        condemned: &BTreeSet<String>,
        condition: &Condition,
    ) -> Result<Index> {
        let mut index = Index::unsorted(repository, listing, condemned).await?;
        index.distrust(condition);
        Ok(index)
    }

    async fn unsorted(repository: &Repository, listing: Listing, condemned: &BTreeSet<String>) -> Result<Index> {
        let Listing { indexes, packs } = listing;
        let names: BTreeSet<String> = indexes.keys().chain(packs.keys()).cloned().collect();

        // Either listing may have omitted its half of a pair.
        let packs = &packs;
        let read = |name: String| async move {
            let contents = damage(repository.read::<PackIndex>(&format!("{INDEX}/{name}")).await)?;
            let found_bytes = match packs.get(&name) {
                Some(listed) => Some(listed.bytes),
                None => damage(repository.store.size(&format!("{PACKS}/{name}")).await)?.ok(),
            };
            Ok::<_, Error>((name, contents, found_bytes))
        };

        let mut index = Index::default();
        let mut all = futures::stream::iter(names).map(read).buffered(READS);
        while let Some((name, contents, found_bytes)) = all.try_next().await? {
            // With a size of 0, an inventory matches no later listing.
            let index_bytes = indexes.get(&name).map_or(0, |listed| listed.bytes);
            if !condemned.contains(&format!("{PACKS}/{name}")) {
                if let Some(bytes) = found_bytes {
                    index.inventory.add(PACKS, &name, bytes);
                }
                if !matches!(contents, Err(Error::Missing(_))) {
                    index.inventory.add(INDEX, &name, index_bytes);
                }
            }

            match contents {
                Ok(contents) => index.add(name, found_bytes, Some(index_bytes), &contents, condemned),
                Err(Error::Missing(_)) => index.unindexed.extend(found_bytes.map(|bytes| (name, bytes))),
                Err(_) => index.damaged.push(name),
            }
        }
        Ok(index)
    }

    /// Marks the chunks that are known to be damaged, and sorts the entries.
    pub(crate) fn distrust(&mut self, condition: &Condition) {
        let objects: Vec<_> = self
            .packs
            .iter()
            .map(Pack::object)
            .map(|object| condition.damaged.contains_key(&object).then_some(object))
            .collect();
        for entry in &mut self.entries {
            let object = objects[entry.pack as usize].as_ref();
            entry.is_damaged = object.is_some_and(|object| condition.has_chunk(object, entry.offset));
        }

        let flaws: Vec<_> =
            self.packs.iter().map(|pack| (pack.check().is_err(), pack.is_condemned, pack.has_lost_index())).collect();
        self.entries
            .sort_unstable_by_key(|entry| (entry.chunk, entry.is_damaged, flaws[entry.pack as usize], entry.pack));
    }

    fn add(
        &mut self,
        name: String,
        found_bytes: Option<u64>,
        index_bytes: Option<u64>,
        contents: &PackIndex,
        condemned: &BTreeSet<String>,
    ) {
        let pack = self.packs.len() as u32;
        let mut offset = 0u32;
        for packed in &contents.chunks {
            let stored_bytes = packed.stored_bytes;
            self.entries.push(Entry { chunk: packed.chunk(), pack, offset, stored_bytes, is_damaged: false });
            offset = offset.saturating_add(stored_bytes);
        }

        let is_condemned = condemned.contains(&format!("{PACKS}/{name}"));
        self.packs.push(Pack { name, bytes: offset.into(), found_bytes, index_bytes, is_condemned });
    }

    /// The positions in [`Index::entries`] of a chunk's copies, the best first.
    pub(crate) fn copies(&self, chunk: ChunkId) -> Range<usize> {
        let first = self.entries.partition_point(|entry| entry.chunk < chunk);
        first..first + self.entries[first..].iter().take_while(|entry| entry.chunk == chunk).count()
    }

    /// Whether it lists a copy, sound or not.
    pub(crate) fn has(&self, chunk: ChunkId) -> bool {
        !self.copies(chunk).is_empty()
    }

    /// Whether a new backup can rely on a copy of the chunk.
    pub(crate) fn has_lasting(&self, chunk: ChunkId) -> bool {
        self.position(chunk).is_ok_and(|at| !self.packs[self.entries[at].pack as usize].is_condemned)
    }

    /// Whether a command has recorded all copies of a chunk as damaged, and their indexes are intact.
    pub(crate) fn is_recorded(&self, chunk: ChunkId) -> bool {
        let is_recorded = |entry: &Entry| entry.is_damaged && !self.packs[entry.pack as usize].has_lost_index();
        self.has(chunk) && self.entries[self.copies(chunk)].iter().all(is_recorded)
    }

    /// The position of a chunk's best copy, if that is sound.
    pub(crate) fn position(&self, chunk: ChunkId) -> Result<usize> {
        let at = self.copies(chunk).next().ok_or_else(|| self.cause_of_loss())?;
        let pack = &self.packs[self.entries[at].pack as usize];
        pack.check()?;
        if self.entries[at].is_damaged { Err(Error::Damaged(pack.object())) } else { Ok(at) }
    }

    fn cause_of_loss(&self) -> Error {
        match (self.damaged.first(), self.unindexed.keys().next()) {
            (Some(name), _) => Error::Damaged(format!("{INDEX}/{name}")),
            (None, Some(name)) if self.unindexed.len() == 1 => Error::Missing(format!("{INDEX}/{name}")),
            (None, Some(_)) => Error::Missing(format!("an object in {INDEX}/")),
            (None, None) => Error::Missing(format!("an object in {PACKS}/, with its index,")),
        }
    }

    pub(crate) fn findings(&self) -> BTreeMap<String, BTreeSet<u32>> {
        self.findings.lock().clone()
    }

    /// Reads and opens some chunks, in any order. Every copy is tried, also one that was found damaged before. The inner
    /// errors are damage.
    pub(crate) async fn read(
        &self,
        repository: &Repository,
        chunks: &[ChunkId],
        transfer: &Transfer,
    ) -> Result<Vec<(ChunkId, Result<Bytes>)>> {
        let mut results = Vec::new();
        let mut wanted = Vec::new();
        for chunk in chunks.iter().copied() {
            match self.copies(chunk).next() {
                Some(at) => wanted.push(at),
                None => results.push((chunk, Err(self.cause_of_loss()))),
            }
        }

        while !wanted.is_empty() {
            let pack_of = |at: &usize| self.entries[*at].pack;
            wanted.sort_by_key(pack_of);
            let by_pack: Vec<_> =
                wanted.chunk_by(|one, next| pack_of(one) == pack_of(next)).map(<[usize]>::to_vec).collect();
            let read = |positions| self.read_entries(repository, positions, Form::Opened, transfer);
            let opened = futures::stream::iter(by_pack).map(read).buffered(READS).try_concat().await?;

            for (at, data) in std::mem::take(&mut wanted).into_iter().zip(opened) {
                let chunk = self.entries[at].chunk;
                match data {
                    Err(_) if self.copies(chunk).contains(&(at + 1)) => wanted.push(at + 1),
                    data => results.push((chunk, data)),
                }
            }
        }
        Ok(results)
    }

    pub(crate) async fn read_one(&self, repository: &Repository, chunk: ChunkId, transfer: &Transfer) -> Result<Bytes> {
        self.read(repository, &[chunk], transfer).await?.remove(0).1
    }

    /// Reads and authenticates entries of one pack. The inner errors are damage.
    pub(crate) async fn read_entries(
        &self,
        repository: &Repository,
        positions: Vec<usize>,
        form: Form,
        transfer: &Transfer,
    ) -> Result<Vec<Result<Bytes>>> {
        let entries: Vec<Entry> = positions.into_iter().map(|at| self.entries[at]).collect();
        let Some(first) = entries.first() else { return Ok(Vec::new()) };
        let pack = &self.packs[first.pack as usize];

        transfer.pace(entries.iter().map(|entry| u64::from(entry.stored_bytes)).sum()).await;
        let sealed = pack.read(&repository.store, &entries).await?;

        let sealer = repository.sealer.clone();
        let object = pack.object();
        let chunks: Vec<ChunkId> = entries.iter().map(|entry| entry.chunk).collect();
        let open = move |(chunk, sealed): (ChunkId, Result<Bytes>)| {
            let sealed = sealed?;
            let kept = (form == Form::Sealed).then(|| sealed.clone());
            let data = sealer.open(&label(chunk), sealed).ok_or_else(|| Error::Damaged(object.clone()))?;
            Ok(kept.unwrap_or(data))
        };
        let opened: Vec<_> = compute(move || chunks.into_iter().zip(sealed).map(open).collect()).await;

        for (entry, _) in entries.iter().zip(&opened).filter(|(_, data)| data.is_err()) {
            self.findings.lock().entry(pack.object()).or_default().insert(entry.offset);
        }
        Ok(opened)
    }

    /// The packs that have the right size and an intact index.
    pub(crate) fn sound_packs(&self) -> Box<dyn Iterator<Item = IndexedPack> + Send + '_> {
        let packed = |at: usize| {
            let Entry { chunk, stored_bytes, .. } = self.entries[at];
            PackedChunk::new(chunk, stored_bytes)
        };

        Box::new(self.packs.iter().zip(self.by_pack()).filter_map(move |(pack, mut positions)| {
            pack.check().ok()?;
            positions.sort_unstable_by_key(|at| self.entries[*at].offset);
            let index = PackIndex { chunks: positions.into_iter().map(packed).collect() };
            Some(IndexedPack { name: pack.name.clone(), index, index_bytes: pack.index_bytes? })
        }))
    }

    /// For each pack, the positions of its entries.
    pub(crate) fn by_pack(&self) -> Vec<Vec<usize>> {
        let mut all = vec![Vec::new(); self.packs.len()];
        self.entries.iter().enumerate().for_each(|(at, entry)| all[entry.pack as usize].push(at));
        all
    }
}
