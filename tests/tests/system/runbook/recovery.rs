//! The procedures for older copies and for lost quorums.

use std::fs;

use serde_json::Value;
use weft_tests::{Cluster, wait_for};

use super::{Site, finding};
use crate::mirrors::{caught_up, trust_by};

const RESTORE: &str = "Restore from an older copy";
const QUORUM_LOSS: &str = "Quorum loss";

#[test]
fn one_node_catches_up_from_an_older_copy() {
    let mut site = Site::new(Cluster::start(3));
    assert_eq!(site.publish("/model"), 1);
    site.cluster.nodes[2].stop();
    site.back_up(2);
    site.cluster.nodes[2].start();
    site.add_volume("");
    site.cluster.wait_healthy();

    site.as_told(RESTORE, "Start it from the copy", |site| {
        site.cluster.nodes[2].kill();
        site.restore(2);
        site.cluster.nodes[2].start();
    });
    site.finding("node_was_reverted");
    site.finish();

    site.cluster.nodes[0].kill();
    site.add_volume("");
    site.compare_files();
    assert_eq!(site.publish("/model"), 2, "nothing was lost, so no number is skipped");
}

#[test]
fn a_gateway_that_runs_through_a_restore_leaves_no_hole_in_its_topics() {
    let mut site = Site::new(Cluster::start(1));
    site.shell.run("weft stream create t");
    let mut gateway = site.shell.command("exec weft gateway --kafka :0 >gateway.log").spawn().unwrap();
    wait_for("the gateway", || site.shell.run("cat gateway.log || :").contains("serving"));
    site.shell.run("weft stream produce t <<<kept");

    site.cluster.nodes[0].stop();
    site.back_up(0);
    site.cluster.nodes[0].start();
    site.shell.run("weft stream produce t <<<lost");

    site.cluster.nodes[0].stop();
    site.restore(0);
    site.cluster.nodes[0].start();
    site.shell.run("weft stream produce t <<<new");
    gateway.kill().unwrap();
    gateway.wait().unwrap();
    assert_eq!(site.shell.run("weft stream consume t --from-beginning"), "kept\nnew");
}

#[test]
fn a_restored_cluster_gives_out_no_lost_number_again() {
    let mut site = Site::new(Cluster::start_secure(1));
    let request = |site: &Site, policy: &str| {
        let ask = format!("weft --credential .ben access request /{policy} --reason test --for 1d --json");
        serde_json::from_str::<Value>(&site.shell.run(&ask)).unwrap()["id"].as_u64().unwrap()
    };
    site.shell.run(
        "weft user add ben --uids 1000 --out .ben
        for name in a b; do
            weft mkdir /$name; weft policy create $name --read u:admin --write u:admin --approvers u:admin
            weft policy attach $name /$name
        done",
    );
    assert_eq!([site.publish("/model"), request(&site, "a")], [1, 1]);

    site.cluster.nodes[0].stop();
    site.back_up(0);
    site.cluster.nodes[0].start();
    assert_eq!([site.publish("/model"), request(&site, "b")], [2, 2], "an ordinary start skips nothing");

    site.cluster.nodes[0].stop();
    site.restore(0);
    site.follow(RESTORE, 0, 0);
    let version = site.publish("/model");
    assert!(version > 1000 && request(&site, "b") > 1000);
    assert_eq!(request(&site, "a"), 1, "the pending request is kept");
    site.shell.fails("weft model show /model@2", "has no version 2");
    assert_eq!([site.publish("/model"), site.publish("/new")], [version + 1, 1]);

    site.follow(RESTORE, 1, 0);
    assert!(site.publish("/new") > 1000);
    site.shell.fails("weft --credential .ben cluster skip-numbers", "admin");
    site.finish();
}

#[test]
fn a_restored_cluster_mistakes_nothing_from_its_lost_future() {
    let mut site = Site::new(Cluster::start_secure(1));
    let far = site.cluster.start_beside();
    trust_by(&site.cluster, &far, "far", &[]);
    trust_by(&far, &site.cluster, "home", &["--none"]);
    let remote = far.shell().with("HOME_FILES", &site.shell.directory);
    let volume = site.volumes[0].clone();
    remote.run(&format!("weft mirror create --from home:{volume} --to copy --continuous --wait"));
    site.shell.run("weft mirror create --from far:root --to stolen");
    assert!(site.finding("mirror_stalled")["message"].as_str().unwrap().contains("no such volume"));
    site.shell.run("weft mirror delete stolen");

    // Both futures have a user, and files of the same sizes.
    let future = |name: &str| {
        format!(
            "mkdir .{name}; for n in 1 2 3 4; do head -c 100000 /dev/urandom >.{name}/$n; done
            weft put -r .{name} /{volume}/{name}
            weft user add {name} --uids 1000 --out .{name}.credential"
        )
    };
    site.cluster.nodes[0].stop();
    site.back_up(0);
    site.cluster.nodes[0].start();
    site.shell.run(&future("lost"));
    caught_up(&far, "copy");

    site.cluster.nodes[0].stop();
    site.restore(0);
    site.follow(RESTORE, 0, 0);
    site.shell.run(&future("new"));
    site.shell.fails("weft --credential .lost.credential ls /", "no record of this credential");
    site.shell.run("weft --credential .new.credential ls /");

    assert_eq!(finding(&far, "mirror_stalled")["severity"], "degraded");
    remote.run(&format!(
        r#"weft get -r /copy/lost lost; diff -r lost "$HOME_FILES/.lost"
        weft mirror create --from home:{volume} --to again --wait
        weft get -r /again/new new; diff -r new "$HOME_FILES/.new"
        weft mirror verify again --deep"#
    ));
    site.finish();
}

