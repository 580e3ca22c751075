//! Snapshots: their cost, what they retain, and their permissions. `tests/model` checks their contents.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_core::entry::{Command, Cred};
use weft_core::ids::{ClientId, Epoch, Ino, SpaceId, VolumeId};
use weft_core::limits::ORPHAN_COUNT_BATCH;
use weft_core::machine::{self, Applied, ChunkState};
use weft_core::namespace::audit::Audit;
use weft_core::namespace::op::{Op, RenameMode, SetAttr};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Found, Query};
use weft_core::namespace::search::Search;
use weft_core::namespace::snapshot::{self, Schedule, Snapshot};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use crate::machine::group::{CLIENT, CountingView, Group, SPACE, VOLUME, chunk, commit, inline, name, piece};

fn take(text: &str) -> Op {
    Op::TakeSnapshot { name: name(text), id: 4711, also: Vec::new() }
}

fn taken(group: &mut Group, text: &str) -> Snapshot {
    match group.ask_on(take(text)).0 {
        Ok(Outcome::Snapshot(taken)) => *taken,
        other => panic!("{other:?}"),
    }
}

fn delete(group: &mut Group, text: &str) {
    assert_eq!(group.ask(Op::DropSnapshot { name: name(text) }), Ok(Outcome::Done));
}

/// Runs reclamation steps until none is left, and returns their number.
fn free(group: &mut Group) -> usize {
    for taken in 1..10_000 {
        let reply = group.own(Command::Step(Step::FreePast { volume: VOLUME })).reply;
        assert_consistent(group);
        match reply {
            Ok(Outcome::Stepped { more: true }) => {}
            Ok(Outcome::Stepped { more: false }) => return taken,
            other => panic!("{other:?}"),
        }
    }
    panic!("did not finish within the step limit")
}

/// Asserts that neither the recount nor the audit finds anything.
fn assert_consistent(group: &Group) {
    group.check();
    let mut audit = Audit::new(&group.records, None, 100).expect("in-memory store");
    while audit.step(&group.records, 500).expect("in-memory store") {}
    assert_eq!(audit.take_findings(), Vec::<String>::new());
}

fn at(group: &Group, snapshot: &Snapshot, query: Query) -> Result<Answer, Refusal> {
    group.query(Query::At { epoch: snapshot.epoch, query: Box::new(query) })
}

fn state(group: &Group, counter: u64) -> ChunkState {
    machine::chunk_state(&group.records, SPACE, chunk(CLIENT, counter)).expect("in-memory store")
}

fn reap(group: &mut Group) {
    let pending = machine::pending_steps(&group.records).expect("in-memory store");
    for (volume, ino) in pending.orphans {
        let reply = group.own(Command::Step(Step::ReapOrphans { volume, inos: vec![ino] })).reply;
        assert_eq!(reply, Ok(Outcome::Stepped { more: false }));
    }
}

/// The number of records that an entry wrote.
fn count(applied: &Applied) -> usize {
    assert!(applied.reply.is_ok(), "{:?}", applied.reply);
    applied.changes.len()
}

#[test]
fn snapshot_cost_is_independent_of_volume_size() {
    let mut group = Group::new();
    let of_nothing = group.once(take("nothing"));
    for nth in 0..500 {
        group.create(&nth.to_string());
    }
    let of_much = group.once(take("much"));
    // Snapshot, name index, snapshot summary, volume header; reply, session, clock.
    assert_eq!((count(&of_nothing), count(&of_much)), (7, 7));
    let bytes = |applied: &Applied| applied.changes.values().flatten().map(Bytes::len).sum::<usize>();
    assert!(bytes(&of_much) <= bytes(&of_nothing), "{} bytes, then {}", bytes(&of_nothing), bytes(&of_much));
    assert_consistent(&group);
}

/// The number of records that an entry wrote, and the size of their keys and values.
fn cost(applied: &Applied) -> (usize, usize) {
    let bytes = applied.changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
    (count(applied), bytes.sum())
}

