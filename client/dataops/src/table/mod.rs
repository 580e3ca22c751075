//! Document tables: a directory with one JSON file for each key, so that any tool can read it.

mod cell;
mod csv;
mod encoding;
mod import;
mod json;
mod key;
mod records;
mod scan;
mod version;

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::Serialize;
use weft_client::fs::{Fs, OpenOptions};
use weft_client::{Expect, FileMetadata, Found, Ino, Reason, Refusal, Source, Switch, Volume};
use weft_core::limits::MAX_INLINE;

pub use self::cell::ColumnType;
pub use self::import::{ImportOptions, Imported};
pub use self::json::{Json, MAX_DEPTH, MAX_DOCUMENT_BYTES};
pub use self::key::MAX_KEY_BYTES;
pub use self::scan::Range;
pub use self::version::Version;
use crate::error::{At, Error, Result, optional};
use crate::path::{self, join};

/// An empty file that makes a directory a table.
pub(crate) const MARKER: &str = ".weft-table";
const MODE: u16 = 0o666;
/// Documents read or written at once.
const CONCURRENCY: usize = 8;

/// An open table. It follows its path through a rollback or a promotion. Cloning is cheap.
#[derive(Clone)]
pub struct Table {
    fs: Fs,
    path: String,
    place: Arc<Mutex<Place>>,
}

/// A table's directory.
#[derive(Clone)]
struct Place {
    /// [Fenced](Volume::fenced).
    volume: Volume,
    dir: Ino,
}

impl Place {
    fn find<'a>(fs: &'a Fs, path: &'a str) -> BoxFuture<'a, Result<Place>> {
        Box::pin(async move {
            if !fs.try_exists(join(path, MARKER)).await? {
                return Err(Error::NotFound(format!(
                    "there is no table at {path}: `weft table create {path}` creates one"
                )));
            }
            let dir = fs.locate(path).await?;
            Ok(Place { volume: dir.volume.fenced(), dir: dir.found.ino })
        })
    }
}

/// A key with its value.
#[derive(Clone, Debug, Serialize)]
pub struct Document {
    /// The key.
    pub key: String,
    /// For a conditional change.
    pub version: Version,
    /// The value.
    pub value: Json,
}

/// What a change requires of the document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// Nothing.
    Any,
    /// It does not exist. Otherwise EEXIST.
    Absent,
    /// It has this version. Otherwise [`Error::Conflict`].
    Version(Version),
}

impl Table {
    /// Creates a table and its parents, or opens it if it exists.
    pub async fn create(fs: &Fs, path: &str) -> Result<Table> {
        let path = path::normalize(path)?;
        fs.create_dir_all(&path).await?;

        let marker = join(&path, MARKER);
        let first = fs.read_dir(&path).await?.try_next().await?;
        if !fs.try_exists(&marker).await? {
            if let Some(entry) = first {
                return Err(Error::Invalid(format!("{path} already holds other files, such as {}", entry.name())));
            }
            fs.open_with(marker, OpenOptions::new().write(true).create(true)).await?;
        }

        Table::open(fs, &path).await
    }

    /// Opens a table, which may be in a snapshot.
    pub async fn open(fs: &Fs, path: &str) -> Result<Table> {
        let path = path::normalize(path)?;
        let place = Place::find(fs, &path).await?;
        Ok(Table { fs: fs.clone(), path, place: Arc::new(Mutex::new(place)) })
    }

    fn place(&self) -> Place {
        self.place.lock().clone()
    }

    /// Finds the table again if `error` says that its volume was replaced or deleted, so that the call can be repeated.
    /// Returns any other error.
    async fn follow(&self, error: Error) -> Result<()> {
        let is_deleted = matches!(error.refusal(), Some(Refusal::NoVolume { .. }));
        if error.reason() != Reason::Replaced && !is_deleted {
            return Err(error);
        }

        let before = self.place();
        let place = Place::find(&self.fs, &self.path).await?;
        if place.volume.is_replaced() || is_deleted && place.volume.is_same(&before.volume) {
            return Err(error);
        }
        *self.place.lock() = place;
        Ok(())
    }

