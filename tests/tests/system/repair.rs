//! A lost copy is re-replicated within the configured rate limit, while clients keep working.
//!
//! The system tier uses little data and a tight limit. As a benchmark without a limit, `WEFT_MIB=2048 cargo test
//! --release -p weft-tests --test system repair -- --include-ignored --nocapture` prints the repair rate and its effect
//! on write latency.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use weft_tests::{Cluster, OPTIMISED, PATIENCE, say};

/// The system tier's data size in MiB; and, below, its rate limit in MiB/s.
const LITTLE: u64 = 48;
const LIMIT: u64 = 8;
/// Burst allowed above the limit: the concurrently fetched chunks, and one that starts immediately.
const AT_ONCE: u64 = 5 * (4 << 20);
const FILE_MIB: u64 = 16;

/// Issues small synced writes until `end`, and returns their sorted latencies.
fn work(path: &Path, end: impl Fn() -> bool) -> Vec<Duration> {
    let file = File::options().create(true).truncate(false).write(true).open(path).expect("open");
    let mut took = Vec::new();
    while !end() {
        let began = Instant::now();
        file.write_all_at(&[took.len() as u8; 4096], 4096 * (took.len() as u64 % 1000)).expect("write");
        file.sync_data().expect("sync");
        took.push(began.elapsed());
        std::thread::sleep(Duration::from_millis(5));
    }
    took.sort();
    took
}

fn report(what: &str, took: &[Duration]) {
    let at = |part: f64| took.get((took.len() as f64 * part) as usize).copied().unwrap_or_default();
    say(&format!("{what}: {} writes, median {:?}, p99 {:?}", took.len(), at(0.5), at(0.99)));
}

/// Polls a node's progress until the cluster is healthy. Returns how often progress was reported.
fn follow(cluster: &Cluster, node: usize, limit: Option<u64>) -> u32 {
    let mut looks = 0;
    let began = Instant::now();
    loop {
        assert!(began.elapsed() < PATIENCE, "not repaired:\n{}", cluster.logs());
        std::thread::sleep(Duration::from_millis(100));
        let Some(status) = cluster.status() else { continue };
        if status["healthy"] == true {
            return looks;
        }
        let report = cluster.report(node).unwrap_or_default();
        let progress = &report["chunk_health"]["catch_up"];
        let number = |key: &str| progress[key].as_u64().unwrap_or_default();
        if progress.is_null() || number("unknown") > 0 || number("bytes") + number("done_bytes") == 0 {
            continue;
        }
        looks += 1;
        if let Some(limit) = limit {
            let allowed = limit * number("ms") / 1000 + AT_ONCE;
            assert!(number("done_bytes") <= allowed, "more than {limit} bytes a second: {progress}");
        }
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_lost_copy_is_repaired_within_the_rate_limit() {
    let measured = std::env::var("WEFT_MIB").ok().map(|text| text.parse::<u64>().expect("a number"));
    let mib = measured.unwrap_or(LITTLE);
    let limit = if measured.is_some() { 0 } else { LIMIT };
    let mut cluster = Cluster::start_on(&[None, None, None], &format!("[chunks]\ncatch_up_mib_s = {limit}\n"));
    let mut mount = cluster.mount();
    for n in 0..mib.div_ceil(FILE_MIB) {
        let mut file = File::create(mount.path.join(format!("f{n}"))).expect("create");
        for piece in 0..FILE_MIB {
            file.write_all(&vec![(n * 7 + piece) as u8; 1 << 20]).expect("write");
        }
        file.sync_all().expect("sync");
    }
    let path = mount.path.join("work");
    if measured.is_some() {
        let began = Instant::now();
        report("before", &work(&path, || began.elapsed() > Duration::from_secs(10)));
    }
    cluster.wait_healthy();
    cluster.wipe(2);
    let began = Instant::now();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| work(&path, || done.load(Ordering::Relaxed)));
        let looks = follow(&cluster, 2, (limit > 0).then_some(limit << 20));
        done.store(true, Ordering::Relaxed);
        report("meanwhile", &worker.join().expect("the writer"));
        assert!(!OPTIMISED || limit == 0 || looks > 0, "no progress was ever reported");
    });
    let took = began.elapsed();
    // A lower bound, so a slow machine cannot fail it.
    assert!(limit == 0 || took.as_secs() >= (mib - (AT_ONCE >> 20)) / limit, "{mib} MiB were fetched in {took:?}");
    say(&format!("{mib} MiB repaired in {took:?}: {:.0} MB/s", mib as f64 * 1.048_576 / took.as_secs_f64()));
    let held = cluster.report(2).expect("the node's report")["chunk_bytes"].as_u64();
    assert!(held >= Some(mib << 20), "the node holds {held:?} bytes");
    mount.unmount();
}
