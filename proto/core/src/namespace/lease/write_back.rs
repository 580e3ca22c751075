//! The write-back cache of a write-lease holder: the leased directories, with the changes made locally. It performs no
//! I/O. It decides which requests it can serve ([`WriteBackCache::route`]), serves them, and returns the mutations to
//! write back.

mod removal;

use std::collections::{BTreeMap, BTreeSet};

use super::memory::Memory;
use super::{Budget, Room, WriteBackContext, WriteBackItem, from_attr, placeholder_head};
use crate::codec;
use crate::entry::Cred;
use crate::ids::{ClientId, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::limits::{MAX_LEASES_AT_ONCE, MAX_WRITE_BACK_RECORDS};
use crate::name::XattrName;
use crate::namespace::fail::Fail;
use crate::namespace::footprint::WriteLeaseRule;
use crate::namespace::inode::{Attr, Extent, ExtentBody, Inode, Kind};
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::query::{self, Answer, Found, ListedEntry, Query};
use crate::namespace::records;
use crate::record::Head;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::ViewError;

/// How a request is routed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// It involves nothing leased: send it to the server.
    Away,
    /// It is confined to this leased directory's subtree: serve it locally.
    Here(Ino),
    /// Write through: it involves files under these leased directories that are not fully cached. Send it to the server
    /// after the pending write-backs, and cache the reply ([`WriteBackCache::learn`]). Never used for directories: the
    /// server would recall the lease from the client that is waiting for its reply.
    Through(Vec<Ino>),
    /// It cannot be served under these leases: release them first.
    Break(Vec<Ino>),
}

/// The result of applying a mutation locally.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "`Done` is the usual case, and is never stored")]
pub enum LocalResult {
    /// Applied: the outcome, the mutation to write back, and the number of records that it changes.
    Done(Outcome, Box<WriteBackItem>, usize),
    /// Rejected, with the error that the server would return.
    Refused(Refusal),
    /// It cannot be decided locally: proceed as for [`Route::Through`].
    Elsewhere,
}

/// One session's write-back cache for one volume.
#[derive(Debug)]
pub struct WriteBackCache {
    volume: VolumeId,
    client: ClientId,
    head: Head,
    memory: Memory,
    /// Maps each leased directory to its real parent.
    roots: BTreeMap<Ino, Ino>,
    /// The leased directories that were not empty when leased.
    adopted: BTreeSet<Ino>,
    /// The directories with a removal lease.
    for_removal: BTreeSet<Ino>,
    under: BTreeMap<Ino, CachedInode>,
    /// The inodes under each leased directory, itself first, so that releasing one lease does not scan the others.
    members: BTreeMap<Ino, Vec<Ino>>,
    /// Ranges of reserved, unused inode numbers.
    numbers: Vec<(Ino, Ino)>,
    /// The leases that have a reservation of quota.
    budgets: BTreeMap<Ino, Budget>,
}

/// The cache state of a leased directory, or of an inode under one.
#[derive(Clone, Copy, Debug)]
struct CachedInode {
    root: Ino,
    /// Whether the file's whole extent map, or the symlink's target, is cached.
    map: bool,
    /// It existed before the lease, so other clients may have it open.
    old: bool,
    /// It was changed locally.
    changed: bool,
}

impl WriteBackCache {
    /// An empty cache with no leases.
    pub fn new(volume: VolumeId, client: ClientId, space: SpaceId) -> WriteBackCache {
        let head = placeholder_head(space);
        let mut local = WriteBackCache {
            volume,
            client,
            head: head.clone(),
            memory: Memory::default(),
            roots: BTreeMap::new(),
            adopted: BTreeSet::new(),
            for_removal: BTreeSet::new(),
            under: BTreeMap::new(),
            members: BTreeMap::new(),
            numbers: Vec::new(),
            budgets: BTreeMap::new(),
        };
        local.memory.put(keys::head(volume), Some(codec::encode(&head)));
        local
    }

    /// Records a new lease, or more inode numbers for an existing one. [`WriteBackCache::adopt`] caches the directory's
    /// entries.
    pub fn lease(&mut self, dir: &Attr, first: Ino, numbers: u32) {
        self.numbers.push((first, Ino(first.0 + u64::from(numbers))));
        if !self.roots.contains_key(&dir.ino) {
            self.add_root(dir);
        }
    }

