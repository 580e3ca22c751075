//! Referenced chunks are fully replicated: once the cluster is idle, every referenced chunk is intact on every serving
//! member of its placement group. A client reads only one copy; this check reads all of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weft_core::ids::ReplicaId;
use weft_core::machine;
use weft_core::site::{ClusterMap, MemberState, Pg};
use weft_core::storage::locator;
use weft_node::chunk::ChunkServer;
use weft_node::chunk::index::ChunkKey;

use crate::run::Violation;
use crate::site::node_at;
use crate::state::NodeState;

const INVARIANT: &str = "referenced chunks are intact on every serving member";
/// Simulated time allowed for restarted servers to respond, and for all corruption to be found and repaired.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Reads every copy of every referenced chunk from disk. Call once the metadata replicas are equal. Skips placement
/// groups with a serving member that lost its data directory: if no other member serves, they need an operator.
///
/// # Errors
/// A copy is missing or corrupt.
pub async fn check(nodes: &[NodeState]) -> Result<(), Violation> {
    let since = tokio::time::Instant::now();
    loop {
        match compare(nodes).await {
            Ok(()) => return Ok(()),
            Err(what) if since.elapsed() > TIMEOUT => return Err(Violation { invariant: INVARIANT, what }),
            Err(_) => tokio::time::sleep(Duration::from_millis(250)).await,
        }
    }
}

/// Reports the first copy that is missing or corrupt.
async fn compare(nodes: &[NodeState]) -> Result<(), String> {
    let map = super::map(nodes);
    for Referenced { key, len } in named(nodes, &map)? {
        let pg = map.pgs.iter().find(|pg| pg.id == key.pg);
        let pg = pg.ok_or_else(|| format!("chunk {} is referenced in {}, which does not exist", key.chunk, key.pg))?;
        if is_lost(&map, pg) {
            continue;
        }
        for (node, server) in servers(nodes, &map, pg)? {
            let place = || format!("chunk {} of {} on node {node}", key.chunk, pg.id);
            match server.store().verify(key).await {
                Ok(found) if found == len => {}
                Ok(found) => return Err(format!("{}: {found} bytes, expected {len}", place())),
                Err(refusal) => return Err(format!("{}: {refusal}", place())),
            }
        }
    }
    Ok(())
}

struct Referenced {
    key: ChunkKey,
    len: u32,
}

/// Every chunk without a locator that the records reference, including those that no server holds.
fn named(nodes: &[NodeState], map: &ClusterMap) -> Result<Vec<Referenced>, String> {
    let mut all = Vec::new();
    for group in map.volumes_per_group().into_keys() {
        let Some(store) = super::records(nodes, map, group) else { return Err(format!("no node holds group {group}")) };
        let volumes = machine::volume_list(&*store).map_err(|error| error.to_string())?;
        for space in volumes.into_iter().map(|(_, space)| space).collect::<BTreeSet<_>>() {
            let chunks = machine::named_chunks(&*store, space, None, usize::MAX).map_err(|error| error.to_string())?;
            let named = |found: machine::ReferencedChunk| Referenced {
                key: ChunkKey { pg: found.pg, space, chunk: found.chunk },
                len: found.len,
            };
            let is_replicated =
                |found: &machine::ReferencedChunk| !matches!(locator::get(&*store, space, found.chunk), Ok(Some(_)));
            all.extend(chunks.into_iter().filter(is_replicated).map(named));
        }
    }
    Ok(all)
}

/// Whether a serving member lost its data directory. If no other member serves, only an operator can resolve that.
fn is_lost(map: &ClusterMap, pg: &Pg) -> bool {
    let here = |replica: ReplicaId| map.nodes.iter().any(|node| node.replica() == replica);
    pg.members.iter().any(|member| member.state == MemberState::Serving && !here(member.replica))
}

/// The harness's nodes that serve a placement group.
fn servers(nodes: &[NodeState], map: &ClusterMap, pg: &Pg) -> Result<Vec<(usize, Arc<ChunkServer>)>, String> {
    let find = |replica: ReplicaId| {
        let node = node_at(&map.nodes.iter().find(|node| node.replica() == replica)?.addr)?;
        Some((node, nodes[node].chunks()?))
    };
    let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
    serving.map(|member| find(member.replica).ok_or_else(|| format!("{} is not running", member.replica))).collect()
}
