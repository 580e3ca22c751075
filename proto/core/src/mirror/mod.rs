//! Mirrors: asynchronous one-way replication of a volume from another site.
//!
//! The destination pulls, regardless of which site opened the connection. It names the last common snapshot, fetches
//! the deltas from there to a later one ([`delta`]) and the chunks that it lacks, and applies them through its own
//! group (`apply`). Meanwhile the volume's current records (its *head*) are inconsistent and hidden: readers see the
//! last published snapshot. One entry snapshots the head and publishes it, so a mirror moves atomically between
//! consistent states ([`step`]).
//!
//! Invariants: a [`Delta`] describes a state in the later snapshot, not an operation, so repeating or reordering deltas
//! gives the same result. An interrupted transfer can therefore resume from a [`DeltaCursor`] earlier than the last
//! applied delta. A partial transfer is rolled back the same way, by applying deltas that describe the old state
//! ([`step`], `Undo`); `promote` and `reverse` need nothing more.
//!
//! A chunk from another site gets a local id, because ids are single-use and the rules for referencing and deleting
//! chunks apply within one cluster. The mapping is kept for the chunk's lifetime ([`copies`]), so a chunk that is
//! already present is never sent, whichever route it came by.

pub(crate) mod apply;
pub mod check;
pub mod copies;
pub mod delta;
pub mod frame;
pub mod lazy;
pub mod named;
pub(crate) mod op;
pub mod plan;
pub mod promotion;
pub mod removals;
pub mod reserved;
pub mod restrictions;
pub mod step;
pub mod terms;
pub mod verify;

use std::ops::ControlFlow;

pub use self::delta::{Delta, DeltaCursor};
pub use self::op::MirrorOp;
pub use self::step::MirrorStep;
pub use self::terms::MirrorPolicy;
pub use self::verify::Check;
use crate::broken::{self, Variant};
use crate::codec;
pub use crate::deprecated::mirror::*;
use crate::ids::{Epoch, SiteId, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::Snapshot;
use crate::record::Head;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// The number of completed transfers that a mirror keeps in its history.
pub const MAX_HISTORY: usize = 16;
/// The maximum number of mirrors of one volume, until [`crate::site::peers::MAX_FLEET`] replaces it.
pub const MAX_FOLLOWERS: usize = 64;
/// The name prefix of snapshots taken for mirrors.
pub const PREFIX: &str = "mirror-";

/// A volume's mirror state, as a destination and as a source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MirrorState {
    /// The mirror of which this volume is the destination, or was until it was promoted.
    pub target: Option<DestinationState>,
    /// The mirrors of which this volume is the source.
    pub followers: Vec<MirrorDestination>,
    /// Snapshots that exist only for mirrors. Each is deleted once no mirror needs it.
    pub made: Vec<Epoch>,
}

/// A snapshot that two sites have in common.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommonSnapshot {
    /// The snapshot's id, which is the same on both sites; 0 stands for an empty volume.
    pub id: u64,
    /// Its epoch on the site that reports it.
    pub epoch: Epoch,
    /// When it was taken, by the clock of the site that first took it.
    pub made: Timestamp,
}

/// The state of a mirror on its destination volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationState {
    /// A random number that identifies the mirror.
    pub token: u64,
    /// The source site.
    pub site: SiteId,
    /// The local name of the source site.
    pub site_name: String,
    /// The source volume's name.
    pub volume: String,
    /// The mirror policy: schedule and bandwidth limit.
    pub terms: MirrorPolicy,
    /// The run state.
    pub state: State,
    /// The candidates for the base: snapshots that existed when the mirror was created. Cleared once the source
    /// confirms one.
    pub known: Vec<CommonSnapshot>,
    /// The snapshot that the head equals when no transfer is in progress.
    pub base: CommonSnapshot,
    /// The transfer in progress.
    pub transfer: Option<Transfer>,
    /// The last local time at which the source was known to have nothing newer than the base; 0 if not yet known.
    pub current: Timestamp,
    /// The last error, while it persists.
    pub trouble: Option<MirrorFailure>,
    /// The most recent transfers, oldest first.
    pub history: Vec<Done>,
    /// The last verification against the source.
    pub check: Option<Check>,
}

