//! The final checks of a cluster, and of the sites it has mirrors with, after the faults have stopped.

use std::slice;
use std::time::Duration;

use crate::invariants;
use crate::invariants::garbage::Orphans;
use crate::run::Violation;
use crate::state::NodeState;
use crate::workload::Shared;

/// Simulated time allowed for the checks, in addition to the time allowed for recovery.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(280);

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// Waits for the faults to end at `until`, then checks that service has recovered, data is correct, replicas agree and
/// all counts are right. `others` holds the single node of each other site.
///
/// # Errors
/// Never: a violation is recorded in `shared`.
pub async fn run_final_checks(
    until: Duration,
    clients: u64,
    shared: Shared,
    nodes: Vec<NodeState>,
    others: Vec<NodeState>,
) -> Outcome {
    tokio::time::sleep(until).await;
    let verdict = async {
        invariants::liveness::check(&shared, clients).await?;
        if !others.is_empty() {
            invariants::mirrors::wait_finished(&shared).await?;
        }
        agree(&nodes, Orphans::Deleted).await?;
        invariants::fsck::check().await?;
        invariants::reverts::check(&nodes).await?;
        for other in others.iter().map(slice::from_ref) {
            agree(other, Orphans::Deleted).await?;
            invariants::counts::check(other)?;
        }
        at_rest(&shared, &nodes)
    };
    if let Err(violation) = verdict.await {
        shared.borrow_mut().broken.get_or_insert(violation);
    }
    Ok(())
}

/// Checks that replicated state is the same on all nodes.
pub(crate) async fn agree(nodes: &[NodeState], orphans: Orphans) -> Result<(), Violation> {
    invariants::placement::check(nodes).await?;
    invariants::replicas::check(nodes).await?;
    invariants::copies::check(nodes).await?;
    invariants::garbage::check_with(nodes, orphans).await
}

/// The checks that need no requests: recounts and recorded histories.
fn at_rest(shared: &Shared, nodes: &[NodeState]) -> Result<(), Violation> {
    invariants::counts::check(nodes)?;
    let mut memory = shared.borrow_mut();
    invariants::stale::check(&memory.cross_reads.history)?;
    let mut undecided = u64::from(!invariants::namespace::check(&memory.history)?);
    let mut contended = memory.history.len() as u64;
    for arena in &memory.arenas {
        undecided += u64::from(!invariants::namespace::check(&arena.history)?);
        contended += arena.history.len() as u64;
    }
    undecided += u64::from(!invariants::register::check(&memory.cross_reads.history)?);
    memory.faults.shared += memory.cross_reads.history.len() as u64;
    memory.faults.contended += contended;
    memory.faults.undecided += undecided;
    Ok(())
}
