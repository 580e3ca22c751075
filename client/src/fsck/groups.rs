//! Metadata checks: each group's leader audits its records, and the replicas are compared by digest.

use futures::future::join_all;
use weft_core::ids::{GroupId, NodeId};
use weft_core::refusal::Refusal;
use weft_proto::pb;

use super::report::{DigestReport, FsckReport, GroupAudit, MAX_FINDINGS, ReplicaDigest};
use super::rpc::{LONG_TIMEOUT, Rpc, piece, reply_within};
use super::{FsckProgress, ProgressCallback, Scope};
use crate::error::{Error, Result};

/// Attempts for an audit or comparison that is interrupted.
const MAX_ATTEMPTS: u32 = 3;

/// Has the leader audit a group's records.
pub(super) async fn audit(
    rpc: &Rpc,
    group: GroupId,
    scope: &Scope,
    report: &mut FsckReport,
    watch: ProgressCallback<'_>,
) {
    let mut last = None;
    for _ in 0..MAX_ATTEMPTS {
        match audit_once(rpc, group, scope, watch).await {
            Ok(audit) => {
                report.audits.push(audit);
                return;
            }
            Err(error) => last = Some(error),
        }
    }
    if let Some(error) = last {
        report.unseen(format!("the records of group {group}: {error}"));
    }
}

async fn audit_once(rpc: &Rpc, group: GroupId, scope: &Scope, watch: ProgressCallback<'_>) -> Result<GroupAudit> {
    let spaces: Vec<u64> = match scope.partial {
        true => scope.spaces.iter().filter(|(_, at)| **at == group).map(|(space, _)| space.0).collect(),
        false => Vec::new(),
    };
    let mut pieces = rpc
        .leader(group, |mut client, envelope| {
            let request = pb::AuditRequest { envelope, group: group.0, spaces: spaces.clone() };
            async move { client.audit(request).await }
        })
        .await?;

    let mut audit = GroupAudit { group, ..GroupAudit::default() };
    loop {
        let piece = piece(&mut pieces).await?;
        audit.records = piece.records;
        audit.wrong.extend(piece.wrong);
        audit.wrong.truncate(MAX_FINDINGS);

        watch(FsckProgress { what: format!("records of group {group}"), done: audit.records, bytes: 0 });
        if piece.end {
            return Ok(audit);
        }
    }
}

/// Compares the digests of a group's replicas, taken at the same mark in its log.
pub(super) async fn compare(rpc: &Rpc, group: GroupId, report: &mut FsckReport, watch: ProgressCallback<'_>) {
    let mut missing = Vec::new();
    for _ in 0..MAX_ATTEMPTS {
        rpc.refresh().await;
        match compare_once(rpc, group, watch).await {
            Ok((digests, silent)) => {
                missing = silent;
                let is_conclusive = missing.is_empty() || !digests.agree();
                report.record_digests(digests);
                if is_conclusive {
                    return;
                }
            }
            Err(error) => missing = vec![format!("the replicas of group {group}: {error}")],
        }
    }
    missing.into_iter().for_each(|what| report.unseen(what));
}

async fn compare_once(rpc: &Rpc, group: GroupId, watch: ProgressCallback<'_>) -> Result<(DigestReport, Vec<String>)> {
    let mark = rpc.shared.parts.dice.roll();
    rpc.leader(group, |mut client, envelope| {
        let request = pb::MarkRequest { envelope, group: group.0, mark };
        async move { client.mark(request).await }
    })
    .await?;

    watch(FsckProgress { what: format!("replicas of group {group}"), done: 0, bytes: 0 });
    let nodes = rpc.shared.topology.replicas(group);
    let digests = join_all(nodes.iter().map(|node| digest(rpc, group, mark, *node))).await;

    let mut silent = Vec::new();
    let mut replicas = Vec::new();
    for (node, digest) in nodes.iter().zip(digests) {
        match digest {
            Ok(digest) => replicas.push(digest),
            Err(error) => silent.push(format!("the replica of group {group} on node {node}: {error}")),
        }
    }
    Ok((DigestReport { group, replicas }, silent))
}

async fn digest(rpc: &Rpc, group: GroupId, mark: u64, node: NodeId) -> Result<ReplicaDigest> {
    let none = || Error::Refused(Refusal::NotServed { what: format!("node {node}") });
    let mut client = rpc.fsck(&rpc.node(node).ok_or_else(none)?)?;

    let wait = LONG_TIMEOUT / 3;
    let request = pb::ReplicaDigestRequest { envelope: rpc.envelope(wait), group: group.0, mark };
    let mut pieces = reply_within(wait * 2, client.digest(request)).await?;

    loop {
        let piece = piece(&mut pieces).await?;
        if piece.end {
            return Ok(ReplicaDigest { node, records: piece.records, bytes: piece.bytes, sum: piece.sum });
        }
    }
}
