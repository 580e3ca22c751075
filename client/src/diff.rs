//! Snapshot diffs. The server reports changed directory entries and inodes, at a cost independent of the volume's size.
//! This module detects renames, resolves paths and streams the results.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::MAX_READDIR;
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Dirent, Kind};
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::{ChangedInode, ChangedName, Snapshot, Target};
use weft_core::refusal::errno::{EACCES, ESTALE};

use crate::error::{Error, Result};
use crate::volume::Volume;

/// Maximum number of path components. It guards against cycles.
const MAX_DEPTH: usize = 4096;
/// Maximum number of concurrent directory queries.
const MAX_CONCURRENT_QUERIES: usize = 16;

/// One entry of a diff between two states of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The new path, or the old one for a removal. Relative to the volume's root, without a leading slash. A directory
    /// whose name cannot be resolved is shown by its inode number.
    pub path: Vec<u8>,
    /// The kind of change.
    pub how: ChangeKind,
    /// The file type.
    pub kind: Kind,
    /// The old size in bytes; `None` for an addition or a directory.
    pub size_before: Option<u64>,
    /// The new size in bytes; `None` for a removal or a directory.
    pub size: Option<u64>,
}

/// How a file or directory changed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeKind {
    /// The path is new.
    Added,
    /// The path no longer exists.
    Removed,
    /// The contents or attributes changed, or another file replaced it.
    Changed,
    /// It moved from another path. Any other change to it is a separate entry.
    Renamed {
        /// The old path.
        from: Vec<u8>,
    },
}

/// A directory entry: parent inode and name.
type EntryKey = (Ino, Name);

impl Volume {
    /// Compares a snapshot with a later one, or with the live volume if `to` is `None`. The cost is proportional to the
    /// changes in between, plus listing their ancestor directories. Results are fetched lazily. Only the owner of the
    /// volume's root may diff.
    pub fn diff(&self, cred: &Cred, from: &Snapshot, to: Option<&Snapshot>) -> Differences {
        let is = to.map_or_else(|| self.clone(), |to| self.at(to));
        Differences {
            cred: cred.clone(),
            was: Paths::new(self.at(from)),
            is: Paths::new(is),
            start: Some(Bytes::new()),
            names: RenameDetector::default(),
            changed: BTreeSet::new(),
            found: Vec::new(),
            returned: 0,
        }
    }
}

/// A paginated diff between two states of a volume. See [`Volume::diff`].
pub struct Differences {
    cred: Cred,
    was: Paths,
    is: Paths,
    /// Continuation token for the next query; `None` at the end.
    start: Option<Bytes>,
    names: RenameDetector,
    /// Inodes already reported as changed. The server may repeat them.
    changed: BTreeSet<Ino>,
    /// Differences not yet returned.
    found: Vec<Unresolved>,
    /// The number of differences returned so far.
    returned: usize,
}

impl Differences {
    /// The next page, sorted by path; `None` at the end. Sends as many queries as it takes to get a non-empty page. May
    /// be retried after an error.
    ///
    /// # Errors
    /// The snapshots are in the wrong order (EINVAL), one has been deleted (ENOENT), or the caller does not own the
    /// volume's root (EPERM).
    pub async fn page(&mut self) -> Result<Option<Vec<Difference>>> {
        while let Some(start) = self.start.clone() {
            self.fetch(start).await?;
            // Resolving paths requires listing directories, so pages grow geometrically: the first arrives quickly, and
            // a large directory is not listed once for every reply.
            if self.found.len() > self.returned {
                break;
            }
        }

        if self.found.is_empty() {
            return Ok(None);
        }

        let mut old = Vec::new();
        let mut new = Vec::new();
        let mut files = Vec::new();
        for found in &self.found {
            match &found.what {
                Change::Removed((dir, _)) => old.push(*dir),
                Change::Added((dir, _)) | Change::Changed((dir, _)) => new.push(*dir),
                Change::Renamed { from, to } => {
                    old.push(from.0);
                    new.push(to.0);
                }
                Change::Written { ino, dir } => files.push((*ino, *dir)),
            }
        }

        self.was.find(&self.cred, old, &[]).await?;
        self.is.find(&self.cred, new, &files).await?;

        let mut page: Vec<Difference> = self.found.drain(..).map(|found| found.resolve(&self.was, &self.is)).collect();
        page.sort_by(in_order);
        self.returned += page.len();
        Ok(Some(page))
    }