/// The cost of each of a series of common operations.
fn everyday(group: &mut Group) -> Vec<(usize, usize)> {
    let parent = Ino::ROOT;
    let create = group.once(Op::Create { parent, name: name("a"), mode: 0o644, exclusive: true });
    let Ok(Outcome::Created { attr, .. }) = &create.reply else { panic!("{:?}", create.reply) };
    let ino = attr.ino;
    let all = [
        create,
        group.once(commit(ino, vec![inline(0, b"some bytes")])),
        group.once(commit(ino, vec![piece(100, chunk(CLIENT, group.seq), 50)])),
        group.once(Op::Setattr { ino, set: SetAttr { mode: Some(0o600), ..SetAttr::default() } }),
        group.once(Op::Unlink { parent, name: name("a") }),
    ];
    let reap = group.own(Command::Step(Step::ReapOrphans { volume: VOLUME, inos: vec![ino] }));
    all.iter().chain([&reap]).map(cost).collect()
}

#[test]
fn volume_without_snapshots_has_no_snapshot_overhead() {
    let mut group = Group::new();
    let before = everyday(&mut group);
    // Records of the volume, plus reply, session and clock:
    // - create: entry, inode, directory, header
    // - inline write: extent, inode, header
    // - chunk write: the same, and the reference count
    // - chmod: inode
    // - unlink: entry, directory, inode, orphan record
    // - reclaim: two extents, inode, three queue records, header, reference count, freed list; no reply or clock update
    let (records, bytes): (Vec<usize>, Vec<usize>) = before.iter().copied().unzip();
    assert_eq!(records, [4 + 3, 3 + 3, 4 + 3, 1 + 3, 4 + 3, 9], "the baseline record counts");
    // The size of the volume header with its key.
    let head = 9 + 58;
    assert_eq!(bytes, [548 + head, 429 + head, 485 + head, 363, 547, 196 + head]);
    let names = |group: &Group| {
        let tables = group.records.keys().map(|key| (key[0], if key[0] == 0x10 { key[9] } else { 0 }));
        tables.fold(BTreeMap::<(u8, u8), usize>::new(), |mut all, table| {
            *all.entry(table).or_default() += 1;
            all
        })
    };
    let kinds: Vec<(u8, u8)> = names(&group).into_keys().collect();

    let first = taken(&mut group, "first");
    assert_eq!(first.epoch, Epoch(1));
    let meanwhile = everyday(&mut group);
    // A new record adds a change marker. The first change to an existing one adds a marker and an old version.
    assert!(
        meanwhile.iter().zip(&before).all(|((now, _), (was, _))| *now <= 3 * was),
        "{meanwhile:?}, before {before:?}"
    );
    delete(&mut group, "first");
    free(&mut group);
    assert_eq!(everyday(&mut group), before, "the cost is back at the baseline");
    assert_eq!(names(&group).into_keys().collect::<Vec<_>>(), kinds, "no snapshot records are left");
    assert_consistent(&group);
}

#[test]
fn unlinked_open_files_are_excluded_from_the_first_snapshot() {
    let mut group = Group::new();
    let write = |group: &mut Group, text: &str| {
        let ino = group.create(text).ino;
        assert!(group.ask(commit(ino, vec![inline(0, b"ten bytes.")])).is_ok());
        ino
    };
    let unlink =
        |group: &mut Group, text| assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name(text) }).is_ok());
    write(&mut group, "first");
    write(&mut group, "kept");
    let open: Vec<Ino> = (0..2 * ORPHAN_COUNT_BATCH)
        .map(|_| {
            let ino = write(&mut group, "open");
            unlink(&mut group, "open");
            ino
        })
        .collect();
    // More orphans than one command can count.
    assert!(matches!(group.ask(take("a")), Err(Refusal::CutPending { .. })));
    assert_consistent(&group);
    // Meanwhile, orphans are added and reclaimed, both in the counted range and beyond it.
    unlink(&mut group, "first");
    for ino in [open[0], open[open.len() - 1]] {
        let reap = Step::ReapOrphans { volume: VOLUME, inos: vec![ino] };
        assert_eq!(group.own(Command::Step(reap)).reply, Ok(Outcome::Stepped { more: false }));
        assert_consistent(&group);
    }
    let snapshot = taken(&mut group, "a");
    assert_eq!((snapshot.inodes, snapshot.bytes), (2, 10), "the root and one file");
    reap(&mut group);
    assert_eq!(taken(&mut group, "b").bytes, 10);
    assert_consistent(&group);
}

