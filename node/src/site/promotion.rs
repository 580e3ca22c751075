//! Promotions, on the leader of the system group. [`weft_core::site::promotion`] lists their steps.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::{GroupId, PrincipalId, TenantId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::inode::SlotRef;
use weft_core::refusal::{Reason, Refusal};
use weft_core::site::promotion::{self, Promotion, PromotionCommand, PromotionStage};
use weft_core::site::{ClusterMap, SiteCommand, Volume, tenant};
use weft_proto::convert::Envelope;
use weft_proto::pb::meta_client::MetaClient;
use weft_proto::{pb, status};

use super::lead::{Act, ClusterLeader};
use super::moved_aliases;
use super::query::guard;
use super::releases::{self, Fate};
use super::service::ruled;
use crate::governance::leader::{distribute, propose_and_distribute};
use crate::meta::Group;

/// How long a promotion waits for its fence before the caller is told to retry. The group goes on meanwhile.
const FENCE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Each attempt recalls the leases that writers have acquired since the last one, so one attempt must outlast a recall.
pub(crate) const BACKGROUND_FENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// With the check for releases, it is less than a forwarding node waits for the reply.
const DELETION_FENCE_TIMEOUT: Duration = Duration::from_millis(600);
const BUSY: Refusal = Refusal::Busy { retry_after_ms: 100 };

pub(super) fn command(step: PromotionCommand) -> SiteCommand {
    SiteCommand::Promotion(Box::new(step))
}

/// `Site.PromoteVolume`. A retry finds the volumes swapped, and waits for the fence.
pub(super) fn promote<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::PromoteVolumeRequest,
) -> BoxFuture<'a, Result<pb::PromoteVolumeReply, Refusal>> {
    Box::pin(async move {
        // The other volume is in the same space, and so has the same tenant.
        let volume = ruled(leader, group, &envelope, VolumeId(request.volume))?;
        let name = request.name;
        let map = leader.map.index();
        let lost = match map.volume_named(&name).filter(|other| other.space == volume.space && other.id != volume.id) {
            Some(other) => {
                check_hidden_junctions(leader, group, envelope.cred.tenant, &volume, other).await?;
                releases::check(leader, group, other, Fate::Replaced, request.keep_releases).await?
            }
            None => String::new(),
        };

        let by = envelope.cred.principal;
        let what = format!("volume {} ({}) is now named {name}{lost}", volume.name, volume.id);
        let act = Act::new("volume promoted", what).in_tenant(volume.tenant);
        if group.level()? < FeatureLevel::REFERENCES {
            propose_and_distribute(leader, group, SiteCommand::PromoteVolume { volume: volume.id, name }).await?;
            leader.note(group, by, act).await?;
            return Ok(pb::PromoteVolumeReply::default());
        }

        let is_new = volume.name != name;
        let event = Box::new(leader.event_of(group, by, &act)?);
        let swap = PromotionCommand::Swap { volume: volume.id, name, is_resumable: request.resumable, event };
        leader.promoters.lock().await.insert(volume.id, by);
        leader.propose(group, command(swap)).await?;
        if is_new {
            leader.log(by, &act);
        }

        if let Some(promotion) = group.read_local(|view| promotion::of(view, volume.id))? {
            fence(leader, group, promotion, FENCE_TIMEOUT).await?;
        }
        distribute(leader, group).await?;

        let promotion = group.read_local(|view| promotion::of(view, volume.id))?;
        Ok(match promotion {
            Some(Promotion { former, stage: PromotionStage::Fenced { kept_quotas }, .. }) => {
                pb::PromoteVolumeReply { fenced: true, former: former.0, kept_quotas }
            }
            _ => pb::PromoteVolumeReply { fenced: true, ..pb::PromoteVolumeReply::default() },
        })
    })
}

