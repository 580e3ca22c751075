//! What the leader of a volume's group does for its mirrors, entry by entry. Each may be said again.

use std::ops::ControlFlow;

use super::delta::{Between, Delta, Place};
use super::{
    Book, Check, Done, Follower, MAX_FOLLOWERS, PREFIX, Point, State, Tally, Target, Transfer, Trouble, copies,
};
use super::{book, lay};
use crate::broken::{self, Variant};
use crate::codec;
use crate::ids::{ChunkId, ClientId, Epoch, Ino, VolumeId};
use crate::keys;
use crate::machine;
use crate::name::Name;
use crate::namespace::clone;
use crate::namespace::fail::Fail;
use crate::namespace::layers::Layers;
use crate::namespace::lease;
use crate::namespace::ops;
use crate::namespace::outcome::Outcome;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::{NONE, Snapshot, of_epoch};
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// Records that one step takes back, roughly.
const UNDONE_AT_ONCE: usize = 256;
/// Snapshots that one step lets go.
const SWEPT_AT_ONCE: usize = 64;
/// Snapshots held for a mirror that asks again and again and gets none.
const MOST_HELD: usize = 8;
/// Numbers of inodes that a volume leaves out when it is promoted: its source may give out the next ones until it hears of
/// that.
const GAP: u64 = 1 << 24;

/// A piece of work of a mirror.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorStep {
    /// A mirror on another site may need these snapshots of this volume, beside those from before: the question can be a late one, of
    /// a node that leads there no more. `Done`.
    Hold(Box<Follower>),
    /// Another site's mirror has this snapshot and needs no earlier one; 0: it needs none any more. `Done`.
    Release {
        /// Which mirror.
        token: u64,
        /// What it has.
        keep: u64,
    },
    /// Of the snapshots that were there when the volume began to follow, the source has this one too. `Done`.
    Agree {
        /// Its id.
        id: u64,
    },
    /// A later snapshot of the source is going to be told. `Done`.
    Begin {
        /// What the head must be.
        base: u64,
        /// What it becomes.
        transfer: Box<Transfer>,
    },
    /// Some of what differs. `Stepped`: with `more` the same is to be said again.
    Lay(Box<Laid>),
    /// Everything was said: readers see it from now on. `Done`.
    Publish {
        /// The snapshot that the source has of it.
        id: u64,
        /// What it is called.
        name: Name,
    },
    /// Takes some of a transfer back. `Stepped`.
    Undo,
    /// What a comparison with the source came to. `Done`.
    Checked(Check),
    /// How it goes. `Done`.
    Say {
        /// Until when the source had nothing newer, if that is known now. Then the base is shown, if nothing of it was
        /// yet.
        current: Option<Timestamp>,
        /// What stands in the way; empty: nothing.
        trouble: String,
    },
}

/// Some of what differs, with all chunks that it names on this site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Laid {
    /// The snapshot of which it tells.
    pub to: u64,
    /// Who stored the chunks that are new.
    pub uploader: ClientId,
    /// What is said.
    pub deltas: Vec<Delta>,
    /// Chunks that are new here, with their origins.
    pub copies: Vec<(ChunkId, ChunkId)>,
    /// With this all was said up to there.
    pub place: Option<Place>,
    /// With this everything was said.
    pub complete: bool,
    /// What it took.
    pub tally: Tally,
}

/// Does one piece.
pub(crate) fn step(tx: &mut Tx<'_>, step: &MirrorStep) -> Result<Outcome, Fail> {
    let mut book = book(&tx.out, tx.volume)?;
    let before = book.clone();
    let outcome = match step {
        MirrorStep::Hold(follower) => hold(tx, &mut book, follower)?,
        MirrorStep::Release { token, keep } => {
            for follower in book.followers.iter_mut().filter(|follower| follower.token == *token) {
                let earlier = follower.held.iter().rposition(|point| point.id == *keep);
                follower.held.drain(..earlier.unwrap_or(0));
                follower.heard = tx.now;
            }
            book.followers.retain(|follower| follower.token != *token || *keep != 0);
            Outcome::Done
        }
        MirrorStep::Undo => undo(tx, &mut book)?,
        _ => {
            // Also of one that was promoted there is something to say.
            let says = matches!(step, MirrorStep::Say { .. });
            let Some(target) = book.target.as_mut().filter(|target| target.follows() || says) else {
                return Err(invalid("the volume follows none"));
            };
            if let MirrorStep::Agree { .. } = step {
                // The two have changed places: what both have is the base from now on.
                book.followers.retain(|follower| !target.is(follower));
            }
            follow(tx, target, &mut book.made, step)?
        }
    };
    sweep(tx, &mut book)?;
    write(tx, &before, &book);
    Ok(outcome)
}

