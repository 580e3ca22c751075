//! Paths of inodes, for people. No inode knows its name, so each directory on the way is searched for it.

use std::ops::ControlFlow;

use super::{Judge, Subject, Target, seen, split};
use crate::governance::governs;
use crate::ids::{Ino, VolumeId};
use crate::keys;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::Dirent;
use crate::namespace::labels::{Guard, ancestry};
use crate::namespace::query::Query;
use crate::namespace::{records, snapshot};
use crate::view::{View, ViewError};

/// A name that is not among this many of its directory is shown as `#INODE`.
const MAX_SEARCHED: usize = 20_000;

/// A path in a volume: empty for its root, and otherwise with a leading slash.
///
/// # Errors
/// The store failed.
pub fn path_of(view: &dyn View, volume: VolumeId, target: &Target) -> Result<String, ViewError> {
    let find = || {
        let (layers, mut path) = (seen(view, volume, target.epoch)?, String::new());
        if let Some(epoch) = target.epoch {
            path = format!("/.snapshot/{}", snapshot::of_epoch(view, volume, epoch)?.name);
        }
        for (ino, inode) in ancestry(&layers, volume, target.ino)?.iter().rev().filter(|(ino, _)| *ino != Ino::ROOT) {
            path = format!("{path}/{}", name_of(&layers, volume, inode.parent, *ino)?);
        }
        Ok::<_, Fail>(path)
    };
    let path = split(find())?.unwrap_or_else(|_| format!("/#{}", target.ino));
    Ok(target.name.iter().fold(path, |path, name| format!("{path}/{}", String::from_utf8_lossy(name.as_bytes()))))
}

fn name_of(view: &dyn View, volume: VolumeId, dir: Ino, wanted: Ino) -> Result<String, ViewError> {
    let (mut name, mut left) = (format!("#{wanted}"), MAX_SEARCHED);
    records::scan(view, keys::dirents(volume, dir, None), |key, value| {
        if matches!(records::born(key, value)?, Dirent::Inode { ino, .. } if ino == wanted) {
            let found = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
            name = String::from_utf8_lossy(found.map_err(|err| records::damaged(key, &err))?).into_owned();
            return Ok(ControlFlow::Break(()));
        }
        left -= 1;
        Ok(if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(name)
}

/// The directories of a volume that have policies, by path. A caller sees those whose name it could look up.
///
/// # Errors
/// The store failed.
pub fn attachments(
    view: &dyn View,
    volume: VolumeId,
    guard: &Guard,
    subject: Subject<'_>,
) -> Result<Vec<(String, Vec<String>)>, ViewError> {
    let (mut judge, mut found) = (Judge::new(view, volume, guard, subject), Vec::new());
    for each in &guard.attachments {
        let dir = split(judge.place(None, each.dir))?
            .ok()
            .filter(|dir| dir.inode().nlink > 0 && each.is_on(each.dir, dir.inode()));
        if let Some(dir) = dir
            && (governs(subject.user, subject.tenant) || judge.query(&Query::Getattr { ino: each.dir })?.is_ok())
        {
            found.push((path_of(view, volume, &dir.target)?, each.policies.clone()));
        }
    }
    found.sort();
    Ok(found)
}

/// Whether a directory holds releases.
///
/// # Errors
/// The store failed.
pub fn is_ledger(view: &dyn View, volume: VolumeId, dir: Ino) -> Result<bool, ViewError> {
    let inode = split(seen(view, volume, None).and_then(|layers| records::inode(&layers, volume, dir)))?;
    Ok(inode.is_ok_and(|inode| inode.flags().has(Flags::LEDGER)))
}

/// The bytes that a volume uses, and its hard quota for them; 0 if it has none or does not exist.
///
/// # Errors
/// The store failed.
pub fn byte_quota(view: &dyn View, volume: VolumeId) -> Result<(u64, u64), ViewError> {
    Ok(split(records::head(view, volume))?.map_or((0, 0), |head| (head.bytes, head.max_bytes)))
}
