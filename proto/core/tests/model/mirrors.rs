//! Checks mirrors against copies of the model tree. Whatever happens to the source, and wherever a transfer is
//! interrupted, the destination shows some snapshot of the source, and a partial transfer can be rolled back.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use weft_core::entry::{Command, Entry};
use weft_core::ids::{ChunkId, ClientId, Epoch, SiteId};
use weft_core::machine;
use weft_core::mirror::delta::{Delta, Page, page};
use weft_core::mirror::step::DeltaBatch;
use weft_core::mirror::{
    self, Check, CommonSnapshot, DeltaCursor, MirrorDestination, MirrorOp, MirrorPolicy, MirrorStep, Transfer,
    TransferStats, check, copies, verify,
};
use weft_core::name::Name;
use weft_core::namespace::inode::ExtentBody;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::snapshot::Snapshot;
use weft_core::namespace::step::Step;
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use crate::model::compare::{Reader, check_counts, compare_files, compare_nodes};
use crate::model::tree::{Tree, VOLUME};
use crate::model::{GROUP, Harness, OpSeed, SPACE, seed};

const UPLOADER: ClientId = ClientId(99);
const TOKEN: u64 = 7;

#[derive(Clone, Debug)]
enum Action {
    Change(OpSeed),
    /// A snapshot that is unrelated to the mirror.
    Take,
    /// A complete transfer, with a random page size.
    Mirror(u8),
    /// A transfer that stops after some steps, and is either rolled back or resumed later.
    Begin(u8, u8, bool),
}

fn act() -> impl Strategy<Value = Action> {
    prop_oneof![
        14 => seed().prop_map(Action::Change),
        1 => Just(Action::Take),
        2 => any::<u8>().prop_map(Action::Mirror),
        1 => any::<(u8, u8, bool)>().prop_map(|(max, steps, back)| Action::Begin(max, steps, back)),
    ]
}

/// The group that holds the destination volume.
struct Destination {
    records: BTreeMap<Bytes, Bytes>,
    clock: u64,
    chunks: u64,
    /// Maps each local chunk to the source chunk that it copies.
    origins: BTreeMap<ChunkId, ChunkId>,
    /// The latest complete snapshot.
    base: Option<(Snapshot, Tree)>,
    /// The snapshot in transfer, and its cursor.
    begun: Option<(Snapshot, Tree, DeltaCursor)>,
}

impl Destination {
    fn new() -> Destination {
        let mut made = Destination {
            records: BTreeMap::new(),
            clock: 1,
            chunks: 0,
            origins: BTreeMap::new(),
            base: None,
            begun: None,
        };
        let attach = AttachVolume { volume: VOLUME, space: SPACE, mode: 0o700, uid: 0, gid: 0 };
        made.own(Command::AttachVolume(attach)).expect("a volume");
        made.own(Command::OpenSession { client: UPLOADER, space: SPACE }).expect("a session");
        made.ask(follow(1, "empty")).expect("the volume is empty");
        made
    }

    fn own(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.clock += 1;
        let entry = Entry { time: Timestamp::from_nanos(self.clock), caller: None, command };
        let applied = machine::apply(&self.records, GROUP, &entry).expect("in-memory store");
        for (key, change) in applied.changes {
            match change {
                Some(value) => drop(self.records.insert(key, value)),
                None => drop(self.records.remove(&key)),
            }
        }
        applied.reply
    }

    fn ask(&mut self, op: MirrorOp) -> Result<Outcome, Refusal> {
        self.own(Command::Op { volume: VOLUME, op: Op::Mirror(op) })
    }

    fn step(&mut self, step: MirrorStep) -> Outcome {
        let found = self.own(Command::Step(Step::Mirror { volume: VOLUME, step: Box::new(step) }));
        found.unwrap_or_else(|refusal| panic!("{refusal}"))
    }

