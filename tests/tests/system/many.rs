//! Creates many small files, then removes half as a tree and half with their volume, while the node keeps responding.
//!
//! The quick tier uses a few thousand. For a million, with times and memory use: `WEFT_FILES=1000000 cargo test
//! --release -p weft-tests --test system many -- --nocapture`.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use weft_tests::{Fabric, resident, run, say, used, wait_for};

const FOLDER: usize = 1000;
/// Extra records allowed afterwards, for sessions and their cached replies.
const SPARE: u64 = 500;
/// Memory limit of the node, regardless of the number of files.
const MOST_MEMORY: u64 = 1 << 30;
/// From this many files on, the node compacts its record store after being idle for the time below.
const TIDIED: usize = 50_000;
const REST: Duration = Duration::from_secs(30);

fn make(root: &Path, files: usize) {
    for n in 0..files {
        let folder = root.join(format!("{}", n / FOLDER));
        if n % FOLDER == 0 {
            fs::create_dir_all(&folder).expect("create a directory");
        }
        fs::write(folder.join(format!("{n}")), format!("file {n}")).expect("write a file");
    }
}

/// The number of records in all groups, according to fsck.
fn records(fabric: &Fabric) -> u64 {
    let output = fabric.try_weft(&["fsck", "--json"]);
    let found: Value = serde_json::from_slice(&output.stdout).expect("JSON from weft");
    let groups = found["groups"].as_array().expect("groups").iter();
    groups.map(|group| group["records"].as_u64().unwrap_or(u64::MAX / 100)).sum()
}

/// Runs `work` while probing the node's latency, and prints the duration and the node's memory use.
fn told(fabric: &Fabric, what: &str, work: impl FnOnce()) {
    let (began, done) = (Instant::now(), AtomicBool::new(false));
    let longest = std::thread::scope(|scope| {
        let asker = scope.spawn(|| {
            let mut longest = Duration::ZERO;
            while !done.load(Ordering::Relaxed) {
                let asked = Instant::now();
                fabric.weft(&["stat", "/"]);
                longest = longest.max(asked.elapsed());
                std::thread::sleep(Duration::from_millis(200));
            }
            longest
        });
        work();
        done.store(true, Ordering::Relaxed);
        asker.join().expect("the node answers")
    });
    let (now, most) = resident(fabric.nodes[0].pid().expect("the node runs"));
    let mib = |bytes: u64| bytes >> 20;
    say(&format!(
        "{what}: {:.1?}; slowest concurrent request {longest:.1?}; the node uses {} MiB, peak {} MiB",
        began.elapsed(),
        mib(now),
        mib(most)
    ));
    assert!(most < MOST_MEMORY, "{what}: the node used {most} bytes of memory");
}

#[test]
fn many_files_go_in_bounded_steps() {
    let files = std::env::var("WEFT_FILES").map_or(4000, |text| text.parse::<usize>().expect("a number"));
    let mut fabric = Fabric::start(1);
    let before = records(&fabric);
    let first = used(&fabric.nodes[0].folder.join("data")) >> 20;
    fabric.weft(&["volume", "create", "many"]);
    let mut mount = fabric.mount();
    let (tree, volume) = (mount.path.join("tree"), mount.path.join("many/tree"));
    told(&fabric, &format!("{files} files created"), || {
        make(&tree, files / 2);
        make(&volume, files - files / 2);
        fabric.weft(&["sync", mount.path.to_str().expect("a UTF-8 path")]);
    });
    assert!(records(&fabric) > before + 2 * files as u64);
    let data = fabric.nodes[0].folder.join("data");
    let full = used(&data) >> 20;

    told(&fabric, "one half removed", || drop(run("rm", &["-rf", tree.to_str().expect("a UTF-8 path")])));
    // There is no terminal on which to confirm.
    let refused = fabric.try_weft(&["volume", "delete", "many"]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(2) && said.contains("--yes") && said.contains("inodes"), "{said}");
    let volumes = || -> Value { serde_json::from_str(&fabric.weft(&["volume", "list", "--json"])).expect("JSON") };
    assert_eq!(volumes().as_array().map(Vec::len), Some(2));
    told(&fabric, "the other half deleted with its volume", || {
        assert!(fabric.weft(&["volume", "delete", "many", "--yes"]).contains("its name is free"));
        wait_for("the volume to be deleted", || volumes().as_array().map(Vec::len) == Some(1));
    });
    mount.unmount();
    wait_for("the records to be deleted", || records(&fabric) < before + SPARE + files as u64 / 10);
    if files >= TIDIED {
        std::thread::sleep(REST);
    }
    say(&format!("the data directory used {first} MiB at first, {full} MiB when full, {} MiB now", used(&data) >> 20));

    let refused = fabric.try_weft(&["volume", "delete", "many", "--yes"]);
    assert_eq!(refused.status.code(), Some(1), "the volume no longer exists");
    fabric.weft(&["volume", "create", "many"]);
    assert_eq!(fabric.weft(&["ls", "/many"]), "", "a new volume of the same name is empty");
    let left = fabric.weft(&["ls", "/"]);
    assert!(left.contains("many") && !left.contains("tree"), "{left}");
}
