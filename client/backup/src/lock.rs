//! The repository's lock: shared by all commands but `prune`.
//!
//! A command writes its lock and then lists the others, so of two that conflict at least one sees the other. A lock is an
//! empty object, which fits into a full store. It is a lease: its holder renews it, and stops once it has failed to do so
//! for well under the time after which others ignore it. They measure that time themselves, so no clock must be right.
//! They also delete it then, so a holder whose lock is still there after an outage can go on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::process::{Pid, test_kill_process};

use crate::error::{Error, Result};
use crate::format::LOCKS;
use crate::seal::random;
use crate::store::{Listed, Store};
use crate::transfer::Transfer;

const RENEW_INTERVAL: Duration = Duration::from_secs(15);
const HOLDER_TERM: Duration = Duration::from_secs(90);
const ABANDONED_AFTER: Duration = Duration::from_secs(150);
/// How often a holder looks for the end of another command's attempt.
const REVIVAL_ATTEMPTS: u32 = 10;
const REVIVAL_PAUSE: Duration = Duration::from_secs(1);
/// Takes the place of a lock that may not be deleted.
const RELEASED: Bytes = Bytes::from_static(b"released");

/// Who may hold the lock meanwhile.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    Shared,
    Exclusive,
}

/// A lock that is held.
pub(crate) struct Lock {
    store: Store,
    sharing: Sharing,
    /// Locked while it is renewed.
    name: tokio::sync::Mutex<String>,
    /// The other locks that were there when it was taken.
    earlier: Vec<String>,
    renewed: Mutex<Moment>,
}

/// By both clocks: the monotonic one stands still while the machine is suspended.
#[derive(Clone, Copy)]
struct Moment(Instant, SystemTime);

impl Moment {
    fn now() -> Moment {
        Moment(Instant::now(), SystemTime::now())
    }

    fn elapsed(self) -> Duration {
        self.0.elapsed().max(self.1.elapsed().unwrap_or_default())
    }
}

impl Lock {
    /// Runs `work` under the lock, which it waits for.
    pub(crate) async fn during<T>(
        store: &Store,
        sharing: Sharing,
        transfer: &Transfer,
        work: impl AsyncFnOnce(&Lock) -> Result<T>,
    ) -> Result<T> {
        Lock::acquire(store, sharing, transfer).await?.run(work).await
    }

    /// As [`Lock::during`], but goes on without the lock if the store may only be read.
    pub(crate) async fn reading<T>(
        store: &Store,
        transfer: &Transfer,
        work: impl AsyncFnOnce() -> Result<T>,
    ) -> Result<T> {
        match Lock::acquire(store, Sharing::Shared, transfer).await {
            Ok(lock) => lock.run(async |_| work().await).await,
            Err(error) => {
                transfer.note(&format!("going on without a lock, so no prune must run meanwhile: {error}"));
                work().await
            }
        }
    }

    /// Call it before each step that would do harm without the lock.
    pub(crate) async fn check(&self) -> Result<()> {
        while self.term_left().is_zero() {
            self.revive().await?;
        }
        Ok(())
    }

    fn term_left(&self) -> Duration {
        HOLDER_TERM.saturating_sub(self.renewed.lock().elapsed())
    }

    /// Takes a new lock, if no other command has taken the old one for abandoned.
    async fn revive(&self) -> Result<()> {
        let mut name = self.name.lock().await;
        if !self.term_left().is_zero() {
            return Ok(());
        }

        let began = Moment::now();
        let next = new_name(self.sharing);
        self.store.put(&object(&next), Vec::new()).await?;

        for _ in 0..REVIVAL_ATTEMPTS {
            let mut locks = list(&self.store).await?;
            if locks.remove(&*name).is_none() || locks.remove(&next).is_none() {
                break;
            }

            locks.retain(|other, listed| listed.bytes == 0 && !self.earlier.contains(other) && conflicts(&next, other));
            if locks.is_empty() {
                release(&self.store, &std::mem::replace(&mut *name, next)).await;
                *self.renewed.lock() = began;
                return Ok(());
            }
            tokio::time::sleep(REVIVAL_PAUSE).await;
        }

        release(&self.store, &next).await;
        Err(Error::LockLost)
    }

