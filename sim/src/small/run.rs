//! Runs many seeds on a pool of threads.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the program's output")]

use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use weft_core::broken::{self, Bug, Variant};

use super::{Tally, one};

/// Arguments of `small`.
#[derive(clap::Args, Clone, Debug)]
pub struct Many {
    /// Stop after this many minutes; without --seeds, run until then.
    #[arg(long)]
    pub minutes: Option<f64>,
    /// Number of seeds; default: 1000, or unlimited with --minutes.
    #[arg(long)]
    pub seeds: Option<u64>,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    pub from: u64,
    /// Seeds to run in parallel; default: the number of CPUs.
    #[arg(long)]
    pub jobs: Option<usize>,
    /// Enable a seeded bug: one of the variants of `prove`.
    #[arg(long = "bug", alias = "broken", value_name = "VARIANT", value_parser = bug_names())]
    pub broken: Option<String>,
}

fn bug_names() -> Vec<&'static str> {
    Variant::ALL.iter().map(|variant| variant.name()).chain(Bug::ALL.iter().map(|bug| bug.name())).collect()
}

/// Stop after this many failures: more would add nothing.
const MAX_FAILURES: usize = 10;

/// Runs the seeds, then prints a summary. Prints a replay command for each failure.
pub fn run(many: &Many) -> ExitCode {
    let name = many.broken.as_deref().unwrap_or_default();
    match name.parse::<Bug>() {
        Ok(bug) => bug.choose(),
        Err(_) => broken::choose(name.parse().ok()),
    }
    let broken = many.broken.as_ref().map(|variant| format!(" --bug={variant}")).unwrap_or_default();
    let seeds = many.seeds.unwrap_or(if many.minutes.is_some() { u64::MAX } else { 1000 });
    let end = many.from.saturating_add(seeds);
    let limit = many.minutes.map(|minutes| Duration::from_secs_f64(60.0 * minutes.max(0.0)));
    let jobs = many.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from)).max(1);
    let started = Instant::now();
    let next = AtomicU64::new(many.from);
    let results = Mutex::new((0u64, Tally::default(), Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let late = limit.is_some_and(|limit| started.elapsed() >= limit);
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let enough = results.lock().unwrap_or_else(PoisonError::into_inner).2.len() >= MAX_FAILURES;
                    if late || enough || seed >= end {
                        return;
                    }
                    let outcome = one(seed);
                    let (done, sum, failed) = &mut *results.lock().unwrap_or_else(PoisonError::into_inner);
                    *done += 1;
                    match outcome {
                        Ok(tally) => sum.absorb(&tally),
                        Err(violation) => {
                            eprintln!("seed {seed}: {violation}");
                            eprintln!("replay with: weft-sim small --seeds 1 --from {seed}{broken}");
                            failed.push(seed);
                        }
                    }
                }
            });
        }
    });
    let (done, tally, failed) = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    let took = started.elapsed().as_secs_f64();
    println!("{done} seeds in {took:.1} s, {:.0} steps per minute; {tally}", tally.steps as f64 / took * 60.0);
    if failed.is_empty() && done > 0 {
        println!("all passed");
        ExitCode::SUCCESS
    } else {
        println!("{} FAILED: {failed:?}", failed.len());
        ExitCode::FAILURE
    }
}
