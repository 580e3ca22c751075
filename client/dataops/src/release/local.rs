//! Copies of a version on this machine, and checking any copy against the manifest.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use tokio::io::AsyncWriteExt;
use weft_client::{SetAttr, SetTime, local_tree};

use super::content::{Reader, sha256};
use super::listing::{Listing, Scope};
use super::partial::{self, Partial};
use super::{Content, Entry, MANIFEST, Manifest, Release, Releases, Source, tables};
use crate::cache;
use crate::error::{At, Error, Result, blocking};
use crate::path::join;

/// Files read at once. Each has its own readahead, which must fit into the client's cache.
const CONCURRENT_READS: usize = 8;

/// An entry of a copy that does not match the manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Mismatch {
    /// Relative to the version's directory.
    pub path: String,
    /// `missing`, `changed` or `unexpected`; or `points outside`, for a table that needs files of its source.
    pub problem: &'static str,
}

impl Mismatch {
    /// The problem of a table's file that names data outside its version.
    pub const POINTS_OUTSIDE: &'static str = "points outside";
}

impl Releases {
    /// Copies a version to `dir`, which must be new or empty, or hold this version already. Every file is verified
    /// before any appears. If it is interrupted, it can be called again.
    pub async fn get(&self, release: &Release, dir: &Path) -> Result<()> {
        self.get_with(release, dir, release.info.kind.copies_manifest()).await
    }

    /// As [`Releases::get`], with or without the manifest.
    pub async fn get_with(&self, release: &Release, dir: &Path, with_manifest: bool) -> Result<()> {
        // A finished copy may be read-only.
        if !dir.join(partial::NAME).exists() && self.is_complete(release, dir, false).await? {
            return self.set_manifest(release, dir, with_manifest).await;
        }

        let target = dir.to_path_buf();
        let partial = blocking(move || Partial::begin(&target)).await?;
        if self.is_complete(release, dir, partial.was_abandoned).await? {
            return self.set_manifest(release, dir, with_manifest).await;
        }

        let manifest = Manifest::read(&self.fs, &release.directory()).await?;
        self.download(release, &manifest, partial.path()).await?;
        self.set_manifest(release, partial.path(), with_manifest).await?;
        partial.finish(dir)
    }

