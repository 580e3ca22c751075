//! Runs one seed and reports the result.

use std::fmt;
use std::path::Path;

use tracing::Level;
use weft_core::broken::{self, Bug, Variant};

use crate::drill::{self, Drill};
use crate::nemesis::Kind;
use crate::trace::{Digest, Tracer};
use crate::{det, scale, tenants, world};

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The source of all randomness.
    pub seed: u64,
    /// Simulated seconds of workload and faults.
    pub seconds: u64,
    /// Number of clients.
    pub clients: u64,
    /// Whether to inject faults.
    pub faults: bool,
    /// The fault kinds; chosen by the seed if empty.
    pub kinds: Vec<Kind>,
    /// Whether disks acknowledge flushes without performing them.
    pub lying_disks: bool,
    /// The seeded bug to enable, if any.
    pub broken: Option<Variant>,
    /// Number of sites that mirror each other; chosen by the seed if `None`.
    pub sites: Option<u8>,
    /// Whether to run [`crate::tenants`] in place of the workloads and faults.
    pub tenants: bool,
    /// The number of nodes on which to run [`crate::scale`] instead.
    pub scale: Option<u8>,
    /// The drill to run instead.
    pub drill: Option<Drill>,
    /// A seeded bug to enable in place of `broken`.
    pub bug: Option<Bug>,
}

impl Plan {
    /// The drill to run: the one that was asked for, or the seed's if nothing else was.
    fn drill(&self) -> Option<Drill> {
        let is_open = self.faults && self.kinds.is_empty() && self.sites.is_none() && !self.lying_disks;
        self.drill.or(Drill::of_seed(self.seed).filter(|_| is_open))
    }

    /// The nodes whose disks are slow for the whole run: one or all, in one seed of eight.
    pub(crate) fn slow_disks(&self, nodes: usize) -> std::ops::Range<usize> {
        let is_allowed = self.faults && (self.kinds.is_empty() || self.kinds.contains(&Kind::SlowDisk));
        match self.seed % 16 {
            6 if is_allowed => nodes - 1..nodes,
            14 if is_allowed => 0..nodes,
            _ => 0..0,
        }
    }
}

