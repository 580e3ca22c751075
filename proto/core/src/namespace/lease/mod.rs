//! Directory leases, which let a session cache metadata without contacting the group.
//!
//! A lease is a replicated record, so it survives a change of leader. An operation or query that conflicts with a lease
//! fails with [`Refusal::Leased`] (see [`guard`]); the leader then recalls the lease and retries. A file is covered by
//! the lease on the directory in which it was last linked, even when it is accessed by inode number. There are two
//! modes:
//!
//! - A *write lease* is exclusive and conflicts with every request from another client. Its holder changes the
//!   directory, and everything that it creates under it, locally, and writes the changes back in batches. It is granted
//!   only on a directory without subdirectories, so the holder created the whole subtree and other clients can reach it
//!   only through the leased directory. The holder's cache is [`WriteBackCache`]. It runs the same code as the group
//!   does later, with inode numbers reserved with the lease, so both reach the same result. A *removal
//!   lease* is a write lease under which the holder only removes entries. Its directory may have subdirectories, and
//!   the holder needs their leases to remove them.
//! - A *read lease* is shared. Its holders may cache the directory, its entries and its files ([`ReadCache`]). It
//!   conflicts only with mutations by other clients, and not even with those if the holder has acknowledged an
//!   invalidation ([`LeaseInvalidation`]).

mod budget;
mod invalidation;
mod memory;
mod read_cache;
mod reserve;
mod table;
mod write_back;

use bytes::Bytes;

pub(crate) use self::invalidation::WithoutReadLeases;
pub use self::invalidation::{Announcement, InvalidationId, LeaseInvalidation, announce, may_watch};
pub use self::read_cache::{PendingMutation, PendingQuery, ReadCache};
pub(crate) use self::reserve::Reservations;
pub use self::reserve::{Room, has_reservation};
pub use self::table::{
    NO_LEASES_XATTR, conflicting_leases, declines_leases, has, lease_list, leases_in, leases_on, of_session,
    revocation_count, write_leases,
};
pub(crate) use self::table::{
    add_holder, add_remover, first_leased, first_write_leased, holding, is_for_removal, remove_holder, writes,
};
pub use self::write_back::{LocalResult, Route, WriteBackCache};
pub use crate::deprecated::namespace_lease::*;
use crate::entry::Cred;
use crate::ids::{ClientId, Epoch, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::limits::{MAX_CHANGES, MAX_TRUNCATE_EXTENTS};
use crate::namespace::fail::Fail;
use crate::namespace::footprint::WriteLeaseRule;
use crate::namespace::inode::{Attr, Inode, Kind};
use crate::namespace::op::Op;
use crate::namespace::outcome::Outcome;
use crate::namespace::tx::{Tx, WriteBackTx, within_quota};
use crate::namespace::{ops, records};
use crate::record::{Head, HeldLeases, Lease};
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Changes, Overlay, View, ViewError};
pub use budget::Budget;

/// A generous upper bound on the records changed by any operation other than a truncation or a commit.
const MAX_USUAL_CHANGES: usize = 64;
/// The initial usage counters in a cache's placeholder volume header. Large enough not to underflow when the holder
/// removes inodes and bytes that only the server has counted.
const PLACEHOLDER_USAGE: u64 = 1 << 48;

/// A mutation that was applied locally under a write lease and awaits write-back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteBackItem {
    /// The leased directory.
    pub root: Ino,
    /// The number already assigned to the inode that it creates, if any.
    pub new_ino: Option<Ino>,
    /// When it was applied, by the client's estimate of the group's clock. Capped at the log entry's time.
    pub time: Timestamp,
    /// The caller's credentials.
    pub cred: Cred,
    /// The operation. It must satisfy [`can_write_back`].
    pub op: Op,
}

/// One client's lease on one directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The directory's volume.
    pub volume: VolumeId,
    /// The directory.
    pub dir: Ino,
    /// The holder.
    pub client: ClientId,
    /// The session's space.
    pub space: SpaceId,
    /// True for a read lease, false for a write lease.
    pub shared: bool,
}

/// A requester, for checking lease conflicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Requester {
    /// The requesting client. `None` holds no leases of its own.
    pub client: Option<ClientId>,
    /// Whether the request is a mutation. Queries do not conflict with read leases.
    pub changes: bool,
}

