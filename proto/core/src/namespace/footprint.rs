//! The lease rules of every operation, in one exhaustive table.
//!
//! A write-lease holder ([`super::lease::WriteBackCache`]), a read-lease cache ([`super::lease::ReadCache`]) and the
//! leader's invalidations ([`super::lease::LeaseInvalidation`]) all derive their behaviour from [`Op::footprint`].

use super::op::{Commit, Op, RenameMode};
use super::switch::{Source, Switch};
use crate::ids::{Ino, VolumeId};
use crate::name::Name;

/// What an operation touches, and how leases treat it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footprint<'a> {
    /// Directories whose entries change.
    pub dirs: [Option<Ino>; 2],
    /// Entries that may stop pointing to their inode.
    pub unlinks: [Option<(Ino, &'a Name)>; 2],
    /// The inode, given by number, whose attributes or content change.
    pub changes: Option<Ino>,
    /// The inode, given by number, that the operation uses without changing anything that a cache holds.
    pub uses: Option<Ino>,
    /// What the holder of a write lease does if all of the above lie under that lease.
    pub write_lease: WriteLeaseRule,
    /// What a read-lease cache can learn from the outcome.
    pub cache: CacheUpdate,
    /// Whether the outcome lists all that changed, so that the leader can invalidate those inodes in place of recalling
    /// read leases.
    pub invalidates: bool,
}

/// How the holder of a write lease performs an operation. An inode is *new* if it was created under the lease; other
/// clients may have an older one open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteLeaseRule {
    /// Apply it locally and write it back later.
    WriteBack,
    /// Write it back if the inode is new; otherwise release the lease.
    WriteBackIfNew,
    /// As [`WriteLeaseRule::WriteBackIfNew`], but write through if the file's extent map is not cached.
    WriteBackIfMapped,
    /// Send it to the group behind the pending write-backs if the inode is a new file; otherwise release the lease.
    WriteThrough,
    /// As [`WriteLeaseRule::WriteThrough`], for both the changed file and this source, which may be under another
    /// lease.
    Copy {
        /// The volume of the source.
        volume: VolumeId,
        /// The source.
        source: Ino,
    },
    /// Release the lease first.
    Release,
}

/// What the outcome of its own operation tells a read-lease cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheUpdate {
    /// Too little: everything that was touched must be fetched again.
    None,
    /// The one directory gained an entry for a new inode.
    Created,
    /// The one directory lost an entry.
    Removed,
    /// The new attributes of the changed inode.
    Attributes,
}

