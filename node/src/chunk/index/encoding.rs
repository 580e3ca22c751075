//! The keys and values of a chunk index in an ordered key-value engine.
#![allow(clippy::disallowed_methods, reason = "this is the real implementation of the injected index")]

use std::fmt::Display;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use fjall::Slice;
use futures::future::BoxFuture;
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};

use super::growing::blocking;
use super::{ChunkIndex, ChunkKey, ChunkLocation, IndexError, ManifestPage, SegmentCheckpoint};

/// A key with its new value, or `None` to remove it.
pub(super) type Change = (Slice, Option<Slice>);
/// Keys and values in key order.
pub(super) type Pairs<'a> = Box<dyn Iterator<Item = Result<(Slice, Slice), IndexError>> + 'a>;
pub(super) type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, IndexError>;

/// [`ChunkIndex`] in terms of bytes.
pub(super) trait Engine: Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, IndexError>;
    fn write(&self, changes: Vec<Change>) -> Result<(), IndexError>;
    fn scan(&self, from: &[u8], to: &[u8], each: Visitor<'_>) -> Result<(), IndexError>;
    fn persist(&self) -> Result<(), IndexError>;
    fn takes_manifest(&self, _segments: usize, _chunks: u64) -> bool {
        false
    }
    fn stage(&self, _changes: Vec<Change>) {}
}

pub(super) struct Encoded<E>(pub(super) E);

impl<E: Engine> Encoded<E> {
    fn scan_kind(
        &self,
        kind: u8,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), IndexError>,
    ) -> Result<(), IndexError> {
        guarded(|| self.0.scan(&[kind], &[kind + 1], &mut |key, value| each(key, value).map(ControlFlow::Continue)))
    }
}

impl<E: Engine> ChunkIndex for Encoded<E> {
    fn get(&self, key: ChunkKey) -> Result<Option<ChunkLocation>, IndexError> {
        let key = chunk_key(key);
        guarded(|| self.0.get(&key))?.map(|value| parse_place(&key, &value)).transpose()
    }

    fn write(
        &self,
        changes: &[(ChunkKey, Option<ChunkLocation>)],
        covered: &[SegmentCheckpoint],
    ) -> Result<(), IndexError> {
        let mut batch = Vec::with_capacity(changes.len() + covered.len());
        for (key, place) in changes {
            let key = chunk_key(*key);
            batch.push((Slice::new(&key), place.map(|place| seal(&key, place.segment, place.offset, place.len))));
        }
        for covered in covered {
            let key = numbered_key(COVERED, covered.segment);
            batch.push((key.clone(), Some(seal(&key, covered.generation, covered.offset, 0))));
        }
        guarded(|| self.0.write(batch))
    }

    fn forget(&self, segment: u64) -> Result<(), IndexError> {
        guarded(|| self.0.write(vec![(numbered_key(COVERED, segment), None)]))
    }

    fn covered(&self) -> Result<Vec<SegmentCheckpoint>, IndexError> {
        let mut out = Vec::new();
        self.scan_kind(COVERED, |key, value| parse_checkpoint(key, value).map(|checkpoint| out.push(checkpoint)))?;
        Ok(out)
    }

    fn checkpoint(&self, segment: u64) -> Result<Option<SegmentCheckpoint>, IndexError> {
        let key = numbered_key(COVERED, segment);
        guarded(|| self.0.get(&key))?.map(|value| parse_checkpoint(&key, &value)).transpose()
    }

    fn list(
        &self,
        pg: PgId,
        after: Option<(SpaceId, ChunkId)>,
        limit: usize,
    ) -> Result<Vec<(ChunkKey, ChunkLocation)>, IndexError> {
        let prefix = [&[CHUNK][..], &pg.0.to_be_bytes()].concat();
        let to = [&prefix[..], &[u8::MAX; KEY_LEN]].concat();
        let from = match after {
            Some((space, chunk)) => [&chunk_key(ChunkKey { pg, space, chunk })[..], &[0]].concat(),
            None => prefix,
        };

        let mut out = Vec::new();
        guarded(|| {
            self.0.scan(&from, &to, &mut |key, value| {
                if out.len() == limit {
                    return Ok(ControlFlow::Break(()));
                }
                out.push((parse_key(key)?, parse_place(key, value)?));
                Ok(ControlFlow::Continue(()))
            })
        })?;
        Ok(out)
    }

    fn scan(&self, each: &mut dyn FnMut(ChunkKey, ChunkLocation)) -> Result<(), IndexError> {
        self.scan_kind(CHUNK, |key, value| {
            each(parse_key(key)?, parse_place(key, value)?);
            Ok(())
        })
    }

    fn persist(&self) -> Result<(), IndexError> {
        guarded(|| self.0.persist())
    }

