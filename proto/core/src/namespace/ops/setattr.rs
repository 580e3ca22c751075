//! Sets attributes, with the permission checks of chmod, chown and utimensat.

use super::xattr;
use crate::access::{self, SGID, SUID, WRITE};
use crate::entry::Cred;
use crate::ids::Ino;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::op::{SetAttr, SetTime};
use crate::namespace::outcome::Outcome;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;
use crate::time::Timestamp;

pub(super) fn setattr(tx: &mut Tx<'_>, ino: Ino, set: &SetAttr) -> Result<Outcome, Fail> {
    let mut inode = tx.inode(ino)?;
    change(tx.cred, tx.now, &mut inode, set, false)?;
    if (set.uid.is_some() || set.gid.is_some()) && inode.kind != Kind::Directory {
        xattr::drop_capability(tx, ino, &mut inode)?;
    }
    tx.put_inode(ino, &inode);
    Ok(Outcome::Attr(tx.attr(ino, &inode)))
}

/// Changes an inode's attributes, all or none. `writes` means that write access is already established, which allows
/// setting either time to now.
pub(super) fn change(
    cred: &Cred,
    now: Timestamp,
    inode: &mut Inode,
    set: &SetAttr,
    writes: bool,
) -> Result<(), Refusal> {
    may_chown(cred, inode, set)?;
    may_set_times(cred, inode, set, writes)?;
    if set.mode.is_some() && !access::owns(cred, inode.uid) {
        return Err(Refusal::NotPermitted);
    }
    let gid = set.gid.unwrap_or(inode.gid);
    let grouped = cred.uid == 0 || access::in_group(cred, gid);
    if (set.uid.is_some() || set.gid.is_some()) && inode.kind != Kind::Directory {
        // The set-id bits must not carry over to a new owner.
        inode.mode &= !SUID;
        if inode.mode & 0o010 != 0 || !grouped {
            inode.mode &= !SGID;
        }
    }
    inode.uid = set.uid.unwrap_or(inode.uid);
    inode.gid = gid;
    if let Some(mode) = set.mode {
        inode.mode = mode & 0o7777 & if grouped { !0 } else { !SGID };
        inode.acl = inode.acl.take().map(|acl| acl.with_mode(mode));
    }
    let time = |set: Option<SetTime>, old: Timestamp| match set {
        None => old,
        Some(SetTime::Now) => now,
        Some(SetTime::To(time)) => time,
    };
    inode.atime = time(set.atime, inode.atime);
    inode.mtime = time(set.mtime, inode.mtime);
    // A future ctime would go backwards at the next change.
    inode.ctime = time(set.ctime, now).min(now);
    Ok(())
}

/// Only the superuser may change the owner. The owner may change the group to one of its own.
fn may_chown(cred: &Cred, inode: &Inode, set: &SetAttr) -> Result<(), Refusal> {
    let owner = cred.uid == inode.uid;
    let may_set_uid = set.uid.is_none_or(|uid| owner && uid == inode.uid);
    let may_set_gid = set.gid.is_none_or(|gid| owner && (gid == inode.gid || access::in_group(cred, gid)));
    if cred.uid == 0 || may_set_uid && may_set_gid { Ok(()) } else { Err(Refusal::NotPermitted) }
}

/// The owner may set any time. Write permission allows setting both to now, as `touch` does.
fn may_set_times(cred: &Cred, inode: &Inode, set: &SetAttr, writes: bool) -> Result<(), Refusal> {
    let times = [set.atime, set.mtime, set.ctime];
    if times.iter().all(Option::is_none) || access::owns(cred, inode.uid) {
        return Ok(());
    }
    if times.iter().any(|time| matches!(time, Some(SetTime::To(_)))) {
        return Err(Refusal::NotPermitted);
    }
    if writes {
        return Ok(());
    }
    if set.atime.is_some() && set.mtime.is_some() {
        access::may(cred, inode, WRITE)
    } else {
        Err(Refusal::NotPermitted)
    }
}
