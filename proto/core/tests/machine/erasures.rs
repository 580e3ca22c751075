//! Erased files are withheld in their whole space.

use weft_core::access::guard::ErasureFilter;
use weft_core::entry::Command;
use weft_core::governance::hints::Birth;
use weft_core::ids::Ino;
use weft_core::level::FeatureLevel;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::restrictions::Restriction;
use weft_core::namespace::step::Step;
use weft_core::refusal::Reason;

use super::clones::take;
use super::group::{Group, SPACE, VOLUME};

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

    let bulk = ask(Query::Contents { dir: Ino::ROOT, after: None });
    assert!(matches!(bulk, Ok(Answer::Contents { files, .. }) if files.len() == 1 && files[0].0.ino == kept.ino));
}
