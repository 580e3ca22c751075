//! Where the importing cluster should have the data of its chunks. A record is no proof of that, so a standby asks the
//! chunk servers too.

use std::collections::BTreeMap;

use super::Record;
use crate::ids::{ChunkId, SpaceId};
use crate::machine::ReferencedChunk;
use crate::namespace::records;
use crate::record::ChunkRef;
use crate::storage::locator;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// A chunk and its reference count, which is 0 if it has only been received.
pub type Counted = (ReferencedChunk, u64);

/// Those of `chunks` that are referenced or received, and should have replicas. A former source keeps others in tiers.
///
/// # Errors
/// The store failed.
pub fn find(view: &dyn View, space: SpaceId, chunks: &[ChunkId]) -> Result<Vec<Counted>, ViewError> {
    let mut found = Vec::new();
    for chunk in chunks.iter().copied() {
        let known = match records::chunk_ref(view, space, chunk)? {
            Some(_) if locator::get(view, space, chunk)?.is_some() => None,
            Some(referenced) => Some(referenced),
            None => records::get::<ChunkRef>(view, &keys::received(space, chunk))?,
        };
        found.extend(known.map(|ChunkRef { count, pg, len }| (ReferencedChunk { chunk, pg, len }, count)));
    }
    Ok(found)
}

/// Those of the chunks `here` to which the `records` of an image give more references.
pub fn gaining_references(here: Vec<Counted>, records: &[Record]) -> Vec<ReferencedChunk> {
    let count = |(key, value): &Record| {
        let (_, chunk) = keys::space_chunk(key).ok()?;
        Some((chunk, codec::decode::<ChunkRef>(value).ok()?.count))
    };
    let counts: BTreeMap<ChunkId, u64> =
        records.iter().filter(|(key, _)| keys::is_chunk(key)).filter_map(count).collect();

    let gains = |(known, count): &Counted| counts.get(&known.chunk).is_some_and(|wanted| wanted > count);
    here.into_iter().filter(gains).map(|(known, _)| known).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::ids::{ClientId, PgId};

    #[test]
    fn a_chunk_gains_references_if_it_was_only_received_or_its_count_rises() {
        let space = SpaceId(1);
        let chunks: Vec<ChunkId> = (0..5).map(|counter| ChunkId { client: ClientId(7), counter }).collect();
        let counted = |count| codec::encode(&ChunkRef { count, pg: PgId(3), len: 9 });

        let view: BTreeMap<Bytes, Bytes> = BTreeMap::from([
            (keys::received(space, chunks[0]), counted(0)),
            (keys::chunk(space, chunks[1]), counted(1)),
            (keys::chunk(space, chunks[2]), counted(2)),
            (keys::chunk(space, chunks[3]), counted(3)),
        ]);
        let image: Vec<Record> = chunks.iter().map(|chunk| (keys::chunk(space, *chunk), counted(2))).collect();

        let gaining = gaining_references(find(&view, space, &chunks).unwrap(), &image);
        assert_eq!(gaining, [0, 1].map(|at| ReferencedChunk { chunk: chunks[at], pg: PgId(3), len: 9 }));
    }
}
