//! Access times, following Linux's `relatime`: a read updates the atime if it is no later than the last change, or a
//! day old.
//!
//! A read does not count as a change to the volume. Clients report reads later, in batches, and leases never block
//! those updates. Once a volume has had a snapshot, atimes are stored outside the inodes, in records that snapshots,
//! clones and mirrors ignore. The next change to an inode merges its atime back in.

use std::time::Duration;

use crate::codec;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::namespace::inode::{Attr, Inode};
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::record::Head;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// Any read updates an atime that is at least this old.
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A read of a file, or a listing of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// The inode that was read.
    pub ino: Ino,
    /// The atime that the reader saw.
    pub was: Timestamp,
    /// The time of the read, by the reader's clock. Capped at the log entry's time when applied.
    pub time: Timestamp,
}

impl Access {
    /// Whether this read updates the atime of an inode whose current attributes are `attr`. An atime that was set
    /// explicitly after the read is preserved.
    pub fn moves(&self, attr: &Attr) -> bool {
        let due = attr.atime <= attr.mtime.max(attr.ctime) || attr.atime.after(DAY) <= self.time;
        let set_since = attr.ctime > self.time && attr.atime != self.was;
        due && attr.atime < self.time && !set_since
    }
}

/// Whether the volume stores atimes separately, because snapshots may share its inodes. This includes clones, whose
/// epochs continue from their origin snapshot.
pub(crate) fn stored_separately(head: &Head) -> bool {
    head.epoch > Epoch(1)
}

/// Identifies the version of an inode record. The ctime alone is not enough, because the group's clock may not have
/// advanced.
type Stamp = (Timestamp, Timestamp);

fn stamp(inode: &Inode) -> Stamp {
    (inode.ctime, inode.atime)
}

/// Merges the separately stored atime into `inode`, unless the inode has changed since it was stored.
pub(crate) fn merge_into(view: &dyn View, volume: VolumeId, ino: Ino, inode: &mut Inode) -> Result<(), ViewError> {
    let apart: Option<(Stamp, Timestamp)> = records::get(view, &keys::atime(volume, ino))?;
    if let Some((_, atime)) = apart.filter(|(of, _)| *of == stamp(inode)) {
        inode.atime = atime;
    }
    Ok(())
}

/// Stores a new atime. `inode` is the record as stored, without a merged atime.
pub(crate) fn put(tx: &mut Tx<'_>, ino: Ino, inode: Inode, atime: Timestamp) {
    if stored_separately(&tx.head) {
        tx.out.put(keys::atime(tx.volume, ino), codec::encode(&(stamp(&inode), atime)));
    } else {
        tx.put_inode(ino, &Inode { atime, ..inode });
    }
}
