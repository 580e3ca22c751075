//! Mirrors: volumes that follow volumes of other sites, one way.
//!
//! The follower asks, whoever dialled. It names the last snapshot that both have, gets what differs between that and a
//! later one ([`delta`]), asks for the chunks that it lacks, and says all of it to its own group ([`lay`]). All this time
//! the head of its volume is a building site that nobody sees: readers get the snapshot that was completed last. One entry
//! takes a snapshot of the head and shows it, so a mirror goes from one whole state to the next ([`step`]).
//!
//! What always holds. A [`Delta`] states how something is in the later snapshot, not what was done to it: told twice, or in
//! another order, it comes to the same. So a transfer that was broken off goes on from a [`Place`] that may lie before what was
//! said last. And what was begun can be taken back in the same way, by stating how the head was ([`step`], `Undo`): that is all
//! that `promote` and `reverse` need.
//!
//! A chunk that comes from another site gets an id of this one, since ids are used once and the rules for naming and deleting
//! chunks know of one site only. Which is which is remembered as long as the chunk is ([`copies`]), so that no chunk is sent
//! that is here already, whichever way it came.

pub mod check;
pub mod copies;
pub mod delta;
pub mod frame;
pub(crate) mod lay;
pub(crate) mod op;
pub mod plan;
pub mod step;
pub mod terms;
pub mod verify;

use std::ops::ControlFlow;

pub use self::delta::{Delta, Place};
pub use self::op::MirrorOp;
pub use self::step::MirrorStep;
pub use self::terms::Terms;
pub use self::verify::Check;
use crate::broken::{self, Variant};
use crate::codec::{self, Head};
use crate::ids::{Epoch, SiteId, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::records::{self, damaged};
use crate::namespace::snapshot::Snapshot;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// Transfers of which a mirror remembers how they went.
pub const MAX_HISTORY: usize = 16;
/// Followers of one volume.
pub const MAX_FOLLOWERS: usize = 64;
/// How names of snapshots begin that are taken for mirrors.
pub const PREFIX: &str = "mirror-";

/// What a volume has to do with mirrors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Book {
    /// What it follows, or did until it was promoted.
    pub target: Option<Target>,
    /// Who follows it.
    pub followers: Vec<Follower>,
    /// Snapshots that are there for mirrors alone. Each goes when none needs it any more.
    pub made: Vec<Epoch>,
}

/// A snapshot that two sites have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Point {
    /// The same on both; 0: none, the volume was empty.
    pub id: u64,
    /// On the site that says it.
    pub epoch: Epoch,
    /// When it was taken, on the site that took it first.
    pub made: Timestamp,
}

/// The mirror that a volume is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// A random number that tells this mirror from any other.
    pub token: u64,
    /// The site that it follows.
    pub site: SiteId,
    /// What this site calls that one.
    pub site_name: String,
    /// The volume there.
    pub volume: String,
    /// When and how fast.
    pub terms: Terms,
    /// Whether it follows.
    pub state: State,
    /// Snapshots that were here when it began to follow, until it is agreed which of them the source has.
    pub known: Vec<Point>,
    /// How the head is when nothing is under way.
    pub base: Point,
    /// What is under way.
    pub transfer: Option<Transfer>,
    /// Until when the source is known to have had nothing newer than the base, by the clock of this site; 0: not known yet.
    pub current: Timestamp,
    /// What stands in its way.
    pub trouble: Option<Trouble>,
    /// The last transfers, the oldest first.
    pub history: Vec<Done>,
    /// The last comparison with the source.
    pub check: Option<Check>,
}

/// Whether a mirror follows its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It does.
    Running,
    /// It waits until somebody says so.
    Paused,
    /// It is being made a volume like any other: what is under way is taken back first.
    Ending,
    /// It is a volume like any other, and remembers what it followed.
    Promoted(Timestamp),
}

/// A transfer under way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The snapshot that the head is becoming; epochs are those of the source.
    pub to: Point,
    /// What that is called.
    pub name: Option<Name>,
    /// The epoch of the base there; 0: all is new.
    pub from: Epoch,
    /// The number of the volume there.
    pub volume: VolumeId,
    /// Up to where everything was said.
    pub place: Place,
    /// Everything was said.
    pub complete: bool,
    /// The head is being taken back instead: to the base, or to what is shown if the mirror ends.
    pub undo: bool,
    /// When it began, by the clock of this site: before the source was asked for it.
    pub began: Timestamp,
    /// Bytes by which the volume grows with it: so many come at the least, or were here.
    pub bytes: u64,
    /// What it took so far.
    pub tally: Tally,
}

/// What a transfer took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Changes that were told.
    pub deltas: u64,
    /// Chunks that were sent.
    pub chunks: u64,
    /// Their bytes, and those of files that lie in the records.
    pub sent_bytes: u64,
    /// Bytes of chunks that were here already.
    pub saved_bytes: u64,
}

/// A transfer that was completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Done {
    /// What has been shown since.
    pub point: Point,
    /// When it began.
    pub began: Timestamp,
    /// When it was shown.
    pub shown: Timestamp,
    /// What it took.
    pub tally: Tally,
}

/// What stands in a mirror's way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// Since when.
    pub since: Timestamp,
    /// What it is.
    pub why: String,
}

