//! A tier's trackers agree with full scans, and read only what has changed.

use std::collections::BTreeSet;

use bytes::Bytes;
use weft_core::changed::ChangedKeys;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, ClientId, Ino};
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::namespace::op::{Op, SetAttr, SetTime};
use weft_core::namespace::step::Step;
use weft_core::storage::TierId;
use weft_core::storage::cold::{MIN_BYTES, Search};
use weft_core::storage::locator::{self, Listed, Location, LocatorStep};
use weft_core::storage::tracking::{CleanupTracker, ColdTracker, UsageTracker};
use weft_core::time::Timestamp;

use crate::machine::group::{CLIENT, CountingView, Group, SPACE, VOLUME, chunk, commit, name, piece};

const TIER: TierId = TierId(9);
const MOVER: ClientId = ClientId(78);
const AFTER_S: u32 = 1000;
const SECOND: u64 = 1_000_000_000;
const LEN: u64 = MIN_BYTES as u64;

struct Space {
    group: Group,
    chunks: u64,
    changed: ChangedKeys,
    usage: UsageTracker,
    cold: ColdTracker,
    cleanup: CleanupTracker,
}

struct Pass {
    cold: Vec<ChunkId>,
    unclean: Vec<ChunkId>,
    reads: usize,
}

impl Space {
    fn new() -> Space {
        let mut group = Group::new();
        group.time = 1_000_000 * SECOND;
        group.own(Command::RaiseFeatureLevel(FeatureLevel::HANDOVER.0)).reply.unwrap();
        group.open(MOVER);
        Space {
            group,
            chunks: 0,
            changed: ChangedKeys::default(),
            usage: UsageTracker::new(SPACE),
            cold: ColdTracker::new(SPACE, AFTER_S),
            cleanup: CleanupTracker::new(SPACE),
        }
    }

    fn op(&mut self, op: Op) {
        let applied = self.group.once(op);
        applied.reply.unwrap();
        applied.changes.keys().for_each(|key| self.changed.insert(key));
    }

    fn own(&mut self, command: Command) {
        let applied = self.group.own(command);
        applied.reply.unwrap();
        applied.changes.keys().for_each(|key| self.changed.insert(key));
    }

    fn locate(&mut self, step: LocatorStep) {
        self.own(Command::Step(Step::Locate { space: SPACE, step }));
    }

    fn write(&mut self, file: Ino, blocks: std::ops::Range<u64>) {
        for block in blocks {
            self.chunks += 1;
            self.op(commit(file, vec![piece(block * LEN, chunk(CLIENT, self.chunks), MIN_BYTES)]));
        }
    }

    fn upload(&mut self, chunks: &[ChunkId]) {
        let object = |id: &ChunkId| (*id, Location::Object { tier: TIER, copy: chunk(MOVER, id.counter), digest: 0 });
        self.locate(LocatorStep::Add { chunks: chunks.iter().map(object).collect() });
    }

    /// Runs a pass of each tracker, and checks it.
    fn pass(&mut self) -> Pass {
        let now = Timestamp::from_nanos(self.group.time);
        let view = CountingView::new(&self.group.records);
        let changed = std::mem::take(&mut self.changed);
        self.usage.begin(&changed);
        self.cleanup.begin(&changed);
        self.cold.begin(&view, &changed, &[VOLUME], now, now);

        while self.usage.step(&view).unwrap().is_some() {}
        let cold = std::iter::from_fn(|| self.cold.step(&view).unwrap()).flat_map(|(cold, _)| cold);
        let mut cold: Vec<_> = cold.map(|cold| cold.chunk).collect();
        cold.sort();
        let unclean = unclean(std::iter::from_fn(|| self.cleanup.step(&view).unwrap()).flatten());

        let pass = Pass { cold, unclean, reads: view.count() };
        self.check(&pass, now);
        pass
    }

