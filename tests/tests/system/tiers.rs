//! Cold data moves to a tier, stays usable in every way, and comes back.

use weft_tests::{Cluster, Shell, wait_for};

use crate::mirrors::trust_by;

pub(crate) const QUICK_GC: &str = "[chunks]\ngc_grace_s = 1\n";

fn stored(shell: &Shell, volume: &str, key: &str) -> u64 {
    shell.json(&format!("weft volume info {volume} --json"))["used"]["storage"][key].as_u64().unwrap_or(0)
}

fn objects(shell: &Shell) -> usize {
    shell.run("find store -type f -name '*-*-*-*'").lines().count()
}

pub(crate) fn has_problem(cluster: &Cluster, kind: &str) -> bool {
    let said = cluster.try_weft(&["cluster", "status", "--json"]);
    String::from_utf8_lossy(&said.stdout).contains(kind)
}

#[test]
fn cold_data_moves_to_a_tier_stays_usable_and_comes_back() {
    let cluster = Cluster::start_on(&[None; 3], QUICK_GC);
    let shell = cluster.shell();
    shell.run(
        "seq 1000000 > old; head -c 300000 /dev/urandom > hot; cp hot gone; touch -d '40 days ago' old gone
        weft volume create v; weft put -p old hot gone /v/; weft snapshot create v@first
        weft tier create cold store --key-file key --cache-size 0",
    );
    shell.fails("weft tier create none other --key-file key", "is not `none`");
    shell.fails("weft volume tier v warm", "there is no tier warm");
    shell.fails("weft volume tier v cold --after 30", "give a unit");

    shell.run("weft volume tier v cold --after 30d --wait");
    assert_eq!(stored(&shell, "v", "local_bytes"), 300_000);
    assert_eq!(stored(&shell, "v", "external_bytes"), 6_888_896 + 300_000);
    wait_for("the replicas to go", || cluster.metric(0, "weft_chunk_bytes") == Some(300_000));
    shell.run("weft cat /v/.snapshot/first/old | cmp - old; weft fsck --deep; ! grep -rq 999999 store");
    shell.fails("weft tier delete cold", "volume v");

    let away = cluster.start_beside();
    trust_by(&cluster, &away, "away", &[]);
    trust_by(&away, &cluster, "home", &["--none"]);
    away.weft(&["mirror", "create", "--from", "home:v", "--to", "v", "--wait"]);
    assert_eq!(away.weft(&["cat", "/v/old"]).lines().count(), 1_000_000);

    shell.run("cp -r store part; rm $(find part -type f -name '*-*-*-*' | sed -n 1p)");
    shell.fails("weft tier update cold --url part", "lacks 1 of the objects");
    shell.run("cp -r store short; truncate -s 9 $(find short -type f -name '*-*-*-*' | sed -n 1p)");
    shell.fails("weft tier update cold --url short", "lacks 1 of the objects");
    shell.fails("mv store away; weft tier update cold --url short", "1 of its objects are missing or damaged");
    shell.run("mv away store; rm -r short; weft tier update cold --url store");

    shell.run("mv store elsewhere");
    wait_for("the outage to show", || has_problem(&cluster, "tier_unavailable"));
    shell.fails("weft cat /v/gone", "tier cold is unavailable");
    shell.run("weft cat /v/hot | cmp - hot; weft put hot /v/new; until mv -T elsewhere store; do rm -rf store; done");
    cluster.wait_healthy();

    let before = objects(&shell);
    away.weft(&["mirror", "delete", "v"]);
    shell.run("weft cluster retention none; weft rm /v/gone; weft snapshot delete v@first");
    wait_for("the object to be collected", || objects(&shell) == before - 1);

    shell.run(
        "weft cluster retention 1h; weft tier update cold --key-file key2; rm key
        weft volume tier v none --wait; weft cat /v/old | cmp - old",
    );
    assert!(shell.run("weft tier delete cold").contains("after the retention period of 1h"));
    assert_eq!(objects(&shell), before - 1);

    shell.run("weft cluster retention none");
    wait_for("the store to be empty", || objects(&shell) == 0);
    shell.run("weft fsck --deep");
}

#[test]
fn a_damaged_object_is_found_and_a_backup_has_the_data() {
    let mut cluster = Cluster::start_on(&[None], QUICK_GC);
    let shell = cluster.shell();
    shell.run(
        "seq 100000 > file; weft volume create v; weft put file /v/
        weft tier create cold store --key-file key --cache-size 0; weft volume tier v cold --after 0 --wait
        weft backup init repo --key-file key; weft backup create repo --key-file key
        object=$(find store -type f -name '*-*-*-*'); echo $object > name; cp $object whole; echo more >> $object",
    );

    shell.fails("weft cat /v/file", "is damaged");
    let report = shell.run("weft fsck --deep || echo exit $?");
    assert!(
        report.contains("of tier cold is corrupt") && report.contains("/file") && report.ends_with("exit 3"),
        "{report}"
    );
    assert!(has_problem(&cluster, "tier_objects_lost"));
    assert!(shell.run("rm $(cat name); weft fsck || true").contains("of tier cold is missing"));

    let new = cluster.start_beside();
    let there = new.shell().with("OLD", &shell.directory);
    there.run("weft backup restore $OLD/repo --key-file $OLD/key; weft cat /v/file | cmp - $OLD/file");
    assert_eq!(there.json("weft tier list --json")[0]["volumes"][0], "v");

    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    shell.run("weft mkdir /v/after");
    assert!(has_problem(&cluster, "tier_objects_lost"), "a new leader knows of the loss");

    shell.run("cp whole $(cat name); weft fsck --deep");
    cluster.wait_healthy();
}

#[test]
fn reads_without_a_mount_keep_data_warm_also_in_a_snapshot_or_a_clone() {
    let cluster = Cluster::start_on(&[None], QUICK_GC);
    let shell = cluster.shell();
    shell.run(
        "names='live snapshot clone unread'; for name in $names; do head -c 100000 /dev/urandom >$name; done
        touch -d '40 days ago' $names; weft volume create v; weft put -p $names /v/
        weft snapshot create v@s; weft volume clone v@s copy
        for path in v/live v/.snapshot/s/snapshot copy/clone; do weft cat /$path >/dev/null; done
        weft tier create cold store --key-file key; weft volume tier v cold --after 30d --wait --yes",
    );
    assert_eq!(stored(&shell, "v", "external_bytes"), 100_000);
}

#[test]
fn a_topic_takes_records_while_its_tail_is_in_a_tier_that_is_down() {
    let cluster = Cluster::start_on(&[None], QUICK_GC);
    let shell = cluster.shell();
    shell.run(
        "weft stream create t; head -c 400000 /dev/urandom | base64 -w 200000 | weft stream produce t
        weft tier create cold store --key-file key --cache-size 0; weft volume tier root cold --after 0 --wait
        mv store elsewhere; echo new | timeout 60 weft stream produce t; until mv -T elsewhere store; do rm -rf store; done",
    );
    assert!(stored(&shell, "root", "external_bytes") > 0);
}
