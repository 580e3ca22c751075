//! Restrictions on single directories: the policies that they inherit from their inputs, and erasures.
//!
//! Invariants:
//! - A restriction belongs to a space and a directory's [`Birth`], and is stored outside the volumes. So it holds in every
//!   snapshot and clone, and no rollback takes it back.
//! - Restrictions only merge, so changes can be repeated and arrive in any order. A lift stays on record, and wins.
//! - Each change gets the space's next position, from which mirrors read on.

use std::ops::ControlFlow;
use std::time::Duration;

use super::fail::Fail;
use super::inode::{Dirent, Kind};
use super::labels::{self, Guard};
use super::lease::{self, LeaseInfo};
use super::outcome::Outcome;
use super::tx::Tx;
use super::{moves, records};
use crate::access::guard::{seen, split};
use crate::access::principal::check_name;
use crate::governance::audit::MAX_TEXT;
use crate::governance::hints::Birth;
use crate::ids::{Ino, SpaceId, VolumeId};
use crate::mirror::restrictions::{are_mirrored, extend_chain, note_foreign};
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys, machine};

/// How long a client answers from its cache of a snapshot after the last reply, and so may miss a deletion or an erasure.
pub const SNAPSHOT_CACHE_TTL: Duration = Duration::from_secs(10);
/// The most directories of one step, and of one page.
pub const MAX_BATCH: usize = 64;
/// The most policies that one directory inherits.
pub(crate) const MAX_INHERITED: u64 = 64;
/// Bounds the summary, which every request to the space reads.
const MAX_POLICIES_IN_SPACE: u64 = 4096;
/// For a tree with more entries, all leases of its volume are recalled.
const MAX_SEARCHED_ENTRIES: usize = 4096;

/// What applies to a directory and all below it, beside the policies of its path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restriction {
    /// One for each policy.
    pub inherited: Vec<Inherited>,
    /// Its files are never handed out again. Only this also applies to a single file.
    pub is_erased: bool,
}

/// A policy whose right to read is needed because of an input.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inherited {
    /// Its name.
    pub policy: String,
    /// The first input that brought it, as it was named then. Only for people to read.
    pub input: String,
    /// An approver has lifted it.
    pub is_lifted: bool,
}

/// The record of a space that has restrictions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestrictionSummary {
    /// The position of the last change; 0 if there is none.
    pub position: u64,
    /// All that were ever inherited.
    pub policies: Vec<String>,
    /// Whether any restriction is an erasure.
    pub has_erasures: bool,
}

impl Inherited {
    /// Cuts a long name of the input.
    pub fn new(policy: &str, input: &str) -> Inherited {
        let input = input[..input.floor_char_boundary(MAX_TEXT)].into();
        Inherited { policy: policy.into(), input, is_lifted: false }
    }

    /// The same, lifted.
    #[must_use]
    pub fn lifted(self) -> Inherited {
        Inherited { is_lifted: true, ..self }
    }
}

impl Restriction {
    /// With these policies only.
    pub fn inheriting(inherited: Vec<Inherited>) -> Restriction {
        Restriction { inherited, is_erased: false }
    }

    /// An erasure only.
    pub fn erased() -> Restriction {
        Restriction { inherited: Vec::new(), is_erased: true }
    }

    /// That of a directory itself; empty if it has none.
    ///
    /// # Errors
    /// The store failed.
    pub fn of(view: &dyn View, space: SpaceId, dir: Birth) -> Result<Restriction, ViewError> {
        Ok(stored(view, space, dir)?.1)
    }

    /// The inherited policies that have not been lifted.
    pub fn in_force(&self) -> impl Iterator<Item = &Inherited> {
        self.inherited.iter().filter(|each| !each.is_lifted)
    }

    /// Adds what another has. Returns whether that changed anything.
    pub fn merge(&mut self, other: &Restriction) -> bool {
        let before = self.clone();
        self.is_erased |= other.is_erased;
        for new in &other.inherited {
            match self.inherited.iter_mut().find(|known| known.policy == new.policy) {
                Some(known) => known.is_lifted |= new.is_lifted,
                None => self.inherited.push(new.clone()),
            }
        }
        *self != before
    }
}

