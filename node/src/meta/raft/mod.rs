//! One group's Raft replica, and all code that uses openraft.
//!
//! The rest of the node sees only [`Consensus`]. `types` configures openraft's types, `codec` encodes its values, `log`
//! implements its log storage on the node's segment log, `state_machine` its state machine on the group's records, and
//! `network` its transport on gRPC; `pace` batches replication, `transfer` sends snapshots, and `retention` purges the
//! log. openraft is not used outside this directory.

pub(crate) mod codec;
mod divergence;
mod followers;
mod log;
mod messages;
mod network;
mod offline;
mod pace;
mod read_index;
mod retention;
mod state_machine;
mod survey;
mod transfer;
mod types;

pub(crate) use divergence::TermSkip;
pub(crate) use log::{erase_log, logged_command};
pub(crate) use offline::OfflineReplica;
pub(crate) use retention::{Pressure, Retention, Room};
pub(crate) use survey::floor_of;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult, TransferLeaderRequest};
use openraft::vote::RaftLeaderId;
use openraft::{ChangeMembers, Config, ReadPolicy, ServerState, SnapshotPolicy};
use tokio::sync::{oneshot, watch};
use weft_core::ids::{GroupId, NodeId, ReplicaId};
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

use codec::{Position, SnapshotHead};
use log::LogStore;
use messages::{AppendReply, WireVoteRequest};
pub(crate) use network::{Network, kind};
pub(crate) use pace::Pacer;
use state_machine::{Image, StateMachine};
use types::{Address, LeaderId, LogId, Payload, Raft, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};

use super::log::GroupLog;
use super::machine::Machine;
use super::spool::Spool;
use crate::settings::RaftSettings;

/// Maximum lag, in entries, at which a learner is promoted to voter.
const MAX_PROMOTION_LAG: u64 = 256;
/// A voter that has not replied for this long gets no leadership for the sake of balance.
const MAX_SUCCESSOR_SILENCE: Duration = Duration::from_secs(1);
/// How long a received snapshot waits for the local log to be applied first.
const APPLY_FIRST_TIMEOUT: Duration = Duration::from_secs(1);

/// A replica's view of its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// Whether this replica is the leader.
    pub leading: bool,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// The current term.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log: u64,
    /// Index of the last entry known to be committed.
    pub committed: u64,
    /// Index of the last entry applied.
    pub applied: u64,
    /// Index of the last entry covered by the newest Raft snapshot.
    pub snapshot: u64,
    /// Index of the last purged entry.
    pub purged: u64,
    /// The voting members.
    pub voters: Vec<ReplicaId>,
    /// The non-voting members.
    pub learners: Vec<ReplicaId>,
    /// Whether a membership change is in progress. Until its last step is committed, an election may need more than a
    /// majority of `voters`.
    pub changing: bool,
    /// Whether its records were lost and are being rebuilt.
    pub rebuilding: bool,
}

/// The voters of a group as of the applied position of its records.
///
/// # Errors
/// The position is malformed.
pub(crate) fn voters_at(position: Bytes) -> io::Result<Vec<ReplicaId>> {
    let position: Position = codec::decode(position)?;
    Ok(position.membership.membership().voter_ids().collect())
}

/// The voters of a group as of the start of its log; `None` if the log has never been purged.
///
/// # Errors
/// The purge marker is corrupt.
pub(crate) fn voters_at_purge(log: &GroupLog) -> io::Result<Option<Vec<ReplicaId>>> {
    let mark = log.state().purge.map(|(_, mark)| codec::decode::<codec::PurgeMark>(mark)).transpose()?;
    Ok(mark.map(|mark| mark.membership.membership().voter_ids().collect()))
}

/// One group's replica.
pub(crate) struct Consensus {
    group: GroupId,
    me: ReplicaId,
    raft: Raft,
    log: LogStore,
    network: Network,
    machine: Arc<Machine>,
    /// Set while the record store is being rebuilt.
    rebuild: parking_lot::Mutex<Option<Rebuild>>,
    /// Set when the replica stops, so that incoming streams end even if they are idle.
    closed: watch::Sender<bool>,
}

struct Rebuild {
    /// The snapshot must reach at least this entry, so that the log continues from it.
    from: LogId,
    done: oneshot::Sender<Position>,
}

