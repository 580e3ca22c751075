//! Updates the atimes of the inodes that a client has read.

use crate::access::{self, EXECUTE, READ};
use crate::limits::MAX_ACCESSES;
use crate::namespace::atime::{self, Access};
use crate::namespace::fail::Fail;
use crate::namespace::inode::Kind;
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;

/// Skips inodes that were deleted or that the caller can no longer read. Leases are not checked, so their holders keep
/// showing the cached atime.
pub(super) fn accessed(tx: &mut Tx<'_>, reads: &[Access]) -> Result<Outcome, Fail> {
    if reads.len() > MAX_ACCESSES {
        let size = reads.len() as u64;
        let limit = MAX_ACCESSES as u64;
        return Err(Refusal::TooLarge { what: "the list of accesses".into(), size, limit }.into());
    }
    for read in reads {
        let Some(record) = records::inode_if(&tx.out, tx.volume, read.ino)? else { continue };
        let inode = tx.with_atime(read.ino, record.clone())?;
        let may = |mask| access::may(tx.cred, &inode, mask).is_ok();
        // Executing a program counts as reading it.
        let readable = may(READ) || inode.kind == Kind::File && may(EXECUTE);
        let read = Access { time: read.time.min(tx.now), ..*read };
        if readable && inode.nlink > 0 && read.moves(&tx.attr(read.ino, &inode)) {
            atime::put(tx, read.ino, record, read.time);
        }
    }
    Ok(Outcome::Done)
}