impl Requester {
    /// The group itself, making a change that is visible to clients.
    pub const GROUP: Requester = Requester { client: None, changes: true };
    /// A read-only requester without a session.
    pub const READER: Requester = Requester { client: None, changes: false };
}

/// Whether an operation can ever be part of a write-back batch.
pub fn can_write_back(op: &Op) -> bool {
    use WriteLeaseRule::{WriteBack, WriteBackIfMapped, WriteBackIfNew};
    matches!(op.footprint().write_lease, WriteBack | WriteBackIfNew | WriteBackIfMapped)
}

/// An access to check against leases.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Intent {
    /// The requesting client.
    pub(crate) client: ClientId,
    /// Whether it is a mutation.
    pub(crate) changes: bool,
    /// Whether it bypasses the client's own write-back cache, which would then be stale.
    pub(crate) bypasses_cache: bool,
}

/// Fails with [`Refusal::Leased`] if an access to a directory, or to a file in it, conflicts with a lease.
pub(crate) fn guard(view: &dyn View, volume: VolumeId, ino: Ino, inode: &Inode, intent: Intent) -> Result<(), Fail> {
    // A file with several hard links may no longer be in `parent`, but such a file is not cached under a lease.
    let dir = if inode.kind == Kind::Directory { ino } else { inode.parent };
    let Some(lease) = records::get::<Lease>(view, &keys::lease(volume, dir))? else { return Ok(()) };
    let others = lease.holders.iter().any(|holder| holder.client != intent.client);
    let refused = if lease.alone { others || intent.bypasses_cache } else { others && intent.changes };
    if refused { Err(Refusal::Leased { volume, dir }.into()) } else { Ok(()) }
}

/// As [`guard`], for a background change to a file that is visible in `stat`. Only read leases conflict: a write-lease
/// holder learns of the change from the group's replies.
pub(crate) fn guard_readers(view: &dyn View, volume: VolumeId, inode: &Inode) -> Result<(), Fail> {
    match records::get::<Lease>(view, &keys::lease(volume, inode.parent))? {
        Some(Lease { alone: false, .. }) => Err(Refusal::Leased { volume, dir: inode.parent }.into()),
        _ => Ok(()),
    }
}

/// Whether a lease on `dir`, in which a file was looked up, would cover that file.
pub(crate) fn is_covered(dir: Ino, inode: &Inode) -> bool {
    inode.kind != Kind::Directory && inode.parent == dir
}

/// Revokes the lease of an unresponsive client. Revoking a read lease revokes all the client's read leases in the
/// space, so that it is told once and no other request has to wait for it to time out.
pub(crate) fn revoke(out: &mut Overlay<'_>, volume: VolumeId, dir: Ino, client: ClientId) -> Result<Outcome, Fail> {
    let Some(lost) = leases_on(out, volume, dir)?.into_iter().find(|lease| lease.client == client) else {
        return Ok(Outcome::Done);
    };
    if !lost.shared {
        remove_holder(out, volume, dir, client)?;
        return Ok(Outcome::Done);
    }
    for lease in table::of_session(out, client, lost.space)?.into_iter().filter(|lease| lease.shared) {
        remove_holder(out, lease.volume, lease.dir, client)?;
    }
    let holding = holding(out, client, lost.space)?;
    table::put_holding(out, client, lost.space, HeldLeases { lost: holding.lost + 1, ..holding });
    Ok(Outcome::Done)
}

/// Releases all leases of a session.
pub(crate) fn end_of(out: &mut Overlay<'_>, client: ClientId, space: SpaceId) -> Result<(), ViewError> {
    for lease in table::of_session(out, client, space)? {
        remove_holder(out, lease.volume, lease.dir, client)?;
    }
    if holding(out, client, space)? != HeldLeases::default() {
        table::put_holding(out, client, space, HeldLeases::default());
    }
    Ok(())
}

/// Allocates `count` consecutive inode numbers and returns the first.
pub(crate) fn allocate_inos(head: &mut Head, count: u32) -> Result<Ino, Refusal> {
    let first = head.next_ino;
    let end = first.0 + u64::from(count);
    if end - 1 > Ino::MAX.0 {
        return Err(Refusal::NoSpace { why: "all inode numbers of the volume are used up".into() });
    }
    head.next_ino = Ino(end);
    Ok(first)
}

