//! What a client asks of nodes, as calls on addresses: gRPC in programs, a machine in memory in tests. Each call is one
//! attempt at one node; whether and where to try again is decided above.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use weft_core::entry::Cred;
use weft_core::ids::{ChunkId, ClientId, GroupId, Ino, NodeId, PgEpoch, PgId, ReplicaId, Seq, SpaceId, VolumeId};
use weft_core::namespace::clone::Origin;
use weft_core::namespace::lease::{Notice, NoticeId};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::site::SiteMap;
use weft_proto::convert::Watching;

use crate::status::NodeReport;

/// What rides along with every call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Call {
    pub(crate) client: ClientId,
    pub(crate) space: SpaceId,
    /// 0 for questions.
    pub(crate) seq: Seq,
    pub(crate) acked_below: Seq,
    pub(crate) cred: Cred,
    pub(crate) map_version: u64,
    /// The right to the chunks of the space, where the site wants one.
    pub(crate) capability: Bytes,
    /// How long this attempt waits.
    pub(crate) wait: Duration,
}

/// A chunk to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PutChunk {
    pub(crate) chunk: ChunkId,
    pub(crate) pg: PgId,
    pub(crate) epoch: PgEpoch,
    /// The member that is asked.
    pub(crate) to: ReplicaId,
    pub(crate) data: Bytes,
    pub(crate) sums: Vec<u32>,
}

/// Bytes of a chunk to fetch; `offset` lies on a block boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GetChunk {
    pub(crate) chunk: ChunkId,
    pub(crate) pg: PgId,
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

/// Whole blocks of a chunk with their sums, not checked yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) offset: u32,
    pub(crate) data: Bytes,
    pub(crate) sums: Vec<u32>,
}

/// A chunk in a file of a server's disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Located {
    /// On which machine, as its kernel calls itself since it was started.
    pub(crate) machine: String,
    pub(crate) path: PathBuf,
    /// Device and inode.
    pub(crate) file: (u64, u64),
    /// Of the chunk's first byte.
    pub(crate) at: u64,
    /// Of all its blocks.
    pub(crate) sums: Vec<u32>,
}

/// A volume to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NewVolume {
    pub(crate) name: String,
    pub(crate) replication: u8,
    pub(crate) token: u64,
    /// Whose; 0: this client's tenant, or the site's.
    pub(crate) tenant: u32,
    /// The snapshot that it begins as; `None`: it is empty.
    pub(crate) from: Option<Origin>,
}

/// How much a volume may hold; 0: no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
    /// Nothing is refused beyond them.
    pub(crate) soft: bool,
}

/// What is to become of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeOrder {
    /// It is to be emptied, or no longer.
    Drain { on: bool },
    /// The site forgets it.
    Remove { force: bool },
}

/// What became of leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Recalls {
    /// From the sending of the request, those not named here are held for so long.
    pub(crate) lease: Duration,
    /// Wanted back.
    pub(crate) recalled: Vec<(VolumeId, Ino)>,
    /// Write leases that are no longer held.
    pub(crate) lost: Vec<(VolumeId, Ino)>,
    /// How often the session lost all its read leases.
    pub(crate) lost_shared: u64,
    /// All that are open in the watched volume.
    pub(crate) notices: Vec<(NoticeId, Notice)>,
}

/// One attempt at the node of an address. A transport's failure or time-out is [`Refusal::Unknown`].
#[async_trait::async_trait]
pub(crate) trait Servers: Send + Sync + 'static {
    /// The site map, `None` if `have` is as new.
    async fn map(&self, addr: &str, call: Call, have: u64) -> Result<Option<SiteMap>, Refusal>;
    /// A new client id.
    async fn client_id(&self, addr: &str, call: Call) -> Result<ClientId, Refusal>;
    async fn create_volume(&self, addr: &str, call: Call, new: NewVolume) -> Result<VolumeId, Refusal>;
    /// Begins to delete a volume.
    async fn delete_volume(&self, addr: &str, call: Call, volume: VolumeId) -> Result<(), Refusal>;
    /// Gives a volume the name and the place of another one, and that one its own.
    async fn promote_volume(&self, addr: &str, call: Call, volume: VolumeId, name: &str) -> Result<(), Refusal>;
    async fn limit_volume(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        volume: VolumeId,
        limits: Limits,
    ) -> Result<(), Refusal>;
    async fn node_status(&self, addr: &str, call: Call) -> Result<NodeReport, Refusal>;
    /// The site map with it done.
    async fn order_node(&self, addr: &str, call: Call, node: NodeId, order: NodeOrder) -> Result<SiteMap, Refusal>;
    async fn apply(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        volume: VolumeId,
        op: &Op,
    ) -> Result<Outcome, Refusal>;
    async fn query(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        volume: VolumeId,
        query: &Query,
    ) -> Result<Answer, Refusal>;
    /// How often to send a keep-alive, and the right to the chunks of the space.
    async fn open_session(&self, addr: &str, call: Call, group: GroupId) -> Result<(Duration, Bytes), Refusal>;
    async fn end_session(&self, addr: &str, call: Call, group: GroupId) -> Result<(), Refusal>;
    /// Takes the inodes that are not open here, of those asked about last time; returns those asked about now, and a
    /// fresh right to the chunks of the space. Chunks of the session below `named_below` will not be named for the first
    /// time any more.
    async fn keep_alive(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        not_open: Vec<(VolumeId, Ino)>,
        named_below: u64,
    ) -> Result<(Vec<(VolumeId, Ino)>, Bytes), Refusal>;
    /// Keeps the leases of the session, of which the write leases are named; answered when one is wanted back or other notices are
    /// open, or after a while.
    async fn recalls(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        held: Vec<(VolumeId, Ino)>,
        watching: &Watching,
    ) -> Result<Recalls, Refusal>;
    /// The same for a session that holds locks of files: answered when it is to give way, or after a while. Nothing is said
    /// to be lost: the session is ended then.
    async fn lock_recalls(&self, addr: &str, call: Call, group: GroupId) -> Result<Recalls, Refusal>;
    /// Stores a chunk on all members; how many copies are on media.
    async fn put(&self, addr: &str, call: Call, put: PutChunk) -> Result<u32, Refusal>;
    /// Blocks that cover what was asked, in order.
    async fn get(&self, addr: &str, call: Call, get: GetChunk) -> Result<Vec<Piece>, Refusal>;
    /// Where a chunk lies on the server's disk.
    async fn locate(&self, addr: &str, call: Call, get: GetChunk) -> Result<Located, Refusal>;
    /// Wrong bytes of a chunk came from there: the server is to read it again.
    async fn suspect(&self, addr: &str, call: Call, get: GetChunk) -> Result<(), Refusal>;
}
