//! The state machine's cost of snapshots and clones over a fjall store with a million files: create, diff, read and
//! delete. `cargo bench --profile dist -p weft-benches --bench snapshots`; `WEFT_FILES` sets the number of files.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use weft_core::entry::{Caller, Command, Cred, Entry};
use weft_core::ids::{ClientId, Epoch, GroupId, Ino, Seq, SpaceId, VolumeId};
use weft_core::machine;
use weft_core::name::Name;
use weft_core::namespace::clone::Origin;
use weft_core::namespace::inode::{Extent, ExtentBody};
use weft_core::namespace::op::{Commit, Op, SetAttr};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::namespace::step::Step;
use weft_core::namespace::volume::AttachVolume;
use weft_core::time::Timestamp;
use weft_core::view::{Changes, Overlay};
use weft_node::records::{FjallRecords, RecordStore, RecordStores};

const GROUP: GroupId = GroupId(1);
const SPACE: SpaceId = SpaceId(1);
const CLIENT: ClientId = ClientId(77);
/// The volume with all the files.
const LARGE: VolumeId = VolumeId(1);
/// A volume without files.
const EMPTY: VolumeId = VolumeId(2);
/// A volume whose files have all changed since its snapshot.
const CHANGED: VolumeId = VolumeId(3);
/// A clone of the large volume's snapshot.
const CLONE: VolumeId = VolumeId(4);
/// Files per directory, and entries per batch.
const FILES_PER_DIR: u64 = 1_000;
/// Files modified before the diff.
const DIFFERENT: u64 = 1_000;
/// Files that have data and are read.
const READ: u64 = 10_000;
/// Old record versions held by the deleted snapshot.
const PAST: u64 = 100_000;

/// One replica's on-disk records of a metadata group.
struct Group {
    store: Arc<dyn RecordStore>,
    seq: u64,
}

/// The directories of a volume and their files, [`FILES_PER_DIR`] in each.
#[derive(Default)]
struct Tree {
    dirs: Vec<Ino>,
    files: Vec<Ino>,
}

fn name(text: impl ToString) -> Name {
    Name::parse(text.to_string()).expect("a name")
}

fn made(outcomes: Vec<Outcome>) -> Vec<Ino> {
    let ino = |outcome| match outcome {
        Outcome::Created { attr, .. } => attr.ino,
        other => panic!("{other:?}"),
    };
    outcomes.into_iter().map(ino).collect()
}

impl Group {
    fn own(&self, command: Command) -> Entry {
        Entry { time: Timestamp::from_nanos(1_000_000 + self.seq), caller: None, command }
    }

    fn request(&mut self, volume: VolumeId, op: Op) -> Entry {
        self.seq += 1;
        let seq = Seq(self.seq);
        let acked_below = Seq(self.seq);
        let caller = Caller { client: CLIENT, space: SPACE, seq, acked_below, cred: Cred::root() };
        Entry { caller: Some(caller), ..self.own(Command::Op { volume, op }) }
    }

    /// Applies entries in one batch.
    fn apply(&self, batch: &[Entry]) -> Vec<Outcome> {
        let mut overlay = Overlay::new(&*self.store);
        let mut outcomes = Vec::new();
        for entry in batch {
            let applied = machine::apply(&overlay, GROUP, entry).expect("the store does not fail");
            outcomes.push(applied.reply.expect("the operation succeeds"));
            overlay.absorb(applied.changes);
        }
        self.store.write(&overlay.into_changes()).expect("written");
        outcomes
    }

    /// Applies the entry that `next` returns for the previous outcome, one per batch, until it returns `None`. Then
    /// undoes all changes. Returns the time taken, excluding the undo.
    fn time_and_undo(&self, mut next: impl FnMut(Option<&Outcome>) -> Option<Entry>) -> Duration {
        let mut took = Duration::ZERO;
        let mut before = Changes::new();
        let mut last = None;
        while let Some(entry) = next(last.as_ref()) {
            let began = Instant::now();
            let applied = machine::apply(&*self.store, GROUP, &entry).expect("the store does not fail");
            took += began.elapsed();
            for key in applied.changes.keys() {
                let was = || self.store.get(key).expect("the store does not fail");
                before.entry(key.clone()).or_insert_with(was);
            }
            let began = Instant::now();
            self.store.write(&applied.changes).expect("written");
            took += began.elapsed();
            last = Some(applied.reply.expect("the operation succeeds"));
        }
        self.store.write(&before).expect("undo the changes");
        took
    }

