//! `Meta.Fence`: a group's part of a promotion or a deletion. See [`weft_core::namespace::fence`].

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::entry::Command;
use weft_core::ids::VolumeId;
use weft_core::namespace::fence;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_proto::{convert, pb};

use super::group::{Group, PROPOSE_TIMEOUT, RETRY_AFTER_MS};
use super::recall::end_of_wait;
use crate::cancel::shield;

/// [`raise`], with a reply before the caller's deadline that names a slow holder. The recall goes on afterwards.
pub(super) async fn raise_in_time(group: Arc<Group>, wire: pb::FenceRequest) -> Result<pb::FenceReply, Refusal> {
    let deadline_ms = wire.envelope.as_ref().map_or(0, |envelope| envelope.deadline_ms);
    let volumes = [VolumeId(wire.former), VolumeId(wire.promoted)];
    let raised = shield(raise(group.clone(), wire));
    if deadline_ms == 0 {
        return raised.await;
    }

    let deadline = Instant::now() + Duration::from_millis(u64::from(deadline_ms));
    match tokio::time::timeout_at(end_of_wait(deadline), raised).await {
        Ok(Err(Refusal::Busy { .. })) | Err(_) => {
            let unreturned = volumes.into_iter().find_map(|volume| group.unreturned(volume));
            Err(unreturned.unwrap_or(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS }))
        }
        Ok(result) => result,
    }
}

/// Returns once no client can reach the volumes by an older map, at the group or under a lease. Idempotent.
pub(super) async fn raise(group: Arc<Group>, wire: pb::FenceRequest) -> Result<pb::FenceReply, Refusal> {
    convert::parse_envelope(wire.envelope)?;
    let map_version = wire.map_version;
    let former = VolumeId(wire.former);
    let promoted = VolumeId(wire.promoted);
    let volumes = if wire.promoted == 0 { vec![former] } else { vec![former, promoted] };

    for volume in &volumes {
        group.propose(None, Command::Step(Step::Fence { volume: *volume, map_version })).await?;
    }
    // A lease that is granted from here on has passed the fence.
    let _claim = group.recall_volumes(&volumes.into_iter().collect(), Instant::now() + PROPOSE_TIMEOUT).await?;
    if !wire.swap_settings {
        return Ok(pb::FenceReply::default());
    }

    group.propose(None, Command::Step(Step::SwapSettings { promoted, former, map_version })).await?;
    let kept_quotas = group.read_local(|view| fence::kept_quotas(view, promoted))?;
    Ok(pb::FenceReply { kept_quotas })
}