    /// Translates a page's chunk ids to local ones. Returns the chunks that had to be copied, each with its source id.
    fn adopt(&mut self, page: &mut Page) -> Vec<(ChunkId, ChunkId)> {
        let mut new: Vec<(ChunkId, ChunkId)> = Vec::new();
        let origins: BTreeMap<_, _> = page.origins.iter().copied().collect();
        for delta in &mut page.deltas {
            let Delta::Stretch { extents, .. } = delta else { continue };
            for extent in extents {
                let ExtentBody::Chunk { chunk, .. } = &mut extent.body else { continue };
                let origin = origins.get(chunk).copied().unwrap_or(*chunk);
                let here = copies::find(&self.records, SPACE, origin).expect("in-memory store").map(|copy| copy.chunk);
                let here = here.or_else(|| new.iter().find(|(_, of)| *of == origin).map(|(copy, _)| *copy));
                *chunk = here.unwrap_or_else(|| {
                    self.chunks += 1;
                    let copy = ChunkId { client: UPLOADER, counter: self.chunks };
                    self.origins.insert(copy, origin);
                    new.push((copy, origin));
                    copy
                });
            }
        }
        new
    }

    /// Applies pages until the transfer is complete, or `steps` of them.
    fn get(&mut self, source: &Harness, max: usize, steps: usize) {
        for _ in 0..steps {
            let Some((to, tree, place)) = self.begun.take() else { return };
            let from = self.base.as_ref().map_or(Epoch(0), |(base, _)| base.epoch);
            let response = page(&source.records, VOLUME, (from, to.epoch), &place, max).expect("in-memory store");
            let mut page = response.expect("both snapshots exist");
            let copies = self.adopt(&mut page);
            // Round-trip through the wire encoding.
            let response = weft_core::mirror::frame::MirrorResponse::Page(page.clone());
            let bytes = weft_core::mirror::frame::encode_told(&response);
            assert_eq!(weft_core::mirror::frame::decode_told(&bytes), Ok(response));
            let laid = DeltaBatch {
                to: to.id,
                uploader: UPLOADER,
                deltas: page.deltas,
                copies,
                place: page.next.clone(),
                complete: page.next.is_none(),
                tally: TransferStats::default(),
            };
            while self.step(MirrorStep::Lay(Box::new(laid.clone()))) == (Outcome::Stepped { more: true }) {}
            let wrong = machine::recount(&self.records).expect("in-memory store");
            assert_eq!(wrong, Vec::<String>::new());
            match page.next {
                Some(next) => self.begun = Some((to, tree, next)),
                None => {
                    assert_eq!(self.weight(), 0, "the delta is consistent");
                    self.step(MirrorStep::Publish { id: to.id, name: to.name.clone() });
                    self.verify(source, to.epoch);
                    self.base = Some((to, tree));
                }
            }
        }
    }

    /// The consistency checksum of all changes since the published snapshot; 0 if they are consistent.
    fn weight(&self) -> u64 {
        let mut sum = 0u64;
        let mut next = Some(Bytes::new());
        while let Some(after) = next {
            let weighed = check::consistency_sum(&self.records, VOLUME, self.clock, &after).expect("in-memory store");
            let (some, more) = weighed.expect("the volume exists");
            sum = sum.wrapping_add(some);
            next = more;
        }
        sum
    }

    /// Checks that verification finds no difference, and that it detects an injected one.
    fn verify(&self, source: &Harness, to: Epoch) {
        let state = mirror::read_state(&self.records, VOLUME).expect("in-memory store");
        let own = (VOLUME, state.target.expect("it is a mirror destination").base.epoch);
        let mut check = Check::default();
        let mut next = Some(DeltaCursor::default());
        while let Some(place) = next {
            let response = page(&source.records, VOLUME, (Epoch(0), to), &place, 40).expect("in-memory store");
            let mut page = response.expect("the snapshot exists");
            assert_eq!(verify::compare(&self.records, own, &page, &mut check), Ok(Ok(Vec::new())));
            assert_eq!(check.differ, 0, "{}", check.first);
            if let Some(Delta::Name { is, .. }) = page.deltas.last_mut() {
                *is = None;
                let mut other = Check::default();
                verify::compare(&self.records, own, &page, &mut other)
                    .expect("in-memory store")
                    .expect("the snapshot exists");
                assert_eq!(other.differ, 1);
            }
            next = page.next;
        }
    }

