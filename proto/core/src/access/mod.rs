//! Permission checks: mode bits and POSIX ACLs, evaluated as on Linux. Every request goes through [`verdict`].
//!
//! Trust boundary: reading a file's extent map, committing data and truncating an open file are not checked here,
//! because POSIX checks permissions at open and only the mount knows which files are open. Any holder of a session in a
//! space is trusted to that extent, since capabilities do not cover individual files. In a guarded space, [`guard`]
//! closes that gap.

mod acl;

pub use acl::{Acl, Who};
pub mod capability;
pub mod delegation;
pub mod door;
pub mod ended_shares;
pub mod group_gids;
pub mod guard;
pub mod held_secrets;
pub mod principal;
pub mod teams;
pub mod ticket;
pub mod unshared;

use crate::entry::Cred;
use crate::namespace::inode::{Attr, Inode, Kind};
use crate::refusal::Refusal;

/// Permission to read a file or list a directory.
pub const READ: u8 = 4;
/// Permission to write a file or modify a directory's entries.
pub const WRITE: u8 = 2;
/// Permission to execute a file or search a directory.
pub const EXECUTE: u8 = 1;

/// Set-user-id.
pub const SUID: u16 = 0o4000;
/// Set-group-id.
pub const SGID: u16 = 0o2000;
/// The sticky bit: only the owner of a file or of the directory may remove the entry.
pub const STICKY: u16 = 0o1000;

/// The inode attributes that a permission check uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Object<'a> {
    /// The file type.
    pub kind: Kind,
    /// The permission bits (`0o7777`).
    pub mode: u16,
    /// Owner.
    pub uid: u32,
    /// Owning group.
    pub gid: u32,
    /// The access ACL, if the mode alone does not express the permissions.
    pub acl: Option<&'a Acl>,
}

impl<'a> From<&'a Inode> for Object<'a> {
    fn from(inode: &'a Inode) -> Object<'a> {
        let acl = inode.acl.as_ref();
        Object { kind: inode.kind, mode: inode.mode, uid: inode.uid, gid: inode.gid, acl }
    }
}

impl<'a> From<&'a Attr> for Object<'a> {
    fn from(attr: &'a Attr) -> Object<'a> {
        Object { kind: attr.kind, mode: attr.mode, uid: attr.uid, gid: attr.gid, acl: attr.acl.as_ref() }
    }
}

/// The result of a permission check, with its reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Allowed because the caller is the superuser.
    AllowedSuperuser,
    /// Allowed by the mode bits or the ACL.
    Allowed {
        /// The caller's class, as the shift of its mode bits: 6 owner, 3 group, 0 others.
        shift: u8,
    },
    /// Denied by the mode bits or the ACL.
    Denied {
        /// The caller's class, as in [`Verdict::Allowed`].
        shift: u8,
        /// The requested permissions that were not granted.
        missing: u8,
    },
}

impl Verdict {
    /// Whether access is allowed.
    pub fn is_allowed(self) -> bool {
        !matches!(self, Verdict::Denied { .. })
    }
}

/// Checks whether `cred` has all permissions in `mask` ([`READ`], [`WRITE`], [`EXECUTE`]) on `object`.
pub fn verdict(cred: &Cred, object: Object<'_>, mask: u8) -> Verdict {
    let shift = if cred.uid == object.uid {
        6
    } else if in_group(cred, object.gid) {
        3
    } else {
        0
    };
    let missing = match object.acl {
        Some(acl) if shift != 6 => acl.missing(cred, object.gid, mask),
        _ => mask & !((object.mode >> shift) as u8 & 7),
    };
    // Even the superuser cannot execute a file that has no execute bit set.
    let runnable = object.kind == Kind::Directory || mask & EXECUTE == 0 || object.mode & 0o111 != 0;
    if cred.uid == 0 && runnable {
        Verdict::AllowedSuperuser
    } else if missing == 0 {
        Verdict::Allowed { shift }
    } else {
        Verdict::Denied { shift, missing }
    }
}

/// Like [`verdict`], but returns an error on denial.
///
/// # Errors
/// [`Refusal::Denied`].
pub(crate) fn may(cred: &Cred, inode: &Inode, mask: u8) -> Result<(), Refusal> {
    if verdict(cred, inode.into(), mask).is_allowed() { Ok(()) } else { Err(Refusal::Denied) }
}

/// Whether `gid` is the caller's primary group or one of its supplementary groups.
pub fn in_group(cred: &Cred, gid: u32) -> bool {
    cred.gid == gid || cred.gids.contains(&gid)
}

/// Whether the caller is the owner `uid` or the superuser.
pub fn owns(cred: &Cred, uid: u32) -> bool {
    cred.uid == 0 || cred.uid == uid
}

/// Checks that the caller may unlink or rename the entry of `victim` in `dir`.
///
/// # Errors
/// [`Refusal::Denied`] if the directory's permissions forbid it, [`Refusal::NotPermitted`] if its sticky bit does.
pub(crate) fn may_remove(cred: &Cred, dir: &Inode, victim: &Inode) -> Result<(), Refusal> {
    may(cred, dir, WRITE | EXECUTE)?;
    if dir.mode & STICKY != 0 && !owns(cred, victim.uid) && !owns(cred, dir.uid) {
        return Err(Refusal::NotPermitted);
    }
    Ok(())
}

/// The mode of a file after an unprivileged write: without setuid, and without setgid if the file is group-executable.
pub(crate) fn without_privilege(inode: &Inode) -> u16 {
    if inode.kind != Kind::File {
        return inode.mode;
    }
    let group_runs = inode.mode & 0o010 != 0;
    inode.mode & !SUID & if group_runs { !SGID } else { !0 }
}
