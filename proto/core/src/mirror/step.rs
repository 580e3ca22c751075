//! The log entries that the leader of a volume's group proposes to run its mirrors. Each is safe to repeat.

use std::ops::ControlFlow;

use super::delta::{Delta, DeltaCursor, Differ};
use super::promotion::{self, LossMarks};
use super::{
    Check, CommonSnapshot, DestinationState, Done, MAX_FOLLOWERS, MirrorDestination, MirrorFailure, MirrorState,
    PREFIX, State, Transfer, TransferStats, copies,
};
use super::{apply, lazy, named, read_state};
use crate::broken::{self, Variant};
use crate::codec;
pub use crate::deprecated::mirror_step::*;
use crate::ids::{ChunkId, ClientId, Epoch, Ino, SiteId, VolumeId};
use crate::keys;
use crate::level::FeatureLevel;
use crate::machine;
use crate::name::Name;
use crate::namespace::clone;
use crate::namespace::fail::Fail;
use crate::namespace::layers::Layers;
use crate::namespace::lease;
use crate::namespace::ops;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{NONE, Snapshot, is_held, of_epoch};
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;
use crate::site::peers::MAX_FLEET;
use crate::storage::locator::{self, Location, Locator};
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// The approximate number of records that one step rolls back.
const UNDO_STEP_RECORDS: usize = 256;
/// The maximum number of snapshots that one step deletes.
const MAX_SNAPSHOTS_DELETED: usize = 64;
/// The maximum number of snapshots retained for a destination that keeps requesting new ones without completing a
/// transfer.
const MAX_RETAINED: usize = 8;
/// The inode numbers that a volume skips on promotion, because its source may go on allocating the next ones until it
/// learns of the promotion.
const PROMOTION_INO_GAP: u64 = 1 << 24;

/// One step of a mirror's work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorStep {
    /// Retains these snapshots for a destination. Earlier holds are kept, because the request may be a delayed one from
    /// a former leader. Returns `Done`.
    Hold(Box<MirrorDestination>),
    /// Releases the snapshots before `keep` that are retained for a destination. Returns `Done`.
    Release {
        /// The mirror's token.
        token: u64,
        /// The id of the snapshot that the destination has; 0 releases all snapshots.
        keep: u64,
    },
    /// Selects the base: one of the snapshots that existed when the mirror was created, and that the source has too.
    /// Returns `Done`.
    Agree {
        /// The snapshot's id.
        id: u64,
    },
    /// Starts the transfer of a newer snapshot. Returns `Done`.
    Begin {
        /// The id of the snapshot that the head must equal.
        base: u64,
        /// The new transfer.
        transfer: Box<Transfer>,
    },
    /// Applies a batch of deltas. Returns `Stepped`; if `more` is set, the same step must be proposed again.
    Lay(Box<DeltaBatch>),
    /// Publishes a completed transfer to readers. Returns `Done`.
    Publish {
        /// The id of the source's snapshot.
        id: u64,
        /// The snapshot's name.
        name: Name,
    },
    /// Rolls back part of a transfer. Returns `Stepped`.
    Undo,
    /// Records the result of a verification against the source. Returns `Done`.
    Checked(Check),
    /// Updates the mirror's status. Returns `Done`.
    Say {
        /// A time at which the source had nothing newer, if known. This also publishes the base if nothing has been
        /// published yet.
        current: Option<Timestamp>,
        /// The current error; empty for none.
        trouble: String,
    },
    /// Deletes or protects [named snapshots](super::named), as the source has. Returns `Done`.
    UpdateNamed {
        /// A result of [`super::named::outdated`].
        changes: Vec<(Epoch, Option<bool>)>,
    },
    /// Marks a new volume as a [lazy mirror](super::lazy), before it follows its source. Returns `Done`.
    MakeLazy,
    /// As `Lay`, for a lazy mirror: the new chunks are not stored, and get locators.
    LayLazily(Box<DeltaBatch>),
    /// Stores what a lazy mirror of this volume has reported. Returns `Done`.
    Report(Box<lazy::Report>),
    /// Makes a mirror of the site `from` follow the site `to`, which has taken that one's place. Returns `Done`.
    Repoint { from: SiteId, to: SiteId },
    /// Records that the promotion at `time` has lost nothing, by the word of its source. Returns `Done`.
    ConfirmPromotion { time: Timestamp, source: LossMarks },
}

