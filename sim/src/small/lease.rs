//! Lease timing under late and lost heartbeats, silent holders, leader changes and clock drift. The leader's lease
//! table is the production code.
//!
//! Invariant: no lease is revoked while its holder, by its own clock, may still use it.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use weft_core::ids::{ClientId, Ino, SpaceId, VolumeId};
use weft_core::limits::LEASE_MS;
use weft_node::meta::LeaseTable;

use super::{Tally, broken};
use crate::run::Violation;

const INVARIANT: &str = "a lease lasts for its term";
const REPLICAS: usize = 3;
const HOLDERS: usize = 4;
/// The directory that all holders lease.
const DIR: (VolumeId, Ino) = (VolumeId(1), Ino(7));
/// Length of a run in simulated milliseconds.
const LENGTH: u64 = 200_000;
/// Heartbeat timeout, in milliseconds of the holder's clock.
const HEARTBEAT_TIMEOUT: u64 = 2_000;

/// A clock's rate relative to true time, in thousandths.
#[derive(Clone, Copy)]
struct Rate(u64);

impl Rate {
    fn draw(rng: &mut SmallRng) -> Rate {
        Rate(rng.random_range(960..=1040))
    }

    fn shows(self, now: u64) -> u64 {
        now * self.0 / 1000
    }
}

struct Replica {
    table: LeaseTable,
    rate: Rate,
}

/// A lease holder. Times are by its own clock unless noted.
struct Holder {
    rate: Rate,
    /// When its lease expires.
    until: u64,
    /// When the pending heartbeat was sent.
    asked: Option<u64>,
    /// It sends nothing before this true time.
    silent_until: u64,
}

/// A heartbeat or its reply, identified by the holder's send time.
#[derive(Clone, Copy)]
enum Message {
    Heartbeat { holder: usize, sent: u64, to: usize },
    Answer { holder: usize, sent: u64 },
}

struct World<'a> {
    rng: SmallRng,
    tally: &'a mut Tally,
    base: Instant,
    now: u64,
    replicas: Vec<Replica>,
    leader: usize,
    holders: Vec<Holder>,
    /// Messages in flight, with their arrival times.
    messages: Vec<(u64, Message)>,
}

/// Runs one seed.
pub(super) fn run(seed: u64, tally: &mut Tally) -> Result<(), Violation> {
    let mut rng = SmallRng::seed_from_u64(seed ^ 0x1ea5e);
    let replicas =
        (0..REPLICAS).map(|_| Replica { table: LeaseTable::default(), rate: Rate::draw(&mut rng) }).collect();
    let holder = |_| Holder { rate: Rate::draw(&mut rng), until: 0, asked: None, silent_until: 0 };
    let holders = (0..HOLDERS).map(holder).collect();
    let base = Instant::now();
    let mut world = World { rng, tally, base, now: 0, replicas, leader: 0, holders, messages: Vec::new() };
    world.elect();
    while world.now < LENGTH {
        world.step()?;
    }
    Ok(())
}

impl World<'_> {
    fn step(&mut self) -> Result<(), Violation> {
        self.tally.steps += 1;
        self.now += self.rng.random_range(1..100);
        let now = self.now;
        let (due, later): (Vec<_>, Vec<_>) = self.messages.drain(..).partition(|(at, _)| *at <= now);
        self.messages = later;
        due.into_iter().for_each(|(_, message)| self.deliver(message));
        (0..HOLDERS).for_each(|holder| self.speak(holder));
        match self.rng.random_range(0..100u32) {
            0 => {
                self.tally.count("lease_elections");
                self.elect();
            }
            1 => {
                let holder = self.rng.random_range(0..HOLDERS);
                self.holders[holder].silent_until = now + self.rng.random_range(500..12_000u64);
            }
            2..=12 => return self.want(),
            _ => {}
        }
        Ok(())
    }

    /// Elects a random replica, possibly the current leader. All replicas learn of it immediately.
    fn elect(&mut self) {
        self.leader = self.rng.random_range(0..REPLICAS);
        for (at, Replica { table, rate }) in self.replicas.iter_mut().enumerate() {
            let since = self.base + Duration::from_millis(rate.shows(self.now));
            table.lead((at == self.leader).then_some(since));
        }
    }

    /// A message's latency; occasionally seconds, as on a stalled link.
    fn way(&mut self) -> u64 {
        if self.rng.random_ratio(1, 20) { self.rng.random_range(0..8000) } else { self.rng.random_range(0..20) }
    }

    /// Sends a heartbeat, unless one is pending.
    fn speak(&mut self, holder: usize) {
        let Holder { rate, asked, silent_until, .. } = self.holders[holder];
        let sent = rate.shows(self.now);
        if self.now < silent_until || asked.is_some_and(|asked| sent < asked + HEARTBEAT_TIMEOUT) {
            return;
        }
        self.holders[holder].asked = Some(sent);
        let to = if self.rng.random_ratio(1, 10) { self.rng.random_range(0..REPLICAS) } else { self.leader };
        let at = self.now + self.way();
        self.messages.push((at, Message::Heartbeat { holder, sent, to }));
    }

    fn deliver(&mut self, message: Message) {
        match message {
            // A replica that is not the leader detects that before it replies.
            Message::Heartbeat { holder, sent, to } if to == self.leader => {
                let Replica { table, rate } = &mut self.replicas[to];
                table.heard(key(holder), self.base + Duration::from_millis(rate.shows(self.now)));
                let at = self.now + self.rng.random_range(0..1000u64) + self.way();
                self.messages.push((at, Message::Answer { holder, sent }));
            }
            Message::Heartbeat { .. } => {}
            Message::Answer { holder, sent } => {
                let holder = &mut self.holders[holder];
                // Otherwise that heartbeat has timed out.
                if holder.asked == Some(sent) {
                    (holder.asked, holder.until) = (None, sent + u64::from(LEASE_MS));
                }
            }
        }
    }

    /// A conflicting mutation recalls a lease, which is revoked if its holder has been silent.
    fn want(&mut self) -> Result<(), Violation> {
        let holder = self.rng.random_range(0..HOLDERS);
        let Replica { table, rate } = &mut self.replicas[self.leader];
        let shown = self.base + Duration::from_millis(rate.shows(self.now));
        if table.recall(key(holder), DIR, shown).is_err() {
            return Ok(());
        }
        table.gone(key(holder), DIR);
        self.tally.count("leases_taken");
        self.tally.fold(&self.now.to_be_bytes());
        let Holder { rate, until, .. } = self.holders[holder];
        let left = until.saturating_sub(rate.shows(self.now));
        match left {
            0 => Ok(()),
            _ => Err(broken(
                INVARIANT,
                format!("at {} ms holder {holder} lost a lease with {left} ms remaining", self.now),
            )),
        }
    }
}

fn key(holder: usize) -> (ClientId, SpaceId) {
    (ClientId(holder as u64 + 1), SpaceId(1))
}
