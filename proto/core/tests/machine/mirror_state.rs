//! Mirror relationships: the state that each side keeps, the snapshots that it releases, and the input that it rejects.
//! `mirrors` tests what a destination shows.

use bytes::Bytes;
use weft_core::entry::Command;
use weft_core::ids::{Epoch, Ino, SiteId};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_COMMIT_EXTENTS;
use weft_core::mirror::delta::{Delta, page};
use weft_core::mirror::step::DeltaBatch;
use weft_core::mirror::{
    self, CommonSnapshot, DeltaCursor, DestinationState, MirrorDestination, MirrorOp, MirrorPolicy, MirrorState,
    MirrorStep, State, Transfer, TransferStats, check,
};
use weft_core::namespace::inode::{Dirent, Extent, Kind};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::SnapshotHold;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::span::Span;
use weft_core::time::Timestamp;

use crate::machine::group::{CLIENT, Group, VOLUME, inline, name};

const OTHER: SiteId = SiteId(2);

fn at(secs: i64) -> Timestamp {
    Timestamp { secs, nanos: 0 }
}

fn mirror_state(group: &Group) -> MirrorState {
    mirror::read_state(&group.records, VOLUME).expect("in-memory store")
}

fn target(group: &Group) -> DestinationState {
    mirror_state(group).target.expect("it is a mirror destination")
}

fn step(group: &mut Group, step: MirrorStep) -> Result<Outcome, Refusal> {
    group.own(Command::Step(Step::Mirror { volume: VOLUME, step: Box::new(step) })).reply
}

/// Applies a mirror operation as a leader does, first rolling back any partial transfer.
fn ask(group: &mut Group, op: &MirrorOp) -> Result<Outcome, Refusal> {
    for _ in 0..1000 {
        let reply = group.own(Command::Op { volume: VOLUME, op: Op::Mirror(op.clone()) }).reply;
        if reply != Err(Refusal::Undoing { volume: VOLUME }) {
            return reply;
        }
        assert!(step(group, MirrorStep::Undo).is_ok());
    }
    panic!("did not finish within the step limit")
}

/// Makes the volume a mirror of the volume `data` on the other site.
fn follow(group: &mut Group) -> Result<Outcome, Refusal> {
    let site_name = "other".into();
    let volume = "data".into();
    let policy = MirrorPolicy::default();
    ask(group, &MirrorOp::Follow { token: 7, site: OTHER, site_name, volume, terms: policy, keep: name("unsent") })
}

fn take(group: &mut Group, text: &str, id: u64) -> CommonSnapshot {
    match group.ask(Op::TakeSnapshot { name: name(text), id, also: Vec::new() }) {
        Ok(Outcome::Snapshot(taken)) => CommonSnapshot { id: taken.id, epoch: taken.epoch, made: taken.made },
        other => panic!("{other:?}"),
    }
}

fn snapshots(group: &Group) -> Vec<String> {
    match group.query(Query::Snapshots { after: None, limit: 100 }) {
        Ok(Answer::Snapshots { snapshots, .. }) => snapshots.iter().map(|found| found.name.to_string()).collect(),
        other => panic!("{other:?}"),
    }
}

/// Holds these snapshots for a destination on the other site.
fn hold(group: &mut Group, token: u64, volume: &str, held: &[CommonSnapshot]) {
    let site_name = "other".into();
    let volume = volume.into();
    let last_seen = Timestamp::default();
    let follower = MirrorDestination { token, site: OTHER, site_name, volume, held: held.to_vec(), heard: last_seen };
    assert_eq!(step(group, MirrorStep::Hold(Box::new(follower))), Ok(Outcome::Done));
}

/// Begins the transfer of a newer source snapshot.
fn begin(group: &mut Group, to: CommonSnapshot, began: Timestamp) {
    let transfer = Transfer {
        to,
        name: None,
        from: Epoch(0),
        volume: VOLUME,
        place: DeltaCursor::default(),
        complete: false,
        undo: false,
        began,
        bytes: 0,
        tally: TransferStats::default(),
    };
    let base = target(group).base.id;
    assert_eq!(step(group, MirrorStep::Begin { base, transfer: Box::new(transfer) }), Ok(Outcome::Done));
}

