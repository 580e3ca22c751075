//! The file workload: each client modifies its own files and tracks their expected contents.
//!
//! Directories are shared, but each name belongs to one client, so its expected contents follow from that client's
//! results alone. After a mutation with an unknown outcome, every possible result is accepted.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::{Cred, Error, Found, Ino, Name, RenameMode, Volume};
use weft_core::limits::COMPACT_FROM;

use super::shared::{self, Peer};
use super::{DIRECTORY, Outcome, Possible, Shared, connect_as, contend, differs, directory, read_name};
use crate::run::Violation;
use crate::world;

const NAMES_PER_CLIENT: u64 = 12;

/// Runs sequential operations on its own files.
pub(crate) struct Worker {
    id: u64,
    rng: SmallRng,
    volume: Volume,
    /// The directory of its files.
    pub(crate) dir: Ino,
    contended: Ino,
    cred: Cred,
    shared: Shared,
    /// Whether its acknowledged changes can still be lost, as under a write lease.
    write_back: bool,
    /// A tentative violation, which stands only if no changes were lost.
    pub(crate) tentative_violation: RefCell<Option<Violation>>,
    /// All contents that its files may have had since the last successful sync.
    since: RefCell<BTreeMap<String, Possible>>,
    /// Names that were renamed to since then, after their files' data was stored, and have not changed since.
    named: RefCell<BTreeSet<String>>,
}

/// Runs one client until simulated time `until`.
///
/// # Errors
/// The cluster could not be reached at all.
pub async fn client(id: u64, seed: u64, until: Duration, shared: Shared) -> Outcome {
    let (client, volume) = connect_as(id, |_| {}).await?;
    let dirs = async || -> Result<(Ino, Ino, Ino), Error> {
        let ours = directory(&volume, DIRECTORY).await?;
        Ok((ours, directory(&volume, contend::DIRECTORY).await?, directory(&volume, shared::DIRECTORY).await?))
    };
    let (dir, contended, register) = loop {
        match dirs().await {
            Ok(dirs) => break dirs,
            Err(error) => tracing::info!(%error, "shared directories"),
        }
    };
    shared.borrow_mut().cross_reads.dirs = Some((dir, register));
    let mut rng = SmallRng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(id));
    // Read-only clients are the last to notice a deposed leader. The first client always writes.
    let read_only = id > 0 && rng.random_bool(0.3);
    let vanishes = rng.random_bool(0.5);
    let mut worker = Worker { contended, ..Worker::new(id, rng, &volume, dir, &shared) };
    let mut peer = Peer::new(id, seed, &volume, &shared, !read_only);
    while world::now() < until && worker.shared.borrow().broken.is_none() {
        let longest = if read_only { 200 } else { 40 };
        let among_others = worker.rng.random_bool(if read_only { 0.5 } else { 0.12 });
        match read_only {
            _ if among_others => peer.step().await,
            true => {
                let place = contend::Location { dir: contended, arena: None };
                contend::read(&mut worker.rng, &worker.volume, place, &worker.shared).await;
            }
            false => worker.step().await,
        }
        super::pause(&mut worker.rng, longest, until).await;
    }
    worker.shared.borrow_mut().finished += 1;
    if vanishes {
        // Like a killed process: its sessions, with their cached replies, stay open until they expire.
        return Ok(());
    }
    // If the cluster is unreachable, the session expires by itself.
    if let Err(error) = client.close().await {
        tracing::info!(%error, "close client");
    }
    Ok(())
}

impl Worker {
    fn new(id: u64, rng: SmallRng, volume: &Volume, dir: Ino, shared: &Shared) -> Worker {
        Worker {
            id,
            rng,
            volume: volume.clone(),
            dir,
            contended: dir,
            cred: Cred::root(),
            shared: shared.clone(),
            write_back: false,
            tentative_violation: RefCell::default(),
            since: RefCell::default(),
            named: RefCell::default(),
        }
    }

    /// A worker whose acknowledged changes can still be lost.
    pub(crate) fn with_write_back(id: u64, seed: u64, volume: &Volume, dir: Ino, shared: &Shared) -> Worker {
        Worker { write_back: true, ..Worker::new(id, SmallRng::seed_from_u64(seed), volume, dir, shared) }
    }

