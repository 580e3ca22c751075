//! Read leases: what this client keeps of what it was answered, and for how long that is sure.
//!
//! It takes them where it looks again and again: on a directory, and on those beside it when it goes from one to the next. What
//! it was answered since is kept ([`Seen`]) and answers the same questions again; what comes next is asked before somebody wants
//! to know it. One entry takes or ends many of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::entry::Cred;
use weft_core::ids::{Ino, SpaceId, VolumeId};
use weft_core::limits::{LEASE_MS, MAX_LEASES_AT_ONCE, MAX_READDIR, MAX_SHARED};
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Dirent, Kind};
use weft_core::namespace::lease::{Asked, Change, Seen};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};

use super::forget::BELIEVED;
use super::request::Step;
use super::{Inner, MOST_KNOWN, VolumeLeases};
use crate::client::Shared;
use crate::error::Result;
use crate::meta::Failed;
use crate::session::Session;

/// Tasks that ask ahead. Few: answers that are on their way together share it and the servers, so that the first of many comes hardly
/// before the last, and so does what somebody waits for.
const SEEKERS: usize = 4;
/// Questions that wait for them at the most.
const MOST_AHEAD: usize = 256;
/// Directories listed ahead of somebody who lists one after the other.
const NEXT: usize = 32;
/// A directory with more entries is not listed ahead, and its names alone are not kept.
const MOST_LISTED: u64 = 16 << 10;
/// So many questions cost as much as a lease that is soon wanted back; twice as many for each time that it was refused, up to so often.
const LEASE_COSTS: u64 = 12;
const MOST_REFUSALS: u32 = 8;
/// So many cost as much as a listing, and one more for so many names in it.
const LISTING_COSTS: u64 = 4;
const NAMES_A_QUESTION: u64 = 32;
/// Places remembered where something was looked for.
const MOST_LOOKED: usize = 4096;
/// How long a question waits for a lease.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long it waits for what others have asked.
const JOINED: Duration = Duration::from_millis(20);
/// How long a read waits for a lease that is just being given up.
const GIVEN_UP: Duration = Duration::from_millis(50);
/// For so long a read asks for no lease after it was refused twice in a row. The first time it may be because of somebody who
/// works there alone, and who gives way to what the read asks next.
const REFUSED: Duration = Duration::from_secs(1);
/// A file that was left alone for so long is not one of those that get another name or go as soon as they are written.
const SETTLED: Duration = Duration::from_millis(250);

/// What a session has under read leases in a volume.
pub(super) struct Reads {
    /// Whether there are to be any.
    on: bool,
    pub(super) seen: Seen,
    /// Until when all of them are held without hearing from the group.
    until: Option<Instant>,
    /// How often the group took them all, as far as is known.
    lost: u64,
    /// Those that are being taken.
    pub(super) taking: BTreeSet<Ino>,
    /// Directories of which the lease was refused lately: how often in a row, and when last.
    refused: BTreeMap<Ino, (u32, Instant)>,
    /// Where something was looked for that was not known.
    looked: BTreeSet<(Ino, For)>,
    /// What is to be asked ahead, and on whose behalf: about where somebody is, then about where he comes next.
    ahead: VecDeque<(Cred, Ahead)>,
    seekers: usize,
    /// Directories to which somebody comes who lists one after the other: they are to be listed ahead, or were, and whether with attributes.
    next: BTreeMap<Ino, bool>,
    /// Directories of which somebody has asked for much. Whoever wants something there waits for that answer.
    coming: BTreeSet<Ino>,
    /// Directories that are being listed ahead, or can't be.
    listing: BTreeSet<Ino>,
    /// Directories of which files were asked for with their maps.
    files: BTreeMap<Ino, Rest>,
}

/// What somebody looked for in a directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum For {
    Names,
    /// All of them, without attributes.
    Listing,
    /// What `stat` shows of the directories in it.
    Directories,
    /// Names in the directories in it.
    Lists,
    Contents,
    /// What became of a file that is open.
    News,
}

enum Ahead {
    Leases(Vec<Ino>),
    Names(Ino),
    /// The same, unless whoever was to come there has asked for them.
    Next(Ino),
    /// Those behind a name.
    Files(Ino, Option<Name>),
}

