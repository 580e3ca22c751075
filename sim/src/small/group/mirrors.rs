//! A mirror between two sites, simulated entry by entry: pages and chunks arrive in any order, links break, the
//! transfer process dies between entries, and the mirror is promoted and reversed at any point.
//!
//! The state machines are the production ones. The drivers around them (`node/src/mirror/replicate/` and `serve.rs`)
//! are reimplemented here in brief, without sockets or clocks.

mod fingerprint;
mod process;

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_core::entry::{Command, Cred, Entry};
use weft_core::ids::{ChunkId, ClientId, Epoch, Ino, SiteId, SpaceId};
use weft_core::machine;
use weft_core::mirror::step::{SourceStatus, source_status};
use weft_core::mirror::{
    self, CommonSnapshot, DeltaCursor, DestinationState, MirrorDestination, MirrorOp, MirrorPolicy, MirrorStep, PREFIX,
    Transfer, TransferStats as Took,
};
use weft_core::name::Name;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::{self, Snapshot};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use self::fingerprint::fingerprint;
use self::process::{Process, Sent};
use super::clients::{Client, Request};
use super::generate::{self, Known, OpScope};
use super::replica::{GROUP, Records, damaged, entry_fingerprint, write};
use super::sessions::Reply;
use super::tree::VOLUME;
use super::{MAX_RETRIES, attach, own, unexpected};
use crate::run::Violation;
use crate::small::{Tally, broken};

const SPACE: SpaceId = SpaceId(3);
/// The volume's name at both sites.
const NAME: &str = "data";
const EVENTS: usize = 1500;
/// Events between recounts.
const RECOUNT_EVERY: usize = 300;

const BASE_RETAINED: &str = "a source retains the snapshots that its mirrors need";
const PROMOTED: &str = "promotion preserves a mirror's contents";
const NO_DATA_LOST: &str = "reversing a mirror loses no data";
const CONVERGED: &str = "mirrors converge after the faults stop";

/// One site: the records of the volume's group, and its client.
struct Side {
    site: SiteId,
    records: Records,
    client: Client,
    /// The origin of each chunk copied to this site.
    origins: BTreeMap<ChunkId, ChunkId>,
}

struct World<'a> {
    rng: SmallRng,
    tally: &'a mut Tally,
    now: u64,
    sides: [Side; 2],
    source: usize,
    known: Known,
    process: Option<Process>,
    /// Counter for client ids and names.
    given: u64,
    /// Transfer counts by origin, for chunks not yet referenced.
    sent: BTreeMap<ChunkId, Sent>,
    /// The source epoch that the mirror published last.
    last: Epoch,
    /// Snapshots of a former source's unsent changes: site, epoch and fingerprint.
    kept: Vec<(usize, Epoch, u32)>,
}

/// Runs one seed.
pub(in crate::small) fn run(seed: u64, tally: &mut Tally) -> Result<(), Violation> {
    let mut world = World::new(seed, tally);
    world.begin()?;
    for nth in 0..EVENTS {
        world.event()?;
        if nth % RECOUNT_EVERY == 0 {
            world.recount()?;
        }
    }
    world.finish()
}

fn name(text: String) -> Name {
    Name::parse(text).expect("a valid name")
}

fn step(step: MirrorStep) -> Entry {
    own(Command::Step(Step::Mirror { volume: VOLUME, step: Box::new(step) })).entry
}

fn ask(op: Op) -> Entry {
    own(Command::Op { volume: VOLUME, op }).entry
}

fn point(of: &Snapshot) -> CommonSnapshot {
    CommonSnapshot { id: of.id, epoch: of.epoch, made: of.made }
}

