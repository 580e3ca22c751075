//! A standby follows everything at its source, and takes over from it.

use weft_tests::{Cluster, Shell, wait_for};

use super::inventory::{assert_same, files};
use super::{Inventory, PLATFORM, check_load, check_platform_goes_on, follow, on, under_load};
use crate::mirrors::trust_by;

const CATCH_UP: &str = "weft site standby --from home --wait";

#[test]
fn a_standby_follows_its_source_takes_over_and_hands_back() {
    let home = Cluster::start_secure(1);
    let away = home.start_beside();
    let here = home.shell();
    let there = away.shell();
    here.run("weft volume create gone; seq 50000 | weft put - /gone/file");

    trust_by(&home, &away, "standby", &[]);
    trust_by(&away, &home, "home", &["--none"]);
    there.fails(CATCH_UP, "site trust import --standby");
    there.fails("weft site failover home", "standby");
    here.fails("weft site standby --from standby", "the cluster is not empty");
    follow(&away, &home, "home");
    there.fails("weft mkdir /own", "standby");
    there.fails("weft user add own --uids 1", "standby");

    here.run(&format!("{PLATFORM}\nweft volume create load; weft volume delete gone --yes --now"));
    wait_for("a round that nobody asked for", || {
        there.command("weft cat /trial/own").output().unwrap().status.success()
    });
    here.run(
        "weft snapshot create laboratory@good; echo bad | weft put - /laboratory/bad
        weft snapshot rollback laboratory@good --keep before",
    );
    let before = Inventory::of(&here);
    let acknowledged = under_load(&here, &on(&away, CATCH_UP));
    assert!(away.status().unwrap()["standby_lag_s"].is_u64());

    drop(home);
    let during_a_wait = "weft site standby --from home --wait 2>said & wait=$!
        until grep -qs . said; do sleep 0.1; done
        weft site failover home; wait $wait || cat said";
    assert!(there.run(during_a_wait).contains("error: become a standby of home"));
    before.assert_kept_in(&there);
    check_load(&there, acknowledged);
    check_platform_goes_on(&there);
    fail_back(away, &there);
}

fn fail_back(away: Cluster, there: &Shell) {
    let home = away.start_beside();
    let here = home.shell();
    there.run("weft site trust remove home");
    let before = files(there);
    follow(&home, &away, "away");

    drop(away);
    assert_eq!(here.json("weft site failover away --json")["damaged_chunks"], 0);
    assert_same(&before, &files(&here));
    here.run(
        "weft user renew benedict; weft --credential benedict.credential cat /accounts/raw/salaries/confidential.csv",
    );
    here.run("echo back | weft put - /later/back; weft fsck --deep");
}

#[test]
fn audits_and_erasures_account_for_a_standby() {
    let home = Cluster::start_secure(1);
    let away = home.start_beside();
    let here = home.shell();
    let there = away.shell();
    here.run("weft volume create v; echo 1 >f; weft dataset publish f /v/d; weft user add bob --uids '*' --out bob");
    here.run("weft volume create purged; weft dataset publish f /purged/d");
    here.run("weft volume create closed; weft policy create risk --read r:admin --write r:admin");
    let key = here.json("weft key create --json")["access_key"].as_str().unwrap().to_string();
    follow(&away, &home, "home");

    there.run("weft user renew bob --out renewed; weft --credential renewed cat /v/d/1/f");
    wait_for("the read", || there.run("weft audit --path /v/d --user bob").contains("/v/d/1/f"));
    assert!(here.run("weft audit --path /v/d 2>&1").contains("reads at a standby"));
    assert!(here.run("weft dataset erase /v/d@1 --dry-run").contains("standby standby"));

    assert!(there.run("weft site failover home 2>&1").contains("repeat the erasures"));
    here.run("weft dataset erase /v/d@1 --reason request; weft user revoke bob");
    here.run(&format!("weft key revoke {key}; weft policy attach risk /closed"));
    here.run(
        "weft dataset erase /purged/d@1 --reason request; weft volume delete purged --yes --now --discard-releases",
    );
    wait_for("the purge", || here.json("weft volume list --json").as_array().map(Vec::len) == Some(3));
    there.run("weft cat /v/d/1/f; weft site failover home --fence");
    there.run(
        "weft snapshot create purged@s; weft dataset retire /purged/d@1; weft dataset delete /purged/d
        echo 2 >newer; weft dataset publish newer /purged/d",
    );

    trust_by(&away, &home, "home", &["--standby"]);
    here.fails("weft site standby --from standby --accept-loss --wait", "/d@1 of its volume purged");
    there.run("weft dataset erase /purged/.snapshot/s/d@1 --reason request");
    here.fails("weft site standby --from standby --wait", &format!("the revocation of key {key}"));
    there.run(&format!("weft key revoke {key}"));
    here.fails("weft site standby --from standby --wait", "policy risk (attach it to / in volume closed)");
    there.run("weft policy attach risk /closed");
    here.run("weft site standby --from standby --wait");
    for shell in [&here, &there] {
        shell.fails("weft cat /v/d/1/f", "erased");
        shell.fails("weft user renew bob --out again", "no such user");
    }
    assert!(there.run("weft audit").contains("erasure-recovered"));
}