/// A batch of deltas whose chunks are all stored locally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeltaBatch {
    /// The id of the snapshot being transferred.
    pub to: u64,
    /// The client that stored the new chunks.
    pub uploader: ClientId,
    /// The deltas to apply.
    pub deltas: Vec<Delta>,
    /// The new local chunks, with their origins.
    pub copies: Vec<(ChunkId, ChunkId)>,
    /// The transfer's cursor after this batch.
    pub place: Option<DeltaCursor>,
    /// Whether this is the last batch.
    pub complete: bool,
    /// The statistics of this batch.
    pub tally: TransferStats,
}

/// Applies one step.
pub(crate) fn step(tx: &mut Tx<'_>, step: &MirrorStep) -> Result<Outcome, Fail> {
    let mut state = read_state(&tx.out, tx.volume)?;
    let before = state.clone();
    let outcome = match step {
        MirrorStep::Hold(follower) => hold(tx, &mut state, follower)?,
        MirrorStep::Release { token, keep } => {
            for follower in state.followers.iter_mut().filter(|follower| follower.token == *token) {
                let earlier = follower.held.iter().rposition(|point| point.id == *keep);
                follower.held.drain(..earlier.unwrap_or(0));
                follower.heard = tx.now;
            }
            state.followers.retain(|follower| follower.token != *token || *keep != 0);
            Outcome::Done
        }
        MirrorStep::Undo => undo(tx, &mut state)?,
        MirrorStep::MakeLazy => {
            tx.out.put(keys::lazy(tx.volume), codec::encode(&true));
            Outcome::Done
        }
        MirrorStep::ConfirmPromotion { time, source } => {
            promotion::confirm(tx, *time, *source)?;
            Outcome::Done
        }
        MirrorStep::Report(report) => return lazy::store_report(tx, &state, report).map(|()| Outcome::Done),
        _ => {
            // A promoted mirror still has a status.
            let is_status_update = matches!(step, MirrorStep::Say { .. });
            let Some(target) = state.target.as_mut().filter(|target| target.follows() || is_status_update) else {
                return Err(invalid("the volume is not a mirror destination"));
            };
            if let MirrorStep::Agree { .. } = step {
                // The direction was reversed: the former destination is now the source, and the common snapshot is the
                // base.
                state.followers.retain(|follower| !target.is(follower));
            }
            follow(tx, target, &mut state.made, step)?
        }
    };
    delete_unneeded_snapshots(tx, &mut state)?;
    write(tx, &before, &state);
    Ok(outcome)
}

/// Writes the mirror state back if it changed.
pub(crate) fn write(tx: &mut Tx<'_>, before: &MirrorState, state: &MirrorState) {
    if state == before {
        return;
    }
    lazy::drop_reports(tx, before, state);

    let key = keys::mirror(tx.volume);
    if *state == MirrorState::default() {
        tx.out.remove(key);
    } else {
        tx.out.put(key, codec::encode(state));
    }
}

fn invalid(why: &str) -> Fail {
    Refusal::Invalid { why: why.to_owned() }.into()
}

fn hold(tx: &mut Tx<'_>, state: &mut MirrorState, follower: &MirrorDestination) -> Result<Outcome, Fail> {
    for point in &follower.held {
        let snapshot = of_epoch(&tx.out, tx.volume, point.epoch)?;
        if named::is_users(&tx.out, &snapshot)? {
            continue;
        }
        if snapshot.name.as_bytes().starts_with(PREFIX.as_bytes()) && !state.made.contains(&point.epoch) {
            state.made.push(point.epoch);
        }
        protect(tx, snapshot, true);
    }
    let oldest = follower.held.iter().map(|point| point.epoch).min().unwrap_or(NONE);
    adopt(tx, state, oldest)?;
    // A promoted volume whose former source now mirrors it stops being a destination. The check of the base rejects a
    // request delayed since an earlier reversal, which would release the current common snapshot.
    let followed =
        |target: &DestinationState| target.is(follower) && follower.held.iter().any(|point| point.id == target.base.id);
    if state.target.as_ref().is_some_and(|target| !target.follows() && followed(target)) {
        state.target = None;
    }
    // A volume is the destination of one mirror at a time. Tokens are unordered, so a new token inherits the holds of
    // the old one.
    let same = |known: &MirrorDestination| {
        known.token == follower.token || (known.site, &known.volume) == (follower.site, &follower.volume)
    };
    let before = state.followers.iter().filter(|known| same(known)).flat_map(|known| &known.held);
    let mut held: Vec<CommonSnapshot> = before.chain(&follower.held).copied().collect();
    held.sort_by_key(|point| point.epoch);
    held.dedup();
    if held.len() > MAX_RETAINED {
        // The destination has one of the oldest and is receiving one of the newest.
        held.drain(MAX_RETAINED / 2..held.len() - MAX_RETAINED / 2);
    }
    state.followers.retain(|known| !same(known));
    let limit = if machine::has_level(&tx.out, FeatureLevel::LOCATORS)? { MAX_FLEET } else { MAX_FOLLOWERS };
    if state.followers.len() >= limit {
        return Err(Refusal::NoSpace { why: format!("the volume already has the maximum of {limit} mirrors") }.into());
    }
    state.followers.push(MirrorDestination { held, heard: tx.now, ..follower.clone() });
    Ok(Outcome::Done)
}