/// Applies the complete delta of a transfer.
fn lay(group: &mut Group, to: CommonSnapshot, deltas: Vec<Delta>) {
    let copies = Vec::new();
    let tally = TransferStats::default();
    let laid = DeltaBatch { to: to.id, uploader: CLIENT, deltas, copies, place: None, complete: true, tally };
    assert_eq!(step(group, MirrorStep::Lay(Box::new(laid))), Ok(Outcome::Stepped { more: false }));
}

fn publish(group: &mut Group, to: CommonSnapshot, text: &str) {
    assert_eq!(step(group, MirrorStep::Publish { id: to.id, name: name(text) }), Ok(Outcome::Done));
}

#[test]
fn new_mirror_of_a_destination_volume_replaces_the_old_one() {
    let mut group = Group::new();
    let first = take(&mut group, "first", 1);
    for (token, volume) in [(1, "data"), (2, "copy"), (3, "data")] {
        hold(&mut group, token, volume, &[first]);
    }
    let tokens: Vec<u64> = mirror_state(&group).followers.iter().map(|follower| follower.token).collect();
    assert_eq!(tokens, [2, 3], "one entry per destination, so that a later reversal is unambiguous");
}

#[test]
fn delayed_request_of_a_former_mirror_keeps_the_current_mirrors_base() {
    let mut group = Group::new();
    let base = take(&mut group, "mirror-1", 1);
    hold(&mut group, 8, "copy", &[base]);
    let later = take(&mut group, "mirror-2", 2);
    hold(&mut group, 7, "copy", &[later]);
    assert_eq!(snapshots(&group), ["mirror-1", "mirror-2"]);
    hold(&mut group, 8, "copy", &[base, later]);
    assert_eq!(step(&mut group, MirrorStep::Release { token: 8, keep: later.id }), Ok(Outcome::Done));
    assert_eq!(snapshots(&group), ["mirror-2"]);
}

#[test]
fn reversed_source_drops_its_destination_once_the_base_is_agreed() {
    let mut group = Group::new();
    let common = take(&mut group, "mirror-1", 1);
    let later = take(&mut group, "mirror-2", 2);
    hold(&mut group, 1, "data", &[common, later]);
    assert_eq!(follow(&mut group), Ok(Outcome::Done));
    assert_eq!(step(&mut group, MirrorStep::Agree { id: common.id }), Ok(Outcome::Done));
    assert_eq!(mirror_state(&group).followers, []);
    assert_eq!(snapshots(&group), ["mirror-1"]);
}

#[test]
fn promoted_state_ends_only_when_the_former_source_volume_mirrors_back() {
    let mut group = Group::new();
    group.create("file");
    let common = take(&mut group, "common", 1);
    hold(&mut group, 1, "data", &[common]);
    assert_eq!(follow(&mut group), Ok(Outcome::Done));
    assert_eq!(step(&mut group, MirrorStep::Agree { id: common.id }), Ok(Outcome::Done));
    assert_eq!(ask(&mut group, &MirrorOp::Promote), Ok(Outcome::Done));
    hold(&mut group, 2, "another", &[common]);
    assert!(matches!(target(&group).state, State::Promoted(_)));
    hold(&mut group, 3, "data", &[common]);
    assert_eq!(mirror_state(&group).target, None);
}

#[test]
fn deleted_snapshot_is_not_a_common_base() {
    let mut group = Group::new();
    group.create("file");
    let common = take(&mut group, "common", 1);
    hold(&mut group, 1, "data", &[common]);
    for op in [Op::ProtectSnapshot { name: name("common"), on: false }, Op::DropSnapshot { name: name("common") }] {
        assert_eq!(group.ask(op), Ok(Outcome::Done));
    }
    let refused = follow(&mut group);
    assert!(matches!(&refused, Err(Refusal::Invalid { why }) if why.contains("no snapshot in common")), "{refused:?}");
}

