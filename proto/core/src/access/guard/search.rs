//! Searches the [index of names](crate::namespace::names) for governed data that a caller may read, so that an input
//! is recognised although the beginning of its path is unknown.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::ledger::descend;
use super::{Judge, seen, split};
use crate::ids::{Ino, VolumeId};
use crate::keys::{self, KeyRange};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::labels::Guard;
use crate::namespace::restrictions::RestrictionSummary;
use crate::namespace::{clone, names, records};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

const PAGE_KEYS: usize = 2048;
const MAX_PATHS: u64 = 64;

/// Some inodes, and the cursor of the next page. The first cursor is empty, and so is the one after the last page.
type Page = (Vec<Ino>, Bytes);
/// As [`Page`], each with the position of the path that leads to it.
type Matches = (Vec<(u64, Ino)>, Bytes);

/// An indexed entry of a directory, which may be outdated.
struct Entry {
    parent: Ino,
    name: Name,
    ino: Ino,
}

impl Entry {
    /// The directory in which a path may begin. A single name or an alias is not indexed, and is looked up in each.
    fn base_of(&self, path: &str) -> Option<Ino> {
        match path.split_once('/') {
            Some((first, _)) if !first.starts_with('@') => {
                let rest = first.as_bytes().strip_prefix(self.name.as_bytes())?;
                (rest.is_empty() || rest.starts_with(b"@")).then_some(self.parent)
            }
            _ => Some(self.ino),
        }
    }
}

impl Judge<'_> {
    /// A page of the ledgers that the caller may read. Empty unless the volume is guarded.
    ///
    /// # Errors
    /// The store failed. The inner error is `Busy` while the index is incomplete.
    pub fn find_ledgers(&self, cursor: &Bytes) -> Result<Result<Page, Refusal>, ViewError> {
        split(self.search_ledgers(cursor))
    }

    /// A page of the readable inodes that a relative path leads to from any directory, or an absolute one from the root.
    /// For each path, it has one inode for each set of policies with a strict one, and each directory that holds ledgers.
    ///
    /// # Errors
    /// As [`Judge::find_ledgers`].
    pub fn match_paths(&self, paths: &[String], cursor: &Bytes) -> Result<Result<Matches, Refusal>, ViewError> {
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

    fn search_paths(&self, paths: &[String], cursor: &Bytes) -> Result<Matches, Fail> {
        Refusal::check_size("the list of paths", paths.len() as u64, MAX_PATHS)?;
        if !self.may_pass_on()? {
            return Ok((Vec::new(), Bytes::new()));
        }

        let layers = seen(self.view, self.volume, None)?;
        let (entries, next) = self.indexed_entries(keys::all_directory_names, cursor)?;

        let mut found = Vec::new();
        for (nth, path) in paths.iter().enumerate() {
            let mut bases: BTreeSet<Ino> = entries.iter().filter_map(|entry| entry.base_of(path)).collect();
            if cursor.is_empty() {
                bases.insert(Ino::ROOT);
            }

            let mut policy_sets = BTreeSet::new();
            for base in bases {
                let Some(ino) = self.follow_input(&layers, base, path)? else { continue };
                let Some(inspection) = self.inspect(ino)?.filter(|each| each.readable) else { continue };
                let is_strict = inspection.policies.iter().any(|policy| self.is_strict(policy));
                let holds_ledger = records::inode(&layers, self.volume, ino)?.flags().holds_ledger();
                if holds_ledger || (is_strict && policy_sets.insert(inspection.policies)) {
                    found.push((nth as u64, ino));
                }
            }
        }
        Ok((found, next))
    }

    /// Whether a strict policy is attached or inherited anywhere in the volume.
    fn may_pass_on(&self) -> Result<bool, Fail> {
        let space = records::head(self.view, self.volume)?.space;
        let mut policies = self.all_policies()?;
        policies.extend(RestrictionSummary::of(self.view, space)?.policies);
        Ok(policies.iter().any(|policy| self.is_strict(policy)))
    }

    /// Follows a path in which `LEDGER@REF`, `@REF` and a final `LEDGER` stand for a version.
    fn follow_input(&self, layers: &dyn View, base: Ino, path: &str) -> Result<Option<Ino>, Fail> {
        let mut reached = base;
        for part in path.split('/').filter(|part| !part.is_empty()) {
            if let Some(version) = self.referenced_version(layers, reached, part)? {
                reached = version;
                continue;
            }

            let Ok(name) = Name::parse(part.as_bytes().to_vec()) else { return Ok(None) };
            match records::dirent(layers, self.volume, reached, &name)? {
                Some(Dirent::Inode { ino, kind }) if kind != Kind::Symlink => reached = ino,
                None if reached == base || !part.contains(['*', '?', '[', '{']) => return Ok(None),
                // A pattern, link or junction counts as its directory.
                _ => return Ok(Some(reached)),
            }
        }
        Ok(Some(self.referenced_version(layers, reached, "@latest")?.unwrap_or(reached)))
    }

    fn referenced_version(&self, layers: &dyn View, dir: Ino, part: &str) -> Result<Option<Ino>, ViewError> {
        let Some((name, at)) = part.split_once('@') else { return Ok(None) };
        let ledger = if name.is_empty() { Some(dir) } else { descend(layers, self.volume, dir, &[name])? };
        let Some(ledger) = ledger else { return Ok(None) };
        if !self.has_flag(layers, ledger, Flags::LEDGER)? {
            return Ok(None);
        }

        let version = match descend(layers, self.volume, ledger, &[&part[name.len()..]])? {
            Some(alias) => {
                String::from_utf8_lossy(&records::named_inode(layers, self.volume, alias)?.target).into_owned()
            }
            None => at.to_string(),
        };
        descend(layers, self.volume, ledger, &[version.as_str()])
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
