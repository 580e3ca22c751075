//! The requests of the gRPC service `Storage`, and their replies.

use std::time::Duration;

use bytes::Bytes;

use super::locator::Located;
use super::{Directory, LazyMirror, StorageCommand, Tier, TierId, TierRule};
use crate::codec::{self, CodecError};
use crate::governance::catalog::CatalogEntry;
use crate::ids::{ChunkId, Ino, SiteId, SlotId, SpaceId, VolumeId};
use crate::machine::ReferencedChunk;
use crate::mirror::lazy::{KeptPath, Reported};
use crate::mirror::promotion::LossMarks;
use crate::refusal::Refusal;

/// A request to the leader of a group, unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StorageAsk {
    /// To the system group. The reply is `Directory`.
    Directory,
    /// To the system group. The reply is the new `Directory`.
    Change(StorageCommand),
    /// To any node: whether it can read and write a tier. With `is_new` it first writes the marker. The reply is
    /// `Done`.
    Probe { tier: Tier, is_new: bool },
    /// The reply is `Located`.
    Locate { space: SpaceId, chunk: ChunkId },
    /// The reply is `Usage`.
    Usage { volume: VolumeId },
    /// The spaces that have objects in a tier. The reply is `Spaces`.
    Uses { tier: TierId },
    /// Checks that a page of a space's objects exist, and with `is_deep` reads them. The reply is `Checked`.
    Check { space: SpaceId, after: Option<ChunkId>, is_deep: bool },
    /// A chunk of a lazy mirror, from its source. The reply is `Data`.
    Fetch { space: SpaceId, chunk: ChunkId },
    /// Has a mirror that is failing try again soon. The reply is `Failing`.
    RetryMirror { volume: VolumeId },
    /// To the system group: the same for a subscription.
    RetrySubscription { site: SiteId },
    /// The reply is `Lazy`.
    Lazy { volume: VolumeId },
    /// What the lazy mirrors of a volume have reported. The reply is `Fleet`.
    Fleet { volume: VolumeId },
    /// To the system group. The reply is `Subscriptions`.
    Subscriptions,
    /// To the system group: presents a token to a trusted site. The reply is `Enrolled`.
    Enrol { site: SiteId, id: u64, secret: Bytes },
    /// To the system group: a page of [`super::listings::catalog`]. The reply is `Catalog`.
    Catalog { slot: SlotId, after: Ino },
    /// To the system group: a page of [`super::listings::dependents`]. The reply is `Dependents`.
    Dependents { slot: SlotId, after: Ino },
    /// To the system group: [`super::was_removed`]. The reply is `Done`, or else the error `NoVolume`.
    WasRemoved { volume: VolumeId },
    /// To the system group, from feature level 11: the cluster's retention period. The reply is `Retention`.
    Retention,
    /// To the system group, from feature level 11: [`crate::site::peers::former_name`]. The reply is `FormerName`.
    FormerName { site: SiteId },
    /// To the system group, from feature level 12. The reply is `LossMarks`, without the promotion.
    LossMarks { volume: VolumeId },
    /// From feature level 12: a chunk's object may be lost or mended, so it is checked and the result is
    /// [recorded](super::losses). Lost replicas are recorded as they are reported. The reply is `Done`.
    Suspect { space: SpaceId, chunk: ChunkId, is_object: bool },
    /// From feature level 12: a standby has found replicas of all chunks, which ends the recorded loss. The reply is `Done`.
    Whole { space: SpaceId },
}

/// The reply to a [`StorageAsk`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the requests describe them")]
pub enum StorageReply {
    Done,
    Directory(Directory),
    Located(Option<Located>),
    Usage(Option<StorageUsage>),
    Spaces(Vec<SpaceId>),
    Checked(Checked),
    Data(Bytes),
    /// `None` if the error has passed, or there was none.
    Failing(Option<FailedAttempt>),
    Lazy(Option<LazyStatus>),
    Fleet(Vec<Reported>),
    Subscriptions(Vec<SubscriptionStatus>),
    /// With the name that this site has at the other.
    Enrolled(String),
    Catalog(Vec<CatalogEntry>),
    Dependents(Vec<(Ino, String)>),
    /// In seconds.
    Retention(u32),
    FormerName(Option<String>),
    LossMarks(LossMarks),
}

/// The last attempt of a mirror or a subscription that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// Its error.
    pub cause: Refusal,
    /// How long ago it began.
    pub age_ms: u64,
}

impl FailedAttempt {
    /// An attempt that began `age` ago.
    pub fn new(cause: Refusal, age: Duration) -> FailedAttempt {
        FailedAttempt { cause, age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX) }
    }
}

/// How far a lazy mirror has come with its kept paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LazyStatus {
    /// Its settings.
    pub mirror: LazyMirror,
    /// The [`LazyMirror::serial`] whose paths are all local; 0 if that is not known yet.
    pub kept_serial: u64,
    /// What those paths lead to.
    pub kept: Vec<KeptPath>,
    /// The bytes of kept paths that are being fetched.
    pub left_bytes: u64,
    /// The [`super::Subscription::serial`] under which it last took the source's catalog and policies.
    pub exchanged_serial: u64,
    /// Why the mirror cannot go on until an operator acts.
    pub stall: Option<String>,
    /// Why the source's catalog or policies were not taken.
    pub note: Option<String>,
}

/// How a subscription is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionStatus {
    /// The site.
    pub site: SiteId,
    /// The [`super::Subscription::serial`] under which each of its volumes last had a mirror.
    pub serial: u64,
    /// When it last answered, in Unix seconds; 0 if it has not since this leader began.
    pub heard: i64,
    /// The last error, while the site does not answer.
    pub trouble: Option<String>,
}

/// Where the chunks of a space are, as its leader last counted them. Each counts once, whatever its replication.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StorageUsage {
    /// The rule that the count followed.
    pub rule: Option<TierRule>,
    /// The name of the rule's tier, or of the tier from which data is coming back.
    pub tier: Option<String>,
    /// On the cluster's disks.
    pub local_bytes: u64,
    /// In a tier, or at a lazy mirror's source.
    pub external_bytes: u64,
    /// Still to be moved in either direction, or to be freed.
    pub left_bytes: u64,
    /// The last error of that subscription, while it persists.
    pub trouble: Option<String>,
}

/// What is wrong with an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// It does not exist.
    Missing,
    /// It is not as it was written.
    Damaged,
    /// The store has archived it, and refuses to read it.
    Archived,
}

/// The result of checking a page of objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Checked {
    /// How many were checked.
    pub chunks: u64,
    /// The size of their chunks.
    pub bytes: u64,
    /// The faulty ones, each with the object's location.
    pub faults: Vec<(ReferencedChunk, (Fault, String))>,
    /// The chunk after which the next page starts; `None` after the last page.
    pub next: Option<ChunkId>,
}

impl StorageAsk {
    /// Whether every user may ask it.
    pub fn is_public(&self) -> bool {
        matches!(self, StorageAsk::Usage { .. } | StorageAsk::RetryMirror { .. })
    }

    /// Its form on the wire.
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// # Errors
    /// The bytes are not an output of [`StorageAsk::encode`].
    pub fn decode(bytes: &[u8]) -> Result<StorageAsk, CodecError> {
        codec::decode(bytes)
    }
}

impl StorageReply {
    /// Its form on the wire.
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// # Errors
    /// The bytes are not an output of [`StorageReply::encode`].
    pub fn decode(bytes: &[u8]) -> Result<StorageReply, CodecError> {
        codec::decode(bytes)
    }
}
