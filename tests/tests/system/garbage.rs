//! The disk space of removed files is reclaimed once no snapshot or clone references them.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use weft_tests::{Cluster, run, say, used, wait_for};

/// Time allowed for the GC grace period, reaping and an orphan scan, on a slow machine.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(180);

/// Disk usage of each node's data directory.
fn taken(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes.iter().map(|node| used(&node.directory.join("data"))).collect()
}

/// The same without the record store and the chunk index, which keep a few megabytes of journal.
fn in_segments(cluster: &Cluster) -> Vec<u64> {
    let of = |data: PathBuf| used(&data.join("chunks/segments")) + used(&data.join("raft"));
    cluster.nodes.iter().map(|node| of(node.directory.join("data"))).collect()
}

/// Disk usage once it is stable: a node preallocates segments after it starts.
fn settled(cluster: &Cluster) -> Vec<u64> {
    let mut looks = vec![taken(cluster)];
    wait_for("disk usage to stabilise", || {
        std::thread::sleep(Duration::from_secs(1));
        looks.push(taken(cluster));
        looks.len() > 5 && looks[looks.len() - 5..].iter().all(|look| Some(look) == looks.last())
    });
    looks.pop().unwrap_or_default()
}

fn chunks(cluster: &Cluster) -> Vec<u64> {
    let status = cluster.nodes.iter().map(|node| {
        let page = run("curl", &["-s", &format!("http://{}/metrics", node.http)]);
        let line = page.lines().find_map(|line| line.strip_prefix("weft_chunks "));
        line.and_then(|value| value.parse().ok()).unwrap_or(u64::MAX)
    });
    status.collect()
}

#[test]
#[ignore = "long tier: writes 750 MB; node/tests/sites/garbage.rs is the quick one"]
fn removing_everything_reclaims_all_space() {
    let mut cluster = Cluster::start(3);
    for node in &mut cluster.nodes {
        node.stop();
        node.configure("[chunks]\nkeep_freed_s = 1\nwalk_s = 10");
        node.start();
    }
    cluster.wait_healthy();
    let at_first = settled(&cluster);
    let segments = in_segments(&cluster);
    let mut mount = cluster.mount();
    let root = mount.path.join("much");
    for directory in 0..20 {
        let directory = root.join(format!("{directory}"));
        fs::create_dir_all(&directory).expect("create a directory");
        for file in 0..150 {
            fs::write(directory.join(format!("{file}")), vec![file as u8; 5000 + file * 100]).expect("write a file");
        }
    }
    for file in 0..3 {
        fs::write(root.join(format!("large{file}")), vec![file; 70 << 20]).expect("write a large file");
    }
    run("sync", &["-f", root.to_str().expect("a UTF-8 path")]);
    let full = taken(&cluster);
    for (before, after) in at_first.iter().zip(&full) {
        assert!(after - before > 200 << 20, "{before} then {after} bytes of blocks");
    }
    cluster.weft(&["snapshot", "create", "root@full"]);
    cluster.weft(&["volume", "clone", "root@full", "fork"]);
    fs::remove_dir_all(&root).expect("remove it all");
    // Ends the session, so that orphan chunks are deleted too.
    mount.unmount();
    // The snapshot and the clone still have all the data.
    cluster.weft(&["fsck", "--deep"]);
    let mut mount = cluster.mount();
    for seen in ["fork", ".snapshot/full"] {
        let file = mount.path.join(seen).join("much/large1");
        assert!(fs::read(&file).expect("read") == vec![1; 70 << 20], "{}", file.display());
    }
    mount.unmount();
    cluster.weft(&["volume", "delete", "fork", "--yes", "--now"]);
    // Refused until the clone is gone.
    wait_for("the snapshot to be deleted", || cluster.try_weft(&["snapshot", "delete", "root@full"]).status.success());
    let begun = Instant::now();
    loop {
        let left = chunks(&cluster);
        let now = taken(&cluster);
        let gone = left.iter().all(|left| *left == 0);
        let are_free = segments.iter().zip(in_segments(&cluster)).all(|(first, now)| now <= first + first / 20);
        let is_returned = |n: usize| now[n] <= at_first[n] + (full[n] - at_first[n]) / 20;
        if gone && are_free && (0..now.len()).all(is_returned) {
            say(&format!("{at_first:?} bytes at first, {full:?} then, {now:?} now"));
            break;
        }
        assert!(begun.elapsed() < RECLAIM_TIMEOUT, "{left:?} chunks, {now:?} bytes of blocks, {at_first:?} at first");
        std::thread::sleep(Duration::from_millis(500));
    }
    // The reclaimed space is usable.
    let mut mount = cluster.mount();
    fs::write(mount.path.join("again"), vec![7; 10 << 20]).expect("write again");
    assert!(fs::read(mount.path.join("again")).expect("read") == vec![7; 10 << 20]);
    mount.unmount();
}
