//! This node's replica of one metadata group: proposals, linearizable reads and membership changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};
use tokio::time::Instant;
use weft_core::codec;
use weft_core::entry::{Caller, Command, Entry};
use weft_core::ids::{GroupId, Ino, NodeId, ReplicaId, VolumeId};
use weft_core::image::intake::{self, Mode};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_COMMAND;
use weft_core::machine;
use weft_core::mirror::MirrorStep;
use weft_core::namespace::lease::{self, Requester};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;
use weft_core::view::{View, ViewError};

use super::activity::Activity;
use super::advance::Advance;
use super::claims::{Claim, Claims};
use super::invalidation::Invalidations;
use super::leases::{LeaseCounts, LeaseTable};
use super::locks::LockQueue;
use super::losses::Losses;
use super::machine::Machine;
use super::raft::{Consensus, GroupStatus};
use super::reads::Reads;
use super::relocate::Relocations;
use super::sessions::{InodeKey, SessionTable};
use super::write_gate::WriteGate;
use crate::env::Clock;
use crate::map::SharedMap;
use crate::mirror::LastFailure;

/// Maximum proposals in flight. Beyond it callers get `Busy` (backpressure).
const MAX_IN_FLIGHT: usize = 8192;
/// The retry delay sent with `Busy`.
pub(super) const RETRY_AFTER_MS: u32 = 20;
const APPLYING: Refusal = Refusal::Busy { retry_after_ms: RETRY_AFTER_MS };
/// Default timeout of a proposal.
pub(super) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a background step waits for read leases to be released. A mount needs at most a second.
const BACKGROUND_RECALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a read barrier.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// For this long after an open that has verified all records, a read error does not trigger another.
const REOPEN_HOLDOFF: Duration = Duration::from_secs(3);
/// Maximum steps taken on behalf of one caller to finish a pending truncation.
const MAX_TRUNCATION_STEPS: usize = 4096;

/// This node's replica of a metadata group.
pub struct Group {
    id: GroupId,
    consensus: Consensus,
    machine: Arc<Machine>,
    clock: Arc<dyn Clock>,
    map: SharedMap,
    /// The latest timestamp assigned to an entry.
    last_timestamp: Mutex<Timestamp>,
    slots: Semaphore,
    reads: Reads,
    leading: watch::Sender<bool>,
    sessions: Mutex<SessionTable>,
    leases: Mutex<LeaseTable>,
    lease_counts: LeaseCounts,
    claims: Claims,
    notices: Arc<Invalidations>,
    /// Liveness of the sessions that hold file locks, and the lock recalls pending for them.
    lockers: Mutex<LeaseTable>,
    locks: Mutex<LockQueue>,
    opened: Instant,
    /// Signalled when a user's mirror operation has been applied.
    mirror_changed: Arc<Notify>,
    mirror_failures: Mutex<BTreeMap<VolumeId, LastFailure>>,
    advance: Advance,
    write_gate: Arc<WriteGate>,
    relocations: Relocations,
    losses: Losses,
    activity: Activity,
    /// Whether it was stopped on purpose, and must not be reopened by its supervisor.
    retired: AtomicBool,
}

/// The state that [`Group::propose_within`] keeps across its attempts.
struct Proposal<'a> {
    entry: Entry,
    deadline: Instant,
    /// Blocks new grants of the recalled leases until the proposal ends.
    claim: Claim<'a>,
    /// Steps spent so far on pending truncations.
    truncation_steps: usize,
}

impl Group {
    pub(crate) fn new(
        id: GroupId,
        consensus: Consensus,
        machine: Arc<Machine>,
        clock: Arc<dyn Clock>,
        map: SharedMap,
        advance: Advance,
        write_gate: Arc<WriteGate>,
    ) -> Group {
        Group {
            id,
            consensus,
            machine,
            clock,
            map,
            last_timestamp: Mutex::default(),
            slots: Semaphore::new(MAX_IN_FLIGHT),
            reads: Reads::default(),
            leading: watch::Sender::new(false),
            sessions: Mutex::default(),
            leases: Mutex::default(),
            lease_counts: LeaseCounts::default(),
            claims: Claims::default(),
            notices: Arc::default(),
            lockers: Mutex::default(),
            locks: Mutex::default(),
            opened: Instant::now(),
            mirror_changed: Arc::default(),
            mirror_failures: Mutex::default(),
            advance,
            write_gate,
            relocations: Relocations::default(),
            losses: Losses::default(),
            activity: Activity::default(),
            retired: AtomicBool::new(false),
        }
    }

