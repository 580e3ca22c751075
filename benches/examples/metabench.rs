//! Times calls on small files, for `benches/compare`: `metabench PHASE DIRECTORY COUNT THREADS`.
//!
//! It needs only the standard library, so that `rustc` alone builds it. File `n` lies in directory `n % 10`, and each
//! thread takes the next number, so the threads share every directory. The first wrong result ends the program.
#![allow(clippy::print_stdout, clippy::disallowed_methods, reason = "this program measures a real file system")]

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Barrier, OnceLock};
use std::time::{Duration, Instant};

const DIRS: usize = 10;
const FILE_BYTES: usize = 4096;
const APPEND_BYTES: usize = 1024;
const DEPTH: usize = 20;
/// No new step begins after this time.
const TIME_LIMIT: Duration = Duration::from_secs(20);

struct Phase {
    name: String,
    root: PathBuf,
    count: usize,
    log: OnceLock<File>,
}

impl Phase {
    fn prepare(&self) -> io::Result<()> {
        fs::create_dir_all(&self.root)?;
        if self.name.starts_with("create") {
            (0..DIRS).try_for_each(|dir| fs::create_dir(self.dir(dir)))?;
        } else if self.name == "append" {
            let log = File::options().create_new(true).append(true).open(self.root.join("log"))?;
            self.log.get_or_init(|| log);
        }
        Ok(())
    }

    fn steps(&self) -> usize {
        if self.name == "list" { DIRS } else { self.count }
    }

    /// Takes a step, and returns the number of operations that it counts as.
    fn step(&self, number: usize) -> io::Result<usize> {
        let file = self.dir(number).join(format!("f{number}"));
        match (self.name.as_str(), self.log.get()) {
            ("create", _) => fs::write(file, content(number, FILE_BYTES))?,
            ("create-fsync", _) => write_durably(&File::create(file)?, &content(number, FILE_BYTES))?,
            ("read", _) => check(fs::read(file)? == content(number, FILE_BYTES))?,
            ("stat", _) => check(fs::metadata(file)?.len() == FILE_BYTES as u64)?,
            ("list", _) => return self.list(number),
            ("rename", _) => fs::rename(&file, file.with_extension("r"))?,
            ("delete", _) => fs::remove_file(file.with_extension("r"))?,
            ("append", Some(log)) => write_durably(log, &content(number, APPEND_BYTES))?,
            ("mkdirs", _) => return self.make_chain(number),
            _ => return Err(io::Error::other("unknown phase")),
        }
        Ok(1)
    }

    fn list(&self, dir: usize) -> io::Result<usize> {
        let entries = fs::read_dir(self.dir(dir))?.try_fold(0, |count, entry| entry.map(|_| count + 1))?;
        check(entries == self.count.saturating_sub(dir).div_ceil(DIRS))?;
        Ok(entries)
    }

    fn make_chain(&self, number: usize) -> io::Result<usize> {
        let mut dir = self.root.join(format!("t{number}"));
        for depth in 0..DEPTH {
            fs::create_dir(&dir)?;
            dir.push(format!("n{depth}"));
        }
        Ok(DEPTH)
    }

    fn dir(&self, number: usize) -> PathBuf {
        self.root.join(format!("d{}", number % DIRS))
    }

    /// Takes steps until none is left. Returns the start, the end and the operations of each.
    fn work(&self, next: &AtomicUsize) -> io::Result<Vec<(Instant, Instant, usize)>> {
        let deadline = Instant::now() + TIME_LIMIT;
        let mut steps = Vec::new();
        loop {
            let began = Instant::now();
            let number = if began < deadline { next.fetch_add(1, Ordering::Relaxed) } else { usize::MAX };
            if number >= self.steps() {
                return Ok(steps);
            }

            let operations = self.step(number)?;
            steps.push((began, Instant::now(), operations));
        }
    }
}

/// Incompressible bytes that depend on `number`.
fn content(number: usize, len: usize) -> Vec<u8> {
    let mut state = number as u64 ^ 0x9E37_79B9_7F4A_7C15;
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes
}

fn write_durably(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes)?;
    file.sync_all()
}

fn check(is_right: bool) -> io::Result<()> {
    if is_right { Ok(()) } else { Err(io::Error::other("the file system gave a wrong result")) }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, root, count, threads] = &args[..] else {
        return Err("usage: metabench PHASE DIRECTORY COUNT THREADS".into());
    };
    let phase = Phase { name: name.clone(), root: root.into(), count: count.parse()?, log: OnceLock::new() };
    let threads: usize = threads.parse()?;
    phase.prepare()?;

    let gate = Barrier::new(threads);
    let next = AtomicUsize::new(0);
    let work = || {
        gate.wait();
        phase.work(&next)
    };
    let steps = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join().expect("no panic")).collect::<io::Result<Vec<_>>>()
    })?
    .concat();
    if let Some(log) = phase.log.get() {
        check(log.metadata()?.len() == (steps.len() * APPEND_BYTES) as u64)?;
    }

    let began = steps.iter().map(|(began, ..)| *began).min().ok_or("no step was taken")?;
    let ended = steps.iter().map(|(_, ended, _)| *ended).max().unwrap_or(began);
    let operations: usize = steps.iter().map(|(.., operations)| operations).sum();
    let mut times: Vec<Duration> = steps.iter().map(|(began, ended, _)| *ended - *began).collect();
    times.sort_unstable();

    let ops_per_s = operations as f64 / (ended - began).as_secs_f64();
    let p99_ms = times[(times.len() - 1) * 99 / 100].as_secs_f64() * 1000.0;
    println!(r#"{{"ops_per_s": {ops_per_s}, "p99_ms": {p99_ms}, "reached": {}}}"#, steps.len());
    Ok(())
}
