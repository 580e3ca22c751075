//! Two users, each with its own client, publish sealed trees into one ledger, try to change them, and increment a
//! counter with conditional switches. One of them caches under read leases.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::{
    Attr, Cred, Error, Expect, FileMetadata, Found, Ino, Name, Refusal, SetAttr, Source, Switch, Volume,
};
use weft_core::namespace::flags::{HISTORY, record_name};

use super::{Outcome, Shared, connect, connect_as, directory, read_name};
use crate::run::Violation;
use crate::world;

/// Offset of these users' ids, to keep them distinct from other clients'.
const FIRST: u64 = 200;
const ONE_WINNER: &str = "of the switches that expect one state, at most one succeeds";
const IMMUTABLE: &str = "a sealed tree never changes";
const WHOLE: &str = "a published tree is whole, and in the history once";
const FILE: &str = "weights";
const COUNTER: &str = "counter";

/// What both users know.
#[derive(Default)]
struct Known {
    /// The possible contents of each version: one once it is acknowledged.
    versions: BTreeMap<u64, Vec<Bytes>>,
    acknowledged: BTreeSet<u64>,
    /// The counter values whose switch was acknowledged.
    counted: BTreeSet<u64>,
}

struct User<'a> {
    id: u64,
    rng: SmallRng,
    volume: Volume,
    ledger: Ino,
    staging: Ino,
    staged: u64,
    known: &'a RefCell<Known>,
    shared: &'a Shared,
}

/// Runs one pair of users until simulated time `until`.
///
/// # Errors
/// The cluster could not be reached at all.
pub async fn client(id: u64, seed: u64, until: Duration, shared: Shared) -> Outcome {
    let known = RefCell::default();
    let [one, other] = [0, 1].map(|nth| user(FIRST + 2 * id + nth, seed, until, &shared, &known));
    let (one, other) = tokio::join!(one, other);
    one.and(other)?;
    while shared.borrow().broken.is_none() {
        match check_ledger(id, &shared, &known).await {
            Ok(()) => break,
            Err(error) => tracing::info!(%error, "read the ledger"),
        }
    }
    shared.borrow_mut().finished += 1;
    Ok(())
}

async fn user(id: u64, seed: u64, until: Duration, shared: &Shared, known: &RefCell<Known>) -> Outcome {
    let (client, volume) = connect_as(id, |options| options.read_leases = id % 2 == 1).await?;
    let (ledger, staging) = loop {
        match open_ledger(&volume, (id - FIRST) / 2).await {
            Ok(dirs) => break dirs,
            Err(error) => tracing::info!(%error, "create the ledger"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let rng = SmallRng::seed_from_u64(seed.wrapping_mul(49_979_687).wrapping_add(id));
    let mut user = User { id, rng, volume, ledger, staging, staged: 0, known, shared };
    while world::now() < until && shared.borrow().broken.is_none() {
        let done = if user.rng.random_ratio(1, 4) { user.publish().await } else { user.increment().await };
        if let Err(error) = done {
            tracing::info!(%error, "publish or increment");
        }
        super::pause(&mut user.rng, 40, until).await;
    }
    if let Err(error) = client.close().await {
        tracing::info!(%error, "close client");
    }
    Ok(())
}

/// A pair's ledger and staging directory.
async fn open_ledger(volume: &Volume, pair: u64) -> Result<(Ino, Ino), Error> {
    let cred = Cred::root();
    let top = directory(volume, b"releases").await?;
    let mut dirs = Vec::new();
    for dir in [format!("ledger-{pair}"), format!("staging-{pair}")] {
        dirs.push(match volume.mkdir(&cred, top, name(&dir), 0o755).await {
            Err(Error::Refused(Refusal::Exists { ino })) => ino,
            made => made?.ino,
        });
    }
    match volume.begin_ledger(&cred, dirs[0], String::new()).await {
        Ok(_) | Err(Error::Refused(Refusal::Exists { .. })) => Ok((dirs[0], dirs[1])),
        Err(error) => Err(error),
    }
}

impl User<'_> {
    async fn publish(&mut self) -> Result<(), Error> {
        self.staged += 1;
        let cred = Cred::root();
        let volume = &self.volume;
        let tree = name(&format!("{}-{}", self.id, self.staged));
        let content = Bytes::from(format!("{tree} ").repeat(self.rng.random_range(1..1500)));
        let dir = volume.mkdir(&cred, self.staging, tree.clone(), 0o755).await?.ino;
        let (file, ..) = volume.create_file(&cred, dir, name(FILE), 0o644, true).await?;
        file.write_at(0, content.clone()).await?;
        file.flush().await?;
        volume.seal(&cred, dir, &[(name(FILE), (&file.attr().await?).into())]).await?;

        // The history directory is one of the entries.
        let version = volume.getattr(&cred, self.ledger).await?.size;
        if !self.known.borrow().acknowledged.contains(&version) {
            self.known.borrow_mut().versions.entry(version).or_default().push(content.clone());
        }
        let source = Source::Entry { parent: self.staging, name: tree };
        volume.switch(&cred, switch(self.ledger, &version.to_string(), Expect::Absent, source)).await?;
        self.known.borrow_mut().versions.insert(version, vec![content]);
        if !self.known.borrow_mut().acknowledged.insert(version) {
            violated(self.shared, ONE_WINNER, format!("version {version} was published twice"));
        }
        self.shared.borrow_mut().faults.releases += 1;

        let (what, changed) = match self.rng.random_range(0..5) {
            0 => ("write", async { file.write_at(0, Bytes::from_static(b"late")).await.and(file.flush().await) }.await),
            1 => ("truncate", file.truncate(0).await.map(drop)),
            2 => (
                "chmod",
                volume.setattr(&cred, file.ino(), SetAttr { mode: Some(0), ..SetAttr::default() }).await.map(drop),
            ),
            3 => {
                ("link", volume.link(&cred, file.ino(), self.staging, name(&format!("link-{version}"))).await.map(drop))
            }
            _ => ("unlink", volume.unlink(&cred, dir, name(FILE)).await.map(drop)),
        };
        if changed.is_ok() {
            violated(self.shared, IMMUTABLE, format!("{what} succeeded in version {version}"));
        }
        Ok(())
    }

    async fn increment(&mut self) -> Result<(), Error> {
        let (expect, next) = match read_counter(&self.volume, self.staging).await? {
            Some((attr, value)) => (Expect::Entry((&attr).into()), value + 1),
            None => (Expect::Absent, 1),
        };
        // Give the other user time to get in between.
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..30))).await;
        let source = Source::Inline { data: next.to_string().into(), mode: 0o644, metadata: FileMetadata::default() };
        self.volume.switch(&Cred::root(), switch(self.staging, COUNTER, expect, source)).await?;
        if !self.known.borrow_mut().counted.insert(next) {
            violated(self.shared, ONE_WINNER, format!("the counter was set to {next} twice"));
        }
        self.shared.borrow_mut().faults.switches += 1;
        Ok(())
    }
}

