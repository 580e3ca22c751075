//! The mutations that a client can request. Each is implemented in its own file under `ops/`.

use bytes::Bytes;

use super::atime::Access;
use super::inode::{Extent, Kind, SlotRef};
use super::lease::Room;
pub use super::lease::WriteBackItem;
use super::lock::LockSet;
use super::snapshot::Schedule;
use super::switch::{Revision, Source, Switch};
pub use crate::deprecated::namespace_op::*;
use crate::ids::{Ino, VolumeId};
pub use crate::mirror::MirrorOp;
use crate::name::{Name, XattrName};
use crate::time::Timestamp;

/// A mutation of one volume. Each variant names its outcome. Errors are those of the corresponding POSIX call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Creates a directory. `Created`.
    Mkdir { parent: Ino, name: Name, mode: u16 },
    /// Creates a regular file. Without `exclusive`, an existing regular file is returned with `fresh: false`.
    /// `Created`.
    Create { parent: Ino, name: Name, mode: u16, exclusive: bool },
    /// Creates an unlinked regular file (`O_TMPFILE`), with the ownership that it would get in `parent`. `Created`.
    Tmpfile { parent: Ino, mode: u16 },
    /// Creates a file of any type except directory and symlink. `Created`.
    Mknod { parent: Ino, name: Name, kind: Kind, mode: u16, rdev: u32 },
    /// Creates a symbolic link. `Created`.
    Symlink { parent: Ino, name: Name, target: Bytes },
    /// Creates a hard link. `Attr`.
    Link { ino: Ino, parent: Ino, name: Name },
    /// Removes an entry that is not a directory. `Removed`.
    Unlink { parent: Ino, name: Name },
    /// Removes an empty directory. `Removed`.
    Rmdir { parent: Ino, name: Name },
    /// Moves an entry, unlinking any target that it replaces. `Renamed`.
    Rename { parent: Ino, name: Name, new_parent: Ino, new_name: Name, mode: RenameMode },
    /// Sets attributes. `Attr`.
    Setattr { ino: Ino, set: SetAttr },
    /// Reports up to [`crate::limits::MAX_ACCESSES`] reads, to update atimes. `Done`.
    Accessed { reads: Vec<Access> },
    /// Sets the size, and optionally other attributes. `opened` means that the caller has the file open for writing
    /// (ftruncate, or an open with `O_TRUNC`), so permissions were checked at open and are not checked again. `Attr`.
    Truncate { ino: Ino, size: u64, set: SetAttr, opened: bool },
    /// Adds written data to a file's extent map. Later extents of the list override earlier ones. `Attr`.
    Commit(Commit),
    /// Reserves, punches or zeroes a span. `Attr`.
    Allocate { ino: Ino, mode: AllocateMode, offset: u64, len: u64 },
    /// Copies a range between files of the same space by sharing chunks. May copy less than requested. `Copied`.
    CopyRange { source_volume: VolumeId, source: Ino, source_offset: u64, target: Ino, target_offset: u64, len: u64 },
    /// Sets an extended attribute. `Done`.
    SetXattr { ino: Ino, name: XattrName, value: Bytes, mode: XattrMode },
    /// Removes an extended attribute. `Done`.
    RemoveXattr { ino: Ino, name: XattrName },
    /// Creates a junction: an entry that points to the root of the volume in a slot. Superuser only. `Done`.
    MakeJunction { parent: Ino, name: Name, slot: SlotRef },
    /// Removes a junction, but not its volume. Superuser only. `Done`.
    RemoveJunction { parent: Ino, name: Name },
    /// Acquires a write lease on a directory without subdirectories, and reserves inode numbers for use under it. If
    /// the caller already holds the lease, reserves more numbers. `Leased`.
    Lease { dir: Ino, numbers: u32 },
    /// Acquires read leases on up to [`crate::limits::MAX_LEASES_AT_ONCE`] directories. Until a lease is recalled or
    /// released, other clients cannot change the directory, its entries or the files last linked in it without an
    /// invalidation. `Shared`.
    Share { dirs: Vec<Ino> },
    /// Applies a write-back batch in order, then releases the read or write leases on `give_up`. `Held`.
    Held { items: Vec<WriteBackItem>, give_up: Vec<Ino> },
    /// Replaces the session's complete set of locks on a file. `alone` requests a delegation, which is granted if no
    /// other session has locks on the file. `Locked`.
    Lock { ino: Ino, held: LockSet, alone: bool },
    /// Atomically snapshots the volume and the volumes `also` of the same group, all under one name. `id` is random.
    /// The caller must own their root directories. `Snapshot`, for the first volume.
    TakeSnapshot { name: Name, id: u64, also: Vec<VolumeId> },
    /// Deletes a snapshot. Its unique records are reclaimed in the background. Owner only. `Done`.
    DropSnapshot { name: Name },
    /// Sets or clears a snapshot's protection against deletion. Owner only. `Done`.
    ProtectSnapshot { name: Name, on: bool },
    /// Starts flattening a clone in the background, so that it no longer depends on its origin. Owner only. `Done`.
    SettleClone,
    /// Sets the schedule for taking and expiring snapshots. Owner only. `Done`.
    ScheduleSnapshots { schedule: Schedule },
    /// Starts, changes or stops the mirroring of a remote volume into this one. `Done`.
    Mirror(MirrorOp),
    /// Changes a name if a condition holds. `Renamed`, or `Removed` if the name is removed.
    Switch(Box<Switch>),
    /// Makes up to [`crate::limits::MAX_SWITCHES`] switches in order, all or none. One moves a version into or out of a
    /// ledger, and the others set or remove symlinks there. `Changed` unless the directory of `unchanged` still has
    /// that revision. `Done`.
    Switches { switches: Vec<Switch>, unchanged: Option<Revision> },
    /// Gives a directory a new revision, as a change of its entries would. `Done`.
    Revise { dir: Ino },
    /// Creates or replaces up to [`crate::limits::MAX_PUT_FILES`] files of at most [`crate::limits::MAX_INLINE`] bytes,
    /// all or none. `Done`.
    PutFiles { dir: Ino, mode: u16, files: Vec<(Name, Bytes)> },
    /// Makes a directory's list of entries immutable, and with it up to [`crate::limits::MAX_SEAL_ENTRIES`] of those
    /// entries, which must have the given revisions. Subdirectories must be sealed throughout already. Owner only.
    /// `Attr`, of the directory.
    Seal { dir: Ino, entries: Vec<(Name, Revision)> },
    /// Allows a sealed directory and its entries to be removed. They stay immutable. `Attr`.
    Discard { dir: Ino },
    /// Makes a directory a ledger, with a first history record. All its names must begin with a dot. `Attr`.
    BeginLedger { dir: Ino, note: String },
    /// Makes a ledger an ordinary directory, and discards its history. All its names must begin with a dot. Owner only.
    /// `Attr`.
    EndLedger { dir: Ino },
    /// Takes a protected snapshot, named by [`super::snapshot::pin_name`]. Any user who may list the volume's root may
    /// do so. `Snapshot`.
    Pin { id: u64 },
    /// Deletes the snapshot that the user `uid` took with [`Op::Pin`]. That user or the volume's owner only. `Done`.
    Unpin { uid: u32, id: u64 },
    /// Guards the volume and its clones, for good. With a `policy`, also attaches it to a directory or detaches it.
    /// Governors only. `Done`.
    Label { dir: Ino, policy: Option<String>, attach: bool },
    /// As [`Op::Lease`], in a volume with a quota: also adds up to `room` to the lease's reservation. Asking for no
    /// room gives the reservation back. `Reserved`.
    Reserve { dir: Ino, numbers: u32, room: Room },
    /// As [`Op::CopyRange`], from a file in one of the volume's snapshots to the same offset of `target`. `Copied`.
    CopyFromSnapshot { epoch: crate::ids::Epoch, source: Ino, offset: u64, target: Ino, len: u64 },
    /// Acquires removal leases on those of up to [`crate::limits::MAX_LEASES_AT_ONCE`] directories that can have one.
    /// `LeasedForRemoval`.
    LeaseForRemoval { dirs: Vec<Ino> },
    /// As [`Op::Rmdir`], but `Changed` if the name does not lead to `dir`, or if the attribute `xattr` of that has
    /// `value`. `Removed`.
    RmdirUnless { parent: Ino, name: Name, dir: Ino, xattr: XattrName, value: Bytes },
    /// As [`Op::Pin`], for a user who may only search the volume's root, and owns the directory `dir` or reads that inode
    /// by an ACL. `Snapshot`.
    PinFor { id: u64, dir: Ino },
    /// Replaces an inode's access or default ACL, or `Changed` unless it is `old`. A mode counts as a minimal access ACL.
    /// `entry` is the inode's name, or `..` if a promotion repeats a removal. It also serves sealed inodes, and colleagues in a
    /// shared tree. `Done`.
    SwapAcl { ino: Ino, entry: Bytes, is_default: bool, old: Bytes, new: Bytes },
    /// Records that the caller's inode takes the place of `original` in a snapshot, so that a share which ends for one of
    /// them ends for both. It has no effect for a directory at another path, or a file that the caller cannot read. `Done`.
    NoteRestored { ino: Ino, epoch: crate::ids::Epoch, original: Ino },
}

