//! The transaction of one operation, and the helpers that most operations share.

use crate::access::{self, EXECUTE, SGID, WRITE};
use crate::codec;
use crate::entry::Cred;
use crate::governance::hints::Birth;
use crate::ids::{ClientId, Ino, VolumeId};
use crate::keys;
use crate::level::FeatureLevel;
use crate::limits::MAX_CHANGES;
use crate::machine;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Attr, Dirent, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::lease::{Intent, Reservations, Room};
use crate::namespace::{atime, lease, moves, records, snapshot};
use crate::record::{Head, Nameless};
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};

/// The changes reserved for the records that every operation writes last: inodes, volume header, session, reply and
/// clock.
const CHANGES_AT_END: usize = 16;

/// One operation on one volume.
pub(crate) struct Tx<'a> {
    /// The records, overlaid with this operation's changes.
    pub(crate) out: Overlay<'a>,
    /// The group's raw records, without these changes and without the layers that `out` adds for a clone.
    pub(crate) group: &'a dyn View,
    /// The time of the log entry.
    pub(crate) now: Timestamp,
    /// The caller's credentials.
    pub(crate) cred: &'a Cred,
    /// The requesting client; `None` for commands that the leader proposes itself.
    pub(crate) client: Option<ClientId>,
    /// The volume.
    pub(crate) volume: VolumeId,
    /// Its header, which is stored at the end if it changed.
    pub(crate) head: Head,
    /// Set if the operation is part of a write-back batch.
    pub(crate) held: Option<WriteBackTx>,
    /// Skips the quota check, for a rollback or a ledger's record of a removal.
    pub(crate) unlimited: bool,
    /// Without a client, leases conflict only if this is set. Background steps have rules of their own.
    pub(crate) checks_all_leases: bool,
}

/// The extra state of an operation in a write-back batch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteBackTx {
    /// The number already assigned to a new inode.
    pub(crate) new_ino: Option<Ino>,
    /// The number of records changed by earlier mutations of the same log entry.
    pub(crate) used: usize,
}

