//! Checks that backups can be restored.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::image;

use crate::error::{Error, Result, damage};
use crate::format::{EVIDENCE, INDEX, Manifest, PAGES, Page};
use crate::index::Index;
use crate::lock::Lock;
use crate::repository::Repository;
use crate::roster::Roster;
use crate::store::Listed;
use crate::transfer::Transfer;

const PAGES_AT_ONCE: usize = 8;
const PACKS_AT_ONCE: usize = 3;

/// The result of a verification.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Verified {
    /// The ids of the backups that are intact.
    pub intact: Vec<String>,
    /// Those of the others.
    pub damaged: Vec<String>,
    /// What is wrong, once for each object.
    pub faults: BTreeSet<String>,
}

impl Repository {
    /// Checks that each object of each backup exists and has its size. With `deep`, also reads and authenticates all.
    ///
    /// # Errors
    /// The store cannot be read. Damage is no error.
    pub async fn verify(&self, deep: bool, transfer: &Transfer) -> Result<Verified> {
        Lock::reading(&self.store, transfer, async || {
            // First, so that the other listings include all that these need.
            let ids = self.ids().await?;
            let index = Index::load(self).await?;
            let mut checker = Checker::new(self, &index, deep).await?;

            let mut verified = Verified::default();
            if let Err(fault) = Roster::load(self).await?.check() {
                verified.faults.insert(fault.to_string());
            }
            if deep {
                verified.faults.extend(self.read_merged(&[]).await?.faults.iter().map(ToString::to_string));
                checker.read_packs(transfer).await?;
                verified.faults.extend(checker.bad_packs.iter().map(|pack| checker.damaged(*pack).to_string()));

                for id in self.store.list(EVIDENCE).await?.into_keys() {
                    if let Err(fault) = damage(self.evidence_manifest(&id).await)? {
                        verified.faults.insert(fault.to_string());
                    }
                }
            }
            verified
                .faults
                .extend(index.damaged.iter().map(|name| Error::Damaged(format!("{INDEX}/{name}")).to_string()));

            for id in ids {
                let faults = match damage(self.manifest(&id).await)? {
                    Ok(manifest) => checker.check(&manifest).await?,
                    Err(fault) => vec![fault],
                };
                if faults.is_empty() { &mut verified.intact } else { &mut verified.damaged }.push(id);
                verified.faults.extend(faults.iter().map(ToString::to_string));
            }

            // A merged index has stood in for these, but that was their last copy.
            for (entry, is_used) in index.entries.iter().zip(&checker.is_used) {
                let pack = &index.packs[entry.pack as usize];
                if *is_used && pack.has_lost_index() && index.damaged.binary_search(&pack.name).is_err() {
                    verified.faults.insert(Error::Missing(format!("{INDEX}/{}", pack.name)).to_string());
                }
            }
            Ok(verified)
        })
        .await
    }
}

/// Checks manifests, and remembers what it has seen: they share most pages.
pub(crate) struct Checker<'a> {
    repository: &'a Repository,
    index: &'a Index,
    is_deep: bool,
    stored: BTreeMap<String, Listed>,
    /// The digests and top layers of the pages that are intact.
    intact: BTreeSet<(Bytes, Option<String>)>,
    /// The packs with a chunk that does not open.
    bad_packs: BTreeSet<u32>,
    /// For each entry of the index, whether an intact page references it.
    pub(crate) is_used: Vec<bool>,
}

impl<'a> Checker<'a> {
    pub(crate) async fn new(repository: &'a Repository, index: &'a Index, is_deep: bool) -> Result<Checker<'a>> {
        let stored = repository.store.list(PAGES).await?;
        let is_used = vec![false; index.entries.len()];
        Ok(Checker { repository, index, is_deep, stored, intact: BTreeSet::new(), bad_packs: BTreeSet::new(), is_used })
    }

    /// What is wrong with a backup.
    pub(crate) async fn check(&mut self, manifest: &Manifest) -> Result<Vec<Error>> {
        let identity = |page: &Page| (page.digest.clone(), page.layers.last().map(|layer| layer.name.clone()));
        let pages = manifest.parts.iter().flat_map(|part| part.pages.iter().map(|page| (SpaceId(part.space), page)));
        let pages: Vec<_> = pages.filter(|(_, page)| !self.intact.contains(&identity(page))).collect();

        let mut faults: BTreeMap<String, Error> = BTreeMap::new();
        for some in pages.chunks(PAGES_AT_ONCE) {
            let read = futures::future::join_all(some.iter().map(|(space, page)| self.chunks_of(*space, page))).await;
            for ((_, page), chunks) in some.iter().zip(read) {
                let found: Vec<Error> = match damage(chunks)? {
                    Ok(chunks) => chunks.into_iter().filter_map(|(chunk, _)| self.mark(chunk).err()).collect(),
                    Err(fault) => vec![fault],
                };
                if found.is_empty() {
                    self.intact.insert(identity(page));
                }
                faults.extend(found.into_iter().map(|fault| (fault.to_string(), fault)));
            }
        }
        Ok(faults.into_values().collect())
    }

    async fn chunks_of(&self, space: SpaceId, page: &Page) -> Result<Vec<(ChunkId, u32)>> {
        page.check_stored(&self.stored)?;
        match self.is_deep {
            true => Ok(image::chunks_in(&self.repository.read_page(page).await?)),
            false => self.repository.chunks_of(space, page).await,
        }
    }

    fn mark(&mut self, chunk: ChunkId) -> Result<()> {
        let at = self.index.position(chunk)?;
        self.is_used[at] = true;
        let pack = self.index.entries[at].pack;
        if self.bad_packs.contains(&pack) { Err(self.damaged(pack)) } else { Ok(()) }
    }

    fn damaged(&self, pack: u32) -> Error {
        Error::Damaged(self.index.packs[pack as usize].object())
    }

    async fn read_packs(&mut self, transfer: &Transfer) -> Result<()> {
        let Checker { repository, index, .. } = *self;
        let contents = index.by_pack();
        let sound = (0u32..).zip(index.packs.iter().zip(contents)).filter(|(_, (pack, _))| pack.check().is_ok());
        let sound: Vec<_> = sound.collect();
        transfer.expect(sound.iter().map(|(_, (pack, _))| pack.bytes).sum());

        let read = |(number, (pack, positions)): (u32, (&'a crate::index::Pack, Vec<usize>))| async move {
            let entries = positions.into_iter().map(|at| index.entries[at]).collect();
            let opened = damage(index.read_entries(repository, entries, transfer).await)?;
            transfer.advance(pack.bytes);
            Ok::<_, Error>(opened.is_err().then_some(number))
        };

        let results: Vec<Option<u32>> =
            futures::stream::iter(sound).map(read).buffer_unordered(PACKS_AT_ONCE).try_collect().await?;
        self.bad_packs.extend(results.into_iter().flatten());
        Ok(())
    }
}
