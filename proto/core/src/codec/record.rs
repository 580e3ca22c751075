//! The encoding of the records of a metadata group.

use bytes::Bytes;

use super::wire::{Code, CodecError, Reader, Writer, code_enum, code_struct};
use crate::access::{Acl, Who};
use crate::ids::Epoch;
use crate::namespace::clone::Origin;
use crate::namespace::inode::Dirent;
use crate::record::{ChunkRef, Head, HeldLeases, Holder, Lease, Locks, Nameless, Session, StoredReply};

code_struct!(Nameless { below, inodes, bytes });
code_enum!(Who { 1 => Owner, 2 => User(uid), 3 => OwningGroup, 4 => Group(gid), 5 => Mask, 6 => Others });

/// The fields of [`Head`] that most volumes leave at their defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct OptionalFields {
    soft_bytes: u64,
    soft_inodes: u64,
    nameless: Option<Nameless>,
    origin: Option<Origin>,
    shown: Epoch,
}

code_struct!(OptionalFields { soft_bytes, soft_inodes, nameless, origin, shown });

/// Nearly every mutation writes the head, so its [`OptionalFields`] take a single byte when all have their defaults.
impl Code for Head {
    fn put(&self, out: &mut Writer) {
        let Head { space, epoch, next_ino, bytes, inodes, max_bytes, max_inodes, .. } = self;
        space.put(out);
        epoch.put(out);
        next_ino.put(out);
        [bytes, inodes, max_bytes, max_inodes].into_iter().for_each(|count| count.put(out));
        let Head { soft_bytes, soft_inodes, nameless, origin, shown, .. } = *self;
        let optional = OptionalFields { soft_bytes, soft_inodes, nameless, origin, shown };
        (optional != OptionalFields::default()).then_some(optional).put(out);
    }

    fn take(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let space = Code::take(from)?;
        let epoch = Code::take(from)?;
        let next_ino = Code::take(from)?;
        let (bytes, inodes) = Code::take(from)?;
        let (max_bytes, max_inodes) = Code::take(from)?;
        let optional: Option<OptionalFields> = Code::take(from)?;
        if optional == Some(OptionalFields::default()) {
            return Err(CodecError::Invalid("volume head"));
        }
        let OptionalFields { soft_bytes, soft_inodes, nameless, origin, shown } = optional.unwrap_or_default();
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
        let OptionalFields { soft_bytes, soft_inodes, nameless, origin, shown } =
            Option::<OptionalFields>::any(rng).unwrap_or_default();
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

code_struct!(Session { acked_below, ended, named_below, owner });

code_struct!(StoredReply { seq, reply });

code_struct!(Lease { alone, holders });

code_struct!(Holder { client, space });

code_struct!(HeldLeases { alone, shared, lost });

code_struct!(Locks { alone, held });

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