/// A mirror of this volume on another site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Follower {
    /// As in [`Target::token`].
    pub token: u64,
    /// The site.
    pub site: SiteId,
    /// What this site calls that one.
    pub site_name: String,
    /// The volume there.
    pub volume: String,
    /// Snapshots that it may need, in order: the last one that it has, and those that it was offered since.
    pub held: Vec<Point>,
    /// When it was heard of last.
    pub heard: Timestamp,
}

impl Tally {
    /// Both together.
    #[must_use]
    pub fn and(self, more: Tally) -> Tally {
        Tally {
            deltas: self.deltas.saturating_add(more.deltas),
            chunks: self.chunks.saturating_add(more.chunks),
            sent_bytes: self.sent_bytes.saturating_add(more.sent_bytes),
            saved_bytes: self.saved_bytes.saturating_add(more.saved_bytes),
        }
    }
}

impl Target {
    /// Whether the volume is shown as it was, and only the mirror changes it.
    pub fn follows(&self) -> bool {
        !matches!(self.state, State::Promoted(_))
    }

    /// Whether the volume that is followed, or was, is that of a follower.
    pub fn is(&self, follower: &Follower) -> bool {
        (self.site, &self.volume) == (follower.site, &follower.volume)
    }

    /// One more transfer is complete.
    fn remember(&mut self, done: Done) {
        if self.history.len() >= MAX_HISTORY {
            self.history.remove(0);
        }
        self.history.push(done);
    }

    /// Seconds that what readers see lies behind the source at the most.
    pub fn lag_s(&self, now: Timestamp) -> u64 {
        // When the base was made is known by another site's clock only: that is for want of anything better.
        let current = if self.current == Timestamp::default() { self.base.made } else { self.current };
        u64::try_from(now.secs.saturating_sub(current.secs)).unwrap_or(0)
    }

    /// Snapshots of the source that are newer than what readers see: one while it is on its way, since a source takes the
    /// next one when its mirror asks for more.
    pub fn lag_snapshots(&self) -> u64 {
        u64::from(self.transfer.as_ref().is_some_and(|transfer| !transfer.undo))
    }
}

impl Book {
    /// Whether a snapshot is needed for a mirror.
    fn needs(&self, epoch: Epoch) -> bool {
        let most = if broken::is(Variant::BaseReleased) { 1 } else { usize::MAX };
        let mut held = self.followers.iter().flat_map(|follower| follower.held.iter().rev().take(most));
        let held = held.any(|point| point.epoch == epoch);
        let of_target =
            |target: &Target| target.base.epoch == epoch || target.known.iter().any(|point| point.epoch == epoch);
        held || self.target.as_ref().is_some_and(of_target)
    }
}

/// What a snapshot is called that is taken for mirrors, `mirror-2026-12-17T064030Z-1a2b3c4d`: the same on all sites that have it.
pub fn snapshot_name(time: Timestamp, id: u64) -> Name {
    let ((year, month, day), of_day) = (time.date(), time.secs.rem_euclid(86_400));
    let (hour, minute, second) = (of_day / 3600, of_day / 60 % 60, of_day % 60);
    let text = format!("{PREFIX}{year:04}-{month:02}-{day:02}T{hour:02}{minute:02}{second:02}Z{}", ending(id));
    Name::parse(text).expect("digits and dashes")
}

/// What a mirror calls a snapshot that it has already and takes once more, in an epoch of its own.
fn again(epoch: Epoch, id: u64) -> Name {
    Name::parse(format!("{PREFIX}again-{epoch}{}", ending(id))).expect("digits and dashes")
}

/// Whether a snapshot was taken for mirrors. People may begin names like that too, but do not end them with its random id.
fn is_for_mirrors(snapshot: &Snapshot) -> bool {
    let name = snapshot.name.as_bytes();
    name.starts_with(PREFIX.as_bytes()) && name.ends_with(ending(snapshot.id).as_bytes())
}

fn ending(id: u64) -> String {
    format!("-{:08x}", id >> 32)
}

/// Refuses a clone that has not all of its records itself: what differs between its snapshots is known in several volumes.
pub(crate) fn stands_alone(head: &Head) -> Result<(), Refusal> {
    match head.origin {
        None => Ok(()),
        Some(_) => Err(Refusal::Invalid { why: "a clone has no part in mirrors before it is settled".into() }),
    }
}

/// The book of a volume; empty if it has none.
///
/// # Errors
/// The store failed.
pub fn book(view: &dyn View, volume: VolumeId) -> Result<Book, ViewError> {
    Ok(records::get(view, &keys::mirror(volume))?.unwrap_or_default())
}

/// Whether the head of a volume is being built, so that its names need not fit its inodes.
pub(crate) fn is_building(view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
    Ok(book(view, volume)?.target.is_some_and(|target| target.transfer.is_some()))
}

/// All volumes of a group that have to do with mirrors.
///
/// # Errors
/// The store failed.
pub fn books(view: &dyn View) -> Result<Vec<(VolumeId, Book)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::mirrors(), |key, value| {
        let volume = keys::head_volume(key).map_err(|err| damaged(key, &err))?;
        found.push((volume, codec::decode(value).map_err(|err| damaged(key, &err))?));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}
