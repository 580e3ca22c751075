//! Clients that use leases, in private directories and in *arenas*: directories that one client creates and all contend
//! in. Results served from a lease must be as correct as the cluster's, so an arena's history does not distinguish
//! them. Some clients have only read leases, and mostly read.
//!
//! A change acknowledged under a write lease can be lost with the lease until it is synced, and the next `sync` then
//! fails. Every result since the last successful `sync` then counts as unknown: changes may or may not have been
//! applied, and reads may have seen them.

use std::cell::Cell;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::{Client, ConnectOptions, Cred, Error, Ino, Name, Volume};
use weft_core::refusal::Refusal;

use super::files::Worker;
use super::shared::Peer;
use super::{Shared, connect, connect_as, contend, trees};
use crate::world;

/// Offset of these clients' worker ids; each new private directory uses a further multiple.
pub(super) const FIRST: u64 = 1000;
/// Number of newest arenas that clients contend in.
const OPEN_ARENAS: usize = 3;
/// Steps of a second client during which this one only reads; and, below, the maximum number of those reads.
const WATCHED_STEPS: usize = 24;
const MAX_WATCH_READS: usize = 400;

/// A contended directory and its history.
pub struct Arena {
    /// The directory.
    pub dir: Ino,
    /// The calls.
    pub history: contend::History,
}

struct Leased {
    id: u64,
    rng: SmallRng,
    client: Client,
    volume: Volume,
    /// Whether it has write leases.
    writes: bool,
    shared: Shared,
    worker: Worker,
    peer: Peer,
    made: u64,
    /// Arena calls since the last `sync`, as (arena, call) indexes.
    unsettled: Vec<(usize, usize)>,
}

/// Runs one client until simulated time `until`.
///
/// # Errors
/// The cluster could not be reached at all.
pub async fn client(id: u64, seed: u64, until: Duration, shared: Shared) -> Result<(), Box<dyn std::error::Error>> {
    let writes = !(seed.wrapping_add(id / 2)).is_multiple_of(3);
    let leases = |options: &mut ConnectOptions| (options.write_leases, options.read_leases) = (writes, true);
    let (client, volume) = connect_as(id, leases).await?;
    let mut rng = SmallRng::seed_from_u64(seed.wrapping_mul(7_368_787).wrapping_add(id));
    let worker = Worker::with_write_back(FIRST + id, rng.random(), &volume, Ino::ROOT, &shared);
    let peer = Peer::new(id, seed, &volume, &shared, true);
    let mut leased = Leased { id, rng, client, volume, writes, shared, worker, peer, made: 0, unsettled: Vec::new() };
    leased.new_place().await;
    while world::now() < until && leased.shared.borrow().broken.is_none() {
        leased.step().await;
        super::pause(&mut leased.rng, 60, until).await;
    }
    leased.settle().await;
    let stats = leased.client.lease_stats();
    {
        let mut memory = leased.shared.borrow_mut();
        memory.faults.leases += stats.taken;
        memory.faults.read_leases += stats.shared;
        memory.faults.recalls += stats.recalled;
        memory.faults.notices += stats.noticed;
        memory.faults.lost_leases += stats.lost;
        memory.faults.held += stats.held;
        memory.finished += 1;
    }
    if let Err(error) = leased.client.close().await {
        tracing::info!(%error, "close client");
    }
    Ok(())
}

impl Leased {
    async fn step(&mut self) {
        match self.rng.random_range(0..100) {
            0..5 => self.new_arena().await,
            5..8 => self.new_place().await,
            8..14 => drop(self.settle().await),
            14..22 => self.peer.step().await,
            22..56 => self.contend().await,
            56..58 => self.watch().await,
            58..60 if self.writes => self.remove_tree().await,
            _ => {
                if self.worker.dir != Ino::ROOT {
                    self.worker.on_files().await;
                }
                if let Some(violation) = self.worker.tentative_violation.take() {
                    // It is no violation if the change was lost with a lease, in which case `sync` fails.
                    if self.settle().await {
                        self.shared.borrow_mut().broken.get_or_insert(violation);
                    }
                }
            }
        }
    }

    async fn mkdir(&mut self, kind: &str) -> Option<Ino> {
        self.made += 1;
        let name = Name::parse(format!("{kind}-{}-{}", self.id, self.made)).ok()?;
        let made = self.volume.mkdir(&Cred::root(), Ino::ROOT, name, 0o755).await;
        made.inspect_err(|error| tracing::info!(%error, kind, "new directory")).ok().map(|attr| attr.ino)
    }

