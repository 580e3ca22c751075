//! Publishing, aliases, lineage and retiring.

use std::fs;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use serde_json::json;
use weft_tests::{Cluster, guide_code, make_tree, wait_for};

use super::Site;
use crate::mirrors::noise;

#[test]
#[ignore = "system tier: needs a mount"]
fn the_guide_leads_from_a_dataset_to_a_rollback() {
    let site = Site::start();
    let said = site.shell.run(&guide_code(include_str!("../../../../docs/guide/releases.md"), "sh", &site.a.path));
    for expected in
        ["<- /datasets/sales@1", "rollback champion: 2 -> 1", "auc: 0.88 -> 0.91", "retired /models/churn@2"]
    {
        assert!(said.contains(expected), "{expected}: {said}");
    }
    assert_eq!(site.shell.run("ls $B/models/churn; readlink $B/models/churn/@latest"), "1\n@champion\n@latest\n1");
    site.cluster.weft(&["fsck"]);
}

#[test]
#[ignore = "long tier: slow, and needs a mount"]
fn eight_concurrent_publishers_get_the_versions_1_to_8() {
    let Site { shell, .. } = &Site::start();
    let versions = shell.run(
        "for n in {1..8}; do mkdir $n; echo $n >$n/id; done
         seq 8 | xargs -P 8 -I N sh -c 'weft model publish N /models/m --param id=N --json >N.json'
         grep -h '\"version\"' ?.json | tr -dc '0-9\\n' | sort | xargs",
    );
    assert_eq!(versions, "1 2 3 4 5 6 7 8");
    for release in shell.json("weft model list /models/m --json").as_array().unwrap() {
        assert_eq!(release["params"]["id"], shell.run(&format!("cat $B/models/m/{}/id", release["version"])));
    }
    assert_eq!(shell.run("readlink $A/models/m/@latest; ls -A $A/models/m/.staging"), "8");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_killed_publisher_leaves_no_partial_version_and_its_staging_is_reclaimed() {
    let Site { shell, cluster, .. } = &Site::start();
    make_tree(&shell.directory.join("tree"), 100, 1).unwrap();
    shell.run("find tree -type l -delete; weft volume create data; echo 1 >$A/data/input");
    let publish = "exec weft model publish tree /models/m --input /data/input";
    let started = Instant::now();
    shell.run(publish);
    let whole = started.elapsed();
    let mut abandoned = 0;
    let kills = weft_tests::number("WEFT_ROUNDS", 6) as u32;
    for kill in 1..=kills {
        let mut publisher = shell.command(publish).stdout(Stdio::null()).spawn().unwrap();
        // The pause chooses the point of death; every point must be safe.
        std::thread::sleep(whole * kill / (kills + 2));
        publisher.kill().unwrap();
        publisher.wait().unwrap();
        abandoned += shell.run("ls $B/models/m/.staging").lines().count();
        shell.run(publish);
        assert_eq!(shell.run("ls -A $B/models/m/.staging"), "");
    }
    assert!(abandoned > 0, "no publisher was killed while it was staging");
    let versions = shell.json("weft model list /models/m --json").as_array().unwrap().len();
    shell.run(&format!("for v in $(seq {versions}); do diff -r tree $B/models/m/$v; done"));
    assert_eq!(shell.run("ls $B/data/.snapshot").lines().count(), versions, "only versions keep their pins");
    cluster.weft(&["fsck"]);
}

#[test]
#[ignore = "long tier: slow, and needs a mount"]
fn one_conditional_alias_wins_and_a_reader_never_misses_a_moving_alias() {
    let Site { shell, b, .. } = &Site::start();
    shell.run("for n in {1..9}; do echo -n $n >id; weft model publish id /m; done; weft model alias /m champion 1");
    let winners = shell.run(
        "for n in {2..9}; do (if weft model alias /m champion $n --expect 1 >/dev/null 2>>lost; then echo $n; fi) & done; wait",
    );
    assert_eq!(winners, shell.run("cat $B/m/@champion/id"), "exactly one wins");
    assert_eq!(shell.run("grep -c 'not at version 1' lost"), "7");

    let moving = AtomicBool::new(true);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut seen = std::collections::BTreeSet::new();
            while moving.load(Ordering::Relaxed) {
                seen.insert(fs::read_to_string(b.path.join("m/@champion/id")).expect("load through the alias"));
            }
            seen
        });
        let moves = 10 * weft_tests::number("WEFT_ROUNDS", 4);
        let script = format!("for n in {{1..{moves}}}; do weft model alias /m champion $((n % 2 + 1)); done");
        let moved = shell.command(&script).output();
        moving.store(false, Ordering::Relaxed);
        assert!(moved.unwrap().status.success());
        let seen = reader.join().unwrap();
        assert!(seen.contains("1") && seen.contains("2"), "{seen:?}");
    });
    assert_eq!(shell.json("weft model rollback /m champion --json")["version"], 2);
}