#[test]
fn two_survivors_of_four_recover_every_volume() {
    let mut site = Site::new(Cluster::start_secure(4));
    for _ in 0..3 {
        site.add_volume("");
    }
    site.cluster.wait_healthy();

    // The second survivor has missed a moment, so some placement groups are complete only on the lost nodes.
    site.cluster.nodes[1].stop();
    site.wait_down(1);
    site.cluster.nodes[2].kill();
    site.cluster.nodes[3].kill();
    site.cluster.nodes[1].start();
    site.cluster.nodes[0].stop();
    let said = site.follow(QUORUM_LOSS, 0, 0);
    assert!(said.contains("dry run") && said.contains("has it up to") && !said.contains("LOST"), "{said}");

    site.follow(QUORUM_LOSS, 1, 0);
    site.add_volume("");
    site.as_told(QUORUM_LOSS, "Join new nodes", |site| site.cluster.wipe(2));
    site.finish();
}

#[test]
fn one_survivor_of_three_recovers_and_a_lost_node_returns() {
    let mut site = Site::new(Cluster::start_secure(3));
    assert_eq!(site.publish("/model"), 1);
    let accept = format!("weft cluster accept-loss --config {:?} --yes", site.cluster.nodes[0].config());
    site.shell.fails(&accept, "in use by another process");
    site.cluster.nodes[0].stop();
    site.shell.fails(&accept, "is reachable at");
    site.shell.fails(&format!("{accept} --lost 2,3"), "so it is not lost");

    site.cluster.nodes[1].kill();
    site.cluster.nodes[2].kill();
    fs::remove_dir_all(site.data(1)).unwrap();
    let said = site.shell.run(&accept);
    assert!(said.contains("the cluster map") && said.contains("(root") && !said.contains("LOST"), "{said}");
    site.cluster.nodes[0].start();
    wait_for("the recovery", || site.cluster.status().is_some());
    site.compare_files();

    site.cluster.join(1);
    site.cluster.nodes[1].start();
    site.cluster.nodes[2].start();
    site.finding("replicas_set_aside");
    assert!(fs::read_dir(site.data(2).join("set-aside")).unwrap().count() > 0);
    site.cluster.wait_healthy();
    site.add_volume("");
    assert!(site.publish("/model") > 1000, "the lost nodes may have had later versions");
    site.finish();
}

#[test]
fn a_volume_whose_group_is_lost_is_reported() {
    let mut site = Site::new(Cluster::start(4));
    for _ in 0..4 {
        site.add_volume("");
    }

    // A node of the system group that lacks a group with a volume, but not the root volume's.
    let mut chosen = None;
    wait_for("replicas to move", || {
        let Some(status) = site.cluster.status().filter(|status| status["healthy"] == true) else { return false };
        let has = |node: u64, group: &serde_json::Value| {
            let known = status["groups"].as_array().unwrap().iter().find(|known| known["id"] == *group).unwrap();
            known["replicas"].as_array().unwrap().contains(&node.into())
        };
        let volumes = status["volumes"].as_array().unwrap();
        let lacked = |node| volumes.iter().find(|volume| !has(node, &volume["group"]));
        let nodes = (1..=4).filter(|node| has(*node, &0.into()));
        chosen = nodes.filter_map(|node| Some((node, lacked(node)?["name"].as_str()?.to_string()))).next();
        chosen.is_some()
    });
    let (survivor, volume) = chosen.unwrap();
    let at = survivor as usize - 1;
    wait_for("the moved replicas to be removed", || {
        let status = site.cluster.status().unwrap();
        let assigned =
            status["balance"].as_array().unwrap().iter().find(|of| of["node"] == survivor).unwrap()["replicas"].clone();
        let running =
            site.cluster.metrics(at).unwrap().lines().filter(|line| line.starts_with("weft_raft_leader{")).count();
        assigned == running
    });

    site.cluster.nodes.iter_mut().for_each(|node| node.kill());
    let lost: Vec<String> = (1..=4).filter(|node| *node != survivor).map(|node| node.to_string()).collect();
    let config = site.cluster.nodes[at].config();
    let said = site.shell.run(&format!("weft cluster accept-loss --config {config:?} --lost {} --yes", lost.join(",")));
    assert!(said.lines().any(|line| line.contains(&volume) && line.ends_with("IT IS LOST")), "{said}");

    site.cluster.nodes[at].start();
    if volume != "root" {
        assert_eq!(site.finding("volume_without_records")["severity"], "critical");
        site.shell.fails(&format!("weft fsck {volume}"), "no records");
        site.shell.run(&format!("weft volume delete {volume} --yes; weft volume create {volume} --replication 1"));
    }
}
