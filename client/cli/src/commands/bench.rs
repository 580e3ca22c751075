//! `weft bench`: a short form of the workload in `docs/internals/performance.md`, on any directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rustix::fs::{Advice, fadvise};
use serde::Serialize;

use crate::args::BenchArgs;
use crate::failure::{Doing, Failure};
use crate::interrupt::Interrupts;
use crate::output;
use crate::table::Align::{Left, Right};
use crate::table::Table;

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 4096;
/// The duration is divided by this to give each test its limit. Some of the tests need only a fraction of it.
const SHARES: u32 = 10;
const MAX_FILES: u64 = 20_000;
const FILES_PER_DIR: u64 = 500;

#[derive(Serialize)]
struct Row {
    test: &'static str,
    rate: f64,
    unit: &'static str,
    count: u64,
    seconds: f64,
}

struct Test {
    name: &'static str,
    unit: &'static str,
    /// The most steps that it runs.
    count: u64,
    threads: usize,
}

impl Test {
    fn new(name: &'static str, unit: &'static str, count: u64) -> Test {
        Test { name, unit, count, threads: 1 }
    }
}

struct Bench {
    dir: PathBuf,
    limit: Duration,
    /// Random, so that compression does not help.
    data: Vec<u8>,
    interrupted: Arc<AtomicBool>,
    rows: Vec<Row>,
}

pub(crate) async fn run(args: BenchArgs) -> Result<(), Failure> {
    let mut interrupts = Interrupts::take()?;
    let interrupted = Arc::new(AtomicBool::new(false));
    let dir = args.path.join(format!("weft-bench-{:08x}", rand::make_rng::<SmallRng>().next_u32()));
    let doing = format!("run the benchmark in {}", args.path.display());
    fs::create_dir(&dir).doing(&doing)?;

    let mut data = vec![0; MIB as usize];
    SmallRng::seed_from_u64(1).fill_bytes(&mut data);
    let limit = Duration::from_secs(args.duration.into()) / SHARES;
    let mut bench = Bench { dir, limit, data, interrupted: interrupted.clone(), rows: Vec::new() };

    tokio::spawn(async move {
        interrupts.next().await;
        interrupted.store(true, Ordering::Relaxed);
    });

    let ran = tokio::task::spawn_blocking(move || {
        let ran = bench.large_file(args.size / MIB).and_then(|()| bench.small_files()).and_then(|()| bench.syncs());
        ran.and(fs::remove_dir_all(&bench.dir)).map(|()| bench.rows)
    });
    let rows = match ran.await.map_err(io::Error::other).flatten() {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => return Err(Failure::interrupted()),
        rows => rows.doing(doing)?,
    };

    if args.json {
        return output::json(&rows);
    }

    let mut table = Table::new([("TEST", Left), ("RATE", Right), ("UNIT", Left)]);
    rows.iter().for_each(|row| table.row([row.test.into(), format!("{:.0}", row.rate), row.unit.into()]));
    output::bytes(table.render().as_bytes())
}

