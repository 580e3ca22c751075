//! A session's cache of the directories on which it holds read leases. It performs no I/O.
//!
//! Other clients cannot change cached state without a recall or an invalidation. The session's own mutations bypass the
//! cache. [`ReadCache::begin`] invalidates everything that a mutation touches, and answers to queries that overlap the
//! mutation are not cached for those inodes. [`ReadCache::end`] caches the outcome if it fully describes the change,
//! treating it like the answer to a query sent when the mutation began. Invalidations for other clients' mutations work
//! the same way ([`ReadCache::invalidate`]).
//!
//! A file is cached only if it has a single link, in the directory whose lease covers it. Queries about a file with
//! several links, or whose remaining link is not in the directory where it was last linked, go to the group.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::memory::Memory;
use super::{LeaseInvalidation, from_attr, placeholder_head};
use crate::codec;
use crate::entry::Cred;
use crate::ids::{ClientId, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::limits::MAX_LEASED_ENTRIES;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::footprint::{CacheUpdate, Footprint};
use crate::namespace::inode::{Attr, Dirent, Extent, Inode, Kind};
use crate::namespace::op::Op;
use crate::namespace::ops::acl;
use crate::namespace::outcome::Outcome;
use crate::namespace::query::{self, Answer, Found, ListedEntry, Query};
use crate::namespace::records;
use crate::record::Head;
use crate::refusal::Refusal;
use crate::view::Overlay;

/// One session's read-lease cache for one volume.
#[derive(Debug)]
pub struct ReadCache {
    volume: VolumeId,
    head: Head,
    memory: Memory,
    dirs: BTreeMap<Ino, Dir>,
    /// Cached files, each with its directory and whether its extent map or symlink target is cached too.
    files: BTreeMap<Ino, (Ino, bool)>,
    /// Maps each cached subdirectory to its parent.
    above: BTreeMap<Ino, Ino>,
    /// The number of in-flight mutations that touch each subject.
    changing: BTreeMap<Subject, u32>,
    /// In-flight queries, each with the subjects for which its answer may be stale.
    asked: BTreeMap<u64, BTreeSet<Subject>>,
    clock: u64,
    /// The logical time at which the latest mutation began.
    changed: u64,
}

/// A leased directory.
#[derive(Debug, Default)]
struct Dir {
    /// Its parent, if known.
    parent: Option<Ino>,
    files: BTreeSet<Ino>,
    subdirs: BTreeSet<Ino>,
    listed: Listed,
    /// Whether part of the listing came without attributes, and no listing with attributes has completed since. Only a
    /// hint: the attributes may be cached anyway, or missing for other reasons.
    lacks_attrs: bool,
    /// Its inode record from before its entries changed. The permissions in it are still valid; the times and counts
    /// are not.
    permissions: Option<Bytes>,
    /// The logical time of its last use, for LRU eviction.
    used: u64,
    /// The logical time at which the latest mutation that touches it began.
    changed: u64,
}

/// The prefix of a directory's listing that is cached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Listed {
    #[default]
    Not,
    To(Name),
    All,
}

/// A unit of invalidation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Inode(Ino),
    /// The set of entries in a directory.
    Names(Ino),
}

/// A token for an in-flight query.
#[derive(Debug, PartialEq, Eq)]
pub struct PendingQuery(u64);

/// A token for an in-flight mutation. Pass it to [`ReadCache::end`], [`ReadCache::removed`],
/// [`ReadCache::end_invalidation`] or [`ReadCache::abandon`].
#[derive(Debug)]
pub struct PendingMutation {
    about: BTreeSet<Subject>,
    saved: Option<SavedDir>,
    /// Set if the outcome returns the attributes of the changed inode.
    asked: Option<PendingQuery>,
}

/// The previous state of a directory, saved for a mutation that only adds or removes one entry in it.
#[derive(Debug)]
struct SavedDir {
    dir: Ino,
    inode: Inode,
    listed: Listed,
    /// The value that the mutation gave [`Dir::changed`].
    changed: u64,
}