impl RestrictionSummary {
    /// Empty for a space without restrictions.
    ///
    /// # Errors
    /// The store failed.
    pub fn of(view: &dyn View, space: SpaceId) -> Result<RestrictionSummary, ViewError> {
        Ok(records::get(view, &keys::restriction_summary(space))?.unwrap_or_default())
    }
}

/// Up to [`MAX_BATCH`] restrictions that have changed after a position, and the position of the last of them.
///
/// # Errors
/// The store failed.
pub fn page(view: &dyn View, space: SpaceId, after: u64) -> Result<(Vec<(Birth, Restriction)>, u64), ViewError> {
    let mut dirs: Vec<Birth> = Vec::new();
    let range = keys::restriction_change(space, after.saturating_add(1))..keys::restriction_change(space, u64::MAX);
    records::scan(view, range, |key, value| {
        dirs.push(codec::decode(value).map_err(|err| records::damaged(key, &err))?);
        Ok(if dirs.len() < MAX_BATCH { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;

    let mut found = Vec::new();
    let mut last = after;
    for dir in dirs {
        let (position, restriction) = stored(view, space, dir)?;
        found.push((dir, restriction));
        last = position;
    }
    Ok((found, last))
}

/// The space whose restrictions hold in a volume. Erasures alone do not guard it.
///
/// # Errors
/// The store failed.
pub fn space_of(view: &dyn View, volume: VolumeId) -> Result<Option<SpaceId>, ViewError> {
    Ok(split(records::head(view, volume))?.ok().map(|head| head.space))
}

/// The space of a volume, unless it has never had a snapshot.
///
/// # Errors
/// The store failed.
pub fn space_with_snapshots(view: &dyn View, volume: VolumeId) -> Result<Result<Option<SpaceId>, Refusal>, ViewError> {
    Ok(split(records::head(view, volume))?.map(|head| (head.epoch.0 > 1).then_some(head.space)))
}

/// With the position of its last change.
fn stored(view: &dyn View, space: SpaceId, dir: Birth) -> Result<(u64, Restriction), ViewError> {
    Ok(records::get(view, &keys::restriction(space, dir))?.unwrap_or_default())
}

/// Merges restrictions into those of a space, and guards it if they have policies. The directories need not exist.
pub(crate) fn restrict(tx: &mut Tx<'_>, list: &[(Birth, Restriction)]) -> Result<Outcome, Fail> {
    Refusal::check_size("the list of restrictions", list.len() as u64, MAX_BATCH as u64)?;
    let space = tx.head.space;
    if list.iter().any(|(_, each)| !each.inherited.is_empty()) && !Guard::exists(&tx.out, space)? {
        labels::check_unleased(tx)?;
        tx.out.put(keys::guard(space), codec::encode(&Guard::default()));
    }

    // A reversed mirror gets its own restrictions back. Only those that are new to their directory can be another site's.
    let mut new: Vec<String> = Vec::new();
    let mut inheriting = Vec::new();
    for (dir, restriction) in list {
        let known = Restriction::of(&tx.out, space, *dir)?.inherited;
        let added = restriction.in_force().filter(|each| known.iter().all(|old| old.policy != each.policy));
        let count = new.len();
        new.extend(added.map(|each| each.policy.clone()));
        inheriting.extend((new.len() > count).then_some(dir.ino));
    }

    store(&mut tx.out, space, list)?;
    for dir in inheriting {
        moves::note_policy(tx, dir)?;
    }
    if !new.is_empty() && are_mirrored(&tx.out, tx.volume)? {
        note_foreign(&mut tx.out, space, &new)?;
    }
    Ok(Outcome::Stepped { more: false })
}

/// As [`restrict`], without guarding the space.
pub(crate) fn store(out: &mut Overlay<'_>, space: SpaceId, list: &[(Birth, Restriction)]) -> Result<(), Fail> {
    let mut summary = RestrictionSummary::of(out, space)?;
    for (dir, new) in list {
        let mut restriction = Restriction::of(out, space, *dir)?;
        if !restriction.merge(new) {
            continue;
        }

        Refusal::check_size("the list of inherited policies", restriction.inherited.len() as u64, MAX_INHERITED)?;
        for Inherited { policy, input, .. } in &new.inherited {
            check_name(policy)?;
            Refusal::check_size("the name of an input", input.len() as u64, MAX_TEXT as u64)?;
            if !summary.policies.contains(policy) {
                summary.policies.push(policy.clone());
                let count = summary.policies.len() as u64;
                Refusal::check_size("the list of a volume's inherited policies", count, MAX_POLICIES_IN_SPACE)?;
            }
        }

        summary.has_erasures |= new.is_erased;
        let change = codec::encode(&(*dir, restriction.clone()));
        append(out, space, &mut summary, *dir, restriction, &change)?;
    }

    out.put(keys::restriction_summary(space), codec::encode(&summary));
    Ok(())
}

/// Gives an inode the next position without changing its restriction, so that mirrors learn of its [moves].
pub(crate) fn announce(out: &mut Overlay<'_>, space: SpaceId, inode: Birth, records: &[u8]) -> Result<(), ViewError> {
    let mut summary = RestrictionSummary::of(out, space)?;
    let restriction = Restriction::of(out, space, inode)?;
    append(out, space, &mut summary, inode, restriction, &[&codec::encode(&inode), records].concat())?;
    out.put(keys::restriction_summary(space), codec::encode(&summary));
    Ok(())
}

/// Stores a restriction at the next position. `change` enters the hash chain.
fn append(
    out: &mut Overlay<'_>,
    space: SpaceId,
    summary: &mut RestrictionSummary,
    dir: Birth,
    restriction: Restriction,
    change: &[u8],
) -> Result<(), ViewError> {
    let (last, _) = stored(out, space, dir)?;
    if last > 0 {
        out.remove(keys::restriction_change(space, last));
    }

    summary.position += 1;
    extend_chain(out, space, summary.position, change)?;
    out.put(keys::restriction_change(space, summary.position), codec::encode(&dir));
    out.put(keys::restriction(space, dir), codec::encode(&(summary.position, restriction)));
    Ok(())
}

/// The leases under which clients may have cached a part of these trees, in any volume of the space.
///
/// # Errors
/// The store failed.
pub fn leases_within(view: &dyn View, space: SpaceId, tops: &[Ino]) -> Result<Vec<LeaseInfo>, ViewError> {
    let mut found = Vec::new();
    for (volume, of) in machine::volume_list(view)? {
        if of == space && lease::first_leased(view, volume)?.is_some() {
            match split(search_leases(view, volume, tops))? {
                Ok(Some(leases)) => found.extend(leases),
                Ok(None) | Err(_) => found.extend(lease::leases_in(view, volume)?),
            }
        }
    }
    Ok(found)
}

/// `None` if the trees are too large.
fn search_leases(view: &dyn View, volume: VolumeId, tops: &[Ino]) -> Result<Option<Vec<LeaseInfo>>, Fail> {
    let layers = seen(view, volume, None)?;
    let mut found = Vec::new();
    let mut dirs = Vec::new();
    for top in tops {
        let Some(inode) = records::inode_if(&layers, volume, *top)? else { continue };
        dirs.push(*top);

        // A write lease covers the directories that were made under it. A read lease covers its directory's entries.
        for (above, _) in &labels::ancestry(&layers, volume, *top)?[1..] {
            found.extend(
                lease::leases_on(view, volume, *above)?
                    .into_iter()
                    .filter(|lease| !lease.shared || *above == inode.parent),
            );
        }
    }

    let mut entries = 0;
    while let Some(dir) = dirs.pop() {
        found.extend(lease::leases_on(view, volume, dir)?);
        records::scan(&layers, keys::dirents(volume, dir, None), |key, value| {
            if let Dirent::Inode { ino, kind: Kind::Directory } = records::born(key, value)? {
                dirs.push(ino);
            }
            entries += 1;
            Ok(if entries < MAX_SEARCHED_ENTRIES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        if entries >= MAX_SEARCHED_ENTRIES {
            return Ok(None);
        }
    }
    Ok(Some(found))
}
