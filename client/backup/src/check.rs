//! Checks that a repository has all that a manifest needs.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::image;

use crate::affected::Losses;
use crate::error::{Error, Result, damage};
use crate::format::{Condition, Manifest, PAGES, Page};
use crate::index::Index;
use crate::repository::Repository;
use crate::store::Listed;

const PAGES_AT_ONCE: usize = 8;
const UNREAD: &str = "data that the cluster could not read during a backup";

/// Checks manifests, and remembers what it has seen: they share most pages.
pub(crate) struct Checker<'a> {
    repository: &'a Repository,
    index: &'a Index,
    /// Whether it reads all pages, and not only those that count chunks.
    is_deep: bool,
    pub(crate) stored: BTreeMap<String, Listed>,
    /// The digests and top layers of the pages that are intact.
    intact: BTreeSet<(Bytes, Option<String>)>,
    /// For each entry of the index, whether a readable page needs it.
    pub(crate) is_used: Vec<bool>,
}

/// What is wrong with a backup.
#[derive(Default)]
pub(crate) struct Flaws {
    pub(crate) losses: Losses,
    /// By their texts.
    pub(crate) causes: BTreeMap<String, Error>,
    /// The first cause that neither the manifest nor the repository's condition has recorded.
    pub(crate) unrecorded: Option<String>,
}

impl Flaws {
    fn add(&mut self, cause: Error, is_recorded: bool) {
        let text = cause.to_string();
        if !is_recorded {
            self.unrecorded.get_or_insert_with(|| text.clone());
        }
        self.causes.insert(text, cause);
    }
}

impl<'a> Checker<'a> {
    pub(crate) async fn new(repository: &'a Repository, index: &'a Index, is_deep: bool) -> Result<Checker<'a>> {
        let stored = repository.store.list(PAGES).await?;
        let is_used = vec![false; index.entries.len()];
        Ok(Checker { repository, index, is_deep, stored, intact: BTreeSet::new(), is_used })
    }

    /// Takes the layers that were found damaged for missing.
    pub(crate) fn distrust(&mut self, condition: &Condition) {
        self.stored.retain(|name, _| !condition.damaged.contains_key(&format!("{PAGES}/{name}")));
    }

    pub(crate) async fn check(&mut self, manifest: &Manifest) -> Result<Flaws> {
        let identity = |page: &Page| (page.digest.clone(), page.layers.last().map(|layer| layer.name.clone()));
        let pages = manifest.parts.iter().flat_map(|part| part.pages.iter().map(|page| (SpaceId(part.space), page)));
        let pages: Vec<_> = pages.filter(|(_, page)| !self.intact.contains(&identity(page))).collect();
        let unread = manifest.unread_chunks();

        let mut flaws = Flaws::default();
        for volume in if manifest.unread_chunks > 0 { manifest.volumes_without_records()? } else { Vec::new() } {
            flaws.losses.spaces.insert(volume.space);
            flaws.add(Error::Missing(UNREAD.into()), true);
        }

        for some in pages.chunks(PAGES_AT_ONCE) {
            let read = futures::future::join_all(some.iter().map(|(space, page)| self.chunks_of(*space, page))).await;
            for ((space, page), chunks) in some.iter().zip(read) {
                let is_intact = match damage(chunks)? {
                    Ok(chunks) => self.mark(*space, &chunks, &unread, &mut flaws),
                    Err(cause) => {
                        flaws.losses.spaces.insert(*space);
                        flaws.add(cause, false);
                        false
                    }
                };
                if is_intact {
                    self.intact.insert(identity(page));
                }
            }
        }
        Ok(flaws)
    }

    async fn chunks_of(&self, space: SpaceId, page: &Page) -> Result<Vec<(ChunkId, u32)>> {
        page.check_stored(&self.stored)?;
        match self.is_deep {
            true => Ok(image::chunks_in(&self.repository.read_page(page).await?)),
            false => self.repository.chunks_of(space, page).await,
        }
    }

    /// Returns whether all chunks have a sound copy. Of the others every copy is marked, since it may be put back.
    fn mark(
        &mut self,
        space: SpaceId,
        chunks: &[(ChunkId, u32)],
        unread: &BTreeSet<ChunkId>,
        flaws: &mut Flaws,
    ) -> bool {
        let mut is_intact = true;
        for (chunk, _) in chunks.iter().copied() {
            let cause = match self.index.position(chunk) {
                Ok(at) => {
                    self.is_used[at] = true;
                    continue;
                }
                Err(cause) => cause,
            };

            is_intact = false;
            flaws.losses.add(space, chunk);
            self.is_used[self.index.copies(chunk)].fill(true);
            match self.index.has(chunk) {
                false if unread.contains(&chunk) => flaws.add(Error::Missing(UNREAD.into()), true),
                _ => flaws.add(cause, self.index.is_recorded(chunk)),
            }
        }
        is_intact
    }
}

/// Whether a backup has lacked this from the start.
pub(crate) fn is_unread(cause: &Error) -> bool {
    matches!(cause, Error::Missing(what) if what == UNREAD)
}
