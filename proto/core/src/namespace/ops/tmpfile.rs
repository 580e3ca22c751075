//! Creates an unlinked regular file (`O_TMPFILE`). Unless it is linked first, it is reclaimed after its last close.

use crate::access::{self, EXECUTE, WRITE};
use crate::ids::Ino;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::outcome::Outcome;
use crate::namespace::tx::Tx;

pub(super) fn tmpfile(tx: &mut Tx<'_>, parent: Ino, mode: u16) -> Result<Outcome, Fail> {
    let dir = tx.directory(parent)?;
    access::may(tx.cred, &dir, WRITE | EXECUTE)?;
    let (ino, inode) = tx.new_inode(parent, &dir, Kind::File, mode)?;
    let inode = Inode { nlink: 0, ..inode };
    tx.put_inode(ino, &inode);
    tx.make_orphan(ino, &inode, false);
    Ok(Outcome::Created { attr: tx.attr(ino, &inode), fresh: true })
}
