//! The request handlers of the system group's leader.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::broken::{self, Variant};
use weft_core::entry::Command;
use weft_core::governance::Change;
use weft_core::governance::audit::{Event, action};
use weft_core::ids::{NodeId, PrincipalId, ReplicaId, SiteId, TenantId};
use weft_core::level::FeatureLevel;
use weft_core::limits::{MAX_CLIENT_IDS, MAX_CLONE_DEPTH};
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;
use weft_core::site::{
    ClusterMap, Node, NodeJoin, NodeStatus, SiteCommand, SiteOutcome, Volume, VolumeState, access_keys,
};
use weft_proto::trust::Fingerprint;

use super::failure_detector::{FailureDetector, Heartbeat, Liveness};
use super::standby_check::StandbyCheck;
pub use crate::deprecated::site_lead::*;
use crate::governance::{Spool, origin};
use crate::map::SharedMap;
use crate::meta::Group;
use crate::peers::Peers;
use crate::recovery::Generations;
use crate::trust::admin::TrustAdmin;

/// Timeout of a proposal.
pub(super) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// An administrative act, for the record.
pub(crate) struct Act {
    event: &'static str,
    /// The tenant whose governors see it, beside the cluster's.
    tenant: TenantId,
    what: String,
}

impl Act {
    pub(crate) fn new(event: &'static str, what: String) -> Act {
        Act { event, tenant: TenantId(0), what }
    }

    pub(crate) fn in_tenant(self, tenant: TenantId) -> Act {
        Act { tenant, ..self }
    }
}

/// How long a request waits for a heartbeat. It is less than a forwarding node waits for the reply.
const LISTEN_FOR: Duration = Duration::from_millis(1500);
/// How long a request waits for a new volume's records before it is told to retry.
const VOLUME_READY_TIMEOUT: Duration = Duration::from_millis(1500);

/// The reply to a heartbeat: a lease and the latest cluster map.
pub struct Granted {
    /// The lease term, counted from when the heartbeat was sent. Zero means no lease.
    pub lease: Duration,
    /// The latest cluster map.
    pub map: Arc<ClusterMap>,
}

/// The state and request handlers of the system group's leader.
pub struct ClusterLeader {
    pub(crate) distribution: crate::governance::leader::Distribution,
    pub(super) new_groups: super::new_groups::NewGroups,
    pub(super) group_loads: super::group_loads::GroupLoads,
    pub(super) planner: super::planner::Planner,
    pub(super) degraded_disks: super::degraded_disks::DegradedDisks,
    pub(super) promoters: super::moved_aliases::Promoters,
    pub(super) reverted: super::reverted::RevertedNodes,
    pub(crate) standby_check: StandbyCheck,
    pub(crate) map: SharedMap,
    /// The generations of the nodes, once this node has opened them.
    pub(crate) generations: OnceLock<Arc<Generations>>,
    /// Connections to the other nodes, once this node has them.
    pub(crate) peers: OnceLock<Peers>,
    /// For the records that the system group does not take, once this node has opened it.
    pub(crate) spool: OnceLock<Arc<Spool>>,
    lease: Duration,
    /// How long a node must be down before it is replaced.
    pub(super) repair_after: Duration,
    pub(super) beats: Mutex<FailureDetector>,
    /// The context for security administration requests.
    pub(crate) trust_admin: TrustAdmin,
}

impl ClusterLeader {
    /// Creates the state, with an empty failure detector.
    pub fn new(map: SharedMap, lease: Duration, repair_after: Duration, trust_admin: TrustAdmin) -> ClusterLeader {
        ClusterLeader {
            distribution: Default::default(),
            new_groups: Default::default(),
            group_loads: Default::default(),
            planner: Default::default(),
            degraded_disks: Default::default(),
            promoters: Default::default(),
            reverted: Default::default(),
            standby_check: StandbyCheck::new(lease),
            map,
            generations: OnceLock::new(),
            peers: OnceLock::new(),
            spool: OnceLock::new(),
            lease,
            repair_after,
            trust_admin,
            beats: Mutex::new(FailureDetector::new(lease, Instant::now())),
        }
    }

    /// Writes a user's act to the audit log, and to the replicated audit trail or else the spool.
    pub(crate) async fn note(&self, group: &Group, by: PrincipalId, act: Act) -> Result<(), Refusal> {
        self.log(by, &act);

        // The users cannot be read while the group applies an image.
        let number = if by.0 == 0 { String::new() } else { format!("user number {by}") };
        let event = self.event_of(group, by, &act).unwrap_or_else(|_| self.event_by(group, number, &act));
        self.record_or_spool(group, event).await
    }