/// Checks that the inode number of a written-back creation was reserved and is unused.
pub(crate) fn reserved(view: &dyn View, volume: VolumeId, head: &Head, ino: Option<Ino>) -> Result<Ino, Fail> {
    match ino {
        Some(ino) if ino < head.next_ino && records::inode_if(view, volume, ino)?.is_none() => Ok(ino),
        _ => Err(Refusal::Invalid { why: "the number of a new inode was not reserved, or is taken".into() }.into()),
    }
}

/// The result of applying a write-back mutation.
pub(crate) struct WriteBackResult {
    pub(crate) outcome: Outcome,
    pub(crate) changes: Changes,
    pub(crate) head: Head,
}

/// The context in which a write-back mutation is applied.
#[derive(Clone, Copy)]
pub(crate) struct WriteBackContext<'a> {
    pub(crate) view: &'a dyn View,
    pub(crate) volume: VolumeId,
    pub(crate) head: &'a Head,
    /// The lease holder.
    pub(crate) client: ClientId,
    /// The number of records changed by earlier mutations of the same log entry.
    pub(crate) used: usize,
}

impl WriteBackContext<'_> {
    /// Applies a mutation in the group, checking that the lease is still held and the quota is met.
    pub(crate) fn make(self, now: Timestamp, item: &WriteBackItem) -> Result<WriteBackResult, Fail> {
        if !writes(self.view, self.volume, item.root, self.client)? {
            return Err(Refusal::NoLease { dir: item.root }.into());
        }
        let made = self.run(now.min(item.time), item)?;
        // A change that was acknowledged before a promotion is not refused for the quota that came with it.
        if let Err(refusal) = within_quota(self.head, &made.head)
            && !super::fence::has_swapped_settings(self.view, self.volume)?
        {
            return Err(refusal.into());
        }
        Ok(made)
    }

    /// Applies a mutation. Runs first in the lease holder, and later in the group.
    fn run(self, now: Timestamp, item: &WriteBackItem) -> Result<WriteBackResult, Fail> {
        if !can_write_back(&item.op) {
            return Err(Refusal::Unsupported { what: "holding this change back".into() }.into());
        }
        let max = match &item.op {
            Op::Truncate { .. } => MAX_USUAL_CHANGES + 3 * MAX_TRUNCATE_EXTENTS,
            _ => MAX_USUAL_CHANGES,
        };
        let mut tx = Tx {
            out: Overlay::new(self.view),
            // Write-back operations never read another volume.
            group: self.view,
            now,
            cred: &item.cred,
            client: Some(self.client),
            volume: self.volume,
            head: self.head.clone(),
            held: Some(WriteBackTx { new_ino: item.new_ino, used: self.used }),
            unlimited: false,
            checks_all_leases: false,
        };
        if tx.room() < max {
            let size = self.used as u64;
            let limit = MAX_CHANGES as u64;
            return Err(Refusal::TooLarge { what: "the list of changes".into(), size, limit }.into());
        }
        let outcome = ops::run(&mut tx, &item.op)?;
        Ok(WriteBackResult { outcome, head: tx.head.clone(), changes: tx.out.into_changes() })
    }
}

/// A placeholder volume header for a cache, which knows only some of the volume's directories.
fn placeholder_head(space: SpaceId) -> Head {
    Head {
        space,
        epoch: Epoch(1),
        next_ino: Ino::MAX,
        bytes: PLACEHOLDER_USAGE,
        inodes: PLACEHOLDER_USAGE,
        max_bytes: 0,
        max_inodes: 0,
        soft_bytes: 0,
        soft_inodes: 0,
        nameless: None,
        origin: None,
        shown: Epoch(0),
    }
}

/// Builds an inode record from attributes, with no symlink target and no pending truncation.
fn from_attr(attr: &Attr) -> Inode {
    Inode {
        kind: attr.kind,
        mode: attr.mode,
        uid: attr.uid,
        gid: attr.gid,
        nlink: attr.nlink,
        size: attr.size,
        allocated: attr.allocated,
        // Not part of the attributes, and not needed by caches.
        small: 0,
        rdev: attr.rdev,
        atime: attr.atime,
        mtime: attr.mtime,
        ctime: attr.ctime,
        btime: attr.btime,
        xattr_list: attr.xattr_list,
        generation: attr.generation,
        cut_at: None,
        version: attr.version,
        parent: attr.parent,
        target: Bytes::new(),
        acl: attr.acl.clone(),
        default_acl: attr.default_acl.clone(),
        extension: attr.extension.clone(),
    }
}
