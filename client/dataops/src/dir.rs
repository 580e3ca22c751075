//! An open directory, whose JSON documents change by compare-and-swap.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, OwnedMutexGuard};
use weft_client::fs::Fs;
use weft_client::{
    Attr, Cred, Expect, File, FileMetadata, Found, Ino, Kind, Lock, Refusal, Source, Switch, Volume, VolumeId,
};
use weft_core::limits::{MAX_INLINE, MAX_READDIR};

use crate::error::{At, Error, Result, optional};
use crate::path::{join, name, split};
use crate::random;
use crate::release::FileLock;

const MAX_DOCUMENT_BYTES: usize = 8 << 20;
const PIECE_BYTES: usize = 1 << 20;
const SMALL_DIRECTORY: u32 = 16;
const MAX_BACKOFF_MS: u64 = 64;

type Queues = BTreeMap<(VolumeId, Ino), Weak<Mutex<()>>>;

/// The updates of one process take turns in each directory. Racing, all but one would do their work in vain.
static QUEUES: parking_lot::Mutex<Queues> = parking_lot::Mutex::new(BTreeMap::new());

/// A directory as one user found it. Calls on its entries resolve no path again.
#[derive(Clone)]
pub(crate) struct Dir {
    pub(crate) fs: Fs,
    pub(crate) path: String,
    pub(crate) volume: Volume,
    /// From when it was found.
    pub(crate) attr: Attr,
    reports_reads: bool,
}

/// A file's content, and its attributes from before it was read.
struct Stored {
    bytes: Bytes,
    attr: Attr,
}

impl Dir {
    pub(crate) fn open<'a>(fs: &'a Fs, path: &'a str) -> BoxFuture<'a, Result<Dir>> {
        Box::pin(async move {
            let resolved = fs.locate_fenced(path).await?;
            Ok(Dir {
                fs: fs.clone(),
                path: path.into(),
                volume: resolved.volume,
                attr: resolved.found,
                reports_reads: true,
            })
        })
    }

    /// Opens a directory. Missing ones get the mode of the one above, so that all who could have made them can use them.
    pub(crate) fn open_shared<'a>(fs: &'a Fs, path: &'a str) -> BoxFuture<'a, Result<Dir>> {
        Box::pin(async move {
            if let Some(dir) = optional(Dir::open(fs, path).await)? {
                return Ok(dir);
            }
            let parent = Dir::open_shared_parent(fs, path).await?;
            parent.make_shared(split(path).1, parent.attr.mode).await
        })
    }

    /// As [`Dir::open_shared`], for the directory above a normalized path.
    pub(crate) async fn open_shared_parent(fs: &Fs, path: &str) -> Result<Dir> {
        match split(path).0 {
            "" => Dir::open(fs, "/").await,
            parent => Dir::open_shared(fs, parent).await,
        }
    }

    pub(crate) fn child<'a>(&'a self, entry: &'a str) -> BoxFuture<'a, Result<Dir>> {
        Box::pin(async move {
            let path = join(&self.path, entry);
            match self.volume.lookup(self.fs.cred(), self.attr.ino, name(entry)?).await.at(&path)? {
                Found::Inode(attr) if attr.kind == Kind::Directory => Ok(self.listed(entry, attr)),
                _ => Dir::open(&self.fs, &path).await,
            }
        })
    }

    /// `None` unless the entry itself is a directory of this volume.
    pub(crate) async fn subdirectory(&self, entry: &str) -> Result<Option<Dir>> {
        let found = self.entry(entry).await?.filter(|attr| attr.kind == Kind::Directory);
        Ok(found.map(|attr| self.listed(entry, attr)))
    }

    /// A subdirectory from [`Dir::subdirectories`].
    pub(crate) fn listed(&self, entry: &str, attr: Attr) -> Dir {
        Dir {
            fs: self.fs.clone(),
            path: join(&self.path, entry),
            volume: self.volume.clone(),
            attr,
            reports_reads: true,
        }
    }

    /// For metadata, and for a search, which reports only its results to the audit trail as read.
    pub(crate) fn unreported(&self) -> Dir {
        Dir { reports_reads: false, ..self.clone() }
    }

