//! Searches the [index of names](crate::namespace::names) for governed data that a caller may read, so that an input
//! is recognised although the beginning of its path is unknown.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::{Judge, seen, split};
use crate::ids::{Ino, VolumeId};
use crate::keys::{self, KeyRange};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::labels::Guard;
use crate::namespace::{clone, names, records};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

const PAGE_KEYS: usize = 2048;
const MAX_PATHS: u64 = 64;

/// Some inodes, and the cursor of the next page. The first cursor is empty, and so is the one after the last page.
type Page = (Vec<Ino>, Bytes);

/// An indexed entry of a directory, which may be outdated.
struct Entry {
    parent: Ino,
    name: Name,
    ino: Ino,
}

impl Judge<'_> {
    /// A page of the ledgers that the caller may read. Empty unless the volume is guarded.
    ///
    /// # Errors
    /// The store failed. The inner error is `Busy` while the index is incomplete.
    pub fn find_ledgers(&self, cursor: &Bytes) -> Result<Result<Page, Refusal>, ViewError> {
        split(self.search_ledgers(cursor))
    }

    /// A page of the readable inodes under a strict policy that a relative path leads to from any directory. It has one
    /// inode for each set of policies, and no ledger.
    ///
    /// # Errors
    /// As [`Judge::find_ledgers`].
    pub fn match_paths(&self, paths: &[String], cursor: &Bytes) -> Result<Result<Page, Refusal>, ViewError> {
        split(self.search_paths(paths, cursor))
    }

    fn search_ledgers(&self, cursor: &Bytes) -> Result<Page, Fail> {
        if Guard::of_volume(self.view, self.volume)?.is_none() {
            return Ok((Vec::new(), Bytes::new()));
        }

        let layers = seen(self.view, self.volume, None)?;
        let (entries, next) = self.indexed_entries(keys::history_names, cursor)?;
        let mut found = Vec::new();
        for Entry { parent, .. } in entries {
            if self.has_flag(&layers, parent, Flags::LEDGER)? && self.inspect(parent)?.is_some_and(|dir| dir.readable) {
                found.push(parent);
            }
        }
        Ok((found, next))
    }

    fn search_paths(&self, paths: &[String], cursor: &Bytes) -> Result<Page, Fail> {
        Refusal::check_size("the list of paths", paths.len() as u64, MAX_PATHS)?;
        let layers = seen(self.view, self.volume, None)?;
        let (entries, next) = self.indexed_entries(keys::all_directory_names, cursor)?;

        let mut matches = BTreeSet::new();
        for entry in &entries {
            for path in paths {
                matches.extend(self.match_entry(&layers, entry, path)?);
            }
        }

        let mut found = Vec::new();
        let mut policy_sets = BTreeSet::new();
        for ino in matches {
            if let Some(inspection) = self.inspect(ino)?
                && inspection.readable
                && inspection.policies.iter().any(|policy| self.is_strict(policy))
                && !self.has_flag(&layers, ino, Flags::LEDGER)?
                && policy_sets.insert(inspection.policies)
            {
                found.push(ino);
            }
        }
        Ok((found, next))
    }

    /// A path begins with the entry's name. A single name may be a file's, and so is looked up inside the entry.
    fn match_entry(&self, layers: &dyn View, entry: &Entry, path: &str) -> Result<Option<Ino>, Fail> {
        let base = match path.split_once('/') {
            Some((first, _)) if first.as_bytes() == entry.name.as_bytes() => entry.parent,
            Some(_) => return Ok(None),
            None => entry.ino,
        };

        let mut reached = base;
        for part in path.split('/').filter(|part| !part.is_empty()) {
            let Ok(name) = Name::parse(part.as_bytes().to_vec()) else { return Ok(None) };
            match records::dirent(layers, self.volume, reached, &name)? {
                Some(Dirent::Inode { ino, kind }) if kind != Kind::Symlink => reached = ino,
                None if reached == base || !part.contains(['*', '?', '[', '{']) => return Ok(None),
                // A pattern, link or junction counts as its directory.
                _ => break,
            }
        }

        // In a release, one name such as `1` or `train.csv` is too common to count.
        let is_common = !path.contains('/')
            && (self.has_flag(layers, base, Flags::LEDGER)? || self.has_flag(layers, base, Flags::SEALED)?);
        Ok((!is_common).then_some(reached))
    }

    fn has_flag(&self, layers: &dyn View, dir: Ino, flag: Flags) -> Result<bool, ViewError> {
        let inode = records::inode_if(layers, self.volume, dir)?;
        Ok(inode.is_some_and(|inode| inode.kind == Kind::Directory && inode.flags().has(flag)))
    }

    /// A page of a range of the index, over the volume and those that it is cloned from.
    fn indexed_entries(&self, range_of: fn(VolumeId) -> KeyRange, cursor: &Bytes) -> Result<(Vec<Entry>, Bytes), Fail> {
        if !names::is_complete(self.view)? {
            return Err(Refusal::Busy { retry_after_ms: 100 }.into());
        }

        let mut volumes = BTreeSet::new();
        for (layer, _) in clone::ancestry(self.view, self.volume)? {
            volumes.insert(layer);
        }

        let mut entries = Vec::new();
        let mut next = Bytes::new();
        for volume in volumes {
            let range = range_of(volume);
            if range.end <= *cursor || !next.is_empty() {
                continue;
            }

            records::scan(self.view, range.start.max(cursor.clone())..range.end, |key, _| {
                let (_, parent, name) = keys::name_parts(key).map_err(|err| records::damaged(key, &err))?;
                let (ino, prefix) = keys::named_directory(key).map_err(|err| records::damaged(key, &err))?;
                // A page ends between directories, so that the cursor reveals no name.
                if entries.len() >= PAGE_KEYS && entries.last().is_some_and(|last: &Entry| last.ino != ino) {
                    next = Bytes::copy_from_slice(prefix);
                    return Ok(ControlFlow::Break(()));
                }
                entries.push(Entry { parent, name, ino });
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok((entries, next))
    }
}
