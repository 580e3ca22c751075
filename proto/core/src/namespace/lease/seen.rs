//! What a session keeps of what it was answered about directories on which it has read leases. A value: it says what it can
//! answer again.
//!
//! Others can't change what is kept without recalling the lease. The session's own changes go to the group past it: what one is
//! about is put aside when it begins ([`Seen::begin`]), nothing is learnt of that from questions that were asked before it
//! ended, and what it came to is learnt with its outcome where that tells all ([`Seen::end`]), like an answer to a question that
//! was asked when it began. So it is with changes of others of which the session is told before ([`Seen::heed`]).
//!
//! A file is known by its only name, in the directory that it is leased with. One with several names, or whose name is not where
//! it last got one, is left to the group.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::memory::Memory;
use super::{Notice, from_attr, some_head};
use crate::codec::{self, Head};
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
use crate::refusal::Refusal;
use crate::view::Overlay;

/// See the module.
#[derive(Debug)]
pub struct Seen {
    volume: VolumeId,
    head: Head,
    memory: Memory,
    dirs: BTreeMap<Ino, Dir>,
    /// Files of which something is known, each with its directory, and whether that is all that an open tells.
    files: BTreeMap<Ino, (Ino, bool)>,
    /// Directories in the listed ones, each with the one that it is in.
    above: BTreeMap<Ino, Ino>,
    /// What this session's changes on their way are about, each as often as there are such.
    changing: BTreeMap<Subject, u32>,
    /// Questions on their way, each with what can't be learnt from its answer.
    asked: BTreeMap<u64, BTreeSet<Subject>>,
    clock: u64,
    /// The last time that a change of this session began.
    changed: u64,
}

/// A leased directory.
#[derive(Debug, Default)]
struct Dir {
    /// The directory that it is in, once its attributes were known.
    parent: Option<Ino>,
    files: BTreeSet<Ino>,
    subdirs: BTreeSet<Ino>,
    listed: Listed,
    /// Whether some of that listing was without attributes, and none with them has ended since.
    /// Only a hint: they may be known all the same, or missing for other reasons.
    is_bare: bool,
    /// Its record from before names were changed. Who may search it is still so, and its times and counts are not.
    rights: Option<Bytes>,
    /// The last time that it was of use.
    used: u64,
    /// The last time that a change of this session began that is about it.
    changed: u64,
}

/// How far all names of a directory are known, from the first on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Listed {
    #[default]
    Not,
    To(Name),
    All,
}

/// What a change is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Inode(Ino),
    /// Which names are in a directory.
    Names(Ino),
}

/// A question on its way to the group.
#[derive(Debug, PartialEq, Eq)]
pub struct Asked(u64);

/// A change on its way to the group. [`Seen::end`], [`Seen::removed`], [`Seen::made`] or [`Seen::leave`] ends it.
#[derive(Debug)]
pub struct Change {
    about: BTreeSet<Subject>,
    aside: Option<Aside>,
    /// For what tells the attributes of what it changed.
    asked: Option<Asked>,
}

/// The directory in which a change makes or removes a name, and does nothing else, as it was before.
#[derive(Debug)]
struct Aside {
    dir: Ino,
    inode: Inode,
    listed: Listed,
    /// What [`Dir::changed`] was set to.
    changed: u64,
}

