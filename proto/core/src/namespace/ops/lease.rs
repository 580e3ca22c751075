//! Acquires and releases leases, and applies write-back batches.

use crate::access::guard::check_write_back;
use crate::ids::{ClientId, Ino};
use crate::level::FeatureLevel;
use crate::limits::{
    MAX_LARGE_LEASED_ENTRIES, MAX_LEASE_NUMBERS, MAX_LEASED_ENTRIES, MAX_LEASES, MAX_LEASES_AT_ONCE,
    MAX_MANY_READ_LEASE_HOLDERS, MAX_READ_LEASE_HOLDERS, MAX_READ_LEASES, MAX_REMOVAL_ENTRIES, MAX_WRITE_BACK_OPS,
    MAX_WRITE_LEASES,
};
use crate::machine;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::labels::Guard;
use crate::namespace::layers::Layers;
use crate::namespace::lease::{self, Reservations, Room, WriteBackContext, WriteBackItem};
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::snapshot::NONE;
use crate::namespace::tx::Tx;
use crate::record::Holder;
use crate::refusal::Refusal;
use crate::view::View;

/// Acquires a write lease, upgrading the caller's read lease if it is the only holder.
///
/// The directory must have no subdirectories, because another client could reach those by inode number without going
/// through it. In a volume with a quota the lease needs a reservation of `room`, because write-backs that were already
/// acknowledged must not exceed it.
pub(super) fn acquire_write(tx: &mut Tx<'_>, dir: Ino, numbers: u32, room: Option<Room>) -> Result<Outcome, Fail> {
    let Some(client) = tx.client else {
        return Err(Refusal::Unsupported { what: "a lease outside a session".into() }.into());
    };
    let inode = tx.with_atime(dir, records::inode(&tx.out, tx.volume, dir)?)?;
    let before = lease::leases_on(&tx.out, tx.volume, dir)?;
    if before.iter().any(|lease| lease.client != client) {
        return Err(Refusal::Leased { volume: tx.volume, dir }.into());
    }
    let has_quota = tx.head.max_bytes > 0 || tx.head.max_inodes > 0;
    if before.iter().all(|lease| lease.shared) {
        // The feature level is a replicated record, so every replica and every log replay decides the same.
        let level = FeatureLevel(machine::feature_level(tx.group)?);
        let max_entries =
            if level >= FeatureLevel::LARGE_LEASES { MAX_LARGE_LEASED_ENTRIES } else { MAX_LEASED_ENTRIES };
        let max_leases = if level >= FeatureLevel::TREE_REMOVAL { MAX_WRITE_LEASES } else { MAX_LEASES };

        let leasable = is_plain_directory(dir, &inode) && inode.nlink == 2 && inode.size <= max_entries.into();
        if !leasable || has_quota != room.is_some_and(|room| room != Room::default()) {
            let what = "a lease on what is no directory of files alone, or in a volume with limits";
            return Err(Refusal::Unsupported { what: what.into() }.into());
        }
        let space = tx.head.space;
        if lease::holding(&tx.out, client, space)?.alone as usize >= max_leases {
            return Err(Refusal::Unsupported { what: "more leases".into() }.into());
        }
        lease::remove_holder(&mut tx.out, tx.volume, dir, client)?;
        lease::add_holder(&mut tx.out, tx.volume, dir, Holder { client, space }, true)?;
    }
    let first = lease::allocate_inos(&mut tx.head, numbers.clamp(1, MAX_LEASE_NUMBERS))?;
    let Some(wanted) = room else { return Ok(Outcome::Leased { first, dir: tx.attr(dir, &inode), now: tx.now }) };
    let mut reservations = Reservations::read(&tx.out, tx.volume)?;
    let room = reservations.grant(&tx.head, dir, wanted);
    reservations.write(&mut tx.out, tx.volume)?;
    Ok(Outcome::Reserved { first, dir: tx.attr(dir, &inode), now: tx.now, room: Box::new(room) })
}

/// Acquires removal leases, skipping directories that cannot be leased. The caller's own read lease is upgraded.
///
/// A removal uses no inode number and no quota, so nothing is reserved. Subdirectories are not covered: each needs a
/// lease of its own.
pub(super) fn acquire_for_removal(tx: &mut Tx<'_>, dirs: &[Ino]) -> Result<Outcome, Fail> {
    let client = requester_of(tx, dirs)?;
    let holder = Holder { client, space: tx.head.space };

    let mut taken = Vec::new();
    let mut room = MAX_REMOVAL_ENTRIES;
    for &dir in dirs {
        let Some(inode) = records::inode_if(&tx.out, tx.volume, dir)? else { continue };
        let leases = lease::leases_on(&tx.out, tx.volume, dir)?;
        let is_free = leases.iter().all(|lease| lease.shared && lease.client == client);
        if !is_free || !is_plain_directory(dir, &inode) || inode.nlink == 0 || inode.size > room {
            continue;
        }
        if lease::holding(&tx.out, client, holder.space)?.alone as usize >= MAX_WRITE_LEASES {
            break;
        }

        lease::remove_holder(&mut tx.out, tx.volume, dir, client)?;
        lease::add_remover(&mut tx.out, tx.volume, dir, holder)?;
        room -= inode.size;
        taken.push(dir);
    }
    Ok(Outcome::LeasedForRemoval { dirs: taken, now: tx.now })
}

