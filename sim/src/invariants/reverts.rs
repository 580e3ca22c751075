//! Only a node that returned to an older copy is taken for one. In any other, that finding means that it has forgotten
//! something that it had acknowledged.

use std::sync::atomic::Ordering;

use weft_client::health::{self, Problem};
use weft_client::{Client, ConnectOptions, Error};

use super::liveness;
use crate::run::Violation;
use crate::site::{addrs, node_at};
use crate::state::NodeState;
use crate::world;

const INVARIANT: &str = "only a reverted node is reported as one";

/// Asks the cluster for its findings.
///
/// # Errors
/// A node that was never reverted reports that it was, or the cluster does not answer.
pub async fn check(nodes: &[NodeState]) -> Result<(), Violation> {
    let gather = async {
        let client = Client::connect(ConnectOptions::new(addrs()), world::client_parts()).await?;
        let state = health::gather(&client).await?;
        client.close().await.map(|()| state)
    };
    let state = gather.await;
    let state = state.map_err(|error: Error| Violation { invariant: liveness::INVARIANT, what: error.to_string() })?;

    for problem in health::judge(&state).problems {
        let (Problem::NodeReverted { node } | Problem::NodeWasReverted { node }) = problem else { continue };
        let at = state.map.node(node).and_then(|node| node_at(&node.addr));
        if at.is_some_and(|at| !nodes[at].was_restored.load(Ordering::Relaxed)) {
            return Err(Violation { invariant: INVARIANT, what: problem.to_string() });
        }
    }
    Ok(())
}
