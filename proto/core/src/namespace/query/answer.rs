//! Query execution.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{Answer, Found, ListedEntry, Query, VolumeUse};
use crate::access::{self, EXECUTE, READ, WRITE};
use crate::entry::Cred;
use crate::ids::{ClientId, Ino, VolumeId};
use crate::keys;
use crate::limits::{MAX_CONTENTS, MAX_CONTENTS_NAMES, MAX_MAP, MAX_READDIR, OPEN_MAP};
use crate::name::{Name, XattrName};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Extent, ExtentBody, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::lease::{self, Intent};
use crate::namespace::lock::{self, LockRequest};
use crate::namespace::ops::{acl, xattr};
use crate::namespace::records::{self, attr};
use crate::namespace::tx::check_unsealed;
use crate::namespace::{atime, snapshot, usage};
use crate::record::Head;
use crate::refusal::Refusal;
use crate::span::Span;
use crate::view::{View, ViewError};

/// Answers a query on a volume of the group.
pub(crate) fn answer(
    view: &dyn View,
    volume: VolumeId,
    client: ClientId,
    cred: &Cred,
    query: &Query,
) -> Result<Answer, Fail> {
    if let Some(answer) = snapshot::answer(view, volume, cred, query)? {
        return Ok(answer);
    }
    let head = records::head(view, volume)?;
    if matches!(query, Query::Usage) {
        return Ok(Answer::Usage(Box::new(usage::of(view, volume, &head)?)));
    }
    if head.shown > snapshot::NONE {
        return snapshot::answer_mirrored(view, volume, cred, &head, query);
    }
    let ask = QueryContext { view, volume, client, cred, separate_atimes: atime::stored_separately(&head) };
    match head.origin {
        None => answer_by(&ask, &head, query),
        Some(_) => answer_by(&QueryContext { view: &Layers::now(view, volume, &head)?, ..ask }, &head, query),
    }
}

/// Answers a query from a self-contained view, such as a snapshot or a client's cache, without adding layers or atimes.
pub(crate) fn answer_from(
    view: &dyn View,
    head: &Head,
    volume: VolumeId,
    client: ClientId,
    cred: &Cred,
    query: &Query,
) -> Result<Answer, Fail> {
    answer_by(&QueryContext { view, volume, client, cred, separate_atimes: false }, head, query)
}

fn answer_by(ask: &QueryContext<'_>, head: &Head, query: &Query) -> Result<Answer, Fail> {
    let QueryContext { view, volume, client, cred, .. } = *ask;
    match query {
        Query::Lookup { parent, name } => ask.lookup(*parent, name),
        Query::Getattr { ino } => Ok(Answer::Attr(attr(volume, *ino, &ask.inode(*ino)?))),
        Query::Open { ino, read, write } => ask.open(*ino, *read, *write),
        Query::Readdir { dir, after, limit, with_attrs } => ask.readdir(*dir, after.as_ref(), *limit, *with_attrs),
        Query::Contents { dir, after } => ask.contents(*dir, after.as_ref()),
        Query::Readlink { ino } => ask.readlink(*ino),
        // Read permission was checked at open.
        Query::Map { ino, offset, limit } => ask.map(*ino, &ask.inode(*ino)?, *offset, *limit),
        Query::GetXattr { ino, name } => ask.get_xattr(*ino, name),
        Query::ListXattr { ino } => ask.list_xattr(*ino),
        Query::Statfs => Ok(Answer::Statfs(VolumeUse {
            bytes: head.bytes,
            inodes: head.inodes,
            max_bytes: head.max_bytes,
            max_inodes: head.max_inodes,
        })),
        Query::Access { ino, mask } => {
            may(cred, &ask.inode(*ino)?, *mask)?;
            Ok(Answer::Done)
        }
        Query::Obstacle { ino, lock, .. } => {
            ask.inode(*ino)?;
            let found = lock::conflicting_locks(view, &LockRequest { volume, ino: *ino, client, lock: *lock })??;
            Ok(Answer::Obstacle(found.first().copied()))
        }
        Query::At { .. }
        | Query::Snapshots { .. }
        | Query::Snapshot { .. }
        | Query::Schedule
        | Query::Usage
        | Query::OnlyIn { .. }
        | Query::Changes { .. }
        | Query::Mirrors => unreachable!("handled by the caller"),
    }
}

struct QueryContext<'a> {
    view: &'a dyn View,
    volume: VolumeId,
    client: ClientId,
    cred: &'a Cred,
    /// Whether to merge separately stored atimes.
    separate_atimes: bool,
}

