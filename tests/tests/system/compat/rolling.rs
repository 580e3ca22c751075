//! Upgrades with real processes. The long tier also runs the released binaries, which `.ci/long` builds.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use serde_json::{Value, json};
use weft_client::FeatureLevel;
use weft_node::identity::FORMAT;
use weft_tests::{Cluster, free_port, make_tree, wait_for, weft};

use super::format_of;
use super::server::{Server, bearer};
use crate::mirrors::{caught_up, same, trust};

/// A release from which an upgrade starts.
struct Release {
    version: &'static str,
    format: u32,
    /// The environment variable that names its binary.
    variable: &'static str,
}

const WEFT_0_1: Release = Release { version: "0.1.0", format: 5, variable: "WEFT_RELEASED_BINARY" };
const WEFT_0_2: Release = Release { version: "0.2.0", format: 10, variable: "WEFT_RELEASED_BINARY_0_2" };
const WEFT_0_2_1: Release = Release { version: "0.2.1", format: 15, variable: "WEFT_RELEASED_BINARY_0_2_1" };

/// A Raft log that is soon purged: this build keeps about 200 entries for a node that is down.
const SHORT_LOG: &str = "[raft]\nsnapshot_every = 200\nkeep_logs = 2";

impl Release {
    fn binary(&self) -> PathBuf {
        let binary = std::env::var_os(self.variable);
        binary
            .unwrap_or_else(|| panic!("{} names a build of Weft {}: run .ci/long", self.variable, self.version))
            .into()
    }

    fn level(&self) -> u32 {
        self.format - 5
    }

    /// Whether this build has a higher feature level.
    fn is_behind(&self) -> bool {
        self.format < FORMAT
    }

