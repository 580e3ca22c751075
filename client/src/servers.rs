//! The RPC interface to nodes, implemented by gRPC in production and by an in-memory fake in tests. Each call is one
//! attempt at one node; the callers handle retries and failover.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use weft_core::entry::Cred;
use weft_core::governance::GovernAnswer;
use weft_core::ids::{ChunkId, ClientId, GroupId, Ino, NodeId, PgEpoch, PgId, ReplicaId, Seq, SpaceId, VolumeId};
use weft_core::namespace::clone::Origin;
use weft_core::namespace::lease::{InvalidationId, LeaseInvalidation};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::site::ClusterMap;
use weft_core::site::numbers::NumberSkip;
use weft_core::site::plan::WriteWeights;
use weft_core::storage::{StorageAsk, StorageReply};
use weft_proto::convert::Watching;
use weft_proto::pb;

use crate::findings::Findings;
use crate::origins::Origins;
use crate::releases::HeldReleases;
use crate::status::NodeReport;

/// The envelope fields sent with every call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Call {
    pub(crate) client: ClientId,
    /// In a session, the id that this client got when it connected. It outlasts a replaced session's.
    pub(crate) first_client: ClientId,
    pub(crate) space: SpaceId,
    /// The request's sequence number; 0 for queries.
    pub(crate) seq: Seq,
    pub(crate) acked_below: Seq,
    pub(crate) cred: Cred,
    pub(crate) map_version: u64,
    /// The version of the map that a request to a volume must pass its fence with; 0 if it need not.
    pub(crate) fence_version: u64,
    /// The capability for the space's chunks, if the cluster requires one.
    pub(crate) capability: Bytes,
    /// The timeout of this attempt.
    pub(crate) wait: Duration,
}

/// A chunk to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PutChunk {
    pub(crate) chunk: ChunkId,
    pub(crate) pg: PgId,
    pub(crate) epoch: PgEpoch,
    /// The member that receives the request.
    pub(crate) to: ReplicaId,
    pub(crate) data: Bytes,
    pub(crate) sums: Vec<u32>,
}

/// A range of a chunk to fetch. `offset` is block-aligned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GetChunk {
    pub(crate) chunk: ChunkId,
    pub(crate) pg: PgId,
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

/// Full blocks of a chunk with their checksums, not yet verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) offset: u32,
    pub(crate) data: Bytes,
    pub(crate) sums: Vec<u32>,
}

/// The location of a chunk on a server's disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Located {
    /// The boot id of the server's machine.
    pub(crate) machine: String,
    pub(crate) path: PathBuf,
    /// The file's device and inode number.
    pub(crate) file: (u64, u64),
    /// File offset of the chunk.
    pub(crate) at: u64,
    /// Checksums of all the chunk's blocks.
    pub(crate) sums: Vec<u32>,
}

/// How a volume is deleted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deletion {
    pub(crate) held: HeldReleases,
    /// Whether it is kept for the cluster's retention period.
    pub(crate) retain: bool,
    /// Whether its junction at `/NAME` has been removed.
    pub(crate) had_junction: bool,
}

/// A volume to create.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NewVolume {
    pub(crate) name: String,
    pub(crate) replication: u8,
    pub(crate) token: u64,
    /// The owning tenant; 0 means this client's tenant, or none if it has none.
    pub(crate) tenant: u32,
    /// The snapshot to clone; `None` for an empty volume.
    pub(crate) from: Option<Origin>,
    /// Whether the clone is to replace the snapshot's volume.
    pub(crate) for_rollback: bool,
    /// Whether it gets a metadata group to itself.
    pub(crate) own_group: bool,
}

/// The reply to a request for the map. It leaves out what the caller has.
pub(crate) struct MapUpdate {
    pub(crate) map: Option<ClusterMap>,
    pub(crate) weights: Option<WriteWeights>,
}

/// What a promotion swaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PromotionScope {
    /// The names and slots. Released programs swap the settings themselves.
    Names,
    /// Also the quotas and schedules. It stays unfinished until its client ends it.
    NamesAndSettings,
}

/// A volume's quotas; 0 means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quota {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
    /// Soft quotas are reported but not enforced.
    pub(crate) soft: bool,
}

/// An administrative command for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeCommand {
    /// Start or cancel draining it.
    Drain { on: bool },
    /// Remove it from the cluster.
    Remove { force: bool },
}

