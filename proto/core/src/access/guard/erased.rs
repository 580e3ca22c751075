//! Withholds the contents of erased files from every client, whether or not their space is guarded.
//!
//! Names, attributes and a version's manifest stay readable: removing a copy of the version, and releasing its pins,
//! need them.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::ledger::{MANIFEST, descend};
use super::open_files::is_sealed_orphan;
use super::{seen, split};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::Dirent;
use crate::namespace::labels::ancestry;
use crate::namespace::op::{Op, RenameMode};
use crate::namespace::query::{Answer, Query};
use crate::namespace::records;
use crate::namespace::restrictions::{self, Restriction, RestrictionSummary};
use crate::namespace::switch::Source;
use crate::namespace::tx::Tx;
use crate::refusal::{Reason, Refusal};
use crate::view::{View, ViewError};

/// The most entries that are examined for one [`ErasedPage`].
const PAGE_ENTRIES: usize = 1024;

/// The erasures that hold in a volume.
#[derive(Clone, Copy)]
pub struct ErasureFilter<'a> {
    view: &'a dyn View,
    volume: VolumeId,
    space: SpaceId,
}

/// The erased versions among some entries of a directory of releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ErasedPage {
    /// Their numbers.
    pub versions: Vec<u64>,
    /// The name to resume after; `None` at the end.
    pub next: Option<Name>,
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

    /// Refuses the extent map of an erased file, takes such files out of a bulk answer, and lets `@latest` pass over
    /// erased versions.
    ///
    /// # Errors
    /// The store failed.
    pub fn answer(&self, query: &Query, mut answer: Answer) -> Result<Result<Answer, Refusal>, ViewError> {
        let (epoch, query) = match query {
            Query::At { epoch, query } => (Some(*epoch), &**query),
            query => (None, query),
        };
        if let Query::Readlink { ino } = query {
            let latest = split(self.latest_instead_of(epoch, *ino))?;
            return Ok(latest.map(|found| found.map_or(answer, |version| Answer::Bytes(version.to_string().into()))));
        }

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
                // Only its handle knows its version, so programs must fall back to reading it.
                if is_sealed_orphan(self.view, *source_volume, *source)? {
                    return Ok(Err(Refusal::CrossVolume));
                }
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

    /// A page of the erased versions that a directory of releases still has.
    ///
    /// # Errors
    /// The store failed.
    pub fn versions(
        &self,
        epoch: Option<Epoch>,
        dir: Ino,
        after: Option<&Name>,
    ) -> Result<Result<ErasedPage, Refusal>, ViewError> {
        let find = || -> Result<ErasedPage, Fail> {
            let layers = seen(self.view, self.volume, epoch)?;
            let mut page = ErasedPage::default();
            // The request needs no permission, so it must not scan any other directory.
            if !self.is_ledger(&layers, dir)? {
                return Ok(page);
            }

            let listed = entries(&layers, self.volume, dir, after, PAGE_ENTRIES)?;
            if let Some((last, _)) = listed.get(PAGE_ENTRIES - 1) {
                page.next = Some(Name::parse(last.clone())?);
            }
            for (name, ino) in listed {
                let Ok(version) = name.parse::<u64>() else { continue };
                if self.has_inode(&layers, ino)? {
                    page.versions.push(version);
                }
            }
            Ok(page)
        };
        split(find())
    }

    /// If `link` is the `@latest` of a ledger and leads to an erased version: the newest version that is not erased.
    /// It is derived, because snapshots and mirrors cannot be changed.
    fn latest_instead_of(&self, epoch: Option<Epoch>, link: Ino) -> Result<Option<u64>, Fail> {
        let layers = seen(self.view, self.volume, epoch)?;
        let inode = records::inode(&layers, self.volume, link)?;
        let dir = inode.parent;
        if !self.is_ledger(&layers, dir)? || descend(&layers, self.volume, dir, &["@latest"])? != Some(link) {
            return Ok(None);
        }

        let target = String::from_utf8_lossy(&inode.target).into_owned();
        let Some(stored) = descend(&layers, self.volume, dir, &[target.as_str()])? else { return Ok(None) };
        if !self.has_inode(&layers, stored)? {
            return Ok(None);
        }

        let listed = entries(&layers, self.volume, dir, None, usize::MAX)?;
        let versions: BTreeMap<u64, Ino> =
            listed.into_iter().filter_map(|(name, ino)| Some((name.parse::<u64>().ok()?, ino))).collect();
        for (version, ino) in versions.into_iter().rev() {
            if !self.has_inode(&layers, ino)? {
                return Ok(Some(version));
            }
        }
        Ok(None)
    }

    fn is_ledger(&self, layers: &dyn View, dir: Ino) -> Result<bool, ViewError> {
        Ok(records::inode_if(layers, self.volume, dir)?.is_some_and(|dir| dir.flags().has(Flags::LEDGER)))
    }

    fn has_inode(&self, layers: &dyn View, ino: Ino) -> Result<bool, ViewError> {
        self.has(Birth { ino, time: records::named_inode(layers, self.volume, ino)?.btime })
    }

    /// False for an inode that does not exist: the request itself then fails.
    pub(super) fn covers(&self, epoch: Option<Epoch>, ino: Ino) -> Result<bool, ViewError> {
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

/// Refuses to put data into an erased file, from which it could never be read. A write-back batch is exempt: it only
/// writes to files that were created under its lease.
pub(crate) fn check_write(tx: &Tx<'_>, op: &Op) -> Result<(), Fail> {
    let ino = match op {
        Op::Commit(commit) => commit.ino,
        Op::CopyRange { target, .. } | Op::CopyFromSnapshot { target, .. } => *target,
        _ => return Ok(()),
    };

    let space = tx.head.space;
    if tx.held.is_none()
        && RestrictionSummary::of(tx.group, space)?.has_erasures
        && let Some(inode) = records::inode_if(&tx.out, tx.volume, ino)?
        && Restriction::of(tx.group, space, Birth { ino, time: inode.btime })?.is_erased
    {
        return Err(Refusal::new(Reason::Erased, "a governor has withdrawn this file: write a new one").into());
    }
    Ok(())
}

pub(super) fn refusal() -> Refusal {
    Refusal::new(Reason::Erased, "a governor has withdrawn this data, in every snapshot and clone")
}

/// Without junctions, and without names that no version can have.
pub(super) fn entries(
    view: &dyn View,
    volume: VolumeId,
    dir: Ino,
    after: Option<&Name>,
    limit: usize,
) -> Result<Vec<(String, Ino)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::dirents(volume, dir, after), |key, value| {
        if let Dirent::Inode { ino, .. } = records::born(key, value)? {
            let name = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
            let name = name.map_err(|err| records::damaged(key, &err))?.to_vec();
            found.extend(String::from_utf8(name).ok().map(|name| (name, ino)));
        }
        Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}
