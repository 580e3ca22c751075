//! Where the repository's chunks are. It is built from the indexes of packs, and takes 32 bytes for each chunk.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use weft_core::ids::{ChunkId, ClientId};

use crate::error::{Error, Result, damage};
use crate::format::{INDEX, Inventory, PACKS, PackIndex, PackedChunk};
use crate::merged::IndexedPack;
use crate::pack::label;
use crate::repository::{READS, Repository};
use crate::store::Listed;
use crate::transfer::{Transfer, compute};

/// A chunk in a pack.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) chunk: ChunkId,
    /// A position in [`Index::packs`].
    pub(crate) pack: u32,
    offset: u32,
    pub(crate) stored_bytes: u32,
}

impl Entry {
    pub(crate) fn range(&self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.stored_bytes)
    }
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
    /// Sorted by chunk. Of several copies, those in packs of the right size come first, and of these the lasting ones.
    pub(crate) entries: Vec<Entry>,
    /// The names of the indexes that are damaged, in order.
    pub(crate) damaged: Vec<String>,
    /// The packs that have no index, as an interrupted backup leaves them, with their sizes.
    pub(crate) unindexed: BTreeMap<String, u64>,
    /// Of all objects that were found, except the condemned ones.
    pub(crate) inventory: Inventory,
}

impl Index {
    pub(crate) async fn load(repository: &Repository) -> Result<Index> {
        Index::load_beside(repository, &BTreeSet::new()).await
    }

    /// As [`Index::load`], for a command that must know which objects are `condemned`.
    pub(crate) async fn load_beside(repository: &Repository, condemned: &BTreeSet<String>) -> Result<Index> {
        let mut index = Index::of_listing(repository, Listing::of(repository).await?, condemned).await?;
        let mut lost: Vec<String> = index.unindexed.keys().cloned().collect();
        lost.retain(|name| !condemned.contains(&format!("{PACKS}/{name}")));
        lost.extend(index.damaged.iter().cloned());
        lost.sort();
        if lost.is_empty() {
            return Ok(index);
        }

        for (name, contents) in repository.read_merged(&lost).await?.indexes {
            let found_bytes = damage(repository.store.size(&format!("{PACKS}/{name}")).await)?.ok();
            index.unindexed.remove(&name);
            index.add(name, found_bytes, None, &contents);
        }
        index.sort(condemned);
        Ok(index)
    }

    /// Reads the indexes of these packs. It lacks the chunks of those that are damaged.
    pub(crate) async fn of_listing(
        repository: &Repository,
        listing: Listing,
        condemned: &BTreeSet<String>,
    ) -> Result<Index> {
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
                Ok(contents) => index.add(name, found_bytes, Some(index_bytes), &contents),
                Err(Error::Missing(_)) => index.unindexed.extend(found_bytes.map(|bytes| (name, bytes))),
                Err(_) => index.damaged.push(name),
            }
        }

        index.sort(condemned);
        Ok(index)
    }

    fn sort(&mut self, condemned: &BTreeSet<String>) {
        for pack in &mut self.packs {
            pack.is_condemned = condemned.contains(&pack.object());
        }
        let flaws: Vec<_> =
            self.packs.iter().map(|pack| (pack.check().is_err(), pack.is_condemned, pack.has_lost_index())).collect();
        self.entries.sort_unstable_by_key(|entry| (entry.chunk, flaws[entry.pack as usize], entry.pack));
    }

    fn add(&mut self, name: String, found_bytes: Option<u64>, index_bytes: Option<u64>, contents: &PackIndex) {
        let pack = self.packs.len() as u32;
        let mut offset = 0u32;
        for packed in &contents.chunks {
            let chunk = ChunkId { client: ClientId(packed.client), counter: packed.counter };
            self.entries.push(Entry { chunk, pack, offset, stored_bytes: packed.stored_bytes });
            offset = offset.saturating_add(packed.stored_bytes);
        }
        self.packs.push(Pack { name, bytes: offset.into(), found_bytes, index_bytes, is_condemned: false });
    }

    /// Whether a new backup can rely on a copy of the chunk.
    pub(crate) fn has_lasting(&self, chunk: ChunkId) -> bool {
        self.position(chunk).is_ok_and(|at| !self.packs[self.entries[at].pack as usize].is_condemned)
    }

    /// The position in [`Index::entries`] of a chunk's best copy.
    pub(crate) fn position(&self, chunk: ChunkId) -> Result<usize> {
        let at = self.entries.partition_point(|entry| entry.chunk < chunk);
        match self.entries.get(at).filter(|entry| entry.chunk == chunk) {
            Some(entry) => self.packs[entry.pack as usize].check().map(|()| at),
            None => Err(self.cause_of_loss()),
        }
    }

    fn cause_of_loss(&self) -> Error {
        match (self.damaged.first(), self.unindexed.keys().next()) {
            (Some(name), _) => Error::Damaged(format!("{INDEX}/{name}")),
            (None, Some(name)) if self.unindexed.len() == 1 => Error::Missing(format!("{INDEX}/{name}")),
            (None, Some(_)) => Error::Missing(format!("an object in {INDEX}/")),
            (None, None) => Error::Missing(format!("an object in {PACKS}/, with its index,")),
        }
    }

    /// Reads and opens some chunks.
    pub(crate) async fn read(
        &self,
        repository: &Repository,
        chunks: &[ChunkId],
        transfer: &Transfer,
    ) -> Result<Vec<(ChunkId, Bytes)>> {
        let mut by_pack: BTreeMap<u32, Vec<Entry>> = BTreeMap::new();
        for chunk in chunks {
            let entry = self.entries[self.position(*chunk)?];
            by_pack.entry(entry.pack).or_default().push(entry);
        }

        let read = |entries| self.read_entries(repository, entries, transfer);
        futures::stream::iter(by_pack.into_values()).map(read).buffered(READS).try_concat().await
    }

    /// Reads and opens chunks of one pack.
    pub(crate) async fn read_entries(
        &self,
        repository: &Repository,
        entries: Vec<Entry>,
        transfer: &Transfer,
    ) -> Result<Vec<(ChunkId, Bytes)>> {
        let Some(first) = entries.first() else { return Ok(Vec::new()) };
        let object = self.packs[first.pack as usize].object();

        transfer.pace(entries.iter().map(|entry| u64::from(entry.stored_bytes)).sum()).await;
        let sealed =
            repository.store.get_ranges(&object, &entries.iter().map(Entry::range).collect::<Vec<_>>()).await?;

        let sealer = repository.sealer.clone();
        let open =
            move |(entry, sealed): (Entry, Bytes)| Some((entry.chunk, sealer.open(&label(entry.chunk), sealed)?));
        let opened = compute(move || entries.into_iter().zip(sealed).map(open).collect::<Option<Vec<_>>>()).await;
        opened.ok_or(Error::Damaged(object))
    }

    /// The packs that have the right size and an intact index.
    pub(crate) fn sound_packs(&self) -> Box<dyn Iterator<Item = IndexedPack> + Send + '_> {
        let packed = |at: usize| {
            let Entry { chunk, stored_bytes, .. } = self.entries[at];
            PackedChunk { client: chunk.client.0, counter: chunk.counter, stored_bytes }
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