impl ReadCache {
    /// An empty cache with no leases.
    pub fn new(volume: VolumeId, space: SpaceId) -> ReadCache {
        ReadCache {
            volume,
            head: placeholder_head(space),
            memory: Memory::default(),
            dirs: BTreeMap::new(),
            files: BTreeMap::new(),
            above: BTreeMap::new(),
            changing: BTreeMap::new(),
            asked: BTreeMap::new(),
            clock: 0,
            changed: 0,
        }
    }

    /// Records a new lease. Only answers to queries sent from now on are cached for the directory.
    pub fn lease(&mut self, dir: Ino) {
        self.clock += 1;
        let used = self.clock;
        self.dirs.entry(dir).or_insert_with(|| Dir { used, ..Dir::default() });
        self.mark_stale(&[Subject::Inode(dir), Subject::Names(dir)].into());
    }

    /// Whether a directory is leased.
    pub fn has(&self, dir: Ino) -> bool {
        self.dirs.contains_key(&dir)
    }

    /// The leased directories.
    pub fn dirs(&self) -> Vec<Ino> {
        self.dirs.keys().copied().collect()
    }

    /// The number of leased directories.
    pub fn len(&self) -> usize {
        self.dirs.len()
    }

    /// Whether no directory is leased.
    pub fn is_empty(&self) -> bool {
        self.dirs.is_empty()
    }

