//! Checks snapshots against full copies of the model tree. Each keeps its contents whatever happens later, and deleting
//! them all leaves no records behind.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use weft_core::entry::{Command, Cred};
use weft_core::ids::{ClientId, Epoch, VolumeId};
use weft_core::machine;
use weft_core::name::Name;
use weft_core::namespace::audit::Audit;
use weft_core::namespace::inode::{Attr, Dirent};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::{self, Target};
use weft_core::namespace::step::Step;

use crate::model::compare::{Reader, check_counts, compare, compare_nodes};
use crate::model::tree::{Tree, VOLUME};
use crate::model::{Harness, OpSeed, SPACE, seed};

#[derive(Clone, Debug)]
enum Action {
    Change(OpSeed),
    Take,
    /// Deletes one of the existing snapshots.
    Delete(u8),
    /// One step of reclaiming deleted snapshots.
    Free,
}

fn act() -> impl Strategy<Value = Action> {
    prop_oneof![
        12 => seed().prop_map(Action::Change),
        2 => Just(Action::Take),
        1 => any::<u8>().prop_map(Action::Delete),
        2 => Just(Action::Free),
    ]
}

/// A snapshot, with a copy of the model tree at that time.
struct Taken {
    epoch: Epoch,
    name: Name,
    tree: Tree,
}

impl Taken {
    fn state(&self) -> (Epoch, &Tree) {
        (self.epoch, &self.tree)
    }
}

struct World {
    pair: Harness,
    copies: Vec<Taken>,
    taken: u64,
}

impl World {
    fn new() -> World {
        let pair = Harness { snapshots: true, ..Harness::new() };
        World { pair, copies: Vec::new(), taken: 0 }
    }

    fn ask(&mut self, op: Op) -> Outcome {
        self.pair.own(Command::Op { volume: VOLUME, op }).expect("the operation succeeds")
    }

    fn act(&mut self, act: &Action) {
        match act {
            Action::Change(seed) => self.pair.step(seed),
            Action::Take => {
                self.taken += 1;
                let name = Name::parse(format!("s{}", self.taken)).expect("a valid name");
                let op = Op::TakeSnapshot { name: name.clone(), id: self.taken, also: Vec::new() };
                let Outcome::Snapshot(made) = self.ask(op) else { panic!("no snapshot") };
                self.copies.push(Taken { epoch: made.epoch, name, tree: self.pair.tree.clone() });
            }
            Action::Delete(choice) if !self.copies.is_empty() => {
                let Taken { name, .. } = self.copies.remove(usize::from(*choice) % self.copies.len());
                assert_eq!(self.ask(Op::DropSnapshot { name }), Outcome::Done);
            }
            Action::Delete(_) => {}
            Action::Free => drop(self.free()),
        }
    }

    /// Runs one reclamation step. Returns whether work remains.
    fn free(&mut self) -> bool {
        let step = Command::Step(Step::FreePast { volume: VOLUME });
        self.pair.own(step).expect("a step") == Outcome::Stepped { more: true }
    }

    fn assert_consistent(&self) {
        let records = &self.pair.records;
        check_counts(records);
        compare_nodes(&Reader { records, volume: VOLUME, at: None, origins: BTreeMap::new() }, &self.pair.tree);
        for copy in &self.copies {
            compare_nodes(
                &Reader { records, volume: VOLUME, at: Some(copy.epoch), origins: BTreeMap::new() },
                &copy.tree,
            );
        }
        if let (Some(first), Some(last)) = (self.copies.first(), self.copies.last()) {
            let first = first.state();
            let last = last.state();
            let now = (Epoch(0), &self.pair.tree);
            for ((from, was), (to, is)) in [(first, last), (first, now), (last, now)] {
                compare_changes(records, VOLUME, from, was, to, is);
            }
        }
        let mut audit = Audit::new(records, None, 5).expect("in-memory store");
        while audit.step(records, 7).expect("in-memory store") {}
        assert_eq!(audit.take_findings(), Vec::<String>::new());
    }
}

/// Checks the diff between two states of a volume against the model. Epoch 0 is the current state.
pub(crate) fn compare_changes(
    records: &BTreeMap<Bytes, Bytes>,
    volume: VolumeId,
    from: Epoch,
    was: &Tree,
    to: Epoch,
    is: &Tree,
) {
    let query = Query::Changes { from, to, start: Bytes::new() };
    let answer = machine::query(records, volume, ClientId(0), &Cred::root(), &query);
    let Ok(Ok(Answer::Changes { changes, next })) = answer else { panic!("{answer:?}") };
    assert!(next.is_empty(), "the diff fits in one page");
    let named = |tree: &Tree, ino: u64| tree.nodes.get(&ino).is_some_and(|node| node.names > 0);
    // Created and deleted inodes are reported through their names.
    let mut reported: BTreeSet<u64> = changes.inodes.iter().map(|inode| inode.is.ino.0).collect();
    let mut ino = |target: Option<Target>, own: &Tree, other: &Tree| {
        let Target { dirent, size, in_both } = target?;
        let Dirent::Inode { ino, .. } = dirent else { panic!("unexpected junction") };
        assert_eq!((size, in_both), (own.attr(ino.0).size, named(other, ino.0)), "inode {ino}");
        if !in_both {
            reported.insert(ino.0);
        }
        Some(ino.0)
    };
    let names: BTreeMap<(u64, Vec<u8>), _> = changes
        .names
        .into_iter()
        .map(|name| ((name.dir.0, name.name.as_bytes().to_vec()), (ino(name.was, was, is), ino(name.is, is, was))))
        .collect();
    let places = [was, is].into_iter().flat_map(|tree| &tree.nodes);
    let places = places.flat_map(|(dir, node)| node.entries.keys().map(|name| (*dir, name.clone())));
    let expected: BTreeMap<_, _> = places
        .map(|(dir, name)| {
            let at = |tree: &Tree| tree.nodes.get(&dir).and_then(|node| node.entries.get(&name)).copied();
            let both = (at(was), at(is));
            ((dir, name), both)
        })
        .filter(|(_, (was, is))| was != is)
        .collect();
    assert_eq!(names, expected);

    let state = |tree: &Tree, ino: u64| -> Option<(Attr, Vec<u8>)> {
        let node = tree.nodes.get(&ino).filter(|node| node.names > 0)?;
        Some((tree.attr(ino), node.bytes.values().map(|(byte, _)| *byte).collect()))
    };
    for ino in was.nodes.keys().chain(is.nodes.keys()) {
        assert!(
            reported.contains(ino) || state(was, *ino) == state(is, *ino),
            "inode {ino} differs but is not in the diff"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn snapshots_keep_their_contents_and_leak_nothing(
        acts in prop::collection::vec(act(), 1..120),
        order in prop::collection::vec(any::<(u8, bool)>(), 40),
    ) {
        let mut world = World::new();
        acts.iter().for_each(|act| world.act(act));
        world.assert_consistent();
        for (choice, free) in order.into_iter().cycle() {
            if world.copies.is_empty() {
                break;
            }
            world.act(&Action::Delete(choice));
            if free {
                world.free();
            }
            world.assert_consistent();
        }
        while world.free() {}
        let Harness { records, tree, chunks, .. } = &world.pair;
        compare(records, tree, SPACE, chunks);
        prop_assert_eq!(snapshot::unfinished(records, 10), Ok(Vec::new()));
        // No snapshot records are left.
        prop_assert!(records.keys().all(|key| key[0] < 0x78 && (key[0] != 0x10 || key[9] < 0x78)));
    }
}
