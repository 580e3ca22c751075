//! The feed from which mirrors read their source's [restrictions](crate::namespace::restrictions).
//!
//! A source that was restored or replaced gives its positions out again, so the changes form a hash chain. A cursor
//! counts only at a source that has the same chain. Any other starts over, which is safe because restrictions only merge.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::access::guard::{Target, path_of, seen, split};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, SpaceId, VolumeId};
use crate::namespace::bindings::{Bindings, Bound, mirror_token};
use crate::namespace::fail::Fail;
use crate::namespace::inode::Kind;
use crate::namespace::labels::ancestry;
use crate::namespace::moves::MoveRecord;
use crate::namespace::outcome::Outcome;
use crate::namespace::restrictions::{Restriction, RestrictionSummary, page, space_of};
use crate::namespace::tx::Tx;
use crate::namespace::{records, snapshot};
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// A response ends with the page that reaches this size.
const RESPONSE_BYTES: usize = 64 << 10;
/// The most paths in an error.
const MAX_NAMED: usize = 5;

/// How much of a source's restrictions has been read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestrictionCursor {
    pub(crate) position: u64,
    /// The source's last position then. The chain must match that far, since a change hides its directory's earlier ones.
    pub(crate) head: u64,
    /// The chain's hash at `head`.
    pub(crate) hash: u64,
}

impl RestrictionCursor {
    /// The one that a mirror has stored.
    ///
    /// # Errors
    /// The store failed. So do all functions here.
    pub fn of(view: &dyn View, volume: VolumeId) -> Result<RestrictionCursor, ViewError> {
        let Ok(head) = split(records::head(view, volume))? else { return Ok(RestrictionCursor::default()) };
        Ok(records::get(view, &keys::restriction_cursor(head.space, volume))?.unwrap_or_default())
    }

    /// Whether the source had no further changes.
    pub fn is_at_end(self) -> bool {
        self.position >= self.head
    }
}

/// The next restrictions that a mirror with this cursor may lack, and its next cursor.
pub fn changes(
    view: &dyn View,
    space: SpaceId,
    after: RestrictionCursor,
) -> Result<(Vec<(Birth, Restriction)>, RestrictionCursor), ViewError> {
    let head = RestrictionSummary::of(view, space)?.position;
    let mut position = if hash_at(view, space, after.head)? == after.hash { after.position } else { 0 };

    let mut list = Vec::new();
    let mut bytes = 0;
    while position < head && bytes < RESPONSE_BYTES {
        let (found, last) = page(view, space, position)?;
        bytes += codec::encode(&found).len();
        list.extend(found);
        position = last;
    }
    Ok((list, RestrictionCursor { position, head, hash: hash_at(view, space, head)? }))
}