impl Tx<'_> {
    /// How many more records this command may change.
    pub(crate) fn room(&self) -> usize {
        let used = self.held.map_or(0, |held| held.used);
        MAX_CHANGES.saturating_sub(CHANGES_AT_END + used + self.out.changed())
    }

    /// The client-visible records of any volume of the group. Only this transaction's volume includes its pending
    /// changes.
    pub(crate) fn seen(&self, volume: VolumeId) -> Result<Layers<'_>, Fail> {
        if volume == self.volume {
            // `out` is already layered.
            return Ok(Layers::own(&self.out, volume));
        }
        let head = records::head(self.group, volume)?;
        match head.shown {
            snapshot::NONE => Ok(Layers::now(self.group, volume, &head)?),
            shown => Layers::at(self.group, volume, shown),
        }
    }

    /// Accounts for bytes allocated to an inode.
    pub(crate) fn add_bytes(&mut self, ino: Ino, inode: &mut Inode, bytes: u64) {
        inode.allocated += bytes;
        self.head.bytes += bytes;
        if inode.nlink == 0
            && let Some(totals) = self.orphan_totals(ino)
        {
            totals.bytes += bytes;
        }
    }

    /// Accounts for bytes released from an inode.
    pub(crate) fn take_bytes(&mut self, ino: Ino, inode: &mut Inode, bytes: u64) {
        inode.allocated -= bytes;
        self.head.bytes -= bytes;
        if inode.nlink == 0
            && let Some(totals) = self.orphan_totals(ino)
        {
            totals.bytes -= bytes;
        }
    }

    /// The totals of unlinked inodes, if they are maintained and cover `ino`. Otherwise an unlink does not need to
    /// rewrite the volume header.
    fn orphan_totals(&mut self, ino: Ino) -> Option<&mut Nameless> {
        self.head.nameless.as_mut().filter(|totals| ino < totals.below)
    }

    /// Reads an inode for update. Fails if it is sealed, or on a lease conflict.
    pub(crate) fn inode(&self, ino: Ino) -> Result<Inode, Fail> {
        let inode = self.any_inode(ino)?;
        check_unsealed(&inode)?;
        Ok(inode)
    }

    /// As [`Tx::inode`], but it may be sealed.
    pub(crate) fn any_inode(&self, ino: Ino) -> Result<Inode, Fail> {
        let inode = records::inode(&self.out, self.volume, ino)?;
        self.guard(ino, &inode)?;
        Ok(self.with_atime(ino, inode)?)
    }

    /// Merges the separately stored atime, if any, into an inode.
    pub(crate) fn with_atime(&self, ino: Ino, mut inode: Inode) -> Result<Inode, ViewError> {
        if atime::stored_separately(&self.head) {
            atime::merge_into(&self.out, self.volume, ino, &mut inode)?;
        }
        Ok(inode)
    }

    /// Fails on a lease conflict. For a directory, the caller's own write lease conflicts too, unless this is a
    /// write-back: its cache would become stale. For a file, the holder updates its cache from the reply.
    pub(crate) fn guard(&self, ino: Ino, inode: &Inode) -> Result<(), Fail> {
        self.guard_for(ino, inode, true)
    }

    /// As [`Tx::guard`], but read leases conflict only if `changes` is set.
    fn guard_for(&self, ino: Ino, inode: &Inode, changes: bool) -> Result<(), Fail> {
        let bypasses_cache = self.held.is_none() && inode.kind == Kind::Directory;
        // No session has the id 0.
        match self.client.or(self.checks_all_leases.then_some(ClientId(0))) {
            Some(client) => {
                lease::guard(&self.out, self.volume, ino, inode, Intent { client, changes, bypasses_cache })
            }
            None => Ok(()),
        }
    }

    /// Fails on any lease of a directory, even a read lease of the caller: for changes that its cache cannot follow.
    pub(crate) fn guard_every_lease(&self, dir: Ino) -> Result<(), Fail> {
        match lease::leases_on(&self.out, self.volume, dir)?.is_empty() {
            true => Ok(()),
            false => Err(Refusal::Leased { volume: self.volume, dir }.into()),
        }
    }

    /// As [`Tx::guard`], for an entry of a directory that has already been checked.
    fn guard_in(&self, dir: Ino, ino: Ino, inode: &Inode) -> Result<(), Fail> {
        if lease::is_covered(dir, inode) { Ok(()) } else { self.guard(ino, inode) }
    }

    pub(crate) fn put_inode(&mut self, ino: Ino, inode: &Inode) {
        self.out.put(keys::inode(self.volume, ino), codec::encode_born(self.head.epoch, inode));
    }

    /// Stores a partly reclaimed orphan, keeping its birth epoch. With a new epoch it would appear to have been linked
    /// until now, and snapshots taken since the unlink would retain its remaining records.
    pub(crate) fn put_partly_reclaimed(&mut self, ino: Ino, inode: &Inode) -> Result<(), ViewError> {
        let key = keys::inode(self.volume, ino);
        let born = self.out.get(&key)?.map(|known| codec::birth(&known)).transpose();
        let born = born.map_err(|err| records::damaged(&key, &err))?.unwrap_or(self.head.epoch);
        self.out.put(key, codec::encode_born(born, inode));
        Ok(())
    }

    pub(crate) fn attr(&self, ino: Ino, inode: &Inode) -> Attr {
        records::attr(self.volume, ino, inode)
    }

    /// Reads a directory to change its entries. Fails if it has been removed, is sealed or is a ledger.
    pub(crate) fn directory(&self, ino: Ino) -> Result<Inode, Fail> {
        let dir = self.any_directory(ino)?;
        check_unsealed(&dir)?;
        if dir.flags().has(Flags::LEDGER) { Err(Refusal::Sealed.into()) } else { Ok(dir) }
    }

    /// As [`Tx::any_directory`], with the check of [`Tx::guard_every_lease`].
    pub(crate) fn unleased_directory(&self, ino: Ino) -> Result<Inode, Fail> {
        self.guard_every_lease(ino)?;
        self.any_directory(ino)
    }

    /// As [`Tx::directory`], but it may be sealed or a ledger.
    pub(crate) fn any_directory(&self, ino: Ino) -> Result<Inode, Fail> {
        let inode = self.any_inode(ino)?;
        if inode.kind != Kind::Directory {
            return Err(Refusal::NotDirectory { ino }.into());
        }
        if inode.nlink == 0 {
            return Err(Refusal::NoEntry.into());
        }
        Ok(inode)
    }

    /// Reads a regular file to change its content, even if it is unlinked, and drops its digest. Fails if it is sealed.
    pub(crate) fn file(&self, ino: Ino) -> Result<Inode, Fail> {
        let mut inode = self.file_for(ino, true)?;
        check_unsealed(&inode)?;
        if inode.extension.is_some() {
            inode.extend(|extension| extension.digest = None);
        }
        Ok(inode)
    }

    /// Reads a regular file, sealed or not. Clear `changes` if the operation changes nothing that read leases cover.
    pub(crate) fn file_for(&self, ino: Ino, changes: bool) -> Result<Inode, Fail> {
        let inode = records::inode(&self.out, self.volume, ino)?;
        self.guard_for(ino, &inode, changes)?;
        match inode.kind {
            Kind::File => Ok(self.with_atime(ino, inode)?),
            Kind::Directory => Err(Refusal::IsDirectory { ino }.into()),
            _ => Err(Refusal::Invalid { why: "not a regular file".into() }.into()),
        }
    }

    /// Looks up a name in a directory, checking search permission.
    pub(crate) fn lookup(&self, dir: Ino, inode: &Inode, name: &Name) -> Result<Option<Dirent>, Fail> {
        access::may(self.cred, inode, EXECUTE)?;
        Ok(records::dirent(&self.out, self.volume, dir, name)?)
    }

    /// Checks that the caller may create `name` and that it does not exist. Returns the parent.
    pub(crate) fn check_vacant(&self, parent: Ino, name: &Name) -> Result<Inode, Fail> {
        let dir = self.directory(parent)?;
        if let Some(taken) = self.lookup(parent, &dir, name)? {
            return Err(exists(taken).into());
        }
        access::may(self.cred, &dir, WRITE | EXECUTE)?;
        Ok(dir)
    }

    /// Reads an entry to unlink it, and checks that the caller may. A discarded tree needs only search permission.
    pub(crate) fn removable_entry(&self, parent: Ino, name: &Name) -> Result<(Ino, Inode), Fail> {
        let dir = self.any_directory(parent)?;
        let (ino, inode) = self.entry(parent, &dir, name)?;
        let discarded = |inode: &Inode| inode.flags().has(Flags::DISCARDED);
        if !discarded(&dir) {
            let locked = |inode: &Inode| inode.flags().has(Flags::SEALED) || inode.flags().has(Flags::LEDGER);
            if locked(&dir) || locked(&inode) && !discarded(&inode) {
                return Err(Refusal::Sealed.into());
            }
            access::may_remove(self.cred, &dir, &inode)?;
        }
        Ok((ino, inode))
    }

    /// Looks up an existing entry and reads its inode, which may be sealed. A junction fails with `EBUSY`.
    pub(crate) fn entry(&self, parent: Ino, dir: &Inode, name: &Name) -> Result<(Ino, Inode), Fail> {
        match self.lookup(parent, dir, name)? {
            None => Err(Refusal::NoEntry.into()),
            Some(Dirent::Junction(_)) => Err(junction_busy().into()),
            Some(Dirent::Inode { ino, .. }) => {
                let inode = records::named_inode(&self.out, self.volume, ino)?;
                self.guard_in(parent, ino, &inode)?;
                Ok((ino, self.with_atime(ino, inode)?))
            }
        }
    }

    /// Allocates an inode with a link count of 1 (2 for a directory). It inherits group and ACLs from its parent as
    /// POSIX specifies.
    pub(crate) fn new_inode(&mut self, parent: Ino, dir: &Inode, kind: Kind, mode: u16) -> Result<(Ino, Inode), Fail> {
        let ino = match self.held {
            None => lease::allocate_inos(&mut self.head, 1)?,
            Some(held) => lease::reserved(&self.out, self.volume, &self.head, held.new_ino)?,
        };
        self.head.inodes += 1;
        let inherits = dir.mode & SGID != 0;
        let gid = if inherits { dir.gid } else { self.cred.gid };
        // A symlink has no permissions of its own.
        let (mut mode, acl) = match &dir.default_acl {
            _ if kind == Kind::Symlink => (mode & 0o7777, None),
            Some(default) => default.inherited(mode & 0o7777),
            None => (mode & 0o7777 & !self.cred.umask, None),
        };
        if inherits && kind == Kind::Directory {
            mode |= SGID;
        } else if inherits
            && mode & (SGID | 0o010) == SGID | 0o010
            && self.cred.uid != 0
            && !access::in_group(self.cred, gid)
        {
            mode &= !SGID;
        }
        let directory = kind == Kind::Directory;
        let inode = Inode {
            mode,
            uid: self.cred.uid,
            gid,
            nlink: if directory { 2 } else { 1 },
            parent,
            acl,
            default_acl: dir.default_acl.clone().filter(|_| directory),
            ..empty_inode(kind, self.now)
        };
        Ok((ino, inode))
    }

    /// Adds a directory entry.
    pub(crate) fn add_name(&mut self, parent: Ino, name: &Name, dirent: Dirent) -> Result<(), Fail> {
        // The name is reserved for the snapshot directory, which would hide the entry.
        if parent == Ino::ROOT && name.as_bytes() == snapshot::DIRECTORY {
            return Err(Refusal::Exists { ino: Ino(0) }.into());
        }
        self.out.put(keys::dirent(self.volume, parent, name), codec::encode_born(self.head.epoch, &dirent));
        self.change_directory(parent, |dir| {
            dir.size += 1;
            dir.nlink += u32::from(is_directory(dirent));
        })
    }

    /// Removes an existing directory entry.
    pub(crate) fn remove_name(&mut self, parent: Ino, name: &Name, dirent: Dirent) -> Result<(), Fail> {
        self.out.remove(keys::dirent(self.volume, parent, name));
        self.change_directory(parent, |dir| {
            dir.size -= 1;
            dir.nlink -= u32::from(is_directory(dirent));
        })
    }

    fn change_directory(&mut self, ino: Ino, change: impl FnOnce(&mut Inode)) -> Result<(), Fail> {
        // The caller has already checked the directory's leases.
        let mut dir = self.with_atime(ino, records::inode(&self.out, self.volume, ino)?)?;
        change(&mut dir);
        dir.version += 1;
        dir.mtime = self.now;
        dir.ctime = self.now;
        self.put_inode(ino, &dir);
        Ok(())
    }

    /// Decrements the link count of an inode that has lost `name` in `dir`, to 0 for a directory. At 0 it becomes an
    /// orphan, and keeps what the policies need to find its open files.
    pub(crate) fn drop_link(&mut self, dir: Ino, name: &Name, ino: Ino, mut inode: Inode) -> Result<Attr, Fail> {
        let is_dir = inode.kind == Kind::Directory;
        inode.nlink = if is_dir { 0 } else { inode.nlink - 1 };
        inode.ctime = self.now;

        if inode.nlink == 0 {
            if (is_dir || inode.parent != dir) && machine::has_level(self.group, FeatureLevel::REFERENCES)? {
                inode.parent = dir;
                if is_dir {
                    inode.target = name.as_bytes().to_vec().into();
                }
            }
            self.make_orphan(ino, &inode, true);
        }
        self.put_inode(ino, &inode);
        moves::note_unlink(self, Birth { ino, time: inode.btime }, (dir, name))?;
        Ok(self.attr(ino, &inode))
    }

    /// Makes an inode an orphan. `named` is false for an `O_TMPFILE` file, which may still be linked.
    pub(crate) fn make_orphan(&mut self, ino: Ino, inode: &Inode, named: bool) {
        if let Some(totals) = self.orphan_totals(ino) {
            totals.inodes += 1;
            totals.bytes += inode.allocated;
        }
        self.put_orphan(ino, named);
    }

    /// Removes an inode from the orphan list, when it is linked or reclaimed.
    pub(crate) fn end_orphan(&mut self, ino: Ino, inode: &Inode) {
        if let Some(totals) = self.orphan_totals(ino) {
            totals.inodes -= 1;
            totals.bytes -= inode.allocated;
        }
        self.out.remove(keys::orphan(self.volume, ino));
    }

    /// Writes an inode's orphan record. `named` is false if it may still be linked.
    pub(crate) fn put_orphan(&mut self, ino: Ino, named: bool) {
        self.out.put(keys::orphan(self.volume, ino), codec::encode(&named));
    }

    /// Whether an orphan may still be linked: it never had a name, and none of its data is reclaimed.
    pub(crate) fn is_linkable_orphan(&self, ino: Ino) -> Result<bool, Fail> {
        let named: Option<bool> = records::get(&self.out, &keys::orphan(self.volume, ino))?;
        Ok(named == Some(false))
    }

    /// Whether `ancestor` is `dir` or one of its ancestors.
    pub(crate) fn is_ancestor(&self, ancestor: Ino, mut dir: Ino) -> Result<bool, Fail> {
        for _ in 0..crate::limits::MAX_DEPTH {
            if dir == ancestor {
                return Ok(true);
            }
            if dir == Ino::ROOT {
                return Ok(false);
            }
            dir = records::named_inode(&self.out, self.volume, dir)?.parent;
        }
        Err(Refusal::TooDeep.into())
    }

    /// Checks the quota against `before`, the original volume header, and stores the header if it changed.
    pub(crate) fn store_head(&mut self, before: &Head) -> Result<(), Fail> {
        let head = &self.head;
        if !self.unlimited {
            within_quota(before, head)?;
            let growth = Room::growth(before, head);
            if (head.max_bytes > 0 || head.max_inodes > 0)
                && growth != Room::default()
                && let Some(dir) = Reservations::read(&self.out, self.volume)?.lease_to_recall(head, growth)
            {
                return Err(Refusal::Leased { volume: self.volume, dir }.into());
            }
        }
        if head != before {
            self.out.put(keys::head(self.volume), codec::encode(head));
        }
        Ok(())
    }
}