/// Defines a struct of counters that can be summed, printed and parsed.
macro_rules! counters {
    ($(#[doc = $about:literal])* $name:ident { $($(#[doc = $doc:literal])* $field:ident,)* }) => {
        $(#[doc = $about])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct $name {
            $($(#[doc = $doc])* pub $field: u64,)*
        }

        impl $name {
            fn fields(&mut self) -> Vec<(&'static str, &mut u64)> {
                vec![$((stringify!($field), &mut self.$field)),*]
            }

            /// Adds `other` to each counter.
            pub fn add(&mut self, other: &$name) {
                $(self.$field += other.$field;)*
            }
        }
    };
}

counters! {
    /// Counts of the faults injected and the work done. The field names are the keys of the output.
    Faults {
        /// Power losses.
        crashes,
        /// Crashes or kills shortly after a start.
        start_crashes,
        /// Process kills, which preserve the page cache.
        kills,
        /// Unflushed writes lost or torn by crashes.
        hurt_writes,
        /// Pages that a failed flush marked clean.
        given_up_pages,
        /// Record stores rolled back to an earlier batch.
        stale_records,
        /// Chunk indexes rolled back to an earlier batch.
        stale_indexes,
        /// Chunk indexes that came back with holes or empty.
        lost_indexes,
        /// Data directories erased.
        wipes,
        /// Nodes that returned to an older copy of their data directory.
        reverts,
        /// Whole clusters that did.
        restores,
        /// Quorums lost for good.
        lost_quorums,
        /// Hosts that failed with all their nodes.
        lost_hosts,
        /// Standbys that took over, by a failover or a switchover.
        failovers,
        /// Crashes and partitions during a drill's recovery.
        second_faults,
        /// Raft logs corrupted before a crash.
        rotten_logs,
        /// Corrupt Raft logs discarded.
        lost_logs,
        /// Nodes kept down until the end.
        deaths,
        /// Drains started or cancelled.
        drains,
        /// Nodes removed permanently.
        removals,
        /// Nodes that joined during the workload.
        late_joins,
        /// Restarts of nodes that exited or failed to start.
        restarts,
        /// Nodes suspended and resumed.
        suspensions,
        /// Two-way partitions.
        partitions,
        /// One-way partitions.
        one_way,
        /// Nodes isolated from all others.
        isolations,
        /// Clients partitioned from all nodes until their leases expired.
        silenced_clients,
        /// Links made slow.
        slow_links,
        /// Connection ends reset.
        resets,
        /// Disks that were slow for the whole run.
        slow_disks,
        /// Disks made temporarily slow, full or failing.
        sick_disks,
        /// Calls that failed with EIO.
        disk_errors,
        /// Calls that failed with ENOSPC.
        no_room,
        /// Reads and flushes that stalled.
        stalls,
        /// Bits flipped at rest.
        flipped_bits,
        /// Leadership transfers.
        handed_over,
        /// Wall clocks that jumped.
        clock_jumps,
        /// Mutations acknowledged to clients.
        acknowledged,
        /// Mutations with an unknown outcome.
        unknown,
        /// Reads checked against acknowledged data.
        reads,
        /// Checked reads of other clients' files.
        peer_reads,
        /// Reads and writes of the shared register file.
        shared,
        /// Calls of clients that contended for the same names.
        contended,
        /// Write leases granted.
        leases,
        /// Read leases granted.
        read_leases,
        /// Leases recalled.
        recalls,
        /// Invalidations received in place of a read lease recall.
        notices,
        /// Write leases lost through expiry, or together with their write-back batch.
        lost_leases,
        /// Mutations applied locally under write leases.
        held,
        /// Those of them that removed a part of a tree.
        queued_removals,
        /// Clusters with TLS.
        secured,
        /// Durable increments under a lock.
        turns,
        /// Sealed trees published.
        releases,
        /// Increments by a conditional switch.
        switches,
        /// Times that a gateway began to lead a partition.
        take_overs,
        /// Snapshots taken and fingerprinted.
        snapshots,
        /// Clones compared with their origin, modified, rolled back and deleted.
        clones,
        /// Histories for which the linearizability search reached its step limit.
        undecided,
        /// Partitions between sites.
        site_cuts,
        /// Periods of datagram faults between sites.
        bad_links,
        /// Datagrams dropped.
        lost_datagrams,
        /// Datagrams delayed, and so reordered.
        late_datagrams,
        /// Snapshots that mirrors transferred completely and published.
        published,
        /// Checks in which a mirror matched its source's snapshot.
        mirrored,
        /// Mirrors promoted and then reversed.
        promotions,
        /// Requests that the tenant of weight 1 completed.
        light,
        /// Requests that the tenant of weight 4 completed.
        heavy,
        /// The most metadata requests that one node answered.
        busiest_requests,
        /// The most log entries that one node applied.
        busiest_entries,
    }
}

impl Faults {
    /// Adds the counters of a report line. Ignores the state machine simulation's lines, which have other counters.
    pub fn add_line(&mut self, line: &str) {
        if !line.starts_with("seed=") {
            return;
        }
        for (name, value) in self.fields() {
            let found = line.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            *value += found.and_then(|number| number.parse::<u64>().ok()).unwrap_or(0);
        }
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut copy = *self;
        let words: Vec<String> = copy.fields().into_iter().map(|(name, value)| format!("{name}={value}")).collect();
        f.write_str(&words.join(" "))
    }
}

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {what}")]
pub struct Violation {
    /// The invariant's name.
    pub invariant: &'static str,
    /// The details.
    pub what: String,
}

/// The result of one seed.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Hash of every event of every crate.
    pub digest: Digest,
    /// Faults injected and work done.
    pub faults: Faults,
    /// The first violation, if any.
    pub verdict: Result<(), Violation>,
}

impl Report {
    /// Whether every invariant held.
    pub fn passed(&self) -> bool {
        self.verdict.is_ok()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Digest { hash, events } = self.digest;
        write!(f, "seed={} hash={hash:032x} events={events} {} ", self.seed, self.faults)?;
        match &self.verdict {
            Ok(()) => f.write_str("passed"),
            Err(violation) => write!(f, "VIOLATION {violation}"),
        }
    }
}

/// Runs one seed in this process. Call at most once per process.
///
/// Events down to level `taken` are hashed, and written to `trace` if given. Verbose levels can dominate the run time.
pub fn one(plan: &Plan, trace: Option<&Path>, taken: Level) -> Report {
    match plan.bug {
        Some(bug) => bug.choose(),
        None => broken::choose(plan.broken),
    }
    let tracer = Tracer::new(trace, taken).unwrap_or_else(|error| panic!("create the trace file: {error}"));
    let last = tracer.clone();
    std::panic::set_hook(Box::new(move |panic| {
        // Exit on a panic in any task: tokio would swallow it, and the run would hang or pass wrongly.
        det::deactivate();
        last.save();
        let line = format!("PANIC at {:.3} s: {panic}\n", det::now() as f64 / 1e9);
        // The exit code reports the panic too.
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
        std::process::exit(101);
    }));
    let plan = plan.clone();
    // A fresh thread, so that the libraries' thread-local generators and counters are initialised under the seed.
    let run = std::thread::Builder::new().stack_size(64 << 20).spawn(move || {
        det::activate(plan.seed);
        let run = |plan: &Plan| match (plan.scale, plan.drill()) {
            (Some(nodes), _) => scale::run(plan, nodes.into()),
            _ if plan.tenants => tenants::run(plan),
            (_, Some(drill)) => drill::run(plan, drill),
            _ => world::run(plan),
        };
        let (faults, verdict) = tracing::subscriber::with_default(tracer.clone(), || run(&plan));
        det::deactivate();
        Report { seed: plan.seed, digest: tracer.digest(), faults, verdict }
    });
    match run.map(std::thread::JoinHandle::join) {
        Ok(Ok(report)) => report,
        Ok(Err(_)) => unreachable!("the panic hook ends the process"),
        Err(error) => panic!("start the simulation thread: {error}"),
    }
}
