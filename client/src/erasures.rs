//! Erased versions, and their copies. `weft_dataops` has the same by path.

use std::time::Duration;

pub use weft_core::access::guard::{CopySearch, FoundVersion, RunCopies, VersionPath, VersionTrace};
use weft_core::entry::Cred;
use weft_core::governance::erasures::Erasure;
use weft_core::governance::hints::Birth;
use weft_core::governance::{GovernAnswer, VolumeAsk};
use weft_core::ids::Ino;

use crate::error::Result;
use crate::governance::{is_too_new, unexpected};
use crate::volume::Volume;

impl Volume {
    /// The erased versions that a directory of releases still has, as in a snapshot or after a rollback. Look into the
    /// directory first: this asks only once a reply has shown that the space is guarded or has erasures.
    pub async fn erased_versions(&self, cred: &Cred, dir: Ino) -> Result<Vec<u64>> {
        if !self.may_have_erasures() {
            return Ok(Vec::new());
        }

        let epoch = Some(self.epoch()).filter(|epoch| epoch.0 != 0);
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let page = match self.ask(cred, VolumeAsk::ErasedPage { epoch, dir, after }).await {
                Ok(GovernAnswer::ErasedPage(page)) => page,
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) => return Ok(all),
                Err(error) => return Err(error),
            };

            all.extend(page.versions);
            after = page.next;
            if after.is_none() {
                return Ok(all);
            }
        }
    }

    /// After an erasure: for how long clients may still open its files from their caches of the space's snapshots.
    pub async fn snapshot_caches_expire_in(&self, cred: &Cred) -> Result<Duration> {
        match self.ask(cred, VolumeAsk::SnapshotCaches).await? {
            GovernAnswer::SnapshotCaches { expire_in_ms } => Ok(Duration::from_millis(expire_in_ms)),
            _ => Err(unexpected()),
        }
    }

    /// Whether a reply has shown that the space is guarded or has erasures.
    pub fn may_have_erasures(&self) -> bool {
        self.client.shared.servers.is_guarded(self.info.space)
    }

    /// Whether the version with this directory is erased in the volume's space. The directory may be gone.
    pub async fn is_erased(&self, cred: &Cred, tree: Birth) -> Result<bool> {
        match self.ask(cred, VolumeAsk::IsErased(tree)).await {
            Ok(GovernAnswer::IsErased(is_erased)) => Ok(is_erased),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The first step of [`Volume::erase_version`]: makes the version unreadable for good, and removes nothing.
    ///
    /// # Errors
    /// As that; also below feature level 12.
    pub async fn withhold_version(&self, cred: &Cred, at: &VersionPath, erasure: &Erasure, reason: &str) -> Result<()> {
        self.ask(cred, VolumeAsk::WithholdAt { at: at.clone(), erasure: erasure.clone(), reason: reason.into() })
            .await
            .map(drop)
    }

    /// Records in the audit trail what an erasure has left. For governors; needs feature level 12.
    pub async fn note_incomplete_erasure(&self, cred: &Cred, at: &VersionPath, detail: String) -> Result<()> {
        self.ask(cred, VolumeAsk::NoteIncomplete { at: at.clone(), detail }).await.map(drop)
    }

    /// Finds a version to erase, also a retired one or one of a deleted path. `None` below feature level 12.
    ///
    /// # Errors
    /// EACCES unless the caller governs the volume; ENOENT if the directory has never had that version; EIO if its
    /// manifest cannot be read, and is not skipped; EBUSY for a copy whose original must be erased instead.
    pub async fn find_version(
        &self,
        cred: &Cred,
        at: &VersionPath,
        skips_unreadable: bool,
    ) -> Result<Option<FoundVersion>> {
        loop {
            match self.ask(cred, VolumeAsk::FindVersion { at: at.clone(), skips_unreadable }).await {
                Ok(GovernAnswer::FoundVersion(found)) => return Ok(Some(*found)),
                Ok(GovernAnswer::Erasing { more: true }) => {}
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }

    /// Finds a version's files among artifacts and, with a reason, erases them. Idempotent.
    ///
    /// # Errors
    /// EACCES unless the caller governs the volume.
    pub async fn erase_copies(&self, cred: &Cred, search: &CopySearch, reason: Option<&str>) -> Result<RunCopies> {
        loop {
            let ask = VolumeAsk::EraseCopies { search: Box::new(search.clone()), reason: reason.map(String::from) };
            match self.ask(cred, ask).await? {
                GovernAnswer::RunCopies(copies) => return Ok(*copies),
                GovernAnswer::Erasing { more: true } => {}
                _ => return Err(unexpected()),
            }
        }
    }

    /// The ids of the logged models of the experiment at `path` below `dir`, each with that of its run.
    ///
    /// # Errors
    /// EACCES unless the caller governs the volume; ENOENT if not even a snapshot has the experiment.
    pub async fn logged_models(&self, cred: &Cred, dir: Ino, path: &str) -> Result<Vec<(String, String)>> {
        let mut all = Vec::new();
        let mut cursor = Some(String::new());
        while let Some(after) = cursor {
            let answer = self.ask(cred, VolumeAsk::LoggedModels { dir, path: path.into(), after }).await?;
            let GovernAnswer::LoggedModels { runs, next } = answer else { return Err(unexpected()) };
            all.extend(runs);
            cursor = next;
        }
        Ok(all)
    }
}
