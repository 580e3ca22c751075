//! Renames a directory entry. The checks run in the same order as in Linux.

use crate::access::{self, EXECUTE, WRITE};
use crate::ids::Ino;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Attr, Dirent, Inode, Kind};
use crate::namespace::moves;
use crate::namespace::op::RenameMode;
use crate::namespace::outcome::Outcome;
use crate::namespace::tx::{Tx, check_unsealed, exists, junction_busy};
use crate::refusal::Refusal;

pub(super) fn rename(
    tx: &mut Tx<'_>,
    parent: Ino,
    name: &Name,
    new_parent: Ino,
    new_name: &Name,
    mode: RenameMode,
) -> Result<Outcome, Fail> {
    let source_dir = tx.directory(parent)?;
    let target_dir = tx.directory(new_parent)?;
    let (ino, inode) = tx.entry(parent, &source_dir, name)?;
    check_unsealed(&inode)?;
    let replaced = match (tx.lookup(new_parent, &target_dir, new_name)?, mode) {
        (Some(taken), RenameMode::NoReplace | RenameMode::WhiteoutNoReplace) => return Err(exists(taken).into()),
        (Some(Dirent::Junction(_)), _) => return Err(junction_busy().into()),
        (Some(Dirent::Inode { ino, .. }), _) => Some((ino, tx.inode(ino)?)),
        (None, RenameMode::Exchange) => return Err(Refusal::NoEntry.into()),
        (None, _) => None,
    };
    let exchange = mode == RenameMode::Exchange;
    if inode.flags().holds_ledger() || replaced.as_ref().is_some_and(|(_, there)| there.flags().holds_ledger()) {
        return Err(Refusal::Sealed.into());
    }
    let other = replaced.as_ref().map(|(other, _)| *other);
    if inode.kind == Kind::Directory && other != Some(ino) && tx.is_ancestor(ino, new_parent)? {
        return Err(Refusal::Loop { ino }.into());
    }
    if let Some((other, there)) = &replaced
        && there.kind == Kind::Directory
        && *other != ino
        && tx.is_ancestor(*other, parent)?
    {
        let other = *other;
        return Err(if exchange { Refusal::Loop { ino: other } } else { Refusal::NotEmpty { ino: other } }.into());
    }
    // Both names are links to the same file: a no-op that needs no further permission.
    if other == Some(ino) {
        return Ok(Outcome::Renamed { attr: tx.attr(ino, &inode), replaced: None });
    }
    access::may_remove(tx.cred, &source_dir, &inode)?;
    match &replaced {
        None => access::may(tx.cred, &target_dir, WRITE | EXECUTE)?,
        Some((other, there)) => {
            access::may_remove(tx.cred, &target_dir, there)?;
            if !exchange {
                may_replace(&inode, *other, there)?;
            }
        }
    }
    // Moving a directory to another parent rewrites its `..`, which needs write permission on it.
    if parent != new_parent {
        let moved = std::iter::once(&inode).chain(replaced.iter().filter(|_| exchange).map(|(_, there)| there));
        for moved in moved.filter(|moved| moved.kind == Kind::Directory) {
            access::may(tx.cred, moved, WRITE)?;
        }
    }
    let entry = |ino: Ino, inode: &Inode| Dirent::Inode { ino, kind: inode.kind };
    tx.remove_name(parent, name, entry(ino, &inode))?;
    if let Some((other, there)) = &replaced {
        tx.remove_name(new_parent, new_name, entry(*other, there))?;
    }
    tx.add_name(new_parent, new_name, entry(ino, &inode))?;
    let attr = moved_to(tx, ino, inode, new_parent);
    moves::note_move(tx, &attr, Some((parent, name)))?;
    if matches!(mode, RenameMode::Whiteout | RenameMode::WhiteoutNoReplace) {
        let (whiteout, inode) = tx.new_inode(parent, &source_dir, Kind::CharDevice, 0)?;
        tx.put_inode(whiteout, &inode);
        tx.add_name(parent, name, entry(whiteout, &inode))?;
    }
    let replaced = match replaced {
        Some((other, there)) if exchange => {
            tx.add_name(parent, name, entry(other, &there))?;
            let attr = moved_to(tx, other, there, parent);
            moves::note_move(tx, &attr, Some((new_parent, new_name)))?;
            None
        }
        Some((other, there)) => Some(Box::new(tx.drop_link(new_parent, new_name, other, there)?)),
        None => None,
    };
    Ok(Outcome::Renamed { attr, replaced })
}

fn may_replace(inode: &Inode, other: Ino, there: &Inode) -> Result<(), Refusal> {
    match (inode.kind == Kind::Directory, there.kind == Kind::Directory) {
        (true, false) => Err(Refusal::NotDirectory { ino: other }),
        (false, true) => Err(Refusal::IsDirectory { ino: other }),
        (true, true) if there.size != 0 => Err(Refusal::NotEmpty { ino: other }),
        _ => Ok(()),
    }
}

/// Updates a moved inode. It cannot be one of the two parents, so this does not overwrite their updates.
pub(super) fn moved_to(tx: &mut Tx<'_>, ino: Ino, mut inode: Inode, parent: Ino) -> Attr {
    inode.ctime = tx.now;
    inode.parent = parent;
    tx.put_inode(ino, &inode);
    tx.attr(ino, &inode)
}