impl QueryContext<'_> {
    fn inode(&self, ino: Ino) -> Result<Inode, Fail> {
        let inode = records::inode(self.view, self.volume, ino)?;
        self.guard(ino, &inode)?;
        self.with_atime(ino, inode)
    }

    fn with_atime(&self, ino: Ino, mut inode: Inode) -> Result<Inode, Fail> {
        if self.separate_atimes {
            atime::merge_into(self.view, self.volume, ino, &mut inode)?;
        }
        Ok(inode)
    }

    /// Reads the inode of an entry in `dir`. The caller has already checked the leases on `dir`.
    fn named_inode(&self, dir: Ino, ino: Ino) -> Result<Inode, Fail> {
        let inode = records::named_inode(self.view, self.volume, ino)?;
        if !lease::is_covered(dir, &inode) {
            self.guard(ino, &inode)?;
        }
        self.with_atime(ino, inode)
    }

    /// Fails if another client holds a write lease on the inode, because only that client knows its current state.
    fn guard(&self, ino: Ino, inode: &Inode) -> Result<(), Fail> {
        match self.client {
            ClientId(0) => Ok(()),
            client => {
                let intent = Intent { client, changes: false, bypasses_cache: false };
                lease::guard(self.view, self.volume, ino, inode, intent)
            }
        }
    }

    fn directory(&self, ino: Ino) -> Result<Inode, Fail> {
        let inode = self.inode(ino)?;
        if inode.kind == Kind::Directory { Ok(inode) } else { Err(Refusal::NotDirectory { ino }.into()) }
    }

    fn lookup(&self, parent: Ino, name: &Name) -> Result<Answer, Fail> {
        let dir = self.directory(parent)?;
        access::may(self.cred, &dir, EXECUTE)?;
        match records::dirent(self.view, self.volume, parent, name)? {
            None => Err(Refusal::NoEntry.into()),
            Some(Dirent::Junction(slot)) => Ok(Answer::Found(Found::Junction(slot))),
            Some(Dirent::Inode { ino, .. }) => {
                let inode = self.named_inode(parent, ino)?;
                Ok(Answer::Found(Found::Inode(attr(self.volume, ino, &inode))))
            }
        }
    }

    fn open(&self, ino: Ino, read: bool, write: bool) -> Result<Answer, Fail> {
        let inode = self.inode(ino)?;
        may(self.cred, &inode, if read { READ } else { 0 } | if write { WRITE } else { 0 })?;
        if inode.kind == Kind::Directory && write {
            return Err(Refusal::IsDirectory { ino }.into());
        }
        self.map(ino, &inode, 0, OPEN_MAP)
    }

    /// Extents up to the end of the file. This excludes those past a pending truncation, because the size never exceeds
    /// `cut_at`.
    fn map(&self, ino: Ino, inode: &Inode, offset: u64, limit: u32) -> Result<Answer, Fail> {
        let limit = limit.clamp(1, MAX_MAP) as usize;
        let whole = Span { start: 0, end: inode.size };
        let mut extents = Vec::new();
        let mut more_from = None;
        if inode.kind == Kind::File && offset < inode.size {
            records::extents(self.view, self.volume, ino, inode.generation, offset, |extent| {
                if extent.offset >= whole.end {
                    return ControlFlow::Break(());
                }
                if extents.len() == limit {
                    more_from = Some(extent.offset.max(offset));
                    return ControlFlow::Break(());
                }
                extents.push(extent.slice(whole));
                ControlFlow::Continue(())
            })?;
        }
        Ok(Answer::Map { attr: attr(self.volume, ino, inode), extents, more_from })
    }

    fn readdir(&self, dir_ino: Ino, after: Option<&Name>, limit: u32, with_attrs: bool) -> Result<Answer, Fail> {
        let dir = self.directory(dir_ino)?;
        access::may(self.cred, &dir, READ)?;
        let limit = limit.clamp(1, MAX_READDIR) as usize;
        let mut entries = Vec::new();
        let mut end = true;
        records::scan(self.view, keys::dirents(self.volume, dir_ino, after), |key, value| {
            if entries.len() == limit {
                end = false;
                return Ok(ControlFlow::Break(()));
            }
            let dirent = records::born(key, value)?;
            let (_, rest) = keys::ino_and_rest(key).map_err(|err| records::damaged(key, &err))?;
            let name = keys::name_rest(rest).map_err(|err| records::damaged(key, &err))?;
            let name = Name::parse(Bytes::copy_from_slice(name))
                .map_err(|err| ViewError(format!("record {key:02x?}: {err}")))?;
            entries.push(ListedEntry { name, dirent, attr: None });
            Ok(ControlFlow::Continue(()))
        })?;
        // Names need read permission on the directory; attributes also need search permission.
        if with_attrs && access::verdict(self.cred, (&dir).into(), EXECUTE).is_allowed() {
            for entry in &mut entries {
                if let Dirent::Inode { ino, .. } = entry.dirent {
                    let inode = self.named_inode(dir_ino, ino)?;
                    entry.attr = Some(attr(self.volume, ino, &inode));
                }
            }
        }
        Ok(Answer::Entries { entries, end, dir: attr(self.volume, dir_ino, &dir) })
    }

    /// The attributes and maps of a directory's files with short extent maps, up to the size limit of one answer.
    fn contents(&self, dir_ino: Ino, after: Option<&Name>) -> Result<Answer, Fail> {
        let dir = self.directory(dir_ino)?;
        access::may(self.cred, &dir, READ | EXECUTE)?;
        let mut names = Vec::new();
        records::scan(self.view, keys::dirents(self.volume, dir_ino, after), |key, value| {
            let (_, rest) = keys::ino_and_rest(key).map_err(|err| records::damaged(key, &err))?;
            let name = keys::name_rest(rest).map_err(|err| records::damaged(key, &err))?;
            let dirent: Dirent = records::born(key, value)?;
            names.push((Bytes::copy_from_slice(name), dirent));
            let full = names.len() == MAX_CONTENTS_NAMES;
            Ok(if full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        let mut more = names.len() == MAX_CONTENTS_NAMES;
        let mut files = Vec::new();
        let mut next = None;
        let mut room = MAX_CONTENTS;
        for (name, dirent) in names {
            let name =
                Name::parse(name).map_err(|err| ViewError(format!("invalid name in directory {dir_ino}: {err}")))?;
            next = Some(name);
            let Dirent::Inode { ino, kind: Kind::File } = dirent else { continue };
            let inode = self.named_inode(dir_ino, ino)?;
            if !access::verdict(self.cred, (&inode).into(), READ).is_allowed() {
                continue;
            }
            if let Answer::Map { attr, extents, more_from: None } = self.map(ino, &inode, 0, OPEN_MAP)? {
                room = room.saturating_sub(answer_size(&extents));
                files.push((attr, extents));
            }
            if room == 0 {
                more = true;
                break;
            }
        }
        Ok(Answer::Contents { files, next: next.filter(|_| more) })
    }

    fn readlink(&self, ino: Ino) -> Result<Answer, Fail> {
        let inode = self.inode(ino)?;
        if inode.kind != Kind::Symlink {
            return Err(Refusal::Invalid { why: "not a symbolic link".into() }.into());
        }
        Ok(Answer::Bytes(inode.target))
    }

    fn get_xattr(&self, ino: Ino, name: &XattrName) -> Result<Answer, Fail> {
        let inode = self.inode(ino)?;
        if let Some(list) = acl::which(name) {
            return acl::value(&inode, list).map(Answer::Bytes).ok_or_else(|| Refusal::NoXattr.into());
        }
        xattr::may_read(self.cred, &inode, name)?;
        // Fast path: most inodes have no xattrs, and the kernel constantly asks for `security.capability`.
        if inode.xattr_list == 0 {
            return Err(Refusal::NoXattr.into());
        }
        let value = records::xattr(self.view, self.volume, ino, name)?;
        value.map(Answer::Bytes).ok_or_else(|| Refusal::NoXattr.into())
    }

    fn list_xattr(&self, ino: Ino) -> Result<Answer, Fail> {
        let inode = self.inode(ino)?;
        let mut names = acl::names(&inode);
        if inode.xattr_list > 0 {
            records::scan(self.view, keys::xattrs(self.volume, ino), |key, _| {
                let (_, rest) = keys::ino_and_rest(key).map_err(|err| records::damaged(key, &err))?;
                let name = keys::name_rest(rest).map_err(|err| records::damaged(key, &err))?;
                if xattr::is_listed(self.cred, name) {
                    names.push(Bytes::copy_from_slice(name));
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(Answer::Names(names))
    }
}

/// Checks the permissions in `mask`. A sealed inode is not writable, whatever its mode.
fn may(cred: &Cred, inode: &Inode, mask: u8) -> Result<(), Refusal> {
    if mask & WRITE != 0 {
        check_unsealed(inode)?;
    }
    access::may(cred, inode, mask)
}

/// The approximate size in an answer of a file's extent map and attributes.
fn answer_size(extents: &[Extent]) -> usize {
    let body = |extent: &Extent| match &extent.body {
        ExtentBody::Inline(bytes) => 32 + bytes.len(),
        _ => 64,
    };
    128 + extents.iter().map(body).sum::<usize>()
}