/// Which files of a directory are still to be asked for.
enum Rest {
    /// Those behind a name, or all.
    Behind(Option<Name>),
    /// None, or none before an answer is here.
    Nothing,
}

impl Reads {
    pub(super) fn new(on: bool, volume: VolumeId, space: SpaceId) -> Reads {
        Reads {
            on,
            seen: Seen::new(volume, space),
            until: None,
            lost: 0,
            taking: BTreeSet::new(),
            refused: BTreeMap::new(),
            looked: BTreeSet::new(),
            ahead: VecDeque::new(),
            seekers: 0,
            next: BTreeMap::new(),
            coming: BTreeSet::new(),
            listing: BTreeSet::new(),
            files: BTreeMap::new(),
        }
    }

    /// Whether the leases are held at a moment, by this client's clock.
    pub(super) fn are_held(&self, at: Instant) -> bool {
        self.until.is_some_and(|until| at < until)
    }

    /// Whether any are there or on their way.
    pub(super) fn any(&self) -> bool {
        !self.seen.is_empty() || !self.taking.is_empty()
    }

    /// Whether there is room for so many more.
    pub(super) fn has_room(&self, more: usize) -> bool {
        self.on && self.seen.len() + more <= MAX_SHARED as usize
    }

    pub(super) fn give_up(&mut self, dir: Ino) {
        self.seen.give_up(dir);
        self.next.remove(&dir);
        self.listing.remove(&dir);
        self.files.remove(&dir);
    }

    /// A lease on a directory could not be had.
    fn refuse(&mut self, dir: Ino, now: Instant) {
        if self.refused.len() >= MOST_LOOKED {
            self.refused.clear();
        }
        let (times, last) = self.refused.entry(dir).or_insert((0, now));
        let in_a_row = now.saturating_duration_since(*last) < 2 * REFUSED;
        (*times, *last) = (if in_a_row { *times + 1 } else { 1 }, now);
    }

    /// Whether it is of no use to ask for one.
    fn is_refused(&self, dir: Ino, now: Instant) -> bool {
        self.refused.get(&dir).is_some_and(|(times, last)| *times > 1 && now.saturating_duration_since(*last) < REFUSED)
    }

    /// Whether somebody looked for this before; once is no reason for a lease.
    fn again(&mut self, dir: Ino, what: For) -> bool {
        if self.looked.len() >= MOST_LOOKED {
            self.looked.clear();
        }
        !self.looked.insert((dir, what))
    }

    fn list_ahead(&mut self, cred: &Cred, dir: Ino) {
        if self.ahead.len() < MOST_AHEAD && self.listing.insert(dir) {
            self.ahead.push_front((cred.clone(), Ahead::Names(dir)));
        }
    }

    fn list_next(&mut self, cred: &Cred, dir: Ino, with_attrs: bool) {
        let is_more = self.next.get(&dir).is_none_or(|with| with_attrs && !with);
        if self.ahead.len() < MOST_AHEAD && !self.coming.contains(&dir) && is_more {
            self.next.insert(dir, with_attrs);
            self.ahead.push_back((cred.clone(), Ahead::Next(dir)));
        }
    }

    /// A file in a leased directory was opened whose map is not known: those of others in it come next.
    fn open_ahead(&mut self, cred: &Cred, ino: Ino) {
        let Some(dir) = self.seen.home(ino).filter(|dir| *dir != ino) else { return };
        if !self.again(dir, For::Contents) || self.ahead.len() >= MOST_AHEAD {
            return;
        }
        let rest = self.files.entry(dir).or_insert(Rest::Behind(None));
        if let Rest::Behind(after) = std::mem::replace(rest, Rest::Nothing) {
            self.ahead.push_front((cred.clone(), Ahead::Files(dir, after)));
        }
    }
}

