//! How leases end. Whoever believes what was answered under one forgets it first, while the lease goes on: nothing that waits
//! for this client can then be what the forgetting waits for. After that nothing below it is answered here, what is held back is
//! sent, and the lease is given up behind it.
//!
//! A write lease that is in the way of this client itself becomes a read lease instead: what was told stays right, and nobody
//! need forget anything while the request waits that brought this about.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::{LEASE_MS, MAX_LEASES_AT_ONCE};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;

use super::{Inner, VolumeLeases};
use crate::client::Shared;
use crate::error::Result;
use crate::trial::Trial;

/// Leases on removed directories end together: so many, or when the first has waited for so long.
const MOST_GONE: usize = 16;
const GONE: Duration = Duration::from_secs(1);

impl Inner {
    /// Whether a lease is to end.
    pub(super) fn is_ending(&self, dir: Ino) -> bool {
        self.ending.contains(&dir) || self.closing.contains(&dir)
    }

    /// A lease is to end.
    pub(super) fn end(&mut self, dir: Ino) {
        if !self.closing.contains(&dir) && self.ending.insert(dir) {
            self.to_tell.push(dir);
        }
    }

    /// Somebody else wants a lease back.
    pub(super) fn wanted_back(&mut self, dir: Ino, now: Instant) {
        if self.is_ending(dir) {
            return;
        }
        self.stats.recalled += 1;
        if self.local.root_of(dir).is_none() {
            self.stirred.wanted(dir, now);
        }
        self.end(dir);
    }

    /// What is known under a lease is not so, or not for much longer: nothing is answered there.
    pub(super) fn lose(&mut self, dir: Ino) {
        let below = self.local.dirs_under(dir);
        self.to_tell.extend(below);
        self.to_tell.push(dir);
        self.lowering.remove(&dir);
        self.close(dir);
    }

    /// The same of the leases of many changes: each is looked through once, however many came under it.
    pub(super) fn lose_each(&mut self, roots: &[Ino]) {
        let roots: BTreeSet<Ino> = roots.iter().copied().collect();
        roots.into_iter().for_each(|root| self.lose(root));
    }

    /// From now on nothing is answered under a lease, and it is given up behind what is held back.
    pub(super) fn close(&mut self, dir: Ino) {
        if !broken::is(Variant::LeaseRemembered) {
            self.reads.give_up(dir);
            self.since.remove(&dir);
        }
        self.closing.insert(dir);
    }

    /// A write lease is in the way of this client itself.
    pub(super) fn lower(&mut self, root: Ino) {
        if self.local.root_of(root) != Some(root) || self.is_ending(root) {
            return;
        }
        if self.reads.has_room(self.local.dirs_under(root).len()) {
            self.lowering.insert(root);
            self.closing.insert(root);
        } else {
            self.end(root);
        }
    }

    /// A write lease is a read lease now, and so are those that were `taken` of the directories in it. Where it was held until now,
    /// nobody else changed anything since it began.
    fn lowered(&mut self, root: Ino, dirs: Vec<Ino>, taken: &BTreeSet<Ino>, was_held: bool, now: Instant) {
        let since = self.since.get(&root).copied().filter(|_| was_held).unwrap_or(now);
        self.ended(root);
        for dir in dirs {
            self.reads.give_up(dir);
            self.since.remove(&dir);
            let goes_on = taken.contains(&dir);
            // Unless it is wanted back already: then it would be kept beyond its end.
            if goes_on && !self.is_ending(dir) {
                self.keep(dir, since);
            }
            if !goes_on || !was_held {
                self.to_tell.push(dir);
            }
        }
    }

    /// A directory was removed that has a write lease. Nobody can want that any more but who has a file open that was in there, so
    /// it ends later, with those of others.
    pub(super) fn removed(&mut self, dir: Ino, now: Instant) {
        self.local.give_up(dir);
        self.reads.give_up(dir);
        self.since.remove(&dir);
        self.held_until.remove(&dir);
        self.lowering.remove(&dir);
        self.gone.insert(dir, now);
    }

    /// How long the leases on removed directories may still wait for others; `None`: there are none that wait.
    pub(super) fn gone_for(&self, now: Instant) -> Option<Duration> {
        let waiting = self.gone.iter().filter(|(dir, _)| !self.is_ending(**dir));
        let (count, oldest) = waiting.fold((0, now), |(count, oldest), (_, since)| (count + 1, oldest.min(*since)));
        match count {
            0 => None,
            MOST_GONE.. => Some(Duration::ZERO),
            _ => Some(GONE.saturating_sub(now.saturating_duration_since(oldest))),
        }
    }

    /// Ends them once they have waited for long, or are many.
    pub(super) fn let_go(&mut self, now: Instant) {
        if self.gone_for(now) == Some(Duration::ZERO) {
            let gone: Vec<Ino> = self.gone.keys().copied().collect();
            gone.into_iter().for_each(|dir| self.end(dir));
        }
    }

