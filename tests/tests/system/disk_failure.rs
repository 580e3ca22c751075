//! One node's disk fails: writes continue without it, the status names it, and it serves again after repair.

use std::fs;
use std::io::Write;
use std::path::Path;

use weft_tests::{Cluster, FaultyDisk, wait_for};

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
#[ignore = "system tier: needs a mount"]
fn a_failed_disk_affects_only_its_node() {
    let mut cluster = Cluster::start_on(&[None; 3], "[chunks]\nreserve_mib = 100\n");
    cluster.nodes[2].stop();
    let disk = FaultyDisk::under(&cluster.nodes[2].directory.join("data"), 1000);
    cluster.nodes[2].start();
    cluster.wait_healthy();
    let mut mount = cluster.mount();
    let mut files = 0;
    let mut more = |cluster: &Cluster, count: usize| {
        for n in files..files + count {
            write(&mount.path, n).unwrap_or_else(|error| panic!("write file {n}: {error}\n{}", cluster.logs()));
        }
        files += count;
        files
    };
    for fail in [FaultyDisk::turn_read_only, FaultyDisk::pull_out] {
        more(&cluster, 3);
        fail(&disk);
        wait_for("the disk to be reported as failed", || {
            more(&cluster, 1);
            let said = cluster.try_weft(&["cluster", "status"]);
            let said = String::from_utf8_lossy(&said.stdout).into_owned();
            said.contains(&format!("at {}: its disk failed: ", cluster.nodes[2].addr))
        });
        let files = more(&cluster, 3);
        check(&mount.path, files);
        cluster.nodes[2].kill();
        disk.repair();
        cluster.nodes[2].start();
        cluster.wait_healthy();
    }
    // A fresh mount has empty caches.
    let files = more(&cluster, 0);
    let mut fresh = cluster.mount();
    check(&fresh.path, files);
    cluster.weft(&["fsck", "--deep"]);
    fresh.unmount();
    mount.unmount();
}