/// Adds to `made`, for garbage collection, the mirror snapshots that were never held because a node crashed after
/// taking them. Only those older than `oldest` qualify: a later one may be about to be held for another mirror.
fn adopt(tx: &Tx<'_>, state: &mut MirrorState, oldest: Epoch) -> Result<(), ViewError> {
    records::scan(&tx.out, keys::snapshots(tx.volume, NONE), |key, value| {
        let snapshot: Snapshot = codec::decode(value).map_err(|err| damaged(key, &err))?;
        if snapshot.epoch >= oldest {
            return Ok(ControlFlow::Break(()));
        }
        if !snapshot.protected && super::is_for_mirrors(&snapshot) && !state.made.contains(&snapshot.epoch) {
            state.made.push(snapshot.epoch);
        }
        Ok(ControlFlow::Continue(()))
    })
}

fn protect(tx: &mut Tx<'_>, snapshot: Snapshot, on: bool) {
    if snapshot.protected != on {
        let key = keys::snapshot(tx.volume, snapshot.epoch);
        tx.out.put(key, codec::encode(&Snapshot { protected: on, ..snapshot }));
    }
}

/// Deletes the mirror snapshots that no mirror needs any more.
pub(crate) fn delete_unneeded_snapshots(tx: &mut Tx<'_>, state: &mut MirrorState) -> Result<(), Fail> {
    let shown = tx.head.shown;
    let is_done = |epoch: &Epoch| *epoch != shown && !state.needs(*epoch);
    let done: Vec<Epoch> = state.made.iter().copied().filter(is_done).collect();
    let mut deletable = Vec::new();
    for epoch in done {
        // A snapshot is kept while a clone or a release depends on it.
        if deletable.len() < MAX_SNAPSHOTS_DELETED
            && clone::dependent_clones(&tx.out, tx.volume, Some(epoch), 1)?.is_empty()
            && !is_held(&tx.out, tx.volume, epoch)?
        {
            deletable.push(epoch);
        }
    }
    for epoch in deletable {
        state.made.retain(|made| *made != epoch);
        match of_epoch(&tx.out, tx.volume, epoch) {
            Ok(snapshot) => {
                protect(tx, snapshot.clone(), false);
                ops::snapshot::remove(tx, &snapshot.name)?;
            }
            // A user has already unprotected and deleted it.
            Err(Fail::Refused(_) | Fail::Unfinished(_)) => {}
            Err(err) => return Err(err),
        }
    }
    Ok(())
}