impl Seen {
    /// Nothing is leased yet.
    pub fn new(volume: VolumeId, space: SpaceId) -> Seen {
        Seen {
            volume,
            head: some_head(space),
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

    /// A lease was taken. What is asked from now on about the directory is learnt.
    pub fn lease(&mut self, dir: Ino) {
        self.clock += 1;
        let used = self.clock;
        self.dirs.entry(dir).or_insert_with(|| Dir { used, ..Dir::default() });
        self.spoil(&[Subject::Inode(dir), Subject::Names(dir)].into());
    }

    /// Whether there is a lease on a directory.
    pub fn has(&self, dir: Ino) -> bool {
        self.dirs.contains_key(&dir)
    }

    /// The leased directories.
    pub fn dirs(&self) -> Vec<Ino> {
        self.dirs.keys().copied().collect()
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.dirs.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.dirs.is_empty()
    }

    /// Memory in use, in bytes, roughly.
    pub fn bytes(&self) -> usize {
        self.memory.bytes
    }

    /// Those that were of no use for the longest time, at most `most`.
    pub fn oldest(&self, most: usize) -> Vec<Ino> {
        let mut all: Vec<(u64, Ino)> = self.dirs.iter().map(|(ino, dir)| (dir.used, *ino)).collect();
        if all.len() > most {
            all.select_nth_unstable(most);
            all.truncate(most);
        }
        all.into_iter().map(|(_, ino)| ino).collect()
    }

    /// The leased directory that this one is in, if that is known.
    pub fn above(&self, dir: Ino) -> Option<Ino> {
        self.above.get(&dir).copied()
    }

    /// The directories in a leased one, as far as they are known: from `first` on, then those before it.
    pub fn below(&self, dir: Ino, first: Ino) -> impl Iterator<Item = Ino> + '_ {
        let subdirs = self.dirs.get(&dir).into_iter().map(|dir| &dir.subdirs);
        subdirs.flat_map(move |subdirs| subdirs.range(first..).chain(subdirs.range(..first))).copied()
    }

    /// Whether all names in a directory are known.
    pub fn is_listed(&self, dir: Ino) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| dir.listed == Listed::All)
    }

    /// The same, by a listing that had attributes if they are wanted.
    pub fn is_listed_with(&self, dir: Ino, attrs: bool) -> bool {
        self.dirs.get(&dir).is_some_and(|dir| dir.listed == Listed::All && !(attrs && dir.is_bare))
    }

    /// How many names there are in a directory, if all are known.
    pub fn names(&self, dir: Ino) -> Option<u64> {
        self.is_listed(dir).then(|| self.inode(dir)).flatten().map(|inode| inode.size)
    }

    /// How many there were when that was last known, whether the names are or not.
    pub fn last_size(&self, dir: Ino) -> Option<u64> {
        let key = keys::inode(self.volume, dir);
        let record = self.memory.records.get(&key).or(self.dirs.get(&dir)?.rights.as_ref())?;
        records::born(&key, record).ok().map(|inode: Inode| inode.size)
    }

    /// Whether it is known of a directory that it has files alone, so that a write lease could be had on it.
    pub fn is_of_files(&self, dir: Ino) -> bool {
        let all = self.is_listed_with(dir, true) && self.below(dir, dir).next().is_none();
        let few = |inode: Inode| inode.nlink == 2 && inode.xattr_list == 0 && inode.size <= MAX_LEASED_ENTRIES.into();
        all && dir != Ino::ROOT && self.inode(dir).is_some_and(few)
    }

    /// A lease is no more.
    pub fn give_up(&mut self, dir: Ino) {
        let Some(Dir { files, subdirs, .. }) = self.dirs.remove(&dir) else { return };
        files.into_iter().for_each(|file| self.forget_file(file));
        self.forget_above(dir, subdirs);
        self.memory.remove_all(keys::dirents(self.volume, dir, None));
        self.memory.put(keys::inode(self.volume, dir), None);
    }

    /// What a name stands for, if it is known and leased with its directory.
    pub fn named(&self, dir: Ino, name: &Name) -> Option<Dirent> {
        records::dirent(&self.memory.records, self.volume, dir, name).ok().flatten()
    }

    /// The directory with which an inode is leased, if something is known of it.
    pub fn home(&self, ino: Ino) -> Option<Ino> {
        match self.files.get(&ino) {
            Some((dir, _)) => Some(*dir),
            None => self.has(ino).then_some(ino),
        }
    }

    /// Answers a question as the group would, if all is known that it takes.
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
        let home = self.home(ino)?;
        let (mut known, key) = (Overlay::new(&self.memory.records), keys::inode(self.volume, ino));
        match query {
            _ if self.memory.records.contains_key(&key) => {}
            // Paths go on through a directory in which other names change.
            Query::Lookup { name, .. } if self.named(ino, name).is_some() => {
                known.put(key, self.dirs.get(&ino)?.rights.clone()?);
            }
            // What is not known here may be there all the same.
            _ => return None,
        }
        let found = query::answer_from(&known, &self.head, (self.volume, ClientId(0)), cred, query);
        let answer = match found {
            Ok(answer) => Ok(answer),
            Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Err(refusal),
            Err(Fail::View(_)) => return None,
        };
        self.clock += 1;
        if let Some(dir) = self.dirs.get_mut(&home) {
            dir.used = self.clock;
        }
        Some(answer)
    }

    /// A question goes to the group. Either [`Seen::learn`] or [`Seen::drop_question`] ends it.
    pub fn ask(&mut self) -> Asked {
        self.clock += 1;
        self.asked.insert(self.clock, self.changing.keys().copied().collect());
        Asked(self.clock)
    }

    /// Nothing is learnt from a question.
    pub fn drop_question(&mut self, asked: Asked) {
        self.asked.remove(&asked.0);
    }

    /// Learns what the group answered, as far as there are leases on it.
    pub fn learn(&mut self, asked: Asked, query: &Query, answer: &Answer) {
        let Some(spoilt) = self.asked.remove(&asked.0) else { return };
        let names = |seen: &Seen, dir: Ino| seen.has(dir) && !spoilt.contains(&Subject::Names(dir));
        match (query, answer) {
            (Query::Lookup { parent, name }, Answer::Found(found)) if names(self, *parent) => match found {
                Found::Inode(attr) => {
                    self.put_name(*parent, name, Dirent::Inode { ino: attr.ino, kind: attr.kind });
                    self.put_attr(Some(*parent), attr, &spoilt);
                }
                Found::Junction(slot) => self.put_name(*parent, name, Dirent::Junction(*slot)),
            },
            // Of its own attributes at least.
            (Query::Lookup { .. }, Answer::Found(Found::Inode(attr))) | (Query::Getattr { .. }, Answer::Attr(attr)) => {
                self.put_attr(None, attr, &spoilt);
            }
            (Query::Readdir { dir, after, with_attrs, .. }, Answer::Entries { entries, end, dir: attr }) => {
                self.put_attr(None, attr, &spoilt);
                if names(self, *dir) {
                    if (*end || !with_attrs) && !self.is_listed_with(*dir, true) {
                        self.dirs.entry(*dir).and_modify(|known| known.is_bare = !with_attrs);
                    }
                    self.list(*dir, after.as_ref(), entries, *end, &spoilt);
                }
            }
            (Query::Open { .. }, Answer::Map { attr, extents, more_from: None }) => {
                self.put_attr(None, attr, &spoilt);
                self.put_map(attr, extents, &spoilt);
            }
            (Query::Contents { dir, .. }, Answer::Contents { files, .. }) if names(self, *dir) => {
                for (attr, extents) in files {
                    self.put_attr(Some(*dir), attr, &spoilt);
                    self.put_map(attr, extents, &spoilt);
                }
            }
            (Query::Readlink { ino }, Answer::Bytes(target)) if !spoilt.contains(&Subject::Inode(*ino)) => {
                if let Some(inode) = self.files.contains_key(ino).then(|| self.inode(*ino)).flatten() {
                    self.put_inode(*ino, &Inode { target: target.clone(), ..inode });
                    self.files.entry(*ino).and_modify(|(_, whole)| *whole = true);
                }
            }
            _ => {}
        }
    }

    /// A change goes to the group: what it is about is not known until it is back.
    pub fn begin(&mut self, op: &Op) -> Change {
        let footprint = op.footprint();
        let about = self.about(&footprint);
        // Which of several that are on their way at a time comes last only the group knows.
        let others: BTreeSet<Subject> = self.changing.keys().copied().collect();
        let mut aside = None;
        if let (CacheUpdate::Created | CacheUpdate::Removed, Some(dir)) = (footprint.cache, footprint.dirs[0])
            && let Some(inode) = self.inode(dir)
            && let Some(known) = self.dirs.get(&dir)
        {
            aside = Some(Aside { dir, inode, listed: known.listed.clone(), changed: 0 });
        }
        let changed = self.put_aside(&about);
        let aside = aside.map(|aside| Aside { changed, ..aside });
        for (dir, name) in footprint.unlinks() {
            self.memory.put(keys::dirent(self.volume, dir, name), None);
        }
        let asked = (footprint.cache == CacheUpdate::Attributes).then(|| {
            self.clock += 1;
            self.asked.insert(self.clock, others);
            Asked(self.clock)
        });
        Change { about, aside, asked }
    }

    /// Somebody else is about to make a change: what that is about is not known until it is [`Seen::made`].
    pub fn heed(&mut self, notice: &Notice) -> Change {
        let dirs = notice.dirs.iter().flat_map(|dir| [Subject::Names(*dir), Subject::Inode(*dir)]);
        let about = dirs.chain(notice.files.iter().map(|file| Subject::Inode(*file))).collect();
        self.put_aside(&about);
        for file in notice.unnamed() {
            self.forget_file(*file);
            notice.dirs.iter().for_each(|dir| self.forget_names(*dir, *file));
        }
        Change { about, aside: None, asked: None }
    }

    /// Such a change was made, or never will be.
    pub fn made(&mut self, change: Change) {
        self.over(&change.about);
    }

    /// A change begins. Returns the time by which it is known.
    fn put_aside(&mut self, about: &BTreeSet<Subject>) -> u64 {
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
                        // It may be moved.
                        dir.parent = None;
                        let record = self.memory.records.get(&keys::inode(self.volume, ino)).cloned();
                        dir.rights = record.or(dir.rights.take()).filter(|_| of_names);
                    }
                }
            }
            if *subject == Subject::Inode(ino) {
                self.memory.put(keys::inode(self.volume, ino), None);
                self.forget_map(ino);
            }
        }
        self.spoil(about);
        changed
    }

    /// Nobody knows whether the change was made, or will be: nothing is ever learnt again of what it is about.
    pub fn leave(&mut self, change: Change) {
        if let Some(asked) = change.asked {
            self.drop_question(asked);
        }
    }

    /// The change is back, with its outcome. `None`: it was refused, and nothing has happened.
    pub fn end(&mut self, change: Change, op: &Op, outcome: Option<&Outcome>) {
        let spoilt = change.asked.and_then(|asked| self.asked.remove(&asked.0));
        if let (Some(spoilt), Some(Outcome::Attr(attr) | Outcome::Copied { attr, .. })) = (spoilt, outcome) {
            self.put_attr(None, attr, &spoilt);
        }
        self.over(&change.about);
        let Some(Aside { dir, mut inode, mut listed, changed }) = change.aside else { return };
        // What others of this session did meanwhile is not in it.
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
                // Whoever found it before this answer may have changed it since.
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
                self.forget_file(attr.ino);
                inode.size = inode.size.saturating_sub(1);
                inode.nlink = inode.nlink.saturating_sub(u32::from(attr.kind == Kind::Directory));
                touch(&mut inode, attr);
            }
            _ => return,
        }
        self.put_inode(dir, &inode);
        if let Some(dir) = self.dirs.get_mut(&dir) {
            dir.parent = Some(inode.parent);
            // Where a listing goes on it would miss what came before.
            dir.listed = if listed == Listed::All { listed } else { Listed::Not };
        }
    }

    /// The change is back, and has removed a directory at a time that nobody told. The names of the one above it are known, and
    /// what `stat` shows of that one is not.
    pub fn removed(&mut self, change: Change, ino: Ino) {
        self.over(&change.about);
        let Some(Aside { dir, inode, listed, changed }) = change.aside else { return };
        let Some(known) = self.dirs.get_mut(&dir).filter(|known| known.changed == changed) else { return };
        known.subdirs.remove(&ino);
        known.parent = Some(inode.parent);
        if listed == Listed::All {
            known.listed = listed;
        }
        self.above.remove(&ino);
    }

    fn over(&mut self, about: &BTreeSet<Subject>) {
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
        let unlinked = footprint.unlinks().flat_map(|(dir, name)| self.behind(dir, name));
        dirs.chain(footprint.changes.map(Subject::Inode)).chain(unlinked).collect()
    }

    /// What a name may stand for, of what is known.
    fn behind(&self, dir: Ino, name: &Name) -> Vec<Subject> {
        match self.named(dir, name) {
            Some(Dirent::Inode { ino, .. }) => vec![Subject::Inode(ino)],
            Some(Dirent::Junction(_)) => Vec::new(),
            None if self.dirs.get(&dir).is_some_and(|dir| dir.listed == Listed::All) => Vec::new(),
            // One of its files, or a directory that may be in it.
            None => {
                let files = self.dirs.get(&dir).into_iter().flat_map(|dir| &dir.files);
                let may_be_in = |known: &&Dir| known.parent.is_none_or(|parent| parent == dir);
                let dirs = self.dirs.iter().filter(|(_, known)| may_be_in(known)).map(|(ino, _)| ino);
                files.chain(dirs).map(|ino| Subject::Inode(*ino)).collect()
            }
        }
    }

    fn spoil(&mut self, subjects: &BTreeSet<Subject>) {
        for spoilt in self.asked.values_mut() {
            spoilt.extend(subjects);
        }
    }

    fn inode(&self, ino: Ino) -> Option<Inode> {
        records::inode_if(&self.memory.records, self.volume, ino).ok().flatten()
    }

    /// Takes a page of a directory's names.
    fn list(&mut self, dir: Ino, after: Option<&Name>, entries: &[ListedEntry], end: bool, spoilt: &BTreeSet<Subject>) {
        if after.is_none()
            && let Some(known) = self.dirs.get_mut(&dir)
        {
            let before = std::mem::take(&mut known.subdirs);
            self.forget_above(dir, before);
        }
        for ListedEntry { name, dirent, attr } in entries {
            self.put_name(dir, name, *dirent);
            if let Some(attr) = attr {
                self.put_attr(Some(dir), attr, spoilt);
            }
        }
        let Some(known) = self.dirs.get_mut(&dir) else { return };
        let goes_on = match (&known.listed, after) {
            (_, None) => true,
            (Listed::To(last), Some(after)) => last == after,
            (Listed::Not | Listed::All, Some(_)) => false,
        };
        if goes_on && known.listed != Listed::All {
            known.listed = match entries.last() {
                _ if end => Listed::All,
                Some(last) => Listed::To(last.name.clone()),
                None => Listed::Not,
            };
        }
    }

    /// Some are no longer known to be in a directory.
    fn forget_above(&mut self, dir: Ino, subdirs: BTreeSet<Ino>) {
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

    /// Keeps attributes that are leased: of a leased directory, and of a file that was found `under` a name in its directory,
    /// now or before.
    fn put_attr(&mut self, under: Option<Ino>, attr: &Attr, spoilt: &BTreeSet<Subject>) {
        if is_spoilt(attr, spoilt) {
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
            return self.forget_file(attr.ino);
        };
        dir.files.insert(attr.ino);
        let mut inode = from_attr(attr);
        match known.and_then(|_| self.inode(attr.ino)) {
            Some(known) if (known.version, known.generation) == (attr.version, attr.generation) => {
                inode.target = known.target;
            }
            _ => {
                self.forget_map(attr.ino);
                let whole = !matches!(attr.kind, Kind::File | Kind::Symlink);
                self.files.insert(attr.ino, (attr.parent, whole));
            }
        }
        self.put_inode(attr.ino, &inode);
    }

    /// Keeps the whole map of a file whose attributes are kept.
    fn put_map(&mut self, attr: &Attr, extents: &[Extent], spoilt: &BTreeSet<Subject>) {
        if attr.kind != Kind::File || is_spoilt(attr, spoilt) {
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

    fn forget_file(&mut self, ino: Ino) {
        let Some((dir, _)) = self.files.remove(&ino) else { return };
        if let Some(dir) = self.dirs.get_mut(&dir) {
            dir.files.remove(&ino);
        }
        self.memory.remove_all(keys::file_extents(self.volume, ino));
        self.memory.put(keys::inode(self.volume, ino), None);
    }

    /// Forgets the names that a file has in a directory.
    fn forget_names(&mut self, dir: Ino, file: Ino) {
        let (from, to) = keys::dirents(self.volume, dir, None);
        let is_other = |key: &Bytes, record: &Bytes| match records::born(key, record) {
            Ok(Dirent::Inode { ino, .. }) => ino != file,
            Ok(Dirent::Junction(_)) => true,
            Err(_) => false,
        };
        let names = self.memory.records.range(from..to).filter(|(key, record)| !is_other(key, record));
        for key in names.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.memory.put(key, None);
        }
    }

    fn forget_map(&mut self, ino: Ino) {
        if let Some((_, whole)) = self.files.get_mut(&ino)
            && std::mem::take(whole)
        {
            self.memory.remove_all(keys::file_extents(self.volume, ino));
        }
    }
}

/// Whether attributes may have changed since they were asked for. A file's are as sure as the names in its directory: others may
/// have changed both before it was leased.
fn is_spoilt(attr: &Attr, spoilt: &BTreeSet<Subject>) -> bool {
    let of_file = attr.kind != Kind::Directory;
    spoilt.contains(&Subject::Inode(attr.ino)) || of_file && spoilt.contains(&Subject::Names(attr.parent))
}

/// What a change of names does to the times of a directory: the entry's time, which the child got too.
fn touch(dir: &mut Inode, child: &Attr) {
    dir.version += 1;
    (dir.mtime, dir.ctime) = (child.ctime, child.ctime);
}
