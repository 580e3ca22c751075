//! Where a repository is: named objects in a directory or a bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutPayload};
use parking_lot::Mutex;

use crate::cloud::{self, Access, Link};
use crate::error::{Error, Result};
use crate::format::CONFIG;
use crate::transfer::compute;

/// Files that are looked up in one blocking call.
const LISTED_FILES: usize = 1024;
/// A sample is taken from this many objects, which is one page of a listing.
const SAMPLED_OBJECTS: usize = 1000;
const SAMPLES: usize = 3;
/// Lifecycle rules leave smaller objects where they are.
const MIN_ARCHIVED_BYTES: u64 = 128 << 10;
/// How often an upload is signed again.
const SIGNATURES: u32 = 4;

/// The location of a repository.
#[derive(Clone)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    location: String,
    dir: Option<PathBuf>,
    /// Set for a bucket.
    remote: Option<Arc<Remote>>,
    /// The layers of which neither copy could be read.
    pub(crate) lost_layers: Arc<Mutex<BTreeSet<String>>>,
}

struct Remote {
    link: Arc<Link>,
    checksummed: Option<Arc<dyn ObjectStore>>,
    /// Whether the bucket has refused an upload without a checksum.
    needs_checksum: AtomicBool,
}

/// What a listing says of an object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Listed {
    pub(crate) bytes: u64,
    /// By the store's clock, in Unix seconds.
    pub(crate) modified: i64,
}

impl Store {
    /// A directory, or `s3://`, `gs://` or `az://` with a bucket and a prefix. Credentials come from the environment or,
    /// with `may_ask_metadata`, from the machine's metadata service.
    ///
    /// # Errors
    /// The directory does not exist, or there are no credentials.
    pub fn open(location: &str, may_ask_metadata: bool) -> Result<Store> {
        Store::open_with(location, &Access { may_ask_metadata, ..Access::default() })
    }

    pub(crate) fn open_with(location: &str, access: &Access) -> Result<Store> {
        let Some(dir) = Store::directory_of(location) else { return Store::open_bucket(location, access) };
        let dir = match std::fs::canonicalize(dir) {
            Ok(dir) if dir.is_dir() => dir,
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(Error::at(dir)(error)),
            _ => return Err(Error::NoRepository(location.into())),
        };

        let files = LocalFileSystem::new_with_prefix(&dir).map_err(|error| Error::Invalid(error.to_string()))?;
        Ok(Store {
            objects: Arc::new(files.with_fsync(true)),
            location: location.into(),
            dir: Some(dir),
            remote: None,
            lost_layers: Arc::default(),
        })
    }

    /// As [`Store::open`], but makes the directory.
    ///
    /// # Errors
    /// It cannot be made, or there are no credentials.
    pub fn create(location: &str, may_ask_metadata: bool) -> Result<Store> {
        if let Some(dir) = Store::directory_of(location) {
            std::fs::create_dir_all(dir).map_err(Error::at(dir))?;
        }
        Store::open(location, may_ask_metadata)
    }

    /// The directory that a location names, unless it is a bucket.
    pub fn directory_of(location: &str) -> Option<&std::path::Path> {
        // A mistyped URL must not become a local directory.
        let is_url = location.split_once(':').is_some_and(|(scheme, rest)| {
            !scheme.contains('/') && (rest.starts_with('/') || ["s3", "gs", "az"].contains(&scheme))
        });
        location.strip_prefix("file://").or((!is_url).then_some(location)).map(std::path::Path::new)
    }

    fn open_bucket(location: &str, access: &Access) -> Result<Store> {
        let invalid =
            || Error::Invalid(format!("{location} is not a location such as s3://BUCKET/PREFIX, or a directory"));
        let (scheme, rest) = location.trim().split_once("://").ok_or_else(invalid)?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = Path::parse(prefix).ok().filter(|_| !bucket.is_empty()).ok_or_else(invalid)?;

        let bucket = cloud::connect(&format!("{}://{bucket}", scheme.to_ascii_lowercase()), access)?;
        let below = |objects| Arc::new(PrefixStore::new(objects, prefix.clone())) as Arc<dyn ObjectStore>;
        let checksummed = bucket.checksummed.map(below);
        let remote = Arc::new(Remote { link: bucket.link, checksummed, needs_checksum: AtomicBool::new(false) });
        Ok(Store {
            objects: below(bucket.objects),
            location: location.into(),
            dir: None,
            remote: Some(remote),
            lost_layers: Arc::default(),
        })
    }