/// The reply to a lease renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Recalls {
    /// Leases not listed below are valid for this long, counted from when the request was sent.
    pub(crate) lease: Duration,
    /// Leases that the client must return.
    pub(crate) recalled: Vec<(VolumeId, Ino)>,
    /// Write leases that are no longer held.
    pub(crate) lost: Vec<(VolumeId, Ino)>,
    /// How many times the session has lost all its read leases.
    pub(crate) lost_shared: u64,
    /// All outstanding invalidations for the watched volume.
    pub(crate) notices: Vec<(InvalidationId, LeaseInvalidation)>,
}

/// The state that a keep-alive reports.
#[derive(Clone, Default)]
pub(crate) struct KeepAlive {
    /// The inodes from the previous reply that are not open in this client.
    pub(crate) not_open: Vec<(VolumeId, Ino)>,
    /// The round from the previous reply or 0, and then all open inodes. `None` asks for [`KeptAlive::asked`].
    pub(crate) open: Option<(u64, Vec<(VolumeId, Ino)>)>,
    /// The session will add no first reference to chunks below this.
    pub(crate) named_below: u64,
}

/// The reply to a [`KeepAlive`].
pub(crate) struct KeptAlive {
    /// The unlinked inodes to check next.
    pub(crate) asked: Vec<(VolumeId, Ino)>,
    /// Unless it is 0, the leader wants all open inodes next.
    pub(crate) round: u64,
    pub(crate) capability: Bytes,
}

