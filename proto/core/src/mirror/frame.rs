//! Messages of the mirror protocol between sites. Each request has its own stream, so many can be in flight.
//!
//! The receiver limits the size of each message and decodes it as untrusted input: a length field never causes an
//! allocation beyond the input.

use bytes::Bytes;

use super::delta::{DeltaCursor, Page};
use super::promotion::LossMarks;
use super::restrictions::RestrictionCursor;
use crate::access::guard::Mirrored;
use crate::codec::{self, CodecError};
pub use crate::deprecated::mirror_frame::*;
use crate::governance::Policy;
use crate::governance::catalog::CatalogEntry;
use crate::governance::hints::Birth;
use crate::governance::holds::RemoteDependent;
use crate::governance::protection::Protection;
use crate::ids::{ChunkId, Epoch, GroupId, Ino, NodeId, PgId, SiteId, SpaceId, VolumeId};
use crate::level::FeatureLevel;
use crate::name::Name;
use crate::namespace::moves::MoveRecord;
use crate::namespace::restrictions::Restriction;
use crate::refusal::Refusal;
use crate::site::peers::PeerSite;
use crate::time::Timestamp;

/// The version in a [`Hello`]. Frozen: peers compare it for equality, and negotiate newer features by [`alpn_names`].
pub const PROTOCOL: u32 = 2;
/// The TLS protocol name of feature level 0.
pub const ALPN: &[u8] = b"weft-mirror/2";
/// The maximum size of a request in bytes.
pub const MAX_ASK: usize = 256 << 10;
/// The maximum size of a response in bytes, excluding chunk data.
pub const MAX_TOLD: usize = 16 << 20;
/// The maximum number of pages that a prefetch request skips.
pub const MAX_SKIP: u32 = 8;

/// A request from a mirror's destination to its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorRequest {
    /// The first request on each connection, which identifies the caller. The response is `Hello`.
    Hello(Hello),
    /// Asks for a volume's latest snapshot. The response is `Offered`, and the offered snapshots are retained until
    /// released.
    Offer(Offer),
    /// Asks for a page of the difference between two snapshots. The response is `Page`.
    Page {
        /// The source volume.
        volume: VolumeId,
        /// The earlier snapshot; 0 for a full transfer.
        from: Epoch,
        /// The later snapshot.
        to: Epoch,
        /// The cursor at which the page starts.
        place: DeltaCursor,
    },
    /// Prefetches a later page. The response is `Later`, or `Done` if there are not that many pages.
    Later {
        /// The source volume.
        volume: VolumeId,
        /// The earlier snapshot.
        from: Epoch,
        /// The later snapshot.
        to: Epoch,
        /// The cursor from which pages are counted.
        place: DeltaCursor,
        /// The number of pages to skip, at most [`MAX_SKIP`].
        skip: u32,
    },
    /// Asks for a chunk's data. The response is `Chunk`, followed by the data.
    Chunk {
        /// A volume that references the chunk.
        volume: VolumeId,
        /// The chunk's id on the source.
        chunk: ChunkId,
        /// The placement group that stores it.
        pg: PgId,
        /// The length of the whole chunk.
        len: u32,
        /// The offset of the first byte wanted; block-aligned.
        from: u32,
        /// Whether to compress the data, if that makes it smaller.
        packs: bool,
    },
    /// Reports that the destination has a complete snapshot and needs no earlier one. The response is `Done`.
    Release {
        /// The source volume's name.
        volume: String,
        /// The mirror's token.
        token: u64,
        /// The snapshot's id; 0 releases all snapshots.
        keep: u64,
    },
    /// Asks whether a volume has changed since a snapshot. The response is `Changed`.
    Changed {
        /// The volume's name.
        volume: String,
        /// The snapshot's id.
        since: u64,
    },
    /// Asks whether an epoch still stands for a snapshot: a source that was restored from an older copy gives its
    /// epochs out again. The response is `Done`, or the error `NoSnapshot`. Needs [`FeatureLevel::RECOVERY`].
    Confirm {
        /// The source volume.
        volume: VolumeId,
        /// The snapshot's epoch on the source.
        epoch: Epoch,
        /// The snapshot's id.
        id: u64,
    },
    /// Asks for the digest of a chunk's data. The response is `Digest`. Needs [`FeatureLevel::RECOVERY`].
    Digest {
        /// A volume that references the chunk.
        volume: VolumeId,
        /// The chunk's id on the source.
        chunk: ChunkId,
        /// The placement group that stores it.
        pg: PgId,
        /// The length of the whole chunk.
        len: u32,
    },
    /// A standby's request to a metadata group. The response is `Image`. Needs [`FeatureLevel::BACKUP`].
    Image {
        /// The group.
        group: GroupId,
        /// An encoded [`crate::image::ImageAsk`].
        ask: Bytes,
    },
    /// As `Offer`, but offers the next [named snapshot](super::named) if there is one. Needs [`FeatureLevel::BACKUP`].
    OfferNamed(Offer),
    /// Asks for a volume's snapshots. The response is `Named`. Needs [`FeatureLevel::BACKUP`].
    ListNamed {
        /// The volume's name.
        volume: String,
    },
    /// As `Chunk`, for the chunk with this [origin](super::copies), which also seeds the checksums. The source's own id
    /// changes when it moves the data. This and the following requests need [`FeatureLevel::LOCATORS`].
    ChunkByOrigin { volume: String, origin: ChunkId, len: u32, packs: bool },
    /// Asks for the volumes that the caller may read. The response is `Volumes`.
    Volumes,
    /// Asks for the catalog entries of a volume after a directory, unless the page has the digest `have`. The response
    /// is `Catalog`, or else `Done`.
    Catalog { volume: String, after: Ino, have: u64 },
    /// Asks for the definitions of the policies that apply in a volume. The response is `Policies`.
    Policies { volume: String },
    /// Names the caller's releases that were made from the versions in these directories. The response is `Done`, or
    /// `Changed(false)` if the source cannot use them yet.
    Depend { volume: String, dependents: Vec<(Ino, String)> },
    /// The state of a lazy mirror. The response is `Done`.
    Report { volume: String, report: Box<super::lazy::Report> },
    /// The only request of a site that is not trusted yet: a token, and the site's bundle. The response is `Enrolled`.
    Enrol { id: u64, secret: Bytes, site: Box<PeerSite> },
    /// `Offer` from a lazy mirror. A clone that has taken over its origin's name is flattened for it.
    OfferLazy(Offer),
    /// Asks what became of a volume that `Volumes` has stopped listing. The response is `Deleted`, or the error
    /// `NoVolume` if the site has no record of it. Needs [`FeatureLevel::HANDOVER`].
    WasDeleted { volume: VolumeId },
    /// Replaces the mirror's earlier report. The response is `Done`. Needs [`FeatureLevel::REFERENCES`].
    Dependents { volume: String, report: Box<DependentsReport> },
    /// Asks whether a volume is one of the `waiting` mirrors, given by their tokens, or waits for its first snapshot
    /// from one. The response is `Cycle`. Needs [`FeatureLevel::REFERENCES`].
    FindCycle { volume: String, waiting: Vec<u64> },
    /// Asks for the next restrictions of a volume. The response is `Restrictions`. This and the following requests need
    /// [`FeatureLevel::REFERENCES`].
    Restrictions { volume: VolumeId, after: RestrictionCursor },
    /// Asks whether a cluster that cannot store restrictions may have the difference between two snapshots. The response
    /// is `Done`, or an error.
    CheckUnrestricted { volume: VolumeId, from: Epoch, to: Epoch },
    /// Asks for what `Policies` leaves out. The response is `Inheritance`.
    Inheritance { volume: String },
    /// Asks whether a volume withholds these directories and files, which the caller has erased. The response is `Done`,
    /// or an error.
    CheckErased { volume: VolumeId, trees: Vec<Birth> },
    /// As `Changed`, from feature level 12. The response is `Unchanged`.
    Unchanged { volume: String, since: u64 },
}