impl Inner {
    /// Answers a question that is about nothing under a write lease from what is kept, or says which leases to take first.
    pub(super) fn look(&mut self, cred: &Cred, query: &Query, now: Instant) -> Step<Answer> {
        if !self.reads.on {
            return Step::Away;
        }
        let within = match query {
            Query::Lookup { parent: dir, .. }
            | Query::Getattr { ino: dir }
            | Query::Readdir { dir, after: None, .. } => Some(*dir),
            Query::Open { ino, .. } => self.reads.seen.home(*ino),
            _ => None,
        };
        within.into_iter().for_each(|dir| self.watches.used(dir));
        if self.reads.are_held(now)
            && let Some(answer) = self.reads.seen.answer(cred, query)
        {
            self.stats.answered += 1;
            if let Query::Readdir { dir, after: None, with_attrs, .. } = query
                && self.reads.next.remove(dir).is_some()
            {
                self.go_on(cred, *dir, *with_attrs, now);
            }
            return Step::Answer(answer.map(|answer| self.local.correct(answer)));
        }
        match within {
            Some(dir) if self.is_coming(dir, now) => return Step::Join(dir),
            Some(dir) if self.is_lease_due(dir, now) => return Step::Share(vec![dir]),
            _ => {}
        }
        let wanted = match query {
            Query::Lookup { parent, name } => match self.reads.seen.named(*parent, name) {
                Some(Dirent::Inode { ino, kind: Kind::Directory }) => self.beside(ino, now),
                _ => {
                    self.look_for_names(cred, *parent, now);
                    Vec::new()
                }
            },
            Query::Readdir { dir, after: None, with_attrs, .. } => self.list(cred, *dir, *with_attrs, now),
            Query::Getattr { ino }
            | Query::Access { ino, .. }
            | Query::GetXattr { ino, .. }
            | Query::ListXattr { ino } => self.beside(*ino, now),
            Query::Open { ino, .. } => {
                self.reads.open_ahead(cred, *ino);
                Vec::new()
            }
            _ => Vec::new(),
        };
        if wanted.is_empty() { Step::Away } else { Step::Share(wanted) }
    }

    /// Somebody looks for names in a directory: from the second time on all of them are learnt. Where names come and go, a listing
    /// may be worth nothing after the next change: it is asked for once the looks since the last one have cost as much.
    fn look_for_names(&mut self, cred: &Cred, dir: Ino, now: Instant) {
        let seen = &self.reads.seen;
        let unknown = if seen.has(dir) { !seen.is_listed_with(dir, true) } else { self.may_share(dir, now) };
        let lists = match self.stirred.is_stirred(dir, now) {
            _ if !unknown => false,
            false => self.reads.again(dir, For::Names),
            true if seen.has(dir) => {
                self.stirred.missed(dir, LISTING_COSTS + seen.last_size(dir).unwrap_or(0) / NAMES_A_QUESTION)
            }
            true => false,
        };
        if lists {
            self.stirred.bought(dir);
            self.reads.list_ahead(cred, dir);
        }
    }

    /// A question goes to the group. Whether those since the last change have cost as much as the lease on a directory that has none
    /// because it changes.
    fn is_lease_due(&mut self, dir: Ino, now: Instant) -> bool {
        let changes = self.stirred.is_stirred(dir, now) || self.stirred.rests(dir, now);
        let refusals = self.reads.refused.get(&dir).map_or(0, |(times, _)| *times);
        changes && self.can_share(dir) && self.stirred.missed(dir, LEASE_COSTS << refusals.min(MOST_REFUSALS))
    }

    /// Whether something is on its way after which questions about a directory may need no request.
    fn is_coming(&self, dir: Ino, now: Instant) -> bool {
        // One that is being given up can be had again after that.
        let lease = self.reads.taking.contains(&dir) || self.closing.contains(&dir);
        self.reads.coming.contains(&dir) || lease && self.stirred.is_stirred(dir, now) || self.watches.is_changing(dir)
    }

    /// The leased directory of which the answer to a question tells what others are likely to ask meanwhile. Where one changes, all who
    /// are on their way through it miss the same.
    fn tells_of(&self, query: &Query, now: Instant) -> Option<Ino> {
        let dir = match query {
            Query::Readdir { dir, after: None, .. } | Query::Contents { dir, .. } => *dir,
            Query::Lookup { parent: dir, .. } | Query::Getattr { ino: dir } if self.stirred.rests(*dir, now) => *dir,
            _ => return None,
        };
        self.reads.seen.has(dir).then_some(dir)
    }

    /// Somebody looks at a directory in a leased one that has no lease itself: with the second one come those beside it.
    fn beside(&mut self, ino: Ino, now: Instant) -> Vec<Ino> {
        match self.reads.seen.above(ino) {
            Some(above) if !self.reads.seen.has(ino) && self.reads.again(above, For::Directories) => {
                self.unleased(above, ino, now)
            }
            _ => Vec::new(),
        }
    }

