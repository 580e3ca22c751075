//! Chunk uploads by the leader of a metadata group.

use std::time::Duration;

use bytes::Bytes;
use weft_core::checksum::block_sums;
use weft_core::ids::{ChunkId, ReplicaId, SpaceId};
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, MemberState, Pg, min_write_copies};
use weft_proto::status::from_status;
use weft_proto::{PROTOCOL, pb};

use crate::chunk::service::ChunkService;
use crate::env::Rng;
use crate::peers::Peers;

/// Timeout of an upload.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A chunk to upload.
pub(crate) struct Upload {
    pub(crate) space: SpaceId,
    pub(crate) chunk: ChunkId,
    /// The replication factor.
    pub(crate) factor: u8,
    pub(crate) data: Bytes,
}

/// Stores a chunk in a placement group and returns the group's id. The chunk is then durable on every live member.
/// `own` is this node's chunk server, which is called in-process.
///
/// # Errors
/// The chunk may or may not be stored. A retry must use a new chunk id.
pub(crate) async fn upload(
    peers: &Peers,
    own: Option<&ChunkService>,
    map: &ClusterMap,
    rng: &dyn Rng,
    what: Upload,
) -> Result<u32, Refusal> {
    let (pg, to) = choose(peers, map, rng, what.factor)?;
    upload_to(peers, own, map, pg, to, what).await.map(|()| pg.id.0)
}

/// A placement group for a new chunk, and the member that takes it.
pub(crate) fn choose<'a>(
    peers: &Peers,
    map: &'a ClusterMap,
    rng: &dyn Rng,
    factor: u8,
) -> Result<(&'a Pg, ReplicaId), Refusal> {
    let groups = healthiest(map, factor);
    let uniform = |random: u64| groups.get((random % groups.len().max(1) as u64) as usize).map(|(pg, _)| *pg);
    let seed = rng.roll();
    let chosen = peers.map().write_weights().draw(seed, uniform).next().or_else(|| uniform(seed)).map(|pg| pg.id);

    let found = groups.iter().copied().find(|(pg, _)| Some(pg.id) == chosen);
    found.ok_or_else(|| Refusal::Unknown {
        why: format!("no placement group with replication factor {factor} is writable"),
    })
}

/// Stores a chunk in the placement group `pg`, through its member `to`.
///
/// # Errors
/// The chunk may or may not be stored.
pub(crate) async fn upload_to(
    peers: &Peers,
    own: Option<&ChunkService>,
    map: &ClusterMap,
    pg: &Pg,
    to: ReplicaId,
    what: Upload,
) -> Result<(), Refusal> {
    let request = pb::PutRequest {
        envelope: Some(pb::Envelope {
            protocol: PROTOCOL,
            client: what.chunk.client.0,
            space: what.space.0,
            deadline_ms: TIMEOUT.as_millis() as u32,
            map_version: map.version,
            ..pb::Envelope::default()
        }),
        space: what.space.0,
        chunk: Some(pb::ChunkRef { client: what.chunk.client.0, counter: what.chunk.counter }),
        pg: pg.id.0,
        pg_epoch: pg.epoch.0,
        sums: block_sums(what.chunk, 0, &what.data),
        data: what.data,
        forward: true,
        to_node: to.node.0,
        to_incarnation: to.incarnation.0,
    };
    let stored = async {
        if let Some(own) = own.filter(|own| own.is(to)) {
            return own.put_here(request).await;
        }
        weft_proto::put(peers.node(to.node)?, tonic::Request::new(request))
            .await
            .map(drop)
            .map_err(|status| from_status(&status))
    };
    match tokio::time::timeout(TIMEOUT, stored).await {
        Ok(stored) => stored,
        Err(_) => Err(Refusal::Unknown { why: format!("node {} did not store a chunk in time", to.node) }),
    }
}

/// The writable placement groups of a replication factor that have the most serving members, each with the member to
/// send to.
fn healthiest(map: &ClusterMap, factor: u8) -> Vec<(&Pg, ReplicaId)> {
    let open = map.pgs.iter().filter(|pg| pg.factor == factor && map.closed_member(pg).is_none());
    let able = open.filter_map(|pg| {
        let serving = || pg.members.iter().filter(|member| member.state == MemberState::Serving);
        let first = serving().next()?.replica;
        (serving().count() >= min_write_copies(factor)).then(|| (serving().count().min(factor.into()), pg, first))
    });
    let able: Vec<_> = able.collect();
    let max_copies = able.iter().map(|(copies, ..)| *copies).max().unwrap_or(0);
    able.into_iter().filter(|(copies, ..)| *copies == max_copies).map(|(_, pg, first)| (pg, first)).collect()
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{Incarnation, NodeId, PgEpoch, PgId};
    use weft_core::site::PgMember;

    use super::*;

    fn pg(id: u32, factor: u8, states: &[MemberState]) -> Pg {
        let member = |(nth, state): (usize, &MemberState)| PgMember {
            replica: ReplicaId { node: NodeId(nth as u32 + 1), incarnation: Incarnation(1) },
            state: *state,
        };
        Pg { id: PgId(id), factor, epoch: PgEpoch(1), members: states.iter().enumerate().map(member).collect() }
    }

    #[test]
    fn the_healthiest_placement_groups_are_preferred() {
        use MemberState::{Away, Serving};
        let one = pg(1, 3, &[Away, Serving, Serving]);
        let two = pg(2, 3, &[Serving, Serving, Serving]);
        let few = pg(3, 3, &[Away, Serving, Away]);
        let other = pg(4, 2, &[Serving, Serving]);
        let found = |pgs: &[&Pg]| {
            let map = ClusterMap { pgs: pgs.iter().copied().cloned().collect(), ..ClusterMap::default() };
            healthiest(&map, 3).iter().map(|(pg, to)| (pg.id.0, to.node.0)).collect::<Vec<_>>()
        };
        assert_eq!(found(&[&one, &two, &few, &other]), [(2, 1)]);
        assert_eq!(found(&[&one, &few, &other]), [(1, 2)], "a degraded group is used if there is no healthy one");
        assert_eq!(found(&[&few, &other]), [], "one serving member is below the write minimum");
    }
}
