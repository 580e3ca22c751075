//! The record types of a volume: inodes, directory entries and extents.

use bytes::Bytes;

use crate::access::Acl;
use crate::ids::{ChunkId, Ino, PgId, SlotId, SpaceId, VolumeId};
use crate::limits::{MAX_LABELS, MAX_NAME};
use crate::time::Timestamp;

/// The file type of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
}

/// An inode's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inode {
    /// File type.
    pub kind: Kind,
    /// Permission bits with set-id and sticky, `0o7777`.
    pub mode: u16,
    /// Owner.
    pub uid: u32,
    /// Owning group.
    pub gid: u32,
    /// Link count; for a directory, 2 plus the number of subdirectories. 0 for an orphan.
    pub nlink: u32,
    /// Size in bytes; for a symlink, the length of the target; for a directory, the number of entries.
    pub size: u64,
    /// Bytes in extents of the current generation, including those past `cut_at` until a step removes them.
    pub allocated: u64,
    /// The number of inline extents in the current generation ([`crate::namespace::compact`]).
    pub small: u32,
    /// Device number of a device, as `makedev` packs it.
    pub rdev: u32,
    /// Access time.
    pub atime: Timestamp,
    /// Modification time.
    pub mtime: Timestamp,
    /// Status change time.
    pub ctime: Timestamp,
    /// Creation time.
    pub btime: Timestamp,
    /// The size of the superuser's listxattr result, including a NUL after each name.
    pub xattr_list: u32,
    /// The generation of the extent map. Truncation to zero increments it; extents of older generations are dead.
    pub generation: u32,
    /// The offset of a pending truncation. Extents beyond it are dead, but a step has yet to remove them.
    pub cut_at: Option<u64>,
    /// Incremented by every change of content, so that caches can be validated.
    pub version: u64,
    /// For a directory, its parent (the root is its own), used for `..` and the loop check. For other inodes, the
    /// directory in which it was last linked, or 0 if unknown. That link may be gone, so it is only a hint for finding
    /// the inode's names.
    pub parent: Ino,
    /// A symlink's target, or the last name of a removed directory; empty otherwise.
    pub target: Bytes,
    /// The access ACL, unless the mode bits express it fully.
    pub acl: Option<Acl>,
    /// A directory's default ACL.
    pub default_acl: Option<Acl>,
    /// Fields that most inodes lack. Needs [`crate::level::FeatureLevel::EXTENSIONS`].
    pub extension: Option<Box<Extension>>,
}

/// The optional fields of an inode. They are stored, snapshotted, cloned and mirrored with it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extension {
    /// See [`super::flags::Flags`].
    pub flags: u32,
    /// Names of access policies: at most [`MAX_LABELS`], each of 1 to [`MAX_NAME`] bytes.
    pub labels: Vec<String>,
    /// A digest of the content.
    pub digest: Option<Digest>,
}

impl Extension {
    /// Whether no field is set. An empty extension is stored as none.
    pub fn is_empty(&self) -> bool {
        *self == Extension::default()
    }

    /// Whether it may be stored: not empty, and within the limits.
    pub fn is_valid(&self) -> bool {
        let fits = |label: &String| (1..=MAX_NAME).contains(&label.len());
        !self.is_empty() && self.labels.len() <= MAX_LABELS && self.labels.iter().all(fits)
    }
}

/// A digest of a file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Digest {
    /// SHA-256.
    Sha256([u8; 32]),
    /// An S3 ETag.
    Md5 {
        /// The MD5 of the content or, with `parts`, of the MD5s of its parts.
        sum: [u8; 16],
        /// The number of parts; 0 if it was not uploaded in parts.
        parts: u16,
    },
}

/// The target of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dirent {
    /// An inode of the same volume.
    Inode {
        /// The inode number.
        ino: Ino,
        /// Its file type, so that listings need not read the inode.
        kind: Kind,
    },
    /// A junction to the root of the volume that currently occupies a slot.
    Junction(SlotRef),
}

/// A slot, and the space of its volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotRef {
    /// The space.
    pub space: SpaceId,
    /// The slot.
    pub slot: SlotId,
}

/// Bytes `offset..offset + len` of a file. Never longer than [`crate::limits::MAX_EXTENT`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    /// First byte in the file.
    pub offset: u64,
    /// Number of bytes, at least 1.
    pub len: u32,
    /// Where the data is stored.
    pub body: ExtentBody,
}

/// Where an extent's data is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExtentBody {
    /// A range of a chunk.
    Chunk {
        /// The chunk's id.
        chunk: ChunkId,
        /// The placement group that stores the chunk.
        pg: PgId,
        /// The offset of the range in the chunk.
        at: u32,
        /// The length of the whole chunk.
        chunk_len: u32,
    },
    /// Inline in the record: exactly `len` bytes, at most [`crate::limits::MAX_INLINE`].
    Inline(Bytes),
    /// Zeroes that count as allocated (fallocate).
    Zero,
}

/// The attributes of an inode: the fields of `stat`, plus those that caches need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attr {
    /// The inode's volume.
    pub volume: VolumeId,
    /// The inode number within the volume.
    pub ino: Ino,
    /// File type.
    pub kind: Kind,
    /// As in [`Inode::mode`].
    pub mode: u16,
    /// Owner.
    pub uid: u32,
    /// Owning group.
    pub gid: u32,
    /// Link count.
    pub nlink: u32,
    /// As in [`Inode::size`].
    pub size: u64,
    /// As in [`Inode::allocated`].
    pub allocated: u64,
    /// As in [`Inode::rdev`].
    pub rdev: u32,
    /// Access time.
    pub atime: Timestamp,
    /// Modification time.
    pub mtime: Timestamp,
    /// Status change time.
    pub ctime: Timestamp,
    /// Creation time.
    pub btime: Timestamp,
    /// As in [`Inode::generation`].
    pub generation: u32,
    /// As in [`Inode::version`].
    pub version: u64,
    /// As in [`Inode::parent`].
    pub parent: Ino,
    /// As in [`Inode::acl`].
    pub acl: Option<Acl>,
    /// As in [`Inode::default_acl`].
    pub default_acl: Option<Acl>,
    /// As in [`Inode::xattr_list`]. If it is 0, a client can answer xattr queries locally.
    pub xattr_list: u32,
    /// As in [`Inode::extension`].
    pub extension: Option<Box<Extension>>,
}
