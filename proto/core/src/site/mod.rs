//! The state of the system group: nodes, metadata groups, volumes, spaces, placement groups and client ids.

pub mod access_keys;
pub mod accounts;
mod apply;
mod clone;
pub mod fencing;
mod groups;
pub(crate) mod identities;
mod index;
pub mod job_bindings;
pub mod key_terms;
mod loss;
pub mod lost_chunks;
pub mod numbers;
mod own_groups;
pub mod peers;
pub mod plan;
pub mod promotion;
pub(crate) mod records;
mod removal;
pub(crate) mod rewind;
pub mod secrets;
pub mod tenant;
pub mod tolerance;
pub mod trash;
pub mod trust;
mod volume_state;

pub(crate) use self::apply::create_volume;
pub(crate) use apply::apply;
pub use groups::{NewGroup, new_groups};
pub use index::MapIndex;
pub use own_groups::own_groups;
pub use records::{map, map_version};
pub use volume_state::VolumeState;

pub use crate::deprecated::site::*;
use crate::ids::{
    GroupId, Incarnation, NodeId, PgEpoch, PgId, ReplicaId, SiteId, SlotId, SpaceId, TenantId, ViewId, VolumeId,
};
use crate::namespace::clone::Origin;
use crate::refusal::Refusal;
use crate::time::Timestamp;

