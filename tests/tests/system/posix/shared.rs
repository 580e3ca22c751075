//! Programs that share files through two mounts.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use weft_tests::{Cluster, ends, is_mount, make_tree, run, signal, wait_for};

use crate::posix::languages::make_workspace;
use crate::posix::{number, text};

fn git(repository: &Path, args: &[&str]) -> String {
    let who = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "safe.directory=*"];
    run("git", &[&["-C", text(repository)][..], &who, args].concat())
}

/// `WEFT_ROUNDS=50` for more commits, `WEFT_FILES=3000` for more files.
#[test]
#[ignore = "system tier: needs a mount"]
fn git_commits_alternate_between_two_mounts() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let both = [&a, &b].map(|mount| mount.path.join("repository"));
    make_tree(&both[0], number("WEFT_FILES", 60) as usize, 17).expect("make a tree");
    git(&both[0], &["init", "-q"]);
    for round in 0..number("WEFT_ROUNDS", 4) {
        // The mounts alternate, each continuing from the other's commit.
        let here = &both[round as usize % 2];
        let there = &both[(round as usize + 1) % 2];
        fs::write(here.join("changed"), format!("round {round}\n").repeat(round as usize + 1)).expect("write");
        fs::write(here.join(format!("new{round}")), format!("{round}")).expect("write");
        if round > 0 {
            let old = format!("new{}", round - 1);
            git(here, &["mv", &old, &format!("old{}", round - 1)]);
        }
        git(here, &["add", "."]);
        git(here, &["commit", "-qm", &format!("round {round}")]);
        // Check this first, while the other mount's cached state is most likely to be stale.
        assert_eq!(git(there, &["status", "--porcelain"]), "", "after the commit of round {round}");
        assert_eq!(git(there, &["log", "-1", "--format=%s"]), format!("round {round}\n"));
        git(there, &["fsck", "--full", "--strict"]);
    }
    a.unmount();
    b.unmount();
}

#[test]
#[ignore = "long tier: runs a compiler"]
fn cargo_builds_on_one_mount_while_the_tree_is_searched_on_the_other() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let [here, there] = [&a, &b].map(|mount| mount.path.join("workspace"));
    make_workspace(&here);
    let mut build = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["build", "--offline", "--quiet", "--target-dir"])
        .arg(here.join("target"))
        .current_dir(&here)
        .stdin(Stdio::null())
        .spawn()
        .expect("run cargo");
    let search = || {
        let output = Command::new("grep").args(["-rl", "fn answer", text(&there)]).output().expect("run grep");
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        // The build also removes files and directories that grep is walking.
        let gone =
            |line: &str| ["No such file or directory", "Stale file handle"].iter().any(|why| line.ends_with(why));
        assert!(errors.lines().all(gone), "{errors}");
        let found = String::from_utf8(output.stdout).expect("UTF-8 from grep");
        assert!(found.lines().any(|path| path.ends_with("library/src/lib.rs")), "{found}");
    };
    while build.try_wait().expect("poll the process").is_none() {
        search();
    }
    assert!(build.wait().expect("wait for the process").success(), "cargo failed: {}", cluster.mount_log());
    search();
    for workspace in [&here, &there] {
        assert_eq!(run(text(&workspace.join("target/debug/program")), &[]), "yes 42\n");
    }
    a.unmount();
    b.unmount();
}

/// Starts SQLite inserting rows, one transaction each, with each row counting all rows before it. Acknowledgements go
/// to the local file `output`.
fn insert(base: &Path, who: usize, rows: usize, output: &Path) -> Child {
    let script = output.with_extension("sql");
    let mut out = File::create(&script).expect("make a script");
    // Removing the journal is the commit, and must be durable.
    writeln!(out, ".timeout 600000\n.bail on\nPRAGMA synchronous = EXTRA;").expect("write the script");
    for n in 0..rows {
        writeln!(out, "BEGIN IMMEDIATE; INSERT INTO t SELECT {who}, {n}, 1 + count(*) FROM t; COMMIT;\nSELECT 'done';")
            .expect("write the script");
    }
    let mut command = Command::new("stdbuf");
    command.args(["-oL", "sqlite3"]).arg(base).stdin(File::open(&script).expect("open the script"));
    command.stdout(File::create(output).expect("make a file")).stderr(Stdio::null()).spawn().expect("run sqlite3")
}

/// `WEFT_TRANSACTIONS=200` for more of them.
#[test]
#[ignore = "system tier: needs a mount"]
fn a_database_on_two_mounts_survives_a_kill_of_one() {
    let rows = number("WEFT_TRANSACTIONS", 12) as usize;
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let [here, there] = [&a, &b].map(|mount| mount.path.join("base.db"));
    run("sqlite3", &[text(&here), "CREATE TABLE t (who INTEGER, n INTEGER, sum INTEGER);"]);
    let output: Vec<PathBuf> = (0..4).map(|who| cluster.directory().join(format!("told{who}"))).collect();
    let bases = [&here, &there, &here, &there];
    let mut writers: Vec<Child> = (0..4).map(|who| insert(bases[who], who, rows, &output[who])).collect();
    let done = || -> Vec<usize> {
        output.iter().map(|output| fs::read_to_string(output).expect("read").matches("done\n").count()).collect()
    };
    wait_for("half of the rows", || done().iter().sum::<usize>() >= 2 * rows);
    signal(a.child().expect("a process").id(), libc::SIGKILL);
    a.forget();
    for (who, writer) in writers.iter_mut().enumerate() {
        assert!(ends(writer), "writer {who} hangs");
        // Writers on the killed mount fail, unless they had finished.
        assert!(who % 2 == 0 || writer.wait().expect("wait for the process").success(), "writer {who} failed");
    }
    run("umount", &["-l", text(&a.path)]);
    wait_for("the end of the mount", || !is_mount(&a.path));

    let mut fresh = cluster.mount();
    let ask = |query: &str| run("sqlite3", &[text(&fresh.path.join("base.db")), query]);
    assert_eq!(ask("PRAGMA integrity_check;"), "ok\n");
    let mut all = 0;
    for (who, done) in done().into_iter().enumerate() {
        let found = ask(&format!("SELECT count(*), ifnull(max(n) + 1, 0) FROM t WHERE who = {who};"));
        let (count, next) = found.trim().split_once('|').expect("two numbers");
        assert_eq!(count, next, "writer {who}: no gaps");
        let count: usize = count.parse().expect("a number");
        // One more may have committed without an acknowledgement.
        assert!(count == done || count == done + 1, "writer {who}: {done} were acknowledged, {count} are there");
        all += count;
    }
    assert_eq!(ask("SELECT count(*), max(sum), count(DISTINCT sum) FROM t;"), format!("{all}|{all}|{all}\n"));
    fresh.unmount();
    b.unmount();
}
