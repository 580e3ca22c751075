//! `weft cluster wait` against a real node that starts after it.

use std::process::{Child, Command, Stdio};
use std::time::Instant;

use serde_json::Value;

use crate::support::{PATIENCE, free_port};

/// The settings of a one-node cluster on free loopback ports. It does not exist until [`Cluster::start`].
struct Cluster {
    dir: tempfile::TempDir,
    addr: String,
}

/// A child process that is killed when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Cluster {
    fn new() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        let [addr, http] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
        let settings = format!("data = {:?}\nlisten = {addr:?}\nhttp = {http:?}\n", dir.path().join("data"));
        std::fs::write(dir.path().join("node.toml"), settings).unwrap();
        Cluster { dir, addr }
    }

    /// A command whose default credential path is inside the test's directory.
    fn weft(&self, args: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_weft"));
        command.args(args.split(' ')).current_dir(self.dir.path()).stdin(Stdio::null());
        command.env("WEFT_CONNECT", &self.addr).env("XDG_CONFIG_HOME", self.dir.path()).env_remove("WEFT_CREDENTIAL");
        command
    }

    fn start(&self, init_options: &str) -> Running {
        let init = self.weft(&format!("cluster init --config node.toml --name lab {init_options}")).output().unwrap();
        assert!(init.status.success(), "{init:?}");
        let mut node = self.weft("node --config node.toml --end-with-stdin");
        Running(node.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap())
    }

    /// The JSON and standard error of a short wait that must time out.
    fn time_out(&self) -> (Value, String) {
        let output = self.weft("cluster wait --timeout 1s --json").output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let json: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(json["healthy"], false, "{json}");
        (json, String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

#[test]
fn returns_once_healthy_when_started_before_the_cluster_exists() {
    let cluster = Cluster::new();
    let mut wait = cluster.weft("cluster wait --timeout 2m --json");
    let mut wait = Running(wait.stdout(Stdio::piped()).spawn().unwrap());

    let (json, stderr) = cluster.time_out();
    assert!(json["error"].as_str().unwrap().contains(&cluster.addr), "{json}");
    assert!(stderr.contains("still unreachable after 1s"), "{stderr}");
    assert!(wait.0.try_wait().unwrap().is_none(), "the long wait gave up while no node was listening");

    // This also creates the credential that the waiting command needs.
    let _node = cluster.start("--replication 1");
    let json: Value = serde_json::from_reader(wait.0.stdout.take().unwrap()).unwrap();
    assert!(wait.0.wait().unwrap().success(), "{json}");
    assert_eq!((&json["healthy"], &json["error"]), (&true.into(), &Value::Null));

    let mkdir = cluster.weft("mkdir /ready").output().unwrap();
    assert!(mkdir.status.success(), "{mkdir:?}");
}

#[test]
fn prints_the_remaining_problems_at_the_timeout() {
    let cluster = Cluster::new();
    let _node = cluster.start("--replication 3 --plain");

    // A single node never becomes healthy with three replicas, but it reports other problems while it starts.
    let started = Instant::now();
    let stderr = loop {
        let (json, stderr) = cluster.time_out();
        if json["findings"].as_array().unwrap().iter().any(|finding| finding["kind"] == "too_few_chunk_nodes") {
            break stderr;
        }
        assert!(started.elapsed() < PATIENCE, "{json}");
    };
    assert!(stderr.contains("need at least 2 chunk nodes") && stderr.contains("start another chunk node"), "{stderr}");
}