fn follow(
    tx: &mut Tx<'_>,
    target: &mut DestinationState,
    made: &mut Vec<Epoch>,
    step: &MirrorStep,
) -> Result<Outcome, Fail> {
    match step {
        MirrorStep::Agree { id } => {
            let Some(base) = target.known.iter().find(|point| point.id == *id).copied() else {
                return Err(invalid("the base snapshot did not exist when the mirror was created"));
            };
            target.base = base;
            target.known.clear();
            target.transfer = Some(Transfer::undoing(tx.now));
            Ok(Outcome::Done)
        }
        MirrorStep::Begin { base, transfer } => {
            if target.transfer.is_some() || !target.known.is_empty() || target.base.id != *base {
                return Err(invalid("the volume is not at the transfer's base snapshot"));
            }
            if target.state == State::Ending {
                return Err(invalid("the mirror is being promoted or deleted"));
            }
            target.transfer = Some(Transfer { undo: false, complete: false, ..(**transfer).clone() });
            Ok(Outcome::Done)
        }
        MirrorStep::Lay(batch) | MirrorStep::LayLazily(batch) => {
            let is_lazy = matches!(step, MirrorStep::LayLazily(_));
            let transfer = active_transfer(target, batch.to)?;
            let space = tx.head.space;
            if !batch.copies.is_empty() {
                machine::session(&tx.out, batch.uploader, space)??;
                tx.client = Some(batch.uploader);
            }
            let more = apply::apply(tx, &batch.deltas, (2 + usize::from(is_lazy)) * batch.copies.len())?;
            for (copy, origin) in &batch.copies {
                if records::chunk_ref(&tx.out, space, *copy)?.is_some() {
                    copies::remember(&mut tx.out, space, *copy, *origin);
                    if is_lazy {
                        let location = Location::Source { volume: tx.volume };
                        locator::put(
                            &mut tx.out,
                            space,
                            *copy,
                            Locator { location, since: tx.now, has_replicas: false },
                        );
                    }
                }
            }
            if !more || broken::is(Variant::CursorFirst) {
                if let Some(place) = &batch.place {
                    transfer.place = place.clone();
                }
                transfer.complete |= batch.complete;
                transfer.tally = transfer.tally.and(batch.tally);
            }
            Ok(Outcome::Stepped { more })
        }
        MirrorStep::Publish { id, name } => {
            let Transfer { to, began, tally, .. } = *match active_transfer(target, *id)? {
                transfer if transfer.complete || broken::is(Variant::FlippedEarly) => transfer,
                _ => return Err(invalid("the transfer is not complete")),
            };
            target.base = CommonSnapshot { id: *id, epoch: publish_head(tx, made, name, *id)?, made: to.made };
            if named::adopt(tx, target.base.epoch, to.made)? {
                made.retain(|epoch| *epoch != target.base.epoch);
            } else {
                // The source had nothing newer at some time after `began`. Its own clock is not trusted.
                note_current(tx, target, began)?;
            }
            target.transfer = None;
            target.trouble = None;
            target.remember(Done { point: target.base, began, shown: tx.now, tally });
            Ok(Outcome::Done)
        }
        MirrorStep::Checked(check) => {
            // Another verification may have been requested meanwhile.
            if target.check.as_ref().is_some_and(|known| known.asked == check.asked) {
                target.check = Some(Check { done: Some(tx.now), ..check.clone() });
            }
            Ok(Outcome::Done)
        }
        MirrorStep::Say { current, trouble: error } => {
            if let Some(asked) = current {
                publish_base(tx, target, made, *asked)?;
                note_current(tx, target, *asked)?;
            }
            target.trouble = match &target.trouble {
                _ if error.is_empty() => None,
                Some(known) if known.why == *error => Some(known.clone()),
                _ => Some(MirrorFailure { since: tx.now, why: error.clone() }),
            };
            Ok(Outcome::Done)
        }
        MirrorStep::Repoint { from, to } => {
            if target.site == *from {
                target.site = *to;
                target.trouble = None;
                // The new source may have only the base. A transfer finds that out from its next page, if it has one.
                if target.transfer.as_ref().is_some_and(|transfer| transfer.complete) {
                    target.transfer = Some(Transfer::undoing(tx.now));
                }
            }
            Ok(Outcome::Done)
        }
        MirrorStep::UpdateNamed { changes } => named::update(tx, target, changes).map(|()| Outcome::Done),
        MirrorStep::Hold(_)
        | MirrorStep::Release { .. }
        | MirrorStep::Undo
        | MirrorStep::MakeLazy
        | MirrorStep::ConfirmPromotion { .. }
        | MirrorStep::Report(_) => {
            unreachable!("`step` handles these itself")
        }
    }
}

/// Records a time at which the source had nothing newer. An earlier time replaces a later one, which a wrong clock may
/// have given: at worst, that overstates the lag until the next poll.
fn note_current(tx: &Tx<'_>, target: &mut DestinationState, time: Timestamp) -> Result<(), ViewError> {
    let may_go_back = machine::has_level(&tx.out, FeatureLevel::HANDOVER)?;
    target.current = if may_go_back { time } else { target.current.max(time) };
    Ok(())
}

/// Takes a snapshot of the head and publishes it.
fn publish_head(tx: &mut Tx<'_>, made: &mut Vec<Epoch>, name: &Name, id: u64) -> Result<Epoch, Fail> {
    require_no_leases(tx)?;
    named::free_name(tx, name)?;
    let taken = ops::snapshot::take_one(tx, name, id)?;
    let epoch = taken.epoch;
    protect(tx, taken, true);
    tx.head.shown = epoch;
    made.push(epoch);
    Ok(epoch)
}

