//! READDIR and READDIRPLUS. An open directory buffers one page of entries from the server, and returns them in the
//! pieces that the kernel requests.
//!
//! Once the end of the directory has been fetched, no new entry is returned. POSIX would allow it, but of files created
//! in sequence the reader could see later ones and miss an earlier one that sorts before its position. Table formats
//! treat a log with such a gap as corrupt.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use weft_client::{Dirent, Ino, Kind, ListedEntry, Name, Refusal, Volume};

use super::names::cross;
use super::shm::is_shm;
use super::{AtimePolicy, FsResult, MAX_ATTEMPTS, State};
use crate::cursor::{AFTER_DOT, AFTER_DOT_DOT, Cursor, START};
use crate::handles::OpenDir;
use crate::inodes::{InodeRef, Tick, broken_junction, st_ino};
use crate::request::{DirItem, Errno, HandleId, Listing, NodeId, Opened, Process, Ttl};

/// Entries fetched in one query.
const FETCH: u32 = 1024;

/// The read position and the buffered entries of an open directory.
#[derive(Default)]
pub(crate) struct DirState {
    cursor: Cursor,
    /// The offset at which `fetched` begins.
    at: u64,
    /// The name that precedes `fetched`.
    after: Option<Name>,
    fetched: VecDeque<ListedEntry>,
    /// When and how `fetched` was requested.
    asked: Option<FetchInfo>,
    /// Whether `fetched` reaches the end of the directory.
    end: bool,
    /// The directory's parent, known after the first query.
    parent: Option<Ino>,
}

#[derive(Clone, Copy)]
struct FetchInfo {
    at: Instant,
    tick: Tick,
    plus: bool,
}

impl DirState {
    /// Moves to an offset. Sequential reading keeps the buffer.
    fn seek(&mut self, offset: u64) {
        if offset == START {
            self.drop_fetched();
            self.cursor.rewind();
            self.after = None;
        } else if offset != self.at {
            self.drop_fetched();
            self.after = self.cursor.find(offset);
        }
        self.at = offset;
    }

    fn drop_fetched(&mut self) {
        self.fetched.clear();
        self.asked = None;
        self.end = false;
    }
}

impl State {
    pub(super) fn opendir(&self, process: Process, node: NodeId, flags: i32) -> FsResult<Opened> {
        let place = self.inode_ref(node)?;
        let noted = self.notes_reads(&place.volume, flags) && *self.atime_policy.lock() == AtimePolicy::All;
        let dir = OpenDir { node, cred: self.cred(process), noted, state: tokio::sync::Mutex::default() };
        let handle = self.handles.open_dir(dir);
        Ok(Opened { handle, keep_cache: false, no_flush: false, direct: false })
    }