/// A command that changes the system group's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SiteCommand {
    /// Initialises a cluster: its id, its first node, its groups (all on that node) and the root volume (not yet
    /// ready). Idempotent. Returns `Joined`.
    Init {
        /// The cluster's id.
        site: SiteId,
        /// The cluster's name.
        name: String,
        /// The number of metadata groups for volumes, numbered 1..=n.
        groups: u32,
        /// The root volume's replication factor, 1 to 3.
        replication: u8,
        /// The first node, which gets id 1.
        first: NodeJoin,
    },
    /// Adds a node. The same incarnation always gets the same id. Returns `Joined`.
    Join(NodeJoin),
    /// Updates a node that restarted with a new address or labels, or discarded a corrupt log. Returns `Done`.
    UpdateNode {
        /// The node and its incarnation.
        replica: ReplicaId,
        /// Its current address, as `host:port`.
        addr: String,
        /// Its current failure domain labels.
        labels: Labels,
        /// Its log generation: how many logs it has discarded. A lower value than the recorded one is ignored.
        lost_logs: u32,
    },
    /// Changes the status of nodes. Returns `Done`.
    NodeStatus {
        /// The new status of each node.
        changes: Vec<(NodeId, NodeStatus)>,
    },
    /// Sets the desired replicas of a metadata group. Returns `Done`.
    SetGroup {
        /// The group.
        group: GroupId,
        /// The complete list of replicas.
        replicas: Vec<ReplicaId>,
    },
    /// Creates or updates placement groups. Each epoch must be exactly one above the recorded one (1 for a new group),
    /// or the whole command is rejected. Returns `Done`.
    SetPgs {
        /// The new records.
        pgs: Vec<Pg>,
    },
    /// Registers a new volume. Its group then creates its records, followed by [`SiteCommand::VolumeReady`]. A retry
    /// with the same token returns the same volume. Returns `Volume`.
    CreateVolume {
        /// The name, unique in the cluster.
        name: String,
        /// The replication factor, 1 to 3.
        replication: u8,
        /// A random idempotency token.
        token: u64,
        /// The owning tenant.
        tenant: TenantId,
    },
    /// Like [`SiteCommand::CreateVolume`], but registers a clone of a snapshot. Returns `Volume`.
    CloneVolume {
        /// The name, unique in the cluster.
        name: String,
        /// The snapshot.
        from: Origin,
        /// A random idempotency token.
        token: u64,
    },
    /// Swaps the names and slots of two volumes that are related by cloning. Idempotent. Returns `Done`.
    PromoteVolume {
        /// The volume to promote.
        volume: VolumeId,
        /// The name of the other volume.
        name: String,
    },
    /// One step of a resumable promotion or rollback.
    Promotion(Box<promotion::PromotionCommand>),
    /// Starts deleting a volume other than the root volume, and frees its name. Its group then removes its records,
    /// followed by [`SiteCommand::VolumeGone`]. Idempotent. Returns `Done`.
    DeleteVolume {
        /// The volume.
        volume: VolumeId,
    },
    /// Reports that a deleted volume's records are removed, or that a clone could not be created. Returns `Done`.
    VolumeGone {
        /// The volume.
        volume: VolumeId,
    },
    /// Reports that a volume's records exist. Returns `Done`.
    VolumeReady {
        /// The volume.
        volume: VolumeId,
    },
    /// Allocates client ids. Returns `ClientIds`.
    ClientIds {
        /// The number of ids.
        count: u32,
    },
    /// Starts or cancels the drain of a node. Returns `Done`.
    DrainNode {
        /// The node.
        node: NodeId,
        /// True to start, false to cancel.
        on: bool,
    },
    /// Permanently removes a node from the cluster. Rejected while the node holds any replica. Returns `Done`.
    RemoveNode {
        /// The node.
        node: NodeId,
        /// Remove a node that is down even if it holds replicas. Its placement groups with a single copy are lost.
        force: bool,
    },
    /// Changes the cluster's CAs, users, tokens or keys. Returns `Trust`.
    Trust(trust::TrustCommand),
    /// Changes the trusted peer sites. Returns `Done`.
    Peer(peers::PeerCommand),
    /// Recovers from the permanent loss of a majority of the metadata nodes, using the state of one survivor. Written
    /// offline into that node's log. Returns `Done`.
    AcceptLoss {
        /// The surviving node.
        survivor: ReplicaId,
        /// The survivor's new [`Node::lost_logs`]. The counts of the other metadata nodes are increased too.
        lost_logs: u32,
    },
    /// Adds or revokes an access key. Returns `Done`.
    Key(access_keys::KeyCommand),
    /// Changes governance state, for a user or, with 0, for a node. Returns `Done`.
    Govern { by: crate::ids::PrincipalId, change: crate::governance::Change },
    /// As `Govern`, with the text of an origin for the audit events. Needs feature level 12.
    GovernFrom { by: crate::ids::PrincipalId, change: Box<crate::governance::Change>, origin: String },
    /// Adds a metadata group for volumes. Its replicas then initialise it, followed by [`SiteCommand::GroupReady`].
    /// Returns `Done`.
    AddGroup {
        /// The number of groups that the proposer saw. With any other number nothing is added, so a retry is harmless.
        existing: u32,
        /// The initial replicas, the preferred leader first.
        replicas: Vec<ReplicaId>,
    },
    /// Reports that an added group has elected a leader. Returns `Done`.
    GroupReady {
        /// The group.
        group: GroupId,
    },
    /// Moves ids and versions past any that were given out after this state was copied. A leader proposes it before
    /// its first other command since its node started. Returns `Done`.
    AdvanceIds {
        /// A random number.
        random: u64,
        /// The highest version of the map, the trust state or the rules that a node is known to have.
        seen_version: u64,
    },
    /// Moves placement epochs and group ids past those in entries that were lost with a quorum. Returns `Done`.
    SkipLostChanges,
    /// Sets the replication factor of volumes. Their groups then move the stored data. Returns `Done`.
    SetReplication {
        /// The volumes. Those of one space share chunks, and must get the same factor.
        volumes: Vec<VolumeId>,
        /// The replication factor, 1 to 3.
        replication: u8,
    },
    /// Moves the [numbers that people type](numbers) past any that were given out in lost changes. Returns `Done`.
    SkipNumbers {
        /// A random number.
        random: u64,
    },
    /// Keeps a deleted volume, or brings it back. Returns `Done`.
    Trash(trash::TrashCommand),
    /// Changes the [directory](crate::storage::Directory) of tiers and lazy mirrors.
    Storage(Box<crate::storage::StorageCommand>),
    /// Like [`SiteCommand::CreateVolume`], in an empty metadata group that then takes no other volume. Returns `Volume`,
    /// or `Busy` if no group is empty.
    CreateVolumeInOwnGroup {
        /// The name, unique in the cluster.
        name: String,
        /// The replication factor, 1 to 3.
        replication: u8,
        /// A random idempotency token.
        token: u64,
        /// The owning tenant.
        tenant: TenantId,
    },
}

/// The result of a [`SiteCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SiteOutcome {
    /// Success, with no data.
    Done,
    /// The node is a member of the cluster.
    Joined {
        /// The node's id.
        node: NodeId,
        /// The cluster's id.
        site: SiteId,
    },
    /// The volume as recorded.
    Volume(Volume),
    /// The client counters `first..first + count` are allocated to the caller.
    ClientIds {
        /// The cluster's id.
        site: SiteId,
        /// The first counter.
        first: u64,
        /// The number of counters.
        count: u32,
    },
    /// The result of a trust command.
    Trust(trust::TrustOutcome),
}

/// A node's request to join the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeJoin {
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Its address, as `host:port`.
    pub addr: String,
    /// Whether it hosts metadata replicas.
    pub meta: bool,
    /// Whether it stores chunks.
    pub chunk: bool,
}