/// Fails if an inode is sealed.
pub(crate) fn check_unsealed(inode: &Inode) -> Result<(), Refusal> {
    if inode.flags().has(Flags::SEALED) { Err(Refusal::Sealed) } else { Ok(()) }
}

/// Fails if a change increases usage and the result exceeds the volume's quota.
pub(crate) fn within_quota(before: &Head, head: &Head) -> Result<(), Refusal> {
    let over = |now: u64, was: u64, max: u64| max != 0 && now > was && now > max;
    if over(head.bytes, before.bytes, head.max_bytes) || over(head.inodes, before.inodes, head.max_inodes) {
        return Err(Refusal::QuotaExceeded);
    }
    Ok(())
}

/// An empty inode of the given type.
pub(crate) fn empty_inode(kind: Kind, now: Timestamp) -> Inode {
    Inode {
        kind,
        mode: 0,
        uid: 0,
        gid: 0,
        nlink: 0,
        size: 0,
        allocated: 0,
        small: 0,
        rdev: 0,
        atime: now,
        mtime: now,
        ctime: now,
        btime: now,
        xattr_list: 0,
        extension: None,
        generation: 0,
        cut_at: None,
        version: 1,
        parent: Ino(0),
        target: bytes::Bytes::new(),
        acl: None,
        default_acl: None,
    }
}

/// Whether an entry appears as a directory, and so counts in its parent's link count.
pub(crate) fn is_directory(dirent: Dirent) -> bool {
    matches!(dirent, Dirent::Inode { kind: Kind::Directory, .. } | Dirent::Junction(_))
}

/// The `EEXIST` error for an entry. A junction has no inode in this volume, so it reports inode 0.
pub(crate) fn exists(taken: Dirent) -> Refusal {
    match taken {
        Dirent::Inode { ino, .. } => Refusal::Exists { ino },
        Dirent::Junction(_) => Refusal::Exists { ino: Ino(0) },
    }
}

pub(crate) fn junction_busy() -> Refusal {
    Refusal::InUse { why: "a junction to another volume".into() }
}
