//! A switchover or a failover leaves one site that writes, and deletes no change without being told to.

use serde_json::Value;
use weft_tests::{Cluster, Shell, wait_for};

use super::inventory::{assert_same, files};
use super::{follow, on, with_repository};
use crate::mirrors::trust_by;
use crate::tiers::QUICK_GC;

/// Writes numbered files through `$MOUNT` until that fails, and notes each one that was acknowledged. Each is in a new
/// directory, so the mount has a write lease.
const WRITER: &str = "n=1; while mkdir $MOUNT/load/$n && seq $n $((n + 5000)) >$MOUNT/load/$n/file; do
    echo $n >written.new; mv written.new written; n=$((n + 1)); sleep 0.05
done";

fn has_finding(cluster: &Cluster, kind: &str) -> bool {
    let status = cluster.status().unwrap_or_default();
    status["findings"].as_array().is_some_and(|all| all.iter().any(|finding| finding["kind"] == kind))
}

fn succeeds(shell: &Shell, script: &str) -> bool {
    shell.command(script).output().unwrap().status.success()
}

/// Publishes a model, and returns its version.
fn publish(shell: &Shell) -> Value {
    shell.json("echo weights >weights; weft model publish weights /model --json")["version"].clone()
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_switchover_under_a_writer_loses_nothing_and_can_be_reversed() {
    let mut home = Cluster::start_secure(1);
    let away = home.start_beside();
    let mount = home.mount();
    let here = home.shell().with("MOUNT", &mount.path);
    let there = away.shell();

    here.run("weft volume create load");
    assert_eq!(publish(&here), 1);
    follow(&away, &home, "home");

    let moved = here.json(&format!(
        "trap 'kill $(jobs -p) 2>/dev/null || :' EXIT; ({WRITER}) 2>refused &
        until [ -s written ]; do kill -0 $!; sleep 0.05; done
        {}; wait $!",
        on(&away, "weft site switchover home --json")
    ));
    assert_eq!(moved["source"], "read-only");
    assert!(here.run("cat refused").contains("Read-only file system"));
    let check_load = format!(
        "weft get -rq /load got; for n in $(seq {}); do cmp got/$n/file <(seq $n $((n + 5000))); done",
        here.run("cat written")
    );
    there.run(&check_load);

    assert_eq!(publish(&there), 2);
    there.run("weft volume create later; seq 50000 | weft put - /later/file");
    wait_for("the former source to follow", || succeeds(&here, "weft cat /later/file | cmp - <(seq 50000)"));
    here.fails("weft mkdir /own", "standby");
    assert_eq!(home.status().unwrap()["standby_of"], "standby");

    let before = files(&there);
    here.run("weft site switchover standby");
    assert_same(&before, &files(&here));
    assert_eq!(publish(&here), 3);
    here.run(&format!("{check_load}; weft fsck --deep"));

    there.run("weft site standby --from home --wait");
    there.fails("weft mkdir /own", "standby");
    assert_same(&files(&here), &files(&there));
}

#[test]
fn two_writers_are_reported_until_the_former_source_is_fenced_and_follows() {
    // It gets a chunk back that it has freed, and must first have deleted that.
    let home = Cluster::start_on(&[None], QUICK_GC);
    let away = home.start_beside();
    let here = with_repository(home.shell(), home.directory());
    let there = with_repository(away.shell(), home.directory());
    here.run("weft backup init $REPO; seq 50000 | weft put - /common");
    follow(&away, &home, "home");

    assert_eq!(there.json("weft site failover home --json")["source"], "writable");
    wait_for("both sites to notice", || has_finding(&home, "two_writers") && has_finding(&away, "two_writers"));
    there.run("seq 60000 | weft put - /new; weft backup create $REPO");
    here.run("seq 70000 | weft put - /stray; weft rm /common");

    assert_eq!(there.json("weft site failover home --fence --json")["source"], "read-only");
    wait_for("the fence", || !succeeds(&here, "echo late | weft put - /late"));
    assert!(has_finding(&home, "fenced"));
    wait_for("one writer", || !has_finding(&home, "two_writers") && !has_finding(&away, "two_writers"));

    here.run("weft backup create $REPO; weft backup get $REPO latest /stray .; cmp stray <(seq 70000)");
    let empty = home.start_beside();
    with_repository(empty.shell(), home.directory()).fails("weft backup restore $REPO", "had taken over");

    trust_by(&away, &home, "home", &["--standby"]);
    here.fails("weft site standby --from standby", "--accept-loss");
    here.run("weft site standby --from standby --accept-loss --wait");
    assert_same(&files(&there), &files(&here));
    assert!(!has_finding(&home, "fenced"));
    assert_eq!(home.status().unwrap()["standby_of"], "standby");

    there.run("weft tier create cold store --key-file tier.key");
    follow(&empty, &away, "away");
    there.fails("weft tier delete cold", "site trust remove home");
    there.run("weft site trust remove home; weft tier delete cold");
}

#[test]
fn a_standby_keeps_what_its_source_has_lost_by_a_start_from_an_older_copy() {
    let mut home = Cluster::start_secure(1);
    let away = home.start_beside();
    let here = home.shell().with("NODE", &home.nodes[0].directory);
    let there = away.shell();
    follow(&away, &home, "home");

    home.nodes[0].stop();
    here.run("cd $NODE; cp -a --sparse=always data copy");
    home.nodes[0].start();
    here.run("weft volume create v; seq 50000 | weft put - /v/later; weft snapshot create v@keep --protect");
    there.run("weft site standby --from home --wait");

    home.nodes[0].stop();
    here.run("cd $NODE; rm -r data; mv copy data");
    home.nodes[0].start();
    wait_for("the standby to stall", || there.run("weft cluster status").contains("gone back to an older state"));
    assert!(has_finding(&away, "standby_stalled"));

    there.fails("weft site failover home", "add --accept-loss");
    let moved = there.json("weft site failover home --accept-loss --fence --json");
    assert!(moved["left_behind"].is_string(), "{moved}");
    there.run("for file in /v/later /v/.snapshot/keep/later; do weft cat $file | cmp - <(seq 50000); done");
    wait_for("the fence", || has_finding(&home, "fenced"));
}

#[test]
fn a_mirror_of_a_renamed_site_follows_its_successor_after_a_restart() {
    let home = Cluster::start(1);
    let away = home.start_beside();
    let mut edge = home.start_beside();
    let at_edge = edge.shell();

    home.weft(&["volume", "create", "v"]);
    trust_by(&home, &edge, "edge", &[]);
    trust_by(&away, &edge, "edge", &[]);
    trust_by(&edge, &home, "first", &["--none"]);
    at_edge.run("weft mirror create --from first:v --to copy --continuous --wait; weft mirror pause copy");

    follow(&away, &home, "home");
    away.shell().run("weft site switchover home; echo new | weft put - /v/new");
    trust_by(&edge, &home, "hub", &["--none"]);
    trust_by(&edge, &away, "hub", &["--none"]);

    edge.nodes[0].stop();
    edge.nodes[0].start();
    at_edge.run("weft mirror resume copy");
    wait_for("the mirror to follow", || succeeds(&at_edge, "weft cat /copy/new"));
}

#[test]
#[ignore = "system tier: waits for a stall"]
fn a_former_source_stores_its_lost_objects_again_and_takes_over_only_with_them() {
    let home = Cluster::start_on(&[None], QUICK_GC);
    let away = home.start_beside();
    let here = home.shell();
    here.run(
        "seq 100000 >file; weft volume create v; weft put file /v/; mkdir store; ln -s store first
        weft tier create cold first --key-file key --cache-size 0; weft volume tier v cold --after 0 --wait
        find store -type f -name '*-*-*-*' >object",
    );
    follow(&away, &home, "home");
    away.weft(&["site", "switchover", "home"]);
    wait_for("the former source to follow", || succeeds(&here, "weft site standby --from standby --wait"));

    // It follows the tier to a new location.
    away.weft(&["tier", "update", "cold", "--url", &here.run("realpath store")]);
    here.run("weft site standby --from standby --wait; rm first");
    wait_for("the new location", || succeeds(&here, "weft cat /v/file | cmp - file"));

    here.run("rm $(cat object); weft site standby --from standby --wait");
    wait_for("the object", || succeeds(&here, "test -f $(cat object)"));

    here.run("mv store elsewhere; weft site standby --from standby");
    wait_for("the stall", || has_finding(&home, "standby_stalled"));
    here.fails("weft site switchover standby", "cannot check its own data");

    // The other site tiers to the same store, and an upload under way creates the directory again.
    here.run("rm -rf store; mv -T elsewhere store");
    wait_for("the move back", || succeeds(&here, "weft site switchover standby"));
    here.run("weft cat /v/file | cmp - file; weft fsck --deep");
}
