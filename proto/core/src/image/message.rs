//! The requests of backups and standbys. Each goes to the leader of one group, and is safe to repeat.

use bytes::Bytes;

use super::backups::RepositoryReport;
use super::handover::{Claim, Takeover};
use super::import::Import;
use super::patch::{MarkedView, Patch};
use super::replicas::Counted;
use super::withdrawals::Withdrawal;
use super::{Description, Layout, Page, Part, Record};
use crate::codec::{self, CodecError};
use crate::ids::{ChunkId, SiteId, SpaceId, VolumeId};
use crate::image::intake::ImageStep;
use crate::time::Timestamp;

/// A request about images.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ImageAsk {
    /// `Found`.
    Probe,
    /// Takes a hold and a view of the records, both under `id`. With `flush`, mounts write back first. `Found`.
    Open { id: u64, flush: bool },
    /// Renews the hold, and the view if there is one. `Done`.
    Renew { id: u64 },
    /// Drops the view, and with `release` the hold too. `Done`.
    Close { id: u64, release: bool },
    /// The first page of a view's records in `from..until`. `Page`.
    Read { id: u64, part: Part, from: Bytes, until: Bytes },
    /// The ends and digests of some small pages of a view, the first of which starts at `from`. `Summaries`.
    Summarise { id: u64, part: Part, from: Bytes },
    /// The data of held chunks, at most [`crate::limits::MAX_CHUNK`] bytes in all. `Data`.
    Fetch { space: SpaceId, chunks: Vec<ChunkId> },

    /// Which of these pages are not [proven](Page::matches) to be equal here. `Differing`.
    Compare { part: Part, from: Bytes, summaries: Vec<(Bytes, [u8; 16])> },
    /// Which of these chunks are not here. `Chunks`.
    Missing { space: SpaceId, chunks: Vec<ChunkId> },
    /// Stores chunks with a replication factor. `Done`.
    Store { round: u64, space: SpaceId, factor: u8, chunks: Vec<(ChunkId, Bytes)> },
    /// Stages what makes a part's records in `from..until` equal to `records`. `Done`.
    Stage { round: u64, part: Part, from: Bytes, until: Bytes, records: Vec<Record> },
    /// Checks that the group is empty. Nodes only. `Done`.
    CheckEmpty,
    /// Proposes a step a few times. Nodes only. `Stepped`.
    Step(ImageStep),

    /// `Status`. This and the following ones are for the system group.
    Status,
    /// Notes a complete backup. `Done`.
    NoteBackup { backup: String, began: Timestamp },
    /// Starts or resumes a restore. `Started`.
    Restore { backup: String, image: Description },
    /// Says that a restore goes on. `Status`.
    Touch { round: u64 },
    /// Has the cluster apply the image of a restore. `Status`.
    Commit { round: u64, as_of: Timestamp },
    /// Forgets an import that has ended. `Status`.
    Dismiss { round: u64 },
    /// Lets a trusted site be this cluster's standby, or ends that. `Done`.
    AllowStandby { site: SiteId, on: bool },
    /// Makes the cluster a standby, or has one catch up now. `Status`.
    Standby { site: SiteId },
    /// Gives up an import that has no image yet. `Status`.
    Cancel,
    /// Makes a standby writable. `Status`.
    FailOver { site: SiteId },
    /// As `FailOver`, and the source becomes read-only once it hears of that. `Status`.
    FailOverAndFence { site: SiteId },
    /// Has a standby stop its source, catch up and take over. `Cancel` gives that up. `Status`.
    Prepare { site: SiteId, takeover: Takeover },
    /// As `Standby`, and discards what the cluster has and that site lacks. `Status`.
    FollowWithLoss { site: SiteId },
    /// Exchanges claims with a trusted site now. `Claim`, or [`crate::refusal::Refusal::offline`] if it does not answer.
    Contact { site: SiteId },
    /// The claim of a site. Nodes only. `Claim`.
    Exchange { site: SiteId, claim: Claim },
    /// Takes the step `Fence` in any group, but fails with `InUse` rather than revoke a write lease. `Stepped`.
    FenceForMove { round: u64, site: SiteId },
    /// As `Open`, for any group, and counts a round under the id of a standby's [marks](super::handover::Marks).
    /// `Marked`, or `Changed` if the group has counted fewer than `seen`.
    OpenMarked { id: u64, flush: bool, marks: u64, seen: u64 },
    /// For any group, from feature level 11: the next referenced chunks of a space, or none at the end. `Chunks`.
    Referenced { space: SpaceId, after: Option<ChunkId> },
    /// For any group, from feature level 11: [`super::replicas::find`]. `Counted`.
    Find { space: SpaceId, chunks: Vec<ChunkId> },
    /// For any group, from feature level 12: the next records of `view` that may differ from those of `since`, or belong
    /// to the volumes in `whole`. `Patch`, or `Summaries` where the changes are unknown.
    Changes { view: MarkedView, since: Option<MarkedView>, whole: Vec<VolumeId>, part: Part, from: Bytes },
    /// For any group, from feature level 12: `Stage` for each range of a [`Patch`]. `Done`.
    StagePatch { round: u64, part: Part, spans: Vec<(Bytes, Page)> },
    /// For any group, from feature level 12. `Continuity`.
    Continuity,
    /// From feature level 12: `Restore`, for an image that has [owners](Layout::owners) of groups. `Started`.
    RestoreWithOwners { backup: String, image: Description, owners: Vec<SpaceId> },
    /// For any group, from feature level 12: [`super::withdrawals::page`]. Nodes only. `Withdrawals`.
    Withdrawals { space: SpaceId, from: Bytes },
    /// For any group, from feature level 12: applies those that are new. Nodes and standbys only. `Done`.
    Withdraw { space: SpaceId, list: Vec<Withdrawal> },
    /// For any group, from feature level 12: `Fetch`, with a result for each chunk. `Fetched`.
    FetchEach { space: SpaceId, chunks: Vec<ChunkId> },
    /// For any group, from feature level 12: `Store` for chunks whose data is lost, with their lengths. They get a
    /// placement group, so that reading them fails and `PutBack` can mend them. `Done`.
    StoreLost { round: u64, space: SpaceId, factor: u8, chunks: Vec<(ChunkId, u32)> },
    /// For any group, from feature level 12: stores a referenced chunk again, unless it can be read. `Done`.
    PutBack { space: SpaceId, chunk: ChunkId, data: Bytes },
    /// From feature level 12: notes the state of a repository. `Done`.
    NoteRepository(RepositoryReport),
}