    async fn renew(&self) {
        if self.term_left().is_zero() {
            // The next check reports a failure.
            let _ = self.revive().await;
            return;
        }

        // A write after the term could bring back a lock that another command has deleted.
        let name = self.name.lock().await;
        let began = Moment::now();
        let written = tokio::time::timeout(self.term_left(), self.store.put(&object(&name), Vec::new())).await;
        if matches!(written, Ok(Ok(()))) && !self.term_left().is_zero() {
            *self.renewed.lock() = began;
        }
    }

    async fn run<T>(self, work: impl AsyncFnOnce(&Lock) -> Result<T>) -> Result<T> {
        let renew = async {
            loop {
                tokio::time::sleep(RENEW_INTERVAL).await;
                self.renew().await;
            }
        };
        let result = tokio::select! {
            biased;
            result = work(&self) => result,
            never = renew => never,
        };

        release(&self.store, &self.name.into_inner()).await;
        result
    }

    async fn acquire(store: &Store, sharing: Sharing, transfer: &Transfer) -> Result<Lock> {
        let name = new_name(sharing);
        let mut renewals = Renewals::default();
        for attempt in 0u32.. {
            let renewed = Mutex::new(Moment::now());
            store.put(&object(&name), Vec::new()).await?;

            let contested = is_contested(store, &name, &mut renewals, Instant::now()).await;
            if matches!(contested, Ok(false)) {
                let earlier = renewals.0.into_keys().collect();
                return Ok(Lock { store: store.clone(), sharing, name: name.into(), earlier, renewed });
            }
            release(store, &name).await;
            contested?;

            if attempt == 0 {
                let other = if sharing == Sharing::Shared { "a prune" } else { "other commands" };
                transfer.note(&format!("waiting for {other} to release the repository"));
            }

            let pause_ms = (100 << attempt.min(5)) + u64::from(random::<1>()[0]);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        Err(Error::LockLost)
    }
}

fn new_name(sharing: Sharing) -> String {
    let kind = u8::from(sharing == Sharing::Exclusive);
    format!("{kind}-{}-{}-{}", machine(), std::process::id(), hex::encode(random::<8>()))
}

fn object(name: &str) -> String {
    format!("{LOCKS}/{name}")
}

fn conflicts(one: &str, other: &str) -> bool {
    one.starts_with('1') || other.starts_with('1')
}

/// Twice, since a listing may omit one.
async fn list(store: &Store) -> Result<BTreeMap<String, Listed>> {
    let mut locks = store.list(LOCKS).await?;
    locks.extend(store.list(LOCKS).await?);
    Ok(locks)
}

/// One that stays all the same is ignored once it is abandoned.
async fn release(store: &Store, name: &str) {
    if store.delete(&object(name)).await.is_err() {
        let _ = store.put(&object(name), vec![RELEASED]).await;
    }
}

/// For each lock, its time in the store, and when this process first saw that time.
#[derive(Default)]
struct Renewals(BTreeMap<String, (i64, Instant)>);

impl Renewals {
    /// For how long a lock has been seen without a renewal.
    fn silence(&mut self, name: &str, modified: i64, now: Instant) -> Duration {
        let (known, since) = self.0.entry(name.into()).or_insert((modified, now));
        if *known != modified {
            *known = modified;
            *since = now;
        }
        now.saturating_duration_since(*since)
    }
}

/// Whether a lock that is in use conflicts with `own`. Removes abandoned ones.
async fn is_contested(store: &Store, own: &str, renewals: &mut Renewals, now: Instant) -> Result<bool> {
    let mut locks = list(store).await?;
    locks.remove(own).ok_or(Error::LockLost)?;
    renewals.0.retain(|name, _| locks.contains_key(name));

    let mut is_contested = false;
    let mut may_delete = true;
    for (name, listed) in locks {
        let is_released = listed.bytes > 0;
        if is_released || renewals.silence(&name, listed.modified, now) > ABANDONED_AFTER || has_ended_here(&name) {
            // It is ignored even if it stays: the key may have no right to delete.
            may_delete = may_delete && store.delete(&object(&name)).await.is_ok();
        } else {
            is_contested |= conflicts(own, &name);
        }
    }
    Ok(is_contested)
}

/// Whether a lock is that of a process of this machine that has ended.
fn has_ended_here(name: &str) -> bool {
    let [_, holder, pid, _] = name.split('-').collect::<Vec<_>>()[..] else { return false };
    let pid = pid.parse().ok().and_then(Pid::from_raw).filter(|_| holder == machine());
    pid.is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH))
}

