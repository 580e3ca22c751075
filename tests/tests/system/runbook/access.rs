//! The procedures for lost and expired credentials, and for a client that blocks others.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use weft_client::fs::Fs;
use weft_client::{Connector, Cred, Lock, LockKind};
use weft_tests::{Cluster, weft};

use super::Site;
use crate::mirrors::{caught_up, trust_by};

const RECOVER_ADMIN: &str = "Recover an administrator";
const BLOCKED: &str = "A client blocks others";

#[test]
fn an_administrator_is_recovered_from_a_running_or_a_stopped_node() {
    let mut site = Site::new(Cluster::start_secure(1));
    site.shell.fails("weft user revoke admin", "last administrator");

    fs::remove_file(site.cluster.credential().unwrap()).unwrap();
    site.follow(RECOVER_ADMIN, 0, 0);

    site.cluster.nodes[0].stop();
    let config = site.cluster.nodes[0].config();
    let recovered = site.shell.json(&format!("weft cluster recover-admin --config {config:?} --json"));
    assert!(Path::new(recovered["previous"].as_str().unwrap()).exists(), "{recovered}");
    site.cluster.nodes[0].start();

    weft_tests::wait_for("the audit", || site.shell.run("weft audit | grep -c admin-recovered || true") == "2");
    site.finish();
}

/// A `weft` whose clock is 400 days ahead.
fn next_year(directory: &Path) -> PathBuf {
    let script = format!(
        "#!/bin/sh
        export LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME=+400d FAKETIME_DONT_FAKE_MONOTONIC=1
        exec {:?} \"$@\"\n",
        weft()
    );
    let path = directory.join("weft");
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

#[test]
#[ignore = "system tier: needs libfaketime"]
fn sites_that_were_off_for_a_year_start_and_mirror_again() {
    let mut site = Site::new(Cluster::start_secure(4));
    let mut far = site.cluster.start_beside();
    trust_by(&site.cluster, &far, "far", &[]);
    trust_by(&far, &site.cluster, "home", &["--none"]);
    let volume = site.volumes[0].clone();
    far.weft(&["mirror", "create", "--from", &format!("home:{volume}"), "--to", "copy", "--continuous", "--wait"]);

    let later = next_year(site.cluster.directory());
    for cluster in [&mut site.cluster, &mut far] {
        cluster.binary.clone_from(&later);
        for node in &mut cluster.nodes {
            node.stop();
            node.binary.clone_from(&later);
        }
    }
    let directory = site.shell.directory.clone();
    site.shell = site.cluster.shell();
    site.shell.directory = directory;

    site.as_told("Start after a long shutdown", "start the nodes", |site| {
        site.cluster.nodes.iter_mut().rev().for_each(|node| node.spawn());
    });
    far.nodes[0].start();
    site.shell.fails("weft ls /", "expired");
    site.follow(RECOVER_ADMIN, 0, 0);
    far.weft(&["cluster", "recover-admin", "--config", &far.nodes[0].config().to_string_lossy()]);
    site.finish();

    site.shell.run(&format!("seq 50000 >.later; weft put .later /{volume}/later"));
    caught_up(&far, "copy");
    assert_eq!(far.weft(&["cat", "/copy/later"]), fs::read_to_string(site.shell.directory.join(".later")).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_keeps_a_lock_is_found_and_loses_it() {
    let mut site = Site::new(Cluster::start_secure(1));
    site.shell.run("weft volume create team; echo rows | weft put - /team/db.sqlite");

    let connector = Connector::from_env_or(Some(&site.cluster.connect()), site.cluster.credential()).unwrap();
    let holder = Fs::new(connector.connect().await.unwrap(), Cred::root());
    let file = holder.open("/team/db.sqlite").await.unwrap();
    file.handle().lock(Lock { kind: LockKind::Whole, write: false, ..Lock::END }, false).await.unwrap();

    // The session's id differs from the runbook's, and there is no terminal to confirm at.
    let list = "weft session list /team/db.sqlite";
    site.as_told(BLOCKED, list, |site| assert!(site.shell.run(list).contains("/db.sqlite")));
    site.as_told(BLOCKED, "weft session end", |site| {
        let listed = site.shell.json(&format!("{list} --json"));
        let own = listed["sessions"].as_array().unwrap().iter().find(|session| session["pid"] == std::process::id());
        let id = own.expect("the holder is listed")["id"].as_str().unwrap();

        site.shell.fails(&format!("weft session end {id}"), "--yes");
        site.shell.run(&format!("weft session end {id} --yes"));
        assert!(!site.shell.run(list).contains(id));
    });
    site.finish();
}

#[test]
#[ignore = "system tier: needs libfaketime"]
fn a_gateway_with_a_wrong_clock_serves_its_users() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run("weft stream create t");

    for offset in ["-2h", "+1d"] {
        let port = weft_tests::free_port();
        shell.run(&format!(
            "LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME={offset} FAKETIME_DONT_FAKE_MONOTONIC=1 \
                weft gateway --kafka 127.0.0.1:{port} >log{offset} 2>&1 &
            trap 'kill $!; wait' EXIT
            until grep -qs serving log{offset}; do kill -0 $!; sleep 0.1; done
            echo record | weft stream produce t; grep 'clock differs' log{offset}"
        ));
    }
}