impl Op {
    /// Whether it asks for leases of any kind.
    pub fn asks_for_leases(&self) -> bool {
        matches!(self, Op::Lease { .. } | Op::Reserve { .. } | Op::Share { .. } | Op::LeaseForRemoval { .. })
    }

    /// Whether the operation consumes metadata space. Write-back batches are exempt, because the mount has already
    /// acknowledged them.
    pub fn grows(&self) -> bool {
        match self {
            Op::Mkdir { .. }
            | Op::Create { .. }
            | Op::Tmpfile { .. }
            | Op::Mknod { .. }
            | Op::Symlink { .. }
            | Op::Link { .. }
            | Op::Accessed { .. }
            | Op::CopyRange { .. }
            | Op::CopyFromSnapshot { .. }
            | Op::SetXattr { .. }
            | Op::SwapAcl { .. }
            | Op::NoteRestored { .. }
            | Op::MakeJunction { .. }
            | Op::Lease { .. }
            | Op::TakeSnapshot { .. }
            | Op::PutFiles { .. }
            | Op::BeginLedger { .. }
            | Op::Pin { .. }
            | Op::PinFor { .. }
            | Op::SettleClone => true,
            Op::Switch(switch) => !matches!(switch.source, Source::Nothing | Source::Entry { .. }),
            Op::Reserve { room, .. } => *room != Room::default(),
            Op::Commit(commit) => !commit.extents.is_empty(),
            Op::Allocate { mode, .. } => *mode != AllocateMode::PunchHole,
            Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::RmdirUnless { .. }
            | Op::Rename { .. }
            | Op::Setattr { .. }
            | Op::Truncate { .. }
            | Op::RemoveXattr { .. }
            | Op::RemoveJunction { .. }
            | Op::Share { .. }
            | Op::LeaseForRemoval { .. }
            | Op::Held { .. }
            | Op::Lock { .. }
            | Op::DropSnapshot { .. }
            | Op::ProtectSnapshot { .. }
            | Op::ScheduleSnapshots { .. }
            | Op::Seal { .. }
            | Op::Switches { .. }
            | Op::Revise { .. }
            | Op::Discard { .. }
            | Op::EndLedger { .. }
            | Op::Unpin { .. }
            | Op::Label { .. }
            | Op::Mirror(_) => false,
        }
    }

