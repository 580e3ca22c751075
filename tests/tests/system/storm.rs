//! Two mounts work against each other: both unpack an archive into the same directory, and both rename what the other is
//! renaming, while whoever leads is killed every five seconds. Nobody waits for ever, nothing is lost or there twice, and
//! whatever one has changed the other shows as soon as that returned.
//!
//! Some seconds with every change. The full length:
//! `WEFT_SECONDS=300 WEFT_FILES=3000 cargo test --release -p weft-tests --test system storm -- --nocapture`.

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
use rand::{Rng, SeedableRng};
use serde_json::Value;
use weft_tests::{Fabric, OPTIMISED, PATIENCE, make_tree, number, run, say, wait_for};

const KILL_EVERY: Duration = Duration::from_secs(if OPTIMISED { 5 } else { 3 });
/// How long whoever was killed is away.
const AWAY: Duration = Duration::from_secs(1);
/// After a minute a call fails that no majority answers. One that takes longer waits for somebody who waits for it.
const STUCK: Duration = Duration::from_secs(90);
/// Renamed at a time, through each mount.
const RENAMERS: u64 = 2;
const FILES: usize = 8;
const BOXES: [&str; 2] = ["box0", "box1"];
/// Where files and boxes may be, for as long as the boxes are where that says.
const FOLDERS: [&str; 5] = ["", "box0", "box1", "box0/box1", "box1/box0"];
/// What may be said where others rename too: there is no such name, or it is taken, or it would lie in itself; and by the kernel
/// where it believes that a directory is still where it was.
const IN_VAIN: [i32; 6] = [libc::ENOENT, libc::EEXIST, libc::ENOTEMPTY, libc::EINVAL, libc::ESTALE, libc::ELOOP];

/// When a thread began its present call, and what that is.
type Call = Arc<Mutex<(Instant, String)>>;

/// Somebody who makes one call after the other until the end, under the eyes of a watchdog.
struct Worker {
    thread: JoinHandle<()>,
    call: Call,
}

impl Worker {
    /// `work` does some calls, and says before each what it is.
    fn start(stop: &Arc<AtomicBool>, mut work: impl FnMut(&dyn Fn(String)) + Send + 'static) -> Worker {
        let call: Call = Arc::new(Mutex::new((Instant::now(), String::new())));
        let (told, stop) = (call.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            let tell = |what| *told.lock().unwrap_or_else(PoisonError::into_inner) = (Instant::now(), what);
            while !stop.load(Ordering::Relaxed) {
                work(&tell);
            }
        });
        Worker { thread, call }
    }

    /// Says so if it hangs. Returns whether it has ended.
    fn watch(&self) -> bool {
        let (since, what) = &*self.call.lock().unwrap_or_else(PoisonError::into_inner);
        let ended = self.thread.is_finished();
        assert!(ended || since.elapsed() < STUCK, "a deadlock? {what} takes longer than {STUCK:?}");
        ended
    }
}

/// Renames whatever is below a folder.
fn rename_all(root: PathBuf, seed: u64) -> impl FnMut(&dyn Fn(String)) + Send + 'static {
    let mut rng = SmallRng::seed_from_u64(seed);
    move |tell: &dyn Fn(String)| {
        let (is_box, flags) = (rng.random_bool(0.2), [libc::RENAME_NOREPLACE, libc::RENAME_EXCHANGE]);
        let [source, target] = [(); 2].map(|()| place(&mut rng, is_box));
        let flags = flags[rng.random_range(0..flags.len())];
        let what = format!("rename {source} to {target} below {}", root.display());
        tell(what.clone());
        if let Err(error) = rename(&root.join(source), &root.join(target), flags) {
            assert!(error.raw_os_error().is_some_and(|errno| IN_VAIN.contains(&errno)), "{what}: {error}");
        }
    }
}

/// Puts a new file in the place of the last one through one folder and looks for it through the other, which is the same on
/// another mount; then the other way round.
fn replace_and_look(folders: [PathBuf; 2]) -> impl FnMut(&dyn Fn(String)) + Send + 'static {
    let mut round = 0usize;
    move |tell: &dyn Fn(String)| {
        round += 1;
        let (here, there) = (&folders[round % 2], &folders[(round + 1) % 2]);
        let text = format!("round {round}");
        tell(format!("write a new file below {}", here.display()));
        fs::write(here.join("new"), &text).expect("write");
        tell(format!("rename it below {}", here.display()));
        fs::rename(here.join("new"), here.join("file")).expect("rename over");
        tell(format!("look for it below {}", there.display()));
        assert_eq!(fs::read_to_string(there.join("file")).expect("read"), text, "below {}", there.display());
        assert!(!there.join("new").exists(), "{text}: it was renamed");
    }
}

