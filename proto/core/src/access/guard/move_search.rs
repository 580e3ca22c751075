//! Works through the queue of a space's [moves](crate::namespace::moves), on its leader.
//!
//! A queued inode may need a [record](super::move_records). So may anything that is or was below a directory which has
//! come under a policy, by a move or an attachment, so such a tree is searched.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::move_records::{Mover, Recorder, Suspect};
use super::moved::PolicySources;
use super::place::{Place, Policies, locate};
use super::{BindingCache, Judge, Nobody, seen, split};
use crate::governance::Right;
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SpaceId, VolumeId};
use crate::namespace::bindings::{Binding, Bindings};
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::moves::{self, MoveStep, MoveSummary, QueuedMove};
use crate::namespace::records::{self, damaged};
use crate::namespace::restrictions::MAX_BATCH;
use crate::namespace::step::Step;
use crate::namespace::{clone, fence, names, snapshot};
use crate::refusal::Refusal;
use crate::site::{ClusterMap, VolumeState};
use crate::view::{View, ViewError};
use crate::{codec, keys, machine};

/// The tasks of one page, and the entries of a directory that one task reads.
const PAGE_TASKS: usize = 256;

const NOT_YET: Refusal = Refusal::Busy { retry_after_ms: 200 };

/// One round over the first entries of a space's queue.
pub struct MoveSearch {
    space: SpaceId,
    /// The volume whose step ends the round.
    anchor: VolumeId,
    movers: BTreeMap<VolumeId, Mover>,
    entries: Vec<QueuedMove>,
    /// Those of the space when the round began.
    attachments: Vec<u64>,
    /// A stack.
    tasks: Vec<(VolumeId, Task)>,
    /// Queued directories that have the policies which they had.
    unchanged: Vec<(VolumeId, Ino)>,
    has_searched_tree: bool,
    pages: u64,
    cache: BindingCache,
}

/// What [`MoveSearch::step`] has done.
#[derive(Debug)]
#[non_exhaustive]
pub struct MovePage {
    /// To be proposed in this order, before the next page.
    pub steps: Vec<Step>,
    /// The trees whose policies those change in copies.
    pub changed: Vec<Ino>,
    /// By policy and volume. If a policy is strict, its search must be asked for before `steps`.
    pub entered: BTreeMap<(String, VolumeId), Arrivals>,
    /// The round is over.
    pub is_last: bool,
}

/// The inodes that have moved under a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Arrivals {
    /// Some may be unlinked by now.
    pub inodes: Vec<Birth>,
    /// One is a directory from outside the policy. Files are routine, since jobs move each one that they write.
    pub has_tree: bool,
}

enum Task {
    Moved(QueuedMove),
    Examine(Suspect),
    /// The present entries of a directory, and then those of snapshots. `from` is a key in either range, or empty.
    List {
        dir: Ino,
        from: Bytes,
    },
}

impl Task {
    fn list(dir: Ino) -> Task {
        Task::List { dir, from: Bytes::new() }
    }
}

impl MoveSearch {
    /// Begins a round; `None` if the queue is empty. `follows_long_search` is [`MoveSearch::was_long`] of the last round.
    ///
    /// # Errors
    /// The store failed. The inner error: the cluster map or the index of names lags.
    pub fn new(
        view: &dyn View,
        map: &ClusterMap,
        space: SpaceId,
        follows_long_search: bool,
    ) -> Result<Result<Option<MoveSearch>, Refusal>, ViewError> {
        split(MoveSearch::begin(view, map, space, None, follows_long_search))
    }

    /// Begins a round with the entries behind those of this one, which stay in the queue.
    ///
    /// # Errors
    /// As [`MoveSearch::new`].
    pub fn skip(&self, view: &dyn View, map: &ClusterMap) -> Result<Result<Option<MoveSearch>, Refusal>, ViewError> {
        split(MoveSearch::begin(view, map, self.space, self.entries.last(), self.was_long()))
    }

