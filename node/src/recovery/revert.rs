//! Brings a reverted node back. Each of its replicas stays fenced until it has a floor, and then catches up from its
//! leader like any follower.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weft_core::ids::{GroupId, NodeId};

use super::plan::floor_after_revert;
use super::survey::{Survey, metadata_nodes};
use crate::meta::Groups;
use crate::site::service::SiteService;

/// Interval between attempts while the node is reverted.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Tells the other members of the local groups that this node has started.
///
/// The first round reaches them before any election, so that a reverted node or a superseded replica learns of that in
/// time. The second gives them the new generation at once.
pub(super) async fn announce_start(groups: &Groups) {
    let generations = &groups.guard().generations;
    let map = groups.map().get();
    let me = groups.me().node;
    let shared = map.groups.iter().filter(|group| group.replicas.iter().any(|replica| replica.node == me));
    let mut members: BTreeSet<NodeId> = shared.flat_map(|group| &group.replicas).map(|replica| replica.node).collect();
    members.extend(groups.all().iter().flat_map(|group| group.status().voters).map(|voter| voter.node));

    let mut changes = generations.watch();
    if Survey::take(groups, members.clone()).await.answered.len() > 1 {
        generations.note_contact(0);
        // The sender lives as long as the node.
        let _ = changes.changed().await;
        Survey::take(groups, members).await;
    }
}

/// Recovers from every revert that is detected. Never returns.
pub(super) async fn run(site: &SiteService) {
    let generations = &site.generations;
    let mut changes = generations.watch();
    loop {
        while !generations.is_reverted() {
            // The sender lives as long as the node.
            let _ = changes.changed().await;
        }

        let own = generations.own();
        // A heartbeat has then been answered, so the map lists the groups that this node has joined since the copy.
        let has_map = !generations.needs_backfill();
        let has_caught_up = match &site.node_state.groups {
            Some(groups) => catch_up(groups, own).await,
            None => true,
        };
        if has_map && has_caught_up {
            generations.finish_revert(own);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Gives floors to the fenced replicas. Returns whether all replicas that the map assigns to this node have reached
/// theirs.
async fn catch_up(groups: &Arc<Groups>, own: u64) -> bool {
    let generations = &groups.guard().generations;
    let me = groups.me();
    let map = groups.map().get();
    let assigned = map.groups.iter().filter(|group| group.replicas.contains(&me)).map(|group| group.id);
    let assigned: BTreeSet<GroupId> = assigned.collect();

    let mut fenced: BTreeSet<GroupId> = groups.all().iter().map(|group| group.id()).collect();
    fenced.extend(&assigned);
    fenced.retain(|group| generations.is_fenced(*group));
    if !fenced.is_empty() {
        let survey = Survey::take(groups, metadata_nodes(groups.map())).await;
        for group in fenced {
            let Some(floor) = floor_after_revert(&map, group, me, &survey) else { continue };
            match groups.raise_floor(group, survey.era(group), floor).await {
                Ok(()) => generations.unfence(own, group),
                Err(error) => tracing::info!(%group, %error, "cannot bring the reverted replica back yet"),
            }
        }
    }

    let states = groups.replica_states().await;
    assigned
        .iter()
        .all(|group| states.iter().any(|state| state.group == *group && state.last.is_some() && !state.fenced))
}
