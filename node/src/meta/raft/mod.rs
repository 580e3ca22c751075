//! Raft: one group's replica, and everything that knows openraft.
//!
//! [`Consensus`] is what the rest of the node sees of it. `types` tells openraft our types, `codec` gives its values
//! bytes, `log` is its log storage over the node's segment log, `states` its state machine over the group's records,
//! `network` its messages over gRPC, `pace` how many of them. openraft is an alpha release, pinned exactly: nothing outside this folder names it.

pub(crate) mod codec;
mod confirm;
mod log;
mod network;
mod pace;
mod states;
mod stopped;
mod types;

pub(crate) use log::logged_command;
pub(crate) use stopped::Stopped;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::vote::RaftLeaderId;
use openraft::{ChangeMembers, Config, ReadPolicy, ServerState, SnapshotPolicy};
use tokio::sync::{oneshot, watch};
use weft_core::ids::{GroupId, NodeId, ReplicaId};
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;

use codec::{Position, SnapshotHead};
use log::LogStore;
pub(crate) use network::{Network, kind};
pub(crate) use pace::Pace;
use states::{Image, States};
use types::{Address, LeaderId, LogId, Payload, Raft, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};

use super::log::GroupLog;
use super::machine::Machine;
use super::spool::Spool;
use crate::settings::RaftSettings;

/// Entries by which a learner may lag and still be made a voter.
const CAUGHT_UP: u64 = 256;
/// How long a snapshot waits for what the log holds to be applied.
const APPLY_FIRST: Duration = Duration::from_secs(1);

/// What a replica knows of its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// Whether this replica leads.
    pub leading: bool,
    /// Who leads, as far as it knows.
    pub leader: Option<ReplicaId>,
    /// The current term.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log: u64,
    /// Index of the last entry known to be on a majority.
    pub committed: u64,
    /// Index of the last entry applied.
    pub applied: u64,
    /// Index of the last entry of the newest snapshot point.
    pub snapshot: u64,
    /// Index of the last entry given back.
    pub purged: u64,
    /// Members that vote.
    pub voters: Vec<ReplicaId>,
    /// Members that don't.
    pub learners: Vec<ReplicaId>,
    /// Whether members come or go: until the last step of that is on a majority, more than a majority of `voters` may be
    /// needed to elect a leader.
    pub changing: bool,
    /// Whether its records were lost and are being rebuilt.
    pub rebuilding: bool,
}

/// Who votes in a group, as of the position that its records are at.
///
/// # Errors
/// These are not the bytes of a position.
pub(crate) fn voters_at(position: Bytes) -> io::Result<Vec<ReplicaId>> {
    let position: Position = codec::decode(position)?;
    Ok(position.membership.membership().voter_ids().collect())
}

/// The voters of a group as of the beginning of its log; `None` if the log still begins with the first entry.
///
/// # Errors
/// The purge mark is corrupt.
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
    /// While the store is being rebuilt: where the log begins, and whom to tell that it is done.
    rebuild: parking_lot::Mutex<Option<Rebuild>>,
    /// Set when the replica is stopped, so that streams of others end even when nothing moves on them.
    closed: watch::Sender<bool>,
}

struct Rebuild {
    /// The records must come at least so far for the log to go on from them.
    from: LogId,
    done: oneshot::Sender<Position>,
}

