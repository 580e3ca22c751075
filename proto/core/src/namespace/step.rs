//! Background work, in bounded steps that the leader proposes. Progress is replicated, so a new leader continues it.

mod drop_volume;
mod reclaim;

pub(crate) use self::drop_volume::{add_reference, drop_volume, release};
pub(crate) use self::reclaim::{finish_truncation, forget, reap, reap_one};
use super::bindings::Rebinding;
use super::compact::Piece;
use super::relocate::Move;
use super::snapshot::SnapshotHold;
use crate::ids::{ChunkId, ClientId, Ino, PgId, SpaceId, VolumeId};
use crate::mirror::MirrorStep;

/// One step of background work. The outcome is `Stepped`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Removes up to [`crate::limits::STEP_RECORDS`] records of orphans that no session has open, one orphan at a time
    /// and its inode last. Only the first [`crate::limits::STEP_ORPHANS`] are considered.
    ReapOrphans {
        /// The orphans' volume.
        volume: VolumeId,
        /// The orphans.
        inos: Vec<Ino>,
    },
    /// Removes up to [`crate::limits::STEP_RECORDS`] extents left by a truncation.
    FinishCut {
        /// The file's volume.
        volume: VolumeId,
        /// The file.
        ino: Ino,
    },
    /// Removes up to [`crate::limits::STEP_RECORDS`] chunks from the freed list, once all members of their placement
    /// groups have deleted them. A chunk that its uploader could otherwise reference again stays on the list.
    ForgetFreed {
        /// The chunks' space.
        space: SpaceId,
        /// The chunks.
        chunks: Vec<ChunkId>,
    },
    /// Deletes a volume. The first step hides it from all operations and queries, and each later one removes up to
    /// [`crate::limits::STEP_RECORDS`] records. A tombstone remains, so that it cannot be recreated.
    DropVolume {
        /// The volume to delete.
        volume: VolumeId,
    },
    /// Replaces inline extents with references to a durable chunk ([`super::compact`]), skipping ranges that changed
    /// after they were gathered. `more` in the outcome means that the file needs further compaction.
    Compact {
        /// The file's volume.
        volume: VolumeId,
        /// The file.
        ino: Ino,
        /// The chunk. Its uploader's session must be open.
        chunk: ChunkId,
        /// The placement group that stores it.
        pg: PgId,
        /// The ranges, in the order in which the chunk stores them. At most [`crate::limits::STEP_RECORDS`].
        pieces: Vec<Piece>,
    },
    /// Reclaims old versions that only deleted snapshots could see ([`super::snapshot`]). Processes up to
    /// [`crate::limits::FREE_STEP_MARKERS`] change markers.
    FreePast {
        /// The snapshots' volume.
        volume: VolumeId,
    },
    /// One step of flattening a clone ([`super::clone`]).
    Settle {
        /// The clone.
        volume: VolumeId,
    },
    /// Refuses requests by path from clients with an older cluster map ([`super::fence`]).
    Fence {
        /// The volume that has left its slot.
        volume: VolumeId,
        /// The version of the map that shows this.
        map_version: u64,
    },
    /// Swaps the snapshot schedules of two volumes, and their quotas if the promoted one fits. It takes effect once.
    SwapSettings {
        /// The volume that was promoted.
        promoted: VolumeId,
        /// The volume that it replaced.
        former: VolumeId,
        /// The version of the map that first showed the promotion.
        map_version: u64,
    },
    /// One step of mirroring ([`crate::mirror`]).
    Mirror {
        /// The mirrored volume.
        volume: VolumeId,
        /// The step.
        step: Box<MirrorStep>,
    },
    /// Removes up to [`crate::limits::STEP_RECORDS`] sessions that have ended. They still cannot be reopened.
    RemoveSessions {
        /// The sessions. Open ones are skipped.
        sessions: Vec<(ClientId, SpaceId)>,
    },
    /// Skips inode numbers, past any that were given out after this state was copied. A leader proposes it before its
    /// first other command since its node started.
    SkipInodes {
        /// At most [`crate::limits::STEP_RECORDS`] volumes.
        volumes: Vec<VolumeId>,
        /// A random number.
        random: u64,
    },
    /// Points extent records at copies of their chunks in other placement groups ([`super::relocate`]).
    Relocate {
        /// The volume that stores the records.
        volume: VolumeId,
        /// At most [`super::relocate::MAX_MOVES`] moves.
        moves: Vec<Move>,
    },
    /// Changes where policies apply ([`super::bindings`]). Fails with `Changed` if another change came first.
    Rebind {
        /// The volume in which the change is made.
        volume: VolumeId,
        /// The change.
        change: Box<Rebinding>,
    },
    /// Merges [restrictions](super::restrictions) into those of a volume's space.
    Restrict {
        /// The volume.
        volume: VolumeId,
        /// By directory.
        list: Vec<(crate::governance::hints::Birth, super::restrictions::Restriction)>,
    },
    /// Erases and unlinks files. Fails with `Changed` unless all are as they were when they were compared.
    EraseFiles {
        /// The volume of their entries.
        volume: VolumeId,
        /// At most [`super::restrictions::MAX_BATCH`].
        files: Vec<crate::access::guard::ComparedFile>,
    },
    /// Adds a [comment](super::comments) to a version.
    Comment {
        /// The version's volume.
        volume: VolumeId,
        /// Its directory.
        dir: Ino,
        /// With the author that the leader has verified.
        comment: Box<super::comments::Comment>,
    },
    /// One step of a backup or an import ([`crate::image`]).
    Image(Box<crate::image::intake::ImageStep>),
    /// Notes how much of its source's restrictions a mirror has merged.
    NoteRestrictions {
        /// The mirror.
        volume: VolumeId,
        /// As the source has given it.
        cursor: crate::mirror::restrictions::RestrictionCursor,
    },
    /// Changes the [locators](crate::storage::locator) of some chunks.
    Locate {
        /// The chunks' space.
        space: SpaceId,
        /// The change.
        step: crate::storage::locator::LocatorStep,
    },
    /// Sets the group's clock back to the time of this entry, after a clock that was ahead has been corrected.
    RewindClock,
    /// Adds older directory entries to the [index of names](super::names).
    IndexNames,
    /// Protects a snapshot for a release.
    HoldSnapshot {
        /// A volume that shows the snapshot.
        volume: VolumeId,
        /// The hold.
        hold: Box<SnapshotHold>,
    },
    /// Removes the hold of a release that is gone.
    EndHold {
        /// The volume that took the snapshot.
        volume: VolumeId,
        /// The hold.
        hold: Box<SnapshotHold>,
    },
    /// Keeps what an erasure needs of a version that is about to leave its ledger.
    KeepTombstone(Box<crate::access::guard::Tombstone>),
    /// Creates a clone together with policies of its own, so that it is never without them.
    CloneGoverned(Box<super::clone::GovernedClone>),
    /// Records lost chunks, or the end of a loss.
    NoteLoss(Box<crate::storage::losses::Loss>),
    /// Keeps the copies of [moved data](super::moves) closed.
    FollowMoves {
        /// A volume of the space.
        volume: VolumeId,
        /// The step.
        step: Box<super::moves::MoveStep>,
    },
}

/// Background work queued in a group's records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingSteps {
    /// Unlinked inodes. Each may be reclaimed once no session has it open.
    pub orphans: Vec<(VolumeId, Ino)>,
    /// Files with unfinished truncations: extents past `cut_at`, or of an older generation.
    pub cuts: Vec<(VolumeId, Ino)>,
}
