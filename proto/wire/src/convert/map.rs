//! The cluster map and its write weights as protobuf messages. Weft's own processes use the map's internal encoding, so
//! it has no parser.

use weft_core::ids::PgId;
use weft_core::site::plan::WriteWeights;
use weft_core::site::{ClusterMap, MemberState, Node, NodeStatus, Pg, Volume};

use crate::pb;

/// The reply to `Cluster.GetMap`.
pub fn cluster_map(map: &ClusterMap) -> pb::ClusterMap {
    let groups = map.groups.iter().map(|group| pb::GroupInfo {
        id: group.id.0,
        nodes: group.replicas.iter().map(|replica| replica.node.0).collect(),
    });
    pb::ClusterMap {
        version: map.version,
        cluster_id: map.site.0,
        name: map.name.clone(),
        nodes: map.nodes.iter().map(node).collect(),
        groups: groups.collect(),
        volumes: map.volumes.iter().map(volume).collect(),
        placement_groups: map.pgs.iter().map(placement_group).collect(),
    }
}

fn node(node: &Node) -> pb::NodeInfo {
    let state = match node.status {
        NodeStatus::Up => pb::NodeState::Up,
        NodeStatus::Away => pb::NodeState::Down,
        NodeStatus::Full => pb::NodeState::Full,
        NodeStatus::Packed => pb::NodeState::CriticallyFull,
        NodeStatus::Failed => pb::NodeState::DiskFailed,
    };
    pb::NodeInfo {
        id: node.id.0,
        incarnation: node.incarnation.0,
        address: node.addr.clone(),
        meta: node.meta,
        chunk: node.chunk,
        state: state.into(),
        draining: node.draining,
        host: node.labels.host.clone(),
        rack: node.labels.rack.clone(),
        zone: node.labels.zone.clone(),
    }
}

fn volume(volume: &Volume) -> pb::VolumeInfo {
    pb::VolumeInfo {
        id: volume.id.0,
        name: volume.name.clone(),
        space: volume.space.0,
        group: volume.group.0,
        slot: volume.slot.0,
        replication: volume.replication.into(),
        tenant: volume.tenant.0,
        ready: volume.ready,
        deleting: volume.deleting,
    }
}

impl From<&WriteWeights> for pb::WriteWeights {
    fn from(weights: &WriteWeights) -> pb::WriteWeights {
        let pgs = weights.iter().map(|(pg, _)| pg.0).collect();
        pb::WriteWeights { pgs, weights: weights.iter().map(|(_, weight)| weight).collect() }
    }
}

impl From<pb::WriteWeights> for WriteWeights {
    fn from(wire: pb::WriteWeights) -> WriteWeights {
        wire.pgs.into_iter().map(PgId).zip(wire.weights).collect()
    }
}

fn placement_group(pg: &Pg) -> pb::PlacementGroup {
    let members = pg.members.iter().map(|member| {
        let state = match member.state {
            MemberState::Serving => pb::MemberState::Serving,
            MemberState::Away => pb::MemberState::Down,
            MemberState::Behind => pb::MemberState::Backfilling,
            MemberState::Leaving => pb::MemberState::Draining,
        };
        pb::PlacementMember {
            node: member.replica.node.0,
            incarnation: member.replica.incarnation.0,
            state: state.into(),
        }
    });
    pb::PlacementGroup { id: pg.id.0, epoch: pg.epoch.0, replication: pg.factor.into(), members: members.collect() }
}
