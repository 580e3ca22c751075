//! Records where and when shares have ended, so that a later backup tells what an earlier one would reopen.
//!
//! A removal has one record, at its *top*. Each loss of rights changes a record, also in a volume without snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::{access_acl, chain, rights_of, stand_ins};
use crate::access::Who;
use crate::governance::hints::Birth;
use crate::ids::{Ino, SpaceId, VolumeId};
use crate::limits::MAX_NAME;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::records;
use crate::namespace::tx::Tx;
use crate::time::Timestamp;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The volume and path of a top, and when each entry last lost rights there or below.
type Top = ((VolumeId, String), Vec<(Who, Timestamp)>);

/// Notes that an inode loses these rights. `entry` is its name, or empty.
pub(super) fn note(tx: &mut Tx<'_>, ino: Ino, entry: &[u8], lost: &BTreeMap<Who, u8>) -> Result<(), Fail> {
    if lost.is_empty() {
        return Ok(());
    }

    let chain = chain(&tx.out, tx.volume, ino)?;
    let (birth, inode) = &chain[0];
    for (&who, &rights) in lost {
        let (top, (place, times)) = match removal_above(tx, &chain, who, rights)? {
            Some(found) => found,
            None => {
                let times = read(tx, *birth)?.map(|(_, times)| times).unwrap_or_default();
                (*birth, ((tx.volume, path(tx, ino, inode, entry)?), times))
            }
        };

        let mut times = BTreeMap::from_iter(times);
        times.insert(who, tx.now);
        let record: Top = (place, Vec::from_iter(times));
        tx.out.put(keys::ended_top(tx.head.space, tx.volume, top), codec::encode(&record));
    }
    Ok(())
}

/// The top of the removal that has reached a chain's first inode. One that is older than the inode's last change may
/// have ended another share.
fn removal_above(tx: &Tx<'_>, chain: &[(Birth, Inode)], who: Who, rights: u8) -> Result<Option<(Birth, Top)>, Fail> {
    let changed = chain[0].1.ctime;
    let closed = chain[1..].iter().take_while(|(_, dir)| rights_of(&access_acl(dir), who) & rights == 0);
    for (birth, _) in closed {
        if let Some(top) = read(tx, *birth)?
            && top.1.iter().any(|&(entry, time)| entry == who && time >= changed)
        {
            return Ok(Some((*birth, top)));
        }
    }
    Ok(None)
}

fn read(tx: &Tx<'_>, inode: Birth) -> Result<Option<Top>, ViewError> {
    records::get(&tx.out, &keys::ended_top(tx.head.space, tx.volume, inode))
}

fn path(tx: &Tx<'_>, ino: Ino, inode: &Inode, entry: &[u8]) -> Result<String, ViewError> {
    let place = stand_ins::place(tx.group, tx.volume, None, ino, inode)?;
    Ok(match inode.kind {
        Kind::Directory if place.is_empty() => "/".to_string(),
        Kind::Directory => place,
        _ => format!("{place}{}", String::from_utf8_lossy(&entry[..entry.len().min(MAX_NAME)])),
    })
}

/// The removals of shares in one image of a space.
pub struct EndedShares(BTreeMap<Bytes, Top>);

impl EndedShares {
    /// Reads those of a space.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn read(view: &dyn View, space: SpaceId) -> Result<EndedShares, ViewError> {
        let mut all = BTreeMap::new();
        records::scan(view, keys::ended_tops(space), |key, value| {
            all.insert(Bytes::copy_from_slice(key), codec::decode(value).map_err(|err| records::damaged(key, &err))?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(EndedShares(all))
    }

    /// Whether no share has ended.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The volume, path and entry of each share that has ended since an earlier image.
    pub fn since(&self, earlier: &EndedShares) -> BTreeSet<(VolumeId, String, Who)> {
        let mut ended = BTreeSet::new();
        for (key, ((volume, path), times)) in &self.0 {
            let known = earlier.0.get(key).map_or(&[][..], |(_, times)| times.as_slice());
            let later = times.iter().filter(|loss| !known.contains(loss));
            ended.extend(later.map(|(who, _)| (*volume, path.clone(), *who)));
        }
        ended
    }
}
