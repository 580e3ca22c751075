//! Acquiring write leases: choosing the directories, and loading their existing entries.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::limits::{LEASE_MS, MAX_READDIR};
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::lease::{Budget, Room};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, ListedEntry, Query};
use weft_core::refusal::Refusal;

use super::request::{changed_in, parent_of_new};
use super::state::LeaseState;
use super::{Inner, VolumeLeases};
use crate::client::Shared;
use crate::error::Error;
use crate::meta::Failed;

/// Limit on the newly created directories remembered as candidates for a lease.
const MAX_FRESH_DIRS: usize = 256;
/// How long after creating a directory the client is expected to create entries in it.
const NEW_DIR_AGE: Duration = Duration::from_secs(1);
/// Inode numbers reserved with a lease, and in a refill when few are left.
const INITIAL_INODES: u32 = 256;
const REFILL_INODES: u32 = 8192;
/// The quota that is asked for with a lease, and when half of that is used.
const INITIAL_ROOM: Room = Room { bytes: 128 << 20, inodes: 2048 };
const REFILL_ROOM: Room = Room { bytes: 1 << 30, inodes: 16_384 };
/// How long leasing an existing directory waits for the direct mutations in flight to finish.
pub(super) const QUIESCE_WAIT: Duration = Duration::from_millis(50);

impl VolumeLeases {
    /// Reserves more inode numbers and more quota in the background, before they run out.
    pub(super) fn refill(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred) {
        let root = {
            let mut inner = self.inner.lock();
            let mut short: Vec<Ino> = inner.local.short_of_room().collect();
            short.retain(|root| !inner.has_given_back(*root));
            if inner.few_numbers() {
                short.extend(inner.local.roots());
            }

            let root = short.into_iter().find(|root| !inner.is_ending(*root));
            root.filter(|_| inner.writes.acquiring.is_empty())
        };

        if let Some(root) = root {
            let leases = self.clone();
            let shared = shared.clone();
            let cred = cred.clone();
            tokio::spawn(async move { leases.acquire_write(&shared, &cred, root).await });
        }
    }

