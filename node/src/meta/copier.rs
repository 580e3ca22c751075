//! Reads and stores whole chunks on behalf of a group's leader, for mirrors and for changes of replication.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use weft_core::checksum::block_sums;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};
use weft_core::machine::ReferencedChunk;
use weft_core::mirror::copies::Copy;
use weft_core::namespace::relocate;
use weft_core::refusal::Refusal;
use weft_core::site::MemberState;
use weft_core::storage::locator;
use weft_proto::pb::Reach;
use weft_proto::rate::RateLimiter;

use super::Group;
use super::upload::{Upload, upload, upload_to};
use crate::chunk::index::ChunkKey;
use crate::chunk::read_from_member;
use crate::chunk::service::ChunkService;
use crate::env::Rng;
use crate::map::SharedMap;
use crate::peers::Peers;
use crate::site::service::SiteService;
use crate::storage::Storage;

/// Attempts to store a chunk, each under a new id, before the error is returned.
const TRIES: u32 = 6;
const BACKOFF: Duration = Duration::from_millis(200);
/// Timeout of a local read. After it, as after a local error, all members are tried.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The most chunks that an uploader remembers as intact.
const MAX_INTACT: usize = 16_384;

/// The session under which a leader uploads chunks and commits references to them.
pub(crate) struct Uploader {
    pub(crate) client: ClientId,
    pub(crate) space: SpaceId,
    /// The replication factor when the session was opened.
    pub(crate) factor: u8,
    /// The last chunk counter issued, and the counters that may still be referenced.
    numbers: Mutex<(u64, BTreeSet<u64>)>,
    /// The chunks that were stored or read lately, so that one which many records share is not read for each.
    intact: Mutex<BTreeSet<ChunkId>>,
}

impl Uploader {
    /// Opens a session for a volume.
    pub(crate) async fn open(copier: &Copier, group: &Group, space: SpaceId, factor: u8) -> Result<Uploader, Refusal> {
        let client = copier.site.client_id().await?;
        group.propose(None, Command::OpenSession { client, space }).await?;
        let numbers = Mutex::new((first_counter(&*copier.rng), BTreeSet::new()));
        let uploader = Uploader { client, space, factor, numbers, intact: Mutex::default() };
        uploader.keep_alive(group);
        Ok(uploader)
    }

    /// Registers the session as live, with its `named_below` watermark. A leader forgets both when it loses leadership.
    pub(crate) fn keep_alive(&self, group: &Group) {
        let below = self.named_below();
        let mut sessions = group.sessions().lock();
        sessions.own((self.client, self.space));
        sessions.named_below((self.client, self.space), below);
    }

    /// The watermark: each lower counter is already referenced or never will be.
    fn named_below(&self) -> u64 {
        let numbers = self.numbers.lock();
        numbers.1.first().copied().unwrap_or(numbers.0 + 1)
    }

    /// Resets the pending counters to those of `stored`, and forgets which chunks were intact. Call only when no upload
    /// is in flight.
    pub(crate) fn only(&self, stored: impl Iterator<Item = ChunkId>) {
        let stored = stored.filter(|chunk| chunk.client == self.client).map(|chunk| chunk.counter).collect();
        self.numbers.lock().1 = stored;
        self.intact.lock().clear();
    }

    fn note_intact(&self, chunk: ChunkId) {
        let mut intact = self.intact.lock();
        if intact.len() >= MAX_INTACT {
            intact.clear();
        }
        intact.insert(chunk);
    }

    /// Ends the session. If that fails, the next leader does, because it did not open it.
    pub(crate) async fn end(&self, group: &Group) -> Result<(), Refusal> {
        group.propose(None, Command::EndSession { client: self.client, space: self.space }).await.map(drop)
    }

    /// A new id, which stays open until it is settled.
    pub(crate) fn next(&self) -> ChunkId {
        let mut numbers = self.numbers.lock();
        numbers.0 += 1;
        let counter = numbers.0;
        numbers.1.insert(counter);
        ChunkId { client: self.client, counter }
    }

    /// Records that a chunk is now referenced or never will be.
    pub(crate) fn settle(&self, chunk: ChunkId) {
        if chunk.client == self.client {
            self.numbers.lock().1.remove(&chunk.counter);
        }
    }
}

/// Reads and stores chunks for the leaders of this node.
#[derive(Clone)]
pub(crate) struct Copier {
    pub(crate) map: SharedMap,
    pub(crate) peers: Peers,
    /// The chunk server of this node, if it has one.
    pub(crate) chunks: Option<ChunkService>,
    pub(crate) rng: Arc<dyn Rng>,
    /// Allocates client ids.
    pub(crate) site: SiteService,
    pub(crate) storage: Arc<Storage>,
}

