//! The identities on an event's path, which renames and clones preserve. They are stored beside its origin.

use std::fmt;

use super::Event;
use crate::access::guard::{Target, seen, split};
use crate::ids::{Ino, SpaceId, VolumeId};
use crate::namespace::fail::Fail;
use crate::namespace::inode::Attr;
use crate::namespace::{labels, records};
use crate::time::Timestamp;
use crate::view::{View, ViewError};

const KEY: &str = "inodes=";
/// These take less than half of [`super::MAX_TEXT`].
const MAX_LEVELS: usize = 24;

/// The inodes that an event's path led through.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ancestry {
    /// That of the event's volume, which may since have been purged.
    pub space: SpaceId,
    /// One for each of the first names below the root of the volume or snapshot.
    pub inodes: Vec<InodeId>,
}

/// Identifies an inode in a space. Clones may give one number to different inodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct InodeId {
    /// Its number.
    pub ino: Ino,
    /// The low bits of its birth time in nanoseconds.
    born: u32,
}

impl Ancestry {
    /// `None` if the inode is gone.
    ///
    /// # Errors
    /// The store failed.
    pub fn of(view: &dyn View, volume: VolumeId, target: &Target) -> Result<Option<Ancestry>, ViewError> {
        let find = || {
            let layers = seen(view, volume, target.epoch)?;
            let chain = labels::ancestry(&layers, volume, target.ino)?;
            let below_root = chain.iter().rev().filter(|(ino, _)| *ino != Ino::ROOT);
            let inodes = below_root.take(MAX_LEVELS).map(|(ino, inode)| InodeId::new(*ino, inode.btime)).collect();
            Ok::<_, Fail>(Ancestry { space: records::head(view, volume)?.space, inodes })
        };
        Ok(split(find())?.ok())
    }

    /// That of an entry in this directory.
    pub(crate) fn child(mut self, ino: Ino, btime: Timestamp) -> Ancestry {
        if self.inodes.len() < MAX_LEVELS {
            self.inodes.push(InodeId::new(ino, btime));
        }
        self
    }
}

impl fmt::Display for Ancestry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{KEY}{}", self.space.0)?;
        self.inodes.iter().try_for_each(|id| write!(f, ":{:x}.{:x}", id.ino.0, id.born))
    }
}

impl InodeId {
    fn new(ino: Ino, btime: Timestamp) -> InodeId {
        InodeId { ino, born: (btime.secs as u32).wrapping_mul(1_000_000_000).wrapping_add(btime.nanos) }
    }

    fn parse(text: &str) -> Option<InodeId> {
        let (ino, born) = text.split_once('.')?;
        Some(InodeId { ino: Ino(u64::from_str_radix(ino, 16).ok()?), born: u32::from_str_radix(born, 16).ok()? })
    }
}

impl From<&Attr> for InodeId {
    fn from(attr: &Attr) -> InodeId {
        InodeId::new(attr.ino, attr.btime)
    }
}

impl Event {
    /// A volume's leader records it from feature level 12 on. [`Event::take_origin`] removes it.
    pub fn ancestry(&self) -> Option<Ancestry> {
        let text = self.detail[self.origin_range()?].split([' ', ']']).find_map(|pair| pair.strip_prefix(KEY))?;
        let mut fields = text.split(':');
        let space = SpaceId(fields.next()?.parse().ok()?);
        Some(Ancestry { space, inodes: fields.map(InodeId::parse).collect::<Option<_>>()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ancestry_is_stored_and_removed_with_the_origin() {
        let inodes = vec![InodeId::new(Ino(26), Timestamp { secs: 1, nanos: 2 })];
        let ancestry = Ancestry { space: SpaceId(7), inodes };
        assert_eq!(ancestry.to_string(), "inodes=7:1a.3b9aca02");

        for action in ["read", "release-erased"] {
            let plain = Event { action: action.into(), detail: "why inodes=8".into(), ..Event::default() };
            assert_eq!(plain.ancestry(), None);

            let mut event = plain.clone().with_origin(&format!("protocol=s3 {ancestry}"));
            assert_eq!(event.ancestry().as_ref(), Some(&ancestry));
            assert_eq!(event.take_origin().protocol, "s3");
            assert_eq!(event, plain);
        }
    }
}