    fn add_root(&mut self, dir: &Attr) {
        self.roots.insert(dir.ino, dir.parent);
        self.add_member(dir.ino, CachedInode { root: dir.ino, map: false, old: false, changed: false });
        // Make it look like a child of the root, so that the loop check of a rename stops here.
        let inode = Inode { parent: Ino::ROOT, ..from_attr(dir) };
        self.put_inode(dir.ino, &inode);
    }

    /// Caches the complete listing of a newly leased directory. Returns false, and the lease is useless, if the cache
    /// cannot cover an entry, such as one that other clients could change without going through the directory.
    pub fn adopt(&mut self, dir: Ino, entries: &[ListedEntry]) -> bool {
        let own = |attr: &Attr| is_covered(dir, attr) && attr.xattr_list == 0;
        if !entries.iter().all(|entry| entry.attr.as_ref().is_some_and(own)) {
            return false;
        }
        self.add_entries(dir, entries);
        self.adopted.insert(dir);
        true
    }

    /// Caches existing entries, and the inodes of those that the lease covers.
    fn add_entries(&mut self, dir: Ino, entries: &[ListedEntry]) {
        for ListedEntry { name, dirent, attr } in entries {
            self.memory.put(keys::dirent(self.volume, dir, name), Some(codec::encode_born(self.head.epoch, dirent)));

            if let Some(attr) = attr.as_ref().filter(|attr| is_covered(dir, attr)) {
                self.put_inode(attr.ino, &from_attr(attr));
                self.add_member(attr.ino, CachedInode { root: dir, map: false, old: true, changed: false });
            }
        }
    }

    /// Adds to a lease's reservation. From then on, only mutations that fit into it are applied locally.
    pub fn reserve(&mut self, root: Ino, room: Room) {
        self.budgets.entry(root).or_default().add(room);
    }

    /// A lease's reservation, if it has one, even an empty one.
    pub fn budget(&mut self, root: Ino) -> Option<&mut Budget> {
        self.budgets.get_mut(&root)
    }

    /// The leases that should ask for more room.
    pub fn short_of_room(&self) -> impl Iterator<Item = Ino> {
        self.budgets.iter().filter(|(_, budget)| budget.is_short()).map(|(root, _)| *root)
    }

    /// The leased directories.
    pub fn roots(&self) -> Vec<Ino> {
        self.roots.keys().copied().collect()
    }

    /// Whether a leased directory was not empty when it was leased.
    pub fn is_adopted(&self, root: Ino) -> bool {
        self.adopted.contains(&root)
    }

    /// The empty leased directories in `parent`.
    pub fn empty_in(&self, parent: Ino) -> Vec<Ino> {
        let in_it = self.roots.iter().filter(|(_, above)| **above == parent).map(|(ino, _)| *ino);
        in_it.filter(|ino| self.empty(*ino).is_some()).collect()
    }

    /// The attributes of a leased directory, if it is empty.
    pub fn empty(&self, root: Ino) -> Option<Attr> {
        self.roots.contains_key(&root).then(|| self.attr(root)).flatten().filter(|attr| attr.size == 0)
    }

    /// Whether an inode was created under its current lease, so that writes to it may be deferred with the lease.
    pub fn is_new(&self, ino: Ino) -> bool {
        self.under.get(&ino).is_some_and(|under| !under.old)
    }

    /// The leased directory that covers an inode.
    pub fn root_of(&self, ino: Ino) -> Option<Ino> {
        self.under.get(&ino).map(|under| under.root)
    }

    /// A leased directory and all directories created under it; empty if it is not leased.
    pub fn dirs_under(&self, root: Ino) -> Vec<Ino> {
        let under = self.members.get(&root).into_iter().flatten().copied();
        under.filter(|ino| self.attr(*ino).is_some_and(|attr| attr.kind == Kind::Directory && attr.nlink > 0)).collect()
    }

    /// The number of reserved inode numbers left.
    pub fn numbers_left(&self) -> u64 {
        self.numbers.iter().map(|(from, to)| to.0 - from.0).sum()
    }

