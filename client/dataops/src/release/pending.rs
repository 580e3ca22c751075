//! Dependents that have registered with a version, but are not committed yet.
//!
//! A publisher seals its tree before it registers, and commits in the session that locks the tree's manifest. A sealed
//! tree whose manifest is not locked has therefore been committed, or never will be.

use std::time::Duration;

use futures::future::BoxFuture;
use weft_client::{Flags, Lock};

use super::copies::is_unreachable;
use super::dependents::Wanted;
use super::erase::permitted;
use super::ledger::{FileLock, Ledger};
use super::{Info, MANIFEST, Ref, Reference};
use crate::error::{At, Result, optional};
use crate::path::join;

/// Longer than a publisher that is killed or paused keeps its lock.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

impl Ledger {
    /// Waits until the dependents of a version are committed or abandoned, and returns one that is still neither. Look
    /// for committed dependents only afterwards, since a tree moves from staging to its ledger.
    pub(super) fn pending_dependent(&self, version: u64) -> BoxFuture<'_, Result<Option<Reference>>> {
        Box::pin(async move {
            let dir = self.version_dir(version).await?;
            let digest = self.digest(version).await?;
            let wanted = Wanted { ledger: self, version, digest: digest.as_deref() };

            for hint in self.hints(version, dir.ino).await? {
                let Ok(dependent) = hint.parse::<Reference>() else { continue };
                let Ref::Version(number) = dependent.at else { continue };
                let ledger = match Ledger::open(&self.fs, &dependent.path).await {
                    // A path that this user may not read counts as committed.
                    Err(error) if is_unreachable(&error) || error.is_bad_path() => continue,
                    ledger => ledger?,
                };
                if ledger.is_publishing(number, &wanted).await? {
                    return Ok(Some(dependent));
                }
            }
            Ok(None)
        })
    }

    /// Whether a version that depends on `wanted` may still be committed here. A tree that this user may not read
    /// counts, until the number of its registration is taken.
    async fn is_publishing(&self, number: u64, wanted: &Wanted<'_>) -> Result<bool> {
        let search = async {
            for tree in self.staged(false).await? {
                if optional(self.is_pending(&tree, wanted).await)? == Some(true) {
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

    async fn is_pending(&self, tree: &str, wanted: &Wanted<'_>) -> Result<bool> {
        let tree = join(&self.staging_path(), tree);
        if !self.fs.metadata(&tree).await?.flags().has(Flags::SEALED) {
            return Ok(false);
        }

        let path = join(&tree, MANIFEST);
        let manifest = self.fs.open(&path).await?.handle().clone();
        let read = Info::read_file(&manifest, &path).await.map(|(info, _)| (self.volume.id(), info));
        if !wanted.is_input_of(read).await? {
            return Ok(false);
        }

        // Waiting for the lock ends the session of a publisher that is silent.
        let probe = FileLock::new(manifest, Lock::PROBE);
        match tokio::time::timeout(COMMIT_TIMEOUT, probe.acquire(true)).await {
            Ok(acquired) => acquired.at(&path).map(|()| false),
            Err(_) => Ok(true),
        }
    }
}
