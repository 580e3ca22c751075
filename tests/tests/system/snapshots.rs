//! Snapshots while two mounts write: each is point-in-time despite write-back batches, and is unchanged by node
//! failures.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use weft_tests::Cluster;

const LEN: usize = 6000;

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("list {}: {error}", dir.display()));
    entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8")).collect()
}

/// Maximum files created per directory between two snapshots, so that the checks keep up.
const BETWEEN: usize = 20;

/// Creates files alternately on the two mounts, up to `wanted`, and renames a marker file after each pair.
fn work(here: &Path, there: &Path, wanted: &AtomicUsize, stop: &AtomicBool) {
    for n in 0.. {
        while n >= wanted.load(Ordering::Relaxed) && !stop.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(1));
        }
        if stop.load(Ordering::Relaxed) {
            return;
        }
        fs::write(here.join(format!("f{n}")), vec![n as u8; LEN]).expect("write");
        fs::write(there.join(format!("f{n}")), vec![n as u8; LEN]).expect("write");
        fs::rename(here.join(format!("at-{n}")), here.join(format!("at-{}", n + 1))).expect("rename");
    }
}

/// Checks that both directories of a snapshot are from one point in time. Returns the number of file pairs.
fn check_snapshot(root: &Path, name: &str) -> usize {
    let snapshot = root.join(".snapshot").join(name);
    let mut one = names(&snapshot.join("one"));
    let two = names(&snapshot.join("two"));
    let chains = one.iter().filter(|name| name.starts_with("at-")).count();
    assert_eq!(chains, 1, "{name}: a renamed file has one name: {one:?}");
    one.retain(|name| !name.starts_with("at-"));
    assert!((two.len()..=two.len() + 1).contains(&one.len()), "{name}: {} and {} files", one.len(), two.len());
    for n in 0..two.len() {
        let file = format!("f{n}");
        let content = vec![n as u8; LEN];
        // The last file may be incomplete, unless a later one exists.
        let whole = if n + 1 < one.len() { &["one", "two"][..] } else { &["one"] };
        for dir in whole {
            assert!(fs::read(snapshot.join(dir).join(&file)).expect("read") == content, "{name}: {dir}/{file}");
        }
    }
    two.len()
}

/// Stops the workers on drop, even after a failed check.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn snapshots_are_point_in_time_and_immutable() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let one = a.path.join("one");
    let two = b.path.join("two");
    fs::create_dir(&one).expect("create a directory");
    fs::create_dir(&two).expect("create a directory");
    fs::write(one.join("at-0"), b"chain").expect("write");
    let wanted = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    let mut seen = BTreeMap::new();
    std::thread::scope(|scope| {
        let stops = StopOnDrop(&stop);
        let worker = scope.spawn(|| work(&one, &two, &wanted, &stop));
        for n in 0..12 {
            let name = format!("s{n}");
            wanted.fetch_add(BETWEEN, Ordering::Relaxed);
            cluster.weft(&["snapshot", "create", &format!("root@{name}")]);
            let root = if n % 2 == 0 { &a.path } else { &b.path };
            seen.insert(name.clone(), check_snapshot(root, &name));
        }
        drop(stops);
        worker.join().expect("the worker");
    });
    assert!(seen["s11"] > seen["s0"], "the worker made progress: {seen:?}");

    // Delete all files and most snapshots, and kill a node during the cleanup.
    fs::remove_dir_all(&one).expect("remove");
    fs::remove_dir_all(&two).expect("remove");
    let gone: Vec<String> = (0..12).filter(|n| n % 4 != 1).map(|n| format!("root@s{n}")).collect();
    let delete: Vec<&str> = ["snapshot", "delete"].into_iter().chain(gone.iter().map(String::as_str)).collect();
    cluster.weft(&delete);
    cluster.nodes[0].kill();
    for name in ["s1", "s5", "s9"] {
        assert_eq!(check_snapshot(&b.path, name), seen[name], "{name} with one node down");
    }
    cluster.nodes[0].start();
    cluster.wait_healthy();
    for name in ["s1", "s5", "s9"] {
        assert_eq!(check_snapshot(&a.path, name), seen[name], "{name} later");
    }
    a.unmount();
    b.unmount();
    let found = cluster.try_weft(&["fsck", "--deep"]);
    assert_eq!(found.status.code(), Some(0), "{}", String::from_utf8_lossy(&found.stdout));
}
