//! Workloads on a mount of a three-node cluster, each against a baseline: SQLite and a warm tree against bindfs, a
//! snapshot and a clone against their volume, and a writer during snapshot deletion against the same writer before it.
//!
//! `cargo bench --profile dist -p weft-benches --bench fabric` needs root, `fuse3`, `bindfs` and `sqlite3`. Add `--
//! bindfs`, `-- layers` or `-- deleting` to run one part.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use weft_tests::{Cluster, run, say, wait_for};

/// Files per directory.
const FILES_PER_DIR: u64 = 500;
/// Number of files in the read workloads.
const READ: u64 = 5000;
const LARGE_MIB: usize = 256;
/// Old record versions held by the deleted snapshot: a directory entry, an inode and an extent per file.
const PAST: u64 = 100_002;
const TRANSACTIONS: usize = 1000;
/// Interleaved runs of each compared workload.
const ROUNDS: usize = 5;

/// A local directory exposed through FUSE.
struct Bindfs(PathBuf);

impl Bindfs {
    fn mount(within: &Path) -> Bindfs {
        let [plain, bound] = ["plain", "bound"].map(|name| within.join(name));
        [&plain, &bound].into_iter().try_for_each(fs::create_dir).expect("create directories");
        run("bindfs", &[text(&plain), text(&bound)]);
        Bindfs(bound)
    }
}

