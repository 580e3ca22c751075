//! Disks that fill up: one, and writes go to the others; all, and there is a clear error, nothing is lost, and things go
//! on once something was removed; to the brim, and what can be removed still can.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use weft_tests::{Ballast, Fabric, evict, wait_for};

/// Room is kept for the log and the records, so little is left for chunks.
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

fn status_of(fabric: &Fabric, node: usize) -> Option<String> {
    let status = fabric.status()?;
    let nodes = status["nodes"].as_array()?;
    nodes.iter().find(|known| known["id"] == node as u64)?["status"].as_str().map(String::from)
}

#[test]
fn writes_go_past_a_server_that_is_full() {
    let mut fabric = Fabric::start_on(&[None, None, None, SMALL], SETTINGS);
    let mut mount = fabric.mount();
    write_all(&fabric, &mount.path, 0..4);
    let ballast = Ballast::leave(&fabric.nodes[3].folder, 390);
    let mut files = 4;
    // Three of four servers hold each chunk.
    wait_for("the small server to be known as full", || {
        write_all(&fabric, &mount.path, files..files + 1);
        files += 1;
        status_of(&fabric, 4).as_deref() == Some("full")
    });
    write_all(&fabric, &mount.path, files..files + 8);
    files += 8;
    evict(&mount.path);
    check(&mount.path, 0..files);
    for n in 0..files {
        fs::remove_file(mount.path.join(format!("f{n}"))).expect("remove");
    }
    drop(ballast);
    wait_for("the small server to have room again", || status_of(&fabric, 4).as_deref() == Some("up"));
    fabric.wait_whole();
    mount.unmount();
}

fn write_all(fabric: &Fabric, root: &Path, files: std::ops::Range<usize>) {
    for n in files {
        write(root, n).unwrap_or_else(|error| panic!("write file {n}: {error}\n{}", fabric.logs()));
    }
}

#[test]
fn one_full_disk_of_three_stops_nobody() {
    let mut fabric = Fabric::start_on(&[None, None, SMALL], SETTINGS);
    let mut mount = fabric.mount();
    write_all(&fabric, &mount.path, 0..4);
    let ballast = Ballast::leave(&fabric.nodes[2].folder, 390);
    let mut files = 4;
    // Each chunk has a copy on each server, while there is room.
    wait_for("the third server to be known as full", || {
        write_all(&fabric, &mount.path, files..files + 1);
        files += 1;
        status_of(&fabric, 3).as_deref() == Some("full")
    });
    write_all(&fabric, &mount.path, files..files + 4);
    files += 4;
    evict(&mount.path);
    check(&mount.path, 0..files);
    fs::remove_file(mount.path.join("f0")).expect("remove");
    drop(ballast);
    // It has room, fetches what it missed, and is counted on again.
    fabric.wait_whole();
    write_all(&fabric, &mount.path, files..files + 1);
    let mut fresh = fabric.mount();
    check(&fresh.path, 1..=files);
    fresh.unmount();
    mount.unmount();
}

#[test]
fn on_disks_full_to_the_brim_things_can_be_removed() {
    let mut fabric = Fabric::start_on(&[SMALL; 3], SETTINGS);
    let mut mount = fabric.mount();
    let (root, own) = (mount.path.clone(), mount.path.join("own"));
    fs::create_dir(&own).expect("make a folder");
    for n in 0..200 {
        fs::write(own.join(n.to_string()), "few bytes lie in the records").expect("write a little");
    }
    write_all(&fabric, &root, 0..2);
    let ballast: Vec<Ballast> = fabric.nodes.iter().map(|node| Ballast::leave(&node.folder, 190)).collect();
    wait_for("all to be known as packed", || (1..=3).all(|id| status_of(&fabric, id).as_deref() == Some("packed")));
    let full = |result: std::io::Result<()>| match result {
        Ok(()) => false,
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}\n{}", fabric.logs());
            true
        }
    };
    assert!(full(fs::create_dir(root.join("new"))));
    assert!(full(fs::File::create(root.join("new")).map(drop)));
    // The mount made things there on its own, until it had to give up that right.
    let mut made = 0;
    wait_for("the mount's own folder to take nothing", || {
        made += 1;
        full(fs::File::create(own.join(format!("more{made}"))).and_then(|file| file.sync_all()))
    });
    assert!(full(fs::File::options().append(true).open(root.join("own/0")).and_then(|mut file| {
        std::io::Write::write_all(&mut file, b"more")?;
        file.sync_all()
    })));
    // Whatever gives back room is done.
    fs::rename(root.join("f0"), root.join("own/f0")).expect("rename");
    fs::File::options().write(true).open(root.join("f1")).and_then(|file| file.set_len(0)).expect("truncate");
    fs::remove_dir_all(&own).expect("remove a folder and all in it");
    drop(ballast);
    wait_for("room for something new", || !full(fs::create_dir(root.join("new"))));
    // The chunk servers look at their disks once a second.
    wait_for("room for chunks", || !full(write(&root, 5)));
    check(&root, 5..6);
    mount.unmount();
}

#[test]
fn full_servers_refuse_clearly_and_go_on_when_there_is_room() {
    let mut fabric = Fabric::start_on(&[SMALL; 3], SETTINGS);
    let mut mount = fabric.mount();
    let mut files = 0;
    let error = loop {
        match write(&mount.path, files) {
            Ok(()) => files += 1,
            Err(error) => break error,
        }
        assert!(files * FILE < 2 << 30, "the disks never fill up");
    };
    assert_eq!(error.kind(), ErrorKind::StorageFull, "after {files} files: {error}\n{}", fabric.logs());
    assert!(files > 4, "only {files} files");
    // Not acknowledged: it may be there in part, and must not be taken for whole.
    fs::remove_file(mount.path.join(format!("f{files}"))).expect("remove what was refused");
    evict(&mount.path);
    check(&mount.path, 0..files);
    // Names need no chunks.
    fs::create_dir(mount.path.join("folder")).expect("make a folder");
    fs::rename(mount.path.join("f0"), mount.path.join("folder/f0")).expect("rename");
    fs::write(mount.path.join("note"), b"few bytes lie in the records").expect("write a little");
    for n in 1..=files / 2 {
        fs::remove_file(mount.path.join(format!("f{n}"))).expect("remove");
    }
    let mut again = files + 1;
    wait_for("room for another file", || {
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