    /// A lease is no more.
    pub(super) fn ended(&mut self, dir: Ino) {
        if self.local.is_adopted(dir) {
            self.stirred.rest(dir, Instant::now());
        }
        if self.local.root_of(dir) == Some(dir) {
            self.local.give_up(dir);
        }
        self.held_until.remove(&dir);
        self.since.remove(&dir);
        self.closing.remove(&dir);
        self.lowering.remove(&dir);
        self.leaving.remove(&dir);
        self.gone.remove(&dir);
    }
}

impl VolumeLeases {
    /// Has forgotten what was told under leases that end, and closes them then.
    pub(super) fn tell(self: &Arc<Self>) {
        let (dirs, told, removed) = {
            let mut inner = self.inner.lock();
            let dirs = std::mem::take(&mut inner.to_tell);
            if dirs.is_empty() {
                return;
            }
            let below = dirs.iter().flat_map(|dir| inner.local.dirs_under(*dir));
            let told: BTreeSet<Ino> = below.chain(dirs.iter().copied()).collect();
            let removed: Vec<Ino> = told.iter().copied().filter(|dir| inner.gone.contains_key(dir)).collect();
            (dirs, told.into_iter().collect::<Vec<Ino>>(), removed)
        };
        match self.listeners.tell(self.volume, &told, &removed) {
            Some(forgotten) => {
                let leases = self.clone();
                tokio::spawn(async move {
                    forgotten.await;
                    leases.forgotten(&dirs);
                });
            }
            None => self.forgotten(&dirs),
        }
    }

    fn forgotten(&self, dirs: &[Ino]) {
        let mut inner = self.inner.lock();
        for dir in dirs {
            if inner.ending.remove(dir) {
                inner.close(*dir);
            }
        }
        drop(inner);
        self.changed.notify_waiters();
        self.work.notify_one();
    }

    /// Ends write leases that are in the way of this client itself, after what is held back.
    pub(super) async fn step_aside(&self, shared: &Shared, roots: Vec<Ino>) -> Result<()> {
        {
            let mut inner = self.inner.lock();
            roots.iter().for_each(|root| inner.lower(*root));
        }
        self.work.notify_one();
        self.until(shared, |inner| !roots.iter().any(|root| inner.is_ending(*root))).await
    }

    /// Makes a read lease of a write lease under which nothing is held back any more, and others of the directories in it: of
    /// so many at a time as one entry takes.
    pub(super) async fn share_own(&self, shared: &Shared, root: Ino, trial: &mut Trial) {
        let (mut dirs, held_until) = {
            let inner = self.inner.lock();
            (inner.local.dirs_under(root), inner.held_until.get(&root).copied())
        };
        // The leased one comes last: until then nobody else gets to those in it.
        dirs.retain(|dir| *dir != root);
        dirs.push(root);
        let (mut taken, mut answered): (BTreeSet<Ino>, Option<(u64, Instant)>) = (BTreeSet::new(), None);
        for some in dirs.chunks(MAX_LEASES_AT_ONCE) {
            let (sent, op) = (Instant::now(), Op::Share { dirs: some.to_vec() });
            match shared.apply_in_trial(&self.session, &Cred::root(), self.volume, &op, trial).await {
                // Where all were lost since the first of them, those are gone too.
                Ok(Outcome::Shared { dirs, lost }) if answered.is_none_or(|(before, _)| before == lost) => {
                    taken.extend(dirs);
                    answered = Some((lost, sent + Duration::from_millis(LEASE_MS.into())));
                }
                _ => break,
            }
        }
        let mut inner = self.inner.lock();
        let is_shared = taken.contains(&root) && answered.is_some_and(|(lost, until)| inner.heard(lost, until));
        if is_shared {
            // What was heard meanwhile does not count: it may be about the new lease.
            let now = Instant::now();
            inner.lowered(root, dirs, &taken, held_until.is_some_and(|until| now < until), now);
        } else {
            tracing::debug!(volume = %self.volume, %root, "no read lease for a write lease");
            inner.leaving.remove(&root);
            // It may have become one: nothing is answered there any more, and it is given up when all have forgotten, with those
            // that were taken of the directories in it.
            inner.lose(root);
            inner.ending.insert(root);
            taken.into_iter().for_each(|dir| inner.end(dir));
        }
        drop(inner);
        self.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{DIR, inner};
    use super::*;

    #[test]
    fn what_is_wanted_back_before_it_is_known_to_be_shared_is_not_kept() {
        let (mut inner, now) = (inner(), Instant::now());
        let (kept, wanted) = (Ino(8), Ino(9));
        // Others found it as soon as the group had it shared, and the answer that says so came later than their wish.
        inner.close(wanted);
        inner.lowered(DIR, vec![kept, wanted, DIR], &BTreeSet::from([kept, wanted, DIR]), true, now);
        assert_eq!([kept, wanted, DIR].map(|dir| inner.reads.seen.has(dir)), [true, false, true]);
        assert!(inner.is_ending(wanted) && inner.to_tell.is_empty());
    }
}
