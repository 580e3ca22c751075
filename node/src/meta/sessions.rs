//! A leader's soft state about sessions: which are alive, and which still hold orphan (unlinked) inodes open.
//!
//! None of it survives a leader change. Before it reaps an inode, a new leader waits until every session in the records
//! has sent a keep-alive or lapsed. The table takes the time as an argument and has no side effects.
//!
//! The orphans that a pass finds first belong to a new *round*. A session answers for all of them at once, by listing the
//! inodes that it has open. An older client, or one with very many, is asked about each orphan.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{ClientId, Ino, SpaceId, VolumeId};

use super::session_admin::Identity;

/// Identifies a session within a group.
pub(crate) type SessionKey = (ClientId, SpaceId);
/// Identifies an inode within a group.
pub(crate) type InodeKey = (VolumeId, Ino);

/// A session that has been silent for this long no longer keeps orphans alive.
pub(crate) const LAPSE: Duration = Duration::from_secs(60);
/// A session that has been silent for this long is ended.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(3600);
/// When the orphans exceed one page, how long each page is worked on. By then every session has reported on them or has
/// lapsed.
const PAGE_DURATION: Duration = LAPSE;
/// Maximum inodes asked about in one keep-alive reply.
pub(crate) const MAX_ASKED: usize = 8192;

/// A leader's state about its group's sessions.
#[derive(Default)]
pub(crate) struct SessionTable {
    /// The start of this replica's current leadership.
    since: Option<Instant>,
    sessions: BTreeMap<SessionKey, Session>,
    /// The leader's own sessions. They hold nothing open and never expire.
    own: BTreeSet<SessionKey>,
    /// Each with its round.
    orphans: BTreeMap<InodeKey, (Orphan, u64)>,
    /// The rounds of this leadership. They begin at an arbitrary number, so no answer to another leader counts.
    rounds: Range<u64>,
    /// The last round with an orphan in each space.
    latest: BTreeMap<SpaceId, u64>,
    /// The current page of orphans starts after this inode.
    after: Option<InodeKey>,
    /// When the current page was started.
    turn: Option<Instant>,
    /// Some orphans are not on the current page.
    is_paged: bool,
}

/// An inode without a name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Orphan {
    pub(crate) inode: InodeKey,
    pub(crate) space: SpaceId,
    /// A temporary file may be linked, opened and unlinked between two passes. It is then another orphan.
    pub(crate) was_named: bool,
}

#[derive(Default)]
struct Session {
    seen: Option<Instant>,
    identity: Identity,
    /// Of the orphans up to this round, it holds only `open`.
    answered: u64,
    open: BTreeSet<InodeKey>,
    asked: BTreeSet<InodeKey>,
    not_open: BTreeSet<InodeKey>,
    /// The session's watermark: it will create no first reference to a chunk with a lower counter.
    named_below: u64,
}

/// The live sessions of a space.
struct Holders<'a> {
    /// The lowest round that those with only lists of open inodes have answered.
    answered: u64,
    open: BTreeSet<InodeKey>,
    others: Vec<&'a Session>,
}

impl<'a> Holders<'a> {
    fn new() -> Holders<'a> {
        Holders { answered: u64::MAX, open: BTreeSet::new(), others: Vec::new() }
    }

    fn add(&mut self, session: &'a Session) {
        if session.not_open.is_empty() {
            self.answered = self.answered.min(session.answered);
            self.open.extend(&session.open);
        } else {
            self.others.push(session);
        }
    }

    fn have_closed(&self, inode: &InodeKey, round: u64) -> bool {
        let has_closed = |session: &&Session| {
            session.not_open.contains(inode) || round <= session.answered && !session.open.contains(inode)
        };
        round <= self.answered && !self.open.contains(inode) && self.others.iter().all(has_closed)
    }
}

