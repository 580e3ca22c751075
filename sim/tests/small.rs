//! The state machine simulation: a few fixed seeds, and two minutes of fresh ones.

use weft_sim::small::{Tally, one};

use crate::common;

#[test]
#[ignore = "long tier: a minute of CPU time"]
fn fixed_seeds_pass_and_cover_every_event() {
    let happened: Vec<Tally> =
        (1..=12).map(|seed| one(seed).unwrap_or_else(|broken| panic!("seed {seed}: {broken}"))).collect();
    for what in [
        "acknowledged",
        "asked_again",
        "broken_links",
        "clones",
        "compared",
        "crashes",
        "dead_mirrors",
        "deleted_clones",
        "deleted_snapshots",
        "duplicated",
        "elections",
        "forged",
        "joins",
        "laid_in_parts",
        "lease_elections",
        "leases_taken",
        "log_crashes",
        "log_failures",
        "log_kills",
        "mirrored",
        "new_leaders",
        "pages_fetched",
        "promoted",
        "settled",
        "volume_snapshots",
        "taken_twice",
        "unfinished",
        "wipes",
    ] {
        assert!(happened.iter().any(|tally| tally.of(what) > 0), "no seed had a {what} event");
    }
}

#[test]
fn a_seed_is_deterministic() {
    let [first, second] = [3, 3].map(|seed| std::thread::spawn(move || one(seed))).map(|run| run.join().unwrap());
    assert!(first.is_ok(), "{first:?}");
    assert_eq!(first, second);
}

#[test]
#[ignore = "long tier: bounded by time, so its seeds depend on speed"]
fn two_minutes_of_fresh_seeds_keep_the_invariants() {
    let from = common::first_seed();
    let (passed, said) = common::weft_sim(&["small", "--minutes", "2", "--from", &from]);
    assert!(passed, "{said}");
}