/// Whether a lease's holder can run the operations on a directory itself. It caches no extended attributes, and an old
/// client would ignore the rules of an extension.
fn is_plain_directory(ino: Ino, inode: &Inode) -> bool {
    inode.kind == Kind::Directory && ino != Ino::ROOT && inode.extension.is_none() && inode.xattr_list == 0
}

/// Checks a request for several leases, and returns the client that makes it.
fn requester_of(tx: &Tx<'_>, dirs: &[Ino]) -> Result<ClientId, Refusal> {
    let client = tx.client.ok_or_else(|| Refusal::Unsupported { what: "a lease outside a session".into() })?;
    if dirs.len() > MAX_LEASES_AT_ONCE {
        let what = "the list of directories".into();
        return Err(Refusal::TooLarge { what, size: dirs.len() as u64, limit: MAX_LEASES_AT_ONCE as u64 });
    }
    Ok(client)
}

/// Acquires read leases, skipping directories that cannot be leased. The caller's own write lease is downgraded: other
/// clients see it as released, and the holder's cache stays valid.
pub(super) fn acquire_read(tx: &mut Tx<'_>, dirs: &[Ino]) -> Result<Outcome, Fail> {
    let client = requester_of(tx, dirs)?;
    let space = tx.head.space;
    let level = FeatureLevel(machine::feature_level(tx.group)?);
    let max_holders =
        if level >= FeatureLevel::REFERENCES { MAX_MANY_READ_LEASE_HOLDERS } else { MAX_READ_LEASE_HOLDERS };

    let mut taken = Vec::new();
    for dir in linked_dirs(tx, dirs)? {
        let on = lease::leases_on(&tx.out, tx.volume, dir)?;
        let own = on.iter().find(|lease| lease.client == client);
        if own.is_none_or(|own| !own.shared) {
            let refused = own.is_none() && (on.iter().any(|lease| !lease.shared) || on.len() >= max_holders);
            if refused || lease::holding(&tx.out, client, space)?.shared >= MAX_READ_LEASES {
                continue;
            }
            lease::remove_holder(&mut tx.out, tx.volume, dir, client)?;
            lease::add_holder(&mut tx.out, tx.volume, dir, Holder { client, space }, false)?;
        }
        taken.push(dir);
    }
    Ok(Outcome::Shared { dirs: taken, lost: lease::revocation_count(&tx.out, client, space)? })
}

/// The subset of `dirs` that are linked directories in the state that clients see.
fn linked_dirs(tx: &Tx<'_>, dirs: &[Ino]) -> Result<Vec<Ino>, Fail> {
    let shown;
    let view: &dyn View = match tx.head.shown {
        NONE => &tx.out,
        epoch => {
            shown = Layers::at(&tx.out, tx.volume, epoch)?;
            &shown
        }
    };
    let mut found = Vec::new();
    for dir in dirs {
        let inode = records::inode_if(view, tx.volume, *dir)?;
        if inode.is_some_and(|inode| inode.kind == Kind::Directory && inode.nlink > 0) {
            found.push(*dir);
        }
    }
    Ok(found)
}

/// Applies a write-back batch, each mutation independently. One failure does not affect the others. Failures occur only
/// when a lease was revoked, and then affect all mutations under that lease.
pub(super) fn apply_batch(tx: &mut Tx<'_>, items: &[WriteBackItem], give_up: &[Ino]) -> Result<Outcome, Fail> {
    let Some(client) = tx.client else {
        return Err(Refusal::Unsupported { what: "held-back changes outside a session".into() }.into());
    };
    if items.len() > MAX_WRITE_BACK_OPS || give_up.len() > MAX_LEASES_AT_ONCE {
        let size = items.len().max(give_up.len()) as u64;
        return Err(
            Refusal::TooLarge { what: "the list of changes".into(), size, limit: MAX_WRITE_BACK_OPS as u64 }.into()
        );
    }
    let mut refused = Vec::new();
    let mut reservations = Reservations::read(&tx.out, tx.volume)?;
    let guarded = Guard::exists(&tx.out, tx.head.space)?;
    // Each item is checked against the quota by itself.
    tx.unlimited = true;
    for (at, item) in items.iter().enumerate() {
        // Reserve capacity for the releases: three records each, plus the session's lease counts.
        let used = tx.out.changed() + 3 * give_up.len() + 1;
        let here = WriteBackContext { view: &tx.out, volume: tx.volume, head: &tx.head, client, used };
        let made = if guarded { check_write_back(&tx.out, tx.volume, item) } else { Ok(()) }.and_then(|()| {
            let made = here.make(tx.now, item)?;
            reservations.consume(item.root, Room::growth(&tx.head, &made.head))?;
            Ok(made)
        });
        match made {
            Ok(made) => {
                tx.out.absorb(made.changes);
                tx.head = made.head;
            }
            Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => refused.push((at as u32, refusal)),
            Err(Fail::View(err)) => return Err(Fail::View(err)),
        }
    }
    reservations.write(&mut tx.out, tx.volume)?;
    for dir in give_up {
        lease::remove_holder(&mut tx.out, tx.volume, *dir, client)?;
    }
    Ok(Outcome::Held { refused })
}