#[test]
fn data_is_retained_until_its_last_snapshot_is_deleted() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    let versions = ["first", "second", "third", "fourth"];
    let mut snapshots = Vec::new();
    for (counter, text) in (1..).zip(versions) {
        assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, counter), 100)])).is_ok());
        snapshots.push(taken(&mut group, text));
    }
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("file") }).is_ok());
    reap(&mut group);
    assert_consistent(&group);
    let named =
        |group: &Group| (1..=4).filter(|n| matches!(state(group, *n), ChunkState::Named { .. })).collect::<Vec<_>>();
    assert_eq!(named(&group), [1, 2, 3, 4]);
    for (counter, snapshot) in (1..).zip(&snapshots) {
        let Ok(Answer::Map { extents, .. }) = at(&group, snapshot, Query::Map { ino: file, offset: 0, limit: 10 })
        else {
            panic!("no map")
        };
        assert_eq!(extents, [piece(0, chunk(CLIENT, counter), 100)]);
    }
    // A chunk search still finds the deleted file.
    let mut search = Search::new(&group.records, SPACE, [chunk(CLIENT, 2)].into()).expect("in-memory store");
    while search.step(&group.records, 3).expect("in-memory store") {}
    assert_eq!(search.into_found().0.iter().map(|found| found.ino).collect::<Vec<_>>(), [file]);

    delete(&mut group, "second");
    assert_eq!(
        at(&group, &snapshots[1], Query::Getattr { ino: file }),
        Err(Refusal::NoSnapshot { name: "number 2".into() })
    );
    assert_eq!(named(&group), [1, 2, 3, 4], "reclamation needs background steps");
    free(&mut group);
    assert_eq!(named(&group), [1, 3, 4]);
    // Delete the newest, then the oldest, then the last one.
    for (text, left) in [("fourth", vec![1, 3]), ("first", vec![3]), ("third", vec![])] {
        delete(&mut group, text);
        free(&mut group);
        assert_eq!(named(&group), left, "after {text}");
    }
    assert_eq!(snapshot::unfinished(&group.records, 10), Ok(vec![]));
}

#[test]
fn cost_per_snapshot_stays_constant_with_thousands_of_them() {
    const MANY: u64 = 3000;
    let mut group = Group::new();
    let file = group.create("file").ino;
    let mut snapshots = Vec::new();
    for nth in 0..MANY {
        assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, nth), 100)])).is_ok());
        let applied = group.once(take(&format!("{nth:04}")));
        assert_eq!(count(&applied), 7);
        let Ok(Outcome::Snapshot(taken)) = applied.reply else { panic!("no snapshot") };
        snapshots.push(*taken);
    }
    // The file has one version per snapshot.
    for nth in [0, MANY / 2, MANY - 1] {
        let records = CountingView::new(&group.records);
        let map = Box::new(Query::Map { ino: file, offset: 0, limit: 9 });
        let query = Query::At { epoch: snapshots[nth as usize].epoch, query: map };
        let answer = machine::query(&records, VOLUME, ClientId(0), &Cred::root(), &query);
        let Ok(Ok(Answer::Map { extents, .. })) = answer else { panic!("{answer:?}") };
        assert_eq!(extents, [piece(0, chunk(CLIENT, nth), 100)]);
        assert!(records.count() < 200, "{} records read", records.count());
    }
    let gone = 1000..1100;
    gone.clone().for_each(|nth| delete(&mut group, &format!("{nth:04}")));
    while group.own(Command::Step(Step::FreePast { volume: VOLUME })).reply == Ok(Outcome::Stepped { more: true }) {}
    for nth in 0..MANY {
        assert_eq!(matches!(state(&group, nth), ChunkState::Freed { .. }), gone.contains(&nth), "chunk {nth}");
    }
    assert_eq!(list(&group).len(), 2900);
    assert_consistent(&group);
}

#[test]
fn snapshot_deletion_reclaims_many_changes_in_bounded_steps() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    for first in [0, 500, 1000] {
        let extents = (first..first + 500).map(|nth| piece(nth * 100, chunk(CLIENT, nth), 100)).collect();
        assert!(group.ask(commit(file, extents)).is_ok());
    }
    taken(&mut group, "before");
    taken(&mut group, "again");
    let truncate = Op::Truncate { ino: file, size: 0, set: SetAttr::default(), opened: true };
    assert!(group.ask_on(truncate).0.is_ok());
    let pending = machine::pending_steps(&group.records).expect("in-memory store");
    assert_eq!(pending.cuts, [(VOLUME, file)]);
    while group.own(Command::Step(Step::FinishCut { volume: VOLUME, ino: file })).reply
        == Ok(Outcome::Stepped { more: true })
    {}
    assert_consistent(&group);
    assert!((0..1500).all(|counter| matches!(state(&group, counter), ChunkState::Named { .. })));
    // Delete the older snapshot while the newer one is being reclaimed.
    delete(&mut group, "again");
    let step = || Command::Step(Step::FreePast { volume: VOLUME });
    assert_eq!(group.own(step()).reply, Ok(Outcome::Stepped { more: true }));
    delete(&mut group, "before");
    let steps = free(&mut group);
    assert!(steps >= 1500 / 256, "{steps}");
    assert!((0..1500).all(|counter| matches!(state(&group, counter), ChunkState::Freed { .. })));
}

