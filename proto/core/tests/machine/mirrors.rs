//! What clients see of a mirror destination. `tests/model` checks that it matches its source.

use std::cell::Cell;
use std::ops::ControlFlow;

use bytes::Bytes;
use weft_core::entry::{Command, Cred, Entry};
use weft_core::ids::{ClientId, Epoch, Ino, SiteId, SlotId, SpaceId, VolumeId};
use weft_core::limits::MAX_READDIR;
use weft_core::machine;
use weft_core::mirror::delta::page;
use weft_core::mirror::step::DeltaBatch;
use weft_core::mirror::{
    self, CommonSnapshot, DeltaCursor, MirrorDestination, MirrorOp, MirrorPolicy, MirrorStep, Transfer, TransferStats,
};
use weft_core::name::XattrName;
use weft_core::namespace::inode::{Extent, SlotRef};
use weft_core::namespace::op::{Op, XattrMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::snapshot::Snapshot;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;
use weft_core::view::{View, ViewError};

use crate::machine::group::{CLIENT, GROUP, Group, SPACE, VOLUME, commit, inline, name};

pub(crate) const MIRROR: VolumeId = VolumeId(2);

fn take(also: Vec<VolumeId>, text: &str) -> Op {
    Op::TakeSnapshot { name: name(text), id: 4711, also }
}

fn taken(group: &mut Group, id: u64) -> Snapshot {
    match group.ask(Op::TakeSnapshot { name: name(&format!("taken{id}")), id, also: Vec::new() }) {
        Ok(Outcome::Snapshot(taken)) => *taken,
        other => panic!("{other:?}"),
    }
}

fn point(of: &Snapshot) -> CommonSnapshot {
    CommonSnapshot { id: of.id, epoch: of.epoch, made: of.made }
}

/// Makes a volume a mirror of one on another site.
pub(crate) fn follow(group: &mut Group, volume: VolumeId) {
    let op = MirrorOp::Follow {
        token: 7,
        site: SiteId(2),
        site_name: "other".into(),
        volume: "source".into(),
        terms: MirrorPolicy::default(),
        keep: name("kept"),
    };
    assert_eq!(group.own(Command::Op { volume, op: Op::Mirror(op) }).reply, Ok(Outcome::Done));
}

fn step(group: &mut Group, volume: VolumeId, step: MirrorStep) -> Result<Outcome, Refusal> {
    group.own(Command::Step(Step::Mirror { volume, step: Box::new(step) })).reply
}

/// Transfers a source snapshot to the destination without publishing it. `from` is the base snapshot.
pub(crate) fn get(group: &mut Group, from: Option<&Snapshot>, to: &Snapshot) {
    let after = from.map_or(Epoch(0), |from| from.epoch);
    let transfer = Transfer {
        to: point(to),
        name: Some(to.name.clone()),
        from: after,
        volume: VOLUME,
        place: DeltaCursor::default(),
        complete: false,
        undo: false,
        began: Timestamp::default(),
        bytes: to.bytes,
        tally: TransferStats::default(),
    };
    let begin = MirrorStep::Begin { base: from.map_or(0, |from| from.id), transfer: Box::new(transfer) };
    assert_eq!(step(group, MIRROR, begin), Ok(Outcome::Done));
    let mut next = Some(DeltaCursor::default());
    while let Some(place) = next {
        let response = page(&group.records, VOLUME, (after, to.epoch), &place, 100).expect("in-memory store");
        let response = response.expect("the snapshot exists");
        next = response.next;
        let laid = DeltaBatch {
            to: to.id,
            uploader: CLIENT,
            deltas: response.deltas,
            copies: Vec::new(),
            place: next.clone(),
            complete: next.is_none(),
            tally: TransferStats::default(),
        };
        let lay = MirrorStep::Lay(Box::new(laid));
        assert_eq!(step(group, MIRROR, lay), Ok(Outcome::Stepped { more: false }));
    }
}

pub(crate) fn publish(group: &mut Group, source: &Snapshot) {
    let publish = MirrorStep::Publish { id: source.id, name: source.name.clone() };
    assert_eq!(step(group, MIRROR, publish), Ok(Outcome::Done));
}

fn undo(group: &mut Group, volume: VolumeId) {
    loop {
        match step(group, volume, MirrorStep::Undo) {
            Ok(Outcome::Stepped { more: true }) => {}
            done => return assert_eq!(done, Ok(Outcome::Stepped { more: false })),
        }
    }
}

/// Promotes the destination, first rolling back the partial transfer as a leader does.
fn promote(group: &mut Group) {
    let promote = Command::Op { volume: MIRROR, op: Op::Mirror(MirrorOp::Promote) };
    assert_eq!(group.own(promote.clone()).reply, Err(Refusal::Undoing { volume: MIRROR }));
    undo(group, MIRROR);
    assert_eq!(group.own(promote).reply, Ok(Outcome::Done));
}

/// The extents of a file in the destination.
fn mirrored(group: &Group, ino: Ino) -> Vec<Extent> {
    let query = Query::Map { ino, offset: 0, limit: 4096 };
    match machine::query(&group.records, MIRROR, ClientId(0), &Cred::root(), &query).expect("in-memory store") {
        Ok(Answer::Map { extents, more_from: None, .. }) => extents,
        other => panic!("{other:?}"),
    }
}

/// A request from a destination on the other site to hold a snapshot.
fn hold(token: u64, of: &Snapshot) -> MirrorStep {
    MirrorStep::Hold(Box::new(MirrorDestination {
        token,
        site: SiteId(2),
        site_name: "other".into(),
        volume: "source".into(),
        held: vec![point(of)],
        heard: Timestamp::default(),
    }))
}

/// Reverses a mirror: the source becomes a destination, with `both` as the common snapshot.
fn reverse(group: &mut Group, both: &Snapshot) {
    assert_eq!(step(group, VOLUME, hold(8, both)), Ok(Outcome::Done));
    follow(group, VOLUME);
}

/// Completes a resync in which the other site has nothing newer than `both`.
fn finish_resync(group: &mut Group, both: &Snapshot) {
    assert_eq!(step(group, VOLUME, MirrorStep::Agree { id: both.id }), Ok(Outcome::Done));
    undo(group, VOLUME);
    let say = MirrorStep::Say { current: Some(Timestamp::from_nanos(group.time)), trouble: String::new() };
    assert_eq!(step(group, VOLUME, say), Ok(Outcome::Done));
}

fn attributes(group: &Group, ino: Ino) -> Vec<Bytes> {
    match group.query(Query::ListXattr { ino }) {
        Ok(Answer::Names(names)) => names,
        other => panic!("{other:?}"),
    }
}

#[test]
fn unpublished_state_cannot_be_copied_or_snapshotted() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    let target = group.create("target").ino;
    assert!(group.ask(commit(file, vec![inline(0, b"some")])).is_ok());
    let source = taken(&mut group, 1);
    group.attach(MIRROR, SPACE);
    follow(&mut group, MIRROR);
    get(&mut group, None, &source);

    let copy =
        Op::CopyRange { source_volume: MIRROR, source: file, source_offset: 0, target, target_offset: 0, len: 100 };
    assert_eq!(group.ask(copy.clone()), Err(Refusal::NoInode { volume: MIRROR, ino: file }));
    assert_eq!(group.ask(take(vec![MIRROR], "both")), Err(Refusal::Mirrored));

    publish(&mut group, &source);
    assert!(matches!(group.ask(copy), Ok(Outcome::Copied { len: 4, .. })));
    assert_eq!(group.map(target), [inline(0, b"some")]);
    assert_eq!(group.ask(take(vec![MIRROR], "both")), Err(Refusal::Mirrored));
    group.check();
}