    /// All remaining differences, sorted by path.
    ///
    /// # Errors
    /// As [`Differences::page`].
    pub async fn all(mut self) -> Result<Vec<Difference>> {
        let mut all = Vec::new();
        while let Some(page) = self.page().await? {
            all.extend(page);
        }
        all.sort_by(in_order);
        Ok(all)
    }

    /// Fetches the next batch of changes from the server.
    fn fetch(&mut self, start: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let was = &self.was.volume;
            let is = &self.is.volume;
            let shared = &is.client.shared;
            let info = &is.info;
            if is.is_live() && start.is_empty() {
                shared.flush_leases(info.id).await?;
            }

            let query = Query::Changes { from: was.epoch(), to: is.epoch(), start };
            let Answer::Changes { changes, next } = shared.query(info.space, &self.cred, info.id, &query).await? else {
                return Err(Error::unexpected("a diff query"));
            };

            for ChangedName { dir, name, was, is } in changes.names {
                let place = (dir, name);
                let was = Side::new(was);
                let is = Side::new(is);
                for (side, paths) in [(&was, &mut self.was), (&is, &mut self.is)] {
                    if let Some(side) = side.as_ref().filter(|side| side.kind == Kind::Directory) {
                        paths.known.insert(side.ino, place.clone());
                    }
                }
                self.names.add(place, was, is, &mut self.found);
            }

            if next.is_empty() || !changes.inodes.is_empty() {
                self.names.end(&mut self.found);
            }

            for ChangedInode { was, is, dir } in changes.inodes {
                let moved = self.names.moved.get(&is.ino);
                if differs(&was, &is, moved.is_none()) && self.changed.insert(is.ino) {
                    let place = moved.and_then(|moved| moved.place.clone());
                    let what = place.map_or(Change::Written { ino: is.ino, dir }, Change::Changed);
                    let size = |attr: &Attr| (attr.kind != Kind::Directory).then_some(attr.size);
                    self.found.push(Unresolved { what, kind: is.kind, size_before: size(&was), size: size(&is) });
                }
            }

            self.start = Some(next).filter(|next| !next.is_empty());
            Ok(())
        })
    }
}

fn in_order(a: &Difference, b: &Difference) -> std::cmp::Ordering {
    (&a.path, &a.how).cmp(&(&b.path, &b.how))
}

/// A difference whose paths are not resolved yet.
struct Unresolved {
    what: Change,
    kind: Kind,
    size_before: Option<u64>,
    size: Option<u64>,
}

enum Change {
    Added(EntryKey),
    Removed(EntryKey),
    Changed(EntryKey),
    Renamed {
        from: EntryKey,
        to: EntryKey,
    },
    /// The inode changed but its names did not. One of them should be in `dir`.
    Written {
        ino: Ino,
        dir: Ino,
    },
}

impl Unresolved {
    fn resolve(self, was: &Paths, is: &Paths) -> Difference {
        let (path, how) = match self.what {
            Change::Added((dir, name)) => (is.within(dir, &name), ChangeKind::Added),
            Change::Removed((dir, name)) => (was.within(dir, &name), ChangeKind::Removed),
            Change::Changed((dir, name)) => (is.within(dir, &name), ChangeKind::Changed),
            Change::Renamed { from, to } => {
                (is.within(to.0, &to.1), ChangeKind::Renamed { from: was.within(from.0, &from.1) })
            }
            Change::Written { ino, .. } => (is.of(ino), ChangeKind::Changed),
        };
        Difference { path, how, kind: self.kind, size_before: self.size_before, size: self.size }
    }
}

/// The inode that a name refers to in one of the two states.
#[derive(Clone, Copy)]
struct Side {
    ino: Ino,
    kind: Kind,
    /// `None` for a directory.
    size: Option<u64>,
    /// The inode is also linked in the other state, possibly under a different name.
    in_both: bool,
}

impl Side {
    /// Returns `None` for an absent name and for a junction, because snapshots do not include other volumes.
    fn new(target: Option<Target>) -> Option<Side> {
        let Target { dirent: Dirent::Inode { ino, kind }, size, in_both } = target? else { return None };
        Some(Side { ino, kind, size: (kind != Kind::Directory).then_some(size), in_both })
    }
}

/// Rename detection. Name changes of an inode that exists in both states are deferred, so that a removed and an added
/// name can be paired as a rename.
#[derive(Default)]
struct RenameDetector {
    /// All names seen so far. The server may repeat them.
    known: BTreeSet<EntryKey>,
    /// The old and new inode of each name that may still be part of a rename.
    open: BTreeMap<EntryKey, (Option<Side>, Option<Side>)>,
    /// Inodes that exist in both states, under different names.
    moved: BTreeMap<Ino, Moved>,
}

