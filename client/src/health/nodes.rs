//! Checks of each node: liveness, disk, version, and damage to its data.

use weft_core::site::{Node, NodeStatus};

use super::{ClusterState, Problem};
use crate::NodeReport;

pub(super) fn check(state: &ClusterState, problems: &mut Vec<Problem>) {
    let feature_level = state.feature_level();
    for node in &state.map.nodes {
        let report = state.reports.get(&node.id);
        // A drained node holds nothing, so it may be switched off.
        if !node.draining || state.assignments(node.id) > 0 {
            let degraded = state.findings.get(&node.id).and_then(|findings| findings.disk_degraded.clone());
            problems.extend(availability(node, report, degraded));
        }

        let Some(report) = report else { continue };
        if Some(report.max_level) < feature_level {
            problems.push(Problem::NodeTooOld { node: node.id });
        }
        check_data(node, report, problems);
    }
}

/// The main reason why a node is not fully in service, if any.
fn availability(node: &Node, report: Option<&NodeReport>, degraded: Option<String>) -> Option<Problem> {
    let cause = report.and_then(|report| report.disk_failed.clone());
    let status = node.status;
    let addr = node.addr.clone();
    let node = node.id;
    match status {
        // The node reports a failed disk before the cluster map shows it.
        _ if cause.is_some() => Some(Problem::DiskFailed { node, addr, cause }),
        NodeStatus::Up | NodeStatus::Failed if degraded.is_some() => {
            degraded.map(|cause| Problem::DiskDegraded { node, addr, cause, is_evicted: status == NodeStatus::Failed })
        }
        NodeStatus::Failed => Some(Problem::DiskFailed { node, addr, cause: None }),
        NodeStatus::Away => Some(Problem::NodeDown { node, addr }),
        NodeStatus::Full => Some(Problem::NodeFull { node, addr }),
        NodeStatus::Packed => Some(Problem::NodeCriticallyFull { node, addr }),
        NodeStatus::Up => report.is_none().then_some(Problem::NodeUnreachable { node, addr }),
    }
}

/// Repairs in progress, and damage that has already been repaired.
fn check_data(node: &Node, report: &NodeReport, problems: &mut Vec<Problem>) {
    let node = node.id;
    let chunks = &report.chunk_health;
    if chunks.waiting > 0 {
        problems.push(Problem::ChunksAwaitingRepair { node, chunks: chunks.waiting, unrecoverable: chunks.unhealed });
    }
    if chunks.catch_up.groups > 0 {
        problems.push(Problem::Backfilling { node, progress: chunks.catch_up });
    }

    if report.lost_logs > 0 {
        problems.push(Problem::RaftLogDiscarded { node, times: report.lost_logs.into() });
    }
    if report.lost_records > 0 {
        problems.push(Problem::RecordsCorrupted { node, times: report.lost_records });
    }
    if report.rebuilt_index {
        problems.push(Problem::ChunkIndexRebuilt { node });
    }
    if report.set_aside > 0 {
        problems.push(Problem::SegmentsQuarantined { node, segments: report.set_aside });
    }
}
