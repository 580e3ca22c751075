//! Buckets, and the directories that stand for prefixes.
//!
//! S3 has no directories. One that a PUT made on its way is marked, and is removed with its last object. One that a
//! PUT of `name/` made is marked as an object. Others were made by other means, and are never removed implicitly.

use futures::TryStreamExt;
use s3s::{S3Result, s3_error};
use weft_client::fs::{Fs, WalkOptions};
use weft_client::{Attr, Caller, Error, Ino, Kind, Name, Refusal, Resolved, XattrMode};

use crate::error::{OrS3, custom, path_conflict};
use crate::key::{Key, UPLOADS};
use crate::metadata::{xattr, xattr_name};

const MARK: &str = "user.s3.directory";
pub(crate) const IMPLICIT: &str = "implicit";
pub(crate) const OBJECT: &str = "object";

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
    let (mut entries, mut found) = (fs.read_dir(buckets).await.s3()?, Vec::new());
    while let Some(entry) = entries.try_next().await.s3()? {
        if let (Kind::Directory, Ok(name)) = (entry.kind(), str::from_utf8(entry.name().as_bytes()))
            && is_name(name)
            && let Some(attr) = entry.metadata().await.found()?
        {
            found.push((name.into(), attr));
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
            match fs.symlink_metadata(&path).await.s3()? {
                attr if attr.kind == Kind::Directory && attr.uid == fs.cred().uid => Ok(()),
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
        Ok(Bucket { fs: fs.ok_or_else(|| s3_error!(NoSuchBucket, "there is no bucket {name}"))?, path, caller })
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
            } else if entry.kind() != Kind::Directory
                || entry.is_junction()
                || self.mark(&path).await?.as_deref() != Some(IMPLICIT)
            {
                return Err(s3_error!(BucketNotEmpty));
            }
            empty.push(entry);
        }
        self.fs.remove_dir_all(UPLOADS).await.found()?;
        let removed = async {
            for dir in empty {
                dir.remove().await?;
            }
            self.caller.fs.remove_dir(&self.path).await
        };
        match removed.await {
            Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => Err(s3_error!(BucketNotEmpty)),
            removed => removed.found().map(drop),
        }
    }

    /// The deepest directory above a key that exists, and the number of those below it that do not.
    pub(crate) async fn nearest_parent(&self, key: &Key) -> S3Result<(Resolved, usize)> {
        for (missing, parent) in key.parents().enumerate() {
            match self.fs.locate(parent).await {
                Ok(dir) if dir.found.kind == Kind::Directory => return Ok((dir, missing)),
                Ok(_) => return Err(path_conflict()),
                Err(error)
                    if matches!(
                        error.cause.refusal(),
                        Some(Refusal::NoEntry | Refusal::NoInode { .. } | Refusal::NoSnapshot { .. })
                    ) => {}
                Err(error) => return Err(error).s3(),
            }
        }
        Err(s3_error!(NoSuchBucket))
    }

    /// The directory of a key, which is created if necessary. `None` if a directory was pruned meanwhile.
    pub(crate) async fn make_parent(&self, key: &Key) -> S3Result<Option<Resolved>> {
        let (dir, missing) = self.nearest_parent(key).await?;
        if missing == 0 {
            return Ok(Some(dir));
        }
        let parents: Vec<&str> = key.parents().take(missing).collect();
        for parent in parents.into_iter().rev() {
            match self.fs.create_dir(parent).await.map_err(|error| error.cause) {
                // A dangling symlink has the name.
                Err(Error::Refused(Refusal::Exists { .. })) if self.fs.read_link(parent).await.is_ok() => {
                    return Err(path_conflict());
                }
                Err(Error::Refused(Refusal::Exists { .. })) => {}
                created => {
                    if created.found()?.is_none() || !self.set_mark(parent, IMPLICIT).await? {
                        return Ok(None);
                    }
                }
            }
        }
        self.fs.locate(key.parent()).await.found()
    }

    /// Removes the implicit directories above a key that are now empty. The object is gone whatever happens here.
    pub(crate) async fn prune(&self, key: &Key) {
        for parent in key.parents().filter(|parent| !parent.is_empty()) {
            let empty = self.fs.symlink_metadata(parent).await.is_ok_and(|dir| dir.size == 0);
            if !empty
                || !self.mark(parent).await.is_ok_and(|mark| mark.as_deref() == Some(IMPLICIT))
                || self.fs.remove_dir(parent).await.is_err()
            {
                return;
            }
        }
    }

    async fn mark(&self, dir: &str) -> S3Result<Option<String>> {
        let Some(dir) = self.fs.locate(dir).await.found()? else { return Ok(None) };
        let mark = xattr(&dir.volume, self.fs.cred(), &dir.found, MARK).await?;
        Ok(mark.map(|mark| String::from_utf8_lossy(&mark).into_owned()))
    }

    /// False if the directory has gone.
    pub(crate) async fn set_mark(&self, dir: &str, mark: &'static str) -> S3Result<bool> {
        let Some(dir) = self.fs.locate(dir).await.found()? else { return Ok(false) };
        let set = dir.volume.set_xattr(self.fs.cred(), dir.found.ino, xattr_name(MARK), mark.into(), XattrMode::Set);
        Ok(set.await.found()?.is_some())
    }

    /// Whether a directory is also the object `name/`: if it was put as one, or is empty and was made by other means.
    pub(crate) async fn is_object(&self, dir: &str, attr: &Attr) -> S3Result<bool> {
        let mark = if attr.xattr_list == 0 { None } else { self.mark(dir).await? };
        Ok(mark.map_or(attr.size == 0, |mark| mark == OBJECT))
    }
}
