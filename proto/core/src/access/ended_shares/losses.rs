//! Records who has lost shares and when, so that a later backup tells what an earlier one would reopen.
//!
//! A user or a group has one record in a space. The other entries are in every inode, and lose rights in one at a time,
//! so their records name it. Each loss of rights changes a record, also in a volume without snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::{access_acl, is_named, rights_of, stand_ins};
use crate::access::{EXECUTE, READ, WRITE, Who};
use crate::codec::{self, wire::Code};
use crate::governance::hints::Birth;
use crate::ids::{Ino, SpaceId, VolumeId};
use crate::keys;
use crate::limits::MAX_NAME;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// The volume and path of an inode, and when each entry last lost rights there.
type Closed = ((VolumeId, String), Vec<(Who, Timestamp)>);

/// Notes that an inode loses these rights. `entry` is its name, or empty.
pub(super) fn note(
    tx: &mut Tx<'_>,
    ino: Ino,
    inode: &Inode,
    entry: &[u8],
    lost: &BTreeMap<Who, u8>,
) -> Result<(), ViewError> {
    let space = tx.head.space;
    let mut unnamed = Vec::new();
    for &who in lost.keys() {
        let key = match who {
            Who::User(uid) => keys::ended_holder(space, false, uid),
            Who::Group(gid) => keys::ended_holder(space, true, gid),
            _ => {
                unnamed.push((who, tx.now));
                continue;
            }
        };
        tx.out.put(key, codec::encode(&(who, tx.now)));
    }
    if unnamed.is_empty() {
        return Ok(());
    }

    // A restored copy stands in for its original.
    let own = Birth { ino, time: inode.btime };
    let path = path(tx, ino, inode, entry)?;
    for birth in BTreeSet::from([own, stand_ins::first_of(&tx.out, space, own)?]) {
        let key = keys::ended_top(space, tx.volume, birth);
        let earlier = records::get::<Closed>(&tx.out, &key)?.map(|(_, times)| times).unwrap_or_default();
        let times = BTreeMap::from_iter(earlier.into_iter().chain(unnamed.iter().copied()));
        let record: Closed = ((tx.volume, path.clone()), Vec::from_iter(times));
        tx.out.put(key, codec::encode(&record));
    }
    Ok(())
}

fn path(tx: &Tx<'_>, ino: Ino, inode: &Inode, entry: &[u8]) -> Result<String, ViewError> {
    let place = stand_ins::place(tx.group, tx.volume, None, ino, inode)?;
    Ok(match inode.kind {
        Kind::Directory if place.is_empty() => "/".to_string(),
        Kind::Directory => place,
        _ => format!("{place}{}", String::from_utf8_lossy(&entry[..entry.len().min(MAX_NAME)])),
    })
}

/// The losses of rights in one image of a space: when, and what [`EndedShares::since`] returns.
pub struct EndedShares(BTreeSet<(Timestamp, (Who, Ino, String))>);

impl EndedShares {
    /// Reads those of a space.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn read(view: &dyn View, space: SpaceId) -> Result<EndedShares, ViewError> {
        let mut losses = BTreeSet::new();
        for (_, (who, time)) in all::<(Who, Timestamp)>(view, keys::ended_holders(space))? {
            losses.insert((time, (who, Ino::ROOT, "/".to_string())));
        }
        for (key, ((_, path), times)) in all::<Closed>(view, keys::ended_tops(space))? {
            let ino = keys::ended_top_ino(&key).ok_or_else(|| ViewError("a key of ended shares is cut".into()))?;
            losses.extend(times.into_iter().map(|(who, time)| (time, (who, ino, path.clone()))));
        }
        Ok(EndedShares(losses))
    }

    /// Whether no share has ended.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Each entry that has lost rights since an earlier image, with the inode and its path at that time. For a user or a
    /// group, that means anywhere in the space.
    pub fn since(&self, earlier: &EndedShares) -> BTreeSet<(Who, Ino, String)> {
        self.0.difference(&earlier.0).map(|(_, loss)| loss.clone()).collect()
    }
}

/// The rights that an entry has in an inode, or will have when that is no longer private. A passage is no share.
pub fn shared_rights(inode: &Inode, who: Who) -> u8 {
    rights_of(&access_acl(inode), who) & if is_named(who) { READ | WRITE } else { READ | WRITE | EXECUTE }
}

fn all<T: Code>(view: &dyn View, range: Range<Bytes>) -> Result<Vec<(Bytes, T)>, ViewError> {
    let mut all = Vec::new();
    records::scan(view, range, |key, value| {
        all.push((Bytes::copy_from_slice(key), codec::decode(value).map_err(|err| records::damaged(key, &err))?));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(all)
}
