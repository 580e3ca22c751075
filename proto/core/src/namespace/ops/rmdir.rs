//! Removes an empty directory.

use crate::ids::Ino;
use crate::name::{Name, XattrName};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;

pub(super) fn rmdir(tx: &mut Tx<'_>, parent: Ino, name: &Name) -> Result<Outcome, Fail> {
    let (ino, inode) = tx.removable_entry(parent, name)?;
    if inode.kind != Kind::Directory {
        return Err(Refusal::NotDirectory { ino }.into());
    }
    if inode.size != 0 {
        return Err(Refusal::NotEmpty { ino }.into());
    }
    tx.remove_name(parent, name, Dirent::Inode { ino, kind: Kind::Directory })?;
    Ok(Outcome::Removed { attr: tx.drop_link(parent, name, ino, inode)? })
}

/// A failure leaves no change. The condition comes last, so that it tells nothing to a caller who could not remove it.
pub(super) fn rmdir_unless(
    tx: &mut Tx<'_>,
    parent: Ino,
    name: &Name,
    dir: Ino,
    xattr: &XattrName,
    value: &[u8],
) -> Result<Outcome, Fail> {
    let is_marked = records::xattr(&tx.out, tx.volume, dir, xattr)?.is_some_and(|found| found == value);
    match rmdir(tx, parent, name)? {
        Outcome::Removed { attr } if attr.ino == dir && !is_marked => Ok(Outcome::Removed { attr }),
        _ => Err(Refusal::Changed.into()),
    }
}
