//! Two users, each with its own client, increment a counter in one file under a lock. Between increments they append to
//! a shared log.
//!
//! Each lock holder must read the counter that the previous holder left, and no write made under the lock may land
//! later. `invariants/appends.rs` checks the log. At the end a client dies holding the lock, and the next waiter must
//! get it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::{Cred, Error, File, Ino, Lock, LockKind, Name, Span, Volume};

use super::{Outcome, Shared, connect, connect_as, directory, read_name};
use crate::invariants::appends::{self, Record};
use crate::invariants::liveness;
use crate::run::Violation;
use crate::world;

/// Offset of these users' ids, to keep them distinct from other clients'.
const FIRST: u64 = 100;
const INVARIANT: &str = "no update under a lock is lost";
const RELEASE_INVARIANT: &str = "a dead client's locks are released";
const DIRECTORY: &[u8] = b"locked";
const LOCK: Lock = Lock { kind: LockKind::Range, owner: 1, span: Span { start: 0, end: 8 }, write: true, pid: 1 };

/// The expected state, shared by both users.
#[derive(Default)]
struct Turns {
    /// The values that the next lock holder may read.
    possible: Vec<u64>,
    /// The last user to hold the lock.
    last: u64,
    /// Number of grants, to detect a holder whose lock expired without its knowledge.
    granted: u64,
    /// Records that were made durable.
    durable: BTreeSet<Record>,
}

struct User {
    name: u64,
    rng: SmallRng,
    volume: Volume,
    dir: Ino,
    appended: u64,
}

/// Runs one pair of users until simulated time `until`.
///
/// # Errors
/// The cluster could not be reached at all.
pub async fn client(id: u64, seed: u64, until: Duration, shared: Shared) -> Outcome {
    let turns = RefCell::new(Turns { possible: vec![0], ..Turns::default() });
    let names = [0, 1].map(|nth| FIRST + 2 * id + nth);
    let (one, other) =
        tokio::join!(user(names[0], seed, until, &shared, &turns), user(names[1], seed, until, &shared, &turns));
    one.and(other)?;
    let has_passed = shared.borrow().broken.is_none();
    if has_passed && let Err(error) = vanish(names[0]).await {
        tracing::info!(%error, "take the lock and die");
    }
    while shared.borrow().broken.is_none() {
        match check_invariants(names[0], &shared, &turns).await {
            Ok(()) => break,
            Err(error) => tracing::info!(%error, "read what was written under locks"),
        }
    }
    shared.borrow_mut().finished += 1;
    Ok(())
}

async fn user(name: u64, seed: u64, until: Duration, shared: &Shared, turns: &RefCell<Turns>) -> Outcome {
    let (client, volume) = connect_as(name, |_| {}).await?;
    let dir = loop {
        match directory(&volume, DIRECTORY).await {
            Ok(dir) => break dir,
            Err(error) => tracing::info!(%error, "directory of locked files"),
        }
    };
    let rng = SmallRng::seed_from_u64(seed.wrapping_mul(32_452_843).wrapping_add(name));
    let mut user = User { name, rng, volume, dir, appended: 0 };
    while world::now() < until && shared.borrow().broken.is_none() {
        // Reopen the files after an error: the session may have ended.
        if let Err(error) = user.work(until, shared, turns).await {
            tracing::info!(%error, "work under locks");
        }
        tokio::time::sleep(Duration::from_millis(user.rng.random_range(1..100))).await;
    }
    if let Err(error) = client.close().await {
        tracing::info!(%error, "close client");
    }
    Ok(())
}

impl User {
    async fn work(&mut self, until: Duration, shared: &Shared, turns: &RefCell<Turns>) -> Result<(), Error> {
        let number = open(&self.volume, self.dir, "number", self.name).await?;
        let log = open(&self.volume, self.dir, "log", self.name).await?;
        while world::now() < until && shared.borrow().broken.is_none() {
            match self.rng.random_range(0..3) {
                0 => self.append(&log, turns).await?,
                _ => self.turn(&number, shared, turns).await?,
            }
            super::pause(&mut self.rng, 40, until).await;
        }
        log.close().await
    }

