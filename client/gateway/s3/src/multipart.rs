//! Multipart uploads. Each is a directory in the bucket's `.weft-uploads`, with a description and a file for each
//! part, so any gateway can continue it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::TryStreamExt;
use s3s::{S3Result, s3_error};
use serde::{Deserialize, Serialize};
use weft_client::env::{Clock, SystemClock};
use weft_client::fs::{self, Fs};
use weft_client::{
    Attr, Digest, Error, Expect, FileMetadata, Kind, Name, Refusal, Resolved, SetAttr, SetTime, Timestamp,
};
use weft_core::limits::MAX_INLINE;

use crate::bucket::{self, Bucket};
use crate::checksum::{Checksums, Declared};
use crate::error::OrS3;
use crate::key::{Key, UPLOADS};
use crate::metadata::Metadata;
use crate::pins::{self, Pins, Stored};
use crate::tags::Tags;
use crate::write::Unnamed;

/// How long a request waits for another to open the directory of uploads.
const OPENING_CHECKS: u32 = 20;
const OPENING_PAUSE: Duration = Duration::from_millis(50);

pub(crate) const MAX_PARTS: i32 = 10_000;
const DESCRIPTION: &str = "upload.json";
const LONGEST_SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
const WRITE_AND_SEARCH: u8 = 3;

#[derive(Serialize, Deserialize)]
struct Description {
    key: String,
    metadata: Metadata,
    #[serde(default)]
    tags: Tags,
    #[serde(default)]
    checksum: Option<Declared>,
}

/// An upload in progress.
pub(crate) struct Upload<'a> {
    pub(crate) bucket: &'a Bucket,
    pub(crate) id: &'a str,
    pub(crate) dir: Resolved,
    pub(crate) key: Key,
    pub(crate) metadata: Metadata,
    pub(crate) declared: Option<Declared>,
}

fn path_of(id: &str) -> String {
    format!("{UPLOADS}/{id}")
}

fn is_id(id: &str) -> bool {
    id.len() == 32 && id.bytes().all(|digit| digit.is_ascii_hexdigit())
}

pub(crate) fn description_name() -> Name {
    Name::parse(DESCRIPTION).expect("a valid name")
}

impl Bucket {
    /// Returns the id. `own` is the gateway's identity, for a user who may write the key but not the bucket's root.
    pub(crate) async fn begin_upload(
        &self,
        own: &Fs,
        key: &Key,
        metadata: Metadata,
        checksum: Option<Declared>,
    ) -> S3Result<String> {
        if key.is_directory {
            return Err(s3_error!(InvalidArgument, "a key that ends in `/` is a directory, and has no content"));
        }

        let (dir, _) = self.nearest_parent(key).await?;
        dir.volume.access(self.fs.cred(), dir.found.ino, WRITE_AND_SEARCH).await.found()?;
        self.prepare_uploads(own).await?;

        // Ids sort by age.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let id = format!("{:016x}{:016x}", now.as_nanos() as u64, rand::random::<u64>());
        let description = Description { key: key.path.clone(), tags: metadata.tags.clone(), metadata, checksum };
        let description = serde_json::to_vec(&description).expect("the keys are strings");
        self.fs.create_dir_with(path_of(&id), 0o700).await.s3()?;

        // A small file takes one log entry this way, instead of three.
        if description.len() <= MAX_INLINE as usize {
            let dir = self.fs.locate(path_of(&id)).await.s3()?;
            let source = Unnamed::Inline(description.into()).source(FileMetadata::default());
            self.switch(&dir, &Key::parse(DESCRIPTION)?, Expect::Any, source).await.s3()?;
        } else {
            self.fs.write(format!("{}/{DESCRIPTION}", path_of(&id)), description).await.s3()?;
        }
        Ok(id)
    }

    async fn description(&self, id: &str) -> S3Result<Option<Description>> {
        const MAX_BYTES: usize = 256 << 10;
        let Some(file) = self.fs.open(format!("{}/{DESCRIPTION}", path_of(id))).await.found()? else {
            return Ok(None);
        };
        Ok(serde_json::from_slice(&file.handle().read_metadata_at(0, MAX_BYTES).await.s3()?).ok())
    }

    pub(crate) async fn upload<'a>(&'a self, key: &str, id: &'a str) -> S3Result<Upload<'a>> {
        if !is_id(id) {
            return Err(s3_error!(NoSuchUpload));
        }
        let (description, dir) = tokio::join!(self.description(id), self.fs.locate(path_of(id)));
        let description =
            description?.filter(|description| description.key == key).ok_or_else(|| s3_error!(NoSuchUpload))?;
        let dir = dir.found()?.ok_or_else(|| s3_error!(NoSuchUpload))?;

        let metadata = Metadata { tags: description.tags, ..description.metadata };
        Ok(Upload { bucket: self, id, dir, key: Key::parse(key)?, metadata, declared: description.checksum })
    }

