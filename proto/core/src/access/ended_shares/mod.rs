//! The shares that were removed or reduced, which no older state of an inode may bring back.
//!
//! Invariants:
//! - A record belongs to a space and an inode's [`Birth`], so it outlasts a deletion, a rollback and flattening.
//! - It covers the tree below its inode. Only `SwapAcl` writes one, so a plain `setfacl` or `chmod` is rolled back.
//! - For an inode that still exists, it merely names the entries, and the present ACL has their limits.
//! - An older state that has [seen](lineage) a removal is not limited by it, unless the inode was deleted in its place.
//! - An inode that has moved follows the records of its former directories, with their present ACLs, and not of its new ones.
//! - An inode that is gone or has moved also follows the records of those that [stand in](stand_ins) for it.

mod lineage;
mod losses;
mod passages;
mod stand_ins;
mod store;

use std::collections::{BTreeMap, BTreeSet};

use self::lineage::Lineage;
pub use self::losses::{EndedShares, shared_rights};
pub(crate) use self::stand_ins::{first_of, note_restored};
pub(crate) use self::store::{REPEATED, record, record_default};
use super::group_gids::GROUP_GIDS;
use super::guard::{seen, split};
use super::principal::OWN_UIDS;
use super::{Acl, EXECUTE, READ, WRITE, Who};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::keys;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::layers::Layers;
use crate::namespace::records;
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// Bounds a walk to the root.
const MAX_DEPTH: usize = 4096;

/// The most rights of each entry.
type Limits = BTreeMap<Who, u8>;
/// An access ACL, and a default ACL.
type Acls = (Acl, Option<Acl>);

/// The ACLs that a copy of a snapshot's inode may get in the live volume.
///
/// # Errors
/// The store failed.
pub fn restored_acls(
    view: &dyn View,
    volume: VolumeId,
    epoch: Epoch,
    ino: Ino,
) -> Result<Result<Acls, Refusal>, ViewError> {
    split(Present::of(view, volume, &[]).and_then(|present| present.limit(volume, Some(epoch), ino)))
}

/// The volume whose shares are in force.
pub(super) struct Present<'a> {
    view: &'a dyn View,
    layers: Layers<'a>,
    volume: VolumeId,
    space: SpaceId,
    /// A mirror gets no records from its source, so any share may have ended.
    was_mirror: bool,
    /// If not, no younger volume has ever been in its place, and their records are only their own.
    was_swapped: bool,
    /// Those of the cluster's users.
    uids: &'a [u32],
}

