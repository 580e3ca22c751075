//! Deleted volumes that are kept: the requests about them, and what their groups do meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use weft_core::entry::Command;
use weft_core::ids::VolumeId;
use weft_core::level::FeatureLevel;
use weft_core::name::Name;
use weft_core::namespace::clone;
use weft_core::namespace::lease;
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;
use weft_core::site::trash::{self, TrashCommand};
use weft_core::site::{ClusterMap, SiteCommand, Volume, tenant};
use weft_proto::convert::Envelope;
use weft_proto::pb::{self, trash_request::Ask};

use super::lead::{Act, ClusterLeader};
use super::service::{check_volume_name, ruled};
use crate::governance::leader::propose_and_distribute;
use crate::meta::Group;

/// How long the deletion of a snapshot waits for clones, before it is told to retry.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `Upkeep.Trash`, on the leader of the system group.
pub(super) fn trash<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::TrashRequest,
) -> BoxFuture<'a, Result<pb::TrashReply, Refusal>> {
    Box::pin(async move {
        let by = envelope.cred.principal;
        match request.ask {
            None => {}
            Some(Ask::SetRetentionS(_)) if envelope.cred.tenant.0 != 0 => {
                return Err(Refusal::NotTrusted { why: "only a cluster administrator sets the retention".into() });
            }
            Some(Ask::SetRetentionS(seconds)) => {
                leader.propose(group, SiteCommand::Trash(TrashCommand::SetRetention { seconds })).await?;
                leader
                    .note(group, by, Act::new("retention set", format!("deleted volumes are kept for {seconds} s")))
                    .await?;
            }
            Some(Ask::Undelete(pb::Undelete { volume, name })) => {
                check_volume_name(&name)?;
                let volume = ruled(leader, group, &envelope, VolumeId(volume))?;
                let what = format!("volume {name} ({})", volume.id);
                let undelete = TrashCommand::Undelete { volume: volume.id, name };
                propose_and_distribute(leader, group, SiteCommand::Trash(undelete)).await?;
                leader.note(group, by, Act::new("volume undeleted", what).in_tenant(volume.tenant)).await?;
            }
        }

        let (retention_s, mut deleted) =
            group.read(|view| Ok((trash::retention_s(view)?, trash::deleted(view)?))).await?;
        super::refresh(group, &leader.map)?;
        let map = leader.map();
        deleted.retain(|one| {
            map.volume(one.volume).is_some_and(|volume| tenant::may_manage(envelope.cred.tenant, volume).is_ok())
        });

        let wire = |one: &trash::Deleted| pb::DeletedVolume {
            volume: one.volume.0,
            since_ms: one.since.millis(),
            until: one.until,
            had_junction: one.had_junction,
        };
        Ok(pb::TrashReply { retention_s, deleted: deleted.iter().map(wire).collect() })
    })
}

/// The commands that remove the kept volumes whose time is up.
pub(super) fn expired(system: &Group, map: &ClusterMap) -> Result<Vec<SiteCommand>, Refusal> {
    if !map.volumes.iter().any(Volume::is_retained) {
        return Ok(Vec::new());
    }

    let now = system.settled_now().secs;
    let due = system.read_local(trash::deleted)?.into_iter().filter(|deleted| deleted.until <= now);
    Ok(due.map(|deleted| SiteCommand::Trash(TrashCommand::Expire { volume: deleted.volume })).collect())
}

/// Recalls the leases in a group's kept volumes, so that no client goes on serving them from its cache.
pub(super) async fn evict(group: &Group, map: &ClusterMap) -> Result<(), Refusal> {
    for volume in map.volumes.iter().filter(|volume| volume.group == group.id() && volume.is_retained()) {
        if !group.read_local(|view| lease::leases_in(view, volume.id))?.is_empty() {
            group.recall_volume(volume.id).await?;
        }
    }
    Ok(())
}

/// Flattens the kept clones that depend on a volume, or on one of its snapshots, which is about to be deleted. They can
/// then still be brought back. Returns whether the deletion only has to wait for deleted clones.
pub(super) async fn flatten_kept_clones(
    group: &Group,
    map: &ClusterMap,
    volume: VolumeId,
    snapshot: Option<&Name>,
) -> Result<bool, Refusal> {
    let clones = group.read_local(|view| clone::dependents(view, volume, snapshot))?;
    let is_deleted = |id: &VolumeId| map.volume(*id).is_some_and(|clone| clone.deleting);
    if clones.is_empty() || !clones.iter().all(is_deleted) || group.level()? < FeatureLevel::BACKUP {
        return Ok(false);
    }

    let flattening: BTreeSet<VolumeId> =
        group.read_local(|view| clone::settling(view, usize::MAX))?.into_iter().collect();
    for clone in clones.into_iter().filter(|id| !flattening.contains(id)) {
        if map.volume(clone).is_some_and(Volume::is_retained) {
            group.propose(None, Command::Op { volume: clone, op: Op::SettleClone }).await?;
        }
    }
    Ok(true)
}

/// Waits until no deleted clone depends on a snapshot that its owner deletes.
///
/// # Errors
/// `Busy` if one still does.
pub(crate) async fn release_snapshot(
    group: &Group,
    map: &ClusterMap,
    volume: VolumeId,
    snapshot: &Name,
) -> Result<(), Refusal> {
    let until = Instant::now() + RELEASE_TIMEOUT;
    while flatten_kept_clones(group, map, volume, Some(snapshot)).await? {
        if Instant::now() >= until {
            return Err(Refusal::Busy { retry_after_ms: 200 });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