#[test]
fn a_mirror_carries_snapshots_on_request() {
    let home = Cluster::start_secure(1);
    let away = home.start_beside();
    trust_by(&home, &away, "away", &[]);
    trust_by(&away, &home, "home", &["--none"]);
    let here = home.shell();
    let there = away.shell();

    let snapshot = |name: &str| format!("echo {name} | weft put - /v/file; weft snapshot create v@{name}");
    here.run(&format!(
        "weft volume create v; {} --protect; {}; echo now | weft put - /v/file",
        snapshot("one"),
        snapshot("two")
    ));
    there.run("weft mirror create --from home:v --to v --snapshots --continuous --wait");
    assert_eq!(there.run("weft cat /v/.snapshot/one/file /v/.snapshot/two/file /v/file"), "one\ntwo\nnow");

    here.run(&format!("weft snapshot delete v@two; {}; {}", snapshot("three"), snapshot("four")));
    let names = || there.run("weft ls /v/.snapshot | grep -x '[a-z]*' | sort | xargs");
    wait_for("the snapshots", || names() == "four one three");

    // In the middle of a transfer, the mirror would stop with another error.
    there.run("weft mirror status v --wait");
    here.run("weft volume delete v --yes; weft volume create v");
    wait_for("the mirror to stop", || there.run("weft mirror status v").contains("no snapshot in common"));
    assert_eq!(names(), "four one three");

    drop(home);
    there.run("weft mirror promote v");
    assert_eq!(there.run("weft cat /v/.snapshot/three/file /v/file"), "three\nfour");
    there.fails("weft snapshot delete v@one", "protected");
    there.run("weft snapshot delete v@three; weft fsck --deep");
}

#[test]
#[ignore = "long tier: waits for a lease to expire"]
fn a_snapshot_that_is_taken_just_before_the_mirrors_own_is_carried() {
    let mut home = Cluster::start(1);
    let away = home.start_beside();
    trust_by(&home, &away, "away", &[]);
    trust_by(&away, &home, "home", &["--none"]);
    home.weft(&["volume", "create", "v"]);
    away.shell().run("weft mirror create --from home:v --to v --snapshots --continuous --wait; weft mirror pause v");

    // Both snapshots wait for the lease of a mount that has stopped, and the user's has waited longer.
    let mut mount = home.mount();
    let pid = mount.child().unwrap().id();
    let leased = format!("mkdir {0}/v/dir; touch {0}/v/dir/{{1..20}}; kill -STOP {pid}", mount.path.display());
    home.shell().run(&leased);
    let mut snapshot = home.shell().command("weft snapshot create v@close").spawn().unwrap();
    // Nothing shows that a request is waiting.
    std::thread::sleep(std::time::Duration::from_secs(1));

    away.weft(&["mirror", "resume", "v", "--wait"]);
    assert!(snapshot.wait().unwrap().success());
    weft_tests::signal(pid, libc::SIGCONT);
    wait_for("the snapshot", || away.weft(&["ls", "/v/.snapshot"]).contains("close"));
}