#[test]
#[ignore = "system tier: needs a mount"]
fn lineage_leads_to_the_training_data_after_it_was_overwritten_and_deleted() {
    let Site { shell, .. } = &Site::start();
    shell.run(
        "weft volume create data; mkdir $A/data/raw; seq 100000 | tee trained-on >$A/data/raw/a.csv; ln -s data/raw $A/link
         echo x >f; weft dataset publish f /datasets/d --input /link/a.csv
         weft model publish f /models/m --input /datasets/d/@latest/f --input /data/raw --param factor=2
         echo other >$B/data/raw/a.csv; weft sync $B; rm -r $B/data/raw",
    );
    let graph = shell.json("weft lineage /models/m@1 --json");
    let locations: Vec<&str> =
        graph["nodes"].as_array().unwrap().iter().map(|node| node["location"].as_str().unwrap()).collect();
    let ["/models/m/1", "/datasets/d/1", dir, file] = locations[..] else { panic!("{graph}") };
    shell.run(&format!("cmp trained-on $A{dir}/a.csv; weft cat {file} | cmp trained-on"));
    assert_eq!(shell.json("weft model show /models/m --json")["params"], json!({ "factor": "2" }));
    assert!(shell.run("weft lineage /datasets/d@1 --downstream").contains("-> /models/m@1"));
    assert_eq!(shell.run("weft lineage /models/m --format openlineage").lines().count(), 4);
    shell.fails("weft snapshot delete data@$(ls $A/data/.snapshot | head -1)", "protected");

    shell.fails("weft dataset retire /datasets/d@1", "used by /models/m@1");
    shell.fails("weft model delete /models/m", "still has versions");
    shell.run("ln -s /datasets/d/1/f@1 $A/datasets/d/.dependents/1-forged");
    shell.run("weft model retire /models/m@1; weft dataset retire /datasets/d@1");
    assert_eq!(shell.json("weft snapshot list data --json"), json!([]));
    shell.fails("weft model show /models/m@1", "retired");
    assert_eq!(shell.json("weft model publish f /models/m --json")["version"], 2, "numbers are not used again");
    shell.run("weft model retire /models/m@2; weft model delete /models/m; mv $A/models $A/moved; rmdir $A/moved");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn unchanged_files_and_sources_in_the_volume_are_not_uploaded() {
    let Site { shell, .. } = &Site::start();
    shell.run(
        "weft volume create teams --at /t; mkdir -p out/empty $A/t/a; ln -s same out/link; install /dev/null out/run",
    );
    noise(shell.directory.join("out/same"), 1, 3 << 20);
    let publish = |source: &str, seed| {
        noise(shell.directory.join("out/other"), seed, 3 << 20);
        shell.json(&format!("weft dataset publish {source} /t/a/d --json"))
    };
    assert_eq!(publish("out", 2)["uploaded_bytes"], 6 << 20);
    let second = publish("out", 3);
    assert_eq!(second["uploaded_bytes"], 3 << 20);
    shell.run("cp -a out $A/t/copy; weft dataset get /t/a/d@2 got; diff -r --no-dereference out got");
    shell.run("test -x got/run -a -x $B/t/a/d/2/run");
    let third = shell.json("weft dataset publish weft:/t/copy /t/other --json");
    assert_eq!((&third["uploaded_bytes"], &third["digest"]), (&json!(0), &second["digest"]));
    assert_eq!(shell.json("weft dataset publish weft:/t/other/@latest /elsewhere --json")["digest"], second["digest"]);
    assert_eq!(
        shell.run("weft dataset list | cut -d' ' -f1 | xargs; weft model list --json"),
        "PATH /elsewhere /t/a/d /t/other\n[]"
    );
    assert!(shell.run("weft report publish out /r --input / 2>&1").contains("/t leads out of the input /"));
    shell.fails("weft volume delete teams --yes", "--discard-releases");
    shell.fails("weft snapshot create teams@s; weft snapshot rollback teams@s", "--discard-releases");
    shell.run("weft volume delete teams --yes --discard-releases");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn bad_input_names_its_cause_and_publishes_nothing() {
    let Site { shell, .. } = &Site::start();
    shell.run(
        "mkdir ok socket link empty big $A/full; echo 1 | tee ok/f socket/f $A/full/f; ln -s ../ok/f link/out
         head -c 3000000 /dev/urandom >big/f; weft dataset publish ok /d",
    );
    let _socket = std::os::unix::net::UnixListener::bind(shell.directory.join("socket/s")).unwrap();
    for (args, cause) in [
        ("missing /m", "missing: No such file"),
        ("weft:/missing /m", "/missing: no such entry"),
        ("socket /m", "socket/s is a socket"),
        ("link /m", "out -> ../ok/f leads out of the tree"),
        ("empty /m", "is empty"),
        ("ok /d", "holds dataset releases"),
        ("ok /d/1/m", "immutable"),
        ("ok /full", "already holds other files"),
        ("ok m", "absolute"),
        ("ok /m@2", "without `@`"),
        ("ok /m --metric auc=high", "auc is not a number"),
        ("ok /m --metric auc=1 --metric auc=2", "twice"),
        ("ok /m --input /nowhere", "/nowhere does not exist"),
        ("ok /m --input /d@9", "has no version 9"),
        ("ok /m --env /d@1", "holds dataset releases"),
        ("ok /m --alias latest", "another name"),
    ] {
        shell.fails(&format!("weft model publish {args}"), cause);
    }
    assert_eq!(shell.run("ls -A $B $B/full | grep -v : | xargs"), "d full f");

    shell.run("weft volume create small; weft model publish ok /small/m; weft volume quota small --bytes 1M");
    shell.fails("weft model publish big /small/m", "quota exceeded");
    assert_eq!(shell.run("ls $B/small/m; ls $B/small/m/.staging"), "1\n@latest");
    wait_for("the staged bytes to be freed", || {
        shell.command("weft model publish ok /small/m").output().unwrap().status.success()
    });
    // A volume that is over its quota can still make room.
    shell
        .run("weft volume quota small --bytes 1 --files 1; weft model retire /small/m@2; weft model retire /small/m@1");
}

#[test]
#[ignore = "system tier: needs root, to act as two users"]
fn a_user_publishes_and_pins_without_owning_the_data() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create data; echo 1 >f; weft put f /data/f; weft mkdir /models
         weft user add ada --uids 1000 --out ada
         umask 0; weft mkdir -m 777 /shared",
    );
    let ada = shell.clone().with("WEFT_CREDENTIAL", shell.directory.join("ada"));
    ada.fails("weft model publish f /models/m", "permission denied");
    assert_eq!(ada.json("weft model publish f /shared/m --input /data/f --json")["publisher"]["name"], "ada");
    assert_eq!(shell.json("weft model history /shared/m --json")[1]["user"], "ada");
    ada.run("weft model retire /shared/m@1; weft model delete /shared/m");
    assert_eq!(shell.json("weft snapshot list data --json"), json!([]));

    // A reader holds a named snapshot, here one that a rollback has left with the previous contents.
    shell.run(
        "weft volume create v; weft put f /v/f; weft mkdir -m 700 /v/closed; weft snapshot create v@s
        weft snapshot rollback v@s --keep v0",
    );
    ada.run(
        "for n in 1 2; do weft model publish f /shared/m --input /v/.snapshot/s/f; done; weft model retire /shared/m@1",
    );
    ada.fails("weft model publish f /shared/m --input /v/.snapshot/s/closed", "permission denied");
    assert_eq!(shell.json("weft volume info v0 --json")["used"]["pins"][0]["count"], 1);

    shell.run("weft volume flatten v");
    shell.fails("weft snapshot delete v0@s", "keeps the input of a release");
    assert!(shell.run("weft snapshot protect --off v0@s 2>&1; weft snapshot protect v0@s").contains("loses its input"));
    shell.fails("weft volume delete v0 --yes", "--discard-releases");

    ada.run("weft model retire /shared/m@2");
    assert_eq!(shell.json("weft volume info v0 --json")["used"]["pins"], json!([]));
    shell.run("weft volume delete v0 --yes");

    // Showing a release is no attempt to read its inputs. The last denial marks the end of the trail.
    shell.run(
        "weft mkdir /data/secret; weft put f /data/secret/f; weft dataset publish f /data/secret/d
        weft model publish f /models/open --input /data/secret/d@1 --input /data/secret/f
        weft policy create closed --read r:admin --write r:admin
        for path in /data/secret /v/closed; do weft policy attach closed $path; done",
    );
    assert!(!ada.run("weft model show /models/open 2>&1").contains("warning"));
    ada.fails("weft ls /v/closed", "permission denied");
    weft_tests::wait_for("the denial", || shell.run("weft audit --denied").contains("/v/closed"));
    let trail = shell.run("weft audit --denied");
    assert!(!trail.contains("secret"), "{trail}");
}
