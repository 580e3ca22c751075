//! Keeps data that has moved under a policy closed in the snapshots, clones and mirrors that have it in its former place.
//!
//! The state machine queues each inode that moves in a guarded space, and knows nothing of policies. The leader
//! [examines](crate::access::guard::MoveSearch) the queue, and stores a [`MoveRecord`] for each inode whose copies would
//! lack a policy. It also asks for the search for the results of what has come under a strict policy.
//!
//! Invariants, from [`FeatureLevel::REFERENCES`] on:
//! - A record belongs to a space and an inode's [`Birth`]. It outlives the inode and the volume in which that has moved.
//! - A record names the inode's directory, which has a record too, and so on up to the root. The policies of that last
//!   place are looked up for each request, so they follow later attachments, lifts and moves above it.
//! - While a space's queue has a tree, each inode that loses or changes a name joins it, and no queued orphan is reaped.
//!   A search that is under way therefore misses none.
//! - Each change of a record is a change in the feed of [restrictions](super::restrictions), which mirrors read.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_64;

use super::fail::Fail;
use super::inode::{Attr, Inode, Kind};
use super::labels::Guard;
use super::outcome::Outcome;
use super::records::{self, damaged};
use super::tx::Tx;
use super::{clone, restrictions, snapshot};
use crate::access::guard::split;
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SiteId, SpaceId, VolumeId};
use crate::level::FeatureLevel;
use crate::name::Name;
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys, machine};

/// The most entries that one step takes from the queue.
pub(crate) const MAX_FINISHED: usize = 1024;
/// The most attachments in one record.
pub(crate) const MAX_NAMED: usize = 32;

/// Set in the volume of a record that has come from another site.
const FOREIGN: u64 = 1 << 63;

/// The last place that an inode had in a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveRecord {
    pub(crate) volume: VolumeId,
    /// That was the main volume, so the record holds in the whole space. Otherwise it holds in that volume's clones.
    pub(crate) is_main: bool,
    /// Rises with each change.
    pub(crate) version: u64,
    /// Directories, each with the inode's name there. Only a hard link has several.
    pub(crate) places: Vec<(Birth, Name)>,
    /// The [attachments](super::bindings::Bound::attachment) of a removed directory, which lose their bindings to it.
    pub(crate) attachments: Vec<u64>,
}

/// The record of a space in which anything was queued or recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MoveSummary {
    /// The last ticket that was given out.
    pub(crate) ticket: u64,
    pub(crate) queued: u64,
    /// Those of `queued` that are trees.
    pub(crate) trees: u64,
    pub(crate) has_records: bool,
}

/// An entry of the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedMove {
    pub(crate) volume: VolumeId,
    pub(crate) ino: Ino,
    /// Its entry before the first move. Without one, the leader searches all that is below it.
    pub(crate) from: Option<(Ino, Name)>,
    /// The name that it has lost last.
    pub(crate) last_name: Option<Name>,
    /// All that is below it may need a search.
    pub(crate) is_tree: bool,
    /// That of the last move.
    pub(crate) ticket: u64,
}

/// What a leader proposes about the moves of a space.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MoveStep {
    /// Makes the leader search the trees of the attachments that are new to it.
    Search,
    /// Merges up to [`restrictions::MAX_BATCH`] records.
    Record(Vec<(Birth, MoveRecord)>),
    /// Takes entries from the queue, unless their inodes have moved again.
    Finish {
        /// As they were read.
        entries: Vec<QueuedMove>,
        /// The attachments whose trees have been searched.
        searched: Vec<u64>,
    },
}

/// Adds an item to a sorted list, unless that has it.
pub(crate) fn insert<T: Ord>(sorted: &mut Vec<T>, item: T) {
    if let Err(at) = sorted.binary_search(&item) {
        sorted.insert(at, item);
    }
}

impl MoveRecord {
    /// Whether it replaces an earlier record, and so may change the policies of what was below the inode.
    pub fn is_update(&self) -> bool {
        self.version > 1
    }