#[test]
fn mirror_chain_reconnects_after_losing_its_middle_site() {
    // The last of three sites has a snapshot that the middle one passed on from the first.
    let mut last = Group::new();
    assert_eq!(follow(&mut last), Ok(Outcome::Done));
    let passed_on = CommonSnapshot { id: 5, epoch: Epoch(9), made: at(1) };
    begin(&mut last, passed_on, at(1));
    lay(&mut last, passed_on, Vec::new());
    publish(&mut last, passed_on, "passed on");
    assert_eq!(ask(&mut last, &MirrorOp::Promote), Ok(Outcome::Done));
    last.create("made meanwhile");
    let of_first = |token, volume: &str| MirrorOp::Follow {
        token,
        site: SiteId(3),
        site_name: "first".into(),
        volume: volume.into(),
        terms: MirrorPolicy::default(),
        keep: name(&format!("unsent{token}")),
    };
    assert_eq!(ask(&mut last, &of_first(8, "origin")), Ok(Outcome::Done));
    assert_eq!(target(&last).known.iter().map(|point| point.id).collect::<Vec<_>>(), [5]);
    assert_eq!(step(&mut last, MirrorStep::Agree { id: 5 }), Ok(Outcome::Done));

    // The first can also mirror the last, based on the snapshot that it sent to the middle one.
    let mut first = Group::new();
    first.create("file");
    let given = take(&mut first, "given", 6);
    hold(&mut first, 1, "data", &[given]);
    assert_eq!(ask(&mut first, &of_first(9, "last")), Ok(Outcome::Done));
    assert_eq!(target(&first).known, [given]);
}

#[test]
fn ending_a_mirror_before_its_first_transfer_keeps_the_visible_state() {
    for (end, went_back) in
        [(MirrorOp::Promote, false), (MirrorOp::Promote, true), (MirrorOp::Forget, false), (MirrorOp::Forget, true)]
    {
        let mut group = Group::new();
        group.create("early");
        let common = take(&mut group, "common", 1);
        hold(&mut group, 1, "data", &[common]);
        let late = group.create("late").ino;
        assert_eq!(follow(&mut group), Ok(Outcome::Done));
        assert_eq!(step(&mut group, MirrorStep::Agree { id: common.id }), Ok(Outcome::Done));
        while went_back && step(&mut group, MirrorStep::Undo) == Ok(Outcome::Stepped { more: true }) {}
        assert_eq!(group.attr(late).nlink, 1, "the rollback is not visible");
        assert_eq!(ask(&mut group, &end), Ok(Outcome::Done));
        assert_eq!(group.attr(late).nlink, 1, "{end:?}, {went_back}");
        group.create("later");
        group.check();
    }
}

#[test]
fn promoting_a_prematurely_reversed_source_restores_it() {
    let mut group = Group::new();
    let common = take(&mut group, "mirror-1", 1);
    hold(&mut group, 1, "data", &[common]);
    let late = group.create("late").ino;
    let before = mirror_state(&group);
    assert_eq!(follow(&mut group), Ok(Outcome::Done));
    assert_eq!(ask(&mut group, &MirrorOp::Promote), Ok(Outcome::Done));
    assert_eq!((mirror_state(&group), group.attr(late).nlink), (before, 1));
    assert_eq!(snapshots(&group), ["mirror-1", "unsent"]);
    group.create("later");
    group.check();
}

