//! Tiers: which chunks are cold, and when replicas and objects may be deleted.

use std::time::Duration;

use bytes::Bytes;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, ClientId, Ino};
use weft_core::level::FeatureLevel;
use weft_core::namespace::step::Step;
use weft_core::storage::TierId;
use weft_core::storage::cold::{MIN_BYTES, Search};
use weft_core::storage::locator::{self, Location, LocatorStep};
use weft_core::storage::unneeded::{self, Unneeded};
use weft_core::time::Timestamp;

use crate::machine::group::{CLIENT, Group, SPACE, VOLUME, chunk, commit, piece};

const TIER: TierId = TierId(9);
const MOVER: ClientId = ClientId(78);
const CHUNK: ChunkId = ChunkId { client: CLIENT, counter: 1 };
const COPY: ChunkId = ChunkId { client: MOVER, counter: 1 };
const DAY: Duration = Duration::from_secs(86_400);

fn day(number: u64) -> Timestamp {
    Timestamp::default().after(DAY * number as u32)
}

fn set_day(group: &mut Group, number: u64) {
    group.time = number * DAY.as_nanos() as u64;
}

/// A group on day 10, with a file of one chunk and a mover's session.
fn group_at(level: FeatureLevel) -> (Group, Ino) {
    let mut group = Group::new();
    set_day(&mut group, 10);
    group.own(Command::RaiseFeatureLevel(level.0)).reply.expect("raised");
    group.open(MOVER);

    let file = group.create("a").ino;
    group.ask(commit(file, vec![piece(0, CHUNK, MIN_BYTES)])).expect("written");
    (group, file)
}

fn step(group: &mut Group, step: LocatorStep) {
    group.own(Command::Step(Step::Locate { space: SPACE, step })).reply.expect("applied");
}

fn announce(group: &mut Group) {
    step(group, LocatorStep::Announce { tier: TIER, uploads: vec![(CHUNK, COPY)] });
}

fn add(group: &mut Group) {
    step(group, LocatorStep::Add { chunks: vec![(CHUNK, Location::Object { tier: TIER, copy: COPY, digest: 0 })] });
}

/// Tries to stamp the copy, and returns its record.
fn stamp(group: &mut Group) -> Option<Unneeded> {
    step(group, LocatorStep::Stamp { copies: vec![COPY] });
    unneeded::list(&group.records, None, 10).expect("in-memory store").pop().map(|row| row.object)
}

/// Overwrites the chunk, collects it, and removes its locator.
fn collect(group: &mut Group, file: Ino) {
    group.ask(commit(file, vec![piece(0, chunk(CLIENT, 2), MIN_BYTES)])).expect("overwritten");
    group.own(Command::EndSession { client: CLIENT, space: SPACE }).reply.expect("ended");
    group.own(Command::Step(Step::ForgetFreed { space: SPACE, chunks: vec![CHUNK] })).reply.expect("forgotten");

    step(group, LocatorStep::Remove { chunks: vec![CHUNK] });
    assert_eq!(locator::get(&group.records, SPACE, CHUNK), Ok(None));
}

#[test]
fn an_object_is_unneeded_before_and_after_its_locator() {
    let (mut group, file) = group_at(FeatureLevel::HANDOVER);
    announce(&mut group);
    let upload = stamp(&mut group).expect("a record");
    assert!(!upload.is_due(day(99), Duration::ZERO), "its session can still commit it");

    add(&mut group);
    announce(&mut group);
    assert_eq!(stamp(&mut group), None);

    collect(&mut group, file);
    set_day(&mut group, 20);
    let object = stamp(&mut group).expect("a record");
    assert!(!object.is_due(day(20), DAY) && object.is_due(day(21), DAY));
    assert!(object.is_due(day(19), Duration::ZERO));

    step(&mut group, LocatorStep::Forget { copies: vec![COPY] });
    assert_eq!(stamp(&mut group), None);
}

#[test]
fn a_lower_level_keeps_no_record_of_an_object() {
    let (mut group, file) = group_at(FeatureLevel::SIGN_IN);
    add(&mut group);
    collect(&mut group, file);
    assert_eq!(unneeded::list(&group.records, None, 10), Ok(vec![]));
}

#[test]
fn an_abandoned_upload_waits_from_its_stamp_and_again_after_a_corrected_clock() {
    let (mut group, _) = group_at(FeatureLevel::HANDOVER);
    announce(&mut group);
    group.own(Command::EndSession { client: MOVER, space: SPACE }).reply.expect("ended");

    for (today, since) in [(500, 500), (11, 11), (12, 11)] {
        set_day(&mut group, today);
        group.own(Command::Step(Step::RewindClock)).reply.expect("rewound");
        assert_eq!(stamp(&mut group).and_then(|object| object.since), Some(day(since)));
    }
}

#[test]
fn the_grace_of_replicas_ends_when_a_clock_is_corrected() {
    let (mut group, _) = group_at(FeatureLevel::HANDOVER);
    set_day(&mut group, 500);
    add(&mut group);

    let known = locator::get(&group.records, SPACE, CHUNK).expect("in-memory store").expect("a locator");
    let grace = Duration::from_secs(10);
    assert!(!known.is_due(day(500), grace));
    assert!(known.is_due(day(501), grace) && known.is_due(day(11), grace));
}

#[test]
fn only_the_settled_time_makes_a_chunk_cold() {
    let (group, _) = group_at(FeatureLevel::HANDOVER);
    let is_cold = |settled: Timestamp, after_s: u32| {
        let mut search = Search::new(SPACE, day(500), after_s).settled_at(settled);
        !search.page(&group.records, VOLUME, &Bytes::new()).expect("in-memory store").0.is_empty()
    };

    assert!(!is_cold(day(11), 30 * 86_400));
    assert!(is_cold(day(41), 30 * 86_400));
    assert!(is_cold(day(5), 0), "a rule for all data does not wait for a settled time that lags");
}

#[test]
fn a_file_from_the_future_ages_from_the_correction_of_the_clock() {
    let (mut group, file) = group_at(FeatureLevel::HANDOVER);
    set_day(&mut group, 5000);
    group.ask(commit(file, vec![piece(0, chunk(CLIENT, 2), MIN_BYTES)])).expect("written");
    let is_cold = |group: &Group, today: u64| {
        let mut search = Search::new(SPACE, day(today), 30 * 86_400);
        !search.page(&group.records, VOLUME, &Bytes::new()).expect("in-memory store").0.is_empty()
    };

    set_day(&mut group, 20);
    group.own(Command::Step(Step::RewindClock)).reply.expect("applied");
    assert_eq!([49, 51].map(|today| is_cold(&group, today)), [false, true]);
}
