//! Reads and hashes files for an erasure, since the governor may have no right to. Both go on over several requests,
//! so no file is too large for that, and no disk too slow.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use serde::Deserialize;
use tokio::time::Instant;
use weft_core::access::guard::{ContentId, FoundVersion, UnreadFile};
use weft_core::limits::MAX_EXTENT;
use weft_core::namespace::inode::ExtentBody;
use weft_core::refusal::Refusal;

use super::{Enforcer, run_inputs};
use crate::chunk::index::ChunkKey;
use crate::meta::copier::Copier;

/// The length of one read, and so of the longest manifest whose files are known.
const READ_BYTES: u64 = 16 << 20;
/// The most reads that are kept for a later request.
const MAX_READS: usize = 4;
/// Hashing yields after this many bytes.
const SLICE_BYTES: usize = 1 << 20;
/// A file of which this many contents have been read, besides those that its space keeps, is being written.
const MAX_CONTENTS: usize = 100;
/// The most hashes during a search, and after it.
const MAX_HASHES: u64 = 500_000;
const KEPT_HASHES: usize = 10_000;
const DIGEST_BYTES: usize = "sha256:".len() + 64;
/// No run or logged model has a longer id.
const MAX_ID_BYTES: usize = 64;
/// Of the runs among a version's inputs. Each record of its tombstone repeats them.
const MAX_RUNS_BYTES: usize = 16 << 10;
/// Begins a manifest's list of files, which comes last.
const FILES: &[u8] = b",\n  \"files\": [";

/// A file, and an offset in it.
type ReadKey = (ContentId, u64);
type Read = Shared<BoxFuture<'static, Result<Bytes, Refusal>>>;

/// A cache of the first 64 bits of files' SHA-256.
#[derive(Default)]
pub(super) struct Hashes {
    pub(super) done: Mutex<BTreeMap<ContentId, u64>>,
    /// Each with the offset to go on from.
    partial: Mutex<BTreeMap<ContentId, (Context, u64)>>,
    /// Oldest first.
    reads: Mutex<VecDeque<(ReadKey, Read)>>,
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

    /// The hash so far, and the offset to go on from. Fails for a file that changes faster than it is hashed.
    fn resume(&self, id: ContentId, other_contents: usize) -> Result<(Context, u64), Refusal> {
        let mut done = self.done.lock();
        let mut partial = self.partial.lock();

        let (volume, file, _) = id;
        let all = (volume, file, 0)..=(volume, file, u64::MAX);
        if done.range(all.clone()).count() + partial.range(all.clone()).count() > MAX_CONTENTS + other_contents {
            done.retain(|other, _| !all.contains(other));
            partial.retain(|other, _| !all.contains(other));
            return Err(Refusal::InUse { why: "a file there keeps changing: stop its writer".into() });
        }
        Ok(partial.entry(id).or_insert_with(|| (Context::new(&SHA256), 0)).clone())
    }

    /// Starts a read in a task of its own, or joins the one that an earlier request has started. `None` at the deadline.
    async fn join_read(
        &self,
        key: ReadKey,
        read: impl Future<Output = Result<Bytes, Refusal>> + Send + 'static,
        deadline: Instant,
    ) -> Result<Option<Bytes>, Refusal> {
        let running = {
            let mut reads = self.reads.lock();
            if let Some((_, running)) = reads.iter().find(|(other, _)| *other == key) {
                running.clone()
            } else {
                // The oldest result has no taker, or its taker reads again.
                if reads.len() >= MAX_READS {
                    let finished = reads.iter().position(|(_, each)| each.peek().is_some());
                    reads.remove(finished.ok_or(Refusal::Busy { retry_after_ms: 500 })?);
                }

                let running: Read = read.boxed().shared();
                tokio::spawn(running.clone());
                reads.push_back((key, running.clone()));
                running
            }
        };

        let Ok(result) = tokio::time::timeout_at(deadline, running).await else { return Ok(None) };
        self.reads.lock().retain(|(other, _)| *other != key);
        // The client would take most refusals as being about this node, and try others.
        result.map(Some).map_err(|why| Refusal::offline(format!("a file cannot be read, see `weft fsck`: {why}")))
    }
}