/// One attempt at the node with the given address. A transport failure or timeout is [`Refusal::Unknown`].
#[async_trait::async_trait]
pub(crate) trait Servers: Send + Sync + 'static {
    /// The gids of the user's groups, as of the last refresh of the map.
    fn group_gids(&self) -> Vec<u32> {
        Vec::new()
    }
    /// Whether a reply has shown that a space is guarded.
    fn is_guarded(&self, _space: SpaceId) -> bool {
        false
    }
    /// Whether a reply has shown that the cluster fences the volumes that it swaps.
    fn has_fences(&self) -> bool;
    /// Whether a reply has shown that the cluster takes [reports of reads](crate::read_reports).
    fn reports_reads(&self) -> bool {
        false
    }
    /// The shared connection for small calls to a node, if there is one.
    fn channel(&self, _addr: &str) -> Option<tonic::transport::Channel> {
        None
    }
    /// The origins that requests to volumes state.
    fn origins(&self) -> Option<&Origins> {
        None
    }
    /// Sends later requests as a gateway's.
    fn act_as_gateway(&self) {}
    /// Asks for later leases as a guest.
    fn serve_guests(&self) {}
    /// Whether [`Servers::serve_guests`] was called.
    fn has_guests(&self) -> bool {
        false
    }
    /// `Site.Govern` or, for a volume, `Meta.Guard`.
    async fn govern(
        &self,
        _: &str,
        _: Call,
        _: Option<(GroupId, VolumeId)>,
        _: Bytes,
    ) -> Result<GovernAnswer, Refusal> {
        Err(Refusal::Unsupported { what: "governance".into() })
    }
    /// The cluster map and the write weights, given the version and the digest of those that the caller has.
    async fn map(&self, addr: &str, call: Call, have: u64, digest: u64) -> Result<MapUpdate, Refusal>;
    /// Allocates a client id.
    async fn client_id(&self, addr: &str, call: Call) -> Result<ClientId, Refusal>;
    async fn create_volume(&self, addr: &str, call: Call, new: NewVolume) -> Result<VolumeId, Refusal>;
    /// Starts deleting a volume.
    async fn delete_volume(
        &self,
        addr: &str,
        call: Call,
        volume: VolumeId,
        how: Deletion,
    ) -> Result<pb::DeleteVolumeReply, Refusal>;
    /// Fences a volume whose deletion was answered with `unfenced`.
    async fn fence_deleted_volume(&self, addr: &str, call: Call, volume: VolumeId) -> Result<(), Refusal>;
    /// Lists the deleted volumes that are kept, after a change.
    async fn trash(&self, _: &str, _: Call, _: Option<pb::trash_request::Ask>) -> Result<pb::TrashReply, Refusal> {
        Ok(pb::TrashReply::default())
    }
    /// Sends an encoded request about images.
    async fn image(&self, _: &str, _: Call, _: GroupId, _: Bytes) -> Result<weft_core::image::ImageReply, Refusal> {
        Err(Refusal::Unsupported { what: "backups".into() })
    }
    async fn storage(&self, _: &str, _: Call, _: GroupId, _: &StorageAsk) -> Result<StorageReply, Refusal> {
        Err(Refusal::Unsupported { what: "tiers and lazy mirrors".into() })
    }
    /// Swaps the names and slots of two volumes.
    async fn promote_volume(
        &self,
        addr: &str,
        call: Call,
        volume: VolumeId,
        name: &str,
        held: HeldReleases,
        scope: PromotionScope,
    ) -> Result<pb::PromoteVolumeReply, Refusal>;
    /// Lists the unfinished promotions, after finishing that of a volume.
    async fn promotions(&self, _: &str, _: Call, _finish: Option<VolumeId>) -> Result<pb::PromotionsReply, Refusal> {
        Ok(pb::PromotionsReply::default())
    }
    async fn set_volume_quota(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        volume: VolumeId,
        limits: Quota,
    ) -> Result<(), Refusal>;
    async fn node_status(&self, addr: &str, call: Call) -> Result<(NodeReport, Findings), Refusal>;
    /// Sets the replication factor of a volume, or with volume 0 of all. Returns the version of a map that shows it.
    async fn set_replication(&self, _: &str, _: Call, _: VolumeId, _: u8) -> Result<u64, Refusal> {
        Err(Refusal::Unsupported { what: "changing the replication factor".into() })
    }
    /// Returns the placement groups that go on, or would, without a complete replica.
    async fn accept_chunk_loss(&self, _: &str, _: Call, _lost: &[NodeId], _dry_run: bool) -> Result<Vec<u32>, Refusal> {
        Err(Refusal::Unsupported { what: "accepting the loss of chunks".into() })
    }
    /// Returns the latest skip, and the highest version of a directory or the swaps of a volume's space.
    async fn numbering(&self, _: &str, _: Call, _: pb::NumberingRequest) -> Result<pb::NumberingReply, Refusal> {
        Ok(pb::NumberingReply::default())
    }
    async fn skip_numbers(&self, _: &str, _: Call) -> Result<NumberSkip, Refusal> {
        Err(Refusal::Unsupported { what: "skipping numbers".into() })
    }
    /// Applies a node command and returns the resulting cluster map.
    async fn command_node(
        &self,
        addr: &str,
        call: Call,
        node: NodeId,
        order: NodeCommand,
    ) -> Result<ClusterMap, Refusal>;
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
    /// Returns the keep-alive interval and the capability for the space's chunks.
    async fn open_session(&self, addr: &str, call: Call, group: GroupId) -> Result<(Duration, Bytes), Refusal>;
    async fn end_session(&self, addr: &str, call: Call, group: GroupId) -> Result<(), Refusal>;
    /// Sends this with later sessions.
    fn describe_process(&self, _: pb::ClientProcess) {}
    /// Fills in the request's envelope.
    async fn list_sessions(
        &self,
        _: &str,
        _: Call,
        _: pb::ListSessionsRequest,
    ) -> Result<pb::ListSessionsReply, Refusal> {
        Err(Refusal::Unsupported { what: "listing sessions".into() })
    }
    /// Fills in the request's envelope.
    async fn evict_session(
        &self,
        _: &str,
        _: Call,
        _: pb::EvictSessionRequest,
    ) -> Result<pb::EvictSessionReply, Refusal> {
        Err(Refusal::Unsupported { what: "ending another client's session".into() })
    }
    /// Keeps the session alive.
    async fn keep_alive(&self, addr: &str, call: Call, group: GroupId, state: KeepAlive) -> Result<KeptAlive, Refusal>;
    /// Renews the session's leases; `held` lists its write leases. A long poll: it returns when a lease is recalled,
    /// the outstanding invalidations change, or the poll times out.
    async fn recalls(
        &self,
        addr: &str,
        call: Call,
        group: GroupId,
        held: Vec<(VolumeId, Ino)>,
        watching: &Watching,
    ) -> Result<Recalls, Refusal>;
    /// Like `recalls`, for a session that holds file locks: returns when a delegation or append lock is recalled, or
    /// the poll times out. It never reports losses, because losing locks ends the session.
    async fn lock_recalls(&self, addr: &str, call: Call, group: GroupId) -> Result<Recalls, Refusal>;
    /// Stores a chunk on all members. Returns the number of durable replicas.
    async fn put(&self, addr: &str, call: Call, put: PutChunk) -> Result<u32, Refusal>;
    /// Reads the blocks that cover the requested range, in order.
    async fn get(&self, addr: &str, call: Call, get: GetChunk) -> Result<Vec<Piece>, Refusal>;
    /// Locates a chunk on the server's disk.
    async fn locate(&self, addr: &str, call: Call, get: GetChunk) -> Result<Located, Refusal>;
    /// Reports corrupt data from this server, which then verifies its replica.
    async fn suspect(&self, addr: &str, call: Call, get: GetChunk) -> Result<(), Refusal>;
}