    fn ask(&self, volume: VolumeId, query: &Query) -> Answer {
        let view = self.store.snapshot().expect("the store does not fail");
        let answer = machine::query(&*view, volume, ClientId(0), &Cred::root(), query);
        answer.expect("the store does not fail").expect("the query succeeds")
    }

    /// Creates `files` files in a volume.
    fn fill(&mut self, volume: VolumeId, files: u64) -> Tree {
        let mut tree = Tree::default();
        for first in (0..files).step_by(FILES_PER_DIR as usize) {
            let mkdir = Op::Mkdir { parent: Ino::ROOT, name: name(first / FILES_PER_DIR), mode: 0o755 };
            let mkdir = self.request(volume, mkdir);
            let parent = made(self.apply(&[mkdir]))[0];
            let create = |nth: u64| Op::Create { parent, name: name(nth), mode: 0o644, exclusive: true };
            let last = files.min(first + FILES_PER_DIR);
            let creates: Vec<Entry> = (first..last).map(|nth| self.request(volume, create(nth))).collect();
            tree.files.extend(made(self.apply(&creates)));
            tree.dirs.push(parent);
        }
        tree
    }

    /// Modifies files, one log entry each.
    fn change(&mut self, volume: VolumeId, files: impl Iterator<Item = Ino>, op: impl Fn(Ino) -> Op) {
        let entries: Vec<Entry> = files.map(|ino| self.request(volume, op(ino))).collect();
        entries.chunks(FILES_PER_DIR as usize).for_each(|batch| drop(self.apply(batch)));
    }

    fn snapshot(&mut self, volume: VolumeId) -> Epoch {
        let take = self.request(volume, take("base"));
        match self.apply(&[take]).pop() {
            Some(Outcome::Snapshot(taken)) => taken.epoch,
            other => panic!("{other:?}"),
        }
    }
}

fn take(text: &str) -> Op {
    Op::TakeSnapshot { name: name(text), id: 4711, also: Vec::new() }
}

fn chmod(ino: Ino) -> Op {
    Op::Setattr { ino, set: SetAttr { mode: Some(0o600), ..SetAttr::default() } }
}

fn write(ino: Ino) -> Op {
    let body = ExtentBody::Inline(Bytes::from(vec![7; 100]));
    let extents = vec![Extent { offset: 0, len: 100, body }];
    Op::Commit(Commit { ino, extents, size_at_least: 0, mtime: None, set: SetAttr::default(), clear_suid: false })
}

fn snapshots(bench: &mut Criterion) {
    let files = std::env::var("WEFT_FILES").map_or(1_000_000, |text| text.parse::<u64>().expect("a number"));
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let directory = tempfile::Builder::new().prefix("weft-bench-").tempdir().expect("a temporary directory");
    let store = runtime.block_on(FjallRecords::new(64 << 20, 16 << 20).open(directory.path(), GROUP)).expect("a store");
    let mut group = Group { store, seq: 0 };
    for volume in [LARGE, EMPTY, CHANGED] {
        let attach = AttachVolume { volume, space: SPACE, mode: 0o755, uid: 0, gid: 0 };
        group.apply(&[group.own(Command::AttachVolume(attach))]);
    }
    group.apply(&[group.own(Command::OpenSession { client: CLIENT, space: SPACE })]);
    let tree = group.fill(LARGE, files);
    group.change(LARGE, tree.files.iter().copied().take(READ as usize), write);
    let bases = [EMPTY, LARGE].map(|volume| (volume, group.snapshot(volume)));
    taking(bench, &mut group, &bases);
    let (_, base) = bases[1];
    reading(bench, &mut group, &tree, base);
    diffing(bench, &mut group, &tree, base);
    deleting(bench, &mut group);
}

