//! The progress and the rate limit of a command.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use weft_proto::rate::RateLimiter;

use crate::error::{Error, Result};

/// Is told how a command gets on.
pub trait Progress: Send + Sync {
    /// There are `bytes` more to do.
    fn expect(&self, bytes: u64);
    /// So many have been done.
    fn advance(&self, bytes: u64);
    /// Something that the user should know, such as why the command waits.
    fn note(&self, text: &str);
}

/// Whether the erasures and revocations in the later backups of a cluster's successors apply to its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OtherClusters {
    /// They apply if the successor has fenced the cluster, and descends from the backup that is read or a later state.
    /// If another would change something, the command fails.
    #[default]
    Descendants,
    /// They all apply.
    Apply,
    /// None applies, as is right for a test restore.
    Ignore,
}

/// How a command moves data. By default it is silent, and has no limit.
#[derive(Default)]
pub struct Transfer {
    progress: Option<Arc<dyn Progress>>,
    limiter: RateLimiter,
    pub(crate) skips_unreadable: bool,
    pub(crate) skips_damaged: bool,
    pub(crate) accepts_older_policies: bool,
    pub(crate) other_clusters: OtherClusters,
    damaged: Mutex<BTreeSet<PathBuf>>,
}

impl Transfer {
    /// Reports to `progress`.
    #[must_use]
    pub fn reporting(self, progress: Arc<dyn Progress>) -> Transfer {
        Transfer { progress: Some(progress), ..self }
    }

    /// Limits the average rate of what is written to the repository, and of the chunks read from it; 0 is no limit.
    #[must_use]
    pub fn limited(self, bytes_per_s: u64) -> Transfer {
        Transfer { limiter: RateLimiter::new(bytes_per_s), ..self }
    }

    /// Whether to read a backup although the erasures and revocations of a later one cannot be applied.
    #[must_use]
    pub fn skipping_unreadable(self, skips_unreadable: bool) -> Transfer {
        Transfer { skips_unreadable, ..self }
    }

    /// Whether a restore or a `get` goes on without the files whose data is damaged.
    #[must_use]
    pub fn skipping_damaged(self, skips_damaged: bool) -> Transfer {
        Transfer { skips_damaged, ..self }
    }

    /// Whether to restore a backup although a later one has attached or tightened policies, or ended shares.
    #[must_use]
    pub fn accepting_older_policies(self, accepts_older_policies: bool) -> Transfer {
        Transfer { accepts_older_policies, ..self }
    }

    /// What a restore or a `get` does with the later backups of other clusters.
    #[must_use]
    pub fn with_other_clusters(self, other_clusters: OtherClusters) -> Transfer {
        Transfer { other_clusters, ..self }
    }

    /// The files that commands have found to lack data, also if they then failed. A directory stands for all that may
    /// be below it. The paths are those that [`crate::Repository::get`] takes.
    pub fn damaged_paths(&self) -> Vec<PathBuf> {
        self.damaged.lock().iter().cloned().collect()
    }

    pub(crate) fn add_damaged(&self, paths: impl IntoIterator<Item = PathBuf>) {
        self.damaged.lock().extend(paths);
    }

    pub(crate) fn bytes_per_s(&self) -> Option<u64> {
        self.limiter.is_limited().then(|| self.limiter.bytes_per_s())
    }

    pub(crate) fn expect(&self, bytes: u64) {
        self.progress.iter().for_each(|progress| progress.expect(bytes));
    }

    pub(crate) fn advance(&self, bytes: u64) {
        self.progress.iter().for_each(|progress| progress.advance(bytes));
    }

    pub(crate) fn note(&self, text: &str) {
        self.progress.iter().for_each(|progress| progress.note(text));
    }

    /// Waits until the limit allows `bytes` more.
    pub(crate) async fn pace(&self, bytes: u64) {
        self.limiter.pay(bytes).await;
    }
}

/// Runs work that takes the processor for a while on another thread.
pub(crate) async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// Waits on a thread of [`compute`]. It ends with the runtime, whose timers would then panic.
pub(crate) fn wait<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Handle::current().block_on(async {
        let mut sentinel = tokio::task::JoinSet::new();
        sentinel.spawn(std::future::pending::<()>());
        tokio::select! {
            biased;
            _ = sentinel.join_next() => Err(Error::Invalid("the command was interrupted".into())),
            result = work => result,
        }
    })
}
