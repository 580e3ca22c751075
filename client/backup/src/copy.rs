//! Copies the chunks of a backup from the cluster into packs, and goes on past those that cannot be read.

use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use tokio::time::Instant;
use weft_client::Client;
use weft_core::ids::{ChunkId, GroupId, SpaceId};
use weft_core::image::Fetched;
use weft_proto::image::{Export, batches, unexpected};

use crate::affected::Losses;
use crate::error::Result;
use crate::merged::IndexedPack;
use crate::pack::{Sealed, label};
use crate::repository::Repository;
use crate::transfer::{Transfer, compute};

const FETCHES: usize = 4;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The chunks of a space that the repository lacks.
pub(crate) struct Missing {
    pub(crate) group: GroupId,
    pub(crate) space: SpaceId,
    pub(crate) chunks: Vec<(ChunkId, u32)>,
}

/// Why a backup lacks chunks.
pub(crate) struct Gap {
    pub(crate) cause: String,
    /// Whether some are only out of reach.
    pub(crate) may_pass: bool,
}

#[derive(Default)]
pub(crate) struct Copied {
    pub(crate) packs: Vec<IndexedPack>,
    pub(crate) losses: Losses,
    pub(crate) gap: Option<Gap>,
}

pub(crate) struct Copier<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) export: &'a Export<'a, Client>,
    /// How long it waits for a node or a tier that is down.
    pub(crate) patience: Duration,
    pub(crate) transfer: &'a Transfer,
}

impl Copier<'_> {
    /// Passes over the chunks that are left, until they are lost or stay out of reach. Each is tried at least twice.
    pub(crate) async fn copy(&self, mut missing: Vec<Missing>) -> Result<Copied> {
        let mut packs = Vec::new();
        let mut last_progress: Option<Instant> = None;
        loop {
            let unread = Mutex::new(Copied::default());
            let wanted = missing.iter().flat_map(|of| batches(&of.chunks).into_iter().map(move |batch| (of, batch)));
            let chunks = futures::stream::iter(wanted).map(|(of, batch)| self.fetch(of, batch, &unread));
            let written = self.repository.write_packs(chunks.buffered(FETCHES), self.transfer).await?;

            let is_stuck = written.is_empty() && last_progress.is_some();
            packs.extend(written);
            let Copied { losses, gap, .. } = unread.into_inner();
            let Some(gap) = gap else { return Ok(Copied { packs, losses, gap: None }) };

            let is_over = !gap.may_pass || last_progress.is_some_and(|at| at.elapsed() >= self.patience);
            if is_stuck && is_over {
                return Ok(Copied { packs, losses, gap: Some(gap) });
            }

            if last_progress.is_none() && gap.may_pass {
                self.transfer.note(&format!("waiting up to {} s: {}", self.patience.as_secs(), gap.cause));
            }
            if !is_stuck {
                last_progress = Some(Instant::now());
            }
            for of in &mut missing {
                of.chunks.retain(|(chunk, _)| losses.has(of.space, *chunk));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn fetch(&self, of: &Missing, batch: Vec<(ChunkId, u32)>, unread: &Mutex<Copied>) -> Result<Vec<Sealed>> {
        let fetched = self.export.fetch_each(of.group, of.space, &batch).await?;

        let mut chunks = Vec::new();
        for ((chunk, len), fetched) in batch.into_iter().zip(fetched) {
            let gap = match fetched {
                Fetched::Data(data) => {
                    self.transfer.advance(len.into());
                    chunks.push((chunk, data));
                    continue;
                }
                Fetched::Lost(cause) | Fetched::Archived(cause) => Gap { cause, may_pass: false },
                Fetched::Unavailable(cause) => Gap { cause, may_pass: true },
                _ => return Err(unexpected().into()),
            };

            let mut unread = unread.lock();
            unread.losses.add(of.space, chunk);
            unread.gap = unread.gap.take().filter(|known| known.may_pass).or(Some(gap));
        }

        let sealer = self.repository.sealer.clone();
        let seal = move || chunks.into_iter().map(|(chunk, data)| (chunk, sealer.seal(&label(chunk), &data))).collect();
        Ok(compute(seal).await)
    }
}