/// The run state of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Replicating.
    Running,
    /// Paused until an administrator resumes it.
    Paused,
    /// Being promoted to a writable volume, after any partial transfer has been rolled back.
    Ending,
    /// Promoted to a writable volume at this time. The former source is remembered.
    Promoted(Timestamp),
}

/// A transfer in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The snapshot being transferred. Epochs here are those of the source.
    pub to: CommonSnapshot,
    /// That snapshot's name.
    pub name: Option<Name>,
    /// The epoch of the base on the source; 0 for a full transfer.
    pub from: Epoch,
    /// The source volume's id.
    pub volume: VolumeId,
    /// The cursor up to which all deltas are applied.
    pub place: DeltaCursor,
    /// Whether all deltas are applied.
    pub complete: bool,
    /// Whether this is a rollback of the head: to the base, or to the published snapshot if the mirror is ending.
    pub undo: bool,
    /// The local start time, taken before the request to the source.
    pub began: Timestamp,
    /// The bytes by which the volume grows: a lower bound on the data that is sent or deduplicated.
    pub bytes: u64,
    /// The statistics so far.
    pub tally: TransferStats,
}

/// The statistics of a transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransferStats {
    /// Deltas received.
    pub deltas: u64,
    /// Chunks received.
    pub chunks: u64,
    /// Bytes received in chunks and inline extents.
    pub sent_bytes: u64,
    /// Bytes of chunks that were already present.
    pub saved_bytes: u64,
}

/// A completed transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Done {
    /// The snapshot that it published.
    pub point: CommonSnapshot,
    /// When it began.
    pub began: Timestamp,
    /// When the snapshot was published.
    pub shown: Timestamp,
    /// Its statistics.
    pub tally: TransferStats,
}

/// The error that blocks a mirror.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorFailure {
    /// When it first occurred.
    pub since: Timestamp,
    /// The error message.
    pub why: String,
}

/// The state that a source keeps about one of its destinations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorDestination {
    /// As in [`DestinationState::token`].
    pub token: u64,
    /// The destination site.
    pub site: SiteId,
    /// The local name of the destination site.
    pub site_name: String,
    /// The destination volume's name.
    pub volume: String,
    /// The snapshots retained for it, oldest first: the last one that it has, and those offered since.
    pub held: Vec<CommonSnapshot>,
    /// When it was last seen.
    pub heard: Timestamp,
}

impl TransferStats {
    /// The field-wise saturating sum.
    #[must_use]
    pub fn and(self, more: TransferStats) -> TransferStats {
        TransferStats {
            deltas: self.deltas.saturating_add(more.deltas),
            chunks: self.chunks.saturating_add(more.chunks),
            sent_bytes: self.sent_bytes.saturating_add(more.sent_bytes),
            saved_bytes: self.saved_bytes.saturating_add(more.saved_bytes),
        }
    }
}

impl DestinationState {
    /// Whether the volume is still a read-only destination, which only the mirror modifies.
    pub fn follows(&self) -> bool {
        !matches!(self.state, State::Promoted(_))
    }

    /// Whether `follower` is this mirror's current or former source volume.
    pub fn is(&self, follower: &MirrorDestination) -> bool {
        (self.site, &self.volume) == (follower.site, &follower.volume)
    }

    /// Adds a completed transfer to the history.
    fn remember(&mut self, done: Done) {
        if self.history.len() >= MAX_HISTORY {
            self.history.remove(0);
        }
        self.history.push(done);
    }

    /// Whether the source had nothing newer at `time` or later. A record from after `now` was made with a wrong clock,
    /// and proves nothing.
    pub fn was_current_at(&self, time: Timestamp, now: Timestamp) -> bool {
        self.current >= time && !self.current.is_ahead_of(now)
    }

    /// An upper bound on the replication lag, in seconds.
    pub fn lag_s(&self, now: Timestamp) -> u64 {
        // The base's creation time comes from another site's clock, so it is only a fallback.
        let is_known = self.current != Timestamp::default() && !self.current.is_ahead_of(now);
        let current = if is_known { self.current } else { self.base.made };
        u64::try_from(now.secs.saturating_sub(current.secs)).unwrap_or(0)
    }

