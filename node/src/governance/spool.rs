//! The audit events that the system group has not taken, in files on this node's disk.
//!
//! Invariants:
//! - A file is removed only once its events are replicated. A crash in between records them twice.
//! - The file `running` exists while events may be only in memory. Finding it at the start shows an unclean stop.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use weft_core::governance::audit::Event;
use weft_core::governance::{Change, GovernAsk};
use weft_core::ids::NodeId;
use weft_core::refusal::Refusal;

use crate::env::Disk;

const DIR: &str = "audit";
const PREFIX: &str = "unsent-";
const MARKER: &str = "running";
const MAX_FILES: usize = 1 << 16;

pub(crate) struct Spool {
    pub(super) node: NodeId,
    disk: Arc<dyn Disk>,
    files: Mutex<BTreeSet<u64>>,
    next: AtomicU64,
    is_marked: AtomicBool,
    /// The last stop was unclean, and no durable event says so yet.
    pub(super) owes_gap: AtomicBool,
}

impl Spool {
    pub(crate) async fn open(disk: Arc<dyn Disk>, node: NodeId) -> io::Result<Arc<Spool>> {
        let names = disk.list(Path::new(DIR)).await?;
        let files: BTreeSet<u64> = names.iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).collect();
        let is_marked = names.iter().any(|name| name == MARKER);
        Ok(Arc::new(Spool {
            node,
            disk,
            next: AtomicU64::new(files.last().map_or(0, |last| last + 1)),
            files: Mutex::new(files),
            is_marked: AtomicBool::new(is_marked),
            owes_gap: AtomicBool::new(is_marked),
        }))
    }

    /// Idempotent. It does not fail, since a node must start with a full disk.
    pub(crate) async fn mark_running(&self) {
        if self.is_marked.load(Ordering::Relaxed) {
            return;
        }
        match self.write(&Path::new(DIR).join(MARKER), &[]).await {
            Ok(()) => self.is_marked.store(true, Ordering::Relaxed),
            Err(error) => tracing::debug!(%error, "failed to write the audit spool's marker"),
        }
    }

    pub(super) async fn mark_stopped(&self) {
        if self.is_marked.load(Ordering::Relaxed)
            && !self.owes_gap.load(Ordering::Relaxed)
            && let Err(error) = self.disk.remove(&Path::new(DIR).join(MARKER)).await
        {
            tracing::warn!(%error, "failed to note the clean stop, so the audit trail will show a gap");
        }
    }

    /// Stores one batch durably. A failure is `Unknown`, because the events' acts may have taken place.
    pub(crate) async fn append(&self, batch: Vec<Event>) -> Result<(), Refusal> {
        let failed = |cause: String| Refusal::Unknown {
            why: format!(
                "neither the system group nor node {} can store the audit record ({cause}): see `weft cluster status`",
                self.node
            ),
        };
        let count = self.files.lock().len();
        if count >= MAX_FILES {
            return Err(failed("its spool is full".into()));
        }

        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let bytes = GovernAsk::Change(Change::Record(batch)).encode();
        self.write(&path_of(number), &bytes).await.map_err(|error| failed(error.to_string()))?;
        self.files.lock().insert(number);
        Ok(())
    }

    pub(super) fn oldest(&self) -> Option<u64> {
        self.files.lock().first().copied()
    }

    pub(super) async fn read(&self, number: u64) -> io::Result<Vec<Event>> {
        let bytes = self.disk.read_small(&path_of(number)).await?;
        match GovernAsk::decode(&bytes) {
            Ok(GovernAsk::Change(Change::Record(batch))) => Ok(batch),
            _ => Err(io::Error::other(format!("{} is damaged", path_of(number).display()))),
        }
    }

    /// Leaves a file to the next start.
    pub(super) fn skip(&self, number: u64) {
        self.files.lock().remove(&number);
    }

    pub(super) async fn remove(&self, number: u64) {
        self.skip(number);
        if let Err(error) = self.disk.remove(&path_of(number)).await {
            tracing::warn!(%error, "failed to remove audit events that were sent, so the next start repeats them");
        }
    }

    async fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.disk.make_folder(Path::new(DIR)).await?;
        self.disk.write_small(path, bytes).await
    }
}

fn path_of(number: u64) -> PathBuf {
    Path::new(DIR).join(format!("{PREFIX}{number}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    async fn start(disk: &MemDisk) -> Arc<Spool> {
        let spool = Spool::open(Arc::new(disk.clone()), NodeId(1)).await.unwrap();
        spool.mark_running().await;
        spool
    }

    #[tokio::test]
    async fn batches_outlast_a_crash_in_their_order() {
        let batch = |time_ms| vec![Event { time_ms, ..Event::default() }];
        let disk = MemDisk::new();
        for time_ms in 0..12 {
            start(&disk).await.append(batch(time_ms)).await.unwrap();
            disk.crash(1);
        }

        let spool = start(&disk).await;
        for time_ms in 0..12 {
            let number = spool.oldest().unwrap();
            assert_eq!(spool.read(number).await.unwrap(), batch(time_ms));
            spool.remove(number).await;
        }
        assert_eq!(start(&disk).await.oldest(), None);

        disk.fail_writes(Some(io::ErrorKind::StorageFull));
        assert!(matches!(spool.append(batch(0)).await, Err(Refusal::Unknown { .. })));
    }

    #[tokio::test]
    async fn only_an_unclean_stop_leaves_a_gap() {
        let disk = MemDisk::new();
        start(&disk).await.mark_stopped().await;
        assert!(!start(&disk).await.owes_gap.load(Ordering::Relaxed));

        // A clean stop does not hide the unclean one before it.
        start(&disk).await.mark_stopped().await;
        assert!(start(&disk).await.owes_gap.load(Ordering::Relaxed));
    }
}