/// The client carries junctions over, but a tenant's administrator does not see those to other tenants' volumes. Fails
/// unless both volumes have the same.
async fn check_hidden_junctions(
    leader: &ClusterLeader,
    group: &Group,
    caller: TenantId,
    promoted: &Volume,
    former: &Volume,
) -> Result<(), Refusal> {
    if caller.0 == 0 || group.level()? < FeatureLevel::REFERENCES {
        return Ok(());
    }

    let map = leader.map();
    let hidden =
        map.volumes.iter().filter(|volume| !volume.deleting && ![TenantId(0), caller].contains(&volume.tenant));
    let slots: Vec<SlotRef> = hidden.map(|volume| SlotRef { space: volume.space, slot: volume.slot }).collect();
    if slots.is_empty() {
        return Ok(());
    }

    let ask = VolumeAsk::FindJunctions(slots);
    let mut places = Vec::new();
    for holder in [promoted, former] {
        match tokio::time::timeout(FENCE_TIMEOUT, guard(leader, holder, &ask)).await {
            Ok(Ok(GovernAnswer::Junctions(found))) if found.is_complete => {
                places.push(found.list.into_iter().map(|it| (it.slot, it.path)).collect::<BTreeSet<_>>());
            }
            _ => return Err(BUSY),
        }
    }
    if places[0] == places[1] {
        return Ok(());
    }

    let why = format!(
        "that would change where another tenant's volume is attached in volume {}: ask a cluster administrator to do it",
        former.name
    );
    Err(Refusal::InUse { why })
}

/// `Upkeep.Promotions`.
pub(super) fn promotions<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::PromotionsRequest,
) -> BoxFuture<'a, Result<pb::PromotionsReply, Refusal>> {
    Box::pin(async move {
        if request.finish != 0 {
            let volume = ruled(leader, group, &envelope, VolumeId(request.finish))?;
            leader.propose(group, command(PromotionCommand::Finish { volume: volume.id })).await?;
        }

        let all = group.read(promotion::unfinished).await?;
        super::refresh(group, &leader.map)?;
        let map = leader.map();
        let unfinished = all.iter().filter_map(|promotion| describe(&map, &envelope, promotion)).collect();
        Ok(pb::PromotionsReply { unfinished, level: group.level()?.0 })
    })
}

/// `None` unless the caller can resume the promotion.
fn describe(map: &ClusterMap, envelope: &Envelope, promotion: &Promotion) -> Option<pb::UnfinishedPromotion> {
    let promoted = map.volume(promotion.promoted)?;
    let former = map.volume(promotion.former)?;
    if promoted.deleting || former.deleting || tenant::may_manage(envelope.cred.tenant, promoted).is_err() {
        return None;
    }

    let swapped = promotion.stage != PromotionStage::Cloned;
    let (named, kept) = if swapped { (promoted, former) } else { (former, promoted) };
    Some(pb::UnfinishedPromotion {
        volume: promoted.id.0,
        name: named.name.clone(),
        kept: kept.name.clone(),
        rollback_epoch: promotion.rollback.map_or(0, |epoch| epoch.0),
        swapped,
    })
}

/// The promotions that wait for their fence.
pub(super) fn unfenced(group: &Group) -> Result<Vec<Promotion>, Refusal> {
    let mut all = group.read_local(promotion::unfinished)?;
    all.retain(Promotion::needs_fence);
    Ok(all)
}

/// Fences promotions whether or not their clients still wait, so that one that is killed leaves nothing half done.
pub(super) async fn fence_all(leader: Arc<ClusterLeader>, group: Arc<Group>, promotions: Vec<Promotion>) {
    for promotion in promotions {
        if let Err(refusal) = fence(&leader, &group, promotion, BACKGROUND_FENCE_TIMEOUT).await {
            tracing::debug!(volume = %promotion.promoted, %refusal, "a promotion is not fenced yet");
        }
    }
}

