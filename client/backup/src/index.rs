//! Where the repository's chunks are. It is built from the indexes of all packs, and takes 32 bytes for each chunk.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use weft_core::ids::{ChunkId, ClientId};

use crate::error::{Error, Result, damage};
use crate::format::{INDEX, PACKS, PackIndex};
use crate::pack::label;
use crate::repository::{READS, Repository};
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
    /// A prune may delete it at any time.
    is_condemned: bool,
}

impl Pack {
    pub(crate) fn object(&self) -> String {
        format!("{PACKS}/{}", self.name)
    }

    pub(crate) fn check(&self) -> Result<()> {
        match self.found_bytes {
            Some(bytes) if bytes == self.bytes => Ok(()),
            Some(_) => Err(Error::Damaged(self.object())),
            None => Err(Error::Missing(self.object())),
        }
    }
}

pub(crate) struct Index {
    pub(crate) packs: Vec<Pack>,
    /// Sorted by chunk. Of several copies, those in packs of the right size come first, and of these the lasting ones.
    pub(crate) entries: Vec<Entry>,
    /// The names of the indexes that are damaged.
    pub(crate) damaged: Vec<String>,
    /// The packs that have no index, as an interrupted backup leaves them, with their sizes.
    pub(crate) unindexed: BTreeMap<String, u64>,
}

impl Index {
    pub(crate) async fn load(repository: &Repository) -> Result<Index> {
        Index::load_beside(repository, &BTreeSet::new()).await
    }

    /// As [`Index::load`], for a command that must know which objects are `condemned`.
    pub(crate) async fn load_beside(repository: &Repository, condemned: &BTreeSet<String>) -> Result<Index> {
        // In this order, since a pack is written before its index.
        let indexes = repository.store.list(INDEX).await?;
        let packs = repository.store.list(PACKS).await?;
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

        let mut index =
            Index { packs: Vec::new(), entries: Vec::new(), damaged: Vec::new(), unindexed: BTreeMap::new() };
        let mut all = futures::stream::iter(names).map(read).buffered(READS);
        while let Some((name, contents, found_bytes)) = all.try_next().await? {
            match contents {
                Ok(contents) => index.add(name, found_bytes, &contents),
                Err(Error::Missing(_)) => index.unindexed.extend(found_bytes.map(|bytes| (name, bytes))),
                Err(_) => index.damaged.push(name),
            }
        }

        for pack in &mut index.packs {
            pack.is_condemned = condemned.contains(&pack.object());
        }
        let flaws: Vec<_> = index.packs.iter().map(|pack| (pack.check().is_err(), pack.is_condemned)).collect();
        index.entries.sort_unstable_by_key(|entry| (entry.chunk, flaws[entry.pack as usize], entry.pack));
        Ok(index)
    }

    fn add(&mut self, name: String, found_bytes: Option<u64>, contents: &PackIndex) {
        let pack = self.packs.len() as u32;
        let mut offset = 0u32;
        for packed in &contents.chunks {
            let chunk = ChunkId { client: ClientId(packed.client), counter: packed.counter };
            self.entries.push(Entry { chunk, pack, offset, stored_bytes: packed.stored_bytes });
            offset = offset.saturating_add(packed.stored_bytes);
        }
        self.packs.push(Pack { name, bytes: offset.into(), found_bytes, is_condemned: false });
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

    /// For each pack, the positions of its entries.
    pub(crate) fn by_pack(&self) -> Vec<Vec<usize>> {
        let mut all = vec![Vec::new(); self.packs.len()];
        self.entries.iter().enumerate().for_each(|(at, entry)| all[entry.pack as usize].push(at));
        all
    }
}
