//! The feed of restrictions for mirrors, and their end with their space.

use weft_core::entry::Command;
use weft_core::governance::hints::Birth;
use weft_core::ids::{Epoch, Ino};
use weft_core::image::withdrawals::{self, Withdrawal};
use weft_core::image::{END, START};
use weft_core::mirror::restrictions::{
    RestrictionCursor, all, changes, check_erased, check_unrestricted, inherited_late,
};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::restrictions::{Inherited, Restriction};
use weft_core::namespace::step::Step;

use crate::machine::clones::take;
use crate::machine::group::{Group, SPACE, VOLUME};

fn dir(ino: u64) -> Birth {
    Birth { ino: Ino(ino), ..Birth::default() }
}

fn restrict(group: &mut Group, ino: u64, restriction: Restriction) {
    group.own(Command::Step(Step::Restrict { volume: VOLUME, list: vec![(dir(ino), restriction)] })).reply.unwrap();
}

fn read(group: &Group, cursor: &mut RestrictionCursor) -> Vec<u64> {
    let (list, next) = changes(&group.records, SPACE, *cursor).unwrap();
    *cursor = next;
    list.iter().map(|(dir, _)| dir.ino.0).collect()
}

#[test]
fn a_cursor_gets_only_changes_and_starts_over_at_a_restored_source() {
    let mut group = Group::new();
    let mut cursor = RestrictionCursor::default();
    restrict(&mut group, 10, Restriction::erased());
    let older = group.records.clone();
    assert_eq!(read(&group, &mut cursor), [10]);

    restrict(&mut group, 11, Restriction::erased());
    restrict(&mut group, 12, Restriction::erased());
    assert_eq!(read(&group, &mut cursor), [11, 12]);
    assert!(read(&group, &mut cursor).is_empty() && cursor.is_at_end());

    group.records = older;
    restrict(&mut group, 13, Restriction::erased());
    restrict(&mut group, 12, Restriction::erased());
    assert_eq!(read(&group, &mut cursor), [10, 13, 12]);
}

#[test]
fn an_older_site_stalls_only_on_a_snapshot_with_restricted_data() {
    let mut group = Group::new();
    let before = take(&mut group, VOLUME, "before").epoch;
    let model = Birth::from(&group.create("model"));
    let with = take(&mut group, VOLUME, "with").epoch;
    let later = take(&mut group, VOLUME, "later").epoch;

    let check = |group: &Group, from, to| check_unrestricted(&group.records, VOLUME, from, to).unwrap();
    let change = |group: &mut Group, restriction| {
        group.own(Command::Step(Step::Restrict { volume: VOLUME, list: vec![(model, restriction)] })).reply.unwrap();
    };
    let risk = Inherited::new("risk", "/loans@1");
    change(&mut group, Restriction::inheriting(vec![risk.clone()]));
    assert_eq!(check(&group, Epoch(0), before), Ok(()));
    assert!(check(&group, with, with).unwrap_err().to_string().contains("inherits policy risk"));

    change(&mut group, Restriction::inheriting(vec![risk.lifted()]));
    assert_eq!(check(&group, before, with), Ok(()));

    change(&mut group, Restriction::erased());
    assert_eq!(check(&group, with, later), Ok(()));
    assert!(check(&group, before, with).unwrap_err().to_string().contains("was erased"));
}

#[test]
fn a_policy_is_late_only_for_published_data() {
    let mut group = Group::new();
    let model = Birth::from(&group.create("model"));
    let list = [(model, Restriction::inheriting(vec![Inherited::new("risk", "/loans@1")]))];
    assert!(inherited_late(&group.records, VOLUME, &list).unwrap().is_empty());

    take(&mut group, VOLUME, "shown");
    assert!(inherited_late(&group.records, VOLUME, &list).unwrap().contains("risk"));
}

#[test]
fn restrictions_are_purged_with_their_space() {
    let mut group = Group::new();
    restrict(&mut group, 10, Restriction::erased());
    assert_eq!(all(&group.records, SPACE).unwrap(), [(dir(10), Restriction::erased())]);

    while group.own(Command::Step(Step::DropVolume { volume: VOLUME })).reply == Ok(Outcome::Stepped { more: true }) {}
    assert!(all(&group.records, SPACE).unwrap().is_empty());
    assert_eq!(Restriction::of(&group.records, SPACE, dir(10)).unwrap(), Restriction::default());
}

#[test]
fn a_new_source_must_withhold_only_the_erased_data_that_it_has() {
    let mut group = Group::new();
    let model = Birth::from(&group.create("model"));
    take(&mut group, VOLUME, "common");
    let check = |group: &Group| check_erased(&group.records, VOLUME, &[dir(999), model]).unwrap();
    assert!(check(&group).unwrap_err().to_string().contains("Its volume has /model"));

    let list = vec![(model, Restriction::erased())];
    group.own(Command::Step(Step::Restrict { volume: VOLUME, list })).reply.unwrap();
    assert_eq!(check(&group), Ok(()));

    restrict(&mut group, 998, Restriction::inheriting(vec![Inherited::new("risk", "/loans@1")]));
    assert_eq!(withdrawals::page(&group.records, SPACE, &START).unwrap(), (vec![Withdrawal::Tree(model)], END));
}
