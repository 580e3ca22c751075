//! Four processes on two mounts append to a Delta Lake table while snapshots are taken. No commit may be lost, and each
//! snapshot must hold one complete version of the table, even after the live table is vacuumed.
//!
//! `.ci/long delta` runs it. With `WEFT_TIMED=1` it also compares the time on two mounts with that on the disk under
//! `TMPDIR`.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use weft_tests::tools::python_packages;
use weft_tests::{Cluster, PATIENCE, ends, evict, number, say};

const PACKAGES: [&str; 5] =
    ["deltalake==1.6.6", "arro3-core==0.9.1", "deprecated==1.3.1", "wrapt==2.5.2", "typing_extensions==4.16.0"];
/// Interval between snapshots.
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum slowdown of two mounts relative to the local disk.
const SLOWER: u32 = 3;

/// Appends rows, one commit each; the first creates the table. Conflicting commits are retried.
const APPEND: &str = r#"
import sys
from arro3.core import Array, DataType, Table
from deltalake import CommitProperties, write_deltalake
path, who, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
for n in range(count):
    row = Table.from_pydict({"who": Array([who], DataType.int64()), "n": Array([n], DataType.int64())})
    write_deltalake(path, row, mode="append", commit_properties=CommitProperties(max_commit_retries=1000))
"#;

/// Prints each table's version, row count and distinct row count.
const READ: &str = r#"
import sys
from deltalake import DeltaTable, QueryBuilder
for path in sys.argv[1:]:
    table = DeltaTable(path)
    rows = QueryBuilder().register("t", table).execute("SELECT who, n FROM t").read_all()
    print(table.version(), rows.num_rows, len(set(zip(rows["who"].to_pylist(), rows["n"].to_pylist()))))
"#;

/// Compacts the table into one file, vacuums it, and prints the number of files removed.
const VACUUM: &str = r#"
import sys
from deltalake import DeltaTable
table = DeltaTable(sys.argv[1])
table.optimize.compact()
print(len(table.vacuum(retention_hours=0, dry_run=False, enforce_retention_duration=False)))
"#;

/// Python, with the packages.
struct Python(PathBuf);

impl Python {
    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("python3");
        command.args(["-c", script]).env("PYTHONPATH", &self.0).stdin(Stdio::null());
        command
    }

    fn append(&self, table: &Path, who: u64, count: u64) -> Child {
        let mut command = self.command(APPEND);
        command.arg(table).args([who.to_string(), count.to_string()]).spawn().expect("run python3")
    }

    /// Creates a table with one row, and starts an appending process for each path to it.
    fn begin(&self, table: [&Path; 4], commits: u64) -> Vec<Child> {
        finish([self.append(table[0], 0, 1)]);
        table.into_iter().zip(1..).map(|(path, who)| self.append(path, who, commits)).collect()
    }

    fn said(&self, script: &str, paths: &[PathBuf]) -> String {
        let output = self.command(script).args(paths).output().expect("run python3");
        assert!(output.status.success(), "{paths:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("UTF-8 from python3")
    }

    /// Version and rows of each table.
    fn read(&self, tables: &[PathBuf]) -> Vec<(u64, u64)> {
        let said = self.said(READ, tables);
        let table = |line: &str| {
            let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().expect("a number")).collect();
            assert_eq!(numbers[1], numbers[2], "each row is there once");
            (numbers[0], numbers[1])
        };
        said.lines().map(table).collect()
    }
}

fn finish(writers: impl IntoIterator<Item = Child>) {
    for mut writer in writers {
        assert!(
            ends(&mut writer) && writer.wait().expect("wait for the process").success(),
            "a writer of the table failed"
        );
    }
}

#[test]
#[ignore = "long tier: installs deltalake"]
fn every_snapshot_holds_one_version_of_a_delta_table() {
    let commits = number("WEFT_COMMITS", 4);
    let python = Python(python_packages(&PACKAGES));
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    if std::env::var_os("WEFT_TIMED").is_some() {
        let timed = |table: [&Path; 4]| {
            let began = Instant::now();
            finish(python.begin(table, commits));
            began.elapsed()
        };
        let disk = timed([&cluster.directory().join("table"); 4]);
        let here = a.path.join("timed");
        let there = b.path.join("timed");
        let mounts = timed([&here, &there, &here, &there]);
        say(&format!("{} commits of four: {disk:.1?} on the disk, {mounts:.1?} on two mounts", 4 * commits));
        assert!(mounts <= SLOWER * disk, "more than {SLOWER} times as long");
    }

    cluster.weft(&["volume", "create", "data"]);
    let tables = [&a, &b].map(|mount| mount.path.join("data/table"));
    let [here, there] = &tables;
    let began = Instant::now();
    let mut snapshots = Vec::new();
    let mut writers = python.begin([here, there, here, there], commits);
    let mut snapshot = || {
        let name = format!("s{}", snapshots.len());
        cluster.weft(&["snapshot", "create", &format!("data@{name}")]);
        snapshots.push(name);
    };
    while writers.iter_mut().any(|writer| writer.try_wait().expect("poll the process").is_none()) {
        assert!(began.elapsed() < PATIENCE, "the writers did not finish");
        snapshot();
        std::thread::sleep(PAUSE);
    }
    finish(writers);
    snapshot();
    let last = 4 * commits;
    assert_eq!(python.read(&tables), [(last, last + 1); 2], "both mounts show all commits");

    let shown = |root: &Path| -> Vec<(u64, u64)> {
        let tables: Vec<PathBuf> =
            snapshots.iter().map(|name| root.join("data/.snapshot").join(name).join("table")).collect();
        python.read(&tables)
    };
    let versions = shown(&a.path);
    say(&format!(
        "{} snapshots, at versions {:?}",
        versions.len(),
        versions.iter().map(|(v, _)| v).collect::<Vec<_>>()
    ));
    assert!(versions.iter().all(|(version, rows)| *rows == version + 1), "{versions:?}");
    assert!(versions.is_sorted() && versions.last() == Some(&(last, last + 1)), "{versions:?}");

    let gone = python.said(VACUUM, &tables[1..]);
    assert_eq!(gone.trim(), (last + 1).to_string(), "vacuum removes one file per row");
    assert_eq!(python.read(&tables[1..])[0].1, last + 1, "the live table has all rows in another file");
    evict(&b.path.join(".snapshot"));
    assert_eq!(shown(&b.path), versions, "snapshots retain the vacuumed files");
    a.unmount();
    b.unmount();
}