    /// Moves on to a new private directory.
    async fn new_place(&mut self) {
        self.settle().await;
        if let Some(dir) = self.mkdir("own").await {
            let id = self.id + FIRST * (self.made + 1);
            self.shared.borrow_mut().places.insert(id, dir);
            self.worker = Worker::with_write_back(id, self.rng.random(), &self.volume, dir, &self.shared);
        }
    }

    async fn new_arena(&mut self) {
        if let Some(dir) = self.mkdir("arena").await {
            self.shared.borrow_mut().arenas.push(Arena { dir, history: Vec::new() });
        }
    }

    async fn contend(&mut self) {
        let arenas = self.shared.borrow().arenas.len();
        if arenas == 0 {
            return;
        }
        let arena = self.rng.random_range(arenas.saturating_sub(OPEN_ARENAS)..arenas);
        let dir = self.shared.borrow().arenas[arena].dir;
        let place = contend::Location { dir, arena: Some(arena) };
        if !self.writes && self.rng.random_bool(0.8) {
            return contend::read(&mut self.rng, &self.volume, place, &self.shared).await;
        }
        let calls = contend::step(&mut self.rng, &self.volume, place, &self.shared).await;
        self.unsettled.extend(calls.into_iter().map(|call| (arena, call)));
    }

    /// Reads the newest arena continuously while another client modifies it: often enough to receive invalidations.
    async fn watch(&mut self) {
        // Sync first, so that the following reads cannot depend on changes that get lost.
        self.settle().await;
        let newest = self.shared.borrow().arenas.iter().map(|arena| arena.dir).enumerate().next_back();
        let connected = connect().await;
        let Some((arena, dir)) = newest else { return };
        let Ok((other, volume)) = connected else { return };

        let place = contend::Location { dir, arena: Some(arena) };
        let shared = &self.shared;
        let mut rng = SmallRng::seed_from_u64(self.rng.random());
        let is_over = Cell::new(false);
        let writer = async {
            for _ in 0..WATCHED_STEPS {
                contend::step(&mut rng, &volume, place, shared).await;
            }
            is_over.set(true);
        };
        let reader = async {
            for _ in (0..MAX_WATCH_READS).take_while(|_| !is_over.get()) {
                contend::read(&mut self.rng, &self.volume, place, shared).await;
                tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..4))).await;
            }
        };
        futures::future::join(writer, reader).await;
        if let Err(error) = other.close().await {
            tracing::info!(%error, "close client");
        }
    }

    async fn remove_tree(&mut self) {
        let top = self.mkdir("tree").await;
        let connected = connect().await;
        let Some(top) = top else { return };
        let Ok((other, volume)) = connected else { return };
        let queued_before = self.client.lease_stats().held;

        let removed = trees::remove(&mut self.rng, top, &self.volume, &volume).await;
        self.shared.borrow_mut().faults.queued_removals += self.client.lease_stats().held - queued_before;

        // It is no violation if a removal was lost with a lease, in which case `sync` fails.
        if self.settle().await
            && let Ok(Some(violation)) = removed
        {
            self.shared.borrow_mut().broken.get_or_insert(violation);
        }
        if let Err(error) = other.close().await {
            tracing::info!(%error, "close client");
        }
    }

    /// Abandons its directory, whose files may have lost data.
    fn abandon(&mut self) {
        // Losing a lease drops a suffix of the acknowledged changes, including renames.
        self.worker.forget(self.client.lease_stats().lost == 0);
        self.worker =
            Worker::with_write_back(FIRST + self.id, self.rng.random(), &self.volume, Ino::ROOT, &self.shared);
    }

    /// Syncs, and returns whether all results so far are durable. If not, they become unknown.
    async fn settle(&mut self) -> bool {
        let result: Result<(), Error> = self.volume.sync().await;
        let unsettled = std::mem::take(&mut self.unsettled);
        match result {
            Ok(()) => {
                self.worker.settled();
                true
            }
            Err(error) => {
                tracing::info!(%error, "acknowledged changes were lost");
                let mut memory = self.shared.borrow_mut();
                for (arena, call) in unsettled {
                    memory.arenas[arena].history[call].end = None;
                }
                drop(memory);
                match error.refusal() {
                    // Failed chunk writes lose arbitrary data, not a suffix, so nothing is known about those files.
                    Some(Refusal::DiskFailed { .. } | Refusal::NoSpace { .. }) => self.abandon(),
                    _ => self.worker.unsettle(),
                }
                false
            }
        }
    }
}