async fn read_counter(volume: &Volume, dir: Ino) -> Result<Option<(Attr, u64)>, Error> {
    let Some(attr) = lookup(volume, dir, COUNTER).await? else { return Ok(None) };
    let text = volume.open(&Cred::root(), attr.ino, true, false).await?.read_at(0, 20).await?;
    Ok(Some((attr, String::from_utf8_lossy(&text).parse().unwrap_or(0))))
}

/// Checks the ledger and the counter after the users have finished.
async fn check_ledger(pair: u64, shared: &Shared, known: &RefCell<Known>) -> Result<(), Error> {
    let (client, volume) = connect().await?;
    let cred = Cred::root();
    let (ledger, staging) = open_ledger(&volume, pair).await?;
    let counter = read_counter(&volume, staging).await?.map_or(0, |(_, value)| value);
    if let Some(highest) = known.borrow().counted.last().filter(|highest| **highest > counter) {
        violated(shared, ONE_WINNER, format!("the counter is {counter}, although {highest} was acknowledged"));
    }
    let history = lookup(&volume, ledger, HISTORY).await?.ok_or(Refusal::NoEntry)?;
    // One record begins the ledger, and each later one adds the next version.
    let last = (history.size - 1).max(known.borrow().acknowledged.last().copied().unwrap_or(0));
    for version in 1..=last {
        let record = read_name(&volume, &cred, history.ino, &record_name(version + 1)).await?.unwrap_or_default();
        let tree = lookup(&volume, ledger, &version.to_string()).await?;
        let Some(tree) =
            tree.filter(|_| String::from_utf8_lossy(&record).contains(&format!(r#""name":"{version}","old":null"#)))
        else {
            violated(shared, WHOLE, format!("version {version} or its record is missing: {record:?}"));
            break;
        };
        let content = read_name(&volume, &cred, tree.ino, FILE).await?.unwrap_or_default();
        if !known.borrow().versions.get(&version).is_some_and(|possible| possible.contains(&content)) {
            violated(shared, WHOLE, format!("version {version} holds {} bytes that nobody published", content.len()));
        }
    }
    client.close().await
}

async fn lookup(volume: &Volume, dir: Ino, entry: &str) -> Result<Option<Attr>, Error> {
    match volume.lookup(&Cred::root(), dir, name(entry)).await {
        Ok(Found::Inode(attr)) => Ok(Some(attr)),
        Ok(Found::Junction(_)) | Err(Error::Refused(Refusal::NoEntry)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn switch(parent: Ino, entry: &str, expect: Expect, source: Source) -> Switch {
    Switch { parent, name: name(entry), expect, source, note: String::new() }
}

fn name(text: &str) -> Name {
    Name::parse(text.as_bytes().to_vec()).expect("a valid name")
}

fn violated(shared: &Shared, invariant: &'static str, what: String) {
    shared.borrow_mut().broken.get_or_insert(Violation { invariant, what });
}
