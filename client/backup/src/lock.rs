//! The repository's lock: shared by all commands but `prune`.
//!
//! A command writes its lock and then lists the others, so of two that conflict at least one sees the other. A lock is an
//! empty object, which fits into a full store. It is a lease: its holder renews it, and stops once it has failed to do so
//! for well under the time after which others ignore it. They measure that time themselves, so no clock must be right.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustix::process::{Pid, test_kill_process};

use crate::error::{Error, Result};
use crate::format::LOCKS;
use crate::seal::{hex, random};
use crate::store::Store;
use crate::transfer::Transfer;

const RENEW_INTERVAL: Duration = Duration::from_secs(15);
const HOLDER_TERM: Duration = Duration::from_secs(90);
const ABANDONED_AFTER: Duration = Duration::from_secs(150);

/// Who may hold the lock meanwhile.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    Shared,
    Exclusive,
}

/// A lock that is held.
pub(crate) struct Lock {
    /// When the last renewal began, by both clocks: the monotonic one stands still while the machine is suspended.
    renewed: Arc<Mutex<(Instant, SystemTime)>>,
}

impl Lock {
    /// Runs `work` under the lock, which it waits for.
    pub(crate) async fn during<T>(
        store: &Store,
        sharing: Sharing,
        transfer: &Transfer,
        work: impl AsyncFnOnce(&Lock) -> Result<T>,
    ) -> Result<T> {
        let held = Lock::acquire(store, sharing, transfer).await?;
        held.run(store, work).await
    }

    /// As [`Lock::during`], but goes on without the lock if the store may only be read.
    pub(crate) async fn reading<T>(
        store: &Store,
        transfer: &Transfer,
        work: impl AsyncFnOnce() -> Result<T>,
    ) -> Result<T> {
        match Lock::acquire(store, Sharing::Shared, transfer).await {
            Ok(held) => held.run(store, async |_| work().await).await,
            Err(error) => {
                transfer.note(&format!("going on without a lock, so no prune must run meanwhile: {error}"));
                work().await
            }
        }
    }

    /// Call it before each step that would do harm without the lock.
    pub(crate) fn check(&self) -> Result<()> {
        let (monotonic, wall) = *self.renewed.lock();
        let silence = monotonic.elapsed().max(wall.elapsed().unwrap_or_default());
        if silence < HOLDER_TERM { Ok(()) } else { Err(Error::LockLost) }
    }

    async fn acquire(store: &Store, sharing: Sharing, transfer: &Transfer) -> Result<Held> {
        let kind = u8::from(sharing == Sharing::Exclusive);
        let own = format!("{kind}-{}-{}-{}", machine(), std::process::id(), hex(&random::<8>()));
        let name = format!("{LOCKS}/{own}");

        let mut renewals = Renewals::default();
        for attempt in 0u32.. {
            let lock = Lock { renewed: Arc::new(Mutex::new((Instant::now(), SystemTime::now()))) };
            store.put(&name, Vec::new()).await?;
            match is_contested(store, &own, &mut renewals, Instant::now()).await {
                Ok(false) => return Ok(Held { lock, name }),
                contested => store.delete(&name).await.and(contested)?,
            };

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

struct Held {
    lock: Lock,
    name: String,
}

impl Held {
    async fn run<T>(self, store: &Store, work: impl AsyncFnOnce(&Lock) -> Result<T>) -> Result<T> {
        let renew = async {
            loop {
                tokio::time::sleep(RENEW_INTERVAL).await;
                let began = (Instant::now(), SystemTime::now());
                if self.lock.check().is_ok()
                    && store.put(&self.name, Vec::new()).await.is_ok()
                    && self.lock.check().is_ok()
                {
                    *self.lock.renewed.lock() = began;
                }
            }
        };

        let result = tokio::select! {
            biased;
            result = work(&self.lock) => result,
            never = renew => never,
        };

        // One that stays is ignored once it is abandoned.
        let _ = store.delete(&self.name).await;
        result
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
    // Twice, since a listing may omit one.
    let mut locks = store.list(LOCKS).await?;
    locks.extend(store.list(LOCKS).await?);
    locks.remove(own).ok_or(Error::LockLost)?;

    let mut is_contested = false;
    for (name, listed) in locks {
        if renewals.silence(&name, listed.modified, now) > ABANDONED_AFTER || has_ended_here(&name) {
            // It is ignored even if it stays: the key may have no right to delete.
            let _ = store.delete(&format!("{LOCKS}/{name}")).await;
        } else {
            is_contested |= own.starts_with('1') || name.starts_with('1');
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
        Err(_) => hex(&random::<8>()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_prune_excludes_others_and_a_dead_process_holds_nothing() {
        let store = Store::in_memory();
        let lock = |kind: u8, pid: u32| format!("{kind}-{}-{pid}-{}", machine(), hex(&random::<8>()));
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

    #[test]
    fn a_holder_that_was_suspended_stops() {
        let lock = |ago| Lock { renewed: Arc::new(Mutex::new((Instant::now(), SystemTime::now() - ago))) };
        assert!(lock(RENEW_INTERVAL).check().is_ok());
        assert!(matches!(lock(HOLDER_TERM).check(), Err(Error::LockLost)));
    }
}
