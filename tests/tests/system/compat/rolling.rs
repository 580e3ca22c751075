//! Upgrades with real processes. The long tier also runs the released binary, which `.ci/long` builds and names in
//! `WEFT_RELEASED_BINARY`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use serde_json::Value;
use weft_client::FeatureLevel;
use weft_node::identity::FORMAT;
use weft_tests::{Cluster, free_port, make_tree, wait_for, weft};

use super::format_of;
use crate::mirrors::{caught_up, same, trust};

fn released() -> PathBuf {
    std::env::var_os("WEFT_RELEASED_BINARY")
        .expect("WEFT_RELEASED_BINARY names a build of Weft 0.1: run .ci/long")
        .into()
}

/// Inline and chunked sizes in turn.
fn content(n: u64) -> Vec<u8> {
    format!("file {n}\n").repeat(if n.is_multiple_of(4) { 20_000 } else { 20 }).into_bytes()
}

/// Creates, syncs and renames files without a pause. Any error panics.
struct Writer {
    written: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Writer {
    fn start(dir: PathBuf) -> Writer {
        let (written, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, stopped) = (written.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            weft_tests::unshare_fd_table();
            fs::create_dir(&dir).unwrap();
            for n in (0..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
                let mut file = File::create(dir.join("partial")).unwrap();
                file.write_all(&content(n)).unwrap();
                file.sync_all().unwrap();
                fs::rename(dir.join("partial"), dir.join(n.to_string())).unwrap();
                count.store(n + 1, Ordering::Relaxed);
            }
            File::open(&dir).unwrap().sync_all().unwrap();
        });
        Writer { written, stop, thread }
    }

    fn advances(&self) {
        let goal = self.written.load(Ordering::Relaxed) + 20;
        wait_for("the writer", || {
            assert!(!self.thread.is_finished(), "the writer got an error");
            self.written.load(Ordering::Relaxed) >= goal
        });
    }

    fn finish(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the writer got no error");
        self.written.load(Ordering::Relaxed)
    }
}

fn restart(cluster: &mut Cluster, node: usize, binary: &Path, writer: &Writer) {
    cluster.nodes[node].stop();
    writer.advances();
    cluster.nodes[node].binary = binary.into();
    cluster.nodes[node].start();
    cluster.wait_healthy();
    writer.advances();
}

fn formats(cluster: &Cluster) -> Vec<u32> {
    cluster.nodes.iter().map(|node| format_of(&node.directory.join("data"))).collect()
}

/// The nodes that block `weft cluster upgrade`.
fn blockers(cluster: &Cluster) -> Vec<u64> {
    let output = cluster.try_weft(&["cluster", "upgrade", "--json"]);
    let (json, errors) = (serde_json::from_slice::<Value>(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(1), "{errors}");
    let nodes: Vec<u64> =
        json.expect(&errors)["blockers"].as_array().unwrap().iter().map(|of| of["node"].as_u64().unwrap()).collect();
    let named = |node: &u64| errors.contains(&format!("node {node} at {}", cluster.nodes[*node as usize - 1].addr));
    assert!(nodes.iter().all(named), "{errors}");
    nodes
}

/// Checksum and modification time of every file below a directory.
fn fingerprint(dir: &Path) -> BTreeMap<PathBuf, (u32, std::time::SystemTime)> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let of = |path: PathBuf| match path.is_dir() {
        true => fingerprint(&path),
        false => {
            let state = (crc32fast::hash(&fs::read(&path).unwrap()), path.metadata().unwrap().modified().unwrap());
            BTreeMap::from([(path, state)])
        }
    };
    entries.flat_map(of).collect()
}

