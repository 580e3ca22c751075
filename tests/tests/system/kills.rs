//! Crash test. Randomly kills, pauses and wipes nodes while some writers append numbered records with fsync and others
//! create, rename and remove files. No acknowledged data may be missing or torn, and no call on the mount may fail or
//! hang. In optimised builds, as with the README's command, no call may take more than 10 s.
//!
//! The system tier runs one round of each fault. For the full length: `WEFT_ROUNDS=50 cargo test --release -p
//! weft-tests --test system kills -- --include-ignored --nocapture`. `WEFT_SEED` selects other faults, and
//! `WEFT_LONGEST_WAIT_S` another limit.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_tests::{Cluster, OPTIMISED, say, unshare_fd_table, wait_for};

const APPENDERS: u64 = 4;
const NAMERS: u64 = 4;
/// Maximum files per worker: all are read twice after each round.
const FILES: usize = 100;
/// Bytes of a record.
const RECORD: usize = 64;
/// Records that each appender writes before and after a fault.
const WORK: u64 = if OPTIMISED { 300 } else { 20 };
/// Latency limit of a call on the mount. The system tier does not assert on timing.
const MAX_LATENCY: Duration = if OPTIMISED { Duration::from_secs(10) } else { Duration::MAX };
/// Maximum downtime of a node, in milliseconds.
const DOWN_MS: u64 = if OPTIMISED { 6000 } else { 1500 };
/// Between two operations of a worker. In the system tier, eight at full speed would starve the nodes' recovery.
const PAUSE: Duration = Duration::from_millis(if OPTIMISED { 0 } else { 40 });

/// State shared between the workers and the fault injector.
#[derive(Default)]
struct Shared {
    /// Incremented to make every worker verify its files; `u64::MAX` stops them.
    round: AtomicU64,
    /// The duration and description of this round's slowest call.
    longest: Mutex<(Duration, String)>,
}

impl Shared {
    /// Makes and times one call on the mount.
    fn timed<T>(&self, what: &str, path: &Path, call: impl FnOnce() -> std::io::Result<T>) -> T {
        let began = Instant::now();
        let result = call();
        let took = began.elapsed();
        let mut longest = self.longest.lock().unwrap_or_else(PoisonError::into_inner);
        if took > longest.0 {
            *longest = (took, format!("{what} {}", path.display()));
        }
        drop(longest);
        result.unwrap_or_else(|error| panic!("{what} {} after {took:?}: {error}", path.display()))
    }