/// A path at which there may be a box, or a file.
fn place(rng: &mut SmallRng, is_box: bool) -> String {
    let folder = FOLDERS[rng.random_range(0..FOLDERS.len())];
    let name = match is_box {
        true => BOXES[rng.random_range(0..BOXES.len())].to_string(),
        false => format!("file{}", rng.random_range(0..2 * FILES)),
    };
    if folder.is_empty() { name } else { format!("{folder}/{name}") }
}

/// `renameat2`.
pub(crate) fn rename(source: &Path, target: &Path, flags: libc::c_uint) -> io::Result<()> {
    let [source, target] =
        [source, target].map(|path| CString::new(path.as_os_str().as_bytes()).expect("a plain path"));
    // SAFETY: both are strings ended by NUL that live through the call.
    match unsafe { libc::renameat2(libc::AT_FDCWD, source.as_ptr(), libc::AT_FDCWD, target.as_ptr(), flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// What all files below a directory hold, and each directory, in order.
fn census(root: &Path) -> io::Result<Vec<String>> {
    let (mut found, mut folders) = (Vec::new(), vec![root.to_path_buf()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.is_dir() {
                found.push("a box".to_string());
                folders.push(path);
            } else {
                found.push(fs::read_to_string(path)?);
            }
        }
    }
    found.sort();
    Ok(found)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

#[test]
fn two_mounts_against_each_other_end_with_everything_once_whoever_leads() {
    let length = Duration::from_secs(number("WEFT_SECONDS", 4));
    let mut fabric = Fabric::start(3);
    let (source, archive) = (fabric.folder().join("source"), fabric.folder().join("archive.tar"));
    make_tree(&source, number("WEFT_FILES", 30) as usize, 13).expect("make a tree");
    run("tar", &["-C", text(&source), "-cf", text(&archive), "."]);
    let (mut a, mut b) = (fabric.mount(), fabric.mount());
    let mounts = [a.path.clone(), b.path.clone()];
    for folder in ["unpacked", "replaced", "renamed", "renamed/box0", "renamed/box1"] {
        fs::create_dir(a.path.join(folder)).expect("make a directory");
    }
    for n in 0..FILES {
        fs::write(a.path.join(format!("renamed/file{n}")), format!("file {n}")).expect("write");
    }
    let all = census(&a.path.join("renamed")).expect("look through it");
    assert_eq!(all.len(), FILES + BOXES.len());

    let stop = Arc::new(AtomicBool::new(false));
    let renamer = |seed: u64| Worker::start(&stop, rename_all(mounts[seed as usize % 2].join("renamed"), seed));
    let mut workers: Vec<Worker> = (0..2 * RENAMERS).map(renamer).collect();
    workers.push(Worker::start(&stop, replace_and_look(mounts.each_ref().map(|mount| mount.join("replaced")))));
    let unpack = |mount: &PathBuf| {
        let (archive, target) = (archive.clone(), mount.join("unpacked"));
        // What the other one has made stays: each file is made by one of them.
        std::thread::spawn(move || run("tar", &["-C", text(&target), "--skip-old-files", "-xf", text(&archive)]))
    };
    let unpackers: Vec<JoinHandle<String>> = mounts.iter().map(unpack).collect();
    let info: Value =
        serde_json::from_str(&fabric.weft(&["volume", "info", "root", "--json"])).expect("JSON from weft");
    let group = info["group"].as_u64().expect("a number");
    let (began, mut killed) = (Instant::now(), Instant::now());
    while began.elapsed() < length || unpackers.iter().any(|thread| !thread.is_finished()) {
        assert!(began.elapsed() < length + PATIENCE, "a deadlock? An archive is not unpacked after {PATIENCE:?}");
        if workers.iter().any(Worker::watch) {
            // It failed, and says how when it is joined.
            break;
        }
        if killed.elapsed() >= KILL_EVERY
            && let Some(leader) = fabric.leader(group)
        {
            say(&format!("kill node {}, which leads", leader + 1));
            fabric.nodes[leader].kill();
            killed = Instant::now();
            std::thread::sleep(AWAY);
            fabric.nodes[leader].start();
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    stop.store(true, Ordering::Relaxed);
    wait_for("the last calls", || workers.iter().all(Worker::watch));
    workers.into_iter().for_each(|worker| worker.thread.join().expect("nothing is refused or stale that may not be"));
    unpackers.into_iter().for_each(|thread| drop(thread.join().expect("the archive is unpacked")));

    fabric.wait_whole();
    for mount in &mounts {
        run("diff", &["-r", "--no-dereference", text(&source), text(&mount.join("unpacked"))]);
        // The kernel may refuse to look until it has put the boxes where they are. What it shows is right.
        let mut found = None;
        wait_for("a look at everything", || {
            found = census(&mount.join("renamed")).ok();
            found.is_some()
        });
        assert_eq!(found.as_ref(), Some(&all), "everything is there once, below {}", mount.display());
    }
    a.unmount();
    b.unmount();
    fabric.weft(&["fsck", "--deep"]);
}
