//! Full disks. With one full, writes go to the others. With all full, writes fail with ENOSPC, nothing is lost, and
//! they resume once space is freed. Even on critically full disks, files can be removed.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use weft_tests::{Ballast, Cluster, evict, wait_for};

/// A large reserve for the log and the records, which leaves little space for chunks.
const SETTINGS: &str = "[chunks]\nsegment_mib = 16\nreserve_mib = 400\n";
const SMALL: Option<u64> = Some(900);
const FILE: usize = 8 << 20;

fn content(n: usize) -> Vec<u8> {
    let mut bytes = vec![n as u8; FILE];
    bytes[..8].copy_from_slice(&n.to_be_bytes());
    bytes
}

fn write(root: &Path, n: usize) -> std::io::Result<()> {
    let path = root.join(format!("f{n}"));
    let mut file = fs::File::create(path)?;
    std::io::Write::write_all(&mut file, &content(n))?;
    file.sync_all()
}

fn check(root: &Path, files: impl Iterator<Item = usize>) {
    for n in files {
        let path = root.join(format!("f{n}"));
        let found = fs::read(&path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
        assert!(found == content(n), "{} differs", path.display());
    }
}

fn status_of(cluster: &Cluster, node: usize) -> Option<String> {
    let status = cluster.status()?;
    let nodes = status["nodes"].as_array()?;
    nodes.iter().find(|known| known["id"] == node as u64)?["status"].as_str().map(String::from)
}

#[test]
#[ignore = "system tier: needs a mount"]
fn writes_avoid_a_full_server() {
    let mut cluster = Cluster::start_on(&[None, None, None, SMALL], SETTINGS);
    let mut mount = cluster.mount();
    write_all(&cluster, &mount.path, 0..4);
    let ballast = Ballast::leave(&cluster.nodes[3].directory, 390);
    let mut files = 4;
    // Three of four servers hold each chunk.
    wait_for("the small server to be marked full", || {
        write_all(&cluster, &mount.path, files..files + 1);
        files += 1;
        status_of(&cluster, 4).as_deref() == Some("full")
    });
    write_all(&cluster, &mount.path, files..files + 8);
    files += 8;
    evict(&mount.path);
    check(&mount.path, 0..files);
    for n in 0..files {
        fs::remove_file(mount.path.join(format!("f{n}"))).expect("remove");
    }
    drop(ballast);
    wait_for("the small server to have space again", || status_of(&cluster, 4).as_deref() == Some("up"));
    cluster.wait_healthy();
    mount.unmount();
}

fn write_all(cluster: &Cluster, root: &Path, files: std::ops::Range<usize>) {
    for n in files {
        write(root, n).unwrap_or_else(|error| panic!("write file {n}: {error}\n{}", cluster.logs()));
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn one_full_disk_of_three_blocks_no_writes() {
    let mut cluster = Cluster::start_on(&[None, None, SMALL], SETTINGS);
    let mut mount = cluster.mount();
    write_all(&cluster, &mount.path, 0..4);
    let ballast = Ballast::leave(&cluster.nodes[2].directory, 390);
    let mut files = 4;
    // Each chunk has a copy on each server while there is space.
    wait_for("the third server to be marked full", || {
        write_all(&cluster, &mount.path, files..files + 1);
        files += 1;
        status_of(&cluster, 3).as_deref() == Some("full")
    });
    write_all(&cluster, &mount.path, files..files + 4);
    files += 4;
    evict(&mount.path);
    check(&mount.path, 0..files);
    fs::remove_file(mount.path.join("f0")).expect("remove");
    drop(ballast);
    // With space again, the server backfills and rejoins.
    cluster.wait_healthy();
    write_all(&cluster, &mount.path, files..files + 1);
    let mut fresh = cluster.mount();
    check(&fresh.path, 1..=files);
    fresh.unmount();
    mount.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn files_can_be_removed_on_critically_full_disks() {
    let mut cluster = Cluster::start_on(&[SMALL; 3], SETTINGS);
    let mut mount = cluster.mount();
    let root = mount.path.clone();
    let own = mount.path.join("own");
    fs::create_dir(&own).expect("create a directory");
    for n in 0..200 {
        fs::write(own.join(n.to_string()), "few bytes lie in the records").expect("write a little");
    }
    write_all(&cluster, &root, 0..2);
    let ballast: Vec<Ballast> = cluster.nodes.iter().map(|node| Ballast::leave(&node.directory, 190)).collect();
    wait_for("all servers to be marked critically full", || {
        (1..=3).all(|id| status_of(&cluster, id).as_deref() == Some("packed"))
    });
    let full = |result: std::io::Result<()>| match result {
        Ok(()) => false,
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}\n{}", cluster.logs());
            true
        }
    };
    assert!(full(fs::create_dir(root.join("new"))));
    assert!(full(fs::File::create(root.join("new")).map(drop)));
    // The mount can create files there until it has to give up its write lease.
    let mut made = 0;
    wait_for("creates in the leased directory to fail", || {
        made += 1;
        full(fs::File::create(own.join(format!("more{made}"))).and_then(|file| file.sync_all()))
    });
    assert!(full(fs::File::options().append(true).open(root.join("own/0")).and_then(|mut file| {
        std::io::Write::write_all(&mut file, b"more")?;
        file.sync_all()
    })));
    // Operations that free space still succeed.
    fs::rename(root.join("f0"), root.join("own/f0")).expect("rename");
    fs::File::options().write(true).open(root.join("f1")).and_then(|file| file.set_len(0)).expect("truncate");
    fs::remove_dir_all(&own).expect("remove a directory tree");
    drop(ballast);
    wait_for("space for a new directory", || !full(fs::create_dir(root.join("new"))));
    // Chunk servers check their free space once a second.
    wait_for("space for chunks", || !full(write(&root, 5)));
    check(&root, 5..6);
    mount.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn full_servers_return_enospc_and_resume_when_space_is_freed() {
    let mut cluster = Cluster::start_on(&[SMALL; 3], SETTINGS);
    let mut mount = cluster.mount();
    let mut files = 0;
    let error = loop {
        match write(&mount.path, files) {
            Ok(()) => files += 1,
            Err(error) => break error,
        }
        assert!(files * FILE < 2 << 30, "the disks never fill up");
    };
    assert_eq!(error.kind(), ErrorKind::StorageFull, "after {files} files: {error}\n{}", cluster.logs());
    assert!(files > 4, "only {files} files");
    // The failed file may be partially written, so it is not checked.
    fs::remove_file(mount.path.join(format!("f{files}"))).expect("remove the failed file");
    evict(&mount.path);
    check(&mount.path, 0..files);
    // Namespace operations need no chunks.
    fs::create_dir(mount.path.join("folder")).expect("create a directory");
    fs::rename(mount.path.join("f0"), mount.path.join("folder/f0")).expect("rename");
    fs::write(mount.path.join("note"), b"few bytes lie in the records").expect("write a little");
    for n in 1..=files / 2 {
        fs::remove_file(mount.path.join(format!("f{n}"))).expect("remove");
    }
    let mut again = files + 1;
    wait_for("space for another file", || {
        again += 1;
        match write(&mount.path, again) {
            Ok(()) => true,
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
                let _ = fs::remove_file(mount.path.join(format!("f{again}")));
                false
            }
        }
    });
    check(&mount.path, (files / 2 + 1..files).chain([again]));
    check(&mount.path.join("folder"), 0..1);
    mount.unmount();
}