    /// Returns the slowest call since the last time, and resets it.
    fn take_longest(&self) -> (Duration, String) {
        std::mem::take(&mut *self.longest.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn ended(&self) -> bool {
        self.round.load(Ordering::Acquire) == u64::MAX
    }
}

fn record(writer: u64, n: u64) -> Vec<u8> {
    let mut text = format!("writer {writer} record {n:012} {:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ writer);
    text.extend(std::iter::repeat_n('.', RECORD - 1 - text.len()));
    text.push('\n');
    text.into_bytes()
}

/// Appends records, each synced before the next; `acked` counts those.
fn append(shared: &Shared, path: &Path, writer: u64, acked: &AtomicU64) {
    let open = || OpenOptions::new().append(true).create(true).open(path);
    unshare_fd_table();
    let mut file = shared.timed("open", path, open);
    for n in 0.. {
        if shared.ended() {
            return;
        }
        shared.timed("append to", path, || file.write_all(&record(writer, n)));
        shared.timed("sync", path, || file.sync_data());
        acked.store(n + 1, Ordering::Release);
        std::thread::sleep(PAUSE);
        if n % 97 == 0 {
            file = shared.timed("open again", path, open);
        }
    }
}

/// Checks that all acknowledged records are in the file, in order and intact.
fn check_records(shared: &Shared, path: &Path, writer: u64, acked: u64) {
    let bytes = shared.timed("read", path, || fs::read(path));
    assert!(bytes.len() >= acked as usize * RECORD, "{}: {} bytes, {acked} acknowledged", path.display(), bytes.len());
    for (n, found) in bytes.chunks(RECORD).enumerate() {
        let expected = record(writer, n as u64);
        assert!(expected[..found.len()] == *found, "{}: record {n} of {acked} is corrupt", path.display());
    }
}

/// A worker's mount, and a second mount through which it verifies what the nodes have.
struct WorkerMounts {
    own: PathBuf,
    other: PathBuf,
    /// Whether the second mount has listed the directory, so that the first holds no write lease and its changes are
    /// durable when acknowledged. Otherwise the worker takes a new directory after each verification.
    is_shared: bool,
}

impl WorkerMounts {
    fn directory(&self, shared: &Shared, worker: u64, round: u64) -> (PathBuf, PathBuf) {
        let name = format!("names{worker}-{}", if self.is_shared { 0 } else { round });
        let own = self.own.join(&name);
        let other = self.other.join(&name);
        shared.timed("make", &own, || fs::create_dir(&own));
        if self.is_shared {
            assert_eq!(shared.timed("list", &other, || fs::read_dir(&other)).count(), 0);
        }
        (own, other)
    }
}

/// Creates, overwrites, renames and removes files in its own directory, and verifies them on request.
fn change_names(shared: &Shared, place: &WorkerMounts, worker: u64, looked: &AtomicU64) {
    unshare_fd_table();
    let (mut directory, mut seen) = place.directory(shared, worker, 0);
    let mut rng = SmallRng::seed_from_u64(worker);
    let mut files: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let pick = |rng: &mut SmallRng, files: &BTreeMap<String, Vec<u8>>| {
        files.keys().nth(rng.random_range(0..files.len().max(1))).cloned()
    };
    for n in 0u64.. {
        let round = shared.round.load(Ordering::Acquire);
        if looked.load(Ordering::Acquire) != round {
            check_names(shared, &directory, &files);
            // From here on the mount's write-back batch is guaranteed to be durable.
            shared.timed("sync", &directory, || File::open(&directory)?.sync_all());
            check_names(shared, &seen, &files);
            if round != u64::MAX && !place.is_shared {
                for path in files.keys().map(|name| directory.join(name)) {
                    shared.timed("remove", &path, || fs::remove_file(&path));
                }
                shared.timed("remove", &directory, || fs::remove_dir(&directory));
                (directory, seen) = place.directory(shared, worker, round);
                files.clear();
            }
            looked.store(round, Ordering::Release);
        }
        if round == u64::MAX {
            return;
        }
        std::thread::sleep(PAUSE);
        let fresh = format!("{worker}-{n}");
        let path = directory.join(&fresh);
        match if files.len() < FILES { rng.random_range(0..10) } else { 9 } {
            0..5 => {
                let len = [0, 10, 4000, 20_000, 200_000][rng.random_range(0..5)];
                let content = vec![rng.random::<u8>(); len];
                shared.timed("write", &path, || fs::write(&path, &content));
                files.insert(fresh, content);
            }
            5..7 => {
                let Some(old) = pick(&mut rng, &files) else { continue };
                let target = if rng.random_bool(0.5) { fresh } else { pick(&mut rng, &files).unwrap_or(fresh) };
                shared.timed("rename", &directory.join(&old), || {
                    fs::rename(directory.join(&old), directory.join(&target))
                });
                let content = files.remove(&old).unwrap_or_default();
                files.insert(target, content);
            }
            7 => {
                let Some(old) = pick(&mut rng, &files) else { continue };
                let path = directory.join(&old);
                let mut file = shared.timed("open", &path, || OpenOptions::new().write(true).open(&path));
                let at = rng.random_range(0..5000u64);
                let bytes = vec![n as u8; 3000];
                let write = |file: &mut File| {
                    file.seek(SeekFrom::Start(at))?;
                    file.write_all(&bytes)?;
                    file.sync_all()
                };
                shared.timed("write into", &path, || write(&mut file));
                let content = files.entry(old).or_default();
                content.resize(content.len().max(at as usize + bytes.len()), 0);
                content[at as usize..at as usize + bytes.len()].copy_from_slice(&bytes);
            }
            _ => {
                let Some(old) = pick(&mut rng, &files) else { continue };
                shared.timed("remove", &directory.join(&old), || fs::remove_file(directory.join(&old)));
                files.remove(&old);
            }
        }
    }
}

fn names(shared: &Shared, directory: &Path) -> Vec<String> {
    let entries = shared.timed("list", directory, || fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>());
    let mut found: Vec<String> =
        entries.into_iter().map(|entry| entry.file_name().into_string().expect("UTF-8")).collect();
    found.sort();
    found
}

fn check_names(shared: &Shared, directory: &Path, files: &BTreeMap<String, Vec<u8>>) {
    let found = names(shared, directory);
    assert!(found.iter().eq(files.keys()), "{}: {found:?} instead of {:?}", directory.display(), files.keys());
    for (name, content) in files {
        let path = directory.join(name);
        let bytes = shared.timed("read", &path, || fs::read(&path));
        assert!(bytes == *content, "{}: {} bytes differ from {}", path.display(), bytes.len(), content.len());
    }
}

/// The fault of one round.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// `kill -9` of one node, then a restart.
    Kill,
    /// The same for all nodes at once.
    KillAll,
    /// SIGSTOP, and SIGCONT a moment later.
    Stop,
    /// Kill a node, delete its data directory, and rejoin it as new.
    Wipe,
}

const FAULTS: [Fault; 4] = [Fault::Kill, Fault::KillAll, Fault::Stop, Fault::Wipe];

/// The leader of a random group, whose failure has the most impact.
fn leader(cluster: &Cluster, rng: &mut SmallRng) -> usize {
    let status = cluster.status();
    let groups = status.as_ref().and_then(|status| status["groups"].as_array());
    let leaders: Vec<u64> = groups.into_iter().flatten().filter_map(|group| group["leader"].as_u64()).collect();
    match leaders.is_empty() {
        true => rng.random_range(0..cluster.nodes.len()),
        false => leaders[rng.random_range(0..leaders.len())] as usize - 1,
    }
}

fn inject(cluster: &mut Cluster, rng: &mut SmallRng, fault: Fault) {
    let any = rng.random_range(0..cluster.nodes.len());
    let victim = if rng.random_bool(0.5) { leader(cluster, rng) } else { any };
    say(&format!("{fault:?} node {}", victim + 1));
    let pause = Duration::from_millis(rng.random_range(0..DOWN_MS));
    match fault {
        Fault::Kill => {
            cluster.nodes[victim].kill();
            std::thread::sleep(pause);
            cluster.nodes[victim].start();
        }
        Fault::KillAll => {
            cluster.nodes.iter_mut().for_each(|node| node.kill());
            std::thread::sleep(pause / 4);
            cluster.nodes.iter_mut().for_each(|node| node.start());
        }
        Fault::Stop => {
            cluster.nodes[victim].signal(libc::SIGSTOP);
            std::thread::sleep(pause);
            cluster.nodes[victim].signal(libc::SIGCONT);
        }
        Fault::Wipe => {
            // Wait for full replication, or the wipe could destroy sole copies.
            cluster.wait_healthy();
            cluster.wipe(victim);
        }
    }
}

/// Waits until every appender has had more records acknowledged, or a worker has failed.
fn let_them_work(logs: &[(PathBuf, Arc<AtomicU64>)], workers: &[JoinHandle<()>]) {
    let acked = || logs.iter().map(|(_, acked)| acked.load(Ordering::Acquire));
    let before: Vec<u64> = acked().collect();
    wait_for("the appenders", || {
        workers.iter().any(JoinHandle::is_finished) || acked().zip(&before).all(|(now, before)| now >= before + WORK)
    });
}

/// Stops the workers, and propagates a worker's panic.
fn finish(workers: Vec<JoinHandle<()>>, shared: &Shared) {
    shared.round.store(u64::MAX, Ordering::Release);
    for worker in workers {
        if let Err(panic) = worker.join() {
            std::panic::resume_unwind(panic);
        }
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn random_kills_lose_no_acknowledged_data() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let rounds = number("WEFT_ROUNDS").unwrap_or(FAULTS.len() as u64);
    let longest = number("WEFT_LONGEST_WAIT_S").map_or(MAX_LATENCY, Duration::from_secs);
    let mut rng = SmallRng::seed_from_u64(number("WEFT_SEED").unwrap_or(1));
    let mut cluster = Cluster::start_for_failover(3);
    // One mount does the work; the other verifies what the nodes have.
    let mut mount = cluster.mount();
    let mut other = cluster.mount();
    let shared = Arc::new(Shared::default());
    let logs: Vec<(PathBuf, Arc<AtomicU64>)> =
        (0..APPENDERS).map(|n| (PathBuf::from(format!("log{n}")), Arc::default())).collect();
    let mut workers = Vec::new();
    for (writer, (name, acked)) in logs.iter().enumerate() {
        let shared = shared.clone();
        let path = mount.path.join(name);
        let acked = acked.clone();
        workers.push(std::thread::spawn(move || append(&shared, &path, writer as u64, &acked)));
    }
    let looked: Vec<Arc<AtomicU64>> = (0..NAMERS).map(|_| Arc::default()).collect();
    for (n, looked) in looked.iter().enumerate() {
        let place = WorkerMounts { own: mount.path.clone(), other: other.path.clone(), is_shared: n % 2 == 0 };
        let shared = shared.clone();
        let looked = looked.clone();
        workers.push(std::thread::spawn(move || change_names(&shared, &place, n as u64, &looked)));
    }

    for round in 1..=rounds {
        let fault = match round {
            // Each kind once, then at random.
            round if round <= FAULTS.len() as u64 => FAULTS[round as usize - 1],
            _ => FAULTS[rng.random_range(0..FAULTS.len())],
        };
        let_them_work(&logs, &workers);
        inject(&mut cluster, &mut rng, fault);
        let_them_work(&logs, &workers);
        // A new mount has nothing cached, so it shows what the nodes have.
        let acked: Vec<u64> = logs.iter().map(|(_, acked)| acked.load(Ordering::Acquire)).collect();
        let mut fresh = cluster.mount();
        for (writer, (name, _)) in logs.iter().enumerate() {
            check_records(&shared, &fresh.path.join(name), writer as u64, acked[writer]);
        }
        fresh.unmount();
        shared.round.store(round, Ordering::Release);
        wait_for("all workers to verify their files", || {
            let alive = workers.iter().all(|worker| !worker.is_finished());
            !alive || looked.iter().all(|looked| looked.load(Ordering::Acquire) == round)
        });
        let (waited, what) = shared.take_longest();
        let records: u64 = logs.iter().map(|(_, acked)| acked.load(Ordering::Relaxed)).sum();
        say(&format!("round {round} of {rounds}: {records} records, longest call {waited:?}: {what}"));
        if workers.iter().any(JoinHandle::is_finished) {
            break;
        }
        assert!(waited <= longest, "{what} took {waited:?} in round {round}");
    }
    finish(workers, &shared);
    // Calls that were in progress at the last round's check have returned by now.
    let (waited, what) = shared.take_longest();
    assert!(waited <= longest, "{what} took {waited:?} after the last round");
    cluster.wait_healthy();
    for (writer, (name, acked)) in logs.iter().enumerate() {
        let acked = acked.load(Ordering::Acquire);
        assert!(acked > 0, "{} was never written", name.display());
        check_records(&shared, &other.path.join(name), writer as u64, acked);
    }
    mount.unmount();
    other.unmount();
    cluster.weft(&["fsck", "--deep"]);
}
