//! Packs: sealed chunks, one after the other, so that small ones do not need an object each.

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt};
use weft_core::ids::ChunkId;

use crate::error::Result;
use crate::format::{INDEX, PACKS, PackIndex, PackedChunk};
use crate::merged::IndexedPack;
use crate::repository::{Repository, new_name};
use crate::seal::random;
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

/// The batch of a pack or an index; empty for those of Weft 0.2.1.
pub(crate) fn batch_of(name: &str) -> &str {
    name.split_once('-').map_or("", |(_, batch)| batch)
}

impl Repository {
    /// Stores chunks in a new batch of packs.
    pub(crate) async fn write_packs(
        &self,
        chunks: impl Stream<Item = Result<Vec<Sealed>>>,
        transfer: &Transfer,
    ) -> Result<Vec<IndexedPack>> {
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

        let batch = hex::encode(random::<8>());
        let write = |pack| self.write_pack(format!("{}-{batch}", new_name()), pack);
        packs.map_ok(write).try_buffer_unordered(UPLOADS).try_collect().await
    }

    async fn write_pack(&self, name: String, pack: Vec<Sealed>) -> Result<IndexedPack> {
        let packed = |(chunk, sealed): &Sealed| PackedChunk::new(*chunk, sealed.len() as u32);
        let index = PackIndex { chunks: pack.iter().map(packed).collect() };

        self.store.put(&format!("{PACKS}/{name}"), pack.into_iter().map(|(_, sealed)| sealed).collect()).await?;
        let index_bytes = self.write(&format!("{INDEX}/{name}"), index.clone(), &Transfer::default()).await?;
        Ok(IndexedPack { name, index, index_bytes })
    }
}
