//! Changes the replication factor of volumes in the cluster map. The leaders of their groups then move the data.

use futures::future::BoxFuture;
use weft_core::ids::{TenantId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::limits::{MAX_CHANGES, MAX_REPLICATION};
use weft_core::refusal::Refusal;
use weft_core::site::SiteCommand;
use weft_proto::convert::Envelope;
use weft_proto::pb;

use super::lead::{Act, ClusterLeader};
use super::service::ruled;
use crate::meta::Group;

pub(super) fn set_replication<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::SetReplicationRequest,
) -> BoxFuture<'a, Result<pb::SetReplicationReply, Refusal>> {
    Box::pin(async move {
        group.read(|_| Ok(group.cluster_level())).await?.require(FeatureLevel::RECOVERY)?;
        super::refresh(group, &leader.map)?;
        let named = match request.volume {
            0 if envelope.cred.tenant != TenantId(0) => {
                return Err(Refusal::NotTrusted { why: "this needs a cluster administrator".into() });
            }
            0 => None,
            id => Some(ruled(leader, group, &envelope, VolumeId(id))?),
        };

        let map = leader.map();
        let servers = map.nodes.iter().filter(|node| node.chunk && !node.draining).count();
        let replication = check_factor(request.replication, servers)?;

        // Clones share chunks with their origin.
        let changed =
            map.volumes.iter().filter(|volume| named.as_ref().is_none_or(|named| named.space == volume.space));
        let volumes: Vec<VolumeId> = changed.map(|volume| volume.id).collect();
        for volumes in volumes.chunks(MAX_CHANGES / 2) {
            leader.propose(group, SiteCommand::SetReplication { volumes: volumes.to_vec(), replication }).await?;
        }

        let what = named.map_or("all volumes".into(), |volume| format!("volume {} ({})", volume.name, volume.id));
        let act = Act::new("replication changed", format!("{what}: {replication} replicas"));
        leader.note(group, envelope.cred.principal, act).await?;
        Ok(pb::SetReplicationReply { map_version: leader.map().version })
    })
}

fn check_factor(wanted: u32, servers: usize) -> Result<u8, Refusal> {
    let why = match u8::try_from(wanted) {
        Ok(factor @ 1..=MAX_REPLICATION) if usize::from(factor) <= servers => return Ok(factor),
        Ok(1..=MAX_REPLICATION) => {
            format!("{wanted} replicas need {wanted} chunk nodes, and the cluster has {servers}: add nodes first")
        }
        _ => format!("the replication factor must be 1 to {MAX_REPLICATION}"),
    };
    Err(Refusal::Invalid { why })
}