impl Consensus {
    /// Starts the replica from its log and its store. If the store has lost entries that are already purged from the
    /// log, the replica votes and accepts entries, but neither applies them nor stands for election until
    /// [`Consensus::finish_rebuild`].
    ///
    /// # Errors
    /// The log or the store failed, or they do not match.
    pub(crate) async fn start(
        settings: &RaftSettings,
        network: Network,
        log: GroupLog,
        machine: Arc<Machine>,
        position: Option<Bytes>,
    ) -> io::Result<Consensus> {
        let group = network.group;
        let me = network.me;
        let mut log = LogStore::new(log)?;
        let mut position = match position.map(codec::decode::<Position>).transpose() {
            Ok(position) => position.unwrap_or_default(),
            Err(error) => {
                machine.discard(&error.to_string(), true).await?;
                tracing::error!(%group, %error, "the record store is corrupt; rebuilding it");
                Position::default()
            }
        };
        if position.applied.is_some() && log.is_empty() {
            // The log was discarded. The node is a new member, and must start with empty state.
            tracing::warn!(%group, "discarding records that belong to a discarded Raft log");
            position = Position::default();
        }
        let mut rebuild = None;
        let mut rebuilt = None;
        if let Some(mark) = log.purged()
            && position.applied.is_none_or(|applied| applied < mark.log_id)
        {
            // Records without a position are at most a partial snapshot, which is not worth keeping.
            machine.discard("they end before the Raft log begins", position.applied.is_some()).await?;
            tracing::error!(%group, from = %mark.log_id, "the records are missing entries that are purged from the log; waiting for a snapshot");
            let (done, wait) = oneshot::channel();
            rebuild = Some(Rebuild { from: mark.log_id, done });
            rebuilt = Some(wait);
            position = Position { applied: Some(mark.log_id), membership: mark.membership };
        } else if position.applied.is_none() {
            // A crash may have left a partial snapshot.
            machine.wipe_unless_empty().await?;
        } else if let Some(applied) = position.applied
            && log.id_at(applied.index).await?.is_some_and(|at| at != applied)
        {
            // Applied entries are committed, so a conflicting entry belongs to a stale tail whose replacement was not
            // durable yet.
            tracing::warn!(%group, from = applied.index, "truncating superseded log entries");
            log.truncate_from(applied.index).await?;
        }
        survey::raise_vote(&mut log, network.guard.markers.group(group).floor).await?;
        let lost = rebuild.is_some();
        let config = Config {
            cluster_name: format!("group {group}"),
            heartbeat_interval: settings.heartbeat_ms,
            election_timeout_min: settings.election_min_ms,
            election_timeout_max: settings.election_max_ms,
            max_payload_entries: settings.max_batch.max(1),
            replication_lag_threshold: settings.snapshot_every + settings.keep_logs + 5000,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_every.max(1)),
            // Only `retention` purges.
            max_in_snapshot_log_to_keep: u64::MAX,
            enable_pre_vote: Some(true),
            // A restarted leader's store may lag behind what it acknowledged. It must win an election to learn the
            // commit index.
            enable_leader_restore: Some(false),
            enable_elect: !lost,
            // The transport reports a follower that has lost entries (`followers`), and it catches up once it is safe.
            allow_log_reversion: Some(true),
            ..Config::default()
        };
        let config = config.validate().map_err(io::Error::other)?;
        let states = StateMachine::new(machine.clone(), log.clone(), network.pace.clone(), position, rebuilt);
        let raft =
            Raft::new(me, Arc::new(config), network.clone(), log.clone(), states).await.map_err(io::Error::other)?;
        let rebuild = parking_lot::Mutex::new(rebuild);
        let closed = watch::Sender::new(false);
        Ok(Consensus { group, me, raft, log, network, machine, rebuild, closed })
    }

    /// Makes this replica the group's only member.
    ///
    /// # Errors
    /// The group has members already, or the replica was stopped.
    pub(crate) async fn initialize(&self, addr: &str) -> Result<(), Refusal> {
        self.initialize_with(&[(self.me, addr.to_string())]).await
    }

    /// Writes the group's first membership. Several replicas may do so, provided that they write the same one.
    ///
    /// # Errors
    /// As [`Consensus::initialize`]; this replica is not a member.
    pub(crate) async fn initialize_with(&self, members: &[(ReplicaId, String)]) -> Result<(), Refusal> {
        let members: BTreeMap<_, _> = members.iter().map(|(id, addr)| (*id, Address { addr: addr.clone() })).collect();
        self.raft.initialize(members).await.map_err(|error| Refusal::Invalid { why: error.to_string() })
    }

    /// Whether the group has ever had a membership.
    pub(crate) async fn initialized(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(false)
    }

    /// Proposes an entry and returns once it is applied.
    ///
    /// # Errors
    /// The state machine's error; `NotLeader` if the entry was not accepted; `Unknown` if it may or may not be applied.
    pub(crate) async fn propose(&self, entry: Bytes) -> Result<Outcome, Refusal> {
        match self.raft.client_write(Payload(entry)).await {
            Ok(written) => match written.data {
                Some(reply) => reply,
                None => Err(Refusal::Unknown { why: "the entry was applied without a reply".into() }),
            },
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => Err(self.not_leader(&forward)),
            Err(error) => Err(Refusal::Unknown { why: error.to_string() }),
        }
    }

    /// Like `propose`, but only while this replica is the leader in `term`. The outer error means that the outcome is
    /// unknown: either the entry never entered the log, or the term is over.
    pub(crate) fn propose_in(
        &self,
        term: u64,
        entry: Bytes,
    ) -> impl Future<Output = Result<Result<Outcome, Refusal>, Refusal>> + use<> {
        let raft = self.raft.clone();
        let leader = LeaderId::new(term, self.me);
        async move {
            let unknown = |why: String| Refusal::Unknown { why };
            let (responder, written) = ProgressResponder::complete_only();
            let sent = raft.write(Payload(entry)).with_leader(leader).responder(responder).await;
            sent.map_err(|error| unknown(error.to_string()))?;
            let written = written.await.map_err(|error| unknown(error.to_string()))?;
            let reply = written.map_err(|error| unknown(error.to_string()))?.data;
            reply.ok_or_else(|| unknown("the entry was applied without a reply".into()))
        }
    }

    /// This replica's id.
    pub(crate) fn me(&self) -> ReplicaId {
        self.me
    }

    /// Waits until every mutation acknowledged before the call is applied here, and confirms that no other leader can
    /// have acknowledged more.
    ///
    /// # Errors
    /// `NotLeader`, also if no quorum is reachable.
    pub(crate) async fn read_barrier(&self) -> Result<(), Refusal> {
        if self.confirm().await {
            return Ok(());
        }
        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => Err(self.not_leader(&forward)),
            Err(error) => {
                tracing::debug!(group = %self.group, %error, "ReadIndex failed");
                Err(Refusal::NotLeader { group: self.group, leader: None })
            }
        }
    }

    fn not_leader(&self, forward: &ForwardToLeader<TypeConfig>) -> Refusal {
        let leader = forward.leader_id.filter(|leader| *leader != self.me).map(|leader| leader.node);
        Refusal::NotLeader { group: self.group, leader }
    }

    /// The replica's current view of its group.
    pub(crate) fn status(&self) -> GroupStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        let membership = metrics.membership_config.membership();
        let settled = index(&metrics.local_committed) >= index(metrics.membership_config.log_id());
        let is_current = !self.log.supersedes(&metrics.vote);
        GroupStatus {
            changing: membership.get_joint_config().len() > 1 || !settled,
            leading: metrics.state == ServerState::Leader && is_current,
            leader: metrics.current_leader.filter(|_| is_current),
            term: metrics.current_term,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(&metrics.local_committed),
            applied: index(&metrics.last_applied),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            voters: membership.voter_ids().collect(),
            learners: membership.non_write_voter_ids().collect(),
            rebuilding: self.is_rebuilding(),
        }
    }

    /// The leader, as far as this replica knows.
    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        if self.log.supersedes(&metrics.vote) { None } else { metrics.current_leader }
    }

    /// The term in which this replica leads, if it does.
    pub(crate) fn led_term(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state == ServerState::Leader && !self.log.supersedes(&metrics.vote);
        leads.then_some(metrics.vote.leader_id.term)
    }

    /// Calls `see` with whether this replica is the leader, now and on every change, until the replica stops; then
    /// returns the reason. Leading in a new term counts as a change, even if no other leader was observed in between.
    pub(crate) async fn watch_leading(&self, mut see: impl FnMut(bool)) -> String {
        let mut metrics = self.raft.server_metrics();
        let mut state = self.raft.metrics();
        let mut votes = self.log.watch_votes();
        let mut seen = None;
        loop {
            if let Some(leading) = leadership_change(&mut seen, self.led_term()) {
                see(leading);
            }
            if let Err(error) = &state.borrow_and_update().running_state {
                see(false);
                return error.to_string();
            }

            // The metrics channel closes when the replica stops.
            let has_stopped = tokio::select! {
                biased;
                changed = metrics.changed() => changed.is_err(),
                Ok(()) = votes.changed() => false,
            };
            if has_stopped {
                see(false);
                let why = state.borrow_and_update().running_state.clone();
                return why.err().map_or_else(|| "stopped".to_string(), |error| error.to_string());
            }
        }
    }

    /// Triggers an immediate election if this replica is the only voter.
    pub(crate) async fn elect_if_alone(&self) {
        let alone = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.voter_ids().eq([self.me])
        };
        if alone
            && self.rebuild.lock().is_none()
            && let Err(error) = self.raft.trigger().elect(false).await
        {
            tracing::debug!(group = %self.group, %error, "failed to trigger an election");
        }
    }

    /// Whether this replica leads, and `to` is another voter that responds and is nearly up to date.
    pub(crate) fn can_take_over(&self, to: ReplicaId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let is_voter = membership.get_joint_config().len() == 1 && membership.voter_ids().any(|voter| voter == to);
        let matched = metrics.replication.as_ref().and_then(|all| *all.get(&to)?);
        let heard = metrics.heartbeat.as_ref().and_then(|all| *all.get(&to)?);
        to != self.me
            && is_voter
            && matched.is_some_and(|matched| metrics.last_log_index <= Some(matched.index + MAX_PROMOTION_LAG))
            && heard.is_some_and(|at| openraft::Instant::elapsed(&*at) < MAX_SUCCESSOR_SILENCE)
    }

    /// Starts a leadership transfer to a voter. Returns once it is requested; the voter may still lose the election.
    ///
    /// # Errors
    /// `NotLeader`; the node is not a voter; the replica was stopped.
    pub(crate) async fn transfer_lead(&self, to: NodeId) -> Result<(), Refusal> {
        let successor = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            if metrics.state != ServerState::Leader {
                let leader = metrics.current_leader.map(|leader| leader.node);
                return Err(Refusal::NotLeader { group: self.group, leader });
            }
            metrics.membership_config.voter_ids().find(|voter| voter.node == to)
        };
        let Some(successor) = successor else {
            return Err(Refusal::Invalid { why: format!("node {to} is not a voter in group {}", self.group) });
        };
        // A transfer to itself would make the leader wait for its own election, accepting no entries meanwhile.
        if successor == self.me {
            return Ok(());
        }
        self.raft.trigger().transfer_leader(successor).await.map_err(stopped)
    }

    /// Moves the membership one step towards `wanted`. Returns true if it has converged.
    ///
    /// A new member joins as a learner and is then promoted. A previous incarnation of the same node is removed in the
    /// change that promotes the new one. Other members are removed once all wanted members are voters.
    ///
    /// # Errors
    /// `NotLeader`; the change failed.
    pub(crate) async fn reconcile(
        &self,
        wanted: &BTreeSet<ReplicaId>,
        addr_of: impl Fn(ReplicaId) -> Option<String>,
    ) -> Result<bool, Refusal> {
        let (joint, voters, learners, caught_up, heir) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            if metrics.state != ServerState::Leader {
                let leader = metrics.current_leader.map(|leader| leader.node);
                return Err(Refusal::NotLeader { group: self.group, leader });
            }
            let membership = metrics.membership_config.membership();
            let last = metrics.last_log_index.unwrap_or(0);
            let lag = |id: &ReplicaId| {
                let matched = metrics.replication.as_ref()?.get(id)?.as_ref()?;
                Some(last.saturating_sub(matched.index))
            };
            let learners: BTreeSet<ReplicaId> = membership.non_write_voter_ids().collect();
            let caught_up: BTreeSet<ReplicaId> =
                learners.iter().copied().filter(|id| lag(id).is_some_and(|lag| lag <= MAX_PROMOTION_LAG)).collect();
            let voters: BTreeSet<ReplicaId> = membership.voter_ids().collect();
            // The most up-to-date of the voters that stay.
            let heirs = voters.intersection(wanted).filter_map(|id| Some((lag(id)?, *id)));
            let heir = heirs.filter(|(_, id)| *id != self.me).min().map(|(_, id)| id);
            (membership.get_joint_config().len() > 1, voters, learners, caught_up, heir)
        };
        if joint {
            return self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await;
        }
        // A replica whose node has been replaced since has no address, and must not hold up the others.
        let absent: Vec<_> = wanted.iter().filter(|id| !voters.contains(id) && !learners.contains(id)).collect();
        if let Some((new, addr)) = absent.iter().find_map(|id| Some((**id, addr_of(**id)?))) {
            let added = self.raft.add_learner(new, Address { addr }, false).await;
            return self.changed(added.map(|_| ()));
        }
        let promoted: BTreeSet<ReplicaId> =
            wanted.iter().copied().filter(|id| caught_up.contains(id) && !voters.contains(id)).collect();
        if !promoted.is_empty() {
            // The previous incarnation of a node that came back empty never returns.
            let former = |id: &ReplicaId| !wanted.contains(id) && promoted.iter().any(|new| new.node == id.node);
            let next: BTreeSet<ReplicaId> =
                voters.iter().copied().filter(|id| !former(id)).chain(promoted.iter().copied()).collect();
            return self.change(ChangeMembers::ReplaceAllVoters(next)).await;
        }
        let leaving: BTreeSet<ReplicaId> = voters.difference(wanted).copied().collect();
        if !leaving.is_empty() && !wanted.is_empty() && wanted.is_subset(&voters) {
            if let Some(heir) = heir.filter(|_| leaving.contains(&self.me)) {
                // Transfer leadership first: removing the leader would leave the group without one.
                self.raft.trigger().transfer_leader(heir).await.map_err(stopped)?;
                return Ok(false);
            }
            return self.change(ChangeMembers::RemoveVoters(leaving)).await;
        }
        let idle: BTreeSet<ReplicaId> = learners.difference(wanted).copied().collect();
        if !idle.is_empty() {
            return self.change(ChangeMembers::RemoveNodes(idle)).await;
        }
        match absent.first() {
            Some(new) => Err(Refusal::Unknown { why: format!("the address of replica {new} is not known yet") }),
            None => Ok(leaving.is_empty() && wanted.is_subset(&voters)),
        }
    }

    async fn change(&self, change: ChangeMembers<ReplicaId, Address>) -> Result<bool, Refusal> {
        let changed = self.raft.change_membership(change, false).await;
        self.changed(changed.map(|_| ()))
    }

    fn changed(
        &self,
        result: Result<(), RaftError<TypeConfig, ClientWriteError<TypeConfig>>>,
    ) -> Result<bool, Refusal> {
        match result {
            Ok(()) => Ok(false),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => Err(self.not_leader(&forward)),
            Err(error) => Err(Refusal::Unknown { why: error.to_string() }),
        }
    }

    /// Handles one request from another replica.
    ///
    /// # Errors
    /// It is malformed or of an unknown kind, or the replica was stopped.
    pub(crate) async fn answer(&self, kind: u32, body: Bytes) -> Result<Bytes, Refusal> {
        match kind {
            kind::VOTE => {
                let request = codec::decode::<WireVoteRequest>(body).map_err(malformed)?.for_voter(self.log.vote());
                self.network.check_candidate(&request)?;
                Ok(codec::encode(&self.raft.vote(request).await.map_err(stopped)?))
            }
            kind::PRE_VOTE => {
                let request = codec::decode::<WireVoteRequest>(body).map_err(malformed)?.for_voter(self.log.vote());
                self.network.check_candidate(&request)?;
                Ok(codec::encode(&self.raft.pre_vote(request).await.map_err(stopped)?))
            }
            kind::APPEND => {
                let request: AppendEntriesRequest<TypeConfig> = codec::decode(body).map_err(malformed)?;
                self.history_check()(&request)?;
                let result = self.raft.append_entries(request).await.map_err(stopped)?;
                Ok(codec::encode(&AppendReply::from(result)))
            }
            kind::TRANSFER => {
                let request: TransferLeaderRequest<TypeConfig> = codec::decode(body).map_err(malformed)?;
                if self.rebuild.lock().is_some() {
                    return Err(Refusal::NotServed { what: "a group whose records are being rebuilt".into() });
                }
                Ok(codec::encode(&self.raft.handle_transfer_leader(request).await.map_err(stopped)?))
            }
            kind::ASK_RETENTION => Ok(codec::encode(&self.held_as_leader())),
            kind::ASK_PROGRESS => Ok(codec::encode(&self.machine.installed_pieces())),
            kind::CONFIRM => self.confirms(body).map_err(malformed),
            _ => Err(Refusal::Unsupported { what: format!("raft message kind {kind}") }),
        }
    }

    /// Handles a stream of append requests, in order. Ends at the first that cannot be handled.
    pub(crate) fn answer_stream(
        &self,
        bodies: impl Stream<Item = Bytes> + Send + 'static,
    ) -> impl Stream<Item = Result<Bytes, Refusal>> + Send + 'static {
        let group = self.group;
        let until = || {
            let mut closed = self.closed.subscribe();
            Box::pin(async move {
                // A dropped sender also means closed.
                let _ = closed.wait_for(|closed| *closed).await;
            })
        };
        let check_history = self.history_check();
        let requests = bodies
            .take_until(until())
            .map(codec::decode::<AppendEntriesRequest<TypeConfig>>)
            .take_while(move |request| {
                if let Err(error) = request {
                    tracing::warn!(%group, %error, "malformed request in an append stream");
                }
                futures::future::ready(request.as_ref().is_ok_and(|request| check_history(request).is_ok()))
            })
            .filter_map(|request| futures::future::ready(request.ok()));
        let answers = self.raft.stream_append(Box::pin(requests)).map(|answer| match answer {
            Ok(answer) => Ok(codec::encode::<StreamAppendResult<TypeConfig>>(&answer.map_err(Into::into))),
            Err(fatal) => Err(stopped(fatal)),
        });
        answers.take_until(until())
    }

    /// Installs a received snapshot, if it is ahead of this replica.
    ///
    /// # Errors
    /// The replica was stopped, or the snapshot is marked as requested but was not.
    pub(crate) async fn install(&self, head: SnapshotHead, spool: Spool) -> Result<Bytes, Refusal> {
        if head.asked {
            self.finish_rebuild(head.meta, spool).await?;
            let response = openraft::raft::SnapshotResponse::<TypeConfig>::new(head.vote);
            return Ok(codec::encode(&response));
        }
        self.apply_first(head.meta.last_log_id).await;
        let snapshot = Snapshot { meta: head.meta, snapshot: Image::Spooled(spool) };
        let response = self.raft.install_full_snapshot(head.vote, snapshot).await.map_err(stopped)?;
        Ok(codec::encode(&response))
    }

    /// If the local log already covers a snapshot, waits for it to be applied, so that openraft ignores the snapshot.
    /// Installing it would move openraft's written position back to the snapshot's end, which violates its own
    /// assertions. A replica that does not learn the commit index in time installs the snapshot.
    async fn apply_first(&self, end: Option<LogId>) {
        let Some(end) = end else { return };
        let (last, applied) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.last_log_index, metrics.last_applied.map(|applied| applied.index))
        };
        if applied < Some(end.index) && last >= Some(end.index) {
            let wait = self.raft.wait(Some(APPLY_FIRST_TIMEOUT));
            if let Err(error) = wait.applied_index_at_least(Some(end.index), "before a snapshot").await {
                tracing::debug!(group = %self.group, %error, "installing a snapshot before the local log was applied");
            }
        }
    }

    /// Rebuilds lost records from a requested snapshot, and returns the replica to normal operation.
    async fn finish_rebuild(&self, meta: SnapshotMeta, spool: Spool) -> Result<(), Refusal> {
        let rebuild = self.rebuild.lock().take();
        let Some(rebuild) = rebuild else {
            return Err(Refusal::Invalid { why: "no snapshot was requested".into() });
        };
        if meta.last_log_id.is_none_or(|last| last < rebuild.from) {
            *self.rebuild.lock() = Some(rebuild);
            return Err(Refusal::Invalid { why: "the snapshot ends before the log begins".into() });
        }
        let position = Position { applied: meta.last_log_id, membership: meta.last_membership.clone() };
        let index = meta.last_log_id.map_or(0, |last| last.index);
        if let Err(error) = self.machine.install(spool, index, codec::encode(&position)).await {
            *self.rebuild.lock() = Some(rebuild);
            return Err(Refusal::DiskFailed { why: error.to_string() });
        }
        if rebuild.done.send(position).is_err() {
            return Err(Refusal::NotServed { what: "a group that was stopped".into() });
        }
        self.raft.runtime_config().elect(true);
        tracing::info!(group = %self.group, "the records are rebuilt");
        Ok(())
    }

    /// Whether the records were lost and the requested snapshot has not arrived yet.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.rebuild.lock().is_some()
    }

    /// Requests a snapshot from the leader if the records are lost. Returns whether they are.
    pub(crate) async fn ask_for_snapshot(&self, limit: Duration) -> bool {
        if !self.is_rebuilding() {
            return false;
        }
        if let Some(leader) = self.leader_link()
            && let Err(error) = leader.call(kind::ASK_SNAPSHOT, Bytes::new(), limit).await
        {
            tracing::warn!(group = %self.group, %error, leader = %leader.to, "failed to request a snapshot");
        }
        true
    }

    /// A link to the leader, if that is another replica.
    fn leader_link(&self) -> Option<network::Link> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != self.me)?;
        let address = metrics.membership_config.get_node(&leader).cloned().unwrap_or_default();
        Some(self.network.link(leader, &address.addr))
    }

    /// Sends a snapshot to a replica that lost its records.
    ///
    /// # Errors
    /// This replica is not the leader; the snapshot cannot be read or sent.
    pub(crate) async fn send_snapshot(&self, to: ReplicaId) -> Result<(), Refusal> {
        let (vote, addr) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            if metrics.state != ServerState::Leader {
                return Err(Refusal::NotLeader { group: self.group, leader: metrics.current_leader.map(|at| at.node) });
            }
            let addr = metrics.membership_config.get_node(&to).cloned();
            (metrics.vote, addr.unwrap_or_default().addr)
        };
        let snapshot = self.raft.get_snapshot().await.map_err(stopped)?;
        let Some(Snapshot { meta, snapshot: Image::View(view) }) = snapshot else {
            return Err(Refusal::NotServed { what: "a snapshot".into() });
        };
        self.network.link(to, &addr).send_snapshot(SnapshotHead { vote, meta, asked: true }, view).await?;
        Ok(())
    }

    /// Whether a replica is in the group's current membership, as known here.
    pub(crate) fn is_member(&self, id: ReplicaId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership: &StoredMembership = &metrics.membership_config;
        membership.get_node(&id).is_some()
    }

    /// Stops the replica.
    pub(crate) async fn shutdown(&self) {
        self.closed.send_replace(true);
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(group = %self.group, %error, "failed to stop the replica");
        }
    }
}

/// Returns whether the replica leads, if the term in which it leads differs from the one last `seen`. Leading in a new
/// term must reset the soft state, because renewals that reached an intervening leader were not seen here.
fn leadership_change(seen: &mut Option<Option<u64>>, led: Option<u64>) -> Option<bool> {
    (seen.replace(led) != Some(led)).then_some(led.is_some())
}

fn malformed(error: codec::Malformed) -> Refusal {
    Refusal::Invalid { why: error.to_string() }
}

fn stopped(error: impl std::fmt::Display) -> Refusal {
    Refusal::NotServed { what: format!("a group that was stopped: {error}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regaining_leadership_between_observations_is_a_change() {
        let mut seen = None;
        let samples = [None, Some(3), Some(3), Some(5), None, None, Some(6)];
        let changes: Vec<bool> = samples.into_iter().filter_map(|led| leadership_change(&mut seen, led)).collect();
        assert_eq!(changes, [false, true, true, false, true]);
    }
}