    /// Somebody lists a directory: whoever does so with a second one in the same directory goes on with the others.
    fn list(&mut self, cred: &Cred, dir: Ino, with_attrs: bool, now: Instant) -> Vec<Ino> {
        self.reads.next.remove(&dir);
        let above = self.reads.seen.above(dir).filter(|above| self.reads.again(*above, For::Lists));
        if !self.reads.seen.has(dir) {
            return match above {
                Some(above) => self.unleased(above, dir, now),
                // Whoever wants all names with what they stand for comes back for that: it pays to wait for a lease.
                None if self.may_share(dir, now) && (with_attrs || self.reads.again(dir, For::Listing)) => vec![dir],
                None => Vec::new(),
            };
        }
        if let Some(above) = above {
            let others =
                self.reads.seen.below(above, dir).filter(|next| *next != dir && self.is_unlisted(*next, with_attrs));
            let next: Vec<Ino> = others.take(NEXT).collect();
            next.into_iter().for_each(|next| self.reads.list_next(cred, next, with_attrs));
        }
        // Names are known, but not what all of the directories among them are.
        match with_attrs && self.reads.seen.is_listed_with(dir, true) && self.reads.again(dir, For::Directories) {
            true => self.unleased(dir, Ino(0), now),
            false => Vec::new(),
        }
    }

    /// Somebody comes to a directory that was listed ahead of him: those behind it are listed as far ahead, and leased before.
    fn go_on(&mut self, cred: &Cred, dir: Ino, with_attrs: bool, now: Instant) {
        let Some(above) = self.reads.seen.above(dir) else { return };
        let near = self.reads.seen.below(above, dir).take(1 + NEXT).filter(|next| self.is_unlisted(*next, with_attrs));
        let near: Vec<Ino> = near.collect();
        near.into_iter().for_each(|next| self.reads.list_next(cred, next, with_attrs));
        let far = self.reads.seen.below(above, dir).nth(2 * NEXT);
        let is_queued = self.reads.ahead.iter().any(|(_, ahead)| matches!(ahead, Ahead::Leases(_)));
        if !is_queued && far.is_some_and(|far| far > dir && self.is_unleased(far, now)) {
            let dirs = self.unleased(above, dir, now);
            self.reads.ahead.push_front((cred.clone(), Ahead::Leases(dirs)));
        }
    }

    /// Whether a directory is to be listed ahead with attributes or without; `None`: not any more.
    fn still_next(&self, dir: Ino) -> Option<bool> {
        let with_attrs = *self.reads.next.get(&dir)?;
        (self.is_unlisted(dir, with_attrs) && !self.reads.coming.contains(&dir)).then_some(with_attrs)
    }

    /// Whether a directory has a read lease, and no such listing of it is known.
    fn is_unlisted(&self, dir: Ino, with_attrs: bool) -> bool {
        let seen = &self.reads.seen;
        seen.has(dir) && !seen.is_listed_with(dir, with_attrs) && self.local.root_of(dir).is_none()
    }

    /// Directories in a leased one that have no lease yet, beginning with one of them.
    fn unleased(&self, above: Ino, first: Ino, now: Instant) -> Vec<Ino> {
        let wanted = self.reads.seen.below(above, first).filter(|dir| self.is_unleased(*dir, now));
        wanted.take(MAX_LEASES_AT_ONCE).collect()
    }

    /// Whether a directory has no lease and is worth one before somebody looks at it.
    fn is_unleased(&self, dir: Ino, now: Instant) -> bool {
        self.may_share(dir, now) && !self.is_new(dir, now)
    }

    fn may_share(&self, dir: Ino, now: Instant) -> bool {
        self.can_share(dir) && !self.stirred.rests(dir, now)
    }

    /// Whether a read lease on a directory can be asked for: not while it has one, nor while one comes or goes.
    fn can_share(&self, dir: Ino) -> bool {
        let has = self.reads.seen.has(dir) || self.local.root_of(dir).is_some();
        let comes = self.reads.taking.contains(&dir) || self.taking == Some(dir);
        self.reads.on && !has && !comes && !self.is_ending(dir)
    }

