//! Backups, restores and standbys that meet damage, as an operator sees them.

use weft_tests::{Cluster, Shell, wait_for};

use super::with_repository;
use crate::fsck::flip;
use crate::mirrors::trust_by;
use crate::tiers::{QUICK_GC, has_problem};

/// Flips a bit in the middle of a file.
const FLIP: &str = "perl -e 'open F, q(+<), $f = shift; seek F, $at = (-s $f) / 2, 0; read F, $b, 1; seek F, $at, 0; print F $b ^ chr 1'";

/// Runs a command that must exit with `code`, and returns all that it said.
fn exits(shell: &Shell, code: u8, command: &str) -> String {
    shell.run(&format!("code=0; {command} >said 2>&1 || code=$?; cat said; [ $code = {code} ]"))
}

fn damaged(said: &str) -> Vec<&str> {
    said.lines().filter_map(|line| Some(line.split_once("damaged: /")?.1)).collect()
}

#[test]
fn a_flipped_bit_costs_a_restore_one_file_and_another_repository_heals_it() {
    let cluster = Cluster::start(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(
        "mkdir d; for n in 1 2 3; do head -c 300000 /dev/urandom >d/$n; done; weft volume create v; weft put -rq d /v/d
        weft volume create apart --no-junction
        for repo in $REPO other; do weft backup init $repo; weft backup create $repo; done
        weft backup verify $REPO --share 1/2",
    );
    assert!(shell.run("weft cluster status").contains("last verified: never"));
    shell.run("weft backup verify $REPO --share 50%; weft backup verify other --deep");
    wait_for("the verification", || cluster.status().is_some_and(|status| status["backup_verified_age_s"].is_u64()));

    shell.run(&format!("{FLIP} $(ls -S $REPO/packs/* | sed -n 1p)"));
    let said = exits(&shell, 3, "weft backup get $REPO latest / out --skip-damaged");
    let [lost] = damaged(&said)[..] else { panic!("{said}") };
    assert_eq!(shell.run("test -d out/apart; ls out/v/d | wc -l"), "2");
    shell.fails("weft backup get $REPO latest /v/d again", "--skip-damaged");

    let mut new = cluster.start_beside();
    let there = with_repository(new.shell(), cluster.directory()).with("OLD", &shell.directory);
    let refusal = exits(&there, 1, "weft backup restore $REPO");
    assert!(refusal.contains("--skip-damaged") && damaged(&refusal) == [lost], "{refusal}");
    assert_eq!(damaged(&exits(&there, 3, "weft backup restore $REPO --skip-damaged")), [lost]);

    // Without an earlier attempt, more time passes between the arrival of the loss and that of the records.
    let direct = cluster.start_beside();
    exits(&with_repository(direct.shell(), cluster.directory()), 3, "weft backup restore $REPO --skip-damaged");
    assert!(has_problem(&direct, "chunks_lost"));

    new.nodes[0].stop();
    new.nodes[0].start();
    there.run("weft mkdir /after");
    assert!(has_problem(&new, "chunks_lost"), "the restore has recorded the loss");
    there.fails(&format!("weft cat /{lost}"), "is lost");
    assert_eq!(damaged(&exits(&there, 3, "weft backup create $REPO")), [lost]);
    wait_for("the warning", || has_problem(&new, "backup_incomplete"));

    exits(&there, 3, "weft backup heal $REPO");
    there.run("weft backup heal $OLD/other; weft fsck --deep; weft get -rq /v/d d; diff -r d $OLD/d");
    there.run("weft backup create $REPO; weft backup prune $REPO --keep-last 1; weft backup verify $REPO --deep");
    wait_for("the warning to end", || !has_problem(&new, "backup_incomplete"));
}

#[test]
fn a_prune_reads_what_it_will_rewrite_before_it_removes_an_intact_backup() {
    let cluster = Cluster::start_on(&[None], QUICK_GC);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(
        "for f in a x y; do head -c 300000 /dev/urandom >$f; done; weft volume create v; weft backup init $REPO
        weft put a /v/; weft backup create $REPO; ls $REPO/backups >first; ls $REPO/packs >old
        weft put x y /v/; weft backup create $REPO; weft rm /v/x; ls $REPO/packs | grep -vFf old >shared",
    );
    let back_up = || shell.json("weft backup create $REPO --json")["bytes"].as_u64().unwrap();
    wait_for("a backup without the file", || back_up() < 700_000);

    shell.run(
        "for at in 150000 450000; do printf xxxx | dd of=$REPO/packs/$(cat shared) bs=1 seek=$at conv=notrunc; done
        weft backup prune $REPO --keep-last 1 2>said; grep damaged said
        weft backup get $REPO $(cat first) /v/a out; cmp a out/a",
    );
}

#[test]
fn a_dry_run_refuses_what_the_prune_would() {
    let cluster = Cluster::start(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(
        "seq 100000 >f; weft backup init $REPO; weft backup create $REPO
        weft put f /f; weft backup create $REPO; rm $REPO/packs/*",
    );
    for flag in ["--dry-run", ""] {
        shell.fails(&format!("weft backup prune $REPO --keep-last 1 {flag}"), "nothing was removed");
    }
}

#[test]
fn damage_that_a_read_or_a_backup_meets_in_a_tier_is_remembered() {
    let mut cluster = Cluster::start(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(&format!(
        "seq 100000 >f; weft volume create v; weft put f /v/; weft backup init $REPO; weft backup create $REPO
        weft tier create cold store --key-file key --cache-size 0; weft volume tier v cold --after 0 --wait
        {FLIP} $(find store -type f -name '*-*-*-*')"
    ));
    shell.fails("weft cat /v/f", "is damaged");
    assert!(has_problem(&cluster, "tier_objects_lost"));

    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    shell.run("weft backup heal $REPO; weft cat /v/f | cmp - f");
    assert!(!has_problem(&cluster, "tier_objects_lost"));

    shell.run(&format!("{FLIP} $(find store -type f -name '*-*-*-*'); weft backup init other"));
    exits(&shell, 3, "weft backup create other");
    assert!(has_problem(&cluster, "tier_objects_lost"));

    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    shell.run(&format!("{FLIP} $(find store -type f -name '*-*-*-*'); weft cat /v/f | cmp - f"));
    assert!(!has_problem(&cluster, "tier_objects_lost"), "it was put back by hand");
}

#[test]
fn a_deleted_volume_is_read_and_restored_with_a_new_retention() {
    let cluster = Cluster::start(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(
        "seq 50000 >f; weft backup init $REPO; weft cluster retention 1h
        weft volume create v; weft put f /v/; weft volume delete v --yes
        weft volume create v; echo new | weft put - /v/f; weft backup create $REPO",
    );

    let old = shell.json("weft backup list $REPO --json")[0]["deleted_volumes"][0].as_str().unwrap().to_string();
    shell.run(&format!("weft backup get $REPO latest /{old}/f old; cmp f old/f"));
    assert_eq!(shell.run("weft backup get $REPO latest /v/f new >&2; cat new/f"), "new");

    let until = |shell: &Shell| {
        let volumes = shell.json("weft volume list --json");
        volumes.as_array().unwrap().iter().find_map(|volume| volume["expires_at"].as_i64()).unwrap()
    };
    let new = cluster.start_beside();
    let there = with_repository(new.shell(), cluster.directory()).with("OLD", &shell.directory);
    there.run("weft backup restore $REPO");
    assert!(until(&there) > until(&shell));
    there.run("weft volume undelete v --as before; weft cat /before/f | cmp - $OLD/f");
}

#[test]
fn a_chunk_that_the_cluster_has_lost_stops_no_backup_or_standby_and_is_healed_in_a_release() {
    let cluster = Cluster::start_on(&[None], QUICK_GC);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(
        "mkdir d; head -c 200000 /dev/urandom >d/part; weft volume create v; weft dataset publish d /v/set
        weft snapshot create v@monday; weft backup init $REPO; weft backup create $REPO; weft backup init other",
    );
    let data = std::fs::read(shell.directory.join("d/part")).unwrap();
    assert_eq!(flip(&cluster.nodes[0].directory.join("data/chunks/segments"), &data[100_000..100_064]), 1);

    let paths = ["v/.snapshot/monday/set/1/part", "v/set/1/part"];
    assert_eq!(damaged(&exits(&shell, 3, "weft backup create other")), paths);
    let report = exits(&shell, 3, "weft fsck");
    assert!(paths.iter().all(|path| report.contains(&format!("volume v: {}", &path[1..]))), "{report}");

    let standby = cluster.start_beside();
    trust_by(&cluster, &standby, "standby", &["--standby"]);
    trust_by(&standby, &cluster, "centre", &["--none"]);
    let there = standby.shell().with("OLD", &shell.directory);
    assert!(exits(&there, 3, "weft site standby --from centre --wait").contains("/set/1/part"));
    assert!(has_problem(&standby, "chunks_lost"));

    shell.run("seq 50000 | weft put - /v/later");
    wait_for("a later round", || standby.try_weft(&["cat", "/v/later"]).status.success());
    assert!(!standby.try_weft(&["cat", "/v/set/1/part"]).status.success());

    assert!(shell.run("weft backup heal $REPO").contains("healed 1 of 1"));
    shell.run("weft fsck --deep; weft dataset verify /v/set@1; weft backup create other");
    there.run("weft site standby --from centre --wait; weft cat /v/set/1/part | cmp - $OLD/d/part");
    standby.wait_healthy();

    there.run("weft site failover centre --accept-loss");
    assert!(!has_problem(&standby, "chunks_lost"), "the record of the loss has ended");
}

#[test]
fn a_volume_that_has_lost_its_records_is_left_out_of_a_restore() {
    let cluster = Cluster::start(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(
        "seq 50000 >f; weft volume create good; weft put f /good/; weft backup init $REPO; weft backup create $REPO
        weft volume create bad; mkdir many; for n in $(seq 40); do head -c 3000 /dev/urandom >many/$n; done
        weft put -rq many /bad/many; weft dataset publish f /good/d; weft dataset publish f /bad/d
        weft backup create $REPO; rm $(ls -S $REPO/pages/* | sed -n 1,2p)",
    );

    let new = cluster.start_beside();
    let there = with_repository(new.shell(), cluster.directory()).with("OLD", &shell.directory);
    there.fails("weft backup restore $REPO", "--skip-damaged");
    assert_eq!(damaged(&exits(&there, 3, "weft backup restore $REPO --skip-damaged")), ["bad"]);
    assert_eq!(damaged(&exits(&there, 3, "weft backup create $REPO")), ["bad"]);
    there.fails("weft ls /bad", "the metadata of volume bad is lost");
    there.run("weft dataset list | grep /good/d; weft catalog search d | grep /good/d; weft snapshot list");
    assert!(exits(&there, 3, "weft backup heal $REPO").contains("volume bad"));
    there.run("weft cat /good/f | cmp - $OLD/f; weft volume delete bad --yes --now");
    new.wait_healthy();
}

#[test]
fn a_tier_that_is_down_leaves_a_backup_incomplete_until_it_is_back() {
    let cluster = Cluster::start_on(&[None], QUICK_GC);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(
        "seq 100000 >f; weft volume create v; weft put f /v/; weft put f /; weft backup init $REPO
        weft tier create cold store --key-file tier.key; weft volume tier v cold --after 0 --wait; mv store away",
    );

    assert_eq!(damaged(&exits(&shell, 4, "weft --timeout 3 backup create $REPO")), ["v/f"]);
    shell.run(
        "weft backup get $REPO latest /f out; cmp f out/f; until mv -T away store; do rm -rf store; done
        weft backup create $REPO; weft backup verify $REPO --deep
        find store -type f ! -name marker -delete; weft backup heal $REPO; weft cat /v/f | cmp - f",
    );
}

#[test]
fn damage_to_an_older_backup_is_in_the_status_and_a_lost_latest_one_is_not_passed_over() {
    let cluster = Cluster::start_on(&[None], QUICK_GC);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(&format!(
        "head -c 300000 /dev/urandom >f; weft put f /; weft backup init $REPO; weft backup create $REPO; {FLIP} $REPO/packs/*
        head -c 300000 /dev/urandom >f; weft put f /"
    ));
    wait_for("the old data to go", || cluster.metric(0, "weft_chunk_bytes") == Some(300_000));

    let latest = shell.json("weft backup create $REPO --json")["id"].as_str().unwrap().to_string();
    exits(&shell, 3, "weft backup verify $REPO --deep");
    wait_for("the warning", || has_problem(&cluster, "backups_damaged"));

    shell.run(&format!("rm $REPO/backups/{latest} $REPO/pages/{latest}"));
    shell.fails("weft backup get $REPO latest /f out", &format!("{latest} is missing"));
    shell.fails("weft backup create $REPO; weft backup prune $REPO --keep-last 9", &format!("--remove {latest}"));
    shell.run(&format!("weft backup prune $REPO --remove {latest}"));
}

/// Runs the commands of the packaged unit as systemd would.
#[test]
fn the_timer_replaces_damage_and_prunes_only_with_rules() {
    let cluster = Cluster::start(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    let unit = include_str!("../../../../client/cli/packaging/weft-backup.service");
    let commands = unit.lines().filter(|line| line.starts_with("ExecStart")).filter_map(|line| line.split_once('='));
    let night: String = commands
        .map(|(_, command)| format!("{} || [ $? = 3 ]\n", command.trim_start_matches('-').replace("$$", "$")))
        .collect();
    let nights = |keep: &str| {
        shell.run(&format!("export REPOSITORY=$REPO SHARE=1/2 KEEP='{keep}' OPTIONS=\n{}", night.repeat(3)))
    };

    shell.run("head -c 300000 /dev/urandom | weft put - /f; weft backup init $REPO; weft backup create $REPO");
    shell.run(&format!("{FLIP} $REPO/packs/*"));
    nights("");
    assert_eq!(shell.json("weft backup list $REPO --json").as_array().unwrap().len(), 4);

    nights("--keep-last 1");
    wait_for("the warning to end", || !has_problem(&cluster, "backups_damaged"));
    assert!(shell.run("weft backup verify $REPO --deep").starts_with("1 of 1"));
}

#[test]
fn a_backup_does_not_build_on_records_that_a_get_has_found_damaged() {
    let cluster = Cluster::start(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(&format!(
        "weft volume create v; head -c 4000 /dev/urandom >f; weft put f /v/; weft backup init $REPO; weft backup create $REPO
        for copy in $(ls -S $REPO/pages/* | sed -n 1,2p); do {FLIP} $copy; done"
    ));
    shell.fails("weft backup get $REPO latest /v/f out", "is damaged");
    shell.run("weft backup create $REPO; weft backup get $REPO latest /v/f out; cmp f out/f");
}

#[test]
fn a_later_erasure_holds_in_a_deleted_volume_that_was_purged_since() {
    let cluster = Cluster::start_secure(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(
        "mkdir d; seq 9 >d/rows; weft backup init $REPO; weft volume create v; weft dataset publish d /v/loans
        weft volume delete v --yes --discard-releases; weft volume create v",
    );
    let first = shell.json("weft backup create $REPO --json");
    let old = first["deleted_volumes"][0].as_str().unwrap();
    shell.run(
        "weft volume delete v --yes --now; weft volume undelete v; weft dataset erase /v/loans@1 --reason request
        weft volume delete v --yes --now --discard-releases",
    );
    wait_for("the purge", || shell.json("weft volume list --json").as_array().unwrap().len() == 1);

    shell.run("weft backup create $REPO");
    shell.fails(&format!("weft backup get $REPO {} /{old}/loans/1/rows out", first["id"]), "erased");
}

#[test]
fn a_switchover_names_the_files_whose_loss_its_own_rounds_meet() {
    let cluster = Cluster::start(1);
    let mut standby = cluster.start_beside();
    super::follow(&standby, &cluster, "centre");
    standby.nodes[0].kill();

    let shell = cluster.shell();
    shell.run("head -c 200000 /dev/urandom >f; weft put f /lost");
    let data = std::fs::read(shell.directory.join("f")).unwrap();
    assert_eq!(flip(&cluster.nodes[0].directory.join("data/chunks/segments"), &data[100_000..100_064]), 1);

    standby.nodes[0].start();
    let moved = standby.shell().json("weft --timeout 60 site switchover centre --json");
    assert_eq!(moved["damaged_paths"], serde_json::json!(["/lost"]));
}
