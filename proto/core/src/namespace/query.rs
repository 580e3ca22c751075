//! Queries: read-only requests on a volume.

mod answer;

use bytes::Bytes;

pub(crate) use self::answer::{answer, answer_from};
use super::inode::{Attr, Dirent, Extent, SlotRef};
use super::lock::{Lock, LockConflict};
use super::snapshot::{Changes, Schedule, Snapshot};
use super::usage::Usage;
use crate::ids::{Epoch, Ino};
use crate::mirror::MirrorState;
use crate::name::{Name, XattrName};

/// A query on one volume. Each variant names its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Looks up a name. `Found`. Needs search permission on the parent.
    Lookup { parent: Ino, name: Name },
    /// An inode's attributes. `Attr`.
    Getattr { ino: Ino },
    /// Checks read and write permission as requested, and returns the attributes and the start of the extent map.
    /// `Map`.
    Open { ino: Ino, read: bool, write: bool },
    /// Entries of a directory after a name, in name order. `Entries`. At most [`crate::limits::MAX_READDIR`].
    Readdir { dir: Ino, after: Option<Name>, limit: u32, with_attrs: bool },
    /// A bulk `Open` for reading, of the regular files in a directory after a name. Skips files that the caller may not
    /// read or that have a long extent map. `Contents`. Needs read and search permission on the directory.
    Contents { dir: Ino, after: Option<Name> },
    /// A symlink's target. `Bytes`.
    Readlink { ino: Ino },
    /// Extents that end after `offset`, in order, at most `limit` or [`crate::limits::MAX_MAP`]. `Map`.
    Map { ino: Ino, offset: u64, limit: u32 },
    /// An extended attribute's value. `Bytes`.
    GetXattr { ino: Ino, name: XattrName },
    /// Names of the extended attributes the caller may see. `Names`.
    ListXattr { ino: Ino },
    /// The volume's usage and quotas. `Statfs`.
    Statfs,
    /// Checks the permissions in `mask` (4 read, 2 write, 1 execute). `Done`, or `Denied`.
    Access { ino: Ino, mask: u8 },
    /// Finds a conflicting lock, like `F_GETLK`. `Obstacle`. With `wait` it is a long poll that returns once there is
    /// no conflict, or after a timeout.
    Obstacle { ino: Ino, lock: Lock, wait: bool },
    /// Runs a query on the snapshot of an epoch, and returns that query's answer. Queries about snapshots cannot be
    /// nested in it.
    At { epoch: Epoch, query: Box<Query> },
    /// The volume's snapshots after a name, in name order. `Snapshots`. At most
    /// [`crate::limits::MAX_SNAPSHOTS_LISTED`].
    Snapshots { after: Option<Name>, limit: u32 },
    /// Looks up a snapshot by name. `Snapshots`, with one element.
    Snapshot { name: Name },
    /// The snapshot schedule. `Schedule`.
    Schedule,
    /// A breakdown of the volume's usage. `Usage`.
    Usage,
    /// The bytes unique to the snapshot of an epoch, which deleting it would free. Paginated: `start` is empty at
    /// first, then the `next` of the previous answer. Add up all pages. `OnlyIn`.
    OnlyIn { epoch: Epoch, start: Bytes },
    /// The diff between the snapshots of two epochs (`to` 0 is the current state), directory entries before inodes.
    /// Paginated: `start` is empty at first, then the `next` of the previous answer. The caller must own the root
    /// directory. `Changes`.
    Changes { from: Epoch, to: Epoch, start: Bytes },
    /// The volume's mirror state: its source and its destinations. `Mirrors`.
    Mirrors,
}

/// The answer to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// To `Lookup`.
    Found(Found),
    /// To `Getattr`.
    Attr(Attr),
    /// To `Readdir`.
    Entries {
        /// In name order.
        entries: Vec<ListedEntry>,
        /// Whether this is the last page.
        end: bool,
        /// The directory itself.
        dir: Attr,
    },
    /// To `Open` and `Map`.
    Map {
        /// The file.
        attr: Attr,
        /// Sorted by offset and non-overlapping. Gaps are holes.
        extents: Vec<Extent>,
        /// The offset to resume at, if there are more.
        more_from: Option<u64>,
    },
    /// To `Contents`.
    Contents {
        /// Files with their complete extent maps.
        files: Vec<(Attr, Vec<Extent>)>,
        /// The name to resume after, if there are more.
        next: Option<Name>,
    },
    /// To `Readlink` and `GetXattr`.
    Bytes(Bytes),
    /// To `ListXattr`.
    Names(Vec<Bytes>),
    /// To `Statfs`.
    Statfs(VolumeUse),
    /// To `Access`.
    Done,
    /// To `Obstacle`: a conflicting lock, if there is one.
    Obstacle(Option<LockConflict>),
    /// To `Snapshots` and `Snapshot`.
    Snapshots {
        /// In name order.
        snapshots: Vec<Snapshot>,
        /// Whether this is the last page.
        end: bool,
    },
    /// To `Schedule`.
    Schedule(Schedule),
    /// To `Usage`.
    Usage(Box<Usage>),
    /// To `OnlyIn`: the bytes unique to the snapshot.
    OnlyIn {
        /// This page's share of the total.
        bytes: u64,
        /// The cursor for the next page; empty on the last.
        next: Bytes,
    },
    /// To `Changes`.
    Changes {
        /// One page of the diff.
        changes: Changes,
        /// The cursor for the next page; empty on the last.
        next: Bytes,
    },
    /// To `Mirrors`.
    Mirrors(Box<MirrorState>),
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// An inode of the volume.
    Inode(Attr),
    /// A junction to another volume.
    Junction(SlotRef),
}

/// One entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedEntry {
    /// Its name, which is also the cursor for the next page.
    pub name: Name,
    /// Its target.
    pub dirent: Dirent,
    /// Its attributes, if requested. `None` for a junction, or without search permission.
    pub attr: Option<Attr>,
}

/// A volume's usage and hard quotas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeUse {
    /// Allocated bytes.
    pub bytes: u64,
    /// The number of inodes.
    pub inodes: u64,
    /// The quota in bytes; 0 for none.
    pub max_bytes: u64,
    /// The quota in inodes; 0 for none.
    pub max_inodes: u64,
}
