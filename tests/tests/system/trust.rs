//! A TLS cluster end to end: users, credentials, mounts, and key rotation under load.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use weft_tests::{Cluster, wait_for, weft};

fn said(output: &Output) -> String {
    assert!(!output.status.success(), "the command succeeded: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_tls_cluster_authenticates_and_authorises_users() {
    let mut cluster = Cluster::start_secure(1);
    let anna = cluster.directory().join("anna.credential");
    let anna_path = anna.to_str().expect("a UTF-8 path").to_string();
    cluster.weft(&["user", "add", "anna", "--uids", "1000", "--out", &anna_path]);
    assert_eq!(anna.metadata().expect("the credential").permissions().mode() & 0o777, 0o600);

    // No credential, a user's credential, and an operation that the user may not perform.
    let anonymous = said(&cluster.try_weft_as(None, &["--timeout", "5", "ls", "/"]));
    assert!(anonymous.contains("--credential"), "{anonymous}");
    let listed = cluster.try_weft_as(Some(&anna), &["ls", "/"]);
    assert!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
    let refused = said(&cluster.try_weft_as(Some(&anna), &["volume", "create", "mine"]));
    assert!(refused.contains("role admin"), "{refused}");
    let open = cluster.directory().join("open.credential");
    std::fs::copy(&anna, &open).expect("copy the credential");
    std::fs::set_permissions(&open, std::fs::Permissions::from_mode(0o644)).expect("make it world-readable");
    let open_said = said(&cluster.try_weft_as(Some(&open), &["ls", "/"]));
    assert!(open_said.contains("644") && open_said.contains("chmod 600"), "{open_said}");

    check_root_squash(&mut cluster, &anna);

    // A credential that expires soon is reported to its holder and to the administrator.
    let soon = cluster.directory().join("bert.credential");
    let soon_path = soon.to_str().expect("a UTF-8 path");
    cluster.weft(&["user", "add", "bert", "--uids", "1001", "--days", "10", "--out", soon_path]);
    let warning = cluster.try_weft_as(Some(&soon), &["ls", "/"]);
    let warning = String::from_utf8_lossy(&warning.stderr);
    assert!(warning.contains("expires in") && warning.contains("weft user renew"), "{warning}");
    let status = cluster.weft(&["cluster", "status"]);
    assert!(status.contains("the credential of user bert expires in"), "{status}");

    cluster.weft(&["user", "revoke", "anna"]);
    wait_for("anna to be refused", || {
        let output = cluster.try_weft_as(Some(&anna), &["--timeout", "5", "ls", "/"]);
        String::from_utf8_lossy(&output.stderr).contains("revoked")
    });

    // The private key does not leak into logs.
    let text = std::fs::read_to_string(&anna).expect("the credential");
    let key = text.split("PRIVATE KEY-----\n").nth(1).and_then(|key| key.lines().next()).expect("a key");
    for node in &cluster.nodes {
        let audit = std::fs::read_to_string(node.directory.join("data/audit/log")).unwrap_or_default();
        assert!(!node.log().contains(key) && !audit.contains(key));
        let mode = node.directory.join("data").metadata().expect("the data directory").permissions().mode();
        assert_eq!(mode & 0o077, 0, "the data directory is private to its owner");
    }
}

/// Root mounts for all local users, with a credential for only one of them: root is squashed, and others are denied.
fn check_root_squash(cluster: &mut Cluster, anna: &Path) {
    let reached = std::fs::Permissions::from_mode(0o711);
    std::fs::set_permissions(cluster.directory(), reached).expect("let others reach the mount");
    let mut mount = cluster.mount_as(Some(anna));
    let dir = mount.path.join("shared");
    std::fs::create_dir(&dir).expect("create a directory");
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o777)).expect("open it to all");
    let write = |uid: u32, called: &str| {
        let script = format!("echo {called} > {}", dir.join(called).display());
        Command::new("sh").args(["-c", &script]).uid(uid).gid(uid).output().expect("run sh")
    };
    for n in 0..20 {
        assert!(write(1000, &format!("own{n}")).status.success());
        assert!(write(0, &format!("root{n}")).status.success());
        let refused = said(&write(1001, &format!("other{n}")));
        assert!(refused.contains("Permission denied"), "{refused}");
    }
    let synced = Command::new(weft()).arg("sync").arg(&dir).output().expect("run weft sync");
    assert!(synced.status.success(), "{}", String::from_utf8_lossy(&synced.stderr));
    let owner = |called: &str| dir.join(called).metadata().expect("it is there").uid();
    assert_eq!((owner("own7"), owner("root7")), (1000, 65_534));
    mount.unmount();
    assert!(!cluster.mount_log().contains("are lost"), "{}", cluster.mount_log());
    let there = cluster.weft(&["ls", "/shared"]);
    assert_eq!(there.lines().count(), 40, "{there}");
}