    fn begin(
        view: &dyn View,
        map: &ClusterMap,
        space: SpaceId,
        after: Option<&QueuedMove>,
        is_wary: bool,
    ) -> Result<Option<MoveSearch>, Fail> {
        let entries = moves::queue(view, space, after, moves::MAX_FINISHED, |_| true)?;
        let of_space = machine::volume_list(view)?.into_iter().filter(|(_, of)| *of == space);
        let volumes: Vec<VolumeId> = of_space.map(|(volume, _)| volume).collect();
        let Some(&anchor) = volumes.first().filter(|_| !entries.is_empty()) else { return Ok(None) };

        let mut new = Bindings::of(view, space)?.list;
        let attachments: BTreeSet<u64> = new.iter().map(|each| each.bound.attachment()).collect();
        let searched = moves::searched_attachments(view, space)?.unwrap_or_default();
        new.retain(|each| searched.binary_search(&each.bound.attachment()).is_err());

        let has_records = MoveSummary::of(view, space)?.has_records;
        let mut movers = BTreeMap::new();
        let mut tasks = Vec::new();
        for &volume in &volumes {
            let queued: Vec<&QueuedMove> =
                entries.iter().filter(|it| it.volume == volume && it.ino != Ino::ROOT).collect();
            if queued.is_empty() && new.is_empty() || records::head(view, volume)?.epoch <= Epoch(1) {
                continue;
            }

            let mover = mover(view, map, volume, &volumes)?;
            if !mover.holders.is_empty() {
                tasks.extend(attached_trees(view, volume, &new)?.into_iter().map(|task| (volume, task)));
            }
            // An earlier record must stay true for later snapshots.
            if !mover.holders.is_empty() || has_records {
                tasks.extend(queued.into_iter().map(|entry| (volume, Task::Moved(entry.clone()))));
            }
            movers.insert(volume, mover);
        }
        if !tasks.is_empty() && !names::has_all_files(view, anchor)? {
            return Err(NOT_YET.into());
        }

        Ok(Some(MoveSearch {
            space,
            anchor,
            movers,
            entries,
            attachments: attachments.into_iter().collect(),
            tasks,
            unchanged: Vec::new(),
            has_searched_tree: is_wary,
            pages: 0,
            cache: BindingCache::default(),
        }))
    }

    /// Whether the round has searched a tree over several pages, within which directories may have moved meanwhile.
    pub fn was_long(&self) -> bool {
        self.has_searched_tree && self.pages > 1
    }

    /// Whether the queue may have more entries than the round has taken.
    pub fn was_full(&self) -> bool {
        self.entries.len() == moves::MAX_FINISHED
    }

    /// Reads one page.
    ///
    /// # Errors
    /// The store failed. The inner error: the round must begin again.
    pub fn step(&mut self, view: &dyn View) -> Result<Result<MovePage, Refusal>, ViewError> {
        // A directory that has moved within a tree may have evaded the search of that tree.
        if self.tasks.is_empty() && self.has_searched_tree {
            self.tasks.extend(self.unchanged.drain(..).map(|(volume, dir)| (volume, Task::list(dir))));
        }

        let Some(&(volume, _)) = self.tasks.last() else {
            let step = MoveStep::Finish { entries: self.entries.clone(), searched: self.attachments.clone() };
            let steps = vec![Step::FollowMoves { volume: self.anchor, step: Box::new(step) }];
            let page = |entered| MovePage { steps, changed: Vec::new(), entered, is_last: true };
            return split(self.entered(view).map(page));
        };

        self.pages += 1;
        split(self.read_page(view, volume))
    }

    fn entered(&self, view: &dyn View) -> Result<BTreeMap<(String, VolumeId), Arrivals>, Fail> {
        let volumes: BTreeSet<VolumeId> = machine::volume_list(view)?.into_iter().map(|(volume, _)| volume).collect();
        let mut found = BTreeMap::<_, Arrivals>::new();
        for entries in self.entries.chunk_by(|a, b| a.volume == b.volume).filter(|it| volumes.contains(&it[0].volume)) {
            let volume = entries[0].volume;
            let nobody = Nobody::of(view, volume)?;
            let judge = nobody.judge(view, volume).with_cache(&self.cache);

            for entry in entries {
                let Some(inode) = records::inode_if(&seen(view, volume, None)?, volume, entry.ino)? else { continue };
                let (policies, is_tree) = gained(&judge, entry, &inode)?;
                for policy in policies {
                    let arrivals = found.entry((policy, volume)).or_default();
                    arrivals.inodes.push(Birth { ino: entry.ino, time: inode.btime });
                    arrivals.has_tree |= is_tree;
                }
            }
        }
        Ok(found)
    }