    /// Acquires a write lease, or more inode numbers, for a caller that mutates `dir`. If the lease is denied, or
    /// `cred` may not list the directory, its mutations keep going to the server.
    pub(super) async fn acquire_write(self: &Arc<Self>, shared: &Arc<Shared>, cred: &Cred, dir: Ino) {
        let _alone = self.acquiring.lock().await;
        let adopts = {
            let inner = self.inner.lock();
            inner.local.root_of(dir) != Some(dir) && !inner.is_fresh(dir)
        };
        let still = match adopts {
            true => tokio::time::timeout(QUIESCE_WAIT, self.direct.write()).await.map(Some),
            false => Ok(None),
        };

        let (sent, numbers, more, reserves) = {
            let mut inner = self.inner.lock();
            let more = inner.local.root_of(dir) == Some(dir);
            let needed = match adopts {
                // The request at the server must not find a new reservation in its way.
                _ if more && inner.writes.busy.contains(&dir) && inner.local.budget(dir).is_some() => false,
                _ if more => inner.few_numbers() || inner.local.short_of_room().any(|root| root == dir),
                true => inner.is_worth_leasing(dir, false, Instant::now()),
                false => inner.is_fresh(dir),
            };

            let ends = match more {
                true => inner.states.get(dir).is_closed(),
                // A read lease in flight would replace this one.
                false => inner.is_ending(dir) || inner.reads.acquiring.contains(&dir),
            };
            if !needed || ends {
                return;
            }
            if still.is_err() {
                inner.contention.back_off(dir, Instant::now());
                return;
            }

            inner.writes.acquiring.insert(dir);
            let numbers = match (more, inner.few_numbers()) {
                (true, true) => REFILL_INODES,
                (false, true) => INITIAL_INODES,
                (_, false) => 1,
            };
            let reserves = if more { inner.local.budget(dir).is_some() } else { inner.writes.has_quota };
            (Instant::now(), numbers, more, reserves)
        };

        let (taken, room) = self.ask_for_lease(shared, dir, numbers, more, reserves).await;
        // The size of a directory may not have been known before.
        let premature = match &taken {
            Ok(Outcome::Leased { dir: attr, .. }) if adopts => {
                !self.inner.lock().contention.repays_listing(dir, attr.size, Instant::now())
            }
            _ => false,
        };

        let entries = match &taken {
            _ if premature => None,
            Ok(Outcome::Leased { dir: attr, .. }) if adopts && attr.size > 0 => {
                self.list_leased(shared, cred, dir).await.map(|(_, entries)| entries)
            }
            _ => Some(Vec::new()),
        };

        {
            let mut inner = self.inner.lock();
            inner.writes.acquiring.remove(&dir);
            inner.writes.fresh.retain(|(fresh, _)| *fresh != dir);
            match taken {
                Ok(Outcome::Leased { first, dir: attr, now }) => {
                    let now_here = Instant::now();
                    inner.writes.expiry.entry(dir).or_insert(sent + Duration::from_millis(LEASE_MS.into()));

                    let known = inner.local.root_of(dir) == Some(dir);
                    // If the lease is already recalled, the cache would outlive it.
                    if !known && !inner.states.get(dir).is_closed() {
                        inner.cache_under_write_lease(dir, now_here);
                    }

                    inner.local.lease(&attr, first, numbers);
                    room.into_iter().for_each(|room| inner.local.reserve(dir, room));
                    inner.writes.has_quota = room.is_some();

                    let all = |entries: &Vec<ListedEntry>| entries.len() as u64 == attr.size;
                    let adopted = match entries.filter(all) {
                        _ if known || attr.size == 0 => true,
                        Some(entries) => inner.local.adopt(dir, &entries),
                        None => false,
                    };
                    if !adopted {
                        if !premature {
                            inner.contention.back_off(dir, now_here);
                        }
                        inner.begin_downgrade(dir);
                        // The local listing is incomplete, so stop serving even if the lease cannot be downgraded.
                        inner.states.apply(dir, LeaseState::close);
                    }

                    // The estimate lags the group's time by the reply's latency, and never precedes a timestamp already
                    // issued.
                    inner.clock.set(now, sent, now_here);
                    inner.stats.taken += 1;
                }
                Ok(_) => {}
                Err(Failed { error, .. }) => {
                    tracing::debug!(volume = %self.volume, %dir, %error, "could not acquire a write lease");
                    inner.contention.back_off(dir, Instant::now());
                    // Nothing can be created locally without more inode numbers, so fall back to the server.
                    inner.begin_downgrade(dir);
                }
            }
        }

        self.start_renewal(shared);
        self.changed.notify_waiters();
        // The lease may already be recalled.
        self.wake_write_back.notify_one();
    }

    /// Asks for a lease, with a reservation if the volume has a quota. `reserves` is the guess that it does; a new
    /// lease that is refused is asked for once in the other way.
    async fn ask_for_lease(
        &self,
        shared: &Shared,
        dir: Ino,
        numbers: u32,
        more: bool,
        reserves: bool,
    ) -> (Result<Outcome, Failed>, Option<Room>) {
        let cred = Cred::root();
        let room = if more { REFILL_ROOM } else { INITIAL_ROOM };
        let op = |reserves| if reserves { Op::Reserve { dir, numbers, room } } else { Op::Lease { dir, numbers } };

        let mut taken = shared.apply_at_server(&self.session, &cred, self.volume, &op(reserves)).await;
        if !more && matches!(&taken, Err(Failed { error: Error::Refused(Refusal::Unsupported { .. }), .. })) {
            taken = shared.apply_at_server(&self.session, &cred, self.volume, &op(!reserves)).await;
        }

        match taken {
            Ok(Outcome::Reserved { first, dir, now, room }) => (Ok(Outcome::Leased { first, dir, now }), Some(*room)),
            taken => (taken, None),
        }
    }

    /// Returns the quota that busy leases have reserved, once their queued mutations are sent. A request under them
    /// could otherwise wait for their recall, which waits for that request.
    pub(super) async fn give_back_room(&self, shared: &Shared, roots: &[Ino]) -> crate::Result<()> {
        for &dir in roots {
            if self.inner.lock().local.budget(dir).is_some() {
                let _alone = self.acquiring.lock().await;
                if self.inner.lock().local.budget(dir).is_some_and(Budget::give_back) {
                    let op = Op::Reserve { dir, numbers: 1, room: Room::default() };
                    shared.apply_at_server(&self.session, &Cred::root(), self.volume, &op).await?;
                }
            }
        }
        Ok(())
    }

