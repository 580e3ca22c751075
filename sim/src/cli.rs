//! The command line: one process per seed, one process at a time per CPU.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the program's output")]

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use tracing::Level;
use weft_sim::drill::Drill;
use weft_sim::nemesis::Kind;
use weft_sim::run::{self, Plan};
use weft_sim::small;

use crate::child::{self, Finished};
use crate::prove::{self, Prove, SeededBug};

/// Deterministic simulator for Weft clusters. Runs real nodes and clients in one thread from one seed, injects crashes,
/// data loss, disk faults, network faults and clock jumps, then checks invariants.
#[derive(Parser)]
#[command(
    name = "weft-sim",
    after_help = "A failing seed prints the command that replays it. Regression seeds are in sim/seeds.txt."
)]
struct Cli {
    #[command(subcommand)]
    command: Action,
}

#[derive(clap::Args, Clone)]
struct RunOptions {
    /// Simulated seconds of workload and faults; the final checks run afterwards.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Number of clients; every second one uses write leases.
    #[arg(long, default_value_t = 4)]
    clients: u64,
    /// Inject no faults.
    #[arg(long = "no-faults", alias = "calm")]
    calm: bool,
    /// Inject only these faults, instead of those that the seed selects.
    #[arg(long, value_name = "KIND", value_delimiter = ',', conflicts_with = "calm")]
    faults: Vec<Kind>,
    /// Make disks acknowledge flushes without performing them; an invariant must fail.
    #[arg(long)]
    lying_disks: bool,
    /// Enable a seeded bug: one of the variants of `prove`.
    #[arg(long = "bug", alias = "broken", value_name = "VARIANT")]
    broken: Option<SeededBug>,
    /// Number of sites that mirror each other, 1 to 3; by default chosen by the seed, usually 1.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=3))]
    sites: Option<u8>,
    /// Let two tenants saturate the cluster, without faults, and check their shares.
    #[arg(long)]
    tenants: bool,
    /// Keep two volumes for each of this many nodes busy, without faults, and check the busiest node's share.
    #[arg(long, value_name = "NODES", value_parser = clap::value_parser!(u8).range(3..), conflicts_with = "tenants")]
    scale: Option<u8>,
    /// Cause a disaster, follow the runbook, and check all files. By default one seed in four does that.
    #[arg(long, conflicts_with_all = ["tenants", "scale", "faults", "calm", "sites"])]
    drill: Option<Drill>,
}

#[derive(Subcommand)]
enum Action {
    /// Run many seeds and print a summary.
    Run {
        /// Number of seeds.
        #[arg(long, default_value_t = 10)]
        seeds: u64,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Start no new seeds after this many minutes.
        #[arg(long)]
        minutes: Option<u64>,
        /// Seeds to run in parallel; default: the number of CPUs.
        #[arg(long)]
        jobs: Option<usize>,
        /// Run the regression seeds of sim/seeds.txt instead, each with its recorded arguments.
        #[arg(long, conflicts_with_all = [
            "seeds", "from", "seconds", "clients", "calm", "faults", "lying_disks", "broken", "sites"
        ])]
        known: bool,
        #[command(flatten)]
        options: RunOptions,
    },
    /// Run one seed in this process.
    Replay {
        /// The seed.
        seed: u64,
        /// Write all events down to debug level to FILE; default: a file in the temporary directory.
        #[arg(long, value_name = "FILE")]
        trace: Option<Option<PathBuf>>,
        /// Include events of every level in the hash; slow.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        options: RunOptions,
    },
    /// Simulate only the state machines, at millions of steps per minute.
    Small(small::Many),
    /// Enable seeded bugs one at a time and verify that the simulator finds each.
    Prove(Prove),
    /// Check determinism: run one seed in two processes and compare every event of every crate.
    Twice {
        /// The seed.
        seed: u64,
        #[command(flatten)]
        options: RunOptions,
    },
}