impl Drop for Bindfs {
    fn drop(&mut self) {
        // `umount` prints its own errors.
        let _ = Command::new("umount").arg(&self.0).status();
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

fn timed<T>(work: impl FnOnce() -> T) -> Duration {
    let since = Instant::now();
    work();
    since.elapsed()
}

fn files(root: &Path, count: u64) -> impl Iterator<Item = PathBuf> {
    (0..count).map(move |n| root.join(format!("tree/{}/{n}", n / FILES_PER_DIR)))
}

fn fill(root: &Path, count: u64, len: usize) {
    for (n, path) in (0..).zip(files(root, count)) {
        if n % FILES_PER_DIR == 0 {
            fs::create_dir_all(path.parent().expect("a parent directory")).expect("create a directory");
        }
        fs::write(path, vec![n as u8; len]).expect("write a file");
    }
}

fn read_all(root: &Path) {
    files(root, READ).for_each(|path| drop(fs::read(path).expect("read a file")));
}

/// Runs `work` at each location in turn, and prints the median times and the speeds relative to the first location.
fn compare(what: &str, places: &[(&str, &Path)], mut work: impl FnMut(&Path) -> Duration) {
    let mut times = vec![Vec::new(); places.len()];
    for _ in 0..ROUNDS {
        places.iter().zip(&mut times).for_each(|((_, path), times)| times.push(work(path)));
    }
    times.iter_mut().for_each(|times| times.sort());
    for ((name, _), own) in places.iter().zip(&times) {
        let first = times[0][ROUNDS / 2];
        let own = own[ROUNDS / 2];
        say(&format!("{what}, {name}: {own:.1?}, {:.2}", first.div_duration_f64(own)));
    }
}

fn beside_bindfs(cluster: &mut Cluster) {
    let bindfs = Bindfs::mount(cluster.directory());
    let mut mount = cluster.mount();
    let places = [("bindfs", &*bindfs.0), ("weft", &*mount.path)];
    let script = "CREATE TABLE t (n);".to_string() + &"INSERT INTO t VALUES (random());".repeat(TRANSACTIONS);
    compare(&format!("SQLite, {TRANSACTIONS} transactions"), &places, |root| {
        let directory = tempfile::tempdir_in(root).expect("create a directory");
        timed(|| run("sqlite3", &[text(&directory.path().join("base")), &script]))
    });
    places.iter().for_each(|(_, root)| fill(root, READ, 4096));
    mount.unmount();

    // A fresh mount, which did not create the files.
    let mut mount = cluster.mount();
    let places = [("bindfs", &*bindfs.0), ("weft", &*mount.path)];
    (0..2).for_each(|_| places.iter().for_each(|(_, root)| read_all(root)));
    let before = cluster.requests("Meta/Query");
    compare("stat of a warm tree", &places, |root| timed(|| assert!(files(root, READ).all(|path| path.is_file()))));
    compare("reading a warm tree", &places, |root| timed(|| read_all(root)));
    say(&format!("metadata queries: {before} before, {} after", cluster.requests("Meta/Query")));
    mount.unmount();
}

fn through_layers(cluster: &mut Cluster) {
    cluster.weft(&["volume", "create", "data"]);
    let mut mount = cluster.mount();
    fill(&mount.path.join("data"), READ, 4096);
    fs::write(mount.path.join("data/large"), vec![7; LARGE_MIB << 20]).expect("write a file");
    mount.unmount();
    cluster.weft(&["snapshot", "create", "data@then"]);
    cluster.weft(&["volume", "clone", "data@then", "fork"]);
    let places = [("live", "data"), ("snapshot", "data/.snapshot/then"), ("clone", "fork")];
    let places = places.map(|(name, path)| (name, Path::new(path)));
    let mut cold = |root: &Path, work: fn(&Path)| {
        let mut mount = cluster.mount();
        let took = timed(|| work(&mount.path.join(root)));
        mount.unmount();
        took
    };
    compare(&format!("{READ} small files on a new mount"), &places, |root| cold(root, read_all));
    let read_large = |root: &Path| drop(run("cksum", &[text(&root.join("large"))]));
    compare(&format!("{LARGE_MIB} MiB on a new mount"), &places, |root| cold(root, read_large));
}

/// Issues small synced writes back to back while `meanwhile` runs, and prints their latency.
fn writing(what: &str, file: &File, meanwhile: impl FnOnce() + Send) {
    let mut took = Vec::new();
    std::thread::scope(|scope| {
        let other = scope.spawn(meanwhile);
        while !other.is_finished() {
            took.push(timed(|| file.write_all_at(&[7; 4096], 0).and_then(|()| file.sync_data()).expect("write")));
        }
    });
    took.sort();
    let at = |percent: usize| took[took.len() * percent / 100];
    say(&format!("{what}: {} writes, median {:.1?}, p99 {:.1?}", took.len(), at(50), at(99)));
}

fn deleting(cluster: &mut Cluster) {
    cluster.weft(&["volume", "create", "old"]);
    let mut mount = cluster.mount();
    let root = mount.path.join("old");
    let used = |what: &str| {
        let info = serde_json::from_str::<serde_json::Value>(&cluster.weft(&["volume", "info", "old", "--json"]));
        info.expect("JSON")["used"][what].as_u64().expect("a number")
    };
    fill(&root, PAST / 3, 100);
    cluster.weft(&["snapshot", "create", "old@then"]);
    fs::remove_dir_all(root.join("tree")).expect("remove the files");
    wait_for("the files to exist only in the snapshot", || used("inodes") == 1);
    let file = File::create(root.join("work")).expect("create a file");
    // Polling costs CPU time, so both measurements include it.
    let is_kept = || {
        std::thread::sleep(Duration::from_millis(500));
        used("kept_bytes") > 0
    };
    writing("before a snapshot is deleted", &file, || assert!((0..16).all(|_| is_kept())));
    writing("meanwhile", &file, || {
        cluster.weft(&["snapshot", "delete", "old@then"]);
        let took = timed(|| wait_for("the snapshot's records to be freed", || !is_kept()));
        say(&format!(
            "{PAST} old record versions freed in {took:.1?}: {:.0} per second",
            PAST as f64 / took.as_secs_f64()
        ));
    });
    drop(file);
    mount.unmount();
}

fn main() {
    let wanted = std::env::args().skip(1).find(|word| !word.starts_with('-'));
    let parts = [("bindfs", beside_bindfs as fn(&mut Cluster)), ("layers", through_layers), ("deleting", deleting)];
    for (name, part) in parts {
        if wanted.as_ref().is_none_or(|wanted| wanted == name) {
            part(&mut Cluster::start(3));
        }
    }
}