    fn read_page(&mut self, view: &dyn View, volume: VolumeId) -> Result<MovePage, Fail> {
        let nobody = Nobody::of(view, volume)?;
        let judge = nobody.judge(view, volume).with_cache(&self.cache);

        let mover = &self.movers[&volume];
        let mut recorder = Recorder::new(&judge, mover);
        for _ in 0..PAGE_TASKS {
            let has_room = recorder.records.len() < MAX_BATCH;
            let Some((_, task)) = self.tasks.pop_if(|(of, _)| *of == volume && has_room) else { break };

            let mut further = Vec::new();
            match task {
                Task::Moved(entry) => {
                    let ino = entry.ino;
                    recorder.examine(Suspect { ino, epoch: None, is_renamed: true }, Some(&entry))?;
                    let Some(dir) = recorder.inode(None, ino)?.filter(|it| it.kind == Kind::Directory) else {
                        continue;
                    };

                    if has_other_policies(&judge, &recorder, &entry)? {
                        // What was below it may be anywhere in a copy.
                        if !judge.moves_of(Birth { ino, time: dir.btime })?.is_empty() {
                            recorder.changed.insert(Ino::ROOT);
                        }
                        self.has_searched_tree = true;
                        further.push(Task::list(ino));
                    } else if dir.nlink > 0 {
                        self.unchanged.push((volume, ino));
                    }
                }
                Task::Examine(suspect) if has_state(view, volume, suspect.epoch)? => recorder.examine(suspect, None)?,
                Task::List { dir, from } if !mover.holders.is_empty() => further = list(&judge, &recorder, dir, from)?,
                Task::Examine(_) | Task::List { .. } => {}
            }
            self.tasks.extend(further.into_iter().map(|task| (volume, task)));
        }

        let step = |batch: &[_]| Step::FollowMoves { volume, step: Box::new(MoveStep::Record(batch.to_vec())) };
        let steps = recorder.records.chunks(MAX_BATCH).map(step).collect();
        Ok(MovePage {
            steps,
            changed: recorder.changed.into_iter().collect(),
            entered: BTreeMap::new(),
            is_last: false,
        })
    }
}

fn mover(view: &dyn View, map: &ClusterMap, volume: VolumeId, all: &[VolumeId]) -> Result<Mover, Fail> {
    // After a promotion, an older map would take the kept volume for the main one.
    fence::check(view, volume, map.version)?.map_err(|_| NOT_YET)?;
    let own = map.volume(volume).ok_or(NOT_YET)?;
    let mut related = map.volumes.iter().filter(|other| other.space == own.space);
    let is_main = related.all(|other| other.slot >= own.slot || other.state() == VolumeState::Purging);

    let mut reached = BTreeSet::new();
    for &other in all.iter().filter(|other| **other != volume) {
        if is_main || moves::origins(view, other)?.contains(&volume) {
            reached.insert(other);
        }
    }
    if !reached.is_empty() || snapshot::above(view, volume, snapshot::NONE)?.is_some() {
        reached.extend(clone::ancestry(view, volume)?.into_iter().map(|(layer, _)| layer));
    }
    Ok(Mover { is_main, holders: reached.into_iter().collect() })
}

/// The tasks for what is at these bindings, now or in a snapshot. A policy on the root covers every place anyway.
fn attached_trees(view: &dyn View, volume: VolumeId, bindings: &[Binding]) -> Result<Vec<Task>, Fail> {
    let tops = |epoch| -> Result<BTreeSet<Ino>, Fail> {
        let layers = seen(view, volume, epoch)?;
        let mut found = BTreeSet::new();
        for binding in bindings.iter().filter(|binding| binding.holds_in(volume)) {
            found.extend(locate(&layers, volume, &binding.bound)?.map(|(ino, _)| ino).filter(|ino| *ino != Ino::ROOT));
        }
        Ok(found)
    };

    let mut known = tops(None)?;
    let moved = |ino| Task::Moved(QueuedMove { volume, ino, from: None, last_name: None, is_tree: true, ticket: 0 });
    let mut tasks: Vec<Task> = known.iter().copied().map(moved).collect();

    let now = seen(view, volume, None)?;
    let mut epoch = snapshot::NONE;
    while let Some(next) = snapshot::above(view, volume, epoch)?.filter(|_| !bindings.is_empty()) {
        epoch = next.epoch;
        for ino in tops(Some(epoch))? {
            if known.insert(ino) && records::inode_if(&now, volume, ino)?.is_none_or(|inode| inode.nlink == 0) {
                tasks.extend([Task::list(ino), Task::Examine(Suspect { ino, epoch: Some(epoch), is_renamed: true })]);
            }
        }
    }
    Ok(tasks)
}

/// A snapshot may have been deleted since an earlier page.
fn has_state(view: &dyn View, volume: VolumeId, epoch: Option<Epoch>) -> Result<bool, ViewError> {
    Ok(epoch.map_or(Ok(Ok(())), |epoch| split(snapshot::of_epoch(view, volume, epoch).map(drop)))?.is_ok())
}

