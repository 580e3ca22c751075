//! Client workloads. Each module has a `client` function, which [`start`] spawns. It runs until its deadline, records
//! its results in [`Observations`], and counts itself as finished. The invariants are checked against those results.

pub mod compaction;
pub mod contend;
pub mod files;
pub mod leased;
pub mod locked;
pub mod mirrors;
pub mod releases;
pub mod shared;
pub mod snapshots;
pub mod streams;
mod trees;
pub mod volumes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Error, Found, Ino, Name, Volume};

use self::leased::Arena;
use self::shared::CrossReads;
use crate::invariants::snapshots::SnapshotFingerprint;
use crate::run::{Faults, Violation};
use crate::{trust, world};

/// Whether a seed runs the workload of compaction.
pub fn compacts(seed: u64) -> bool {
    seed % 40 == 37
}

/// Starts the clients of a run, alternating between workloads.
pub(crate) fn start(sim: &mut turmoil::Sim<'_>, names: &[String], seed: u64, until: Duration, shared: &Shared) {
    for (id, name) in (0u64..).zip(names) {
        let shared = shared.clone();
        match id % 2 {
            0 => sim.client(name.as_str(), files::client(id, seed, until, shared)),
            _ if compacts(seed) => sim.client(name.as_str(), compaction::client(id, seed, until, shared)),
            _ if seed % 10 == 9 => sim.client(name.as_str(), streams::client(id, seed, until, shared)),
            // Only for some seeds, so that most runs have several clients with leases.
            _ if id % 4 == 3 && seed % 5 == 3 => sim.client(name.as_str(), snapshots::client(id, seed, until, shared)),
            _ if id % 4 == 3 && matches!(seed % 10, 4 | 6) => {
                sim.client(name.as_str(), locked::client(id, seed, until, shared));
            }
            _ if id % 4 == 3 && seed % 10 == 2 => sim.client(name.as_str(), releases::client(id, seed, until, shared)),
            _ => sim.client(name.as_str(), leased::client(id, seed, until, shared)),
        }
    }
}

/// Initial period without long pauses; short runs have no time for them.
const BUSY: Duration = Duration::from_secs(10);

/// Sleeps between two steps of a client, for less than `longest_ms`. Later in a run it occasionally sleeps for seconds,
/// so that the client holds idle leases and open files while the cluster changes.
async fn pause(rng: &mut SmallRng, longest_ms: u64, until: Duration) {
    let now = world::now();
    let rests = now > BUSY && rng.random_ratio(1, 25);
    let pause =
        Duration::from_millis(if rests { rng.random_range(1000..8000) } else { rng.random_range(1..longest_ms) });
    tokio::time::sleep(pause.min(until.saturating_sub(now))).await;
}

/// A file's possible contents, `None` if it does not exist. More than one while an outcome is unknown.
pub type Possible = Vec<Option<Bytes>>;

/// The results that all clients observed.
#[derive(Default)]
pub struct Observations {
    /// Expected contents, by file name.
    pub names: BTreeMap<String, Possible>,
    /// Names whose last change has an unknown outcome, so other clients may see it late or never.
    pub uncertain: BTreeSet<String>,
    /// Per name, the number of changes begun plus the number ended.
    changes: BTreeMap<String, u64>,
    /// State of the cross-client reads.
    pub cross_reads: CrossReads,
    /// Calls of clients that contend for the same names.
    pub history: contend::History,
    /// Contended directories created by clients with leases.
    pub arenas: Vec<Arena>,
    /// The private directory of each worker that has one.
    pub places: BTreeMap<u64, Ino>,
    /// Existing snapshots and their fingerprints.
    pub snapshots: Vec<SnapshotFingerprint>,
    /// The batches that producers were told are in the log.
    pub streams: streams::Acknowledged,
    /// The same for the compacted partition.
    pub compaction: compaction::Acknowledged,
    /// Whether the mirror workload has finished.
    pub mirrors_settled: bool,
    /// The run's counters.
    pub faults: Faults,
    /// The first violation.
    pub broken: Option<Violation>,
    /// Number of clients that have finished; only then are their results complete.
    pub finished: u64,
}

impl Observations {
    /// A name's sequence counter: odd while a change is in progress.
    pub fn touched(&self, name: &str) -> u64 {
        self.changes.get(name).copied().unwrap_or(0)
    }

