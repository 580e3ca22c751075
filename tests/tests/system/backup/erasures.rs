//! Erasures and revocations hold in older backups, and at mirrors.

use weft_tests::{Cluster, wait_for};

use super::with_repository;
use crate::mirrors::trust_by;

const PUBLISH: &str = "weft volume create v
    for n in 1 2; do echo $n >rows; weft dataset publish rows /v/loans; done";

#[test]
fn an_older_backup_gets_the_erasures_and_revocations_of_the_newest() {
    let cluster = Cluster::start_secure(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    let back_up = || shell.json("weft backup create $REPO --json")["id"].as_str().unwrap().to_string();
    shell.run(&format!("{PUBLISH}; weft user add ann --uids '*' --out ann; weft user add bob --uids '*' --out bob; weft backup init $REPO"));
    let older = back_up();
    shell.run("weft dataset erase /v/loans@1 --reason request; weft user revoke bob");
    back_up();

    shell.fails(&format!("weft backup get $REPO {older} /v/loans/1/rows out"), "erased");
    shell.run(&format!("weft backup get $REPO {older} /v out; test ! -e out/v/loans/1; test -e out/v/loans/2/rows"));
    shell.run(&format!("truncate -s -1 $REPO/backups/{}", back_up()));

    let copy = cluster.start_beside();
    let there = with_repository(copy.shell(), cluster.directory());
    let said = there.run(&format!("weft backup restore $REPO {older} 2>&1"));
    assert!(said.contains("cannot be read"), "{said}");
    assert!(said.contains("erased: /v/loans@1") && said.contains("revoked: user bob"), "{said}");

    there.fails("weft cat /v/loans/1/rows", "erased");
    there.fails("weft user renew bob --out bob.renewed", "no such user");
    there.run("weft cat /v/loans/2/rows; weft user renew ann --out ann.renewed; weft fsck");
}

#[test]
fn an_erasure_reaches_the_snapshots_of_a_mirror() {
    let hub = Cluster::start_secure(1);
    let edge = hub.start_beside();
    trust_by(&edge, &hub, "hub", &[]);
    trust_by(&hub, &edge, "edge", &[]);
    hub.shell().run(&format!("{PUBLISH}; weft snapshot create v@night"));

    let there = edge.shell();
    let read = "weft cat /v/.snapshot/night/loans/1/rows";
    there.run(&format!("weft mirror create --from hub:v --to v --snapshots --continuous --wait; {read}"));

    hub.shell().run("weft dataset erase /v/loans@1 --reason request");
    wait_for("the erasure", || !there.command(read).output().unwrap().status.success());
    there.fails(read, "erased");
}