    pub(super) async fn readdir(
        &self,
        handle: HandleId,
        offset: u64,
        plus: bool,
        listing: &mut dyn Listing,
    ) -> FsResult<()> {
        let dir = self.handles.dir(handle).ok_or(Errno(libc::EBADF))?;
        let place = self.inode_ref(dir.node)?;
        let mut state = dir.state.lock().await;
        let state = &mut *state;
        state.seek(offset);
        let bare = plus
            && offset == START
            && self.readdirplus.omit_attributes(dir.node, self.inodes.names(dir.node), Instant::now());
        let plus = plus && !bare;
        if state.at == START {
            let item = dot(b".", AFTER_DOT, self.shown_ino(dir.node));
            if !listing.add(&item) {
                return Ok(());
            }
            state.at = AFTER_DOT;
        }
        if state.at == AFTER_DOT {
            let item = dot(b"..", AFTER_DOT_DOT, self.parent_ino(&dir, &place, state, plus).await?);
            if !listing.add(&item) {
                return Ok(());
            }
            state.at = AFTER_DOT_DOT;
        }
        if bare {
            // The kernel asks for the rest with a plain READDIR, unless the names are looked up meanwhile.
            return Ok(());
        }
        let mut added = false;
        let mut refetched = 0;
        while !(state.end && state.fetched.is_empty()) {
            // Names alone are copied without waiting, so one check serves the whole reply.
            let is_checked = added && !plus && !state.fetched.is_empty();
            if !is_checked && !self.current(&dir, state, plus) {
                if added {
                    // Return the entries so far; the kernel will request the rest.
                    return Ok(());
                }
                self.fetch(&dir, &place, state, plus).await?;
            }
            let Some(entry) = state.fetched.front() else { continue };
            let next = if state.at < AFTER_DOT_DOT { AFTER_DOT_DOT } else { state.cursor.next() };
            // An inode that changes faster than it can be fetched is listed without attributes; a lookup will supply
            // them.
            let with_attributes = plus && refetched < MAX_ATTEMPTS;
            let shown = match self.item(&dir, &place, state, entry, next, with_attributes).await? {
                Converted::Item(shown) => shown,
                Converted::Stale => {
                    refetched += 1;
                    state.asked = None;
                    continue;
                }
                Converted::Gone => {
                    state.pass();
                    continue;
                }
            };
            if !listing.add(&shown.item) {
                return Ok(());
            }
            (added, refetched) = (true, 0);
            if let (Some(LookedUp { node, place, above }), Some((attr, _))) = (shown.looked_up, &shown.item.attr) {
                self.inodes.looked_up(node, &place, above);
                self.inodes.sent_attributes(node, attr);
                if is_shm(&shown.item.name) {
                    self.inodes.mark_shm(node);
                }
            }
            state.pass();
            if let Some(name) = &state.after {
                state.at = state.cursor.issue(name);
            }
        }
        Ok(())
    }

    /// Whether the buffer is still usable: it is no older than the TTL, has attributes if they are needed, and no entry
    /// was changed through this mount since.
    fn current(&self, dir: &OpenDir, state: &DirState, plus: bool) -> bool {
        let Some(asked) = state.asked else { return false };
        !state.fetched.is_empty()
            && (asked.plus || !plus)
            && asked.at.elapsed() < self.ttl.max(Duration::from_millis(100))
            && self.inodes.names_unchanged_since(dir.node, asked.tick)
    }

    async fn fetch(&self, dir: &OpenDir, place: &InodeRef<Volume>, state: &mut DirState, plus: bool) -> FsResult<()> {
        let mut asked = FetchInfo { at: Instant::now(), tick: self.inodes.now(), plus };
        let left: Option<BTreeSet<Name>> = state.end.then(|| state.fetched.drain(..).map(|entry| entry.name).collect());
        state.drop_fetched();
        match place.volume.readdir(&dir.cred, place.ino, state.after.clone(), FETCH, plus).await {
            Ok(listing) => {
                if dir.noted {
                    self.atimes.note(&place.volume, &dir.cred, &listing.dir);
                }
                asked.at = listing.asked;
                state.parent = Some(listing.dir.parent);
                state.fetched = listing.entries.into();
                state.fetched.retain(|entry| left.as_ref().is_none_or(|left| left.contains(&entry.name)));
                state.end = listing.end;
            }
            // A directory that was removed while open is empty.
            Err(error) if matches!(error.refusal(), Some(Refusal::NoInode { .. })) => state.end = true,
            Err(error) => return Err(error.into()),
        }
        state.asked = Some(asked);
        Ok(())
    }

    async fn parent_ino(
        &self,
        dir: &OpenDir,
        place: &InodeRef<Volume>,
        state: &mut DirState,
        plus: bool,
    ) -> FsResult<u64> {
        if place.ino == Ino::ROOT || dir.node == NodeId::ROOT {
            return Ok(self.shown_ino(self.inodes.above(dir.node).unwrap_or(dir.node)));
        }
        if state.parent.is_none() {
            self.fetch(dir, place, state, plus).await?;
        }
        Ok(st_ino(place.volume.view(), state.parent.unwrap_or(place.ino)))
    }