impl World<'_> {
    fn new(seed: u64, tally: &mut Tally) -> World<'_> {
        let side = |nth: u32| Side {
            site: SiteId(nth),
            records: Records::new(),
            client: Client::new(ClientId(nth.into()), SPACE),
            origins: BTreeMap::new(),
        };
        World {
            rng: SmallRng::seed_from_u64(seed ^ 0x3144),
            tally,
            now: 1_000_000_000_000,
            sides: [side(1), side(2)],
            source: 0,
            known: Known::default(),
            process: None,
            given: 10,
            sent: BTreeMap::new(),
            last: Epoch(0),
            kept: Vec::new(),
        }
    }

    fn begin(&mut self) -> Result<(), Violation> {
        for at in 0..2 {
            self.apply(at, attach(VOLUME, SPACE).entry)?.map_err(unexpected)?;
            let client = self.sides[at].client.id;
            self.apply(at, own(Command::OpenSession { client, space: SPACE }).entry)?.map_err(unexpected)?;
        }
        self.create_mirror(1, 0).map(drop)
    }

    fn event(&mut self) -> Result<(), Violation> {
        match self.rng.random_range(0..1000u32) {
            0..300 => self.work(),
            300..330 => {
                let at = self.rng.random_range(0..2);
                self.tidy(at)
            }
            330..975 => self.advance().map(drop),
            975..985 => {
                self.tally.count("broken_links");
                self.cut();
                Ok(())
            }
            985..995 => match self.process.take() {
                Some(process) => self.die(process),
                None => Ok(()),
            },
            _ => self.promote_and_reverse(),
        }
    }

    /// Applies an entry at a site, first running any steps that block it, as a leader does.
    fn apply(&mut self, at: usize, mut entry: Entry) -> Result<Reply, Violation> {
        for _ in 0..MAX_RETRIES * MAX_RETRIES {
            let reply = self.apply_once(at, &mut entry)?;
            let waits_for = match &reply {
                Err(Refusal::CutPending { ino }) => Step::FinishCut { volume: VOLUME, ino: *ino },
                Err(Refusal::Undoing { .. }) => Step::Mirror { volume: VOLUME, step: Box::new(MirrorStep::Undo) },
                _ => return Ok(reply),
            };
            self.apply_once(at, &mut own(Command::Step(waits_for)).entry)?.map_err(unexpected)?;
        }
        Err(broken("background work terminates", format!("{:?} never completes", entry.command)))
    }

    fn apply_once(&mut self, at: usize, entry: &mut Entry) -> Result<Reply, Violation> {
        self.now += self.rng.random_range(0..1_000_000);
        entry.time = Timestamp::from_nanos(self.now);
        let records = &mut self.sides[at].records;
        let applied = machine::apply(records, GROUP, entry).map_err(|error| damaged(&error))?;
        self.tally.steps += 1;
        self.tally.fold(&entry_fingerprint(&applied.reply, &applied.changes).to_be_bytes());
        write(records, applied.changes);
        Ok(applied.reply)
    }

    /// Applies a random mutation at the source.
    fn work(&mut self) -> Result<(), Violation> {
        let client = &mut self.sides[self.source].client;
        let mut scope = OpScope { known: &mut self.known, volume: VOLUME, other: VOLUME, wide: true };
        let op = generate::op(&mut self.rng, &mut scope, client);
        let message = client.ask(Request { volume: VOLUME, op, cred: generate::cred(&mut self.rng) });
        let reply = self.apply(self.source, message.entry)?;
        self.known.learn(&mut self.rng, VOLUME, &reply);
        match message.from {
            Some((_, seq)) => self.sides[self.source].client.receive(seq, reply),
            None => Ok(()),
        }
    }

    /// Runs a leader's background steps.
    fn tidy(&mut self, at: usize) -> Result<(), Violation> {
        let records = &self.sides[at].records;
        let pending = machine::pending_steps(records).map_err(|error| damaged(&error))?;
        let unfinished = snapshot::unfinished(records, 10).map_err(|error| damaged(&error))?;
        let freed = machine::freed_chunks(records, SPACE, None, 100).map_err(|error| damaged(&error))?;
        let orphans: Vec<Ino> = pending.orphans.into_iter().map(|(_, ino)| ino).collect();
        let chunks = freed.into_iter().map(|freed| freed.chunk).collect();
        let mut steps = vec![Step::ForgetFreed { space: SPACE, chunks }];
        steps.extend(pending.cuts.into_iter().map(|(volume, ino)| Step::FinishCut { volume, ino }));
        steps.extend(unfinished.into_iter().map(|volume| Step::FreePast { volume }));
        steps.push(Step::ReapOrphans { volume: VOLUME, inos: orphans });
        for step in steps {
            self.apply(at, own(Command::Step(step)).entry)?.map_err(unexpected)?;
        }
        Ok(())
    }

    /// The fingerprint of a site's live volume or snapshot.
    fn fingerprint(&self, at: usize, epoch: Option<Epoch>) -> Result<u32, Violation> {
        let Side { records, origins, .. } = &self.sides[at];
        fingerprint(records, VOLUME, epoch, origins).map_err(|what| broken("records are readable", what))
    }

    fn target(&self, at: usize) -> Result<Option<DestinationState>, Violation> {
        Ok(mirror::read_state(&self.sides[at].records, VOLUME).map_err(|error| damaged(&error))?.target)
    }

    /// Advances the mirror by one step. Returns true if it is up to date.
    fn advance(&mut self) -> Result<bool, Violation> {
        let at = 1 - self.source;
        if let Some(process) = self.process.take() {
            return self.get(process).map(|()| false);
        }
        let Some(target) = self.target(at)? else { return Err(broken(NO_DATA_LOST, "the mirror has lost its source")) };
        match target.transfer.clone() {
            Some(transfer) if transfer.undo => {
                self.apply(at, step(MirrorStep::Undo))?.map_err(unexpected)?;
                Ok(false)
            }
            Some(transfer) => {
                self.process = Some(self.start(transfer)?);
                Ok(false)
            }
            None => self.poll_source(&target),
        }
    }

    /// Polls the source for a new snapshot and places a hold on it. Returns true if there is nothing new.
    fn poll_source(&mut self, target: &DestinationState) -> Result<bool, Violation> {
        let at = 1 - self.source;
        let from = self.source;
        let known = if target.known.is_empty() { slice::from_ref(&target.base) } else { &target.known[..] };
        let have: Vec<u64> = known.iter().map(|point| point.id).filter(|id| *id != 0).collect();
        let found =
            source_status(&self.sides[from].records, VOLUME, target.token, &have).map_err(|error| damaged(&error))?;
        let SourceStatus { base, mut latest, quiet, .. } = found.map_err(unexpected)?;
        if base.is_none() && !have.is_empty() {
            return Err(broken(BASE_RETAINED, format!("none of {have:?} is at the source")));
        }
        if !quiet {
            self.given += 1;
            let id = (self.given << 32) | 1;
            let name = name(format!("{PREFIX}{}-{:08x}", self.given, id >> 32));
            let taken = self.apply(from, ask(Op::TakeSnapshot { name, id, also: Vec::new() }))?;
            let Outcome::Snapshot(taken) = taken.map_err(unexpected)? else {
                return Err(broken("background steps succeed", "no snapshot"));
            };
            latest = Some(*taken);
            // The destination may die before it places the hold.
            if self.rng.random_range(0..20u32) == 0 {
                return Ok(false);
            }
        }
        let Some(latest) = latest else { return Err(broken(BASE_RETAINED, "the source has no snapshot")) };
        let base = base.as_ref().map(point);
        let mut held: Vec<CommonSnapshot> = base.into_iter().chain([point(&latest)]).collect();
        held.dedup_by_key(|point| point.id);
        let follower = MirrorDestination {
            token: target.token,
            site: self.sides[at].site,
            site_name: "other".into(),
            volume: NAME.into(),
            held,
            heard: Timestamp::default(),
        };
        self.apply(from, step(MirrorStep::Hold(Box::new(follower))))?.map_err(unexpected)?;
        if let Some(base) = base {
            self.apply(from, step(MirrorStep::Release { token: target.token, keep: base.id }))?.map_err(unexpected)?;
        }
        let base = base.unwrap_or_default();
        if !target.known.is_empty() {
            self.apply(at, step(MirrorStep::Agree { id: base.id }))?.map_err(unexpected)?;
            return Ok(false);
        }
        if base.id == latest.id {
            let say = MirrorStep::Say { current: Some(Timestamp::from_nanos(self.now)), trouble: String::new() };
            self.apply(at, step(say))?.map_err(unexpected)?;
            return Ok(true);
        }
        let transfer = Transfer {
            to: point(&latest),
            name: Some(latest.name),
            from: base.epoch,
            volume: VOLUME,
            place: DeltaCursor::default(),
            complete: false,
            undo: false,
            began: Timestamp::default(),
            bytes: latest.bytes,
            tally: Took::default(),
        };
        let begin = MirrorStep::Begin { base: target.base.id, transfer: Box::new(transfer) };
        self.apply(at, step(begin))?.map_err(unexpected)?;
        Ok(false)
    }

    /// Makes the volume at `at` a mirror of the one at `of`. Returns the name of the snapshot that preserves its unsent
    /// changes.
    fn create_mirror(&mut self, at: usize, of: usize) -> Result<Name, Violation> {
        self.given += 1;
        let keep = name(format!("unsent-{}", self.given));
        let follow = MirrorOp::Follow {
            token: self.given,
            site: self.sides[of].site,
            site_name: "other".into(),
            volume: NAME.into(),
            terms: MirrorPolicy::default(),
            keep: keep.clone(),
        };
        let done = self.apply(at, ask(Op::Mirror(follow)))?;
        done.map_err(|refusal| broken(NO_DATA_LOST, format!("creating the mirror failed: {refusal}")))?;
        Ok(keep)
    }

    fn snapshots(&self, at: usize) -> Result<Vec<Snapshot>, Violation> {
        let query = Query::Snapshots { after: None, limit: 1000 };
        let answer = machine::query(&self.sides[at].records, VOLUME, ClientId(0), &Cred::root(), &query);
        match answer.map_err(|error| damaged(&error))? {
            Ok(Answer::Snapshots { snapshots, .. }) => Ok(snapshots),
            other => Err(broken("records are readable", format!("unexpected answer to a snapshot listing: {other:?}"))),
        }
    }

    /// Promotes the mirror, writes some more to the old source, then reverses the mirror.
    fn promote_and_reverse(&mut self) -> Result<(), Violation> {
        let old = self.source;
        let new = 1 - self.source;
        if self.target(new)?.is_none_or(|target| target.base.id == 0) {
            return Ok(());
        }
        if let Some(process) = self.process.take() {
            self.die(process)?;
        }
        let shown = self.fingerprint(new, None)?;
        self.apply(new, ask(Op::Mirror(MirrorOp::Promote)))?.map_err(unexpected)?;
        if self.fingerprint(new, None)? != shown {
            return Err(broken(PROMOTED, "the contents changed"));
        }
        self.tally.count("promoted");
        for _ in 0..self.rng.random_range(0..20) {
            self.work()?;
        }
        let before = self.fingerprint(old, None)?;
        let there: BTreeSet<u64> = self.snapshots(new)?.iter().map(|snapshot| snapshot.id).collect();
        let mut known = false;
        for both in self.snapshots(old)?.iter().filter(|snapshot| snapshot.id != 0 && there.contains(&snapshot.id)) {
            known |= self.fingerprint(old, Some(both.epoch))? == before;
        }
        let keep = self.create_mirror(old, new)?;
        if self.fingerprint(old, None)? != before {
            return Err(broken(NO_DATA_LOST, "the contents changed when the volume became a mirror"));
        }
        match self.snapshots(old)?.into_iter().find(|snapshot| snapshot.name == keep) {
            Some(kept) => self.kept.push((old, kept.epoch, before)),
            None if known => {}
            None => return Err(broken(NO_DATA_LOST, "no snapshot preserves the old source's unsent changes")),
        }
        self.source = new;
        self.given += 1;
        let client = ClientId(self.given);
        self.sides[new].client = Client::new(client, SPACE);
        self.apply(new, own(Command::OpenSession { client, space: SPACE }).entry)?.map_err(unexpected)?;
        // These chunk ids belong to the other site.
        self.known.chunks.clear();
        self.sent.clear();
        self.last = Epoch(0);
        Ok(())
    }

    fn recount(&self) -> Result<(), Violation> {
        for side in &self.sides {
            let wrong = machine::recount(&side.records).map_err(|error| damaged(&error))?;
            if !wrong.is_empty() {
                return Err(broken("counts equal a recount", format!("site {}: {}", side.site, wrong.join("; "))));
            }
        }
        Ok(())
    }

    /// With faults stopped, checks that the mirror converges and that preserved snapshots are unchanged.
    fn finish(&mut self) -> Result<(), Violation> {
        let mut left = MAX_RETRIES * MAX_RETRIES * MAX_RETRIES;
        while !self.advance()? {
            left -= 1;
            if left == 0 {
                return Err(broken(CONVERGED, "the transfer never finishes"));
            }
        }
        if self.fingerprint(0, None)? != self.fingerprint(1, None)? {
            return Err(broken(CONVERGED, "the mirror is idle but differs from its source"));
        }
        for (at, epoch, before) in &self.kept {
            if self.fingerprint(*at, Some(*epoch))? != *before {
                return Err(broken(NO_DATA_LOST, "a preserved snapshot changed"));
            }
        }
        self.recount()
    }
}
