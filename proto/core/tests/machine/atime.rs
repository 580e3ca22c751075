//! Access times: when a read updates them, and that the update has no other effect.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_core::entry::{Caller, Command};
use weft_core::ids::{ClientId, Ino, VolumeId};
use weft_core::limits::MAX_ACCESSES;
use weft_core::mirror;
use weft_core::namespace::atime::Access;
use weft_core::namespace::inode::Attr;
use weft_core::namespace::op::{Op, RenameMode, SetAttr, SetTime};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use crate::machine::clones::{ask, clone_of, on, take};
use crate::machine::group::{Group, VOLUME, commit, inline, name};

const DAY_NS: u64 = 24 * 60 * 60 * 1_000_000_000;

/// A read at the current time that is not yet reported.
fn read(group: &mut Group, ino: Ino) -> Access {
    group.time += 1;
    Access { ino, was: group.attr(ino).atime, time: Timestamp::from_nanos(group.time) }
}

fn report(read: Access) -> Op {
    Op::Accessed { reads: vec![read] }
}

/// Reports a read and returns whether the atime was updated. Asserts that no other attribute changed.
fn moves(group: &mut Group, read: Access) -> bool {
    let before = group.attr(read.ino);
    assert_eq!(group.ask(report(read)), Ok(Outcome::Done));
    let after = group.attr(read.ino);
    assert!(after == before || after == Attr { atime: read.time, ..before }, "{after:?}");
    after.atime == read.time
}

fn moves_now(group: &mut Group, ino: Ino) -> bool {
    let read = read(group, ino);
    moves(group, read)
}

fn set(ino: Ino, set: SetAttr) -> Op {
    Op::Setattr { ino, set }
}

fn chmod(ino: Ino, mode: u16) -> Op {
    set(ino, SetAttr { mode: Some(mode), ..SetAttr::default() })
}

/// Two files: one in a volume that never had a snapshot, and one in a snapshot.
fn both() -> [(Group, Ino); 2] {
    [false, true].map(|seen| {
        let mut group = Group::new();
        let file = group.create("f").ino;
        if seen {
            take(&mut group, VOLUME, "then");
        }
        (group, file)
    })
}

fn atime_records(records: &BTreeMap<Bytes, Bytes>) -> usize {
    records.keys().filter(|key| key[0] == 0x23).count()
}

#[test]
fn read_updates_atime_once_per_change_and_once_a_day() {
    for (mut group, file) in both() {
        let rename = Op::Rename {
            parent: Ino::ROOT,
            name: name("f"),
            new_parent: Ino::ROOT,
            new_name: name("g"),
            mode: RenameMode::Replace,
        };
        assert!(moves_now(&mut group, file) && moves_now(&mut group, Ino::ROOT));
        for change in [commit(file, vec![inline(0, b"x")]), chmod(file, 0o600), rename] {
            assert!(!moves_now(&mut group, file));
            let atimes = |group: &Group| [file, Ino::ROOT].map(|ino| group.attr(ino).atime);
            let before = atimes(&group);
            assert!(group.ask(change).is_ok());
            assert_eq!(atimes(&group), before, "a change preserves atimes");
            assert!(moves_now(&mut group, file));
        }
        group.time += DAY_NS - 100;
        assert!(!moves_now(&mut group, file));
        group.time += 100;
        assert!(moves_now(&mut group, file));
        group.check();
    }
}

#[test]
fn late_report_applies_unless_atime_was_set_since() {
    for (mut group, file) in both() {
        let late = read(&mut group, file);
        assert!(group.ask(chmod(file, 0o600)).is_ok());
        assert!(moves(&mut group, late));

        let late = read(&mut group, file);
        let then = Timestamp::from_nanos(5);
        assert!(group.ask(set(file, SetAttr { atime: Some(SetTime::To(then)), ..SetAttr::default() })).is_ok());
        assert!(!moves(&mut group, late));
        assert_eq!(group.attr(file).atime, then);

        // A lease holder may not have seen the atime that another client reported.
        let unaware = Access { was: Timestamp::from_nanos(4), ..read(&mut group, file) };
        assert!(moves(&mut group, unaware));

        // Simulate a clock that has not advanced.
        let atime = Some(SetTime::To(Timestamp::default()));
        let ctime = Some(SetTime::To(group.attr(file).ctime));
        assert!(group.ask(set(file, SetAttr { atime, ctime, ..SetAttr::default() })).is_ok());
        assert_eq!(group.attr(file).atime, Timestamp::default());
    }
}

