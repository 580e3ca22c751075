//! Loading a table, and replacing its metadata.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use weft_client::{Attr, Expect, Reason};
use weft_core::access::{EXECUTE, WRITE};

use super::error::{Error, Result, invalid};
use super::files::{Files, Share};
use super::format::{FileKind, Location, MAX_METADATA_BYTES, Metadata, Naming, Relocation};
use super::namespaces::{Found, Namespace};
use super::pointer::{METADATA_DIR, POINTER, Pointer, metadata_number, metadata_path};
use super::rewriter::{Rewriter, Sink};
use super::{TableName, Warehouse, releases};
use crate::catalog::Catalog;
use crate::dir::{Dir, encode};
use crate::error::{At, blocking};
use crate::path::{join, split};
use crate::random;

/// If it is `false`, Weft's catalog does not describe the table.
const LISTED: &str = "weft.listed";

/// A table's current metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loaded {
    /// The URL of its file. A staged table has none yet.
    pub metadata_location: Option<String>,
    /// JSON.
    pub metadata: Bytes,
}

impl Loaded {
    pub(super) async fn new(metadata_location: Option<String>, metadata: Metadata) -> Result<Loaded> {
        Ok(Loaded { metadata_location, metadata: blocking(move || Ok(metadata.encode().into())).await? })
    }

    /// A table as it is, or through a view if it is not where its metadata says. Writes nothing.
    pub(super) async fn read_only(files: &Files, path: &str) -> Result<Loaded> {
        let (mut metadata, _share) = files.metadata(path).await?;
        if is_in_place(&metadata, files) {
            return Loaded::new(Some(join(&files.shown, path)), metadata).await;
        }

        let relocation = Relocation::new(&metadata.location, &files.shown, Naming::View);
        relocation.rewrite_metadata(&mut metadata).map_err(invalid)?;
        Loaded::new(Some(relocation.url(Some(FileKind::Metadata), path)), metadata).await
    }
}

impl Warehouse {
    /// Whether a table exists. Its metadata is not read.
    pub async fn has_table(&self, name: &TableName) -> Result<bool> {
        let found = match releases::reference(&name.namespace) {
            Some(at) => Box::pin(self.find_release(name, &at)).await.map(drop),
            None => self.find(name).await.map(drop),
        };
        match found {
            Err(Error::NoTable(_)) => Ok(false),
            found => found.map(|()| true),
        }
    }

    /// Loads a table. The first load after a clone, a promotion or a restore under another name relocates it.
    pub async fn load(&self, name: &TableName) -> Result<Loaded> {
        if let Some(at) = releases::reference(&name.namespace) {
            let (files, pointer) = Box::pin(self.find_release(name, &at)).await?;
            return Loaded::read_only(&files, &pointer.metadata).await;
        }

        loop {
            let (namespace, found) = self.find(name).await?;
            if self.is_stray(&found, &namespace).await? && Box::pin(self.settle(&found, &namespace, name)).await? {
                continue;
            }

            let files = self.files(&found.dir);
            match files.metadata(&found.pointer.metadata).await {
                Ok((metadata, _share)) if is_in_place(&metadata, &files) => {
                    return Loaded::new(Some(join(&files.shown, &found.pointer.metadata)), metadata).await;
                }
                // A later commit, or a purge, has deleted the file.
                Err(error) if error.is_gone() && self.find(name).await?.1.pointer != found.pointer => continue,
                read => drop(read?),
            }

            let _turn = found.dir.turn().await;
            match Box::pin(self.relocate(name)).await {
                Err(Error::Other(error)) if error.is_unwritable() || error.is_full() => {
                    return Loaded::read_only(&files, &found.pointer.metadata).await;
                }
                relocated => relocated?,
            }
        }
    }

