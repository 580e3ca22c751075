//! The leader's handlers for the [numbers that people type](weft_core::site::numbers).

use futures::future::BoxFuture;
use weft_core::governance::releases;
use weft_core::ids::{Ino, SlotId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::promotion::LossMarks;
use weft_core::refusal::Refusal;
use weft_core::site::{numbers, promotion};
use weft_proto::convert::Envelope;
use weft_proto::pb;

use super::lead::{Act, ClusterLeader};
use crate::meta::Group;

pub(super) fn numbering<'a>(
    leader: &'a ClusterLeader,
    system: &'a Group,
    envelope: Envelope,
    request: pb::NumberingRequest,
) -> BoxFuture<'a, Result<pb::NumberingReply, Refusal>> {
    Box::pin(async move {
        let skip = latest(system).await?;
        if request.volume != 0 && system.level()? >= FeatureLevel::REFERENCES {
            let swaps = swaps(leader, system, &envelope, &request)?;
            return Ok(pb::NumberingReply { has_swaps: true, swaps, ..skip });
        }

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
        leader.note(system, envelope.cred.principal, Act::new("numbers skipped", reply.skipped.to_string())).await?;
        Ok(reply)
    })
}

/// Those that the system group knows: all but the promotion of a mirror.
pub(crate) async fn loss_marks(system: &Group, id: VolumeId) -> Result<LossMarks, Refusal> {
    let mut marks = LossMarks::default();
    marks.skip = latest(system).await?.skipped;

    let map = system.read_local(weft_core::site::map)?;
    let volume = map.volume(id).ok_or_else(|| Refusal::NoVolume { what: id.to_string() })?;
    let swaps = system.read_local(|view| promotion::fenced_swaps(view, volume.space))?;
    let swaps = swaps.ok_or(Refusal::Busy { retry_after_ms: 100 })?;
    let arrival = swaps.iter().rfind(|swap| swap.volume_leaving(volume.slot).is_some());

    marks.site = map.site;
    marks.swap = arrival.map_or(0, |swap| swap.map_version);
    Ok(marks)
}

async fn latest(system: &Group) -> Result<pb::NumberingReply, Refusal> {
    system.advance_ids().await?;
    let Some(skip) = system.read(numbers::latest).await? else { return Ok(pb::NumberingReply::default()) };
    Ok(pb::NumberingReply { skipped: skip.count, secs: skip.time.secs, nanos: skip.time.nanos, ..Default::default() })
}

fn swaps(
    leader: &ClusterLeader,
    system: &Group,
    envelope: &Envelope,
    request: &pb::NumberingRequest,
) -> Result<Vec<pb::SlotSwap>, Refusal> {
    super::refresh(system, &leader.map)?;
    let map = leader.map.index();
    let caller = envelope.cred.tenant.0;
    let space = match map.volume(VolumeId(request.volume)) {
        Some(volume) if caller == 0 || [0, caller].contains(&volume.tenant.0) => volume.space,
        _ => return Err(Refusal::NoVolume { what: request.volume.to_string() }),
    };

    let swaps = system.read_local(|view| promotion::fenced_swaps(view, space))?;
    let swaps = swaps.ok_or(Refusal::Busy { retry_after_ms: 100 })?;
    let describe = |swap: &promotion::SlotSwap| pb::SlotSwap {
        map_version: swap.map_version,
        former: swap.volume_leaving(SlotId(request.slot)).map_or(0, |volume| volume.0),
    };
    Ok(swaps.iter().map(describe).collect())
}