    fn undo(&mut self) {
        while self.step(MirrorStep::Undo) == (Outcome::Stepped { more: true }) {}
        self.begun = None;
    }

    /// Checks that the destination shows its latest complete snapshot.
    fn assert_consistent(&self) {
        let Some((_, tree)) = &self.base else { return };
        check_counts(&self.records);
        compare_nodes(
            &Reader { records: &self.records, volume: VOLUME, at: None, origins: self.origins.clone() },
            tree,
        );
    }
}

fn follow(site: u32, keep: &str) -> MirrorOp {
    let keep = Name::parse(keep.as_bytes().to_vec()).expect("a valid name");
    let site = SiteId(site);
    let volume = "source".to_string();
    MirrorOp::Follow { token: TOKEN, site, site_name: "other".into(), volume, terms: MirrorPolicy::default(), keep }
}

/// The tree without its unlinked inodes.
fn named(tree: &Tree) -> Tree {
    let mut tree = tree.clone();
    tree.nodes.retain(|_, node| node.names > 0);
    tree
}

struct World {
    source: Harness,
    destination: Destination,
    taken: u64,
}

impl World {
    fn source_step(&mut self, step: MirrorStep) -> Outcome {
        let step = Command::Step(Step::Mirror { volume: VOLUME, step: Box::new(step) });
        self.source.own(step).expect("the step succeeds")
    }

    fn take(&mut self, name: &str) -> (Snapshot, Tree) {
        self.taken += 1;
        let name = Name::parse(format!("{name}{}", self.taken)).expect("a valid name");
        let op = Op::TakeSnapshot { name, id: self.taken, also: Vec::new() };
        let taken = self.source.own(Command::Op { volume: VOLUME, op }).expect("the snapshot is taken");
        let Outcome::Snapshot(taken) = taken else { panic!("no snapshot") };
        (*taken, named(&self.source.tree))
    }

    /// Begins the transfer of a new snapshot, unless one is in progress.
    fn offer(&mut self) {
        if self.destination.begun.is_some() {
            return;
        }
        let (to, tree) = self.take("mirror-");
        let point = |of: &Snapshot| CommonSnapshot { id: of.id, epoch: of.epoch, made: of.made };
        let base = self.destination.base.as_ref().map(|(base, _)| point(base));
        let held = base.into_iter().chain([point(&to)]).collect();
        let follower = MirrorDestination {
            token: TOKEN,
            site: SiteId(2),
            site_name: "other".into(),
            volume: "source".into(),
            held,
            heard: Timestamp::default(),
        };
        self.source_step(MirrorStep::Hold(Box::new(follower)));
        let transfer = Transfer {
            to: point(&to),
            name: Some(to.name.clone()),
            from: base.map_or(Epoch(0), |base| base.epoch),
            volume: VOLUME,
            place: DeltaCursor::default(),
            complete: false,
            undo: false,
            began: Timestamp::default(),
            bytes: to.bytes,
            tally: TransferStats::default(),
        };
        let base = base.map_or(0, |base| base.id);
        self.destination.step(MirrorStep::Begin { base, transfer: Box::new(transfer) });
        self.destination.begun = Some((to, tree, DeltaCursor::default()));
    }

    fn release(&mut self) {
        if let Some((base, _)) = &self.destination.base
            && self.destination.begun.is_none()
        {
            let keep = base.id;
            self.source_step(MirrorStep::Release { token: TOKEN, keep });
        }
    }

    /// Publishes the current state of the reversed source, by an empty transfer.
    fn show(&mut self, base: &Snapshot) {
        let to = CommonSnapshot { id: u64::MAX, epoch: Epoch(u64::MAX), made: Timestamp::default() };
        let transfer = Transfer {
            to,
            name: None,
            from: base.epoch,
            volume: VOLUME,
            place: DeltaCursor::default(),
            complete: false,
            undo: false,
            began: Timestamp::default(),
            bytes: 0,
            tally: TransferStats::default(),
        };
        self.source_step(MirrorStep::Begin { base: base.id, transfer: Box::new(transfer) });
        let laid = DeltaBatch {
            to: to.id,
            uploader: UPLOADER,
            deltas: Vec::new(),
            copies: Vec::new(),
            place: None,
            complete: true,
            tally: TransferStats::default(),
        };
        self.source_step(MirrorStep::Lay(Box::new(laid)));
        let name = Name::parse("as it went back").expect("a valid name");
        self.source_step(MirrorStep::Publish { id: to.id, name });
    }

