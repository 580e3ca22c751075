//! Clones: their cost, their dependency on the origin, and flattening. `tests/model` checks that they diverge
//! independently.

use weft_core::entry::{Command, Cred};
use weft_core::ids::{ClientId, Epoch, Ino, VolumeId};
use weft_core::limits::{MAX_CHANGES, MAX_CLONE_DEPTH};
use weft_core::machine::{self, Applied, ChunkState};
use weft_core::namespace::audit::Audit;
use weft_core::namespace::clone::{self, Origin};
use weft_core::namespace::inode::Extent;
use weft_core::namespace::op::{AllocateMode, Op, SetAttr};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::namespace::search::Search;
use weft_core::namespace::snapshot::{self, Snapshot};
use weft_core::namespace::step::Step;
use weft_core::namespace::usage::Usage;
use weft_core::refusal::Refusal;

use crate::machine::group::{CLIENT, Group, SPACE, VOLUME, chunk, commit, name, piece};

const CLONE: VolumeId = VolumeId(2);

/// Asserts that neither the recount nor the audit finds anything.
fn assert_consistent(group: &Group) {
    group.check();
    let mut audit = Audit::new(&group.records, None, 100).expect("in-memory store");
    while audit.step(&group.records, 500).expect("in-memory store") {}
    assert_eq!(audit.take_findings(), Vec::<String>::new());
}

pub(crate) fn take(group: &mut Group, volume: VolumeId, text: &str) -> Snapshot {
    let op = Op::TakeSnapshot { name: name(text), id: 1, also: Vec::new() };
    match on(group, volume, op).reply {
        Ok(Outcome::Snapshot(taken)) => *taken,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn clone_of(group: &mut Group, of: VolumeId, snapshot: &Snapshot, volume: VolumeId) -> Applied {
    group.own(Command::CloneVolume { volume, from: Origin { volume: of, epoch: snapshot.epoch } })
}

/// Applies an operation to a volume.
pub(crate) fn on(group: &mut Group, volume: VolumeId, op: Op) -> Applied {
    group.seq += 1;
    let mut entry = group.request(group.caller(group.seq), op.clone());
    entry.command = Command::Op { volume, op };
    group.apply(&entry)
}

pub(crate) fn ask(group: &Group, volume: VolumeId, query: Query) -> Result<Answer, Refusal> {
    machine::query(&group.records, volume, ClientId(0), &Cred::root(), &query).expect("in-memory store")
}

fn usage(group: &Group, volume: VolumeId) -> Usage {
    match ask(group, volume, Query::Usage) {
        Ok(Answer::Usage(usage)) => *usage,
        other => panic!("{other:?}"),
    }
}

fn find(group: &Group, volume: VolumeId, text: &str) -> Option<Ino> {
    match ask(group, volume, Query::Lookup { parent: Ino::ROOT, name: name(text) }) {
        Ok(Answer::Found(Found::Inode(attr))) => Some(attr.ino),
        Err(Refusal::NoEntry) => None,
        other => panic!("{other:?}"),
    }
}

fn count(group: &Group, counter: u64) -> u64 {
    match machine::chunk_state(&group.records, SPACE, chunk(CLIENT, counter)).expect("in-memory store") {
        ChunkState::Named { count, .. } => count,
        ChunkState::Freed { .. } => 0,
        other => panic!("{other:?}"),
    }
}

/// The first extents of a file.
fn map(group: &Group, volume: VolumeId, ino: Ino) -> Vec<Extent> {
    match ask(group, volume, Query::Map { ino, offset: 0, limit: 100 }) {
        Ok(Answer::Map { extents, .. }) => extents,
        other => panic!("{other:?}"),
    }
}

fn copy(source_volume: VolumeId, source: Ino, source_offset: u64, target: Ino, target_offset: u64, len: u64) -> Op {
    Op::CopyRange { source_volume, source, source_offset, target, target_offset, len }
}

/// Flattens a clone and returns the number of steps.
pub(crate) fn flatten(group: &mut Group, volume: VolumeId) -> usize {
    assert_eq!(on(group, volume, Op::SettleClone).reply, Ok(Outcome::Done));
    for taken in 1..10_000 {
        let applied = group.own(Command::Step(Step::Settle { volume }));
        assert!(applied.changes.len() <= MAX_CHANGES);
        match applied.reply {
            Ok(Outcome::Stepped { more: true }) => {}
            Ok(Outcome::Stepped { more: false }) => return taken,
            other => panic!("{other:?}"),
        }
    }
    panic!("did not finish within the step limit")
}

#[test]
fn cloning_has_constant_cost_and_the_clone_is_writable_at_once() {
    let mut group = Group::new();
    let nothing = take(&mut group, VOLUME, "nothing");
    let of_nothing = clone_of(&mut group, VOLUME, &nothing, VolumeId(9));
    for nth in 0..500 {
        let file = group.create(&nth.to_string()).ino;
        assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, nth), 100)])).is_ok());
    }
    let much = take(&mut group, VOLUME, "much");
    let of_much = clone_of(&mut group, VOLUME, &much, CLONE);
    // The volume header and the dependency record. The clock has not advanced.
    assert_eq!((of_nothing.changes.len(), of_much.changes.len()), (2, 2));
    assert_eq!(clone_of(&mut group, VOLUME, &much, CLONE).changes.len(), 0, "cloning is idempotent");
    assert_consistent(&group);

    let file = find(&group, CLONE, "7").expect("it exists");
    let other = find(&group, CLONE, "8").expect("it exists");
    // Chunk 7 has one reference from the origin, and two from the remainders in the clone.
    assert!(on(&mut group, CLONE, commit(file, vec![piece(40, chunk(CLIENT, 900), 10)])).reply.is_ok());
    assert_eq!((count(&group, 7), count(&group, 900)), (3, 1));
    assert!(on(&mut group, CLONE, Op::Unlink { parent: Ino::ROOT, name: name("8") }).reply.is_ok());
    let reap = Step::ReapOrphans { volume: CLONE, inos: vec![other] };
    assert_eq!(group.own(Command::Step(reap)).reply, Ok(Outcome::Stepped { more: false }));
    assert_eq!(count(&group, 8), 1, "the origin still references it");
    assert_eq!((find(&group, CLONE, "8"), find(&group, VOLUME, "8")), (None, Some(other)));
    assert_eq!(group.map(file), [piece(0, chunk(CLIENT, 7), 100)], "the origin is unchanged");
    assert_consistent(&group);
    let used = usage(&group, CLONE);
    let cloned = used.cloned.expect("it is a clone");
    assert_eq!((used.live.bytes, used.live.inodes, cloned.own_bytes), (499 * 100, 500, 100));
    assert_eq!((cloned.volume, cloned.snapshot, cloned.settling), (VOLUME, name("much"), false));
    assert_eq!(usage(&group, VOLUME).clones, [(VolumeId(9), nothing.epoch), (CLONE, much.epoch)]);
}