    /// Records that all acknowledged changes are durable.
    pub(crate) fn settled(&self) {
        self.since.borrow_mut().clear();
        self.named.borrow_mut().clear();
    }

    /// Records that changes since the last sync may be lost.
    pub(crate) fn unsettle(&self) {
        for (name, possible) in std::mem::take(&mut *self.since.borrow_mut()) {
            let all = [possible, self.possible(&name)].concat();
            self.shared.borrow_mut().names.insert(name, all);
        }
    }

    /// Records that the data of unknown files changed since the last sync is lost, and stops checking those files. With
    /// `in_order`, files renamed after their data was stored must still be intact.
    pub(crate) fn forget(&self, in_order: bool) {
        let named = std::mem::take(&mut *self.named.borrow_mut());
        for (name, possible) in std::mem::take(&mut *self.since.borrow_mut()) {
            let all = [possible, self.possible(&name)].concat();
            let names = &mut self.shared.borrow_mut().names;
            match in_order && named.contains(&name) {
                true => drop(names.insert(name, all)),
                false => drop(names.remove(&name)),
            }
        }
    }

    fn pick(&mut self) -> String {
        format!("c{}-{}", self.id, self.rng.random_range(0..NAMES_PER_CLIENT))
    }

    fn content(&mut self) -> Bytes {
        let len = match self.rng.random_range(0..10) {
            0..5 => self.rng.random_range(0..4096),
            5..9 => self.rng.random_range(4096..40_000),
            _ => self.rng.random_range(40_000..300_000),
        };
        let mut bytes = vec![0; len];
        self.rng.fill(&mut bytes[..]);
        bytes.into()
    }

    fn possible(&self, name: &str) -> Possible {
        self.shared.borrow().names.get(name).cloned().unwrap_or_else(|| vec![None])
    }

    /// Records intermediate contents that the file may revert to if changes are lost.
    fn passed(&self, name: &str, possible: &Possible) {
        if self.write_back {
            let before = self.possible(name);
            let mut since = self.since.borrow_mut();
            let all = since.entry(name.to_string()).or_insert(before);
            all.extend(possible.iter().filter(|one| !all.contains(one)).cloned().collect::<Vec<_>>());
        }
    }

    fn remember(&self, name: &str, possible: Possible, acknowledged: bool) {
        self.passed(name, &possible);
        self.named.borrow_mut().remove(name);
        let mut memory = self.shared.borrow_mut();
        match acknowledged {
            true => {
                memory.faults.acknowledged += 1;
                memory.uncertain.remove(name);
            }
            false => {
                memory.faults.unknown += 1;
                memory.uncertain.insert(name.to_string());
            }
        }
        memory.names.insert(name.to_string(), possible);
    }

    async fn step(&mut self) {
        if self.rng.random_bool(0.3) {
            let newest = self.shared.borrow().arenas.iter().enumerate().next_back().map(|(at, arena)| (at, arena.dir));
            let place = match newest.filter(|_| self.rng.random_bool(0.5)) {
                Some((at, dir)) => contend::Location { dir, arena: Some(at) },
                None => contend::Location { dir: self.contended, arena: None },
            };
            contend::step(&mut self.rng, &self.volume, place, &self.shared).await;
            return;
        }
        self.on_files().await;
    }

    /// Runs one random operation on one of its files.
    pub(crate) async fn on_files(&mut self) {
        let name = self.pick();
        self.shared.borrow_mut().touch(&name);
        let roll = self.rng.random_range(0..100);
        match roll {
            0..25 => self.write(&name).await,
            25..32 => self.overwrite(&name).await,
            32..35 => self.truncate(&name).await,
            35..37 => self.journal(&name).await,
            37..50 => self.append(&name).await,
            50..75 => self.read(&name).await,
            75..88 => self.rename(&name).await,
            _ => self.unlink(&name).await,
        }
        self.shared.borrow_mut().touch(&name);
    }