    /// The attributes and entries of a directory that was just leased, from the cache if it had a read lease. Returns
    /// `None` on failure.
    pub(super) async fn list_leased(&self, shared: &Shared, cred: &Cred, dir: Ino) -> Option<(Attr, Vec<ListedEntry>)> {
        let mut all: Vec<ListedEntry> = Vec::new();
        loop {
            let after = all.last().map(|entry| entry.name.clone());
            let page = Query::Readdir { dir, after, limit: MAX_READDIR, with_attrs: true };

            let cached = {
                let mut inner = self.inner.lock();
                inner.reads.are_held(Instant::now()).then(|| inner.reads.seen.answer(cred, &page)).flatten()
            };
            let answer = match cached {
                Some(Ok(answer)) => Ok(answer),
                _ => shared.query_at_server(&self.session, cred, self.volume, &page).await,
            };

            let answer = answer.inspect_err(
                |error| tracing::debug!(volume = %self.volume, %dir, %error, "could not list a newly leased directory"),
            );
            let Ok(Answer::Entries { entries, end, dir: attr }) = answer else { return None };

            let last = end || entries.is_empty();
            all.extend(entries);
            if last {
                return Some((attr, all));
            }
        }
    }
}

impl Inner {
    /// Starts caching under a new write lease. Data cached under a read lease stays valid only if that has not expired.
    pub(super) fn cache_under_write_lease(&mut self, dir: Ino, now: Instant) {
        if self.reads.seen.has(dir) && !self.reads.are_held(now) {
            self.reads.give_up(dir);
            self.unchanged_since.remove(&dir);
            self.to_invalidate.push(dir);
        }
        self.start_caching(dir, now);
    }

    pub(super) fn is_fresh(&self, dir: Ino) -> bool {
        self.writes.fresh.iter().any(|(fresh, _)| *fresh == dir)
    }

    /// Whether this client has just created the directory. A create in it, and with that a write lease, is likely to
    /// follow.
    pub(super) fn is_new(&self, dir: Ino, now: Instant) -> bool {
        let is_it =
            |(fresh, made): &(Ino, Instant)| *fresh == dir && now.saturating_duration_since(*made) < NEW_DIR_AGE;
        self.writes.fresh.iter().any(is_it)
    }

    /// Whether an existing directory is worth a write lease. It is at once if the cache has its listing and shows that
    /// it is eligible, and never if the cache shows a subdirectory.
    pub(super) fn is_worth_leasing(&self, dir: Ino, full: bool, now: Instant) -> bool {
        if self.reads.seen.is_listed(dir) && self.reads.seen.below(dir, dir).next().is_some() {
            return false;
        }

        let known = !full && self.reads.are_held(now) && self.reads.seen.qualifies_for_write_lease(dir);
        known && !self.contention.is_backing_off(dir, now) || self.contention.is_worth_leasing(dir, full, now)
    }

    /// Such a lease reserves room again only for a local mutation: a run of requests at the server would return it each time.
    pub(super) fn has_given_back(&mut self, root: Ino) -> bool {
        self.local.budget(root).is_some_and(|budget| budget.is_given_back())
    }

    fn few_numbers(&self) -> bool {
        self.local.numbers_left() < u64::from(INITIAL_INODES) / 2
    }

    /// Updates the lease heuristics and the clock after a mutation at the server.
    pub(super) fn observe_mutation(&mut self, op: &Op, outcome: &Outcome, now: Instant) {
        self.removal.note_direct(op, now);
        if let Some(dir) = changed_in(op) {
            self.contention.local_mutation(dir, now);
        }
        if let Outcome::Created { attr, fresh: true } | Outcome::Removed { attr } = outcome {
            // This is the timestamp of its log entry. Mutations queued later must not be stamped earlier: they may
            // modify the same directory.
            self.clock.observe(attr.ctime);
        }

        match (op, outcome) {
            (Op::Mkdir { .. }, Outcome::Created { attr: Attr { ino, kind: Kind::Directory, .. }, .. }) => {
                if self.writes.fresh.len() == MAX_FRESH_DIRS {
                    self.writes.fresh.pop_front();
                }
                self.writes.fresh.push_back((*ino, now));
            }
            _ => {
                if let Some(parent) = parent_of_new(op) {
                    self.writes.fresh.retain(|(fresh, _)| *fresh != parent);
                }
            }
        }
    }
}