/// The actions that are due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Due {
    /// Orphan inodes that no session holds open.
    pub(crate) reap: Vec<InodeKey>,
    /// Inodes that may be open, and may have been in a directory of `reap`.
    pub(crate) held: BTreeSet<InodeKey>,
    /// Expired sessions.
    pub(crate) end: Vec<SessionKey>,
}

impl SessionTable {
    /// Resets the table: this replica is the leader from `now`, or no longer if `None`. `nonce` must be far from
    /// those of earlier leaders.
    pub(crate) fn lead(&mut self, now: Option<Instant>, nonce: u64) {
        let first = nonce / 2 + 1;
        *self = SessionTable { since: now, rounds: first..first, ..SessionTable::default() };
    }

    /// Records activity of a session.
    pub(crate) fn seen(&mut self, key: SessionKey, now: Instant) {
        if self.since.is_some() {
            self.sessions.entry(key).or_default().seen = Some(now);
        }
    }

    /// Records who uses a session.
    pub(super) fn identify(&mut self, key: SessionKey, identity: Identity) {
        if self.since.is_some() {
            self.sessions.entry(key).or_default().identity = identity;
        }
    }

    /// Who uses a session, as far as this leader knows.
    pub(crate) fn identity(&self, key: SessionKey) -> Identity {
        self.sessions.get(&key).map(|session| session.identity.clone()).unwrap_or_default()
    }

    /// The id that a session's client has in all spaces, even after some of its sessions were replaced.
    pub(super) fn first_client(&self, key: SessionKey) -> ClientId {
        self.sessions.get(&key).and_then(|session| session.identity.first_client).unwrap_or(key.0)
    }

    /// How long this leader has not heard from a session.
    pub(super) fn idle(&self, key: SessionKey, now: Instant) -> Duration {
        let seen = self.sessions.get(&key).and_then(|session| session.seen).or(self.since);
        now.saturating_duration_since(seen.unwrap_or(now))
    }

    /// Whether a session is the leader's own.
    pub(super) fn is_own(&self, key: SessionKey) -> bool {
        self.own.contains(&key)
    }

    /// Raises a session's watermark: it will create no first reference to a chunk below `counter`.
    pub(crate) fn named_below(&mut self, key: SessionKey, counter: u64) {
        if self.since.is_some() {
            let session = self.sessions.entry(key).or_default();
            session.named_below = session.named_below.max(counter);
        }
    }

    /// A session's watermark, or 0 if it has reported none.
    pub(crate) fn watermark(&self, key: SessionKey) -> u64 {
        self.sessions.get(&key).map_or(0, |session| session.named_below)
    }

    /// Marks a session as the leader's own.
    pub(crate) fn own(&mut self, key: SessionKey) {
        if self.since.is_some() {
            self.own.insert(key);
        }
    }

    /// Handles a keep-alive, which lists the queried inodes that the client does not have open.
    pub(crate) fn keep_alive(&mut self, key: SessionKey, now: Instant, not_open: &[InodeKey]) {
        if self.since.is_none() {
            return;
        }
        let session = self.sessions.entry(key).or_default();
        session.seen = Some(now);
        for inode in not_open {
            // Ignore unsolicited reports: they may predate the unlink.
            if session.asked.contains(inode) && self.orphans.contains_key(inode) {
                session.not_open.insert(*inode);
            }
        }
    }

    /// The inodes to ask a session about next.
    pub(crate) fn ask(&mut self, key: SessionKey) -> Vec<InodeKey> {
        let Some(session) = self.sessions.get_mut(&key) else { return Vec::new() };
        let own = self.orphans.iter().filter(|(_, (orphan, _))| orphan.space == key.1).map(|(inode, _)| *inode);
        session.asked = own.filter(|inode| !session.not_open.contains(inode)).take(MAX_ASKED).collect();
        session.asked.iter().copied().collect()
    }

