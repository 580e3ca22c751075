//! Sets and removes POSIX ACLs. They are exposed as extended attributes but stored in the inode.

use bytes::Bytes;

use crate::access::{self, Acl, SGID};
use crate::ids::Ino;
use crate::name::XattrName;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::op::XattrMode;
use crate::namespace::outcome::Outcome;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;

const ACCESS: &[u8] = b"system.posix_acl_access";
const DEFAULT: &[u8] = b"system.posix_acl_default";
/// The length of a value with a version header and no entries, which means no ACL.
const NO_ENTRIES: usize = 4;

/// Which of an inode's two ACLs is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AclKind {
    Access,
    Default,
}

/// The ACL that an xattr name refers to, if any.
pub(crate) fn which(name: &XattrName) -> Option<AclKind> {
    match name.as_bytes() {
        ACCESS => Some(AclKind::Access),
        DEFAULT => Some(AclKind::Default),
        _ => None,
    }
}

/// The xattr value of an ACL. Like the mode, it needs no permission to read.
pub(crate) fn value(inode: &Inode, list: AclKind) -> Option<Bytes> {
    let acl = match list {
        AclKind::Access => &inode.acl,
        AclKind::Default => &inode.default_acl,
    };
    acl.as_ref().map(Acl::to_value)
}

/// The xattr names of the ACLs that an inode has.
pub(crate) fn names(inode: &Inode) -> Vec<Bytes> {
    let access = inode.acl.is_some().then_some(ACCESS);
    let default = inode.default_acl.is_some().then_some(DEFAULT);
    access.into_iter().chain(default).map(Bytes::from_static).collect()
}

pub(super) fn set(tx: &mut Tx<'_>, ino: Ino, list: AclKind, value: &Bytes, mode: XattrMode) -> Result<Outcome, Fail> {
    if value.len() <= NO_ENTRIES {
        return remove(tx, ino, list);
    }
    let mut inode = owned(tx, ino)?;
    let acl = Acl::parse(value).ok_or_else(|| Refusal::Invalid { why: "not an access list".into() })?;
    match (self::value(&inode, list).is_some(), mode) {
        (true, XattrMode::Create) => return Err(Refusal::XattrExists.into()),
        (false, XattrMode::Replace) => return Err(Refusal::NoXattr.into()),
        _ => {}
    }
    match list {
        AclKind::Access => {
            inode.mode = inode.mode & !0o777 | acl.mode();
            if tx.cred.uid != 0 && !access::in_group(tx.cred, inode.gid) {
                inode.mode &= !SGID;
            }
            inode.acl = (!acl.is_mode()).then_some(acl);
        }
        AclKind::Default if inode.kind != Kind::Directory => return Err(Refusal::Denied.into()),
        AclKind::Default => inode.default_acl = Some(acl),
    }
    put(tx, ino, inode)
}

/// Succeeds even if the ACL does not exist.
pub(super) fn remove(tx: &mut Tx<'_>, ino: Ino, list: AclKind) -> Result<Outcome, Fail> {
    let mut inode = owned(tx, ino)?;
    match list {
        AclKind::Access => inode.acl = None,
        AclKind::Default => inode.default_acl = None,
    }
    put(tx, ino, inode)
}

fn owned(tx: &Tx<'_>, ino: Ino) -> Result<Inode, Fail> {
    let inode = tx.inode(ino)?;
    if inode.kind == Kind::Symlink {
        return Err(Refusal::Unsupported { what: "an access list of a symbolic link".into() }.into());
    }
    if access::owns(tx.cred, inode.uid) { Ok(inode) } else { Err(Refusal::NotPermitted.into()) }
}

fn put(tx: &mut Tx<'_>, ino: Ino, mut inode: Inode) -> Result<Outcome, Fail> {
    inode.ctime = tx.now;
    tx.put_inode(ino, &inode);
    Ok(Outcome::Done)
}
