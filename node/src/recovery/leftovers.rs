//! Removes the local replicas that no longer belong to their groups, so that no later recovery can revive them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weft_core::ids::GroupId;

use super::plan::is_removed;
use super::survey::Survey;
use crate::meta::Groups;

/// Interval between looks for replicas that have moved away, and between attempts after a failure.
const INTERVAL: Duration = Duration::from_secs(1);

/// Sets aside each replica whose group has a later era on another node, or another history. Never returns.
pub(super) async fn set_aside_superseded(groups: &Arc<Groups>) {
    let guard = groups.guard();
    loop {
        guard.era_seen.notified().await;
        for (group, era) in guard.superseded() {
            if let Err(error) = groups.enter_era(group, era).await {
                tracing::error!(%group, %error, "failed to set aside a replica that a recovery has superseded");
                tokio::time::sleep(INTERVAL).await;
                guard.era_seen.notify_one();
            }
        }

        let diverged = guard.diverged.lock().clone();
        for group in diverged {
            match groups.give_up_diverged(group).await {
                Ok(()) => _ = guard.diverged.lock().remove(&group),
                Err(error) => {
                    tracing::error!(%group, %error, "failed to set aside a replica that differs from its leader");
                    tokio::time::sleep(INTERVAL).await;
                    guard.era_seen.notify_one();
                }
            }
        }
    }
}

/// Deletes each replica that has moved to another node. Never returns.
pub(super) async fn remove_moved(groups: &Arc<Groups>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let map = groups.map().get();
        let me = groups.me().node;
        let local = groups.all().into_iter().filter(|group| !group.leading()).filter_map(|group| map.group(group.id()));
        let moved: Vec<_> = local.filter(|group| group.replicas.iter().all(|replica| replica.node != me)).collect();
        if moved.is_empty() {
            continue;
        }

        let holders = moved.iter().flat_map(|group| &group.replicas).map(|replica| replica.node).collect();
        groups.guard().addressed.lock().clear();
        let survey = Survey::take(groups, holders).await;
        let moved: BTreeSet<GroupId> = moved.iter().map(|group| group.id).collect();
        let own = survey.replicas.iter().filter(|state| state.replica.node == me && moved.contains(&state.group));
        for state in own.filter(|state| is_removed(state, &survey)) {
            if let Err(error) = groups.remove_replica(state).await {
                tracing::warn!(group = %state.group, %error, "failed to remove a replica that has moved away");
            }
        }
    }
}
