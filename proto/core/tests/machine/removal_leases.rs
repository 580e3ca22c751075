//! Removal leases: which directories get one, and the holder's cache.

use weft_core::entry::{Command, Cred};
use weft_core::ids::Ino;
use weft_core::limits::{MAX_LEASES_AT_ONCE, MAX_WRITE_LEASES};
use weft_core::namespace::lease::{self, LocalResult, Route, WriteBackCache};
use weft_core::namespace::op::{Op, RenameMode};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use super::group::{CLIENT, Group, SPACE, VOLUME, name};
use super::write_leases::{OTHER, create, held, mkdir, other};

fn make(group: &mut Group, op: Op) -> Ino {
    match group.ask(op) {
        Ok(Outcome::Created { attr, .. }) => attr.ino,
        other => panic!("{other:?}"),
    }
}

fn lease(group: &mut Group, dirs: &[Ino]) -> Vec<Ino> {
    match group.ask(Op::LeaseForRemoval { dirs: dirs.into() }) {
        Ok(Outcome::LeasedForRemoval { dirs, .. }) => dirs,
        other => panic!("{other:?}"),
    }
}

fn listing(dir: Ino) -> Query {
    Query::Readdir { dir, after: None, limit: 100, with_attrs: true }
}

fn adopt(group: &mut Group, local: &mut WriteBackCache, dir: Ino) {
    assert_eq!(lease(group, &[dir]), [dir]);
    let Ok(Answer::Entries { entries, dir, .. }) = group.query(listing(dir)) else { panic!("a listing") };
    local.lease_for_removal(&dir, &entries);
}

#[test]
fn only_directories_without_other_holders_are_leased_and_subdirectories_stay_free() {
    let mut group = Group::new();
    group.open(OTHER);
    let [top, own, theirs, gone] = ["top", "own", "theirs", "gone"].map(|dir| make(&mut group, mkdir(Ino::ROOT, dir)));
    let below = make(&mut group, mkdir(top, "below"));
    let file = make(&mut group, create(top, "file"));
    group.ask(Op::Rmdir { parent: Ino::ROOT, name: name("gone") }).unwrap();
    group.ask(Op::Share { dirs: vec![own] }).unwrap();
    other(&mut group, 1, Op::Share { dirs: vec![theirs] }).unwrap();

    assert_eq!(lease(&mut group, &[Ino::ROOT, top, top, own, theirs, gone, file, Ino(999)]), [top, own]);

    assert_eq!(lease::write_leases(&group.records, None).unwrap().len(), 2);
    assert_eq!(other(&mut group, 2, create(top, "new")), Err(Refusal::Leased { volume: VOLUME, dir: top }));
    assert!(other(&mut group, 3, create(below, "new")).is_ok());
}

#[test]
fn a_session_has_a_bounded_number_which_end_with_it() {
    let mut group = Group::new();
    let dirs: Vec<Ino> =
        (0..=MAX_WRITE_LEASES).map(|nth| make(&mut group, mkdir(Ino::ROOT, &nth.to_string()))).collect();
    assert!(matches!(group.ask(Op::LeaseForRemoval { dirs: dirs.clone() }), Err(Refusal::TooLarge { .. })));

    let taken: usize = dirs.chunks(MAX_LEASES_AT_ONCE).map(|some| lease(&mut group, some).len()).sum();
    assert_eq!(taken, MAX_WRITE_LEASES);

    group.own(Command::EndSession { client: CLIENT, space: SPACE }).reply.unwrap();
    assert_eq!(lease::lease_list(&group.records), Ok(Vec::new()));
}

#[test]
fn the_holder_removes_a_subdirectory_only_with_its_lease_and_answers_as_the_group_does() {
    let mut group = Group::new();
    let mut local = WriteBackCache::new(VOLUME, CLIENT, SPACE);
    let top = make(&mut group, mkdir(Ino::ROOT, "top"));
    let below = make(&mut group, mkdir(top, "below"));
    make(&mut group, create(below, "file"));
    let rmdir = Op::Rmdir { parent: top, name: name("below") };
    let try_rmdir = |local: &mut WriteBackCache| local.apply(top, Timestamp::default(), &Cred::root(), &rmdir);

    adopt(&mut group, &mut local, top);
    assert!(matches!(try_rmdir(&mut local), LocalResult::Elsewhere));
    assert_eq!(local.subdirs_in_answer(&listing(top)), [below]);

    adopt(&mut group, &mut local, below);
    assert!(matches!(try_rmdir(&mut local), LocalResult::Refused(Refusal::NotEmpty { .. })));
    for query in [listing(top), Query::Lookup { parent: top, name: name("below") }] {
        assert_eq!(local.query(&Cred::root(), &query), Ok(group.query(query.clone())));
    }
    let mode = RenameMode::Replace;
    let rename = Op::Rename { parent: top, name: name("below"), new_parent: top, new_name: name("moved"), mode };
    for op in [rename, create(top, "new")] {
        assert_eq!(local.route(&op), Route::Break(vec![top]));
    }

    let (_, unlinked) = held(&mut local, below, group.time, &Op::Unlink { parent: below, name: name("file") });
    let (_, removed) = held(&mut local, top, group.time, &rmdir);
    let batch = Op::Held { items: vec![unlinked, removed], give_up: vec![top, below] };
    assert_eq!(group.ask(batch), Ok(Outcome::Held { refused: Vec::new() }));
    assert_eq!(local.query(&Cred::root(), &listing(top)), Ok(group.query(listing(top))));
}
