//! Mutation testing of the simulator: enables seeded bugs one at a time and runs seeds until an invariant fails. As a
//! control, the same seeds must pass without the bug.
#![allow(clippy::print_stdout, reason = "this is the program's output")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use weft_core::broken::{Bug, Variant};

use crate::child::{self, Finished};

/// Arguments of `prove`.
#[derive(clap::Args, Clone)]
pub(crate) struct Prove {
    /// Check only this seeded bug; default: all.
    #[arg(long)]
    variant: Option<SeededBug>,
    /// Bugs to check in parallel; default: the number of CPUs.
    #[arg(long)]
    jobs: Option<usize>,
}

/// A seeded bug: in the code, or in the disk behaviour that the code relies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeededBug {
    Code(Variant),
    Recovery(Bug),
    /// Disks acknowledge flushes without performing them.
    Disks,
}

const LYING_DISKS: &str = "lying-disks";

impl SeededBug {
    fn arg(self) -> String {
        match self {
            SeededBug::Code(_) | SeededBug::Recovery(_) => format!("--bug={self}"),
            SeededBug::Disks => format!("--{LYING_DISKS}"),
        }
    }
}

impl fmt::Display for SeededBug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SeededBug::Code(variant) => variant.fmt(f),
            SeededBug::Recovery(bug) => bug.fmt(f),
            SeededBug::Disks => f.write_str(LYING_DISKS),
        }
    }
}

impl FromStr for SeededBug {
    type Err = String;

    fn from_str(text: &str) -> Result<SeededBug, String> {
        let names = || CASES.iter().map(|case| case.variant.to_string()).collect::<Vec<_>>().join(", ");
        let found = CASES.iter().map(|case| case.variant).find(|bug| bug.to_string() == text);
        found.ok_or_else(|| format!("there is no such variant; choose from {}", names()))
    }
}