    fn check(&self, pass: &Pass, now: Timestamp) {
        let view = &self.group.records;
        let mut search = Search::new(SPACE, now, AFTER_S);
        let mut cold = BTreeSet::new();
        let mut cursor = Some(Bytes::new());
        while let Some(from) = cursor {
            let (found, next) = search.page(view, VOLUME, &from).unwrap();
            cold.extend(found.into_iter().map(|found| found.chunk));
            cursor = next;
        }
        assert_eq!(pass.cold, Vec::from_iter(cold));

        let mut locators = locator::list(view, SPACE, None, usize::MAX).unwrap();
        assert_eq!(pass.unclean, unclean(locators.iter().copied()));

        locators.retain(|one| one.referenced().is_some());
        let local = machine::named_chunks(view, SPACE, None, usize::MAX).unwrap().len() - locators.len();
        let replicated = locators.iter().filter(|one| one.locator.has_replicas).count();
        let totals = self.usage.totals(Some(TIER));
        let expected = [local, locators.len(), replicated].map(|chunks| chunks as u64 * LEN);
        assert_eq!([totals.local_bytes, totals.external_bytes, totals.replicated_bytes], expected);
        assert_eq!(self.usage.totals(None).misplaced_bytes, totals.external_bytes);
    }
}

fn unclean(locators: impl Iterator<Item = Listed>) -> Vec<ChunkId> {
    let needs_work = |one: &Listed| one.is_collected() || one.locator.has_replicas && one.referenced().is_some();
    locators.filter(needs_work).map(|one| one.chunk).collect()
}

fn copy(source: Ino, target: Ino, block: u64) -> Op {
    Op::CopyRange {
        source_volume: VOLUME,
        source,
        source_offset: block * LEN,
        target,
        target_offset: block * LEN,
        len: LEN,
    }
}

fn set_times(ino: Ino, nanos: u64) -> Op {
    let time = Some(SetTime::To(Timestamp::from_nanos(nanos)));
    Op::Setattr { ino, set: SetAttr { atime: time, mtime: time, ..SetAttr::default() } }
}

#[test]
fn a_pass_after_one_write_costs_the_same_with_ten_times_the_data_and_an_idle_one_nothing() {
    let [small, large] = [300, 3000].map(|blocks| {
        let mut space = Space::new();
        let file = space.group.create("a").ino;
        space.write(file, 0..blocks);
        assert!(space.pass().reads as u64 > blocks);
        assert_eq!(space.pass().reads, 0);

        space.write(file, blocks..blocks + 1);
        let reads = space.pass().reads;

        space.op(set_times(file, 0));
        assert_eq!(space.pass().cold.len() as u64, blocks + 1);
        reads
    });
    assert!(large <= 2 * small, "{large} reads against {small}");
}

#[test]
fn a_shared_chunk_moves_once_its_warm_reference_in_another_page_is_gone() {
    let mut space = Space::new();
    let [old, new] = ["old", "new"].map(|name| space.group.create(name).ino);
    space.write(old, 0..1);
    space.write(new, 0..400);
    space.op(commit(new, vec![piece(400 * LEN, chunk(CLIENT, 1), MIN_BYTES)]));
    space.op(set_times(old, 0));
    assert_eq!(space.pass().cold, []);
    assert_eq!(space.pass().reads, 0);

    space.write(new, 400..401);
    let chunks = space.pass().cold;
    assert_eq!(chunks, [chunk(CLIENT, 1)]);

    space.upload(&chunks);
    space.write(old, 0..1);
    space.own(Command::EndSession { client: CLIENT, space: SPACE });
    assert_eq!(space.pass().unclean, []);
    space.own(Command::Step(Step::ForgetFreed { space: SPACE, chunks: chunks.clone() }));
    assert_eq!(space.pass().unclean, chunks);
}

#[test]
fn the_trackers_follow_writes_copies_snapshots_and_the_clock() {
    let mut space = Space::new();
    let files = ["a", "b", "c", "d"].map(|name| space.group.create(name).ino);
    files.iter().for_each(|file| space.write(*file, 0..170));

    for turn in 0..100u64 {
        let roll = |salt: u64, sides: u64| locator::digest(&(turn * 8 + salt).to_be_bytes()) % sides;
        let at = roll(0, 4) as usize;
        let block = roll(1, 8);
        let mut pass = space.pass();
        match roll(2, 10) {
            0 => space.write(files[at], block..block + 2),
            1 | 2 => space.op(copy(files[at], files[3 - at], block)),
            3 | 4 => space.op(set_times(files[at], space.group.time - roll(3, 1500) * SECOND)),
            5 => space.op(Op::TakeSnapshot { name: name(&turn.to_string()), id: turn + 1, also: Vec::new() }),
            6 => space.group.time += 400 * SECOND,
            7 => space.locate(LocatorStep::ReplicasDeleted { chunks: pass.unclean }),
            _ => {
                pass.cold.truncate(100);
                space.upload(&pass.cold);
            }
        }
    }
}
