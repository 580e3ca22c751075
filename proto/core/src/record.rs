//! The records of volumes, sessions, leases, locks and chunk references. `codec` encodes them.

use bytes::Bytes;

use crate::ids::{ClientId, Epoch, Ino, PgId, PrincipalId, Seq, SpaceId};
use crate::namespace::clone::Origin;
use crate::namespace::lock::LockSet;

/// The head record of a volume: its volume-wide state and counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) space: SpaceId,
    /// The current epoch, which each snapshot increments.
    pub(crate) epoch: Epoch,
    /// The next inode number to allocate.
    pub(crate) next_ino: Ino,
    /// The sum of `allocated` over all inodes.
    pub(crate) bytes: u64,
    /// The number of inodes, including orphans.
    pub(crate) inodes: u64,
    /// The hard byte quota; 0 for none.
    pub(crate) max_bytes: u64,
    /// The hard inode quota; 0 for none.
    pub(crate) max_inodes: u64,
    /// The soft byte quota, which is reported when exceeded; 0 for none.
    pub(crate) soft_bytes: u64,
    /// The soft inode quota; 0 for none.
    pub(crate) soft_inodes: u64,
    /// Totals of the orphan inodes, which snapshots do not see. Maintained only while there are snapshots; `None`
    /// otherwise.
    pub(crate) nameless: Option<Nameless>,
    /// The snapshot that the volume was cloned from, until the clone is flattened.
    pub(crate) origin: Option<Origin>,
    /// For a mirror, the epoch of the published snapshot, which readers see instead of the current records; otherwise
    /// 0.
    pub(crate) shown: Epoch,
}

/// Totals of a volume's orphan (unlinked) inodes, counted incrementally in inode number order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Nameless {
    /// The cursor: orphans with a lower inode number are included.
    pub(crate) below: Ino,
    /// The number of orphans.
    pub(crate) inodes: u64,
    /// The sum of their `allocated` bytes.
    pub(crate) bytes: u64,
}

impl Nameless {
    /// The cursor value once all orphans are included.
    pub(crate) const ALL: Ino = Ino(u64::MAX);
}

/// A client's session in a space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Session {
    /// Replies with a lower sequence number have been acknowledged and may be discarded.
    pub(crate) acked_below: Seq,
    /// Marks a tombstone: the session's requests are rejected permanently.
    pub(crate) ended: bool,
    /// The watermark: chunks uploaded in this session with a lower counter can no longer gain their first reference.
    pub(crate) named_below: u64,
    /// The user that opened the session and alone may use it; 0 in a plaintext cluster.
    pub(crate) owner: PrincipalId,
}

/// The stored reply to one request of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredReply {
    /// The request's sequence number.
    pub(crate) seq: Seq,
    /// The output of [`crate::codec::encode_reply`].
    pub(crate) reply: Bytes,
}

/// A lease on a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// True for a write lease, which has one holder; false for a read lease, which may have several.
    pub(crate) alone: bool,
    /// Never empty.
    pub(crate) holders: Vec<Holder>,
}

/// A session that holds a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) client: ClientId,
    pub(crate) space: SpaceId,
}

/// The lease counts of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HeldLeases {
    /// Write leases.
    pub(crate) alone: u32,
    /// Read leases.
    pub(crate) shared: u32,
    /// The number of times that all its read leases were revoked.
    pub(crate) lost: u64,
}

/// A session's locks on one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Locks {
    /// Whether locking is delegated to the client, which then grants locks locally without reporting them.
    pub(crate) alone: bool,
    /// The locks that the client last reported.
    pub(crate) held: LockSet,
}

/// A chunk's reference count, and the information needed to delete it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkRef {
    /// The number of extent records in the space that reference the chunk; 0 in the record of a freed chunk.
    pub(crate) count: u64,
    /// The placement group that stores it.
    pub(crate) pg: PgId,
    /// The length of the whole chunk in bytes.
    pub(crate) len: u32,
}
