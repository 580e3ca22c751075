//! What the audit trail needs to know about an inode that was read.

use super::ledger::MANIFEST;
use super::{Judge, Note, Target, path_of, seen, split};
use crate::governance::Right;
use crate::governance::audit::action;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::{Flags, HISTORY};
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::labels::ancestry;
use crate::namespace::records;
use crate::view::{View, ViewError};

/// Where an inode is. The default stands for one that is gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadFacts {
    /// The directory of a file; `None` for a directory.
    pub parent: Option<Ino>,
    /// It is a version of a release, a part of its data, or a ledger, which stands for its retired versions.
    pub is_released: bool,
    /// It is a manifest, or in the history or the staging area of a ledger.
    pub is_bookkeeping: bool,
    /// The directory of the version that it is in, and how many levels above it that is.
    pub version: Option<(Ino, usize)>,
}

impl ReadFacts {
    /// Those of a target's inode.
    ///
    /// # Errors
    /// The store failed.
    pub fn of(view: &dyn View, volume: VolumeId, target: &Target) -> Result<ReadFacts, ViewError> {
        Ok(split(find(view, volume, target))?.unwrap_or_default())
    }
}

fn find(view: &dyn View, volume: VolumeId, target: &Target) -> Result<ReadFacts, Fail> {
    let layers = seen(view, volume, target.epoch)?;
    let chain = ancestry(&layers, volume, target.ino)?;
    let inode = &chain[0].1;
    let parent = match target.name {
        Some(_) => Some(target.ino),
        None => (inode.kind != Kind::Directory).then_some(inode.parent),
    };

    // The position in the chain of the ledger's entry.
    let Some(top) = chain[1..].iter().position(|(_, dir)| dir.flags().has(Flags::LEDGER)) else {
        return Ok(ReadFacts { parent, is_released: inode.flags().has(Flags::LEDGER), ..ReadFacts::default() });
    };
    let is_named = |at: usize, name: &str| -> Result<bool, Fail> {
        let entry = records::dirent(&layers, volume, chain[at + 1].0, &Name::parse(name.as_bytes().to_vec())?)?;
        Ok(matches!(entry, Some(Dirent::Inode { ino, .. }) if ino == chain[at].0))
    };

    let is_bookkeeping = is_named(top, HISTORY)? || is_named(top, ".staging")? || top == 1 && is_named(0, MANIFEST)?;
    let version = (top > 0 && !is_bookkeeping).then_some((chain[top].0, top));
    Ok(ReadFacts { parent, is_released: !is_bookkeeping, is_bookkeeping, version })
}

impl Judge<'_> {
    /// Whether a file's version or snapshot is gone, so that no search by path would find a read of it.
    ///
    /// # Errors
    /// The store failed.
    pub fn is_untraceable(&self, epoch: Option<Epoch>, ino: Ino, is_sealed: bool) -> Result<bool, ViewError> {
        // Any other unknown file may be new under a write lease.
        let Ok(place) = split(self.place(epoch, ino))? else { return Ok(is_sealed || epoch.is_some()) };

        // A version that is being removed has lost its path already.
        if is_sealed && ReadFacts::of(self.view, self.volume, &place.target)?.is_bookkeeping {
            let path = path_of(self.view, self.volume, &place.target)?;
            if epoch.is_none() && path.contains("/.staging/trash-") && !path.ends_with(MANIFEST) {
                return Ok(true);
            }
        }

        let reaches_root = place.chain.last().is_some_and(|(top, _)| *top == Ino::ROOT);
        let has_lost_dir = place.chain.iter().any(|(_, inode)| inode.kind == Kind::Directory && inode.nlink == 0);
        Ok(is_sealed && place.inode().nlink == 0 && (has_lost_dir || !reaches_root))
    }

    /// The notes for a read that a client reports. If the inode is gone, its directory stands for it.
    ///
    /// It checks no right: the read has happened, and the right may have ended since.
    ///
    /// # Errors
    /// The store failed.
    pub fn reported_read(&self, epoch: Option<Epoch>, dir: Ino, ino: Ino) -> Result<Vec<Note>, ViewError> {
        for ino in [ino, dir] {
            if let Ok(place) = split(self.place(epoch, ino))? {
                let policies = Vec::from_iter(place.deciding(Right::Read)).join(", ");
                return Ok(place.notes(Right::Read, action::READ, &policies));
            }
        }
        Ok(Vec::new())
    }
}
