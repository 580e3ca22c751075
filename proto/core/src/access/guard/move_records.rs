//! Works out the [records](crate::namespace::moves::MoveRecord) that the inodes of one volume need.
//!
//! An inode needs a record if a copy has it in a directory that lacks one of its policies. The directories of a copy have
//! records of their own. Once an inode has a record, that follows it.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::moved::PolicySources;
use super::place::Place;
use super::{Judge, seen};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Inode, Kind};
use crate::namespace::moves::{MAX_NAMED, MoveRecord, QueuedMove, fork};
use crate::namespace::names;
use crate::namespace::records::{self, damaged};
use crate::record::Head;
use crate::view::ViewError;
use crate::{codec, keys};

/// The most directories of a hard link in a record. The governed ones come first.
const MAX_PLACES: usize = 16;

/// A volume in which data may have moved.
pub(super) struct Mover {
    pub(super) is_main: bool,
    /// The volumes that store the inodes of its copies, itself included. Empty if it has no copies.
    pub(super) holders: Vec<VolumeId>,
}

/// An inode to examine.
#[derive(Clone, Copy)]
pub(super) struct Suspect {
    pub(super) ino: Ino,
    /// The snapshot, for one that is gone.
    pub(super) epoch: Option<Epoch>,
    /// It may have other policies than a copy in the same directory.
    pub(super) is_renamed: bool,
}

/// Collects records.
pub(super) struct Recorder<'a> {
    judge: &'a Judge<'a>,
    mover: &'a Mover,
    /// Those of directories precede those of their entries.
    pub(super) records: Vec<(Birth, MoveRecord)>,
    /// The inodes whose policies those change in copies.
    pub(super) changed: BTreeSet<Ino>,
}

