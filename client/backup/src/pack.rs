//! Packs: sealed chunks, one after the other, so that small ones do not need an object each.

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt};
use weft_core::ids::ChunkId;

use crate::error::Result;
use crate::format::{INDEX, PACKS, PackIndex, PackedChunk};
use crate::repository::{Repository, new_name};
use crate::transfer::Transfer;

const PACK_BYTES: u64 = 16 << 20;
/// Under a rate limit a pack takes about this long, since an interrupted backup loses the unfinished ones.
const LIMITED_PACK_S: u64 = 1;
const MIN_PACK_BYTES: u64 = 1 << 20;
const UPLOADS: usize = 3;

/// A chunk, sealed under its [`label`].
pub(crate) type Sealed = (ChunkId, Bytes);

pub(crate) fn label(chunk: ChunkId) -> String {
    format!("chunk {chunk}")
}

impl Repository {
    /// Stores chunks in new packs. Returns the bytes added.
    pub(crate) async fn write_packs(
        &self,
        chunks: impl Stream<Item = Result<Vec<Sealed>>>,
        transfer: &Transfer,
    ) -> Result<u64> {
        let full =
            transfer.bytes_per_s().map_or(PACK_BYTES, |rate| (rate * LIMITED_PACK_S).clamp(MIN_PACK_BYTES, PACK_BYTES));
        let packs = futures::stream::try_unfold(Box::pin(chunks.fuse()), |mut chunks| async move {
            let mut pack: Vec<Sealed> = Vec::new();
            let mut bytes = 0;
            while bytes < full
                && let Some(more) = chunks.try_next().await?
            {
                let added = more.iter().map(|(_, sealed)| sealed.len() as u64).sum();
                transfer.pace(added).await;
                bytes += added;
                pack.extend(more);
            }
            Ok((!pack.is_empty()).then_some((pack, chunks)))
        });

        let written = packs.map_ok(|pack| self.write_pack(pack)).try_buffer_unordered(UPLOADS);
        written.try_fold(0, |sum, bytes| async move { Ok(sum + bytes) }).await
    }

    async fn write_pack(&self, pack: Vec<Sealed>) -> Result<u64> {
        let packed = |(chunk, sealed): &Sealed| PackedChunk {
            client: chunk.client.0,
            counter: chunk.counter,
            stored_bytes: sealed.len() as u32,
        };
        let index = PackIndex { chunks: pack.iter().map(packed).collect() };
        let bytes: u64 = index.chunks.iter().map(|packed| u64::from(packed.stored_bytes)).sum();

        let name = new_name();
        self.store.put(&format!("{PACKS}/{name}"), pack.into_iter().map(|(_, sealed)| sealed).collect()).await?;
        Ok(bytes + self.write(&format!("{INDEX}/{name}"), index, &Transfer::default()).await?)
    }
}