#[derive(Default)]
struct Moved {
    /// Removed names that are not paired yet.
    removed: Vec<EntryKey>,
    /// Added names that are not paired yet.
    added: Vec<EntryKey>,
    /// One of the added names, paired or not.
    place: Option<EntryKey>,
}

impl RenameDetector {
    fn add(&mut self, place: EntryKey, was: Option<Side>, is: Option<Side>, found: &mut Vec<Unresolved>) {
        if !self.known.insert(place.clone()) {
            return;
        }

        self.open.insert(place.clone(), (was, is));
        for (side, is_new) in [(was, false), (is, true)] {
            let Some(side) = side.filter(|side| side.in_both) else { continue };
            let moved = self.moved.entry(side.ino).or_default();
            if is_new {
                moved.place = Some(place.clone());
                moved.added.push(place.clone());
            } else {
                moved.removed.push(place.clone());
            }

            if let (Some(from), Some(to)) = (moved.removed.last().cloned(), moved.added.last().cloned()) {
                moved.removed.pop();
                moved.added.pop();
                self.rename(from, to, side.kind, found);
            }
        }

        self.close(&place, found);
    }

    fn rename(&mut self, from: EntryKey, to: EntryKey, kind: Kind, found: &mut Vec<Unresolved>) {
        let was = self.open.get_mut(&from).and_then(|(was, _)| was.take());
        let is = self.open.get_mut(&to).and_then(|(_, is)| is.take());
        self.close(&from, found);
        self.close(&to, found);
        let size_before = was.and_then(|was| was.size);
        let size = is.and_then(|is| is.size);
        found.push(Unresolved { what: Change::Renamed { from, to }, kind, size_before, size });
    }

    /// Emits the change of a name, unless it may still be part of a rename.
    fn close(&mut self, place: &EntryKey, found: &mut Vec<Unresolved>) {
        let waits = |side: Option<Side>| side.is_some_and(|side| side.in_both);
        if let Some((was, is)) = self.open.get(place).copied().filter(|(was, is)| !waits(*was) && !waits(*is)) {
            self.open.remove(place);
            emit(place.clone(), was, is, found);
        }
    }

    /// Called after the last name. Deferred names are not renames but added or removed hard links.
    fn end(&mut self, found: &mut Vec<Unresolved>) {
        for (place, (was, is)) in std::mem::take(&mut self.open) {
            // Names from the live volume may arrive late. They must not be paired with those emitted now.
            for side in [was, is].into_iter().flatten() {
                self.moved.entry(side.ino).and_modify(|moved| (moved.removed, moved.added) = Default::default());
            }
            emit(place, was, is, found);
        }
    }
}

/// Emits a name change that is not a rename.
fn emit(place: EntryKey, was: Option<Side>, is: Option<Side>, found: &mut Vec<Unresolved>) {
    match (was, is) {
        // Replacing a file counts as a change: many programs save by renaming a new file over the old one.
        (Some(was), Some(is)) if was.kind == is.kind => {
            found.push(Unresolved {
                what: Change::Changed(place),
                kind: is.kind,
                size_before: was.size,
                size: is.size,
            });
        }
        (was, is) => {
            if let Some(Side { kind, size, .. }) = was {
                found.push(Unresolved { what: Change::Removed(place.clone()), kind, size_before: size, size: None });
            }
            if let Some(Side { kind, size, .. }) = is {
                found.push(Unresolved { what: Change::Added(place), kind, size_before: None, size });
            }
        }
    }
}

/// Whether an inode changed in more than its atime. `names_unchanged` says that none of its names changed; otherwise
/// ctime is ignored, because a name change updates it.
fn differs(was: &Attr, is: &Attr, names_unchanged: bool) -> bool {
    let set = |of: &Attr| (of.mode, of.uid, of.gid, of.acl.clone(), of.default_acl.clone());
    if set(was) != set(is) {
        return true;
    }
    // A directory's times and size reflect changes to its entries, which are reported separately.
    let content = |of: &Attr| (of.version, of.size, of.generation, of.mtime);
    is.kind != Kind::Directory && (content(was) != content(is) || names_unchanged && was.ctime != is.ctime)
}

/// A reverse index from inodes to names, for one state of a volume.
struct Paths {
    volume: Volume,
    known: BTreeMap<Ino, EntryKey>,
}

impl Paths {
    fn new(volume: Volume) -> Paths {
        Paths { volume, known: BTreeMap::new() }
    }