/// A node's failure domains. An empty label means unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels {
    /// The machine.
    pub host: String,
    /// The rack.
    pub rack: String,
    /// The zone, room or building.
    pub zone: String,
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Its address, as `host:port`.
    pub addr: String,
    /// Whether it hosts metadata replicas.
    pub meta: bool,
    /// Whether it stores chunks.
    pub chunk: bool,
    /// Its liveness and disk status.
    pub status: NodeStatus,
    /// Its failure domains.
    pub labels: Labels,
    /// Whether it is draining: it gets no new replicas, and its existing ones move to other nodes.
    pub draining: bool,
    /// The log generation: the number of corrupt Raft logs, including their votes, that this incarnation has discarded.
    pub lost_logs: u32,
}

impl Node {
    /// The node's current incarnation.
    pub fn replica(&self) -> ReplicaId {
        ReplicaId { node: self.id, incarnation: self.incarnation }
    }

    /// The node's identity in metadata groups, which changes with each discarded log.
    pub fn meta_replica(&self) -> ReplicaId {
        self.replica().after_lost_logs(self.lost_logs)
    }
}

/// A node's liveness and disk status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeStatus {
    /// The node sends heartbeats.
    #[default]
    Up,
    /// Down: its lease expired without a heartbeat.
    Away,
    /// Up, but accepts no new chunks because its disk is full.
    Full,
    /// Up, but accepts no new chunks because its disk has failed.
    Failed,
    /// Up, but critically full: the remaining space is reserved for deletions, so neither chunks nor metadata may grow.
    Packed,
}

impl NodeStatus {
    /// Whether the node is up but accepts no new chunks.
    pub fn is_closed(self) -> bool {
        matches!(self, NodeStatus::Full | NodeStatus::Failed | NodeStatus::Packed)
    }
}

/// A metadata group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// Its id.
    pub id: GroupId,
    /// The desired replicas. The Raft membership converges to this list, and the first is the preferred leader.
    pub replicas: Vec<ReplicaId>,
}

/// A volume's entry in the cluster map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// Its id.
    pub id: VolumeId,
    /// Its name, unique in the cluster.
    pub name: String,
    /// Its space.
    pub space: SpaceId,
    /// The metadata group that hosts its space.
    pub group: GroupId,
    /// The slot that it occupies.
    pub slot: SlotId,
    /// The high bits of its inode numbers on mounts.
    pub view: ViewId,
    /// The replication factor of its chunks.
    pub replication: u8,
    /// The owning tenant.
    pub tenant: TenantId,
    /// When it was registered.
    pub created: Timestamp,
    /// With `deleting`, it encodes [`Volume::state`]. It is set while the volume is live or being purged.
    pub ready: bool,
    /// The idempotency token of the request that created it.
    pub token: u64,
    /// Whether it is deleted, and either retained or being purged: its name is free, and its files are inaccessible.
    pub deleting: bool,
    /// The snapshot that it was cloned from, if any. Only its group knows whether it has been flattened since.
    pub origin: Option<Origin>,
}

/// The name of the root volume, which `weft mount` shows. Other volumes appear at junctions in it.
pub const ROOT_VOLUME: &str = "root";
/// The attribute `PREFIX.NAME` of `/` is the tombstone of a guarded volume that was deleted from `/NAME`. Its value is
/// the version of the cluster map at that time. In this namespace only the superuser writes, and every user reads.
pub const TOMBSTONE_PREFIX: &[u8] = b"security.weft.deleted.";

/// A placement group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pg {
    /// Its id.
    pub id: PgId,
    /// The replication factor of the volumes that use it.
    pub factor: u8,
    /// The version of the member list.
    pub epoch: PgEpoch,
    /// The chunk servers that store its chunks. Clients try the first serving member first.
    pub members: Vec<PgMember>,
}

/// One chunk server in a placement group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PgMember {
    /// The server.
    pub replica: ReplicaId,
    /// Its state in this placement group.
    pub state: MemberState,
}

/// The state of a placement group member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// Has every chunk of the group and accepts new ones.
    Serving,
    /// Down; writes proceed without it.
    Away,
    /// Backfilling after being down or newly added: accepts new chunks, but lacks some older ones.
    Behind,
    /// Draining, or its disk accepts no writes: it stores and acknowledges no chunk at this epoch. Once it has
    /// adopted the epoch it is removed, or starts backfilling when its disk accepts chunks again. Its existing chunks
    /// can still be read and deleted.
    Leaving,
}

impl MemberState {
    /// Whether a write must reach this member before it is acknowledged.
    pub fn is_live(self) -> bool {
        matches!(self, MemberState::Serving | MemberState::Behind)
    }
}