    /// Creates or truncates the file, then writes all of it. It may be seen empty in between.
    async fn write(&mut self, name: &str) {
        let before = self.possible(name);
        let content = self.content();
        let cut = self.rng.random_range(0..=content.len());
        let done = async {
            let parsed = Name::parse(name.as_bytes().to_vec())?;
            let (file, _, _) = self.volume.create_file(&self.cred, self.dir, parsed, 0o644, false).await?;
            file.truncate(0).await?;
            file.write_at(0, content.slice(..cut)).await?;
            file.write_at(cut as u64, content.slice(cut..)).await?;
            file.close().await
        };
        // An unsynced file's name may become durable before its data.
        let between = vec![Some(Bytes::new()), Some(content.slice(..cut))];
        match done.await {
            Ok(()) => {
                self.passed(name, &between);
                self.remember(name, vec![Some(content)], true);
            }
            Err(error) => {
                tracing::info!(name, %error, "write has an unknown outcome");
                let mut possible = before;
                possible.extend(between);
                possible.push(Some(content));
                self.remember(name, possible, false);
            }
        }
    }

    async fn append(&mut self, name: &str) {
        let before = self.possible(name);
        let [Some(old)] = &before[..] else { return };
        let more = self.content();
        let joined = Bytes::from([&old[..], &more[..]].concat());
        let done = async {
            let ino = self.find(name).await?;
            let file = self.volume.open(&self.cred, ino, true, true).await?;
            file.write_at(old.len() as u64, more).await?;
            file.close().await
        };
        self.settled_as(name, "append", before.clone(), joined, done.await);
    }

    /// Makes many small synced appends: often enough to trigger compaction of inline data into a chunk.
    async fn journal(&mut self, name: &str) {
        let before = self.possible(name);
        let [Some(old)] = &before[..] else { return };
        let mut kept = old.clone();
        let opened = async {
            let ino = self.find(name).await?;
            self.volume.open(&self.cred, ino, true, true).await
        };
        let Ok(file) = opened.await else { return };
        for _ in 0..self.rng.random_range(COMPACT_FROM / 2..COMPACT_FROM * 2) {
            let line = vec![self.rng.random::<u8>(); self.rng.random_range(1..60)];
            let joined = Bytes::from([&kept[..], &line[..]].concat());
            let done = async {
                file.write_at(kept.len() as u64, line.into()).await?;
                file.flush().await
            };
            let done = done.await;
            let failed = done.is_err();
            self.settled_as(name, "journal", vec![Some(kept)], joined.clone(), done);
            if failed {
                // The failed write is retried in the background, at the latest on close.
                break;
            }
            kept = joined;
        }
        if let Err(error) = file.close().await {
            tracing::info!(name, %error, "close a journal");
        }
    }

    /// Writes into the middle of a file.
    async fn overwrite(&mut self, name: &str) {
        let before = self.possible(name);
        let [Some(old)] = &before[..] else { return };
        let at = self.rng.random_range(0..=old.len());
        let mut patch = self.content();
        patch.truncate(5000);
        let mut after = old.to_vec();
        after.resize(old.len().max(at + patch.len()), 0);
        after[at..at + patch.len()].copy_from_slice(&patch);
        let done = async {
            let ino = self.find(name).await?;
            let file = self.volume.open(&self.cred, ino, true, true).await?;
            file.write_at(at as u64, patch).await?;
            file.close().await
        };
        self.settled_as(name, "overwrite", before.clone(), after.into(), done.await);
    }

    /// Shrinks a file, or extends it with a hole.
    async fn truncate(&mut self, name: &str) {
        let before = self.possible(name);
        let [Some(old)] = &before[..] else { return };
        let size = self.rng.random_range(0..=old.len() + 5000);
        let mut after = old.to_vec();
        after.resize(size, 0);
        let done = async {
            let ino = self.find(name).await?;
            let file = self.volume.open(&self.cred, ino, true, true).await?;
            file.truncate(size as u64).await?;
            file.close().await
        };
        self.settled_as(name, "truncate", before.clone(), after.into(), done.await);
    }

    /// Records the result of a change to one file: applied, or unknown.
    fn settled_as(&self, name: &str, what: &str, before: Possible, after: Bytes, done: Result<(), Error>) {
        match done {
            Ok(()) => self.remember(name, vec![Some(after)], true),
            Err(error) => {
                tracing::info!(name, what, %error, "unknown outcome");
                self.remember(name, [before, vec![Some(after)]].concat(), false);
            }
        }
    }

