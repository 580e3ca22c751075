//! File locks between two mounts, held by real programs, across node failures and killed or paused mounts.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use weft_tests::{Cluster, Mount, ends, number, run, say, signal, wait_for};

/// Locks a byte, reports it, and waits for input. Then locks a second byte, if one is given, or exits. A second file may
/// be given for that byte.
const LOCKER: &str = "
import errno, fcntl, sys
file = open(sys.argv[1], 'r+')
fcntl.lockf(file, fcntl.LOCK_EX, 1, int(sys.argv[2]))
print('has', flush=True)
sys.stdin.readline()
if len(sys.argv) > 3:
    second = open(sys.argv[4], 'r+') if len(sys.argv) > 4 else file
    try:
        fcntl.lockf(second, fcntl.LOCK_EX, 1, int(sys.argv[3]))
        print('got', flush=True)
    except OSError as error:
        # That number has two names.
        print('EDEADLK' if error.errno == errno.EDEADLK else error, flush=True)
";

/// Locks a file, reports it, and waits for input. Then overwrites its first bytes.
const WRITER: &str = "
import errno, fcntl, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
fcntl.lockf(file, fcntl.LOCK_EX)
print('has', flush=True)
sys.stdin.readline()
try:
    os.pwrite(file, sys.argv[2].encode(), 0)
    os.fsync(file)
    print('written', flush=True)
except OSError as error:
    print(errno.errorcode[error.errno], flush=True)
";

/// Locks and unlocks bytes in a loop.
const MANY: &str = "
import fcntl, sys
file = open(sys.argv[1], 'r+')
for n in range(int(sys.argv[2])):
    fcntl.lockf(file, fcntl.LOCK_EX, 1, n)
    fcntl.lockf(file, fcntl.LOCK_UN, 1, n)
";

/// Time allowed for revoking a silent holder's locks: 5.5 s, plus a margin for busy machines.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(30);

struct Locker {
    child: Child,
    out: BufReader<std::process::ChildStdout>,
}

impl Locker {
    fn start(file: &Path, bytes: &[&str]) -> Locker {
        Locker::run(LOCKER, file, bytes)
    }

    /// Waits until the script has its first lock.
    fn run(script: &str, file: &Path, args: &[&str]) -> Locker {
        let mut command = Command::new("python3");
        command.args(["-c", script]).arg(file).args(args).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("run python3");
        let out = BufReader::new(child.stdout.take().expect("its output"));
        let mut locker = Locker { child, out };
        assert_eq!(locker.says(), "has");
        locker
    }

    fn go_on(&mut self) {
        self.child.stdin.take().expect("its input").write_all(b"go on\n").expect("write to its stdin");
    }

    fn says(&mut self) -> String {
        let mut line = String::new();
        self.out.read_line(&mut line).expect("read its stdout");
        line.trim().to_string()
    }
}

/// Whether another process has locked the first byte of a file.
fn is_locked(file: &Path) -> bool {
    let script = "
import fcntl, sys
try:
    fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 0)
except BlockingIOError:
    sys.exit(7)
";
    let status = Command::new("python3").args(["-c", script]).arg(file).status().expect("run python3");
    assert!(matches!(status.code(), Some(0 | 7)), "{status}");
    status.code() == Some(7)
}