/// The chunk counter before a client's first. It is random, so that chunk ids stay distinct even if a client id repeats.
pub(super) fn first_counter(rng: &dyn Rng) -> u64 {
    rng.roll() >> 2
}

impl Copier {
    /// The replication factor of a space.
    pub(crate) fn factor_of(&self, space: SpaceId) -> Option<u8> {
        self.map.index().volumes_of(space).find(|volume| !volume.deleting).map(|volume| volume.replication)
    }

    /// Copies a chunk of this cluster into the uploader's space.
    pub(crate) async fn copy(&self, key: ChunkKey, len: u32, uploader: &Uploader) -> Result<Copy, Refusal> {
        let (data, _) = self.read(key, len).await?;
        self.store(data, uploader).await
    }

    /// Stores a chunk with the present replication factor of its space.
    pub(crate) async fn store(&self, data: Bytes, uploader: &Uploader) -> Result<Copy, Refusal> {
        let len = data.len() as u32;
        let mut tries = 0;
        loop {
            let chunk = uploader.next();
            let map = self.map.get();
            let factor = self.factor_of(uploader.space).unwrap_or(uploader.factor);
            let what = Upload { space: uploader.space, chunk, factor, data: data.clone() };
            match upload(&self.peers, self.chunks.as_ref(), &map, &*self.rng, what).await {
                Ok(pg) => {
                    uploader.note_intact(chunk);
                    return Ok(Copy { chunk, pg: PgId(pg), len });
                }
                Err(refusal) => {
                    uploader.settle(chunk);
                    tries += 1;
                    if tries == TRIES {
                        return Err(map.no_room(factor).unwrap_or(refusal));
                    }
                }
            }
            tokio::time::sleep(BACKOFF * tries).await;
        }
    }

    /// Whether a referenced chunk may get further references: its record is no proof that its data can be read. If not,
    /// it needs [`Copier::put_back`]. A chunk that a lazy mirror leaves at its source is not checked.
    ///
    /// # Errors
    /// It is in a tier, which does not supply it.
    pub(crate) async fn is_intact(&self, copy: Copy, uploader: &Uploader) -> Result<bool, Refusal> {
        let space = uploader.space;
        let located = self.storage.locate_here(space, copy.chunk);
        let is_at_source = located.is_some_and(|located| located.locator.location.tier().is_none());
        let is_known = uploader.intact.lock().contains(&copy.chunk);
        if is_at_source || is_known {
            return Ok(true);
        }

        match self.read(ChunkKey { pg: copy.pg, space, chunk: copy.chunk }, copy.len).await {
            Ok(_) => {
                uploader.note_intact(copy.chunk);
                Ok(true)
            }
            Err(refusal) if located.is_some() => Err(refusal),
            Err(_) => Ok(false),
        }
    }

    /// Stores the data of a lost or corrupt chunk again under its id, which repairs every record that references it.
    /// Intact replicas stay as they are, and if the chunk was freed meanwhile, the orphan scan deletes it.
    pub(crate) async fn put_back(&self, space: SpaceId, copy: Copy, data: Bytes) -> Result<(), Refusal> {
        let chunk = copy.chunk;
        if data.len() != copy.len as usize {
            return Err(Refusal::Invalid { why: format!("chunk {chunk} and its original differ in length") });
        }

        let map = self.map.get();
        let unserved = || Refusal::Unknown { why: format!("placement group {} has no serving member", copy.pg) };
        let pg = map.pg(copy.pg).ok_or_else(unserved)?;
        let to = pg.members.iter().find(|member| member.state == MemberState::Serving).ok_or_else(unserved)?;

        let what = Upload { space, chunk, factor: pg.factor, data };
        match upload_to(&self.peers, self.chunks.as_ref(), &map, pg, to.replica, what).await {
            Ok(()) => {
                tracing::warn!(%chunk, %space, pg = %copy.pg, "stored an unreadable chunk again, from its original");
                Ok(())
            }
            Err(refusal) => Err(Refusal::Unknown {
                why: format!(
                    "chunk {chunk} can neither be read nor stored again; see `weft cluster status`: {refusal}"
                ),
            }),
        }
    }

    /// Returns `copy`, an earlier copy of `old`, once it is intact.
    pub(crate) async fn reuse(&self, old: ReferencedChunk, copy: Copy, uploader: &Uploader) -> Result<Copy, Refusal> {
        if !self.is_intact(copy, uploader).await? {
            let space = uploader.space;
            let (data, _) = self.read(ChunkKey { pg: old.pg, space, chunk: old.chunk }, old.len).await?;
            self.put_back(space, copy, data).await?;
        }
        Ok(copy)
    }

