//! The arguments of [`Op::Switch`](super::op::Op::Switch), the conditional rename.

use bytes::Bytes;

use super::inode::{Attr, Digest};
use crate::ids::Ino;
use crate::name::{Name, XattrName};

/// Puts something at a name, or removes the name, provided that a condition holds. It is one log entry.
///
/// A file or symlink that has the name is replaced. A directory is never replaced or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Switch {
    /// The directory.
    pub parent: Ino,
    /// The name.
    pub name: Name,
    /// The condition.
    pub expect: Expect,
    /// The name's new target.
    pub source: Source,
    /// Text for the history record, if the change is made in a ledger.
    pub note: String,
}

impl Switch {
    /// Whether it moves an existing entry.
    pub fn is_move(&self) -> bool {
        matches!(self.source, Source::Entry { .. })
    }
}

/// The condition of a [`Switch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// None.
    Any,
    /// The name does not exist. Otherwise `Exists`.
    Absent,
    /// The name leads to this inode, with this content. Otherwise `Changed`.
    Entry(Revision),
    /// This directory has had no entry added or removed since it had this revision. Otherwise `Changed`. It must be the
    /// directory of the name or of the source.
    Directory(Revision),
}

/// The new target of a [`Switch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// Remove the name.
    Nothing,
    /// Move this entry.
    Entry { parent: Ino, name: Name },
    /// Link this file, which never had a name (`O_TMPFILE`).
    Unnamed { ino: Ino, metadata: FileMetadata },
    /// Create a file of at most [`crate::limits::MAX_INLINE`] bytes.
    Inline { data: Bytes, mode: u16, metadata: FileMetadata },
    /// Create a symlink.
    Symlink { target: Bytes },
}

/// What a [`Switch`] stores with a new file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileMetadata {
    /// A digest of the content. The server does not verify it, and drops it when the file is written.
    pub digest: Option<Digest>,
    /// At most [`crate::limits::MAX_SWITCH_XATTRS`] extended attributes.
    pub xattrs: Vec<(XattrName, Bytes)>,
}

/// One state of one inode's content. Inode numbers are never reused, so a revision never recurs in a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revision {
    /// The inode.
    pub ino: Ino,
    /// Its [`Attr::version`].
    pub version: u64,
}

impl From<&Attr> for Revision {
    fn from(attr: &Attr) -> Revision {
        Revision { ino: attr.ino, version: attr.version }
    }
}