    /// Approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        self.memory.bytes
    }

    /// Up to `limit` of the least recently used directories.
    pub fn oldest(&self, limit: usize) -> Vec<Ino> {
        let mut all: Vec<(u64, Ino)> = self.dirs.iter().map(|(ino, dir)| (dir.used, *ino)).collect();
        if all.len() > limit {
            all.select_nth_unstable(limit);
            all.truncate(limit);
        }
        all.into_iter().map(|(_, ino)| ino).collect()
    }

    /// The leased parent of a directory, if known.
    pub fn above(&self, dir: Ino) -> Option<Ino> {
        self.above.get(&dir).copied()
    }

    /// The known subdirectories of a leased directory, in inode order, starting at `first` and wrapping around.
    pub fn below(&self, dir: Ino, first: Ino) -> impl Iterator<Item = Ino> + '_ {
        let subdirs = self.dirs.get(&dir).into_iter().map(|dir| &dir.subdirs);
        subdirs.flat_map(move |subdirs| subdirs.range(first..).chain(subdirs.range(..first))).copied()
    }

    /// Whether the complete listing of a directory is cached.
    pub fn is_listed(&self, dir: Ino) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| dir.listed == Listed::All)
    }

    /// As [`ReadCache::is_listed`], but if `attrs` is set the listing must have included attributes.
    pub fn is_listed_with(&self, dir: Ino, attrs: bool) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| dir.listed == Listed::All && !(attrs && dir.lacks_attrs))
    }

    /// The number of entries in a directory, if its complete listing is cached.
    pub fn names(&self, dir: Ino) -> Option<u64> {
        self.is_listed(dir).then(|| self.inode(dir)).flatten().map(|inode| inode.size)
    }

    /// The last known number of entries in a directory, whether or not its listing is cached.
    pub fn last_size(&self, dir: Ino) -> Option<u64> {
        let key = keys::inode(self.volume, dir);
        let record = self.memory.records.get(&key).or(self.dirs.get(&dir)?.permissions.as_ref())?;
        records::born(&key, record).ok().map(|inode: Inode| inode.size)
    }

    /// Whether a directory is known to qualify for a write lease: it has no subdirectories or xattrs, and few enough
    /// entries.
    pub fn qualifies_for_write_lease(&self, dir: Ino) -> bool {
        let all = self.is_listed_with(dir, true) && self.below(dir, dir).next().is_none();
        let few = |inode: Inode| inode.nlink == 2 && inode.xattr_list == 0 && inode.size <= MAX_LEASED_ENTRIES.into();
        all && dir != Ino::ROOT && self.inode(dir).is_some_and(few)
    }

    /// Drops a lease and everything cached under it.
    pub fn release(&mut self, dir: Ino) {
        let Some(Dir { files, subdirs, .. }) = self.dirs.remove(&dir) else { return };
        files.into_iter().for_each(|file| self.invalidate_file(file));
        self.invalidate_parent_links(dir, subdirs);
        self.memory.remove_all(keys::dirents(self.volume, dir, None));
        self.memory.put(keys::inode(self.volume, dir), None);
    }

    /// The cached directory entry for a name.
    pub fn named(&self, dir: Ino, name: &Name) -> Option<Dirent> {
        records::dirent(&self.memory.records, self.volume, dir, name).ok().flatten()
    }

    /// The leased directory that covers an inode, if the inode is cached.
    pub fn covering_dir(&self, ino: Ino) -> Option<Ino> {
        match self.files.get(&ino) {
            Some((dir, _)) => Some(*dir),
            None => self.has(ino).then_some(ino),
        }
    }

    /// Answers a query as the group would. `None` on a cache miss.
    pub fn answer(&mut self, cred: &Cred, query: &Query) -> Option<Result<Answer, Refusal>> {
        let ino = match query {
            Query::Lookup { parent, name } => {
                let listed = self.dirs.get(parent)?.listed == Listed::All;
                (listed || self.named(*parent, name).is_some()).then_some(*parent)?
            }
            Query::Readdir { dir, .. } => (self.dirs.get(dir)?.listed == Listed::All).then_some(*dir)?,
            Query::Getattr { ino } | Query::Access { ino, .. } => *ino,
            Query::Open { ino, .. } | Query::Map { ino, .. } | Query::Readlink { ino } => {
                self.files.get(ino).is_none_or(|(_, whole)| *whole).then_some(*ino)?
            }
            Query::GetXattr { ino, name } => {
                (acl::which(name).is_some() || self.inode(*ino)?.xattr_list == 0).then_some(*ino)?
            }
            Query::ListXattr { ino } => (self.inode(*ino)?.xattr_list == 0).then_some(*ino)?,
            _ => return None,
        };
        let covering_dir = self.covering_dir(ino)?;
        let mut known = Overlay::new(&self.memory.records);
        let key = keys::inode(self.volume, ino);
        match query {
            _ if self.memory.records.contains_key(&key) => {}
            // Path resolution can continue through a directory while other entries in it change.
            Query::Lookup { name, .. } if self.named(ino, name).is_some() => {
                known.put(key, self.dirs.get(&ino)?.permissions.clone()?);
            }
            // An inode that is not cached may still exist.
            _ => return None,
        }
        let found = query::answer_from(&known, &self.head, self.volume, ClientId(0), cred, query);
        let answer = match found {
            Ok(answer) => Ok(answer),
            Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Err(refusal),
            Err(Fail::View(_)) => return None,
        };
        self.clock += 1;
        if let Some(dir) = self.dirs.get_mut(&covering_dir) {
            dir.used = self.clock;
        }
        Some(answer)
    }

    /// Registers a query that is about to be sent. Finish it with [`ReadCache::learn`] or [`ReadCache::cancel_query`].
    pub fn begin_query(&mut self) -> PendingQuery {
        self.clock += 1;
        self.asked.insert(self.clock, self.changing.keys().copied().collect());
        PendingQuery(self.clock)
    }

    /// Finishes a query without caching its answer.
    pub fn cancel_query(&mut self, asked: PendingQuery) {
        self.asked.remove(&asked.0);
    }

    /// Caches the parts of an answer that are covered by leases and cannot be stale.
    pub fn learn(&mut self, asked: PendingQuery, query: &Query, answer: &Answer) {
        let Some(stale) = self.asked.remove(&asked.0) else { return };
        let names = |seen: &ReadCache, dir: Ino| seen.has(dir) && !stale.contains(&Subject::Names(dir));
        match (query, answer) {
            (Query::Lookup { parent, name }, Answer::Found(found)) if names(self, *parent) => match found {
                Found::Inode(attr) => {
                    self.put_name(*parent, name, Dirent::Inode { ino: attr.ino, kind: attr.kind });
                    self.put_attr(Some(*parent), attr, &stale);
                }
                Found::Junction(slot) => self.put_name(*parent, name, Dirent::Junction(*slot)),
            },
            // The entry cannot be cached, but the inode's attributes may be.
            (Query::Lookup { .. }, Answer::Found(Found::Inode(attr))) | (Query::Getattr { .. }, Answer::Attr(attr)) => {
                self.put_attr(None, attr, &stale);
            }
            (Query::Readdir { dir, after, with_attrs, .. }, Answer::Entries { entries, end, dir: attr }) => {
                self.put_attr(None, attr, &stale);
                if names(self, *dir) {
                    if (*end || !with_attrs) && !self.is_listed_with(*dir, true) {
                        self.dirs.entry(*dir).and_modify(|known| known.lacks_attrs = !with_attrs);
                    }
                    self.list(*dir, after.as_ref(), entries, *end, &stale);
                }
            }
            (Query::Open { .. }, Answer::Map { attr, extents, more_from: None }) => {
                self.put_attr(None, attr, &stale);
                self.put_map(attr, extents, &stale);
            }
            (Query::Contents { dir, .. }, Answer::Contents { files, .. }) if names(self, *dir) => {
                for (attr, extents) in files {
                    self.put_attr(Some(*dir), attr, &stale);
                    self.put_map(attr, extents, &stale);
                }
            }
            (Query::Readlink { ino }, Answer::Bytes(target)) if !stale.contains(&Subject::Inode(*ino)) => {
                if let Some(inode) = self.files.contains_key(ino).then(|| self.inode(*ino)).flatten() {
                    self.put_inode(*ino, &Inode { target: target.clone(), ..inode });
                    self.files.entry(*ino).and_modify(|(_, whole)| *whole = true);
                }
            }
            _ => {}
        }
    }

    /// Registers a mutation that is about to be sent, and invalidates everything that it touches until it completes.
    pub fn begin(&mut self, op: &Op) -> PendingMutation {
        let footprint = op.footprint();
        let about = self.about(&footprint);
        // Only the group knows the order of concurrent mutations.
        let others: BTreeSet<Subject> = self.changing.keys().copied().collect();
        let mut saved = None;
        if let (CacheUpdate::Created | CacheUpdate::Removed, Some(dir)) = (footprint.cache, footprint.dirs[0])
            && let Some(inode) = self.inode(dir)
            && let Some(known) = self.dirs.get(&dir)
        {
            saved = Some(SavedDir { dir, inode, listed: known.listed.clone(), changed: 0 });
        }
        let changed = self.begin_change(&about);
        let saved = saved.map(|saved| SavedDir { changed, ..saved });
        for (dir, name) in footprint.unlinks() {
            self.memory.put(keys::dirent(self.volume, dir, name), None);
        }
        let asked = (footprint.cache == CacheUpdate::Attributes).then(|| {
            self.clock += 1;
            self.asked.insert(self.clock, others);
            PendingQuery(self.clock)
        });
        PendingMutation { about, saved, asked }
    }

    /// Applies an invalidation for another client's mutation. The inodes stay uncacheable until
    /// [`ReadCache::end_invalidation`].
    pub fn invalidate(&mut self, notice: &LeaseInvalidation) -> PendingMutation {
        let dirs = notice.dirs.iter().flat_map(|dir| [Subject::Names(*dir), Subject::Inode(*dir)]);
        let about = dirs.chain(notice.files.iter().map(|file| Subject::Inode(*file))).collect();
        self.begin_change(&about);
        for file in notice.unnamed() {
            self.invalidate_file(*file);
            notice.dirs.iter().for_each(|dir| self.invalidate_names(*dir, *file));
        }
        PendingMutation { about, saved: None, asked: None }
    }

    /// Finishes an invalidation: the mutation was applied, or never will be.
    pub fn end_invalidation(&mut self, change: PendingMutation) {
        self.end_change(&change.about);
    }

    /// Invalidates the subjects of a mutation that is starting. Returns the logical time that identifies it.
    fn begin_change(&mut self, about: &BTreeSet<Subject>) -> u64 {
        self.clock += 1;
        self.changed = self.clock;
        let changed = self.changed;
        let of_names = about.iter().any(|subject| matches!(subject, Subject::Names(_)));
        for subject in about {
            *self.changing.entry(*subject).or_default() += 1;
            let (Subject::Inode(ino) | Subject::Names(ino)) = *subject;
            if let Some(dir) = self.dirs.get_mut(&ino) {
                dir.changed = changed;
                match subject {
                    Subject::Names(_) => dir.listed = Listed::Not,
                    Subject::Inode(_) => {
                        // The mutation may move it.
                        dir.parent = None;
                        let record = self.memory.records.get(&keys::inode(self.volume, ino)).cloned();
                        dir.permissions = record.or(dir.permissions.take()).filter(|_| of_names);
                    }
                }
            }
            if *subject == Subject::Inode(ino) {
                self.memory.put(keys::inode(self.volume, ino), None);
                self.invalidate_map(ino);
            }
        }
        self.mark_stale(about);
        changed
    }

    /// Abandons a mutation whose outcome is unknown. It may still be applied, so its subjects are never cached again.
    pub fn abandon(&mut self, change: PendingMutation) {
        if let Some(asked) = change.asked {
            self.cancel_query(asked);
        }
    }

    /// Finishes a mutation and caches its outcome. `None` means that it failed and had no effect.
    pub fn end(&mut self, change: PendingMutation, op: &Op, outcome: Option<&Outcome>) {
        let stale = change.asked.and_then(|asked| self.asked.remove(&asked.0));
        if let (Some(stale), Some(Outcome::Attr(attr) | Outcome::Copied { attr, .. })) = (stale, outcome) {
            self.put_attr(None, attr, &stale);
        }
        self.end_change(&change.about);
        let Some(SavedDir { dir, mut inode, mut listed, changed }) = change.saved else { return };
        // The saved state is stale if another mutation has touched the directory since.
        if self.dirs.get(&dir).is_none_or(|dir| dir.changed != changed) {
            return;
        }
        match (op, outcome) {
            (Op::Unlink { .. } | Op::Rmdir { .. }, None) => listed = Listed::Not,
            (_, None | Some(Outcome::Created { fresh: false, .. })) => {}
            (
                Op::Mkdir { name, .. } | Op::Create { name, .. } | Op::Mknod { name, .. } | Op::Symlink { name, .. },
                Some(Outcome::Created { attr, .. }),
            ) => {
                self.put_name(dir, name, Dirent::Inode { ino: attr.ino, kind: attr.kind });
                // A later mutation may already have looked up the new inode and changed it.
                if self.changed == changed {
                    self.put_attr(Some(dir), attr, &BTreeSet::new());
                }
                inode.size += 1;
                inode.nlink += u32::from(attr.kind == Kind::Directory);
                touch(&mut inode, attr);
            }
            (Op::Unlink { .. } | Op::Rmdir { .. }, Some(Outcome::Removed { attr })) => {
                self.above.remove(&attr.ino);
                if let Some(dir) = self.dirs.get_mut(&dir) {
                    dir.subdirs.remove(&attr.ino);
                }
                self.invalidate_file(attr.ino);
                inode.size = inode.size.saturating_sub(1);
                inode.nlink = inode.nlink.saturating_sub(u32::from(attr.kind == Kind::Directory));
                touch(&mut inode, attr);
            }
            _ => return,
        }
        self.put_inode(dir, &inode);
        if let Some(dir) = self.dirs.get_mut(&dir) {
            dir.parent = Some(inode.parent);
            // Resuming a partial listing could miss an entry added before its cursor.
            dir.listed = if listed == Listed::All { listed } else { Listed::Not };
        }
    }

    /// Finishes a mutation that removed the directory `ino` at an unknown time. The parent's listing stays cached, but
    /// its attributes do not.
    pub fn removed(&mut self, change: PendingMutation, ino: Ino) {
        self.end_change(&change.about);
        let Some(SavedDir { dir, inode, listed, changed }) = change.saved else { return };
        let Some(known) = self.dirs.get_mut(&dir).filter(|known| known.changed == changed) else { return };
        known.subdirs.remove(&ino);
        known.parent = Some(inode.parent);
        if listed == Listed::All {
            known.listed = listed;
        }
        self.above.remove(&ino);
    }

    fn end_change(&mut self, about: &BTreeSet<Subject>) {
        for subject in about {
            if let Some(count) = self.changing.get_mut(subject) {
                *count -= 1;
                if *count == 0 {
                    self.changing.remove(subject);
                }
            }
        }
    }

    fn about(&self, footprint: &Footprint<'_>) -> BTreeSet<Subject> {
        let dirs = footprint.dirs().flat_map(|dir| [Subject::Names(dir), Subject::Inode(dir)]);
        let unlinked = footprint.unlinks().flat_map(|(dir, name)| self.possible_targets(dir, name));
        dirs.chain(footprint.changes.map(Subject::Inode)).chain(unlinked).collect()
    }

    /// The cached inodes that a name may refer to.
    fn possible_targets(&self, dir: Ino, name: &Name) -> Vec<Subject> {
        match self.named(dir, name) {
            Some(Dirent::Inode { ino, .. }) => vec![Subject::Inode(ino)],
            Some(Dirent::Junction(_)) => Vec::new(),
            None if self.dirs.get(&dir).is_some_and(|dir| dir.listed == Listed::All) => Vec::new(),
            // It could be any cached file of the directory, or any leased directory that may be its child.
            None => {
                let files = self.dirs.get(&dir).into_iter().flat_map(|dir| &dir.files);
                let may_be_in = |known: &&Dir| known.parent.is_none_or(|parent| parent == dir);
                let dirs = self.dirs.iter().filter(|(_, known)| may_be_in(known)).map(|(ino, _)| ino);
                files.chain(dirs).map(|ino| Subject::Inode(*ino)).collect()
            }
        }
    }

    fn mark_stale(&mut self, subjects: &BTreeSet<Subject>) {
        for stale in self.asked.values_mut() {
            stale.extend(subjects);
        }
    }

    fn inode(&self, ino: Ino) -> Option<Inode> {
        records::inode_if(&self.memory.records, self.volume, ino).ok().flatten()
    }

    /// Caches one page of a directory listing.
    fn list(&mut self, dir: Ino, after: Option<&Name>, entries: &[ListedEntry], end: bool, stale: &BTreeSet<Subject>) {
        if after.is_none()
            && let Some(known) = self.dirs.get_mut(&dir)
        {
            let before = std::mem::take(&mut known.subdirs);
            self.invalidate_parent_links(dir, before);
        }
        for ListedEntry { name, dirent, attr } in entries {
            self.put_name(dir, name, *dirent);
            if let Some(attr) = attr {
                self.put_attr(Some(dir), attr, stale);
            }
        }
        let Some(known) = self.dirs.get_mut(&dir) else { return };
        let is_contiguous = match (&known.listed, after) {
            (_, None) => true,
            (Listed::To(last), Some(after)) => last == after,
            (Listed::Not | Listed::All, Some(_)) => false,
        };
        if is_contiguous && known.listed != Listed::All {
            known.listed = match entries.last() {
                _ if end => Listed::All,
                Some(last) => Listed::To(last.name.clone()),
                None => Listed::Not,
            };
        }
    }

    /// Forgets that `subdirs` are children of `dir`.
    fn invalidate_parent_links(&mut self, dir: Ino, subdirs: BTreeSet<Ino>) {
        for subdir in subdirs {
            if self.above.get(&subdir) == Some(&dir) {
                self.above.remove(&subdir);
            }
        }
    }

    fn put_name(&mut self, dir: Ino, name: &Name, dirent: Dirent) {
        if let Dirent::Inode { ino, kind: Kind::Directory } = dirent
            && let Some(known) = self.dirs.get_mut(&dir)
        {
            known.subdirs.insert(ino);
            self.above.insert(ino, dir);
        }
        let record = codec::encode_born(self.head.epoch, &dirent);
        self.memory.put(keys::dirent(self.volume, dir, name), Some(record));
    }

    /// Caches attributes that a lease covers: those of a leased directory, or of a file that was looked up in its
    /// leased parent, now (`under`) or earlier.
    fn put_attr(&mut self, under: Option<Ino>, attr: &Attr, stale: &BTreeSet<Subject>) {
        if is_stale(attr, stale) {
            return;
        }
        if attr.kind == Kind::Directory {
            if let Some(dir) = self.dirs.get_mut(&attr.ino).filter(|_| attr.nlink > 0) {
                dir.parent = Some(attr.parent);
                self.put_inode(attr.ino, &from_attr(attr));
            }
            return;
        }
        let known = self.files.get(&attr.ino).copied();
        let own = attr.nlink == 1 && under.or(known.map(|(dir, _)| dir)) == Some(attr.parent);
        let Some(dir) = self.dirs.get_mut(&attr.parent).filter(|_| own) else {
            return self.invalidate_file(attr.ino);
        };
        dir.files.insert(attr.ino);
        let mut inode = from_attr(attr);
        match known.and_then(|_| self.inode(attr.ino)) {
            Some(known) if (known.version, known.generation) == (attr.version, attr.generation) => {
                inode.target = known.target;
            }
            _ => {
                self.invalidate_map(attr.ino);
                let whole = !matches!(attr.kind, Kind::File | Kind::Symlink);
                self.files.insert(attr.ino, (attr.parent, whole));
            }
        }
        self.put_inode(attr.ino, &inode);
    }

    /// Caches the complete extent map of a file whose attributes are cached.
    fn put_map(&mut self, attr: &Attr, extents: &[Extent], stale: &BTreeSet<Subject>) {
        if attr.kind != Kind::File || is_stale(attr, stale) {
            return;
        }
        let Some((_, whole)) = self.files.get_mut(&attr.ino) else { return };
        *whole = true;
        self.memory.remove_all(keys::file_extents(self.volume, attr.ino));
        for extent in extents {
            let key = keys::extent(self.volume, attr.ino, attr.generation, extent.span().end);
            self.memory.put(key, Some(codec::encode_born(self.head.epoch, extent)));
        }
    }

    fn put_inode(&mut self, ino: Ino, inode: &Inode) {
        self.memory.put(keys::inode(self.volume, ino), Some(codec::encode_born(self.head.epoch, inode)));
    }

    fn invalidate_file(&mut self, ino: Ino) {
        let Some((dir, _)) = self.files.remove(&ino) else { return };
        if let Some(dir) = self.dirs.get_mut(&dir) {
            dir.files.remove(&ino);
        }
        self.memory.remove_all(keys::file_extents(self.volume, ino));
        self.memory.put(keys::inode(self.volume, ino), None);
    }

    /// Evicts a file's entries in a directory.
    fn invalidate_names(&mut self, dir: Ino, file: Ino) {
        let range = keys::dirents(self.volume, dir, None);
        let is_other = |key: &Bytes, record: &Bytes| match records::born(key, record) {
            Ok(Dirent::Inode { ino, .. }) => ino != file,
            Ok(Dirent::Junction(_)) => true,
            Err(_) => false,
        };
        let names = self.memory.records.range(range).filter(|(key, record)| !is_other(key, record));
        for key in names.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.memory.put(key, None);
        }
    }

    fn invalidate_map(&mut self, ino: Ino) {
        if let Some((_, whole)) = self.files.get_mut(&ino)
            && std::mem::take(whole)
        {
            self.memory.remove_all(keys::file_extents(self.volume, ino));
        }
    }
}

/// Whether attributes may have changed since the query was sent. A file's attributes are also stale if its directory's
/// entries are: other clients may have changed both before the directory was leased.
fn is_stale(attr: &Attr, stale: &BTreeSet<Subject>) -> bool {
    let of_file = attr.kind != Kind::Directory;
    stale.contains(&Subject::Inode(attr.ino)) || of_file && stale.contains(&Subject::Names(attr.parent))
}

/// Updates a directory's version and times after an entry changed. The child's ctime is the time of the log entry.
fn touch(dir: &mut Inode, child: &Attr) {
    dir.version += 1;
    dir.mtime = child.ctime;
    dir.ctime = child.ctime;
}
