//! A node whose record database is locked, corrupt or out of space loses nothing.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rand::SeedableRng;
use rand::rngs::SmallRng;
use weft_tests::{Ballast, Fabric, flip, run, wait_for};

const FILES: usize = 300;

/// One stopped node whose Raft log is purged, so that its records are the only copy.
fn sole_copy() -> (Fabric, PathBuf) {
    let mut fabric = Fabric::start_on(&[None], "[raft]\nsnapshot_every = 100\nkeep_logs = 10\n");
    let mut mount = fabric.mount_with(None, &["--durability", "strict"]);
    (0..FILES).for_each(|n| fs::write(mount.path.join(n.to_string()), "kept").unwrap());
    mount.unmount();
    wait_for("the log to be purged", || {
        let page = fabric.metrics(0).unwrap_or_default();
        page.lines().any(|line| line.starts_with("weft_raft_purged{") && !line.ends_with(" 0"))
    });
    fabric.nodes[0].stop();
    let records = fabric.nodes[0].folder.join("data/records");
    (fabric, records)
}

fn expect_refusal(fabric: &mut Fabric, cause: &str) {
    let node = &mut fabric.nodes[0];
    let before = node.log().len();
    node.start();
    wait_for("the start to end", || !node.runs() || node.log()[before..].contains("started"));
    assert!(!node.runs() && node.log()[before..].contains(cause), "{}", node.log());
    node.kill();
}

fn expect_all_files(fabric: &mut Fabric) {
    fabric.nodes[0].start();
    fabric.wait_whole();
    assert_eq!(fabric.weft(&["ls", "/"]).lines().count(), FILES);
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn a_locked_database_stops_the_start() {
    let (mut fabric, records) = sole_copy();
    let lock = File::open(records.join("lock")).unwrap();
    lock.lock().unwrap();
    expect_refusal(&mut fabric, "holds the lock");
    drop(lock);
    expect_all_files(&mut fabric);
}

#[test]
fn the_only_copy_is_left_alone_if_it_is_corrupt_or_missing() {
    let (mut fabric, records) = sole_copy();
    let backup = fabric.folder().join("backup");
    run("cp", &["-a", text(&records), text(&backup)]);
    fs::write(records.join("version"), "garbled").unwrap();
    expect_refusal(&mut fabric, "no other node holds");
    run("diff", &["-r", "--exclude=version", text(&records), text(&backup)]);

    fs::remove_dir_all(&records).unwrap();
    expect_refusal(&mut fabric, "no other node holds");
    fs::remove_dir_all(&records).unwrap();
    fs::rename(&backup, &records).unwrap();
    expect_all_files(&mut fabric);
}

#[test]
fn corrupt_records_that_others_hold_are_moved_aside() {
    let mut fabric = Fabric::start(3);
    fabric.weft(&["mkdir", "/kept"]);
    fabric.nodes[2].stop();
    let data = fabric.nodes[2].folder.join("data");
    flip(&data.join("records"), 60, &mut SmallRng::seed_from_u64(1));
    fs::write(data.join("records/version"), "garbled").unwrap();
    fabric.nodes[2].start();
    fabric.wait_whole();
    assert_eq!(fs::read(data.join("records-damaged/1/version")).unwrap(), b"garbled");
    assert_eq!(fabric.weft(&["ls", "/"]), "kept\n");
}

#[test]
fn a_node_recovers_by_itself_after_its_records_had_no_space() {
    let mut fabric = Fabric::start(1);
    fabric.nodes[0].stop();
    // Only the records run out of space; the Raft log has recovery of its own.
    let (records, moved) = (fabric.nodes[0].folder.join("data/records"), fabric.folder().join("moved"));
    fs::rename(&records, &moved).unwrap();
    fs::create_dir(&records).unwrap();
    let _disk = Tmpfs::on(&records);
    run("cp", &["-a", "--sparse=always", &format!("{}/.", text(&moved)), text(&records)]);
    fabric.nodes[0].start();
    fabric.wait_whole();

    let (ballast, mut made) = (Ballast::leave(&records, 0), Vec::new());
    let mut names = (0..).map(|n| format!("/{n:0>200}"));
    wait_for("the failure to be shown", || {
        let name = names.next().unwrap();
        made.extend(fabric.try_weft(&["--timeout", "2", "mkdir", &name]).status.success().then_some(name));
        fabric.metric(0, "weft_disk_failed") == Some(1)
    });
    let health = run("curl", &["--silent", "--noproxy", "*", &format!("http://{}/healthz", fabric.nodes[0].http)]);
    assert!(health.contains("No space left"), "{health}");

    drop(ballast);
    wait_for("a commit", || fabric.try_weft(&["--timeout", "5", "mkdir", "-p", "/after"]).status.success());
    fabric.wait_whole();
    let listed = fabric.weft(&["ls", "/"]);
    assert!(made.iter().all(|name| listed.contains(&name[1..])));
    fabric.weft(&["fsck"]);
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