    /// Marks the start or the end of a change to a name.
    pub fn touch(&mut self, name: &str) {
        *self.changes.entry(name.to_string()).or_default() += 1;
    }
}

/// Shared by the clients of one simulation.
pub type Shared = Rc<RefCell<Observations>>;

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// The directory all clients work in.
pub const DIRECTORY: &[u8] = b"work";

/// Connects as the administrator, retrying until the cluster is up.
///
/// # Errors
/// Never: all errors are retried.
pub async fn connect() -> Result<(Client, Volume), Error> {
    trust::ready().await;
    connect_with(world::client_parts, |_| {}).await
}

/// Connects with modified options, as user `id` if the cluster has users.
///
/// # Errors
/// As [`connect`].
pub async fn connect_as(id: u64, change: impl Fn(&mut ConnectOptions)) -> Result<(Client, Volume), Error> {
    let parts = trust::user(&format!("user-{id}")).await;
    connect_with(|| parts.clone(), change).await
}

async fn connect_with(
    parts: impl Fn() -> ClientEnv,
    change: impl Fn(&mut ConnectOptions),
) -> Result<(Client, Volume), Error> {
    let mut options = ConnectOptions::new(world::addrs());
    options.deadline = Duration::from_secs(30);
    change(&mut options);
    loop {
        let attempt = async {
            let client = Client::connect(options.clone(), parts()).await?;
            let volume = client.volume("root").await?;
            Ok((client, volume))
        };
        match attempt.await {
            Ok(connected) => return Ok(connected),
            Err(error) => {
                let _: &Error = &error;
                tracing::info!(%error, "connect");
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    }
}

/// Looks up a shared directory, creating it if necessary.
///
/// # Errors
/// The cluster timed out.
pub async fn directory(volume: &Volume, name: &'static [u8]) -> Result<Ino, Error> {
    let cred = Cred::root();
    let name = Name::parse(name)?;
    loop {
        match volume.lookup(&cred, Ino::ROOT, name.clone()).await {
            Ok(Found::Inode(attr)) => return Ok(attr.ino),
            Ok(Found::Junction(_)) => unreachable!("the workloads create no junctions"),
            Err(error) if error.errno() == libc::ENOENT => {}
            Err(error) => return Err(error),
        }
        match volume.mkdir(&cred, Ino::ROOT, name.clone(), 0o755).await {
            Ok(attr) => return Ok(attr.ino),
            Err(error) if error.errno() == libc::EEXIST => {}
            Err(error) => return Err(error),
        }
    }
}

/// The id of the worker that owns a name.
pub fn worker_of(name: &str) -> u64 {
    let id = name.strip_prefix('c').and_then(|rest| rest.split('-').next());
    id.and_then(|id| id.parse().ok()).unwrap_or(u64::MAX)
}

/// Describes a mismatch between expected and found contents.
pub fn differs(expected: &Possible, found: &Option<Bytes>) -> String {
    let describe = |content: &Option<Bytes>| match content {
        None => "no file".to_string(),
        Some(bytes) => format!("{} bytes with checksum {:08x}", bytes.len(), crate::world::sum(bytes)),
    };
    let expected: Vec<String> = expected.iter().map(describe).collect();
    format!("found {}, expected {}", describe(found), expected.join(" or "))
}

/// Reads a whole file by name; `None` if it does not exist.
///
/// # Errors
/// The cluster timed out, or returned another error.
pub async fn read_name(volume: &Volume, cred: &Cred, dir: Ino, name: &str) -> Result<Option<Bytes>, Error> {
    let attr = match volume.lookup(cred, dir, Name::parse(name.as_bytes().to_vec())?).await {
        Ok(Found::Inode(attr)) => attr,
        Ok(Found::Junction(_)) => unreachable!("the workloads create no junctions"),
        Err(error) if error.errno() == libc::ENOENT => return Ok(None),
        Err(error) => return Err(error),
    };
    let file = volume.open(cred, attr.ino, true, false).await?;
    let size = file.attr().await?.size;
    let mut bytes = Vec::with_capacity(size as usize);
    while (bytes.len() as u64) < size {
        let piece = file.read_at(bytes.len() as u64, (size - bytes.len() as u64).min(1 << 20) as usize).await?;
        if piece.is_empty() {
            break;
        }
        bytes.extend_from_slice(&piece);
    }
    file.close().await?;
    Ok(Some(bytes.into()))
}
