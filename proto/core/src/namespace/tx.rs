//! One operation at work: the records as it sees and changes them, and what most operations do with them.

use crate::access::{self, EXECUTE, SGID, WRITE};
use crate::codec::{self, Head, Nameless};
use crate::entry::Cred;
use crate::ids::{ClientId, Ino, VolumeId};
use crate::keys;
use crate::limits::MAX_CHANGES;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Attr, Dirent, Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::lease::Wish;
use crate::namespace::{atime, lease, records, snapshot};
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};

/// Changes kept free for what every operation writes at its end: inodes, head, session, reply, clock.
const CHANGES_AT_END: usize = 16;

/// One operation on one volume.
pub(crate) struct Tx<'a> {
    /// Records with this operation's changes laid over them.
    pub(crate) out: Overlay<'a>,
    /// The group's records as they lie there, without these changes: `out` shows a clone's with what lies below.
    pub(crate) group: &'a dyn View,
    /// The entry's time.
    pub(crate) now: Timestamp,
    /// On whose behalf.
    pub(crate) cred: &'a Cred,
    /// Whose session; `None` for what the leader itself proposes.
    pub(crate) client: Option<ClientId>,
    /// The volume.
    pub(crate) volume: VolumeId,
    /// Its head, written back at the end if it changed.
    pub(crate) head: Head,
    /// For a change that was made under a write lease and held back.
    pub(crate) held: Option<HeldTx>,
    /// It takes back what was done: the volume's limits say nothing against that.
    pub(crate) unlimited: bool,
}

/// What differs for a held-back change.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeldTx {
    /// The number that a new inode has already.
    pub(crate) new_ino: Option<Ino>,
    /// Records that the changes before it in the same entry change.
    pub(crate) used: usize,
}

