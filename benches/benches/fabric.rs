//! Work on a mount of three nodes, each kind beside what it is measured by: SQLite and a warm tree beside bindfs, a snapshot and a
//! clone beside their volume, a writer while a snapshot is deleted beside the same writer before.
//!
//! `cargo bench --profile dist -p weft-benches --bench fabric` needs root, `fuse3`, `bindfs` and `sqlite3`. With `-- bindfs`, `-- layers` or
//! `-- deleting` it runs one part.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use weft_tests::{Fabric, run, say, wait_for};

/// Files in one folder.
const FOLDER: u64 = 500;
/// Files that are read.
const READ: u64 = 5000;
const LARGE_MIB: usize = 256;
/// Past records of the snapshot that is deleted: a name, an inode and an extent of each file.
const PAST: u64 = 100_002;
const TRANSACTIONS: usize = 1000;
/// What is compared is run so often, in turns.
const ROUNDS: usize = 5;

/// A folder of the local disk behind FUSE.
struct Bindfs(PathBuf);

impl Bindfs {
    fn mount(within: &Path) -> Bindfs {
        let [plain, bound] = ["plain", "bound"].map(|name| within.join(name));
        [&plain, &bound].into_iter().try_for_each(fs::create_dir).expect("make folders");
        run("bindfs", &[text(&plain), text(&bound)]);
        Bindfs(bound)
    }
}

impl Drop for Bindfs {
    fn drop(&mut self) {
        // It says what went wrong.
        let _ = Command::new("umount").arg(&self.0).status();
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

fn timed<T>(work: impl FnOnce() -> T) -> Duration {
    let since = Instant::now();
    work();
    since.elapsed()
}

fn files(root: &Path, count: u64) -> impl Iterator<Item = PathBuf> {
    (0..count).map(move |n| root.join(format!("tree/{}/{n}", n / FOLDER)))
}

fn fill(root: &Path, count: u64, len: usize) {
    for (n, path) in (0..).zip(files(root, count)) {
        if n % FOLDER == 0 {
            fs::create_dir_all(path.parent().expect("it is in a folder")).expect("make a folder");
        }
        fs::write(path, vec![n as u8; len]).expect("write a file");
    }
}

fn read_all(root: &Path) {
    files(root, READ).for_each(|path| drop(fs::read(path).expect("read a file")));
}

/// Does the same in each place, in turns, and says the median times, and the speeds as parts of that in the first place.
fn compare(what: &str, places: &[(&str, &Path)], mut work: impl FnMut(&Path) -> Duration) {
    let mut times = vec![Vec::new(); places.len()];
    for _ in 0..ROUNDS {
        places.iter().zip(&mut times).for_each(|((_, path), times)| times.push(work(path)));
    }
    times.iter_mut().for_each(|times| times.sort());
    for ((name, _), own) in places.iter().zip(&times) {
        let (first, own) = (times[0][ROUNDS / 2], own[ROUNDS / 2]);
        say(&format!("{what}, {name}: {own:.1?}, {:.2}", first.div_duration_f64(own)));
    }
}

fn beside_bindfs(fabric: &mut Fabric) {
    let (bindfs, mut mount) = (Bindfs::mount(fabric.folder()), fabric.mount());
    let places = [("bindfs", &*bindfs.0), ("weft", &*mount.path)];
    let script = "CREATE TABLE t (n);".to_string() + &"INSERT INTO t VALUES (random());".repeat(TRANSACTIONS);
    compare(&format!("SQLite, {TRANSACTIONS} transactions"), &places, |root| {
        let folder = tempfile::tempdir_in(root).expect("make a folder");
        timed(|| run("sqlite3", &[text(&folder.path().join("base")), &script]))
    });
    places.iter().for_each(|(_, root)| fill(root, READ, 4096));
    mount.unmount();

    // One that did not make the files.
    let mut mount = fabric.mount();
    let places = [("bindfs", &*bindfs.0), ("weft", &*mount.path)];
    (0..2).for_each(|_| places.iter().for_each(|(_, root)| read_all(root)));
    let before = fabric.requests("Meta/Query");
    compare("stat of a warm tree", &places, |root| timed(|| assert!(files(root, READ).all(|path| path.is_file()))));
    compare("reading a warm tree", &places, |root| timed(|| read_all(root)));
    say(&format!("questions to nodes: {before} before, {} after", fabric.requests("Meta/Query")));
    mount.unmount();
}

fn through_layers(fabric: &mut Fabric) {
    fabric.weft(&["volume", "create", "data"]);
    let mut mount = fabric.mount();
    fill(&mount.path.join("data"), READ, 4096);
    fs::write(mount.path.join("data/large"), vec![7; LARGE_MIB << 20]).expect("write a file");
    mount.unmount();
    fabric.weft(&["snapshot", "create", "data@then"]);
    fabric.weft(&["volume", "clone", "data@then", "fork"]);
    let places = [("live", "data"), ("snapshot", "data/.snapshot/then"), ("clone", "fork")];
    let places = places.map(|(name, path)| (name, Path::new(path)));
    let mut cold = |root: &Path, work: fn(&Path)| {
        let mut mount = fabric.mount();
        let took = timed(|| work(&mount.path.join(root)));
        mount.unmount();
        took
    };
    compare(&format!("{READ} small files on a new mount"), &places, |root| cold(root, read_all));
    let read_large = |root: &Path| drop(run("cksum", &[text(&root.join("large"))]));
    compare(&format!("{LARGE_MIB} MiB on a new mount"), &places, |root| cold(root, read_large));
}

/// Makes one small write after the other durable while something else is done, and says how long they took.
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

fn deleting(fabric: &mut Fabric) {
    fabric.weft(&["volume", "create", "old"]);
    let mut mount = fabric.mount();
    let root = mount.path.join("old");
    let used = |what: &str| {
        let info = serde_json::from_str::<serde_json::Value>(&fabric.weft(&["volume", "info", "old", "--json"]));
        info.expect("JSON")["used"][what].as_u64().expect("a number")
    };
    fill(&root, PAST / 3, 100);
    fabric.weft(&["snapshot", "create", "old@then"]);
    fs::remove_dir_all(root.join("tree")).expect("remove the files");
    wait_for("the files to be in the snapshot alone", || used("inodes") == 1);
    let file = File::create(root.join("work")).expect("make a file");
    // Asking takes its part of the machine, so it is done at both times.
    let is_kept = || {
        std::thread::sleep(Duration::from_millis(500));
        used("kept_bytes") > 0
    };
    writing("before a snapshot is deleted", &file, || assert!((0..16).all(|_| is_kept())));
    writing("meanwhile", &file, || {
        fabric.weft(&["snapshot", "delete", "old@then"]);
        let took = timed(|| wait_for("its records to go", || !is_kept()));
        say(&format!("{PAST} past records went in {took:.1?}: {:.0} a second", PAST as f64 / took.as_secs_f64()));
    });
    drop(file);
    mount.unmount();
}

fn main() {
    let wanted = std::env::args().skip(1).find(|word| !word.starts_with('-'));
    let parts = [("bindfs", beside_bindfs as fn(&mut Fabric)), ("layers", through_layers), ("deleting", deleting)];
    for (name, part) in parts {
        if wanted.as_ref().is_none_or(|wanted| wanted == name) {
            part(&mut Fabric::start(3));
        }
    }
}
