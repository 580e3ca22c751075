//! A leader's soft state about sessions: which are alive, and which still hold orphan (unlinked) inodes open.
//!
//! None of it survives a leader change. Before it reaps an inode, a new leader waits until every session in the records
//! has sent a keep-alive or lapsed. The table takes the time as an argument and has no side effects.

use std::collections::{BTreeMap, BTreeSet};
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
    orphans: BTreeSet<InodeKey>,
    /// The current page of orphans starts after this inode.
    after: Option<InodeKey>,
    /// When the current page was started.
    turn: Option<Instant>,
}

#[derive(Default)]
struct Session {
    seen: Option<Instant>,
    identity: Identity,
    asked: BTreeSet<InodeKey>,
    not_open: BTreeSet<InodeKey>,
    /// The session's watermark: it will create no first reference to a chunk with a lower counter.
    named_below: u64,
}

/// The actions that are due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Due {
    /// Orphan inodes that no session holds open.
    pub(crate) reap: Vec<InodeKey>,
    /// Expired sessions.
    pub(crate) end: Vec<SessionKey>,
}

impl SessionTable {
    /// Resets the table: this replica is the leader from `now`, or no longer if `None`.
    pub(crate) fn lead(&mut self, now: Option<Instant>) {
        *self = SessionTable { since: now, ..SessionTable::default() };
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

    /// Handles a keep-alive, which lists the queried inodes that the client does not have open. Returns the inodes to
    /// ask about next.
    pub(crate) fn keep_alive(&mut self, key: SessionKey, now: Instant, not_open: &[InodeKey]) -> Vec<InodeKey> {
        if self.since.is_none() {
            return Vec::new();
        }
        let session = self.sessions.entry(key).or_default();
        session.seen = Some(now);
        for inode in not_open {
            // Ignore unsolicited reports: they may predate the unlink.
            if session.asked.contains(inode) && self.orphans.contains(inode) {
                session.not_open.insert(*inode);
            }
        }
        session.asked = self.orphans.difference(&session.not_open).take(MAX_ASKED).copied().collect();
        session.asked.iter().copied().collect()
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
        if alone || found.is_empty() || now.saturating_duration_since(began) >= PAGE_DURATION {
            self.after = found.last().copied().filter(|_| !all);
            self.turn = Some(now);
        }
    }

    /// Reconciles the table with the sessions and orphans in the records, and returns what is due.
    pub(crate) fn due(&mut self, now: Instant, sessions: &[SessionKey], orphans: &[InodeKey]) -> Due {
        let Some(since) = self.since else { return Due::default() };
        self.orphans = orphans.iter().copied().collect();
        self.own.retain(|key| sessions.contains(key));
        let open: BTreeSet<SessionKey> = sessions.iter().filter(|key| !self.own.contains(key)).copied().collect();
        self.sessions.retain(|key, _| open.contains(key) || self.own.contains(key));
        let mut due = Due::default();
        let mut holders: Vec<Option<&BTreeSet<InodeKey>>> = Vec::new();
        for key in &open {
            let session = self.sessions.entry(*key).or_default();
            session.not_open.retain(|inode| self.orphans.contains(inode));
        }
        for key in &open {
            let session = self.sessions.get(key);
            let silent = now.saturating_duration_since(session.and_then(|session| session.seen).unwrap_or(since));
            if silent >= SESSION_TIMEOUT {
                due.end.push(*key);
            }
            if silent < LAPSE {
                holders.push(session.map(|session| &session.not_open));
            }
        }
        due.reap = self
            .orphans
            .iter()
            .filter(|inode| holders.iter().all(|not_open| not_open.is_some_and(|not_open| not_open.contains(inode))))
            .copied()
            .collect();
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SessionKey = (ClientId(1), SpaceId(1));
    const B: SessionKey = (ClientId(2), SpaceId(1));
    const FILE: InodeKey = (VolumeId(1), Ino(7));

    fn after(start: Instant, secs: u64) -> Instant {
        start + Duration::from_secs(secs)
    }

    #[test]
    fn an_orphan_is_reaped_when_every_session_reports_it_closed() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start));
        assert_eq!(table.keep_alive(A, start, &[]), []);
        assert_eq!(table.due(start, &[A, B], &[FILE]), Due::default());
        assert_eq!(table.keep_alive(A, after(start, 1), &[FILE]), [FILE], "an unsolicited report is ignored");
        assert_eq!(table.keep_alive(B, after(start, 1), &[]), [FILE]);
        assert_eq!(table.keep_alive(A, after(start, 2), &[FILE]), []);
        assert_eq!(table.due(after(start, 2), &[A, B], &[FILE]), Due::default(), "B holds it");
        assert_eq!(table.keep_alive(B, after(start, 3), &[]), [FILE], "and is asked again");
        assert_eq!(table.keep_alive(B, after(start, 4), &[FILE]), []);
        assert_eq!(table.due(after(start, 4), &[A, B], &[FILE]).reap, [FILE]);
        assert_eq!(table.due(after(start, 5), &[A, B], &[]), Due::default());
    }

    #[test]
    fn a_new_leader_waits_for_unheard_sessions_to_lapse() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start));
        assert_eq!(table.due(after(start, 59), &[A], &[FILE]), Due::default());
        assert_eq!(table.due(after(start, 60), &[A], &[FILE]).reap, [FILE], "A lapsed");
        assert_eq!(table.due(after(start, 3599), &[A], &[]), Due::default());
        assert_eq!(table.due(after(start, 3600), &[A], &[]).end, [A]);
        table.seen(A, after(start, 3600));
        assert_eq!(table.due(after(start, 3601), &[A], &[]), Due::default());
    }

    #[test]
    fn the_leaders_own_session_holds_no_orphans_and_never_expires() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start));
        assert_eq!(table.due(start, &[A], &[FILE]), Due::default());
        table.own(A);
        assert_eq!(table.due(start, &[A], &[FILE]).reap, [FILE]);
        assert_eq!(table.due(after(start, 10_000), &[A], &[]), Due::default());
        table.lead(None);
        table.own(A);
        table.lead(Some(after(start, 20_000)));
        assert_eq!(
            table.due(after(start, 20_000), &[A], &[FILE]),
            Due::default(),
            "ownership is reset with leadership"
        );
    }

    #[test]
    fn a_follower_takes_no_action() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start));
        table.lead(None);
        assert_eq!(table.due(after(start, 10_000), &[A], &[FILE]), Due::default());
        assert_eq!(table.keep_alive(A, start, &[FILE]), []);
    }

    #[test]
    fn long_open_orphans_do_not_starve_the_others() {
        let start = Instant::now();
        let mut table = SessionTable::default();
        table.lead(Some(start));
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
        table.lead(Some(start));
        assert_eq!(table.due(start, &[], &[FILE]).reap, [FILE]);
    }
}