/// The membership history of a placement group, which the planner needs when all serving members are lost. Applying
/// [`SiteCommand::SetPgs`] updates it, so it is always complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PgHistory {
    /// The placement group.
    pub pg: PgId,
    /// The last epoch with enough live members to acknowledge a write.
    pub took: PgEpoch,
    /// For each member that has ever served, the last epoch at which it did. It has every chunk acknowledged up to that
    /// epoch.
    pub served: Vec<(ReplicaId, PgEpoch)>,
}

impl PgHistory {
    /// The history extended by the new epoch `pg`.
    #[must_use]
    pub fn then(&self, pg: &Pg) -> PgHistory {
        let live = pg.members.iter().filter(|member| member.state.is_live()).count();
        let served = pg.members.iter().filter_map(|member| match member.state {
            MemberState::Serving => Some((member.replica, pg.epoch)),
            _ => Some((member.replica, self.served(member.replica)?)),
        });
        PgHistory {
            pg: pg.id,
            took: if live >= min_write_copies(pg.factor) { pg.epoch } else { self.took },
            served: served.collect(),
        }
    }

    /// The last epoch at which a member served, if it ever did.
    pub fn served(&self, replica: ReplicaId) -> Option<PgEpoch> {
        self.served.iter().find(|(of, _)| *of == replica).map(|(_, epoch)| *epoch)
    }
}

/// The minimum number of copies needed to acknowledge a write.
pub fn min_write_copies(factor: u8) -> usize {
    usize::from(factor.min(2))
}

/// The cluster map, which every node and client caches. For a small cluster it fits into one message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMap {
    /// Increases with every change.
    pub version: u64,
    /// The cluster's id.
    pub site: SiteId,
    /// The cluster's name.
    pub name: String,
    /// The nodes, sorted by id.
    pub nodes: Vec<Node>,
    /// The metadata groups, sorted by id.
    pub groups: Vec<Group>,
    /// The volumes, sorted by id.
    pub volumes: Vec<Volume>,
    /// The placement groups, sorted by id.
    pub pgs: Vec<Pg>,
    /// The placement groups' histories, sorted by id.
    pub pasts: Vec<PgHistory>,
    /// The trusted peer sites, sorted by id.
    pub peers: Vec<peers::PeerSite>,
}

impl ClusterMap {
    /// Whether a group's records may grow, which requires a majority of voters that are not critically full. `known`
    /// overrides the map for nodes about which the caller has newer information.
    pub fn may_grow(&self, voters: &[ReplicaId], known: impl Fn(NodeId) -> Option<bool>) -> bool {
        let in_map = |id: NodeId| self.node(id).is_some_and(|node| node.status == NodeStatus::Packed);
        let critically_full =
            voters.iter().filter(|voter| known(voter.node).unwrap_or_else(|| in_map(voter.node))).count();
        critically_full == 0 || 2 * (voters.len() - critically_full) > voters.len()
    }

    /// The first live member of a placement group whose disk accepts no chunks. The group accepts no writes until that
    /// member is marked as leaving.
    pub fn closed_member(&self, pg: &Pg) -> Option<&Node> {
        let live = pg.members.iter().filter(|member| member.state.is_live());
        live.filter_map(|member| self.node_of(member.replica)).find(|node| node.status.is_closed())
    }

    /// The error to report if full or failed disks prevent storing `factor` copies. `None` also if the problem is
    /// transient: some group has enough members with free space, and the rest will be marked as leaving or come back.
    pub fn no_room(&self, factor: u8) -> Option<Refusal> {
        let may_take = |pg: &Pg| {
            let members = pg.members.iter();
            let nodes = members.filter_map(|member| self.node_of(member.replica));
            nodes.filter(|node| !node.status.is_closed()).count() >= min_write_copies(factor)
        };
        let mut groups = self.pgs.iter().filter(|pg| pg.factor == factor).peekable();
        if groups.peek().is_none() || groups.any(may_take) {
            return None;
        }
        let closed: Vec<&Node> = self.nodes.iter().filter(|node| node.chunk && node.status.is_closed()).collect();
        let names: Vec<String> = closed.iter().map(|node| node.id.to_string()).collect();
        if names.is_empty() {
            return None;
        }
        let names = names.join(", ");
        // With both full and failed disks, report the lack of space, which is quicker to fix.
        Some(match closed.iter().any(|node| node.status != NodeStatus::Failed) {
            true => Refusal::NoSpace {
                why: format!("too few nodes can accept chunks (full or failed disks on node {names})"),
            },
            false => {
                Refusal::DiskFailed { why: format!("too few nodes can accept chunks (failed disks on node {names})") }
            }
        })
    }
}