    /// Those of an inode: one for each volume in which it has moved.
    pub(crate) fn of(view: &dyn View, space: SpaceId, inode: Birth) -> Result<Vec<MoveRecord>, ViewError> {
        Ok(records::get(view, &keys::moves(space, inode))?.unwrap_or_default())
    }

    /// Whether it holds in the snapshots of a volume and, unless the inode has moved there, in that volume itself.
    pub(crate) fn reaches(&self, view: &dyn View, volume: VolumeId) -> Result<bool, Fail> {
        Ok(self.is_main || origins(view, volume)?.contains(&self.volume))
    }

    /// A version that is not newer may be from another history of a mirror's source, and only adds.
    fn merge(&mut self, other: &MoveRecord) {
        if other.version > self.version {
            self.clone_from(other);
            return;
        }

        other.attachments.iter().for_each(|id| insert(&mut self.attachments, *id));
        for place in &other.places {
            if !self.places.contains(place) {
                self.places.push(place.clone());
            }
        }
    }
}

impl MoveSummary {
    pub(crate) fn of(view: &dyn View, space: SpaceId) -> Result<MoveSummary, ViewError> {
        Ok(records::get(view, &keys::move_summary(space))?.unwrap_or_default())
    }

    fn store(&self, out: &mut Overlay<'_>, space: SpaceId) {
        out.put(keys::move_summary(space), codec::encode(self));
    }
}

/// Notes that an inode has left the entry `from` for another or, without one, that it has gained a name or a policy.
pub(crate) fn note_move(tx: &mut Tx<'_>, inode: &Attr, from: Option<(Ino, &Name)>) -> Result<(), Fail> {
    // No further policy is below a write lease.
    if tx.held.is_none() || tx.head.epoch > Epoch(1) && is_watched(tx, inode.into())? {
        enqueue(tx, inode.ino, inode.kind == Kind::Directory, from)?;
    }
    Ok(())
}

/// Notes that an inode has lost an entry.
pub(crate) fn note_unlink(tx: &mut Tx<'_>, inode: Birth, entry: (Ino, &Name)) -> Result<(), Fail> {
    if tx.head.epoch > Epoch(1) && (is_watched(tx, inode)? || is_waiting(tx, inode.ino)?) {
        enqueue(tx, inode.ino, false, Some(entry))?;
    }
    Ok(())
}

/// Notes that a directory has come under a policy where it is. The root stands for a change of the attachments.
pub(crate) fn note_policy(tx: &mut Tx<'_>, dir: Ino) -> Result<(), Fail> {
    if dir == Ino::ROOT || tx.head.epoch > Epoch(1) { enqueue(tx, dir, true, None) } else { Ok(()) }
}

/// Whether a search may miss the inode, or its records need to follow it.
fn is_watched(tx: &Tx<'_>, inode: Birth) -> Result<bool, ViewError> {
    let summary = MoveSummary::of(&tx.out, tx.head.space)?;
    Ok(summary.trees > 0 || summary.has_records && tx.out.get(&keys::moves(tx.head.space, inode))?.is_some())
}

fn is_waiting(tx: &Tx<'_>, ino: Ino) -> Result<bool, ViewError> {
    Ok(MoveSummary::of(&tx.out, tx.head.space)?.queued > 0 && is_queued(&tx.out, tx.head.space, tx.volume, ino)?)
}

fn enqueue(tx: &mut Tx<'_>, ino: Ino, is_tree: bool, left: Option<(Ino, &Name)>) -> Result<(), Fail> {
    let space = tx.head.space;
    if !Guard::exists(&tx.out, space)? || !machine::has_level(&tx.out, FeatureLevel::REFERENCES)? {
        return Ok(());
    }

    let key = keys::queued_move(space, tx.volume, ino);
    let earlier: Option<QueuedMove> = records::get(&tx.out, &key)?;
    let left = left.map(|(dir, name)| (dir, name.clone()));
    let last_name =
        left.as_ref().map(|(_, name)| name).or(earlier.as_ref().and_then(|it| it.last_name.as_ref())).cloned();
    let from = match &earlier {
        Some(earlier) if left.is_some() => earlier.from.clone(),
        _ => left,
    };

    let mut summary = MoveSummary::of(&tx.out, space)?;
    if summary.queued == 0 {
        tx.out.put(keys::unfollowed(space), codec::encode(&space));
    }
    summary.ticket += 1;
    summary.queued += u64::from(earlier.is_none());
    let was_tree = earlier.is_some_and(|earlier| earlier.is_tree);
    summary.trees += u64::from(is_tree && !was_tree);
    summary.store(&mut tx.out, space);

    let entry =
        QueuedMove { volume: tx.volume, ino, from, last_name, is_tree: is_tree || was_tree, ticket: summary.ticket };
    tx.out.put(key, codec::encode(&entry));
    Ok(())
}