#[test]
fn promoting_again_after_a_resync_attempt_keeps_the_common_base() {
    let mut group = Group::new();
    assert_eq!(follow(&mut group), Ok(Outcome::Done));
    let common = CommonSnapshot { id: 5, epoch: Epoch(9), made: at(1) };
    begin(&mut group, common, at(1));
    lay(&mut group, common, Vec::new());
    publish(&mut group, common, "mirror-5");
    assert_eq!(ask(&mut group, &MirrorOp::Promote), Ok(Outcome::Done));
    let base = target(&group).base;
    let site_name = "other".into();
    let volume = "data".into();
    let policy = MirrorPolicy::default();
    let again = MirrorOp::Follow { token: 8, site: OTHER, site_name, volume, terms: policy, keep: name("unsent") };
    assert_eq!(ask(&mut group, &again), Ok(Outcome::Done));
    assert_eq!(ask(&mut group, &MirrorOp::Promote), Ok(Outcome::Done));
    assert_eq!((target(&group).follows(), target(&group).base), (false, base));
    assert_eq!(snapshots(&group), ["mirror-5"]);
}

#[test]
fn dismissing_one_mirror_keeps_the_snapshots_of_others() {
    let mut group = Group::new();
    for (id, volume) in [(1, "lost"), (2, "alive")] {
        let base = take(&mut group, &format!("mirror-{id}"), id);
        hold(&mut group, id, volume, &[base]);
    }
    assert_eq!(ask(&mut group, &MirrorOp::Dismiss { site: OTHER, volume: "lost".into() }), Ok(Outcome::Done));
    assert_eq!((mirror_state(&group).followers.len(), snapshots(&group)), (1, vec!["mirror-2".into()]));
}

#[test]
fn mirror_snapshot_that_was_never_held_is_deleted() {
    let mut group = Group::new();
    let called = |nth: u64| mirror::snapshot_name(at(0), nth << 32).to_string();
    let taken: Vec<CommonSnapshot> = (1..4).map(|nth| take(&mut group, &called(nth), nth << 32)).collect();
    take(&mut group, "mirror-on-the-wall", 7 << 32);
    hold(&mut group, 1, "data", &taken[1..2]);
    // The third may be about to be held for another mirror.
    assert_eq!(snapshots(&group), [called(2), called(3), "mirror-on-the-wall".into()]);
    let last = take(&mut group, &called(5), 5 << 32);
    hold(&mut group, 1, "data", &[last]);
    assert_eq!(step(&mut group, MirrorStep::Release { token: 1, keep: last.id }), Ok(Outcome::Done));
    assert_eq!(snapshots(&group), [called(5), "mirror-on-the-wall".into()], "user snapshots are never deleted");
}

#[test]
fn mirror_lag_is_measured_on_the_destinations_clock() {
    let mut group = Group::new();
    assert_eq!(follow(&mut group), Ok(Outcome::Done));
    // The source's clock is far ahead.
    let to = CommonSnapshot { id: 1, epoch: Epoch(9), made: at(1_000_000) };
    begin(&mut group, to, at(100));
    assert_eq!(target(&group).lag_snapshots(), 1);
    lay(&mut group, to, Vec::new());
    publish(&mut group, to, "first");
    let target = target(&group);
    assert_eq!((target.current, target.lag_s(at(130)), target.lag_snapshots()), (at(100), 30, 0));
}

/// A mirror at the current feature level that has published one snapshot, which is named `first`.
fn mirror_with_a_snapshot(carries: bool) -> Group {
    let mut group = Group::new();
    assert_eq!(group.own(Command::RaiseFeatureLevel(FeatureLevel::MAX.0)).reply, Ok(Outcome::Done));
    assert_eq!(ask(&mut group, &MirrorOp::CarrySnapshots { on: carries }), Ok(Outcome::Done));
    assert_eq!(follow(&mut group), Ok(Outcome::Done));

    let first = CommonSnapshot { id: 1, epoch: Epoch(9), made: at(90) };
    begin(&mut group, first, at(100));
    lay(&mut group, first, Vec::new());
    publish(&mut group, first, "first");
    group
}

