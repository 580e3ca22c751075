//! The leader's handlers for the [numbers that people type](weft_core::site::numbers).

use futures::future::BoxFuture;
use weft_core::governance::releases;
use weft_core::ids::{Ino, SlotId};
use weft_core::refusal::Refusal;
use weft_core::site::numbers;
use weft_proto::convert::Envelope;
use weft_proto::pb;

use super::lead::{Act, ClusterLeader};
use crate::meta::Group;

pub(super) fn numbering<'a>(
    _: &'a ClusterLeader,
    system: &'a Group,
    _: Envelope,
    request: pb::NumberingRequest,
) -> BoxFuture<'a, Result<pb::NumberingReply, Refusal>> {
    Box::pin(async move {
        let skip = latest(system).await?;
        let ledger = (SlotId(request.slot), Ino(request.dir));
        Ok(pb::NumberingReply { last_version: system.read_local(|view| releases::last_version(view, ledger))?, ..skip })
    })
}

pub(super) fn skip_numbers<'a>(
    leader: &'a ClusterLeader,
    system: &'a Group,
    envelope: Envelope,
    _: pb::NumberingRequest,
) -> BoxFuture<'a, Result<pb::NumberingReply, Refusal>> {
    Box::pin(async move {
        leader.propose(system, system.advance().number_skip()).await?;
        let reply = latest(system).await?;
        leader.note(system, envelope.cred.principal, Act::new("numbers skipped", reply.skipped.to_string())).await;
        Ok(reply)
    })
}

async fn latest(system: &Group) -> Result<pb::NumberingReply, Refusal> {
    system.advance_ids().await?;
    let Some(skip) = system.read(numbers::latest).await? else { return Ok(pb::NumberingReply::default()) };
    Ok(pb::NumberingReply { skipped: skip.count, secs: skip.time.secs, nanos: skip.time.nanos, last_version: 0 })
}
