//! Identifiers. Each is a newtype, so that they cannot be mixed up.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

id!(
    /// A cluster (site): 24 random bits, fixed at init, never zero.
    SiteId(u32)
);
id!(
    /// A `weft node` process. The system group assigns these ids from 1 and never reuses them.
    NodeId(u32)
);
id!(
    /// The incarnation of a data directory: 64 random bits, chosen whenever the directory is initialised.
    Incarnation(u64)
);
id!(
    /// A Raft group of metadata nodes. [`GroupId::SYSTEM`] is the system group; volumes are stored in groups 1..n.
    GroupId(u32)
);
id!(
    /// A volume: a subtree with its own inode numbers, policies and quota. Unique in a cluster, assigned from 1, never
    /// reused.
    VolumeId(u64)
);
id!(
    /// A space: a family of volumes related by cloning, which share chunks. Each chunk and session belongs to one
    /// space. Assigned from 1, never reused.
    SpaceId(u64)
);
id!(
    /// A slot: the target of a junction. The cluster map says which volume occupies it.
    SlotId(u64)
);
id!(
    /// An inode number within a volume: 40 bits, never reused.
    Ino(u64)
);
id!(
    /// A view: the high 24 bits of `st_ino`, which identify the volume or snapshot that a file on a mount belongs to.
    ViewId(u32)
);
id!(
    /// A client process: the cluster's id (24 bits) and a counter of the system group (40 bits). Never reused.
    ClientId(u64)
);
id!(
    /// A placement group: the set of chunk servers that hold the same chunks.
    PgId(u32)
);
id!(
    /// The version of a placement group's member list, incremented by every change.
    PgEpoch(u64)
);
id!(
    /// A volume's snapshot counter. Every record carries its birth epoch, in which it was written.
    Epoch(u64)
);
id!(
    /// A request's sequence number within its session, from 1.
    Seq(u64)
);
id!(
    /// An authenticated user; 0 in a plaintext cluster.
    PrincipalId(u64)
);
id!(
    /// The tenant that owns a volume; 0 means cluster-wide.
    TenantId(u32)
);

impl GroupId {
    /// The system group, which stores nodes, volumes, slots, placement groups and client ids.
    pub const SYSTEM: GroupId = GroupId(0);
}

impl Ino {
    /// The root directory of every volume.
    pub const ROOT: Ino = Ino(1);
    /// The highest inode number, chosen so that a view id and an inode number fit into `st_ino`.
    pub const MAX: Ino = Ino((1 << 40) - 1);
}

impl ClientId {
    /// Combines a cluster's id with a counter value allocated by its system group.
    pub fn new(site: SiteId, counter: u64) -> ClientId {
        assert!(site.0 < 1 << 24 && counter < 1 << 40, "site ids have 24 bits and client counters 40");
        ClientId((u64::from(site.0) << 40) | counter)
    }

    /// The cluster that allocated the id.
    pub fn site(self) -> SiteId {
        SiteId((self.0 >> 40) as u32)
    }
}

/// A member of a Raft group: a node and the incarnation of its data directory. A wiped node is a different replica,
/// because it has lost its vote and its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId {
    /// The node.
    pub node: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
}

impl ReplicaId {
    /// The node's identity in metadata groups after it has discarded `count` corrupt logs: a new member, not bound by
    /// earlier votes or acknowledgements.
    #[must_use]
    pub fn after_lost_logs(self, count: u32) -> ReplicaId {
        // Change the upper half, which `Display` prints.
        let incarnation = Incarnation(self.incarnation.0.wrapping_add(u64::from(count) << 32));
        ReplicaId { incarnation, ..self }
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}.{:08x}", self.node, self.incarnation.0 >> 32)
    }
}

/// A chunk: an immutable sequence of at most [`crate::limits::MAX_CHUNK`] bytes of file data. The uploading client
/// chooses the id, which is unique across all sites.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkId {
    /// The client that uploaded it.
    pub client: ClientId,
    /// Its number among that client's chunks.
    pub counter: u64,
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.client.0, self.counter)
    }
}