#[test]
fn listing_skips_any_number_of_junctions() {
    let mut group = Group::new();
    let slot = SlotRef { space: SpaceId(9), slot: SlotId(9) };
    for nth in 0..=MAX_READDIR {
        let name = name(&format!("junction{nth}"));
        assert_eq!(group.ask(Op::MakeJunction { parent: Ino::ROOT, name, slot }), Ok(Outcome::Done));
    }
    group.create("y");
    group.create("z");
    // After the reversal, clients see this snapshot.
    let both = taken(&mut group, 1);
    reverse(&mut group, &both);

    let mut found = Vec::new();
    let mut after = None;
    loop {
        let query = Query::Readdir { dir: Ino::ROOT, after, limit: 1, with_attrs: false };
        let Ok(Answer::Entries { entries, end, .. }) = group.query(query) else { panic!("no listing") };
        assert!(entries.len() <= 1, "{}", entries.len());
        after = entries.last().map(|last| last.name.clone());
        found.extend(entries.into_iter().map(|entry| entry.name.to_string()));
        if end {
            break;
        }
    }
    assert_eq!(found, ["y", "z"]);
}

#[test]
fn rollback_of_a_transfer_restores_holes() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    // More extents than one step rolls back.
    group.scatter(file, 0, 300, 10);
    let before = group.map(file);
    let first = taken(&mut group, 1);
    group.attach(MIRROR, SPACE);
    follow(&mut group, MIRROR);
    get(&mut group, None, &first);
    publish(&mut group, &first);
    assert_eq!(mirrored(&group, file), before);

    assert!(group.ask(commit(file, vec![inline(0, &[b'y'; 3000])])).is_ok());
    let second = taken(&mut group, 2);
    get(&mut group, Some(&first), &second);
    promote(&mut group);
    assert_eq!(mirrored(&group, file), before);
    group.check();
}