    /// Whether `dir` holds the version. Fails if it holds anything else, or a part that is not `interrupted`.
    async fn is_complete(&self, release: &Release, dir: &Path, interrupted: bool) -> Result<bool> {
        let mut entries = match std::fs::read_dir(dir) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            entries => entries.at(dir)?,
        };
        if entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == partial::NAME)) {
            return Ok(false);
        }

        let mut mismatches = self.verify(release, Some(dir)).await?;
        mismatches.retain(|each| !Path::new(&each.path).starts_with(partial::NAME));
        // An interrupted copy has moved each entry of the top directory whole, or not at all.
        let top = |each: &Mismatch| dir.join(each.path.split('/').next().unwrap_or_default());
        if mismatches.iter().all(|each| interrupted && top(each).symlink_metadata().is_err()) {
            return Ok(mismatches.is_empty());
        }
        Err(Error::Invalid(format!("{} is not empty: name a new directory", dir.display())))
    }

    async fn set_manifest(&self, release: &Release, dir: &Path, is_wanted: bool) -> Result<()> {
        let file = dir.join(MANIFEST);
        match (is_wanted, file.exists()) {
            (true, false) => std::fs::write(&file, self.fs.read(join(&release.directory(), MANIFEST)).await?).at(&file),
            (false, true) => std::fs::remove_file(&file).at(&file),
            _ => Ok(()),
        }
    }

    /// A verified copy in this machine's cache. A copy that has been modified is fetched again.
    pub async fn cached(&self, release: &Release) -> Result<PathBuf> {
        self.cached_with(release, release.info.kind.copies_manifest()).await
    }

    /// As [`Releases::cached`], with or without the manifest.
    pub async fn cached_with(&self, release: &Release, with_manifest: bool) -> Result<PathBuf> {
        let key = sha256(serde_json::to_vec(&release.info).expect("the keys are strings"));
        let suffix = if with_manifest { "" } else { "-data" };
        let dir = cache::dir("releases")?.join(format!("{}{suffix}", &key[..32]));
        let _lock = cache::lock(&dir).await?;
        let is_governed = cache::is_governed(&self.fs, release.directory()).await;

        if dir.exists() {
            if is_governed {
                cache::make_private(&dir)?;
            }

            // Python writes bytecode beside the code that it imports.
            let harmless = |found: &Mismatch| found.problem == UNEXPECTED && found.path.contains("__pycache__");
            if !dir.join(partial::NAME).exists() && self.verify(release, Some(&dir)).await?.iter().all(harmless) {
                let path = release.directory();
                let version = self.fs.locate(&path).await?;
                version.volume.report_read(self.fs.cred(), version.found.ino).await.at(&path)?;
                return Ok(dir);
            }
            cache::remove(&dir).await?;
        }

        if is_governed {
            cache::make_private(&dir)?;
        }
        self.get_with(release, &dir, with_manifest).await.map(|()| dir)
    }

    /// Fails if an engine that is given the version's directory would read an Iceberg table's files from another one.
    pub async fn check_directory(&self, release: &Release) -> Result<()> {
        let manifest = Manifest::read(&self.fs, &release.directory()).await?;
        let Some(table) = Box::pin(tables::moved(&self.fs, release, &manifest.files)).await? else { return Ok(()) };
        Err(Error::Invalid(format!(
            "the Iceberg table {table} names files outside the version: read it through the catalog, or publish it \
             again with the source weft:{release}"
        )))
    }

    /// Reads every file of a version, in the cluster or in a local copy, and compares it with the manifest.
    pub async fn verify(&self, release: &Release, copy: Option<&Path>) -> Result<Vec<Mismatch>> {
        let manifest = Manifest::read(&self.fs, &release.directory()).await?;
        // The manifest of an erased version is still readable, and would vouch for a cached copy.
        super::Ledger::open(&self.fs, &release.path).await?.resolve(&super::Ref::Version(release.info.version)).await?;

        // A copy need not have the manifest, but one that it has must be right.
        let copied = copy.and_then(|dir| std::fs::read(dir.join(MANIFEST)).ok());
        let stored =
            if copied.is_some() { Some(self.fs.read(join(&release.directory(), MANIFEST)).await?) } else { None };
        let altered =
            (copied.as_deref() != stored.as_deref()).then(|| Mismatch { path: MANIFEST.into(), problem: "changed" });

        let source = copy.map_or_else(|| Source::Cluster(release.directory()), |dir| Source::Local(dir.into()));
        let Listing { root, entries, .. } = Listing::of(&self.fs, &source, Scope::Everything).await?;
        let mut found: BTreeMap<String, Content> =
            entries.into_iter().map(|entry| (entry.path, entry.content)).collect();

        self.progress.expect(release.info.size);
        let checks = stream::iter(manifest.files.iter().cloned())
            .map(|entry| self.check(&root, found.remove(&entry.path), entry));
        let checked: Vec<Option<Mismatch>> = checks.buffered(CONCURRENT_READS).try_collect().await?;

        let unexpected = found.into_keys().map(|path| Mismatch { path, problem: UNEXPECTED });
        let mut all: Vec<_> = checked.into_iter().flatten().chain(altered).chain(unexpected).collect();
        if copy.is_none() && all.is_empty() {
            let outside = Box::pin(tables::pointing_outside(&self.fs, release, &manifest.files)).await?;
            all.extend(outside.into_iter().map(|path| Mismatch { path, problem: Mismatch::POINTS_OUTSIDE }));
        }
        Ok(all)
    }

    fn check<'a>(
        &'a self,
        root: &'a Source,
        found: Option<Content>,
        entry: Entry,
    ) -> BoxFuture<'a, Result<Option<Mismatch>>> {
        Box::pin(async move {
            let Entry { path, content } = entry;
            let same = match (&content, found) {
                (_, None) => return Ok(Some(Mismatch { path, problem: "missing" })),
                (Content::File { size, sha256, .. }, Some(Content::File { .. })) => {
                    let mut reader = match root {
                        Source::Local(root) => Reader::local(&root.join(&path), *size),
                        Source::Cluster(root) => Reader::cluster(&self.fs, &join(root, &path), *size).await?,
                    };
                    while let Some((_, piece)) = reader.next().await? {
                        self.progress.advance(piece.len() as u64);
                    }
                    reader.finish().await?.as_ref() == Some(sha256)
                }
                (_, Some(found)) => found == content,
            };
            Ok((!same).then_some(Mismatch { path, problem: "changed" }))
        })
    }

    fn download<'a>(
        &'a self,
        release: &'a Release,
        manifest: &'a Manifest,
        dir: &'a Path,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.progress.expect(release.info.size);
            for Entry { path, content } in &manifest.files {
                let local = dir.join(path);
                match content {
                    Content::Directory => local_tree::create_directory(&local).map(drop).at(&local)?,
                    Content::Symlink { target } => std::os::unix::fs::symlink(target, &local).at(&local)?,
                    Content::File { .. } => {}
                }
            }
            let files = stream::iter(&manifest.files).map(Ok);
            files.try_for_each_concurrent(CONCURRENT_READS, |entry| self.download_file(release, entry, dir)).await
        })
    }

    async fn download_file(&self, release: &Release, entry: &Entry, dir: &Path) -> Result<()> {
        let Content::File { size, sha256, executable } = &entry.content else { return Ok(()) };
        let remote = join(&release.directory(), &entry.path);
        let local = dir.join(&entry.path);

        let mut reader = Reader::cluster(&self.fs, &remote, *size).await?;
        let mode = if *executable { 0o777 } else { 0o666 };
        let mut file = tokio::fs::File::from_std(local_tree::create_file(&local, mode).at(&local)?);

        while let Some((_, piece)) = reader.next().await? {
            file.write_all(&piece).await.at(&local)?;
            self.progress.advance(piece.len() as u64);
        }
        file.flush().await.at(&local)?;
        if tables::keeps_time(&entry.path) {
            let mtime = Some(SetTime::To(self.fs.metadata(&remote).await?.mtime));
            local_tree::set_attributes(&local, &SetAttr { mtime, ..SetAttr::default() }).at(&local)?;
        }

        if reader.finish().await?.as_ref() != Some(sha256) {
            return Err(Error::Corrupt(format!("{remote} does not match the SHA-256 in its manifest")));
        }
        Ok(())
    }
}

const UNEXPECTED: &str = "unexpected";
