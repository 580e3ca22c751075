use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::codec::tests::Rng;
use crate::codec::wire::Code;
use crate::entry::{Caller, Cred, Entry};
use crate::ids::{ClientId, GroupId, Ino, Seq, SpaceId, VolumeId};
use crate::mirror::delta::Page;
use crate::mirror::step::DeltaBatch;
use crate::name::Name;
use crate::namespace::inode::{Extension, Inode};
use crate::namespace::lease::can_write_back;
use crate::namespace::query::{Answer, Query};
use crate::namespace::volume::AttachVolume;
use crate::time::Timestamp;
use crate::{keys, machine};

const UPGRADE: Refusal = Refusal::UpgradeRequired { needed: FeatureLevel(1), current: BASE };

fn inode(extended: bool) -> Delta {
    let extension = extended.then(|| Box::new(Extension { labels: vec!["pii".into()], ..Extension::default() }));
    Delta::Inode { ino: Ino(2), inode: Inode { extension, ..Code::any(&mut Rng::new(1)) }.into() }
}

fn batch(op: Op) -> Op {
    Op::Held { items: vec![WriteBackItem { op, ..Code::any(&mut Rng::new(1)) }], give_up: Vec::new() }
}

#[test]
fn a_lower_level_requires_an_upgrade() {
    assert_eq!(FeatureLevel(1).require(FeatureLevel(1)), Ok(()));
    assert_eq!(BASE.require(FeatureLevel(1)), Err(UPGRADE));
    assert!(UPGRADE.to_string().contains("run `weft cluster upgrade`"));
}

#[test]
fn old_and_unreachable_nodes_block_an_upgrade() {
    let nodes = [(NodeId(1), Some(FeatureLevel(2))), (NodeId(2), Some(BASE)), (NodeId(3), None)];
    let expected = [Blocker { node: NodeId(2), max_level: Some(BASE) }, Blocker { node: NodeId(3), max_level: None }];
    assert_eq!(blockers(FeatureLevel(1), nodes), expected);
}

#[test]
fn a_batch_carries_any_operation_but_a_batch_and_high_tags_need_level_1() {
    for op in Op::each(&mut Rng::new(1)) {
        let tag = codec::op_tag(&op);
        let nested = matches!(op, Op::Held { .. });
        let batch = batch(op);
        assert_eq!(batch.level() > BASE, tag > 17, "{batch:?}");
        assert_eq!(codec::decode::<Op>(&codec::encode(&batch)).ok(), (!nested).then_some(batch));
    }
}

/// A lease holder acknowledges these without asking the group. One of a higher level would first need the holder to
/// check the group's level, which `OpenSessionReply` carries.
#[test]
fn operations_that_are_written_back_work_at_every_level() {
    for op in Op::each(&mut Rng::new(1)).into_iter().filter(can_write_back) {
        assert_eq!(batch(op).level(), BASE);
    }
}

#[test]
fn mirroring_an_extended_inode_needs_its_level_on_the_destination() {
    let lay = |delta| {
        let laid = DeltaBatch { deltas: vec![Delta::Gone { ino: Ino(3) }, delta], ..Code::any(&mut Rng::new(1)) };
        Command::Step(Step::Mirror { volume: VolumeId(1), step: Box::new(MirrorStep::Lay(laid.into())) })
    };
    assert_eq!(lay(inode(false)).level(), BASE);
    assert_eq!(lay(inode(true)).level(), FeatureLevel::GOVERNANCE);
    let extension = Some(Box::new(Extension { flags: 1, ..Extension::default() }));
    let sealed = Delta::Inode { ino: Ino(2), inode: Inode { extension, ..Code::any(&mut Rng::new(1)) }.into() };
    assert_eq!(lay(sealed).level(), FeatureLevel::RELEASES);
}

#[test]
fn an_old_mirror_gets_an_error_in_place_of_extended_inodes() {
    let page = |extended| MirrorResponse::Page(Page { deltas: vec![inode(extended)], ..Page::default() });
    assert_eq!(page(false).for_level(BASE), page(false));
    assert_eq!(page(true).for_level(FeatureLevel::MAX), page(true));
    let MirrorResponse::Refused(Refusal::Unsupported { what }) = page(true).for_level(BASE) else {
        panic!("expected an error")
    };
    assert!(what.contains("weft cluster upgrade"), "{what}");
    assert_eq!(MirrorResponse::Refused(UPGRADE).for_level(BASE), MirrorResponse::Refused(UPGRADE.for_level(BASE)));
}