    /// The number of source snapshots newer than the published one. It is 1 during a transfer and never more, because a
    /// source takes the next snapshot only on request.
    pub fn lag_snapshots(&self) -> u64 {
        u64::from(self.transfer.as_ref().is_some_and(|transfer| !transfer.undo))
    }
}

impl MirrorState {
    /// Whether any mirror needs the snapshot of `epoch`.
    fn needs(&self, epoch: Epoch) -> bool {
        let limit = if broken::is(Variant::BaseReleased) { 1 } else { usize::MAX };
        let mut held = self.followers.iter().flat_map(|follower| follower.held.iter().rev().take(limit));
        let held = held.any(|point| point.epoch == epoch);
        let of_target = |target: &DestinationState| {
            target.base.epoch == epoch || target.known.iter().any(|point| point.epoch == epoch)
        };
        held || self.target.as_ref().is_some_and(of_target)
    }
}

/// The name of a snapshot taken for mirrors, such as `mirror-2026-12-17T064030Z-1a2b3c4d`. It is the same on every
/// site.
pub fn snapshot_name(time: Timestamp, id: u64) -> Name {
    let (year, month, day) = time.date();
    let of_day = time.secs.rem_euclid(86_400);
    let hour = of_day / 3600;
    let minute = of_day / 60 % 60;
    let second = of_day % 60;
    let text = format!("{PREFIX}{year:04}-{month:02}-{day:02}T{hour:02}{minute:02}{second:02}Z{}", name_suffix(id));
    Name::parse(text).expect("a generated snapshot name is valid")
}

/// The name of a snapshot that a destination already has and takes again in a new local epoch.
fn retaken_name(epoch: Epoch, id: u64) -> Name {
    Name::parse(format!("{PREFIX}again-{epoch}{}", name_suffix(id))).expect("a generated snapshot name is valid")
}

/// Whether a snapshot was taken for mirrors. Users may use the same prefix, but not the suffix derived from the random
/// id.
fn is_for_mirrors(snapshot: &Snapshot) -> bool {
    let name = snapshot.name.as_bytes();
    name.starts_with(PREFIX.as_bytes()) && name.ends_with(name_suffix(snapshot.id).as_bytes())
}

fn name_suffix(id: u64) -> String {
    format!("-{:08x}", id >> 32)
}

/// Rejects a clone that is not flattened, because its change markers are spread over several volumes.
///
/// The reason is stored in session replies and must not change.
pub(crate) fn require_flattened(head: &Head) -> Result<(), Refusal> {
    match head.origin {
        None => Ok(()),
        Some(_) => Err(Refusal::Invalid { why: "a clone has no part in mirrors before it is settled".into() }),
    }
}

/// Whether a volume can take part in mirrors: it is no clone, or a flattened one.
///
/// # Errors
/// The store failed.
pub fn is_flattened(view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
    let head: Option<Head> = crate::namespace::records::get(view, &keys::head(volume))?;
    Ok(head.is_none_or(|head| head.origin.is_none()))
}

/// A volume's mirror state; empty if it has no mirrors.
///
/// # Errors
/// The store failed.
pub fn read_state(view: &dyn View, volume: VolumeId) -> Result<MirrorState, ViewError> {
    Ok(records::get(view, &keys::mirror(volume))?.unwrap_or_default())
}

/// Whether a transfer is in progress, so that the volume's directory entries and inodes may be inconsistent.
pub(crate) fn is_building(view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
    Ok(read_state(view, volume)?.target.is_some_and(|target| target.transfer.is_some()))
}

/// The mirror state of every volume in the group that has any.
///
/// # Errors
/// The store failed.
pub fn read_states(view: &dyn View) -> Result<Vec<(VolumeId, MirrorState)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::mirrors(), |key, value| {
        let volume = keys::head_volume(key).map_err(|err| damaged(key, &err))?;
        found.push((volume, codec::decode(value).map_err(|err| damaged(key, &err))?));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}
