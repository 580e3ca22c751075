//! The engine of a large index: an LSM tree of fjall that is written only by ingestion.
//!
//! The segments are the index's log, so fjall's journal stays empty and a start replays nothing of it. An ingestion is
//! atomic. Every block and the list of tables have checksums, so damage gives an error, never a missing key.
#![allow(clippy::disallowed_methods, reason = "this is the real implementation of the injected index")]

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use fjall::compaction::Leveled;
use fjall::config::PartitioningPolicy;
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, SeqNo, Slice};
use parking_lot::Mutex;

use super::IndexError;
use super::encoding::{Change, Pairs, failed};
use crate::disk::is_full;
use crate::records::fjall_manifest;

/// Level 1 holds four tables, and each compaction of level 0 rewrites it. Small tables keep that cheap.
const TABLE_BYTES: u64 = 4 << 20;
/// A level 0 that is smaller than one table is not worth that until it has this many runs.
const MIN_SMALL_RUNS: usize = 16;
/// With this many runs in level 0, an ingestion waits for compaction.
const MAX_RUNS: usize = 32;
const MAX_OPEN_FILES: usize = 128;
/// A previous instance in this process may take a moment to close its files.
const LOCK_TRIES: usize = 40;
const LOCK_WAIT: Duration = Duration::from_millis(50);

pub(super) struct Tables {
    keyspace: Keyspace,
    _database: Database,
    /// fjall's own workers do one step for each ingestion, which falls behind.
    compaction: Mutex<Option<JoinHandle<Result<(), IndexError>>>>,
    is_closing: Arc<AtomicBool>,
}

impl Tables {
    pub(super) fn open(path: &Path, cache_bytes: u64) -> Result<Tables, IndexError> {
        fjall_manifest::verify(path).map_err(failed)?;
        let mut tries = 0;
        let database = loop {
            let builder = Database::builder(path).cache_size(cache_bytes).max_cached_files(Some(MAX_OPEN_FILES));
            match builder.worker_threads_unchecked(0).open() {
                Err(fjall::Error::Locked) if tries < LOCK_TRIES => tries += 1,
                opened => break opened.map_err(write_failed)?,
            }
            std::thread::sleep(LOCK_WAIT);
        };

        // With partitions, a cache miss reads one block and not a whole filter.
        let options = || {
            KeyspaceCreateOptions::default()
                .filter_block_partitioning_policy(PartitioningPolicy::all(true))
                .index_block_partitioning_policy(PartitioningPolicy::all(true))
        };
        let keyspace = database.keyspace("index", options).map_err(write_failed)?;

        // Without its journal file fjall counts from zero again, and old values would hide new ones.
        if keyspace.tree.get_highest_seqno().is_some_and(|highest| highest >= database.seqno()) {
            return Err(IndexError("its journal is missing".into()));
        }
        Ok(Tables { keyspace, _database: database, compaction: Mutex::default(), is_closing: Arc::default() })
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Slice>, IndexError> {
        self.keyspace.get(key).map_err(failed)
    }

    pub(super) fn range(&self, from: &[u8], to: &[u8]) -> Pairs<'static> {
        Box::new(self.keyspace.range(from..to).map(|pair| pair.into_inner().map_err(failed)))
    }

    /// Applies changes, which are in key order, atomically and durably.
    pub(super) fn ingest(&self, changes: impl Iterator<Item = Result<Change, IndexError>>) -> Result<(), IndexError> {
        let mut running = self.compaction.lock();
        let is_behind = self.keyspace.tree.l0_run_count() >= MAX_RUNS;
        if let Some(thread) = running.take_if(|thread| is_behind || thread.is_finished()) {
            match self.join(thread) {
                Err(error) if error == IndexError::full() => tracing::warn!(%error, "compaction failed; will retry"),
                compacted => compacted?,
            }
        }

        // fjall stores the number of runs in a byte.
        let has_room = self.keyspace.tree.l0_run_count() < 4 * MAX_RUNS;
        let written = if has_room { self.write_tables(changes) } else { Err(IndexError::full()) };
        if written.is_err() {
            running.take().map(|thread| self.join(thread)).transpose()?;
            self.remove_unfinished();
        }

        let tree = &self.keyspace.tree;
        let is_due = tree.l0_run_count() >= MIN_SMALL_RUNS || tree.current_version().l0().size() >= TABLE_BYTES;
        if is_due && running.is_none() {
            let keyspace = self.keyspace.clone();
            let is_closing = self.is_closing.clone();
            let thread = std::thread::Builder::new().name("weft-index".into());
            *running = Some(thread.spawn(move || compact(&keyspace, &is_closing)).map_err(failed)?);
        }
        written
    }

    fn write_tables(&self, changes: impl Iterator<Item = Result<Change, IndexError>>) -> Result<(), IndexError> {
        let mut ingestion = self.keyspace.start_ingestion().map_err(write_failed)?;
        for change in changes {
            match change? {
                (key, Some(value)) => ingestion.write(key, value).map_err(write_failed)?,
                (key, None) => ingestion.write_tombstone(key).map_err(write_failed)?,
            }
        }
        ingestion.finish().map_err(write_failed)
    }

    fn join(&self, compaction: JoinHandle<Result<(), IndexError>>) -> Result<(), IndexError> {
        let compacted = compaction.join().map_err(|_| IndexError("compaction panicked".into()))?;
        compacted.inspect_err(|_| self.remove_unfinished())
    }

    /// Removes the tables of a failed write, which fjall keeps until it is reopened. Nothing may be writing.
    fn remove_unfinished(&self) {
        let newest = self.keyspace.tree.current_version().iter_tables().map(|table| table.id()).max();
        for file in std::fs::read_dir(self.keyspace.path().join("tables")).into_iter().flatten().flatten() {
            if file.file_name().to_string_lossy().parse::<u64>().ok() > newest {
                // A leftover only takes space.
                let _ = std::fs::remove_file(file.path());
            }
        }
    }
}

fn write_failed(error: fjall::Error) -> IndexError {
    match &error {
        fjall::Error::Io(cause) | fjall::Error::Storage(fjall::LsmError::Io(cause)) if is_full(cause.kind()) => {
            IndexError::full()
        }
        _ => failed(&error),
    }
}

/// Compacts until there is nothing left to do. It does one step at least, so that short runs of a node also compact.
fn compact(keyspace: &Keyspace, is_closing: &AtomicBool) -> Result<(), IndexError> {
    let strategy = Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES));
    loop {
        let before = keyspace.tree.current_version().id();
        // No snapshots are taken, so no old value is needed.
        keyspace.tree.compact(strategy.clone(), SeqNo::MAX).map_err(fjall::Error::Storage).map_err(write_failed)?;
        if keyspace.tree.current_version().id() == before || is_closing.load(Ordering::Relaxed) {
            return Ok(());
        }
    }
}

impl Drop for Tables {
    fn drop(&mut self) {
        self.is_closing.store(true, Ordering::Relaxed);
        if let Some(thread) = self.compaction.get_mut().take() {
            // A failed compaction changes nothing, and is repeated after the next start.
            let _ = thread.join();
        }
    }
}
