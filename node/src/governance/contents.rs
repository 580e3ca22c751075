//! Reads and hashes files for an erasure, since the governor may have no right to. Hashing goes on over several
//! requests, so no file is too large for it.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use serde::Deserialize;
use tokio::time::Instant;
use weft_core::access::guard::{ContentId, UnreadFile, VersionTrace, path_key};
use weft_core::limits::MAX_EXTENT;
use weft_core::namespace::inode::ExtentBody;
use weft_core::refusal::Refusal;

use super::Enforcer;
use crate::chunk::index::ChunkKey;

const MAX_MANIFEST_BYTES: u64 = 16 << 20;
/// The most hashes during a search, and after it.
const MAX_HASHES: u64 = 500_000;
const KEPT_HASHES: usize = 10_000;

/// A cache of the first 64 bits of files' SHA-256.
#[derive(Default)]
pub(super) struct Hashes {
    pub(super) done: Mutex<BTreeMap<ContentId, u64>>,
    /// Each with the offset to go on from.
    partial: Mutex<BTreeMap<ContentId, (Context, u64)>>,
}

impl Hashes {
    /// Call it when a search ends.
    pub(super) fn trim(&self) {
        let mut done = self.done.lock();
        let mut partial = self.partial.lock();
        if done.len() + partial.len() > KEPT_HASHES {
            done.clear();
            partial.clear();
        }
    }
}

impl Enforcer {
    /// Stops at the deadline, but always makes progress.
    pub(super) async fn hash_files(&self, files: &[UnreadFile], deadline: Instant) -> Result<(), Refusal> {
        let count = self.hashes.done.lock().len() as u64;
        Refusal::check_size("the list of files to compare", count, MAX_HASHES).inspect_err(|_| self.hashes.trim())?;

        for file in files {
            let partial = self.hashes.partial.lock().get(&file.id).cloned();
            let (mut context, mut offset) = partial.unwrap_or_else(|| (Context::new(&SHA256), 0));
            while offset < file.size {
                let piece = self.read_piece(file, offset).await?;
                context.update(&piece);
                offset += piece.len() as u64;

                if Instant::now() >= deadline {
                    self.hashes.partial.lock().insert(file.id, (context, offset));
                    return Ok(());
                }
                tokio::task::yield_now().await;
            }

            let prefix: [u8; 8] = context.finish().as_ref()[..8].try_into().expect("eight bytes");
            self.hashes.done.lock().insert(file.id, u64::from_be_bytes(prefix));
            self.hashes.partial.lock().remove(&file.id);
        }
        Ok(())
    }

    /// Adds the files that a manifest lists and, unless the trace has a source, those of its registration.
    pub(super) async fn read_manifest(&self, file: &UnreadFile, trace: &mut VersionTrace) -> Result<(), Refusal> {
        Refusal::check_size("the manifest", file.size, MAX_MANIFEST_BYTES)?;
        let mut bytes: Vec<u8> = Vec::new();
        while (bytes.len() as u64) < file.size {
            let piece = self.read_piece(file, bytes.len() as u64).await?;
            bytes.extend_from_slice(&piece);
        }
        let manifest: Manifest =
            serde_json::from_slice(&bytes).map_err(|error| Refusal::Invalid { why: error.to_string() })?;

        if trace.sources.is_empty()
            && let Some(from) = manifest.registration
        {
            trace.sources = vec![from.source, format!("models:/{}", from.model_id)];
        }
        trace.files = Some(manifest.files.iter().filter_map(Entry::key_and_hash).collect());
        Ok(())
    }

    /// At least one byte, from an offset within the file.
    async fn read_piece(&self, file: &UnreadFile, offset: u64) -> Result<Bytes, Refusal> {
        let zeroes = |len: u64| Bytes::from(vec![0_u8; len.min(MAX_EXTENT) as usize]);
        let next = file.extents.partition_point(|extent| extent.offset + u64::from(extent.len) <= offset);
        let Some(extent) = file.extents.get(next) else { return Ok(zeroes(file.size - offset)) };
        if extent.offset > offset {
            return Ok(zeroes(extent.offset - offset));
        }

        let (data, start) = match &extent.body {
            ExtentBody::Inline(data) => (data.clone(), 0),
            ExtentBody::Zero => (zeroes(u64::from(extent.len)), 0),
            ExtentBody::Chunk { chunk, pg, at, chunk_len } => {
                let key = ChunkKey { pg: *pg, space: file.space, chunk: *chunk };
                (Box::pin(self.copier.read(key, *chunk_len)).await?.0, *at as usize)
            }
        };

        let end = start + extent.len as usize;
        if end > data.len() {
            return Err(Refusal::Invalid { why: "an extent is longer than its data".into() });
        }
        Ok(data.slice(start + (offset - extent.offset) as usize..end))
    }
}

#[derive(Deserialize)]
struct Manifest {
    registration: Option<Registration>,
    files: Vec<Entry>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Registration {
    source: String,
    model_id: String,
}

#[derive(Deserialize)]
struct Entry {
    path: String,
    sha256: Option<String>,
}

impl Entry {
    fn key_and_hash(&self) -> Option<(u64, u64)> {
        let hash = u64::from_str_radix(self.sha256.as_ref()?.get(..16)?, 16).ok()?;
        Some((path_key(&self.path), hash))
    }
}
