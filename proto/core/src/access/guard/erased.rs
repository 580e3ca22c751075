//! Withholds the contents of erased files from every client, whether or not their space is guarded.
//!
//! Names, attributes and a version's manifest stay readable: removing a copy of the version, and releasing its pins,
//! need them.

use std::ops::ControlFlow;

use super::ledger::{MANIFEST, descend};
use super::{seen, split};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::Dirent;
use crate::namespace::labels::ancestry;
use crate::namespace::op::{Op, RenameMode};
use crate::namespace::query::{Answer, Query};
use crate::namespace::records;
use crate::namespace::restrictions::{self, Restriction, RestrictionSummary};
use crate::namespace::switch::Source;
use crate::refusal::{Reason, Refusal};
use crate::view::{View, ViewError};

/// The erasures that hold in a volume.
#[derive(Clone, Copy)]
pub struct ErasureFilter<'a> {
    view: &'a dyn View,
    volume: VolumeId,
    space: SpaceId,
}

impl<'a> ErasureFilter<'a> {
    /// `None` if nothing in the volume's space has been erased.
    ///
    /// # Errors
    /// The store failed.
    pub fn of(view: &'a dyn View, volume: VolumeId) -> Result<Option<ErasureFilter<'a>>, ViewError> {
        let Some(space) = restrictions::space_of(view, volume)? else { return Ok(None) };
        Ok(RestrictionSummary::of(view, space)?.has_erasures.then_some(ErasureFilter { view, volume, space }))
    }

    /// The volume's space.
    pub fn space(&self) -> SpaceId {
        self.space
    }

    /// Whether this very file or directory is erased.
    ///
    /// # Errors
    /// The store failed.
    pub fn has(&self, birth: Birth) -> Result<bool, ViewError> {
        Ok(Restriction::of(self.view, self.space, birth)?.is_erased)
    }

    /// Refuses the extent map of an erased file, and takes such files out of a bulk answer.
    ///
    /// # Errors
    /// The store failed.
    pub fn answer(&self, query: &Query, mut answer: Answer) -> Result<Result<Answer, Refusal>, ViewError> {
        let epoch = if let Query::At { epoch, .. } = query { Some(*epoch) } else { None };
        match &mut answer {
            Answer::Map { attr, .. } if self.covers(epoch, attr.ino)? => return Ok(Err(refusal())),
            Answer::Contents { files, .. } => {
                for (attr, extents) in std::mem::take(files) {
                    if !self.covers(epoch, attr.ino)? {
                        files.push((attr, extents));
                    }
                }
            }
            _ => {}
        }
        Ok(Ok(answer))
    }

    /// Refuses a mutation that would copy erased data, move it out of its directory, or let a client cache it.
    ///
    /// # Errors
    /// The store failed.
    pub fn op(&self, op: &mut Op) -> Result<Result<(), Refusal>, ViewError> {
        let mut is_erased = match op {
            Op::Share { dirs } | Op::LeaseForRemoval { dirs } => {
                dirs.retain(|dir| matches!(self.covers(None, *dir), Ok(false)));
                false
            }
            Op::Lease { dir, .. } | Op::Reserve { dir, .. } if self.covers(None, *dir)? => {
                return Ok(Err(Refusal::Unsupported { what: "a lease in an erased version".into() }));
            }
            Op::CopyRange { source_volume, source, .. } => {
                let origin = ErasureFilter { volume: *source_volume, ..*self };
                origin.covers(None, *source)?
            }
            Op::CopyFromSnapshot { epoch, source, .. } => self.covers(Some(*epoch), *source)?,
            Op::Link { ino, .. } => self.covers(None, *ino)?,
            Op::Rename { parent, new_parent, mode, .. } => {
                self.covers(None, *parent)? || *mode == RenameMode::Exchange && self.covers(None, *new_parent)?
            }
            _ => false,
        };

        for switch in op.switches() {
            if let Source::Entry { parent, .. } = &switch.source {
                is_erased |= self.covers(None, *parent)?;
            }
        }
        Ok(if is_erased { Err(refusal()) } else { Ok(()) })
    }

    /// The erased versions that a directory of releases still has.
    ///
    /// # Errors
    /// The store failed.
    pub fn versions(&self, epoch: Option<Epoch>, dir: Ino) -> Result<Result<Vec<u64>, Refusal>, ViewError> {
        let find = || -> Result<Vec<u64>, Fail> {
            let layers = seen(self.view, self.volume, epoch)?;
            let mut found = Vec::new();
            // The request needs no permission, so it must not scan any other directory.
            if records::inode_if(&layers, self.volume, dir)?.is_none_or(|dir| !dir.flags().has(Flags::LEDGER)) {
                return Ok(found);
            }

            for (name, ino) in entries(&layers, self.volume, dir)? {
                let Ok(version) = name.parse::<u64>() else { continue };
                let time = records::named_inode(&layers, self.volume, ino)?.btime;
                if self.has(Birth { ino, time })? {
                    found.push(version);
                }
            }
            Ok(found)
        };
        split(find())
    }

    /// False for an inode that does not exist: the request itself then fails.
    fn covers(&self, epoch: Option<Epoch>, ino: Ino) -> Result<bool, ViewError> {
        let find = || -> Result<bool, Fail> {
            let layers = seen(self.view, self.volume, epoch)?;
            for (at, inode) in ancestry(&layers, self.volume, ino)? {
                if self.has(Birth { ino: at, time: inode.btime })? {
                    return Ok(descend(&layers, self.volume, at, &[MANIFEST])? != Some(ino));
                }
            }
            Ok(false)
        };
        Ok(split(find())?.unwrap_or(false))
    }
}

fn refusal() -> Refusal {
    Refusal::new(Reason::Erased, "a governor has withdrawn this data, in every snapshot and clone")
}

/// Without junctions, and without names that no version can have.
pub(super) fn entries(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<Vec<(String, Ino)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::dirents(volume, dir, None), |key, value| {
        if let Dirent::Inode { ino, .. } = records::born(key, value)? {
            let name = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
            let name = name.map_err(|err| records::damaged(key, &err))?.to_vec();
            found.extend(String::from_utf8(name).ok().map(|name| (name, ino)));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}
