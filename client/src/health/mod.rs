//! Cluster health: the checks behind `weft cluster status` and `weft cluster wait`.
//!
//! [`gather`] collects the cluster map and every node's report. [`judge`] is a pure function that turns them into a
//! list of typed [`Problem`]s.
//!
//! ```no_run
//! # async fn example(client: &weft_client::Client) -> weft_client::Result<()> {
//! use weft_client::health;
//!
//! let health = health::judge(&health::gather(client).await?);
//! for problem in health.blocking() {
//!     eprintln!("{}: {problem} ({})", problem.severity(), problem.remedy());
//! }
//! # Ok(())
//! # }
//! ```

mod backfill;
mod clocks;
mod copies;
mod expiry;
mod findings;
mod groups;
mod nodes;
mod placement;
mod problem;
mod risks;
mod state;
#[cfg(test)]
mod tests;
#[doc(hidden)]
pub mod units;

use weft_core::site::VolumeState;

pub use crate::findings::ImportReport;
pub use backfill::BackfillEstimate;
pub use problem::{Problem, Severity};
pub use state::{ClusterState, MetadataLoad, gather, observe};

/// The result of [`judge`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// All findings. A healthy cluster may still have some of [`Severity::Info`] and [`Severity::Warning`].
    pub problems: Vec<Problem>,
}

impl Health {
    /// Whether no problem is [`Severity::Degraded`] or worse.
    pub fn is_healthy(&self) -> bool {
        self.blocking().next().is_none()
    }

    /// The problems that make the cluster unhealthy.
    pub fn blocking(&self) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(|problem| problem.severity() >= Severity::Degraded)
    }
}

/// Finds the problems of a cluster. It is healthy if every node is up and reachable, every metadata group has a leader
/// and all its voters, all data has its replicas, these are spread over the hosts, no mirror is stalled, and no node
/// certificate or CA is about to expire.
pub fn judge(state: &ClusterState) -> Health {
    let mut problems = Vec::new();
    nodes::check(state, &mut problems);
    clocks::check(state, &mut problems);
    expiry::check(state, &mut problems);
    groups::check(state, &mut problems);
    placement::check(&state.map, &mut problems);
    findings::check(state, &mut problems);
    if problems.iter().any(|problem| matches!(problem, Problem::ReplicationChanging { .. })) {
        placement::check_former_factors(&state.map, &mut problems);
    }
    copies::check(state, &mut problems);
    risks::check(&state.map, &mut problems);

    let unready = state.map.volumes.iter().filter(|volume| volume.state() == VolumeState::Creating);
    problems.extend(unready.map(|volume| Problem::VolumeNotReady { volume: volume.name.clone() }));
    if state.map.volumes.is_empty() {
        problems.push(Problem::NoVolumes);
    }
    Health { problems }
}