    #[cfg(test)]
    pub(crate) fn in_memory() -> Store {
        Store::over(Arc::new(object_store::memory::InMemory::new()))
    }

    #[cfg(test)]
    pub(crate) fn over(objects: Arc<dyn ObjectStore>) -> Store {
        Store { objects, location: "memory".into(), dir: None, remote: None, lost_layers: Arc::default() }
    }

    /// As it was given.
    pub fn location(&self) -> &str {
        &self.location
    }

    /// The same from any working directory.
    pub(crate) fn absolute_location(&self) -> String {
        self.dir.as_ref().map_or_else(|| self.location.clone(), |dir| dir.to_string_lossy().into_owned())
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.dir.is_some()
    }

    pub(crate) fn is_throttled(&self) -> bool {
        self.remote.as_ref().is_some_and(|remote| remote.link.is_throttled())
    }

    fn failed(&self, verb: &'static str, name: &str, error: object_store::Error) -> Error {
        if matches!(error, object_store::Error::NotFound { .. }) && verb == "read" {
            return Error::Missing(name.into());
        }
        if has_code(&error, &["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"]) && verb == "read" {
            return Error::Archived(name.into());
        }

        // The outer messages repeat the URL, and the innermost one may not say what failed.
        let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        let last = causes.last().map(ToString::to_string).unwrap_or_default();
        let cause = if self.dir.is_some() { last } else { concise(&error.to_string(), &last) };
        Error::Store { verb, object: format!("{}/{name}", self.location.trim_end_matches('/')), cause }
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Bytes> {
        let get = async { self.objects.get(&name.into()).await?.bytes().await };
        get.await.map_err(|error| self.failed("read", name, error))
    }

    /// As [`Store::get`], but a file that a working directory twice fails to read, as with a bad sector, counts as damaged.
    pub(crate) async fn get_or_damaged(&self, name: &str) -> Result<Bytes> {
        match self.get(name).await {
            Err(Error::Store { .. }) if self.may_be_bad(name).await => self.get(name).await.map_err(|cause| {
                tracing::warn!("{cause}; it counts as damaged");
                Error::Damaged(name.into())
            }),
            result => result,
        }
    }

    /// Whether the failure to read a file may lie in that file: the directory works, and access is not denied.
    pub(crate) async fn may_be_bad(&self, name: &str) -> bool {
        let Some(path) = self.dir.as_ref().map(|dir| dir.join(name)) else { return false };
        let opened = compute(move || std::fs::File::open(path)).await;
        !opened.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied) && self.works().await
    }

    /// Whether the configuration can be read.
    pub(crate) async fn works(&self) -> bool {
        self.either(CONFIG, |copy| async move { self.get(&copy).await }).await.is_ok()
    }

    /// Reads an object's first byte, which also shows whether it is archived.
    pub(crate) async fn probe(&self, name: &str) -> Result<()> {
        match self.objects.get_range(&name.into(), 0..1).await {
            Ok(_) => Ok(()),
            Err(error) => match self.failed("read", name, error) {
                // An empty object has no first byte.
                Error::Store { .. } if matches!(self.size(name).await, Ok(0)) => Err(Error::Damaged(name.into())),
                error => Err(error),
            },
        }
    }

    /// The names of a few objects that a lifecycle rule would archive first; none unless the store is a bucket. Names
    /// are random, so the start of a listing is a sample of all.
    pub(crate) async fn sample(&self, dir: &str) -> Result<Vec<String>> {
        if self.remote.is_none() {
            return Ok(Vec::new());
        }

        let listed = self.objects.list(Some(&dir.into())).take(SAMPLED_OBJECTS).try_collect().await;
        let mut listed: Vec<_> = listed.map_err(|error| self.failed("list", dir, error))?;
        listed.sort_by_key(|object| (object.size < MIN_ARCHIVED_BYTES, object.last_modified));

        let names = listed.iter().filter_map(|object| object.location.filename()).filter(|name| is_ours(name));
        Ok(names.take(SAMPLES).map(String::from).collect())
    }

    /// Fails with `Missing` unless the object exists.
    pub(crate) async fn find(&self, name: &str) -> Result<()> {
        self.size(name).await.map(drop)
    }

