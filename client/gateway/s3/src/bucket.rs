//! Buckets: the directories in one directory.

use futures::TryStreamExt;
use s3s::{S3Result, s3_error};
use weft_client::fs::{Fs, WalkOptions};
use weft_client::{Attr, Caller, Ino, Kind, Name, Reason, Resolved};

use crate::error::{OrS3, custom};
use crate::key::UPLOADS;

/// A bucket, as one user sees it. No path leads out of it.
#[derive(Clone)]
pub(crate) struct Bucket {
    pub(crate) fs: Fs,
    /// In the whole namespace.
    pub(crate) path: String,
    pub(crate) caller: Caller,
}

pub(crate) fn is_name(name: &str) -> bool {
    !name.starts_with('.') && Name::parse(name.as_bytes().to_vec()).is_ok()
}

/// The names and attributes of the buckets.
pub(crate) async fn list(fs: &Fs, buckets: &str) -> S3Result<Vec<(String, Attr)>> {
    let mut entries = fs.read_dir(buckets).await.s3()?;
    let mut found = Vec::new();
    while let Some(entry) = entries.try_next().await.s3()? {
        if entry.kind() == Kind::Directory
            && let Ok(name) = str::from_utf8(entry.name().as_bytes())
            && is_name(name)
        {
            let attr = match entry.metadata().await {
                // The bucket exists, and each request to it names the loss.
                Err(error) if error.reason() == Reason::RecordsLost => fs.metadata(buckets).await,
                attr => attr,
            };
            found.extend(attr.found()?.map(|attr| (name.into(), attr)));
        }
    }
    Ok(found)
}

/// Creating one's own bucket again succeeds, as in `us-east-1`.
pub(crate) async fn create(fs: &Fs, buckets: &str, name: &str) -> S3Result<()> {
    if !s3s::path::check_bucket_name(name) {
        return Err(s3_error!(InvalidBucketName, "use 3 to 63 lower-case letters, digits, `.` and `-`"));
    }
    let path = format!("{buckets}/{name}");
    match fs.create_dir(&path).await {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
            // The volume of another tenant has the name, and is hidden.
            match fs.symlink_metadata(&path).await.found()? {
                Some(attr) if attr.kind == Kind::Directory && attr.uid == fs.cred().uid => Ok(()),
                _ => Err(s3_error!(BucketAlreadyExists)),
            }
        }
        created => created.s3(),
    }
}

impl Bucket {
    pub(crate) async fn open(caller: Caller, buckets: &str, name: &str) -> S3Result<Bucket> {
        let path = format!("{buckets}/{name}");
        let is_bucket = is_name(name)
            && caller.fs.symlink_metadata(&path).await.found()?.is_some_and(|attr| attr.kind == Kind::Directory);
        let fs = if is_bucket { caller.fs.confine(&path).await.found()? } else { None };
        let fs = fs.ok_or_else(|| s3_error!(NoSuchBucket, "there is no bucket {name}"))?;
        // A request carries inode numbers from step to step. If a rollback overtakes it, its client sends it again.
        Ok(Bucket { fs: fs.stay_in_volume(), path, caller })
    }

    /// Removes a bucket without objects, together with its unfinished uploads.
    pub(crate) async fn delete(&self) -> S3Result<()> {
        if self.fs.metadata("/").await.s3()?.ino == Ino::ROOT {
            let why = "the bucket is a volume: delete it with `weft volume delete`";
            return Err(custom(http::StatusCode::CONFLICT, "BucketIsVolume", why.into()));
        }

        let mut entries = self.fs.walk_with("/", WalkOptions::default().contents_first(true));
        let mut empty = Vec::new();
        while let Some(entry) = entries.try_next().await.s3()? {
            let path = entry.path().to_string_lossy();
            if entry.path().starts_with(format!("/{UPLOADS}")) {
                continue;
            } else if entry.kind() != Kind::Directory || entry.is_junction() || !self.is_implicit(&path).await? {
                return Err(s3_error!(BucketNotEmpty));
            }
            empty.push(entry);
        }

        let removed = async {
            for dir in empty {
                dir.remove().await?;
            }
            self.remove_with_uploads().await
        };
        match removed.await {
            Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => Err(s3_error!(BucketNotEmpty)),
            removed => removed.found().map(drop),
        }
    }

    /// The uploads go only when nothing else is in the way. `rmdir` checks the user's rights before emptiness.
    async fn remove_with_uploads(&self) -> weft_client::fs::Result<()> {
        let not_empty = match self.caller.fs.remove_dir(&self.path).await {
            Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => error,
            removed => return removed,
        };

        // The size of a directory is the number of its entries.
        if self.fs.metadata("/").await?.size > 1 {
            return Err(not_empty);
        }

        match self.fs.remove_dir_all(UPLOADS).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => self.caller.fs.remove_dir(&self.path).await,
        }
    }

    /// Its directory, which the user must be allowed to read.
    pub(crate) async fn root(&self) -> S3Result<Resolved> {
        let root = self.fs.locate("/").await.s3()?;
        root.volume.access(self.fs.cred(), root.found.ino, weft_core::access::READ).await.s3()?;
        Ok(root)
    }
}