/// Applies a step, in any volume of its space.
pub(crate) fn apply(tx: &mut Tx<'_>, step: &MoveStep) -> Result<Outcome, Fail> {
    let space = tx.head.space;
    match step {
        MoveStep::Search => note_policy(tx, Ino::ROOT)?,
        MoveStep::Record(list) => record(tx, list)?,
        MoveStep::Finish { entries, searched } => finish(&mut tx.out, space, entries, searched)?,
    }
    Ok(Outcome::Stepped { more: false })
}

fn record(tx: &mut Tx<'_>, list: &[(Birth, MoveRecord)]) -> Result<(), Fail> {
    Refusal::check_size("the list of moves", list.len() as u64, restrictions::MAX_BATCH as u64)?;

    let space = tx.head.space;
    for (inode, new) in list {
        Refusal::check_size("the list of a directory's attachments", new.attachments.len() as u64, MAX_NAMED as u64)?;
        let before = MoveRecord::of(&tx.out, space, *inode)?;
        let mut all = before.clone();
        match all.iter_mut().find(|known| known.volume == new.volume) {
            Some(known) => known.merge(new),
            None => all.push(new.clone()),
        }
        if all == before {
            continue;
        }

        let value = codec::encode(&all);
        restrictions::announce(&mut tx.out, space, *inode, &value)?;
        tx.out.put(keys::moves(space, *inode), value);
        for id in &new.attachments {
            tx.out.put(keys::moved_under(space, *id), codec::encode(&true));
        }
        MoveSummary { has_records: true, ..MoveSummary::of(&tx.out, space)? }.store(&mut tx.out, space);

        // The source knows nothing of the clones at a mirror's site.
        let is_received = new.volume.0 & FOREIGN != 0 && tx.head.shown != snapshot::NONE;
        let is_there = |dir: &Inode| dir.kind == Kind::Directory && dir.btime == inode.time;
        if is_received
            && let Some(dir) = records::inode_if(&tx.out, tx.volume, inode.ino)?.filter(is_there)
            && let Some((_, name)) = new.places.first()
        {
            enqueue(tx, inode.ino, true, Some((dir.parent, name)))?;
        }
    }
    Ok(())
}

fn finish(out: &mut Overlay<'_>, space: SpaceId, entries: &[QueuedMove], searched: &[u64]) -> Result<(), Fail> {
    Refusal::check_size("the list of moves", entries.len() as u64, MAX_FINISHED as u64)?;

    let mut summary = MoveSummary::of(out, space)?;
    for entry in entries {
        let key = keys::queued_move(space, entry.volume, entry.ino);
        if records::get(out, &key)?.as_ref() == Some(entry) {
            out.remove(key);
            summary.queued -= 1;
            summary.trees -= u64::from(entry.is_tree);
        }
    }
    summary.store(out, space);
    if summary.queued == 0 {
        out.remove(keys::unfollowed(space));
    }

    if searched_attachments(out, space)?.as_deref() != Some(searched) {
        out.put(keys::searched_attachments(space), codec::encode(&searched.to_vec()));
    }
    Ok(())
}

/// Whether the record of a removed directory names an attachment.
pub(crate) fn is_named(view: &dyn View, space: SpaceId, attachment: u64) -> Result<bool, ViewError> {
    Ok(view.get(&keys::moved_under(space, attachment))?.is_some())
}

/// `None` until the first search of a space has finished.
pub(crate) fn searched_attachments(view: &dyn View, space: SpaceId) -> Result<Option<Vec<u64>>, ViewError> {
    records::get(view, &keys::searched_attachments(space))
}