    /// Under a default ACL, the directory is opened in a second step. Another request may be before that, or have ended there.
    async fn prepare_uploads(&self, own: &Fs) -> S3Result<()> {
        for _ in 0..OPENING_CHECKS {
            let found = self.fs.symlink_metadata(UPLOADS).await.found()?;
            if found.as_ref().is_some_and(|dir| dir.mode & 0o777 == 0o777 || dir.size > 0) {
                break;
            }
            if make_uploads(&self.fs).await.is_ok() {
                break;
            }
            match make_uploads(&own.confine(&self.path).await.s3()?).await {
                Err(_) if self.fs.try_exists(UPLOADS).await.s3()? => tokio::time::sleep(OPENING_PAUSE).await,
                made => return made,
            }
        }
        Ok(())
    }

    /// The key, id and start of this user's uploads, in that order.
    pub(crate) async fn uploads(&self) -> S3Result<Vec<(String, String, Timestamp)>> {
        let Some(mut entries) = self.fs.read_dir(UPLOADS).await.found()? else { return Ok(Vec::new()) };

        let mut found = Vec::new();
        while let Some(entry) = entries.try_next().await.s3()? {
            let id = entry.name().to_string();
            let attr = entry.metadata().await.s3()?;
            if is_id(&id) && weft_core::access::owns(self.fs.cred(), attr.uid) {
                found.extend(self.description(&id).await?.map(|description| (description.key, id, attr.btime)));
            }
        }

        found.sort();
        Ok(found)
    }
}

/// Sticky and open to all, like `/tmp`.
async fn make_uploads(bucket: &Fs) -> S3Result<()> {
    let unmasked = weft_client::Cred { umask: 0, ..bucket.cred().clone() };
    let root = bucket.locate("/").await.s3()?;
    let name = Name::parse(UPLOADS).expect("a valid name");
    let dir = match root.volume.mkdir(&unmasked, root.found.ino, name, 0o1777).await {
        Err(Error::Refused(Refusal::Exists { .. })) => bucket.symlink_metadata(UPLOADS).await.s3()?,
        made => made.s3()?,
    };

    // A default ACL has replaced the mode.
    if dir.kind == Kind::Directory && dir.mode & 0o777 != 0o777 {
        let open = SetAttr { mode: Some(0o1777), ..SetAttr::default() };
        root.volume.setattr(&unmasked, dir.ino, open).await.s3()?;
    }
    Ok(())
}

pub(crate) fn check_part_number(number: i32) -> S3Result<()> {
    if (1..=MAX_PARTS).contains(&number) {
        Ok(())
    } else {
        Err(s3_error!(InvalidArgument, "parts are numbered 1 to {MAX_PARTS}"))
    }
}

impl Upload<'_> {
    /// Stores a part, in place of an earlier one with its number.
    pub(crate) async fn put_part(
        &self,
        number: i32,
        content: &Unnamed,
        digest: Option<Digest>,
        checksums: Checksums,
    ) -> S3Result<Attr> {
        let name = Key::parse(&format!("{number:05}"))?;
        let source = content.source(Metadata { checksums, ..Metadata::default() }.for_file(digest));
        self.bucket.switch(&self.dir, &name, Expect::Any, source).await.found()?.ok_or_else(|| s3_error!(NoSuchUpload))
    }

    /// Where a part is received: in the upload's directory, since data cannot be moved out of a policy.
    pub(crate) fn scratch_key(&self) -> Key {
        Key { path: format!("{}/part", path_of(self.id)), ..self.key.clone() }
    }

    /// The parts as they were uploaded, also if a completion has emptied them.
    pub(crate) async fn parts(&self) -> S3Result<BTreeMap<i32, Stored>> {
        let entries = self.bucket.fs.read_dir(path_of(self.id)).await.found()?;
        let mut entries = entries.ok_or_else(|| s3_error!(NoSuchUpload))?;
        let mut parts = BTreeMap::new();
        while let Some(entry) = entries.try_next().await.s3()? {
            if entry.kind() == Kind::File
                && let Ok(number) = entry.name().to_string().parse()
            {
                let attr = entry.metadata().await.s3()?;
                parts.insert(number, Stored { volume: self.dir.volume.clone(), attr });
            }
        }

        if parts.values().any(|part| part.attr.size == 0) {
            let pins = Pins::load(&self.bucket.fs, &self.dir).await.found()?.ok_or_else(|| s3_error!(NoSuchUpload))?;
            for part in parts.values_mut() {
                if part.attr.size == 0
                    && let Some(pinned) = pins.find(part.attr.ino).await?
                {
                    *part = pinned;
                }
            }
        }
        Ok(parts)
    }

    pub(crate) async fn checksums_of(&self, part: &Stored) -> S3Result<Checksums> {
        Ok(Metadata::read(&part.volume, self.bucket.fs.cred(), &part.attr).await?.checksums)
    }

    /// `own` is the gateway's identity.
    pub(crate) async fn abort(&self, own: &Fs) -> S3Result<()> {
        // Without its description the upload takes no further part or pin.
        self.bucket.fs.remove_file(format!("{}/{DESCRIPTION}", path_of(self.id))).await.found()?;
        let released = async { Pins::load(&self.bucket.fs, &self.dir).await?.release(own).await };
        if let Err(error) = released.await {
            tracing::debug!(%error, "the pins of an upload are left to the next sweep");
        }

        match self.bucket.fs.remove_dir_all(path_of(self.id)).await {
            // A part that was in flight has arrived. It expires.
            Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed.found().map(drop),
        }
    }
}

