//! A fault that strikes at a seeded moment of a recovery. The cluster survives it by itself.

use std::rc::Rc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::Operator;
use super::machines::Machines;
use super::pair::Pair;

const MAX_OUTAGE_MS: u64 = 1500;
/// A short cut only delays the requests between two sites. A long one ends their connections.
const SHORT_CUT_MS: std::ops::Range<u64> = 500..8000;
const LONG_CUT_MS: std::ops::Range<u64> = 32_000..40_000;
/// About how long a standby takes for two rounds and a takeover. Over many seeds, a fault meets each of their requests.
const TAKEOVER_MS: u64 = 3000;

pub(super) struct SecondFault {
    machines: Rc<Machines>,
    kind: Option<Kind>,
    after: Duration,
    rng: SmallRng,
}

#[derive(Clone, Copy)]
enum Kind {
    Crash { node: usize },
    CutLink,
}

impl SecondFault {
    /// In half of the seeds, one of `nodes` crashes within `within_ms`, and restarts.
    pub(super) fn maybe_crash(
        operator: &mut Operator,
        machines: &Rc<Machines>,
        nodes: &[usize],
        within_ms: u64,
    ) -> SecondFault {
        let strikes = operator.rng.random_bool(0.5);
        let node = nodes.choose(&mut operator.rng).copied().filter(|_| strikes);
        SecondFault::new(operator, machines, node.map(|node| Kind::Crash { node }), within_ms)
    }

    /// A node of either site crashes and restarts, or the link between them is cut for a while.
    pub(super) fn between_sites(operator: &mut Operator, pair: &Pair) -> SecondFault {
        let machines = if operator.rng.random_bool(0.5) { &pair.source } else { &pair.standby };
        let node = operator.rng.random_range(0..machines.states.len());
        let kind = if operator.rng.random_bool(0.7) { Kind::Crash { node } } else { Kind::CutLink };
        SecondFault::new(operator, machines, Some(kind), TAKEOVER_MS)
    }

    fn new(operator: &mut Operator, machines: &Rc<Machines>, kind: Option<Kind>, within_ms: u64) -> SecondFault {
        operator.faults.second_faults += u64::from(kind.is_some());
        let after = Duration::from_millis(operator.rng.random_range(0..within_ms));
        let rng = SmallRng::seed_from_u64(operator.rng.random());
        SecondFault { machines: machines.clone(), kind, after, rng }
    }

    /// Runs a recovery, and returns once the fault is over too.
    pub(super) async fn during<T>(self, recovery: impl Future<Output = T>) -> T {
        let (result, ()) = futures::future::join(Box::pin(recovery), self.strike()).await;
        result
    }

    async fn strike(mut self) {
        let Some(kind) = self.kind else { return };
        tokio::time::sleep(self.after).await;

        match kind {
            Kind::Crash { node } => {
                let lasts = Duration::from_millis(self.rng.random_range(0..MAX_OUTAGE_MS));
                self.machines.outage(node, lasts, &mut self.rng).await;
            }
            Kind::CutLink => {
                let range = if self.rng.random_bool(0.7) { SHORT_CUT_MS } else { LONG_CUT_MS };
                let lasts = Duration::from_millis(self.rng.random_range(range));
                self.machines.cut_link(true);
                tokio::time::sleep(lasts).await;
                self.machines.cut_link(false);
            }
        }
    }
}
