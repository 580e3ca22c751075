//! Record stores for the metadata groups: one ordered key-value store with atomic batches per group, behind a small
//! trait.
//!
//! The Raft log provides durability, so a store only needs to be crash-consistent. After a crash it holds the state as
//! of some earlier batch, including that batch's applied log id, and the log is replayed from there.
#![allow(
    clippy::disallowed_methods,
    reason = "these are the real implementations of the injected stores, and they do blocking I/O"
)]

mod cache;
mod checksums;
pub mod fjall;
mod fjall_compaction;
mod fjall_journal;
pub(crate) mod fjall_manifest;
mod latency;
pub mod memory;
mod quarantine;
mod ranges;
pub mod sled;
#[cfg(test)]
mod tests;
mod versions;
mod write_buffer;

pub use self::fjall::FjallRecords;
pub(crate) use self::latency::Latency;
pub use self::memory::MemoryRecords;
pub use self::sled::SledRecords;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use weft_core::ids::GroupId;
use weft_core::view::{Changes, View, ViewError};

/// One group's records.
///
/// As a view it shows the latest batch. Each call is consistent by itself, but a batch may be applied between two
/// calls, and a `get` during a `write` may already see that write. For several consistent reads, take a snapshot, which
/// is cheap in every store, or exclude writes.
pub trait RecordStore: View + Send + Sync + 'static {
    /// Applies the changes atomically, even across a crash.
    ///
    /// # Errors
    /// The store failed and must not be used any more.
    fn write(&self, changes: &Changes) -> Result<(), ViewError>;
    /// Like `write`, for megabytes of records whose keys follow all that the store has. May block for a long time, so
    /// call it through [`RecordStores::offload`].
    ///
    /// # Errors
    /// The store failed and must not be used any more.
    fn load_blocking(&self, changes: &Changes) -> Result<(), ViewError> {
        self.write(changes)
    }
    /// The approximate size of the records on disk; 0 if it is unknown.
    fn stored_bytes(&self) -> u64 {
        0
    }
    /// A consistent view as of now, unaffected by later writes.
    ///
    /// # Errors
    /// The store failed.
    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError>;
    /// Makes all earlier writes durable. May block for a long time, so call it through [`RecordStores::persist`].
    ///
    /// # Errors
    /// The store failed.
    fn persist_blocking(&self) -> Result<(), ViewError>;
    /// Reclaims the disk space of deleted records, if there are enough of them. May block for a long time, so call it
    /// through [`RecordStores::tidy`].
    ///
    /// # Errors
    /// The store failed.
    fn tidy_blocking(&self) -> Result<(), ViewError> {
        Ok(())
    }
}

/// Why a store cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The files are readable, but their contents are invalid.
    #[error("{0}")]
    Corrupt(String),
    /// An operating system error: a lock, permissions, a limit or an I/O error. The files may be intact.
    #[error("{0}")]
    Unavailable(String),
    /// A write has failed. The database works again once all its stores have been dropped.
    #[error("a write to the record database has failed, and it is not closed yet")]
    Poisoned,
}

impl OpenError {
    /// Libraries report a missing or malformed part of a database as an I/O error too.
    fn of_io(doing: &str, error: &std::io::Error) -> OpenError {
        use std::io::ErrorKind::{InvalidData, InvalidInput, NotFound, UnexpectedEof};
        match error.kind() {
            InvalidData | InvalidInput | NotFound | UnexpectedEof => OpenError::Corrupt(format!("{doing}: {error}")),
            _ => OpenError::Unavailable(format!("{doing}: {error}")),
        }
    }

    fn locked() -> OpenError {
        OpenError::Unavailable("another process holds the lock of the database".into())
    }

    fn corrupt(ViewError(why): ViewError) -> OpenError {
        OpenError::Corrupt(why)
    }
}

impl From<OpenError> for ViewError {
    fn from(error: OpenError) -> ViewError {
        ViewError(error.to_string())
    }
}

