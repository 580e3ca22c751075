//! When a mirror is reversed, the old source keeps a snapshot of the changes that its destination may lack.

use weft_core::entry::Command;
use weft_core::ids::SiteId;
use weft_core::mirror::{CommonSnapshot, MirrorDestination, MirrorOp, MirrorPolicy, MirrorStep};
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::Query;
use weft_core::namespace::step::Step;
use weft_core::time::Timestamp;

use crate::machine::group::{Group, VOLUME, name};

const OTHER: SiteId = SiteId(2);

/// Takes a snapshot and adds it to those held for the destination.
pub(crate) fn offer(group: &mut Group, id: u64, held: &mut Vec<CommonSnapshot>) {
    let op = Op::TakeSnapshot { name: name(&format!("mirror-{id}")), id, also: Vec::new() };
    let Ok(Outcome::Snapshot(taken)) = group.ask(op) else { panic!("no snapshot") };
    held.push(CommonSnapshot { id, epoch: taken.epoch, made: taken.made });
    let follower = MirrorDestination {
        token: 1,
        site: OTHER,
        site_name: "other".into(),
        volume: "data".into(),
        held: held.clone(),
        heard: Timestamp::default(),
    };
    let hold = Step::Mirror { volume: VOLUME, step: Box::new(MirrorStep::Hold(Box::new(follower))) };
    assert_eq!(group.own(Command::Step(hold)).reply, Ok(Outcome::Done));
}

/// Reverses the mirror. Returns whether the source kept a snapshot of unsent changes.
pub(crate) fn keeps(group: &mut Group) -> bool {
    let follow = MirrorOp::Follow {
        token: 7,
        site: OTHER,
        site_name: "other".into(),
        volume: "data".into(),
        terms: MirrorPolicy::default(),
        keep: name("unsent"),
    };
    assert_eq!(group.ask(Op::Mirror(follow)), Ok(Outcome::Done));
    group.query(Query::Snapshot { name: name("unsent") }).is_ok()
}

#[test]
fn changes_in_transfer_are_kept_on_reversal() {
    let mut group = Group::new();
    let mut held = Vec::new();
    group.create("early");
    offer(&mut group, 1, &mut held);
    group.create("late");
    offer(&mut group, 2, &mut held);
    assert!(keeps(&mut group), "the second snapshot may not have arrived");
}

#[test]
fn no_snapshot_is_kept_if_the_destination_has_everything() {
    let mut group = Group::new();
    let mut held = Vec::new();
    group.create("early");
    offer(&mut group, 1, &mut held);
    assert!(!keeps(&mut group));
}