#[test]
fn lowered_quota_does_not_block_promotion() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    assert!(group.ask(commit(file, vec![inline(0, b"much")])).is_ok());
    let first = taken(&mut group, 1);
    group.attach(MIRROR, SPACE);
    follow(&mut group, MIRROR);
    get(&mut group, None, &first);
    publish(&mut group, &first);

    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("file") }).is_ok());
    let second = taken(&mut group, 2);
    get(&mut group, Some(&first), &second);
    let limit = Command::SetQuota { volume: MIRROR, max_bytes: 1, max_inodes: 1 };
    assert_eq!(group.own(limit).reply, Ok(Outcome::Done));
    promote(&mut group);
    assert_eq!(mirrored(&group, file), [inline(0, b"much")]);
    // The quota applies from now on.
    let write = Command::Op { volume: MIRROR, op: commit(file, vec![inline(4, b"more")]) };
    assert_eq!(group.own(write).reply, Err(Refusal::QuotaExceeded));
}

#[test]
fn reversed_source_shows_the_common_snapshot_if_nothing_is_newer() {
    let mut group = Group::new();
    group.create("both");
    let both = taken(&mut group, 1);
    group.create("unsent");
    reverse(&mut group, &both);
    let unsent = Query::Lookup { parent: Ino::ROOT, name: name("unsent") };
    assert!(group.query(unsent.clone()).is_ok(), "the other site has not replied yet");

    finish_resync(&mut group, &both);
    assert!(group.query(Query::Lookup { parent: Ino::ROOT, name: name("both") }).is_ok());
    assert_eq!(group.query(unsent), Err(Refusal::NoEntry));
    let target =
        |group: &Group| mirror::read_state(&group.records, VOLUME).expect("in-memory store").target.expect("a mirror");
    let shown = target(&group);
    assert_eq!((shown.base.id, shown.history.len()), (both.id, 1));

    // It is published only once.
    let again = MirrorStep::Say { current: Some(Timestamp::from_nanos(group.time + 1)), trouble: String::new() };
    assert_eq!(step(&mut group, VOLUME, again), Ok(Outcome::Done));
    assert_eq!(target(&group).base, shown.base);
    group.check();
}

#[test]
fn delayed_request_of_a_former_mirror_keeps_the_common_snapshot() {
    let mut group = Group::new();
    let [former, both] = [1, 2].map(|id| taken(&mut group, id));
    reverse(&mut group, &both);
    finish_resync(&mut group, &both);
    let promote = Command::Op { volume: VOLUME, op: Op::Mirror(MirrorOp::Promote) };
    assert_eq!(group.own(promote).reply, Ok(Outcome::Done));
    let state = |group: &Group| mirror::read_state(&group.records, VOLUME).expect("in-memory store");

    assert_eq!(step(&mut group, VOLUME, hold(3, &former)), Ok(Outcome::Done));
    assert_eq!(state(&group).target.map(|target| target.base.id), Some(both.id));
    assert_eq!(step(&mut group, VOLUME, hold(9, &both)), Ok(Outcome::Done));
    assert_eq!(state(&group).target, None, "it is the source now");
}

