//! Whole clusters under faults: a few seeds in the quick tier, and many in the long one.

use crate::common::{first_seed, weft_sim};

/// Counters that must be nonzero after a hundred seeds, or the seeds prove nothing. Omits events that need a rare
/// coincidence.
const FIRED: [&str; 45] = [
    "crashes",
    "start_crashes",
    "kills",
    "hurt_writes",
    "given_up_pages",
    "stale_records",
    "stale_indexes",
    "lost_indexes",
    "wipes",
    "reverts",
    "restores",
    "lost_quorums",
    "lost_hosts",
    "failovers",
    "second_faults",
    "deaths",
    "drains",
    "late_joins",
    "restarts",
    "suspensions",
    "partitions",
    "one_way",
    "isolations",
    "silenced_clients",
    "slow_links",
    "resets",
    "disk_errors",
    "no_room",
    "stalls",
    "slow_disks",
    "flipped_bits",
    "handed_over",
    "clock_jumps",
    "acknowledged",
    "peer_reads",
    "shared",
    "contended",
    "read_leases",
    "recalls",
    "notices",
    "held",
    "queued_removals",
    "secured",
    "turns",
    "snapshots",
];

/// A counter of the summary.
fn count(said: &str, name: &str) -> u64 {
    let (_, summary) = said.rsplit_once("faults injected: ").unwrap_or_else(|| panic!("no summary: {said}"));
    let found = summary.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    found.and_then(|number| number.parse().ok()).unwrap_or_else(|| panic!("{name} is not counted: {said}"))
}

#[test]
#[ignore = "long tier: minutes of CPU time"]
fn a_hundred_seeds_with_faults_keep_the_invariants() {
    let first = first_seed();
    let (passed, said) = weft_sim(&["run", "--seeds", "100", "--from", &first, "--seconds", "10"]);
    assert!(passed, "{said}");
    let silent: Vec<&str> = FIRED.into_iter().filter(|name| count(&said, name) == 0).collect();
    assert!(silent.is_empty(), "there were no {silent:?}: {said}");
    // An undecided history proves nothing, so they must be rare.
    assert!(count(&said, "undecided") < 10, "{said}");
}

/// So few of the hundred seeds have several sites that some ranges never check a mirror.
#[test]
#[ignore = "long tier: minutes of CPU time"]
fn seeds_with_two_sites_keep_the_invariants() {
    let first = first_seed();
    let (passed, said) = weft_sim(&["run", "--seeds", "12", "--from", &first, "--seconds", "20", "--sites", "2"]);
    assert!(passed, "{said}");
    for name in ["site_cuts", "published", "mirrored"] {
        assert!(count(&said, name) > 0, "{name} is 0: {said}");
    }
}

#[test]
fn a_few_seeds_with_faults_keep_the_invariants() {
    let (ok, said) = weft_sim(&["run", "--seeds", "4", "--from", &first_seed(), "--seconds", "8", "--sites", "1"]);
    assert!(ok && count(&said, "acknowledged") > 0, "{said}");
}

#[test]
fn a_seed_with_a_mirror_keeps_the_invariants() {
    let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", &first_seed(), "--seconds", "8", "--sites", "2"]);
    assert!(ok, "{said}");
}

#[test]
fn a_node_that_is_reverted_loses_no_acknowledged_file() {
    let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", &first_seed(), "--drill", "revert-node"]);
    assert!(ok && count(&said, "reverts") == 1 && count(&said, "reads") > 0, "{said}");
}

#[test]
fn tiers_and_lazy_mirrors_keep_the_invariants() {
    for drill in ["tier", "lazy-mirror"] {
        let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", &first_seed(), "--drill", drill]);
        assert!(ok && count(&said, "reads") > 0, "{said}");
    }
}

#[test]
fn no_failed_request_to_a_tier_loses_data_or_stops_the_work() {
    let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", &first_seed(), "--drill", "tier-faults"]);
    assert!(ok && count(&said, "reads") > 0, "{said}");
}

#[test]
fn nodes_with_slow_disks_join_catch_up_restart_and_drain() {
    let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", &first_seed(), "--drill", "slow-disks"]);
    assert!(ok && count(&said, "drains") == 1 && count(&said, "reads") > 0, "{said}");
}

#[test]
fn a_bad_disk_is_reported_and_returns() {
    let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", &first_seed(), "--drill", "bad-disk"]);
    assert!(ok && count(&said, "slow_disks") == 1 && count(&said, "reads") > 0, "{said}");
}

#[test]
fn a_cache_lasts_as_long_as_the_right_to_read() {
    let (ok, said) = weft_sim(&["run", "--seeds", "2", "--from", &first_seed(), "--drill", "lost-rights"]);
    assert!(ok && count(&said, "reads") > 0, "{said}");
}

#[test]
fn a_leader_whose_disk_hangs_steps_down() {
    let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", "7", "--drill", "bad-disk"]);
    assert!(ok && count(&said, "slow_disks") == 1, "{said}");
}

#[test]
fn a_standby_keeps_what_its_source_has_forgotten() {
    let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", &first_seed(), "--drill", "older-source"]);
    assert!(ok && count(&said, "restores") == 1 && count(&said, "reads") > 0, "{said}");
}

#[test]
fn a_switchover_with_a_second_fault_loses_no_write() {
    let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", &first_seed(), "--drill", "switchover"]);
    assert!(ok && count(&said, "failovers") == 2 && count(&said, "second_faults") == 2, "{said}");
}

#[test]
fn a_clock_that_was_wrong_does_no_lasting_harm() {
    let (ok, said) = weft_sim(&["run", "--seeds", "1", "--from", &first_seed(), "--drill", "wrong-clocks"]);
    assert!(ok && count(&said, "clock_jumps") > 0 && count(&said, "reads") > 0, "{said}");
}

fn repeats(seed: &str, seconds: &str) {
    let (same, said) = weft_sim(&["twice", seed, "--seconds", seconds]);
    assert!(same, "{said}");
}

#[test]
fn a_seed_is_deterministic() {
    repeats("10", "3");
}

#[test]
#[ignore = "long tier: half a minute of CPU time"]
fn longer_seeds_are_deterministic() {
    // The last one has two sites.
    ["11", "12", "5"].into_iter().for_each(|seed| repeats(seed, "6"));
}

#[test]
#[ignore = "long tier: minutes of CPU time"]
fn regression_seeds_keep_the_invariants() {
    let (passed, said) = weft_sim(&["run", "--known"]);
    assert!(passed, "{said}");
}

#[test]
#[ignore = "long tier: simulates a saturated cluster"]
fn saturating_tenants_get_their_shares() {
    let (passed, said) = weft_sim(&["run", "--tenants", "--seeds=2", "--seconds=2", "--from", &first_seed()]);
    assert!(passed && !said.contains(" light=0"), "{said}");
}

fn assert_balanced(nodes: &str) {
    let (passed, said) = weft_sim(&["run", "--scale", nodes, "--seeds=1", "--from", &first_seed()]);
    assert!(passed && !said.contains(" busiest_requests=0"), "{said}");
}

#[test]
fn six_nodes_share_the_requests() {
    assert_balanced("6");
}

#[test]
#[ignore = "long tier: a minute of CPU time"]
fn twenty_four_nodes_share_the_requests() {
    assert_balanced("24");
}