/// Whether what is or was below a queued directory may have other policies than before.
fn has_other_policies(judge: &Judge<'_>, recorder: &Recorder<'_>, entry: &QueuedMove) -> Result<bool, Fail> {
    if !entry.is_tree {
        return Ok(false);
    }
    let Some((from, _)) = entry.from else { return Ok(true) };

    let place = judge.place(None, entry.ino)?;
    let before = match recorder.inode(None, from)? {
        Some(_) => judge.place(None, from)?.sources,
        None => PolicySources::default(),
    };
    Ok(!place.ways.is_empty() || recorder.sources_of_place(&place)? != before)
}

/// The policies that a queued inode has got from a new name, and whether it is a directory that surely lacked them.
fn gained(judge: &Judge<'_>, entry: &QueuedMove, inode: &Inode) -> Result<(Policies, bool), Fail> {
    let layers = seen(judge.view, judge.volume, None)?;
    let Some(dir) = records::inode_if(&layers, judge.volume, inode.parent)? else { return Ok(Default::default()) };

    let is_dir = inode.kind == Kind::Directory;
    // A version comes from the staging directory of its own ledger.
    if is_dir && (dir.flags().has(Flags::LEDGER) || entry.last_name.is_none()) {
        return Ok(Default::default());
    }

    let of = |place: &Place| place.deciding(Right::Read).into_iter().map(String::from).collect::<Policies>();
    let now = if is_dir {
        // Its own policies are not new, but those of the paths that now lead through it are.
        let parent = judge.place(None, inode.parent)?;
        let name = names::name_of(&layers, judge.volume, inode.parent, entry.ino)?;
        let through = name.map(|name| judge.paths_through(&parent, &name)).transpose()?;
        of(&parent.with(through.into_iter().flatten().map(|(bound, _)| bound.policy)))
    } else {
        of(&judge.place(None, entry.ino)?)
    };

    match &entry.from {
        Some((dir, name)) if records::inode_if(&layers, judge.volume, *dir)?.is_some() => {
            let before = of(&judge.entry(&judge.place(None, *dir)?, name)?);
            Ok((&now - &before, is_dir))
        }
        _ => Ok((now, false)),
    }
}

/// The tasks for a page of a directory's entries. The first is the one that goes on.
fn list(judge: &Judge<'_>, recorder: &Recorder<'_>, dir: Ino, from: Bytes) -> Result<Vec<Task>, Fail> {
    let volume = judge.volume;
    let present = keys::dirents(volume, dir, None);
    let past = keys::past_between(volume, &present.start, &present.end);
    let is_past = past.contains(&from);

    let layers = seen(judge.view, volume, None)?;
    let (view, range): (&dyn View, _) = if is_past { (judge.view, &past) } else { (&layers, &present) };
    let mut next = (!is_past).then(|| past.start.clone());
    let mut entries = Vec::new();
    records::scan(view, from.max(range.start.clone())..range.end.clone(), |key, value| {
        if entries.len() == PAGE_TASKS {
            next = Some(Bytes::copy_from_slice(key));
            return Ok(ControlFlow::Break(()));
        }
        let entry = (!codec::is_gone(value)).then(|| codec::decode_born::<Dirent>(value));
        entries.push(entry.transpose().map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;

    // An entry may come under the policy of its path without changing.
    let is_renamed = recorder.inode(None, dir)?.is_some() && !judge.place(None, dir)?.ways.is_empty();
    let mut tasks = Vec::from_iter(next.map(|from| Task::List { dir, from }));
    for (born, entry) in entries.into_iter().flatten() {
        let Dirent::Inode { ino, kind } = entry else { continue };
        let mut epoch = None;
        if is_past {
            epoch = last_snapshot(judge, recorder, ino, dir, born)?;
            if epoch.is_none() {
                continue;
            }
        }
        tasks.extend((kind == Kind::Directory).then(|| Task::list(ino)));
        tasks.push(Task::Examine(Suspect { ino, epoch, is_renamed }));
    }
    Ok(tasks)
}

/// A snapshot with an entry of `dir` from the epoch `born`, if its inode is gone, and no later snapshot has it elsewhere.
fn last_snapshot(
    judge: &Judge<'_>,
    recorder: &Recorder<'_>,
    ino: Ino,
    dir: Ino,
    born: Epoch,
) -> Result<Option<Epoch>, Fail> {
    if recorder.inode(None, ino)?.is_some_and(|today| today.nlink > 0) {
        return Ok(None);
    }
    let linked = recorder.versions(judge.volume, ino)?.into_iter().filter(|(_, version)| version.nlink > 0);
    if linked.max_by_key(|(born, _)| *born).is_none_or(|(_, last)| last.parent != dir && last.nlink == 1) {
        return Ok(None);
    }

    let first = snapshot::above(judge.view, judge.volume, Epoch(born.0.saturating_sub(1)))?;
    Ok(first.map(|snapshot| snapshot.epoch))
}