    /// Read leases that were of no use for the longest time make room for others.
    fn make_room(&mut self, more: usize) {
        let many = !self.reads.has_room(more + 2 * MAX_LEASES_AT_ONCE);
        if many || self.reads.seen.bytes() > MOST_KNOWN {
            for dir in self.reads.seen.oldest(MAX_LEASES_AT_ONCE) {
                if self.local.root_of(dir).is_none() {
                    self.end(dir);
                }
            }
        }
    }

    /// There is a lease on a directory, and nobody else has changed it since then. Under a write lease, too, it is answered from
    /// here what it is in the directory above.
    pub(super) fn keep(&mut self, dir: Ino, since: Instant) {
        if self.reads.on {
            self.reads.seen.lease(dir);
        }
        self.since.entry(dir).or_insert(since);
    }

    /// The group answered how often it took all read leases of this session, and until when the others are held. `false`: more
    /// were taken since.
    pub(super) fn heard(&mut self, lost: u64, until: Instant) -> bool {
        if lost > self.reads.lost {
            self.reads.lost = lost;
            self.lose_reads();
        }
        if lost == self.reads.lost {
            self.reads.until = self.reads.until.max(Some(until));
        }
        lost == self.reads.lost
    }

    /// When the next term runs out if nothing is heard until then.
    pub(super) fn next_end(&self, now: Instant) -> Option<Instant> {
        self.held_until.values().copied().chain(self.reads.until).filter(|until| *until > now).min()
    }

    /// The group was not heard of: read leases end with their term, and nothing is sure any more under write leases whose term is
    /// over. What others change from then on is not known here.
    pub(super) fn expire(&mut self, now: Instant) {
        if !self.reads.are_held(now) {
            self.lose_reads();
        }
        for root in self.local.roots() {
            let is_over = self.held_until.get(&root).is_none_or(|until| *until <= now);
            if is_over && self.since.remove(&root).is_some() {
                self.to_tell.push(root);
            }
        }
    }

    /// Nothing kept under read leases is sure any more. Those that are still held are given up once the group can be reached.
    pub(super) fn lose_reads(&mut self) {
        for dir in self.reads.seen.dirs() {
            if self.local.root_of(dir).is_none() {
                self.stats.expired += 1;
                self.lose(dir);
            }
        }
    }

    /// For how long nobody else changes what was asked at `asked` about a directory or one of its files, unless it is said before.
    fn sure(&self, (dir, ino): (Ino, Ino), asked: Instant, now: Instant) -> Duration {
        if self.watches.may_change(ino, asked) { Duration::ZERO } else { self.leased_for(dir, asked, now) }
    }

    /// For how long a directory stays leased that has been so since `asked`.
    fn leased_for(&self, dir: Ino, asked: Instant, now: Instant) -> Duration {
        let (lease, until) = match self.local.root_of(dir) {
            Some(root) => (root, self.held_until.get(&root).copied()),
            None => (dir, self.reads.until.filter(|_| self.reads.seen.has(dir))),
        };
        let unchanged = self.since.get(&lease).is_some_and(|since| *since <= asked);
        match until {
            Some(until) if unchanged && !self.is_ending(lease) => until.saturating_duration_since(now).min(BELIEVED),
            _ => Duration::ZERO,
        }
    }

    /// The same of the name that an inode has in it, `settled` if that was left alone lately. Not where it is likely to be wanted back while names
    /// are changed at the group: whoever believes it may have locked the directory for a change, could not forget it before that is
    /// done, and others might wait for that in turn.
    fn sure_of_name(&self, dir: Ino, (attr, settled): (&Attr, bool), asked: Instant, now: Instant) -> Duration {
        let is_dir = attr.kind == Kind::Directory;
        let stays = match self.watches.has(dir) {
            true => is_dir || settled,
            false => !self.stirred.is_changing(dir, now),
        };
        match stays {
            false => Duration::ZERO,
            // No notice takes the name of a directory.
            true if is_dir => self.leased_for(dir, asked, now),
            true => self.sure((dir, attr.ino), asked, now),
        }
    }
}