    pub(super) async fn find(&self, name: &TableName) -> Result<(Namespace, Found)> {
        let find = async {
            let namespace = self.namespace(&name.namespace).await?;
            Ok(self.find_in(&namespace, &name.name).await?.map(|found| (namespace, found)))
        };
        match find.await {
            Ok(Some(found)) => Ok(found),
            Ok(None) | Err(Error::NoNamespace(_)) => Err(Error::NoTable(format!("there is no table {name}"))),
            Err(Error::Other(crate::Error::Corrupt(why))) => {
                let remedy =
                    "`weft rm` of that file drops the table, and its newest metadata file can be registered again";
                Err(crate::Error::Corrupt(format!("{why}: {remedy}")).into())
            }
            Err(Error::Other(error)) if error.is_denied() => {
                Box::pin(self.find_shared(name)).await?.ok_or(Error::Other(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Gives a table metadata for the URL at which it is now, unless it has that or another gateway is faster.
    pub(super) async fn relocate(&self, name: &TableName) -> Result<()> {
        let (_, Found { dir, pointer, revision, .. }) = self.find(name).await?;
        dir.volume.access(dir.fs.cred(), dir.attr.ino, WRITE | EXECUTE).await.at(self.cluster_path(&dir))?;

        let files = self.files(&dir);
        let (mut metadata, share) = files.metadata(&pointer.metadata).await?;
        if is_in_place(&metadata, &files) {
            return Ok(());
        }

        self.relocate_files(&dir, &mut metadata).await?;
        let is_new =
            Box::pin(Catalog::new(self.cluster.clone()).has(&self.cluster_path(&dir))).await.is_ok_and(|has| !has);
        let listing = if is_new { Listing::Add } else { Listing::Update };
        let next = Next { dir: &dir, pointer, revision: Some(revision), listing };
        self.store(next, metadata, Some(share)).await.map(drop)
    }

    pub(super) async fn relocate_files(&self, dir: &Dir, metadata: &mut Metadata) -> Result<()> {
        let files = self.files(dir);
        let relocation = Relocation::new(&metadata.location, &files.shown, Naming::Stored);
        Ok(Box::pin(Rewriter::new(&files, relocation, Sink::Table(dir)).relocate(metadata)).await?)
    }

    /// Writes a metadata file, and points to it. `None` if the pointer has changed meanwhile.
    pub(super) async fn store(
        &self,
        next: Next<'_>,
        metadata: Metadata,
        share: Option<Share>,
    ) -> Result<Option<Loaded>> {
        let Next { dir, mut pointer, revision, listing } = next;
        let number = metadata_number(split(&pointer.metadata).1).map_or(0, |last| last.saturating_add(1));
        pointer.metadata = metadata_path(number, &uuid());

        let listing = listing.for_table(&metadata);
        let loaded = Loaded::new(Some(join(&self.url(&dir.path), &pointer.metadata)), metadata).await?;
        drop(share);
        if loaded.metadata.len() as u64 > MAX_METADATA_BYTES {
            let limit = MAX_METADATA_BYTES >> 20;
            return Err(invalid(format!("the table's metadata would exceed {limit} MiB: expire old snapshots")));
        }

        let metadata_dir = self.make(dir, METADATA_DIR).await?;
        let file = split(&pointer.metadata).1;
        metadata_dir.put(file, loaded.metadata.clone(), None, Expect::Absent).await?;

        let swapped = swap_pointer(dir, &pointer, revision).await;
        if !matches!(swapped, Ok(true) | Err(Error::Unknown(_))) {
            // An engine's removal of orphan files takes what stays.
            let _ = metadata_dir.remove(file).await;
        }
        if !swapped? {
            return Ok(None);
        }

        self.list(dir, listing).await;
        Ok(Some(loaded))
    }

    /// Brings the table's entry in Weft's catalog up to date. A failure does not undo the change.
    pub(super) async fn list(&self, dir: &Dir, listing: Listing) {
        let path = self.cluster_path(dir);
        let listed = match listing {
            Listing::Keep => return,
            Listing::Remove => dir.volume.set_catalog_entry(dir.fs.cred(), dir.attr.ino, None).await.at(&path),
            _ => Box::pin(Catalog::new(self.cluster.clone()).add_table(&path, listing == Listing::Add)).await,
        };
        if let Err(error) = listed {
            tracing::warn!(%error, path, "the catalog entry is out of date");
        }
    }
}

/// The next state of a table's pointer.
pub(super) struct Next<'a> {
    pub(super) dir: &'a Dir,
    /// It still names the previous metadata, if there is any.
    pub(super) pointer: Pointer,
    /// That of the file that it replaces.
    pub(super) revision: Option<Attr>,
    pub(super) listing: Listing,
}

/// What a change does to the table's entry in Weft's catalog.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    Keep,
    /// Makes the caller its owner.
    Add,
    Update,
    Remove,
}

impl Listing {
    /// Unless the table asks not to be listed.
    pub(super) fn for_table(self, table: &Metadata) -> Listing {
        if self == Listing::Keep || is_listed(table) { self } else { Listing::Remove }
    }

    /// The entry has the size to within a tenth, so most commits leave it as it is.
    pub(super) fn of_commit(before: &Metadata, after: &Metadata) -> Listing {
        let described = |table: &Metadata| {
            let step = (super::summary::size_of(table) as f64).log(1.1) as i64;
            (table.current_schema_id, table.properties.get("comment").cloned(), is_listed(table), step)
        };
        if described(before) == described(after) { Listing::Keep } else { Listing::Update }
    }
}

/// The commit point. Returns false if the pointer is not at `revision`.
pub(super) async fn swap_pointer(dir: &Dir, pointer: &Pointer, revision: Option<Attr>) -> Result<bool> {
    match dir.swap(POINTER, encode(pointer), revision).await {
        Err(error) if error.is_transient() && error.reason() != Reason::Replaced => {
            Err(Error::Unknown(error.to_string()))
        }
        swapped => Ok(swapped?),
    }
}

fn is_listed(table: &Metadata) -> bool {
    table.flag(LISTED) != Some(false)
}

pub(super) fn is_in_place(metadata: &Metadata, files: &Files) -> bool {
    Location::new(&metadata.location) == Location::new(&files.shown)
}

/// Of version 4.
pub(super) fn uuid() -> String {
    let digits = format!("{:016x}{:016x}", random::unique(), random::unique());
    format!("{}-{}-4{}-a{}-{}", &digits[..8], &digits[8..12], &digits[13..16], &digits[17..20], &digits[20..])
}

pub(super) fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}
