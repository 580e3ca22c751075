//! Frees the space of placement groups that have moved to other servers.
//!
//! A chunk of a placement group that this server has left is deleted once all members are serving, according to a map
//! backed by a valid lease, and only after a delay that lets earlier puts drain. Every member must also list it, and one
//! must have verified its copy. If some lack it and it is not garbage, it is pushed to them first, because a member may
//! serve without a chunk that it could not fetch (`catchup.rs`). Backfill of the group is suspended during the
//! deletion, so that a server that rejoins does not count these chunks as present.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_core::ids::{PgId, ReplicaId};
use weft_core::refusal::Refusal;
use weft_core::site::{MemberState, Pg};
use weft_proto::pb::fsck_client::FsckClient;
use weft_proto::{PROTOCOL, pb};

use super::{MIN_PAGE_PAUSE, PAGE, RPC_TIMEOUT, drop_garbage};
use crate::chunk::compare::{self, Source};
use crate::chunk::digest::SortKey;
use crate::chunk::fetch::{answered, chunk_ref, envelope, malformed};
use crate::chunk::forward::forward;
use crate::chunk::index::ChunkKey;
use crate::chunk::server::Shared;

/// Grace period after leaving a placement group, before its chunks are deleted.
const LEAVE_GRACE: Duration = Duration::from_secs(60);
/// A member answers with what it has verified in this time.
const VERIFY_MS: u32 = 1000;

/// Runs until shutdown. Chunks that cannot be handed over are tried again after `round`.
pub(super) async fn run(shared: &Shared, round: Duration) {
    let mut left = BTreeMap::new();
    loop {
        sleep(round.min(LEAVE_GRACE)).await;
        walk(shared, round.saturating_sub(LEAVE_GRACE), &mut left, LEAVE_GRACE).await;
    }
}

/// Hands over the groups whose `grace` has passed. `left` holds when that begins for each: when it is first seen as
/// left, or `retry` after an attempt that deleted nothing.
pub(in crate::chunk) async fn walk(
    shared: &Shared,
    retry: Duration,
    left: &mut BTreeMap<PgId, Instant>,
    grace: Duration,
) {
    let held = shared.store.usage_by_pg();
    left.retain(|pg, _| held.contains_key(pg));

    for (pg, before) in held {
        if left_behind(shared, pg).is_none() {
            left.remove(&pg);
        } else if left.entry(pg).or_insert_with(Instant::now).elapsed() >= grace {
            walk_group(shared, pg).await;
            if shared.store.usage_of(pg).chunks == before.chunks {
                left.extend(Instant::now().checked_add(retry).map(|begins| (pg, begins)));
            }
        }
    }
}

async fn walk_group(shared: &Shared, pg: PgId) {
    let mut after = None;
    while left_behind(shared, pg).is_some() {
        let page = match shared.store.list(pg, after, PAGE) {
            Ok(page) => page,
            Err(refusal) => return tracing::warn!(%refusal, %pg, "orphan scan cannot list chunks"),
        };
        let Some(last) = page.last().map(|(key, _)| (key.space, key.chunk)) else { return };

        if let Err(refusal) = leave(shared, pg, &page, after, last).await {
            tracing::info!(%pg, why = %refusal, "cannot hand over chunks; will retry");
        }
        after = Some(last);
        sleep(MIN_PAGE_PAUSE).await;
    }
}

/// Returns the placement group if this server is not a member and all its members are serving.
fn left_behind(shared: &Shared, pg: PgId) -> Option<Pg> {
    let left = |pg: &Pg| {
        let others = |member: &weft_core::site::PgMember| {
            member.state == MemberState::Serving && member.replica != shared.replica
        };
        !pg.members.is_empty() && pg.members.iter().all(others)
    };
    shared.map.pg(pg).filter(|pg| shared.fence.is_current() && left(pg))
}