    fn act(&mut self, act: &Action) {
        match act {
            Action::Change(seed) => return self.source.step(seed),
            Action::Take => drop(self.take("s")),
            Action::Mirror(max) => {
                self.offer();
                self.destination.get(&self.source, usize::from(*max) / 8 + 1, usize::MAX);
                self.release();
            }
            Action::Begin(max, steps, back) => {
                self.offer();
                self.destination.get(&self.source, usize::from(*max) / 16 + 1, usize::from(*steps) / 16);
                if *back {
                    self.destination.undo();
                }
            }
        }
        self.destination.assert_consistent();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn mirror_shows_a_source_snapshot_and_rolls_back_partial_transfers(acts in prop::collection::vec(act(), 1..120)) {
        let source = Harness { snapshots: true, ..Harness::new() };
        let mut world = World { source, destination: Destination::new(), taken: 0 };
        acts.iter().for_each(|act| world.act(act));
        world.act(&Action::Mirror(255));
        let (base, tree) = world.destination.base.clone().expect("a transfer has completed");

        // Promoting during the next transfer yields the last published state.
        if let Some(Action::Change(seed)) = acts.iter().find(|act| matches!(act, Action::Change(_))) {
            world.source.step(seed);
        }
        world.offer();
        world.destination.get(&world.source, 3, 1);
        while let Err(refusal) = world.destination.ask(MirrorOp::Promote) {
            prop_assert_eq!(refusal, Refusal::Undoing { volume: VOLUME });
            world.destination.undo();
        }
        let own = &world.destination;
        let head = Reader { records: &own.records, volume: VOLUME, at: None, origins: own.origins.clone() };
        compare_nodes(&head, own.base.as_ref().map_or(&tree, |(_, tree)| tree));

        // Reverse the mirror. The old source rolls back to the common snapshot, and keeps a snapshot of its unsent
        // changes.
        let before = named(&world.source.tree);
        let mut asked = world.source.own(Command::Op { volume: VOLUME, op: Op::Mirror(follow(2, "unsent")) });
        while let Err(Refusal::CutPending { ino }) = asked {
            world.source.own(Command::Step(Step::FinishCut { volume: VOLUME, ino })).expect("a step");
            asked = world.source.own(Command::Op { volume: VOLUME, op: Op::Mirror(follow(2, "unsent")) });
        }
        prop_assert_eq!(asked, Ok(Outcome::Done));
        // Skip the usage totals, which include unlinked files.
        let shown = |source: &Harness, tree: &Tree| {
            compare_files(&Reader { records: &source.records, volume: VOLUME, at: None, origins: BTreeMap::new() }, tree);
        };
        shown(&world.source, &before);
        let (last, last_tree) = world.destination.base.clone().unwrap_or((base, tree));
        world.source_step(MirrorStep::Agree { id: last.id });
        while world.source_step(MirrorStep::Undo) == (Outcome::Stepped { more: true }) {}
        shown(&world.source, &before);
        // The rollback is invisible until it is published, by the next transfer or because the other site has nothing
        // newer.
        let stays = match acts.len() % 3 {
            0 => {
                world.show(&last);
                &last_tree
            }
            1 => {
                let current = Some(Timestamp::default());
                world.source_step(MirrorStep::Say { current, trouble: String::new() });
                &last_tree
            }
            _ => &before,
        };
        shown(&world.source, stays);
        let promote = || Command::Op { volume: VOLUME, op: Op::Mirror(MirrorOp::Promote) };
        while let Err(refusal) = world.source.own(promote()) {
            prop_assert_eq!(refusal, Refusal::Undoing { volume: VOLUME });
            world.source_step(MirrorStep::Undo);
        }
        shown(&world.source, stays);
        prop_assert_eq!(machine::recount(&world.source.records), Ok(Vec::new()));
    }
}