/// A question on its way, of which nothing is learnt if no answer comes.
struct Asking<'a> {
    leases: &'a VolumeLeases,
    asked: Option<Asked>,
    /// The directory in which others wait for the answer.
    tells_of: Option<Ino>,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        if let Some(asked) = self.asked.take() {
            self.leases.inner.lock().reads.seen.drop_question(asked);
        }
        if let Some(dir) = self.tells_of {
            self.leases.inner.lock().reads.coming.remove(&dir);
            self.leases.changed.notify_waiters();
        }
    }
}

/// A change on its way, of which nothing may ever be heard.
struct Changing<'a> {
    leases: &'a VolumeLeases,
    change: Option<Change>,
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        if let Some(change) = self.change.take() {
            self.leases.inner.lock().reads.seen.leave(change);
        }
    }
}

impl VolumeLeases {
    /// Asks the group, and keeps what it answers of what is leased.
    pub(super) async fn ask(&self, shared: &Shared, cred: &Cred, query: &Query) -> Result<Answer> {
        let mut asking = {
            let mut inner = self.inner.lock();
            let (tells_of, reads) = (inner.tells_of(query, Instant::now()), &mut inner.reads);
            // More than is kept would be forgotten again.
            let keeps = !reads.seen.is_empty() && reads.seen.bytes() <= 2 * MOST_KNOWN;
            let tells_of = tells_of.filter(|dir| keeps && reads.coming.insert(*dir));
            Asking { leases: self, asked: keeps.then(|| reads.seen.ask()), tells_of }
        };
        let answer = shared.query_at_server(&self.session, cred, self.volume, query).await?;
        let mut inner = self.inner.lock();
        let is_bare = matches!(query, Query::Readdir { with_attrs: false, .. });
        let is_too_much = is_bare && matches!(&answer, Answer::Entries { dir, .. } if dir.size > MOST_LISTED);
        if let Some(asked) = asking.asked.take_if(|_| !is_too_much) {
            inner.reads.seen.learn(asked, query, &answer);
            if inner.reads.seen.bytes() > MOST_KNOWN {
                inner.make_room(0);
                self.work.notify_one();
            }
        }
        Ok(inner.local.correct(answer))
    }

    /// Makes a change at the group past what is kept, and learns what it came to.
    pub(super) async fn change_there(&self, shared: &Shared, cred: &Cred, op: &Op) -> Result<Outcome, Failed> {
        let change = {
            let mut inner = self.inner.lock();
            inner.reads.on.then(|| inner.reads.seen.begin(op))
        };
        let mut changing = Changing { leases: self, change };
        let made = shared.apply_at_server(&self.session, cred, self.volume, op).await;
        // Else nobody knows whether it was made, or will be.
        if !matches!(made, Err(Failed { ambiguous: true, .. }))
            && let Some(change) = changing.change.take()
        {
            self.inner.lock().reads.seen.end(change, op, made.as_ref().ok());
        }
        made
    }

    /// Takes read leases, those that can be had, and waits for it as long as it pays.
    pub(super) async fn share(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, dirs: Vec<Ino>) {
        let (leases, shared, cred) = (self.clone(), shared.clone(), cred.clone());
        // It goes on to its end: nothing else may be begun with these directories before.
        let taken = tokio::spawn(async move {
            let taken = leases.take_shared(&shared, dirs).await;
            // What `stat` shows of them was told before they were leased.
            if let [first, _, ..] = taken[..] {
                let reads = &mut leases.inner.lock().reads;
                if let Some(above) = reads.seen.above(first) {
                    reads.list_ahead(&cred, above);
                }
            }
            leases.look_ahead(&shared);
        });
        let _ = tokio::time::timeout(PATIENCE, taken).await;
    }