/// The message with which the released binary fails.
fn released_fails(cluster: &mut Cluster, args: &[&str]) -> String {
    cluster.binary = released();
    let output = cluster.try_weft(args);
    cluster.binary = weft().into();
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn the_upgrade_command_names_a_stopped_node_and_then_raises_the_level_under_a_writer() {
    let mut cluster = Cluster::start_at_level_0(3);
    let mount = cluster.mount();
    let writer = Writer::start(mount.path.join("files"));
    let levels = |cluster: &Cluster| {
        let status = cluster.status().unwrap();
        (status["feature_level"].as_u64(), status["upgrade_to"].as_u64())
    };
    let max = Some(FeatureLevel::MAX.0.into());
    wait_for("every node to report its level", || levels(&cluster) == (Some(0), max));

    cluster.nodes[2].stop();
    wait_for("the node to be marked down", || cluster.status().is_some_and(|of| of["nodes"][2]["status"] == "away"));
    assert!(blockers(&cluster).contains(&3));
    assert_eq!(formats(&cluster), [5; 3]);

    cluster.nodes[2].start();
    wait_for("the upgrade", || cluster.try_weft(&["cluster", "upgrade"]).status.success());
    assert_eq!(levels(&cluster), (max, None));
    wait_for("every data directory to be fenced", || formats(&cluster) == [FORMAT; 3]);
    assert!(cluster.weft(&["cluster", "upgrade"]).contains("already at feature level"));
    writer.advances();
    writer.finish();
}

#[test]
#[ignore = "long tier: needs the released binary"]
fn a_rolling_upgrade_loses_nothing_and_can_be_undone_until_the_level_is_raised() {
    let (old, new) = (released(), weft());
    let mut cluster = Cluster::start_secure_with(&old, 3);
    let old_mount = cluster.mount();
    let writer = Writer::start(old_mount.path.join("files"));
    cluster.binary = new.into();
    assert_eq!(blockers(&cluster), [1, 2, 3]);

    for node in 0..3 {
        restart(&mut cluster, node, new, &writer);
        if node == 0 {
            assert_eq!(blockers(&cluster), [2, 3]);
            let versions = [0, 1].map(|node| cluster.report(node).unwrap()["version"].clone());
            assert_eq!(versions, [env!("CARGO_PKG_VERSION"), "0.1.0"]);
        }
    }
    assert!(cluster.weft(&["cluster", "status"]).contains("feature level 0 (every node supports"));
    // Written by the new nodes and a new client, and read by the old nodes below.
    cluster.weft(&["snapshot", "create", "root@new-nodes"]);
    cluster.weft(&["volume", "clone", "root@new-nodes", "fork"]);
    assert_eq!(formats(&cluster), [5; 3]);

    (0..3).for_each(|node| restart(&mut cluster, node, &old, &writer));
    assert_eq!(fs::read(old_mount.path.join("fork/files/0")).unwrap(), content(0));
    (0..3).for_each(|node| restart(&mut cluster, node, new, &writer));

    assert!(cluster.weft(&["cluster", "upgrade"]).contains("raised the feature level from 0"));
    assert_eq!(formats(&cluster), [FORMAT; 3]);
    writer.advances();

    cluster.nodes[2].stop();
    let (data, config) = (cluster.nodes[2].directory.join("data"), cluster.nodes[2].config());
    let before = fingerprint(&data);
    let message = released_fails(&mut cluster, &["node", "--config", config.to_str().unwrap()]);
    assert!(message.contains(&format!("has format {FORMAT}")) && message.contains("nothing was changed"), "{message}");
    assert_eq!(fingerprint(&data), before);
    restart(&mut cluster, 2, new, &writer);

    let (config, data) = (cluster.directory().join("late.toml"), cluster.directory().join("late"));
    fs::write(&config, format!("data = {data:?}\nlisten = \"127.0.0.1:{}\"\n", free_port())).unwrap();
    let (token, peer) = (cluster.weft(&["cluster", "token"]), cluster.nodes[0].addr.clone());
    let join = ["cluster", "join", "--config", config.to_str().unwrap(), "--peer", &peer, "--token", token.trim()];
    let message = released_fails(&mut cluster, &join);
    assert!(message.contains("install a newer weft"), "{message}");

    let written = writer.finish();
    let new_mount = cluster.mount();
    cluster.binary = old;
    let fresh_old_mount = cluster.mount();
    for mount in [&new_mount, &fresh_old_mount] {
        assert_eq!(fs::read_dir(mount.path.join("files")).unwrap().count() as u64, written);
        for n in 0..written {
            assert!(fs::read(mount.path.join(format!("files/{n}"))).unwrap() == content(n), "file {n} differs");
        }
    }
    cluster.weft(&["fsck", "--deep"]);
    weft_tests::say(&format!("{written} files written across 10 restarts"));
}

#[test]
#[ignore = "long tier: needs the released binary"]
fn mirrors_run_between_the_released_version_and_this_one_in_both_directions() {
    let mut old = Cluster::start_secure_with(&released(), 1);
    let mut new = old.start_beside();
    assert_eq!([formats(&old), formats(&new)], [[5], [FORMAT]]);
    trust(&old, &new, "new", &new.nodes[0].addr);
    trust(&new, &old, "old", &old.nodes[0].addr);
    let (old_mount, new_mount) = (old.mount(), new.mount());
    let directions = [("old", &old, &old_mount, &new, &new_mount), ("new", &new, &new_mount, &old, &old_mount)];
    for (name, source, source_mount, target, target_mount) in directions {
        source.weft(&["volume", "create", "data"]);
        target.weft(&["mirror", "create", "--from", &format!("{name}:data"), "--to", "copy", "--continuous"]);
        for round in 0..2 {
            make_tree(&source_mount.path.join(format!("data/{round}")), 60, round).unwrap();
            caught_up(target, "copy");
            same(&source_mount.path.join("data"), &target_mount.path.join("copy"));
        }
        target.weft(&["mirror", "verify", "copy"]);
    }
}
