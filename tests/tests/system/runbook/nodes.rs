//! The procedures for single nodes and their disks.

use std::fs;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use weft_tests::{Cluster, flip, free_port};

use super::Site;
use crate::slow_disks::slow_flushes;

const REPLACE: &str = "Replace a node";

impl Site {
    /// Gives a stopped node another port.
    fn readdress(&mut self, node: usize) {
        self.cluster.nodes[node].addr = format!("127.0.0.1:{}", free_port());
        self.cluster.nodes[node].configure("");
    }
}

#[test]
fn a_node_returns_after_an_outage_a_move_and_a_change_of_disk() {
    let mut site = Site::new(Cluster::start_secure(3));
    site.cluster.nodes[2].kill();
    site.add_volume("");
    site.as_told("Restart a node after an outage", "Start it with the same settings", |site| {
        site.cluster.nodes[2].start()
    });
    site.finish();

    site.as_told("Change the addresses of nodes", "Restart a node with its new `listen`", |site| {
        site.cluster.nodes[2].stop();
        site.readdress(2);
        site.cluster.nodes[2].start();
    });
    site.finish();

    site.publish("/model");
    site.as_told("Replace a disk", "Stop the node, copy the whole data directory", |site| {
        let leader = site.cluster.leader(0).unwrap_or(1);
        site.cluster.nodes[leader].stop();
        site.back_up(leader);
        site.restore(leader);
        site.cluster.nodes[leader].start();
    });
    site.finish();
    assert_eq!(site.publish("/model"), 2);
    assert_eq!(site.cluster.status().unwrap()["findings"], serde_json::json!([]), "a moved disk is not an older copy");

    site.as_told("Corruption on a node's disk", "No immediate action is needed", |site| {
        site.cluster.nodes[1].stop();
        flip(&site.data(1).join("chunks/segments"), 20, &mut SmallRng::seed_from_u64(7));
        site.cluster.nodes[1].configure("[chunks]\nscrub_pause_s = 1\ncompare_s = 2\nmissing_s = 1");
        site.cluster.nodes[1].start();
    });
    site.compare_files();
    site.finish();
}

#[test]
fn writes_go_on_while_a_disk_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let mut site = Site::new(Cluster::start_secure(3));
    site.cluster.nodes[2].stop();
    site.cluster.nodes[2].preload = Some(slow_flushes(dir.path()));
    site.cluster.nodes[2].start();
    site.cluster.wait_healthy();

    site.as_told("A slow or hung disk", "A hung disk is evicted whenever writes can go on without it", |site| {
        fs::write(dir.path().join("hung"), "").unwrap();
        let name = &site.volumes[0];
        site.shell.run(&format!("seq 100000 >{name}/more; weft --timeout 3m put {name}/more /{name}/tree/more"));
        site.finding("disk_degraded");
    });

    fs::remove_file(dir.path().join("hung")).unwrap();
    site.finish();
}

#[test]
fn a_lost_node_is_replaced_at_its_address_or_at_another() {
    let mut site = Site::new(Cluster::start_secure(3));
    for (block, is_elsewhere) in [(0, false), (1, true)] {
        site.cluster.nodes[2].kill();
        fs::remove_dir_all(site.data(2)).unwrap();
        site.wait_down(2);
        if is_elsewhere {
            site.readdress(2);
        }

        site.follow(REPLACE, block, 2);
        site.finish();
    }
}

#[test]
fn a_working_node_is_drained_and_removed() {
    let mut site = Site::new(Cluster::start(4));
    site.follow(REPLACE, 2, 0);
    site.cluster.nodes[2].kill();
    site.finish();
}

#[test]
fn a_cluster_that_has_grown_keeps_more_replicas_of_its_old_data() {
    let mut site = Site::new(Cluster::start(3));
    let single = site.add_volume("--replication 1");
    assert!(site.finding("single_replica")["message"].as_str().unwrap().ends_with(&single));
    site.cluster.wait_healthy();

    // One file is left only in a snapshot, and one only in a clone.
    site.shell.run(&format!(
        "seq 50000 >.old; seq 60000 >.new
        weft put .old /{single}/old; weft snapshot create {single}@before; weft rm /{single}/old
        weft volume clone {single}@before fork; weft put .new /fork/new"
    ));
    site.shell.fails("weft volume replication nowhere 3", "nowhere");
    site.follow("Keep more replicas", 0, 0);
    site.shell.fails("weft volume replication fork 1", "also lowers");
    site.finish();

    for node in [2, 0] {
        site.cluster.nodes[node].kill();
        site.compare_files();
        site.shell
            .run(&format!("weft cat /{single}/.snapshot/before/old /fork/old /fork/new | cmp - <(cat .old .old .new)"));
        site.cluster.nodes[node].start();
        site.cluster.wait_healthy();
    }
}

#[test]
fn the_only_replica_returns_with_its_old_directory() {
    let mut site = Site::new(Cluster::start_secure(3));
    let single = site.add_volume("--replication 1");
    // Enough chunks for each node to have one.
    site.shell.run(&format!(
        "for n in $(seq 40); do seq 20000 >{single}/$n.txt; done; weft put {single}/*.txt /{single}/tree"
    ));
    site.cluster.settle();
    site.cluster.nodes[2].stop();
    site.back_up(2);
    site.cluster.wipe(2);
    site.finding("data_lost");
    site.shell.fails("weft fsck", "NO INTACT REPLICA");
    let read = format!("for n in $(seq 40); do weft cat /{single}/tree/$n.txt >/dev/null; done");
    site.shell.fails(&read, "every complete replica of placement group");

    site.cluster.nodes[2].stop();
    site.restore(2);
    site.follow("Loss of every replica of a placement group", 0, 2);
    site.compare_files();

    // The replacement had placement groups of its own, which are empty.
    site.follow("Loss of every replica of a placement group", 1, 0);
    site.finish();
}
