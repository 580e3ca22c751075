//! Clients that work under leases: in directories of their own, and in *arenas*, directories that one of them makes and all of
//! them contend in at once. What they keep of what they were answered must be as right as an answer of the fabric: the history
//! of an arena tells one from the other in nothing. Some have read leases alone, and mostly look.
//!
//! What such a client is answered may still be lost as long as it was not made durable, but only with its lease, and
//! then the next `sync` says so. After that, whatever it was answered since the last `sync` that did not fail counts as
//! unknown: changes may have happened or not, and what it read may have been its own.

use std::cell::Cell;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use weft_client::{Client, ConnectOptions, Cred, Error, Ino, Name, Volume};
use weft_core::refusal::Refusal;

use super::files::Worker;
use super::shared::Peer;
use super::{Shared, connect, connect_as, contend};
use crate::world;

/// Worker numbers of these clients begin here, and again at each further multiple with each new directory of their own.
pub(super) const FIRST: u64 = 1000;
/// The newest arenas, in which they contend.
const OPEN_ARENAS: usize = 3;
/// Steps of another client during which one of them does nothing but look, and the most looks meanwhile.
const WATCHED_STEPS: usize = 24;
const MOST_LOOKS: usize = 400;

/// A directory that clients contend in, and their calls.
pub struct Arena {
    /// Which.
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
    /// Calls in arenas since the last `sync`: which arena, which call.
    unsettled: Vec<(usize, usize)>,
}

/// One client's work until `until` of simulated time.
///
/// # Errors
/// The fabric could not be reached at all.
pub async fn client(id: u64, seed: u64, until: Duration, shared: Shared) -> Result<(), Box<dyn std::error::Error>> {
    let writes = !(seed.wrapping_add(id / 2)).is_multiple_of(3);
    let leases = |options: &mut ConnectOptions| (options.write_leases, options.read_leases) = (writes, true);
    let (client, volume) = connect_as(id, leases).await?;
    let mut rng = SmallRng::seed_from_u64(seed.wrapping_mul(7_368_787).wrapping_add(id));
    let worker = Worker::suspecting(FIRST + id, rng.random(), &volume, Ino::ROOT, &shared);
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
            _ => {
                if self.worker.dir != Ino::ROOT {
                    self.worker.on_files().await;
                }
                if let Some(violation) = self.worker.suspicion.take() {
                    // Unless it was lost with a lease, which the next `sync` would say.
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

    /// A directory of its own, with files of its own.
    async fn new_place(&mut self) {
        self.settle().await;
        if let Some(dir) = self.mkdir("own").await {
            let id = self.id + FIRST * (self.made + 1);
            self.shared.borrow_mut().places.insert(id, dir);
            self.worker = Worker::suspecting(id, self.rng.random(), &self.volume, dir, &self.shared);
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
        let place = contend::Place { dir, arena: Some(arena) };
        if !self.writes && self.rng.random_bool(0.8) {
            return contend::look(&mut self.rng, &self.volume, place, &self.shared).await;
        }
        let calls = contend::step(&mut self.rng, &self.volume, place, &self.shared).await;
        self.unsettled.extend(calls.into_iter().map(|call| (arena, call)));
    }

    /// Looks into the newest arena all the time while another client works there: often enough to be given notices.
    async fn watch(&mut self) {
        // What it reads from now on can't be lost.
        self.settle().await;
        let newest = self.shared.borrow().arenas.iter().map(|arena| arena.dir).enumerate().next_back();
        let (Some((arena, dir)), Ok((other, volume))) = (newest, connect().await) else { return };
        let (place, shared) = (contend::Place { dir, arena: Some(arena) }, &self.shared);
        let (mut rng, is_over) = (SmallRng::seed_from_u64(self.rng.random()), Cell::new(false));
        let works = async {
            for _ in 0..WATCHED_STEPS {
                contend::step(&mut rng, &volume, place, shared).await;
            }
            is_over.set(true);
        };
        let looks = async {
            for _ in (0..MOST_LOOKS).take_while(|_| !is_over.get()) {
                contend::look(&mut self.rng, &self.volume, place, shared).await;
                tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..4))).await;
            }
        };
        futures::future::join(works, looks).await;
        if let Err(error) = other.close().await {
            tracing::info!(%error, "close client");
        }
    }

    /// Leaves its directory for good, with the files there that may have been hurt.
    fn abandon(&mut self) {
        // With a lease the end of what was answered goes, names too.
        self.worker.forget(self.client.lease_stats().lost == 0);
        self.worker = Worker::suspecting(FIRST + self.id, self.rng.random(), &self.volume, Ino::ROOT, &self.shared);
    }

    /// Makes everything durable. Says whether everything answered so far is; else it is forgotten what was answered.
    async fn settle(&mut self) -> bool {
        let result: Result<(), Error> = self.volume.sync().await;
        let unsettled = std::mem::take(&mut self.unsettled);
        match result {
            Ok(()) => {
                self.worker.settled();
                true
            }
            Err(error) => {
                tracing::info!(%error, "answers were lost");
                let mut memory = self.shared.borrow_mut();
                for (arena, call) in unsettled {
                    memory.arenas[arena].history[call].end = None;
                }
                drop(memory);
                match error.refusal() {
                    // Bytes that found no disk are lost here and there, not from the end: of those files nothing is known.
                    Some(Refusal::DiskFailed { .. } | Refusal::NoSpace { .. }) => self.abandon(),
                    _ => self.worker.unsettle(),
                }
                false
            }
        }
    }
}