    async fn rename(&mut self, name: &str) {
        let target = self.pick();
        let before = self.possible(name);
        if target == name || before.len() != 1 || before[0].is_none() {
            return;
        }
        let replaced = self.possible(&target);
        // An exchange applied twice cancels out, which exposes a retry that is executed again.
        let exchanges = replaced.len() == 1 && replaced[0].is_some() && self.rng.random_bool(0.5);
        let (mode, left) = match exchanges {
            true => (RenameMode::Exchange, replaced[0].clone()),
            false => (RenameMode::Replace, None),
        };
        let done = async {
            let from = Name::parse(name.as_bytes().to_vec())?;
            let to = Name::parse(target.as_bytes().to_vec())?;
            self.volume.rename(&self.cred, self.dir, from, self.dir, to, mode).await
        };
        self.shared.borrow_mut().touch(&target);
        let done = done.await;
        self.shared.borrow_mut().touch(&target);
        match done {
            Ok(_) => {
                let uncertain = [name, &target].map(|name| self.shared.borrow().uncertain.contains(name));
                self.remember(&target, before, true);
                self.remember(name, vec![left], true);
                self.named.borrow_mut().insert(target.clone());
                if exchanges {
                    self.named.borrow_mut().insert(name.to_string());
                }
                // The uncertainty moves with the files.
                let mut memory = self.shared.borrow_mut();
                if uncertain[0] {
                    memory.uncertain.insert(target);
                }
                if uncertain[1] && exchanges {
                    memory.uncertain.insert(name.to_string());
                }
            }
            Err(error) => {
                tracing::info!(name, %error, "rename has an unknown outcome");
                let both = [replaced, before.clone()].concat();
                self.remember(&target, both, false);
                self.remember(name, vec![before[0].clone(), left], false);
            }
        }
    }

    async fn unlink(&mut self, name: &str) {
        let before = self.possible(name);
        let done = async {
            let parsed = Name::parse(name.as_bytes().to_vec())?;
            self.volume.unlink(&self.cred, self.dir, parsed).await
        };
        match done.await {
            Ok(_) if before.iter().all(Option::is_none) => {
                self.report_violation(name, "unlink succeeded on a file that should not exist")
            }
            Ok(_) => self.remember(name, vec![None], true),
            Err(error) if error.errno() == libc::ENOENT => {
                if before.iter().any(Option::is_none) {
                    self.remember(name, vec![None], true);
                } else {
                    self.report_violation(name, "an acknowledged file is missing");
                }
            }
            Err(error) => {
                tracing::info!(name, %error, "unlink has an unknown outcome");
                self.remember(name, [before, vec![None]].concat(), false);
            }
        }
    }

    async fn read(&mut self, name: &str) {
        let before = self.possible(name);
        match read_name(&self.volume, &self.cred, self.dir, name).await {
            Ok(found) if before.contains(&found) => {
                let mut memory = self.shared.borrow_mut();
                memory.faults.reads += 1;
                // After an unknown outcome the read may return this client's own dirty data, which can still be lost.
                if !memory.uncertain.contains(name) {
                    memory.names.insert(name.to_string(), vec![found]);
                }
            }
            Ok(found) => self.report_violation(name, &differs(&before, &found)),
            Err(error) => tracing::info!(name, %error, "read failed"),
        }
    }

    async fn find(&self, name: &str) -> Result<Ino, Error> {
        match self.volume.lookup(&self.cred, self.dir, Name::parse(name.as_bytes().to_vec())?).await? {
            Found::Inode(attr) => Ok(attr.ino),
            Found::Junction(_) => unreachable!("this workload creates no junctions"),
        }
    }

    fn report_violation(&self, name: &str, what: &str) {
        tracing::warn!(name, what, "result contradicts an acknowledgement");
        let invariant = "acknowledged data reads back unchanged";
        let violation = Violation { invariant, what: format!("{name}: {what}") };
        match self.write_back {
            true => *self.tentative_violation.borrow_mut() = Some(violation),
            false => drop(self.shared.borrow_mut().broken.get_or_insert(violation)),
        }
    }
}
