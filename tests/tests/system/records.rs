//! A node whose record database is locked, corrupt or out of space loses nothing.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rand::SeedableRng;
use rand::rngs::SmallRng;
use weft_tests::{Ballast, Cluster, flip, run, wait_for};

const FILES: usize = 300;

/// One stopped node whose Raft log is purged, so that its records are the only copy.
fn sole_copy() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start_on(&[None], "[raft]\nsnapshot_every = 100\nkeep_logs = 10\n");
    let mut mount = cluster.mount_with(None, &["--durability", "strict"]);
    (0..FILES).for_each(|n| fs::write(mount.path.join(n.to_string()), "kept").unwrap());
    mount.unmount();
    wait_for("the log to be purged", || {
        let page = cluster.metrics(0).unwrap_or_default();
        page.lines().any(|line| line.starts_with("weft_raft_purged{") && !line.ends_with(" 0"))
    });
    cluster.nodes[0].stop();
    let records = cluster.nodes[0].directory.join("data/records");
    (cluster, records)
}

fn expect_refusal(cluster: &mut Cluster, cause: &str) {
    let node = &mut cluster.nodes[0];
    let before = node.log().len();
    node.start();
    wait_for("the start to end", || !node.runs() || node.log()[before..].contains("started"));
    assert!(!node.runs() && node.log()[before..].contains(cause), "{}", node.log());
    node.kill();
}

fn expect_all_files(cluster: &mut Cluster) {
    cluster.nodes[0].start();
    cluster.wait_healthy();
    assert_eq!(cluster.weft(&["ls", "/"]).lines().count(), FILES);
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_locked_database_stops_the_start() {
    let (mut cluster, records) = sole_copy();
    let lock = File::open(records.join("lock")).unwrap();
    lock.lock().unwrap();
    expect_refusal(&mut cluster, "holds the lock");
    drop(lock);
    expect_all_files(&mut cluster);
}

#[test]
#[ignore = "system tier: needs a mount"]
fn the_only_copy_is_left_alone_if_it_is_corrupt_or_missing() {
    let (mut cluster, records) = sole_copy();
    let backup = cluster.directory().join("backup");
    run("cp", &["-a", text(&records), text(&backup)]);
    fs::write(records.join("version"), "garbled").unwrap();
    expect_refusal(&mut cluster, "no other node holds");
    run("diff", &["-r", "--exclude=version", text(&records), text(&backup)]);

    fs::remove_dir_all(&records).unwrap();
    expect_refusal(&mut cluster, "no other node holds");
    fs::remove_dir_all(&records).unwrap();
    fs::rename(&backup, &records).unwrap();
    expect_all_files(&mut cluster);
}

#[test]
fn corrupt_records_that_others_hold_are_quarantined() {
    let mut cluster = Cluster::start(3);
    cluster.weft(&["mkdir", "/kept"]);
    cluster.nodes[2].stop();
    let data = cluster.nodes[2].directory.join("data");
    flip(&data.join("records"), 60, &mut SmallRng::seed_from_u64(1));
    fs::write(data.join("records/version"), "garbled").unwrap();
    cluster.nodes[2].start();
    cluster.wait_healthy();
    assert_eq!(fs::read(data.join("records-damaged/1/version")).unwrap(), b"garbled");
    assert_eq!(cluster.weft(&["ls", "/"]), "kept\n");
}

#[test]
#[ignore = "system tier: needs a small file system"]
fn a_node_recovers_by_itself_after_its_records_had_no_space() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].stop();
    // Only the records run out of space; the Raft log has recovery of its own.
    let records = cluster.nodes[0].directory.join("data/records");
    let moved = cluster.directory().join("moved");
    fs::rename(&records, &moved).unwrap();
    fs::create_dir(&records).unwrap();
    let _disk = Tmpfs::on(&records);
    run("cp", &["-a", "--sparse=always", &format!("{}/.", text(&moved)), text(&records)]);
    cluster.nodes[0].start();
    cluster.wait_healthy();

    let ballast = Ballast::leave(&records, 0);
    let mut made = Vec::new();
    let mut names = (0..).map(|n| format!("/{n:0>200}"));
    wait_for("the failure to be shown", || {
        let name = names.next().unwrap();
        if cluster.try_weft(&["--timeout", "2", "mkdir", &name]).status.success() {
            made.push(name);
        }
        cluster.metric(0, "weft_disk_failed") == Some(1)
    });
    let health = run("curl", &["--silent", "--noproxy", "*", &format!("http://{}/healthz", cluster.nodes[0].http)]);
    assert!(health.contains("No space left"), "{health}");

    drop(ballast);
    wait_for("a commit", || cluster.try_weft(&["--timeout", "5", "mkdir", "-p", "/after"]).status.success());
    cluster.wait_healthy();
    let listed = cluster.weft(&["ls", "/"]);
    assert!(made.iter().all(|name| listed.contains(&name[1..])));
    cluster.weft(&["fsck"]);
}

struct Tmpfs(PathBuf);

impl Tmpfs {
    fn on(path: &Path) -> Tmpfs {
        run("mount", &["-t", "tmpfs", "-o", "size=32m", "weft-test", text(path)]);
        Tmpfs(path.into())
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        run("umount", &["-l", text(&self.0)]);
    }
}
