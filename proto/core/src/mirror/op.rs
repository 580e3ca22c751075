//! What people ask of mirrors.

use std::ops::ControlFlow;

use super::step::{changed_since, forgotten, promote, sweep, write};
use super::{Book, Check, Point, State, Target, Terms, Transfer, book};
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

/// What is to become of a volume's mirrors. For the superuser.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorOp {
    /// The volume follows one of another site from now on: an empty one, or one that has followed that or was followed
    /// by it. What it has and the other lacks stays in a snapshot. It shows what it held until the first transfer is
    /// complete, or it is known that there is nothing newer than what both have. `Done`.
    Follow {
        /// Random; asked again with the same one, nothing happens.
        token: u64,
        /// The site.
        site: SiteId,
        /// What this site calls that one.
        site_name: String,
        /// The volume there.
        volume: String,
        /// When and how fast.
        terms: Terms,
        /// What the snapshot is called that keeps what is there.
        keep: Name,
    },
    /// The mirror waits, or goes on. `Done`.
    Pause {
        /// Whether it waits.
        on: bool,
    },
    /// When and how fast, from now on. `Done`.
    Change {
        /// All of it.
        terms: Terms,
    },
    /// What it shows is compared with the source, when nothing else is under way. `Done`.
    Verify,
    /// The volume is one like any other from now on, as it was shown last. One that has not yet agreed with its new source on
    /// what both have is as before it was to follow. `Done`.
    Promote,
    /// The same, and nothing is remembered of its mirrors; also those that follow it need none of its snapshots. `Done`.
    Forget,
    /// One of those that follow it needs none of its snapshots any more. `Done`.
    Dismiss {
        /// Its site.
        site: SiteId,
        /// Its volume there.
        volume: String,
    },
}