    /// Returns those that could be had.
    async fn take_shared(self: &Arc<Self>, shared: &Arc<Shared>, mut dirs: Vec<Ino>) -> Vec<Ino> {
        {
            let mut inner = self.inner.lock();
            dirs.retain(|dir| inner.can_share(*dir));
            if dirs.is_empty() {
                return dirs;
            }
            inner.make_room(dirs.len());
            inner.reads.taking.extend(&dirs);
            let now = Instant::now();
            for dir in &dirs {
                inner.stirred.bought(*dir);
                if inner.stirred.is_stirred(*dir, now)
                    && inner.stirred.rests(*dir, now)
                    && inner.watches.begin(*dir, now)
                {
                    self.news.notify_one();
                }
            }
        }
        self.work.notify_one();
        let (sent, op) = (Instant::now(), Op::Share { dirs: dirs.clone() });
        let outcome = shared.apply_at_server(&self.session, &Cred::root(), self.volume, &op).await;
        let is_rash = broken::is(Variant::GrantAfterRecall);
        if is_rash {
            // Answers come later than recalls now and then. Here they all do.
            tokio::time::sleep(PATIENCE / 3).await;
        }
        let taken = {
            let mut inner = self.inner.lock();
            let (now, until) = (Instant::now(), sent + Duration::from_millis(LEASE_MS.into()));
            let taken = match outcome {
                Ok(Outcome::Shared { dirs, lost }) if inner.heard(lost, until) => dirs,
                Ok(_) => Vec::new(),
                Err(Failed { error, .. }) => {
                    tracing::debug!(volume = %self.volume, ?dirs, %error, "no read leases");
                    Vec::new()
                }
            };
            for dir in &dirs {
                inner.reads.taking.remove(dir);
                if !taken.contains(dir) {
                    inner.reads.refuse(*dir, now);
                    inner.stirred.rest(*dir, now);
                    continue;
                }
                inner.reads.refused.remove(dir);
                // Unless it is wanted back already.
                if is_rash || !inner.is_ending(*dir) {
                    inner.keep(*dir, now);
                }
            }
            inner.stats.shared += taken.len() as u64;
            taken
        };
        self.listen(shared);
        self.changed.notify_waiters();
        // Perhaps some were wanted back already.
        self.work.notify_one();
        taken
    }

    /// Returns when what is on its way of a directory is here, or has taken too long.
    pub(super) async fn join(&self, shared: &Shared, dir: Ino) {
        let here = self.until(shared, |inner| !inner.is_coming(dir, Instant::now()));
        let _ = tokio::time::timeout(JOINED, here).await;
    }

    /// See [`Shared::hold`].
    async fn hold(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, (dir, ino): (Ino, Ino)) -> bool {
        let is_held = || {
            let now = Instant::now();
            !self.inner.lock().sure((dir, ino), now, now).is_zero()
        };
        if !shared.options.read_leases {
            return is_held();
        }
        let deadline = Instant::now() + GIVEN_UP;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if is_held() {
                return true;
            }
            {
                let inner = self.inner.lock();
                if inner.reads.is_refused(dir, Instant::now()) {
                    return false;
                }
                if inner.can_share(dir) {
                    break;
                }
            }
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                return false;
            }
        }
        self.share(shared, cred, vec![dir]).await;
        is_held()
    }

    /// Has what waits for it asked ahead.
    pub(super) fn look_ahead(self: &Arc<Self>, shared: &Arc<Shared>) {
        loop {
            let next = {
                let reads = &mut self.inner.lock().reads;
                if reads.seekers == SEEKERS {
                    return;
                }
                let Some(next) = reads.ahead.pop_front() else { return };
                reads.seekers += 1;
                next
            };
            let (leases, shared) = (self.clone(), shared.clone());
            tokio::spawn(async move { leases.seek(&shared, next).await });
        }
    }

    async fn seek(self: &Arc<Self>, shared: &Arc<Shared>, mut next: (Cred, Ahead)) {
        loop {
            match next {
                (_, Ahead::Leases(dirs)) => drop(self.take_shared(shared, dirs).await),
                (cred, Ahead::Names(dir)) => self.learn_names(shared, &cred, dir, true).await,
                (cred, Ahead::Next(dir)) => {
                    let wanted = self.inner.lock().still_next(dir);
                    if let Some(with_attrs) = wanted {
                        self.learn_names(shared, &cred, dir, with_attrs).await;
                    }
                }
                (cred, Ahead::Files(dir, after)) => self.learn_files(shared, &cred, dir, after).await,
            }
            let reads = &mut self.inner.lock().reads;
            match reads.ahead.pop_front() {
                Some(more) => next = more,
                None => {
                    reads.seekers -= 1;
                    return;
                }
            }
        }
    }

    /// Learns all names in a directory, unless they are too many, after taking the lease if there is none.
    async fn learn_names(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, dir: Ino, with_attrs: bool) {
        if !self.inner.lock().reads.seen.has(dir) {
            self.share(shared, cred, vec![dir]).await;
        }
        let mut after = None;
        while self.inner.lock().reads.seen.has(dir) {
            let page = Query::Readdir { dir, after, limit: MAX_READDIR, with_attrs };
            match self.ask(shared, cred, &page).await {
                Ok(Answer::Entries { end: true, .. }) => break,
                Ok(Answer::Entries { entries, dir, .. }) if dir.size <= MOST_LISTED && !entries.is_empty() => {
                    after = entries.last().map(|last| last.name.clone());
                }
                // Another try would come to the same.
                _ => return,
            }
        }
        self.inner.lock().reads.listing.remove(&dir);
    }

    /// Learns what an open tells of the next files in a directory.
    async fn learn_files(&self, shared: &Shared, cred: &Cred, dir: Ino, after: Option<Name>) {
        let rest = match self.ask(shared, cred, &Query::Contents { dir, after }).await {
            Ok(Answer::Contents { next: Some(next), .. }) => Rest::Behind(Some(next)),
            _ => Rest::Nothing,
        };
        if let Some(before) = self.inner.lock().reads.files.get_mut(&dir) {
            *before = rest;
        }
    }
}

