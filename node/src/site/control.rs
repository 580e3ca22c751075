//! The control loops of leaders. The leader of the system group marks nodes down and up, and assigns members to
//! metadata groups and placement groups as weft-core's planner decides. The leader of every group reconciles its Raft
//! membership with the cluster map, and creates and deletes the records of volumes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use weft_core::entry::Command;
use weft_core::ids::{GroupId, NodeId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_REPLICATION;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;
use weft_core::site::plan;
use weft_core::site::{ClusterMap, SiteCommand, Volume, VolumeState, min_write_copies};

use super::failure_detector::{Heartbeat, Liveness};
use super::heartbeat::NodeState;
use super::lead::{ClusterLeader, PROPOSE_TIMEOUT};
use super::preferred_leader::{Transfers, successor};
use super::route::Route;
use super::{promotion, trash};
use crate::meta::{Group, Groups};

/// Interval between passes.
const PASS_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout of a membership step, which may have to copy a group's state to a new replica.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum consecutive steps to delete a volume's records, so that other work is not starved.
const MAX_DROP_STEPS: usize = 64;
/// Mode of a new volume's root directory: world-writable with the sticky bit.
pub(crate) const ROOT_MODE: u16 = 0o1777;

/// The control loop of the system group. It acts only while this node is the leader.
pub async fn run_system(
    route: Arc<Route>,
    leader: Arc<ClusterLeader>,
    node_state: Arc<NodeState>,
    mut stop: watch::Receiver<bool>,
) {
    // At most one task, which ends with this loop. It waits for recalls, which must not delay a pass.
    let mut fencing = JoinSet::new();
    loop {
        let began = Instant::now();
        let led = route.led();
        leader.beats.lock().tick(began, led.as_ref().and_then(|group| group.led_term()));

        fencing.try_join_next();
        if let Some(group) = led.as_ref().filter(|group| fencing.is_empty() && !group.is_frozen()) {
            match promotion::unfenced(group) {
                Ok(due) if due.is_empty() => {}
                Ok(due) => drop(fencing.spawn(promotion::fence_all(leader.clone(), group.clone(), due))),
                Err(refusal) => tracing::debug!(%refusal, "failed to read the unfinished promotions"),
            }
        }

        if let Some(group) = led
            && let Err(refusal) = run_system_pass(&leader, &group, &node_state).await
        {
            tracing::debug!(%refusal, "a pass of the cluster control loop failed");
        }
        if !next_pass(began, &mut stop).await {
            return;
        }
    }
}

async fn run_system_pass(leader: &ClusterLeader, group: &Group, node_state: &NodeState) -> Result<(), Refusal> {
    super::refresh(group, &node_state.map)?;
    let map = node_state.map.get();
    if map.version == 0 {
        // The cluster's first entry has not been applied yet.
        return Ok(());
    }
    let own_groups = group.read_local(|view| weft_core::site::own_groups(view, &map.volumes))?.len();
    let mut commands = wanted(leader, &map, group.level()?, own_groups);
    if group.is_frozen() {
        commands.retain(|command| !matches!(command, SiteCommand::VolumeReady { .. } | SiteCommand::VolumeGone { .. }));
    } else {
        commands.extend(trash::expired(group, &map)?);
    }
    for command in commands {
        if !leader.beats.lock().try_evict(Instant::now(), &map, &command) {
            continue;
        }
        tracing::info!(?command, "updating the cluster map");
        leader.propose(group, command).await?;
        leader.beats.lock().settle();
    }
    if leader.beats.lock().is_unsettled() {
        // A no-op entry as a barrier: once it is applied, the outcome of all earlier entries is known.
        leader.propose(group, SiteCommand::NodeStatus { changes: Vec::new() }).await?;
        leader.beats.lock().settle();
    }
    Ok(())
}

/// The commands to propose, given the liveness of the nodes.
fn wanted(leader: &ClusterLeader, map: &ClusterMap, level: FeatureLevel, own_groups: usize) -> Vec<SiteCommand> {
    let now = Instant::now();
    let liveness: BTreeMap<_, Liveness> = {
        let beats = leader.beats.lock();
        map.nodes.iter().map(|node| (node.id, beats.heard(now, node.replica()))).collect()
    };
    let alive: BTreeMap<_, &Heartbeat> = liveness
        .iter()
        .filter_map(|(node, liveness)| match liveness {
            Liveness::Alive(beat) => Some((*node, beat)),
            Liveness::Silent(_) | Liveness::Unsure => None,
        })
        .collect();
    let mut commands: Vec<SiteCommand> = map
        .nodes
        .iter()
        .filter_map(|node| Some((node, *alive.get(&node.id)?)))
        .filter(|(node, beat)| node.addr != beat.addr || node.labels != beat.labels || node.lost_logs < beat.lost_logs)
        .map(|(node, beat)| SiteCommand::UpdateNode {
            replica: node.replica(),
            addr: beat.addr.clone(),
            labels: beat.labels.clone(),
            lost_logs: beat.lost_logs,
        })
        .collect();
    if !commands.is_empty() {
        // Record failure domains before anything is placed on the nodes.
        return commands;
    }
    commands.extend(leader.attached(map, alive.values().map(|beat| (*beat).clone())));
    commands.extend(leader.dropped(map, alive.values().map(|beat| (*beat).clone())));
    commands.extend(leader.new_groups.take_ready());
    commands.extend(leader.plan(level, map, &seen(leader, map, &liveness), own_groups));
    leader.reverted.keep_members(map, &mut commands);
    commands
}

/// The control loop of the metadata groups that this node leads.
pub async fn run_groups(groups: Arc<Groups>, node_state: Arc<NodeState>, mut stop: watch::Receiver<bool>) {
    let mut steps: BTreeMap<GroupId, JoinHandle<()>> = BTreeMap::new();
    let mut transfers: BTreeMap<GroupId, Transfers> = BTreeMap::new();
    loop {
        let began = Instant::now();
        let map = node_state.map.get();
        let has_lease = !node_state.lease_left().is_zero();
        for group in groups.all().into_iter().filter(|group| map.group(group.id()).is_some()) {
            let id = group.id();
            let successor = successor(&group, &map, node_state.identity.node, has_lease);
            if let Some(to) = transfers.entry(id).or_default().due(successor, began) {
                let result = group.transfer_lead(to).await;
                tracing::info!(group = %id, %to, ?result, "transferring leadership to the preferred node");
            } else if group.leading() && steps.get(&id).is_none_or(JoinHandle::is_finished) {
                let map = map.clone();
                let node_state = node_state.clone();
                steps.insert(id, tokio::spawn(async move { run_group_pass(&group, &map, &node_state).await }));
            }
        }
        let is_news = |new: &ClusterMap| new.version > map.version && new.volumes.iter().any(is_new);
        let is_running = tokio::select! {
            biased;
            is_running = next_pass(began, &mut stop) => is_running,
            // Wake early, because a client is waiting for the new volume.
            true = node_state.map.watch_until(PASS_INTERVAL, is_news) => true,
        };
        if !is_running {
            return steps.values().for_each(JoinHandle::abort);
        }
    }
}

async fn run_group_pass(group: &Group, map: &ClusterMap, node_state: &NodeState) {
    if let Err(refusal) = super::upgrade::catch_up(group).await {
        tracing::debug!(group = %group.id(), %refusal, "failed to raise the group's feature level");
    }
    if let Err(refusal) = group.rewind_clock().await {
        tracing::debug!(group = %group.id(), %refusal, "failed to set the group's clock back");
    }
    // Before any new member copies the counters.
    if let Err(refusal) = group.advance_ids().await {
        return tracing::debug!(group = %group.id(), %refusal, "failed to advance the group's ids");
    }
    if !group.is_frozen() {
        create_volumes(group, map, node_state).await;
        delete_volumes(group, map, node_state).await;
    }

    let Some(record) = map.group(group.id()) else { return };
    match tokio::time::timeout(MEMBERSHIP_TIMEOUT, group.reconcile_members(&record.replicas)).await {
        Ok(Ok(_)) => {}
        Ok(Err(refusal)) => {
            tracing::debug!(group = %group.id(), %refusal, "failed to reconcile the group's membership")
        }
        Err(_) => tracing::warn!(group = %group.id(), "timed out reconciling the group's membership"),
    }
}

fn is_new(volume: &Volume) -> bool {
    volume.state() == VolumeState::Creating
}

async fn create_volumes(group: &Group, map: &ClusterMap, node_state: &NodeState) {
    for volume in map.volumes.iter().filter(|volume| volume.group == group.id() && is_new(volume)) {
        if node_state.has_attached(volume.id) || node_state.has_dropped(volume.id) {
            continue;
        }
        let created = match creation(group, volume, node_state).await {
            Ok(command) => tokio::time::timeout(PROPOSE_TIMEOUT, group.propose(None, command)).await,
            Err(refusal) => Ok(Err(refusal)),
        };
        match created {
            Ok(Ok(_)) => node_state.attached(volume.id),
            Ok(Err(refusal @ (Refusal::NoSnapshot { .. } | Refusal::NoVolume { .. } | Refusal::Invalid { .. })))
                if volume.origin.is_some() =>
            {
                tracing::info!(volume = %volume.id, %refusal, "cannot create the clone");
                // This also stops any entry still in flight from creating it.
                if drop_records(group, volume.id).await {
                    node_state.dropped(volume.id);
                }
            }
            Ok(Err(refusal)) => tracing::debug!(volume = %volume.id, %refusal, "failed to create the volume's records"),
            Err(_) => tracing::debug!(volume = %volume.id, "timed out creating the volume's records"),
        }
    }
}

/// The command that creates a volume's records.
async fn creation(group: &Group, volume: &Volume, node_state: &NodeState) -> Result<Command, Refusal> {
    let Some(from) = volume.origin else {
        let attach = AttachVolume { volume: volume.id, space: volume.space, mode: ROOT_MODE, uid: 0, gid: 0 };
        return Ok(Command::AttachVolume(attach));
    };

    match node_state.enforcer.get().map(Weak::upgrade) {
        Some(Some(enforcer)) => Box::pin(enforcer.plan_clone(group, volume, from)).await,
        // The node is stopping.
        Some(None) => Err(Refusal::Busy { retry_after_ms: 200 }),
        None => Ok(Command::CloneVolume { volume: volume.id, from }),
    }
}

async fn delete_volumes(group: &Group, map: &ClusterMap, node_state: &NodeState) {
    if let Err(refusal) = trash::evict(group, map).await {
        tracing::debug!(group = %group.id(), %refusal, "failed to recall the leases of a deleted volume");
    }

    let purged =
        map.volumes.iter().filter(|volume| volume.group == group.id() && volume.state() == VolumeState::Purging);
    for volume in purged.filter(|volume| !node_state.has_dropped(volume.id)) {
        if let Some(enforcer) = node_state.enforcer.get().and_then(Weak::upgrade) {
            Box::pin(enforcer.drain_shares(volume.id)).await;
        }

        let waits = trash::flatten_kept_clones(group, map, volume.id, None).await == Ok(true);
        if !waits && drop_records(group, volume.id).await {
            node_state.dropped(volume.id);
        }
    }
}

/// Proposes steps that delete a volume's records. Returns whether it is finished.
async fn drop_records(group: &Group, volume: VolumeId) -> bool {
    for _ in 0..MAX_DROP_STEPS {
        let command = Command::Step(Step::DropVolume { volume });
        match tokio::time::timeout(PROPOSE_TIMEOUT, group.propose(None, command)).await {
            Ok(Ok(Outcome::Stepped { more: true })) => {}
            Ok(Ok(_)) => return true,
            Ok(Err(refusal)) => {
                tracing::debug!(%volume, %refusal, "failed to delete the volume's records");
                return false;
            }
            Err(_) => {
                tracing::debug!(%volume, "timed out deleting the volume's records");
                return false;
            }
        }
    }
    false
}

/// Waits for the next pass. Returns `false` when the node stops.
async fn next_pass(began: Instant, stop: &mut watch::Receiver<bool>) -> bool {
    tokio::select! {
        biased;
        () = crate::shutdown::stopped(stop) => false,
        () = tokio::time::sleep_until(began + PASS_INTERVAL) => true,
    }
}

/// The planner's input: the liveness of each node.
fn seen(leader: &ClusterLeader, map: &ClusterMap, liveness: &BTreeMap<NodeId, Liveness>) -> plan::Liveness {
    let nodes = liveness.iter().map(|(node, liveness)| (*node, liveness.presence())).collect();
    let mut seen = plan::Liveness { nodes, repair_after_ms: leader.repair_after.as_millis() as u64 };
    leader.degraded_disks.evict(map, &mut seen);
    close_exhausted(&mut seen);
    seen
}

/// Marks the disks that are down to their reserve as full, if writes can go on without them. Such a disk may hold no
/// placement group, and would then never use up its last segment.
fn close_exhausted(liveness: &mut plan::Liveness) {
    let alive = liveness.nodes.values_mut().filter_map(|presence| match presence {
        plan::Presence::Alive(report) => Some(report),
        _ => None,
    });
    let (cramped, others): (Vec<_>, Vec<_>) = alive.partition(|report| report.cramped_ms > 0);

    if others.iter().filter(|report| report.free_bytes > 0).count() >= min_write_copies(MAX_REPLICATION) {
        cramped.into_iter().for_each(|report| report.full |= report.total_bytes > 0 && report.free_bytes == 0);
    }
}