#[test]
fn mirror_keeps_a_held_snapshot_even_if_its_name_is_used_again() {
    let receive = |group: &mut Group, id: u64, text: &str| {
        let next = CommonSnapshot { id, epoch: Epoch(9 + id), made: at(110) };
        begin(group, next, at(120));
        lay(group, next, Vec::new());
        publish(group, next, text);
    };

    for (carries, third, kept) in [(false, "third", "first"), (true, "first", "superseded-0000000000000001")] {
        let mut group = mirror_with_a_snapshot(carries);
        let epoch = target(&group).base.epoch;
        let hold = Box::new(SnapshotHold { epoch, uid: 7, holder: Default::default() });
        let deleted_at_source = MirrorStep::UpdateNamed { changes: vec![(epoch, None)] };
        group.own(Command::Step(Step::HoldSnapshot { volume: VOLUME, hold: hold.clone() })).reply.unwrap();

        receive(&mut group, 2, "second");
        step(&mut group, deleted_at_source.clone()).unwrap();
        receive(&mut group, 3, third);
        assert!(snapshots(&group).contains(&kept.to_string()));
        group.check();

        group.own(Command::Step(Step::EndHold { volume: VOLUME, hold })).reply.unwrap();
        step(&mut group, deleted_at_source).unwrap();
        assert!(!snapshots(&group).contains(&kept.to_string()));
    }
}

#[test]
fn mirror_is_not_current_by_a_clock_that_was_ahead() {
    let mut group = mirror_with_a_snapshot(false);
    let say = |secs| MirrorStep::Say { current: Some(at(secs)), trouble: String::new() };
    assert_eq!(step(&mut group, say(1_000_000)), Ok(Outcome::Done));
    assert!(!target(&group).was_current_at(at(200), at(200)));
    assert_eq!(target(&group).lag_s(at(200)), 110);

    assert_eq!(step(&mut group, say(210)), Ok(Outcome::Done));
    assert!(target(&group).was_current_at(at(200), at(220)));
    assert_eq!(target(&group).lag_s(at(220)), 10);
}

#[test]
fn repointed_mirror_keeps_its_base_and_drops_an_unpublished_snapshot() {
    let mut group = mirror_with_a_snapshot(false);
    let second = CommonSnapshot { id: 2, epoch: Epoch(10), made: at(110) };
    begin(&mut group, second, at(120));
    lay(&mut group, second, Vec::new());

    // The second is a delayed step of a former leader.
    for to in [SiteId(3), SiteId(4)] {
        assert_eq!(step(&mut group, MirrorStep::Repoint { from: OTHER, to }), Ok(Outcome::Done));
    }
    let target = target(&group);
    assert_eq!((target.site, target.base.id), (SiteId(3), 1));
    assert!(target.transfer.is_some_and(|transfer| transfer.undo));
}

#[test]
fn carried_snapshots_are_not_subject_to_a_later_source() {
    let mut group = mirror_with_a_snapshot(true);
    let carried = |group: &Group| mirror::named::carried(&group.records, VOLUME).expect("in-memory store");
    assert_eq!(carried(&group), Some(vec![target(&group).base.epoch]));
    assert_eq!(ask(&mut group, &MirrorOp::Promote), Ok(Outcome::Done));

    let again = MirrorOp::Follow {
        token: 8,
        site: SiteId(3),
        site_name: "third".into(),
        volume: "data".into(),
        terms: MirrorPolicy::default(),
        keep: name("unsent-again"),
    };
    assert_eq!(ask(&mut group, &again), Ok(Outcome::Done));
    assert_eq!(carried(&group), Some(Vec::new()));
    assert!(snapshots(&group).contains(&"first".to_string()));
}