/// Refuses what would change a volume that is shown as another site has it. Locks are not refused: what nobody changes
/// needs none, and programs ask for them.
pub(crate) fn gate(tx: &mut Tx<'_>, op: &Op) -> Result<Option<Outcome>, Fail> {
    match op {
        _ if tx.head.shown == NONE => Ok(None),
        // Whoever reads may keep what is shown until something else is.
        Op::Mirror(_) | Op::Share { .. } => Ok(None),
        Op::Held { items, .. } if items.is_empty() => Ok(None),
        // Snapshots that only people need are theirs, such as the one that keeps what the source never had.
        Op::DropSnapshot { name } | Op::ProtectSnapshot { name, .. } => {
            let (_, snapshot) = named(&tx.out, tx.volume, name)?;
            if snapshot.epoch == tx.head.shown || book(&tx.out, tx.volume)?.needs(snapshot.epoch) {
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
    let mut book = book(&tx.out, tx.volume)?;
    let before = book.clone();
    let done = match op {
        MirrorOp::Follow { token, site, site_name, volume, terms, keep } => {
            let target = Target {
                token: *token,
                site: *site,
                site_name: site_name.clone(),
                volume: volume.clone(),
                terms: *terms,
                state: State::Running,
                known: Vec::new(),
                base: Point::default(),
                transfer: None,
                current: Timestamp::default(),
                trouble: None,
                history: Vec::new(),
                check: None,
            };
            follow(tx, &mut book, target, keep)
        }
        MirrorOp::Pause { on } => match mirror(&mut book)? {
            Target { state: State::Ending, .. } => Err(Refusal::Undoing { volume: tx.volume }.into()),
            target => {
                target.state = if *on { State::Paused } else { State::Running };
                target.trouble = None;
                Ok(())
            }
        },
        MirrorOp::Change { terms } => {
            mirror(&mut book)?.terms = sound(*terms)?;
            Ok(())
        }
        MirrorOp::Verify => match mirror(&mut book)? {
            Target { base: Point { id: 0, .. }, .. } => {
                Err(Refusal::Invalid { why: "nothing has arrived whole yet".into() }.into())
            }
            target => {
                target.check = Some(Check { asked: tx.now, ..Check::default() });
                Ok(())
            }
        },
        MirrorOp::Promote => match &mut book.target {
            Some(target) if !target.known.is_empty() => turn_back(tx, &mut book),
            Some(target) if target.base.id == 0 && target.follows() => {
                let why = "nothing has arrived whole yet: `weft mirror delete` makes it a volume of its own";
                Err(Refusal::Invalid { why: why.into() }.into())
            }
            Some(target) => end(tx, target),
            None => Err(none()),
        },
        MirrorOp::Forget => match &mut book.target {
            None if book.followers.is_empty() => Err(none()),
            Some(target) => end(tx, target),
            None => Ok(()),
        },
        MirrorOp::Dismiss { site, volume } => {
            book.followers.retain(|follower| (follower.site, &follower.volume) != (*site, volume));
            Ok(())
        }
    };
    match &done {
        Ok(()) => {
            if *op == MirrorOp::Forget {
                book = Book { made: book.made, ..Book::default() };
            }
            sweep(tx, &mut book)?;
        }
        // What was under way is taken back before it is tried again.
        Err(Fail::Unfinished(_)) => {}
        Err(_) => return done.map(|()| Outcome::Done),
    }
    write(tx, &before, &book);
    done.map(|()| Outcome::Done)
}

fn none() -> Fail {
    Refusal::Invalid { why: "the volume is no mirror: `weft mirror list` shows those there are".into() }.into()
}

fn mirror(book: &mut Book) -> Result<&mut Target, Fail> {
    book.target.as_mut().filter(|target| target.follows()).ok_or_else(none)
}

fn sound(terms: Terms) -> Result<Terms, Fail> {
    if terms.are_sound() { Ok(terms) } else { Err(Refusal::Invalid { why: "a day has 24 hours".into() }.into()) }
}

/// Makes a mirror a volume like any other, once its head is what is shown.
fn end(tx: &mut Tx<'_>, target: &mut Target) -> Result<(), Fail> {
    if !target.follows() {
        return Ok(());
    }
    // After `reverse` the head goes back to what both sites have, while what was there is shown until something new is whole.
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

/// Ends a mirror that has changed nothing yet, and keeps what the volume has in common with others.
fn turn_back(tx: &mut Tx<'_>, book: &mut Book) -> Result<(), Fail> {
    let Some(mut target) = book.target.take() else { return Err(none()) };
    promote(tx, &mut target)?;
    // The source of the other one again, or promoted as it was.
    if !book.followers.iter().any(|follower| target.is(follower)) {
        target.base = target.known.drain(..).max_by_key(|point| point.epoch).unwrap_or_default();
        book.target = Some(target);
    }
    Ok(())
}

/// Snapshots that others have too, or had, and that are still here: who follow this volume, and what it followed.
/// `only`: with whom alone.
fn shared(tx: &Tx<'_>, book: &Book, only: Option<(SiteId, &String)>) -> Result<Vec<Point>, Fail> {
    let followers = book.followers.iter().map(|known| ((known.site, &known.volume), &known.held[..]));
    let former = book.target.iter().filter(|known| known.base.id != 0);
    let former = former.map(|known| ((known.site, &known.volume), std::slice::from_ref(&known.base)));
    let mut points: Vec<Point> = Vec::new();
    for (_, held) in followers.chain(former).filter(|(whose, _)| only.is_none_or(|only| only == *whose)) {
        for point in held {
            match of_epoch(&tx.out, tx.volume, point.epoch) {
                Ok(_) if points.contains(point) => {}
                Ok(_) => points.push(*point),
                // Somebody unprotected and deleted it here.
                Err(Fail::Refused(_)) => {}
                Err(fail) => return Err(fail),
            }
        }
    }
    Ok(points)
}

fn follow(tx: &mut Tx<'_>, book: &mut Book, mut target: Target, keep: &Name) -> Result<(), Fail> {
    let volume = tx.volume;
    super::stands_alone(&tx.head)?;
    target.terms = sound(target.terms)?;
    match &book.target {
        Some(known) if known.token == target.token => return Ok(()),
        Some(known) if known.follows() => {
            let Target { site_name, volume, .. } = known;
            let why = format!("it follows {site_name}:{volume} already: `weft mirror delete` ends that");
            return Err(Refusal::Invalid { why }.into());
        }
        _ => {}
    }
    // What mounts have answered belongs to what is kept, and what was cut off must not come back to light.
    forgotten(tx)?;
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
    let mut known = shared(tx, book, Some((target.site, &target.volume)))?;
    // The two never had to do with each other. What came from a third one, or went there, may be of the same source all
    // the same: so a chain is closed again whose middle is lost.
    if known.is_empty() && !empty {
        known = shared(tx, book, None)?;
    }
    if known.is_empty() && !empty {
        let (site, volume) = (&target.site_name, &target.volume);
        let why = format!(
            "there are files in it, and it has no snapshot in common with {site}:{volume}: a mirror begins with an empty volume"
        );
        return Err(Refusal::Invalid { why }.into());
    }
    // A later one may have been on its way still. Then only this volume has it, and lets it go with others made for mirrors.
    let oldest = known.iter().map(|point| point.epoch).min();
    tx.head.shown = match oldest {
        Some(epoch) if !changed_since(&tx.out, volume, epoch)? => epoch,
        _ => ops::snapshot::take_one(tx, keep, 0)?.epoch,
    };
    if known.is_empty() {
        book.made.push(tx.head.shown);
        target.base.epoch = tx.head.shown;
    }
    target.known = known;
    book.target = Some(target);
    Ok(())
}
