//! Large files that wait in `.staging` for their commit. Each is named after its verified SHA-256.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::TryStreamExt;
use weft_client::env::{Clock, SystemClock};
use weft_client::fs::File;
use weft_client::{Resolved, SetAttr, SetTime, Timestamp};

use super::Releases;
use super::ledger::Ledger;
use super::read_back::{self, Claim, unproven};
use crate::RevisionCache;
use crate::error::{Error, Result, optional};
use crate::path::join;

const PREFIX: &str = "upload-";

impl Releases {
    /// Fails unless this user may publish at a path that has been created.
    pub async fn check_can_commit(&self, path: &str) -> Result<()> {
        self.check_writable(&self.ledger(path).await?.path).await
    }

    /// Those of the hashes whose content must be uploaded before a commit: all but those that are read back from an
    /// upload or the newest version. It needs the right to publish.
    pub async fn missing_uploads(&self, path: &str, hashes: &[String], cache: &RevisionCache) -> Result<Vec<String>> {
        let deadline = read_back::deadline();
        let ledger = self.ledger(path).await?;
        self.check_writable(&ledger.path).await?;

        let newest = ledger.as_commit(ledger.names().await?.versions.pop_last().unwrap_or(0), cache).await?;
        let mut stored: HashMap<String, Vec<Claim>> = HashMap::new();
        for claim in newest.entries().iter().filter_map(|entry| newest.claim(entry)) {
            stored.entry(claim.sha256.clone()).or_default().push(claim);
        }

        let mut claims = Vec::new();
        let mut missing = HashSet::new();
        for hash in hashes {
            let upload = ledger.upload_path(hash)?;
            // A commit prefers an upload to a file of a version.
            if let Some(found) = optional(self.fs.metadata(&upload).await)? {
                claims.push(Claim { path: upload, size: found.size, sha256: hash.clone() });
            } else if let Some(copies) = stored.get_mut(hash) {
                claims.append(copies);
            } else {
                missing.insert(hash.clone());
            }
        }

        missing.extend(unproven(&self.fs, claims, deadline).await);
        Ok(hashes.iter().filter(|hash| missing.contains(*hash)).cloned().collect())
    }

    /// The file for an upload. It appears when it is closed, which the caller does only if the content has this hash.
    pub async fn begin_upload(&self, path: &str, hash: &str) -> Result<File> {
        Ok(self.fs.create_atomic(self.ledger(path).await?.upload_path(hash)?).await?)
    }

    /// Removes the uploads of a path that no commit has taken for this long, by the cluster's settled time.
    pub async fn expire_uploads(&self, path: &str, age: Duration) -> Result<()> {
        // A gateway runs this with its own rights, so it must not follow a user's symlink.
        let staging = self.ledger(path).await?.staging_path();
        if self.fs.symlink_metadata(&staging).await?.kind != weft_client::Kind::Directory {
            return Ok(());
        }

        let mut uploads = Vec::new();
        let mut entries = self.fs.read_dir(staging).await?;
        while let Some(entry) = entries.try_next().await? {
            if entry.name().as_bytes().starts_with(PREFIX.as_bytes()) {
                uploads.push(entry);
            }
        }
        if uploads.is_empty() {
            return Ok(());
        }

        let settled = self.fs.client().settled_time().await?;
        // The settled time lags after a long stop, so it alone does not show that a time is in the future.
        let latest = SystemClock.now().max(settled);
        for upload in uploads {
            let Some(Resolved { volume, found }) = optional(upload.locate().await)? else { continue };
            if found.ctime < Timestamp::EARLIEST || found.ctime.is_ahead_of(latest) {
                // A wrong clock has stamped it, so its age starts again.
                let touch = SetAttr { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..SetAttr::default() };
                optional(volume.setattr(self.fs.cred(), found.ino, touch).await)?;
            } else if found.ctime.after(age) < settled {
                optional(upload.remove().await)?;
            }
        }
        Ok(())
    }
}

impl Ledger {
    pub(super) fn upload_path(&self, hash: &str) -> Result<String> {
        if hash.len() != 64 || !hash.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(Error::Invalid("the id of an upload is its SHA-256, in lowercase hexadecimal".into()));
        }
        Ok(join(&self.staging_path(), format!("{PREFIX}{hash}")))
    }
}
