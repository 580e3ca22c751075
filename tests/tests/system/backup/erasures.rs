//! Erasures and revocations hold in older backups, and at mirrors.

use weft_tests::{Cluster, Shell, wait_for};

use super::with_repository;
use crate::mirrors::trust_by;

const PUBLISH: &str = "weft volume create v
    for n in 1 2; do echo $n >rows; weft dataset publish rows /v/loans; done";
const POLICY: &str = "weft policy create risk --read r:admin --write r:admin";
const DERIVE: &str = "weft policy attach risk /v/loans; weft model publish rows /v/knn --input /v/loans@2";

#[test]
fn an_older_backup_gets_the_erasures_and_revocations_of_the_newest() {
    let cluster = Cluster::start_secure(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    let back_up = || shell.json("weft backup create $REPO --json")["id"].as_str().unwrap().to_string();
    shell.run(&format!("{PUBLISH}; weft user add ann --uids '*' --out ann; weft user add bob --uids '*' --out bob; weft backup init $REPO"));
    shell.run(&format!("{POLICY}; {DERIVE}; weft volume create w; weft model publish rows /w/knn --input /v/loans@2"));
    shell.run("weft --credential ann access request /v/loans --reason review; weft access approve 1");
    let key = || shell.json("weft key create --json")["access_key"].as_str().unwrap().to_string();
    let revoked = key();
    let kept = key();

    shell.run("weft user set ann --role admin");
    let older = back_up();
    shell.run("weft user set ann --role intern");
    shell.run("weft dataset erase /v/loans@1 --reason request; weft user revoke bob; weft access revoke 1");
    shell.run(&format!("weft key revoke {revoked}; weft policy set risk --strict"));
    let newer = back_up();

    shell.fails(&format!("weft backup get $REPO {older} /v/loans/1/rows out"), "erased");
    shell.run(&format!("weft backup get $REPO {older} /v out; test ! -e out/v/loans/1; test -e out/v/loans/2/rows"));
    assert_eq!(shell.run("find out/v ! -type l -perm /077"), "");
    shell.run(&format!("chmod -R 775 out/v; rm -r out/v/loans/2; weft backup get $REPO {older} /v out"));
    assert_eq!(shell.run("stat -c %a out/v/loans"), "775", "an existing directory keeps its mode");
    assert_eq!(shell.run("find out/v/loans/2 ! -type l -perm /077"), "");
    let damaged = format!("$REPO/backups/{newer}");
    shell.run(&format!("cp {damaged} whole; truncate -s -1 {damaged} $REPO/pages/{newer}"));

    // Without any evidence, the damaged backup is like one of Weft 0.2.1.
    let get = format!("weft backup get spare {older} /v/loans/1/rows got");
    shell.fails(&format!("cp -r $REPO spare; {get}"), "version that was erased");
    shell.fails(&format!("truncate -s -1 spare/evidence/{newer}; {get}"), "--skip-unreadable");
    assert!(shell.run(&format!("{get} --skip-unreadable 2>&1")).contains("cannot be read"));
    assert!(shell.run(&format!("rm -r got spare/evidence; {get} 2>&1")).contains("cannot be read"));

    shell.run(&format!("cp -r $REPO/evidence spare/; weft backup prune spare --remove {newer}"));
    shell.fails(&get, "version that was erased");
    shell.run("weft backup create spare; weft backup prune spare --keep-last 9");
    shell.run(&format!("test ! -e spare/evidence/{newer}"));

    let copy = cluster.start_beside();
    let there = with_repository(copy.shell(), cluster.directory());
    let said = there.run(&format!("weft backup restore $REPO {older} 2>&1"));
    assert!(said.contains("erased: /v/loans@1") && said.contains("revoked: user bob"), "{said}");

    assert!(there.run("weft audit --path /v/loans 2>&1").contains("this cluster was restored"));
    there.fails("weft cat /v/loans/1/rows", "erased");
    there.fails("weft user renew bob --out bob.renewed", "no such user");
    there.run("weft cat /v/loans/2/rows; weft user renew ann --out ann.renewed; weft fsck");
    for path in ["/v/loans/2", "/v/knn/1", "/w/knn/1"] {
        there.fails(&format!("weft --credential ann.renewed cat {path}/rows"), "denied");
    }
    assert_eq!(there.json("weft policy show risk --json")["strict"], true);
    let keys = there.run("weft key list");
    assert!(keys.contains(&kept) && !keys.contains(&revoked), "{keys}");

    // The successor's revocations count too.
    shell.run(&format!("cp whole {damaged}"));
    there.run("weft share /w --with others --remove");
    there.run(&format!("weft key revoke {kept}; weft policy attach risk /w; weft backup create $REPO"));
    let third = cluster.start_beside();
    let last = with_repository(third.shell(), cluster.directory());
    last.fails(&format!("weft backup restore $REPO {older}"), "--other-clusters apply");
    let restore = format!("weft backup restore $REPO {older} --other-clusters apply");

    // It forked before the newer backup, and may have been a test.
    last.fails(&format!("weft backup restore $REPO {newer}"), "--other-clusters ignore");
    shell.fails("weft backup get $REPO latest /w forked", "weft backup prune --remove");
    shell.run(&format!("weft backup get $REPO {newer} /w forked --other-clusters ignore"));

    last.fails(&restore, "policy risk was attached to / in volume w");
    last.fails(&restore, "a share of / was ended in volume w for others");
    assert_eq!(last.json(&format!("{restore} --older-policies --json"))["later"]["revoked_keys"], 2);
}

#[test]
fn erasures_and_inheritance_pass_through_a_mirror_to_its_subscriber() {
    let hub = Cluster::start_secure(1);
    let relay = hub.start_beside();
    let edge = hub.start_beside();
    trust_by(&relay, &hub, "hub", &[]);
    trust_by(&hub, &relay, "relay", &[]);
    hub.shell().run(&format!("{PUBLISH}; {POLICY}; {DERIVE}; weft snapshot create v@night"));

    let between = relay.shell();
    let read = "weft cat /v/.snapshot/night/loans/1/rows";
    between.run(&format!("{POLICY}; weft mirror create --from hub:v --to v --snapshots --continuous --wait; {read}"));

    let there = edge.shell().with("TOKEN", between.run("weft site token --read v --name edge"));
    there.run(
        "weft site enrol $TOKEN --as relay --policies --continuous --wait; weft user add ann --uids '*' --out ann
        weft --credential ann cat /sites/relay/v/knn/1/rows >rows
        weft report publish rows /vague --input file:///gone/unknown
        weft report publish rows /report --input /sites/relay/v/knn@1",
    );

    let is_warned = |shell: &Shell| shell.run("weft cluster status --json || true").contains("derived_data_open");
    let fails = |shell: &Shell, script: &str| !shell.command(script).output().unwrap().status.success();
    let read_model = "weft --credential ann cat /sites/relay/v/knn/1/rows";
    hub.shell().run("weft policy set risk --strict");
    wait_for("the inherited policy", || fails(&there, read_model));
    there.fails(read_model, "denied");

    assert!(hub.shell().run("weft policy set risk --strict --dry-run 2>&1").contains("site relay may have"));
    assert!(between.run("weft policy set risk --strict 2>&1").contains("site edge may have"));
    hub.shell().run("weft dataset erase /v/loans@1 --reason request");
    wait_for("the erasure", || fails(&between, read) && fails(&there, "weft cat /sites/relay/v/loans/1/rows"));
    between.fails(read, "erased");

    let read_trail = "weft audit | grep policy-covered";
    let read_report = "weft --credential ann cat /report/1/rows";
    wait_for("the edge's own search", || fails(&there, read_report) && !fails(&there, read_trail));
    there.fails(read_report, "denied");
    assert!(there.run(read_trail).contains("weft.cluster"));
    assert!(!there.run("weft audit --denied").contains("weft.cluster"));

    assert!(is_warned(&there));
    there.fails("weft policy set risk --strict", "/vague@1");
    there.run("weft policy set risk --strict --orphans skip");
    wait_for("the end of the warning", || !is_warned(&there));

    let former = hub.shell();
    let run = "7/runs/00000007ffffffffffffffffffffffff/artifacts";
    former.run(&format!("weft mkdir -p /v/{run}; echo weights | weft put - /v/{run}/f"));
    wait_for("the run", || !fails(&between, &format!("weft cat /v/{run}/f | grep weights")));
    assert!(between.run("weft mirror promote v 2>&1").contains("repeat the erasures"));
    between.run(&format!("weft snapshot create v@kept; weft rm /v/{run}/f"));

    former.run(&format!("weft model publish weft:/v/{run} /late; weft model erase /late@1 --reason request"));
    former.run("weft model erase /v/knn@1 --reason request; weft mirror reverse v --continuous");
    let status = || former.run("weft mirror status v 2>&1 || true");
    wait_for("the stall", || status().contains("Its volume has /knn/1"));
    between.run("weft model erase /v/knn@1 --reason request");

    let copy = format!("/.snapshot/kept/{run}/f");
    wait_for("the stall at the run's file", || status().contains(&copy));
    between.run(&format!("weft model publish weft:/v{copy} /found; weft model erase /found@1 --reason request"));
    between.fails(&format!("weft cat /v{copy}"), "erased");
    wait_for("the reversal", || !fails(&former, "weft mirror status v --wait"));
}
