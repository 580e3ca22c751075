//! Deleting volumes.

use weft_core::entry::Command;
use weft_core::ids::{ClientId, Ino, SpaceId, VolumeId};
use weft_core::limits::{MAX_CHANGES, MAX_PENDING};
use weft_core::machine;
use weft_core::namespace::audit::Audit;
use weft_core::namespace::garbage::{freed, garbage};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::step::Step;
use weft_core::namespace::volume::AttachVolume;
use weft_core::refusal::Refusal;

use crate::machine::group::{CLIENT, Group, SPACE, VOLUME, chunk, commit, name, piece};

const OTHER: VolumeId = VolumeId(2);

/// Asserts that neither the recount nor the audit finds anything.
fn assert_consistent(group: &Group) {
    group.check();
    let mut audit = Audit::new(&group.records, None, 100).expect("in-memory store");
    while audit.step(&group.records, 500).expect("in-memory store") {}
    assert_eq!(audit.take_findings(), Vec::<String>::new());
}

#[test]
fn volume_deletion_is_consistent_after_every_step_and_permanent() {
    let mut group = Group::new();
    group.attach(OTHER, SPACE);
    let empty = group.records.len();
    let file = group.create("file").ino;
    let gone = group.create("gone").ino;
    for nth in 0..3000u64 {
        let extent = piece(nth * 100, chunk(CLIENT, nth / 2), 100);
        assert!(group.ask(commit(file, vec![extent])).is_ok());
    }
    assert!(group.ask(commit(gone, vec![piece(0, chunk(CLIENT, 7), 100)])).is_ok());
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("gone") }).is_ok());

    let step = || Command::Step(Step::DropVolume { volume: VOLUME });
    let mut steps = 0;
    loop {
        let reply = group.own(step()).reply;
        assert_consistent(&group);
        steps += 1;
        // The volume is invisible from the first step on.
        let refused = Err(Refusal::NoVolume { what: VOLUME.to_string() });
        assert_eq!(group.query(Query::Statfs), refused.clone().map(|()| Answer::Done));
        assert_eq!(group.ask(Op::Rmdir { parent: file, name: name("a") }), refused.map(|()| Outcome::Done));
        match reply {
            Ok(Outcome::Stepped { more: true }) => {}
            Ok(Outcome::Stepped { more: false }) => break,
            other => panic!("{other:?}"),
        }
    }
    assert!(steps > 3, "expected more than 3 bounded steps, got {steps}");
    let freed = machine::freed_chunks(&group.records, SPACE, None, 10_000).expect("in-memory store");
    assert_eq!(freed.len(), 1500);
    let before = group.records.clone();
    assert_eq!(group.own(step()).reply, Ok(Outcome::Stepped { more: false }), "deletion is idempotent");
    assert_eq!(group.records, before);
    let again = AttachVolume { volume: VOLUME, space: SPACE, mode: 0o755, uid: 0, gid: 0 };
    let reply = group.own(Command::AttachVolume(again)).reply;
    assert!(matches!(reply, Err(Refusal::NoVolume { .. })), "a delayed creation must not restore it: {reply:?}");
    assert_eq!(machine::volume_list(&group.records), Ok(vec![(OTHER, SPACE)]), "the other volume remains");
    let left = group.records.keys().filter(|key| key[0] == 0x10).count();
    assert_eq!(left, 1, "the root of the other volume; there were {empty} records before");
}

fn drop_volume(group: &mut Group, volume: VolumeId) -> usize {
    for taken in 1..10_000 {
        let applied = group.own(Command::Step(Step::DropVolume { volume }));
        assert!(applied.changes.len() <= MAX_CHANGES);
        if applied.reply == Ok(Outcome::Stepped { more: false }) {
            return taken;
        }
    }
    panic!("did not finish within the step limit")
}