impl Consensus {
    /// Starts the replica from what its log and its store hold. If the store has lost what the log no longer holds, the
    /// replica votes and takes entries, but neither applies them nor stands for election until
    /// [`Consensus::finish_rebuild`].
    ///
    /// # Errors
    /// Log or store failed, or don't belong together.
    pub(crate) async fn start(
        settings: &RaftSettings,
        network: Network,
        log: GroupLog,
        machine: Arc<Machine>,
        position: Option<Bytes>,
    ) -> io::Result<Consensus> {
        let (group, me) = (network.group, network.me);
        let log = LogStore::new(log)?;
        let mut position = match position.map(codec::decode::<Position>).transpose() {
            Ok(position) => position.unwrap_or_default(),
            Err(error) => {
                machine.throw_away(&error.to_string(), true).await?;
                tracing::error!(%group, %error, "the record store is damaged: rebuilding it");
                Position::default()
            }
        };
        if position.applied.is_some() && log.is_empty() {
            // The log was given up. A replica that has promised nothing begins with nothing.
            tracing::warn!(%group, "the records are of a log that is gone: throwing them away");
            position = Position::default();
        }
        let mut rebuild = None;
        let mut rebuilt = None;
        if let Some(mark) = log.purged()
            && position.applied.is_none_or(|applied| applied < mark.log_id)
        {
            // Without a position there is at most a part of a snapshot, which is not worth keeping.
            machine.throw_away("they end before the Raft log begins", position.applied.is_some()).await?;
            tracing::error!(%group, from = %mark.log_id, "records are lost that the log no longer holds: waiting for a snapshot");
            let (done, wait) = oneshot::channel();
            rebuild = Some(Rebuild { from: mark.log_id, done });
            rebuilt = Some(wait);
            position = Position { applied: Some(mark.log_id), membership: mark.membership };
        } else if position.applied.is_none() {
            // A crash may have left a part of a snapshot.
            machine.wipe().await?;
        } else if let Some(applied) = position.applied
            && log.id_at(applied.index).await?.is_some_and(|at| at != applied)
        {
            // Applied entries are committed: what contradicts them is a tail whose replacement was not on media yet.
            tracing::warn!(%group, from = applied.index, "cutting off log entries that were replaced");
            log.cut_from(applied.index).await?;
        }
        let lost = rebuild.is_some();
        let config = Config {
            cluster_name: format!("group {group}"),
            heartbeat_interval: settings.heartbeat_ms,
            election_timeout_min: settings.election_min_ms,
            election_timeout_max: settings.election_max_ms,
            max_payload_entries: settings.max_batch.max(1),
            replication_lag_threshold: settings.snapshot_every + settings.keep_logs + 5000,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_every.max(1)),
            max_in_snapshot_log_to_keep: settings.keep_logs,
            purge_batch_size: (settings.snapshot_every / 8).clamp(1, 1024),
            enable_pre_vote: Some(true),
            // A restarted leader's store may be behind what it answered: it learns how far in an election.
            enable_leader_restore: Some(false),
            enable_elect: !lost,
            ..Config::default()
        };
        let config = config.validate().map_err(io::Error::other)?;
        let states = States::new(machine.clone(), log.clone(), network.pace.clone(), position, rebuilt);
        let raft =
            Raft::new(me, Arc::new(config), network.clone(), log.clone(), states).await.map_err(io::Error::other)?;
        let (rebuild, closed) = (parking_lot::Mutex::new(rebuild), watch::Sender::new(false));
        Ok(Consensus { group, me, raft, log, network, machine, rebuild, closed })
    }

    /// Makes this replica the group's only member.
    ///
    /// # Errors
    /// The group has members already, or the replica was stopped.
    pub(crate) async fn initialize(&self, addr: &str) -> Result<(), Refusal> {
        let members = BTreeMap::from([(self.me, Address { addr: addr.to_string() })]);
        self.raft.initialize(members).await.map_err(|error| Refusal::Invalid { why: error.to_string() })
    }

    /// Whether the group was ever given members.
    pub(crate) async fn initialized(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(false)
    }

    /// Puts an entry into the log and answers once it is applied.
    ///
    /// # Errors
    /// The machine's refusal; `NotLeader` if the entry was not taken; `Unknown` if it may or may not be.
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

    /// The same, only while this replica leads in that term: what came of the entry, or why that is not known. Then it either never
    /// got into the log, or the term is over.
    pub(crate) fn propose_in(
        &self,
        term: u64,
        entry: Bytes,
    ) -> impl Future<Output = Result<Result<Outcome, Refusal>, Refusal>> + use<> {
        let (raft, leader) = (self.raft.clone(), LeaderId::new(term, self.me));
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

    /// Which replica this is.
    pub(crate) fn me(&self) -> ReplicaId {
        self.me
    }

    /// Returns once everything that was answered before the call is applied here, and nobody else can have answered
    /// more.
    ///
    /// # Errors
    /// `NotLeader`, also when no majority can be reached.
    pub(crate) async fn read_barrier(&self) -> Result<(), Refusal> {
        if self.confirm().await {
            return Ok(());
        }
        match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => Err(self.not_leader(&forward)),
            Err(error) => {
                tracing::debug!(group = %self.group, %error, "read index");
                Err(Refusal::NotLeader { group: self.group, leader: None })
            }
        }
    }

    fn not_leader(&self, forward: &ForwardToLeader<TypeConfig>) -> Refusal {
        let leader = forward.leader_id.filter(|leader| *leader != self.me).map(|leader| leader.node);
        Refusal::NotLeader { group: self.group, leader }
    }

    /// What the replica knows now.
    pub(crate) fn status(&self) -> GroupStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        let membership = metrics.membership_config.membership();
        let settled = index(&metrics.local_committed) >= index(metrics.membership_config.log_id());
        GroupStatus {
            changing: membership.get_joint_config().len() > 1 || !settled,
            leading: metrics.state == ServerState::Leader,
            leader: metrics.current_leader,
            term: metrics.current_term,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(&metrics.local_committed),
            applied: index(&metrics.last_applied),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            rebuilding: self.is_rebuilding(),
        }
    }

    /// Who leads, as far as this replica knows.
    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        self.raft.server_metrics().borrow_watched().current_leader
    }

    /// The term in which this replica leads, if it does.
    pub(crate) fn led_term(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state == ServerState::Leader).then_some(metrics.vote.leader_id.term)
    }

    /// Calls `see` with whether this replica leads, now and at every change, until the replica stops; then returns why. A new lead
    /// is a change, also where it is not seen that another replica led in between.
    pub(crate) async fn watch_leading(&self, mut see: impl FnMut(bool)) -> String {
        let mut metrics = self.raft.server_metrics();
        let mut state = self.raft.metrics();
        let mut seen = None;
        loop {
            let led = {
                let metrics = metrics.borrow_and_update();
                (metrics.state == ServerState::Leader).then_some(metrics.vote.leader_id.term)
            };
            if let Some(leading) = news_of_lead(&mut seen, led) {
                see(leading);
            }
            if let Err(error) = &state.borrow_and_update().running_state {
                see(false);
                return error.to_string();
            }
            // The metrics channel moves with everything; it is also what says that the replica stopped.
            if metrics.changed().await.is_err() {
                see(false);
                let why = state.borrow_and_update().running_state.clone();
                return why.err().map_or_else(|| "stopped".to_string(), |error| error.to_string());
            }
        }
    }

    /// Asks for an election at once, if nobody else could win it.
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
            tracing::debug!(group = %self.group, %error, "elect at once");
        }
    }

    /// Asks a member that votes to take over the lead. Answered once it is asked; whether it leads then, only its
    /// election shows.
    ///
    /// # Errors
    /// `NotLeader`; it does not vote here; the replica was stopped.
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
            return Err(Refusal::Invalid { why: format!("node {to} does not vote in group {}", self.group) });
        };
        // A leader that is told to hand over to itself would wait for its own election and take no entries meanwhile.
        if successor == self.me {
            return Ok(());
        }
        self.raft.trigger().transfer_leader(successor).await.map_err(stopped)
    }

    /// Makes a snapshot point if there is much behind the last one, and lets go of the log before it but for so many entries.
    ///
    /// # Errors
    /// The replica was stopped.
    pub(crate) async fn give_back_log(&self, spared: u64) -> Result<(), Refusal> {
        let GroupStatus { applied, snapshot, purged, .. } = self.status();
        if applied.saturating_sub(snapshot) > spared {
            self.raft.trigger().snapshot().await.map_err(stopped)?;
        }
        if snapshot.saturating_sub(purged) > 2 * spared {
            self.raft.trigger().purge_log(snapshot - spared).await.map_err(stopped)?;
        }
        Ok(())
    }

    /// Takes one step from the members the group has towards those it should have. Says whether there is nothing to do.
    ///
    /// A new member first learns, then votes. The former life of a member's node leaves in the same change in which the
    /// new one gets its vote; others leave once all that should vote do.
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
            let learners: BTreeSet<ReplicaId> = membership.learner_ids().collect();
            let caught_up: BTreeSet<ReplicaId> =
                learners.iter().copied().filter(|id| lag(id).is_some_and(|lag| lag <= CAUGHT_UP)).collect();
            let voters: BTreeSet<ReplicaId> = membership.voter_ids().collect();
            // Of those that stay, the one that has most of the log.
            let heirs = voters.intersection(wanted).filter_map(|id| Some((lag(id)?, *id)));
            let heir = heirs.filter(|(_, id)| *id != self.me).min().map(|(_, id)| id);
            (membership.get_joint_config().len() > 1, voters, learners, caught_up, heir)
        };
        if joint {
            return self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await;
        }
        if let Some(new) = wanted.iter().find(|id| !voters.contains(id) && !learners.contains(id)) {
            let addr = addr_of(*new)
                .ok_or_else(|| Refusal::Unknown { why: format!("the address of replica {new} is not known yet") })?;
            let added = self.raft.add_learner(*new, Address { addr }, false).await;
            return self.changed(added.map(|_| ()));
        }
        let promoted: BTreeSet<ReplicaId> =
            wanted.iter().copied().filter(|id| caught_up.contains(id) && !voters.contains(id)).collect();
        if !promoted.is_empty() {
            // The other life of a node that comes back empty is gone for good.
            let former = |id: &ReplicaId| !wanted.contains(id) && promoted.iter().any(|new| new.node == id.node);
            let next: BTreeSet<ReplicaId> =
                voters.iter().copied().filter(|id| !former(id)).chain(promoted.iter().copied()).collect();
            return self.change(ChangeMembers::ReplaceAllVoters(next)).await;
        }
        let leaving: BTreeSet<ReplicaId> = voters.difference(wanted).copied().collect();
        if !leaving.is_empty() && !wanted.is_empty() && wanted.is_subset(&voters) {
            if let Some(heir) = heir.filter(|_| leaving.contains(&self.me)) {
                // Whoever stays takes the lead first: a leader that is no member any more would leave the group without
                // one.
                self.raft.trigger().transfer_leader(heir).await.map_err(stopped)?;
                return Ok(false);
            }
            return self.change(ChangeMembers::RemoveVoters(leaving)).await;
        }
        let idle: BTreeSet<ReplicaId> = learners.difference(wanted).copied().collect();
        if !idle.is_empty() {
            return self.change(ChangeMembers::RemoveNodes(idle)).await;
        }
        Ok(leaving.is_empty() && wanted.is_subset(&voters))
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

    /// Answers one request of another replica.
    ///
    /// # Errors
    /// It is garbled, of a kind that is not known, or the replica was stopped.
    pub(crate) async fn answer(&self, kind: u32, body: Bytes) -> Result<Bytes, Refusal> {
        match kind {
            kind::VOTE => {
                let request: VoteRequest<TypeConfig> = codec::decode(body).map_err(garbled)?;
                Ok(codec::encode(&self.raft.vote(request).await.map_err(stopped)?))
            }
            kind::PRE_VOTE => {
                let request: VoteRequest<TypeConfig> = codec::decode(body).map_err(garbled)?;
                Ok(codec::encode(&self.raft.pre_vote(request).await.map_err(stopped)?))
            }
            kind::APPEND => {
                let request: AppendEntriesRequest<TypeConfig> = codec::decode(body).map_err(garbled)?;
                Ok(codec::encode(&self.raft.append_entries(request).await.map_err(stopped)?))
            }
            kind::TRANSFER => {
                let request: TransferLeaderRequest<TypeConfig> = codec::decode(body).map_err(garbled)?;
                if self.rebuild.lock().is_some() {
                    return Err(Refusal::NotServed { what: "a group whose records are being rebuilt".into() });
                }
                Ok(codec::encode(&self.raft.handle_transfer_leader(request).await.map_err(stopped)?))
            }
            kind::CONFIRM => self.confirms(body).map_err(garbled),
            _ => Err(Refusal::Unsupported { what: format!("raft message kind {kind}") }),
        }
    }

    /// Answers a stream of append requests, in order. Ends at the first that can't be.
    pub(crate) fn answer_stream(
        &self,
        bodies: impl Stream<Item = Bytes> + Send + 'static,
    ) -> impl Stream<Item = Result<Bytes, Refusal>> + Send + 'static {
        let group = self.group;
        let until = || {
            let mut closed = self.closed.subscribe();
            Box::pin(async move {
                // That the sender is gone means the same.
                let _ = closed.wait_for(|closed| *closed).await;
            })
        };
        let requests = bodies
            .take_until(until())
            .map(codec::decode::<AppendEntriesRequest<TypeConfig>>)
            .take_while(move |request| {
                if let Err(error) = request {
                    tracing::warn!(%group, %error, "a stream of another replica");
                }
                futures::future::ready(request.is_ok())
            })
            .filter_map(|request| futures::future::ready(request.ok()));
        let answers = self.raft.stream_append(Box::pin(requests)).map(|answer| match answer {
            Ok(answer) => Ok(codec::encode(&answer)),
            Err(fatal) => Err(stopped(fatal)),
        });
        answers.take_until(until())
    }

    /// Takes a received snapshot, if it brings this replica forward.
    ///
    /// # Errors
    /// The replica was stopped, or did not ask for a snapshot that says it did.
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

    /// Where the log holds all that a snapshot covers, lets the replica apply it first, so that the snapshot is nothing new.
    /// openraft would take it, and what it counts as written would go back to the snapshot's end, which its own
    /// assertions forbid (found by seed 70980). Who can't learn in time how far it is committed takes the snapshot.
    async fn apply_first(&self, end: Option<LogId>) {
        let Some(end) = end else { return };
        let (last, applied) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.last_log_index, metrics.last_applied.map(|applied| applied.index))
        };
        if applied < Some(end.index) && last >= Some(end.index) {
            let wait = self.raft.wait(Some(APPLY_FIRST));
            if let Err(error) = wait.applied_index_at_least(Some(end.index), "before a snapshot").await {
                tracing::debug!(group = %self.group, %error, "a snapshot comes before what the log holds is applied");
            }
        }
    }

    /// Rebuilds lost records from a snapshot that was asked for. From then on the replica is one like the others.
    async fn finish_rebuild(&self, meta: SnapshotMeta, spool: Spool) -> Result<(), Refusal> {
        let rebuild = self.rebuild.lock().take();
        let Some(rebuild) = rebuild else {
            return Err(Refusal::Invalid { why: "no snapshot was asked for".into() });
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

    /// Whether the records were lost, and the snapshot that was asked for is not there yet.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.rebuild.lock().is_some()
    }

    /// While the records are lost: asks the leader for a snapshot. Says whether there is still one to wait for.
    pub(crate) async fn ask_for_snapshot(&self, limit: Duration) -> bool {
        if !self.is_rebuilding() {
            return false;
        }
        let (leader, addr) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let leader = metrics.current_leader.filter(|leader| *leader != self.me);
            let addr = leader.and_then(|leader| metrics.membership_config.get_node(&leader).cloned());
            (leader, addr.unwrap_or_default().addr)
        };
        if let Some(leader) = leader
            && let Err(error) = self.network.link(leader, &addr).call(kind::ASK_SNAPSHOT, Bytes::new(), limit).await
        {
            tracing::warn!(group = %self.group, %error, %leader, "ask for a snapshot");
        }
        true
    }

    /// Sends a replica that lost its records a snapshot.
    ///
    /// # Errors
    /// This replica does not lead; the snapshot can't be read or sent.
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

    /// Who is a member, as of the last entry applied here.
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
            tracing::error!(group = %self.group, %error, "stop the replica");
        }
    }
}

/// Whether a replica leads, if that is news after what was `seen` of it, by the term in which it does. Whoever leads in another term
/// begins anew: those who were heard by the leader in between were not heard here.
fn news_of_lead(seen: &mut Option<Option<u64>>, led: Option<u64>) -> Option<bool> {
    (seen.replace(led) != Some(led)).then_some(led.is_some())
}

fn garbled(error: codec::Garbled) -> Refusal {
    Refusal::Invalid { why: error.to_string() }
}

fn stopped(error: impl std::fmt::Display) -> Refusal {
    Refusal::NotServed { what: format!("a group that was stopped: {error}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lead_that_was_lost_and_won_between_two_looks_is_another_one() {
        let mut seen = None;
        let looks = [None, Some(3), Some(3), Some(5), None, None, Some(6)];
        let told: Vec<bool> = looks.into_iter().filter_map(|led| news_of_lead(&mut seen, led)).collect();
        assert_eq!(told, [false, true, true, false, true]);
    }
}
