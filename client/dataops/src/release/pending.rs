//! Dependents that have registered with a version, but are not committed yet.
//!
//! A publisher seals its tree before it registers, and commits in the session that locks the tree's manifest. A sealed
//! tree whose manifest is not locked has therefore been committed, or never will be.

use std::time::Duration;

use weft_client::{Flags, Ino, Lock, Volume};

use super::erase::permitted;
use super::ledger::{FileLock, Ledger};
use super::wanted::Wanted;
use crate::error::{At, Result, optional};
use crate::path::join;

/// Longer than a publisher that is killed or paused keeps its lock.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

impl Wanted<'_> {
    /// Waits until a staged tree that depends on the version is committed or abandoned, and returns whether it is still
    /// neither. Look in its ledger only afterwards.
    pub(super) async fn is_pending(&self, volume: &Volume, tree: Ino) -> Result<bool> {
        let shown = &volume.info().name;
        let attr = optional(volume.getattr(self.ledger.fs.cred(), tree).await.at(shown))?;
        if !attr.is_some_and(|attr| attr.flags().has(Flags::SEALED)) {
            return Ok(false);
        }

        let Some(manifest) = optional(self.open_manifest(volume, tree).await)? else { return Ok(false) };
        if !self.use_by(volume, tree).await?.counts() {
            return Ok(false);
        }

        // Waiting for the lock ends the session of a publisher that is silent.
        let probe = FileLock::new(manifest, Lock::PROBE);
        match tokio::time::timeout(COMMIT_TIMEOUT, probe.acquire(true)).await {
            Ok(acquired) => optional(acquired.at(shown)).map(|_| false),
            Err(_) => Ok(true),
        }
    }
}

impl Ledger {
    /// For a hint without an identity: whether a version that depends on `wanted` may still be committed here. A tree
    /// that this user may not read counts, until the number of its registration is taken.
    pub(super) async fn is_publishing(&self, number: u64, wanted: &Wanted<'_>) -> Result<bool> {
        let search = async {
            for tree in self.staged(false).await? {
                if let Some(tree) = optional(self.fs.metadata(join(&self.staging_path(), tree)).await)?
                    && wanted.is_pending(&self.volume, tree.ino).await?
                {
                    return Ok(true);
                }
            }
            Result::<bool>::Ok(false)
        };

        // The path may be deleted meanwhile.
        match permitted(optional(search.await))? {
            Some(found) => Ok(found == Some(true)),
            None => Ok(!self.was_published(number).await?),
        }
    }
}
