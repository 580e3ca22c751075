//! Moves chunks between another site and this cluster's chunk servers.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};
use weft_core::mirror::copies::Copy;
use weft_core::refusal::Refusal;
use weft_core::site::MemberState;

use super::Mirrors;
use super::link::{Link, RemoteChunk};
use crate::chunk::index::ChunkKey;
use crate::chunk::{RateLimiter, read_from_member};
use crate::meta::Group;
use crate::meta::upload::{Upload, upload};

/// Attempts to store a chunk, each under a new id, before the error is returned.
const TRIES: u32 = 6;
const BACKOFF: Duration = Duration::from_millis(200);
/// Timeout of a local read. After it, as after a local error, all members are tried.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The session under which a mirror uploads chunks and commits references to them.
pub(super) struct Uploader {
    pub(super) client: ClientId,
    pub(super) space: SpaceId,
    /// Replication factor.
    pub(super) factor: u8,
    /// The last chunk counter issued, and the counters that may still be referenced.
    numbers: Mutex<(u64, BTreeSet<u64>)>,
}

impl Uploader {
    /// Opens a session for a volume.
    pub(super) async fn open(
        mirrors: &Mirrors,
        group: &Group,
        space: SpaceId,
        factor: u8,
    ) -> Result<Uploader, Refusal> {
        let client = mirrors.site.client_id().await?;
        group.propose(None, Command::OpenSession { client, space }).await?;
        let made = Uploader { client, space, factor, numbers: Mutex::default() };
        made.keep_alive(group);
        Ok(made)
    }

    /// Registers the session as live, with its `named_below` watermark. A leader forgets both when it loses leadership.
    pub(super) fn keep_alive(&self, group: &Group) {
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

    /// Resets the pending counters to those of `stored`. Call only when no upload is in flight.
    pub(super) fn only(&self, stored: impl Iterator<Item = ChunkId>) {
        let stored = stored.filter(|chunk| chunk.client == self.client).map(|chunk| chunk.counter).collect();
        self.numbers.lock().1 = stored;
    }

    fn next(&self) -> ChunkId {
        let mut numbers = self.numbers.lock();
        numbers.0 += 1;
        let counter = numbers.0;
        numbers.1.insert(counter);
        ChunkId { client: self.client, counter }
    }

    /// Records that a chunk is now referenced or never will be.
    pub(super) fn settle(&self, chunk: ChunkId) {
        if chunk.client == self.client {
            self.numbers.lock().1.remove(&chunk.counter);
        }
    }
}

/// Why a chunk fetch failed.
pub(super) enum FetchError {
    /// The link broke, or the other site cannot supply the chunk. Holds the data received so far.
    Remote(Refusal, BytesMut),
    /// The chunk cannot be stored in this cluster.
    Local(Refusal),
}

impl Mirrors {
    /// Fetches the rest of a chunk after `got`, and stores the chunk.
    pub(super) async fn fetch(
        &self,
        link: &Link,
        there: RemoteChunk,
        mut got: BytesMut,
        pace: &RateLimiter,
        uploader: &Uploader,
    ) -> Result<Copy, FetchError> {
        if let Err(why) = link.chunk(there, &mut got, pace).await {
            return Err(FetchError::Remote(why, got));
        }
        self.store(got.freeze(), uploader).await.map_err(FetchError::Local)
    }

    /// Copies a chunk that this cluster already has in another space.
    pub(super) async fn copy(&self, key: ChunkKey, len: u32, uploader: &Uploader) -> Result<Copy, Refusal> {
        let (data, _) = self.read(key, len).await?;
        self.store(data, uploader).await
    }

    async fn store(&self, data: Bytes, uploader: &Uploader) -> Result<Copy, Refusal> {
        let len = data.len() as u32;
        let mut tries = 0;
        loop {
            let chunk = uploader.next();
            let map = self.map.get();
            let what = Upload { space: uploader.space, chunk, factor: uploader.factor, data: data.clone() };
            match upload(&self.peers, self.chunks.as_ref(), &map, &*self.rng, what).await {
                Ok(pg) => return Ok(Copy { chunk, pg: PgId(pg), len }),
                Err(refusal) => {
                    uploader.settle(chunk);
                    tries += 1;
                    if tries == TRIES {
                        return Err(map.no_room(uploader.factor).unwrap_or(refusal));
                    }
                }
            }
            tokio::time::sleep(BACKOFF * tries).await;
        }
    }

    /// Reads a chunk of this cluster, with its checksums, from any member that has it.
    pub(super) async fn read(&self, key: ChunkKey, len: u32) -> Result<(Bytes, Vec<u32>), Refusal> {
        let unknown = || Refusal::Unknown { why: format!("placement group {} is not known", key.pg) };
        let pg = self.map.pg(key.pg).ok_or_else(unknown)?;
        let mut last = Refusal::Unknown { why: format!("placement group {} has no member", key.pg) };
        if let Some(own) = self.chunks.as_ref().filter(|own| pg.members.iter().any(|member| own.is(member.replica)))
            && let Ok(Ok(read)) = tokio::time::timeout(LOCAL_READ_TIMEOUT, own.read_here(key, len)).await
        {
            return Ok(read);
        }
        for state in [MemberState::Serving, MemberState::Leaving, MemberState::Behind, MemberState::Away] {
            for member in pg.members.iter().filter(|member| member.state == state) {
                match read_from_member(&self.peers, key, len, member.replica).await {
                    Ok(chunk) => return Ok((chunk.data, chunk.sums)),
                    Err(refusal) => last = refusal,
                }
            }
        }
        Err(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_upload_does_not_hold_back_the_watermark() {
        let uploader = Uploader { client: ClientId(5), space: SpaceId(1), factor: 1, numbers: Mutex::default() };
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