#[test]
fn origin_cannot_be_deleted_before_its_clone() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, 1), 100)])).is_ok());
    let base = take(&mut group, VOLUME, "base");
    let later = take(&mut group, VOLUME, "later");
    assert_eq!(clone_of(&mut group, VOLUME, &base, CLONE).reply, Ok(Outcome::Done));
    let drop_snapshot = |text| Op::DropSnapshot { name: name(text) };
    let refused = Err(Refusal::Cloned { clone: CLONE });
    assert_eq!(group.ask(drop_snapshot("base")), refused);
    assert_eq!(group.own(Command::Step(Step::DropVolume { volume: VOLUME })).reply, refused);
    assert_eq!(group.ask(drop_snapshot("later")), Ok(Outcome::Done));
    let gone = clone_of(&mut group, VOLUME, &later, VolumeId(3)).reply;
    assert_eq!(gone, Err(Refusal::NoSnapshot { name: "number 2".into() }));

    // The clone inherits the snapshot but cannot delete it.
    let seen = Query::Snapshot { name: name("base") };
    assert_eq!(ask(&group, CLONE, seen), Ok(Answer::Snapshots { snapshots: vec![base.clone()], end: true }));
    assert!(matches!(on(&mut group, CLONE, drop_snapshot("base")).reply, Err(Refusal::InUse { .. })));
    let taken = on(&mut group, CLONE, Op::TakeSnapshot { name: name("base"), id: 1, also: Vec::new() }).reply;
    assert_eq!(taken, Err(Refusal::SnapshotExists { name: "base".into() }));
    let own = take(&mut group, CLONE, "own");
    assert!(own.epoch > base.epoch);

    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("a") }).is_ok());
    while group.own(Command::Step(Step::DropVolume { volume: CLONE })).reply == Ok(Outcome::Stepped { more: true }) {
        assert_consistent(&group);
    }
    assert_eq!(group.ask(drop_snapshot("base")), Ok(Outcome::Done));
    while group.own(Command::Step(Step::FreePast { volume: VOLUME })).reply == Ok(Outcome::Stepped { more: true }) {}
    let reap = Step::ReapOrphans { volume: VOLUME, inos: vec![file] };
    assert!(group.own(Command::Step(reap)).reply.is_ok());
    assert_eq!(count(&group, 1), 0);
    assert_consistent(&group);
}