    async fn turn(&mut self, number: &File, shared: &Shared, turns: &RefCell<Turns>) -> Result<(), Error> {
        number.lock(LOCK, true).await?;
        let mine = {
            let mut turns = turns.borrow_mut();
            turns.granted += 1;
            turns.granted
        };
        let done = self.add_one(number, mine, shared, turns).await;
        // Unlock even after an error.
        number.unlock(LOCK.kind, LOCK.owner, LOCK.span).await?;
        done
    }

    async fn add_one(
        &mut self,
        number: &File,
        mine: u64,
        shared: &Shared,
        turns: &RefCell<Turns>,
    ) -> Result<(), Error> {
        let old = value(&number.read_at(0, 8).await?);
        {
            let mut turns = turns.borrow_mut();
            if turns.granted == mine {
                if !turns.possible.contains(&old) {
                    let what = format!("user {} read counter {old}, expected one of {:?}", self.name, turns.possible);
                    shared.borrow_mut().broken.get_or_insert(Violation { invariant: INVARIANT, what });
                }
                // Consecutive turns of one user read its own dirty data, which is not durable and is lost with its
                // session.
                let is_own = std::mem::replace(&mut turns.last, self.name) == self.name;
                turns.possible.retain(|earlier| is_own && *earlier < old);
                turns.possible.extend([old, old + 1]);
            }
        }
        number.write_at(0, Bytes::copy_from_slice(&(old + 1).to_be_bytes())).await?;
        if self.rng.random() {
            // Unlocking flushes too, but does not report whether that succeeded.
            return Ok(());
        }
        number.flush().await?;
        let mut turns = turns.borrow_mut();
        if turns.granted == mine {
            turns.possible = vec![old + 1];
            shared.borrow_mut().faults.turns += 1;
        }
        Ok(())
    }

    async fn append(&mut self, log: &File, turns: &RefCell<Turns>) -> Result<(), Error> {
        self.appended += 1;
        let record = (self.name, self.appended);
        let len = self.rng.random_range(0..9000);
        log.append(appends::line(record, len).into()).await?;
        if self.rng.random() {
            log.flush().await?;
            turns.borrow_mut().durable.insert(record);
        }
        Ok(())
    }
}

/// Opens a file that is private to a pair of users.
async fn open(volume: &Volume, dir: Ino, kind: &str, user: u64) -> Result<File, Error> {
    let name = Name::parse(format!("{kind}-{}", user / 2))?;
    Ok(volume.create_file(&Cred::root(), dir, name, 0o644, false).await?.0)
}

/// Takes a pair's lock and then acts like a killed process: it neither unlocks nor ends its session.
async fn vanish(user: u64) -> Result<(), Error> {
    let (_client, volume) = connect().await?;
    let dir = directory(&volume, DIRECTORY).await?;
    open(&volume, dir, "number", user).await?.lock(LOCK, true).await.map(drop)
}

fn value(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Checks both files after the users have finished.
async fn check_invariants(name: u64, shared: &Shared, turns: &RefCell<Turns>) -> Result<(), Error> {
    let (client, volume) = connect().await?;
    let dir = directory(&volume, DIRECTORY).await?;
    let locked = open(&volume, dir, "number", name).await?;
    let Ok(granted) = tokio::time::timeout(liveness::RECOVERY_TIMEOUT, locked.lock(LOCK, true)).await else {
        let what = format!("the lock of counter {} was not released after its holder died", name / 2);
        shared.borrow_mut().broken.get_or_insert(Violation { invariant: RELEASE_INVARIANT, what });
        return Ok(());
    };
    granted?;
    let read = async |kind: &str| {
        let found = read_name(&volume, &Cred::root(), dir, &format!("{kind}-{}", name / 2)).await?;
        Ok::<_, Error>(found.unwrap_or_default())
    };
    let number = value(&read("number").await?);
    let log = read("log").await?;
    {
        let turns = turns.borrow();
        let mut verdict = appends::check(&log, &turns.durable);
        if !turns.possible.contains(&number) {
            let what = format!("the final counter is {number}, expected one of {:?}", turns.possible);
            verdict = Err(Violation { invariant: INVARIANT, what });
        }
        if let Err(violation) = verdict {
            shared.borrow_mut().broken.get_or_insert(violation);
        }
    }
    client.close().await
}
