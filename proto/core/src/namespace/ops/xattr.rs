//! Sets and removes extended attributes.

use bytes::Bytes;

use super::acl;
use crate::access::{self, READ, STICKY, WRITE};
use crate::codec;
use crate::entry::Cred;
use crate::ids::Ino;
use crate::keys;
use crate::limits::{MAX_XATTR_LIST, MAX_XATTR_VALUE};
use crate::name::XattrName;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::op::XattrMode;
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;

pub(super) fn set(
    tx: &mut Tx<'_>,
    ino: Ino,
    name: &XattrName,
    value: &Bytes,
    mode: XattrMode,
) -> Result<Outcome, Fail> {
    if let Some(list) = acl::which(name) {
        return acl::set(tx, ino, list, value, mode);
    }
    let mut inode = tx.inode(ino)?;
    may_write(tx.cred, &inode, name)?;
    if value.len() > MAX_XATTR_VALUE {
        return Err(Refusal::XattrTooBig { len: value.len() as u64 }.into());
    }
    let there = records::xattr(&tx.out, tx.volume, ino, name)?.is_some();
    match (there, mode) {
        (true, XattrMode::Create) => return Err(Refusal::XattrExists.into()),
        (false, XattrMode::Replace) => return Err(Refusal::NoXattr.into()),
        (true, _) => {}
        (false, _) => {
            inode.xattr_list += listed(name);
            if inode.xattr_list as usize > MAX_XATTR_LIST {
                return Err(Refusal::TooManyXattrs { ino }.into());
            }
        }
    }
    inode.ctime = tx.now;
    tx.put_inode(ino, &inode);
    tx.out.put(keys::xattr(tx.volume, ino, name), codec::encode_born(tx.head.epoch, value));
    Ok(Outcome::Done)
}

pub(super) fn remove(tx: &mut Tx<'_>, ino: Ino, name: &XattrName) -> Result<Outcome, Fail> {
    if let Some(list) = acl::which(name) {
        return acl::remove(tx, ino, list);
    }
    let mut inode = tx.inode(ino)?;
    may_write(tx.cred, &inode, name)?;
    if records::xattr(&tx.out, tx.volume, ino, name)?.is_none() {
        return Err(Refusal::NoXattr.into());
    }
    inode.xattr_list -= listed(name);
    inode.ctime = tx.now;
    tx.put_inode(ino, &inode);
    tx.out.remove(keys::xattr(tx.volume, ino, name));
    Ok(Outcome::Done)
}

/// Removes `security.capability`, which must not survive a change of content or owner. As in Linux, this applies to
/// every caller.
pub(super) fn drop_capability(tx: &mut Tx<'_>, ino: Ino, inode: &mut Inode) -> Result<(), Fail> {
    // Most inodes have no xattrs.
    if inode.xattr_list == 0 {
        return Ok(());
    }
    let name = XattrName::capability();
    if records::xattr(&tx.out, tx.volume, ino, &name)?.is_some() {
        inode.xattr_list -= listed(&name);
        tx.out.remove(keys::xattr(tx.volume, ino, &name));
    }
    Ok(())
}

/// The size of a name in the result of listxattr.
pub(crate) fn listed(name: &XattrName) -> u32 {
    name.as_bytes().len() as u32 + 1
}

/// The xattr namespace (the prefix before the first dot), which determines the access rules.
enum Namespace {
    User,
    Trusted,
    Security,
    Other,
}

fn namespace(name: &[u8]) -> Namespace {
    match name.split(|byte| *byte == b'.').next() {
        Some(b"user") => Namespace::User,
        Some(b"trusted") => Namespace::Trusted,
        Some(b"security") => Namespace::Security,
        _ => Namespace::Other,
    }
}

fn may_write(cred: &Cred, inode: &Inode, name: &XattrName) -> Result<(), Refusal> {
    match namespace(name.as_bytes()) {
        Namespace::User => {
            let sticky = inode.kind == Kind::Directory && inode.mode & STICKY != 0;
            if !matches!(inode.kind, Kind::File | Kind::Directory) || sticky && !access::owns(cred, inode.uid) {
                return Err(Refusal::NotPermitted);
            }
            access::may(cred, inode, WRITE)
        }
        Namespace::Trusted | Namespace::Security if cred.uid == 0 => Ok(()),
        Namespace::Trusted | Namespace::Security => Err(Refusal::NotPermitted),
        Namespace::Other => Err(unsupported(name)),
    }
}

/// Whether the caller may read an attribute.
pub(crate) fn may_read(cred: &Cred, inode: &Inode, name: &XattrName) -> Result<(), Refusal> {
    match namespace(name.as_bytes()) {
        Namespace::User if matches!(inode.kind, Kind::File | Kind::Directory) => access::may(cred, inode, READ),
        Namespace::User => Err(Refusal::NoXattr),
        Namespace::Trusted if cred.uid != 0 => Err(Refusal::NoXattr),
        Namespace::Trusted | Namespace::Security => Ok(()),
        Namespace::Other => Err(unsupported(name)),
    }
}

/// Whether listxattr shows an attribute's name to the caller.
pub(crate) fn is_listed(cred: &Cred, name: &[u8]) -> bool {
    match namespace(name) {
        Namespace::User | Namespace::Security => true,
        Namespace::Trusted => cred.uid == 0,
        Namespace::Other => false,
    }
}

fn unsupported(name: &XattrName) -> Refusal {
    Refusal::Unsupported { what: format!("attribute {}", String::from_utf8_lossy(name.as_bytes())) }
}