impl<'a> Recorder<'a> {
    pub(super) fn new(judge: &'a Judge<'a>, mover: &'a Mover) -> Recorder<'a> {
        Recorder { judge, mover, records: Vec::new(), changed: BTreeSet::new() }
    }

    pub(super) fn inode(&self, epoch: Option<Epoch>, ino: Ino) -> Result<Option<Inode>, Fail> {
        Ok(records::inode_if(&seen(self.judge.view, self.judge.volume, epoch)?, self.judge.volume, ino)?)
    }

    /// Adds the records that an inode needs, unless it has them. `entry` is its entry in the queue.
    pub(super) fn examine(&mut self, suspect: Suspect, entry: Option<&QueuedMove>) -> Result<(), Fail> {
        let Some(inode) = self.inode(suspect.epoch, suspect.ino)? else { return Ok(()) };
        let birth = Birth { ino: suspect.ino, time: inode.btime };

        // A record of a former main volume goes on if the inode has left the very place that it names.
        let from = entry.and_then(|entry| entry.from.as_ref());
        let mut followed = self.judge.moves_of(birth)?;
        followed.retain(|record| {
            let is_left = matches!((&record.places[..], from), ([(dir, name)], Some(from)) if (dir.ino, name) == (from.0, &from.1));
            record.volume == self.judge.volume || record.is_main && self.mover.is_main && is_left
        });

        let has_own = followed.iter().any(|record| record.volume == self.judge.volume);
        if has_own && suspect.epoch.is_some() {
            return Ok(());
        }
        if !has_own && self.is_open_in_a_copy(suspect, &inode)? {
            followed.push(self.blank());
        }

        let last_name = entry.and_then(|entry| entry.last_name.as_ref());
        for known in followed {
            let Some(record) = self.describe(suspect.epoch, suspect.ino, &inode, last_name, &known)? else { continue };
            for (dir, _) in &record.places {
                self.add_ancestors(suspect.epoch, *dir)?;
            }
            self.records.push((birth, record));
            self.changed.insert(suspect.ino);
        }
        Ok(())
    }

    /// What precedes an inode's first record.
    fn blank(&self) -> MoveRecord {
        MoveRecord {
            volume: self.judge.volume,
            is_main: false,
            version: 0,
            places: Vec::new(),
            attachments: Vec::new(),
        }
    }

    /// The record that follows `known`; `None` if it would say no more.
    fn describe(
        &self,
        epoch: Option<Epoch>,
        ino: Ino,
        inode: &Inode,
        last_name: Option<&Name>,
        known: &MoveRecord,
    ) -> Result<Option<MoveRecord>, Fail> {
        let mut places = Vec::new();
        for (dir, name) in self.entries_of(epoch, ino, inode, last_name)? {
            places.extend(self.inode(epoch, dir)?.map(|parent| (Birth { ino: dir, time: parent.btime }, name)));
        }

        let mut attachments = Vec::new();
        if epoch.is_some() || inode.nlink == 0 {
            attachments = self.own_attachments(ino, inode)?;
            attachments.truncate(MAX_NAMED);
        }

        let is_main = self.mover.is_main || known.is_main;
        let record = MoveRecord { is_main, places, attachments, ..known.clone() };
        let is_news = record != *known && !record.places.is_empty();
        Ok(is_news.then_some(MoveRecord { version: known.version + 1, ..record }))
    }

    fn entries_of(
        &self,
        epoch: Option<Epoch>,
        ino: Ino,
        inode: &Inode,
        last_name: Option<&Name>,
    ) -> Result<Vec<(Ino, Name)>, Fail> {
        let volume = self.judge.volume;
        let layers = seen(self.judge.view, volume, epoch)?;
        let name = match (inode.kind, inode.nlink) {
            (Kind::Directory, 0) => Name::parse(inode.target.to_vec()).ok(),
            (Kind::Directory, _) => names::name_of(&layers, volume, inode.parent, ino)?,
            (_, 0) => last_name.cloned(),
            _ => {
                let mut all = Vec::new();
                for (dir, name) in names::of_file(&layers, volume, ino, inode)? {
                    all.push((inode.nlink > 1 && self.judge.place(epoch, dir)?.sources.is_empty(), dir, name));
                }
                all.sort();
                return Ok(all.into_iter().take(MAX_PLACES).map(|(_, dir, name)| (dir, name)).collect());
            }
        };
        Ok(vec![(inode.parent, name.map_or_else(|| Name::parse(format!("#{ino}")), Ok)?)])
    }

    /// Gives a directory and those above it records, as far as they have none. `epoch` shows those that are gone.
    fn add_ancestors(&mut self, mut epoch: Option<Epoch>, mut dir: Birth) -> Result<(), Fail> {
        let mut missing = Vec::new();
        while dir.ino != Ino::ROOT && !self.has_record(dir)? {
            if self.inode(None, dir.ino)?.is_some_and(|today| today.btime == dir.time) {
                epoch = None;
            }
            let Some(inode) = self.inode(epoch, dir.ino)? else { break };
            let Some(record) = self.describe(epoch, dir.ino, &inode, None, &self.blank())? else { break };

            let parent = record.places[0].0;
            missing.push((dir, record));
            dir = parent;
        }
        self.records.extend(missing.into_iter().rev());
        Ok(())
    }

    fn has_record(&self, dir: Birth) -> Result<bool, Fail> {
        let is_own =
            |record: &MoveRecord| record.volume == self.judge.volume && (record.is_main || !self.mover.is_main);
        let is_new = self.records.iter().any(|(inode, record)| *inode == dir && is_own(record));
        Ok(is_new || self.judge.moves_of(dir)?.iter().any(is_own))
    }

    fn own_attachments(&self, ino: Ino, inode: &Inode) -> Result<Vec<u64>, Fail> {
        let own = self.judge.index()?.on(ino).filter(|each| each.bound.is_on(ino, inode));
        Ok(Vec::from_iter(own.map(|each| each.bound.attachment()).collect::<BTreeSet<_>>()))
    }

    /// Without those that belong to the inode itself, which its copies have anyway.
    pub(super) fn sources_of_place(&self, place: &Place) -> Result<PolicySources, Fail> {
        let (ino, inode) = &place.chain[0];
        let own = self.own_attachments(*ino, inode)?;

        let mut sources = place.sources.clone();
        sources.attachments.retain(|id| !own.contains(id));
        sources.restricted.retain(|dir| dir.ino != *ino);
        Ok(sources)
    }

    fn is_open_in_a_copy(&self, suspect: Suspect, inode: &Inode) -> Result<bool, Fail> {
        let mut copies = self.copies(Birth { ino: suspect.ino, time: inode.btime })?;
        let is_linked = inode.kind != Kind::Directory && inode.nlink > 1;
        if !suspect.is_renamed && !is_linked {
            copies.retain(|(_, dir)| *dir != inode.parent);
        }
        if copies.is_empty() {
            return Ok(false);
        }

        let place = self.judge.place(suspect.epoch, suspect.ino)?;
        let sources = self.sources_of_place(&place)?;
        // An unlinked file no longer shows whether its own path had a policy.
        if inode.nlink == 0 && suspect.is_renamed && self.may_have_had_path(inode)? {
            return Ok(true);
        }
        if sources.is_empty() {
            return Ok(false);
        }

        for (holder, dir) in copies {
            let Some(today) = self.inode(None, dir)? else { return Ok(true) };
            // Clones give out the same inode numbers.
            let is_same = self.versions(holder, dir)?.iter().all(|(_, version)| version.btime == today.btime);
            if !is_same || !sources.is_within(&self.judge.place(None, dir)?.sources) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn may_have_had_path(&self, file: &Inode) -> Result<bool, Fail> {
        if file.kind == Kind::Directory || self.inode(None, file.parent)?.is_none() {
            return Ok(false);
        }
        Ok(!self.judge.place(None, file.parent)?.ways.is_empty())
    }

    /// The directories in which copies have an inode, each with the volume that stores that version. 0 is unknown.
    fn copies(&self, inode: Birth) -> Result<BTreeSet<(VolumeId, Ino)>, Fail> {
        let mut found = BTreeSet::new();
        for &holder in &self.mover.holders {
            let Some(head) = records::get::<Head>(self.judge.view, &keys::head(holder))? else { continue };
            let versions = self.versions(holder, inode.ino)?;

            // A flattened clone keeps no trace of an inode that it has deleted, but may have results of it.
            let is_flat = head.origin.is_none_or(|origin| !origin.is_below());
            let is_gone = holder != self.judge.volume && versions.iter().all(|(_, version)| version.nlink == 0);
            if is_flat && is_gone && fork(self.judge.view, head.space, holder)?.is_some_and(|fork| inode.ino < fork) {
                found.insert((holder, Ino(0)));
            }

            for (born, version) in versions {
                let is_only_current = holder == self.judge.volume && born == head.epoch;
                if !is_only_current && version.btime == inode.time && version.nlink > 0 {
                    found.insert((holder, version.parent));
                }
            }
        }
        Ok(found)
    }

    /// The current and the old versions of an inode that a volume stores, with their birth epochs.
    pub(super) fn versions(&self, holder: VolumeId, ino: Ino) -> Result<Vec<(Epoch, Inode)>, ViewError> {
        let key = keys::inode(holder, ino);
        let mut values = Vec::from_iter(self.judge.view.get(&key)?);
        records::scan(self.judge.view, keys::past_after(&key, Epoch(0)), |_, value| {
            values.push(value.clone());
            Ok(ControlFlow::Continue(()))
        })?;

        values.retain(|value| !codec::is_gone(value));
        values.iter().map(|value| codec::decode_born(value).map_err(|err| damaged(&key, &err))).collect()
    }
}
