//! Paths of inodes, for people. No inode knows its name, so its directory is searched unless the index has it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::edit::{closes_copies, is_needed};
use super::place::{descend, locate};
use super::{Judge, Subject, Target, seen, split};
use crate::access::EXECUTE;
use crate::governance::governs;
use crate::ids::{Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::bindings::Bound;
use crate::namespace::clone;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Inode};
use crate::namespace::labels::{Guard, ancestry};
use crate::namespace::query::Query;
use crate::namespace::{names, records, snapshot};
use crate::view::{View, ViewError};

/// A name that is not among this many of its directory is shown as `#INODE`.
const MAX_SEARCHED: usize = 20_000;

/// A path in a volume: empty for its root, and otherwise with a leading slash.
///
/// # Errors
/// The store failed.
pub fn path_of(view: &dyn View, volume: VolumeId, target: &Target) -> Result<String, ViewError> {
    let find = || {
        let layers = seen(view, volume, target.epoch)?;
        let mut path = String::new();
        if let Some(epoch) = target.epoch {
            path = format!("/.snapshot/{}", snapshot::of_epoch(view, volume, epoch)?.name);
        }
        Ok::<_, Fail>(path + &text(&search_path(&layers, volume, target.ino, MAX_SEARCHED)?))
    };
    let path = split(find())?.unwrap_or_else(|_| format!("/#{}", target.ino));
    Ok(target.name.iter().fold(path, |path, name| format!("{path}/{}", String::from_utf8_lossy(name.as_bytes()))))
}

/// A path as people see it.
pub(super) fn text(path: &[Name]) -> String {
    path.iter().map(|name| format!("/{}", String::from_utf8_lossy(name.as_bytes()))).collect()
}

/// The exact path of an inode, however large the directories are.
pub(super) fn names_to(view: &dyn View, volume: VolumeId, ino: Ino) -> Result<Vec<Name>, Fail> {
    search_path(view, volume, ino, usize::MAX)
}

fn search_path(view: &dyn View, volume: VolumeId, ino: Ino, limit: usize) -> Result<Vec<Name>, Fail> {
    let chain = ancestry(view, volume, ino)?;
    let below_root = chain.iter().rev().filter(|(ino, _)| *ino != Ino::ROOT);
    let name = |(ino, inode): &(Ino, Inode)| match names::name_in_parent(view, volume, *ino, inode)? {
        Some(name) => Ok(name),
        None => search_name(view, volume, inode.parent, *ino, limit),
    };
    below_root.map(name).collect()
}

fn search_name(view: &dyn View, volume: VolumeId, dir: Ino, wanted: Ino, mut left: usize) -> Result<Name, Fail> {
    let mut name = format!("#{wanted}").into_bytes();
    records::scan(view, keys::dirents(volume, dir, None), |key, value| {
        if matches!(records::born(key, value)?, Dirent::Inode { ino, .. } if ino == wanted) {
            let found = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
            name = found.map_err(|err| records::damaged(key, &err))?.to_vec();
            return Ok(ControlFlow::Break(()));
        }
        left -= 1;
        Ok(if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(Name::parse(name)?)
}

/// Where a policy is attached: at its path or, if it is bound to a directory that still exists, where that is.
pub(super) fn shown(view: &dyn View, volume: VolumeId, bound: &Bound) -> Result<String, Fail> {
    match locate(view, volume, bound)? {
        Some((ino, _)) if descend(view, volume, Ino::ROOT, &bound.path)? != (ino, true) => {
            Ok(text(&names_to(view, volume, ino)?))
        }
        _ => Ok(text(&bound.path)),
    }
}

/// The paths and directories of a volume that have policies, by path. A caller sees those whose name it could look up.
///
/// # Errors
/// The store failed.
pub fn attachments(
    view: &dyn View,
    volume: VolumeId,
    guard: &Guard,
    subject: Subject<'_>,
) -> Result<Vec<(String, Vec<String>)>, ViewError> {
    let mut judge = Judge::new(view, volume, guard, subject);
    let mut found = BTreeMap::<String, BTreeSet<String>>::new();
    let mut list = || {
        let layers = seen(view, volume, None)?;
        let own = judge.bindings()?.iter().filter(|each| each.holds_in(volume)).map(|each| each.bound.clone());
        let mut bounds: Vec<Bound> = own.collect();
        for bound in guard.bounds() {
            bounds.extend(locate(&layers, volume, &bound)?.map(|_| bound));
        }

        let with_origins: Vec<VolumeId> =
            clone::ancestry(view, volume)?.into_iter().map(|(holder, _)| holder).collect();
        for bound in bounds {
            let query = match locate(&layers, volume, &bound)? {
                Some((ino, _)) => Query::Getattr { ino },
                // An edit removes it once the directory is reclaimed.
                None if !is_needed(view, &with_origins, &bound)?
                    && !closes_copies(view, judge.space()?, judge.bindings()?, &bound)? =>
                {
                    continue;
                }
                None => Query::Access { ino: descend(&layers, volume, Ino::ROOT, &bound.path)?.0, mask: EXECUTE },
            };
            if governs(subject.user, subject.tenant) || judge.query(&query)?.is_ok() {
                found.entry(shown(&layers, volume, &bound)?).or_default().insert(bound.policy);
            }
        }
        Ok(())
    };
    // A volume that is being deleted has none.
    let _ = split(list())?;
    Ok(found.into_iter().map(|(path, policies)| (path, policies.into_iter().collect())).collect())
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
