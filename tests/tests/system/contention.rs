//! Two mounts contend: both unpack an archive into one directory and rename the same files, while the leader is killed
//! every few seconds. There must be no deadlock, no lost or duplicated file, and each change must be visible on the
//! other mount as soon as it returns.
//!
//! The system tier runs for a few seconds. For the full length: `WEFT_SECONDS=300 WEFT_FILES=3000 cargo test --release
//! -p weft-tests --test system contention -- --include-ignored --nocapture`.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use weft_tests::{Cluster, OPTIMISED, PATIENCE, make_tree, number, run, say, wait_for};

const KILL_EVERY: Duration = Duration::from_secs(if OPTIMISED { 5 } else { 3 });
/// Downtime of a killed node.
const DOWNTIME: Duration = Duration::from_secs(1);
/// A call without a quorum fails after a minute, so one that takes longer than this is deadlocked.
const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(90);
/// Renaming threads per mount.
const RENAMERS: u64 = 2;
const FILES: usize = 8;
const BOXES: [&str; 2] = ["box0", "box1"];
/// The directories in which files and boxes may be, depending on where the boxes are.
const DIRECTORIES: [&str; 5] = ["", "box0", "box1", "box0/box1", "box1/box0"];
/// Errors expected under concurrent renames: the name is missing or taken, or a directory would move into itself. The
/// last two come from the kernel's stale view of a directory's location.
const EXPECTED_ERRNOS: [i32; 6] =
    [libc::ENOENT, libc::EEXIST, libc::ENOTEMPTY, libc::EINVAL, libc::ESTALE, libc::ELOOP];

/// The start time and description of a thread's current call.
type Call = Arc<Mutex<(Instant, String)>>;

/// A thread that makes calls until it is stopped, monitored by a watchdog.
struct Worker {
    thread: JoinHandle<()>,
    call: Call,
}

impl Worker {
    /// `work` makes some calls, and reports each to its argument first.
    fn start(stop: &Arc<AtomicBool>, mut work: impl FnMut(&dyn Fn(String)) + Send + 'static) -> Worker {
        let call: Call = Arc::new(Mutex::new((Instant::now(), String::new())));
        let current_call = call.clone();
        let stop = stop.clone();
        let thread = std::thread::spawn(move || {
            let record_call =
                |what| *current_call.lock().unwrap_or_else(PoisonError::into_inner) = (Instant::now(), what);
            while !stop.load(Ordering::Relaxed) {
                work(&record_call);
            }
        });
        Worker { thread, call }
    }

    /// Panics if the worker hangs. Returns whether it has finished.
    fn watch(&self) -> bool {
        let (since, what) = &*self.call.lock().unwrap_or_else(PoisonError::into_inner);
        let ended = self.thread.is_finished();
        assert!(
            ended || since.elapsed() < DEADLOCK_TIMEOUT,
            "a deadlock? {what} takes longer than {DEADLOCK_TIMEOUT:?}"
        );
        ended
    }
}

/// Renames random files and directories below `root`.
fn rename_all(root: PathBuf, seed: u64) -> impl FnMut(&dyn Fn(String)) + Send + 'static {
    let mut rng = SmallRng::seed_from_u64(seed);
    move |record_call: &dyn Fn(String)| {
        let is_box = rng.random_bool(0.2);
        let flags = [libc::RENAME_NOREPLACE, libc::RENAME_EXCHANGE];
        let [source, target] = [(); 2].map(|()| place(&mut rng, is_box));
        let flags = flags[rng.random_range(0..flags.len())];
        let what = format!("rename {source} to {target} below {}", root.display());
        record_call(what.clone());
        if let Err(error) = rename(&root.join(source), &root.join(target), flags) {
            assert!(error.raw_os_error().is_some_and(|errno| EXPECTED_ERRNOS.contains(&errno)), "{what}: {error}");
        }
    }
}

/// Replaces a file through one mount and reads it through the other, alternating between them.
fn replace_and_look(directories: [PathBuf; 2]) -> impl FnMut(&dyn Fn(String)) + Send + 'static {
    let mut round = 0usize;
    move |record_call: &dyn Fn(String)| {
        round += 1;
        let here = &directories[round % 2];
        let there = &directories[(round + 1) % 2];
        let text = format!("round {round}");
        record_call(format!("write a new file below {}", here.display()));
        fs::write(here.join("new"), &text).expect("write");
        record_call(format!("rename it below {}", here.display()));
        fs::rename(here.join("new"), here.join("file")).expect("rename over");
        record_call(format!("read it below {}", there.display()));
        assert_eq!(fs::read_to_string(there.join("file")).expect("read"), text, "below {}", there.display());
        assert!(!there.join("new").exists(), "{text}: it was renamed");
    }
}