/// Removes the uploads that got no part for `expiry`, in every bucket, and the pins of those that are gone.
pub(crate) async fn expire_forever(fs: &Fs, buckets: &str, expiry: Duration) {
    loop {
        match fs.client().settled_time().await {
            Ok(settled) => sweep(fs, buckets, expiry, settled).await,
            Err(error) => tracing::warn!(%error, "no uploads expire until the cluster tells its time"),
        }
        tokio::time::sleep((expiry / 2).min(LONGEST_SWEEP_INTERVAL)).await;
    }
}

async fn sweep(fs: &Fs, buckets: &str, expiry: Duration, settled: Timestamp) {
    let listed = match bucket::list(fs, buckets).await {
        Ok(listed) => listed,
        Err(error) => {
            tracing::warn!(%error, "no uploads expire until the buckets in {buckets} can be listed");
            return;
        }
    };

    for (name, _) in &listed {
        if let Err(error) = expire(fs, &format!("{buckets}/{name}"), expiry, settled).await
            && !matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::ReadOnlyFilesystem)
        {
            tracing::warn!(%error, "cannot remove the expired uploads of bucket {name}");
        }
    }

    // A bucket that was deleted has left its pins in the volume above it.
    let mut volumes: BTreeSet<_> = listed.iter().map(|(_, attr)| attr.volume).collect();
    match fs.metadata(buckets).await {
        Ok(above) => volumes.extend([above.volume]),
        Err(error) => tracing::warn!(%error, "cannot look for the pins of deleted buckets"),
    }
    for volume in volumes {
        match pins::release_ended(fs, volume).await {
            // Only a gateway with uid 0 cleans up after other users, and a mirror's pins are its source's.
            Ok(()) | Err(Error::Refused(Refusal::Denied | Refusal::Mirrored | Refusal::ReadOnly)) => {}
            Err(error) => tracing::warn!(%error, "cannot delete the pins of ended uploads in volume {volume}"),
        }
    }
}

async fn expire(fs: &Fs, bucket: &str, expiry: Duration, settled: Timestamp) -> fs::Result<()> {
    let path = format!("{bucket}/{UPLOADS}");
    // This runs with the gateway's rights, so it must not follow a user's symlink.
    let seen = fs.symlink_metadata(&path).await?;
    let uploads = fs.confine(&path).await?;
    let actual = uploads.metadata("/").await?;
    if (seen.volume, seen.ino) != (actual.volume, actual.ino) {
        return Ok(());
    }

    let mut entries = uploads.read_dir("/").await?;
    while let Some(entry) = entries.try_next().await? {
        if !is_id(&entry.name().to_string()) || entry.kind() != Kind::Directory || entry.is_junction() {
            continue;
        }

        let Resolved { volume, found } = entry.locate().await?;
        // The settled time lags after a long stop, so it alone does not show that a time is in the future.
        let latest = SystemClock.now().max(settled);
        if found.mtime < Timestamp::EARLIEST || found.mtime.is_ahead_of(latest) {
            // A wrong clock has stamped it, so its age starts again.
            let touch = SetAttr { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..SetAttr::default() };
            if let Err(error) = volume.setattr(fs.cred(), found.ino, touch).await {
                tracing::debug!(%error, "cannot correct the time of an upload in {bucket}");
            }
        } else if found.mtime.after(expiry) < settled {
            uploads.remove_dir_all(entry.path()).await?;
        }
    }
    Ok(())
}