/// The versions in a mirror that releases at its site were made from. The source keeps them from being retired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DependentsReport {
    /// The mirror's token.
    pub token: u64,
    /// The mirror's space, which stays when the mirror is created again in the same volume.
    pub mirror: SpaceId,
    /// One for each version.
    pub dependents: Vec<RemoteDependent>,
    /// A version whose publisher waits for the response. It is an error if the source has retired that already.
    pub awaited: Option<Birth>,
}

/// A response from a mirror's source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorResponse {
    /// Identifies the responder.
    Hello(Hello),
    /// The snapshots that a volume offers.
    Offered(Offered),
    /// A page of deltas.
    Page(Page),
    /// A prefetched page, with its starting cursor, which the requester does not know yet.
    Later {
        /// The cursor at which the page starts.
        at: DeltaCursor,
        /// The page.
        page: Box<Page>,
    },
    /// The checksums of the blocks that follow, seeded with the sender's chunk id.
    Chunk {
        /// One checksum per block.
        sums: Vec<u32>,
        /// Whether the blocks follow in compressed pieces.
        packed: bool,
    },
    /// Success, with no data.
    Done,
    /// Whether the volume has changed.
    Changed(bool),
    /// A redirect: another node of the site leads the volume's group.
    Elsewhere {
        /// The leader.
        node: NodeId,
        /// Its address, as `host:port`.
        addr: String,
    },
    /// The request failed.
    Refused(Refusal),
    /// Another response, in compressed pieces.
    Packed {
        /// The uncompressed length.
        len: u32,
        /// The compressed pieces.
        pieces: Bytes,
    },
    /// The SHA-256 of a chunk's data.
    Digest(Bytes),
    /// `Offered`, for a volume that is guarded or has a tenant. Needs [`FeatureLevel::RECOVERY`].
    Governed {
        /// The snapshots.
        offered: Box<Offered>,
        /// Its policies, if it is guarded.
        policies: Option<Mirrored>,
        /// The name of its tenant.
        tenant: Option<String>,
    },
    /// `Governed`, from a cluster with users that could look up the volume's protected aliases.
    Protected {
        /// The snapshots.
        offered: Box<Offered>,
        /// Its policies, if it is guarded.
        policies: Option<Mirrored>,
        /// The name of its tenant.
        tenant: Option<String>,
        /// All of them.
        protections: Vec<Protection>,
    },
    /// `Protected`, from a cluster that shares with groups. It needs feature level 12.
    Shared {
        /// The snapshots.
        offered: Box<Offered>,
        /// Its policies, if it is guarded.
        policies: Option<Mirrored>,
        /// The name of its tenant.
        tenant: Option<String>,
        /// `None` if they could not be looked up.
        protections: Option<Vec<Protection>>,
        /// The groups that its ACLs may name.
        groups: Vec<String>,
    },
    /// An encoded [`crate::image::ImageReply`].
    Image(Bytes),
    /// See [`named::listed`](super::named::listed).
    Named(Vec<super::named::Listed>),
    /// The names and ids of volumes.
    Volumes(Vec<(String, VolumeId)>),
    /// A page of [`crate::storage::listings::catalog`].
    Catalog(Vec<CatalogEntry>),
    /// Definitions of policies.
    Policies(Vec<Policy>),
    /// The name that the caller now has at this site.
    Enrolled(String),
    /// Whether a volume that the site knows was deleted.
    Deleted(bool),
    /// Whether mirrors wait for each other.
    Cycle(bool),
    /// Changed restrictions, and the cursor after them.
    Restrictions { list: Vec<(Birth, Restriction)>, next: RestrictionCursor },
    /// The policies that are inherited in a volume and not attached there, and the names of the strict ones of both kinds.
    Inheritance { inherited: Vec<Policy>, strict: Vec<String> },
    /// The volume's marks, unless it has changed.
    Unchanged(Option<LossMarks>),
    /// As `Restrictions`, if any of their inodes has moved under a policy.
    RestrictionsAndMoves { list: Vec<(Birth, Restriction)>, moves: Vec<(Birth, MoveRecord)>, next: RestrictionCursor },
}