    fn persist_apart(self: Arc<Self>) -> BoxFuture<'static, Result<(), IndexError>> {
        Box::pin(blocking(move || self.persist()))
    }

    fn takes_manifest(&self, segments: usize, chunks: u64) -> bool {
        self.0.takes_manifest(segments, chunks)
    }

    fn stage(&self, pages: Vec<ManifestPage>) {
        let change = |(number, page): ManifestPage| (numbered_key(MANIFEST, number), page.map(Slice::from));
        self.0.stage(pages.into_iter().map(change).collect());
    }

    fn manifest(&self, each: &mut dyn FnMut(u64, &[u8])) -> Result<(), IndexError> {
        self.scan_kind(MANIFEST, |key, page| parse_number(key).map(|number| each(number, page)))
    }
}

pub(super) fn visit(pairs: Pairs<'_>, each: Visitor<'_>) -> Result<(), IndexError> {
    for pair in pairs {
        let (key, value) = pair?;
        if each(&key, &value)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Turns a panic into an error, because the engines panic on some kinds of corruption.
pub(super) fn guarded<T>(work: impl FnOnce() -> Result<T, IndexError>) -> Result<T, IndexError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(IndexError("the database panicked".into())))
}

pub(super) fn failed(error: impl Display) -> IndexError {
    IndexError(error.to_string())
}

pub(super) fn remove_dir(path: &Path) -> Result<(), IndexError> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed(error)),
        _ => Ok(()),
    }
}

const CHUNK: u8 = b'c';
const MANIFEST: u8 = b'm';
const COVERED: u8 = b's';
const KEY_LEN: usize = 29;

fn chunk_key(key: ChunkKey) -> [u8; KEY_LEN] {
    let mut out = [0; KEY_LEN];
    out[0] = CHUNK;
    out[1..5].copy_from_slice(&key.pg.0.to_be_bytes());
    out[5..13].copy_from_slice(&key.space.0.to_be_bytes());
    out[13..21].copy_from_slice(&key.chunk.client.0.to_be_bytes());
    out[21..].copy_from_slice(&key.chunk.counter.to_be_bytes());
    out
}

fn parse_key(key: &[u8]) -> Result<ChunkKey, IndexError> {
    let fields = (|| {
        let key = key.strip_prefix(&[CHUNK])?;
        let (pg, key) = key.split_first_chunk::<4>()?;
        let (space, key) = key.split_first_chunk::<8>()?;
        let (client, key) = key.split_first_chunk::<8>()?;
        let counter = <[u8; 8]>::try_from(key).ok()?;
        Some(ChunkKey {
            pg: PgId(u32::from_be_bytes(*pg)),
            space: SpaceId(u64::from_be_bytes(*space)),
            chunk: ChunkId { client: ClientId(u64::from_be_bytes(*client)), counter: u64::from_be_bytes(counter) },
        })
    })();
    fields.ok_or_else(|| IndexError("a key is corrupt".into()))
}

fn numbered_key(kind: u8, number: u64) -> Slice {
    let mut out = [kind; 9];
    out[1..].copy_from_slice(&number.to_be_bytes());
    Slice::new(&out)
}

fn parse_number(key: &[u8]) -> Result<u64, IndexError> {
    let number = key.get(1..).and_then(|number| number.try_into().ok());
    number.map(u64::from_be_bytes).ok_or_else(|| IndexError("a key is corrupt".into()))
}

fn parse_checkpoint(key: &[u8], value: &[u8]) -> Result<SegmentCheckpoint, IndexError> {
    let (generation, offset, _) = unseal(key, value)?;
    Ok(SegmentCheckpoint { segment: parse_number(key)?, generation, offset })
}

/// Encodes the fields, followed by a CRC over the key and the fields.
fn seal(key: &[u8], a: u64, b: u64, c: u32) -> Slice {
    let mut out = [0; 24];
    out[..8].copy_from_slice(&a.to_be_bytes());
    out[8..16].copy_from_slice(&b.to_be_bytes());
    out[16..20].copy_from_slice(&c.to_be_bytes());
    let sum = sum(key, &out[..20]);
    out[20..24].copy_from_slice(&sum.to_be_bytes());
    Slice::new(&out)
}

fn sum(key: &[u8], fields: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(fields);
    hasher.finalize()
}

fn unseal(key: &[u8], value: &[u8]) -> Result<(u64, u64, u32), IndexError> {
    let fields = (|| {
        let (fields, crc) = value.split_at_checked(20)?;
        if u32::from_be_bytes(crc.try_into().ok()?) != sum(key, fields) {
            return None;
        }
        let (a, rest) = fields.split_first_chunk::<8>()?;
        let (b, rest) = rest.split_first_chunk::<8>()?;
        Some((u64::from_be_bytes(*a), u64::from_be_bytes(*b), u32::from_be_bytes(rest.try_into().ok()?)))
    })();
    fields.ok_or_else(|| IndexError("a value does not match its checksum".into()))
}

fn parse_place(key: &[u8], value: &[u8]) -> Result<ChunkLocation, IndexError> {
    let (segment, offset, len) = unseal(key, value)?;
    Ok(ChunkLocation { segment, offset, len })
}