#[test]
fn delayed_holds_and_releases_keep_the_mirrors_base() {
    let mut group = Group::new();
    let release =
        |group: &mut Group, keep| assert_eq!(step(group, MirrorStep::Release { token: 7, keep }), Ok(Outcome::Done));
    let offer = |group: &mut Group, base: Option<CommonSnapshot>, id| {
        let new = take(group, &format!("mirror-{id}"), id);
        hold(group, 7, "copy", &Vec::from_iter(base.into_iter().chain([new])));
        new
    };
    let first = offer(&mut group, None, 1);
    offer(&mut group, Some(first), 2);
    // Requests from a former leader: one while the second snapshot is in transfer, one after its own base is gone.
    offer(&mut group, Some(first), 3);
    release(&mut group, 2);
    offer(&mut group, None, 4);
    release(&mut group, 1);
    assert_eq!(snapshots(&group), ["mirror-2", "mirror-3", "mirror-4"]);

    for id in 5..=30 {
        offer(&mut group, None, id);
    }
    let kept = snapshots(&group);
    assert!(kept.len() == 8 && kept.contains(&"mirror-2".into()), "{kept:?}");
    release(&mut group, 30);
    assert_eq!(snapshots(&group), ["mirror-30"]);
    group.check();
}

/// The consistency checksum of all changes since the published snapshot; 0 if they are consistent.
fn weight(group: &Group) -> u64 {
    let weighed = check::consistency_sum(&group.records, VOLUME, 4711, &Bytes::new()).expect("in-memory store");
    let (sum, more) = weighed.expect("the volume exists");
    assert_eq!(more, None);
    sum
}

#[test]
fn inconsistent_delta_is_detected_before_publishing() {
    let mut source = Group::new();
    let file = source.create("file").ino;
    source.create("other");
    let first = take(&mut source, "first", 1);
    let response =
        page(&source.records, VOLUME, (Epoch(0), first.epoch), &DeltaCursor::default(), 100).expect("in-memory store");

    let mut group = Group::new();
    assert_eq!(follow(&mut group), Ok(Outcome::Done));
    begin(&mut group, first, at(1));
    let mut deltas = response.expect("the snapshot exists").deltas;
    let last = deltas.split_off(deltas.len() - 1);
    lay(&mut group, first, deltas.clone());
    assert_ne!(weight(&group), 0, "the initial transfer lacks a directory entry");
    while step(&mut group, MirrorStep::Undo) == Ok(Outcome::Stepped { more: true }) {}
    begin(&mut group, first, at(1));
    lay(&mut group, first, [deltas, last].concat());
    assert_eq!(weight(&group), 0);
    publish(&mut group, first, "first");

    let second = CommonSnapshot { id: 2, ..first };
    let named = |text: &str, is| Delta::Name { dir: Ino::ROOT, name: name(text), is };
    let nothing = Some(Dirent::Inode { ino: Ino(99), kind: Kind::File });
    for deltas in [
        // An entry without its inode, or an inode without its entry.
        vec![Delta::Gone { ino: file }],
        vec![named("file", None)],
        vec![named("new", nothing)],
        // The directory's size still counts the removed entry.
        vec![Delta::Gone { ino: file }, named("file", None)],
    ] {
        begin(&mut group, second, at(2));
        lay(&mut group, second, deltas.clone());
        assert_ne!(weight(&group), 0, "{deltas:?}");
        while step(&mut group, MirrorStep::Undo) == Ok(Outcome::Stepped { more: true }) {}
        assert_eq!(weight(&group), 0);
        group.check();
    }
}

#[test]
fn delta_range_is_limited_to_what_one_log_entry_can_apply() {
    let stretch = |extents: Vec<Extent>| Delta::Stretch { ino: Ino(2), span: Span { start: 0, end: 1 << 20 }, extents };
    let many = |count: usize| (0..count as u64).map(|nth| inline(2 * nth, b"x")).collect();
    assert_eq!(stretch(many(MAX_COMMIT_EXTENTS)).check(), Ok(()));
    let longer = Extent { len: 2, ..inline(0, b"x") };
    let empty = Extent { len: 0, ..inline(0, b"") };
    for extents in [many(MAX_COMMIT_EXTENTS + 1), vec![longer], vec![empty]] {
        assert!(matches!(stretch(extents).check(), Err(Refusal::Invalid { .. })));
    }
}