/// The handshake message that identifies a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The protocol version.
    pub protocol: u32,
    /// The sender's site.
    pub site: SiteId,
    /// The name of the sender's site.
    pub name: String,
    /// The sending node.
    pub node: NodeId,
    /// The node's address.
    pub addr: String,
    /// Whether the sender also serves requests on this connection.
    pub serves: bool,
}

/// A destination's request for the latest snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The source volume's name.
    pub volume: String,
    /// A random number that identifies the mirror.
    pub token: u64,
    /// The destination volume's name.
    pub follower: String,
    /// The ids of the destination's snapshots that can serve as the base of a transfer.
    pub have: Vec<u64>,
}

/// The snapshots that a source volume offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offered {
    /// The source volume's id.
    pub volume: VolumeId,
    /// The newest common snapshot, with its epoch on the source; its id is 0 if there is none.
    pub base: super::CommonSnapshot,
    /// The newest snapshot; equal to `base` if there is nothing new.
    pub latest: super::CommonSnapshot,
    /// The name of `latest`.
    pub name: Name,
    /// The bytes that the volume held at `latest`.
    pub bytes: u64,
}

impl Offered {
    /// Returns `asked`, the time of the request, if the destination was up to date.
    pub fn current(&self, asked: Timestamp) -> Option<Timestamp> {
        (self.base.id == self.latest.id).then_some(asked)
    }
}

/// The TLS protocol names to offer, one for each feature level, highest first. The handshake then picks the highest
/// level that both nodes support.
pub fn alpn_names() -> Vec<Vec<u8>> {
    (0..=FeatureLevel::MAX.0).rev().map(alpn_name).collect()
}

/// The feature level that a negotiated TLS protocol name stands for.
pub fn alpn_level(name: &[u8]) -> FeatureLevel {
    FeatureLevel((0..=FeatureLevel::MAX.0).find(|level| alpn_name(*level) == name).unwrap_or(0))
}

fn alpn_name(level: u32) -> Vec<u8> {
    format!("weft-mirror/{}", PROTOCOL + level).into_bytes()
}

/// Encodes a request.
pub fn encode_ask(ask: &MirrorRequest) -> Bytes {
    codec::encode(ask)
}

/// Decodes a request.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_ask`].
pub fn decode_ask(bytes: &[u8]) -> Result<MirrorRequest, CodecError> {
    codec::decode(bytes)
}

/// Encodes a response.
pub fn encode_told(message: &MirrorResponse) -> Bytes {
    codec::encode(message)
}

/// Decodes a response.
///
/// # Errors
/// [`CodecError`] if the bytes are not an output of [`encode_told`].
pub fn decode_told(bytes: &[u8]) -> Result<MirrorResponse, CodecError> {
    codec::decode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_has_a_protocol_name_and_the_released_one_comes_last() {
        let names = alpn_names();
        assert_eq!(names[names.len() - 2..], [b"weft-mirror/3", ALPN]);
        assert_eq!(alpn_level(&names[0]), FeatureLevel::MAX);
        assert_eq!(alpn_level(ALPN), FeatureLevel::BASE);
    }
}