    /// The group's id.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// Whether this node is the leader, as far as it knows.
    pub fn leading(&self) -> bool {
        *self.leading.borrow()
    }

    /// The term in which this node is the leader, as far as it knows. It changes if another node has led in between,
    /// however briefly.
    pub fn led_term(&self) -> Option<u64> {
        self.consensus.led_term().filter(|_| self.leading())
    }

    /// Subscribes to changes of [`Group::leading`].
    pub fn watch_leading(&self) -> watch::Receiver<bool> {
        self.leading.subscribe()
    }

    /// The current leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.consensus.leader().map(|leader| leader.node)
    }

    /// Subscribes to the index of the last applied entry. The channel closes when the replica does.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.machine.watch_applied()
    }

    /// Completes at the first mirror operation applied through this replica after this call.
    pub(crate) fn mirror_ordered(&self) -> impl Future<Output = ()> + use<> {
        self.mirror_changed.clone().notified_owned()
    }

    /// This replica's view of the group.
    pub fn status(&self) -> GroupStatus {
        self.consensus.status()
    }

    /// Proposes a command and returns its outcome, once it is durable on a quorum and applied here.
    ///
    /// # Errors
    /// The state machine's error. `NotLeader`, `Busy`, `TooLarge`: the command was not accepted. `Unknown`: it may or
    /// may not have been applied; retrying with the same sequence number is safe.
    pub async fn propose(&self, caller: Option<Caller>, command: Command) -> Result<Outcome, Refusal> {
        self.propose_fenced(caller, command, 0, PROPOSE_TIMEOUT).await
    }

    /// [`Group::propose`] with a timeout of `limit`. Conflicting leases and cached locks are recalled, and a pending
    /// truncation or mirror rollback is finished, before the command is retried.
    ///
    /// # Errors
    /// As [`Group::propose`].
    pub async fn propose_within(
        &self,
        caller: Option<Caller>,
        command: Command,
        limit: Duration,
    ) -> Result<Outcome, Refusal> {
        self.propose_fenced(caller, command, 0, limit).await
    }

    /// [`Group::propose_within`] for a mutation that must pass its volume's fence, as in [`Command::fenced`].
    pub(super) async fn propose_fenced(
        &self,
        caller: Option<Caller>,
        command: Command,
        fence_version: u64,
        limit: Duration,
    ) -> Result<Outcome, Refusal> {
        let deadline = Instant::now() + limit;
        self.advance_ids().await?;
        if intake::is_write(&command) {
            self.pass_write_gate().await?;
        }

        let mut claim = self.claims.begin();
        self.quiesce(&mut claim, caller.as_ref(), &command, deadline).await?;
        let entry = Entry { time: Timestamp::default(), caller, command };
        let mut proposal = Proposal { entry, deadline, claim, truncation_steps: 0 };
        loop {
            let refusal = match self.attempt(&mut proposal.entry, fence_version, deadline).await {
                Ok(outcome) => return Ok(outcome),
                Err(refusal) => refusal,
            };
            if !self.resolve_conflict(&mut proposal, &refusal).await? {
                return Err(refusal);
            }
        }
    }

    /// Proposes an entry once, unless it requests a lock that is known to conflict.
    async fn attempt(&self, entry: &mut Entry, fence_version: u64, deadline: Instant) -> Result<Outcome, Refusal> {
        if let Some(refusal) = self.precheck_lock(entry).await? {
            return Err(refusal);
        }
        let outcome = self.propose_with_invalidation(entry, fence_version, deadline).await?;
        if matches!(entry.command, Command::Op { op: Op::Mirror(_), .. }) {
            self.mirror_changed.notify_waiters();
        }
        Ok(outcome)
    }

    /// Removes the cause of a failed attempt, if the leader can. Returns whether to retry.
    async fn resolve_conflict(&self, proposal: &mut Proposal<'_>, refusal: &Refusal) -> Result<bool, Refusal> {
        let deadline = proposal.deadline;
        match (refusal, &proposal.entry.command) {
            (&Refusal::Locked { ino, client, space, yields }, &Command::Op { volume, .. }) => {
                self.resolve_lock_conflict((volume, ino), (client, space), yields, deadline).await
            }
            (&Refusal::Leased { volume, dir }, _) => self.resolve_lease_conflict(proposal, (volume, dir)).await,
            (&Refusal::Undoing { volume }, _) => self.undo(volume, deadline).await.map(|()| true),
            (&Refusal::CutPending { ino }, &Command::Op { volume, .. }) => {
                self.finish_truncation(proposal, volume, ino).await
            }
            _ => Ok(false),
        }
    }

    /// Recalls the leases that conflict with a proposal. Returns whether to retry.
    async fn resolve_lease_conflict(&self, proposal: &mut Proposal<'_>, dir: InodeKey) -> Result<bool, Refusal> {
        let Entry { caller, command, .. } = &proposal.entry;
        let asker = match command {
            // A request for a lease never recalls another client's lease: the caller continues without one.
            Command::Op { op: Op::Lease { .. } | Op::Reserve { .. }, .. } => return Ok(false),
            // The caller's own reservation of quota may be what is in the way.
            _ if self.read_local(|view| lease::has_reservation(view, dir.0, dir.1))? => Requester::GROUP,
            Command::Op { op, .. } if op.recalls_own_leases() => Requester::GROUP,
            Command::Op { .. } => Requester { client: caller.as_ref().map(|caller| caller.client), changes: true },
            _ => Requester::GROUP,
        };
        self.recall_for(&mut proposal.claim, command, dir, asker, proposal.deadline).await?;
        Ok(true)
    }

    /// Proposes a background step. Keep `claim` across consecutive steps, or readers reacquire their leases in between.
    ///
    /// # Errors
    /// `Busy`: conflicting read leases have not been released yet; retry later. Otherwise as [`Group::propose`].
    pub(super) async fn background_step(&self, claim: &mut Claim<'_>, step: Step) -> Result<Outcome, Refusal> {
        self.activity.yield_to_clients().await;

        let now = Instant::now();
        self.step(claim, step, now + PROPOSE_TIMEOUT, now + BACKGROUND_RECALL_TIMEOUT).await
    }

    /// Proposes a step, recalling conflicting read leases first. Waits for the recalls until `recall_deadline`.
    async fn step(
        &self,
        claim: &mut Claim<'_>,
        step: Step,
        deadline: Instant,
        recall_deadline: Instant,
    ) -> Result<Outcome, Refusal> {
        let mut entry = Entry { time: Timestamp::default(), caller: None, command: Command::Step(step) };
        loop {
            match self.propose_once(&mut entry, deadline).await {
                Err(Refusal::Leased { volume, dir }) => {
                    self.recall_for(claim, &entry.command, (volume, dir), Requester::GROUP, recall_deadline).await?;
                }
                reply => return reply,
            }
        }
    }

    /// Rolls back the partially applied delta of a mirror, in steps.
    ///
    /// # Errors
    /// `Busy`: the rollback was not finished by `deadline`. Otherwise as [`Group::propose`].
    pub(crate) async fn undo(&self, volume: VolumeId, deadline: Instant) -> Result<(), Refusal> {
        let mut claim = self.claims.begin();
        while Instant::now() < deadline {
            let undo = Step::Mirror { volume, step: Box::new(MirrorStep::Undo) };
            match self.step(&mut claim, undo, deadline, deadline).await? {
                Outcome::Stepped { more: true } => {}
                _ => return Ok(()),
            }
        }
        Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS })
    }

    /// Proposes steps to finish a file's pending truncation. Returns whether it is finished.
    async fn finish_truncation(
        &self,
        proposal: &mut Proposal<'_>,
        volume: VolumeId,
        ino: Ino,
    ) -> Result<bool, Refusal> {
        let deadline = proposal.deadline;
        while proposal.truncation_steps < MAX_TRUNCATION_STEPS {
            proposal.truncation_steps += 1;
            match self.step(&mut proposal.claim, Step::FinishCut { volume, ino }, deadline, deadline).await? {
                Outcome::Stepped { more: true } => {}
                _ => return Ok(true),
            }
        }
        Ok(false)
    }

    pub(super) async fn propose_once(&self, entry: &mut Entry, deadline: Instant) -> Result<Outcome, Refusal> {
        let (_slot, bytes) = self.admit(entry)?;
        let result = match tokio::time::timeout_at(deadline, self.consensus.propose(bytes)).await {
            Ok(result) => result,
            Err(_) => Err(Refusal::Unknown { why: "the entry was not applied in time".into() }),
        };
        self.wake_lockers(entry);
        result
    }

    /// Admission control: checks an entry, takes an in-flight permit, then timestamps and encodes the entry.
    pub(super) fn admit(&self, entry: &mut Entry) -> Result<(SemaphorePermit<'_>, Bytes), Refusal> {
        if !self.leading() {
            return Err(Refusal::NotLeader { group: self.id, leader: self.leader() });
        }
        self.check_level(&entry.command)?;
        let busy = Refusal::Busy { retry_after_ms: RETRY_AFTER_MS };
        let slot = self.slots.try_acquire().map_err(|_| busy)?;
        entry.time = self.stamp();
        let bytes = codec::encode_entry(entry);
        if bytes.len() > MAX_COMMAND {
            return Err(Refusal::TooLarge {
                what: "command".into(),
                size: bytes.len() as u64,
                limit: MAX_COMMAND as u64,
            });
        }
        Ok((slot, bytes))
    }

    /// Rejects a command that some replica might not decode: such a replica would stop at that entry permanently.
    fn check_level(&self, command: &Command) -> Result<(), Refusal> {
        if let Command::RaiseFeatureLevel(level) = *command
            && FeatureLevel(level) > FeatureLevel::MAX
        {
            return Err(Refusal::Unsupported { what: format!("feature level {level}") });
        }
        let needed = command.level();
        if needed == FeatureLevel::BASE || needed <= self.level()? {
            return Ok(());
        }
        self.cluster_level().require(needed)?;
        // The cluster has reached the level, and this group will shortly.
        Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS })
    }

    /// The feature level that this replica has applied.
    ///
    /// # Errors
    /// `DiskFailed`.
    pub fn level(&self) -> Result<FeatureLevel, Refusal> {
        self.read_any(machine::feature_level).map(FeatureLevel)
    }

    /// The cluster's feature level as far as this node knows; never below [`Group::level`].
    pub fn cluster_level(&self) -> FeatureLevel {
        self.machine.fence().level()
    }

    /// See [`Clock::was_suspended_since`].
    pub(crate) fn was_suspended_since(&self, at: Instant) -> bool {
        self.clock.was_suspended_since(at)
    }

    /// The time by which data is purged for its age: see [`crate::clock`].
    pub(crate) fn settled_now(&self) -> Timestamp {
        self.clock.settled()
    }

    /// The time that the other nodes follow.
    pub(crate) fn counted_now(&self) -> Timestamp {
        self.clock.counted()
    }

    /// The time since this replica was opened.
    pub(super) fn open_for(&self) -> Duration {
        self.opened.elapsed()
    }

    /// The wall-clock time, which goes back only when the clock is corrected.
    pub(crate) fn stamp(&self) -> Timestamp {
        let mut last_timestamp = self.last_timestamp.lock();
        *last_timestamp = last_timestamp.followed_by(self.clock.now());
        *last_timestamp
    }

    /// A linearizable snapshot of the group's records: it includes every mutation acknowledged before this call. Some
    /// stores copy the records to provide it, so use it rarely and only for small groups.
    ///
    /// # Errors
    /// `NotLeader`, also if no quorum is reachable; `DiskFailed`.
    pub async fn linear_view(&self) -> Result<Arc<dyn View + Send + Sync>, Refusal> {
        self.barrier().await?;
        self.local_view()
    }

    /// Runs a linearizable query: it sees every mutation acknowledged before this call. No entry is applied while `ask`
    /// runs, so it must be quick.
    ///
    /// # Errors
    /// `NotLeader`, also if no quorum is reachable; `DiskFailed`.
    pub async fn read<T>(&self, ask: impl FnOnce(&dyn View) -> Result<T, ViewError>) -> Result<T, Refusal> {
        self.barrier().await?;
        self.read_local(ask)
    }

    /// Like [`Group::read`], but on the local records, which may be stale.
    ///
    /// # Errors
    /// `DiskFailed`; `Busy` while the group applies an image.
    pub fn read_local<T>(&self, ask: impl FnOnce(&dyn View) -> Result<T, ViewError>) -> Result<T, Refusal> {
        self.read_any(|view| if self.is_applying(self.machine.mode()) { Ok(None) } else { ask(view).map(Some) })?
            .ok_or(APPLYING)
    }

    /// Like [`Group::read`], for records that may not be cached. Entries may be applied while `ask` runs.
    pub(crate) async fn query<T>(&self, ask: impl FnOnce(&dyn View) -> Result<T, ViewError>) -> Result<T, Refusal> {
        self.barrier().await?;
        self.query_local(ask)
    }

    /// Like [`Group::query`], but on the local records, which may be stale.
    pub(super) fn query_local<T>(&self, ask: impl FnOnce(&dyn View) -> Result<T, ViewError>) -> Result<T, Refusal> {
        let found =
            self.machine.query(|view, mode| if self.is_applying(mode) { Ok(None) } else { ask(view).map(Some) });
        found.map_err(|error| self.read_failed(&error))?.ok_or(APPLYING)
    }

    /// Whether its records are only partly those of an image. The system group's are used even then.
    fn is_applying(&self, mode: Mode) -> bool {
        self.id != GroupId::SYSTEM && mode == Mode::Applying
    }

    pub(super) fn applies_image(&self) -> bool {
        self.is_applying(self.machine.mode())
    }

    /// Whether only an import changes the group's volumes, so that there is no background work on them.
    pub(crate) fn is_frozen(&self) -> bool {
        self.machine.mode() != Mode::Open
    }

    /// As [`Machine::watches`].
    pub(crate) fn watches(&self) -> &super::watches::Watches {
        self.machine.watches()
    }

    /// As [`Machine::changed_at`].
    pub(crate) fn changed_at(&self) -> u64 {
        self.machine.changed_at()
    }

    /// The time that the next entry would get.
    pub(crate) fn now(&self) -> Timestamp {
        self.stamp()
    }

    fn read_any<T>(&self, ask: impl FnOnce(&dyn View) -> Result<T, ViewError>) -> Result<T, Refusal> {
        self.machine.read(ask).map_err(|error| self.read_failed(&error))
    }

    fn read_failed(&self, error: &ViewError) -> Refusal {
        tracing::error!(group = %self.id, %error, "failed to read a record");
        if self.machine.is_unverified() || self.opened.elapsed() >= REOPEN_HOLDOFF {
            self.machine.note_unreadable();
        }
        Refusal::DiskFailed { why: error.to_string() }
    }

    /// This replica's records as of a marker entry in the log. Waits up to `within` for the entry to be applied.
    pub(crate) async fn marked(&self, mark: u64, within: Duration) -> Option<Arc<dyn View + Send + Sync>> {
        let mut applied = self.watch_applied();
        let deadline = Instant::now() + within;
        loop {
            applied.borrow_and_update();
            if let Some(view) = self.machine.marks().view(mark) {
                return Some(view);
            }
            match tokio::time::timeout_at(deadline, applied.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return None,
            }
        }
    }

    async fn barrier(&self) -> Result<(), Refusal> {
        if !self.leading() {
            return Err(Refusal::NotLeader { group: self.id, leader: self.leader() });
        }
        match tokio::time::timeout(READ_TIMEOUT, self.reads.wait(|| self.consensus.read_barrier())).await {
            Ok(result) => result,
            Err(_) => Err(Refusal::NotLeader { group: self.id, leader: None }),
        }
    }

    /// A snapshot of the local records, which may be stale. Like [`Group::linear_view`], it is meant for small groups.
    ///
    /// # Errors
    /// `DiskFailed`.
    pub fn local_view(&self) -> Result<Arc<dyn View + Send + Sync>, Refusal> {
        if self.is_applying(self.machine.mode()) {
            return Err(APPLYING);
        }
        self.machine.snapshot().map_err(|error| Refusal::DiskFailed { why: error.to_string() })
    }

    /// Moves the group's membership one step towards `wanted`. Returns true if it has converged. Call it repeatedly on
    /// the leader.
    ///
    /// # Errors
    /// `NotLeader`; a new member's address is not in the cluster map yet; the change was not accepted.
    pub async fn reconcile_members(&self, wanted: &[ReplicaId]) -> Result<bool, Refusal> {
        let wanted: BTreeSet<ReplicaId> = wanted.iter().copied().collect();
        let addr_of = |replica: ReplicaId| {
            let node = self.map.node(replica.node)?;
            (node.meta_replica() == replica).then_some(node.addr)
        };
        self.consensus.reconcile(&wanted, addr_of).await
    }

    /// Starts a leadership transfer to the replica on another node. Call it on the leader. It returns before the
    /// transfer completes, and the transfer may fail.
    ///
    /// # Errors
    /// `NotLeader`; the node is not a voter; the replica was stopped.
    pub async fn transfer_lead(&self, to: NodeId) -> Result<(), Refusal> {
        self.consensus.transfer_lead(to).await
    }

    pub(crate) fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    pub(crate) fn machine(&self) -> &Machine {
        &self.machine
    }

    pub(crate) fn sessions(&self) -> &Mutex<SessionTable> {
        &self.sessions
    }

    pub(crate) fn leases(&self) -> &Mutex<LeaseTable> {
        &self.leases
    }

    pub(crate) fn lease_counts(&self) -> &LeaseCounts {
        &self.lease_counts
    }

    pub(crate) fn lockers(&self) -> &Mutex<LeaseTable> {
        &self.lockers
    }

    pub(super) fn locks(&self) -> &Mutex<LockQueue> {
        &self.locks
    }

    pub(super) fn claims(&self) -> &Claims {
        &self.claims
    }

    pub(super) fn notices(&self) -> &Arc<Invalidations> {
        &self.notices
    }

    pub(crate) fn mirror_failures(&self) -> &Mutex<BTreeMap<VolumeId, LastFailure>> {
        &self.mirror_failures
    }

    pub(crate) fn advance(&self) -> &Advance {
        &self.advance
    }

    pub(super) fn write_gate(&self) -> &WriteGate {
        &self.write_gate
    }

    pub(crate) fn relocations(&self) -> &Relocations {
        &self.relocations
    }

    pub(crate) fn losses(&self) -> &Losses {
        &self.losses
    }

    pub(crate) fn activity(&self) -> &Activity {
        &self.activity
    }

    pub(super) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    pub(super) fn set_retired(&self, retired: bool) {
        self.retired.store(retired, Ordering::Release);
    }

    /// Stops the replica.
    pub(crate) async fn close(&self) {
        self.consensus.shutdown().await;
        self.leading.send_replace(false);
    }

    /// Tracks leadership changes until the replica stops or its records need to be verified again. Returns the reason.
    pub(crate) async fn follow(&self) -> String {
        let ended = self.consensus.watch_leading(|leading| {
            tracing::info!(group = %self.id, leading, "leadership");
            let nonce = self.clock.now().millis().cast_unsigned().wrapping_mul(1 << 20);
            self.sessions.lock().lead(leading.then(Instant::now), nonce);
            self.leases.lock().lead(leading.then(Instant::now));
            self.lockers.lock().lead(leading.then(Instant::now));
            self.locks.lock().lead();
            self.relocations.clear();
            self.losses.clear();
            self.leading.send_replace(leading);
        });
        tokio::select! {
            biased;
            why = ended => why,
            why = self.machine.until_failed() => why,
            () = self.machine.until_unreadable() => "a record cannot be read".to_string(),
        }
    }
}