    /// Approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        self.memory.bytes
    }

    /// Drops a lease and everything cached under it.
    pub fn release(&mut self, root: Ino) {
        self.roots.remove(&root);
        self.adopted.remove(&root);
        self.for_removal.remove(&root);
        self.budgets.remove(&root);
        for ino in self.members.remove(&root).unwrap_or_default() {
            self.invalidate_map(ino);
            self.under.remove(&ino);
            for bounds in [keys::dirents(self.volume, ino, None), keys::xattrs(self.volume, ino)] {
                self.memory.remove_all(bounds);
            }
            self.memory.put(keys::inode(self.volume, ino), None);
        }
    }

    /// Evicts the extent maps of files, to free their inline data; later reads go to the server. The files in `keep`
    /// are skipped, because the server does not have all their changes yet.
    pub fn forget_maps(&mut self, keep: &BTreeSet<Ino>) {
        let known = |(ino, under): (&Ino, &CachedInode)| {
            (under.map && !keep.contains(ino) && self.is_file(*ino)).then_some(*ino)
        };
        let gone: Vec<Ino> = self.under.iter().filter_map(known).collect();
        for ino in gone {
            self.invalidate_map(ino);
        }
    }

    /// Routes a mutation.
    pub fn route(&self, op: &Op) -> Route {
        let footprint = op.footprint();
        if let WriteLeaseRule::Copy { volume, source } = footprint.write_lease {
            return self.route_copy((volume == self.volume).then_some(source).into_iter().chain(footprint.changes));
        }
        let touched = footprint.dirs().chain(footprint.inode());
        let roots: BTreeSet<Option<Ino>> = touched.map(|ino| self.root_of(ino)).collect();
        let mut roots = roots.into_iter();
        let root = match (roots.next().flatten(), roots.next()) {
            (None, None) => return Route::Away,
            (Some(root), None) => root,
            (one, other) => return Route::Break(one.into_iter().chain(other.flatten()).collect()),
        };
        if self.is_for_removal(root) && op.removes_from().is_none() {
            return Route::Break(vec![root]);
        }
        // Other clients may have inodes of an adopted directory open, so those stay in it, and their data is written
        // through the group.
        if footprint.crosses_directories() && self.is_adopted(root) {
            return Route::Break(vec![root]);
        }
        match (footprint.write_lease, footprint.inode()) {
            (WriteLeaseRule::WriteBack, _) => Route::Here(root),
            (_, Some(ino)) if self.is_old(ino) => Route::Break(vec![root]),
            (WriteLeaseRule::WriteBackIfMapped, Some(ino)) if self.is_file(ino) && !self.knows_map(ino) => {
                Route::Through(vec![root])
            }
            (WriteLeaseRule::WriteBackIfNew | WriteLeaseRule::WriteBackIfMapped, _) => Route::Here(root),
            (WriteLeaseRule::WriteThrough, Some(ino)) if self.is_file(ino) => Route::Through(vec![root]),
            (WriteLeaseRule::WriteThrough | WriteLeaseRule::Copy { .. } | WriteLeaseRule::Release, _) => {
                Route::Break(vec![root])
            }
        }
    }

    fn route_copy(&self, files: impl Iterator<Item = Ino>) -> Route {
        let (leased, roots): (Vec<Ino>, Vec<Ino>) = files.filter_map(|ino| Some((ino, self.root_of(ino)?))).unzip();
        match leased.iter().all(|ino| self.is_file(*ino) && self.is_new(*ino)) {
            _ if roots.is_empty() => Route::Away,
            true => Route::Through(roots),
            false => Route::Break(roots),
        }
    }

    /// Routes a query.
    pub fn route_query(&self, query: &Query) -> Route {
        let (ino, of_content) = match query {
            Query::Lookup { parent, .. } => (*parent, false),
            Query::Readdir { dir, .. } => (*dir, false),
            Query::Open { ino, .. } | Query::Map { ino, .. } => (*ino, true),
            Query::Readlink { ino } => (*ino, true),
            Query::GetXattr { ino, .. } | Query::ListXattr { ino } if self.lacks_xattrs(*ino) => return Route::Away,
            Query::Getattr { ino }
            | Query::GetXattr { ino, .. }
            | Query::ListXattr { ino }
            | Query::Access { ino, .. } => (*ino, false),
            // Only the group knows about conflicting locks, and its reply may be slow.
            Query::Statfs | Query::Obstacle { .. } => return Route::Away,
            Query::Contents { .. }
            | Query::At { .. }
            | Query::Snapshots { .. }
            | Query::Snapshot { .. }
            | Query::Schedule
            | Query::Usage
            | Query::OnlyIn { .. }
            | Query::Mirrors
            | Query::Changes { .. } => return Route::Away,
        };
        match self.under.get(&ino) {
            None => Route::Away,
            Some(under) if of_content && !under.map && self.has_content(ino) => match under.old && !under.changed {
                true => Route::Away,
                false => Route::Through(vec![under.root]),
            },
            Some(under) => Route::Here(under.root),
        }
    }

    /// Applies a mutation that [`WriteBackCache::route`] routed to [`Route::Here`].
    pub fn apply(&mut self, root: Ino, now: Timestamp, cred: &Cred, op: &Op) -> LocalResult {
        let makes = op.footprint().creates_in().is_some();
        let new_ino = makes.then(|| self.numbers.first().map(|(from, _)| *from)).flatten();
        let item = WriteBackItem { root, new_ino, time: now, cred: cred.clone(), op: op.clone() };
        // Assume the fullest possible batch, so that anything that fits here also fits when the group applies it.
        let used = MAX_WRITE_BACK_RECORDS + MAX_LEASES_AT_ONCE + 1;
        let here = WriteBackContext {
            view: &self.memory.records,
            volume: self.volume,
            head: &self.head,
            client: self.client,
            used,
        };
        let made = match here.run(now, &item) {
            Ok(made) => made,
            // The server takes over if the operation needs several commands, or if no inode number is left.
            Err(Fail::Unfinished(_)) => return LocalResult::Elsewhere,
            Err(Fail::Refused(Refusal::Invalid { .. })) if makes && new_ino.is_none() => return LocalResult::Elsewhere,
            Err(Fail::Refused(Refusal::CutPending { .. })) => return LocalResult::Elsewhere,
            Err(Fail::Refused(refusal)) => return LocalResult::Refused(refusal),
            // A record is not cached.
            Err(Fail::View(_)) => return LocalResult::Elsewhere,
        };
        let weight = made.changes.len();
        if weight > MAX_WRITE_BACK_RECORDS {
            return LocalResult::Elsewhere;
        }
        let growth = Room::growth(&self.head, &made.head);
        if self.budgets.get_mut(&root).is_some_and(|budget| !budget.spend(op.footprint().inode(), growth)) {
            return LocalResult::Elsewhere;
        }
        self.head = made.head;
        for (key, value) in made.changes {
            if keys::is_of_volume(&key)
                && let Ok((ino, [])) = keys::ino_and_rest(&key)
                && let Some(under) = self.under.get_mut(&ino)
            {
                under.changed = true;
            }
            if keys::is_of_volume(&key) || keys::is_chunk(&key) {
                self.memory.put(key, value);
            }
        }
        if let Outcome::Created { attr, fresh: true } = &made.outcome {
            let map = matches!(attr.kind, Kind::File | Kind::Symlink);
            self.add_member(attr.ino, CachedInode { root, map, old: false, changed: true });
            if let Some((from, to)) = self.numbers.first_mut() {
                from.0 += 1;
                if from == to {
                    self.numbers.remove(0);
                }
            }
        }
        let outcome = match made.outcome {
            Outcome::Attr(attr) => Outcome::Attr(self.with_real_parent(attr)),
            Outcome::Removed { attr } => Outcome::Removed { attr: self.with_real_parent(attr) },
            outcome => outcome,
        };
        LocalResult::Done(outcome, Box::new(item), weight)
    }

    /// Answers a query that [`WriteBackCache::route_query`] routed to [`Route::Here`].
    ///
    /// # Errors
    /// The inner error is the one that the server would return. The outer error means that a record is not cached.
    pub fn query(&self, cred: &Cred, query: &Query) -> Result<Result<Answer, Refusal>, ViewError> {
        match query::answer(&self.memory.records, self.volume, ClientId(0), cred, query) {
            Ok(answer) => Ok(Ok(self.restore_parents(answer))),
            Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
            Err(Fail::View(error)) => Err(error),
        }
    }

    /// Overrides the attributes of leased inodes in a server's answer with the cached ones.
    pub fn correct(&self, answer: Answer) -> Answer {
        let newer = |attr: Attr| self.attr(attr.ino).unwrap_or(attr);
        match answer {
            Answer::Found(Found::Inode(attr)) => Answer::Found(Found::Inode(newer(attr))),
            Answer::Entries { mut entries, end, dir } => {
                for entry in &mut entries {
                    entry.attr = entry.attr.take().map(newer);
                }
                Answer::Entries { entries, end, dir }
            }
            Answer::Map { attr, extents, more_from } => Answer::Map { attr: newer(attr), extents, more_from },
            answer => answer,
        }
    }

    /// Caches the attributes that a write-through request returned. They reflect all earlier write-backs.
    pub fn learn(&mut self, attr: &Attr) {
        if !self.under.contains_key(&attr.ino) || attr.kind != Kind::File {
            return;
        }
        self.invalidate_map(attr.ino);
        // A write-through changes the content, so the server has dropped the file's capabilities.
        self.memory.put(keys::xattr(self.volume, attr.ino, &XattrName::capability()), None);
        if matches!(records::inode_if(&self.memory.records, self.volume, attr.ino), Ok(Some(_))) {
            self.put_inode(attr.ino, &from_attr(attr));
        }
    }

    /// The cached attributes of an inode.
    fn attr(&self, ino: Ino) -> Option<Attr> {
        let under = self.under.contains_key(&ino);
        let inode =
            under.then(|| records::inode_if(&self.memory.records, self.volume, ino)).and_then(Result::ok).flatten()?;
        Some(self.with_real_parent(records::attr(self.volume, ino, &inode)))
    }

    /// Restores the real parent of a leased directory.
    fn with_real_parent(&self, attr: Attr) -> Attr {
        match self.roots.get(&attr.ino) {
            Some(parent) => Attr { parent: *parent, ..attr },
            None => attr,
        }
    }

    fn restore_parents(&self, answer: Answer) -> Answer {
        match answer {
            Answer::Attr(attr) => Answer::Attr(self.with_real_parent(attr)),
            Answer::Found(Found::Inode(attr)) => Answer::Found(Found::Inode(self.with_real_parent(attr))),
            Answer::Entries { mut entries, end, dir } => {
                for entry in &mut entries {
                    entry.attr = entry.attr.take().map(|attr| self.with_real_parent(attr));
                }
                Answer::Entries { entries, end, dir: self.with_real_parent(dir) }
            }
            answer => answer,
        }
    }

    fn is_file(&self, ino: Ino) -> bool {
        self.attr(ino).is_some_and(|attr| attr.kind == Kind::File)
    }

    fn has_content(&self, ino: Ino) -> bool {
        self.attr(ino).is_some_and(|attr| matches!(attr.kind, Kind::File | Kind::Symlink))
    }

    fn is_old(&self, ino: Ino) -> bool {
        self.under.get(&ino).is_some_and(|under| under.old)
    }

    fn knows_map(&self, ino: Ino) -> bool {
        self.under.get(&ino).is_some_and(|under| under.map)
    }

    /// Adds an inode to a lease. It stays a member until the lease ends.
    fn add_member(&mut self, ino: Ino, under: CachedInode) {
        self.members.entry(under.root).or_default().push(ino);
        self.under.insert(ino, under);
    }

    fn invalidate_map(&mut self, ino: Ino) {
        let Some(under) = self.under.get_mut(&ino) else { return };
        if !std::mem::take(&mut under.map) {
            return;
        }
        // Includes older generations, because no background step removes them from the cache.
        let range = keys::file_extents(self.volume, ino);
        let mut chunks = BTreeSet::new();
        for (key, value) in self.memory.records.range(range) {
            if let Ok(Extent { body: ExtentBody::Chunk { chunk, .. }, .. }) = records::born(key, value) {
                chunks.insert(chunk);
            }
        }
        for chunk in chunks {
            self.memory.put(keys::chunk(self.head.space, chunk), None);
        }
        self.memory.remove_all(keys::file_extents(self.volume, ino));
    }

    fn put_inode(&mut self, ino: Ino, inode: &Inode) {
        self.memory.put(keys::inode(self.volume, ino), Some(codec::encode_born(self.head.epoch, inode)));
    }
}

/// Whether other clients can change an entry of `dir` only after a recall of the lease on `dir`.
fn is_covered(dir: Ino, attr: &Attr) -> bool {
    attr.kind != Kind::Directory && attr.nlink == 1 && attr.parent == dir
}
