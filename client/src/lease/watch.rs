//! Directories that others keep changing while this client keeps looking: it *watches* them. The leader then gives notice of each
//! change instead of wanting the read lease back, and only what the change is about is put aside until it is over. Decides with the
//! time it is given.
//!
//! Each notice costs whoever changes something a round trip. So a directory is watched only for as long as somebody keeps asking
//! about it. How often does not say much: a kernel asks once after each change, and answers by itself until the next.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::Ino;
use weft_core::limits::MAX_WATCHED;
use weft_core::namespace::lease::{Change, Notice, NoticeId, Seen};

/// So many notices without a question between them end a watch.
const CREDIT: u32 = 64;
/// A watch ends when there was no notice for so long, and one that did not pay is not begun again before.
const QUIET: Duration = Duration::from_secs(8);
/// Notices remembered when they are over. Nothing is sure that was asked before the ones before them were.
const REMEMBERED: usize = 64;

/// See the module.
#[derive(Default)]
pub(super) struct Watches {
    dirs: BTreeMap<Ino, Watch>,
    open: BTreeMap<NoticeId, Open>,
    /// The last ones, each with when it was heard to be over.
    over: VecDeque<(Instant, Notice)>,
    forgotten: Option<Instant>,
}

struct Watch {
    /// Notices that are still welcome without a question; 0: it has ended.
    credit: u32,
    last: Instant,
}

struct Open {
    notice: Notice,
    change: Change,
    /// Whether all who go on believing answers have forgotten what it is about.
    heeded: bool,
    /// The watched directories that it is about.
    watched: Vec<Ino>,
}

impl Watches {
    /// A lease is taken again on a directory that changes. Whether the leader has to hear of something new.
    pub(super) fn begin(&mut self, dir: Ino, now: Instant) -> bool {
        let is_new = self.dirs.len() < MAX_WATCHED && !self.dirs.contains_key(&dir);
        if is_new {
            self.dirs.insert(dir, Watch { credit: CREDIT, last: now });
        }
        is_new
    }

    /// Somebody asks about a directory.
    pub(super) fn used(&mut self, dir: Ino) {
        if let Some(watch) = self.dirs.get_mut(&dir).filter(|watch| watch.credit > 0) {
            watch.credit = CREDIT;
        }
    }

    /// Whether notices are wanted for a directory.
    pub(super) fn has(&self, dir: Ino) -> bool {
        self.dirs.get(&dir).is_some_and(|watch| watch.credit > 0)
    }

    /// All for which they are wanted now.
    pub(super) fn dirs(&mut self, now: Instant) -> Vec<Ino> {
        self.dirs.retain(|_, watch| now.saturating_duration_since(watch.last) < QUIET);
        self.dirs.keys().copied().filter(|dir| self.has(*dir)).collect()
    }

    /// The notices that are not known to be over, in order, and whether each is heeded.
    pub(super) fn open(&self) -> Vec<(NoticeId, bool)> {
        self.open.iter().map(|(id, open)| (*id, open.heeded)).collect()
    }

    /// The leader says which notices are open: the others are over. Returns the new ones, and the watched directories that they
    /// are about.
    pub(super) fn hear(
        &mut self,
        seen: &mut Seen,
        notices: Vec<(NoticeId, Notice)>,
        now: Instant,
    ) -> (Vec<(NoticeId, Notice)>, Vec<Ino>) {
        for (_, open) in self.open.extract_if(.., |id, _| !notices.iter().any(|(still, _)| still == id)) {
            if !open.heeded {
                // That took too long, and the next ones would fare no better.
                self.dirs.extend(open.watched.iter().map(|dir| (*dir, Watch { credit: 0, last: now })));
            }
            seen.made(open.change);
            self.over.push_back((now, open.notice));
        }
        while self.over.len() > REMEMBERED {
            self.forgotten = self.over.pop_front().map(|(at, _)| at);
        }
        let new: Vec<_> = notices.into_iter().filter(|(id, _)| !self.open.contains_key(id)).collect();
        let mut stirred = Vec::new();
        for (id, notice) in &new {
            let homes: Vec<Ino> = notice.files.iter().filter_map(|file| seen.home(*file)).collect();
            // Where it is not known in which directory a file is, all may be to blame.
            let unknown = notice.dirs.is_empty() && homes.is_empty();
            let mut watched = Vec::new();
            for (dir, watch) in self.dirs.iter_mut().filter(|(_, watch)| watch.credit > 0) {
                if unknown || notice.dirs.contains(dir) || homes.contains(dir) {
                    *watch = Watch { credit: watch.credit - 1, last: now };
                    watched.push(*dir);
                }
            }
            stirred.extend(&watched);
            self.open.insert(*id, Open { notice: notice.clone(), change: seen.heed(notice), heeded: false, watched });
        }
        (new, stirred)
    }

