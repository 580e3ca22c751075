//! A metadata group's state machine under client retries, leader changes, duplicated and dropped proposals, and
//! replicas that apply the log in different batches and roll back when they crash.
//!
//! A reference copy of the records, `truth`, applies each entry as it is committed. The invariants are checked on it,
//! and every replica must match it. With odd seeds a reference model of the tree runs the same operations and must give
//! the same replies. With even seeds files have thousands of extents, and there are several volumes and spaces.

mod clients;
mod clones;
mod generate;
pub(super) mod mirrors;
mod replica;
mod sessions;

/// The reference model from the tests of `weft-core`. Both files are symlinks, which `cargo package` follows.
mod compare;
#[allow(dead_code, reason = "the tests of weft-core use all of it")]
mod tree;

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use weft_core::codec;
use weft_core::entry::{Command, Cred, Entry};
use weft_core::ids::{ChunkId, ClientId, Epoch, Ino, SpaceId, VolumeId};
use weft_core::limits::{MAX_CHANGES, MAX_SNAPSHOT_RECORDS, STEP_RECORDS};
use weft_core::machine::{self, ChunkState};
use weft_core::name::Name;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query, VolumeUse};
use weft_core::namespace::snapshot::{self, Snapshot};
use weft_core::namespace::step::Step;
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use self::clients::{Client, Message, Request};
use self::generate::{Known, OpScope};
use self::replica::{GROUP, Logged, Replica, damaged, entry_fingerprint};
pub(super) use self::replica::{Records, write};
use self::sessions::{Expected, Reply, Sessions, is_transient};
use self::tree::Tree;
use super::{Tally, broken};
use crate::invariants::diffs;
use crate::invariants::snapshots::fingerprint_records;
use crate::run::Violation;

const REPLICAS: usize = 3;
const CLIENTS: usize = 5;
/// Events between invariant checks.
const EVENTS_PER_CHECK: usize = 500;
const CHECKS: usize = 6;
/// Maximum retries of a request at the end, and maximum steps run between retries.
const MAX_RETRIES: usize = 64;

/// Volumes and their spaces; the first is the reference model's.
const VOLUMES: [(VolumeId, SpaceId); 3] =
    [(tree::VOLUME, SpaceId(3)), (VolumeId(8), SpaceId(3)), (VolumeId(9), SpaceId(4))];

/// A proposed entry, and the term in which it was proposed.
struct Proposal {
    message: Message,
    term: u64,
}

struct PendingReply {
    client: ClientId,
    seq: u64,
    reply: Reply,
}

struct World<'a> {
    rng: SmallRng,
    tally: &'a mut Tally,
    wide: bool,
    truth: Records,
    log: Vec<Logged>,
    replicas: [Replica; REPLICAS],
    leader: usize,
    term: u64,
    /// True time in nanoseconds, and each replica's offset from it.
    now: u64,
    skews: [i64; REPLICAS],
    messages: Vec<Message>,
    proposals: Vec<Proposal>,
    answers: Vec<PendingReply>,
    clients: Vec<Client>,
    next_client: u64,
    sessions: Sessions,
    tree: Option<Tree>,
    known: Known,
    /// Chunks that may be deleted, and so must never be referenced again.
    given_up: BTreeSet<(SpaceId, ChunkId)>,
    /// Existing volumes: the initial ones, then clones.
    volumes: Vec<(VolumeId, SpaceId)>,
    next_volume: u64,
    /// Volumes whose records are being removed.
    dropping: BTreeSet<VolumeId>,
    /// The name and original fingerprint of each existing snapshot.
    snapshots: BTreeMap<(VolumeId, Epoch), (Name, u32)>,
}

/// Runs one seed.
pub(super) fn run(seed: u64, tally: &mut Tally) -> Result<(), Violation> {
    let mut world = World::new(seed, tally);
    world.begin()?;
    for _ in 0..CHECKS {
        for _ in 0..EVENTS_PER_CHECK {
            world.event()?;
        }
        world.check_invariants()?;
    }
    world.finish()
}

