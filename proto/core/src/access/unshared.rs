//! Takes the [ended shares](super::ended_shares) from the volume that a rollback or a promotion puts in place.
//!
//! It visits the inodes that either volume has changed since their last common snapshot. It visits all after
//! flattening, and if a directory has moved and a share has ended, since its files are then unchanged. The first
//! byte of a cursor names the pass.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::ended_shares::{Present, REPEATED, access_acl};
use super::guard::{seen, split};
use crate::entry::Cred;
use crate::ids::{ClientId, Epoch, Ino, VolumeId};
use crate::name::XattrName;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::op::{Op, XattrMode};
use crate::namespace::query::{Answer, Query};
use crate::namespace::{clone, records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};
use crate::{keys, machine};

/// Marks a private path of releases. It holds the former mode in three octal digits, or `1` if the path was created so.
pub const PRIVATE_XATTR: &str = "user.weft.private";

const PAGE_INODES: usize = 1024;

const FORMER: u8 = 0;
const PROMOTED: u8 = 1;
const ALL_INODES: u8 = 2;

/// The changes that `promoted` needs for one page of inodes, and the next page's cursor, which is
/// empty at the end. `uids` are those of the cluster's users.
///
/// # Errors
/// The store failed.
pub fn page(
    view: &dyn View,
    promoted: VolumeId,
    former: VolumeId,
    uids: &[u32],
    start: &Bytes,
) -> Result<Result<(Vec<Op>, Bytes), Refusal>, ViewError> {
    split(plan(view, promoted, former, uids, start))
}

fn plan(
    view: &dyn View,
    promoted: VolumeId,
    former: VolumeId,
    uids: &[u32],
    start: &Bytes,
) -> Result<(Vec<Op>, Bytes), Fail> {
    let present = Present::of(view, former, uids)?;
    let now = seen(view, former, None)?;
    let target = seen(view, promoted, None)?;
    let base = common_epoch(view, promoted, former)?.filter(|_| start.first() != Some(&ALL_INODES));
    let (inos, mut next) = match base {
        Some(base) => changed_in_either(view, promoted, former, base, start)?,
        None => all_inodes(&target, promoted, start)?,
    };

    let mark = XattrName::parse(PRIVATE_XATTR)?;
    let mut ops = Vec::new();
    for ino in inos {
        let Some(inode) = records::inode_if(&target, promoted, ino)? else { continue };
        if base.is_some() && inode.kind == Kind::Directory && present.has_moved_unaware(promoted, ino)? {
            next = Bytes::from_static(&[ALL_INODES]);
        }

        let exists =
            records::inode_if(&now, former, ino)?.is_some_and(|same| same.btime == inode.btime && same.nlink > 0);
        if inode.flags().has(Flags::LEDGER)
            && exists
            && records::xattr(&target, promoted, ino, &mark)?.is_none()
            && let Some(value) = records::xattr(&now, former, ino, &mark)?
        {
            ops.push(Op::SetXattr { ino, name: mark.clone(), value, mode: XattrMode::Set });
        }

        // A deleted inode may be limited by a namesake, of which only its new record will tell.
        let entry = Bytes::from_static(if exists { REPEATED } else { b"" });
        let (access, default) = present.limit(promoted, None, ino)?;
        for (is_default, acls) in [(false, Some((access_acl(&inode), access))), (true, inode.default_acl.zip(default))]
        {
            let Some((old, new)) = acls.filter(|(old, new)| old != new) else { continue };
            ops.push(Op::SwapAcl { ino, entry: entry.clone(), is_default, old: old.to_value(), new: new.to_value() });
        }
    }
    Ok((ops, next))
}

/// The cursor of a diff starts again: the volume was flattened meanwhile.
fn all_inodes(view: &dyn View, volume: VolumeId, start: &Bytes) -> Result<(BTreeSet<Ino>, Bytes), ViewError> {
    let mut range = keys::inodes(volume);
    if start.first() == Some(&ALL_INODES) && range.contains(&start.slice(1..)) {
        range.start = start.slice(1..);
    }

    let mut inos = BTreeSet::new();
    let mut next = Bytes::new();
    records::scan(view, range, |key, _| {
        if inos.len() == PAGE_INODES {
            next = [&[ALL_INODES], key].concat().into();
            return Ok(ControlFlow::Break(()));
        }
        inos.insert(keys::ino_and_rest(key).map_err(|err| records::damaged(key, &err))?.0);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((inos, next))
}

fn changed_in_either(
    view: &dyn View,
    promoted: VolumeId,
    former: VolumeId,
    base: Epoch,
    start: &Bytes,
) -> Result<(BTreeSet<Ino>, Bytes), Fail> {
    let side = start.first().copied().unwrap_or(FORMER);
    let volume = if side == FORMER { former } else { promoted };
    let (inos, rest) = changed(view, volume, base, start.slice(start.len().min(1)..))?;

    let next = match side {
        _ if !rest.is_empty() => [&[side][..], &rest].concat().into(),
        FORMER => Bytes::from_static(&[PROMOTED]),
        _ => Bytes::new(),
    };
    Ok((inos, next))
}

/// The inodes in one page of a volume's diff, and the rest's cursor.
fn changed(view: &dyn View, volume: VolumeId, from: Epoch, start: Bytes) -> Result<(BTreeSet<Ino>, Bytes), Fail> {
    // A diff that does not start with an empty cursor recalls no leases.
    let start = if start.is_empty() { Bytes::from_static(&[0]) } else { start };
    let query = Query::Changes { from, to: snapshot::NONE, start };
    let Answer::Changes { changes, next } = machine::query(view, volume, ClientId(0), &Cred::root(), &query)?? else {
        unreachable!("a diff is answered with changes")
    };

    let mut inos: BTreeSet<Ino> = changes.inodes.iter().map(|changed| changed.was.ino).collect();
    for target in changes.names.iter().flat_map(|changed| [changed.was, changed.is]).flatten() {
        if let Dirent::Inode { ino, .. } = target.dirent {
            inos.insert(ino);
        }
    }
    Ok((inos, next))
}

/// The last snapshot that both volumes descend from; `None` once one of them is flattened.
fn common_epoch(view: &dyn View, one: VolumeId, other: VolumeId) -> Result<Option<Epoch>, Fail> {
    let others = clone::ancestry(view, other)?;
    for (ancestor, last) in clone::ancestry(view, one)? {
        if let Some((_, others_last)) = others.iter().find(|each| each.0 == ancestor) {
            return Ok((one != other).then_some(last.min(*others_last)));
        }
    }
    Ok(None)
}
