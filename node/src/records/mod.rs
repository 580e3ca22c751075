//! Where meta groups keep their records: an ordered, atomic key-value store per group, behind one small trait.
//!
//! The Raft log is the durable record; a store need only be crash-consistent. What it holds after a crash is the state
//! as of some earlier batch, whose applied log id is in it; the log is replayed from there.
#![allow(clippy::disallowed_methods, reason = "the real stores lie behind the seam, and wait for the disk themselves")]

mod aside;
mod cache;
pub mod fjall;
mod gather;
pub mod memory;
mod ranges;
pub mod sled;
mod sums;
#[cfg(test)]
mod tests;
mod versions;

pub use self::fjall::FjallRecords;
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
/// As a view it shows the latest batch. Each call by itself is consistent, but between two calls a batch may come; and
/// a single `get` during a `write` may already see it. Whoever needs several reads to agree takes a snapshot, which is
/// cheap with every store, or keeps writes off.
pub trait RecordStore: View + Send + Sync + 'static {
    /// Applies all changes or, at a crash, none.
    ///
    /// # Errors
    /// The store failed and must not be used any more.
    fn write(&self, changes: &Changes) -> Result<(), ViewError>;
    /// A consistent view as of now, unaffected by later writes.
    ///
    /// # Errors
    /// The store failed.
    fn snapshot(&self) -> Result<Arc<dyn View + Send + Sync>, ViewError>;
    /// Everything written before this call survives a crash when it returns. May block for long: called on the
    /// store's own thread through [`RecordStores::persist`].
    ///
    /// # Errors
    /// The store failed.
    fn persist_blocking(&self) -> Result<(), ViewError>;
    /// Gives back what removed records take on disk, if that is much. May block for long: called on the store's own thread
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
    /// Its files were read, and their content is wrong.
    #[error("{0}")]
    Corrupt(String),
    /// The system refused: a lock, permissions, a limit or an I/O error. The files may be intact.
    #[error("{0}")]
    Unavailable(String),
    /// A write has failed. The database works again once all its stores were dropped.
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
    /// Opens a group's store, empty if it is new, and verifies its checksums. The folder is that of the whole database.
    async fn open(&self, folder: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, ViewError>;
    /// As `open`, with the kind of the failure. A store that depends on files must tell the kinds apart.
    async fn try_open(&self, folder: &Path, group: GroupId) -> Result<Arc<dyn RecordStore>, OpenError> {
        self.open(folder, group).await.map_err(|ViewError(why)| OpenError::Corrupt(why))
    }
    /// Empties a group's corrupt store. A store on disk keeps its files in a directory beside `folder`; if the database as
    /// a whole is corrupt, the records of all groups move there.
    async fn set_aside(&self, folder: &Path, group: GroupId) -> Result<(), ViewError> {
        self.wipe(folder, group).await
    }
    /// Throws a group's records away.
    async fn wipe(&self, folder: &Path, group: GroupId) -> Result<(), ViewError>;
    /// Makes everything written to the store before this call durable, off the caller's thread.
    async fn persist(&self, store: Arc<dyn RecordStore>) -> Result<(), ViewError>;
    /// Gives back what removed records take on disk, off the caller's thread. For stores at rest: what is written meanwhile
    /// may have to wait.
    async fn tidy(&self, _store: Arc<dyn RecordStore>) -> Result<(), ViewError> {
        Ok(())
    }
}

/// All records of a store in key order, at most `limit`, for tests, digests and snapshots.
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

/// Runs a blocking call off the caller's thread.
async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, ViewError> + Send + 'static,
) -> Result<T, ViewError> {
    tokio::task::spawn_blocking(call)
        .await
        .unwrap_or_else(|error| Err(ViewError(format!("a call of the store ended early: {error}"))))
}

/// Runs a call of a library that answers some damage with a panic.
fn guarded<T>(work: impl FnOnce() -> T) -> Result<T, ViewError> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).map_err(|_| ViewError("the database panicked".into()))
}
