//! Code shared by `put` and `get`: parallel copies, and removal of partial files after an interrupt.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use weft_client::{Cred, Ino, Name, Refusal, Volume};

use crate::args::TransferArgs;
use crate::failure::Failure;
use crate::interrupt::FailureLog;
use crate::output;
use crate::progress::Progress;

/// Bytes copied per read and write.
pub(crate) const BUFFER_BYTES: usize = 1 << 20;
/// Timeout for removing each partial file.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// State shared by all files of a transfer. Clones refer to the same state.
#[derive(Clone)]
pub(crate) struct Transfer {
    pub(crate) cred: Cred,
    pub(crate) preserve: bool,
    pub(crate) recursive: bool,
    pub(crate) progress: Arc<Progress>,
    pub(crate) failures: Arc<FailureLog>,
    unfinished: Arc<Mutex<Unfinished>>,
    slots: Arc<Semaphore>,
}

/// Files under temporary names.
#[derive(Default)]
struct Unfinished {
    next: u64,
    files: BTreeMap<u64, PartialFile>,
}

/// The location of a partial file.
pub(crate) enum PartialFile {
    /// In the cluster.
    Cluster(Volume, Ino, Name),
    /// On this machine.
    Local(PathBuf),
}

/// The registration of a partial file. Unless it is completed, the file is removed when the transfer ends.
pub(crate) struct PartialGuard {
    unfinished: Arc<Mutex<Unfinished>>,
    number: u64,
}

impl PartialGuard {
    /// Unregisters the file, which has been renamed or removed.
    pub(crate) fn complete(self) {
        lock(&self.unfinished).files.remove(&self.number);
    }
}

fn lock(unfinished: &Mutex<Unfinished>) -> MutexGuard<'_, Unfinished> {
    unfinished.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Transfer {
    pub(crate) fn new(cred: Cred, how: &TransferArgs) -> Transfer {
        Transfer {
            cred,
            preserve: how.preserve,
            recursive: how.recursive,
            progress: Arc::new(Progress::new(how.quiet || how.json)),
            failures: Arc::default(),
            unfinished: Arc::default(),
            slots: Arc::new(Semaphore::new(how.jobs.into())),
        }
    }

    /// Registers a file under a temporary name for cleanup.
    pub(crate) fn track_partial(&self, half: PartialFile) -> PartialGuard {
        let mut unfinished = lock(&self.unfinished);
        let number = unfinished.next;
        unfinished.next += 1;
        unfinished.files.insert(number, half);
        PartialGuard { unfinished: self.unfinished.clone(), number }
    }

    /// Waits for a free job slot, then starts a copy. A failure is reported and does not stop the other copies.
    pub(crate) async fn spawn(
        &self,
        tasks: &mut JoinSet<()>,
        copy: impl Future<Output = Result<(), Failure>> + Send + 'static,
    ) {
        // The semaphore is never closed.
        let Ok(slot) = self.slots.clone().acquire_owned().await else { return };
        while tasks.try_join_next().is_some() {}

        let transfer = self.clone();
        tasks.spawn(async move {
            if let Err(failure) = copy.await {
                transfer.report(&failure);
            }
            drop(slot);
        });
    }

    /// Reports a failure that does not end the transfer.
    pub(crate) fn report(&self, failure: &Failure) {
        self.progress.suspend(|| self.failures.report(failure));
    }

    /// Removes the partial files, and returns the names of those that could not be removed.
    async fn clean(&self) -> Vec<String> {
        let files = std::mem::take(&mut lock(&self.unfinished).files);
        let mut left = Vec::new();
        for half in files.into_values() {
            match half {
                PartialFile::Cluster(volume, parent, name) => {
                    let removal = volume.unlink(&self.cred, parent, name.clone());
                    match tokio::time::timeout(CLEANUP_TIMEOUT, removal).await {
                        Ok(Ok(_)) => {}
                        Ok(Err(error))
                            if matches!(
                                error.refusal(),
                                Some(Refusal::NoEntry | Refusal::ReadOnly | Refusal::Mirrored)
                            ) => {}
                        Ok(Err(_)) | Err(_) => left.push(name.to_string()),
                    }
                }
                PartialFile::Local(path) => match std::fs::remove_file(&path) {
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => left.push(path.display().to_string()),
                    _ => {}
                },
            }
        }
        left
    }

    /// Cleans up partial files, prints the totals if `json`, and returns the overall result.
    pub(crate) async fn finish(&self, json: bool, result: Result<(), Failure>) -> Result<(), Failure> {
        for name in self.clean().await {
            output::note(format!("could not remove the partial file {name}"));
        }
        result?;
        if json {
            output::json(&self.progress.totals())?;
        }
        self.failures.outcome()
    }
}

/// A hidden, random name for a partial file.
pub(crate) fn temporary(what: &str) -> String {
    use std::hash::{BuildHasher, RandomState};
    let random = RandomState::new().hash_one(std::process::id());
    format!(".weft-{what}-{random:016x}")
}