impl Shared {
    /// Takes the read lease on the directory of a file, also where it was wanted back lately: bytes of the file are to be kept
    /// by whoever listens. Whether it is there.
    pub(crate) async fn hold(
        self: &Arc<Self>,
        session: &Arc<Session>,
        cred: &Cred,
        volume: VolumeId,
        file: (Ino, Ino),
    ) -> bool {
        match self.leases.of(self, session, volume) {
            Ok(leases) => leases.hold(self, cred, file).await,
            Err(_) => false,
        }
    }

    /// Somebody asks what became of an open file: from the second time on under the lease on its directory, so that it need not
    /// be asked again. Unlike [`Shared::hold`] it leaves a directory alone that was wanted back lately.
    pub(crate) async fn share_again(self: &Arc<Self>, session: &Arc<Session>, cred: &Cred, volume: VolumeId, dir: Ino) {
        if !self.options.read_leases {
            return;
        }
        let Ok(leases) = self.leases.of(self, session, volume) else { return };
        let pays = {
            let mut inner = leases.inner.lock();
            inner.may_share(dir, Instant::now()) && inner.reads.again(dir, For::News)
        };
        if pays {
            leases.share(self, cred, vec![dir]).await;
        }
    }

    /// For how long nobody else changes what was asked at `asked` about an inode that is leased with a directory, unless those
    /// who listen are told before.
    pub(crate) fn sure(&self, volume: VolumeId, (dir, ino): (Ino, Ino), asked: Instant) -> Duration {
        let leases = self.leases.find(volume).filter(|leases| !leases.session.ended());
        leases.map_or(Duration::ZERO, |leases| leases.inner.lock().sure((dir, ino), asked, Instant::now()))
    }

    /// The same of the name that an inode has in a directory.
    pub(crate) fn sure_of_name(&self, volume: VolumeId, dir: Ino, attr: &Attr, asked: Instant) -> Duration {
        let settled = attr.ctime.after(SETTLED) <= self.parts.clock.now();
        let leases = self.leases.find(volume).filter(|leases| !leases.session.ended());
        leases.map_or(Duration::ZERO, |leases| {
            leases.inner.lock().sure_of_name(dir, (attr, settled), asked, Instant::now())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{DIR, inner};
    use super::*;

    #[test]
    fn a_directory_is_not_listed_while_names_are_made_in_it() {
        let (mut inner, cred, mut now) = (inner(), Cred::root(), Instant::now());
        let query = Query::Lookup { parent: DIR, name: Name::parse("new").expect("a name") };
        for _ in 0..10 {
            assert!(matches!(inner.look(&cred, &query, now), Step::Away));
            inner.stirred.changed(DIR, now);
            now += Duration::from_millis(10);
        }
        assert_eq!(inner.reads.ahead.len(), 0);
        now += Duration::from_secs(1);
        assert!(matches!(inner.look(&cred, &query, now), Step::Away));
        assert_eq!(inner.reads.ahead.len(), 1, "whoever goes on looking wants to know all of them");
    }
}
