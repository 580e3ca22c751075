//! Raises the cluster's feature level, and keeps out nodes that do not support it.
//!
//! The cluster's level is that of the system group. Every node learns it from the log or from a heartbeat reply, and
//! each other group's leader then proposes the same level to its own group ([`catch_up`]).

use futures::future::BoxFuture;
use tokio::time::Instant;
use weft_core::entry::Command;
use weft_core::level::{FeatureLevel, blockers};
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb;

use super::failure_detector::Liveness;
use super::lead::{Act, ClusterLeader, PROPOSE_TIMEOUT};
use crate::meta::Group;

/// Raises the level if every node of the map supports it, chunk-only nodes included. Otherwise names those that do not.
pub(super) fn upgrade<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::UpgradeRequest,
) -> BoxFuture<'a, Result<pb::UpgradeReply, Refusal>> {
    Box::pin(async move {
        // The read barrier brings in every raise and every join that was committed before.
        let current = group.read(|_| Ok(group.cluster_level())).await?;
        let target = FeatureLevel(request.level);
        if target <= current {
            return Ok(pb::UpgradeReply { level: current.0, blockers: Vec::new() });
        }
        super::refresh(group, &leader.map)?;
        let mut reported = Vec::new();
        for node in &leader.map().nodes {
            reported.push(match leader.beats.lock().heard(Instant::now(), node.replica()) {
                Liveness::Alive(beat) => (node.id, Some(beat.max_level)),
                Liveness::Silent(_) => (node.id, None),
                // A new leader has not had a heartbeat from every node yet.
                Liveness::Unsure => return Err(Refusal::Busy { retry_after_ms: 500 }),
            });
        }
        let blockers = blockers(target, reported);
        if !blockers.is_empty() {
            return Ok(pb::UpgradeReply { level: current.0, blockers: blockers.into_iter().map(Into::into).collect() });
        }

        // The record comes first if there is a trail, because a retry may find nothing left to do.
        let act = Act::new("cluster upgraded", format!("feature level {current} to {target}"));
        let raise = Command::RaiseFeatureLevel(target.0);
        if current >= FeatureLevel::GOVERNANCE {
            leader.note(group, envelope.cred.principal, act).await?;
            group.propose_within(None, raise, PROPOSE_TIMEOUT).await?;
        } else {
            group.propose_within(None, raise, PROPOSE_TIMEOUT).await?;
            leader.note(group, envelope.cred.principal, act).await?;
        }
        Ok(pb::UpgradeReply { level: target.0, blockers: Vec::new() })
    })
}

/// Rejects a node that supports less than the cluster's level. Every release logs this error and stops retrying a join.
pub(super) fn admit_node(cluster: FeatureLevel, max_level: FeatureLevel) -> Result<(), Refusal> {
    if max_level >= cluster {
        return Ok(());
    }
    let why = format!(
        "the cluster is at feature level {cluster}, and this node's weft supports level {max_level}: install a newer \
         weft on it"
    );
    Err(Refusal::WrongRecipient { why })
}

/// Raises a group that this node leads to the cluster's level.
pub(crate) async fn catch_up(group: &Group) -> Result<(), Refusal> {
    let level = group.cluster_level();
    if group.level()? < level {
        group.propose_within(None, Command::RaiseFeatureLevel(level.0), PROPOSE_TIMEOUT).await?;
    }
    Ok(())
}