impl Bench {
    /// Runs `step` for the numbers below `count` until the time is up, and returns how many it ran.
    fn test(&mut self, test: Test, step: impl Fn(u64, &[u8]) -> io::Result<()> + Sync) -> io::Result<u64> {
        let Test { name, unit, count, threads } = test;
        if output::stderr_is_terminal() {
            output::note(format!("{name} .."));
        }

        let started = Instant::now();
        let next = AtomicU64::new(0);
        let work = || loop {
            if self.interrupted.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let nth = next.fetch_add(1, Ordering::Relaxed);
            if nth >= count {
                return Ok(());
            }
            step(nth, &self.data)?;
            if started.elapsed() > self.limit {
                return Ok(());
            }
        };

        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().unwrap_or_else(|_| Err(io::Error::other("panic"))))
        })?;

        let count = next.into_inner().min(count);
        let seconds = started.elapsed().as_secs_f64();
        self.rows.push(Row { test: name, rate: count as f64 / seconds, unit, count, seconds });
        Ok(count)
    }

    /// Adds the time of a final step to the last test.
    fn finish(&mut self, step: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let started = Instant::now();
        step()?;
        if let Some(row) = self.rows.last_mut() {
            row.seconds += started.elapsed().as_secs_f64();
            row.rate = row.count as f64 / row.seconds;
        }
        Ok(())
    }

    fn large_file(&mut self, mib: u64) -> io::Result<()> {
        let path = self.dir.join("large");
        let file = File::create(&path)?;
        let write = |nth, data: &[u8]| file.write_all_at(data, nth * MIB);
        let mib = self.test(Test::new("sequential write, with fsync", "MiB/s", mib), write)?;
        self.finish(|| file.sync_all())?;

        let reader = open_cold(&path)?;
        let buffer = std::sync::Mutex::new(vec![0; MIB as usize]);
        let read =
            |nth, _: &[u8]| reader.read_exact_at(&mut buffer.lock().unwrap_or_else(|e| e.into_inner()), nth * MIB);
        let cached = self.test(Test::new("sequential read, cold", "MiB/s", mib), read)?;
        self.test(Test::new("sequential read, warm", "MiB/s", cached), read)?;

        // Each block at most once, so that no read is a warm one.
        let mut blocks: Vec<u64> = (0..mib.min(16 << 10) * MIB / BLOCK).collect();
        let count = blocks.len() as u64;
        for (test, threads) in [("random read of 4 KiB, cold", 1), ("random read of 4 KiB, cold, 8 threads", 8)] {
            blocks.shuffle(&mut SmallRng::seed_from_u64(threads as u64));
            let reader = open_cold(&path)?;
            let read = |nth, _: &[u8]| reader.read_exact_at(&mut [0; BLOCK as usize], blocks[nth as usize] * BLOCK);
            self.test(Test { name: test, unit: "ops/s", count, threads }, read)?;
        }

        self.test(Test::new("random write of 4 KiB, with fsync", "ops/s", count), |nth, data| {
            file.write_all_at(&data[..BLOCK as usize], blocks[nth as usize] * BLOCK).and_then(|()| file.sync_all())
        })?;
        Ok(())
    }

    fn small_files(&mut self) -> io::Result<()> {
        let root = self.dir.clone();
        let dir = |nth: u64| root.join((nth / FILES_PER_DIR).to_string());
        let path = |nth: u64| dir(nth).join(nth.to_string());

        let files = self.test(Test::new("small files: create", "ops/s", MAX_FILES), |nth, data| {
            if nth.is_multiple_of(FILES_PER_DIR) {
                fs::create_dir(dir(nth))?;
            }
            fs::write(path(nth), &data[..BLOCK as usize])
        })?;

        self.test(Test::new("small files: read", "ops/s", files), |nth, _| fs::read(path(nth)).map(drop))?;
        self.test(Test::new("small files: stat", "ops/s", files), |nth, _| path(nth).metadata().map(drop))?;
        self.test(Test::new("small files: list", "dirs/s", files.div_ceil(FILES_PER_DIR)), |nth, _| {
            fs::read_dir(dir(nth * FILES_PER_DIR))?.try_for_each(|entry| entry.map(drop))
        })?;

        let renamed = |nth: u64| path(nth).with_extension("new");
        let moved =
            self.test(Test::new("small files: rename", "ops/s", files), |nth, _| fs::rename(path(nth), renamed(nth)))?;
        self.test(Test::new("small files: delete", "ops/s", moved), |nth, _| fs::remove_file(renamed(nth))).map(drop)
    }

    fn syncs(&mut self) -> io::Result<()> {
        let dir = self.dir.join("synced");
        fs::create_dir(&dir)?;
        self.test(Test::new("small files: create, with fsync", "ops/s", MAX_FILES), |nth, data| {
            let mut file = File::create(dir.join(nth.to_string()))?;
            file.write_all(&data[..BLOCK as usize]).and_then(|()| file.sync_all())
        })?;

        let log = File::options().create(true).append(true).open(self.dir.join("log"))?;
        let append = |_, data: &[u8]| (&log).write_all(&data[..1024]).and_then(|()| log.sync_all());
        self.test(Test::new("append of 1 KiB, with fsync", "ops/s", MAX_FILES), append).map(drop)
    }
}

/// Opens a file, and evicts its data from the page cache.
fn open_cold(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    Ok(file)
}