impl Enforcer {
    /// Stops at the deadline.
    pub(super) async fn hash_files(&self, files: &[UnreadFile], deadline: Instant) -> Result<(), Refusal> {
        let count = self.hashes.done.lock().len() as u64;
        Refusal::check_size("the list of files to compare", count, MAX_HASHES).inspect_err(|_| self.hashes.trim())?;

        for file in files {
            let (mut context, mut offset) = self.hashes.resume(file.id, file.other_contents)?;
            while offset < file.size {
                if Instant::now() >= deadline {
                    return Ok(());
                }
                let read = read_from(self.copier.clone(), file.clone(), offset);
                let Some(bytes) = self.hashes.join_read((file.id, offset), read, deadline).await? else {
                    return Ok(());
                };

                for slice in bytes.chunks(SLICE_BYTES) {
                    context.update(slice);
                    tokio::task::yield_now().await;
                }
                offset += bytes.len() as u64;
                self.hashes.partial.lock().insert(file.id, (context.clone(), offset));
            }

            let prefix: [u8; 8] = context.finish().as_ref()[..8].try_into().expect("eight bytes");
            self.hashes.done.lock().insert(file.id, u64::from_be_bytes(prefix));
            self.hashes.partial.lock().remove(&file.id);
        }
        Ok(())
    }

    /// The run in a `model.json`: empty if it names none, and `None` if it is still being read at the deadline.
    pub(super) async fn read_run_id(&self, file: &UnreadFile, deadline: Instant) -> Result<Option<String>, Refusal> {
        let read = read_from(self.copier.clone(), file.clone(), 0);
        let Some(bytes) = self.hashes.join_read((file.id, 0), read, deadline).await? else { return Ok(None) };
        match serde_json::from_slice::<LoggedModel>(&bytes) {
            Ok(model) if model.run_id.len() <= MAX_ID_BYTES => Ok(Some(model.run_id)),
            _ => Ok(Some(String::new())),
        }
    }

    /// Adds what a manifest tells. Returns false if it is still being read at the deadline.
    pub(super) async fn read_manifest(
        &self,
        file: &UnreadFile,
        found: &mut FoundVersion,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let read = read_from(self.copier.clone(), file.clone(), 0);
        let Some(bytes) = self.hashes.join_read((file.id, 0), read, deadline).await? else { return Ok(false) };
        describe(&bytes, file.size, found);
        Ok(true)
    }
}

/// Empty if the manifest is malformed.
pub(crate) async fn read_digest(copier: Copier, manifest: UnreadFile) -> Result<String, Refusal> {
    let size = manifest.size;
    let bytes = read_from(copier, manifest, 0).await?;

    let mut found = FoundVersion::default();
    describe(&bytes, size, &mut found);
    Ok(found.digest)
}

/// Adds the digest, the sources and the files from the first bytes of a manifest. A malformed one adds nothing.
fn describe(bytes: &[u8], size: u64, found: &mut FoundVersion) {
    let is_whole = bytes.len() as u64 == size;
    let parsed = if is_whole {
        serde_json::from_slice::<Manifest>(bytes)
    } else {
        let Some(end) = bytes.windows(FILES.len()).position(|window| window == FILES) else { return };
        serde_json::from_slice::<Manifest>(&[&bytes[..end], FILES, b"]}".as_slice()].concat())
    };
    let Ok(manifest) = parsed else { return };

    if manifest.digest.len() == DIGEST_BYTES {
        found.digest = manifest.digest;
    }

    let trace = &mut found.trace;
    if let Some(from) = manifest.registration {
        if trace.sources.is_empty() {
            trace.sources.push(from.source);
        }
        for (scheme, id) in [("models", from.model_id), ("runs", from.run_id)] {
            if (1..=MAX_ID_BYTES).contains(&id.len()) {
                trace.sources.push(format!("{scheme}:/{id}"));
            }
        }
    } else {
        let inputs = manifest.inputs.iter().map(|input| &input.path).chain(&manifest.external_inputs);
        let runs: BTreeSet<String> = inputs.map(String::as_str).filter_map(run_inputs::as_source).collect();
        if runs.iter().map(String::len).sum::<usize>() > MAX_RUNS_BYTES {
            return;
        }
        trace.sources.extend(runs);
    }

    // Without a source, no files need to be compared.
    if is_whole || trace.sources.is_empty() {
        trace.files = Some(manifest.files.iter().filter_map(Entry::size_and_hash).collect());
    }
}