#[test]
fn snapshot_does_not_retain_data_deleted_before_it() {
    let mut group = Group::new();
    let gone = group.create("gone").ino;
    let cut = group.create("cut").ino;
    assert!(group.ask(commit(gone, vec![piece(0, chunk(CLIENT, 9000), 100)])).is_ok());
    for first in [0, 500] {
        let extents = (first..first + 500).map(|nth| piece(nth * 100, chunk(CLIENT, nth), 100)).collect();
        assert!(group.ask(commit(cut, extents)).is_ok());
    }
    taken(&mut group, "old");
    assert!(group.ask(commit(gone, vec![piece(0, chunk(CLIENT, 9001), 100)])).is_ok());
    assert!(group.ask(commit(cut, vec![piece(500_000, chunk(CLIENT, 9002), 100)])).is_ok());
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("gone") }).is_ok());
    let truncate = Op::Truncate { ino: cut, size: 10, set: SetAttr::default(), opened: true };
    assert!(group.ask(truncate).is_ok());
    taken(&mut group, "new");
    reap(&mut group);
    while group.own(Command::Step(Step::FinishCut { volume: VOLUME, ino: cut })).reply
        == Ok(Outcome::Stepped { more: true })
    {}
    assert_consistent(&group);
    for (counter, free) in [(9000, false), (9001, true), (9002, true), (0, false), (999, false)] {
        assert_eq!(matches!(state(&group, counter), ChunkState::Freed { .. }), free, "chunk {counter}");
    }
}

#[test]
fn snapshot_does_not_retain_data_that_is_reclaimed_in_several_steps() {
    let mut group = Group::new();
    let gone = group.create("gone").ino;
    let cut = group.create("cut").ino;
    taken(&mut group, "old");
    for (file, first) in [(gone, 0), (gone, 500), (gone, 1000), (cut, 1500), (cut, 2000), (cut, 2500)] {
        let extents = (first..first + 500).map(|nth| piece(nth * 100, chunk(CLIENT, nth), 100)).collect();
        assert!(group.ask(commit(file, extents)).is_ok());
    }
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("gone") }).is_ok());
    assert!(group.ask(Op::Truncate { ino: cut, size: 0, set: SetAttr::default(), opened: true }).is_ok());
    taken(&mut group, "new");
    for step in [Step::ReapOrphans { volume: VOLUME, inos: vec![gone] }, Step::FinishCut { volume: VOLUME, ino: cut }] {
        for more in [true, false] {
            assert_eq!(group.own(Command::Step(step.clone())).reply, Ok(Outcome::Stepped { more }));
            assert_consistent(&group);
        }
    }
    let held = (0..3000).filter(|counter| !matches!(state(&group, *counter), ChunkState::Freed { .. }));
    assert_eq!(held.count(), 0);
}

#[test]
fn multi_volume_snapshot_is_atomic() {
    let other = VolumeId(2);
    let elsewhere = VolumeId(3);
    let mut group = Group::new();
    group.attach(other, SPACE);
    group.attach(elsewhere, SpaceId(9));
    let op = Op::TakeSnapshot { name: name("cut"), id: 5, also: vec![other, elsewhere, VOLUME] };
    let Ok(Outcome::Snapshot(own)) = group.ask(op.clone()) else { panic!("no snapshot") };
    for volume in [VOLUME, other, elsewhere] {
        let found =
            machine::query(&group.records, volume, ClientId(0), &Cred::root(), &Query::Snapshot { name: name("cut") });
        let Ok(Ok(Answer::Snapshots { snapshots, end: true })) = found else { panic!("{found:?}") };
        assert_eq!(snapshots, [Snapshot { inodes: 1, ..(*own).clone() }]);
    }
    assert_eq!(group.ask(op), Err(Refusal::SnapshotExists { name: "cut".into() }));
    let lost = Op::TakeSnapshot { name: name("b"), id: 5, also: vec![VolumeId(99)] };
    assert!(matches!(group.ask(lost), Err(Refusal::NoVolume { .. })));
    assert_eq!(list(&group), ["cut"], "all volumes or none");
    assert_consistent(&group);
}

