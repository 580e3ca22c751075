//! The index of names: where directories and junctions are, and which of their names a caller sees.

use bytes::Bytes;
use weft_core::access::guard::{DirLookup, Judge, Junctions, Subject, VisiblePath};
use weft_core::access::principal::Principal;
use weft_core::entry::{Command, Cred};
use weft_core::governance::{Policy, Rules};
use weft_core::ids::{Epoch, Ino, SlotId, SpaceId, TenantId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::limits::STEP_RECORDS;
use weft_core::namespace::inode::SlotRef;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::lease::WriteBackCache;
use weft_core::namespace::names;
use weft_core::namespace::op::{Op, RenameMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::view::View;

use super::clones::{clone_of, flatten, on, take};
use super::group::{CLIENT, CountingView, Group, SPACE, VOLUME, name};
use super::mirrors::{self, MIRROR};
use super::write_leases::held;

const CLONE: VolumeId = VolumeId(3);
const SLOT: SlotRef = SlotRef { space: SpaceId(9), slot: SlotId(9) };
/// The first byte of the index's keys.
const NAMES: u8 = 0x30;

fn raise(group: &mut Group) {
    assert_eq!(group.own(Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).reply, Ok(Outcome::Done));
}

fn raised() -> Group {
    let mut group = Group::new();
    raise(&mut group);
    group
}

fn mkdir(group: &mut Group, parent: Ino, text: &str, mode: u16) -> Ino {
    match group.ask(Op::Mkdir { parent, name: name(text), mode }) {
        Ok(Outcome::Created { attr, .. }) => attr.ino,
        other => panic!("{other:?}"),
    }
}

fn attach(group: &mut Group, parent: Ino, text: &str) {
    assert_eq!(group.ask(Op::MakeJunction { parent, name: name(text), slot: SLOT }), Ok(Outcome::Done));
}

fn rename(parent: Ino, from: &str, to: &str, mode: RenameMode) -> Op {
    Op::Rename { parent, name: name(from), new_parent: parent, new_name: name(to), mode }
}

fn run_steps(group: &mut Group, step: &Step) {
    while group.own(Command::Step(step.clone())).reply.expect("a step") == (Outcome::Stepped { more: true }) {}
}

/// Decides as a user of the name `user` with `uid`. The policy `secret` admits only maria.
fn judging<T>(view: &dyn View, volume: VolumeId, user: &str, uid: u32, run: impl FnOnce(&Judge<'_>) -> T) -> T {
    let roles = if user == "governor" { vec!["governance".into()] } else { Vec::new() };
    let user = Principal { name: user.into(), roles, ..Principal::default() };
    let cred = Cred { uid, gid: uid, ..Cred::root() };
    let policy = Policy { name: "secret".into(), read: "u:maria".parse().unwrap(), ..Policy::default() };
    let rules = Rules { policies: vec![policy], ..Rules::default() };

    let guard = Guard::of(view, SPACE).unwrap().unwrap_or_default();
    let subject = Subject { user: &user, cred: &cred, rules: &rules, tenant: TenantId(0), now: 0, gateway: false };
    run(&Judge::new(view, volume, &guard, subject))
}

fn text(path: &VisiblePath) -> String {
    let names: Vec<String> = path.iter().map(|name| name.as_ref().map_or("?".into(), ToString::to_string)).collect();
    names.join("/")
}

fn path_for(judge: &Judge<'_>, dir: Ino) -> Result<String, Refusal> {
    Ok(match &judge.find_directories(&[dir]).unwrap()?[0] {
        DirLookup::Present { path, .. } => text(path),
        other => format!("{other:?}"),
    })
}

fn path(group: &Group, volume: VolumeId, dir: Ino) -> String {
    judging(&group.records, volume, "maria", 0, |judge| path_for(judge, dir)).unwrap()
}

/// The paths of a volume's junctions to [`SLOT`], and then `?` if there may be more.
fn junctions_for(judge: &Judge<'_>, view: &dyn View) -> Result<Vec<String>, Refusal> {
    let candidates = names::junction_candidates(view, &[SLOT]).unwrap().remove(&SPACE).unwrap_or_default();
    let mut found = Junctions::new(view).unwrap();
    judge.add_junctions(&candidates, &mut found).unwrap()?;

    let mut paths: Vec<String> = found.list.iter().map(|junction| text(&junction.path)).collect();
    paths.sort();
    paths.extend((!found.is_complete).then(|| "?".to_string()));
    Ok(paths)
}

fn junctions(group: &Group, volume: VolumeId) -> Vec<String> {
    judging(&group.records, volume, "maria", 0, |judge| junctions_for(judge, &group.records)).unwrap()
}

fn index(group: &Group) -> Vec<Bytes> {
    group.records.keys().filter(|key| key[0] == NAMES).cloned().collect()
}

/// The index equals the one that a backfill builds from the same records.
fn assert_derived(group: &Group) {
    let mut rebuilt = Group { records: group.records.clone(), seq: 0, time: 0 };
    let is_level = |key: &Bytes| key[..] == [0x01, 0x02];
    rebuilt.records.retain(|key, _| key[0] != NAMES && !is_level(key));

    raise(&mut rebuilt);
    run_steps(&mut rebuilt, &Step::IndexNames);
    assert_eq!(index(group), index(&rebuilt));
}

#[test]
fn paths_follow_renames_and_removals_at_the_cost_of_their_depth() {
    let mut group = raised();
    for nth in 0..200 {
        mkdir(&mut group, Ino::ROOT, &format!("a{nth}"), 0o755);
    }
    let risk = mkdir(&mut group, Ino::ROOT, "risk", 0o755);
    let team = mkdir(&mut group, risk, "team", 0o755);
    let other = mkdir(&mut group, risk, "other", 0o755);
    attach(&mut group, team, "loans");
    attach(&mut group, Ino::ROOT, "loans");

    group.ask(rename(Ino::ROOT, "risk", "z", RenameMode::Replace)).unwrap();
    group.ask(rename(risk, "team", "other", RenameMode::Exchange)).unwrap();
    assert_eq!([path(&group, VOLUME, team), path(&group, VOLUME, other)], ["z/other", "z/team"]);
    assert_eq!(junctions(&group, VOLUME), ["loans", "z/other/loans"]);

    let counted = CountingView::new(&group.records);
    judging(&counted, VOLUME, "maria", 0, |judge| junctions_for(judge, &counted)).unwrap();
    assert!(counted.count() < 100, "{} records were read", counted.count());

    group.ask(Op::RemoveJunction { parent: team, name: name("loans") }).unwrap();
    group.ask(Op::Rmdir { parent: risk, name: name("other") }).unwrap();
    assert_eq!(junctions(&group, VOLUME), ["loans"]);
    assert_eq!(path(&group, VOLUME, team), "Absent");
    assert_derived(&group);
}

#[test]
fn a_rename_under_a_write_lease_is_waited_for() {
    let mut group = raised();
    let dir = mkdir(&mut group, Ino::ROOT, "dir", 0o755);
    let Ok(Outcome::Leased { first, dir: attr, .. }) = group.ask(Op::Lease { dir, numbers: 8 }) else { panic!() };
    let mut local = WriteBackCache::new(VOLUME, CLIENT, SPACE);
    local.lease(&attr, first, 8);

    let (_, made) = held(&mut local, dir, 2_000, &Op::Mkdir { parent: dir, name: name("old"), mode: 0o755 });
    group.ask(Op::Held { items: vec![made], give_up: Vec::new() }).unwrap();
    let (_, renamed) = held(&mut local, dir, 2_001, &rename(dir, "old", "new", RenameMode::Replace));
    let meanwhile = judging(&group.records, VOLUME, "maria", 0, |judge| path_for(judge, first));
    assert_eq!(meanwhile, Err(Refusal::Leased { volume: VOLUME, dir }));

    group.ask(Op::Held { items: vec![renamed], give_up: vec![dir] }).unwrap();
    assert_eq!(path(&group, VOLUME, first), "dir/new");
}

#[test]
fn a_clone_has_the_names_of_its_snapshot_even_from_below_the_level() {
    let mut group = Group::new();
    let dir = mkdir(&mut group, Ino::ROOT, "then", 0o755);
    attach(&mut group, dir, "j");
    let snapshot = take(&mut group, VOLUME, "s");
    group.ask(Op::RemoveJunction { parent: dir, name: name("j") }).unwrap();
    group.ask(rename(Ino::ROOT, "then", "now", RenameMode::Replace)).unwrap();
    assert_eq!(index(&group), Vec::<Bytes>::new(), "a replica of an earlier release stores the same");

    raise(&mut group);
    clone_of(&mut group, VOLUME, &snapshot, CLONE).reply.unwrap();
    assert_eq!([path(&group, VOLUME, dir), path(&group, CLONE, dir)], ["now", "then"]);
    assert_eq!(junctions(&group, VOLUME), Vec::<String>::new());
    assert_eq!(junctions(&group, CLONE), ["then/j"]);

    take(&mut group, CLONE, "own");
    on(&mut group, CLONE, rename(Ino::ROOT, "then", "mine", RenameMode::Replace)).reply.unwrap();
    flatten(&mut group, CLONE);
    group.ask(Op::DropSnapshot { name: name("s") }).unwrap();
    run_steps(&mut group, &Step::FreePast { volume: VOLUME });
    assert_derived(&group);

    run_steps(&mut group, &Step::DropVolume { volume: VOLUME });
    assert_eq!(junctions(&group, CLONE), ["mine/j"]);
    run_steps(&mut group, &Step::DropVolume { volume: CLONE });
    assert_eq!(index(&group), Vec::<Bytes>::new());
}

#[test]
fn a_mirror_has_the_names_that_it_shows_and_no_junctions() {
    let mut group = raised();
    group.attach(MIRROR, SPACE);
    mirrors::follow(&mut group, MIRROR);
    let dir = mkdir(&mut group, Ino::ROOT, "old", 0o755);
    attach(&mut group, dir, "j");
    let first = take(&mut group, VOLUME, "first");
    mirrors::get(&mut group, None, &first);
    mirrors::publish(&mut group, &first);

    group.ask(rename(Ino::ROOT, "old", "new", RenameMode::Replace)).unwrap();
    let taken = group.ask(Op::TakeSnapshot { name: name("second"), id: 2, also: Vec::new() });
    let Ok(Outcome::Snapshot(second)) = taken else { panic!("{taken:?}") };
    mirrors::get(&mut group, Some(&first), &second);
    assert_eq!(path(&group, MIRROR, dir), "old");

    mirrors::publish(&mut group, &second);
    assert_eq!(path(&group, MIRROR, dir), "new");
    assert_eq!(junctions(&group, MIRROR), Vec::<String>::new());
    assert_derived(&group);
}

#[test]
fn until_the_backfill_ends_a_missing_name_is_unknown() {
    let mut group = Group::new();
    for nth in 0..STEP_RECORDS {
        mkdir(&mut group, Ino::ROOT, &format!("a{nth}"), 0o755);
    }
    let last = mkdir(&mut group, Ino::ROOT, "z", 0o755);
    attach(&mut group, last, "j");
    assert_eq!(junctions(&group, VOLUME), ["?"]);

    raise(&mut group);
    assert!(names::is_backfilling(&group.records).unwrap());
    assert_eq!(path(&group, VOLUME, last), "Unindexed");
    assert_eq!(junctions(&group, VOLUME), ["?"]);

    // Entries move across the cursor, in both directions.
    group.ask(rename(Ino::ROOT, "z", "0", RenameMode::Replace)).unwrap();
    group.ask(rename(Ino::ROOT, "a0", "zz", RenameMode::Replace)).unwrap();
    run_steps(&mut group, &Step::IndexNames);
    assert_eq!(junctions(&group, VOLUME), ["0/j"]);
    assert_derived(&group);
}

#[test]
fn a_name_is_hidden_from_a_caller_that_may_not_list_its_directory() {
    let mut group = raised();
    let home = mkdir(&mut group, Ino::ROOT, "home", 0o711);
    let own = mkdir(&mut group, home, "own", 0o755);
    let risk = mkdir(&mut group, own, "risk", 0o755);
    let deal = mkdir(&mut group, risk, "deal", 0o755);
    attach(&mut group, deal, "j");
    group.ask(Op::Label { dir: risk, policy: Some("secret".into()), attach: true }).unwrap();

    for (user, uid, expected) in [
        ("maria", 0, "home/own/risk/deal/j"),
        ("maria", 7, "home/?/risk/deal/j"),
        ("ben", 0, "home/own/risk/?/?"),
        ("governor", 7, "home/own/risk/deal/j"),
    ] {
        let found = judging(&group.records, VOLUME, user, uid, |judge| junctions_for(judge, &group.records));
        assert_eq!(found.unwrap(), [expected], "for {user} as uid {uid}");
    }
}

fn create(group: &mut Group, parent: Ino, text: &str) -> Ino {
    match group.ask(Op::Create { parent, name: name(text), mode: 0o644, exclusive: true }) {
        Ok(Outcome::Created { attr, .. }) => attr.ino,
        other => panic!("{other:?}"),
    }
}

fn label(group: &mut Group, dir: Ino) {
    group.ask(Op::Label { dir, policy: Some("secret".into()), attach: true }).unwrap();
}

fn ben_reads(group: &Group, volume: VolumeId, epoch: Option<Epoch>, ino: Ino) -> bool {
    let file = |judge: &Judge<'_>| judge.inspect_at(epoch, ino).unwrap().expect("a file with a name");
    judging(&group.records, volume, "ben", 0, file).readable
}

/// Creates a file in `first`, and links it in `last`.
fn linked(group: &mut Group, text: &str, first: Ino, last: Ino) -> Ino {
    let ino = create(group, first, text);
    group.ask(Op::Link { ino, parent: last, name: name(text) }).unwrap();
    ino
}

#[test]
fn an_older_hard_link_is_under_the_policies_of_all_its_directories() {
    let mut group = raised();
    let [risk, open] = ["risk", "open"].map(|text| mkdir(&mut group, Ino::ROOT, text, 0o755));
    let both = linked(&mut group, "both", risk, open);
    let kept = linked(&mut group, "kept", risk, open);
    let left = linked(&mut group, "left", open, risk);
    group.ask(Op::Unlink { parent: open, name: name("kept") }).unwrap();
    group.ask(Op::Unlink { parent: risk, name: name("left") }).unwrap();
    let snapshot = take(&mut group, VOLUME, "s");
    clone_of(&mut group, VOLUME, &snapshot, CLONE).reply.unwrap();

    label(&mut group, risk);
    for (volume, epoch) in [(VOLUME, None), (VOLUME, Some(snapshot.epoch)), (CLONE, None)] {
        assert_eq!([both, kept, left].map(|ino| ben_reads(&group, volume, epoch, ino)), [false, false, true]);
    }

    group.ask(Op::Unlink { parent: risk, name: name("both") }).unwrap();
    assert!(ben_reads(&group, VOLUME, None, both));
    assert!(!ben_reads(&group, VOLUME, Some(snapshot.epoch), both) && !ben_reads(&group, CLONE, None, both));

    let removed = group.ask(Op::Unlink { parent: risk, name: name("kept") });
    assert!(matches!(&removed, Ok(Outcome::Removed { attr }) if attr.parent == risk), "{removed:?}");
    assert_derived(&group);
}

#[test]
fn until_a_guarded_space_is_indexed_a_missing_name_denies() {
    let mut group = raised();
    let [many, risk, open, other] =
        ["many", "risk", "open", "other"].map(|text| mkdir(&mut group, Ino::ROOT, text, 0o755));
    for nth in 0..STEP_RECORDS {
        create(&mut group, many, &format!("a{nth}"));
    }
    let files =
        [create(&mut group, open, "plain"), linked(&mut group, "a", risk, open), linked(&mut group, "b", other, open)];

    label(&mut group, risk);
    assert!(names::is_backfilling(&group.records).unwrap() && names::is_complete(&group.records).unwrap());
    assert_eq!(files.map(|ino| ben_reads(&group, VOLUME, None, ino)), [true, false, false]);

    run_steps(&mut group, &Step::IndexNames);
    assert_eq!(files.map(|ino| ben_reads(&group, VOLUME, None, ino)), [true, false, true]);
    assert_derived(&group);

    run_steps(&mut group, &Step::DropVolume { volume: VOLUME });
    assert_eq!(index(&group), Vec::<Bytes>::new());
}