/// The kind of run that finds a bug.
#[derive(Clone, Copy)]
enum FoundBy {
    /// A whole cluster with these faults, for this many simulated seconds.
    Cluster(&'static str, u64),
    /// The same, with a second site and a mirror.
    Mirrors(&'static str, u64),
    /// A whole cluster with crashes, in the seeds that compact a topic.
    Compaction,
    /// This drill.
    Drill(&'static str),
    /// The state machine simulation.
    Small,
}

/// A seeded bug, and the seeds within which it must be found.
struct Case {
    variant: SeededBug,
    by: FoundBy,
    /// The first seed, chosen because it finds the bug, so that one run is usually enough.
    first: u64,
    /// Maximum number of seeds. Code changes alter which seeds find the bug.
    max_seeds: u64,
}

const fn case(variant: Variant, by: FoundBy, first: u64, max_seeds: u64) -> Case {
    Case { variant: SeededBug::Code(variant), by, first, max_seeds }
}

const fn drill_case(bug: Bug, drill: &'static str, max_seeds: u64) -> Case {
    Case { variant: SeededBug::Recovery(bug), by: FoundBy::Drill(drill), first: 1, max_seeds }
}

/// Slowest first, so that parallel jobs finish together.
const CASES: &[Case] = &[
    drill_case(Bug::UploadAssumed, "tier", 10),
    drill_case(Bug::ObjectSweptEarly, "tier", 20),
    drill_case(Bug::KeptTooLate, "lazy-mirror", 5),
    drill_case(Bug::CreationCancelled, "slow-disks", 5),
    drill_case(Bug::RecordsTrusted, "corrupt-records", 5),
    drill_case(Bug::ReviewSkipped, "lost-rights", 5),
    drill_case(Bug::VotersCrowded, "lose-host", 5),
    drill_case(Bug::StaleReplicaRevived, "lose-quorum", 20),
    drill_case(Bug::RevertIgnored, "revert-node", 10),
    drill_case(Bug::SoleRevertTrusted, "reverted-first", 10),
    drill_case(Bug::OlderSourceFollowed, "older-source", 5),
    drill_case(Bug::IdsRepeated, "revert-cluster", 5),
    case(Variant::BaseReleased, FoundBy::Mirrors("cut-site", 8), 1, 20),
    case(Variant::FlippedEarly, FoundBy::Mirrors("bad-link", 8), 1, 20),
    case(Variant::RotUnhealed, FoundBy::Cluster("corrupt-chunk", 10), 3, 40),
    case(Variant::DeletionFeigned, FoundBy::Cluster("crash", 6), 1, 20),
    case(Variant::PositionFirst, FoundBy::Cluster("crash", 6), 11, 20),
    case(Variant::ChunkUnflushed, FoundBy::Cluster("crash", 6), 17, 20),
    case(Variant::ExtentFirst, FoundBy::Cluster("crash", 6), 10, 20),
    case(Variant::RepliesForgotten, FoundBy::Cluster("wipe,crash", 12), 12, 60),
    Case { variant: SeededBug::Disks, by: FoundBy::Cluster("crash", 6), first: 11, max_seeds: 20 },
    case(Variant::ReadAlone, FoundBy::Cluster("isolate", 10), 52, 150),
    case(Variant::TermCutShort, FoundBy::Cluster("cut-client", 12), 41, 60),
    case(Variant::GrantAfterRecall, FoundBy::Cluster("crash", 12), 10, 60),
    // Rare: the invalidation must take longer than the mutation's commit and reply together.
    case(Variant::NoticeUnheeded, FoundBy::Cluster("crash", 12), 266, 600),
    case(Variant::LeaseRemembered, FoundBy::Cluster("crash", 6), 5, 30),
    case(Variant::HeldReordered, FoundBy::Cluster("crash", 6), 7, 30),
    Case {
        variant: SeededBug::Recovery(Bug::RemovedTooSoon),
        by: FoundBy::Cluster("crash", 6),
        first: 1,
        max_seeds: 30,
    },
    // The lock workload runs in the first of these seeds, and in two of every ten after it.
    case(Variant::LocksKept, FoundBy::Cluster("crash", 6), 4, 13),
    // The release workload runs in one seed of every ten.
    case(Variant::SwitchUnchecked, FoundBy::Cluster("crash", 6), 2, 21),
    case(Variant::FileUnsealed, FoundBy::Cluster("crash", 6), 2, 21),
    // So does the stream workload.
    case(Variant::ProducersForgotten, FoundBy::Cluster("crash", 20), 19, 21),
    Case { variant: SeededBug::Recovery(Bug::MergedRemovedFirst), by: FoundBy::Compaction, first: 157, max_seeds: 41 },
    case(Variant::WipedVotes, FoundBy::Cluster("wipe", 6), 9, 10),
    case(Variant::CursorFirst, FoundBy::Small, 1, 40),
    Case { variant: SeededBug::Recovery(Bug::IndexTrusted), by: FoundBy::Small, first: 1, max_seeds: 200 },
    Case { variant: SeededBug::Recovery(Bug::ManifestTrusted), by: FoundBy::Small, first: 1, max_seeds: 20 },
    case(Variant::TornTail, FoundBy::Small, 1, 20),
    case(Variant::RemovedAcknowledges, FoundBy::Small, 9, 40),
    case(Variant::PlaceEmpty, FoundBy::Small, 1, 20),
    case(Variant::LogUnflushed, FoundBy::Small, 1, 10),
    case(Variant::GraceSkipped, FoundBy::Small, 1, 10),
    case(Variant::SegmentUnsalted, FoundBy::Small, 1, 10),
    case(Variant::SplitUncounted, FoundBy::Small, 1, 10),
    case(Variant::DoneAgain, FoundBy::Small, 1, 10),
    case(Variant::PastForgotten, FoundBy::Small, 2, 10),
    case(Variant::MarksDropped, FoundBy::Small, 5, 10),
    case(Variant::GoneForgotten, FoundBy::Small, 2, 10),
    case(Variant::CloneUncounted, FoundBy::Small, 2, 20),
];

impl Case {
    fn args(&self, seed: u64) -> Vec<String> {
        match self.by {
            FoundBy::Cluster(kinds, seconds) => cluster_args(seed, kinds, seconds),
            FoundBy::Mirrors(kinds, seconds) => [cluster_args(seed, kinds, seconds), vec!["--sites=2".into()]].concat(),
            FoundBy::Compaction => cluster_args(seed, "crash", 20),
            FoundBy::Drill(drill) => vec!["replay".into(), seed.to_string(), format!("--drill={drill}")],
            FoundBy::Small => vec!["small".into(), "--seeds=1".into(), format!("--from={seed}"), "--jobs=1".into()],
        }
    }

    fn seeds(&self) -> Vec<u64> {
        let is_suitable = |seed: &u64| !matches!(self.by, FoundBy::Compaction) || weft_sim::workload::compacts(*seed);
        (self.first..).filter(is_suitable).take(self.max_seeds as usize).collect()
    }

    fn broken_args(&self, seed: u64) -> Vec<String> {
        [self.args(seed), vec![self.variant.arg()]].concat()
    }

    /// Runs seeds with the bug until an invariant fails, and prints the result. Returns whether it was found, and the
    /// seeds tried.
    fn prove(&self) -> (bool, Vec<u64>) {
        let started = Instant::now();
        let variant = self.variant;
        let max_seeds = self.max_seeds;
        let mut seeds = self.seeds();
        let found = seeds.iter().find_map(|&seed| Some((seed, passed(&self.broken_args(seed)).err()?)));
        let Some((seed, what)) = found else {
            println!("{variant}: NOT FOUND in {max_seeds} seeds from {}", self.first);
            return (false, seeds);
        };

        seeds.retain(|tried| *tried <= seed);
        let tried = seeds.len();
        let seconds = started.elapsed().as_secs_f64();
        let line = self.broken_args(seed).join(" ");
        println!(
            "{variant}: found after {tried} of at most {max_seeds} seeds, \
             in {seconds:.1} s: {what}\n    weft-sim {line}"
        );
        (true, seeds)
    }
}

fn cluster_args(seed: u64, kinds: &str, seconds: u64) -> Vec<String> {
    vec!["replay".into(), seed.to_string(), format!("--seconds={seconds}"), format!("--faults={kinds}")]
}

/// Runs all cases, then the control.
pub(crate) fn run(prove: &Prove) -> ExitCode {
    let jobs = prove.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from)).max(1);
    let cases: Vec<&Case> =
        CASES.iter().filter(|case| prove.variant.is_none_or(|variant| variant == case.variant)).collect();
    if cases.is_empty() {
        println!("this variant has no test case");
        return ExitCode::FAILURE;
    }
    let proofs = each(&cases, jobs, |case| case.prove());
    let found = proofs.iter().all(|(found, _)| *found);
    let tried = cases.iter().zip(proofs).flat_map(|(case, (_, seeds))| seeds.into_iter().map(|seed| case.args(seed)));
    let control: Vec<Vec<String>> = tried.collect::<BTreeSet<_>>().into_iter().collect();
    let started = Instant::now();
    let failures = each(&control, jobs, |args| passed(args).map_err(|what| (args.join(" "), what)));
    let failures: Vec<_> = failures.into_iter().filter_map(Result::err).collect();
    for (line, what) in &failures {
        println!("FAILED without a seeded bug: {what}\n    weft-sim {line}");
    }
    if failures.is_empty() {
        let count = control.len();
        let seconds = started.elapsed().as_secs_f64();
        println!("without seeded bugs, all {count} of these runs passed, in {seconds:.1} s");
    }
    if found && failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Maps `work` over `all` on `jobs` threads, preserving order.
fn each<T: Sync, R: Send>(all: &[T], jobs: usize, work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let done = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let Some(one) = all.get(at) else { return };
                    let result = work(one);
                    done.lock().unwrap_or_else(PoisonError::into_inner).insert(at, result);
                }
            });
        }
    });
    done.into_inner().unwrap_or_else(PoisonError::into_inner).into_values().collect()
}

