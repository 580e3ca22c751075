//! Records of a meta group.

use bytes::Bytes;

use super::wire::{Code, CodecError, Reader, Writer, code_enum, code_struct};
use crate::access::Acl;
use crate::ids::{ClientId, Epoch, Ino, PgId, PrincipalId, Seq, SpaceId};
use crate::namespace::clone::Origin;
use crate::namespace::inode::Dirent;
use crate::namespace::lock::LockSet;

/// The head of a volume: what its operations share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    /// Its space.
    pub(crate) space: SpaceId,
    /// Its snapshot counter.
    pub(crate) epoch: Epoch,
    /// The number its next inode gets.
    pub(crate) next_ino: Ino,
    /// The sum of `allocated` over its inodes.
    pub(crate) bytes: u64,
    /// Its inodes, orphans among them.
    pub(crate) inodes: u64,
    /// 0: no limit.
    pub(crate) max_bytes: u64,
    /// 0: no limit.
    pub(crate) max_inodes: u64,
    /// Above this its owner is told. 0: never.
    pub(crate) soft_bytes: u64,
    /// The same for inodes.
    pub(crate) soft_inodes: u64,
    /// Those of its inodes that snapshots do not see. Counted as long as there are any snapshots; `None`: by nobody.
    pub(crate) nameless: Option<Nameless>,
    /// What it was cloned from, as long as not all of its records are its own.
    pub(crate) origin: Option<Origin>,
    /// Of a mirror, the snapshot that everybody sees instead of what it has here; 0: that.
    pub(crate) shown: Epoch,
}

/// Inodes without a name, counted in the order of their numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Nameless {
    /// Those with a lower number are in it.
    pub(crate) below: Ino,
    /// How many.
    pub(crate) inodes: u64,
    /// The sum of what they have allocated.
    pub(crate) bytes: u64,
}

impl Nameless {
    /// Above every number: all are in it.
    pub(crate) const ALL: Ino = Ino(u64::MAX);
}

code_struct!(Nameless { below, inodes, bytes });

/// What most volumes have nothing of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Rare {
    soft_bytes: u64,
    soft_inodes: u64,
    nameless: Option<Nameless>,
    origin: Option<Origin>,
    shown: Epoch,
}

code_struct!(Rare { soft_bytes, soft_inodes, nameless, origin, shown });

/// Nearly every change writes it, so what is rare takes one byte where there is none of it.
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
            return Err(CodecError::Invalid("head of a volume"));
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
    fn any(dice: &mut super::tests::Dice) -> Self {
        let Rare { soft_bytes, soft_inodes, nameless, origin, shown } = Option::<Rare>::any(dice).unwrap_or_default();
        Head {
            space: Code::any(dice),
            epoch: Code::any(dice),
            next_ino: Code::any(dice),
            bytes: Code::any(dice),
            inodes: Code::any(dice),
            max_bytes: Code::any(dice),
            max_inodes: Code::any(dice),
            soft_bytes,
            soft_inodes,
            nameless,
            origin,
            shown,
        }
    }
}

/// A session of a client in a space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Session {
    /// Replies below are forgotten.
    pub(crate) acked_below: Seq,
    /// A tombstone: its requests are refused for ever.
    pub(crate) ended: bool,
    /// Chunks of the session with a lower counter are never named for the first time any more.
    pub(crate) named_below: u64,
    /// Who opened it, and alone may ask in it; 0: anybody, in a site in plain text.
    pub(crate) owner: PrincipalId,
}

code_struct!(Session { acked_below, ended, named_below, owner });

/// The reply to one request of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredReply {
    /// To which.
    pub(crate) seq: Seq,
    /// As [`super::encode_reply`] wrote it.
    pub(crate) reply: Bytes,
}

code_struct!(StoredReply { seq, reply });

/// A lease on a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// A write lease, of one holder. Else a read lease, which several may share.
    pub(crate) alone: bool,
    /// At least one.
    pub(crate) holders: Vec<Holder>,
}

code_struct!(Lease { alone, holders });

/// A session that has a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    /// Whose.
    pub(crate) client: ClientId,
    /// Of which space.
    pub(crate) space: SpaceId,
}

code_struct!(Holder { client, space });

/// How many leases a session has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holding {
    /// Write leases.
    pub(crate) alone: u32,
    /// Read leases.
    pub(crate) shared: u32,
    /// How often all its read leases were taken from it.
    pub(crate) lost: u64,
}

code_struct!(Holding { alone, shared, lost });

/// What a session holds of a file's locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Locks {
    /// It decides alone: what its users hold it alone knows.
    pub(crate) alone: bool,
    /// What it stated last.
    pub(crate) held: LockSet,
}

code_struct!(Locks { alone, held });

/// How often a chunk is named, and what whoever deletes it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkRef {
    /// Extent records of the space that name it; 0 in a record of the freed.
    pub(crate) count: u64,
    /// Where its replicas are.
    pub(crate) pg: PgId,
    /// Bytes of the whole chunk.
    pub(crate) len: u32,
}

code_struct!(ChunkRef { count, pg, len });

code_enum!(Dirent { 1 => Inode { ino, kind }, 2 => Junction(slot) });

/// As the extended attribute has it, with its entries in order.
impl Code for Acl {
    fn put(&self, out: &mut Writer) {
        self.to_value().put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let value = Bytes::take(from)?;
        // What is tolerated from programs, as entries in another order, is never written here.
        Acl::parse(&value).filter(|acl| acl.to_value() == value).ok_or(CodecError::Invalid("access list"))
    }

    #[cfg(test)]
    fn any(dice: &mut super::tests::Dice) -> Self {
        let mut value = 2u32.to_le_bytes().to_vec();
        for (tag, id) in [(1u16, u32::MAX), (2, 1000), (4, u32::MAX), (16, u32::MAX), (32, u32::MAX)] {
            value.extend(tag.to_le_bytes());
            value.extend((dice.below(8) as u16).to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        Acl::parse(&value).expect("a good list")
    }
}
