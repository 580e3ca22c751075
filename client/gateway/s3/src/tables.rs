//! What S3 does for the Iceberg catalog. The keys that it hands out for tables in snapshots and mirrors can be read, but
//! not listed, and the files that a table needs cannot be deleted.

use s3s::{S3ErrorCode, S3Result, s3_error};
use weft_client::Resources;
use weft_dataops::iceberg::{ViewFile, is_in_use, snapshot_of, vacancy_mark};
use weft_dataops::{Error, RevisionCache};

use crate::bucket::Bucket;
use crate::error::OrS3;
use crate::key::Key;
use crate::read::Object;

const CACHE_BYTES: usize = 64 << 20;

pub(crate) fn cache() -> RevisionCache {
    RevisionCache::new(Resources::get().cache_bytes(CACHE_BYTES))
}

impl Bucket {
    /// As [`Bucket::open_object`]. It also finds views, and the snapshots of a bucket that is not a volume's root.
    pub(crate) async fn open_for_reading(&self, key: &str, views: &RevisionCache) -> S3Result<Object> {
        let url = format!("s3://{}", self.path.rsplit('/').next().unwrap_or_default());
        let missing = match self.open_below(&url, key, views).await {
            Err(error) if *error.code() == S3ErrorCode::NoSuchKey => error,
            opened => return opened,
        };

        let Some((snapshot, key)) = key.strip_prefix(".snapshot/").and_then(|rest| rest.split_once('/')) else {
            return Err(missing);
        };
        if key.is_empty() {
            return Err(missing);
        }
        let fs = found(Box::pin(snapshot_of(&self.caller.fs, &self.path, snapshot)).await)?.ok_or(missing)?;
        Bucket { fs, ..self.clone() }.open_below(&format!("{url}/.snapshot/{snapshot}"), key, views).await
    }

    /// Fails for a key that a table needs, or may need.
    pub(crate) async fn check_unused(&self, key: &Key, cache: &RevisionCache) -> S3Result<()> {
        if key.is_directory {
            return Ok(());
        }

        let why = match Box::pin(is_in_use(&self.fs, &key.path, cache)).await {
            Ok(true) => "an Iceberg table needs this file".into(),
            Err(Error::Denied(why)) => why,
            other => return found(other).map(drop),
        };
        Err(s3_error!(AccessDenied, "{why}: load the table again, or drop it, or use `weft rm`"))
    }

    /// Precedes the creation of a directory.
    pub(crate) async fn check_not_vacated(&self, dir: &str) -> S3Result<()> {
        let Some(mark) = found(Box::pin(vacancy_mark(&self.fs, dir)).await)?.flatten() else { return Ok(()) };
        Err(s3_error!(AccessDenied, "an Iceberg table has moved away from {dir}: load it again, or delete {mark}"))
    }

    async fn open_below(&self, url: &str, key: &str, views: &RevisionCache) -> S3Result<Object> {
        if !ViewFile::is_key(key) {
            return self.open_object(&Key::parse(key)?).await;
        }

        let view = found(Box::pin(ViewFile::read(&self.fs, url, key, views)).await)?.flatten();
        view.map(|view| Object::computed(view.bytes, view.original)).ok_or_else(|| s3_error!(NoSuchKey))
    }
}

fn found<T>(result: weft_dataops::Result<T>) -> S3Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(Error::NotFound(_)) => Ok(None),
        Err(Error::Cluster(error)) => Err(error).found(),
        Err(Error::Request(error)) => Err(error).found(),
        Err(error) => Err(s3_error!(InvalidRequest, "{error}")),
    }
}
