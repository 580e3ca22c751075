//! Copies all chunks of a placement group that one other member has and this server lacks. A reverted server that is
//! the only serving member has no complete member to backfill from, and does this with each of the others instead.

use futures::stream::{self, StreamExt, TryStreamExt};
use weft_core::ids::ReplicaId;
use weft_core::refusal::Refusal;
use weft_core::site::Pg;

use super::catchup::CONCURRENT_FETCHES;
use super::compare::{self, Source};
use super::fetch::{MemberAnswer, classify, fetch_from};
use super::index::ChunkKey;
use super::repair_queue::Defect;
use super::server::Shared;

/// Returns once this server has every intact chunk of `member`, whatever that member's state.
///
/// # Errors
/// The member does not answer, or the local store rejects a write.
pub(super) async fn gather(shared: &Shared, pg: &Pg, member: ReplicaId) -> Result<(), Refusal> {
    let mut after = None;
    loop {
        let page = compare::page(shared, pg, Source::partial(member), after).await?;
        let copies = stream::iter(page.missing).map(|(key, len)| copy(shared, member, key, len));
        copies.buffer_unordered(CONCURRENT_FETCHES).try_collect::<()>().await?;

        if page.end {
            return Ok(());
        }
        after = page.last;
    }
}

async fn copy(shared: &Shared, member: ReplicaId, key: ChunkKey, len: u32) -> Result<(), Refusal> {
    let refusal = match fetch_from(shared, key, len, member).await {
        Ok(chunk) => return shared.put(chunk).await,
        Err(refusal) => refusal,
    };

    match classify(&refusal) {
        // Deleted since the listing.
        MemberAnswer::Absent => Ok(()),
        // The healer tries all members, and reports the chunk while none has an intact copy.
        MemberAnswer::Damaged => {
            shared.healer.report(key, Defect::Missing { len });
            Ok(())
        }
        MemberAnswer::Inconclusive => Err(refusal),
    }
}