    /// Converts an entry for the kernel.
    async fn item(
        &self,
        dir: &OpenDir,
        place: &InodeRef<Volume>,
        state: &DirState,
        entry: &ListedEntry,
        next: u64,
        plus: bool,
    ) -> FsResult<Converted> {
        let name = entry.name.to_bytes();
        if let Some(st_ino) = self.snapshot_ino(&place.volume, entry)? {
            return Ok(Converted::plain(DirItem { name, next, st_ino, kind: Kind::Directory, attr: None }));
        }
        if !plus && let Dirent::Inode { ino, kind } = entry.dirent {
            let st_ino = st_ino(place.volume.view(), ino);
            return Ok(Converted::plain(DirItem { name, next, st_ino, kind, attr: None }));
        }

        let asked_now = Instant::now();
        let (volume, attr, above) = match entry.dirent {
            Dirent::Inode { ino, .. } => match &entry.attr {
                Some(attr) => (place.volume.clone(), attr.clone(), None),
                None => match place.volume.getattr(&dir.cred, ino).await {
                    Ok(attr) => (place.volume.clone(), attr, None),
                    Err(error) if matches!(error.refusal(), Some(Refusal::NoInode { .. })) => {
                        return Ok(Converted::Gone);
                    }
                    Err(error) => return Err(error.into()),
                },
            },
            Dirent::Junction(slot) => {
                match cross(&dir.cred, &place.volume, slot).await {
                    Ok((volume, attr, _)) => (volume, attr, Some(dir.node)),
                    Err(errno) => {
                        // An unreachable volume must not make the parent directory unreadable.
                        tracing::debug!(?slot, ?errno, "could not follow a junction");
                        let st_ino = broken_junction(slot.slot.0);
                        let kind = Kind::Directory;
                        return Ok(Converted::plain(DirItem { name, next, st_ino, kind, attr: None }));
                    }
                }
            }
        };
        let child = self.inodes.node(volume.view(), attr.ino);
        let st_ino = st_ino(volume.view(), attr.ino);
        let kind = attr.kind;
        if !plus || child == NodeId::ROOT {
            return Ok(Converted::plain(DirItem { name, next, st_ino, kind, attr: None }));
        }
        let Some(asked) = state.asked else { return Ok(Converted::Stale) };
        if above.is_none() && !self.inodes.unchanged_since(child, asked.tick) {
            return Ok(Converted::Stale);
        }
        self.reconcile(child, &attr).await;
        let ttl = match above {
            None => Ttl {
                name: self.name_ttl(dir.node, &name, place, &attr, asked.at),
                attr: self.attr_ttl(child, &volume, &attr, asked.at),
            },
            Some(_) => Ttl { name: Duration::ZERO, attr: self.attr_ttl(child, &volume, &attr, asked_now) },
        };
        let attr = self.show(volume.view(), attr);
        let place = InodeRef { volume: volume.unfenced(), ino: attr.ino };
        let looked_up = Some(LookedUp { node: child, place, above });
        Ok(Converted::Item(Box::new(ConvertedItem {
            item: DirItem { name, next, st_ino, kind, attr: Some((attr, ttl)) },
            looked_up,
        })))
    }
}

impl DirState {
    /// Advances past the first buffered entry.
    fn pass(&mut self) {
        if let Some(entry) = self.fetched.pop_front() {
            self.after = Some(entry.name);
        }
    }
}

enum Converted {
    Item(Box<ConvertedItem>),
    /// Its attributes predate a mutation through this mount.
    Stale,
    /// It was removed.
    Gone,
}

struct ConvertedItem {
    item: DirItem,
    looked_up: Option<LookedUp>,
}

/// The lookup to count once the entry has been added to the reply.
struct LookedUp {
    node: NodeId,
    place: InodeRef<Volume>,
    above: Option<NodeId>,
}

impl Converted {
    fn plain(item: DirItem) -> Converted {
        Converted::Item(Box::new(ConvertedItem { item, looked_up: None }))
    }
}

fn dot(name: &'static [u8], next: u64, st_ino: u64) -> DirItem {
    DirItem { name: bytes::Bytes::from_static(name), next, st_ino, kind: Kind::Directory, attr: None }
}