#[test]
fn flattened_clone_is_independent_of_its_origin() {
    let mut group = Group::new();
    for nth in 0..1500 {
        let file = group.create(&nth.to_string()).ino;
        assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, nth), 100)])).is_ok());
    }
    let base = take(&mut group, VOLUME, "base");
    assert!(clone_of(&mut group, VOLUME, &base, CLONE).reply.is_ok());
    assert!(matches!(group.ask(Op::SettleClone), Err(Refusal::Invalid { .. })), "not a clone");
    for text in ["3", "4"] {
        assert!(on(&mut group, CLONE, Op::Unlink { parent: Ino::ROOT, name: name(text) }).reply.is_ok());
    }
    let own = take(&mut group, CLONE, "own");
    let file = find(&group, CLONE, "5").expect("it exists");
    assert!(on(&mut group, CLONE, commit(file, vec![piece(0, chunk(CLIENT, 9000), 100)])).reply.is_ok());
    let before = usage(&group, CLONE).live;

    // Interleave the first steps with changes and consistency checks.
    assert_eq!(on(&mut group, CLONE, Op::SettleClone).reply, Ok(Outcome::Done));
    assert_eq!(clone::settling(&group.records, 9), Ok(vec![CLONE]));
    for text in ["6", "1400"] {
        assert_eq!(group.own(Command::Step(Step::Settle { volume: CLONE })).reply, Ok(Outcome::Stepped { more: true }));
        let set = Op::Setattr {
            ino: find(&group, CLONE, text).expect("it exists"),
            set: SetAttr { mode: Some(0o600), ..SetAttr::default() },
        };
        assert!(on(&mut group, CLONE, set).reply.is_ok());
        assert_consistent(&group);
    }
    assert!(flatten(&mut group, CLONE) > 4);
    assert_consistent(&group);
    assert_eq!(clone::settling(&group.records, 9), Ok(vec![]));
    let after = usage(&group, CLONE);
    assert_eq!((after.live, after.cloned), (before, None));
    assert_eq!(count(&group, 7), 2, "each volume holds its own reference");

    while group.own(Command::Step(Step::DropVolume { volume: VOLUME })).reply == Ok(Outcome::Stepped { more: true }) {}
    assert_consistent(&group);
    assert_eq!((find(&group, CLONE, "3"), find(&group, CLONE, "5")), (None, Some(file)));
    // The clone's own snapshot still has the overwritten extent, which was inherited at the time.
    let at = Query::At { epoch: own.epoch, query: Box::new(Query::Map { ino: file, offset: 0, limit: 9 }) };
    let Ok(Answer::Map { extents, .. }) = ask(&group, CLONE, at) else { panic!("no map") };
    assert_eq!(extents, [piece(0, chunk(CLIENT, 5), 100)]);
    let gone = ask(&group, CLONE, Query::Snapshot { name: name("base") });
    assert_eq!(gone, Err(Refusal::NoSnapshot { name: "base".into() }));
    while snapshot::unfinished(&group.records, 9) != Ok(vec![]) {
        assert!(group.own(Command::Step(Step::FreePast { volume: CLONE })).reply.is_ok());
    }
    assert_consistent(&group);
}