    pub(crate) async fn size(&self, name: &str) -> Result<u64> {
        self.objects
            .head(&name.into())
            .await
            .map(|object| object.size)
            .map_err(|error| self.failed("read", name, error))
    }

    /// The last parts of the names in a directory, in any order.
    pub(crate) fn names(&self, dir: &str) -> BoxStream<'static, Result<String>> {
        let names =
            self.objects.list(Some(&dir.into())).map_ok(|object| object.location.filename().unwrap_or_default().into());
        let store = self.clone();
        let dir = dir.to_string();
        Box::pin(names.map_err(move |error| store.failed("list", &dir, error)))
    }

    /// Whether it is a directory that is gone. Writing would make it again.
    pub(crate) fn is_gone(&self) -> bool {
        self.dir.as_ref().is_some_and(|dir| !dir.is_dir())
    }

    pub(crate) async fn get_ranges(&self, name: &str, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.objects.get_ranges(&name.into(), ranges).await.map_err(|error| self.failed("read", name, error))
    }

    /// The object appears whole and durable, or not at all.
    pub(crate) async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<()> {
        let put = self.upload(name, PutPayload::from_iter(parts), PutMode::Overwrite).await;
        put.map_err(|error| self.failed("write", name, error))
    }

    /// Returns `false` if the object exists.
    pub(crate) async fn put_new(&self, name: &str, data: Bytes) -> Result<bool> {
        match self.upload(name, data.into(), PutMode::Create).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failed("write", name, error)),
        }
    }

    async fn upload(&self, name: &str, data: PutPayload, mode: PutMode) -> object_store::Result<()> {
        let remote = self.remote.as_deref();
        let checksummed = remote.and_then(|remote| remote.checksummed.as_ref());
        let mut has_checksum = remote.is_some_and(|remote| remote.needs_checksum.load(Ordering::Relaxed));
        let mut signatures = 1;
        loop {
            let objects = checksummed.filter(|_| has_checksum).unwrap_or(&self.objects);
            match objects.put_opts(&name.into(), data.clone(), mode.clone().into()).await {
                // A repetition on a slow link may outlast its signature.
                Err(error)
                    if signatures < SIGNATURES
                        && has_code(&error, &["RequestTimeTooSkewed", "AuthenticationFailed"]) =>
                {
                    signatures += 1;
                }
                Err(error) if !has_checksum && has_code(&error, &["InvalidRequest", "MissingContentMD5"]) => {
                    has_checksum = true;
                }
                Err(error) => return Err(error),
                Ok(_) => {
                    remote.inspect(|remote| remote.needs_checksum.store(has_checksum, Ordering::Relaxed));
                    return Ok(());
                }
            }
        }
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        match self.objects.delete(&name.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed("delete", name, error)),
        }
    }

    /// The objects of a directory whose names could be ours. Other programs leave files such as `.DS_Store`.
    pub(crate) async fn list(&self, dir: &str) -> Result<BTreeMap<String, Listed>> {
        let mut found = BTreeMap::new();
        self.visit(dir, |name, listed| _ = found.insert(name, listed)).await?;
        Ok(found)
    }

    /// As [`Store::list`], in any order and in constant memory.
    pub(crate) async fn visit(&self, dir: &str, mut each: impl FnMut(String, Listed)) -> Result<()> {
        if let Some(root) = &self.dir {
            let object = format!("{}/{dir}", self.location.trim_end_matches('/'));
            let listed = visit_files(root.join(dir), each).await;
            return listed.map_err(|error| Error::Store { verb: "list", object, cause: error.to_string() });
        }

        let mut objects = self.objects.list(Some(&dir.into()));
        while let Some(object) = objects.try_next().await.map_err(|error| self.failed("list", dir, error))? {
            let name = object.location.as_ref().strip_prefix(dir).and_then(|rest| rest.strip_prefix('/'));
            if let Some(name) = name.filter(|name| is_ours(name)) {
                each(name.to_string(), Listed { bytes: object.size, modified: object.last_modified.timestamp() });
            }
        }
        Ok(())
    }

    /// Removes the temporary files of writers that were killed, which no listing shows. Returns their size.
    pub(crate) fn remove_partial_files(&self, dir: &str) -> u64 {
        let entries = self.dir.iter().flat_map(|root| std::fs::read_dir(root.join(dir))).flatten().flatten();
        let is_partial = |name: &str| name.split_once('#').is_some_and(|(name, _)| is_ours(name));
        let partial = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_partial));
        partial
            .filter_map(|entry| entry.metadata().ok().filter(|_| std::fs::remove_file(entry.path()).is_ok()))
            .map(|file| file.len())
            .sum()
    }
}