/// Runs one seed. `Err` describes the violation in one line.
fn passed(args: &[String]) -> Result<(), String> {
    match child::run(args) {
        Ok(Finished { ok: true, .. }) => Ok(()),
        Ok(finished) => Err(verdict(&finished)),
        Err(error) => panic!("start {args:?}: {error}"),
    }
}

/// Extracts the violation from a failed child's output.
///
/// # Panics
/// If there is none: the child was killed or is another program, which must not count as finding the bug.
fn verdict(finished: &Finished) -> String {
    const MAX_LEN: usize = 200;
    let violation = finished.line.split_once("VIOLATION ").map(|(_, what)| what.to_string());
    let mut errors = finished.errors.lines();
    let mut again = finished.errors.lines();
    // A panic's first line has the location, its second the message.
    let panic = || Some([errors.find(|line| line.starts_with("PANIC "))?, errors.next().unwrap_or_default()].join(" "));
    let small = || Some(again.find(|line| line.starts_with("seed "))?.to_string());
    let what = violation.or_else(panic).or_else(small);
    let what = what
        .unwrap_or_else(|| panic!("a seed failed without reporting a violation: {}{}", finished.line, finished.errors));
    what.chars().take(MAX_LEN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_variant_has_one_case_and_is_documented() {
        let doc = include_str!("../../docs/internals/simulation.md");
        let others = Bug::ALL.iter().copied().map(SeededBug::Recovery).chain([SeededBug::Disks]);
        for broken in Variant::ALL.iter().copied().map(SeededBug::Code).chain(others) {
            let cases: Vec<&Case> = CASES.iter().filter(|case| case.variant == broken).collect();
            let [case] = cases[..] else { panic!("{broken} has {} cases", cases.len()) };
            let line = doc.lines().find(|line| line.starts_with(&format!("| `{broken}` |")));
            let line = line.unwrap_or_else(|| panic!("{broken} is not in docs/internals/simulation.md"));
            assert!(
                line.contains(&format!(" | {} | ", case.max_seeds)),
                "the table must show a limit of {} seeds: {line}",
                case.max_seeds
            );
        }
    }
}
