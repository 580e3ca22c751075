//! Creates many small files, then removes half as a tree and half with their volume, while the node keeps responding.
//!
//! The system tier uses a few thousand. For a million, with times and memory use: `WEFT_FILES=1000000 cargo test
//! --release -p weft-tests --test system many_files -- --include-ignored --nocapture`.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use weft_tests::{Cluster, resident, run, say, used, wait_for};

const FILES_PER_DIR: usize = 1000;
/// Extra records allowed afterwards, for sessions and their cached replies.
const SPARE: u64 = 500;
/// Memory limit of the node, regardless of the number of files.
const MAX_MEMORY: u64 = 1 << 30;
/// From this many files on, the node compacts its record store after being idle for the time below.
const COMPACT_FROM: usize = 50_000;
const REST: Duration = Duration::from_secs(30);

fn make(root: &Path, files: usize) {
    for n in 0..files {
        let directory = root.join(format!("{}", n / FILES_PER_DIR));
        if n % FILES_PER_DIR == 0 {
            fs::create_dir_all(&directory).expect("create a directory");
        }
        fs::write(directory.join(format!("{n}")), format!("file {n}")).expect("write a file");
    }
}

/// The number of records in all groups, according to fsck.
fn records(cluster: &Cluster) -> u64 {
    let output = cluster.try_weft(&["fsck", "--json"]);
    let found: Value = serde_json::from_slice(&output.stdout).expect("JSON from weft");
    let groups = found["groups"].as_array().expect("groups").iter();
    groups.map(|group| group["records"].as_u64().unwrap_or(u64::MAX / 100)).sum()
}

/// Runs `work` while probing the node's latency, and prints the duration and the node's memory use.
fn measure(cluster: &Cluster, what: &str, work: impl FnOnce()) {
    let began = Instant::now();
    let done = AtomicBool::new(false);
    let longest = std::thread::scope(|scope| {
        let asker = scope.spawn(|| {
            let mut longest = Duration::ZERO;
            while !done.load(Ordering::Relaxed) {
                let asked = Instant::now();
                cluster.weft(&["stat", "/"]);
                longest = longest.max(asked.elapsed());
                std::thread::sleep(Duration::from_millis(200));
            }
            longest
        });
        work();
        done.store(true, Ordering::Relaxed);
        asker.join().expect("the node answers")
    });
    let (now, peak) = resident(cluster.nodes[0].pid().expect("the node runs"));
    let mib = |bytes: u64| bytes >> 20;
    say(&format!(
        "{what}: {:.1?}; slowest concurrent request {longest:.1?}; the node uses {} MiB, peak {} MiB",
        began.elapsed(),
        mib(now),
        mib(peak)
    ));
    assert!(peak < MAX_MEMORY, "{what}: the node used {peak} bytes of memory");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn many_files_are_deleted_in_bounded_memory() {
    let files = std::env::var("WEFT_FILES").map_or(4000, |text| text.parse::<usize>().expect("a number"));
    let mut cluster = Cluster::start(1);
    let before = records(&cluster);
    let first = used(&cluster.nodes[0].directory.join("data")) >> 20;
    cluster.weft(&["volume", "create", "many"]);
    let mut mount = cluster.mount();
    let tree = mount.path.join("tree");
    let volume = mount.path.join("many/tree");
    measure(&cluster, &format!("{files} files created"), || {
        make(&tree, files / 2);
        make(&volume, files - files / 2);
        cluster.weft(&["sync", mount.path.to_str().expect("a UTF-8 path")]);
    });
    assert!(records(&cluster) > before + 2 * files as u64);
    let data = cluster.nodes[0].directory.join("data");
    let full = used(&data) >> 20;

    measure(&cluster, "one half removed", || drop(run("rm", &["-rf", tree.to_str().expect("a UTF-8 path")])));
    // There is no terminal on which to confirm.
    let refused = cluster.try_weft(&["volume", "delete", "many"]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(2) && said.contains("--yes") && said.contains("files"), "{said}");
    let volumes = || -> Value { serde_json::from_str(&cluster.weft(&["volume", "list", "--json"])).expect("JSON") };
    assert_eq!(volumes().as_array().map(Vec::len), Some(2));
    measure(&cluster, "the other half deleted with its volume", || {
        assert!(cluster.weft(&["volume", "delete", "many", "--yes", "--now"]).contains("its name is free"));
        wait_for("the volume to be deleted", || volumes().as_array().map(Vec::len) == Some(1));
    });
    mount.unmount();
    wait_for("the records to be deleted", || records(&cluster) < before + SPARE + files as u64 / 10);
    if files >= COMPACT_FROM {
        std::thread::sleep(REST);
    }
    say(&format!("the data directory used {first} MiB at first, {full} MiB when full, {} MiB now", used(&data) >> 20));

    let refused = cluster.try_weft(&["volume", "delete", "many", "--yes"]);
    assert_eq!(refused.status.code(), Some(1), "the volume no longer exists");
    cluster.weft(&["volume", "create", "many"]);
    assert_eq!(cluster.weft(&["ls", "/many"]), "", "a new volume of the same name is empty");
    let left = cluster.weft(&["ls", "/"]);
    assert!(left.contains("many") && !left.contains("tree"), "{left}");
}