    async fn record_or_spool(&self, group: &Group, event: Event) -> Result<(), Refusal> {
        let Err(refusal) = self.record(group, event.clone()).await else { return Ok(()) };
        let spool = self.spool.get().ok_or(refusal)?;
        spool.append(vec![event]).await
    }

    /// A node that leaves without being drained never sends its spool, nor reports an unclean stop.
    async fn note_lost(&self, group: &Group, node: Option<Node>) -> Result<(), Refusal> {
        let Some(node) = node else { return Ok(()) };
        let is_drained = node.draining && node.status != NodeStatus::Away;
        if is_drained || !node.meta || self.trust_admin.keeper.is_none() || group.level()? < FeatureLevel::REFERENCES {
            return Ok(());
        }

        let time_ms = self.trust_admin.clock.now().millis();
        let detail = format!("node {} is gone, with any records that it had not sent", node.id);
        self.record_or_spool(group, Event { time_ms, action: action::GAP.into(), detail, ..Event::default() }).await
    }

    /// Writes a user's act to this node's audit log.
    pub(super) fn log(&self, by: PrincipalId, act: &Act) {
        self.trust_admin.audit.changed(act.event, by, act.what.clone());
    }

    /// A user's act, as the replicated audit trail has it.
    pub(super) fn event_of(&self, group: &Group, by: PrincipalId, act: &Act) -> Result<Event, Refusal> {
        let user = group.read_local(|view| access_keys::user(view, by))?.map(|user| user.principal.name);
        Ok(self.event_by(group, user.unwrap_or_default(), act))
    }

    fn event_by(&self, group: &Group, user: String, act: &Act) -> Event {
        let event = Event {
            time_ms: self.trust_admin.clock.now().millis(),
            user,
            tenant: act.tenant,
            action: act.event.replace(' ', "-"),
            detail: act.what.clone(),
            ..Event::default()
        };
        event.with_origin(&origin::current(group)).bounded()
    }

    /// Writes an act of a node's operator to the audit log and to the replicated audit trail.
    pub(crate) async fn audit(&self, group: &Group, action: &'static str, detail: String) -> Result<(), Refusal> {
        self.trust_admin.audit.changed(action, PrincipalId(0), detail.clone());
        self.record(group, Event { action: action.into(), detail, ..Event::default() }).await
    }

    async fn record(&self, group: &Group, event: Event) -> Result<(), Refusal> {
        if group.level()? < FeatureLevel::GOVERNANCE {
            return Ok(());
        }

        let event = Event { time_ms: self.trust_admin.clock.now().millis(), ..event };
        let change = Change::Record(vec![event.bounded()]);
        self.propose(group, SiteCommand::Govern { by: PrincipalId(0), change }).await.map(drop)
    }

    /// What the failure detector knows of a node.
    pub(crate) fn liveness(&self, node: ReplicaId) -> Liveness {
        self.beats.lock().heard(Instant::now(), node)
    }

    /// Whether a node runs. One that has just been stopped still holds a lease, so only a further heartbeat shows that.
    ///
    /// # Errors
    /// `Busy` if it is not known yet.
    pub(super) async fn is_running(&self, node: ReplicaId) -> Result<bool, Refusal> {
        let asked = Instant::now();
        while asked.elapsed() < LISTEN_FOR {
            if matches!(self.liveness(node), Liveness::Silent(_)) {
                return Ok(false);
            }
            if self.beats.lock().is_heard_since(asked, node) {
                return Ok(true);
            }
            tokio::time::sleep(LISTEN_FOR / 30).await;
        }
        Err(Refusal::Busy { retry_after_ms: 0 })
    }

    /// Proposes a command to the system group and refreshes the cluster map.
    ///
    /// # Errors
    /// The state machine's error; `NotLeader`; `Unknown` on timeout.
    pub async fn propose(&self, group: &Group, command: SiteCommand) -> Result<SiteOutcome, Refusal> {
        let outcome = group.propose(None, Command::Site(command)).await?;
        super::refresh(group, &self.map)?;
        match outcome {
            Outcome::Site(outcome) => Ok(outcome),
            _ => Err(Refusal::Unknown { why: "unexpected reply from the system group".into() }),
        }
    }