fn break_deadlock(mut lockers: [Locker; 2]) {
    lockers.iter_mut().for_each(Locker::go_on);
    let mut received: Vec<String> = lockers.iter_mut().map(Locker::says).collect();
    received.sort();
    assert_eq!(received, ["EDEADLK", "got"]);
    lockers.iter_mut().for_each(|locker| assert!(ends(&mut locker.child)));
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

#[test]
#[ignore = "system tier: needs a mount"]
fn locks_survive_node_failures_and_are_released_with_their_mount() {
    let mut cluster = Cluster::start_for_failover(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    fs::write(a.path.join("file"), b"x").expect("write");
    let here = a.path.join("file");
    let there = b.path.join("file");
    let mut holder = Locker::start(&here, &["0"]);
    // One of them is the group's leader.
    for node in 0..3 {
        cluster.nodes[node].kill();
        assert!(is_locked(&there) && is_locked(&here));
        cluster.nodes[node].start();
        cluster.wait_healthy();
    }

    // A deadlock across two mounts: one process gets EDEADLK, and the other proceeds.
    break_deadlock([Locker::start(&here, &["1", "2"]), Locker::start(&there, &["2", "1"])]);

    // The same across two metadata groups.
    cluster.weft(&["volume", "create", "apart", "--own-group"]);
    let apart_here = a.path.join("apart/file");
    let apart_there = b.path.join("apart/file");
    fs::write(&apart_here, b"x").expect("write");
    break_deadlock([
        Locker::start(&here, &["1", "1", text(&apart_here)]),
        Locker::start(&apart_there, &["1", "1", text(&there)]),
    ]);

    a.child().expect("a process").kill().expect("kill the mount");
    a.forget();
    wait_for("the dead mount's lock to be released", || !is_locked(&there));
    holder.go_on();
    assert!(ends(&mut holder.child));
    b.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn uncontended_locks_need_few_requests() {
    const TIMES: u64 = 2000;
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let file = mount.path.join("file");
    fs::write(&file, b"x").expect("write");
    let asked = || ["Meta/Apply", "Meta/Query", "Meta/Recalls"].map(|rpc| cluster.requests(rpc)).iter().sum::<u64>();
    let before = asked();
    run("python3", &["-c", MANY, text(&file), &TIMES.to_string()]);
    let requests = asked() - before;
    assert!(requests * 10 < 2 * TIMES, "{requests} requests for {} calls", 2 * TIMES);
    mount.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_stopped_mount_loses_its_locks_and_its_writes_are_fenced() {
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let [here, there] = [&a, &b].map(|mount| mount.path.join("file"));
    fs::write(&here, b"first").expect("write");
    let mut sleeper = Locker::run(WRITER, &here, &["sleep"]);
    let pid = a.child().expect("a process").id();
    signal(pid, libc::SIGSTOP);
    let stopped = Instant::now();
    let mut other = Locker::run(WRITER, &there, &["other"]);
    let waited = stopped.elapsed();
    say(&format!("the lock of a stopped mount was granted to another after {waited:.1?}"));
    assert!(waited < REVOKE_TIMEOUT, "{waited:?}");
    other.go_on();
    assert_eq!(other.says(), "written");
    signal(pid, libc::SIGCONT);
    sleeper.go_on();
    assert_eq!(sleeper.says(), "EIO", "a write under a lost lock must fail");
    for mut locker in [sleeper, other] {
        assert!(ends(&mut locker.child));
    }
    for file in [&here, &there] {
        assert_eq!(fs::read(file).expect("read"), b"other");
    }
    a.unmount();
    b.unmount();
}

/// `WEFT_TRANSACTIONS=200` for more of them.
#[test]
#[ignore = "system tier: needs a mount"]
fn a_database_is_shared_by_two_mounts() {
    let each = number("WEFT_TRANSACTIONS", 6);
    let mut cluster = Cluster::start(3);
    let mut a = cluster.mount();
    let mut b = cluster.mount();
    let base = |mount: &Mount| mount.path.join("base.db");
    run("sqlite3", &[text(&base(&a)), "CREATE TABLE t (who INTEGER, n INTEGER, sum INTEGER);"]);
    let writers: Vec<Child> = [&a, &b, &a, &b]
        .iter()
        .enumerate()
        .map(|(who, mount)| {
            let script = cluster.directory().join(format!("{who}.sql"));
            let mut out = File::create(&script).expect("make a script");
            writeln!(out, ".timeout 600000\n.bail on").expect("write the script");
            for n in 0..each {
                // Each transaction depends on all earlier ones.
                writeln!(out, "BEGIN IMMEDIATE; INSERT INTO t SELECT {who}, {n}, 1 + count(*) FROM t; COMMIT;")
                    .expect("write the script");
            }
            let script = File::open(&script).expect("open the script");
            Command::new("sqlite3").arg(base(mount)).stdin(script).spawn().expect("run sqlite3")
        })
        .collect();
    for mut writer in writers {
        assert!(ends(&mut writer) && writer.wait().expect("wait for the process").success());
    }
    for mount in [&a, &b] {
        let found = run("sqlite3", &[text(&base(mount)), "SELECT count(*), max(sum), count(DISTINCT sum) FROM t;"]);
        let all = 4 * each;
        assert_eq!(found.trim(), format!("{all}|{all}|{all}"));
        assert_eq!(run("sqlite3", &[text(&base(mount)), "PRAGMA integrity_check;"]), "ok\n");
    }
    a.unmount();
    b.unmount();
}