/// The result of reading one chunk of an image. The texts are for users.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fetched {
    /// Its data.
    Data(Bytes),
    /// It is on its way from a tier.
    Pending,
    /// Every place that should have it has answered, and none has an intact copy.
    Lost(String),
    /// Its store has archived it.
    Archived(String),
    /// A place that may have it does not answer.
    Unavailable(String),
}

/// The reply to an [`ImageAsk`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ImageReply {
    /// Success, with no data.
    Done,
    /// A number that changes with the group's carried records, or 0 if it is unknown. The system group also describes
    /// the cluster, and gives its time.
    Found { stamp: u64, cluster: Option<Description>, now: Timestamp },
    /// Records.
    Page(Page),
    /// Each page's end and digest.
    Summaries(Vec<(Bytes, [u8; 16])>),
    /// For each chunk, its data.
    Data(Vec<Bytes>),
    /// For each page, whether it differs.
    Differing(Vec<bool>),
    /// Chunks.
    Chunks(Vec<ChunkId>),
    /// Whether the step must be proposed again.
    Stepped { more: bool },
    /// The cluster's import, the sites that may be its standby, and its time.
    Status { import: Option<Import>, standbys: Vec<SiteId>, now: Timestamp },
    /// The import, and where its spaces go.
    Started { import: Import, layout: Layout },
    /// As `Found`, with the group's count of rounds.
    Marked { stamp: u64, cluster: Option<Description>, now: Timestamp, count: u64 },
    /// A site's claim; `None` if it runs, but makes none.
    Claim(Option<Claim>),
    /// Chunks that should have replicas.
    Counted(Vec<Counted>),
    /// Changed records.
    Patch(Patch),
    /// A random number. If two replies have the same, the group has lost no entry between them.
    Continuity(u64),
    /// A page, and the key at which the next starts.
    Withdrawals { list: Vec<Withdrawal>, next: Bytes },
    /// For each chunk, its data or why that cannot be read.
    Fetched(Vec<Fetched>),
}

impl ImageAsk {
    /// Whether it only reads an image, as a standby may.
    pub fn is_export(&self) -> bool {
        use ImageAsk::{Changes, Close, Fetch, FetchEach, Open, OpenMarked, Probe, Read, Renew, Summarise};
        let is_opening = matches!(self, Probe | Open { .. } | OpenMarked { .. });
        let is_reading =
            matches!(self, Read { .. } | Summarise { .. } | Changes { .. } | Fetch { .. } | FetchEach { .. });
        is_opening || is_reading || matches!(self, Renew { .. } | Close { .. })
    }

    /// Its form on the wire.
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// # Errors
    /// The bytes are not an output of [`ImageAsk::encode`].
    pub fn decode(bytes: &[u8]) -> Result<ImageAsk, CodecError> {
        codec::decode(bytes)
    }
}

impl ImageReply {
    /// Its form on the wire.
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// # Errors
    /// The bytes are not an output of [`ImageReply::encode`].
    pub fn decode(bytes: &[u8]) -> Result<ImageReply, CodecError> {
        codec::decode(bytes)
    }
}
