//! Corrupts one node's Raft log, another's records, a third's chunks while it runs, and then all three on that node.
//! Every read must be correct, the nodes must repair themselves, and the status must report the corruption.

use std::fs;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use weft_tests::{Cluster, Mount, flip, wait_for};

const FILES: usize = 60;
/// Scrub continuously, and compare replicas often.
const FAST_SCRUB: &str = "[chunks]\nscrub_mib_s = 256\nscrub_pause_s = 0\ncompare_s = 2\nmissing_s = 1\n";

fn content(n: usize) -> Vec<u8> {
    (0..3000 + n * 2003).map(|at| (at * (n + 3) / 7) as u8 | 1).collect()
}

fn check(mount: &Mount) {
    for n in 0..FILES {
        assert!(fs::read(mount.path.join(format!("f{n}"))).expect("read") == content(n), "f{n} differs");
    }
}

/// The leader of the system group, where corruption has the most impact.
fn leader(cluster: &Cluster) -> usize {
    let mut found = None;
    wait_for("a leader", || {
        found = cluster.leader(0);
        found.is_some()
    });
    found.expect("a leader")
}

fn number(cluster: &Cluster, node: usize, pointer: &str) -> u64 {
    let report = cluster.report(node).expect("the node answers");
    report.pointer(pointer).and_then(|value| value.as_u64()).expect("a number")
}

#[test]
#[ignore = "system tier: needs a mount"]
fn nodes_repair_corrupt_logs_records_and_chunks() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    for n in 0..FILES {
        fs::write(mount.path.join(format!("f{n}")), content(n)).expect("write");
    }
    let mut rng = SmallRng::seed_from_u64(3);

    // The leader's log: its votes and acknowledgements can no longer be trusted.
    let hurt = leader(&cluster);
    cluster.nodes[hurt].stop();
    flip(&cluster.nodes[hurt].directory.join("data/raft"), 20, &mut rng);
    cluster.nodes[hurt].start();
    check(&mount);
    cluster.wait_healthy();
    assert_eq!(number(&cluster, hurt, "/lost_logs"), 1, "{}", cluster.nodes[hurt].log());
    let text = cluster.weft(&["cluster", "status"]);
    assert!(text.contains("discarded a corrupt Raft log once"), "{text}");
    fs::write(mount.path.join("after"), "the log").expect("write");

    // Another node's records: they are rebuilt from its log or from the leader.
    let hurt = (hurt + 1) % 3;
    cluster.nodes[hurt].stop();
    flip(&cluster.nodes[hurt].directory.join("data/records"), 60, &mut rng);
    cluster.nodes[hurt].start();
    check(&mount);
    cluster.wait_healthy();
    assert!(number(&cluster, hurt, "/lost_records") > 0, "{}", cluster.nodes[hurt].log());
    assert_eq!(number(&cluster, hurt, "/lost_logs"), 0);
    assert!(cluster.weft(&["cluster", "status"]).contains("found corrupt metadata records"));

    // The third node's chunks, while it runs.
    let hurt = (hurt + 1) % 3;
    cluster.nodes[hurt].configure(FAST_SCRUB);
    cluster.nodes[hurt].stop();
    cluster.nodes[hurt].start();
    cluster.wait_healthy();
    flip(&cluster.nodes[hurt].directory.join("data/chunks/segments"), 40, &mut rng);
    let mut fresh = cluster.mount();
    check(&fresh);
    wait_for("the chunks to be repaired", || {
        let Some(report) = cluster.report(hurt) else { return false };
        let health = &report["chunk_health"];
        health["healed"].as_u64() > Some(5) && health["waiting"] == 0
    });
    cluster.wait_healthy();
    check(&fresh);
    assert_eq!(fs::read(fresh.path.join("after")).expect("read"), b"the log");
    fresh.unmount();

    // A lost chunk index is rebuilt without fetching anything, once the scrub has reached all the damage.
    wait_for("a deep check to be clean", || cluster.try_weft(&["fsck", "--deep"]).status.success());
    cluster.nodes[hurt].stop();
    fs::remove_dir_all(cluster.nodes[hurt].directory.join("data/chunks/index")).expect("remove the index");
    cluster.nodes[hurt].start();
    cluster.wait_healthy();
    let text = cluster.weft(&["cluster", "status"]);
    assert!(text.contains("rebuilt a corrupt or missing chunk index at startup"), "{text}");
    assert_eq!(number(&cluster, hurt, "/chunk_health/missing"), 0);
    let mut fresh = cluster.mount();
    check(&fresh);
    fresh.unmount();

    // All at once, as on a failing disk.
    assert_eq!(number(&cluster, hurt, "/lost_logs"), 0);
    cluster.nodes[hurt].stop();
    for (part, times) in [("raft", 20), ("records", 60), ("chunks/segments", 60)] {
        flip(&cluster.nodes[hurt].directory.join("data").join(part), times, &mut rng);
    }
    cluster.nodes[hurt].start();
    let mut fresh = cluster.mount();
    check(&fresh);
    cluster.wait_healthy();
    assert_eq!(number(&cluster, hurt, "/lost_logs"), 1, "{}", cluster.nodes[hurt].log());
    // With continuous scrubbing every copy is eventually repaired.
    wait_for("a deep check to be clean", || cluster.try_weft(&["fsck", "--deep"]).status.success());
    assert!(number(&cluster, hurt, "/chunk_health/healed") > 0);
    check(&fresh);
    fresh.unmount();
    mount.unmount();
}
