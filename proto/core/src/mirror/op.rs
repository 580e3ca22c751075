//! Administrative operations on mirrors.
//!
//! The error reasons in this file are stored in session replies and must not change; `refusal/wording.rs` has the text
//! that users see.

use std::ops::ControlFlow;

use super::step::{changed_since, delete_unneeded_snapshots, promote, require_no_leases, write};
use super::{Check, CommonSnapshot, DestinationState, MirrorPolicy, MirrorState, State, Transfer, read_state};
use crate::ids::{Ino, SiteId};
use crate::keys;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::layers::Layers;
use crate::namespace::op::Op;
use crate::namespace::ops;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{NONE, named, of_epoch};
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;
use crate::time::Timestamp;

/// An operation on a volume's mirrors. Requires the superuser.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorOp {
    /// Makes the volume the destination of a mirror. It must be empty or share a snapshot with the source from an
    /// earlier mirror. Data that the source lacks is preserved in a snapshot. Readers see the old contents until the
    /// first transfer completes, or the source turns out to have nothing newer than the common snapshot. Returns
    /// `Done`.
    Follow {
        /// A random idempotency token, which also identifies the mirror.
        token: u64,
        /// The source site.
        site: SiteId,
        /// The local name of the source site.
        site_name: String,
        /// The source volume's name.
        volume: String,
        /// The mirror policy: schedule and bandwidth limit.
        terms: MirrorPolicy,
        /// The name of the snapshot that preserves the current contents.
        keep: Name,
    },
    /// Pauses or resumes the mirror. Returns `Done`.
    Pause {
        /// True to pause, false to resume.
        on: bool,
    },
    /// Replaces the schedule and bandwidth limit. Returns `Done`.
    Change {
        /// The complete new policy.
        terms: MirrorPolicy,
    },
    /// Requests a comparison of the published snapshot with the source, to run when no transfer is in progress. Returns
    /// `Done`.
    Verify,
    /// Makes the volume writable, with the contents of the last published snapshot. A mirror that has not yet agreed on
    /// a base with its new source reverts to its state before `Follow`. Returns `Done`.
    Promote,
    /// Like `Promote`, and also discards all mirror state, which releases the snapshots retained for destinations.
    /// Returns `Done`.
    Forget,
    /// Removes one destination and releases the snapshots retained for it. Returns `Done`.
    Dismiss {
        /// The destination site.
        site: SiteId,
        /// The destination volume's name.
        volume: String,
    },
    /// Like `Verify`, and also compares the data of every chunk. Returns `Done`.
    VerifyDeep,
    /// Sets whether a mirror also receives the source's named snapshots. Only those after its base are sent, so this
    /// comes before `Follow`. Returns `Done`.
    CarrySnapshots {
        /// Whether it does.
        on: bool,
    },
}

/// Rejects operations that would modify a mirror's destination. Locks always succeed without being recorded:
/// applications request them, and read-only data needs none.
pub(crate) fn intercept(tx: &mut Tx<'_>, op: &Op) -> Result<Option<Outcome>, Fail> {
    match op {
        _ if tx.head.shown == NONE => Ok(None),
        // Read leases are allowed; they are recalled before the next snapshot is published.
        Op::Mirror(_) | Op::Share { .. } => Ok(None),
        Op::Held { items, .. } if items.is_empty() => Ok(None),
        // Users may manage the snapshots that no mirror needs, such as the one that preserves data that the source
        // never had.
        Op::DropSnapshot { name } | Op::ProtectSnapshot { name, .. } => {
            let (_, snapshot) = named(&tx.out, tx.volume, name)?;
            if snapshot.epoch == tx.head.shown || read_state(&tx.out, tx.volume)?.needs(snapshot.epoch) {
                return Err(Refusal::InUse { why: format!("snapshot {name} is what a mirror goes on from") }.into());
            }
            Ok(None)
        }
        Op::Lock { ino, .. } => {
            let inode = records::inode(&Layers::at(&tx.out, tx.volume, tx.head.shown)?, tx.volume, *ino)?;
            Ok(Some(Outcome::Locked { attr: tx.attr(*ino, &inode), alone: false }))
        }
        _ => Err(Refusal::Mirrored.into()),
    }
}

