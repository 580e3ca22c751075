//! Checks clones against full copies of the model tree. Each starts as its origin snapshot, and no change to one volume
//! shows in another, while volumes are flattened, deleted and cloned again.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, Epoch, VolumeId};
use weft_core::machine::{self, ChunkState};
use weft_core::name::Name;
use weft_core::namespace::audit::Audit;
use weft_core::namespace::clone::{self, Origin};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::snapshot;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;

use crate::model::compare::{Reader, check_counts, compare_nodes};
use crate::model::snapshots::compare_changes;
use crate::model::tree::{Tree, VOLUME};
use crate::model::{Harness, OpSeed, SPACE, seed};

/// The maximum number of volumes at a time.
const MAX_VOLUMES: usize = 5;

#[derive(Clone, Debug)]
enum Action {
    /// An operation on one of the existing volumes.
    Change(u8, OpSeed),
    Take(u8),
    DeleteSnapshot(u8),
    /// Clones one of a volume's snapshots, possibly an inherited one.
    Clone(u8, u8),
    Settle(u8),
    Drop(u8),
    /// One round of the leader's background steps.
    Step,
}

fn act() -> impl Strategy<Value = Action> {
    prop_oneof![
        24 => (any::<u8>(), seed()).prop_map(|(at, seed)| Action::Change(at, seed)),
        3 => any::<u8>().prop_map(Action::Take),
        2 => any::<u8>().prop_map(Action::DeleteSnapshot),
        3 => any::<(u8, u8)>().prop_map(|(at, of)| Action::Clone(at, of)),
        1 => any::<u8>().prop_map(Action::Settle),
        1 => any::<u8>().prop_map(Action::Drop),
        6 => Just(Action::Step),
    ]
}

/// Identifies a snapshot by the volume that took it, and its epoch.
type SnapshotKey = (VolumeId, Epoch);

struct ModelVolume {
    tree: Tree,
    /// Its snapshots, including inherited ones.
    past: BTreeSet<SnapshotKey>,
    /// Its origin snapshot, if it still depends on one.
    on: Option<SnapshotKey>,
}

struct World {
    pair: Harness,
    volumes: BTreeMap<VolumeId, ModelVolume>,
    snapshots: BTreeMap<SnapshotKey, (Name, Tree)>,
    made: u64,
}

impl World {
    fn new() -> World {
        let pair = Harness { snapshots: true, ..Harness::new() };
        let first = ModelVolume { tree: pair.tree.clone(), past: BTreeSet::new(), on: None };
        World { pair, volumes: [(VOLUME, first)].into(), snapshots: BTreeMap::new(), made: 100 }
    }

    fn pick(&self, choice: u8) -> VolumeId {
        *self.volumes.keys().nth(usize::from(choice) % self.volumes.len()).expect("at least one volume exists")
    }

    fn act(&mut self, act: &Action) {
        match act {
            Action::Change(at, seed) => {
                let volume = self.volumes.get_mut(&self.pick(*at)).expect("the picked volume exists");
                std::mem::swap(&mut self.pair.tree, &mut volume.tree);
                self.pair.step(seed);
                std::mem::swap(&mut self.pair.tree, &mut volume.tree);
                // Data gathered for compaction must not be applied to another volume.
                self.pair.gathered = None;
            }
            Action::Take(at) => self.take(self.pick(*at)),
            Action::DeleteSnapshot(choice) => {
                let nth = usize::from(*choice) % self.snapshots.len().max(1);
                if let Some(taken) = self.snapshots.keys().nth(nth).copied() {
                    self.delete_snapshot(taken);
                }
            }
            Action::Clone(at, of) => {
                let volume = self.pick(*at);
                let past = &self.volumes[&volume].past;
                let nth = usize::from(*of) % past.len().max(1);
                if let Some(taken) = past.iter().nth(nth).copied().filter(|_| self.volumes.len() < MAX_VOLUMES) {
                    self.clone_of(volume, taken);
                }
            }
            Action::Settle(at) => {
                let volume = self.pick(*at);
                let settled = self.pair.own(Command::Op { volume, op: Op::SettleClone });
                // The reply is not checked otherwise: a volume is still a clone while its tombstones are removed.
                if self.volumes[&volume].on.is_some() {
                    assert_eq!(settled, Ok(Outcome::Done));
                }
            }
            Action::Drop(at) => self.drop_volume(self.pick(*at)),
            Action::Step => drop(self.step()),
        }
    }

    fn take(&mut self, volume: VolumeId) {
        self.made += 1;
        let name = Name::parse(format!("s{}", self.made)).expect("a valid name");
        let op = Op::TakeSnapshot { name: name.clone(), id: self.made, also: Vec::new() };
        let Ok(Outcome::Snapshot(made)) = self.pair.own(Command::Op { volume, op }) else { panic!("no snapshot") };
        let live = self.volumes.get_mut(&volume).expect("the volume exists");
        live.past.insert((volume, made.epoch));
        self.snapshots.insert((volume, made.epoch), (name, live.tree.clone()));
    }

    fn has_dependent(&self, on: impl Fn(SnapshotKey) -> bool) -> bool {
        self.volumes.values().any(|volume| volume.on.is_some_and(&on))
    }

    fn delete_snapshot(&mut self, taken: SnapshotKey) {
        let name = self.snapshots[&taken].0.clone();
        let deleted = self.pair.own(Command::Op { volume: taken.0, op: Op::DropSnapshot { name } });
        if self.has_dependent(|on| on == taken) {
            assert!(matches!(deleted, Err(Refusal::Cloned { .. })), "{deleted:?}");
            return;
        }
        assert_eq!(deleted, Ok(Outcome::Done));
        self.forget(|known| known == taken);
    }

