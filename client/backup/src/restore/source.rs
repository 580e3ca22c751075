//! The backup that is being restored, and what it turns out to lack.
//!
//! Invariant: the cluster lacks only chunks that the repository cannot supply, and the files of all these are named.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_client::Client;
use weft_client::fsck::Census;
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::image::{Layout, Part};
use weft_core::site::{ROOT_VOLUME, Volume};

use super::ASKED_AT_ONCE;
use crate::affected::Losses;
use crate::check::{Checker, Flaws};
use crate::error::{Error, Result};
use crate::format::Manifest;
use crate::index::Index;
use crate::repository::{Backup, Repository};
use crate::transfer::Transfer;

/// Chunks that are read together only to see whether they can be.
const TRIED_AT_ONCE: usize = 8;

const LOST_BEFORE_COMMIT: &str =
    "the cluster has lost data that it had received: run `weft site standby --cancel`, then restore again";
const LOST_AFTER_COMMIT: &str = "the backup was applied, but the cluster has lost data: run `weft backup heal`, or \
                                 restore into a new cluster";

pub(super) struct Source<'a> {
    pub(super) repository: &'a Repository,
    pub(super) transfer: &'a Transfer,
    pub(super) backup: Backup,
    pub(super) manifest: Manifest,
    pub(super) index: Arc<Index>,
    pub(super) losses: Mutex<Losses>,
    /// That of the first loss.
    cause: Mutex<Option<Error>>,
}

impl<'a> Source<'a> {
    /// Fails at once for damage that shows without reading all data, unless that is skipped.
    pub(super) async fn open(repository: &'a Repository, id: &str, transfer: &'a Transfer) -> Result<Source<'a>> {
        let manifest = repository.manifest(id).await?;
        let backup = manifest.backup(id)?;
        let index = Arc::new(Index::load(repository).await?);

        // A volume with a damaged page must be known before any of it is staged.
        let mut checker = Checker::new(repository, &index, true).await?;
        let Flaws { losses: Losses { chunks, spaces }, mut causes, .. } = checker.check(&manifest).await?;

        let losses = Mutex::new(Losses { spaces, ..Losses::default() });
        let source = Source { repository, transfer, backup, manifest, index, losses, cause: Mutex::default() };
        for (space, suspects) in chunks {
            source.are_unreadable(space, &Vec::from_iter(suspects)).await?;
        }

        if !source.losses.lock().is_empty() {
            *source.cause.lock() = causes.pop_first().map(|(_, cause)| cause);
            source.accept_losses().await?;
        }
        Ok(source)
    }

    /// Those that are restored.
    pub(super) fn parts(&self) -> Vec<Part> {
        let left_out = self.losses.lock().spaces.clone();
        let parts = self.backup.cluster.parts().into_iter().map(|(_, part)| part);
        parts.filter(|part| !left_out.contains(&part.space())).collect()
    }

    /// The chunks that can be read. The others are noted.
    pub(super) async fn read(&self, space: SpaceId, chunks: &[ChunkId]) -> Result<Vec<(ChunkId, Bytes)>> {
        let mut intact = Vec::new();
        for (chunk, data) in self.index.read(self.repository, chunks, self.transfer).await? {
            match data {
                Ok(data) => intact.push((chunk, data)),
                Err(cause) => {
                    self.losses.lock().add(space, chunk);
                    self.cause.lock().get_or_insert(cause);
                }
            }
        }
        Ok(intact)
    }

    /// Whether the repository can supply none of these chunks.
    async fn are_unreadable(&self, space: SpaceId, chunks: &[ChunkId]) -> Result<bool> {
        let mut unknown = chunks.to_vec();
        unknown.retain(|chunk| !self.losses.lock().has(space, *chunk));

        let mut are_unreadable = true;
        for some in unknown.chunks(TRIED_AT_ONCE) {
            are_unreadable &= self.read(space, some).await?.is_empty();
        }
        Ok(are_unreadable)
    }

    /// Fails, and names the files, if there is a loss that may not be skipped.
    pub(super) async fn accept_losses(&self) -> Result<()> {
        let Some(cause) = self.cause.lock().take() else { return Ok(()) };
        self.repository.require_present().await?;
        self.repository.record_findings(&self.index, self.transfer).await;

        // A volume that had no records when the backup was made is restored as it was.
        let mut left_out = self.losses.lock().spaces.clone();
        left_out.retain(|space| !self.manifest.pages(*space).is_empty());
        let is_root = |volume: &Volume| volume.name == ROOT_VOLUME && left_out.contains(&volume.space);
        let is_vital = left_out.contains(&Part::Cluster.space()) || self.backup.cluster.volumes.iter().any(is_root);
        if self.transfer.skips_damaged && !is_vital {
            return Ok(());
        }

        self.name_losses().await?;
        if !self.transfer.skips_damaged {
            return Err(cause);
        }
        Err(Error::Invalid(format!(
            "the backup has lost records of the cluster state or the root volume ({cause}): restore another one, and \
             copy newer files out of this one with `weft backup get --skip-damaged`"
        )))
    }

    pub(super) async fn name_losses(&self) -> Result<()> {
        let losses = self.losses.lock().clone();
        self.repository.name_losses(&self.backup.id, &self.manifest, &losses, self.transfer).await
    }

    /// The record of a received chunk outlasts its data, and fixes its placement group. So a chunk that the cluster has
    /// lost can be sent again only once the import is given up.
    pub(super) async fn check_received(&self, client: &Client, layout: &Layout) -> Result<()> {
        let census = Census::new(client);
        for part in self.parts() {
            let space = part.space();
            let (group, _) = layout.of(space);
            for page in self.manifest.pages(space) {
                let counted = self.repository.chunks_of(space, page).await?;
                let chunks: Vec<ChunkId> = counted.into_iter().map(|(id, _)| id).collect();

                for some in chunks.chunks(ASKED_AT_ONCE) {
                    // An older release answers only `check_applied`.
                    let Some(lost) = Box::pin(census.lost_received(group, space, some)).await.map_err(unchecked)?
                    else {
                        return Ok(());
                    };
                    if !self.are_unreadable(space, &lost).await? {
                        return Err(Error::Invalid(LOST_BEFORE_COMMIT.into()));
                    }
                }
            }
        }
        Ok(())
    }

    /// Finds a loss since [`Source::check_received`], which an earlier run may have passed long ago.
    pub(super) async fn check_applied(&self, client: &Client, volumes: &[Volume]) -> Result<()> {
        let is_restored = |volume: &&Volume| self.backup.cluster.volumes.iter().any(|old| old.id == volume.id);
        let parts = Part::of_volumes(volumes.iter().filter(is_restored));

        let census = Census::new(client);
        for (group, part) in parts {
            let lost = Box::pin(census.lost_referenced(group, part.space())).await.map_err(unchecked)?;
            if !self.are_unreadable(part.space(), &lost).await? {
                return Err(Error::Invalid(LOST_AFTER_COMMIT.into()));
            }
        }
        Ok(())
    }
}

fn unchecked(cause: weft_client::Error) -> Error {
    Error::Invalid(format!(
        "cannot check that the cluster still has the data that it has received ({cause}): bring back the nodes that \
         are down, then restore again"
    ))
}