pub(crate) fn run(tx: &mut Tx<'_>, op: &MirrorOp) -> Result<Outcome, Fail> {
    if tx.cred.uid != 0 {
        return Err(Refusal::NotPermitted.into());
    }
    if matches!(op, MirrorOp::Promote | MirrorOp::Forget | MirrorOp::CarrySnapshots { on: true }) {
        super::lazy::refuse(&tx.out, tx.volume)?;
    }

    let mut state = read_state(&tx.out, tx.volume)?;
    let before = state.clone();
    let done = match op {
        MirrorOp::Follow { token, site, site_name, volume, terms: policy, keep } => {
            let target = DestinationState {
                token: *token,
                site: *site,
                site_name: site_name.clone(),
                volume: volume.clone(),
                terms: *policy,
                state: State::Running,
                known: Vec::new(),
                base: CommonSnapshot::default(),
                transfer: None,
                current: Timestamp::default(),
                trouble: None,
                history: Vec::new(),
                check: None,
            };
            follow(tx, &mut state, target, keep)
        }
        MirrorOp::Pause { on } => match mirror(&mut state)? {
            DestinationState { state: State::Ending, .. } => Err(Refusal::Undoing { volume: tx.volume }.into()),
            target => {
                target.state = if *on { State::Paused } else { State::Running };
                target.trouble = None;
                Ok(())
            }
        },
        MirrorOp::Change { terms: policy } => {
            mirror(&mut state)?.terms = validated(*policy)?;
            Ok(())
        }
        MirrorOp::Verify | MirrorOp::VerifyDeep => match mirror(&mut state)? {
            DestinationState { base: CommonSnapshot { id: 0, .. }, .. } => {
                Err(Refusal::Invalid { why: "nothing has arrived whole yet".into() }.into())
            }
            target => {
                target.check = Some(Check::requested(tx.now, *op == MirrorOp::VerifyDeep));
                Ok(())
            }
        },
        MirrorOp::Promote => match &mut state.target {
            Some(target) if !target.known.is_empty() => cancel_follow(tx, &mut state),
            Some(target) if target.base.id == 0 && target.follows() => {
                let why = "nothing has arrived whole yet: `weft mirror delete` makes it a volume of its own";
                Err(Refusal::Invalid { why: why.into() }.into())
            }
            Some(target) => end(tx, target),
            None => Err(not_a_mirror()),
        },
        MirrorOp::Forget => match &mut state.target {
            None if state.followers.is_empty() => Err(not_a_mirror()),
            Some(target) => end(tx, target),
            None => Ok(()),
        },
        MirrorOp::CarrySnapshots { on } => super::named::set_carrying(tx, *on),
        MirrorOp::Dismiss { site, volume } => {
            state.followers.retain(|follower| (follower.site, &follower.volume) != (*site, volume));
            Ok(())
        }
    };
    match &done {
        Ok(()) => {
            if *op == MirrorOp::Forget {
                super::named::set_carrying(tx, false)?;
                state = MirrorState { made: state.made, ..MirrorState::default() };
            }
            delete_unneeded_snapshots(tx, &mut state)?;
        }
        // Keep the state change: the rollback runs before the operation is retried.
        Err(Fail::Unfinished(_)) => {}
        Err(_) => return done.map(|()| Outcome::Done),
    }
    write(tx, &before, &state);
    done.map(|()| Outcome::Done)
}

fn not_a_mirror() -> Fail {
    Refusal::Invalid { why: "the volume is no mirror: `weft mirror list` shows those there are".into() }.into()
}

fn mirror(state: &mut MirrorState) -> Result<&mut DestinationState, Fail> {
    state.target.as_mut().filter(|target| target.follows()).ok_or_else(not_a_mirror)
}

fn validated(policy: MirrorPolicy) -> Result<MirrorPolicy, Fail> {
    if policy.is_valid() { Ok(policy) } else { Err(Refusal::Invalid { why: "a day has 24 hours".into() }.into()) }
}

/// Promotes a mirror if its head equals the published snapshot, and otherwise starts the rollback to it.
fn end(tx: &mut Tx<'_>, target: &mut DestinationState) -> Result<(), Fail> {
    if !target.follows() {
        return Ok(());
    }
    // After `reverse` the head is rolled back to the common snapshot, while the old contents stay published until the
    // first transfer completes.
    let is_shown = target.base.id == 0 || target.base.epoch == tx.head.shown;
    if target.transfer.is_none() && is_shown {
        return promote(tx, target);
    }
    if target.state != State::Ending {
        target.state = State::Ending;
        target.transfer = Some(Transfer::undoing(tx.now));
    }
    Err(Fail::Unfinished(Refusal::Undoing { volume: tx.volume }))
}

