//! The results of commands.

use super::inode::Attr;
use super::snapshot::Snapshot;
use crate::ids::Ino;
use crate::refusal::Refusal;
use crate::site::SiteOutcome;
use crate::time::Timestamp;

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Success, with no value.
    Done,
    /// A new inode or, with `fresh: false`, the existing one.
    Created {
        /// Its attributes.
        attr: Attr,
        /// Whether it is new.
        fresh: bool,
    },
    /// The inode after the change.
    Attr(Attr),
    /// A directory entry was removed.
    Removed {
        /// The inode afterwards. `nlink` is 0 if that was its last link.
        attr: Attr,
    },
    /// A directory entry was renamed.
    Renamed {
        /// The moved inode afterwards.
        attr: Attr,
        /// The replaced target afterwards, if any. `nlink` is 0 if that was its last link.
        replaced: Option<Box<Attr>>,
    },
    /// A range was copied.
    Copied {
        /// The bytes copied. Short at the end of the source, or at the limit of one command.
        len: u64,
        /// The target afterwards.
        attr: Attr,
    },
    /// As `Leased`, with the room that was added to the lease's reservation.
    Reserved { first: Ino, dir: Attr, now: Timestamp, room: Box<super::lease::Room> },
    /// A write lease was granted.
    Leased {
        /// The first reserved inode number.
        first: Ino,
        /// The directory.
        dir: Attr,
        /// The time of the log entry.
        now: Timestamp,
    },
    /// Read leases were granted.
    Shared {
        /// The requested directories on which the session now holds one.
        dirs: Vec<Ino>,
        /// How many times all the session's read leases were revoked. If this exceeds the count that the client knows,
        /// its earlier leases are gone.
        lost: u64,
    },
    /// The session holds the requested lock set.
    Locked {
        /// The file's attributes, reflecting everything committed by previous lock holders.
        attr: Attr,
        /// Whether the session has a delegation, and may grant locks locally until it is recalled.
        alone: bool,
    },
    /// A write-back batch was applied.
    Held {
        /// The mutations that failed, in order: the index in the batch, and the error.
        refused: Vec<(u32, Refusal)>,
    },
    /// The snapshot that was taken.
    Snapshot(Box<Snapshot>),
    /// A background step was taken.
    Stepped {
        /// Whether more work of this kind remains.
        more: bool,
    },
    /// An outcome of the system group.
    Site(SiteOutcome),
    /// Removal leases were granted.
    LeasedForRemoval {
        /// The requested directories that the session has leased with this request.
        dirs: Vec<Ino>,
        /// The time of the log entry.
        now: Timestamp,
    },
}