#[test]
fn clone_depth_is_limited() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, 0), 100)])).is_ok());
    for depth in 1..=MAX_CLONE_DEPTH as u64 {
        let last = VolumeId(depth);
        let next = VolumeId(depth + 1);
        let taken = take(&mut group, last, &depth.to_string());
        assert_eq!(clone_of(&mut group, last, &taken, next).reply, Ok(Outcome::Done), "{depth}");
        assert!(on(&mut group, next, commit(file, vec![piece(depth * 100, chunk(CLIENT, depth), 100)])).reply.is_ok());
    }
    assert_consistent(&group);
    let last = VolumeId(MAX_CLONE_DEPTH as u64 + 1);
    let map = Query::Map { ino: file, offset: 0, limit: 100 };
    let Ok(Answer::Map { extents, .. }) = ask(&group, last, map.clone()) else { panic!("no map") };
    assert_eq!(extents.len(), MAX_CLONE_DEPTH + 1, "one extent from each layer");
    let taken = take(&mut group, last, "last");
    let deeper = clone_of(&mut group, last, &taken, VolumeId(99)).reply;
    assert!(matches!(deeper, Err(Refusal::Invalid { .. })), "{deeper:?}");
    // Flattening a clone in the middle shortens the chain for its descendants.
    flatten(&mut group, VolumeId(8));
    assert_consistent(&group);
    assert_eq!(clone_of(&mut group, last, &taken, VolumeId(99)).reply, Ok(Outcome::Done));
    let Ok(Answer::Map { extents: same, .. }) = ask(&group, VolumeId(99), map) else { panic!("no map") };
    assert_eq!(same, extents);
    assert_consistent(&group);
}

#[test]
fn clone_inherits_earlier_snapshots() {
    let mut group = Group::new();
    group.create("old");
    let first = take(&mut group, VOLUME, "first");
    group.create("new");
    let second = take(&mut group, VOLUME, "second");
    group.create("later");
    take(&mut group, VOLUME, "third");
    assert!(clone_of(&mut group, VOLUME, &second, CLONE).reply.is_ok());
    assert!(on(&mut group, CLONE, Op::Unlink { parent: Ino::ROOT, name: name("old") }).reply.is_ok());
    take(&mut group, CLONE, "again");
    let list = |after: Option<&str>, limit| {
        let query = Query::Snapshots { after: after.map(name), limit };
        let Ok(Answer::Snapshots { snapshots, end }) = ask(&group, CLONE, query) else { panic!("no list") };
        (snapshots.iter().map(|snapshot| snapshot.name.to_string()).collect::<Vec<_>>(), end)
    };
    assert_eq!(list(None, 9), (vec!["again".into(), "first".into(), "second".into()], true));
    assert_eq!(list(None, 2), (vec!["again".into(), "first".into()], false));
    assert_eq!(list(Some("first"), 2), (vec!["second".into()], true));

    let changed = |from: Epoch| {
        let query = Query::Changes { from, to: Epoch(0), start: bytes::Bytes::new() };
        let Ok(Answer::Changes { changes, .. }) = ask(&group, CLONE, query) else { panic!("no changes") };
        let mut names: Vec<String> = changes.names.iter().map(|changed| changed.name.to_string()).collect();
        names.sort();
        names
    };
    assert_eq!((changed(first.epoch), changed(second.epoch)), (vec!["new".into(), "old".into()], vec!["old".into()]));
    // Cloning an inherited snapshot makes a clone of the ancestor that took it.
    assert!(clone_of(&mut group, CLONE, &first, VolumeId(3)).reply.is_ok());
    assert_eq!(usage(&group, VolumeId(3)).cloned.map(|cloned| cloned.volume), Some(VOLUME));
    assert_eq!((find(&group, VolumeId(3), "new"), find(&group, VolumeId(3), "old").is_some()), (None, true));
}

#[test]
fn bytes_unique_to_a_snapshot_are_reported() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    let write = |group: &mut Group, counter, len| {
        assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, counter), len)])).is_ok());
    };
    write(&mut group, 1, 100);
    let first = take(&mut group, VOLUME, "first");
    let second = take(&mut group, VOLUME, "second");
    write(&mut group, 2, 1000);
    let third = take(&mut group, VOLUME, "third");
    write(&mut group, 3, 1000);
    let only = |snapshot: &Snapshot| match ask(
        &group,
        VOLUME,
        Query::OnlyIn { epoch: snapshot.epoch, start: bytes::Bytes::new() },
    ) {
        Ok(Answer::OnlyIn { bytes, next }) if next.is_empty() => bytes,
        other => panic!("{other:?}"),
    };
    // The first write is shared by two snapshots.
    assert_eq!([&first, &second, &third].map(only), [0, 0, 1000]);
    assert_eq!((usage(&group, VOLUME).kept_bytes, usage(&group, VOLUME).snapshots), (1100, 3));
    assert!(!usage(&group, VOLUME).is_over());
    assert!(group.own(Command::SetSoftLimits { volume: VOLUME, bytes: 999, inodes: 0 }).reply.is_ok());
    assert!(usage(&group, VOLUME).is_over());
}