/// The `v1` fixtures hold every error that Weft 0.1 can decode.
#[test]
fn every_error_maps_to_one_that_the_first_release_decodes() {
    let released = include_str!("../../fixtures/v1/replies.txt");
    for refusal in Refusal::each(&mut Rng::new(1)) {
        let old = refusal.clone().for_level(BASE);
        let start = format!("0101{:02x}", codec::encode_refusal(&old)[1]);
        assert!(released.lines().any(|line| line.starts_with(&start)), "{old:?}");
        assert_eq!(old.errno(), refusal.errno());
        assert_eq!(refusal.clone().for_level(FeatureLevel::MAX), refusal);
    }
    let held = |refusal| Outcome::Held { refused: vec![(4, refusal)] };
    assert_eq!(held(UPGRADE).for_level(BASE), held(Refusal::Unsupported { what: UPGRADE.to_string() }));
}

#[test]
fn a_raise_is_recognised_without_decoding_other_commands() {
    let rng = &mut Rng::new(1);
    for command in Command::each(rng) {
        let raised = if let Command::RaiseFeatureLevel(level) = command { Some(FeatureLevel(level)) } else { None };
        assert_eq!(codec::raised_level(&codec::encode_entry(&Entry { command, ..Code::any(rng) })), raised);
    }
}

#[test]
fn an_extension_survives_mutations_and_snapshots_and_prevents_write_leases() {
    let volume = VolumeId(1);
    let space = SpaceId(1);
    let client = ClientId(1);
    let dir = Ino(2);
    let name = |text: &'static str| Name::parse(text).unwrap();
    let mut seq = 0;
    let mut apply = |records: &mut BTreeMap<Bytes, Bytes>, command: Command| {
        seq += 1;
        let caller = Caller { client, space, seq: Seq(seq), acked_below: Seq(0), cred: Cred::root() };
        let caller = matches!(command, Command::Op { .. }).then_some(caller);
        let applied =
            machine::apply(records, GroupId(1), &Entry { time: Timestamp::default(), caller, command }).unwrap();
        for (key, value) in applied.changes {
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
        applied.reply
    };
    let op = |op| Command::Op { volume, op };
    let records = &mut BTreeMap::new();
    apply(records, Command::AttachVolume(AttachVolume { volume, space, mode: 0o755, uid: 0, gid: 0 })).unwrap();
    apply(records, Command::OpenSession { client, space }).unwrap();
    for new in ["extended", "plain"] {
        apply(records, op(Op::Mkdir { parent: Ino::ROOT, name: name(new), mode: 0o755 })).unwrap();
    }
    let extension = Some(Box::new(Extension { labels: vec!["pii".into()], ..Extension::default() }));
    let (born, plain) = codec::decode_born::<Inode>(&records[&keys::inode(volume, dir)]).unwrap();
    records
        .insert(keys::inode(volume, dir), codec::encode_born(born, &Inode { extension: extension.clone(), ..plain }));

    let taken = apply(records, op(Op::TakeSnapshot { name: name("then"), id: 1, also: Vec::new() }));
    let Ok(Outcome::Snapshot(snapshot)) = taken else { panic!("{taken:?}") };
    apply(records, op(Op::Create { parent: dir, name: name("file"), mode: 0o644, exclusive: true })).unwrap();
    let now = Query::Getattr { ino: dir };
    for query in [Query::At { epoch: snapshot.epoch, query: Box::new(now.clone()) }, now] {
        let answer = machine::query(records, volume, client, &Cred::root(), &query).unwrap();
        assert!(matches!(&answer, Ok(Answer::Attr(attr)) if attr.extension == extension), "{answer:?}");
    }
    assert!(matches!(apply(records, op(Op::Lease { dir, numbers: 1 })), Err(Refusal::Unsupported { .. })));
    assert!(matches!(apply(records, op(Op::Lease { dir: Ino(3), numbers: 1 })), Ok(Outcome::Leased { .. })));
}