/// Rotates every key of a cluster under write load, until none of the original ones is valid.
#[test]
#[ignore = "system tier: needs a mount"]
fn key_rotation_under_load_causes_no_error() {
    let mut cluster = Cluster::start_secure(3);
    let mut mount = cluster.mount();
    let stop = AtomicBool::new(false);
    let written = AtomicUsize::new(0);
    let write = |writer: usize| {
        for n in 0.. {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let path = mount.path.join(format!("file{writer}-{}", n % 20));
            let bytes = vec![(writer + n) as u8; 200_000 + n];
            let back = std::fs::write(&path, &bytes).and_then(|()| std::fs::read(&path));
            assert!(back.expect("no error on the mount") == bytes, "the data reads back");
            written.fetch_add(1, Ordering::Relaxed);
        }
    };
    let more = || {
        let before = written.load(Ordering::Relaxed);
        wait_for("more writes", || written.load(Ordering::Relaxed) > before + 40);
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                scope.spawn({
                    let write = &write;
                    move || write(writer)
                })
            })
            .collect();
        // Stop the writers even if something below fails.
        let _stop = StopAtEnd(&stop);
        more();
        cluster.weft(&["cluster", "rotate", "--ca"]);
        cluster.weft(&["cluster", "rotate"]);
        wait_for("every node to have a new certificate", || {
            cluster.nodes.iter().all(|node| node.log().contains("renewed this node's certificate"))
        });
        let early = said(&cluster.try_weft(&["cluster", "rotate", "--drop"]));
        assert!(early.contains("your credential was signed by an old CA"), "{early}");
        let credential =
            cluster.credential().expect("the cluster uses TLS").to_str().expect("a UTF-8 path").to_string();
        cluster.weft(&["user", "renew", "admin", "--out", &credential, "--replace"]);
        wait_for("the mount to reload its credential", || cluster.mount_log().contains("reloaded the credential"));
        // The leader learns of new certificates from the next heartbeats.
        wait_for("the old CA to be dropped", || cluster.try_weft(&["cluster", "rotate", "--drop"]).status.success());
        cluster.weft(&["cluster", "rotate", "--now"]);
        more();
        // Established connections prove nothing, so restart a node to force new handshakes.
        cluster.nodes[1].stop();
        cluster.nodes[1].start();
        cluster.wait_healthy();
        more();
        stop.store(true, Ordering::Relaxed);
        for writer in writers {
            writer.join().expect("a writer without an error");
        }
    });
    mount.unmount();
}

struct StopAtEnd<'a>(&'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn plain_text_is_restricted_to_loopback() {
    let directory = tempfile::tempdir().expect("a directory");
    let config = directory.path().join("node.toml");
    let data = directory.path().join("data");
    let text = format!("data = {data:?}\nlisten = \"0.0.0.0:7499\"\nadvertise = \"10.1.2.3:7499\"\nhttp = \"\"\n");
    std::fs::write(&config, text).expect("write the configuration");
    let init = Command::new(weft())
        .args(["cluster", "init", "--name", "x", "--plain", "--config"])
        .arg(&config)
        .output()
        .expect("run weft");
    let said = said(&init);
    assert!(said.contains("plaintext") && said.contains("--plain"), "{said}");
    assert!(!data.join("identity").exists());
}
