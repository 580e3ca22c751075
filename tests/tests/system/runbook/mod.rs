//! Follows each procedure of the runbook, with its commands verbatim, and then compares the contents of all files. Only
//! addresses, paths and time limits are substituted.

mod access;
mod nodes;
mod recovery;

use std::path::PathBuf;

use serde_json::Value;
use weft_tests::{Cluster, Shell, make_tree, wait_for};

const RUNBOOK: &str = include_str!("../../../../docs/operating/runbook.md");

/// A cluster, an operator's shell, and a local copy of every file that the cluster should have.
struct Site {
    cluster: Cluster,
    shell: Shell,
    volumes: Vec<String>,
}

impl Site {
    /// Fills a cluster with one volume.
    fn new(cluster: Cluster) -> Site {
        let mut site = Site { shell: cluster.shell(), cluster, volumes: Vec::new() };
        site.add_volume("");
        site
    }

    /// Creates a volume with a tree of files, and returns its name.
    fn add_volume(&mut self, options: &str) -> String {
        let seed = std::fs::read_dir(&self.shell.directory).unwrap().count();
        let name = format!("v{seed}");
        make_tree(&self.shell.directory.join(&name), 16, seed as u64).unwrap();
        self.shell.run(&format!("weft volume create {name} {options}; weft put -r {name} /{name}/tree"));
        self.volumes.push(name.clone());
        name
    }

    /// Runs the `nth` block of commands of a procedure, on a node's machine. Returns their output.
    fn follow(&mut self, procedure: &str, nth: usize, node: usize) -> String {
        let block = section(procedure).split("```sh\n").nth(nth + 1).and_then(|block| block.split("```").next());
        let commands = block.expect("the procedure has that block").lines().filter_map(|line| line.split('#').next());

        let mut said = String::new();
        for command in commands.map(str::trim).filter(|command| !command.is_empty()) {
            if command == "weft node --config /etc/weft/node.toml" {
                self.cluster.nodes[node].start();
                continue;
            }

            let token = said.lines().last().unwrap_or_default();
            let command = command
                .replace("/etc/weft/node.toml", &self.cluster.nodes[node].config().to_string_lossy())
                .replace("10.0.0.1:7400", &self.cluster.nodes[0].addr)
                .replace("weft-join-..", token)
                .replace("--timeout 1h", "--timeout 3m")
                .replace("--timeout 10m", "--timeout 3m");
            said += &format!("\n{}", self.shell.run(&command));
        }
        said
    }

    /// Does a step that the procedure describes in words. `words` must be among them.
    fn as_told(&mut self, procedure: &str, words: &str, step: impl FnOnce(&mut Site)) {
        assert!(section(procedure).replace('\n', " ").contains(words), "{procedure} no longer says: {words}");
        step(self);
    }

    /// Publishes a model, and returns its version.
    fn publish(&self, path: &str) -> u64 {
        let publish = format!("echo weights >.weights; weft model publish .weights {path} --json");
        self.shell.json(&publish)["version"].as_u64().unwrap()
    }

    fn data(&self, node: usize) -> PathBuf {
        self.cluster.nodes[node].directory.join("data")
    }

    /// Copies a stopped node's data directory to `copy` beside it.
    fn back_up(&self, node: usize) {
        self.shell.run(&format!("cd {:?}; cp -a --sparse=always data copy", self.cluster.nodes[node].directory));
    }

    /// Puts that copy back.
    fn restore(&self, node: usize) {
        self.shell.run(&format!("cd {:?}; rm -r data; mv copy data", self.cluster.nodes[node].directory));
    }

    /// Waits until the status has a finding of this kind, and returns it.
    fn finding(&self, kind: &str) -> Value {
        finding(&self.cluster, kind)
    }

    fn wait_down(&self, node: usize) {
        wait_for("a node to be down", || self.cluster.status().is_some_and(|of| of["nodes"][node]["status"] == "away"));
    }

    fn compare_files(&self) {
        for name in &self.volumes {
            self.shell
                .run(&format!("weft get -r /{name}/tree .back; diff -r --no-dereference {name} .back; rm -r .back"));
        }
    }

    /// Ends a procedure as the runbook says, and compares all files.
    fn finish(&self) {
        // A healthy cluster may still be rebalancing, and fsck then finds replicas that it cannot check.
        self.shell.run("weft cluster wait --timeout 3m");
        wait_for("a clean fsck", || self.cluster.try_weft(&["fsck", "--deep"]).status.success());
        self.compare_files();
    }
}

fn section(title: &str) -> &'static str {
    let mut sections = RUNBOOK.split("\n## ");
    sections.find(|section| section.lines().next() == Some(title)).unwrap_or_else(|| panic!("no section {title}"))
}

fn finding(cluster: &Cluster, kind: &str) -> Value {
    let mut found = None;
    wait_for(kind, || {
        let findings = cluster.status().and_then(|mut status| status["findings"].as_array_mut().map(std::mem::take));
        found = findings.into_iter().flatten().find(|finding| finding["kind"] == kind);
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn every_procedure_has_a_test() {
    let tests = [include_str!("access.rs"), include_str!("nodes.rs"), include_str!("recovery.rs")].concat();
    let titles = RUNBOOK.lines().filter_map(|line| line.strip_prefix("## "));
    let untested: Vec<&str> = titles.filter(|title| !tests.contains(&format!("\"{title}\""))).collect();
    assert_eq!(untested, ["Status messages", "Status tables"]);
}