impl<'a> Present<'a> {
    pub(super) fn of(view: &'a dyn View, volume: VolumeId, uids: &'a [u32]) -> Result<Present<'a>, Fail> {
        let space = records::head(view, volume)?.space;
        let was_mirror = view.get(&keys::mirror_promotion(space))?.is_some();
        let was_swapped = view.get(&keys::fence(volume))?.is_some();
        Ok(Present { view, layers: seen(view, volume, None)?, volume, space, was_mirror, was_swapped, uids })
    }

    /// The ACLs of an inode in another volume or snapshot of the space, without the shares that have ended, and
    /// the passages to those.
    pub(super) fn limit(&self, volume: VolumeId, epoch: Option<Epoch>, ino: Ino) -> Result<Acls, Fail> {
        let acls = self.without_ended(volume, epoch, ino)?;
        let dead_ends = self.dead_ends(volume, epoch, ino, &acls)?;
        Ok((dead_ends.into_iter().fold(acls.0, |acl, who| acl.with_entry(who, None)), acls.1))
    }

    fn without_ended(&self, volume: VolumeId, epoch: Option<Epoch>, ino: Ino) -> Result<Acls, Fail> {
        let theirs = chain(&seen(self.view, volume, epoch)?, volume, ino)?;
        let (_, inode) = &theirs[0];
        let (depth, ours) = self.nearest(&theirs)?;
        let (_, anchor) = &ours[0];

        // A removal that is under way in a snapshot misses the inodes that are deleted before it reaches them.
        let history = self.lineage(volume, epoch, &theirs[depth..], &ours)?;
        let lineage = (depth == 0 || history.has_moved).then_some(&history);

        // The inodes below the anchor are absent here, so only their records tell their limits.
        let mut recorded = self.left_behind(&theirs[depth..], &ours, lineage)?;
        let mut ended = self.unrecorded(inode, anchor, depth);
        let stayed =
            ours.iter().filter(|(birth, _)| theirs.iter().any(|(former, _)| former == birth) || birth.ino == Ino::ROOT);
        for (nth, (birth, _)) in theirs[..depth].iter().chain(stayed).enumerate() {
            for (who, limit) in self.recorded(*birth, lineage)? {
                match nth {
                    1.. if !is_named(who) => {}
                    _ if nth < depth => narrow(&mut recorded, who, limit),
                    _ => _ = ended.insert(who),
                }
            }
        }

        let replaced = if history.has_moved { &theirs[..] } else { &theirs[..depth] };
        for (nth, (birth, each)) in replaced.iter().enumerate() {
            // Only within one volume do the numbers tell that a namesake came earlier.
            let mut namesakes = stand_ins::namesakes(self.view, volume, epoch, birth.ino, each)?;
            namesakes.retain(|other| other != birth && (other.ino > birth.ino || volume != self.volume));
            let copies =
                stand_ins::copies(self.view, self.space, *birth)?.into_iter().map(|copy| (copy, Some(&history)));

            for (other, lineage) in namesakes.into_iter().map(|other| (other, lineage)).chain(copies) {
                // Another inode's record only takes rights away.
                let limits = self.recorded(other, lineage)?.into_iter();
                for (who, limit) in limits.filter(|(who, _)| mentions(inode, *who) && (nth == 0 || is_named(*who))) {
                    narrow(&mut recorded, who, limit);
                }
            }
        }

        let limits_under = |bound: &Acl| {
            let mut limits = recorded.clone();
            ended.iter().for_each(|who| narrow(&mut limits, *who, rights_of(bound, *who)));
            limits
        };
        let own = access_acl(anchor);
        let inherited = anchor.default_acl.as_ref().unwrap_or(&own);
        let default = inode.default_acl.clone().map(|acl| {
            // No new entry inherits the passage that remains of a share.
            let mut limits = limits_under(inherited);
            for who in named(&acl).filter(|who| acl.rights(*who) != Some(EXECUTE)) {
                limits.entry(who).and_modify(|limit| *limit = if *limit == EXECUTE { 0 } else { *limit });
            }
            limited(acl, inode.kind, &limits)
        });

        let limits = limits_under(if depth == 0 { &own } else { inherited });
        let mut access = limited(access_acl(inode), inode.kind, &limits);
        if limits.get(&Who::Mask) == Some(&0) {
            let mode = access.mode() & !0o070;
            access = access.with_mode(mode);
        }
        Ok((access, default))
    }

    /// Whether an inode of another volume has another place here, and a share has ended that it has not seen.
    pub(super) fn has_moved_unaware(&self, volume: VolumeId, ino: Ino) -> Result<bool, Fail> {
        let theirs = chain(&seen(self.view, volume, None)?, volume, ino)?;
        let (depth, ours) = self.nearest(&theirs)?;
        let lineage = self.lineage(volume, None, &theirs[depth..], &ours)?;
        if depth != 0 || !lineage.has_moved {
            return Ok(false);
        }

        let is_unseen = |&(volume, epoch): &(VolumeId, Epoch)| self.follows(volume) && !lineage.has_seen(volume, epoch);
        Ok(store::last_losses(self.view, self.space)?.iter().any(is_unseen)
            || !self.left_behind(&theirs, &ours, Some(&lineage))?.is_empty())
    }

    fn lineage(
        &self,
        volume: VolumeId,
        epoch: Option<Epoch>,
        theirs: &[(Birth, Inode)],
        ours: &[(Birth, Inode)],
    ) -> Result<Lineage, Fail> {
        let has_moved = !theirs.is_empty() && theirs.iter().map(|it| it.0).ne(ours.iter().map(|it| it.0));
        Lineage::of(self.view, volume, epoch, self.volume, has_moved)
    }

    /// The limits from the directories that were above an inode, and are not now.
    fn left_behind(
        &self,
        theirs: &[(Birth, Inode)],
        ours: &[(Birth, Inode)],
        lineage: Option<&Lineage>,
    ) -> Result<Limits, Fail> {
        let mut limits = Limits::new();
        for (birth, _) in theirs.iter().filter(|(birth, _)| ours.iter().all(|(above, _)| above != birth)) {
            let now = records::inode_if(&self.layers, self.volume, birth.ino)?;
            let now = now.filter(|now| now.btime == birth.time && now.nlink > 0);
            let bound = now.map(|dir| dir.default_acl.clone().unwrap_or_else(|| access_acl(&dir)));

            for (who, limit) in self.recorded(*birth, lineage)?.into_iter().filter(|(who, _)| is_named(*who)) {
                narrow(&mut limits, who, bound.as_ref().map_or(limit, |acl| rights_of(acl, who)));
            }
        }
        Ok(limits)
    }

    /// Without the removals that `lineage` has seen. This volume's own limit for an entry replaces those of other volumes.
    fn recorded(&self, inode: Birth, lineage: Option<&Lineage>) -> Result<Vec<(Who, u8)>, ViewError> {
        let record = store::read(self.view, self.space, inode)?;
        if record.is_empty() {
            return Ok(Vec::new());
        }

        let epochs = store::epochs(self.view, self.space, inode)?;
        let mut limits = Vec::new();
        for (&(who, volume), limit) in &record {
            let is_seen = lineage.zip(epochs.get(&(who, volume))).is_some_and(|(lineage, &(own, any))| {
                // A repetition holds only at its place. The removal's own record says where else it does.
                lineage.has_seen(volume, if lineage.has_moved && self.was_swapped { own } else { any })
            });
            if self.follows(volume) && !is_seen {
                limits.push((who, *record.get(&(who, self.volume)).unwrap_or(limit)));
            }
        }
        Ok(limits)
    }

    /// Whether the records that a volume has written count here.
    fn follows(&self, volume: VolumeId) -> bool {
        self.was_swapped || volume <= self.volume
    }

    /// The position of the first of these inodes that exists here, and its chain here.
    fn nearest(&self, theirs: &[(Birth, Inode)]) -> Result<(usize, Vec<(Birth, Inode)>), Fail> {
        for (depth, (birth, _)) in theirs.iter().enumerate() {
            let ours = records::inode_if(&self.layers, self.volume, birth.ino)?;
            if ours.is_some_and(|ours| ours.btime == birth.time && ours.nlink > 0) {
                return Ok((depth, chain(&self.layers, self.volume, birth.ino)?));
            }
        }
        Ok((theirs.len(), chain(&self.layers, self.volume, Ino::ROOT)?))
    }

    /// The entries that may have ended at a mirror's source.
    fn unrecorded(&self, inode: &Inode, anchor: &Inode, depth: usize) -> BTreeSet<Who> {
        if !self.was_mirror {
            return BTreeSet::new();
        }

        let mut shares = BTreeSet::new();
        for acl in inode.acl.iter().chain(&anchor.acl) {
            shares.extend(acl.groups().filter(|gid| GROUP_GIDS.contains(gid)).map(Who::Group));
            shares.extend(acl.users().filter(|uid| OWN_UIDS.contains(uid) || self.uids.contains(uid)).map(Who::User));
        }
        if depth == 0 && !shares.is_empty() && inode.kind == Kind::Directory {
            shares.extend([Who::Others, Who::OwningGroup, Who::Mask]);
        }
        shares
    }
}