    /// The message with which its binary fails.
    fn fails(&self, cluster: &mut Cluster, args: &[&str]) -> String {
        cluster.binary = self.binary();
        let output = cluster.try_weft(args);
        cluster.binary = weft().into();

        assert_eq!(output.status.code(), Some(1));
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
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
        let written = Arc::new(AtomicU64::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let count = written.clone();
        let stopped = stop.clone();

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
    start(cluster, node, binary, writer);
}

fn start(cluster: &mut Cluster, node: usize, binary: &Path, writer: &Writer) {
    cluster.nodes[node].binary = binary.into();
    cluster.nodes[node].start();
    cluster.wait_healthy();
    writer.advances();
}

/// Keeps node 0 down until both others have purged entries that it lacks, so that it needs a Raft snapshot.
fn restart_from_snapshot(cluster: &mut Cluster, binary: &Path, writer: &Writer) {
    let volume: Value = serde_json::from_str(&cluster.weft(&["volume", "info", "root", "--json"])).unwrap();
    let group = volume["group"].as_u64().expect("the group of the writer's volume");
    let index = |cluster: &Cluster, node: usize, name: &str| {
        cluster.metric(node, &format!("weft_raft_{name}{{group=\"{group}\"}}"))
    };

    // After further writes, the log of the stopped node has nothing valid beyond the end of the others.
    cluster.nodes[0].stop();
    writer.advances();
    let missed = index(cluster, 1, "last_log").max(index(cluster, 2, "last_log")).expect("the end of the log");
    wait_for("both logs to be purged", || {
        writer.advances();
        [1, 2].iter().all(|node| index(cluster, *node, "purged") > Some(missed))
    });

    start(cluster, 0, binary, writer);
    wait_for("the snapshot", || index(cluster, 0, "applied") > Some(missed));

    // This compares the records of the replicas. It is incomplete while the node is still backfilling chunks.
    wait_for("a complete check", || {
        let output = cluster.try_weft(&["fsck", "--deep"]);
        assert!(matches!(output.status.code(), Some(0 | 4)), "{output:?}");
        output.status.success()
    });
}

fn formats(cluster: &Cluster) -> Vec<u32> {
    cluster.nodes.iter().map(|node| format_of(&node.directory.join("data"))).collect()
}

/// The nodes that block `weft cluster upgrade`.
fn blockers(cluster: &Cluster) -> Vec<u64> {
    let output = cluster.try_weft(&["cluster", "upgrade", "--json"]);
    let json = serde_json::from_slice::<Value>(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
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

#[test]
#[ignore = "system tier: needs a mount"]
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

/// Upgrades node by node under a writer, goes back, upgrades again, and raises the feature level if it can.
fn roll_from(release: &Release) {
    let old = release.binary();
    let new = weft();
    let mut cluster = Cluster::start_secure_with(&old, 3);
    let old_mount = cluster.mount();
    let writer = Writer::start(old_mount.path.join("files"));

    cluster.binary = new.into();
    cluster.nodes.iter().for_each(|node| node.configure(SHORT_LOG));
    if release.is_behind() {
        assert_eq!(blockers(&cluster), [1, 2, 3]);
    }

    restart(&mut cluster, 0, new, &writer);
    let versions = [0, 1].map(|node| cluster.report(node).unwrap()["version"].clone());
    assert_eq!(versions, [env!("CARGO_PKG_VERSION"), release.version]);
    if release.is_behind() {
        assert_eq!(blockers(&cluster), [2, 3]);
    }

    (1..3).for_each(|node| restart(&mut cluster, node, new, &writer));
    assert_eq!(cluster.status().unwrap()["feature_level"], release.level());
    if release.is_behind() {
        let offer = format!("feature level {} (every node supports", release.level());
        assert!(cluster.weft(&["cluster", "status"]).contains(&offer));
    }

    // Written by the new nodes and a new client, and read by the old nodes below.
    cluster.weft(&["snapshot", "create", "root@new-nodes"]);
    cluster.weft(&["volume", "clone", "root@new-nodes", "fork"]);
    assert_eq!(formats(&cluster), [release.format; 3]);

    // A new leader sends its snapshot to an old follower.
    restart_from_snapshot(&mut cluster, &old, &writer);
    (1..3).for_each(|node| restart(&mut cluster, node, &old, &writer));
    assert_eq!(fs::read(old_mount.path.join("fork/files/0")).unwrap(), content(0));

    // An old leader sends its snapshot to a new follower.
    restart_from_snapshot(&mut cluster, new, &writer);
    (1..3).for_each(|node| restart(&mut cluster, node, new, &writer));

    let outcome = if release.is_behind() { "raised the feature level from" } else { "already at feature level" };
    assert!(cluster.weft(&["cluster", "upgrade"]).contains(&format!("{outcome} {}", release.level())));
    assert_eq!(formats(&cluster), [FORMAT; 3]);
    writer.advances();
    if release.is_behind() {
        assert_fenced(&mut cluster, release, &writer);
    }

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
    weft_tests::say(&format!("{written} files written during the upgrade from {}", release.version));
}

/// After the level was raised, the released binary neither opens a data directory nor joins.
fn assert_fenced(cluster: &mut Cluster, release: &Release, writer: &Writer) {
    cluster.nodes[2].stop();
    let data = cluster.nodes[2].directory.join("data");
    let config = cluster.nodes[2].config();
    let before = fingerprint(&data);

    let message = release.fails(cluster, &["node", "--config", config.to_str().unwrap()]);
    assert!(message.contains(&format!("has format {FORMAT}")) && message.contains("nothing was changed"), "{message}");
    assert_eq!(fingerprint(&data), before);
    restart(cluster, 2, weft(), writer);

    let config = cluster.directory().join("late.toml");
    let data = cluster.directory().join("late");
    fs::write(&config, format!("data = {data:?}\nlisten = \"127.0.0.1:{}\"\n", free_port())).unwrap();

    let token = cluster.weft(&["cluster", "token"]);
    let peer = cluster.nodes[0].addr.clone();
    let join = ["cluster", "join", "--config", config.to_str().unwrap(), "--peer", &peer, "--token", token.trim()];
    let message = release.fails(cluster, &join);
    assert!(message.contains("install a newer weft"), "{message}");
}

fn mirror_with(release: &Release) {
    let mut old = Cluster::start_secure_with(&release.binary(), 1);
    let mut new = old.start_beside();
    assert_eq!([formats(&old), formats(&new)], [[release.format], [FORMAT]]);

    trust(&old, &new, "new", &new.nodes[0].addr);
    trust(&new, &old, "old", &old.nodes[0].addr);
    let old_mount = old.mount();
    let new_mount = new.mount();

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

fn publish_and_govern_on(release: &Release) {
    let mut cluster = Cluster::start_secure_with(&release.binary(), 1);
    cluster.binary = weft().into();
    let shell = cluster.shell();
    shell.run(
        "echo rows >f; weft dataset publish f /d/data; weft policy create p --read p --write p; weft policy attach p /d
        for n in 1 2; do weft model publish f /m --input /d/data@1; done; weft model retire /m@2; weft policy detach p /d",
    );
    shell.fails("weft dataset retire /d/data@1", "is used by /m@1");
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.2.1"]
fn a_policy_of_0_2_1_admits_the_same_people_after_the_upgrade_and_is_not_inherited() {
    let mut cluster = Cluster::start_secure_with(&WEFT_0_2_1.binary(), 1);
    cluster.binary = weft().into();
    let shell = cluster.shell();
    shell.run(
        "weft user add ada --group risk --uids '*' --out ada; weft user add intern --uids '*' --out intern
        echo rows >f; weft dataset publish f /risk/loans
        weft policy create risk --read g:risk --write g:risk; weft policy attach risk /risk",
    );
    let check = || {
        shell.run("weft --credential ada cat /risk/loans/1/f");
        shell.fails("weft --credential intern cat /risk/loans/1/f", "permission denied");
        shell.run("weft --credential ada model publish f /m --input /risk/loans@1");
        shell.run("weft --credential intern cat /m/1/f /m/@latest/f");
    };
    check();

    cluster.nodes[0].stop();
    cluster.nodes[0].binary = weft().into();
    cluster.nodes[0].start();
    wait_for("the upgrade", || cluster.try_weft(&["cluster", "upgrade"]).status.success());

    check();
    assert_eq!(shell.json("weft policy show risk --json")["strict"], false);

    let said = shell.run("weft policy set risk --strict --orphans skip 2>&1");
    assert_eq!(said.matches("plain copies").count(), 1, "{said}");

    // A reader's older client would not pass the policy on.
    let older = shell.clone().with("OLDER", WEFT_0_2_1.binary());
    let publish = |user: &str, input: &str| format!(r#""$OLDER" --credential {user} model publish f /{user} {input}"#);
    older.fails(&publish("ada", "--input s3://risk/loans/1/f"), "0.2.2 or later");
    older.run(
        r#"mkdir own; echo '{"datasets": ["a"]}' >own/model.json; "$OLDER" --credential ada model publish own /own"#,
    );
    older.fails(r#""$OLDER" --credential intern cat /risk/loans/1/f"#, "permission denied");
    older.run(&publish("intern", "--input s3://elsewhere/f"));
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.2.1"]
fn a_readers_run_at_a_gateway_of_0_2_1_takes_no_artifact_once_a_policy_is_strict() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell().with("OLDER", WEFT_0_2_1.binary());
    shell.run("weft policy create risk --read u:admin --write u:admin");
    let key = bearer(&shell.json("weft key create --json"));
    let mut gateway = Server::start(&shell, r#""$OLDER" gateway --api"#, "");
    gateway.read_until("serving");

    let post = |call: &str, body: Value| {
        let response = gateway.request("POST", &format!("/mlflow/api/2.0/mlflow/{call}"), &key, &body.to_string());
        assert_eq!(response.status, 200, "{response:?}");
        serde_json::from_str::<Value>(&response.body).unwrap()
    };
    let created = post("runs/create", json!({ "experiment_id": "0" }));
    let run = created["run"]["info"]["run_id"].as_str().unwrap();
    let artifact = format!("/mlflow/api/2.0/mlflow-artifacts/artifacts/0/runs/{run}/artifacts/model/rows");
    assert_eq!(gateway.request("PUT", &artifact, &key, "open").status, 200);

    shell.run("weft policy set risk --strict");
    let refused = gateway.request("PUT", &artifact, &key, "governed");
    assert!(refused.body.contains("0.2.2 or later"), "{refused:?}");
    assert_eq!(gateway.request("GET", &artifact, &key, "").body, "open");
    post("runs/update", json!({ "run_id": run, "status": "FAILED" }));
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.1"]
fn a_rolling_upgrade_from_0_1_loses_nothing_and_can_be_undone_until_the_level_is_raised() {
    roll_from(&WEFT_0_1);
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.1"]
fn mirrors_run_between_0_1_and_this_version_in_both_directions() {
    mirror_with(&WEFT_0_1);
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.2"]
fn a_rolling_upgrade_from_0_2_loses_nothing_and_can_be_undone_until_the_level_is_raised() {
    roll_from(&WEFT_0_2);
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.2"]
fn mirrors_run_between_0_2_and_this_version_in_both_directions() {
    mirror_with(&WEFT_0_2);
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.2"]
fn this_client_publishes_and_governs_on_a_cluster_of_0_2() {
    publish_and_govern_on(&WEFT_0_2);
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.2.1"]
fn a_rolling_upgrade_from_0_2_1_loses_nothing_and_can_be_undone_until_the_level_is_raised() {
    roll_from(&WEFT_0_2_1);
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.2.1"]
fn mirrors_run_between_0_2_1_and_this_version_in_both_directions() {
    mirror_with(&WEFT_0_2_1);
}

#[test]
#[ignore = "long tier: needs the binary of Weft 0.2.1"]
fn this_client_publishes_and_governs_on_a_cluster_of_0_2_1() {
    publish_and_govern_on(&WEFT_0_2_1);
}