    /// Reads from one of its files.
    pub(crate) async fn read_at(&self, file: &File, offset: u64, len: usize) -> weft_client::Result<Bytes> {
        if self.reports_reads { file.read_at(offset, len).await } else { file.read_metadata_at(offset, len).await }
    }

    /// Creates a subdirectory with the user's umask, unless it exists.
    pub(crate) async fn make(&self, entry: &str) -> Result<Dir> {
        self.make_as(self.fs.cred(), entry, 0o777).await
    }

    /// Creates a subdirectory that gives the group and others what `mode` does, unless it exists.
    pub(crate) async fn make_shared(&self, entry: &str, mode: u16) -> Result<Dir> {
        self.make_as(&Cred { umask: 0, ..self.fs.cred().clone() }, entry, mode & 0o1777 | 0o700).await
    }

    fn make_as<'a>(&'a self, cred: &'a Cred, entry: &'a str, mode: u16) -> BoxFuture<'a, Result<Dir>> {
        Box::pin(async move {
            match self.volume.mkdir_implicit(cred, self.attr.ino, name(entry)?, mode).await {
                Err(weft_client::Error::Refused(Refusal::Exists { .. })) => self.child(entry).await,
                made => Ok(self.listed(entry, made.at(join(&self.path, entry))?)),
            }
        })
    }

    /// With their names. Symlinks and junctions are left out.
    pub(crate) async fn subdirectories(&self) -> Result<Vec<(String, Attr)>> {
        self.entries_of_kind(Kind::Directory).await
    }

    pub(crate) async fn entries_of_kind(&self, kind: Kind) -> Result<Vec<(String, Attr)>> {
        let mut found = Vec::new();
        let mut after = None;
        loop {
            let page = self.volume.readdir(self.fs.cred(), self.attr.ino, after, MAX_READDIR, true).await;
            let page = page.at(&self.path)?;
            after = page.entries.last().map(|last| last.name.clone());

            let entries = page.entries.into_iter().filter_map(|entry| Some((entry.name.to_string(), entry.attr?)));
            found.extend(entries.filter(|(_, attr)| attr.kind == kind));
            if page.end || after.is_none() {
                return Ok(found);
            }
        }
    }

    /// Some of the entries, with one request where the directory is small and may be listed.
    pub(crate) async fn entries<const N: usize>(&self, wanted: [&str; N]) -> Result<[Option<Attr>; N]> {
        let page = self.volume.readdir(self.fs.cred(), self.attr.ino, None, SMALL_DIRECTORY, true).await;
        let listed = page.ok().filter(|page| page.end && page.entries.iter().all(|each| each.attr.is_some()));

        let mut found = [const { None }; N];
        for (attr, entry) in found.iter_mut().zip(wanted) {
            *attr = match &listed {
                Some(page) => page
                    .entries
                    .iter()
                    .find(|each| each.name.as_bytes() == entry.as_bytes())
                    .and_then(|each| each.attr.clone()),
                None => self.entry(entry).await?,
            };
        }
        Ok(found)
    }

    pub(crate) fn entry<'a>(&'a self, entry: &'a str) -> BoxFuture<'a, Result<Option<Attr>>> {
        Box::pin(async move {
            let found = self.volume.lookup(self.fs.cred(), self.attr.ino, name(entry)?).await;
            match optional(found.at(&self.path))? {
                Some(Found::Inode(attr)) => Ok(Some(attr)),
                Some(Found::Junction(_)) | None => Ok(None),
            }
        })
    }

    /// Opens a file for reading, with its attributes from just before.
    pub(crate) fn open_file<'a>(&'a self, entry: &'a str) -> BoxFuture<'a, Result<Option<(File, Attr)>>> {
        Box::pin(async move { self.open_found(entry, self.entry(entry).await?).await })
    }

    /// As [`Dir::open_file`], for an entry that has just been looked up.
    pub(crate) fn open_found<'a>(
        &'a self,
        entry: &'a str,
        mut found: Option<Attr>,
    ) -> BoxFuture<'a, Result<Option<(File, Attr)>>> {
        Box::pin(async move {
            while let Some(attr) = found {
                // A file that has been replaced may be reclaimed between the two requests.
                let opened = self.volume.open(self.fs.cred(), attr.ino, true, false).await;
                if let Some(file) = optional(opened.at(join(&self.path, entry)))? {
                    return Ok(Some((file, attr)));
                }
                found = self.entry(entry).await?;
            }
            Ok(None)
        })
    }

    /// Creates empty files with one log entry.
    pub(crate) async fn put_empty(&self, entries: &[&str]) -> Result<()> {
        let files = entries.iter().map(|entry| Ok((name(entry)?, Bytes::new()))).collect::<Result<_>>()?;
        self.volume.put_files(self.fs.cred(), self.attr.ino, 0o666, files).await.at(&self.path)
    }

    /// Succeeds if the file is already gone.
    pub(crate) async fn remove(&self, entry: &str) -> Result<()> {
        let removed = self.volume.unlink(self.fs.cred(), self.attr.ino, name(entry)?).await;
        optional(removed.at(&self.path)).map(drop)
    }

    /// Returns false if the file is not at this revision.
    pub(crate) async fn remove_revision(&self, entry: &str, revision: &Attr) -> Result<bool> {
        self.switch(self.fs.cred(), entry, Source::Nothing, Expect::Entry(revision.into())).await
    }

    /// Waits for the lock on a file, which is created if necessary. Also returns the file's attributes.
    pub(crate) fn lock<'a>(&'a self, entry: &'a str) -> BoxFuture<'a, Result<(FileLock, Attr)>> {
        Box::pin(async move {
            let path = join(&self.path, entry);
            let (file, attr) = loop {
                match self.volume.create_file(self.fs.cred(), self.attr.ino, name(entry)?, 0o666, true).await {
                    Ok((file, attr, _)) => break (file, attr),
                    Err(weft_client::Error::Refused(Refusal::Exists { .. })) => {}
                    Err(error) => return Err(error).at(&self.path),
                }
                if let Some(opened) = self.open_file(entry).await? {
                    break opened;
                }
            };

            let lock = FileLock::new(file, Lock::WRITER);
            lock.acquire(true).await.at(&path)?;
            Ok((lock, attr))
        })
    }

    pub(crate) async fn read<T: DeserializeOwned>(&self, entry: &str) -> Result<Option<T>> {
        self.read_found(entry, self.entry(entry).await?).await
    }

    /// A document, and the attributes with which [`Dir::swap`] replaces it.
    pub(crate) async fn read_revision<T: DeserializeOwned>(&self, entry: &str) -> Result<Option<(T, Attr)>> {
        let Some(Stored { bytes, attr }) = self.read_bytes(entry, self.entry(entry).await?).await? else {
            return Ok(None);
        };
        Ok(Some((self.decode(entry, &bytes)?, attr)))
    }

    /// As [`Dir::read`], for an entry that has just been looked up.
    pub(crate) async fn read_found<T: DeserializeOwned>(&self, entry: &str, found: Option<Attr>) -> Result<Option<T>> {
        self.read_bytes(entry, found).await?.map(|stored| self.decode(entry, &stored.bytes)).transpose()
    }

    /// Replaces a document with what `change` makes of it, unless that is the same. It may be called several times.
    pub(crate) async fn update<T>(&self, entry: &str, change: impl Fn(Option<T>) -> Result<T>) -> Result<T>
    where
        T: Serialize + DeserializeOwned,
    {
        let _turn = self.turn().await;
        let mut backoff_ms = 1;
        loop {
            let stored = self.read_bytes(entry, self.entry(entry).await?).await?;
            let value = change(stored.as_ref().map(|stored| self.decode(entry, &stored.bytes)).transpose()?)?;

            let bytes = encode(&value);
            let is_same = stored.as_ref().is_some_and(|stored| stored.bytes == bytes);
            if is_same || self.swap(entry, bytes, stored.map(|stored| stored.attr)).await? {
                return Ok(value);
            }

            tokio::time::sleep(Duration::from_millis(random::unique() % backoff_ms)).await;
            backoff_ms = MAX_BACKOFF_MS.min(backoff_ms * 2);
        }
    }

    /// Waits until no other task of this process updates the directory.
    pub(crate) async fn turn(&self) -> OwnedMutexGuard<()> {
        self.queue().lock_owned().await
    }

    /// As [`Dir::turn`], if that needs no waiting.
    pub(crate) fn try_turn(&self) -> Option<OwnedMutexGuard<()>> {
        self.queue().try_lock_owned().ok()
    }

    fn queue(&self) -> Arc<Mutex<()>> {
        let key = (self.attr.volume, self.attr.ino);
        let mut queues = QUEUES.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);

        let queue = queues.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }

    pub(crate) fn decode<T: DeserializeOwned>(&self, entry: &str, bytes: &[u8]) -> Result<T> {
        let decoded = serde_json::from_slice(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes));
        decoded.map_err(|error| Error::Corrupt(format!("{} is damaged: {error}", join(&self.path, entry))))
    }

    fn read_bytes<'a>(&'a self, entry: &'a str, mut found: Option<Attr>) -> BoxFuture<'a, Result<Option<Stored>>> {
        Box::pin(async move {
            while let Some((file, attr)) = self.open_found(entry, found).await? {
                let read = self.read_at(&file, 0, MAX_DOCUMENT_BYTES.min(attr.size as usize)).await;
                if let Some(bytes) = optional(read.at(join(&self.path, entry)))? {
                    return Ok(Some(Stored { bytes, attr }));
                }
                found = self.entry(entry).await?;
            }
            Ok(None)
        })
    }

    /// Returns false if the file is not as `previous` says.
    pub(crate) async fn swap(&self, entry: &str, bytes: Bytes, previous: Option<Attr>) -> Result<bool> {
        if bytes.len() > MAX_DOCUMENT_BYTES {
            let path = join(&self.path, entry);
            let limit = MAX_DOCUMENT_BYTES >> 20;
            return Err(Error::Invalid(format!("{path} would exceed {limit} MiB: log large values as artifacts")));
        }

        // A replacement keeps the mode, whatever the umask of its author.
        let mode = previous.as_ref().map(|attr| attr.mode);
        let expect = previous.map_or(Expect::Absent, |attr| Expect::Entry((&attr).into()));
        self.put(entry, bytes, mode, expect).await
    }

    /// Writes a whole file, and returns whether `expect` held. Without a `mode`, the user's umask counts.
    pub(crate) fn put<'a>(
        &'a self,
        entry: &'a str,
        bytes: Bytes,
        mode: Option<u16>,
        expect: Expect,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let path = join(&self.path, entry);
            let own = self.fs.cred();
            let cred = Cred { umask: if mode.is_some() { 0 } else { own.umask }, ..own.clone() };
            let mode = mode.unwrap_or(0o666) & 0o666;
            let metadata = FileMetadata::default();

            if bytes.len() <= MAX_INLINE as usize {
                return self.switch(&cred, entry, Source::Inline { data: bytes, mode, metadata }, expect).await;
            }
            let (file, _) = self.volume.create_tmpfile(&cred, self.attr.ino, mode).await.at(&path)?;
            for start in (0..bytes.len()).step_by(PIECE_BYTES) {
                file.write_at(start as u64, bytes.slice(start..bytes.len().min(start + PIECE_BYTES)))
                    .await
                    .at(&path)?;
            }
            self.switch(&cred, entry, Source::Unnamed { ino: file.ino(), metadata }, expect).await
        })
    }

    async fn switch(&self, cred: &Cred, entry: &str, source: Source, expect: Expect) -> Result<bool> {
        let switch = Switch { parent: self.attr.ino, name: name(entry)?, expect, source, note: String::new() };
        match self.volume.switch(cred, switch).await {
            Err(weft_client::Error::Refused(Refusal::Changed | Refusal::Exists { .. })) => Ok(false),
            switched => switched.map(|_| true).at(join(&self.path, entry)),
        }
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    let mut bytes = serde_json::to_vec(value).expect("the keys are strings");
    bytes.push(b'\n');
    bytes.into()
}