/// Handles the source having nothing newer than the base. Before the first transfer, readers may still see data that
/// only this volume had. The head has been rolled back to the base by now, so this publishes it.
fn publish_base(
    tx: &mut Tx<'_>,
    target: &mut DestinationState,
    made: &mut Vec<Epoch>,
    asked: Timestamp,
) -> Result<(), Fail> {
    let is_base = target.transfer.is_none() && target.known.is_empty() && target.base.id != 0;
    if !target.follows() || !is_base || !target.history.is_empty() {
        return Ok(());
    }
    if target.base.epoch != tx.head.shown {
        // Take a new snapshot: the base is older than the published one, and change markers are relative to the newest.
        let name = super::retaken_name(tx.head.epoch, target.base.id);
        target.base.epoch = publish_head(tx, made, &name, target.base.id)?;
    }
    target.remember(Done { point: target.base, began: asked, shown: tx.now, tally: TransferStats::default() });
    Ok(())
}

/// The transfer of snapshot `to`, if it is still in progress.
fn active_transfer(target: &mut DestinationState, to: u64) -> Result<&mut Transfer, Fail> {
    let ending = target.state == State::Ending;
    let transfer = target.transfer.as_mut().filter(|transfer| transfer.to.id == to && !transfer.undo && !ending);
    transfer.ok_or_else(|| invalid("the transfer is no longer in progress"))
}

impl Transfer {
    /// A transfer that rolls back the head.
    pub(crate) fn undoing(now: Timestamp) -> Transfer {
        Transfer {
            to: CommonSnapshot::default(),
            name: None,
            from: NONE,
            volume: VolumeId(0),
            place: DeltaCursor::default(),
            complete: false,
            undo: true,
            began: now,
            bytes: 0,
            tally: TransferStats::default(),
        }
    }
}

/// Rolls back part of the head, and promotes the volume at the end if the mirror is ending. Quotas are ignored: the old
/// state fitted once, and a quota lowered since must not block a promotion.
fn undo(tx: &mut Tx<'_>, state: &mut MirrorState) -> Result<Outcome, Fail> {
    tx.unlimited = true;
    let Some(target) = state.target.as_mut().filter(|target| target.follows()) else {
        return Ok(Outcome::Stepped { more: false });
    };
    if let Some(transfer) = &mut target.transfer {
        if !transfer.undo {
            *transfer = Transfer::undoing(tx.now);
        }
        // An ending mirror returns to the published snapshot. That differs from the base until the first transfer after
        // `reverse` completes.
        let after = if target.state == State::Ending { tx.head.shown } else { target.base.epoch };
        let (deltas, next) = {
            let is = Layers::at(&tx.out, tx.volume, after)?;
            let was = Some((&tx.out as &dyn View, after));
            let back = Differ { volume: tx.volume, view: &tx.out, was, is: &is, until: None };
            back.next_page(&transfer.place, UNDO_STEP_RECORDS)?
        };
        if !apply::apply(tx, &deltas, 0)? {
            match next {
                Some(place) => transfer.place = place,
                None => target.transfer = None,
            }
        }
    }
    let more = target.transfer.is_some();
    if !more && target.state == State::Ending {
        promote(tx, target)?;
    }
    Ok(Outcome::Stepped { more })
}

/// Fails with `Leased` while any client holds a lease in the volume: caches must be invalidated before the visible
/// state changes.
pub(crate) fn require_no_leases(tx: &Tx<'_>) -> Result<(), Fail> {
    match lease::first_leased(&tx.out, tx.volume)? {
        Some(dir) => Err(Refusal::Leased { volume: tx.volume, dir }.into()),
        None => Ok(()),
    }
}

/// Makes the volume writable. No transfer may be in progress.
pub(crate) fn promote(tx: &mut Tx<'_>, target: &mut DestinationState) -> Result<(), Fail> {
    require_no_leases(tx)?;
    tx.head.shown = NONE;
    tx.head.next_ino = Ino(tx.head.next_ino.0.saturating_add(PROMOTION_INO_GAP)).min(Ino::MAX);
    target.state = State::Promoted(tx.now);
    target.trouble = None;

    // Until a reversal has found its base, the volume is unchanged.
    if target.known.is_empty() {
        promotion::record(tx)?;
    }
    Ok(())
}

