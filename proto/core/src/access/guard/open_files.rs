//! Decides whether a file that a client has open is erased, or closed by a policy. It may have been unlinked, and its directories removed.

use super::place::Place;
use super::{ErasureFilter, Judge, seen, split};
use crate::governance::Right;
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::Inode;
use crate::namespace::labels::ancestry;
use crate::namespace::records;
use crate::namespace::restrictions::Restriction;
use crate::refusal::{Reason, Refusal};
use crate::view::{View, ViewError};

/// Answers [`crate::governance::VolumeAsk::CheckOpenFile`].
///
/// # Errors
/// The store failed.
pub fn check_open_file(
    view: &dyn View,
    volume: VolumeId,
    epoch: Option<Epoch>,
    file: Birth,
    is_sealed: bool,
    version: Option<Birth>,
) -> Result<Result<Option<(Birth, Ino)>, Refusal>, ViewError> {
    let mut chain = chain_of(view, volume, epoch, file.ino)?;
    if !reaches_root(&chain) || chain[0].1.btime != file.time {
        chain.clear();
    }

    if let Some(erased) = ErasureFilter::of(view, volume)? {
        let is_in_erased = match version {
            _ if !chain.is_empty() => erased.covers(epoch, file.ino)?,
            Some(tree) => erased.has(tree)?,
            None if is_sealed => {
                let why = "this file's version was erased or retired while it was open: open another version";
                return Ok(Err(Refusal::new(Reason::Erased, why)));
            }
            None => false,
        };
        if is_in_erased || erased.has(file)? {
            return Ok(Err(super::erased::refusal()));
        }
    }

    let tree = chain.iter().take_while(|(_, inode)| inode.flags().has(Flags::SEALED)).last();
    let ledger = chain.iter().find(|(_, inode)| inode.flags().has(Flags::LEDGER));
    Ok(Ok(tree.map(|(ino, top)| (Birth { ino: *ino, time: top.btime }, ledger.map_or(top.parent, |(at, _)| *at)))))
}

impl Judge<'_> {
    /// Whether the policies still let the caller read an open file. As in POSIX, its permissions count only at the open.
    /// `version` is the directory and the ledger that a released file had.
    ///
    /// # Errors
    /// The store failed.
    pub fn may_read_on(
        &self,
        epoch: Option<Epoch>,
        file: Birth,
        version: Option<(Birth, Ino)>,
    ) -> Result<bool, ViewError> {
        let Ok(mut place) = split(self.place(epoch, file.ino))? else { return Ok(true) };
        if place.inode().btime != file.time {
            return Ok(true);
        }

        // Without its directory, it would be under all policies of the volume.
        if let Some((tree, ledger)) = version.filter(|_| !reaches_root(&place.chain))
            && let Ok(retired) = split(self.place_of_retired(epoch, tree, ledger))?
        {
            place = retired;
        }
        Ok(self.allows(&place, Right::Read))
    }

    /// The version's name is gone, so it counts as under every policy that is attached within its ledger.
    fn place_of_retired(&self, epoch: Option<Epoch>, tree: Birth, ledger: Ino) -> Result<Place, Fail> {
        let mut place = self.place(epoch, ledger)?;
        let bindings = self.bindings()?;
        place.policies.extend(place.ways.iter().map(|way| bindings[*way].bound.policy.clone()));

        let space = records::head(self.view, self.volume)?.space;
        place.restrictions.push((tree.ino, Restriction::of(self.view, space, tree)?));
        Ok(place)
    }
}

/// Whether it is a file of a version whose directories have been removed.
pub(super) fn is_sealed_orphan(view: &dyn View, volume: VolumeId, ino: Ino) -> Result<bool, ViewError> {
    let chain = chain_of(view, volume, None, ino)?;
    Ok(!reaches_root(&chain) && chain.first().is_some_and(|(_, file)| file.flags().has(Flags::SEALED)))
}

/// Empty if the inode or its snapshot is gone.
fn chain_of(view: &dyn View, volume: VolumeId, epoch: Option<Epoch>, ino: Ino) -> Result<Vec<(Ino, Inode)>, ViewError> {
    let find = || -> Result<Vec<(Ino, Inode)>, Fail> {
        let layers = seen(view, volume, epoch)?;
        ancestry(&layers, volume, ino)
    };
    Ok(split(find())?.unwrap_or_default())
}

pub(super) fn reaches_root(chain: &[(Ino, Inode)]) -> bool {
    chain.last().is_some_and(|(top, _)| *top == Ino::ROOT)
}
