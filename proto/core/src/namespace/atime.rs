//! The time of access, by the rule of Linux's `relatime`: a read moves it if it is no later than the last change, or a day old.
//!
//! Reading is no change of the volume. Clients say later what they read, many inodes in one entry, and no lease is in the way of
//! that. From a volume's first snapshot on the times lie apart from the inodes, in records that no snapshot, clone or mirror
//! knows of; the next change of an inode takes its time in.

use std::time::Duration;

use crate::codec::{self, Head};
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::namespace::inode::{Attr, Inode};
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// A time of access that is so old is moved by any read.
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// That a file was read, or a directory listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// Which.
    pub ino: Ino,
    /// Its time of access as the reader knew it.
    pub was: Timestamp,
    /// When, by the reader's clock. Applying uses the entry's time if that is earlier.
    pub time: Timestamp,
}

impl Access {
    /// Whether it moves the time of access of its inode, which has these attributes by now. A time that somebody has set
    /// since the read stays.
    pub fn moves(&self, attr: &Attr) -> bool {
        let due = attr.atime <= attr.mtime.max(attr.ctime) || attr.atime.after(DAY) <= self.time;
        let set_since = attr.ctime > self.time && attr.atime != self.was;
        due && attr.atime < self.time && !set_since
    }
}

/// Whether the times of a volume lie apart: snapshots may see its inodes. A clone's epochs go on from a snapshot's.
pub(crate) fn lie_apart(head: &Head) -> bool {
    head.epoch > Epoch(1)
}

/// By what an inode's record is known to be the same still. Its time of change alone may stay while the group's clock stands still.
type Stamp = (Timestamp, Timestamp);

fn stamp(inode: &Inode) -> Stamp {
    (inode.ctime, inode.atime)
}

/// Gives an inode the time that lies apart from it, unless it was changed since.
pub(crate) fn take_in(view: &dyn View, volume: VolumeId, ino: Ino, inode: &mut Inode) -> Result<(), ViewError> {
    let apart: Option<(Stamp, Timestamp)> = records::get(view, &keys::atime(volume, ino))?;
    if let Some((_, atime)) = apart.filter(|(of, _)| *of == stamp(inode)) {
        inode.atime = atime;
    }
    Ok(())
}

/// Keeps the time at which an inode was read; `inode` is its record as it lies there.
pub(crate) fn put(tx: &mut Tx<'_>, ino: Ino, inode: Inode, atime: Timestamp) {
    if lie_apart(&tx.head) {
        tx.out.put(keys::atime(tx.volume, ino), codec::encode(&(stamp(&inode), atime)));
    } else {
        tx.put_inode(ino, &Inode { atime, ..inode });
    }
}