    /// Records the inodes that a session had open after it was told a round. Returns the round to tell it next, if any.
    pub(crate) fn note_open(&mut self, key: SessionKey, round: u64, open: &[InodeKey]) -> Option<u64> {
        let session = self.sessions.get_mut(&key)?;
        if self.rounds.contains(&round) {
            session.answered = round;
            let may_be_orphan = |inode: &&InodeKey| self.is_paged || self.orphans.contains_key(inode);
            session.open = open.iter().filter(may_be_orphan).copied().collect();
        }

        let latest = *self.latest.get(&key.1)?;
        (session.answered < latest || !session.open.is_empty()).then_some(latest)
    }

    /// The orphan after which the next pass starts.
    pub(crate) fn after(&self) -> Option<InodeKey> {
        self.after
    }

    /// Records the page of orphans that a pass found; `all` means that it is the last page. Pages rotate, so that
    /// long-open orphans do not starve the others.
    pub(crate) fn rotate_pages(&mut self, now: Instant, found: &[InodeKey], all: bool) {
        let began = *self.turn.get_or_insert(now);
        let alone = all && self.after.is_none();
        self.is_paged = !alone;
        if alone || found.is_empty() || now.saturating_duration_since(began) >= PAGE_DURATION {
            self.after = found.last().copied().filter(|_| !all);
            self.turn = Some(now);
        }
    }

    /// Reconciles the table with the sessions and orphans in the records, and returns what is due.
    pub(crate) fn due(&mut self, now: Instant, sessions: &[SessionKey], orphans: &[Orphan]) -> Due {
        let Some(since) = self.since else { return Due::default() };
        let round = self.begin_round(orphans);

        self.own.retain(|key| sessions.contains(key));
        let open: BTreeSet<SessionKey> = sessions.iter().filter(|key| !self.own.contains(key)).copied().collect();
        self.sessions.retain(|key, _| open.contains(key) || self.own.contains(key));
        for key in &open {
            let session = self.sessions.entry(*key).or_default();
            let is_known = |inode: &InodeKey| self.orphans.get(inode).is_some_and(|(_, first)| *first < round);
            session.asked.retain(is_known);
            session.not_open.retain(is_known);
        }

        let mut due = Due::default();
        let mut holders: BTreeMap<SpaceId, Holders<'_>> = BTreeMap::new();
        for (key, session) in self.sessions.iter().filter(|(key, _)| open.contains(key)) {
            let silent = now.saturating_duration_since(session.seen.unwrap_or(since));
            if silent >= SESSION_TIMEOUT {
                due.end.push(*key);
            }
            if silent < LAPSE {
                holders.entry(key.1).or_insert_with(Holders::new).add(session);
            }
        }

        let mut kept = Vec::new();
        let mut newest_reaped = None;
        for (inode, (orphan, round)) in &self.orphans {
            if holders.get(&orphan.space).is_none_or(|holders| holders.have_closed(inode, *round)) {
                due.reap.push(*inode);
                newest_reaped = newest_reaped.max(Some(*round));
            } else {
                kept.push((*inode, *round));
            }
        }

        // A file is unlinked before its directory is removed, so it is of no later round.
        if let Some(newest) = newest_reaped {
            due.held.extend(kept.into_iter().filter(|(_, round)| *round <= newest).map(|(inode, _)| inode));
            due.held.extend(holders.values().flat_map(|holders| &holders.open));
        }
        due
    }