#[test]
fn chunks_of_a_deleted_space_are_garbage_even_with_an_open_session() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    let named = chunk(CLIENT, 1);
    let stored = chunk(CLIENT, 2);
    let foreign = chunk(ClientId(4711), 1);
    assert!(group.ask(commit(file, vec![piece(0, named, 100)])).is_ok());
    let all = [named, stored, foreign];
    let found = |group: &Group| garbage(&group.records, SPACE, &all).expect("in-memory store");
    assert_eq!(found(&group), []);
    // Chunks stay referenced until their extents are removed.
    assert!(group.own(Command::Step(Step::DropVolume { volume: VOLUME })).reply.is_ok());
    assert_eq!(found(&group), []);
    drop_volume(&mut group, VOLUME);
    assert_eq!(found(&group), all, "the session is open, but no volume is left to reference them");
    assert_eq!(garbage(&group.records, SpaceId(99), &all), Ok(vec![]), "unknown space");
    let forget = Step::ForgetFreed { space: SPACE, chunks: all.to_vec() };
    assert!(freed(&group.records, None, 10).expect("in-memory store").iter().all(|freed| freed.ended));
    assert!(group.own(Command::Step(forget)).reply.is_ok());
    assert_eq!(freed(&group.records, None, 10), Ok(vec![]));
    // The space cannot be reused, because its chunks may already be deleted.
    let late = AttachVolume { volume: OTHER, space: SPACE, mode: 0o755, uid: 0, gid: 0 };
    let reply = group.own(Command::AttachVolume(late)).reply;
    assert!(matches!(reply, Err(Refusal::NoVolume { .. })), "{reply:?}");
    // Other spaces of the group are unaffected.
    group.attach(OTHER, SpaceId(2));
    assert_eq!(garbage(&group.records, SpaceId(2), &all), Ok(vec![]));
}

/// The shape of the large trees. Each file has one extent.
const DIRS: u64 = 50;
const FILES: u64 = 2000;

fn big_tree(group: &mut Group) {
    for dir in 0..DIRS {
        let made = group.ask(Op::Mkdir { parent: Ino::ROOT, name: name(&dir.to_string()), mode: 0o755 });
        let Ok(Outcome::Created { attr, .. }) = made else { panic!("{made:?}") };
        for file in 0..FILES {
            let op = Op::Create { parent: attr.ino, name: name(&file.to_string()), mode: 0o644, exclusive: true };
            let Ok(Outcome::Created { attr, .. }) = group.ask(op) else { panic!("not created") };
            let extent = piece(0, chunk(CLIENT, attr.ino.0), 100);
            assert!(group.ask(commit(attr.ino, vec![extent])).is_ok());
        }
    }
}

#[test]
fn large_volume_is_deleted_completely_in_bounded_steps() {
    let mut group = Group::new();
    big_tree(&mut group);
    assert!(group.records.len() as u64 > 4 * DIRS * FILES);
    let steps = drop_volume(&mut group, VOLUME);
    // An extent, an inode and a directory entry per file.
    assert!(steps as u64 >= 3 * DIRS * FILES / 1024, "{steps}");
    while !forget_some(&mut group) {}
    // The volume's tombstone, the space, the session with its ring of replies, and the clock.
    assert!(group.records.len() <= 1024 + 8, "{}", group.records.len());
}

#[test]
fn large_tree_is_unlinked_and_reclaimed_with_bounded_queues() {
    let mut group = Group::new();
    big_tree(&mut group);
    for dir in 0..DIRS {
        let parent = Ino(2 + dir * (FILES + 1));
        for file in 0..FILES {
            let applied = group.once(Op::Unlink { parent, name: name(&file.to_string()) });
            assert!(applied.reply.is_ok() && applied.changes.len() <= 10);
        }
        assert!(group.ask(Op::Rmdir { parent: Ino::ROOT, name: name(&dir.to_string()) }).is_ok());
    }
    let mut turns = 0;
    loop {
        let pending = machine::pending(&group.records, usize::MAX).expect("in-memory store");
        assert!(pending.orphans.len() <= MAX_PENDING);
        if pending.orphans.is_empty() {
            break;
        }
        turns += 1;
        for (volume, ino) in pending.orphans {
            let applied = group.own(Command::Step(Step::ReapOrphans { volume, inos: vec![ino] }));
            assert!(applied.reply == Ok(Outcome::Stepped { more: false }) && applied.changes.len() <= 10);
        }
    }
    assert_eq!(turns, (DIRS * (FILES + 1)).div_ceil(MAX_PENDING as u64));
    group.own(Command::EndSession { client: CLIENT, space: SPACE }).reply.expect("ended");
    while !forget_some(&mut group) {}
    assert!(group.records.len() <= 8, "{}", group.records.len());
    group.check();
}

/// Removes one page from the freed list, as a leader does after deleting the chunks. Returns whether the list was
/// empty.
fn forget_some(group: &mut Group) -> bool {
    let page = freed(&group.records, None, 1024).expect("in-memory store");
    let chunks: Vec<_> = page.iter().filter(|freed| freed.ended).map(|freed| freed.chunk).collect();
    assert_eq!(chunks.len(), page.len(), "all may leave the freed list");
    let applied = group.own(Command::Step(Step::ForgetFreed { space: SPACE, chunks }));
    assert!(applied.reply.is_ok() && applied.changes.len() <= MAX_CHANGES);
    page.is_empty()
}
