//! A node returns to a copy of its data directory from earlier in the run.

use std::time::Duration;

use turmoil::Sim;

use super::Nemesis;
use crate::site::host;
use crate::state::DataCopy;

/// How long a node must have been back in a healthy cluster for the others to know that it has moved on.
const WITNESS_TIME: Duration = Duration::from_secs(1);

/// The progress of the run's one revert. No data is destroyed between the copy and the end of the run.
pub(super) enum Revert {
    Copied { node: usize, copy: DataCopy, healthy_since: Option<Duration> },
    Done,
}

impl Nemesis {
    /// Copies the directory of a stopped node, if the cluster can spare one.
    pub(super) fn copy_node(&mut self, sim: &mut Sim<'_>, now: Duration, node: usize) {
        if !self.can_spare_a_node() || !self.is_healed() {
            return;
        }

        tracing::info!(node, "nemesis: copy a data directory");
        self.crash_now(sim, node);
        self.revert = Some(Revert::Copied { node, copy: self.nodes[node].copy(), healthy_since: None });
        self.node_faults[node].down = Some(now + self.lasts(20, 300));
    }

    /// Puts the copy back once the cluster is healthy again.
    pub(super) fn revert_node(&mut self, sim: &mut Sim<'_>, now: Duration) {
        // Taken out, because a pending revert makes the cluster count as degraded.
        let Some(Revert::Copied { node, copy, healthy_since }) =
            self.revert.take_if(|revert| !matches!(revert, Revert::Done))
        else {
            return;
        };
        let is_healthy = self.can_spare_a_node();
        if !is_healthy || healthy_since.is_none_or(|since| now - since < WITNESS_TIME) {
            let healthy_since = is_healthy.then(|| healthy_since.unwrap_or(now));
            self.revert = Some(Revert::Copied { node, copy, healthy_since });
            // Other faults would rarely leave it healthy for that long.
            self.next = self.next.max(now + Duration::from_millis(if is_healthy { 200 } else { 0 }));
            return;
        }

        tracing::info!(node, "nemesis: revert a data directory");
        self.faults.reverts += 1;
        sim.crash(host(node));
        self.nodes[node].restore(&copy);
        self.node_faults[node].down = Some(now + self.lasts(20, 3000));
        self.revert = Some(Revert::Done);
    }
}
