//! Wipes each node in turn, waiting for repair in between. No original copy remains, yet all data must be intact.

use std::time::{Duration, Instant};

use weft_tests::{Cluster, OPTIMISED, make_tree, run, say, wait_for};

use crate::tiers::has_problem;

#[test]
#[ignore = "system tier: needs a mount"]
fn a_tree_survives_wiping_every_node_in_turn() {
    let mut cluster = Cluster::start(3);
    let source = cluster.directory().join("source");
    std::fs::create_dir(&source).expect("create a directory");
    make_tree(&source, if OPTIMISED { 300 } else { 60 }, 5).expect("make a tree");
    let mut mount = cluster.mount();
    let from = source.display().to_string();
    let to = mount.path.join("tree").display().to_string();
    run("cp", &["-a", &from, &to]);
    cluster.weft(&["sync", &mount.path.display().to_string()]);
    for node in 0..3 {
        cluster.wait_healthy();
        say(&format!("wiping node {}", node + 1));
        cluster.wipe(node);
    }
    cluster.wait_healthy();
    cluster.weft(&["fsck", "--deep"]);
    run("diff", &["-r", &from, &to]);
    // Again with empty caches.
    let mut fresh = cluster.mount();
    run("diff", &["-r", &from, &fresh.path.join("tree").display().to_string()]);
    fresh.unmount();
    mount.unmount();
}

#[test]
#[ignore = "system tier: waits for a background check"]
fn an_accepted_loss_of_chunks_stays_in_the_status_until_their_files_are_gone() {
    let mut cluster = Cluster::start(3);
    let shell = cluster.shell();
    shell.run(
        "weft volume create single --replication 1; weft cluster wait; weft mkdir /single/d
        for n in $(seq 40); do seq 20000 | weft put - /single/d/$n; done",
    );

    cluster.wipe(2);
    wait_for("the loss of the placement groups", || has_problem(&cluster, "data_lost"));
    shell.run("weft cluster accept-chunk-loss --yes");
    wait_for("the loss of the chunks", || has_problem(&cluster, "chunks_lost"));

    shell.run("weft rm -r /single/d");
    cluster.wait_healthy();
}

#[test]
#[ignore = "system tier: waits for a background check"]
fn chunks_that_a_start_has_lost_are_reported_before_the_regular_walk() {
    let mut cluster = Cluster::start(1);
    cluster.shell().run("seq 20000 | weft put - /f");
    let node = &mut cluster.nodes[0];
    node.stop();
    std::fs::remove_dir_all(node.directory.join("data/chunks/segments")).unwrap();

    let regular_walk = Instant::now() + Duration::from_secs(60);
    node.start();
    wait_for("the loss of the chunks", || has_problem(&cluster, "chunks_lost"));
    assert!(Instant::now() < regular_walk);

    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    cluster.shell().run("weft mkdir /after");
    assert!(has_problem(&cluster, "chunks_lost"), "a new leader knows of the loss");
}