pub(super) fn access_acl(inode: &Inode) -> Acl {
    inode.acl.clone().unwrap_or_else(|| Acl::from_mode(inode.mode))
}

/// An inode, and its ancestors as far as they exist.
fn chain(view: &dyn View, volume: VolumeId, mut ino: Ino) -> Result<Vec<(Birth, Inode)>, Fail> {
    let mut chain = Vec::new();
    let mut next = Some(records::inode(view, volume, ino)?);
    while let Some(inode) = next.take() {
        let birth = Birth { ino, time: inode.btime };
        if ino != Ino::ROOT && chain.len() < MAX_DEPTH {
            ino = inode.parent;
            next = records::inode_if(view, volume, ino)?;
        }
        chain.push((birth, inode));
    }
    Ok(chain)
}

/// An empty mask makes an inode private, and is a limit of its own. The entries then keep their rights for later.
fn rights_of(acl: &Acl, who: Who) -> u8 {
    match (who, acl.rights(Who::Mask)) {
        (Who::Mask, None) => acl.rights(Who::OwningGroup),
        (_, Some(0)) => acl.rights(who),
        _ => acl.effective(who),
    }
    .unwrap_or(0)
}

fn narrow(limits: &mut Limits, who: Who, limit: u8) {
    *limits.entry(who).or_insert(limit) &= limit;
}

fn mentions(inode: &Inode, who: Who) -> bool {
    !is_named(who) || inode.acl.iter().chain(&inode.default_acl).any(|acl| acl.rights(who).is_some())
}

fn is_named(who: Who) -> bool {
    matches!(who, Who::User(_) | Who::Group(_))
}

fn named(acl: &Acl) -> impl Iterator<Item = Who> {
    acl.users().map(Who::User).chain(acl.groups().map(Who::Group))
}

/// Whether a user's new entry with these rights hides the right of a group to write.
fn demotes(acl: &Acl, who: Who, rights: u8) -> bool {
    let has_writers = acl.groups().any(|gid| acl.effective(Who::Group(gid)).unwrap_or(0) & WRITE != 0);
    matches!(who, Who::User(_)) && rights & (READ | WRITE) == READ && has_writers
}

fn limited(mut acl: Acl, kind: Kind, limits: &Limits) -> Acl {
    for (&who, &limit) in limits {
        // A reader can run a copy of a file.
        let limit = if limit & READ == 0 { limit } else { limit | EXECUTE };
        match acl.rights(who) {
            _ if who == Who::Mask => {}
            // A masked right counts too, since `chmod` would bring it back.
            Some(rights) if rights & !limit != 0 => {
                let kept = acl.effective(who).unwrap_or(0) & limit;
                acl = acl.with_entry(who, (kept != 0).then_some(kept));
            }
            None if demotes(&acl, who, limit) => {
                acl = acl.with_entry(who, Some(if kind == Kind::Directory { limit } else { READ }));
            }
            _ => {}
        }
    }
    acl
}
