//! Applies the records of [moves](crate::namespace::moves). Like inherited policies, they decide only reading.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::place::Place;
use super::{Judge, Target, path_of, seen, split};
use crate::governance::Right;
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::Kind;
use crate::namespace::moves::{MoveRecord, MoveSummary, divergence, insert};
use crate::namespace::records::{self, damaged};
use crate::namespace::restrictions::Restriction;
use crate::refusal::Refusal;
use crate::view::ViewError;

/// The records that one page of [`Judge::moved_below`] reads.
const PAGE_RECORDS: usize = 512;
/// A last place with more directories on its ways to the root is under all attachments.
const MAX_TRACED: usize = 4096;

/// Where the policies of a place come from. Both lists are sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PolicySources {
    /// By [`crate::namespace::bindings::Bound::attachment`].
    pub(super) attachments: Vec<u64>,
    /// Directories that have inherited policies.
    pub(super) restricted: Vec<Birth>,
}

impl PolicySources {
    pub(super) fn is_empty(&self) -> bool {
        self.attachments.is_empty() && self.restricted.is_empty()
    }

    pub(super) fn add(&mut self, other: &PolicySources) {
        other.attachments.iter().for_each(|id| insert(&mut self.attachments, *id));
        other.restricted.iter().for_each(|dir| insert(&mut self.restricted, *dir));
    }

    pub(super) fn is_within(&self, other: &PolicySources) -> bool {
        self.attachments.iter().all(|id| other.attachments.contains(id))
            && self.restricted.iter().all(|dir| other.restricted.contains(dir))
    }
}