/// Whether a volume gets restrictions from another site, as a mirror or as a clone of one.
pub(crate) fn are_mirrored(view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
    let Some(space) = space_of(view, volume)? else { return Ok(false) };
    let mut volumes = BTreeSet::from([volume]);
    let cursors = keys::restriction_cursor(space, VolumeId(0))..keys::restriction_cursor(space, VolumeId(u64::MAX));
    records::scan(view, cursors, |key, _| {
        volumes.extend(key.last_chunk::<8>().map(|id| VolumeId(u64::from_be_bytes(*id))));
        Ok(ControlFlow::Continue(()))
    })?;

    for each in volumes {
        if mirror_token(view, each)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The policies that a space has inherited as a mirror. Their names are those of another site, also after a promotion.
pub fn foreign_policies(view: &dyn View, space: SpaceId) -> Result<Vec<String>, ViewError> {
    Ok(records::get(view, &keys::foreign_policies(space))?.unwrap_or_default())
}

/// Adds to the [`foreign_policies`].
pub fn note_foreign(out: &mut Overlay<'_>, space: SpaceId, policies: &[String]) -> Result<(), ViewError> {
    let mut all = foreign_policies(out, space)?;
    for policy in policies {
        if !all.contains(policy) {
            all.push(policy.clone());
            out.put(keys::foreign_policies(space), codec::encode(&all));
        }
    }
    Ok(())
}

/// All restrictions of a space.
pub fn all(view: &dyn View, space: SpaceId) -> Result<Vec<(Birth, Restriction)>, ViewError> {
    // The table of changes is in another order, which would read a backup's pages at random.
    let mut dirs: Vec<Birth> = Vec::new();
    let range = keys::restriction_change(space, 0)..keys::restriction_change(space, u64::MAX);
    records::scan(view, range, |key, value| {
        dirs.push(codec::decode(value).map_err(|err| records::damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    dirs.sort_unstable();

    dirs.into_iter().map(|dir| Restriction::of(view, space, dir).map(|restriction| (dir, restriction))).collect()
}

/// The policies that these restrictions bring to directories which a mirror has published already.
pub fn inherited_late(
    view: &dyn View,
    volume: VolumeId,
    list: &[(Birth, Restriction)],
) -> Result<BTreeSet<String>, ViewError> {
    let mut late = BTreeSet::new();
    for (dir, restriction) in list {
        for each in restriction.in_force() {
            if !late.contains(&each.policy) && is_published(view, volume, *dir)? {
                late.insert(each.policy.clone());
            }
        }
    }
    Ok(late)
}

/// As [`inherited_late`], for those of its source's bindings that a mirror lacks.
pub fn attached_late(view: &dyn View, volume: VolumeId, theirs: &[Bound]) -> Result<BTreeSet<String>, ViewError> {
    let mut late = BTreeSet::new();
    let Some(space) = space_of(view, volume)? else { return Ok(late) };
    let own = Bindings::of(view, space)?.list;
    let own: BTreeSet<_> =
        own.iter().map(|each| (each.bound.policy(), each.bound.dir, each.bound.path.is_empty())).collect();

    for bound in theirs {
        if own.contains(&(bound.policy(), bound.dir, bound.path.is_empty())) {
            continue;
        }

        // Only a root is bound by its path alone.
        let is_late = match bound.dir {
            Some((ino, time)) => is_published(view, volume, Birth { ino, time })?,
            None => bound.path.is_empty() && snapshot::above(view, volume, snapshot::NONE)?.is_some(),
        };
        if is_late {
            late.insert(bound.policy.clone());
        }
    }
    Ok(late)
}

/// The policies that are attached or inherited anywhere in a space.
pub fn policies_of(view: &dyn View, space: SpaceId) -> Result<BTreeSet<String>, ViewError> {
    let attached = Bindings::of(view, space)?.list.into_iter().map(|each| each.bound.policy);
    Ok(attached.chain(RestrictionSummary::of(view, space)?.policies).collect())
}

/// A snapshot that cannot be searched counts as having the directory. So does one with data that has moved into it since.
fn is_published(view: &dyn View, volume: VolumeId, dir: Birth) -> Result<bool, ViewError> {
    if let Some(space) = space_of(view, volume)?
        && !MoveRecord::of(view, space, dir)?.is_empty()
    {
        return Ok(true);
    }

    let mut epoch = snapshot::NONE;
    while let Some(next) = snapshot::above(view, volume, epoch)? {
        epoch = next.epoch;
        if split(has(view, volume, epoch, dir))?.unwrap_or(true) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Checks that a volume serves none of the directories and files that its former source has erased.
pub fn check_erased(view: &dyn View, volume: VolumeId, trees: &[Birth]) -> Result<Result<(), Refusal>, ViewError> {
    let check = || -> Result<(), Fail> {
        let space = records::head(view, volume)?.space;
        let mut paths: Vec<String> = Vec::new();
        for tree in trees {
            if paths.len() < MAX_NAMED && !Restriction::of(view, space, *tree)?.is_erased {
                paths.extend(served_at(view, volume, *tree)?);
            }
        }
        if paths.is_empty() {
            return Ok(());
        }

        let why = format!(
            "the source still serves data that was erased here: erase those versions there too, at feature level 12, and \
             delete any file of a run that is left. Its volume has {}",
            paths.join(", ")
        );
        Err(Refusal::Invalid { why }.into())
    };
    split(check())
}

/// Only a version counts in a snapshot. A run's file cannot be erased by itself, and the common snapshot must stay.
fn served_at(view: &dyn View, volume: VolumeId, tree: Birth) -> Result<Option<String>, Fail> {
    let mut epoch: Option<Epoch> = None;
    loop {
        let inode = records::inode_if(&seen(view, volume, epoch)?, volume, tree.ino)?;
        if inode.is_some_and(|inode| inode.btime == tree.time && (epoch.is_none() || inode.kind == Kind::Directory)) {
            return Ok(Some(path_of(view, volume, &Target { epoch, ino: tree.ino, name: None })?));
        }

        let Some(next) = snapshot::above(view, volume, epoch.unwrap_or(snapshot::NONE))? else { return Ok(None) };
        epoch = Some(next.epoch);
    }
}

/// Checks that a site which cannot enforce restrictions may have the difference between two snapshots. An erased version
/// that it has already does not stall it, since it drops that only with a later transfer.
pub fn check_unrestricted(
    view: &dyn View,
    volume: VolumeId,
    from: Epoch,
    to: Epoch,
) -> Result<Result<(), Refusal>, ViewError> {
    split(check(view, volume, from, to, 0).map(drop))
}

/// As [`check_unrestricted`], for the policies in one snapshot that were inherited after a position. Returns the last one.
pub fn check_inherited_after(
    view: &dyn View,
    volume: VolumeId,
    epoch: Epoch,
    position: u64,
) -> Result<Result<u64, Refusal>, ViewError> {
    split(snapshot::of_epoch(view, volume, epoch).and_then(|_| check(view, volume, epoch, epoch, position)))
}

fn check(view: &dyn View, volume: VolumeId, from: Epoch, to: Epoch, mut position: u64) -> Result<u64, Fail> {
    // A replica that lags may lack the volume, and must still redirect to its leader.
    let Some(space) = space_of(view, volume)? else { return Ok(position) };
    let path = |dir: Birth| path_of(view, volume, &Target { epoch: Some(to), ino: dir.ino, name: None });

    loop {
        let (found, last) = page(view, space, position)?;
        if last <= position {
            return Ok(position);
        }
        position = last;

        for (dir, restriction) in found {
            let may_bring_erased = restriction.is_erased && from != to;
            if may_bring_erased && has(view, volume, to, dir)? && (from.0 == 0 || !has(view, volume, from, dir)?) {
                let what = format!("{} was erased", path(dir)?);
                return Err(too_old(&what, "delete the snapshots that have it"));
            }

            for each in restriction.in_force() {
                if has(view, volume, to, dir)? && !is_attached(view, volume, to, dir, &each.policy)? {
                    let what = format!("{} inherits policy {}", path(dir)?, each.policy);
                    return Err(too_old(&what, "attach that policy above it, or lift it"));
                }
            }
        }
    }
}

/// Whether a policy is bound to a directory or one above it, which earlier releases enforce.
fn is_attached(view: &dyn View, volume: VolumeId, epoch: Epoch, dir: Birth, policy: &str) -> Result<bool, Fail> {
    let chain = ancestry(&seen(view, volume, Some(epoch))?, volume, dir.ino)?;
    let mut bindings = Bindings::of(view, records::head(view, volume)?.space)?.list;
    bindings.retain(|each| each.holds_in(volume) && each.bound.policy == policy);
    Ok(bindings.iter().any(|each| chain.iter().any(|(ino, inode)| each.bound.is_on(*ino, inode))))
}

fn has(view: &dyn View, volume: VolumeId, epoch: Epoch, dir: Birth) -> Result<bool, Fail> {
    let layers = seen(view, volume, Some(epoch))?;
    Ok(records::inode_if(&layers, volume, dir.ino)?.is_some_and(|inode| inode.btime == dir.time))
}

fn too_old(what: &str, remedy: &str) -> Fail {
    let why = format!(
        "the source's {what}, and the mirror's site would not protect it below feature level 12: install a newer weft \
         there, and run `weft cluster upgrade`. Or, at the source, {remedy}"
    );
    Refusal::Invalid { why }.into()
}

/// 0 for a position that was not given out.
fn hash_at(view: &dyn View, space: SpaceId, position: u64) -> Result<u64, ViewError> {
    Ok(records::get(view, &keys::restriction_hash(space, position))?.unwrap_or(0))
}

pub(crate) fn extend_chain(
    out: &mut Overlay<'_>,
    space: SpaceId,
    position: u64,
    change: &[u8],
) -> Result<(), ViewError> {
    let hash = xxh3_64_with_seed(change, hash_at(out, space, position - 1)?).max(1);
    out.put(keys::restriction_hash(space, position), codec::encode(&hash));
    Ok(())
}

pub(crate) fn note(tx: &mut Tx<'_>, cursor: RestrictionCursor) -> Outcome {
    tx.out.put(keys::restriction_cursor(tx.head.space, tx.volume), codec::encode(&cursor));
    Outcome::Stepped { more: false }
}
