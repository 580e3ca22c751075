//! Further compaction threads for a fjall database.
//!
//! fjall gets only one worker: with several, the first busy-loops passing its jobs to the others while they are
//! occupied, which burns a CPU. Instead, a flush that finds the worker busy starts a compaction here.

use std::thread::JoinHandle;

use fjall::{AbstractTree, Database, Keyspace};
use parking_lot::Mutex;

/// The running compactions. Dropping this waits for them, because they keep the database locked.
pub(super) struct Compactors {
    limit: usize,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Compactors {
    /// One thread for every four cores, and at most seven.
    pub(super) fn for_cores(cores: usize) -> Compactors {
        Compactors { limit: (cores / 4).min(7), threads: Mutex::default() }
    }

    /// Starts the keyspace's most urgent compaction, if a thread is free. fjall keeps concurrent ones apart.
    pub(super) fn start(&self, database: &Database, keyspace: &Keyspace) {
        let mut threads = self.threads.lock();
        threads.retain(|thread| !thread.is_finished());
        if threads.len() >= self.limit {
            return;
        }

        let keyspace = keyspace.clone();
        let watermark = database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        let compact = move || {
            if let Err(error) = keyspace.tree.compact(keyspace.config.compaction_strategy.clone(), watermark) {
                // fjall's worker tries the same tables next, and fails the database if the error lasts.
                tracing::error!(%error, "cannot compact records");
            }
        };
        match std::thread::Builder::new().name("weft-compact".into()).spawn(compact) {
            Ok(thread) => threads.push(thread),
            Err(error) => tracing::warn!(%error, "cannot start a thread that compacts records"),
        }
    }
}

impl Drop for Compactors {
    fn drop(&mut self) {
        for thread in self.threads.get_mut().drain(..) {
            // The thread has already logged any error.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use fjall::{KeyspaceCreateOptions, Readable};

    use super::*;

    #[test]
    fn a_large_machine_compacts_without_the_worker_and_spares_snapshots() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::builder(dir.path()).worker_threads_unchecked(0).open().unwrap();
        let keyspace = database.keyspace("records", KeyspaceCreateOptions::default).unwrap();
        let mut snapshots = Vec::new();
        for n in 0..6 {
            keyspace.insert("key", [n]).unwrap();
            snapshots.push(database.snapshot());
            keyspace.rotate_memtable().unwrap();
            keyspace.tree.flush(&keyspace.tree.get_flush_lock(), 0).unwrap();
        }

        for (cores, tables) in [(2, 6), (4, 1)] {
            Compactors::for_cores(cores).start(&database, &keyspace);
            assert_eq!(keyspace.table_count(), tables);
        }
        assert_eq!(*snapshots[2].get(&keyspace, "key").unwrap().unwrap(), [2]);
    }
}