    /// The switches that it makes, in order.
    pub fn switches(&self) -> &[Switch] {
        match self {
            Op::Switch(switch) => std::slice::from_ref(&**switch),
            Op::Switches { switches, .. } => switches,
            _ => &[],
        }
    }

    /// The directory of an unlink or rmdir.
    pub fn removes_from(&self) -> Option<Ino> {
        match self {
            Op::Unlink { parent, .. } | Op::Rmdir { parent, .. } => Some(*parent),
            _ => None,
        }
    }

    /// Whether the operation changes more than its [footprint](Op::footprint), so that the leader recalls the caller's
    /// own read leases too.
    pub fn recalls_own_leases(&self) -> bool {
        matches!(
            self,
            Op::Mirror(_)
                | Op::Switch(_)
                | Op::Switches { .. }
                | Op::Revise { .. }
                | Op::RmdirUnless { .. }
                | Op::PutFiles { .. }
                | Op::Seal { .. }
                | Op::Discard { .. }
                | Op::BeginLedger { .. }
                | Op::EndLedger { .. }
                | Op::Label { .. }
        )
    }
}

/// How a rename treats its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenameMode {
    /// An existing target is replaced.
    Replace,
    /// An existing target is an error (`RENAME_NOREPLACE`).
    NoReplace,
    /// Source and target are swapped (`RENAME_EXCHANGE`).
    Exchange,
    /// An existing target is replaced, and the old name becomes a character device 0:0 (`RENAME_WHITEOUT`). Overlay
    /// file systems use that to hide an entry of a lower layer.
    Whiteout,
    /// As `Whiteout`, but an existing target is an error (`RENAME_NOREPLACE | RENAME_WHITEOUT`).
    WhiteoutNoReplace,
}

/// Attributes to set. `None` leaves an attribute unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetAttr {
    /// Permission bits, within `0o7777`.
    pub mode: Option<u16>,
    /// Owner.
    pub uid: Option<u32>,
    /// Owning group.
    pub gid: Option<u32>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// Status change time. The kernel sends it only with write-back caching.
    pub ctime: Option<SetTime>,
}

/// A time to set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetTime {
    /// The time of the log entry. Requires ownership or write permission.
    Now,
    /// An explicit time. Requires ownership.
    To(Timestamp),
}

/// The writes to one file that are committed in one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The file.
    pub ino: Ino,
    /// At most [`crate::limits::MAX_COMMIT_EXTENTS`]. Their chunks must already be durable in their placement groups.
    pub extents: Vec<Extent>,
    /// The minimum size of the file afterwards. A commit never shrinks a file.
    pub size_at_least: u64,
    /// The time of the last write, by the writer's clock. `None` uses the time of the log entry.
    pub mtime: Option<Timestamp>,
    /// Attribute changes made while writing. They are applied after the data.
    pub set: SetAttr,
    /// Clear the setuid and setgid bits, as a write by an unprivileged user does.
    pub clear_suid: bool,
}

/// The mode of a fallocate call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllocateMode {
    /// Fills holes with allocated zeroes, and extends the file if needed.
    Reserve,
    /// As `Reserve`, without changing the size.
    ReserveKeepSize,
    /// Deallocates the span, without changing the size.
    PunchHole,
    /// Overwrites the span with allocated zeroes, and extends the file if needed.
    ZeroRange,
    /// As `ZeroRange`, without changing the size.
    ZeroRangeKeepSize,
}

/// Whether an extended attribute may or must exist already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XattrMode {
    /// Create or replace.
    Set,
    /// It must not exist (`XATTR_CREATE`).
    Create,
    /// It must exist (`XATTR_REPLACE`).
    Replace,
}
