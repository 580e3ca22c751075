//! Erased files are withheld in their whole space.

use std::collections::BTreeMap;

use weft_core::access::guard::{CopySearch, ErasureFilter, FoundCopies, check_open_file, find_copies};
use weft_core::entry::Command;
use weft_core::governance::hints::Birth;
use weft_core::ids::Ino;
use weft_core::level::FeatureLevel;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::restrictions::Restriction;
use weft_core::namespace::step::Step;
use weft_core::refusal::{Reason, Refusal};

use super::clones::take;
use super::group::{Group, SPACE, VOLUME, commit, inline};

#[test]
fn an_erasure_holds_in_snapshots_and_does_not_guard_the_space() {
    let mut group = Group::new();
    group.own(Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).reply.unwrap();
    let erased = group.create("erased");
    let kept = group.create("kept");
    let epoch = take(&mut group, VOLUME, "s").epoch;

    let list = vec![(Birth::from(&erased), Restriction::erased())];
    group.own(Command::Step(Step::Restrict { volume: VOLUME, list })).reply.unwrap();
    assert!(!Guard::exists(&group.records, SPACE).unwrap());

    let filter = ErasureFilter::of(&group.records, VOLUME).unwrap().unwrap();
    assert!(filter.has(Birth::from(&erased)).unwrap() && !filter.has(Birth::from(&kept)).unwrap());

    let ask = |query: Query| {
        let query = Query::At { epoch, query: Box::new(query) };
        filter.answer(&query, group.query(query.clone()).unwrap()).unwrap()
    };
    assert_eq!(ask(Query::Open { ino: erased.ino, read: true, write: false }).unwrap_err().reason(), Reason::Erased);

    let is_readable = |file: Birth, is_sealed: bool, version: Option<Birth>| {
        check_open_file(&group.records, VOLUME, Some(epoch), file, is_sealed, version).unwrap().is_ok()
    };
    assert!(is_readable(Birth::from(&kept), false, None) && !is_readable(Birth::from(&erased), false, None));

    let gone = Birth { ino: Ino(999), ..Birth::default() };
    assert!(is_readable(gone, false, None) && is_readable(gone, true, Some(Birth::from(&kept))));
    assert!(!is_readable(gone, true, None) && !is_readable(gone, true, Some(Birth::from(&erased))));

    let bulk = ask(Query::Contents { dir: Ino::ROOT, after: None });
    assert!(matches!(bulk, Ok(Answer::Contents { files, .. }) if files.len() == 1 && files[0].0.ino == kept.ino));
}

/// Searches the file `weights`, whose present contents have this hash, for 4 bytes with the hash 7.
fn search(group: &Group, file: Birth, hash: u64) -> FoundCopies {
    let mut search = CopySearch::default();
    search.dir = Ino::ROOT;
    search.path = "/weights".into();
    search.files = vec![(4, 7)];

    let hashes = BTreeMap::from([((VOLUME, file, group.attr(file.ino).version), hash)]);
    find_copies(&group.records, VOLUME, &search, &hashes).unwrap().unwrap()
}

fn compare(group: &Group, file: Birth) -> Command {
    Command::Step(Step::EraseFiles { volume: VOLUME, files: search(group, file, 7).files })
}

#[test]
fn an_equal_size_is_no_copy_and_a_rewritten_copy_is_reported() {
    let mut group = Group::new();
    let file = Birth::from(&group.create("weights"));
    group.ask(commit(file.ino, vec![inline(0, b"da")])).unwrap();
    take(&mut group, VOLUME, "s");
    group.ask(commit(file.ino, vec![inline(0, b"data")])).unwrap();

    for (hash, rewritten) in [(8, 0), (7, 1)] {
        let found = search(&group, file, hash);
        assert!(found.files.is_empty() && found.unhashed.is_empty());
        assert_eq!(found.copies.rewritten.len(), rewritten);
    }
}

#[test]
fn a_write_that_races_with_an_erasure_is_kept_or_refused() {
    let mut group = Group::new();
    group.own(Command::RaiseFeatureLevel(FeatureLevel::REFERENCES.0)).reply.unwrap();
    let file = Birth::from(&group.create("weights"));
    let write = || commit(file.ino, vec![inline(0, b"data")]);
    group.ask(write()).unwrap();

    let stale = compare(&group, file);
    group.ask(write()).unwrap();
    assert_eq!(group.own(stale).reply, Err(Refusal::Changed));
    assert!(ErasureFilter::of(&group.records, VOLUME).unwrap().is_none());

    group.own(compare(&group, file)).reply.unwrap();
    assert_eq!(group.attr(file.ino).nlink, 0);
    assert_eq!(group.ask(write()).unwrap_err().reason(), Reason::Erased);
}