/// The listing of `object_store` leaves out the files that it fails to look up.
async fn visit_files(dir: PathBuf, mut each: impl FnMut(String, Listed)) -> std::io::Result<()> {
    let mut entries = match compute(move || std::fs::read_dir(dir)).await {
        Err(error) if is_absent(&error) => return Ok(()),
        entries => entries?,
    };

    loop {
        let (files, rest) = compute(move || next_files(&mut entries).map(|files| (files, entries))).await?;
        let is_last = files.len() < LISTED_FILES;
        for (name, listed) in files {
            each(name, listed);
        }

        if is_last {
            return Ok(());
        }
        entries = rest;
    }
}

fn is_absent(error: &std::io::Error) -> bool {
    error.kind() == std::io::ErrorKind::NotFound
}

fn next_files(entries: &mut std::fs::ReadDir) -> std::io::Result<Vec<(String, Listed)>> {
    let mut found = Vec::new();
    while found.len() < LISTED_FILES
        && let Some(entry) = entries.next()
    {
        let entry = entry?;
        let Some(name) = entry.file_name().into_string().ok().filter(|name| is_ours(name)) else { continue };
        match std::fs::metadata(entry.path()) {
            Ok(file) if file.is_file() => found.push((name, Listed { bytes: file.len(), modified: file.mtime() })),
            Err(error) if !is_absent(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(found)
}

fn is_ours(name: &str) -> bool {
    name.len() >= 24 && name.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
}

/// The text of an element in the XML of an HTTP store's error.
fn element<'a>(error: &'a str, name: &str) -> Option<&'a str> {
    Some(error.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

fn has_code(error: &object_store::Error, codes: &[&str]) -> bool {
    element(&error.to_string(), "Code").is_some_and(|code| codes.contains(&code))
}

/// The part of an HTTP store's error that a user can act on. It has no timings, so it is the same each time.
fn concise(outer: &str, innermost: &str) -> String {
    let url = outer.split(' ').find(|word| word.starts_with("http") && word.contains("://"));
    let server = url.and_then(|url| url.split('/').nth(2));

    match element(outer, "Code").zip(element(outer, "Message")) {
        // Azure adds lines with the id and the time of the request.
        Some((code, message)) => format!("{code}: {}", message.lines().next().unwrap_or_default()),
        None if server.is_some() && !innermost.contains("://") => {
            format!("{}: {innermost}", server.unwrap_or_default())
        }
        None if outer.contains(innermost) => outer.into(),
        None => format!("{outer}: {innermost}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_url_is_no_directory() {
        for url in ["s3://b/p", "s3:/b", "s3:b", "S3://b", "https://host/b"] {
            assert_eq!(Store::directory_of(url), None, "{url}");
        }
        for (dir, path) in [("repo", "repo"), ("/a/b:c", "/a/b:c"), ("12:30", "12:30"), ("file:///a", "/a")] {
            assert_eq!(Store::directory_of(dir), Some(path.as_ref()));
        }
    }

    #[tokio::test]
    async fn a_large_directory_is_listed_whole() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..=LISTED_FILES {
            std::fs::write(dir.path().join(format!("{number:024}")), []).unwrap();
        }

        let store = Store::open(dir.path().to_str().unwrap(), false).unwrap();
        assert_eq!(store.list(".").await.unwrap().len(), LISTED_FILES + 1);
    }

    #[test]
    fn errors_of_http_stores_are_short() {
        let failed =
            "Generic S3 error: Error performing GET http://store:9000/b/k in 1.2s, after 3 retries - HTTP error";
        assert_eq!(concise(failed, "Connection refused"), "store:9000: Connection refused");

        let refused = format!("{failed} <?xml?><Error><Code>NoSuchBucket</Code><Message>It is gone</Message></Error>");
        assert_eq!(concise(&refused, "404"), "NoSuchBucket: It is gone");
    }
}