/// A volume and those that it was made from, also if it has been flattened since.
pub(crate) fn origins(view: &dyn View, volume: VolumeId) -> Result<Vec<VolumeId>, Fail> {
    let space = records::head(view, volume)?.space;
    let mut all: Vec<VolumeId> = records::get(view, &keys::clone_origins(space, volume))?.unwrap_or_default();
    for (layer, _) in clone::ancestry(view, volume)? {
        insert(&mut all, layer);
    }
    Ok(all)
}

/// The first inode number that a clone has given out itself. From there on, its numbers name other inodes than those of
/// its origin. `None` for an original, and for a clone from an earlier feature level.
pub(crate) fn fork(view: &dyn View, space: SpaceId, clone: VolumeId) -> Result<Option<Ino>, ViewError> {
    records::get(view, &keys::clone_fork(space, clone))
}

/// The inode number from which a volume and the one in which a record was made name different inodes; `None` if that is
/// unknown. It is the lowest [`fork`] among the clones that were made since their last common origin.
pub(crate) fn divergence(view: &dyn View, volume: VolumeId, record: &MoveRecord) -> Result<Option<Ino>, Fail> {
    let space = records::head(view, volume)?.space;
    let own = origins(view, volume)?;

    let mut other = vec![record.volume];
    if record.volume.0 & FOREIGN != 0 {
        // A mirror has the numbers of its source.
        other.clear();
        for &each in &own {
            other.extend(view.get(&keys::restriction_cursor(space, each))?.map(|_| each));
        }
    } else if view.get(&keys::head(record.volume))?.is_some() {
        other = origins(view, record.volume)?;
    }

    let Some(common) = own.iter().rfind(|each| other.contains(each)) else { return Ok(None) };
    let mut forks = Vec::new();
    for &clone in own.iter().chain(&other).filter(|each| *each > common) {
        forks.extend(fork(view, space, clone)?);
    }
    Ok(forks.into_iter().min())
}

/// Notes the [`origins`] and the [`fork`] of a new clone.
pub(crate) fn inherit(out: &mut Overlay<'_>, space: SpaceId, origin: VolumeId, clone: VolumeId) -> Result<(), Fail> {
    if machine::has_level(out, FeatureLevel::REFERENCES)? {
        let all = origins(out, origin)?;
        out.put(keys::clone_origins(space, clone), codec::encode(&all));

        let first = records::head(out, clone)?.next_ino;
        out.put(keys::clone_fork(space, clone), codec::encode(&first));
    }
    Ok(())
}

/// Removes what only a deleted volume needs, and with the last one of a space the mark of its queue.
pub(crate) fn forget(out: &mut Overlay<'_>, space: SpaceId, volume: VolumeId, is_last: bool) -> Result<(), ViewError> {
    let mark = is_last.then(|| keys::unfollowed(space));
    for key in [keys::clone_origins(space, volume), keys::clone_fork(space, volume)].into_iter().chain(mark) {
        if out.get(&key)?.is_some() {
            out.remove(key);
        }
    }
    Ok(())
}