/// Creating a snapshot or a clone costs the same regardless of the volume's size.
fn taking(bench: &mut Criterion, group: &mut Group, bases: &[(VolumeId, Epoch)]) {
    for (volume, epoch) in bases {
        let of = if *volume == EMPTY { "an empty volume" } else { "a volume with all files" };
        let take = group.request(*volume, take("now"));
        let clone = Command::CloneVolume { volume: CLONE, from: Origin { volume: *volume, epoch: *epoch } };
        for (what, entry) in [("snapshot", take), ("clone", group.own(clone))] {
            bench.bench_function(&format!("{what} of {of}"), |b| {
                b.iter_custom(|times| {
                    let once = |_| group.time_and_undo(|last| last.is_none().then(|| entry.clone()));
                    (0..times).map(once).sum()
                });
            });
        }
    }
}

/// Looks up and opens files in the live volume, in its snapshot, and in a clone of that snapshot.
fn reading(bench: &mut Criterion, group: &mut Group, tree: &Tree, base: Epoch) {
    let clone = Command::CloneVolume { volume: CLONE, from: Origin { volume: LARGE, epoch: base } };
    group.apply(&[group.own(clone)]);
    let ways = [("live", LARGE, None), ("a snapshot", LARGE, Some(base)), ("a clone", CLONE, None)];
    let mut bench = bench.benchmark_group("look up and open");
    let readable = READ.min(tree.files.len() as u64);
    for (what, volume, at) in ways {
        let through = |query| match at {
            Some(epoch) => Query::At { epoch, query: Box::new(query) },
            None => query,
        };
        let mut nth = 0;
        bench.bench_function(what, |b| {
            b.iter(|| {
                // A prime stride scatters the accesses.
                nth = (nth + 7_919) % readable;
                let parent = tree.dirs[(nth / FILES_PER_DIR) as usize];
                let found = group.ask(volume, &through(Query::Lookup { parent, name: name(nth) }));
                let Answer::Found(Found::Inode(attr)) = found else { panic!("{found:?}") };
                let opened = group.ask(volume, &through(Query::Open { ino: attr.ino, read: true, write: false }));
                assert!(matches!(opened, Answer::Map { extents, .. } if extents.len() == 1));
            });
        });
    }
    bench.finish();
}

/// Diffs a snapshot against the live volume.
fn diffing(bench: &mut Criterion, group: &mut Group, tree: &Tree, base: Epoch) {
    let apart = (tree.files.len() / DIFFERENT as usize).max(1);
    let different = tree.files.iter().copied().step_by(apart).take(DIFFERENT as usize);
    let count = different.clone().count();
    group.change(LARGE, different, chmod);
    bench.bench_function(&format!("{count} changes among all files"), |b| {
        b.iter(|| {
            let mut start = Bytes::new();
            let mut found = 0;
            loop {
                let answer = group.ask(LARGE, &Query::Changes { from: base, to: Epoch(0), start });
                let Answer::Changes { changes, next } = answer else { panic!("{answer:?}") };
                found += changes.inodes.len();
                if next.is_empty() {
                    break;
                }
                start = next;
            }
            assert!(found >= count, "{found} of {count}");
        });
    });
}

/// Deletes a snapshot and frees the records that only it referenced.
fn deleting(bench: &mut Criterion, group: &mut Group) {
    let tree = group.fill(CHANGED, PAST);
    group.snapshot(CHANGED);
    group.change(CHANGED, tree.files.into_iter(), chmod);
    let delete = group.request(CHANGED, Op::DropSnapshot { name: name("base") });
    let step = group.own(Command::Step(Step::FreePast { volume: CHANGED }));
    let mut bench = bench.benchmark_group("delete a snapshot");
    bench.sample_size(10).throughput(Throughput::Elements(PAST));
    bench.bench_function(format!("with {PAST} past records"), |b| {
        b.iter_custom(|times| {
            let once = |_| {
                group.time_and_undo(|last| match last {
                    None => Some(delete.clone()),
                    Some(Outcome::Stepped { more: false }) => None,
                    Some(_) => Some(step.clone()),
                })
            };
            (0..times).map(once).sum()
        });
    });
    bench.finish();
}

criterion_group! {
    name = benches;
    // On a disk that stalls occasionally, long runs of few samples are no more informative than short ones.
    config = Criterion::default().sample_size(20).measurement_time(Duration::from_secs(4));
    targets = snapshots
}
criterion_main!(benches);