/// The snapshots that a source volume can offer to a destination.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceStatus {
    /// The newest snapshot that both have.
    pub base: Option<Snapshot>,
    /// The newest snapshot that can be offered. For a volume that is itself a destination, this is its published
    /// snapshot.
    pub latest: Option<Snapshot>,
    /// Whether nothing has changed since `latest`.
    pub quiet: bool,
    /// The volume's own source, if it is itself a destination.
    pub follows: Option<DestinationState>,
    /// The snapshots already retained for this destination.
    pub held: Vec<CommonSnapshot>,
}

/// Determines what a volume can offer to the mirror `token`, whose destination has the snapshots with the ids `have`.
///
/// # Errors
/// The store failed. The inner error: the volume does not exist, or is a clone that is not flattened.
pub fn source_status(
    view: &dyn View,
    volume: VolumeId,
    token: u64,
    have: &[u64],
) -> Result<Result<SourceStatus, Refusal>, ViewError> {
    let found = (|| {
        let head = records::head(view, volume)?;
        super::require_flattened(&head)?;
        lazy::refuse(view, volume)?;
        let state = read_state(view, volume)?;
        let mut base = None;
        let mut latest = None;
        let mut from = NONE;
        while let Some(snapshot) = crate::namespace::snapshot::above(view, volume, from)? {
            from = snapshot.epoch;
            if snapshot.id != 0 && have.contains(&snapshot.id) {
                base = Some(snapshot.clone());
            }
            if state.made.contains(&snapshot.epoch) || snapshot.epoch == head.shown {
                latest = Some(snapshot);
            }
        }
        let follows = state.target.filter(DestinationState::follows);
        if let Some(target) = &follows {
            latest = latest.filter(|latest| latest.epoch == target.base.epoch && target.base.id != 0);
        }
        // After a named snapshot, the mirror goes on to a later one.
        if follows.is_none() && base.as_ref().is_some_and(|base| !super::is_for_mirrors(base)) {
            latest = latest.filter(|latest| Some(latest.epoch) > base.as_ref().map(|base| base.epoch));
        }
        let quiet = match &latest {
            Some(_) if follows.is_some() => true,
            Some(latest) => !changed_since(view, volume, latest.epoch)?,
            None => false,
        };
        let held = state.followers.into_iter().find(|follower| follower.token == token).map(|follower| follower.held);
        Ok(SourceStatus { base, latest, quiet, follows, held: held.unwrap_or_default() })
    })();
    match found {
        Ok(source_status) => Ok(Ok(source_status)),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
        Err(Fail::View(err)) => Err(err),
    }
}

/// Whether a volume has changed since the snapshot with id `since`. True if that snapshot no longer exists.
///
/// # Errors
/// The store failed.
pub fn changed(view: &dyn View, volume: VolumeId, since: u64) -> Result<bool, ViewError> {
    let found = of_id(view, volume, since)?;
    found.map_or(Ok(true), |snapshot| changed_since(view, volume, snapshot.epoch))
}

/// The id of a volume's snapshot of an epoch, if it has one.
///
/// # Errors
/// The store failed.
pub fn id_at(view: &dyn View, volume: VolumeId, epoch: Epoch) -> Result<Option<u64>, ViewError> {
    Ok(records::get::<Snapshot>(view, &keys::snapshot(volume, epoch))?.map(|snapshot| snapshot.id))
}

/// Finds a volume's newest snapshot with the given id. Other sites that have it usually use the same name.
///
/// # Errors
/// The store failed.
pub fn of_id(view: &dyn View, volume: VolumeId, id: u64) -> Result<Option<Snapshot>, ViewError> {
    let mut from = NONE;
    let mut found = None;
    while let Some(snapshot) = crate::namespace::snapshot::above(view, volume, from)? {
        from = snapshot.epoch;
        // A destination may have taken it more than once.
        if snapshot.id == id {
            found = Some(snapshot);
        }
    }
    Ok(found)
}

/// Whether a volume may have changed since a snapshot: it has change markers, or a client holds a write lease in it.
pub(crate) fn changed_since(view: &dyn View, volume: VolumeId, epoch: Epoch) -> Result<bool, ViewError> {
    let mut changed = false;
    records::scan(view, keys::changed_between(volume, epoch, None), |_, _| {
        changed = true;
        Ok(ControlFlow::Break(()))
    })?;
    Ok(changed || lease::first_write_leased(view, volume)?.is_some())
}