/// Has the volumes' group do its part of a promotion, unless it has, and records that.
async fn fence(leader: &ClusterLeader, group: &Group, promotion: Promotion, limit: Duration) -> Result<(), Refusal> {
    let PromotionStage::Swapped { map_version, is_resumable } = promotion.stage else { return Ok(()) };
    // The fence sends writers to the promoted volume, whose leader must know its share of a tenant's quota by then.
    distribute(leader, group).await?;

    let map = leader.map();
    let mut kept_quotas = false;
    if let Some(volume) = map.volume(promotion.promoted).or(map.volume(promotion.former)) {
        let request = pb::FenceRequest {
            former: promotion.former.0,
            promoted: promotion.promoted.0,
            map_version,
            swap_settings: is_resumable,
            ..pb::FenceRequest::default()
        };
        kept_quotas = send(leader, volume.group, request, limit).await?.kept_quotas;
    }

    // The request and the background task both get here.
    let mut promoters = leader.promoters.lock().await;
    if group.read_local(|view| promotion::of(view, promotion.promoted))? != Some(promotion) {
        return Ok(());
    }
    let by = promoters.get(&promotion.promoted).copied().unwrap_or(PrincipalId(0));
    Box::pin(moved_aliases::record(leader, group, promotion, by)).await?;

    let fenced = PromotionCommand::Fenced { volume: promotion.promoted, map_version, kept_quotas };
    leader.propose(group, command(fenced)).await?;
    promoters.remove(&promotion.promoted);
    Ok(())
}

/// Fences a volume that has just been deleted. That deletion has succeeded, so a group that is too slow is no error.
pub(super) async fn fence_deleted(leader: &ClusterLeader, group: &Group, volume: &Volume) -> pb::DeleteVolumeReply {
    if group.cluster_level() < FeatureLevel::REFERENCES {
        return pb::DeleteVolumeReply::default();
    }

    let fenced = fence_volume(leader, volume, DELETION_FENCE_TIMEOUT).await;
    pb::DeleteVolumeReply { unfenced: fenced.is_err() }
}

/// `Site.DeleteVolume` with `fence_only`. A volume that has been undeleted meanwhile stays.
pub(super) async fn fence_deleted_again(
    leader: &ClusterLeader,
    group: &Group,
    envelope: &Envelope,
    id: VolumeId,
) -> Result<pb::DeleteVolumeReply, Refusal> {
    // A new leader may not have applied the deletion yet.
    group.read(|_| Ok(group.cluster_level())).await?.require(FeatureLevel::REFERENCES)?;
    let volume = ruled(leader, group, envelope, id)?;

    fence_volume(leader, &volume, FENCE_TIMEOUT).await?;
    Ok(pb::DeleteVolumeReply::default())
}

/// Closes a volume to clients whose map is older than the leader's.
pub(crate) async fn fence_volume(leader: &ClusterLeader, volume: &Volume, limit: Duration) -> Result<(), Refusal> {
    let map_version = leader.map().version;
    let request = pb::FenceRequest { former: volume.id.0, map_version, ..pb::FenceRequest::default() };
    send(leader, volume.group, request, limit).await.map(drop)
}

/// Asks all replicas of a group at once. Only its leader answers.
async fn send(
    leader: &ClusterLeader,
    group: GroupId,
    request: pb::FenceRequest,
    limit: Duration,
) -> Result<pb::FenceReply, Refusal> {
    let map = leader.map();
    let peers = leader.peers.get().ok_or(BUSY)?;
    let replicas = map.group(group).map(|group| &group.replicas).filter(|all| !all.is_empty()).ok_or(BUSY)?;
    let envelope = Envelope { deadline_ms: limit.as_millis() as u32, ..Envelope::default() };
    let request = pb::FenceRequest { envelope: Some(envelope.to_wire()), group: group.0, ..request };

    let mut asked: Vec<BoxFuture<'static, Result<pb::FenceReply, Refusal>>> = Vec::new();
    for replica in replicas {
        let channel = peers.node(replica.node);
        let request = request.clone();
        asked.push(Box::pin(async move {
            match MetaClient::new(channel?).fence(request).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) => Err(status::from_status(&status)),
            }
        }));
    }

    let first = async move { futures::future::select_ok(asked).await.map(|(reply, _)| reply) };
    match tokio::time::timeout(limit, first).await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(refusal)) if refusal.reason() == Reason::Unreturned => Err(refusal),
        Ok(Err(refusal)) => {
            tracing::debug!(%group, %refusal, "no replica has raised a fence");
            Err(BUSY)
        }
        Err(_) => Err(BUSY),
    }
}
