//! Ends the shares that a rollback or a promotion would bring back.
//!
//! This is a three-way merge that only takes rights away. Its base is the snapshot that the two volumes have in common.
//! An inode that the replaced volume lacks follows its nearest ancestor that is in all three. The first byte of a cursor
//! says whose diff it continues: the replaced volume's, and then the promoted one's.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::group_gids::GROUP_GIDS;
use super::guard::{seen, split};
use super::{Acl, EXECUTE, READ, WRITE, Who};
use crate::entry::Cred;
use crate::ids::{ClientId, Epoch, Ino, VolumeId};
use crate::machine;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::op::Op;
use crate::namespace::query::{Answer, Query};
use crate::namespace::{clone, records, snapshot};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// Bounds a walk to the root.
const MAX_DEPTH: usize = 4096;
const FORMER: u8 = 0;
const PROMOTED: u8 = 1;

/// The changes of ACLs that `promoted` needs for one page of the diffs, and the next page's cursor, which is
/// empty at the end. Entries of users count only for `uids`, so those that `setfacl` gives to other ids are restored.
///
/// # Errors
/// The store failed. The inner error is `Unsupported` if one of the volumes is flattened.
pub fn page(
    view: &dyn View,
    promoted: VolumeId,
    former: VolumeId,
    uids: &[u32],
    start: &Bytes,
) -> Result<Result<(Vec<Op>, Bytes), Refusal>, ViewError> {
    split(merge(view, promoted, former, uids, start))
}

fn merge(
    view: &dyn View,
    promoted: VolumeId,
    former: VolumeId,
    uids: &[u32],
    start: &Bytes,
) -> Result<(Vec<Op>, Bytes), Fail> {
    let flattened = || Refusal::Unsupported { what: "comparing volumes that have no snapshot in common".into() };
    let base = common_epoch(view, promoted, former)?.ok_or_else(flattened)?;
    let side = start.first().copied().unwrap_or(FORMER);
    let (inos, rest) =
        changed(view, if side == FORMER { former } else { promoted }, base, start.slice(start.len().min(1)..))?;
    let next = match side {
        _ if !rest.is_empty() => [&[side][..], &rest].concat().into(),
        FORMER => Bytes::from_static(&[PROMOTED]),
        _ => Bytes::new(),
    };

    let then = seen(view, former, Some(base))?;
    let now = seen(view, former, None)?;
    let target = seen(view, promoted, None)?;
    let mut ops = Vec::new();
    for ino in inos {
        let Some(inode) = records::inode_if(&target, promoted, ino)? else { continue };
        let mut anchor = ino;
        for _ in 0..MAX_DEPTH {
            match records::inode_if(&target, promoted, anchor)? {
                Some(new) if records::inode_if(&then, former, anchor)?.is_none() => anchor = new.parent,
                _ => break,
            }
        }
        let Some((was, is)) = nearest_in_both(&then, &now, former, anchor)? else { continue };

        let limits = limits(&was, &is, uids);
        let demoted = demoted(&was, &is, uids);
        for (is_default, old) in [(false, Some(access_acl(&inode))), (true, inode.default_acl.clone())] {
            let Some(old) = old else { continue };
            let mut new = limited(old.clone(), &limits);
            if new.groups().any(|gid| new.effective(Who::Group(gid)).unwrap_or(0) & WRITE != 0) {
                let reading = if inode.kind == Kind::Directory { READ | EXECUTE } else { READ };
                new = demoted.iter().fold(new, |acl, who| acl.with_entry(*who, Some(reading)));
            }
            if new != old {
                ops.push(Op::SwapAcl {
                    ino,
                    entry: Bytes::new(),
                    is_default,
                    old: old.to_value(),
                    new: new.to_value(),
                });
            }
        }
    }
    Ok((ops, next))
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

/// Both states of an inode, or of its nearest ancestor that still exists.
fn nearest_in_both(
    then: &dyn View,
    now: &dyn View,
    volume: VolumeId,
    mut ino: Ino,
) -> Result<Option<(Inode, Inode)>, ViewError> {
    for _ in 0..MAX_DEPTH {
        let Some(was) = records::inode_if(then, volume, ino)? else { break };
        match records::inode_if(now, volume, ino)? {
            Some(is) if is.nlink > 0 => return Ok(Some((was, is))),
            _ => ino = was.parent,
        }
    }
    Ok(None)
}

fn access_acl(inode: &Inode) -> Acl {
    inode.acl.clone().unwrap_or_else(|| Acl::from_mode(inode.mode))
}

/// The entries that have lost rights, each with those that it still has. `None` stands for a removed entry.
fn limits(was: &Inode, is: &Inode, uids: &[u32]) -> Vec<(Who, Option<u8>)> {
    let old = access_acl(was);
    let new = access_acl(is);
    let shares = |acl: &Acl| -> Vec<Who> {
        let groups = acl.groups().filter(|gid| GROUP_GIDS.contains(gid)).map(Who::Group);
        groups.chain(acl.users().filter(|uid| uids.contains(uid)).map(Who::User)).collect()
    };

    let mut entries = shares(&old);
    // A shared directory that was closed to others stays so.
    if is.kind == Kind::Directory && !shares(&new).is_empty() && new.rights(Who::Others) == Some(0) {
        entries.extend([Who::Others, Who::OwningGroup]);
    }

    entries.retain(|who| new.rights(*who).is_none_or(|kept| old.rights(*who).unwrap_or(0) & !kept != 0));
    entries.into_iter().map(|who| (who, new.rights(who))).collect()
}

/// The users who have got an entry for reading, which hides their groups' right to write.
fn demoted(was: &Inode, is: &Inode, uids: &[u32]) -> Vec<Who> {
    let old = access_acl(was);
    let new = access_acl(is);
    let users = new.users().filter(|uid| uids.contains(uid)).map(Who::User);
    users.filter(|who| old.rights(*who).is_none() && new.rights(*who).unwrap_or(0) & (READ | WRITE) == READ).collect()
}

fn limited(mut acl: Acl, limits: &[(Who, Option<u8>)]) -> Acl {
    for &(who, limit) in limits {
        let Some(rights) = acl.effective(who) else { continue };
        if limit.is_none_or(|limit| rights & !limit != 0) {
            acl = acl.with_entry(who, limit.map(|limit| rights & limit));
        }
    }
    acl
}
