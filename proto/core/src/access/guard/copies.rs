//! Describes and erases the copies of a version's files, in all volumes and snapshots of a space.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_64;

use super::{seen, split};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::machine;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Extent, Inode};
use crate::namespace::layers::Layers;
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::restrictions::{self, Restriction};
use crate::namespace::tx::Tx;
use crate::namespace::{lease, ops, records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// On the directory of a version: the path of the artifacts that it was published from.
pub const SOURCE_XATTR: &str = "user.weft.source";

/// What a governor learns about a version, without the right to read it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VersionTrace {
    /// Its directory; `None` if no volume, snapshot or tombstone has that.
    pub tree: Option<Birth>,
    /// Whether that directory is erased.
    pub is_erased: bool,
    /// The path in its [`SOURCE_XATTR`], or else the registered URI. Then the URIs of its logged model and run.
    pub sources: Vec<String>,
    /// The size and the first 64 bits of the SHA-256 of each file that is not empty. `None` if they are unknown.
    pub files: Option<Vec<(u64, u64)>>,
}

/// Identifies the contents of a file: its volume, the file, and its [`Inode::version`].
pub type ContentId = (VolumeId, Birth, u64);

/// A file for the leader to read.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UnreadFile {
    /// Its contents.
    pub id: ContentId,
    /// The space of its chunks.
    pub space: SpaceId,
    /// In bytes.
    pub size: u64,
    /// In order. Each `len` ends within the file.
    pub extents: Vec<Extent>,
    /// How many further contents the search has found for this inode, in snapshots and clones.
    pub other_contents: usize,
}

/// Never sent: see [`super::RunCopies`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SourceCopies {
    /// The volumes, and their snapshots, that have such files.
    pub holders: Vec<(VolumeId, Option<Name>)>,
    /// Some files have the same names, but other contents, here or in a snapshot or clone. They are not erased.
    pub has_changed_files: bool,
}

/// A file that has a version's contents in every volume and snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ComparedFile {
    /// The file.
    pub birth: Birth,
    /// The volume and the [`Inode::version`] of all contents that were compared.
    pub contents: Vec<(VolumeId, u64)>,
    /// Its directory and name in the volume that was asked.
    pub entry: Option<(Ino, Name)>,
}

/// A volume as it is, or a snapshot.
pub(super) struct State<'a> {
    pub(super) volume: VolumeId,
    pub(super) snapshot: Option<Name>,
    pub(super) layers: Layers<'a>,
}

/// Stands for the path of a ledger.
pub(super) fn path_key(path: &str) -> u64 {
    xxh3_64(path.as_bytes())
}

/// Compare-and-swap: restricts and unlinks the files, unless one has been written or renamed since the search.
pub(crate) fn erase_files(tx: &mut Tx<'_>, files: &[ComparedFile]) -> Result<Outcome, Fail> {
    let group = tx.group;
    let all = states(group, tx.volume)?;
    for file in files {
        for ((volume, _, version), state) in contents_of(&all, file.birth)? {
            if !file.contents.contains(&(volume, version)) {
                return Err(Refusal::Changed.into());
            }

            // The holder of a lease may have cached the file, or have writes to it queued.
            let dir = state.inode(file.birth.ino)?.parent;
            if state.snapshot.is_none() && !lease::leases_on(group, volume, dir)?.is_empty() {
                return Err(Refusal::Leased { volume, dir }.into());
            }
        }

        if let Some((parent, name)) = &file.entry {
            tx.guard_every_lease(*parent)?;
            let named = records::dirent(&tx.seen(tx.volume)?, tx.volume, *parent, name)?;
            if !matches!(named, Some(Dirent::Inode { ino, .. }) if ino == file.birth.ino) {
                return Err(Refusal::Changed.into());
            }
            ops::run(tx, &Op::Unlink { parent: *parent, name: name.clone() })?;
        }
    }

    let list: Vec<_> = files.iter().map(|file| (file.birth, Restriction::erased())).collect();
    restrictions::restrict(tx, &list)
}

/// The contents that a file has in its space, each with the first state that has them.
pub(super) fn contents_of<'s, 'v>(
    all: &'s [State<'v>],
    file: Birth,
) -> Result<BTreeMap<ContentId, &'s State<'v>>, ViewError> {
    let mut contents = BTreeMap::new();
    for state in all {
        if let Some(inode) = records::inode_if(&state.layers, state.volume, file.ino)?
            && inode.btime == file.time
            && inode.nlink > 0
            && (inode.size > 0 || state.snapshot.is_none())
        {
            contents.entry((state.volume, file, inode.version)).or_insert(state);
        }
    }
    Ok(contents)
}

/// All of a volume's space, with the deleted volumes that are still kept. The volume itself comes first.
pub(super) fn states(view: &dyn View, own: VolumeId) -> Result<Vec<State<'_>>, Fail> {
    let space = records::head(view, own)?.space;
    let mut volumes = machine::volume_list(view)?;
    volumes.retain(|(_, of)| *of == space);
    volumes.sort_by_key(|(volume, _)| *volume != own);

    let mut all = Vec::new();
    for (volume, _) in volumes {
        // It is being purged.
        let Ok(layers) = split(seen(view, volume, None))? else { continue };
        all.push(State { volume, snapshot: None, layers });

        let mut epoch = Epoch(0);
        while let Some(next) = snapshot::above(view, volume, epoch)? {
            epoch = next.epoch;
            all.push(State { volume, snapshot: Some(next.name), layers: seen(view, volume, Some(epoch))? });
        }
    }
    Ok(all)
}

impl State<'_> {
    pub(super) fn has(&self, birth: Birth) -> Result<bool, ViewError> {
        Ok(records::inode_if(&self.layers, self.volume, birth.ino)?.is_some_and(|inode| inode.btime == birth.time))
    }

    pub(super) fn inode(&self, ino: Ino) -> Result<Inode, ViewError> {
        records::named_inode(&self.layers, self.volume, ino)
    }

    pub(super) fn unread(&self, space: SpaceId, ino: Ino) -> Result<UnreadFile, ViewError> {
        let inode = self.inode(ino)?;
        let end = inode.cut_at.unwrap_or(u64::MAX).min(inode.size);

        let mut extents = Vec::new();
        records::extents(&self.layers, self.volume, ino, inode.generation, 0, |extent| {
            if extent.offset >= end {
                return ControlFlow::Break(());
            }
            let len = u64::from(extent.len).min(end - extent.offset) as u32;
            extents.push(Extent { len, ..extent });
            ControlFlow::Continue(())
        })?;

        let id = (self.volume, Birth { ino, time: inode.btime }, inode.version);
        Ok(UnreadFile { id, space, size: inode.size, extents, other_contents: 0 })
    }
}