/// The same for processes that see each other's ids; random if that cannot be told.
fn machine() -> String {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    match boot.and_then(|boot| Ok(format!("{boot}{}", std::fs::read_link("/proc/self/ns/pid")?.display()))) {
        Ok(identity) => format!("{:016x}", xxhash_rust::xxh3::xxh3_64(identity.as_bytes())),
        Err(_) => hex::encode(random::<8>()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_prune_excludes_others_and_a_dead_process_holds_nothing() {
        let store = Store::in_memory();
        let lock = |kind: u8, pid: u32| format!("{kind}-{}-{pid}-{}", machine(), hex::encode(random::<8>()));
        let live = std::process::id();
        let dead = i32::MAX as u32;
        for (own, other, expected) in [
            (lock(0, live), lock(0, live), false),
            (lock(0, live), lock(1, live), true),
            (lock(1, live), lock(0, live), true),
            (lock(1, live), lock(1, dead), false),
            (lock(1, live), format!("0-{:016x}-{dead}-{:016x}", 1, 2), true),
        ] {
            for name in [&own, &other] {
                store.put(&format!("{LOCKS}/{name}"), Vec::new()).await.unwrap();
            }
            let found = is_contested(&store, &own, &mut Renewals::default(), Instant::now()).await;
            assert_eq!(found.unwrap(), expected, "{own} beside {other}");
            for name in [&own, &other] {
                store.delete(&format!("{LOCKS}/{name}")).await.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_lock_is_abandoned_once_it_was_seen_without_a_renewal_whatever_its_time() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path().to_str().unwrap(), false).unwrap();
        let [own, other] = [0, 1].map(|kind| format!("{kind}-{:016x}-1-{:016x}", 1, 2));
        for name in [&own, &other] {
            store.put(&format!("{LOCKS}/{name}"), Vec::new()).await.unwrap();
        }

        let file = std::fs::File::open(dir.path().join(LOCKS).join(&other)).unwrap();
        let year = Duration::from_secs(365 * 86_400);
        let [behind, ahead] = [SystemTime::now() - year, SystemTime::now() + year];
        let mut renewals = Renewals::default();
        let mut now = Instant::now();
        for (modified, expected) in [(behind, true), (ahead, true), (ahead, false)] {
            file.set_modified(modified).unwrap();
            assert_eq!(is_contested(&store, &own, &mut renewals, now).await.unwrap(), expected);
            now += 2 * ABANDONED_AFTER;
        }
    }

    #[tokio::test]
    async fn a_holder_goes_on_after_an_outage_unless_its_lock_was_taken_for_abandoned() {
        let store = Store::in_memory();
        let lock = Lock::acquire(&store, Sharing::Shared, &Transfer::default()).await.unwrap();
        let suspend = || *lock.renewed.lock() = Moment(Instant::now(), SystemTime::now() - HOLDER_TERM);

        suspend();
        lock.check().await.unwrap();

        suspend();
        store.delete(&object(&lock.name.lock().await)).await.unwrap();
        assert!(matches!(lock.check().await, Err(Error::LockLost)));
        assert!(store.list(LOCKS).await.unwrap().is_empty());
    }
}
