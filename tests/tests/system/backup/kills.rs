//! Whatever is killed, and whenever: every backup that is listed restores.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_tests::{Cluster, Shell, ends, make_tree, number, say, signal};

use super::inventory::{assert_same, files};
use super::with_repository;

const BACKUP: &str = "weft backup create $REPO";
const PRUNE: &str = "weft backup prune $REPO --keep-last 2";
const RESTORE: &str = "weft backup restore $REPO";

struct Run {
    rng: SmallRng,
    cluster: Cluster,
    shell: Shell,
    /// What each backup must give back.
    expected: BTreeMap<String, BTreeSet<String>>,
    /// How long each command last took when it was left alone.
    durations: BTreeMap<&'static str, Duration>,
    /// The kills that came while the command was running.
    hits: u64,
}

impl Run {
    fn ids(&self) -> Vec<String> {
        let listed = self.shell.json("weft backup list $REPO --json");
        listed.as_array().unwrap().iter().map(|backup| backup["id"].as_str().unwrap().into()).collect()
    }

    /// Replaces one of a few trees, so that a prune has something to remove and to repack.
    fn change(&mut self) {
        let tree = self.shell.directory.join("tree");
        make_tree(&tree, 150, self.rng.random()).unwrap();
        let path = format!("/data/{}", self.rng.random_range(0..3));
        self.shell.run(&format!("weft mkdir -p {path}; weft rm -r {path}; weft put -rq tree {path}; rm -r tree"));
    }

    fn note_backups(&mut self) {
        let now = files(&self.shell);
        for id in self.ids() {
            self.expected.entry(id).or_insert_with(|| now.clone());
        }
    }

    fn finish(&mut self, shell: &Shell, command: &'static str) {
        let began = Instant::now();
        shell.run(command);
        self.durations.entry(command).or_insert(began.elapsed());
    }

    /// Kills a command or, given its cluster, a node. Returns whether the command succeeded all the same.
    fn interrupt(&mut self, shell: &Shell, command: &'static str, cluster: Option<&mut Cluster>) -> bool {
        let script = format!("exec {command}");
        let mut child = shell.command(&script).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let duration = self.durations[command];
        std::thread::sleep(duration.mul_f64(self.rng.random()));
        let is_hit = child.try_wait().unwrap().is_none();

        match cluster {
            Some(cluster) => {
                let node = self.rng.random_range(0..cluster.nodes.len());
                cluster.nodes[node].kill();
                cluster.nodes[node].start();
            }
            None if is_hit => signal(child.id(), libc::SIGKILL),
            None => {}
        }
        assert!(ends(&mut child));

        self.hits += u64::from(is_hit);
        self.durations.insert(command, duration.mul_f64(if is_hit { 1.1 } else { 0.7 }));
        child.wait().unwrap().success()
    }

    fn restore(&mut self, id: &str, interruption: Option<bool>) {
        let mut copy = self.cluster.start_beside();
        let shell = with_repository(copy.shell(), self.cluster.directory());
        let is_done = interruption.is_some_and(|of_node| self.interrupt(&shell, RESTORE, of_node.then_some(&mut copy)));

        if !is_done {
            let began = Instant::now();
            let output = shell.command(&format!("{RESTORE} {id}")).output().unwrap();
            self.durations.entry(RESTORE).or_insert(began.elapsed());
            // A command that was killed after its last request has restored everything.
            let errors = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() || interruption.is_some() && errors.contains("not empty"), "{errors}");
        }
        assert_same(&self.expected[id], &files(&shell));
        shell.run("weft fsck --deep");
    }
}

#[test]
#[ignore = "long tier: starts a cluster for each restore"]
fn every_listed_backup_restores_whatever_was_killed() {
    let seed = number("WEFT_SEED", 51);
    let mut source = Cluster::start_secure(3);
    let cluster = source.start_beside();
    let shell = with_repository(source.shell(), cluster.directory());
    let rng = SmallRng::seed_from_u64(seed);
    let mut run =
        Run { rng, cluster, shell: shell.clone(), expected: BTreeMap::new(), durations: BTreeMap::new(), hits: 0 };

    shell.run("weft volume create data; weft backup init $REPO");
    for _ in 0..3 {
        run.change();
        run.finish(&shell, BACKUP);
        run.note_backups();
    }
    run.finish(&shell, PRUNE);
    run.restore(&run.ids()[0], None);

    for round in 0.. {
        if run.hits == number("WEFT_ROUNDS", 20) {
            return say(&format!("WEFT_SEED={seed}: {} kills in {round} rounds", run.hits));
        }

        run.change();
        match round % 5 {
            0 => drop(run.interrupt(&shell, BACKUP, None)),
            1 => drop(run.interrupt(&shell, BACKUP, Some(&mut source))),
            _ => run.finish(&shell, BACKUP),
        }
        source.wait_healthy();
        run.note_backups();
        match round % 5 {
            2 => drop(run.interrupt(&shell, PRUNE, None)),
            _ => run.finish(&shell, PRUNE),
        }

        shell.run("weft backup verify $REPO --deep");
        let ids = run.ids();
        for id in &ids {
            let is_interrupted = round % 5 > 2 && Some(id) == ids.last();
            run.restore(id, is_interrupted.then_some(round % 5 == 4));
        }
    }
}
