//! Background work on snapshots and clones is interrupted by killing all nodes at a random time. It must resume by
//! itself, leave every count correct, and eventually reclaim all space.
//!
//! The system tier runs one round. For more: `WEFT_ROUNDS=20 WEFT_FILES=20000 cargo test --release -p weft-tests --test
//! system interrupted -- --include-ignored --nocapture`; `WEFT_SEED` selects the kill times.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use weft_tests::{Cluster, ends, evict, number, say, wait_for, weft};

/// Reclaim unreferenced chunks quickly.
const SETTINGS: &str = "[chunks]\nkeep_freed_s = 1\nwalk_s = 10\n";
/// Latest kill time in milliseconds: leaders poll for background work once a second.
const MAX_KILL_DELAY_MS: u64 = 1_500;
/// A prime, so that every second or third file is spread over all of them.
const DIRECTORIES: u64 = 31;

/// Version `nth` of a file. Even files are stored inline, odd ones in a chunk.
fn content(file: u64, nth: u64) -> Vec<u8> {
    let len = if file.is_multiple_of(2) { 300 } else { 5_000 + file as usize % 1_000 };
    vec![(file * 7 + nth) as u8; len]
}

/// Whether `work` returns true for every file below `root`. Each directory has its own thread, so that overwrites share
/// Raft messages and flushes.
fn all_files(root: &Path, files: u64, work: impl Fn(u64, &Path) -> bool + Sync) -> bool {
    let directory = |dir: u64| {
        (dir..files).step_by(DIRECTORIES as usize).all(|file| work(file, &root.join(format!("{dir}/{file}"))))
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..DIRECTORIES).map(|dir| scope.spawn(move || directory(dir))).collect();
        threads.into_iter().all(|thread| thread.join().expect("no call fails"))
    })
}

/// Writes one file in `every`.
fn write(root: &Path, files: u64, every: u64, nth: u64) {
    all_files(root, files, |file, path| {
        if file.is_multiple_of(every) {
            fs::write(path, content(file, nth)).expect("write");
        }
        true
    });
}

/// Whether all files are at version `nth`, or with `more`, the even ones at the next version.
fn is_as_written(root: &Path, files: u64, nth: u64, more: bool) -> bool {
    all_files(root, files, |file, path| {
        let nth = if more && file.is_multiple_of(2) { nth + 1 } else { nth };
        fs::read(path).is_ok_and(|found| found == content(file, nth))
    })
}

fn info(cluster: &Cluster, volume: &str) -> Value {
    serde_json::from_str(&cluster.weft(&["volume", "info", volume, "--json"])).expect("JSON from weft")
}

fn has_volume(cluster: &Cluster, name: &str) -> bool {
    let volumes: Value = serde_json::from_str(&cluster.weft(&["volume", "list", "--json"])).expect("JSON from weft");
    volumes.as_array().expect("a list").iter().any(|volume| volume["name"] == name)
}

/// Runs a command, kills all nodes during it or its background work, restarts them, and waits until `done`.
fn interrupt(cluster: &mut Cluster, rng: &mut SmallRng, args: &[&str], done: impl Fn(&Cluster) -> bool) {
    let mut asked = Command::new(weft());
    asked.args(args).env("WEFT_CONNECT", cluster.connect()).env_remove("WEFT_CREDENTIAL");
    let mut asked = asked.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("run weft");
    let moment = Duration::from_millis(rng.random_range(0..MAX_KILL_DELAY_MS));
    std::thread::sleep(moment);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.wait_healthy();
    assert!(ends(&mut asked), "weft {args:?} did not exit");
    let answered = asked.wait().expect("wait for the process").success();
    say(&format!("weft {}: all nodes killed after {moment:?}, answered: {answered}", args.join(" ")));
    wait_for("the interrupted work to finish", || {
        let is_done = done(cluster);
        if !is_done && !answered {
            // The outcome is unknown. Repeating the command either fails or changes nothing.
            drop(cluster.try_weft(args));
        }
        is_done
    });
    cluster.weft(&["fsck", "--deep"]);
}

#[test]
#[ignore = "system tier: needs a mount"]
fn snapshot_and_clone_work_resumes_after_all_nodes_are_killed() {
    let rounds = number("WEFT_ROUNDS", 1);
    let files = number("WEFT_FILES", 40);
    let mut rng = SmallRng::seed_from_u64(number("WEFT_SEED", 1));
    let mut cluster = Cluster::start_on(&[None; 3], SETTINGS);
    let mut mount = cluster.mount();
    cluster.weft(&["volume", "create", "data"]);
    let data = mount.path.join("data");
    (0..DIRECTORIES).for_each(|dir| fs::create_dir(data.join(dir.to_string())).expect("create a directory"));
    for round in 0..rounds {
        say(&format!("round {} of {rounds}", round + 1));
        // The clones differ from their origin in some files, and the origin differs from its snapshot in all.
        let nth = round * 10;
        let names = ["fork", "draft"].map(|name| format!("{name}{round}"));
        let [fork, draft] = names.each_ref().map(|name| mount.path.join(name));
        let [fork_name, draft_name] = names.each_ref().map(String::as_str);
        write(&data, files, 1, nth);
        cluster.weft(&["snapshot", "create", "data@then"]);
        for name in [fork_name, draft_name] {
            cluster.weft(&["volume", "clone", "data@then", name]);
        }
        write(&fork, files, 2, nth + 1);
        write(&draft, files, 3, nth + 2);
        write(&data, files, 1, nth + 5);
        cluster.weft(&["sync", mount.path.to_str().expect("a UTF-8 path")]);

        let clone = info(&cluster, fork_name)["id"].clone();
        interrupt(&mut cluster, &mut rng, &["volume", "promote", fork_name], |cluster| {
            info(cluster, "data")["id"] == clone
        });
        // The two volumes have swapped names.
        let as_promoted = || is_as_written(&data, files, nth, true) && is_as_written(&fork, files, nth + 5, false);
        wait_for("the clone and its origin to be swapped", as_promoted);
        interrupt(&mut cluster, &mut rng, &["volume", "delete", draft_name, "--yes", "--now"], |cluster| {
            !has_volume(cluster, draft_name)
        });
        interrupt(&mut cluster, &mut rng, &["volume", "flatten", "data", "--no-wait"], |cluster| {
            info(cluster, "data")["used"]["clone"].is_null()
        });
        interrupt(&mut cluster, &mut rng, &["snapshot", "delete", &format!("{fork_name}@then")], |cluster| {
            let used = &info(cluster, fork_name)["used"];
            used["snapshots"] == 0 && used["kept_bytes"] == 0
        });
        evict(&data);
        evict(&fork);
        assert!(as_promoted(), "no file has changed");
        cluster.weft(&["volume", "delete", fork_name, "--yes", "--now"]);
        wait_for("the origin to be deleted", || !has_volume(&cluster, fork_name));
    }
    mount.unmount();
    cluster.weft(&["volume", "delete", "data", "--yes", "--now"]);
    wait_for("all chunks to be deleted", || (0..3).all(|node| cluster.metric(node, "weft_chunks") == Some(0)));
}