    /// Resolves the names of `dirs` and their ancestors, and of `files`, each given with the directory to search. Each
    /// directory is listed at most once.
    async fn find(&mut self, cred: &Cred, dirs: Vec<Ino>, files: &[(Ino, Ino)]) -> Result<()> {
        let mut wanted: BTreeMap<Ino, BTreeSet<Ino>> = BTreeMap::new();
        let mut climb = dirs;
        for (file, dir) in files.iter().filter(|(file, dir)| *file != Ino::ROOT && *dir > Ino(0)) {
            let known = self.known.get(file);
            if known.is_none() {
                wanted.entry(*dir).or_default().insert(*file);
            }
            climb.push(known.map_or(*dir, |(dir, _)| *dir));
        }

        let mut seen = BTreeSet::from([Ino::ROOT]);
        while !climb.is_empty() {
            let mut above = Vec::new();
            let mut unknown = Vec::new();
            for dir in climb.into_iter().filter(|dir| seen.insert(*dir)) {
                match self.known.get(&dir) {
                    Some((dir, _)) => above.push(*dir),
                    None => unknown.push(dir),
                }
            }

            let asked = unknown.into_iter().map(|dir| {
                let volume = self.volume.clone();
                let cred = cred.clone();
                async move { (dir, volume.getattr(&cred, dir).await) }
            });
            let replies: Vec<_> = futures::stream::iter(asked).buffer_unordered(MAX_CONCURRENT_QUERIES).collect().await;
            for (dir, attr) in replies {
                if let Some(attr) = if_accessible(attr)? {
                    wanted.entry(attr.parent).or_default().insert(dir);
                    above.push(attr.parent);
                }
            }
            climb = above;
        }

        let asked = wanted.into_iter().map(|(dir, inos)| names(self.volume.clone(), cred.clone(), dir, inos));
        let replies: Vec<_> = futures::stream::iter(asked).buffer_unordered(MAX_CONCURRENT_QUERIES).collect().await;
        for names in replies {
            self.known.extend(names?);
        }
        Ok(())
    }

    fn of(&self, ino: Ino) -> Vec<u8> {
        match self.known.get(&ino) {
            _ if ino == Ino::ROOT => b".".to_vec(),
            Some((dir, name)) => self.within(*dir, name),
            None => format!("<inode {ino}>").into_bytes(),
        }
    }

    fn within(&self, dir: Ino, name: &Name) -> Vec<u8> {
        let mut parts = vec![name.to_bytes()];
        let mut dir = dir;
        while dir != Ino::ROOT && parts.len() < MAX_DEPTH {
            let Some((above, name)) = self.known.get(&dir) else {
                parts.push(format!("<directory {dir}>").into());
                break;
            };
            parts.push(name.to_bytes());
            dir = *above;
        }

        parts.reverse();
        parts.join(&b'/')
    }
}

/// Finds the names of `inos` in a directory. Inodes without an entry there are omitted.
async fn names(volume: Volume, cred: Cred, dir: Ino, mut inos: BTreeSet<Ino>) -> Result<Vec<(Ino, EntryKey)>> {
    let mut found = Vec::new();
    let mut after = None;
    while !inos.is_empty() {
        let Some(listing) = if_accessible(volume.readdir(&cred, dir, after, MAX_READDIR, false).await)? else { break };
        after = listing.entries.last().map(|last| last.name.clone());
        for entry in listing.entries {
            if let Dirent::Inode { ino, .. } = entry.dirent
                && inos.remove(&ino)
            {
                found.push((ino, (dir, entry.name)));
            }
        }

        if listing.end || after.is_none() {
            break;
        }
    }
    Ok(found)
}

/// Maps ESTALE and EACCES to `None`, unless the credential has ended.
fn if_accessible<T>(answer: Result<T>) -> Result<Option<T>> {
    match answer {
        Err(error) if error.reason().rejects_credential() => Err(error),
        Err(error) if [ESTALE, EACCES].contains(&error.errno()) => Ok(None),
        answer => answer.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_reported_as_removed_is_not_paired_into_a_later_rename() {
        let file = Some(Side { ino: Ino(7), kind: Kind::File, size: Some(1), in_both: true });
        let mut names = RenameDetector::default();
        let mut found = Vec::new();
        for (name, was, is) in [("early", file, None), ("late", None, file)] {
            names.add((Ino::ROOT, Name::parse(name).expect("a name")), was, is, &mut found);
            names.end(&mut found);
        }
        assert!(matches!(
            found[..],
            [Unresolved { what: Change::Removed(_), .. }, Unresolved { what: Change::Added(_), .. }]
        ));
    }
}