/// Deletes `page`, the local chunks in `(after, last]` of a placement group that this server has left.
async fn leave(
    shared: &Shared,
    pg: PgId,
    page: &[(ChunkKey, u32)],
    after: Option<SortKey>,
    last: SortKey,
) -> Result<(), Refusal> {
    let _leaving = Leaving::begin(shared, pg);
    // Read the map after setting the flag, so that backfill sees the flag if this server rejoins later.
    let map_version = shared.map.get().version;
    let Some(found) = left_behind(shared, pg) else { return Ok(()) };
    let mut lacking: BTreeMap<ChunkKey, BTreeSet<ReplicaId>> = BTreeMap::new();
    for member in found.members.iter().map(|member| member.replica) {
        let mut held = BTreeSet::new();
        compare::list(shared, pg, Source::complete(member, map_version), after, last, |key, _| {
            held.insert(key);
            Ok(())
        })
        .await?;
        for (key, _) in page.iter().filter(|(key, _)| !held.contains(key)) {
            lacking.entry(*key).or_default().insert(member);
        }
    }

    // A listing includes corrupt chunks.
    let first = found.members[0].replica;
    for key in not_intact_on(shared, first, page).await? {
        lacking.entry(key).or_default().insert(first);
    }
    if left_behind(shared, pg).is_none_or(|now| now.epoch != found.epoch) {
        return Ok(());
    }

    let everywhere: Vec<ChunkKey> = page.iter().map(|(key, _)| *key).filter(|key| !lacking.contains_key(key)).collect();
    let deleted = shared.store.delete_many(&everywhere).await?;
    shared.counters.left.fetch_add(deleted, Ordering::Relaxed);
    tracing::info!(%pg, deleted, lacking = lacking.len(), "deleted chunks of a placement group that this server has left");
    if lacking.is_empty() {
        return Ok(());
    }
    let some_lack: Vec<ChunkKey> = lacking.keys().copied().collect();
    if !drop_garbage(shared, &some_lack).await {
        return Err(Refusal::Unknown { why: "the chunks that members lack may be garbage".into() });
    }
    for (key, members) in lacking {
        if !shared.store.has(key)? {
            continue;
        }
        match push_chunk(shared, &found, key, &members).await {
            // A locally corrupt chunk must not block the others.
            Err(why @ (Refusal::BadSum { .. } | Refusal::DiskFailed { .. })) => {
                tracing::warn!(%pg, chunk = %key.chunk, %why, "cannot push a chunk to the members that lack it");
            }
            given => given?,
        }
    }
    Ok(())
}

/// Has a member read chunks of one placement group from its disk, and returns those that it could not verify.
async fn not_intact_on(
    shared: &Shared,
    member: ReplicaId,
    mut chunks: &[(ChunkKey, u32)],
) -> Result<Vec<ChunkKey>, Refusal> {
    let mut client = FsckClient::new(shared.peers.node(member.node)?);
    let on_wire =
        |&(key, len): &(ChunkKey, u32)| pb::VerifyChunk { space: key.space.0, chunk: Some(chunk_ref(key.chunk)), len };

    let mut unverified = Vec::new();
    while let Some((first, _)) = chunks.first() {
        let request = pb::VerifyRequest {
            envelope: Some(pb::Envelope { deadline_ms: VERIFY_MS, ..envelope() }),
            pg: first.pg.0,
            to_node: member.node.0,
            to_incarnation: member.incarnation.0,
            chunks: chunks.iter().map(on_wire).collect(),
        };
        let results = match answered(client.verify(request)).await {
            Err(Refusal::Busy { retry_after_ms }) if left_behind(shared, first.pg).is_some() => {
                sleep(Duration::from_millis(retry_after_ms.into())).await;
                continue;
            }
            reply => reply?.into_inner().chunks,
        };
        if !(1..=chunks.len()).contains(&results.len()) {
            return Err(malformed("a wrong number of verified chunks"));
        }

        let failed = chunks.iter().zip(&results).filter(|(_, result)| result.copy() != pb::Copy::Whole);
        unverified.extend(failed.map(|((key, _), _)| *key));
        chunks = &chunks[results.len()..];
    }
    Ok(unverified)
}

/// Pushes a chunk to members that lack it.
async fn push_chunk(shared: &Shared, pg: &Pg, key: ChunkKey, members: &BTreeSet<ReplicaId>) -> Result<(), Refusal> {
    let reader = shared.store.reader(key).await?;
    let chunk = reader.read(0, reader.chunk_len()).await?;
    let deadline_ms = RPC_TIMEOUT.as_millis() as u32;
    let client = reader.uploader().0;
    let put = pb::PutRequest {
        envelope: Some(pb::Envelope { protocol: PROTOCOL, deadline_ms, client, ..pb::Envelope::default() }),
        space: key.space.0,
        chunk: Some(chunk_ref(key.chunk)),
        pg: pg.id.0,
        pg_epoch: pg.epoch.0,
        data: chunk.data,
        sums: chunk.sums,
        ..pb::PutRequest::default()
    };
    for member in members {
        forward(&shared.peers, *member, &put, RPC_TIMEOUT).await?;
        tracing::warn!(pg = %pg.id, chunk = %key.chunk, %member, "pushed a chunk to a member that lacked it");
    }
    Ok(())
}

/// Guard that suspends backfill of a placement group.
struct Leaving<'a>(&'a Shared, PgId);

impl<'a> Leaving<'a> {
    fn begin(shared: &'a Shared, pg: PgId) -> Leaving<'a> {
        shared.leaving.lock().insert(pg);
        Leaving(shared, pg)
    }
}

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.leaving.lock().remove(&self.1);
    }
}