/// Cancels a mirror that has not changed anything yet, keeping the snapshots that the volume shares with other sites.
fn cancel_follow(tx: &mut Tx<'_>, state: &mut MirrorState) -> Result<(), Fail> {
    let Some(mut target) = state.target.take() else { return Err(not_a_mirror()) };
    promote(tx, &mut target)?;
    // The volume becomes the other one's source again, or returns to being a promoted mirror.
    if !state.followers.iter().any(|follower| target.is(follower)) {
        target.base = target.known.drain(..).max_by_key(|point| point.epoch).unwrap_or_default();
        state.target = Some(target);
    }
    Ok(())
}

/// The existing snapshots that this volume shares with its destinations and its former source. `only` restricts the
/// result to one remote volume.
fn shared(tx: &Tx<'_>, state: &MirrorState, only: Option<(SiteId, &String)>) -> Result<Vec<CommonSnapshot>, Fail> {
    let followers = state.followers.iter().map(|known| ((known.site, &known.volume), &known.held[..]));
    let former = state.target.iter().filter(|known| known.base.id != 0);
    let former = former.map(|known| ((known.site, &known.volume), std::slice::from_ref(&known.base)));
    let mut points: Vec<CommonSnapshot> = Vec::new();
    for (_, held) in followers.chain(former).filter(|(whose, _)| only.is_none_or(|only| only == *whose)) {
        for point in held {
            match of_epoch(&tx.out, tx.volume, point.epoch) {
                Ok(_) if points.contains(point) => {}
                Ok(_) => points.push(*point),
                // A user unprotected and deleted it on this site.
                Err(Fail::Refused(_)) => {}
                Err(fail) => return Err(fail),
            }
        }
    }
    Ok(points)
}

fn follow(tx: &mut Tx<'_>, state: &mut MirrorState, mut target: DestinationState, keep: &Name) -> Result<(), Fail> {
    let volume = tx.volume;
    super::require_flattened(&tx.head)?;
    target.terms = validated(target.terms)?;
    match &state.target {
        Some(known) if known.token == target.token => return Ok(()),
        Some(known) if known.follows() => {
            let DestinationState { site_name, volume, .. } = known;
            let why = format!("it follows {site_name}:{volume} already: `weft mirror delete` ends that");
            return Err(Refusal::Invalid { why }.into());
        }
        _ => {}
    }
    // The preserved snapshot must include writes that mounts have acknowledged, and truncated data must not reappear.
    require_no_leases(tx)?;
    let mut cut = None;
    records::scan(&tx.out, keys::cuts_of(volume), |key, _| {
        cut = Some(Ino(keys::two_ids(key).map_err(|err| damaged(key, &err))?.1));
        Ok(ControlFlow::Break(()))
    })?;
    if let Some(ino) = cut {
        return Err(Refusal::CutPending { ino }.into());
    }
    let root = records::named_inode(&tx.out, volume, Ino::ROOT)?;
    let empty = tx.head.inodes == 1 && root.size == 0;
    let mut known = shared(tx, state, Some((target.site, &target.volume)))?;
    // The two volumes never mirrored each other, but may share a snapshot through a third one. This reconnects a chain
    // of mirrors whose middle site is lost.
    if known.is_empty() && !empty {
        known = shared(tx, state, None)?;
    }
    if known.is_empty() && !empty {
        let site = &target.site_name;
        let volume = &target.volume;
        let why = format!(
            "there are files in it, and it has no snapshot in common with {site}:{volume}: a mirror begins with an empty volume"
        );
        return Err(Refusal::Invalid { why }.into());
    }
    // Use the oldest: a later snapshot may never have reached the other site, and is then deleted here with the other
    // mirror snapshots.
    let oldest = known.iter().map(|point| point.epoch).min();
    tx.head.shown = match oldest {
        Some(epoch) if !changed_since(&tx.out, volume, epoch)? => epoch,
        _ => ops::snapshot::take_one(tx, keep, 0)?.epoch,
    };
    if known.is_empty() {
        state.made.push(tx.head.shown);
        target.base.epoch = tx.head.shown;
    }
    super::named::disown(tx)?;
    target.known = known;
    state.target = Some(target);
    Ok(())
}