    /// Nobody goes on believing what a notice is about.
    pub(super) fn heeded(&mut self, id: NoticeId) {
        self.open.entry(id).and_modify(|open| open.heeded = true);
    }

    /// Whether others are changing an inode, and wait for nothing here any more.
    pub(super) fn is_changing(&self, ino: Ino) -> bool {
        let about = || self.open.values().filter(|open| open.notice.is_about(ino));
        about().next().is_some() && about().all(|open| open.heeded)
    }

    /// Whether others may have changed an inode since `asked` though it was leased, or may do so now.
    pub(super) fn may_change(&self, ino: Ino, asked: Instant) -> bool {
        let since = self.over.iter().rev().take_while(|(at, _)| *at >= asked).map(|(_, notice)| notice);
        let mut notices = self.open.values().map(|open| &open.notice).chain(since);
        self.forgotten >= Some(asked) || notices.any(|notice| notice.is_about(ino))
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::{NodeId, SpaceId, VolumeId};

    use super::*;

    const DIR: Ino = Ino(7);
    const FILE: Ino = Ino(8);
    const MS: Duration = Duration::from_millis(1);

    fn notice(number: u64, files: &[Ino]) -> Vec<(NoticeId, Notice)> {
        vec![(NoticeId { term: 1, leader: NodeId(1), number }, Notice { dirs: vec![DIR], files: files.into() })]
    }

    fn heed(watches: &mut Watches, seen: &mut Seen, number: u64, now: Instant) {
        let (new, _) = watches.hear(seen, notice(number, &[]), now);
        new.into_iter().for_each(|(id, _)| watches.heeded(id));
    }

    fn watching() -> (Watches, Seen, Instant) {
        let (mut watches, now) = (Watches::default(), Instant::now());
        assert!(watches.begin(DIR, now));
        (watches, Seen::new(VolumeId(1), SpaceId(1)), now)
    }

    #[test]
    fn what_was_asked_before_a_notice_was_over_is_not_sure_of_what_that_is_about() {
        let (mut watches, mut seen, start) = watching();
        assert_eq!(watches.hear(&mut seen, notice(1, &[FILE]), start).0.len(), 1);
        assert!(watches.hear(&mut seen, notice(1, &[FILE]), start).0.is_empty(), "it is known already");
        assert!(watches.may_change(FILE, start + MS) && !watches.may_change(Ino(9), start));
        watches.hear(&mut seen, Vec::new(), start + 2 * MS);
        assert!(watches.may_change(FILE, start + MS) && !watches.may_change(FILE, start + 3 * MS));
        for number in 0..=REMEMBERED as u64 {
            watches.hear(&mut seen, notice(2 + number, &[]), start + 4 * MS);
        }
        assert!(watches.may_change(FILE, start + MS), "nor when that notice is forgotten");
        assert!(!watches.may_change(FILE, start + 3 * MS));
    }

    #[test]
    fn a_directory_is_watched_while_somebody_asks_about_it() {
        let (mut watches, mut seen, now) = watching();
        for number in 0..1000 {
            watches.used(DIR);
            heed(&mut watches, &mut seen, number, now);
        }
        assert_eq!(watches.dirs(now), [DIR]);
        for number in 1..CREDIT {
            assert!(watches.has(DIR));
            heed(&mut watches, &mut seen, number.into(), now);
        }
        assert!(watches.dirs(now).is_empty() && !watches.begin(DIR, now));
        assert!(watches.dirs(now + QUIET).is_empty() && watches.begin(DIR, now + QUIET));
    }

    #[test]
    fn a_watch_ends_when_a_notice_is_over_before_it_was_heeded() {
        let (mut watches, mut seen, now) = watching();
        heed(&mut watches, &mut seen, 1, now);
        watches.hear(&mut seen, notice(2, &[]), now);
        assert!(watches.has(DIR));
        watches.hear(&mut seen, Vec::new(), now);
        assert!(!watches.has(DIR) && !watches.begin(DIR, now));
    }
}