#[test]
fn copy_range_reads_through_the_layers_of_the_source_volume() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    let target = group.create("b").ino;
    assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, 1), 100)])).is_ok());
    let base = take(&mut group, VOLUME, "base");
    assert!(clone_of(&mut group, VOLUME, &base, CLONE).reply.is_ok());
    let punch = Op::Allocate { ino: file, mode: AllocateMode::PunchHole, offset: 0, len: 100 };
    assert!(on(&mut group, CLONE, punch).reply.is_ok());
    let hole = take(&mut group, CLONE, "hole");
    let above = VolumeId(3);
    assert!(clone_of(&mut group, CLONE, &hole, above).reply.is_ok());
    for (source, extents) in [(above, vec![]), (VOLUME, vec![piece(0, chunk(CLIENT, 1), 100)])] {
        let copied = on(&mut group, CLONE, copy(source, file, 0, target, 0, 100)).reply;
        assert!(matches!(copied, Ok(Outcome::Copied { len: 100, .. })), "{copied:?}");
        assert_eq!(map(&group, CLONE, target), extents, "from volume {source}");
        assert_consistent(&group);
    }
}

#[test]
fn copy_range_over_its_inherited_source_is_short_and_resumable() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    let [first, second] = [1, 2].map(|counter| chunk(CLIENT, counter));
    assert!(group.ask(commit(file, vec![piece(0, first, 100), piece(100, second, 100)])).is_ok());
    let base = take(&mut group, VOLUME, "base");
    assert!(clone_of(&mut group, VOLUME, &base, CLONE).reply.is_ok());
    // The first piece overwrites the only reference to the second chunk, which is restored only at the end of the
    // command.
    for done in [0, 100] {
        let op = copy(VOLUME, file, done, file, 100 + done, 200 - done);
        let copied = on(&mut group, CLONE, op).reply;
        assert!(matches!(copied, Ok(Outcome::Copied { len: 100, .. })), "{copied:?}");
        assert_consistent(&group);
    }
    assert_eq!(map(&group, CLONE, file), [piece(0, first, 100), piece(100, first, 100), piece(200, second, 100)]);
    assert_eq!(group.map(file), [piece(0, first, 100), piece(100, second, 100)], "the origin is unchanged");
}

#[test]
fn clone_inherits_the_space_and_quota_of_its_origin() {
    let mut group = Group::new();
    assert!(group.own(Command::SetQuota { volume: VOLUME, max_bytes: 150, max_inodes: 0 }).reply.is_ok());
    let file = group.create("a").ino;
    assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, 1), 100)])).is_ok());
    let base = take(&mut group, VOLUME, "base");
    assert!(clone_of(&mut group, VOLUME, &base, CLONE).reply.is_ok());
    assert_eq!(machine::volume_list(&group.records), Ok(vec![(VOLUME, SPACE), (CLONE, SPACE)]));
    let more = |offset| commit(file, vec![piece(offset, chunk(CLIENT, offset), 51)]);
    assert_eq!(on(&mut group, CLONE, more(200)).reply, Err(Refusal::QuotaExceeded));
    assert!(on(&mut group, CLONE, more(99)).reply.is_ok(), "one byte is an overwrite");
    assert_eq!(usage(&group, CLONE).live.bytes, 150);
    assert_consistent(&group);
}

#[test]
fn chunk_search_finds_inherited_files_in_clones() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, 1), 100)])).is_ok());
    let base = take(&mut group, VOLUME, "base");
    assert!(clone_of(&mut group, VOLUME, &base, CLONE).reply.is_ok());
    let mut search = Search::new(&group.records, SPACE, [chunk(CLIENT, 1)].into()).expect("in-memory store");
    while search.step(&group.records, 3).expect("in-memory store") {}
    let found: Vec<_> = search.into_found().0.into_iter().map(|found| (found.volume, found.paths)).collect();
    assert_eq!(found, [(VOLUME, vec![b"/a".to_vec(), b"/.snapshot/base/a".to_vec()]), (CLONE, vec![b"/a".to_vec()])]);
}
