//! Carries out `weft cluster accept-loss` once its node has started: surveys the survivors, and has the newest replica
//! of each group without a quorum take that group over.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Request;
use weft_core::entry::Command;
use weft_core::ids::{GroupId, NodeId};
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;
use weft_core::site::ROOT_VOLUME;
use weft_proto::convert::Envelope;
use weft_proto::pb::upkeep_server::Upkeep;
use weft_proto::{pb, status};

use super::markers::{Forced, RecoveryRequest};
use super::plan::{Verdict, decide};
use super::quorum_loss::GRACE;
use super::survey::{self, Survey, metadata_nodes, replica_to_wire};
use crate::meta::Groups;
use crate::site::control::ROOT_MODE;
use crate::site::service::SiteService;

const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// A takeover may first have to copy a replica aside.
const FORCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns once every group has a quorum, or at once if no recovery was requested.
///
/// A group leaves the request as soon as it has a quorum, so that a later outage never forces it again.
pub(super) async fn recover_groups(groups: &Arc<Groups>) {
    let markers = &groups.guard().markers;
    let started = Instant::now();
    if let Some(request) = markers.get().request {
        tracing::warn!(survivors = ?request.survivors, "recovering from quorum loss: waiting for the other survivors");
    }

    let mut forced = BTreeSet::new();
    while let Some(request) = markers.get().request {
        let survey = Survey::take(groups, metadata_nodes(groups.map())).await;
        // Also after the first decisions: a survivor that has crashed since may have a group's newest replica.
        let is_awaited = |node: NodeId| request.groups.is_none() || survey.silent.contains_key(&node);
        let mut survivors = request.survivors.iter().map(|node| NodeId(*node));
        let has_survivors = survivors.all(|node| survey.answered.contains(&node) || !is_awaited(node));
        let has_waited = request.others_lost || survey.silent.is_empty() || started.elapsed() >= GRACE;
        let may_decide = has_survivors && (request.groups.is_some() || has_waited);

        let left = run_pass(groups, &request, &survey, may_decide, &mut forced).await;
        let next = match left {
            Some(left) if left.is_empty() => None,
            Some(left) if may_decide => Some(RecoveryRequest { groups: Some(left), ..request }),
            _ => Some(request),
        };
        if let Err(error) = markers.update(|stored| stored.request = next).await {
            tracing::error!(%error, "failed to record the progress of the recovery");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Forces the groups that need it. Returns those without a quorum, or `None` while the system group has no leader.
async fn run_pass(
    groups: &Arc<Groups>,
    request: &RecoveryRequest,
    survey: &Survey,
    may_decide: bool,
    forced: &mut BTreeSet<GroupId>,
) -> Option<Vec<u32>> {
    let map = groups.map().get();
    // The other groups are judged by the map, which is current only once the system group works.
    let has_map = request.groups.is_some() || survey.of(GroupId::SYSTEM).any(|state| state.leads);
    let is_due = |id: GroupId| match &request.groups {
        Some(left) => left.contains(&id.0),
        None => has_map || id == GroupId::SYSTEM,
    };

    let mut left = Vec::new();
    for group in map.groups.iter().filter(|group| is_due(group.id)) {
        let holder = match decide(&map, group, survey, request.others_lost) {
            Verdict::HasQuorum => continue,
            Verdict::Recover(state) => Some((state.replica.node, false)),
            Verdict::Restart => Some((groups.me().node, true)),
            Verdict::Wait => None,
        };
        left.push(group.id.0);

        // A survey is not atomic, so a group that is adding voters again may seem to lack a quorum.
        let Some((node, empty)) = holder.filter(|_| may_decide && !forced.contains(&group.id)) else { continue };
        let force = pb::ForceRequest {
            envelope: Some(Envelope::default().to_wire()),
            site: map.site.0,
            group: group.id.0,
            from_era: survey.era(group.id),
            empty,
        };
        match send_force(groups, node, force).await {
            Ok(()) => {
                tracing::warn!(group = %group.id, %node, empty, "the group continues on this node alone");
                forced.insert(group.id);
            }
            Err(refusal) => tracing::error!(group = %group.id, %node, %refusal, "failed to recover the group"),
        }
    }
    has_map.then_some(left)
}

async fn send_force(groups: &Arc<Groups>, node: NodeId, request: pb::ForceRequest) -> Result<(), Refusal> {
    if node == groups.me().node {
        return super::service::force(groups, request).await;
    }

    let mut client = survey::client(groups.peers().node(node)?);
    match tokio::time::timeout(FORCE_TIMEOUT, client.force(request)).await {
        Ok(reply) => reply.map(drop).map_err(|status| status::from_status(&status)),
        Err(_) => Err(Refusal::Unknown { why: format!("node {node} did not answer in time") }),
    }
}

/// Has the cluster map record each group that this node has taken over. Never returns.
pub(super) async fn report_forced(site: &SiteService, groups: &Arc<Groups>) {
    let guard = groups.guard();
    loop {
        let markers = guard.markers.get().groups;
        let forced = markers.iter().filter(|(_, marker)| marker.forced.is_some()).map(|(id, _)| GroupId(*id));
        let forced: Vec<GroupId> = forced.collect();
        if forced.is_empty() {
            guard.forced.notified().await;
        }

        for group in forced {
            if let Err(refusal) = report(site, groups, group).await {
                tracing::debug!(%group, %refusal, "the cluster map does not show the recovered group yet");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn report(site: &SiteService, groups: &Arc<Groups>, id: GroupId) -> Result<(), Refusal> {
    let markers = &groups.guard().markers;
    let group = groups.ensure(id).await?;
    if markers.group(id).forced != Some(Forced::Unassigned) {
        return Err(Refusal::Busy { retry_after_ms: 0 });
    }
    if !group.consensus().initialized().await {
        groups.bootstrap(id).await?;
    }

    // Other volumes without records can be deleted, but every path begins in this one. It keeps any that it has.
    let map = groups.map().get();
    if let Some(root) = map.volumes.iter().find(|volume| volume.group == id && volume.name == ROOT_VOLUME)
        && group.leading()
    {
        let attach = AttachVolume { volume: root.id, space: root.space, mode: ROOT_MODE, uid: 0, gid: 0 };
        group.propose(None, Command::AttachVolume(attach)).await?;
    }

    let request = pb::ReassignRequest {
        envelope: Some(Envelope::default().to_wire()),
        group: id.0,
        holder: Some(replica_to_wire(groups.me())),
    };
    site.reassign(Request::new(request)).await.map_err(|status| status::from_status(&status))?;

    let cleared = markers.update_group(id, |marker| marker.forced = None).await;
    cleared.map_err(|error| Refusal::DiskFailed { why: error.to_string() })
}
