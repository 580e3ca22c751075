//! A client that takes snapshots while others write, rechecks them, clones them, and deletes most of them.
//!
//! It also checks that snapshots are point-in-time. While one is taken, a client creates a file in its write-back
//! batch, and then another client creates a second file. A snapshot that has the second file must have the first.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::{ChangeKind, Client, Cred, Error, Ino, Name, Volume};

use super::{Outcome, Shared, connect, connect_as, directory};
use crate::invariants::snapshots::{SnapshotFingerprint, fingerprint, has, recheck};
use crate::run::Violation;
use crate::world;

const DIRECTORY: &[u8] = b"moments";
/// Number of snapshots left after each round of deletion.
const KEPT: usize = 4;
/// Maximum polls, 100 ms apart, for a flatten to finish.
const FLATTEN_POLLS: usize = 100;

struct Worker {
    id: u64,
    rng: SmallRng,
    volume: Volume,
    /// The same volume through a client with write leases.
    leased: Volume,
    dir: Ino,
    made: u64,
    shared: Shared,
}

/// Runs one client until simulated time `until`.
///
/// # Errors
/// The cluster could not be reached at all.
pub async fn client(id: u64, seed: u64, until: Duration, shared: Shared) -> Outcome {
    let (client, volume) = connect().await?;
    let (other, leased) = connect_as(id, |options| options.write_leases = true).await?;
    let dir = loop {
        match directory(&volume, DIRECTORY).await {
            Ok(dir) => break dir,
            Err(error) => tracing::info!(%error, "directory of the snapshot workload"),
        }
    };
    let rng = SmallRng::seed_from_u64(seed.wrapping_mul(15_485_863).wrapping_add(id));
    let mut worker = Worker { id, rng, volume, leased, dir, made: 0, shared };
    while world::now() < until && worker.shared.borrow().broken.is_none() {
        let done = match worker.rng.random_range(0..10) {
            0..3 => worker.check_point_in_time().await,
            3..6 => worker.take().await,
            6..8 => worker.recheck_snapshot().await,
            8 => worker.fork().await,
            _ => worker.delete().await,
        };
        if let Err(error) = done {
            tracing::info!(%error, "snapshot workload");
        }
        let pause = worker.rng.random_range(20..400);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    worker.shared.borrow_mut().finished += 1;
    close(&client).await;
    close(&other).await;
    Ok(())
}

async fn close(client: &Client) {
    if let Err(error) = client.close().await {
        tracing::info!(%error, "close client");
    }
}

impl Worker {
    fn name(&mut self, kind: &str) -> Result<Name, Error> {
        self.made += 1;
        Ok(Name::parse(format!("{kind}-{}-{}", self.id, self.made))?)
    }

    async fn check_point_in_time(&mut self) -> Result<(), Error> {
        let cred = Cred::root();
        let place = self.name("place")?;
        let first = self.name("first")?;
        let second = self.name("second")?;
        let called = self.name("moment")?;
        let pause = self.rng.random_range(0..30);
        let place = self.leased.mkdir(&cred, Ino::ROOT, place, 0o755).await?.ino;
        let pair = async {
            self.leased.create(&cred, place, first.clone(), 0o644, true).await?;
            self.volume.create(&cred, self.dir, second.clone(), 0o644, true).await
        };
        let taken = async {
            tokio::time::sleep(Duration::from_millis(pause)).await;
            self.volume.take_snapshot(&cred, called.clone(), &[]).await
        };
        let (made, taken) = tokio::join!(pair, taken);
        made?;
        let old = self.volume.at(&taken?);
        if has(&old, self.dir, &second).await? && !has(&old, place, &first).await? {
            // A write-back batch can be lost with its lease, in which case `sync` fails.
            if self.leased.sync().await.is_ok() {
                let what = format!("{called} has {second} but not the earlier {first}");
                self.shared
                    .borrow_mut()
                    .broken
                    .get_or_insert(Violation { invariant: "snapshots are point-in-time", what });
            }
        }
        self.volume.delete_snapshot(&cred, called).await
    }

    async fn take(&mut self) -> Result<(), Error> {
        let called = self.name("kept")?;
        let snapshot = self.volume.take_snapshot(&Cred::root(), called, &[]).await?;
        let seen = SnapshotFingerprint { fingerprint: fingerprint(&self.volume.at(&snapshot)).await?, snapshot };
        let mut memory = self.shared.borrow_mut();
        memory.faults.snapshots += 1;
        memory.snapshots.push(seen);
        Ok(())
    }

    async fn recheck_snapshot(&mut self) -> Result<(), Error> {
        let all = self.shared.borrow().snapshots.clone();
        if all.is_empty() {
            return Ok(());
        }
        let seen = &all[self.rng.random_range(0..all.len())];
        if let Err(violation) = recheck(&self.volume, seen).await? {
            let mut memory = self.shared.borrow_mut();
            // Another client may have deleted it meanwhile.
            if memory.snapshots.iter().any(|known| known.snapshot.epoch == seen.snapshot.epoch) {
                memory.broken.get_or_insert(violation);
            }
        }
        Ok(())
    }

    /// Creates a clone, modifies it, rolls it back and flattens it. It must match the snapshot after creation, rollback
    /// and flattening.
    async fn fork(&mut self) -> Result<(), Error> {
        let all = self.shared.borrow().snapshots.clone();
        let Some(seen) = all.get(self.rng.random_range(0..all.len().max(1))) else { return Ok(()) };
        let cred = Cred::root();
        let client = self.volume.client().clone();
        let fork = self.name("fork")?;
        let left = self.name("left")?;
        let other = self.name("other")?;
        let made = client.clone_volume(&self.volume, &seen.snapshot, &fork.to_string(), None).await?;
        self.equals(&made, seen, "a new clone matches its snapshot").await?;
        let then = made.take_snapshot(&cred, other.clone(), &[]).await?;
        made.mkdir(&cred, Ino::ROOT, other.clone(), 0o755).await?;
        let diff = made.diff(&cred, &seen.snapshot, None).all().await?;
        if !matches!(&diff[..], [one] if one.how == ChangeKind::Added && one.path == other.as_bytes()) {
            let what = format!("{fork} gained {other} since {}, but the diff is {diff:?}", seen.snapshot.name);
            let violation = Violation { invariant: "a diff reports exactly the changes", what };
            self.shared.borrow_mut().broken.get_or_insert(violation);
        }
        let back = client.roll_back(&made, &then, &left.to_string(), None).await?;
        self.equals(&back, seen, "a rolled-back volume matches its snapshot").await?;
        back.flatten_clone(&cred).await?;
        for _ in 0..FLATTEN_POLLS {
            if back.usage().await?.cloned.is_none() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.equals(&back, seen, "flattening preserves a clone's contents").await?;
        for volume in [left, fork] {
            client.delete_volume(&volume.to_string()).await?;
        }
        self.shared.borrow_mut().faults.clones += 1;
        Ok(())
    }

    async fn equals(&self, volume: &Volume, seen: &SnapshotFingerprint, invariant: &'static str) -> Result<(), Error> {
        let now = fingerprint(volume).await?;
        let before = seen.fingerprint;
        if now != before {
            let what = format!(
                "{} has fingerprint {now:08x}, snapshot {} has {before:08x}",
                volume.info().name,
                seen.snapshot.name
            );
            self.shared.borrow_mut().broken.get_or_insert(Violation { invariant, what });
        }
        Ok(())
    }

    async fn delete(&mut self) -> Result<(), Error> {
        loop {
            // Stop tracking it first: the deletion's outcome may be unknown.
            let gone = {
                let mut memory = self.shared.borrow_mut();
                if memory.snapshots.len() <= KEPT {
                    return Ok(());
                }
                let at = self.rng.random_range(0..memory.snapshots.len());
                memory.snapshots.remove(at)
            };
            self.volume.delete_snapshot(&Cred::root(), gone.snapshot.name).await?;
        }
    }
}
