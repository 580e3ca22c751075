//! The metadata side of the orphan scan: tells a chunk server which of its chunks are garbage.
//!
//! A group that was recovered from quorum loss may lack references that a lost replica has. For the retention period
//! after that, and at least a day, the lack of a record therefore proves nothing, and only chunks that are recorded as
//! freed are garbage.

use std::sync::Arc;
use std::time::Duration;

use weft_core::ids::{ChunkId, SpaceId};
use weft_core::image::hold;
use weft_core::machine::{self, ChunkState};
use weft_core::namespace::garbage;
use weft_core::refusal::Refusal;
use weft_core::storage::locator;
use weft_core::time::Timestamp;
use weft_core::view::{View, ViewError};
use weft_proto::convert;
use weft_proto::pb;

use super::group::Group;
use crate::storage::Storage;

/// Maximum chunks per request.
const MAX_CHUNKS: usize = 1024;
/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long orphans outlast a recovery at least. An upgraded cluster has no retention period.
const MIN_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Returns those of the given chunks that may be deleted, using a linearizable read. `era` is the group's.
pub(super) async fn answer(
    group: Arc<Group>,
    era: u64,
    storage: Option<&Storage>,
    wire: pb::GarbageRequest,
) -> Result<pb::GarbageReply, Refusal> {
    convert::parse_envelope(wire.envelope)?;
    if wire.chunks.len() > MAX_CHUNKS {
        let size = wire.chunks.len() as u64;
        let limit = MAX_CHUNKS as u64;
        return Err(Refusal::TooLarge { what: "the list of chunks".into(), size, limit });
    }
    let chunks: Vec<ChunkId> =
        wire.chunks.into_iter().map(|chunk| convert::parse_chunk_ref(Some(chunk))).collect::<Result<_, _>>()?;
    let ask = async {
        let age = age_of_era(era, group.settled_now(), group.open_for());
        let may_lack_references = era != 0 && is_recent(age, storage).await?;
        let space = SpaceId(wire.space);
        let read = group.read(|view| {
            let garbage = deletable(view, space, &chunks, group.stamp(), may_lack_references)?;
            Ok(pb::GarbageReply { garbage: to_wire(&garbage), referenced: to_wire(&referenced(view, space, &chunks)?) })
        });
        read.await
    };
    let answer = tokio::time::timeout(TIMEOUT, ask).await;
    answer.unwrap_or_else(|_| Err(Refusal::Unknown { why: "the query timed out".into() }))
}

fn to_wire(chunks: &[ChunkId]) -> Vec<pb::ChunkRef> {
    chunks.iter().map(|chunk| pb::ChunkRef { client: chunk.client.0, counter: chunk.counter }).collect()
}

/// The chunks that the server need not ask about again, because it is told when they are freed.
fn referenced(view: &dyn View, space: SpaceId, chunks: &[ChunkId]) -> Result<Vec<ChunkId>, ViewError> {
    let mut found = Vec::new();
    for chunk in chunks {
        if matches!(machine::chunk_state(view, space, *chunk)?, ChunkState::Named { .. }) {
            found.push(*chunk);
        }
    }
    Ok(found)
}

/// Whether a recovery of this age still keeps orphans.
async fn is_recent(age: Duration, storage: Option<&Storage>) -> Result<bool, Refusal> {
    if age < MIN_RETENTION {
        return Ok(true);
    }
    let storage = storage.ok_or_else(|| Refusal::NotServed { what: "the retention period".into() })?;
    Ok(age < storage.retention().await?)
}

/// A lower bound of the time since a recovery. An era is the time of its start in milliseconds, by a clock that may
/// have been far ahead. Every replica of it was opened later.
fn age_of_era(era: u64, settled: Timestamp, open_for: Duration) -> Duration {
    Duration::from_millis(settled.millis().unsigned_abs().saturating_sub(era)).max(open_for)
}

/// Under a hold, a freed chunk may be in an image that is being read. Only the janitor decides that a chunk with a
/// locator needs no replicas, since it checks the store first. Afterwards, replica comparison must not bring them back.
fn deletable(
    view: &dyn View,
    space: SpaceId,
    chunks: &[ChunkId],
    now: Timestamp,
    may_lack_references: bool,
) -> Result<Vec<ChunkId>, ViewError> {
    let is_held = !hold::active(view, now)?.is_empty();
    let mut found = Vec::new();
    for chunk in garbage::garbage(view, space, chunks)? {
        let is_freed = matches!(machine::chunk_state(view, space, chunk)?, ChunkState::Freed { .. });
        let must_stay = if is_freed { is_held } else { may_lack_references };
        if !must_stay {
            found.push(chunk);
        }
    }

    for chunk in chunks {
        if locator::locate(view, space, *chunk)?.is_some_and(|at| !at.is_freed && !at.locator.has_replicas) {
            found.push(*chunk);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use weft_core::entry::{Command, Entry};
    use weft_core::ids::{ClientId, GroupId};
    use weft_core::view::Overlay;

    use super::*;

    #[test]
    fn an_abandoned_chunk_stays_while_the_group_may_lack_references() {
        let space = SpaceId(1);
        let chunk = ChunkId { client: ClientId(7), counter: 1 };
        let now = Timestamp::default();

        let empty: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        let end = Entry { time: now, caller: None, command: Command::EndSession { client: chunk.client, space } };
        let view = Overlay::with(&empty, machine::apply(&empty, GroupId(1), &end).unwrap().changes);

        assert_eq!(deletable(&view, space, &[chunk], now, false), Ok(vec![chunk]));
        assert_eq!(deletable(&view, space, &[chunk], now, true), Ok(Vec::new()));
    }

    #[tokio::test]
    async fn the_retention_period_counts_only_after_a_day() {
        assert_eq!(is_recent(Duration::from_secs(23 * 3600), None).await, Ok(true));
        assert!(is_recent(Duration::from_secs(25 * 3600), None).await.is_err());
    }

    #[test]
    fn an_era_that_began_by_a_wrong_clock_still_ages() {
        let settled = Timestamp::from_millis(9000);
        let open_for = Duration::from_secs(2);
        assert_eq!(age_of_era(4000, settled, open_for), Duration::from_secs(5));
        assert_eq!(age_of_era(u64::MAX, settled, open_for), open_for);
    }
}