impl Tx<'_> {
    /// How many more records this command may change.
    pub(crate) fn room(&self) -> usize {
        let used = self.held.map_or(0, |held| held.used);
        MAX_CHANGES.saturating_sub(CHANGES_AT_END + used + self.out.changed())
    }

    /// The records of a volume of the group as everybody sees them; of any but this one as they were before.
    pub(crate) fn seen(&self, volume: VolumeId) -> Result<Layers<'_>, Fail> {
        if volume == self.volume {
            // They are laid out already.
            return Ok(Layers::own(&self.out, volume));
        }
        let head = records::head(self.group, volume)?;
        match head.shown {
            snapshot::NONE => Ok(Layers::now(self.group, volume, &head)?),
            shown => Layers::at(self.group, volume, shown),
        }
    }

    /// An inode has more bytes.
    pub(crate) fn add_bytes(&mut self, ino: Ino, inode: &mut Inode, bytes: u64) {
        inode.allocated += bytes;
        self.head.bytes += bytes;
        if inode.nlink == 0
            && let Some(nameless) = self.nameless(ino)
        {
            nameless.bytes += bytes;
        }
    }

    /// An inode has fewer bytes.
    pub(crate) fn take_bytes(&mut self, ino: Ino, inode: &mut Inode, bytes: u64) {
        inode.allocated -= bytes;
        self.head.bytes -= bytes;
        if inode.nlink == 0
            && let Some(nameless) = self.nameless(ino)
        {
            nameless.bytes -= bytes;
        }
    }

    /// What is counted of inodes without a name, if somebody counts them and this one would be among them. Else nothing
    /// is written for it: the head stays as it is when a file is removed.
    fn nameless(&mut self, ino: Ino) -> Option<&mut Nameless> {
        self.head.nameless.as_mut().filter(|nameless| ino < nameless.below)
    }

    /// An inode that may be changed: nothing that others have leases on.
    pub(crate) fn inode(&self, ino: Ino) -> Result<Inode, Fail> {
        let inode = records::inode(&self.out, self.volume, ino)?;
        self.guard(ino, &inode)?;
        Ok(self.as_read(ino, inode)?)
    }

    /// An inode's record with the time of its last read, wherever that lies.
    pub(crate) fn as_read(&self, ino: Ino, mut inode: Inode) -> Result<Inode, ViewError> {
        if atime::lie_apart(&self.head) {
            atime::take_in(&self.out, self.volume, ino, &mut inode)?;
        }
        Ok(inode)
    }

    /// Refuses what is leased. Directories to who has the write lease too, unless the change was held back under it: what
    /// that one knows of them would no longer be right. Of files it learns from the answer.
    pub(crate) fn guard(&self, ino: Ino, inode: &Inode) -> Result<(), Fail> {
        self.guard_for(ino, inode, true)
    }

    /// The same; unless it `changes` what can be seen, readers who keep that are not disturbed.
    fn guard_for(&self, ino: Ino, inode: &Inode, changes: bool) -> Result<(), Fail> {
        let past_own = self.held.is_none() && inode.kind == Kind::Directory;
        match self.client {
            Some(client) => lease::guard(&self.out, self.volume, ino, inode, Wish { client, changes, past_own }),
            None => Ok(()),
        }
    }

    /// The same for what a name in a directory stands for that was not refused itself.
    fn guard_in(&self, dir: Ino, ino: Ino, inode: &Inode) -> Result<(), Fail> {
        if lease::is_covered(dir, inode) { Ok(()) } else { self.guard(ino, inode) }
    }

    pub(crate) fn put_inode(&mut self, ino: Ino, inode: &Inode) {
        self.out.put(keys::inode(self.volume, ino), codec::encode_born(self.head.epoch, inode));
    }

    /// The same for what is left of an inode without a name, as one of the epoch in which it lost that. Born anew it would
    /// seem to have had it until now, and snapshots that were taken since would hold what is left.
    pub(crate) fn put_rest(&mut self, ino: Ino, inode: &Inode) -> Result<(), ViewError> {
        let key = keys::inode(self.volume, ino);
        let born = self.out.get(&key)?.map(|known| codec::birth(&known)).transpose();
        let born = born.map_err(|err| records::damaged(&key, &err))?.unwrap_or(self.head.epoch);
        self.out.put(key, codec::encode_born(born, inode));
        Ok(())
    }

    pub(crate) fn attr(&self, ino: Ino, inode: &Inode) -> Attr {
        records::attr(self.volume, ino, inode)
    }

    /// A directory that still has a name.
    pub(crate) fn directory(&self, ino: Ino) -> Result<Inode, Fail> {
        let inode = self.inode(ino)?;
        if inode.kind != Kind::Directory {
            return Err(Refusal::NotDirectory { ino }.into());
        }
        if inode.nlink == 0 {
            return Err(Refusal::NoEntry.into());
        }
        Ok(inode)
    }

    /// A regular file, named or not.
    pub(crate) fn file(&self, ino: Ino) -> Result<Inode, Fail> {
        self.file_for(ino, true)
    }

    /// The same; with `changes` unset for what nobody sees.
    pub(crate) fn file_for(&self, ino: Ino, changes: bool) -> Result<Inode, Fail> {
        let inode = records::inode(&self.out, self.volume, ino)?;
        self.guard_for(ino, &inode, changes)?;
        match inode.kind {
            Kind::File => Ok(self.as_read(ino, inode)?),
            Kind::Directory => Err(Refusal::IsDirectory { ino }.into()),
            _ => Err(Refusal::Invalid { why: "not a regular file".into() }.into()),
        }
    }

    /// What a name in a directory stands for, for whoever may search it.
    pub(crate) fn look(&self, dir: Ino, inode: &Inode, name: &Name) -> Result<Option<Dirent>, Fail> {
        access::may(self.cred, inode, EXECUTE)?;
        Ok(records::dirent(&self.out, self.volume, dir, name)?)
    }

    /// The directory in which a new name may be made, the name being free.
    pub(crate) fn vacancy(&self, parent: Ino, name: &Name) -> Result<Inode, Fail> {
        let dir = self.directory(parent)?;
        if let Some(taken) = self.look(parent, &dir, name)? {
            return Err(exists(taken).into());
        }
        access::may(self.cred, &dir, WRITE | EXECUTE)?;
        Ok(dir)
    }

    /// What `name` stands for, an inode, and that inode. Junctions are busy.
    pub(crate) fn occupant(&self, parent: Ino, dir: &Inode, name: &Name) -> Result<(Ino, Inode), Fail> {
        match self.look(parent, dir, name)? {
            None => Err(Refusal::NoEntry.into()),
            Some(Dirent::Junction(_)) => Err(junction_busy().into()),
            Some(Dirent::Inode { ino, .. }) => {
                let inode = records::named_inode(&self.out, self.volume, ino)?;
                self.guard_in(parent, ino, &inode)?;
                Ok((ino, self.as_read(ino, inode)?))
            }
        }
    }

    /// A new inode as `kind` and `mode` say, owned as its directory wants it, with one name (two for a directory).
    pub(crate) fn new_inode(&mut self, parent: Ino, dir: &Inode, kind: Kind, mode: u16) -> Result<(Ino, Inode), Fail> {
        let ino = match self.held {
            None => lease::take_numbers(&mut self.head, 1)?,
            Some(held) => lease::reserved(&self.out, self.volume, &self.head, held.new_ino)?,
        };
        self.head.inodes += 1;
        let inherits = dir.mode & SGID != 0;
        let gid = if inherits { dir.gid } else { self.cred.gid };
        // A symlink has no rights of its own.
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
            ..blank(kind, self.now)
        };
        Ok((ino, inode))
    }

    /// Puts a name into a directory.
    pub(crate) fn add_name(&mut self, parent: Ino, name: &Name, dirent: Dirent) -> Result<(), Fail> {
        // There the snapshots are found, and whatever lay under it would be hidden.
        if parent == Ino::ROOT && name.as_bytes() == snapshot::DIRECTORY {
            return Err(Refusal::Exists { ino: Ino(0) }.into());
        }
        self.out.put(keys::dirent(self.volume, parent, name), codec::encode_born(self.head.epoch, &dirent));
        self.change_directory(parent, |dir| {
            dir.size += 1;
            dir.nlink += u32::from(is_directory(dirent));
        })
    }

    /// Takes a name, which is there, out of a directory.
    pub(crate) fn remove_name(&mut self, parent: Ino, name: &Name, dirent: Dirent) -> Result<(), Fail> {
        self.out.remove(keys::dirent(self.volume, parent, name));
        self.change_directory(parent, |dir| {
            dir.size -= 1;
            dir.nlink -= u32::from(is_directory(dirent));
        })
    }

    fn change_directory(&mut self, ino: Ino, change: impl FnOnce(&mut Inode)) -> Result<(), Fail> {
        // Whoever adds or removes a name has asked for the directory before.
        let mut dir = self.as_read(ino, records::inode(&self.out, self.volume, ino)?)?;
        change(&mut dir);
        dir.version += 1;
        dir.mtime = self.now;
        dir.ctime = self.now;
        self.put_inode(ino, &dir);
        Ok(())
    }

    /// An inode loses a name (a directory its only one). Without any it becomes an orphan.
    pub(crate) fn drop_link(&mut self, ino: Ino, mut inode: Inode) -> Attr {
        inode.nlink = if inode.kind == Kind::Directory { 0 } else { inode.nlink - 1 };
        inode.ctime = self.now;
        if inode.nlink == 0 {
            self.lose_name(ino, &inode, true);
        }
        self.put_inode(ino, &inode);
        self.attr(ino, &inode)
    }

    /// An inode is without a name from now on: it had one (`named`), or may be given its first yet.
    pub(crate) fn lose_name(&mut self, ino: Ino, inode: &Inode, named: bool) {
        if let Some(nameless) = self.nameless(ino) {
            nameless.inodes += 1;
            nameless.bytes += inode.allocated;
        }
        self.put_orphan(ino, named);
    }

    /// An inode is no longer without a name: it gets one, or goes.
    pub(crate) fn end_orphan(&mut self, ino: Ino, inode: &Inode) {
        if let Some(nameless) = self.nameless(ino) {
            nameless.inodes -= 1;
            nameless.bytes -= inode.allocated;
        }
        self.out.remove(keys::orphan(self.volume, ino));
    }

    /// Notes an inode without a name: it had one (`named`), or may be given its first yet.
    pub(crate) fn put_orphan(&mut self, ino: Ino, named: bool) {
        self.out.put(keys::orphan(self.volume, ino), codec::encode(&named));
    }

    /// Whether a nameless inode never had a name, nor lost any of its bytes.
    pub(crate) fn never_named(&self, ino: Ino) -> Result<bool, Fail> {
        let named: Option<bool> = records::get(&self.out, &keys::orphan(self.volume, ino))?;
        Ok(named == Some(false))
    }

    /// Whether `ancestor` is `dir` or above it.
    pub(crate) fn is_above(&self, ancestor: Ino, mut dir: Ino) -> Result<bool, Fail> {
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

    /// Checks the quota against `before`, the head as it was, and writes the head back if it changed.
    pub(crate) fn settle(&mut self, before: &Head) -> Result<(), Refusal> {
        let head = &self.head;
        if !self.unlimited {
            within_quota(before, head)?;
        }
        if head != before {
            self.out.put(keys::head(self.volume), codec::encode(head));
        }
        Ok(())
    }
}