impl Op {
    /// What this operation touches, and how leases treat it.
    pub fn footprint(&self) -> Footprint<'_> {
        use WriteLeaseRule::{Release, WriteBack, WriteBackIfMapped, WriteBackIfNew, WriteThrough};
        let none = Footprint {
            dirs: [None; 2],
            unlinks: [None; 2],
            changes: None,
            uses: None,
            write_lease: Release,
            cache: CacheUpdate::None,
            invalidates: false,
        };
        let entry = |dir: &Ino, write_lease| Footprint { dirs: [Some(*dir), None], write_lease, ..none };
        let removal = |dir: &Ino, name, rule| Footprint { unlinks: [Some((*dir, name)), None], ..entry(dir, rule) };
        let inode = |ino: &Ino, write_lease| Footprint { changes: Some(*ino), write_lease, ..none };
        let attributes = |ino, rule| Footprint { cache: CacheUpdate::Attributes, ..inode(ino, rule) };
        match self {
            Op::Mkdir { parent, .. }
            | Op::Create { parent, .. }
            | Op::Mknod { parent, .. }
            | Op::Symlink { parent, .. } => {
                Footprint { cache: CacheUpdate::Created, invalidates: true, ..entry(parent, WriteBack) }
            }
            Op::Link { ino, parent, .. } => {
                Footprint { changes: Some(*ino), invalidates: true, ..entry(parent, WriteBackIfNew) }
            }
            Op::Unlink { parent, name } => {
                Footprint { cache: CacheUpdate::Removed, invalidates: true, ..removal(parent, name, WriteBack) }
            }
            Op::Rmdir { parent, name } => Footprint { cache: CacheUpdate::Removed, ..removal(parent, name, WriteBack) },
            Op::Rename { parent, name, new_parent, new_name, mode } => {
                let (write_lease, invalidates) = match mode {
                    RenameMode::Replace | RenameMode::NoReplace => (WriteBack, true),
                    RenameMode::Exchange => (WriteBack, false),
                    // A whiteout is a new inode, and only creations carry a reserved inode number.
                    RenameMode::Whiteout | RenameMode::WhiteoutNoReplace => (Release, false),
                };
                let unlinks = [Some((*parent, name)), Some((*new_parent, new_name))];
                Footprint { dirs: [Some(*parent), Some(*new_parent)], unlinks, write_lease, invalidates, ..none }
            }
            Op::Switch(switch) => {
                let target = removal(&switch.parent, &switch.name, Release);
                match &switch.source {
                    Source::Entry { parent, name } => Footprint {
                        dirs: [target.dirs[0], Some(*parent)],
                        unlinks: [target.unlinks[0], Some((*parent, name))],
                        ..target
                    },
                    Source::Unnamed { ino, .. } => Footprint { changes: Some(*ino), ..target },
                    Source::Nothing | Source::Inline { .. } | Source::Symlink { .. } => target,
                }
            }
            // The other switches are in one of these directories, whose leases are all recalled.
            Op::Switches { switches, .. } => match switches.iter().find(|switch| switch.is_move()) {
                Some(Switch { parent, name, source: Source::Entry { parent: from, name: old }, .. }) => Footprint {
                    dirs: [Some(*parent), Some(*from)],
                    unlinks: [Some((*parent, name)), Some((*from, old))],
                    ..none
                },
                _ => none,
            },
            Op::PutFiles { dir, .. }
            | Op::Revise { dir }
            | Op::Seal { dir, .. }
            | Op::Discard { dir }
            | Op::BeginLedger { dir, .. }
            | Op::EndLedger { dir } => entry(dir, Release),
            Op::MakeJunction { parent, .. } => entry(parent, Release),
            Op::RemoveJunction { parent, name } | Op::RmdirUnless { parent, name, .. } => {
                removal(parent, name, Release)
            }
            Op::Setattr { ino, .. } => Footprint { invalidates: true, ..attributes(ino, WriteBack) },
            Op::Truncate { ino, .. } | Op::Commit(Commit { ino, .. }) => {
                Footprint { invalidates: true, ..attributes(ino, WriteBackIfMapped) }
            }
            Op::Allocate { ino, .. } | Op::CopyFromSnapshot { target: ino, .. } => attributes(ino, WriteThrough),
            Op::CopyRange { source_volume, source, target, .. } => {
                attributes(target, WriteLeaseRule::Copy { volume: *source_volume, source: *source })
            }
            Op::SetXattr { ino, .. } | Op::RemoveXattr { ino, .. } => inode(ino, WriteBack),
            Op::SwapAcl { ino, .. } | Op::NoteRestored { ino, .. } => inode(ino, Release),
            Op::Tmpfile { parent, .. } => Footprint { uses: Some(*parent), ..none },
            // A lock holder commits before it unlocks, which a write lease on an older file would prevent.
            Op::Lock { ino, .. } => Footprint { uses: Some(*ino), write_lease: WriteThrough, ..none },
            // The leader recalls the leases that conflict with these, including the caller's own.
            Op::Accessed { .. }
            | Op::Lease { .. }
            | Op::Reserve { .. }
            | Op::LeaseForRemoval { .. }
            | Op::Label { .. }
            | Op::Share { .. }
            | Op::Held { .. }
            | Op::TakeSnapshot { .. }
            | Op::DropSnapshot { .. }
            | Op::ProtectSnapshot { .. }
            | Op::ScheduleSnapshots { .. }
            | Op::Pin { .. }
            | Op::PinFor { .. }
            | Op::Unpin { .. }
            | Op::SettleClone
            | Op::Mirror(_) => none,
        }
    }
}

impl<'a> Footprint<'a> {
    /// Directories whose entries change.
    pub fn dirs(&self) -> impl Iterator<Item = Ino> + use<> {
        self.dirs.into_iter().flatten()
    }

    /// Entries that may stop pointing to their inode.
    pub fn unlinks(&self) -> impl Iterator<Item = (Ino, &'a Name)> + use<'a> {
        self.unlinks.into_iter().flatten()
    }

    /// The inode that the operation is given by number, if any.
    pub fn inode(&self) -> Option<Ino> {
        self.changes.or(self.uses)
    }

    /// The directory in which it creates an inode, if it does.
    pub fn creates_in(&self) -> Option<Ino> {
        self.dirs[0].filter(|_| self.cache == CacheUpdate::Created)
    }

    /// Whether it moves an entry from one directory to another.
    pub fn crosses_directories(&self) -> bool {
        matches!(self.dirs, [Some(from), Some(to)] if from != to)
    }
}