#[test]
fn snapshot_of_unsent_changes_can_be_deleted_after_the_resync() {
    let mut group = Group::new();
    group.create("both");
    let both = taken(&mut group, 1);
    group.create("unsent");
    reverse(&mut group, &both);
    let delete = |group: &mut Group, text: &str| group.ask(Op::DropSnapshot { name: name(text) });
    // One is still the visible state, and the other is the common base.
    for needed in ["kept", "taken1"] {
        assert!(matches!(delete(&mut group, needed), Err(Refusal::InUse { .. })), "{needed}");
    }

    finish_resync(&mut group, &both);
    assert!(matches!(delete(&mut group, "taken1"), Err(Refusal::InUse { .. })));
    assert_eq!(delete(&mut group, "kept"), Ok(Outcome::Done));
    assert!(matches!(delete(&mut group, "kept"), Err(Refusal::NoSnapshot { .. })));
    while group.own(Command::Step(Step::FreePast { volume: VOLUME })).reply == Ok(Outcome::Stepped { more: true }) {}
    assert!(group.query(Query::Lookup { parent: Ino::ROOT, name: name("both") }).is_ok());
    let mine = Op::Mkdir { parent: Ino::ROOT, name: name("mine"), mode: 0o755 };
    assert_eq!(group.ask(mine), Err(Refusal::Mirrored), "everything else stays read-only");
    group.check();
}

#[test]
fn file_restored_by_rollback_loses_its_newer_xattrs() {
    let mut group = Group::new();
    let file = group.create("file").ino;
    let set = |group: &mut Group, text: &'static str| {
        let name = XattrName::parse(text).expect("a valid name");
        let value = Bytes::from_static(b"1");
        assert_eq!(group.ask(Op::SetXattr { ino: file, name, value, mode: XattrMode::Set }), Ok(Outcome::Done));
    };
    set(&mut group, "user.old");
    let both = taken(&mut group, 1);
    set(&mut group, "user.new");
    assert!(group.ask(commit(file, vec![inline(0, b"other bytes")])).is_ok());
    let version = group.attr(file).version;
    // It stays an orphan, as if it were still open.
    assert!(group.ask(Op::Unlink { parent: Ino::ROOT, name: name("file") }).is_ok());
    reverse(&mut group, &both);
    finish_resync(&mut group, &both);
    assert_eq!(attributes(&group, file), ["user.old"]);
    assert!(group.map(file).is_empty());
    assert!(group.attr(file).version > version, "the version must increase to invalidate cached data");
    group.check();
}

/// A view whose `nth` read fails.
struct FailingView<'a> {
    records: &'a dyn View,
    reads: Cell<usize>,
    nth: usize,
}

impl FailingView<'_> {
    fn count_read(&self) -> Result<(), ViewError> {
        let before = self.reads.replace(self.reads.get() + 1);
        if before == self.nth { Err(ViewError("a bad block".into())) } else { Ok(()) }
    }
}

impl View for FailingView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.count_read()?;
        self.records.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.count_read()?;
        self.records.scan(from, to, each)
    }
}

/// Otherwise the replica would silently diverge from the others.
#[test]
fn read_error_during_publish_aborts_the_entry() {
    let mut group = Group::new();
    group.create("a");
    let first = taken(&mut group, 1);
    group.attach(MIRROR, SPACE);
    follow(&mut group, MIRROR);
    get(&mut group, None, &first);
    publish(&mut group, &first);
    group.create("b");
    let second = taken(&mut group, 2);
    get(&mut group, Some(&first), &second);

    // Publishing also deletes the first snapshot, which is no longer needed.
    let publish = MirrorStep::Publish { id: second.id, name: second.name.clone() };
    let command = Command::Step(Step::Mirror { volume: MIRROR, step: Box::new(publish) });
    let entry = Entry { time: Timestamp::from_nanos(group.time), caller: None, command };
    let whole = machine::apply(&group.records, GROUP, &entry);
    assert!(whole.as_ref().is_ok_and(|applied| applied.reply == Ok(Outcome::Done)), "{whole:?}");
    for nth in 0.. {
        let failing = FailingView { records: &group.records, reads: Cell::new(0), nth };
        let applied = machine::apply(&failing, GROUP, &entry);
        if failing.reads.get() <= nth {
            assert_eq!(applied, whole);
            break;
        }
        assert!(applied.is_err(), "the failure of read {nth} was ignored");
    }
}