fn list(group: &Group) -> Vec<String> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let Ok(Answer::Snapshots { snapshots, end }) = group.query(Query::Snapshots { after, limit: 2 }) else {
            panic!("no list")
        };
        after = snapshots.last().map(|last| last.name.clone());
        found.extend(snapshots.iter().map(|snapshot| snapshot.name.to_string()));
        if end {
            return found;
        }
    }
}

#[test]
fn only_the_root_owner_takes_protects_and_deletes_snapshots() {
    let mut group = Group::new();
    let as_user = |group: &mut Group, uid: u32, op: Op| {
        group.seq += 1;
        let mut caller = group.caller(group.seq);
        caller.cred = Cred { uid, gid: uid, ..Cred::default() };
        let entry = group.request(caller, op);
        group.apply(&entry).reply
    };
    assert_eq!(as_user(&mut group, 1000, take("a")), Err(Refusal::NotPermitted));
    let give = Op::Setattr { ino: Ino::ROOT, set: SetAttr { uid: Some(1000), ..SetAttr::default() } };
    assert!(group.ask(give).is_ok());
    for text in ["b", "a", "ab", "c", "aa"] {
        assert!(as_user(&mut group, 1000, take(text)).is_ok());
    }
    assert_eq!(list(&group), ["a", "aa", "ab", "b", "c"]);
    let may_take = |uid: u32, also: VolumeId| {
        let cred = Cred { uid, gid: uid, ..Cred::default() };
        snapshot::may_take(&group.records, &cred, &BTreeSet::from([VOLUME, also]))
    };
    assert_eq!([0, 1000, 1001].map(|uid| may_take(uid, VOLUME)), [Ok(true), Ok(true), Ok(false)]);
    assert_eq!(may_take(0, VolumeId(99)), Ok(false), "there is no such volume");
    let protect = |on| Op::ProtectSnapshot { name: name("ab"), on };
    assert_eq!(as_user(&mut group, 1001, protect(true)), Err(Refusal::NotPermitted));
    assert_eq!(as_user(&mut group, 1000, protect(true)), Ok(Outcome::Done));
    let drop = || Op::DropSnapshot { name: name("ab") };
    assert!(matches!(as_user(&mut group, 1000, drop()), Err(Refusal::InUse { .. })));
    assert_eq!(as_user(&mut group, 1000, protect(false)), Ok(Outcome::Done));
    assert_eq!(as_user(&mut group, 1001, drop()), Err(Refusal::NotPermitted));
    assert_eq!(as_user(&mut group, 1000, drop()), Ok(Outcome::Done));
    assert_eq!(as_user(&mut group, 1000, drop()), Err(Refusal::NoSnapshot { name: "ab".into() }));
    // The name can be reused at once.
    assert!(as_user(&mut group, 1000, take("ab")).is_ok());
    free(&mut group);
    assert_eq!(list(&group), ["a", "aa", "ab", "b", "c"]);
}

#[test]
fn snapshot_waits_for_write_leases() {
    let mut group = Group::new();
    let mkdir = Op::Mkdir { parent: Ino::ROOT, name: name("dir"), mode: 0o755 };
    let Ok(Outcome::Created { attr: dir, .. }) = group.ask(mkdir) else { panic!("no directory") };
    assert!(matches!(group.ask(Op::Lease { dir: dir.ino, numbers: 1 }), Ok(Outcome::Leased { .. })));
    let seq = group.seq + 1;
    assert_eq!(group.ask(take("a")), Err(Refusal::Leased { volume: VOLUME, dir: dir.ino }));
    assert!(group.own(Command::Revoke { volume: VOLUME, dir: dir.ino, client: CLIENT }).reply.is_ok());
    // A retry of the same request succeeds.
    let entry = group.request(group.caller(seq), take("a"));
    assert!(matches!(group.apply(&entry).reply, Ok(Outcome::Snapshot(_))));
}

