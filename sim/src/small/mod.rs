//! Simulation of the pure state machines alone. Without a real network, disk or clock it runs millions of steps per
//! minute, and routinely reaches states that a whole-cluster simulation reaches once in a thousand seeds.
//!
//! - `group`: a metadata group's state machine on several replicas, with lost replies and leader changes.
//! - `group/mirrors.rs`: two groups, one mirroring the other.
//! - `site`: the placement planner, failure detector and fencing, with nodes that fail, are wiped and catch up.
//! - `log`: a node's Raft log on a disk that crashes.
//! - `chunks`: a chunk store on such a disk, with stale indexes and damaged segments.
//! - `lease`: lease expiry.
//!
//! Each checks its own invariants. Runs are deterministic, which [`Tally::digest`] verifies.

mod chunks;
mod group;
mod lease;
mod log;
mod run;
mod site;

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub use run::{Many, run};

use crate::run::Violation;

/// Statistics of one or more seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Entries applied and events processed.
    pub steps: u64,
    /// Hash of all decisions: equal for two runs of a seed.
    pub digest: u32,
    counts: BTreeMap<&'static str, u64>,
}

impl Tally {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn fold(&mut self, bytes: &[u8]) {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.digest);
        hasher.update(bytes);
        self.digest = hasher.finalize();
    }

    /// The count of the named event.
    pub fn of(&self, what: &str) -> u64 {
        self.counts.get(what).copied().unwrap_or(0)
    }

    fn absorb(&mut self, other: &Tally) {
        self.steps += other.steps;
        // XOR, so that the order in which seeds finish does not matter.
        self.digest ^= other.digest;
        for (what, count) in &other.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "steps={} digest={:08x}", self.steps, self.digest)?;
        self.counts.iter().try_for_each(|(what, count)| write!(f, " {what}={count}"))
    }
}

/// Runs every simulation with one seed.
///
/// # Errors
/// The first violation; a panic counts as one.
pub fn one(seed: u64) -> Result<Tally, Violation> {
    let mut tally = Tally::default();
    for machine in [group::run, site::run, log::run, lease::run, group::mirrors::run, chunks::run] {
        match catch_unwind(AssertUnwindSafe(|| machine(seed, &mut tally))) {
            Ok(verdict) => verdict?,
            Err(panic) => {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown payload");
                return Err(broken("no panic", text));
            }
        }
    }
    Ok(tally)
}

fn broken(invariant: &'static str, what: impl Into<String>) -> Violation {
    Violation { invariant, what: what.into() }
}