    fn begin_round(&mut self, found: &[Orphan]) -> u64 {
        let round = self.rounds.end;
        self.rounds.end += 1;

        let known = std::mem::take(&mut self.orphans);
        self.latest.clear();
        for orphan in found {
            let first =
                known.get(&orphan.inode).filter(|(known, _)| known == orphan).map_or(round, |(_, first)| *first);
            self.orphans.insert(orphan.inode, (*orphan, first));

            let latest = self.latest.entry(orphan.space).or_default();
            *latest = first.max(*latest);
        }
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SessionKey = (ClientId(1), SpaceId(1));
    const B: SessionKey = (ClientId(2), SpaceId(1));
    const FILE: InodeKey = (VolumeId(1), Ino(7));
    const ORPHAN: Orphan = Orphan { inode: FILE, space: SpaceId(1), was_named: true };

    impl SessionTable {
        fn exchange(&mut self, key: SessionKey, now: Instant, not_open: &[InodeKey]) -> Vec<InodeKey> {
            self.keep_alive(key, now, not_open);
            self.ask(key)
        }
    }

    fn after(start: Instant, secs: u64) -> Instant {
        start + Duration::from_secs(secs)
    }

    #[test]
    fn an_orphan_is_reaped_when_every_session_reports_it_closed() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start), 0);
        assert_eq!(table.exchange(A, start, &[]), []);
        assert_eq!(table.due(start, &[A, B], &[ORPHAN]), Due::default());
        assert_eq!(table.exchange(A, after(start, 1), &[FILE]), [FILE], "an unsolicited report is ignored");
        assert_eq!(table.exchange(B, after(start, 1), &[]), [FILE]);
        assert_eq!(table.exchange(A, after(start, 2), &[FILE]), []);
        assert_eq!(table.due(after(start, 2), &[A, B], &[ORPHAN]), Due::default(), "B holds it");
        assert_eq!(table.exchange(B, after(start, 3), &[]), [FILE], "and is asked again");
        assert_eq!(table.exchange(B, after(start, 4), &[FILE]), []);
        assert_eq!(table.due(after(start, 4), &[A, B], &[ORPHAN]).reap, [FILE]);
        assert_eq!(table.due(after(start, 5), &[A, B], &[]), Due::default());
    }

    #[test]
    fn an_open_file_on_another_page_is_held() {
        let now = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(now), 0);
        let dir = Orphan { inode: (VolumeId(1), Ino(2)), ..ORPHAN };
        table.rotate_pages(now, &[dir.inode], false);
        table.due(now, &[A], &[dir]);

        let round = table.note_open(A, 0, &[]).expect("a round");
        table.note_open(A, round, &[FILE]);
        assert_eq!(table.due(now, &[A], &[dir]), Due { reap: vec![dir.inode], held: [FILE].into(), end: Vec::new() });
    }

    #[test]
    fn one_list_of_open_inodes_answers_for_all_earlier_orphans() {
        let now = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(now), 100);
        let [closed, later] = [8, 9].map(|ino| Orphan { inode: (VolumeId(1), Ino(ino)), ..ORPHAN });
        assert_eq!(table.due(now, &[A, B], &[ORPHAN, closed]).reap, []);

        let round = table.note_open(A, 0, &[]).expect("a round");
        assert_eq!(table.due(now, &[A, B], &[ORPHAN, closed, later]).reap, []);
        assert_eq!(table.note_open(A, round, &[FILE]), Some(round + 1));
        for foreign in [round - 1, round + 5] {
            table.note_open(B, foreign, &[]);
        }
        assert_eq!(table.due(now, &[A, B], &[ORPHAN, closed, later]).reap, [], "B has answered another leader");

        // An older client.
        let asked = table.ask(B);
        table.keep_alive(B, now, &asked);
        assert_eq!(table.due(now, &[A, B], &[ORPHAN, closed, later]).reap, [closed.inode]);

        assert_eq!(table.note_open(A, round + 1, &[FILE]), Some(round + 1), "it is asked until it closes the file");
        assert_eq!(table.due(now, &[A, B], &[ORPHAN, later]).reap, [later.inode]);
        assert_eq!(table.note_open(A, round + 1, &[]), None);
        assert_eq!(table.due(now, &[A, B], &[ORPHAN]).reap, [FILE]);
    }

    #[test]
    fn an_answer_about_a_temporary_file_does_not_outlast_its_link() {
        let now = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(now), 0);
        table.due(now, &[A, B], &[Orphan { was_named: false, ..ORPHAN }]);

        let round = table.note_open(A, 0, &[]).expect("a round");
        table.note_open(A, round, &[]);
        assert_eq!(table.ask(B), [FILE]);
        table.keep_alive(B, now, &[FILE]);

        assert_eq!(table.due(now, &[A, B], &[ORPHAN]).reap, []);
        assert_eq!(table.note_open(A, round, &[]), Some(round + 1));
        assert_eq!(table.exchange(B, now, &[FILE]), [FILE]);
    }

    #[test]
    fn a_session_of_another_space_is_neither_asked_nor_awaited() {
        let now = Instant::now();
        let other = (ClientId(3), SpaceId(2));
        let mut table = SessionTable::default();
        table.lead(Some(now), 0);

        assert_eq!(table.due(now, &[other], &[ORPHAN]).reap, [FILE]);
        assert_eq!(table.ask(other), []);
        assert_eq!(table.note_open(other, 0, &[]), None);
    }

    #[test]
    fn a_new_leader_waits_for_unheard_sessions_to_lapse() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start), 0);
        assert_eq!(table.due(after(start, 59), &[A], &[ORPHAN]), Due::default());
        assert_eq!(table.due(after(start, 60), &[A], &[ORPHAN]).reap, [FILE], "A lapsed");
        assert_eq!(table.due(after(start, 3599), &[A], &[]), Due::default());
        assert_eq!(table.due(after(start, 3600), &[A], &[]).end, [A]);
        table.seen(A, after(start, 3600));
        assert_eq!(table.due(after(start, 3601), &[A], &[]), Due::default());
    }

    #[test]
    fn the_leaders_own_session_holds_no_orphans_and_never_expires() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start), 0);
        assert_eq!(table.due(start, &[A], &[ORPHAN]), Due::default());
        table.own(A);
        assert_eq!(table.due(start, &[A], &[ORPHAN]).reap, [FILE]);
        assert_eq!(table.due(after(start, 10_000), &[A], &[]), Due::default());
        table.lead(None, 0);
        table.own(A);
        table.lead(Some(after(start, 20_000)), 0);
        assert_eq!(
            table.due(after(start, 20_000), &[A], &[ORPHAN]),
            Due::default(),
            "ownership is reset with leadership"
        );
    }

    #[test]
    fn a_follower_takes_no_action() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start), 0);
        table.lead(None, 0);
        assert_eq!(table.due(after(start, 10_000), &[A], &[ORPHAN]), Due::default());
        assert_eq!(table.exchange(A, start, &[FILE]), []);
    }

    #[test]
    fn long_open_orphans_do_not_starve_the_others() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start), 0);
        let pages = [1, 2].map(|volume| [(VolumeId(volume), Ino(7))]);
        let mut check = |secs, found: &[InodeKey], all| {
            table.rotate_pages(after(start, secs), found, all);
            table.after()
        };
        assert_eq!(check(100, &pages[0], true), None, "there are no others");
        assert_eq!([101, 159].map(|secs| check(secs, &pages[0], false)), [None; 2]);
        assert_eq!(check(160, &pages[0], false), Some(pages[0][0]));
        assert_eq!(check(161, &pages[1], false), Some(pages[0][0]), "the next page gets the same time");
        assert_eq!(check(220, &pages[1], false), Some(pages[1][0]));
        assert_eq!(check(221, &[], true), None, "the cursor wraps around");
        assert_eq!(check(281, &pages[0], false), Some(pages[0][0]));
        assert_eq!([282, 341].map(|secs| check(secs, &pages[1], true)), [Some(pages[0][0]), None]);
    }

    #[test]
    fn without_sessions_an_orphan_is_reaped_at_once() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start), 0);
        assert_eq!(table.due(start, &[], &[ORPHAN]).reap, [FILE]);
    }
}