/// Writes the book back if it changed.
pub(crate) fn write(tx: &mut Tx<'_>, before: &Book, book: &Book) {
    if book == before {
        return;
    }
    let key = keys::mirror(tx.volume);
    if *book == Book::default() {
        tx.out.remove(key);
    } else {
        tx.out.put(key, codec::encode(book));
    }
}

fn invalid(why: &str) -> Fail {
    Refusal::Invalid { why: why.to_owned() }.into()
}

fn hold(tx: &mut Tx<'_>, book: &mut Book, follower: &Follower) -> Result<Outcome, Fail> {
    for point in &follower.held {
        let snapshot = of_epoch(&tx.out, tx.volume, point.epoch)?;
        if snapshot.name.as_bytes().starts_with(PREFIX.as_bytes()) && !book.made.contains(&point.epoch) {
            book.made.push(point.epoch);
        }
        protect(tx, snapshot, true);
    }
    let oldest = follower.held.iter().map(|point| point.epoch).min().unwrap_or(NONE);
    adopt(tx, book, oldest)?;
    // Whoever is followed by what it followed is its source from now on. Not by a question that has been on its way since the two
    // changed places the last time but one: it knows nothing of the snapshot that both have now, which would go.
    let followed =
        |target: &Target| target.is(follower) && follower.held.iter().any(|point| point.id == target.base.id);
    if book.target.as_ref().is_some_and(|target| !target.follows() && followed(target)) {
        book.target = None;
    }
    // A volume is one mirror at a time. Tokens don't tell which of two is the later, so the one takes over what the other held.
    let same = |known: &Follower| {
        known.token == follower.token || (known.site, &known.volume) == (follower.site, &follower.volume)
    };
    let before = book.followers.iter().filter(|known| same(known)).flat_map(|known| &known.held);
    let mut held: Vec<Point> = before.chain(&follower.held).copied().collect();
    held.sort_by_key(|point| point.epoch);
    held.dedup();
    if held.len() > MOST_HELD {
        // It has one of the first, and is getting one of the last.
        held.drain(MOST_HELD / 2..held.len() - MOST_HELD / 2);
    }
    book.followers.retain(|known| !same(known));
    if book.followers.len() >= MAX_FOLLOWERS {
        return Err(Refusal::NoSpace { why: format!("{MAX_FOLLOWERS} mirrors follow this volume") }.into());
    }
    book.followers.push(Follower { held, heard: tx.now, ..follower.clone() });
    Ok(Outcome::Done)
}

