//! The client operations, one per file, and their dispatcher.

mod accessed;
pub(crate) mod acl;
mod allocate;
mod commit;
mod copy_range;
mod create;
mod junction;
mod lease;
mod ledger;
mod link;
mod lock;
mod mkdir;
mod mknod;
mod rename;
mod rmdir;
mod seal;
mod setattr;
pub(crate) mod snapshot;
mod swap_acl;
mod switch;
mod symlink;
mod tmpfile;
mod truncate;
mod unlink;
pub(crate) mod xattr;

use crate::mirror;
use crate::namespace::fail::Fail;
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::tx::Tx;
use crate::namespace::{clone, labels};

/// Runs an operation, accumulating its changes in `tx`.
pub(crate) fn run(tx: &mut Tx<'_>, op: &Op) -> Result<Outcome, Fail> {
    if let Some(outcome) = mirror::op::intercept(tx, op)? {
        return Ok(outcome);
    }
    crate::access::guard::check_write(tx, op)?;

    match op {
        Op::Mkdir { parent, name, mode } => mkdir::mkdir(tx, *parent, name, *mode),
        Op::Create { parent, name, mode, exclusive } => create::create(tx, *parent, name, *mode, *exclusive),
        Op::Tmpfile { parent, mode } => tmpfile::tmpfile(tx, *parent, *mode),
        Op::Mknod { parent, name, kind, mode, rdev } => mknod::mknod(tx, *parent, name, *kind, *mode, *rdev),
        Op::Symlink { parent, name, target } => symlink::symlink(tx, *parent, name, target),
        Op::Link { ino, parent, name } => link::link(tx, *ino, *parent, name),
        Op::Unlink { parent, name } => unlink::unlink(tx, *parent, name),
        Op::Rmdir { parent, name } => rmdir::rmdir(tx, *parent, name),
        Op::RmdirUnless { parent, name, dir, xattr, value } => {
            rmdir::rmdir_unless(tx, *parent, name, *dir, xattr, value)
        }
        Op::Rename { parent, name, new_parent, new_name, mode } => {
            rename::rename(tx, *parent, name, *new_parent, new_name, *mode)
        }
        Op::Setattr { ino, set } => setattr::setattr(tx, *ino, set),
        Op::Accessed { reads } => accessed::accessed(tx, reads),
        Op::Truncate { ino, size, set, opened } => truncate::truncate(tx, *ino, *size, set, *opened),
        Op::Commit(commit) => commit::commit(tx, commit),
        Op::Allocate { ino, mode, offset, len } => allocate::allocate(tx, *ino, *mode, *offset, *len),
        Op::CopyRange { source_volume, source, source_offset, target, target_offset, len } => {
            let from = copy_range::Source { volume: *source_volume, epoch: None, ino: *source, offset: *source_offset };
            copy_range::copy_range(tx, from, *target, *target_offset, *len)
        }
        Op::CopyFromSnapshot { epoch, source, offset, target, len } => {
            let from = copy_range::Source { volume: tx.volume, epoch: Some(*epoch), ino: *source, offset: *offset };
            copy_range::copy_range(tx, from, *target, *offset, *len)
        }
        Op::SetXattr { ino, name, value, mode } => xattr::set(tx, *ino, name, value, *mode),
        Op::RemoveXattr { ino, name } => xattr::remove(tx, *ino, name),
        Op::SwapAcl { ino, entry, is_default, old, new } => swap_acl::swap(tx, *ino, entry, *is_default, old, new),
        Op::NoteRestored { ino, epoch, original } => {
            crate::access::ended_shares::note_restored(tx, *ino, *epoch, *original).map(|()| Outcome::Done)
        }
        Op::MakeJunction { parent, name, slot } => junction::make(tx, *parent, name, *slot),
        Op::RemoveJunction { parent, name } => junction::remove(tx, *parent, name),
        Op::Lease { dir, numbers } => lease::acquire_write(tx, *dir, *numbers, None),
        Op::Reserve { dir, numbers, room } => lease::acquire_write(tx, *dir, *numbers, Some(*room)),
        Op::LeaseForRemoval { dirs } => lease::acquire_for_removal(tx, dirs),
        Op::Label { dir, policy, attach } => labels::label(tx, *dir, policy.as_deref(), *attach),
        Op::Share { dirs } => lease::acquire_read(tx, dirs),
        Op::Held { items, give_up } => lease::apply_batch(tx, items, give_up),
        Op::Lock { ino, held, alone } => lock::set_locks(tx, *ino, held, *alone),
        Op::TakeSnapshot { name, id, also } => snapshot::take(tx, name, *id, also),
        Op::DropSnapshot { name } => snapshot::remove(tx, name),
        Op::ProtectSnapshot { name, on } => snapshot::protect(tx, name, *on),
        Op::ScheduleSnapshots { schedule } => snapshot::schedule(tx, *schedule),
        Op::SettleClone => clone::begin(tx),
        Op::Mirror(op) => mirror::op::run(tx, op),
        Op::Switch(switch) => switch::switch(tx, switch),
        Op::Switches { switches, unchanged } => switch::switch_all(tx, switches, *unchanged),
        Op::Revise { dir } => switch::revise(tx, *dir),
        Op::PutFiles { dir, mode, files } => switch::put_files(tx, *dir, *mode, files),
        Op::Seal { dir, entries } => seal::seal(tx, *dir, entries),
        Op::Discard { dir } => seal::discard(tx, *dir),
        Op::BeginLedger { dir, note } => ledger::begin(tx, *dir, note),
        Op::EndLedger { dir } => ledger::end(tx, *dir),
        Op::Pin { id } => snapshot::pin(tx, *id),
        Op::PinFor { id, dir } => snapshot::pin_for(tx, *id, *dir),
        Op::Unpin { uid, id } => snapshot::unpin(tx, *uid, *id),
    }
}