    fn forget(&mut self, gone: impl Fn(SnapshotKey) -> bool) {
        self.snapshots.retain(|taken, _| !gone(*taken));
        self.volumes.values_mut().for_each(|volume| volume.past.retain(|taken| !gone(*taken)));
    }

    fn clone_of(&mut self, of: VolumeId, taken: SnapshotKey) {
        self.made += 1;
        let volume = VolumeId(self.made);
        let from = Origin { volume: of, epoch: taken.1 };
        for _ in 0..2 {
            // Cloning is idempotent.
            assert_eq!(self.pair.own(Command::CloneVolume { volume, from }), Ok(Outcome::Done));
        }
        let named = &self.volumes[&of];
        let holder = &self.volumes[&taken.0];
        let mut tree = self.snapshots[&taken].1.without_orphans();
        tree.volume = volume;
        tree.next = holder.tree.next;
        tree.max_bytes = named.tree.max_bytes;
        tree.max_inodes = named.tree.max_inodes;
        let past = named.past.iter().copied().filter(|(_, epoch)| *epoch <= taken.1).collect();
        self.volumes.insert(volume, ModelVolume { tree, past, on: Some(taken) });
    }

    fn drop_volume(&mut self, volume: VolumeId) {
        if self.volumes.len() == 1 {
            return;
        }
        let step = Command::Step(Step::DropVolume { volume });
        if self.has_dependent(|on| on.0 == volume) {
            assert!(matches!(self.pair.own(step), Err(Refusal::Cloned { .. })));
            return;
        }
        while self.pair.own(step.clone()) == Ok(Outcome::Stepped { more: true }) {}
        self.volumes.remove(&volume);
        self.forget(|taken| taken.0 == volume);
    }

    /// Runs one round of background steps. Returns whether there was any work.
    fn step(&mut self) -> bool {
        let records = &self.pair.records;
        let settling = clone::settling(records, 10).expect("in-memory store");
        let dying = snapshot::unfinished(records, 10).expect("in-memory store");
        let any = !settling.is_empty() || !dying.is_empty();
        for volume in dying {
            self.pair.own(Command::Step(Step::FreePast { volume })).expect("a step");
        }
        for volume in settling {
            self.pair.own(Command::Step(Step::Settle { volume })).expect("a step");
            let usage = crate::model::usage(&self.pair.records, volume);
            let live = self.volumes.get_mut(&volume).expect("only existing volumes are flattened");
            if usage.cloned.is_none() && live.on.take().is_some() {
                self.drop_inherited_snapshots();
            }
        }
        any
    }

    /// A flattened volume loses its inherited snapshots, and so do its clones.
    fn drop_inherited_snapshots(&mut self) {
        for volume in self.volumes.keys().copied().collect::<Vec<_>>() {
            let mut line = BTreeSet::new();
            let mut next = Some(volume);
            while let Some(volume) = next {
                line.insert(volume);
                next = self.volumes[&volume].on.map(|on| on.0);
            }
            let live = self.volumes.get_mut(&volume).expect("the volume exists");
            live.past.retain(|taken| line.contains(&taken.0));
        }
    }

    fn assert_consistent(&self) {
        let records = &self.pair.records;
        check_counts(records);
        for (volume, live) in &self.volumes {
            let volume = *volume;
            compare_nodes(&Reader { records, volume, at: None, origins: BTreeMap::new() }, &live.tree);
            for taken in &live.past {
                let mut was = self.snapshots[taken].1.clone();
                was.volume = volume;
                compare_nodes(&Reader { records, volume, at: Some(taken.1), origins: BTreeMap::new() }, &was);
                compare_changes(records, volume, taken.1, &was, Epoch(0), &live.tree);
            }
        }
        let mut audit = Audit::new(records, None, 5).expect("in-memory store");
        while audit.step(records, 7).expect("in-memory store") {}
        assert_eq!(audit.take_findings(), Vec::<String>::new());
    }

    /// A chunk is referenced exactly if some volume contains it.
    fn check_chunks(&self) {
        let named: BTreeSet<ChunkId> = self.volumes.values().flat_map(|volume| volume.tree.named()).collect();
        for chunk in &self.pair.chunks {
            let state = machine::chunk_state(&self.pair.records, SPACE, *chunk).expect("in-memory store");
            assert_eq!(matches!(state, ChunkState::Named { .. }), named.contains(chunk), "{chunk}: {state:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn clones_diverge_independently_and_leak_nothing(
        acts in prop::collection::vec(act(), 1..160),
        choice in any::<[u8; 8]>(),
    ) {
        let mut world = World::new();
        for (nth, act) in acts.iter().enumerate() {
            world.act(act);
            if nth % 24 == 0 {
                world.assert_consistent();
            }
        }
        world.assert_consistent();
        // Delete some volumes, flatten the rest, and delete all snapshots.
        for choice in choice {
            world.act(&Action::Drop(choice));
        }
        for volume in world.volumes.keys().copied().collect::<Vec<_>>() {
            if world.volumes[&volume].on.is_some() {
                prop_assert_eq!(world.pair.own(Command::Op { volume, op: Op::SettleClone }), Ok(Outcome::Done));
            }
        }
        while world.step() {}
        world.assert_consistent();
        for taken in world.snapshots.keys().copied().collect::<Vec<_>>() {
            world.delete_snapshot(taken);
        }
        while world.step() {}
        world.assert_consistent();
        world.check_chunks();
        let records = &world.pair.records;
        // No snapshot or clone records are left.
        prop_assert!(records.keys().all(|key| key[0] < 0x78 && (key[0] != 0x10 || key[9] < 0x78)));
    }
}