impl RunOptions {
    fn plan(&self, seed: u64) -> Plan {
        Plan {
            seed,
            seconds: self.seconds,
            clients: self.clients,
            faults: !self.calm,
            kinds: self.faults.clone(),
            lying_disks: self.lying_disks || self.broken == Some(SeededBug::Disks),
            broken: if let Some(SeededBug::Code(variant)) = self.broken { Some(variant) } else { None },
            bug: if let Some(SeededBug::Recovery(bug)) = self.broken { Some(bug) } else { None },
            drill: self.drill,
            sites: self.sites,
            tenants: self.tenants,
            scale: self.scale,
        }
    }

    fn args(&self) -> Vec<String> {
        let mut args = vec![format!("--seconds={}", self.seconds), format!("--clients={}", self.clients)];
        if self.calm {
            args.push("--no-faults".into());
        }
        let kinds = self.faults.iter().filter_map(ValueEnum::to_possible_value);
        args.extend(kinds.map(|kind| format!("--faults={}", kind.get_name())));
        if self.lying_disks {
            args.push("--lying-disks".into());
        }
        if self.tenants {
            args.push("--tenants".into());
        }
        args.extend(self.scale.map(|nodes| format!("--scale={nodes}")));
        args.extend(
            self.drill.and_then(|drill| drill.to_possible_value()).map(|drill| format!("--drill={}", drill.get_name())),
        );
        args.extend(self.broken.map(|variant| format!("--bug={variant}")));
        args.extend(self.sites.map(|sites| format!("--sites={sites}")));
        args
    }
}

pub(crate) fn main() -> ExitCode {
    match Cli::parse().command {
        Action::Run { seeds, from, minutes, jobs, known, options } => {
            let runs = match known {
                true => known_runs(),
                false => (from..from.saturating_add(seeds)).map(|seed| replay_args(seed, &options)).collect(),
            };
            run_many(&runs, minutes, jobs)
        }
        Action::Replay { seed, trace, all, options } => {
            let somewhere = || std::env::temp_dir().join(format!("seed-{seed}.trace"));
            replay(seed, trace.map(|file| file.unwrap_or_else(somewhere)), all, &options)
        }
        Action::Small(many) => small::run(&many),
        Action::Prove(what) => prove::run(&what),
        Action::Twice { seed, options } => twice(seed, &options),
    }
}

