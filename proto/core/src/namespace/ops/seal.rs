//! Seals a tree, bottom up and in bounded steps, and releases a sealed tree for removal.

use crate::access::{self, EXECUTE};
use crate::broken::{self, Variant};
use crate::ids::Ino;
use crate::limits::MAX_SEAL_ENTRIES;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::switch::Revision;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;

/// Repeating a call changes nothing, so a client can resume from any point.
pub(super) fn seal(tx: &mut Tx<'_>, ino: Ino, entries: &[(Name, Revision)]) -> Result<Outcome, Fail> {
    Refusal::check_size("the list of entries", entries.len() as u64, MAX_SEAL_ENTRIES as u64)?;
    let mut dir = tx.unleased_directory(ino)?;
    let flags = dir.flags();
    if !access::owns(tx.cred, dir.uid) || ino == Ino::ROOT || flags.holds_ledger() || flags.has(Flags::DISCARDED) {
        return Err(Refusal::NotPermitted.into());
    }
    // A ledger's own directories are sealed when they arrive, or must stay writable.
    if !flags.has(Flags::SEALED) && records::named_inode(&tx.out, tx.volume, dir.parent)?.flags().has(Flags::LEDGER) {
        return Err(Refusal::NotPermitted.into());
    }
    Refusal::check_size("the directory", dir.size, Flags::MAX_COUNT.into())?;
    let mut count = flags.count();
    for (name, expected) in entries {
        let (child, mut inode) = tx.entry(ino, &dir, name)?;
        if (Revision { ino: child, version: inode.version }) != *expected {
            return Err(Refusal::Changed.into());
        }
        if inode.flags().has(Flags::COUNTED) {
            continue;
        }
        check_sealable(tx, name, &inode)?;
        if inode.kind == Kind::Directory {
            tx.guard_every_lease(child)?;
        }
        let sealed = if broken::is(Variant::FileUnsealed) { inode.flags() } else { inode.flags().with(Flags::SEALED) };
        inode.set_flags(sealed.with(Flags::COUNTED));
        inode.ctime = tx.now;
        // The hint may name a directory in which the file once had another link. Leases follow it.
        inode.parent = ino;
        tx.put_inode(child, &inode);
        count += 1;
    }
    if flags.with(Flags::SEALED).with_count(count) != flags {
        dir.set_flags(flags.with(Flags::SEALED).with_count(count));
        dir.ctime = tx.now;
        tx.put_inode(ino, &dir);
    }
    Ok(Outcome::Attr(tx.attr(ino, &dir)))
}

fn check_sealable(tx: &Tx<'_>, name: &Name, inode: &Inode) -> Result<(), Refusal> {
    let why = match inode.kind {
        _ if !access::owns(tx.cred, inode.uid) => return Err(Refusal::NotPermitted),
        Kind::Directory if !inode.is_sealed_tree() => "is a directory that is not sealed yet",
        Kind::File | Kind::Symlink if inode.nlink > 1 => "has other hard links",
        Kind::Directory | Kind::File | Kind::Symlink => return Ok(()),
        Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice => "is not a file, directory or symlink",
    };
    Err(Refusal::Invalid { why: format!("cannot seal {name}: it {why}") })
}

/// Works top down: the parent must be discarded already, or be an ordinary directory that the caller may remove from.
pub(super) fn discard(tx: &mut Tx<'_>, ino: Ino) -> Result<Outcome, Fail> {
    let mut dir = tx.unleased_directory(ino)?;
    if !dir.flags().has(Flags::SEALED) {
        return Err(Refusal::Invalid { why: "the directory is not sealed".into() }.into());
    }
    let parent = records::named_inode(&tx.out, tx.volume, dir.parent)?;
    match parent.flags() {
        flags if flags.has(Flags::DISCARDED) => access::may(tx.cred, &parent, EXECUTE)?,
        flags if flags.has(Flags::SEALED) || flags.has(Flags::LEDGER) => return Err(Refusal::Sealed.into()),
        _ => access::may_remove(tx.cred, &parent, &dir)?,
    }
    dir.set_flags(dir.flags().with(Flags::DISCARDED));
    dir.ctime = tx.now;
    tx.put_inode(ino, &dir);
    Ok(Outcome::Attr(tx.attr(ino, &dir)))
}
