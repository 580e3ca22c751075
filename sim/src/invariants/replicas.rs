//! Replicas are byte-equal at the same applied id, at any time. Once the cluster is idle, all replicas of a group reach
//! the same applied id.

use std::time::Duration;

use bytes::Bytes;
use weft_core::site::Group;
use weft_node::meta::POSITION;
use weft_node::records;

use crate::run::Violation;
use crate::state::NodeState;

const INVARIANT: &str = "replicas are byte-equal at the same applied id";
/// Simulated time allowed for lagging replicas to catch up.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Compares the replicas of every group, waiting for those that lag.
///
/// # Errors
/// Two replicas differ at the same applied id, or never converge.
pub async fn check(nodes: &[NodeState]) -> Result<(), Violation> {
    let since = tokio::time::Instant::now();
    loop {
        match compare(nodes)? {
            None => return Ok(()),
            Some(what) if since.elapsed() > TIMEOUT => return Err(Violation { invariant: INVARIANT, what }),
            Some(_) => tokio::time::sleep(Duration::from_millis(250)).await,
        }
    }
}

/// The applied id stored in the records.
fn position(records: &[(Bytes, Bytes)]) -> Option<&Bytes> {
    records.iter().find(|(key, _)| &key[..] == POSITION).map(|(_, position)| position)
}

/// Describes a difference that may still be due to lag.
fn compare(nodes: &[NodeState]) -> Result<Option<String>, Violation> {
    let map = super::map(nodes);
    for Group { id: group, replicas } in map.groups.iter().cloned() {
        let mut first: Option<(usize, Vec<(Bytes, Bytes)>)> = None;
        for replica in &replicas {
            let Some(node) = super::at(&map, *replica) else {
                return Ok(Some(format!("replica {replica} of group {group} is lost")));
            };
            let Some(store) = nodes[node].records.group(group) else {
                return Ok(Some(format!("node {node} holds no replica of group {group}")));
            };
            let found = records::collect(&*store, &[], usize::MAX)
                .map_err(|error| Violation { invariant: INVARIANT, what: error.to_string() })?;
            let Some((other, expected)) = &first else {
                first = Some((node, found));
                continue;
            };
            if let Some(at) = (0..expected.len().max(found.len())).find(|at| expected.get(*at) != found.get(*at)) {
                let a = expected.get(at);
                let b = found.get(at);
                let what = format!("group {group}, record {at}: node {other} has {a:?}, node {node} {b:?}");
                return match position(expected).is_some() && position(expected) == position(&found) {
                    true => Err(Violation { invariant: INVARIANT, what }),
                    false => Ok(Some(what)),
                };
            }
        }
    }
    Ok(None)
}