/// At least [`READ_BYTES`], or the rest of the file.
async fn read_from(copier: Copier, file: UnreadFile, start: u64) -> Result<Bytes, Refusal> {
    let len = READ_BYTES.min(file.size - start);
    let mut bytes: Vec<u8> = Vec::with_capacity(len as usize);
    while (bytes.len() as u64) < len {
        let piece = read_piece(&copier, &file, start + bytes.len() as u64).await?;
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes.into())
}

/// At least one byte, from an offset within the file.
async fn read_piece(copier: &Copier, file: &UnreadFile, offset: u64) -> Result<Bytes, Refusal> {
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
            (Box::pin(copier.read(key, *chunk_len)).await?.0, *at as usize)
        }
    };

    let end = start + extent.len as usize;
    if end > data.len() {
        return Err(Refusal::Invalid { why: "an extent is longer than its data".into() });
    }
    Ok(data.slice(start + (offset - extent.offset) as usize..end))
}

#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    digest: String,
    registration: Option<Registration>,
    #[serde(default)]
    inputs: Vec<Input>,
    #[serde(default)]
    external_inputs: Vec<String>,
    files: Vec<Entry>,
}

#[derive(Deserialize)]
struct Input {
    #[serde(default)]
    path: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Registration {
    source: String,
    model_id: String,
    run_id: String,
}

#[derive(Deserialize)]
struct LoggedModel {
    run_id: String,
}

#[derive(Deserialize)]
struct Entry {
    size: Option<u64>,
    sha256: Option<String>,
}

impl Entry {
    fn size_and_hash(&self) -> Option<(u64, u64)> {
        let hash = u64::from_str_radix(self.sha256.as_ref()?.get(..16)?, 16).ok()?;
        Some((self.size.filter(|size| *size > 0)?, hash))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weft_core::governance::hints::Birth;
    use weft_core::ids::{Ino, VolumeId};
    use weft_core::time::Timestamp;

    use super::*;

    fn content(version: u64) -> ContentId {
        (VolumeId(1), Birth { ino: Ino(2), time: Timestamp::default() }, version)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_read_outlasts_its_request() {
        let hashes = Hashes::default();
        for expected in [None, None, Some(Bytes::new())] {
            let slow = tokio::time::sleep(Duration::from_secs(5)).map(|()| Ok(Bytes::new()));
            let deadline = Instant::now() + Duration::from_secs(2);
            assert_eq!(hashes.join_read((content(0), 0), slow, deadline).await, Ok(expected));
        }
    }

    #[test]
    fn the_start_of_a_long_manifest_tells_whether_it_has_a_run() {
        let trace = |head: &str| {
            let mut found = FoundVersion::default();
            describe(&[head.as_bytes(), FILES].concat(), 2 * READ_BYTES, &mut found);
            found.trace
        };
        assert_eq!(trace(r#"{"format": 1"#).files, Some(Vec::new()));

        let registered = trace(r#"{"registration": {"source": "s", "run_id": "r"}"#);
        assert_eq!(registered.sources, ["s", "runs:/r"]);
        assert_eq!(registered.files, None);
    }

    #[test]
    fn a_file_that_keeps_changing_is_refused_until_it_rests() {
        let hashes = Hashes::default();
        let refused = (0..1000).find(|version| hashes.resume(content(*version), 0).is_err()).unwrap();
        assert!(hashes.resume(content(refused), 0).is_ok());
        assert!((0..1000).all(|version| hashes.resume(content(version), 999).is_ok()), "snapshots keep these");
    }
}
