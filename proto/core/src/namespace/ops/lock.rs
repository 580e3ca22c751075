//! Replaces a session's set of locks on a file.
//!
//! Permissions are not checked: any caller with the file open may lock it (see [`crate::access`]).

use crate::codec;
use crate::ids::Ino;
use crate::keys;
use crate::limits::MAX_LOCKS;
use crate::namespace::fail::Fail;
use crate::namespace::lock::{self, LockSet};
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::record::Locks;
use crate::refusal::Refusal;

pub(super) fn set_locks(tx: &mut Tx<'_>, ino: Ino, held: &LockSet, alone: bool) -> Result<Outcome, Fail> {
    let Some(client) = tx.client else {
        return Err(Refusal::Unsupported { what: "a lock outside a session".into() }.into());
    };
    let inode = tx.file_for(ino, false)?;
    if held.len() > MAX_LOCKS {
        return Err(Refusal::TooManyLocks { ino }.into());
    }
    let others = lock::others(&tx.out, tx.volume, tx.head.space, ino, client)?;
    if let Some(refusal) = others.refusal(tx.head.space, ino, held) {
        return Err(refusal.into());
    }
    for key in others.dead.into_iter().take(tx.room()) {
        tx.out.remove(key);
    }
    let alone = alone && others.live.is_empty();
    let key = keys::locks(tx.volume, ino, client);
    if !held.is_empty() || alone {
        tx.out.put(key, codec::encode(&Locks { alone, held: held.clone() }));
    } else if records::get::<Locks>(&tx.out, &key)?.is_some() {
        tx.out.remove(key);
    }
    Ok(Outcome::Locked { attr: tx.attr(ino, &inode), alone })
}
