//! A node's own queries about volumes of any group.

use weft_core::entry::Cred;
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::site::Volume;
use weft_proto::convert::{self, Envelope};
use weft_proto::pb::meta_client::MetaClient;
use weft_proto::{pb, status};

use super::lead::ClusterLeader;

/// Asks all replicas of the volume's group at once, as root. Only its leader answers. `None` if the inode or the entry
/// does not exist.
///
/// # Errors
/// `Busy`, for any other failure.
pub(crate) async fn query(leader: &ClusterLeader, volume: &Volume, query: &Query) -> Result<Option<Answer>, Refusal> {
    let busy = || Refusal::Busy { retry_after_ms: 200 };
    let map = leader.map();
    let peers = leader.peers.get().ok_or_else(busy)?;
    let replicas = map.group(volume.group).map(|group| &group.replicas).filter(|all| !all.is_empty());

    let asked = replicas.ok_or_else(busy)?.iter().map(|replica| {
        Box::pin(async move {
            let envelope = Envelope { cred: Cred::root(), ..Envelope::default() };
            let request = convert::query_request(envelope, volume.group, volume.id, query);
            let reply = MetaClient::new(peers.node(replica.node)?).query(request).await;
            match reply.map_err(|status| status::from_status(&status)) {
                Ok(reply) => convert::parse_query_reply(reply.into_inner()).map(Some),
                Err(Refusal::NoEntry | Refusal::NoInode { .. } | Refusal::NotDirectory { .. }) => Ok(None),
                Err(refusal) => Err(refusal),
            }
        })
    });
    futures::future::select_ok(asked).await.map(|(answer, _)| answer).map_err(|_| busy())
}

/// As [`query`], for `Meta.Guard`.
pub(crate) async fn guard(leader: &ClusterLeader, volume: &Volume, ask: &VolumeAsk) -> Result<GovernAnswer, Refusal> {
    let busy = || Refusal::Busy { retry_after_ms: 200 };
    let map = leader.map();
    let peers = leader.peers.get().ok_or_else(busy)?;
    let replicas = map.group(volume.group).map(|group| &group.replicas).filter(|all| !all.is_empty());

    let asked = replicas.ok_or_else(busy)?.iter().map(|replica| {
        Box::pin(async move {
            let envelope = Some(Envelope { cred: Cred::root(), ..Envelope::default() }.to_wire());
            let request = pb::GuardRequest { envelope, group: volume.group.0, volume: volume.id.0, ask: ask.encode() };
            let reply = MetaClient::new(peers.node(replica.node)?).guard(request).await.map_err(|_| busy())?;
            GovernAnswer::decode(&reply.into_inner().answer).map_err(|_| busy())
        })
    });
    futures::future::select_ok(asked).await.map(|(answer, _)| answer).map_err(|_| busy())
}