/// Snapshots that were taken for a mirror and never held for it, since a node died in between, go like any other that none
/// needs. Only those older than what is held here: a later one may be about to be held for another mirror.
fn adopt(tx: &Tx<'_>, book: &mut Book, oldest: Epoch) -> Result<(), ViewError> {
    records::scan(&tx.out, keys::snapshots(tx.volume, NONE), |key, value| {
        let snapshot: Snapshot = codec::decode(value).map_err(|err| damaged(key, &err))?;
        if snapshot.epoch >= oldest {
            return Ok(ControlFlow::Break(()));
        }
        if !snapshot.protected && super::is_for_mirrors(&snapshot) && !book.made.contains(&snapshot.epoch) {
            book.made.push(snapshot.epoch);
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

/// Lets go of snapshots that were there for mirrors, and that none needs.
pub(crate) fn sweep(tx: &mut Tx<'_>, book: &mut Book) -> Result<(), Fail> {
    let shown = tx.head.shown;
    let is_done = |epoch: &Epoch| *epoch != shown && !book.needs(*epoch);
    let done: Vec<Epoch> = book.made.iter().copied().filter(is_done).collect();
    let mut goes = Vec::new();
    for epoch in done {
        // One that a clone rests on goes with the clone.
        if goes.len() < SWEPT_AT_ONCE && clone::resting(&tx.out, tx.volume, Some(epoch), 1)?.is_empty() {
            goes.push(epoch);
        }
    }
    for epoch in goes {
        book.made.retain(|made| *made != epoch);
        match of_epoch(&tx.out, tx.volume, epoch) {
            Ok(snapshot) => {
                protect(tx, snapshot.clone(), false);
                ops::snapshot::remove(tx, &snapshot.name)?;
            }
            // Somebody unprotected and deleted it.
            Err(Fail::Refused(_) | Fail::Unfinished(_)) => {}
            Err(err) => return Err(err),
        }
    }
    Ok(())
}

fn follow(tx: &mut Tx<'_>, target: &mut Target, made: &mut Vec<Epoch>, step: &MirrorStep) -> Result<Outcome, Fail> {
    match step {
        MirrorStep::Agree { id } => {
            let Some(base) = target.known.iter().find(|point| point.id == *id).copied() else {
                return Err(invalid("no such snapshot was known when the volume began to follow"));
            };
            target.base = base;
            target.known.clear();
            target.transfer = Some(Transfer::undoing(tx.now));
            Ok(Outcome::Done)
        }
        MirrorStep::Begin { base, transfer } => {
            if target.transfer.is_some() || !target.known.is_empty() || target.base.id != *base {
                return Err(invalid("the head is not what the transfer begins with"));
            }
            if target.state == State::Ending {
                return Err(invalid("the mirror is being ended"));
            }
            target.transfer = Some(Transfer { undo: false, complete: false, ..(**transfer).clone() });
            Ok(Outcome::Done)
        }
        MirrorStep::Lay(laid) => {
            let transfer = under_way(target, laid.to)?;
            let space = tx.head.space;
            if !laid.copies.is_empty() {
                machine::session(&tx.out, laid.uploader, space)??;
                tx.client = Some(laid.uploader);
            }
            let more = lay::lay(tx, &laid.deltas, 2 * laid.copies.len())?;
            for (copy, origin) in &laid.copies {
                if records::chunk_ref(&tx.out, space, *copy)?.is_some() {
                    copies::remember(&mut tx.out, space, *copy, *origin);
                }
            }
            if !more || broken::is(Variant::CursorFirst) {
                if let Some(place) = &laid.place {
                    transfer.place = place.clone();
                }
                transfer.complete |= laid.complete;
                transfer.tally = transfer.tally.and(laid.tally);
            }
            Ok(Outcome::Stepped { more })
        }
        MirrorStep::Publish { id, name } => {
            let Transfer { to, began, tally, .. } = *match under_way(target, *id)? {
                transfer if transfer.complete || broken::is(Variant::FlippedEarly) => transfer,
                _ => return Err(invalid("not everything was told yet")),
            };
            target.base = Point { id: *id, epoch: show(tx, made, name, *id)?, made: to.made };
            // The source was asked after that, and had nothing newer. Its own clock may say anything.
            target.current = target.current.max(began);
            target.transfer = None;
            target.trouble = None;
            target.remember(Done { point: target.base, began, shown: tx.now, tally });
            Ok(Outcome::Done)
        }
        MirrorStep::Checked(check) => {
            // Somebody may have asked for another one meanwhile.
            if target.check.as_ref().is_some_and(|known| known.asked == check.asked) {
                target.check = Some(Check { done: Some(tx.now), ..check.clone() });
            }
            Ok(Outcome::Done)
        }
        MirrorStep::Say { current, trouble } => {
            if let Some(asked) = current {
                rest(tx, target, made, *asked)?;
            }
            target.current = target.current.max(current.unwrap_or_default());
            target.trouble = match &target.trouble {
                _ if trouble.is_empty() => None,
                Some(known) if known.why == *trouble => Some(known.clone()),
                _ => Some(Trouble { since: tx.now, why: trouble.clone() }),
            };
            Ok(Outcome::Done)
        }
        MirrorStep::Hold(_) | MirrorStep::Release { .. } | MirrorStep::Undo => unreachable!("told apart before"),
    }
}

/// Takes a snapshot of the head, and shows it from now on.
fn show(tx: &mut Tx<'_>, made: &mut Vec<Epoch>, name: &Name, id: u64) -> Result<Epoch, Fail> {
    forgotten(tx)?;
    let taken = ops::snapshot::take_one(tx, name, id)?;
    let epoch = taken.epoch;
    protect(tx, taken, true);
    tx.head.shown = epoch;
    made.push(epoch);
    Ok(epoch)
}

/// The source has nothing newer than the base. Where nothing was transferred yet the volume may show what only it had
/// when it began to follow: the head went back to the base meanwhile, and is shown now.
fn rest(tx: &mut Tx<'_>, target: &mut Target, made: &mut Vec<Epoch>, asked: Timestamp) -> Result<(), Fail> {
    let is_base = target.transfer.is_none() && target.known.is_empty() && target.base.id != 0;
    if !target.follows() || !is_base || !target.history.is_empty() {
        return Ok(());
    }
    if target.base.epoch != tx.head.shown {
        // The base itself is older than what was shown, and marks of what changed are compared with the newest.
        let name = super::again(tx.head.epoch, target.base.id);
        target.base.epoch = show(tx, made, &name, target.base.id)?;
    }
    target.remember(Done { point: target.base, began: asked, shown: tx.now, tally: Tally::default() });
    Ok(())
}

/// The transfer of a snapshot, if it goes on.
fn under_way(target: &mut Target, to: u64) -> Result<&mut Transfer, Fail> {
    let ending = target.state == State::Ending;
    let transfer = target.transfer.as_mut().filter(|transfer| transfer.to.id == to && !transfer.undo && !ending);
    transfer.ok_or_else(|| invalid("this transfer is over"))
}

impl Transfer {
    /// One that takes back what another did.
    pub(crate) fn undoing(now: Timestamp) -> Transfer {
        Transfer {
            to: Point::default(),
            name: None,
            from: NONE,
            volume: VolumeId(0),
            place: Place::default(),
            complete: false,
            undo: true,
            began: now,
            bytes: 0,
            tally: Tally::default(),
        }
    }
}

/// States some of how the head was, and ends the mirror if that is what it is done for. That was within the limits
/// once, which may have been lowered since: they stand in the way of nobody who gives up a mirror.
fn undo(tx: &mut Tx<'_>, book: &mut Book) -> Result<Outcome, Fail> {
    tx.unlimited = true;
    let Some(target) = book.target.as_mut().filter(|target| target.follows()) else {
        return Ok(Outcome::Stepped { more: false });
    };
    if let Some(transfer) = &mut target.transfer {
        if !transfer.undo {
            *transfer = Transfer::undoing(tx.now);
        }
        // What ends is as it was shown. That is not the base where its first transfer after `reverse` has not come to its end.
        let after = if target.state == State::Ending { tx.head.shown } else { target.base.epoch };
        let (deltas, next) = {
            let is = Layers::at(&tx.out, tx.volume, after)?;
            let was = Some((&tx.out as &dyn View, after));
            let back = Between { volume: tx.volume, view: &tx.out, was, is: &is, until: None };
            back.gather(&transfer.place, UNDONE_AT_ONCE)?
        };
        if !lay::lay(tx, &deltas, 0)? {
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

/// Refuses to show something else in a volume as long as somebody keeps what was shown.
pub(crate) fn forgotten(tx: &Tx<'_>) -> Result<(), Fail> {
    match lease::first_of_all(&tx.out, tx.volume)? {
        Some(dir) => Err(Refusal::Leased { volume: tx.volume, dir }.into()),
        None => Ok(()),
    }
}

/// The volume is one like any other. Nothing may be under way.
pub(crate) fn promote(tx: &mut Tx<'_>, target: &mut Target) -> Result<(), Fail> {
    forgotten(tx)?;
    tx.head.shown = NONE;
    tx.head.next_ino = Ino(tx.head.next_ino.0.saturating_add(GAP)).min(Ino::MAX);
    target.state = State::Promoted(tx.now);
    target.trouble = None;
    Ok(())
}

/// What a volume can give to a mirror that has some snapshots of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The newest of these that is here too.
    pub base: Option<Snapshot>,
    /// The newest snapshot that can be given; of a volume that is a mirror itself, what it shows.
    pub latest: Option<Snapshot>,
    /// Nothing was changed since that was taken.
    pub quiet: bool,
    /// What the volume follows itself, if anything.
    pub follows: Option<Target>,
    /// What is held for this mirror already.
    pub held: Vec<Point>,
}

/// How a volume stands to a mirror, told by its token, that has snapshots of these ids.
///
/// # Errors
/// The store failed. The refusal: there is no such volume.
pub fn standing(
    view: &dyn View,
    volume: VolumeId,
    token: u64,
    have: &[u64],
) -> Result<Result<Standing, Refusal>, ViewError> {
    let found = (|| {
        let head = records::head(view, volume)?;
        super::stands_alone(&head)?;
        let book = book(view, volume)?;
        let (mut base, mut latest) = (None, None);
        let mut from = NONE;
        while let Some(snapshot) = crate::namespace::snapshot::above(view, volume, from)? {
            from = snapshot.epoch;
            if snapshot.id != 0 && have.contains(&snapshot.id) {
                base = Some(snapshot.clone());
            }
            if book.made.contains(&snapshot.epoch) || snapshot.epoch == head.shown {
                latest = Some(snapshot);
            }
        }
        let follows = book.target.filter(Target::follows);
        if let Some(target) = &follows {
            latest = latest.filter(|latest| latest.epoch == target.base.epoch && target.base.id != 0);
        }
        let quiet = match &latest {
            Some(_) if follows.is_some() => true,
            Some(latest) => !changed_since(view, volume, latest.epoch)?,
            None => false,
        };
        let held = book.followers.into_iter().find(|follower| follower.token == token).map(|follower| follower.held);
        Ok(Standing { base, latest, quiet, follows, held: held.unwrap_or_default() })
    })();
    match found {
        Ok(standing) => Ok(Ok(standing)),
        Err(Fail::Refused(refusal) | Fail::Unfinished(refusal)) => Ok(Err(refusal)),
        Err(Fail::View(err)) => Err(err),
    }
}

/// Whether a volume was changed since it had the snapshot of an id; so it was where that is gone.
///
/// # Errors
/// The store failed.
pub fn changed(view: &dyn View, volume: VolumeId, since: u64) -> Result<bool, ViewError> {
    let found = of_id(view, volume, since)?;
    found.map_or(Ok(true), |snapshot| changed_since(view, volume, snapshot.epoch))
}

/// The snapshot of an id that a volume has. Sites that have it too mostly call it the same.
///
/// # Errors
/// The store failed.
pub fn of_id(view: &dyn View, volume: VolumeId, id: u64) -> Result<Option<Snapshot>, ViewError> {
    let (mut from, mut found) = (NONE, None);
    while let Some(snapshot) = crate::namespace::snapshot::above(view, volume, from)? {
        from = snapshot.epoch;
        // A mirror may have taken it more than once.
        if snapshot.id == id {
            found = Some(snapshot);
        }
    }
    Ok(found)
}

/// Whether anything of a volume was changed since a snapshot, as far as its group knows.
pub(crate) fn changed_since(view: &dyn View, volume: VolumeId, epoch: Epoch) -> Result<bool, ViewError> {
    let mut changed = false;
    records::scan(view, keys::changed_between(volume, epoch, None), |_, _| {
        changed = true;
        Ok(ControlFlow::Break(()))
    })?;
    Ok(changed || lease::first_alone(view, volume)?.is_some())
}
