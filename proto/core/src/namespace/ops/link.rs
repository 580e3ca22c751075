//! Creates a hard link.

use crate::ids::Ino;
use crate::limits::MAX_LINKS;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::moves;
use crate::namespace::outcome::Outcome;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;

pub(super) fn link(tx: &mut Tx<'_>, ino: Ino, parent: Ino, name: &Name) -> Result<Outcome, Fail> {
    let mut inode = tx.inode(ino)?;
    tx.check_vacant(parent, name)?;
    if inode.kind == Kind::Directory {
        return Err(Refusal::NotPermitted.into());
    }
    // An unlinked file cannot be relinked, because its data may already be partly reclaimed.
    if inode.nlink == 0 && !tx.is_linkable_orphan(ino)? {
        return Err(Refusal::NoEntry.into());
    }
    if inode.nlink == 0 {
        tx.end_orphan(ino, &inode);
    } else {
        moves::note_move(tx, &tx.attr(ino, &inode), None)?;
    }
    if inode.nlink >= MAX_LINKS {
        return Err(Refusal::TooManyLinks { ino }.into());
    }
    inode.nlink += 1;
    inode.ctime = tx.now;
    inode.parent = parent;
    tx.put_inode(ino, &inode);
    tx.add_name(parent, name, Dirent::Inode { ino, kind: inode.kind })?;
    Ok(Outcome::Attr(tx.attr(ino, &inode)))
}
