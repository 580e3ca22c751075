//! One node's disk fails: writes continue without it, the status names it, and it serves again after repair.

use std::fs;
use std::io::Write;
use std::path::Path;

use weft_tests::{Fabric, SickDisk, wait_for};

fn content(n: usize) -> Vec<u8> {
    (0..1_000_000 + n * 1003).map(|at| (at * (n + 3) / 7) as u8).collect()
}

fn write(root: &Path, n: usize) -> std::io::Result<()> {
    let mut file = fs::File::create(root.join(format!("f{n}")))?;
    file.write_all(&content(n))?;
    file.sync_all()
}

fn check(root: &Path, files: usize) {
    for n in 0..files {
        assert!(fs::read(root.join(format!("f{n}"))).expect("read") == content(n), "f{n} differs");
    }
}

#[test]
fn a_disk_that_fails_takes_its_node_out_and_nobody_else() {
    let mut fabric = Fabric::start_on(&[None; 3], "[chunks]\nreserve_mib = 100\n");
    fabric.nodes[2].stop();
    let disk = SickDisk::under(&fabric.nodes[2].folder.join("data"), 1000);
    fabric.nodes[2].start();
    fabric.wait_whole();
    let mut mount = fabric.mount();
    let mut files = 0;
    let mut more = |fabric: &Fabric, count: usize| {
        for n in files..files + count {
            write(&mount.path, n).unwrap_or_else(|error| panic!("write file {n}: {error}\n{}", fabric.logs()));
        }
        files += count;
        files
    };
    for fail in [SickDisk::turn_read_only, SickDisk::pull_out] {
        more(&fabric, 3);
        fail(&disk);
        wait_for("the disk to be reported as failed", || {
            more(&fabric, 1);
            let said = fabric.try_weft(&["cluster", "status"]);
            let said = String::from_utf8_lossy(&said.stdout).into_owned();
            said.contains(&format!("at {}: its disk failed: ", fabric.nodes[2].addr))
        });
        let files = more(&fabric, 3);
        check(&mount.path, files);
        fabric.nodes[2].kill();
        disk.mend();
        fabric.nodes[2].start();
        fabric.wait_whole();
    }
    // A fresh mount has empty caches.
    let files = more(&fabric, 0);
    let mut fresh = fabric.mount();
    check(&fresh.path, files);
    fabric.weft(&["fsck", "--deep"]);
    fresh.unmount();
    mount.unmount();
}