/// The first entries of a space's queue for which `is_wanted`, behind the entry `after`.
pub(crate) fn queue(
    view: &dyn View,
    space: SpaceId,
    after: Option<&QueuedMove>,
    limit: usize,
    is_wanted: impl Fn(&QueuedMove) -> bool,
) -> Result<Vec<QueuedMove>, ViewError> {
    let mut range = keys::queued_moves(space);
    if let Some(last) = after {
        range.start = keys::queued_move(space, last.volume, Ino(last.ino.0 + 1));
    }

    let mut found = Vec::new();
    records::scan(view, range, |key, value| {
        let entry = codec::decode(value).map_err(|err| damaged(key, &err))?;
        if is_wanted(&entry) {
            found.push(entry);
        }
        Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}

/// Whether the leader has yet to examine an inode.
pub(crate) fn is_queued(view: &dyn View, space: SpaceId, volume: VolumeId, ino: Ino) -> Result<bool, ViewError> {
    Ok(view.get(&keys::queued_move(space, volume, ino))?.is_some())
}

/// The inodes that must not be reaped yet, nor the removed directories above them. With a backlog, that is all `orphans`
/// of its space.
///
/// # Errors
/// The store failed. So do the functions below.
pub fn unexamined(view: &dyn View, orphans: &[(VolumeId, Ino)]) -> Result<BTreeSet<(VolumeId, Ino)>, ViewError> {
    let mut found = BTreeSet::new();
    for space in unfollowed(view)? {
        let entries = queue(view, space, None, MAX_FINISHED, |_| true)?;
        found.extend(entries.iter().map(|entry| (entry.volume, entry.ino)));

        // Any orphan may be above a further entry.
        if entries.len() == MAX_FINISHED {
            let volumes = machine::volume_list(view)?;
            found.extend(orphans.iter().filter(|(volume, _)| volumes.contains(&(*volume, space))));
        }
    }
    Ok(found)
}

/// The spaces of a group whose queues are not empty.
pub fn unfollowed(view: &dyn View) -> Result<Vec<SpaceId>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::all_unfollowed(), |key, value| {
        found.push(codec::decode(value).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// A volume of each space that needs [`MoveStep::Search`], because its policies are from an earlier feature level.
pub fn unsearched(view: &dyn View) -> Result<Vec<VolumeId>, ViewError> {
    let mut volumes = machine::volume_list(view)?;
    volumes.sort_by_key(|(_, space)| *space);
    volumes.dedup_by_key(|(_, space)| *space);

    let mut found = Vec::new();
    for (volume, space) in volumes {
        let is_waiting = MoveSummary::of(view, space)?.queued > 0;
        if !is_waiting && Guard::exists(view, space)? && searched_attachments(view, space)?.is_none() {
            found.push(volume);
        }
    }
    Ok(found)
}

/// The ticket of the last entry that has joined a space's queue.
pub fn last_ticket(view: &dyn View, space: SpaceId) -> Result<u64, ViewError> {
    Ok(MoveSummary::of(view, space)?.ticket)
}

/// Whether the leader has examined all entries up to a ticket.
pub fn is_followed(view: &dyn View, space: SpaceId, ticket: u64) -> Result<bool, ViewError> {
    Ok(MoveSummary::of(view, space)?.queued == 0
        || queue(view, space, None, 1, |entry| entry.ticket <= ticket)?.is_empty())
}

/// The records of these inodes that hold in a volume of the cluster `site`, as its mirrors store them.
pub fn for_mirror(
    view: &dyn View,
    site: SiteId,
    volume: VolumeId,
    inodes: impl IntoIterator<Item = Birth>,
) -> Result<Result<Vec<(Birth, MoveRecord)>, Refusal>, ViewError> {
    let find = || {
        let space = records::head(view, volume)?.space;
        let mut found = Vec::new();
        for inode in inodes {
            for record in MoveRecord::of(view, space, inode)? {
                if record.reaches(view, volume)? {
                    found.push((inode, MoveRecord { volume: foreign(site, record.volume), is_main: true, ..record }));
                }
            }
        }
        Ok(found)
    };
    split(find())
}

/// The records of the cluster `site` that these continue, which a mirror has received after a failover and a reversal.
pub fn returned(
    view: &dyn View,
    site: SiteId,
    space: SpaceId,
    received: &[(Birth, MoveRecord)],
) -> Result<Vec<(Birth, MoveRecord)>, ViewError> {
    let mut found = Vec::new();
    for (inode, new) in received {
        for own in MoveRecord::of(view, space, *inode)? {
            if own.volume != new.volume && foreign(site, own.volume) == new.volume && own.version < new.version {
                found.push((*inode, MoveRecord { volume: own.volume, is_main: own.is_main, ..new.clone() }));
            }
        }
    }
    Ok(found)
}

/// How other sites name a volume of the cluster `site`.
fn foreign(site: SiteId, volume: VolumeId) -> VolumeId {
    match volume.0 & FOREIGN {
        0 => VolumeId(FOREIGN | xxh3_64(&codec::encode(&(site, volume)))),
        _ => volume,
    }
}
