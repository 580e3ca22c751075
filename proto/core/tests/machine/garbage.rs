//! Garbage collection: which chunks may be deleted, and that they cannot be referenced afterwards.

use weft_core::entry::Command;
use weft_core::ids::{ChunkId, ClientId, Ino, SpaceId};
use weft_core::namespace::garbage::{freed, garbage};
use weft_core::namespace::op::Op;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;

use crate::machine::group::{CLIENT, Group, SPACE, chunk, commit, name, piece};

#[test]
fn only_chunks_that_can_never_be_referenced_are_garbage() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    let all: Vec<ChunkId> = (1..=4).map(|counter| chunk(CLIENT, counter)).collect();
    // 1 and 2 are referenced; 3 and 4 are only uploaded.
    assert!(group.ask(commit(file, vec![piece(0, all[0], 100)])).is_ok());
    assert!(group.ask(commit(file, vec![piece(100, all[1], 100)])).is_ok());
    let found = |group: &Group| garbage(&group.records, SPACE, &all).expect("in-memory store");
    assert_eq!(found(&group), []);
    // Overwrite 1.
    assert!(group.ask(commit(file, vec![piece(0, all[2], 100)])).is_ok());
    assert_eq!(found(&group), [all[0]]);
    let listed = freed(&group.records, None, 10).expect("in-memory store");
    assert_eq!(listed.iter().map(|freed| (freed.chunk, freed.ended)).collect::<Vec<_>>(), [(all[0], false)]);
    let again = group.ask(commit(file, vec![piece(0, all[0], 100)]));
    assert!(matches!(again, Err(Refusal::ChunkNotYours { .. })), "a freed chunk cannot be referenced again: {again:?}");
    let forget = Command::Step(Step::ForgetFreed { space: SPACE, chunks: all.clone() });
    assert!(group.own(forget.clone()).reply.is_ok());
    assert_eq!(found(&group), [all[0]], "it stays on the freed list while its session is open");

    group.own(Command::EndSession { client: CLIENT, space: SPACE }).reply.expect("ended");
    assert_eq!(found(&group), [all[0], all[3]], "an unreferenced chunk becomes garbage when its session ends");
    assert!(freed(&group.records, None, 10).expect("in-memory store").iter().all(|freed| freed.ended));
    group.own(forget).reply.expect("forgotten");
    assert_eq!(freed(&group.records, None, 10), Ok(vec![]));
    assert_eq!(found(&group), [all[0], all[3]]);
    let late = group.ask(commit(file, vec![piece(0, all[3], 100)]));
    assert!(matches!(late, Err(Refusal::SessionEnded { .. })), "{late:?}");

    let foreign = [chunk(ClientId(4711), 1)];
    assert_eq!(garbage(&group.records, SPACE, &foreign), Ok(vec![]), "unknown session");
    assert_eq!(garbage(&group.records, SpaceId(99), &all), Ok(vec![]), "unknown space");
}

#[test]
fn freed_chunks_are_listed_page_by_page() {
    let mut group = Group::new();
    for counter in 1..=20 {
        let file = group.create(&format!("{counter}")).ino;
        assert!(group.ask(commit(file, vec![piece(0, chunk(CLIENT, counter), 100)])).is_ok());
        assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name(&format!("{counter}")) }).is_ok());
        let volume = crate::machine::group::VOLUME;
        group.own(Command::Step(Step::ReapOrphans { volume, inos: vec![file] })).reply.expect("reaped");
    }
    let mut after = None;
    let mut seen = Vec::new();
    loop {
        let page = freed(&group.records, after, 7).expect("in-memory store");
        let Some(last) = page.last() else { break };
        after = Some((last.space, last.chunk));
        seen.extend(page.iter().map(|freed| freed.chunk.counter));
    }
    assert_eq!(seen, (1..=20).collect::<Vec<u64>>());
}

#[test]
fn watermark_of_an_open_session_releases_unreferenced_chunks() {
    let mut group = Group::new();
    let file = group.create("a").ino;
    let all: Vec<ChunkId> = (1..=4).map(|counter| chunk(CLIENT, counter)).collect();
    assert!(group.ask(commit(file, vec![piece(0, all[0], 100)])).is_ok());
    assert!(group.ask(commit(file, vec![piece(0, all[2], 100)])).is_ok());
    let say = |counter| Command::NameNoneBelow { client: CLIENT, space: SPACE, counter };
    let settled = |group: &Group| {
        let listed = freed(&group.records, None, 10).expect("in-memory store");
        listed.iter().map(|freed| (freed.chunk, freed.ended)).collect::<Vec<_>>()
    };
    assert_eq!(settled(&group), [(all[0], false)]);
    group.own(say(3)).reply.expect("the watermark is accepted");
    // 1 is freed and may leave the list, 2 was never referenced and is garbage, 3 is referenced, and 4 may still be.
    assert_eq!(settled(&group), [(all[0], true)]);
    assert_eq!(garbage(&group.records, SPACE, &all), Ok(vec![all[0], all[1]]));
    group.own(Command::Step(Step::ForgetFreed { space: SPACE, chunks: all.clone() })).reply.expect("forgotten");
    assert_eq!(settled(&group), []);
    for id in &all[..2] {
        let late = group.ask(commit(file, vec![piece(500, *id, 100)]));
        assert!(matches!(late, Err(Refusal::ChunkNotYours { .. })), "the watermark is binding: {late:?}");
    }
    assert!(group.ask(commit(file, vec![piece(500, all[2], 100)])).is_ok(), "a referenced chunk may gain references");
    assert!(group.ask(commit(file, vec![piece(900, all[3], 100)])).is_ok());
    // The watermark never decreases, and survives other requests of the session.
    group.own(say(1)).reply.expect("the watermark is accepted");
    assert!(matches!(group.ask(commit(file, vec![piece(0, all[1], 100)])), Err(Refusal::ChunkNotYours { .. })));
    let unknown_client = Command::NameNoneBelow { client: ClientId(4711), space: SPACE, counter: 1 };
    assert!(matches!(group.own(unknown_client).reply, Err(Refusal::NoSession { .. })));
    group.own(Command::EndSession { client: CLIENT, space: SPACE }).reply.expect("ended");
    group.own(say(9)).reply.expect("raising the watermark of an ended session is harmless");
    let late = group.ask(commit(file, vec![piece(0, chunk(CLIENT, 10), 100)]));
    assert!(matches!(late, Err(Refusal::SessionEnded { .. })), "{late:?}");
    group.check();
}