impl Judge<'_> {
    /// A page of the inodes below these directories that the caller may read, and that have further policies because
    /// they have moved elsewhere. The cursor is empty at the start and at the end.
    ///
    /// # Errors
    /// The store failed.
    pub fn moved_below(
        &self,
        epoch: Option<Epoch>,
        tops: &[Ino],
        cursor: &Bytes,
    ) -> Result<Result<(Vec<Ino>, Bytes), Refusal>, ViewError> {
        let is_wanted = |place: &Place| {
            let is_below = place.chains().into_iter().flat_map(|chain| &chain[1..]).any(|(dir, _)| tops.contains(dir));
            is_below && self.allows(place, Right::Read)
        };
        split(self.search_records(epoch, cursor, &is_wanted))
    }

    /// A page of the paths of the directories that a policy closes because they have moved elsewhere. The cursor is as in
    /// [`Judge::moved_below`].
    ///
    /// # Errors
    /// The store failed. The inner error says that the caller is no governor.
    pub fn moved_directories(
        &self,
        policy: &str,
        cursor: &Bytes,
    ) -> Result<Result<(Vec<String>, Bytes), Refusal>, ViewError> {
        let is_wanted = |place: &Place| {
            place.inode().kind == Kind::Directory
                && !place.policies.contains(policy)
                && place.moved.iter().any(|(ino, name)| *ino == place.target.ino && name == policy)
        };
        let find = || {
            self.require_governor()?;
            let (dirs, next) = self.search_records(None, cursor, &is_wanted)?;
            let mut paths = Vec::new();
            for ino in dirs {
                if self.may_examine(None, ino)? {
                    paths.push(path_of(self.view, self.volume, &Target { epoch: None, ino, name: None })?);
                }
            }
            Ok::<_, Fail>((paths, next))
        };
        split(find())
    }

    /// The policies that an inode has only because it, or a directory above it, has moved elsewhere.
    ///
    /// # Errors
    /// The store failed.
    pub fn moved_policies(&self, epoch: Option<Epoch>, ino: Ino) -> Result<Result<Vec<String>, Refusal>, ViewError> {
        let of = |place: Place| place.attached().filter(|it| !place.policies.contains(*it)).map(String::from).collect();
        split(self.place(epoch, ino).map(of))
    }

    /// A page of the inodes that this volume has or may have had, and whose recorded last place is under a policy. Their
    /// results count although they may be deleted by now. The cursor is as in [`Judge::moved_below`].
    ///
    /// # Errors
    /// As [`Judge::moved_directories`].
    pub fn moved_inodes(
        &self,
        policy: &str,
        cursor: &Bytes,
    ) -> Result<Result<(Vec<Birth>, Bytes), Refusal>, ViewError> {
        let find = || {
            self.require_governor()?;
            let (inodes, next) = self.recorded_inodes(cursor)?;

            let mut found = Vec::new();
            for inode in inodes {
                for record in self.moves_of(inode)? {
                    if self.may_have_had(inode, &record)?
                        && self.has_policy(&self.trace(self.volume, record)?, policy)?
                    {
                        found.push(inode);
                        break;
                    }
                }
            }
            Ok::<_, Fail>((found, next))
        };
        split(find())
    }

    /// Whether a record holds here, and its inode's number cannot have named another inode in this volume.
    fn may_have_had(&self, inode: Birth, record: &MoveRecord) -> Result<bool, Fail> {
        if record.volume == self.volume {
            return Ok(true);
        }
        if !record.reaches(self.view, self.volume)? {
            return Ok(false);
        }
        if let Some(own) = records::inode_if(&seen(self.view, self.volume, None)?, self.volume, inode.ino)? {
            return Ok(own.btime == inode.time);
        }

        Ok(divergence(self.view, self.volume, record)?.is_none_or(|first| inode.ino < first))
    }

    fn has_policy(&self, sources: &PolicySources, policy: &str) -> Result<bool, Fail> {
        let index = self.index()?;
        let mut bindings = sources.attachments.iter().flat_map(|id| index.of_attachment(*id));
        if bindings.any(|binding| binding.holds_in(self.volume) && binding.bound.policy == policy) {
            return Ok(true);
        }

        for dir in &sources.restricted {
            if Restriction::of(self.view, self.space()?, *dir)?.in_force().any(|each| each.policy == policy) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A page of the inodes that have records.
    fn recorded_inodes(&self, cursor: &Bytes) -> Result<(Vec<Birth>, Bytes), Fail> {
        let all = keys::all_moves(self.space()?);
        let start = if all.contains(cursor) { cursor.clone() } else { all.start };

        let mut inodes: Vec<Birth> = Vec::new();
        let mut next = Bytes::new();
        records::scan(self.view, start..all.end, |key, _| {
            if inodes.len() == PAGE_RECORDS {
                next = Bytes::copy_from_slice(key);
                return Ok(ControlFlow::Break(()));
            }
            inodes.push(keys::move_parts(key).map_err(|err| damaged(key, &err))?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((inodes, next))
    }

    fn search_records(
        &self,
        epoch: Option<Epoch>,
        cursor: &Bytes,
        is_wanted: &dyn Fn(&Place) -> bool,
    ) -> Result<(Vec<Ino>, Bytes), Fail> {
        let (inodes, next) = self.recorded_inodes(cursor)?;

        let layers = seen(self.view, self.volume, epoch)?;
        let mut found = Vec::new();
        for Birth { ino, time } in inodes {
            if records::inode_if(&layers, self.volume, ino)?.is_none_or(|inode| inode.nlink == 0 || inode.btime != time)
            {
                continue;
            }

            let place = self.place(epoch, ino)?;
            if place.has_moved && is_wanted(&place) {
                found.push(ino);
            }
        }
        Ok((found, next))
    }

    /// Whether an inode of the space has a record.
    pub(super) fn has_moves(&self) -> Result<bool, Fail> {
        if let Some(known) = self.has_moves.get() {
            return Ok(*known);
        }
        let (space, restrictions) = self.summary()?;
        let has_records = restrictions.position > 0 && MoveSummary::of(self.view, *space)?.has_records;
        Ok(*self.has_moves.get_or_init(|| has_records))
    }

    /// Those of an inode, in whichever volumes they hold.
    pub(super) fn moves_of(&self, inode: Birth) -> Result<Vec<MoveRecord>, Fail> {
        if !self.has_moves()? {
            return Ok(Vec::new());
        }
        Ok(MoveRecord::of(self.view, self.space()?, inode)?)
    }

    /// Adds the policies that the inodes of a place's chain have got by moving in another state of the space.
    pub(super) fn add_moves(&self, place: &mut Place, volume: VolumeId) -> Result<(), Fail> {
        for depth in (0..place.chain.len()).rev() {
            let (ino, inode) = &place.chain[depth];
            let birth = Birth { ino: *ino, time: inode.btime };

            for record in self.moves_of(birth)? {
                let is_own_state = record.volume == volume && place.target.epoch.is_none();
                if !is_own_state && record.reaches(self.view, volume)? {
                    let gained = self.add_sources(place, volume, birth.ino, &self.trace(volume, record)?)?;
                    place.has_moved |= gained && depth == 0;
                }
            }
        }
        Ok(())
    }

    /// What governs the last place of a record today. A directory on the way may have moved in several volumes.
    fn trace(&self, volume: VolumeId, record: MoveRecord) -> Result<PolicySources, Fail> {
        let index = self.index()?;
        let mut found = PolicySources { attachments: record.attachments, restricted: Vec::new() };
        let mut positions = Vec::new();

        // Each is a list of entries, from the inode's upwards.
        let mut ways: Vec<Vec<(Birth, Name)>> = record.places.into_iter().map(|place| vec![place]).collect();
        let mut traced = 0;
        while let Some(way) = ways.pop() {
            traced += 1;
            if traced > MAX_TRACED {
                positions.extend(0..index.list.len());
                break;
            }

            let dir = way[way.len() - 1].0;
            let is_on_it =
                |at: &&usize| dir.ino == Ino::ROOT || index.list[**at].bound.dir == Some((dir.ino, dir.time));
            positions.extend(index.positions_on(dir.ino).iter().filter(is_on_it));
            if dir.ino == Ino::ROOT {
                positions.extend(index.along(way.iter().rev().map(|(_, name)| name)));
                continue;
            }

            if Restriction::of(self.view, self.space()?, dir)?.in_force().next().is_some() {
                insert(&mut found.restricted, dir);
            }
            for above in self.moves_of(dir)? {
                if !above.reaches(self.view, volume)? {
                    continue;
                }
                above.attachments.iter().for_each(|id| insert(&mut found.attachments, *id));
                // Two volumes may nest the same directories in opposite ways.
                let onward = above.places.into_iter().filter(|(parent, _)| way.iter().all(|(seen, _)| seen != parent));
                ways.extend(onward.map(|place| [&way[..], &[place]].concat()));
            }
        }

        for at in positions.into_iter().filter(|at| index.list[*at].holds_in(volume)) {
            insert(&mut found.attachments, index.attachments[at]);
        }
        Ok(found)
    }

    /// Returns whether the place lacked any of those that are still in force.
    fn add_sources(&self, place: &mut Place, volume: VolumeId, ino: Ino, all: &PolicySources) -> Result<bool, Fail> {
        let mut gained = PolicySources::default();

        let index = self.index()?;
        for id in all.attachments.iter().filter(|id| !place.sources.attachments.contains(id)) {
            if let Some(binding) = index.of_attachment(*id).find(|binding| binding.holds_in(volume)) {
                place.moved.push((ino, binding.bound.policy.clone()));
                gained.attachments.push(*id);
            }
        }

        for dir in all.restricted.iter().filter(|dir| !place.sources.restricted.contains(dir)) {
            let inherited = Restriction::of(self.view, self.space()?, *dir)?.inherited;
            place.restrictions.push((ino, Restriction::inheriting(inherited)));
            gained.restricted.push(*dir);
        }

        place.sources.add(&gained);
        Ok(!gained.is_empty())
    }
}

impl Place {
    /// Whether it is a file that a lease on its directory must not cover.
    pub(super) fn is_moved_file(&self) -> bool {
        self.has_moved && self.inode().kind != Kind::Directory
    }
}
