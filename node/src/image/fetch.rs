//! Reads the chunks of an image, says why one cannot be read, and stores a lost one again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use weft_core::ids::{ChunkId, SpaceId};
use weft_core::image::Fetched;
use weft_core::limits::MAX_CHUNK;
use weft_core::machine::{self, ChunkState};
use weft_core::mirror::copies::Copy;
use weft_core::refusal::Refusal;
use weft_core::storage::locator::Location;
use weft_core::view::View;
use weft_proto::image::MAX_BATCH;

use super::{Images, Sender};
use crate::chunk::index::ChunkKey;
use crate::meta::Group;

/// Concurrent chunk reads of one request.
const READS: usize = 16;
/// A request starts reads for this long, and waits as long for each download. The other chunks are pending.
const SLICE: Duration = Duration::from_secs(5);
const MAX_DOWNLOADS: usize = 32;
/// How long a finished download waits for the next request.
const KEEP: Duration = Duration::from_secs(60);
/// A server replaces a corrupt replica in the background.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Downloads from tiers. They outlast the request that began them, since a link may be slow.
#[derive(Default)]
pub(super) struct Downloads(Mutex<BTreeMap<ChunkKey, watch::Receiver<Fetched>>>);

impl Images {
    /// Fails unless all chunks can be read.
    pub(super) async fn fetch(&self, group: &Group, space: SpaceId, chunks: &[ChunkId]) -> Result<Vec<Bytes>, Refusal> {
        let read = |(key, len): (ChunkKey, u32)| async move {
            match self.copier.read(key, len).await {
                Ok((data, _)) => Ok(data),
                Err(Refusal::NoChunk) if !is_referenced(group, key)? => Err(collected(key.chunk)),
                Err(refusal @ (Refusal::NoChunk | Refusal::BadSum { .. })) => {
                    let why = format!("no replica of chunk {} can be read ({refusal}): run `weft fsck`", key.chunk);
                    Err(Refusal::Unknown { why })
                }
                Err(refusal) => Err(refusal),
            }
        };
        futures::stream::iter(held(group, space, chunks).await?).map(read).buffered(READS).try_collect().await
    }

    pub(super) async fn fetch_each(
        &self,
        group: &Group,
        space: SpaceId,
        chunks: &[ChunkId],
    ) -> Result<Vec<Fetched>, Refusal> {
        let wanted = held(group, space, chunks).await?;
        let until = Instant::now() + SLICE;

        let read = |(key, len): (ChunkKey, u32)| async move {
            if Instant::now() > until {
                return Ok(Fetched::Pending);
            }
            match self.fetch_one(key, len).await {
                Fetched::Lost(_) if !is_referenced(group, key)? => Err(collected(key.chunk)),
                fetched => Ok(fetched),
            }
        };
        futures::stream::iter(wanted).map(read).buffered(READS).try_collect().await
    }

    async fn fetch_one(&self, key: ChunkKey, len: u32) -> Fetched {
        let locate = || self.copier.storage.locate_here(key.space, key.chunk).map(|located| located.locator);
        if let Some(locator) = locate().filter(|locator| !locator.has_replicas) {
            return self.download(key, locator.location).await;
        }

        match (self.copier.read_members(key, len).await, locate()) {
            (Ok((data, _)), _) => Fetched::Data(data),
            (Err(_), Some(locator)) => self.download(key, locator.location).await,
            (Err(unread), None) => match unread.doubt {
                Some(why) => Fetched::Unavailable(format!("chunk {} cannot be read: {why}", key.chunk)),
                None => Fetched::Lost(format!("chunk {} has no intact replica", key.chunk)),
            },
        }
    }