    /// Opens a session with the present replication factor of a space.
    pub(crate) async fn open_session(&self, group: &Group, space: SpaceId) -> Result<Uploader, Refusal> {
        Uploader::open(self, group, space, self.factor_of(space).unwrap_or(1)).await
    }

    /// A replicated copy of a chunk that has a locator. An earlier step may have made one for other records.
    pub(crate) async fn recall(
        &self,
        group: &Group,
        old: ReferencedChunk,
        uploader: &Uploader,
        pace: &RateLimiter,
    ) -> Result<Copy, Refusal> {
        let space = uploader.space;
        if let Some(copy) = group.read_local(|view| relocate::newest_copy(view, space, old.chunk))?
            && group.read_local(|view| locator::get(view, space, copy.chunk))?.is_none()
        {
            return self.reuse(old, copy, uploader).await;
        }
        if let Some(refusal) = self.map.get().no_room(uploader.factor) {
            return Err(refusal);
        }

        pace.wait(old.len.into()).await;
        self.copy(ChunkKey { pg: old.pg, space, chunk: old.chunk }, old.len, uploader).await
    }

    /// Reads a chunk of this cluster, with its checksums, wherever it is. This node must have a replica of its group.
    pub(crate) async fn read(&self, key: ChunkKey, len: u32) -> Result<(Bytes, Vec<u32>), Refusal> {
        let locate = || self.storage.locate_here(key.space, key.chunk);
        let located = match locate().filter(|located| !located.locator.has_replicas) {
            Some(located) => located,
            None => match self.read_replica(key, len).await {
                Ok(read) => return Ok(read),
                Err(refusal) => locate().ok_or(refusal)?,
            },
        };

        let data = Box::pin(self.storage.fetch(key.space, key.chunk, &located)).await?;
        let sums = block_sums(key.chunk, 0, &data);
        Ok((data, sums))
    }

    /// Reads a chunk from any member that has a replica of it.
    pub(crate) async fn read_replica(&self, key: ChunkKey, len: u32) -> Result<(Bytes, Vec<u32>), Refusal> {
        self.read_members(key, len).await.map_err(|unread| unread.last)
    }

    /// As [`Copier::read_replica`], and tells a lost chunk from one that is out of reach.
    pub(crate) async fn read_members(&self, key: ChunkKey, len: u32) -> Result<(Bytes, Vec<u32>), Unread> {
        let Some(pg) = self.map.pg(key.pg) else {
            let why = format!("placement group {} is not known", key.pg);
            return Err(Unread { last: Refusal::Unknown { why: why.clone() }, doubt: Some(why) });
        };
        if let Some(own) = self.chunks.as_ref().filter(|own| pg.members.iter().any(|member| own.is(member.replica)))
            && let Ok(Ok(read)) = tokio::time::timeout(LOCAL_READ_TIMEOUT, own.read_here(key, len)).await
        {
            return Ok(read);
        }

        let mut last = Refusal::Unknown { why: format!("placement group {} has no member", key.pg) };
        let mut doubt = None;
        for state in [MemberState::Serving, MemberState::Leaving, MemberState::Behind, MemberState::Away] {
            for member in pg.members.iter().filter(|member| member.state == state) {
                last = match read_from_member(&self.peers, key, len, member.replica, Reach::Replica).await {
                    Ok(chunk) => return Ok((chunk.data, chunk.sums)),
                    Err(refusal) => refusal,
                };

                let was_replaced = self.map.get().node_of(member.replica).is_none();
                if !was_replaced && !matches!(last, Refusal::NoChunk | Refusal::BadSum { .. }) {
                    doubt = Some(format!("node {}: {last}", member.replica.node));
                }
            }
        }

        if self.map.pg(key.pg).is_none_or(|now| now.epoch != pg.epoch) {
            doubt = Some(format!("placement group {} has changed meanwhile", key.pg));
        }
        Err(Unread { last, doubt })
    }
}

/// Why no replica of a chunk was read.
pub(crate) struct Unread {
    last: Refusal,
    /// Why that does not prove the chunk lost.
    pub(crate) doubt: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_upload_does_not_hold_back_the_watermark() {
        let uploader = Uploader {
            client: ClientId(5),
            space: SpaceId(1),
            factor: 1,
            numbers: Mutex::default(),
            intact: Mutex::default(),
        };
        let chunks: Vec<ChunkId> = std::iter::repeat_with(|| uploader.next()).take(4).collect();
        uploader.settle(chunks[1]);
        assert_eq!(uploader.named_below(), 1);
        // The first chunk was being stored when the transfer ended.
        uploader.only(chunks[2..3].iter().copied());
        assert_eq!(uploader.named_below(), 3);
        uploader.settle(chunks[2]);
        assert_eq!(uploader.named_below(), 5);
    }
}