impl World<'_> {
    fn new(seed: u64, tally: &mut Tally) -> World<'_> {
        let mut rng = SmallRng::seed_from_u64(seed);
        let wide = seed.is_multiple_of(2);
        let skews = std::array::from_fn(|_| rng.random_range(-2_000_000_000..2_000_000_000));
        World {
            rng,
            tally,
            wide,
            truth: Records::new(),
            log: Vec::new(),
            replicas: Default::default(),
            leader: 0,
            term: 1,
            now: 1_000_000_000_000,
            skews,
            messages: Vec::new(),
            proposals: Vec::new(),
            answers: Vec::new(),
            clients: Vec::new(),
            next_client: 11,
            sessions: Sessions::default(),
            tree: None,
            known: Known::default(),
            given_up: BTreeSet::new(),
            volumes: if wide { VOLUMES.to_vec() } else { VOLUMES[..1].to_vec() },
            next_volume: 100,
            dropping: BTreeSet::new(),
            snapshots: BTreeMap::new(),
        }
    }

    fn begin(&mut self) -> Result<(), Violation> {
        for (volume, space) in self.volumes.clone() {
            self.commit(attach(volume, space))?.map_err(unexpected)?;
        }
        if !self.wide {
            let made = machine::group_time(&self.truth).map_err(|error| damaged(&error))?;
            self.tree = Some(Tree::new(made.unwrap_or_default()));
        }
        for _ in 0..CLIENTS {
            self.new_client();
        }
        Ok(())
    }

    fn new_client(&mut self) {
        let space = if self.wide && self.rng.random_range(0..4u32) == 0 { SpaceId(4) } else { SpaceId(3) };
        let id = ClientId(self.next_client);
        self.next_client += 1;
        self.clients.push(Client::new(id, space));
        self.messages.push(own(Command::OpenSession { client: id, space }));
    }

    fn event(&mut self) -> Result<(), Violation> {
        self.now += self.rng.random_range(0..1_000_000);
        match self.rng.random_range(0..100u32) {
            0..=29 => self.ask(),
            30..=35 => {
                let at = self.rng.random_range(0..self.clients.len());
                let again = self.clients[at].ask_again(&mut self.rng);
                if again.is_some() {
                    self.tally.count("asked_again");
                }
                self.messages.extend(again);
            }
            36..=57 => self.deliver(),
            58..=77 => return self.take_proposals(),
            78..=88 => {
                let at = self.rng.random_range(0..REPLICAS);
                let max = self.rng.random_range(1..40);
                self.tally.steps += self.replicas[at].advance(&self.log, max)?;
            }
            89..=93 => return self.answer(),
            94 => self.replica_fault(),
            95 => self.new_leader(),
            96 | 97 => self.housekeeping()?,
            _ => return self.question(),
        }
        Ok(())
    }

    /// A random client sends a request.
    fn ask(&mut self) {
        let at = self.rng.random_range(0..self.clients.len());
        if self.clients[at].over {
            self.clients.swap_remove(at);
            return self.new_client();
        }
        if !self.clients[at].may_ask() {
            return;
        }
        let rng = &mut self.rng;
        let client = &mut self.clients[at];
        let volumes = &self.volumes;
        let pick = |rng: &mut SmallRng, wide: bool| {
            if !wide {
                return tree::VOLUME;
            }
            let mine: Vec<VolumeId> =
                volumes.iter().filter(|(_, space)| *space == client.space).map(|(volume, _)| *volume).collect();
            // Occasionally pick a volume of another space.
            let stray = rng.random_range(0..40u32) == 0;
            if stray { VOLUMES[rng.random_range(0..3)].0 } else { *mine.choose(rng).expect("every space has a volume") }
        };
        let volume = pick(rng, self.wide);
        let other = pick(rng, self.wide);
        let mut scope = OpScope { known: &mut self.known, volume, other, wide: self.wide };
        let op = generate::op(rng, &mut scope, client);
        let request = Request { volume, op, cred: generate::cred(rng) };
        let message = if rng.random_range(0..60u32) == 0 {
            self.tally.count("forged");
            client.forge(rng, request)
        } else {
            client.ask(request)
        };
        self.messages.push(message);
    }

    /// Delivers messages to the leader in any order, dropping and duplicating some.
    fn deliver(&mut self) {
        for _ in 0..self.rng.random_range(1..4) {
            if self.messages.is_empty() {
                return;
            }
            let at = self.rng.random_range(0..self.messages.len());
            let message = match self.rng.random_range(0..20u32) {
                0 => {
                    self.tally.count("lost");
                    self.messages.swap_remove(at);
                    continue;
                }
                1 | 2 => {
                    self.tally.count("duplicated");
                    self.messages[at].clone()
                }
                _ => self.messages.swap_remove(at),
            };
            self.propose(message);
        }
    }

    fn propose(&mut self, mut message: Message) {
        let time = self.now.saturating_add_signed(self.skews[self.leader]);
        message.entry.time = Timestamp::from_nanos(time);
        self.proposals.push(Proposal { message, term: self.term });
    }

    /// Commits some proposals, dropping and duplicating a few.
    fn take_proposals(&mut self) -> Result<(), Violation> {
        for _ in 0..self.rng.random_range(1..5) {
            if self.proposals.is_empty() {
                break;
            }
            let at = self.rng.random_range(0..self.proposals.len().min(8));
            let Proposal { message, term } = self.proposals.remove(at);
            match self.rng.random_range(0..30u32) {
                0 => self.tally.count("not_taken"),
                1 => {
                    self.tally.count("taken_twice");
                    self.commit_and_reply(message.clone(), term)?;
                    self.commit_and_reply(message, term)?;
                }
                _ => self.commit_and_reply(message, term)?,
            }
        }
        Ok(())
    }

    fn commit_and_reply(&mut self, message: Message, term: u64) -> Result<(), Violation> {
        let from = message.from;
        let reply = self.commit(message)?;
        // Only the proposing leader can reply, and it may have been deposed.
        if let Some((client, seq)) = from
            && term == self.term
            && self.rng.random_range(0..8u32) > 0
        {
            self.answers.push(PendingReply { client, seq, reply });
        }
        Ok(())
    }

    fn answer(&mut self) -> Result<(), Violation> {
        for _ in 0..self.rng.random_range(1..8) {
            if self.answers.is_empty() {
                break;
            }
            let at = self.rng.random_range(0..self.answers.len());
            let PendingReply { client, seq, reply } = self.answers.swap_remove(at);
            if let Some(client) = self.clients.iter_mut().find(|known| known.id == client) {
                client.receive(seq, reply)?;
            }
        }
        Ok(())
    }

    fn replica_fault(&mut self) {
        let at = self.rng.random_range(0..REPLICAS);
        match self.rng.random_range(0..4u32) {
            0 => {
                self.tally.count("crashes");
                self.replicas[at].crash();
            }
            1 => {
                let from = self.rng.random_range(0..REPLICAS);
                if self.replicas[from].applied > self.replicas[at].applied {
                    self.tally.count("snapshots");
                    let from = self.replicas[from].clone();
                    self.replicas[at].install(&from);
                }
            }
            _ => self.replicas[at].save(),
        }
    }

    fn new_leader(&mut self) {
        self.tally.count("new_leaders");
        self.leader = self.rng.random_range(0..REPLICAS);
        self.term += 1;
        // The former leader's proposals may or may not be committed.
        let keep = self.rng.random_range(0..=self.proposals.len());
        self.proposals.truncate(keep);
        if self.rng.random_range(0..4u32) == 0 {
            self.skews[self.leader] = self.rng.random_range(-4_000_000_000..4_000_000_000);
        }
    }

    /// Proposes a leader's background work, based on its own records, which may lag.
    fn housekeeping(&mut self) -> Result<(), Violation> {
        let mut steps = self.pending_clone_steps()?;
        let seen = &self.replicas[self.leader].records;
        let pending = machine::pending_steps(seen).map_err(|error| damaged(&error))?;
        let mut due: BTreeMap<VolumeId, Vec<Ino>> = BTreeMap::new();
        for (volume, ino) in pending.orphans {
            if self.rng.random_range(0..3u32) == 0 {
                due.entry(volume).or_default().push(ino);
            }
        }
        steps.extend(due.into_iter().map(|(volume, inos)| Command::Step(Step::ReapOrphans { volume, inos })));
        for (volume, ino) in pending.cuts {
            if self.rng.random() {
                steps.push(Command::Step(Step::FinishCut { volume, ino }));
            }
        }
        let unfinished = snapshot::unfinished(seen, 10).map_err(|error| damaged(&error))?;
        steps.extend(unfinished.into_iter().map(|volume| Command::Step(Step::FreePast { volume })));
        let (volume, space) = *self.volumes.choose(&mut self.rng).expect("the initial volumes are never deleted");
        match self.rng.random_range(0..12u32) {
            0 => steps
                .push(Command::Step(Step::ReapOrphans { volume, inos: vec![self.known.any(&mut self.rng, volume)] })),
            1 => steps.push(Command::Step(Step::FinishCut { volume, ino: self.known.any(&mut self.rng, volume) })),
            2 | 3 => {
                let freed = machine::freed_chunks(seen, space, None, 50).map_err(|error| damaged(&error))?;
                let chunks = freed.iter().map(|freed| freed.chunk).filter(|_| self.rng.random()).collect();
                steps.push(Command::Step(Step::ForgetFreed { space, chunks }));
            }
            4 => {
                let client = self.clients.choose(&mut self.rng).expect("there are clients");
                self.tally.count("ended_sessions");
                steps.push(Command::EndSession { client: client.id, space: client.space });
            }
            5 | 6 => {
                let (max_bytes, max_inodes) = match self.rng.random_range(0..3u32) {
                    0 if self.wide => (40_000, 60),
                    0 => (300, 12),
                    1 if self.wide => (1 << 30, 200),
                    1 => (100_000, 30),
                    _ => (0, 0),
                };
                steps.push(Command::SetQuota { volume, max_bytes, max_inodes });
            }
            7 => steps.push(attach(VOLUMES[0].0, VOLUMES[0].1).entry.command),
            8 => steps.push(Command::RaiseFeatureLevel(self.rng.random_range(0..3))),
            // The reference model has no snapshots or clones.
            9 | 10 if self.wide => steps.push(self.on_snapshots(volume)),
            11 if self.wide => steps.extend(self.on_clones()),
            _ => {}
        }
        steps.into_iter().for_each(|command| self.propose(own(command)));
        Ok(())
    }

    /// Takes a snapshot, possibly of several volumes, or deletes one.
    fn on_snapshots(&mut self, volume: VolumeId) -> Command {
        let there: Vec<&Name> =
            self.snapshots.iter().filter(|((of, _), _)| *of == volume).map(|(_, (name, _))| name).collect();
        let op = match there.choose(&mut self.rng) {
            Some(name) if self.rng.random_range(0..8) < there.len() => Op::DropSnapshot { name: (*name).clone() },
            _ => {
                let name = Name::parse(format!("s{}", self.log.len())).expect("a valid name");
                let other = self.volumes.choose(&mut self.rng).map(|(volume, _)| *volume);
                let also = other.filter(|_| self.rng.random()).into_iter().collect();
                Op::TakeSnapshot { name, id: self.rng.random(), also }
            }
        };
        Command::Op { volume, op }
    }

    /// Records the fingerprint of a new snapshot, or drops that of a deleted one.
    fn note_snapshots(&mut self, command: &Command, reply: &Reply) -> Result<(), Violation> {
        match (command, reply) {
            (Command::Op { volume, op: Op::TakeSnapshot { name, also, .. } }, Ok(Outcome::Snapshot(_))) => {
                self.tally.count("volume_snapshots");
                for volume in also.iter().chain([volume]) {
                    let query = Query::Snapshot { name: name.clone() };
                    let found = machine::query(&self.truth, *volume, ClientId(0), &Cred::root(), &query);
                    let Ok(Answer::Snapshots { snapshots, .. }) = found.map_err(|error| damaged(&error))? else {
                        return Err(broken("snapshots", format!("snapshot {name} was taken but does not exist")));
                    };
                    for Snapshot { epoch, name, .. } in snapshots {
                        let fingerprint = fingerprint_records(&self.truth, *volume, Some(epoch))
                            .map_err(|what| broken("snapshots", what))?;
                        self.snapshots.insert((*volume, epoch), (name, fingerprint));
                    }
                }
            }
            (Command::Op { volume, op: Op::DropSnapshot { name } }, Ok(_)) => {
                self.tally.count("deleted_snapshots");
                self.snapshots.retain(|(of, _), (known, _)| *of != *volume || *known != *name);
            }
            (Command::Op { volume, op: Op::TakeSnapshot { .. } }, Err(Refusal::CutPending { ino })) => {
                self.propose(own(Command::Step(Step::FinishCut { volume: *volume, ino: *ino })));
                self.propose(own(command.clone()));
            }
            _ => {}
        }
        Ok(())
    }

    /// Runs one cleanup step for each volume with deleted snapshots. Returns whether there were any.
    fn free_past(&mut self) -> Result<bool, Violation> {
        let volumes = snapshot::unfinished(&self.truth, 10).map_err(|error| damaged(&error))?;
        for volume in &volumes {
            self.step(Step::FreePast { volume: *volume })?.map_err(unexpected)?;
        }
        Ok(!volumes.is_empty())
    }

    /// Queries a random replica: its records must be consistent however far it lags.
    fn question(&mut self) -> Result<(), Violation> {
        let volume = self.volumes.choose(&mut self.rng).expect("the initial volumes are never deleted").0;
        let query = generate::question(&mut self.rng, &self.known, volume);
        let cred = generate::cred(&mut self.rng);
        let at = self.rng.random_range(0..REPLICAS);
        self.tally.steps += 1;
        let answer = machine::query(&self.replicas[at].records, volume, ClientId(0), &cred, &query);
        answer.map(drop).map_err(|error| damaged(&error))
    }

    /// Appends an entry to the log, applies it to `truth`, and checks the per-entry invariants.
    fn commit(&mut self, message: Message) -> Result<Reply, Violation> {
        let bytes = codec::encode_entry(&message.entry);
        let entry = codec::decode_entry(&bytes).map_err(|error| broken("codec", error.to_string()))?;
        if entry != message.entry {
            return Err(broken("codec", format!("{:?} decoded as {entry:?}", message.entry)));
        }
        let expected = match &entry {
            Entry { caller: Some(caller), command: Command::Op { .. }, .. } => Some(self.sessions.expected(caller)),
            _ => None,
        };
        let group_time = machine::group_time(&self.truth).map_err(|error| damaged(&error))?;
        let before = self.uses()?;
        let shown = self.fingerprint_before(&entry.command);
        let machine::Applied { reply, changes } =
            machine::apply(&self.truth, GROUP, &entry).map_err(|error| damaged(&error))?;
        self.tally.steps += 1;
        let count = changes.len();
        let fingerprint = entry_fingerprint(&reply, &changes);
        self.tally.fold(&fingerprint.to_be_bytes());
        write(&mut self.truth, changes);
        self.log.push(Logged { bytes, fingerprint });
        if count > MAX_CHANGES + MAX_SNAPSHOT_RECORDS {
            return Err(broken("an entry changes a bounded number of records", format!("{count} by {entry:?}")));
        }
        self.obeys_quota(&before)?;
        match (&expected, &entry.caller, &entry.command) {
            (Some(Expected::Exactly(expected)), _, _) => {
                if **expected != reply || count > 0 {
                    let what = format!("{entry:?}: {reply:?} with {count} changes, expected {expected:?}");
                    return Err(broken("exactly once", what));
                }
            }
            (Some(Expected::Done), Some(caller), Command::Op { volume, op }) => {
                // An error may write only the reply, the session's watermark and the clock.
                if reply.is_err() && !is_transient(&reply) && count > 3 {
                    return Err(broken(
                        "a failed operation changes nothing",
                        format!("{count} records by {entry:?}: {reply:?}"),
                    ));
                }
                if let Err(Refusal::CutPending { .. }) = reply {
                    self.tally.count("unfinished");
                }
                if let Some(tree) = &mut self.tree {
                    let now = group_time.map_or(entry.time, |last| last.max(entry.time));
                    let wanted = tree.run(now, caller.client, &caller.cred, op);
                    let found = compare::plain(reply.clone());
                    let wanted = compare::plain(wanted);
                    if found != wanted {
                        let what = format!("{op:?} by {}: {found:?}, expected {wanted:?}", caller.cred.uid);
                        return Err(broken("replies match the reference model", what));
                    }
                }
                self.sessions.done(caller, &reply);
                self.known.learn(&mut self.rng, *volume, &reply);
            }
            _ => {
                self.sessions.note(&entry, &reply);
                self.apply_to_tree(&entry.command);
                self.note_snapshots(&entry.command, &reply)?;
                self.note_clones(&entry.command, &reply, shown)?;
            }
        }
        Ok(reply)
    }

    /// Applies a leader's command to the reference model.
    fn apply_to_tree(&mut self, command: &Command) {
        let Some(tree) = &mut self.tree else { return };
        match command {
            Command::SetQuota { max_bytes, max_inodes, .. } => {
                (tree.max_bytes, tree.max_inodes) = (*max_bytes, *max_inodes);
            }
            Command::Step(Step::ReapOrphans { inos, .. }) => inos.iter().for_each(|ino| tree.reap(ino.0)),
            Command::Step(Step::ForgetFreed { space, chunks }) => {
                for chunk in chunks.iter().take(STEP_RECORDS) {
                    if self.sessions.has_ended(chunk.client, *space) {
                        tree.freed.remove(chunk);
                    }
                }
            }
            _ => {}
        }
    }

    fn uses(&self) -> Result<BTreeMap<VolumeId, VolumeUse>, Violation> {
        let mut uses = BTreeMap::new();
        for (volume, _) in &self.volumes {
            let answer = machine::query(&self.truth, *volume, ClientId(0), &Cred::root(), &Query::Statfs);
            if let Ok(Answer::Statfs(now)) = answer.map_err(|error| damaged(&error))? {
                uses.insert(*volume, now);
            }
        }
        Ok(uses)
    }

    /// Checks that usage did not grow beyond a quota.
    fn obeys_quota(&self, before: &BTreeMap<VolumeId, VolumeUse>) -> Result<(), Violation> {
        let over = |now: u64, was: u64, max: u64| max != 0 && now > was && now > max;
        for (volume, now) in self.uses()? {
            let was = before.get(&volume).copied().unwrap_or_default();
            if over(now.bytes, was.bytes, now.max_bytes) || over(now.inodes, was.inodes, now.max_inodes) {
                return Err(broken("quota", format!("volume {volume}: {was:?} became {now:?}")));
            }
        }
        Ok(())
    }

    /// Checks the invariants that cover all records.
    fn check_invariants(&mut self) -> Result<(), Violation> {
        for replica in &mut self.replicas {
            self.tally.steps += replica.advance(&self.log, usize::MAX)?;
            if replica.records != self.truth {
                let differ = replica.records.iter().find(|(key, value)| self.truth.get(*key) != Some(*value));
                return Err(broken("replicas are equal", format!("first difference at {differ:?}")));
            }
        }
        let wrong = machine::recount(&self.truth).map_err(|error| damaged(&error))?;
        if !wrong.is_empty() {
            return Err(broken("counts equal a recount", wrong.join("; ")));
        }
        for (space, uploaded) in &self.known.chunks {
            for chunk in uploaded.iter().map(|uploaded| uploaded.chunk) {
                let state = machine::chunk_state(&self.truth, *space, chunk).map_err(|error| damaged(&error))?;
                if matches!(state, ChunkState::Freed { .. } | ChunkState::Abandoned) {
                    self.given_up.insert((*space, chunk));
                }
            }
        }
        for (space, chunk) in &self.given_up {
            let state = machine::chunk_state(&self.truth, *space, *chunk).map_err(|error| damaged(&error))?;
            if !matches!(state, ChunkState::Freed { .. } | ChunkState::Abandoned) {
                return Err(broken(
                    "a freed chunk is never referenced again",
                    format!("chunk {chunk} of space {space} is {state:?} again"),
                ));
            }
        }
        for ((volume, epoch), (name, before)) in &self.snapshots {
            let now =
                fingerprint_records(&self.truth, *volume, Some(*epoch)).map_err(|what| broken("snapshots", what))?;
            if now != *before {
                let what = format!("{name} of volume {volume} has fingerprint {now:08x}, previously {before:08x}");
                return Err(broken("snapshots are immutable", what));
            }
        }
        for (volume, _) in &self.volumes {
            if diffs::check(&self.truth, *volume).map_err(|what| broken(diffs::INVARIANT, what))? > 0 {
                self.tally.count("compared");
            }
        }
        if let Some(tree) = &self.tree {
            let chunks = self.known.chunks.get(&SpaceId(3)).map(Vec::as_slice).unwrap_or_default();
            let chunks: Vec<ChunkId> = chunks.iter().map(|uploaded| uploaded.chunk).collect();
            compare::compare(&self.truth, tree, SpaceId(3), &chunks);
        }
        Ok(())
    }

    /// With faults stopped, checks that every request is answered and that background work terminates.
    fn finish(&mut self) -> Result<(), Violation> {
        self.messages.retain(|message| message.entry.caller.is_none());
        for message in std::mem::take(&mut self.messages) {
            self.propose(message);
        }
        for Proposal { message, term } in std::mem::take(&mut self.proposals) {
            self.commit_and_reply(message, term)?;
        }
        let open: Vec<Message> = self.clients.iter().flat_map(Client::ask_all_again).collect();
        for message in open {
            self.ask_until_answered(message)?;
        }
        for _ in 0..MAX_RETRIES * MAX_RETRIES {
            let mut pending = machine::pending_steps(&self.truth).map_err(|error| damaged(&error))?;
            // Pending work of a volume that is being deleted is dropped with it.
            pending.orphans.retain(|(volume, _)| !self.dropping.contains(volume));
            pending.cuts.retain(|(volume, _)| !self.dropping.contains(volume));
            if pending.orphans.is_empty() && pending.cuts.is_empty() {
                while self.finish_clones()? || self.free_past()? {}
                return self.check_invariants();
            }
            for (volume, ino) in pending.orphans {
                self.step(Step::ReapOrphans { volume, inos: vec![ino] })?.map_err(unexpected)?;
            }
            for (volume, ino) in pending.cuts {
                self.step(Step::FinishCut { volume, ino })?.map_err(unexpected)?;
            }
        }
        Err(broken("background work terminates", "steps are still pending"))
    }

    fn ask_until_answered(&mut self, mut message: Message) -> Result<(), Violation> {
        message.entry.time = Timestamp::from_nanos(self.now);
        for _ in 0..MAX_RETRIES {
            let reply = self.commit(message.clone())?;
            let Err(Refusal::CutPending { ino }) = reply else {
                return match reply {
                    Err(Refusal::NoSession { .. } | Refusal::SessionEnded { .. } | Refusal::SeqTooLow { .. }) => Ok(()),
                    reply if is_transient(&reply) => Err(broken("every request is answered", format!("{reply:?}"))),
                    _ => Ok(()),
                };
            };
            let Command::Op { volume, .. } = message.entry.command else { return Ok(()) };
            for _ in 0..MAX_RETRIES {
                if self.step(Step::FinishCut { volume, ino })? == Ok(Outcome::Stepped { more: false }) {
                    break;
                }
            }
        }
        Err(broken("every request is answered", format!("{:?} never completes", message.entry)))
    }

    fn step(&mut self, step: Step) -> Result<Reply, Violation> {
        self.commit(own(Command::Step(step)))
    }
}

fn unexpected(refusal: Refusal) -> Violation {
    broken("background steps succeed", refusal.to_string())
}

fn attach(volume: VolumeId, space: SpaceId) -> Message {
    own(Command::AttachVolume(AttachVolume { volume, space, mode: 0o777, uid: 0, gid: 0 }))
}

fn own(command: Command) -> Message {
    Message { entry: Entry { time: Timestamp::default(), caller: None, command }, from: None }
}
