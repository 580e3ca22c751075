//! Records of a metadata group, and their encoding.

use bytes::Bytes;

use super::wire::{Code, CodecError, Reader, Writer, code_enum, code_struct};
use crate::access::Acl;
use crate::ids::{ClientId, Epoch, Ino, PgId, PrincipalId, Seq, SpaceId};
use crate::namespace::clone::Origin;
use crate::namespace::inode::Dirent;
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

code_struct!(Nameless { below, inodes, bytes });

/// The fields of [`Head`] that most volumes leave at their defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Rare {
    soft_bytes: u64,
    soft_inodes: u64,
    nameless: Option<Nameless>,
    origin: Option<Origin>,
    shown: Epoch,
}

code_struct!(Rare { soft_bytes, soft_inodes, nameless, origin, shown });

/// Nearly every mutation writes the head, so the [`Rare`] fields take a single byte when they all have their defaults.
impl Code for Head {
    fn put(&self, out: &mut Writer) {
        let Head { space, epoch, next_ino, bytes, inodes, max_bytes, max_inodes, .. } = self;
        space.put(out);
        epoch.put(out);
        next_ino.put(out);
        [bytes, inodes, max_bytes, max_inodes].into_iter().for_each(|count| count.put(out));
        let Head { soft_bytes, soft_inodes, nameless, origin, shown, .. } = *self;
        let rare = Rare { soft_bytes, soft_inodes, nameless, origin, shown };
        (rare != Rare::default()).then_some(rare).put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (space, epoch, next_ino) = (Code::take(from)?, Code::take(from)?, Code::take(from)?);
        let (bytes, inodes) = Code::take(from)?;
        let (max_bytes, max_inodes) = Code::take(from)?;
        let rare: Option<Rare> = Code::take(from)?;
        if rare == Some(Rare::default()) {
            return Err(CodecError::Invalid("volume head"));
        }
        let Rare { soft_bytes, soft_inodes, nameless, origin, shown } = rare.unwrap_or_default();
        Ok(Head {
            space,
            epoch,
            next_ino,
            bytes,
            inodes,
            max_bytes,
            max_inodes,
            soft_bytes,
            soft_inodes,
            nameless,
            origin,
            shown,
        })
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        let Rare { soft_bytes, soft_inodes, nameless, origin, shown } = Option::<Rare>::any(rng).unwrap_or_default();
        Head {
            space: Code::any(rng),
            epoch: Code::any(rng),
            next_ino: Code::any(rng),
            bytes: Code::any(rng),
            inodes: Code::any(rng),
            max_bytes: Code::any(rng),
            max_inodes: Code::any(rng),
            soft_bytes,
            soft_inodes,
            nameless,
            origin,
            shown,
        }
    }
}

/// A client's session in a space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Session {
    /// Replies with a lower sequence number have been acknowledged and may be discarded.
    pub(crate) acked_below: Seq,
    /// Marks a tombstone: the session's requests are rejected permanently.
    pub(crate) ended: bool,
    /// Chunks uploaded in this session with a lower counter can no longer gain their first reference.
    pub(crate) named_below: u64,
    /// The user that opened the session and alone may use it; 0 in a plaintext cluster.
    pub(crate) owner: PrincipalId,
}

code_struct!(Session { acked_below, ended, named_below, owner });

/// The stored reply to one request of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredReply {
    /// The request's sequence number.
    pub(crate) seq: Seq,
    /// The output of [`super::encode_reply`].
    pub(crate) reply: Bytes,
}

code_struct!(StoredReply { seq, reply });

/// A lease on a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// True for a write lease, which has one holder; false for a read lease, which may have several.
    pub(crate) alone: bool,
    /// Never empty.
    pub(crate) holders: Vec<Holder>,
}

code_struct!(Lease { alone, holders });

/// A session that holds a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) client: ClientId,
    pub(crate) space: SpaceId,
}

code_struct!(Holder { client, space });

/// The lease counts of a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holding {
    /// Write leases.
    pub(crate) alone: u32,
    /// Read leases.
    pub(crate) shared: u32,
    /// The number of times that all its read leases were revoked.
    pub(crate) lost: u64,
}

code_struct!(Holding { alone, shared, lost });

/// A session's locks on one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Locks {
    /// Whether locking is delegated to the client, which then grants locks locally without reporting them.
    pub(crate) alone: bool,
    /// The locks that the client last reported.
    pub(crate) held: LockSet,
}

code_struct!(Locks { alone, held });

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

code_struct!(ChunkRef { count, pg, len });

code_enum!(Dirent { 1 => Inode { ino, kind }, 2 => Junction(slot) });

/// Encoded as the extended attribute value, with sorted entries.
impl Code for Acl {
    fn put(&self, out: &mut Writer) {
        self.to_value().put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let value = Bytes::take(from)?;
        // `parse` tolerates unsorted entries from applications, but a stored ACL must be canonical.
        Acl::parse(&value).filter(|acl| acl.to_value() == value).ok_or(CodecError::Invalid("ACL"))
    }

    #[cfg(test)]
    fn any(rng: &mut super::tests::Rng) -> Self {
        let mut value = 2u32.to_le_bytes().to_vec();
        for (tag, id) in [(1u16, u32::MAX), (2, 1000), (4, u32::MAX), (16, u32::MAX), (32, u32::MAX)] {
            value.extend(tag.to_le_bytes());
            value.extend((rng.below(8) as u16).to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        Acl::parse(&value).expect("a valid ACL")
    }
}