    /// The table's directory.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The document with this key.
    pub async fn get(&self, key: &str) -> Result<Option<Document>> {
        loop {
            match self.get_in(&self.place(), key).await {
                Ok(found) => return Ok(found),
                Err(error) => self.follow(error).await?,
            }
        }
    }

    async fn get_in(&self, place: &Place, key: &str) -> Result<Option<Document>> {
        loop {
            let found = place.volume.lookup(self.fs.cred(), place.dir, key::file_name(key)?).await.at(&self.path);
            let Some(Found::Inode(attr)) = optional(found)? else { return Ok(None) };
            if let Some(document) = self.read(&place.volume, key, attr.ino).await? {
                return Ok(Some(document));
            }
        }
    }

    /// `None` if the file has been replaced and reclaimed.
    async fn read(&self, volume: &Volume, key: &str, ino: Ino) -> Result<Option<Document>> {
        let read = async {
            let file = volume.open(self.fs.cred(), ino, true, false).await?;
            let attr = file.attr().await?;
            Ok((file.read_at(0, (attr.size as usize).min(MAX_DOCUMENT_BYTES + 1)).await?, attr))
        };
        let read: weft_client::Result<_> = read.await;

        let shown = join(&self.path, key::file_name(key)?);
        let Some((text, attr)) = optional(read.at(&shown))?.filter(|(_, attr)| attr.nlink > 0) else { return Ok(None) };
        let value = Json::parse(&text).map_err(|why| Error::Corrupt(format!("{shown} is not a document: {why}")))?;
        Ok(Some(Document { key: key.into(), version: Version::of(volume, &attr), value }))
    }

    /// Writes a document atomically and durably. Up to 4 KiB take one log entry.
    pub async fn put(&self, key: &str, value: &Json, condition: Condition) -> Result<Version> {
        loop {
            match self.put_in(&self.place(), key, value, condition).await {
                Ok(version) => return Ok(version),
                Err(error) => self.follow(error).await?,
            }
        }
    }

    async fn put_in(&self, place: &Place, key: &str, value: &Json, condition: Condition) -> Result<Version> {
        let data = Bytes::from(value.as_str().to_string());
        let metadata = FileMetadata::default();
        if data.len() <= MAX_INLINE as usize {
            return self.switch(place, key, Source::Inline { data, mode: MODE, metadata }, condition).await;
        }

        let (file, _) = place.volume.create_tmpfile(self.fs.cred(), place.dir, MODE).await.at(&self.path)?;
        file.write_at(0, data).await.at(&self.path)?;
        self.switch(place, key, Source::Unnamed { ino: file.ino(), metadata }, condition).await
    }

    /// Removes a document. Fails with [`Error::NotFound`] if there is none.
    pub async fn delete(&self, key: &str, condition: Condition) -> Result<()> {
        loop {
            match optional(self.switch(&self.place(), key, Source::Nothing, condition).await) {
                Ok(removed) => return removed.map(drop).ok_or_else(|| self.missing(key)),
                Err(error) => self.follow(error).await?,
            }
        }
    }

    /// The error for a key that has no document.
    pub fn missing(&self, key: &str) -> Error {
        Error::NotFound(format!("{} has no document {key:?}", self.path))
    }

    async fn switch(&self, place: &Place, key: &str, source: Source, condition: Condition) -> Result<Version> {
        let conflict = |version: Version| {
            Error::Conflict(format!(
                "{key:?} in {} does not have version {version}: read it again, and retry",
                self.path
            ))
        };
        let expect = match condition {
            Condition::Any => Expect::Any,
            Condition::Absent => Expect::Absent,
            Condition::Version(version) => Expect::Entry(version.revision_in(&place.volume)),
        };

        let switch = Switch { parent: place.dir, name: key::file_name(key)?, expect, source, note: String::new() };
        match (place.volume.switch(self.fs.cred(), switch).await, condition) {
            (Err(weft_client::Error::Refused(Refusal::Changed)), Condition::Version(version)) => Err(conflict(version)),
            (switched, _) => Ok(Version::of(&place.volume, &switched.at(format!("{} ({key:?})", self.path))?)),
        }
    }
}