#[test]
fn snapshots_are_immutable_and_reject_write_access() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    let snapshot = taken(&mut group, "a");
    assert!(group.ask(Op::Setattr { ino: file, set: SetAttr { mode: Some(0), ..SetAttr::default() } }).is_ok());
    let found = at(&group, &snapshot, Query::Lookup { parent: Ino::ROOT, name: name("file") });
    assert!(matches!(found, Ok(Answer::Found(Found::Inode(attr))) if attr.mode == 0o644));
    let open = |write| Query::Open { ino: file, read: true, write };
    assert!(at(&group, &snapshot, open(false)).is_ok());
    assert_eq!(at(&group, &snapshot, open(true)), Err(Refusal::ReadOnly));
    assert_eq!(at(&group, &snapshot, Query::Access { ino: file, mask: 2 }), Err(Refusal::ReadOnly));
    let within = Query::At { epoch: snapshot.epoch, query: Box::new(Query::Statfs) };
    assert!(matches!(at(&group, &snapshot, within), Err(Refusal::Invalid { .. })));
    // Epochs without a snapshot.
    for epoch in [0, 2, u64::MAX] {
        let query = Query::At { epoch: Epoch(epoch), query: Box::new(Query::Statfs) };
        assert_eq!(group.query(query), Err(Refusal::NoSnapshot { name: format!("number {epoch}") }));
    }
}

#[test]
fn schedule_takes_and_expires_only_scheduled_snapshots() {
    let mut group = Group::new();
    let hour = |nth: u64| Timestamp { secs: 1_766_000_000 + nth as i64 * 3600, nanos: 0 };
    taken(&mut group, "by-hand");
    let schedule = Schedule { hourly: 2, ..Schedule::default() };
    assert_eq!(group.ask(Op::ScheduleSnapshots { schedule }), Ok(Outcome::Done));
    assert_eq!(group.query(Query::Schedule), Ok(Answer::Schedule(schedule)));
    let keep = |group: &mut Group, now: Timestamp| {
        group.time = now.secs as u64 * 1_000_000_000;
        for (volume, due) in snapshot::due(&group.records, now).expect("in-memory store") {
            assert_eq!(volume, VOLUME);
            let take = due.take.map(|name| Op::TakeSnapshot { name, id: 1, also: Vec::new() });
            for op in take.into_iter().chain(due.delete.into_iter().map(|name| Op::DropSnapshot { name })) {
                assert!(group.own(Command::Op { volume, op }).reply.is_ok());
            }
        }
    };
    for nth in 0..6 {
        keep(&mut group, hour(nth));
        keep(&mut group, hour(nth).after(std::time::Duration::from_secs(600)));
    }
    assert_eq!(list(&group), ["auto-2025-12-17T2333Z", "auto-2025-12-18T0033Z", "by-hand"]);
    assert_eq!(group.ask(Op::ScheduleSnapshots { schedule: Schedule::default() }), Ok(Outcome::Done));
    keep(&mut group, hour(20));
    assert_eq!(list(&group).len(), 3);
    free(&mut group);
}

/// A complete diff: the changed names, the changed inodes, the number of pages, and the number of records read.
fn changes(group: &Group, from: &Snapshot, to: Epoch) -> (Vec<String>, Vec<Ino>, usize, usize) {
    let records = CountingView::new(&group.records);
    let mut names = Vec::new();
    let mut inodes = Vec::new();
    let mut start = Bytes::new();
    for answers in 1.. {
        let query = Query::Changes { from: from.epoch, to, start };
        let answer = machine::query(&records, VOLUME, ClientId(0), &Cred::root(), &query);
        let Ok(Ok(Answer::Changes { changes, next })) = answer else { panic!("{answer:?}") };
        names.extend(changes.names.iter().map(|changed| changed.name.to_string()));
        assert!(changes.names.is_empty() || inodes.is_empty() || to == Epoch(0), "names must precede inodes");
        inodes.extend(changes.inodes.iter().map(|changed| changed.is.ino));
        if next.is_empty() {
            return (names, inodes, answers, records.count());
        }
        start = next;
    }
    unreachable!("the last page ends the loop")
}

