//! Removal leases in the write-back cache.
//!
//! The cache has every entry of such a directory, but only the inodes that the lease covers. A subdirectory's inode is
//! there while that has a write lease too, and is valid only as long as that lease is. A request that needs a missing
//! inode cannot be served locally.

use super::WriteBackCache;
use crate::ids::Ino;
use crate::keys;
use crate::limits::MAX_READDIR;
use crate::name::Name;
use crate::namespace::inode::{Attr, Dirent, Kind};
use crate::namespace::query::{ListedEntry, Query};
use crate::namespace::records;

impl WriteBackCache {
    /// Records a removal lease, with the complete listing of its directory.
    pub fn lease_for_removal(&mut self, dir: &Attr, entries: &[ListedEntry]) {
        self.add_root(dir);
        self.add_entries(dir.ino, entries);
        self.for_removal.insert(dir.ino);
    }

    /// Whether a directory has a removal lease.
    pub fn is_for_removal(&self, root: Ino) -> bool {
        self.for_removal.contains(&root)
    }

    /// The subdirectory with a name, if its entry is cached.
    pub fn subdir(&self, dir: Ino, name: &Name) -> Option<Ino> {
        records::dirent(&self.memory.records, self.volume, dir, name).ok().flatten().and_then(as_subdir)
    }

    /// The subdirectories whose attributes are part of the answer to a query.
    pub fn subdirs_in_answer(&self, query: &Query) -> Vec<Ino> {
        match query {
            Query::Lookup { parent, name } => self.subdir(*parent, name).into_iter().collect(),
            Query::Readdir { dir, after, limit, with_attrs: true } => {
                let range = keys::dirents(self.volume, *dir, after.as_ref());
                let page = self.memory.records.range(range).take((*limit).clamp(1, MAX_READDIR) as usize);
                page.filter_map(|(key, value)| as_subdir(records::born(key, value).ok()?)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Whether an inode has extended attributes that are not cached. They cannot change under the lease.
    pub(super) fn lacks_xattrs(&self, ino: Ino) -> bool {
        self.root_of(ino).is_some_and(|root| self.is_for_removal(root))
            && self.attr(ino).is_some_and(|attr| attr.xattr_list > 0)
    }
}

fn as_subdir(dirent: Dirent) -> Option<Ino> {
    match dirent {
        Dirent::Inode { ino, kind: Kind::Directory } => Some(ino),
        Dirent::Inode { .. } | Dirent::Junction(_) => None,
    }
}
