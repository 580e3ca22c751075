//! Unreferenced chunks are deleted: some time after the faults stop, no chunk server holds a freed chunk, or an orphan
//! whose uploader's session has ended.

use std::time::Duration;

use weft_core::ids::{ReplicaId, SpaceId};
use weft_core::image::hold;
use weft_core::machine::{self, ChunkState};
use weft_core::site::{ClusterMap, MemberState};
use weft_node::chunk::ChunkServer;
use weft_node::chunk::index::ChunkKey;
use weft_node::env::Clock;

use crate::run::Violation;
use crate::site::node_at;
use crate::state::{NodeState, SimClock};

const INVARIANT: &str = "unreferenced chunks are deleted";
/// Simulated time allowed: several orphan scans, which the simulator's settings make short.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Page size for listing chunks.
const PAGE: usize = 1000;

/// Scans every chunk server. Call once the metadata replicas are equal. Skips degraded placement groups, since a member
/// that is down deletes nothing, and those with a serving member that lost its data directory.
///
/// # Errors
/// An unreferenced chunk still exists.
pub async fn check(nodes: &[NodeState]) -> Result<(), Violation> {
    check_with(nodes, Orphans::Deleted).await
}

/// What becomes of orphans within a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Orphans {
    Deleted,
    /// They outlast a recovery from quorum loss by a day. Freed chunks are deleted as usual.
    Kept,
}

/// As [`check`].
pub(crate) async fn check_with(nodes: &[NodeState], orphans: Orphans) -> Result<(), Violation> {
    let mut since = tokio::time::Instant::now();
    loop {
        match check_once(nodes, orphans) {
            Ok(()) => return Ok(()),
            Err(_) if is_held(nodes) => since = tokio::time::Instant::now(),
            Err(what) if since.elapsed() > TIMEOUT => return Err(Violation { invariant: INVARIANT, what }),
            Err(_) => {}
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Whether deletions wait for a hold. A standby's round that was interrupted leaves one until it lapses.
fn is_held(nodes: &[NodeState]) -> bool {
    let map = super::map(nodes);
    let now = SimClock::default().now();
    let mut stores = map.groups.iter().filter_map(|group| super::records(nodes, &map, group.id));
    stores.any(|store| hold::active(&*store, now).is_ok_and(|holds| !holds.is_empty()))
}

/// Reports the first chunk that should have been deleted.
fn check_once(nodes: &[NodeState], orphans: Orphans) -> Result<(), String> {
    let map = super::map(nodes);
    let known = |replica: ReplicaId| map.nodes.iter().any(|node| node.replica() == replica);
    for pg in &map.pgs {
        if pg.members.iter().any(|member| member.state != MemberState::Serving || !known(member.replica)) {
            continue;
        }
        // Only nodes in the cluster map: a removed node receives no deletions.
        for node in map.nodes.iter().filter_map(|node| node_at(&node.addr)) {
            let Some(server) = nodes[node].chunks() else { continue };
            for key in chunks(&server, pg.id)? {
                if let Some(state) = is_garbage(nodes, &map, key, orphans) {
                    return Err(format!("chunk {} of {} on node {node} is {state:?}", key.chunk, pg.id));
                }
            }
        }
    }
    Ok(())
}

fn chunks(server: &ChunkServer, pg: weft_core::ids::PgId) -> Result<Vec<ChunkKey>, String> {
    let mut found = Vec::new();
    let mut after: Option<(SpaceId, _)> = None;
    loop {
        let page = server.store().list(pg, after, PAGE).map_err(|refusal| refusal.to_string())?;
        after = page.last().map(|(key, _)| (key.space, key.chunk));
        let end = page.len() < PAGE;
        found.extend(page.into_iter().map(|(key, _)| key));
        if end {
            return Ok(found);
        }
    }
}

fn is_garbage(nodes: &[NodeState], map: &ClusterMap, key: ChunkKey, orphans: Orphans) -> Option<ChunkState> {
    map.groups.iter().map(|group| group.id).find_map(|group| {
        let store = super::records(nodes, map, group)?;
        let state = machine::chunk_state(&*store, key.space, key.chunk).ok()?;
        match state {
            ChunkState::Freed { .. } => Some(state),
            ChunkState::Abandoned if orphans == Orphans::Deleted => Some(state),
            _ => None,
        }
    })
}