#[test]
fn diff_reads_only_changed_records() {
    let mut group = Group::new();
    let files: Vec<Ino> = (0..500).map(|nth| group.create(&nth.to_string()).ino).collect();
    let first = taken(&mut group, "first");
    for offset in [0, 100_000] {
        group.scatter(files[3], offset, 500, 10);
    }
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("7") }).is_ok());
    let second = taken(&mut group, "second");
    group.create("new");

    let (names, inodes, answers, read) = changes(&group, &first, second.epoch);
    assert_eq!((names, inodes, answers), (vec!["7".into()], vec![Ino::ROOT, files[3]], 1));
    assert!(read < 50, "{read} records read");
    let (names, inodes, ..) = changes(&group, &second, Epoch(0));
    assert_eq!((names, inodes), (vec!["new".into()], vec![Ino::ROOT]));
    assert_eq!(changes(&group, &second, second.epoch).0, Vec::<String>::new());

    // More than one page.
    for nth in 0..1500 {
        group.create(&format!("more{nth}"));
    }
    let (names, inodes, answers, _) = changes(&group, &first, Epoch(0));
    // Against the current state, names are reported twice, because they may change between pages.
    assert!(answers > 1 && names.len() == 2 * 1502, "{answers} answers, {} names", names.len());
    // The root changed in two epochs.
    assert_eq!(inodes, [Ino::ROOT, files[3], Ino::ROOT]);

    let ask = |group: &Group, from: &Snapshot, to| {
        group.query(Query::Changes { from: from.epoch, to, start: Bytes::new() }).expect_err("the diff fails")
    };
    assert!(matches!(ask(&group, &second, first.epoch), Refusal::Invalid { .. }));
    let mkdir = Op::Mkdir { parent: Ino::ROOT, name: name("dir"), mode: 0o755 };
    let Ok(Outcome::Created { attr: dir, .. }) = group.ask(mkdir) else { panic!("no directory") };
    assert!(matches!(group.ask(Op::Lease { dir: dir.ino, numbers: 1 }), Ok(Outcome::Leased { .. })));
    // The current state includes acknowledged write-backs.
    assert_eq!(ask(&group, &first, Epoch(0)), Refusal::Leased { volume: VOLUME, dir: dir.ino });
    assert!(group.query(Query::Changes { from: first.epoch, to: second.epoch, start: Bytes::new() }).is_ok());
    let nobody = Cred { uid: 1000, gid: 1000, ..Cred::default() };
    let query = Query::Changes { from: first.epoch, to: second.epoch, start: Bytes::new() };
    let answer = machine::query(&group.records, VOLUME, ClientId(0), &nobody, &query);
    assert_eq!(answer, Ok(Err(Refusal::NotPermitted)));
}

#[test]
fn file_replaced_during_a_paginated_diff_is_reported() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    let snapshot = taken(&mut group, "snapshot");
    group.scatter(file, 0, 500, 1);
    for nth in 0..1500 {
        group.create(&format!("more{nth}"));
    }
    let mut reported = false;
    let mut start = Bytes::new();
    for answers in 0.. {
        let answer = group.query(Query::Changes { from: snapshot.epoch, to: Epoch(0), start });
        let Ok(Answer::Changes { changes, next }) = answer else { panic!("{answer:?}") };
        reported |= changes.names.iter().any(|changed| changed.name == name("file"));
        reported |= changes.inodes.iter().any(|changed| changed.is.ino == file);
        if answers == 0 {
            assert!(!reported && !next.is_empty(), "its entry is unchanged, and inodes come on a later page");
            let rename = Op::Rename {
                parent: Ino::ROOT,
                name: name("more7"),
                new_parent: Ino::ROOT,
                new_name: name("file"),
                mode: RenameMode::Replace,
            };
            assert!(group.ask(rename).is_ok());
        }
        if next.is_empty() {
            break;
        }
        start = next;
    }
    assert!(reported);
}

#[test]
fn deleting_a_volume_deletes_its_snapshots() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    for counter in 0..5 {
        assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, counter), 100)])).is_ok());
        taken(&mut group, &counter.to_string());
    }
    delete(&mut group, "3");
    while group.own(Command::Step(Step::DropVolume { volume: VOLUME })).reply == Ok(Outcome::Stepped { more: true }) {
        assert_consistent(&group);
    }
    assert_eq!(snapshot::unfinished(&group.records, 10), Ok(vec![]));
    assert!(group.records.keys().all(|key| key[0] != 0x10));
    assert!((0..5).all(|counter| matches!(state(&group, counter), ChunkState::Freed { .. })));
    // A delayed step does nothing.
    let late = group.own(Command::Step(Step::FreePast { volume: VOLUME }));
    assert_eq!(late.reply, Ok(Outcome::Stepped { more: false }));
}