/// Whether a change that left this head stays within the volume's limits, or at least does not add to what is above.
pub(crate) fn within_quota(before: &Head, head: &Head) -> Result<(), Refusal> {
    let over = |now: u64, was: u64, max: u64| max != 0 && now > was && now > max;
    if over(head.bytes, before.bytes, head.max_bytes) || over(head.inodes, before.inodes, head.max_inodes) {
        return Err(Refusal::QuotaExceeded);
    }
    Ok(())
}

/// An inode of a kind with nothing in it.
pub(crate) fn blank(kind: Kind, now: Timestamp) -> Inode {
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

/// Whether a name shows as a directory, so that its parent counts it as a link.
pub(crate) fn is_directory(dirent: Dirent) -> bool {
    matches!(dirent, Dirent::Inode { kind: Kind::Directory, .. } | Dirent::Junction(_))
}

/// The refusal of a name that is taken; a junction has no inode of this volume.
pub(crate) fn exists(taken: Dirent) -> Refusal {
    match taken {
        Dirent::Inode { ino, .. } => Refusal::Exists { ino },
        Dirent::Junction(_) => Refusal::Exists { ino: Ino(0) },
    }
}

pub(crate) fn junction_busy() -> Refusal {
    Refusal::InUse { why: "a junction to another volume".into() }
}