/// A random path for a box (a directory) or a file.
fn place(rng: &mut SmallRng, is_box: bool) -> String {
    let directory = DIRECTORIES[rng.random_range(0..DIRECTORIES.len())];
    let name = match is_box {
        true => BOXES[rng.random_range(0..BOXES.len())].to_string(),
        false => format!("file{}", rng.random_range(0..2 * FILES)),
    };
    if directory.is_empty() { name } else { format!("{directory}/{name}") }
}

/// `renameat2`.
pub(crate) fn rename(source: &Path, target: &Path, flags: libc::c_uint) -> io::Result<()> {
    let [source, target] =
        [source, target].map(|path| CString::new(path.as_os_str().as_bytes()).expect("a UTF-8 path"));
    // SAFETY: both are NUL-terminated strings that outlive the call.
    match unsafe { libc::renameat2(libc::AT_FDCWD, source.as_ptr(), libc::AT_FDCWD, target.as_ptr(), flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The sorted contents of all files below `root`, with one marker per directory.
fn census(root: &Path) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    let mut directories = vec![root.to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            if path.is_dir() {
                found.push("a box".to_string());
                directories.push(path);
            } else {
                found.push(fs::read_to_string(path)?);
            }
        }
    }
    found.sort();
    Ok(found)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

#[test]
#[ignore = "system tier: needs a mount"]
fn contending_mounts_lose_and_duplicate_nothing_while_leaders_are_killed() {
    let length = Duration::from_secs(number("WEFT_SECONDS", 4));
    let mut cluster = Cluster::start_for_failover(3);
    let source = cluster.directory().join("source");
    let archive = cluster.directory().join("archive.tar");
    make_tree(&source, number("WEFT_FILES", 30) as usize, 13).expect("make a tree");
    run("tar", &["-C", text(&source), "-cf", text(&archive), "."]);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let mounts = [a.path.clone(), b.path.clone()];
    for directory in ["unpacked", "replaced", "renamed", "renamed/box0", "renamed/box1"] {
        fs::create_dir(a.path.join(directory)).expect("create a directory");
    }
    for n in 0..FILES {
        fs::write(a.path.join(format!("renamed/file{n}")), format!("file {n}")).expect("write");
    }
    let all = census(&a.path.join("renamed")).expect("walk the tree");
    assert_eq!(all.len(), FILES + BOXES.len());

    let stop = Arc::new(AtomicBool::new(false));
    let renamer = |seed: u64| Worker::start(&stop, rename_all(mounts[seed as usize % 2].join("renamed"), seed));
    let mut workers: Vec<Worker> = (0..2 * RENAMERS).map(renamer).collect();
    workers.push(Worker::start(&stop, replace_and_look(mounts.each_ref().map(|mount| mount.join("replaced")))));
    let unpack = |mount: &PathBuf| {
        let archive = archive.clone();
        let target = mount.join("unpacked");
        // Skip existing files, so that each is created by one of the two.
        std::thread::spawn(move || run("tar", &["-C", text(&target), "--skip-old-files", "-xf", text(&archive)]))
    };
    let unpackers: Vec<JoinHandle<String>> = mounts.iter().map(unpack).collect();
    let info: Value =
        serde_json::from_str(&cluster.weft(&["volume", "info", "root", "--json"])).expect("JSON from weft");
    let group = info["group"].as_u64().expect("a number");

    let began = Instant::now();
    let mut killed = began;
    let mut interval = KILL_EVERY;
    while began.elapsed() < length || unpackers.iter().any(|thread| !thread.is_finished()) {
        assert!(began.elapsed() < length + PATIENCE, "a deadlock? An archive is not unpacked after {PATIENCE:?}");
        if workers.iter().any(Worker::watch) {
            // It has failed; joining it reports why.
            break;
        }
        if killed.elapsed() >= interval
            && let Some(leader) = cluster.leader(group)
        {
            say(&format!("kill node {}, the leader", leader + 1));
            cluster.nodes[leader].kill();
            killed = Instant::now();
            std::thread::sleep(DOWNTIME);
            cluster.nodes[leader].start();

            // On a busy machine an election can take the whole interval, and the archive would never be unpacked.
            if began.elapsed() > length {
                interval += KILL_EVERY;
            }
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    stop.store(true, Ordering::Relaxed);
    wait_for("the last calls", || workers.iter().all(Worker::watch));
    workers.into_iter().for_each(|worker| worker.thread.join().expect("no unexpected error or stale read"));
    unpackers.into_iter().for_each(|thread| drop(thread.join().expect("the archive is unpacked")));

    cluster.wait_healthy();
    for mount in &mounts {
        run("diff", &["-r", "--no-dereference", text(&source), text(&mount.join("unpacked"))]);
        // The walk may fail until the kernel has learnt where the boxes are, but it never returns wrong data.
        let mut found = None;
        wait_for("a successful walk", || {
            found = census(&mount.join("renamed")).ok();
            found.is_some()
        });
        assert_eq!(found.as_ref(), Some(&all), "every file exists exactly once below {}", mount.display());
    }
    a.unmount();
    b.unmount();
    cluster.weft(&["fsck", "--deep"]);
}