    /// Handles a heartbeat.
    ///
    /// # Errors
    /// This node is not the leader, or the cluster map does not list this incarnation of the sender.
    pub async fn heartbeat(&self, group: &Group, from: ReplicaId, beat: Heartbeat) -> Result<Granted, Refusal> {
        self.known(from)?;
        self.beats.lock().note(Instant::now(), from, beat);
        group.advance_ids().await?;
        // A deposed leader must not grant leases, because its successor waits only from the start of its own
        // leadership.
        tokio::time::timeout(PROPOSE_TIMEOUT, group.linear_view())
            .await
            .unwrap_or_else(|_| Err(Refusal::Unknown { why: "no quorum answered in time".into() }))?;
        let may = self.beats.lock().may_grant(from);
        // Refresh after that check: if granting is allowed again, the map then includes the node's eviction.
        super::refresh(group, &self.map)?;
        Ok(Granted { lease: if may { self.lease } else { Duration::ZERO }, map: self.map.get() })
    }

    /// The latest cluster map.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.map.get()
    }

    /// The cluster's id.
    pub(crate) fn site(&self) -> SiteId {
        self.map.get().site
    }

    /// A node that is or may be up, and whose certificate would be rejected if only this CA were trusted.
    pub(crate) fn not_signed_by(&self, authority: Fingerprint) -> Option<NodeId> {
        let now = Instant::now();
        let map = self.map.get();
        let beats = self.beats.lock();
        let lacks = |node: &&Node| match beats.heard(now, node.replica()) {
            Liveness::Alive(beat) => beat.authority[..] != authority.0[..],
            Liveness::Unsure => true,
            Liveness::Silent(_) => false,
        };
        map.nodes.iter().find(lacks).map(|node| node.id)
    }

    pub(crate) fn known(&self, replica: ReplicaId) -> Result<(), Refusal> {
        match self.map.node(replica.node) {
            Some(node) if node.incarnation == replica.incarnation => Ok(()),
            Some(_) => Err(Refusal::WrongRecipient {
                why: format!("node {} of this cluster belongs to another data directory", replica.node),
            }),
            None => Err(Refusal::WrongRecipient {
                why: format!(
                    "node {} was removed from this cluster: to bring the machine back, empty its data \
                     directory and join again",
                    replica.node
                ),
            }),
        }
    }

    /// Starts or stops draining a node.
    ///
    /// # Errors
    /// As [`ClusterLeader::propose`]; there is no such node.
    pub async fn drain_node(&self, group: &Group, node: NodeId, on: bool) -> Result<Arc<ClusterMap>, Refusal> {
        self.propose(group, SiteCommand::DrainNode { node, on }).await?;
        Ok(self.map.get())
    }

    /// Removes a node from the cluster. Idempotent.
    ///
    /// # Errors
    /// As [`ClusterLeader::propose`]; the node still holds data, or may hold a lease.
    pub async fn remove_node(&self, group: &Group, node: NodeId, force: bool) -> Result<Arc<ClusterMap>, Refusal> {
        super::refresh(group, &self.map)?;
        self.reverted.check_removal(&self.map.get(), node)?;

        let command = SiteCommand::RemoveNode { node, force };
        if !self.beats.lock().try_evict(Instant::now(), &self.map.get(), &command) {
            return Err(Refusal::Invalid {
                why: format!("node {node} sent a heartbeat recently: stop it first, or drain it"),
            });
        }
        let removed = self.map.get().nodes.iter().find(|known| known.id == node).cloned();
        // The control loop clears the pending eviction.
        self.propose(group, command).await?;
        Box::pin(self.note_lost(group, removed)).await?;
        Ok(self.map.get())
    }

    /// Handles a join request.
    ///
    /// # Errors
    /// As [`ClusterLeader::propose`]; another node is or may be running at its address; the node is already running.
    pub async fn join(&self, group: &Group, join: NodeJoin) -> Result<(NodeId, SiteId, String), Refusal> {
        self.must_not_run(&join)?;
        self.must_be_free(&join).await?;

        let map = self.map.get();
        let replaced = map.nodes.iter().find(|node| node.addr == join.addr && node.incarnation != join.incarnation);
        let outcome = self.propose(group, SiteCommand::Join(join)).await?;
        Box::pin(self.note_lost(group, replaced.cloned())).await?;
        match outcome {
            SiteOutcome::Joined { node, site } => Ok((node, site, self.map.get().name.clone())),
            other => Err(unexpected(&other)),
        }
    }

    /// A join may be retried only until the node runs. An incarnation is not secret: a caller that names a running one
    /// may have a join token, but does not have that node's data directory.
    fn must_not_run(&self, join: &NodeJoin) -> Result<(), Refusal> {
        let map = self.map.get();
        let Some(there) = map.nodes.iter().find(|node| node.incarnation == join.incarnation) else { return Ok(()) };
        match self.beats.lock().heard(Instant::now(), there.replica()) {
            Liveness::Silent(_) => Ok(()),
            // This fault variant makes incarnations equal, so they cannot be told apart.
            _ if broken::is(Variant::WipedVotes) => Ok(()),
            Liveness::Unsure => Err(Refusal::Busy { retry_after_ms: 500 }),
            Liveness::Alive(_) => Err(Refusal::NotTrusted {
                why: format!("node {} of cluster {} is already running and cannot join again", there.id, map.name),
            }),
        }
    }

    /// A node that joins at the address of another replaces it, which is not allowed while the other is up.
    async fn must_be_free(&self, join: &NodeJoin) -> Result<(), Refusal> {
        let map = self.map.get();
        let Some(there) = map.nodes.iter().find(|node| node.addr == join.addr && node.incarnation != join.incarnation)
        else {
            return Ok(());
        };
        match self.is_running(there.replica()).await? {
            false => Ok(()),
            true => Err(Refusal::Invalid {
                why: format!(
                    "node {} of cluster {} is running at {}: stop it first, or give the new node another address",
                    there.id, map.name, join.addr
                ),
            }),
        }
    }

    /// Creates a volume, or finds the one created with the same idempotency token, and returns once it is ready.
    ///
    /// # Errors
    /// As [`ClusterLeader::propose`]; `Busy` while its records do not exist yet; `Invalid` if it cannot be cloned from the given
    /// snapshot.
    pub async fn create_volume(&self, group: &Group, command: SiteCommand) -> Result<Volume, Refusal> {
        let volume = match self.propose(group, command).await? {
            SiteOutcome::Volume(volume) => volume,
            other => return Err(unexpected(&other)),
        };
        let mut maps = self.map.watch();
        let find = |map: &ClusterMap| map.volume(volume.id).map(|known| known.ready);
        let ready = maps.wait_for(|map| find(map) != Some(false));
        match tokio::time::timeout(VOLUME_READY_TIMEOUT, ready).await {
            Ok(Ok(map)) if find(&map).is_none() => {
                let why = format!(
                    "cannot create the clone: its snapshot was deleted meanwhile, or is {MAX_CLONE_DEPTH} clones \
                     deep (flatten one), or too many tables or directories have come under a policy since (clone a newer snapshot, or purge \
                     other clones with `weft volume delete --now`)"
                );
                Err(Refusal::Invalid { why })
            }
            Ok(Ok(_)) => Ok(Volume { ready: true, ..volume }),
            Ok(Err(_)) | Err(_) => Err(Refusal::Busy { retry_after_ms: 100 }),
        }
    }

    /// Allocates client ids. Returns the cluster's id, the first counter and the count.
    ///
    /// # Errors
    /// As [`ClusterLeader::propose`].
    pub async fn client_ids(&self, group: &Group, count: u32) -> Result<(SiteId, u64, u32), Refusal> {
        let count = count.clamp(1, MAX_CLIENT_IDS);
        match self.propose(group, SiteCommand::ClientIds { count }).await? {
            SiteOutcome::ClientIds { site, first, count } => Ok((site, first, count)),
            other => Err(unexpected(&other)),
        }
    }

    /// The commands that remove volumes from the map whose records are reported as deleted: volumes being deleted, and
    /// clones whose snapshot is gone.
    pub(super) fn dropped(&self, map: &ClusterMap, heartbeats: impl Iterator<Item = Heartbeat>) -> Vec<SiteCommand> {
        let said: BTreeSet<_> = heartbeats.flat_map(|beat| beat.dropped).collect();
        map.volumes
            .iter()
            .filter(|volume| matches!(volume.state(), VolumeState::Purging | VolumeState::Creating))
            .filter(|volume| said.contains(&volume.id))
            .map(|volume| SiteCommand::VolumeGone { volume: volume.id })
            .collect()
    }

    /// The commands that mark volumes as ready whose records are reported as created.
    pub(super) fn attached(&self, map: &ClusterMap, heartbeats: impl Iterator<Item = Heartbeat>) -> Vec<SiteCommand> {
        let said: BTreeSet<_> = heartbeats.flat_map(|beat| beat.attached).collect();
        map.volumes
            .iter()
            .filter(|volume| volume.state() == VolumeState::Creating && said.contains(&volume.id))
            .map(|volume| SiteCommand::VolumeReady { volume: volume.id })
            .collect()
    }
}

fn unexpected(outcome: &SiteOutcome) -> Refusal {
    Refusal::Unknown { why: format!("unexpected reply from the system group: {outcome:?}") }
}