#[test]
fn atime_update_needs_read_permission_and_cannot_go_back_or_into_the_future() {
    let mut group = Group::new();
    let file = group.create("f").ino;
    let early = Access { time: Timestamp::from_nanos(1), ..read(&mut group, file) };
    assert!(!moves(&mut group, early));
    for (mode, may) in [(0o600, false), (0o602, false), (0o604, true), (0o601, true)] {
        assert!(group.ask(chmod(file, mode)).is_ok());
        let ahead = Access { time: Timestamp { secs: 1 << 40, nanos: 0 }, ..read(&mut group, file) };
        let gone = Access { ino: Ino(999), ..ahead };
        assert_eq!(group.as_user(1000, &[1000], Op::Accessed { reads: vec![gone, ahead] }), Ok(Outcome::Done));
        assert_eq!(group.attr(file).atime, if may { Timestamp::from_nanos(group.time) } else { ahead.was }, "{mode:o}");
    }
    let many = Op::Accessed { reads: vec![early; MAX_ACCESSES + 1] };
    assert!(matches!(group.ask(many), Err(Refusal::TooLarge { .. })));
}

#[test]
fn leases_do_not_block_atime_updates() {
    let mut group = Group::new();
    let other = ClientId(78);
    let made = group.ask(Op::Mkdir { parent: Ino::ROOT, name: name("d"), mode: 0o755 });
    let Ok(Outcome::Created { attr: Attr { ino: dir, .. }, .. }) = made else { panic!("{made:?}") };
    group.open(other);
    for (seq, lease) in [(1, Op::Share { dirs: vec![dir] }), (2, Op::Lease { dir, numbers: 8 })] {
        let entry = group.request(Caller { client: other, ..group.caller(seq) }, lease);
        assert!(group.apply(&entry).reply.is_ok());
        assert!(matches!(group.ask(chmod(dir, 0o700)), Err(Refusal::Leased { .. })));
        group.time += DAY_NS;
        assert!(moves_now(&mut group, dir));
    }
}

#[test]
fn atime_updates_do_not_affect_snapshots_clones_or_mirrors() {
    const CLONE: VolumeId = VolumeId(2);
    let mut group = Group::new();
    let made = group.create("f");
    let file = made.ino;
    let getattr = Query::Getattr { ino: made.ino };
    let snapshot = take(&mut group, VOLUME, "then");
    assert!(clone_of(&mut group, VOLUME, &snapshot, CLONE).reply.is_ok());
    let of_volumes = |group: &Group| -> Vec<(Bytes, Bytes)> {
        group.records.clone().into_iter().filter(|(key, _)| key[0] == 0x10).collect()
    };
    let before = of_volumes(&group);

    assert!(moves_now(&mut group, file));
    let at = Query::At { epoch: snapshot.epoch, query: Box::new(getattr.clone()) };
    assert_eq!(group.query(at), Ok(Answer::Attr(made.clone())));
    assert_eq!(ask(&group, CLONE, getattr.clone()), Ok(Answer::Attr(Attr { volume: CLONE, ..made.clone() })));
    assert_eq!(mirror::step::changed(&group.records, VOLUME, snapshot.id), Ok(false));

    let in_clone = Access { was: made.atime, ..read(&mut group, file) };
    assert_eq!(on(&mut group, CLONE, report(in_clone)).reply, Ok(Outcome::Done));
    assert_eq!(ask(&group, CLONE, getattr), Ok(Answer::Attr(Attr { volume: CLONE, atime: in_clone.time, ..made })));
    assert_ne!(group.attr(file).atime, in_clone.time);
    assert_eq!((of_volumes(&group), atime_records(&group.records)), (before, 2));

    // Atime records are removed with their inode or volume.
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("f") }).is_ok());
    assert!(group.own(Command::Step(Step::ReapOrphans { volume: VOLUME, inos: vec![file] })).reply.is_ok());
    assert_eq!(atime_records(&group.records), 1);
    while group.own(Command::Step(Step::DropVolume { volume: CLONE })).reply == Ok(Outcome::Stepped { more: true }) {}
    assert_eq!(atime_records(&group.records), 0);
    group.check();
}