fn replay(seed: u64, trace: Option<PathBuf>, all: bool, options: &RunOptions) -> ExitCode {
    let taken = match (all, &trace) {
        (true, _) => Level::TRACE,
        (false, Some(_)) => Level::DEBUG,
        (false, None) => Level::INFO,
    };
    if let Some(file) = &trace {
        // Print this first, since the run may panic.
        println!("writing the trace to {}", file.display());
    }
    let report = run::one(&options.plan(seed), trace.as_deref(), taken);
    println!("{report}");
    if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Arguments of a child that runs one seed.
fn replay_args(seed: u64, options: &RunOptions) -> Vec<String> {
    [vec!["replay".into(), seed.to_string()], options.args()].concat()
}

/// The regression runs of `seeds.txt`: one per line, with its arguments before the colon.
fn known_runs() -> Vec<Vec<String>> {
    let lines = include_str!("../seeds.txt").lines().map(str::trim);
    let runs = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let args = |line: &str| line.split(':').next().unwrap_or_default().split_whitespace().map(String::from).collect();
    runs.map(args).collect()
}

/// Interval between progress lines.
const PROGRESS: Duration = Duration::from_secs(10);

/// Results of the seeds so far.
#[derive(Default)]
struct Tally {
    done: u64,
    failed: Vec<String>,
    faults: run::Faults,
    last_report: Duration,
}

fn run_many(runs: &[Vec<String>], minutes: Option<u64>, jobs: Option<usize>) -> ExitCode {
    let started = std::time::Instant::now();
    let next = std::sync::atomic::AtomicUsize::new(0);
    let tally = std::sync::Mutex::new(Tally::default());
    let workers = jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let lock = || tally.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    std::thread::scope(|scope| {
        for _ in 0..workers.max(1) {
            scope.spawn(|| {
                loop {
                    let late = minutes.is_some_and(|m| started.elapsed() >= Duration::from_secs(60 * m));
                    let next = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    let Some(args) = runs.get(next).filter(|_| !late) else { return };
                    let finished = child::run(args).unwrap_or_else(|error| Finished {
                        ok: false,
                        line: format!("could not be run: {error}"),
                        errors: String::new(),
                    });
                    let mut tally = lock();
                    tally.done += 1;
                    tally.faults.add_line(&finished.line);
                    if !finished.ok {
                        let again = args.join(" ");
                        println!("FAILED: {}", finished.line);
                        eprintln!("{}", finished.errors);
                        println!("replay with: weft-sim {again}");
                        tally.failed.push(again);
                    }
                    if started.elapsed() >= tally.last_report + PROGRESS {
                        tally.last_report = started.elapsed();
                        let done = tally.done;
                        let failed = tally.failed.len();
                        let of = runs.len();
                        println!("{done} of {of} seeds in {} s, {failed} failed", tally.last_report.as_secs());
                    }
                }
            });
        }
    });
    let Tally { done, mut failed, faults, .. } = tally.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    let took = started.elapsed().as_secs_f64();
    let speed = done as f64 * 60.0 / took / workers.max(1) as f64;
    println!("{done} seeds in {took:.0} s, {speed:.0} per minute per process; faults injected: {faults}");
    if failed.is_empty() && done > 0 {
        println!("all passed");
        ExitCode::SUCCESS
    } else {
        failed.sort_unstable();
        println!("{} FAILED:\n{}", failed.len(), failed.join("\n"));
        ExitCode::FAILURE
    }
}

fn twice(seed: u64, options: &RunOptions) -> ExitCode {
    let args = [replay_args(seed, options), vec!["--all".into()]].concat();
    let both = (child::run(&args), child::run(&args));
    match both {
        (Ok(a), Ok(b)) => {
            println!("{}\n{}", a.line, b.line);
            let same = a.line == b.line && a.line.contains("hash=");
            println!("{}", if same { "identical: every event matches" } else { "DIFFERENT" });
            if same && a.ok && b.ok {
                ExitCode::SUCCESS
            } else {
                eprintln!("{}{}", a.errors, b.errors);
                ExitCode::FAILURE
            }
        }
        (a, b) => {
            for error in [a.err(), b.err()].into_iter().flatten() {
                eprintln!("could not run seed {seed}: {error}");
            }
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_regression_seed_has_valid_arguments() {
        let runs = known_runs();
        assert!(!runs.is_empty());
        for run in runs {
            let args = ["weft-sim".to_string()].into_iter().chain(run.clone());
            let action = Cli::try_parse_from(args).unwrap_or_else(|error| panic!("{run:?}: {error}")).command;
            assert!(matches!(action, Action::Replay { .. } | Action::Small(_)), "{run:?}");
        }
    }

    #[test]
    fn printed_replay_command_reproduces_the_plan() {
        let parse = |args: Vec<String>| {
            let args = [vec!["weft-sim".to_string()], args].concat();
            Cli::try_parse_from(args).unwrap_or_else(|error| panic!("{error}")).command
        };
        for run in [
            "run",
            "run --seconds=12 --clients=3 --calm",
            "run --seconds=12 --faults=wipe,crash --lying-disks --broken=read-alone --sites=2",
            "run --faults=rot,rot-log,hand-over --bug=read-alone",
            "run --drill=lose-host --bug=voters-crowded",
        ] {
            let Action::Run { options, .. } = parse(run.split(' ').map(String::from).collect()) else {
                panic!("{run}")
            };
            let line = replay_args(7, &options);
            let Action::Replay { seed: 7, options: again, .. } = parse(line.clone()) else { panic!("{line:?}") };
            assert_eq!(format!("{:?}", again.plan(7)), format!("{:?}", options.plan(7)), "{line:?}");
        }
    }

    #[test]
    fn trace_file_name_is_optional() {
        let trace = |args: &[&str]| match Cli::try_parse_from(["weft-sim", "replay", "7"].iter().chain(args)) {
            Ok(Cli { command: Action::Replay { seed: 7, trace, .. } }) => trace,
            other => panic!("{args:?}: {:?}", other.err()),
        };
        assert_eq!(trace(&[]), None);
        assert_eq!(trace(&["--trace"]), Some(None));
        assert_eq!(trace(&["--trace", "/tmp/seed7"]), Some(Some("/tmp/seed7".into())));
    }
}