/// All groups' stores of one node: one database for all of them.
#[async_trait::async_trait]
pub trait RecordStores: Send + Sync + 'static {
    /// Opens or creates a group's store, and verifies its checksums. `dir` is the directory of the whole database.
    async fn open(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, ViewError>;
    /// Like `open`, with a typed error. A file-backed store must override this to distinguish the causes.
    async fn try_open(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, OpenError> {
        self.open(dir, group).await.map_err(|ViewError(why)| OpenError::Corrupt(why))
    }
    /// Like `try_open`, but need not read all records. A later read of a corrupt one must fail.
    async fn open_unverified(&self, dir: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, OpenError> {
        self.try_open(dir, group).await
    }
    /// Runs long work on a store, off the caller's thread if the store may block.
    async fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
    /// Quarantines a group's corrupt store and leaves it empty. A file-backed store keeps the files in a directory
    /// beside `dir`. If the whole database is corrupt, the records of all groups move there.
    async fn set_aside(&self, dir: &Path, group: GroupId) -> Result<(), ViewError> {
        self.wipe(dir, group).await
    }
    /// Deletes a group's records.
    async fn wipe(&self, dir: &Path, group: GroupId) -> Result<(), ViewError>;
    /// Makes everything written to the store before this call durable, off the caller's thread.
    async fn persist(&self, store: Arc<dyn RecordStore>) -> Result<(), ViewError>;
    /// Reclaims the disk space of deleted records, off the caller's thread. Meant for idle stores, because concurrent
    /// writes may stall.
    async fn tidy(&self, _store: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        Ok(())
    }
}

/// Up to `limit` records in key order, starting at `from`. For tests, digests and snapshots.
pub fn collect(view: &dyn View, from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, ViewError> {
    let mut found = Vec::new();
    if limit == 0 {
        return Ok(found);
    }
    view.scan(from, &[0xff; 64], &mut |key, value| {
        found.push((Bytes::copy_from_slice(key), value.clone()));
        if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(found)
}

/// Consecutive records.
pub(crate) struct Page {
    pub(crate) records: Vec<(Bytes, Bytes)>,
    /// Where the next page starts; `None` after the last.
    pub(crate) next: Option<Vec<u8>>,
}

impl Page {
    const BYTES: usize = 512 << 10;

    pub(crate) fn read(view: &dyn View, from: &[u8]) -> Result<Page, ViewError> {
        let mut page = Page { records: Vec::new(), next: None };
        let mut bytes = 0;
        view.scan(from, &[0xff; 64], &mut |key, value| {
            bytes += key.len() + value.len() + 8;
            page.records.push((Bytes::copy_from_slice(key), value.clone()));
            if bytes < Page::BYTES {
                return ControlFlow::Continue(());
            }

            page.next = Some([key, &[0]].concat());
            ControlFlow::Break(())
        })?;
        Ok(page)
    }
}

/// [`RecordStores::offload`] for work with a result.
pub(crate) async fn offload<T: Send + 'static>(
    stores: &dyn RecordStores,
    work: impl FnOnce() -> Result<T, ViewError> + Send + 'static,
) -> Result<T, ViewError> {
    let (done, result) = tokio::sync::oneshot::channel();
    stores.offload(Box::new(move || drop(done.send(work())))).await;
    result.await.unwrap_or_else(|_| Err(ViewError("record store task was aborted".into())))
}

/// Runs a blocking call off the caller's thread.
async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, ViewError> + Send + 'static,
) -> Result<T, ViewError> {
    tokio::task::spawn_blocking(call)
        .await
        .unwrap_or_else(|error| Err(ViewError(format!("record store task was aborted: {error}"))))
}

/// Turns a panic into an error, because the database libraries panic on some kinds of corruption.
fn guarded<T>(work: impl FnOnce() -> T) -> Result<T, ViewError> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).map_err(|_| ViewError("the database panicked".into()))
}