    async fn download(&self, key: ChunkKey, location: Location) -> Fetched {
        let Some(mut download) = self.join_download(key, location) else {
            tokio::time::sleep(POLL_INTERVAL).await;
            return Fetched::Pending;
        };

        // The state tells what became of the wait.
        let _ = timeout(SLICE, download.wait_for(|fetched| *fetched != Fetched::Pending)).await;
        let fetched = download.borrow().clone();
        if fetched != Fetched::Pending {
            self.downloads.0.lock().remove(&key);
        }
        fetched
    }

    /// `None` if too many are running.
    fn join_download(&self, key: ChunkKey, location: Location) -> Option<watch::Receiver<Fetched>> {
        let mut running = self.downloads.0.lock();
        if running.contains_key(&key) || running.len() >= MAX_DOWNLOADS {
            return running.get(&key).cloned();
        }

        let (result, download) = watch::channel(Fetched::Pending);
        running.insert(key, download.clone());

        let storage = Arc::clone(&self.copier.storage);
        let downloads = Arc::clone(&self.downloads);
        tokio::spawn(async move {
            result.send_replace(storage.fetch_object(key.space, key.chunk, &location).await);
            if timeout(KEEP, result.closed()).await.is_err() {
                downloads.0.lock().remove(&key);
            }
        });
        Some(download)
    }

    /// Chunk ids never repeat, so data under the same id is the same data.
    pub(super) async fn put_back(
        &self,
        sender: Sender,
        group: &Group,
        space: SpaceId,
        chunk: ChunkId,
        data: Bytes,
    ) -> Result<(), Refusal> {
        let state = group.read(|view| machine::chunk_state(view, space, chunk)).await?;
        let ChunkState::Named { pg, len, .. } = state else { return Ok(()) };
        let key = ChunkKey { pg, space, chunk };

        let audit = &self.copier.site.leader.trust_admin.audit;
        audit.changed("heal started", sender.user, format!("chunk {chunk} of space {space}"));

        if self.copier.storage.locate_here(space, chunk).is_some() {
            return self.copier.storage.put_back(space, chunk, data).await;
        }
        if self.copier.read_replica(key, len).await.is_ok() {
            return Ok(());
        }

        self.copier.put_back(space, Copy { chunk, pg, len }, data).await?;
        let until = Instant::now() + REPAIR_TIMEOUT;
        while let Err(refusal) = self.copier.read_replica(key, len).await {
            if Instant::now() > until {
                return Err(Refusal::Unknown { why: format!("chunk {chunk} still cannot be read: {refusal}") });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Where the chunks of a request are, and their lengths.
async fn held(group: &Group, space: SpaceId, chunks: &[ChunkId]) -> Result<Vec<(ChunkKey, u32)>, Refusal> {
    Refusal::check_size("the list of chunks", chunks.len() as u64, MAX_BATCH as u64)?;
    let states = |view: &dyn View| chunks.iter().map(|chunk| machine::chunk_state(view, space, *chunk)).collect();
    let states: Vec<ChunkState> = group.read(states).await?;

    let mut wanted = Vec::new();
    for (chunk, state) in chunks.iter().copied().zip(states) {
        let (ChunkState::Named { pg, len, .. } | ChunkState::Freed { pg, len }) = state else {
            return Err(collected(chunk));
        };
        wanted.push((ChunkKey { pg, space, chunk }, len));
    }

    Refusal::check_size("the chunks", wanted.iter().map(|(_, len)| u64::from(*len)).sum(), MAX_CHUNK.into())?;
    Ok(wanted)
}

fn is_referenced(group: &Group, key: ChunkKey) -> Result<bool, Refusal> {
    let state = group.read_local(|view| machine::chunk_state(view, key.space, key.chunk))?;
    Ok(matches!(state, ChunkState::Named { .. }))
}

/// The error for a chunk that was deleted after its hold had lapsed. It needs no operator: the next image lacks it.
fn collected(chunk: ChunkId) -> Refusal {
    let why =
        format!("chunk {chunk} was deleted, because the transfer paused for minutes or a clock jumped; start it again");
    Refusal::InUse { why }
}
