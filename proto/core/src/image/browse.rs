//! Reads the files of an image, without a cluster and without checking permissions.

use std::ops::ControlFlow;

use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Extent, Inode};
use crate::namespace::layers::Layers;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{self, NONE};
use crate::span::Span;
use crate::view::{View, ViewError};

/// The most entries or extents in one result.
const BATCH: usize = 1024;

/// A volume, or one of its snapshots, in the records of its space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tree {
    volume: VolumeId,
    epoch: Epoch,
}

impl Tree {
    /// What clients saw of a volume; `None` if it has no records.
    ///
    /// # Errors
    /// The store failed. So do all methods here.
    pub fn of(view: &dyn View, volume: VolumeId) -> Result<Option<Tree>, ViewError> {
        Ok(found(records::head(view, volume))?.map(|head| Tree { volume, epoch: head.shown }))
    }

    /// One of the volume's snapshots.
    pub fn snapshot(self, view: &dyn View, name: &Name) -> Result<Option<Tree>, ViewError> {
        Ok(found(snapshot::named(view, self.volume, name))?.map(|(_, taken)| Tree { epoch: taken.epoch, ..self }))
    }

    /// An inode that an entry names.
    pub fn inode(self, view: &dyn View, ino: Ino) -> Result<Inode, ViewError> {
        records::named_inode(&self.layers(view)?, self.volume, ino)
    }

    /// The inode with this birth, unless it has been deleted.
    pub fn find(self, view: &dyn View, birth: Birth) -> Result<Option<Inode>, ViewError> {
        let inode = records::inode_if(&self.layers(view)?, self.volume, birth.ino)?;
        Ok(inode.filter(|inode| inode.btime == birth.time && inode.nlink > 0))
    }

    /// A directory's entry.
    pub fn lookup(self, view: &dyn View, dir: Ino, name: &Name) -> Result<Option<Dirent>, ViewError> {
        records::dirent(&self.layers(view)?, self.volume, dir, name)
    }

    /// A directory's next entries; none at its end.
    pub fn entries(self, view: &dyn View, dir: Ino, after: Option<&Name>) -> Result<Vec<(Name, Dirent)>, ViewError> {
        let mut entries = Vec::new();
        records::scan(&self.layers(view)?, keys::dirents(self.volume, dir, after), |key, value| {
            let name = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
            let name = Name::parse(name.map_err(|error| damaged(key, &error))?.to_vec());
            entries.push((name.map_err(|error| ViewError(error.to_string()))?, records::born(key, value)?));
            Ok(if entries.len() < BATCH { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        Ok(entries)
    }

    /// A file's next extents from `offset` on; none at its end.
    pub fn extents(self, view: &dyn View, ino: Ino, inode: &Inode, offset: u64) -> Result<Vec<Extent>, ViewError> {
        let wanted = Span { start: offset, end: inode.size.min(inode.cut_at.unwrap_or(u64::MAX)) };
        let mut extents = Vec::new();
        records::extents(&self.layers(view)?, self.volume, ino, inode.generation, offset, |extent| {
            if extent.offset.max(offset) >= wanted.end || extents.len() == BATCH {
                return ControlFlow::Break(());
            }
            extents.push(extent.slice(wanted));
            ControlFlow::Continue(())
        })?;
        Ok(extents)
    }

    fn layers(self, view: &dyn View) -> Result<Layers<'_>, ViewError> {
        if self.epoch == NONE {
            return Layers::of(view, self.volume);
        }
        found(Layers::at(view, self.volume, self.epoch))?
            .ok_or_else(|| ViewError("a snapshot's volume is missing".into()))
    }
}

fn found<T>(result: Result<T, Fail>) -> Result<Option<T>, ViewError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(Fail::Refused(_) | Fail::Unfinished(_)) => Ok(None),
        Err(Fail::View(error)) => Err(error),
    }
}
