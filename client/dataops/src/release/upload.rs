//! Fills a staged tree from a source, and seals it below its root.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use weft_client::fs::{self, Fs};
use weft_client::{Attr, Expect, FileMetadata, Ino, Name, Refusal, Revision, SetAttr, SetTime, Switch, Volume};
use weft_core::limits::MAX_INLINE;

use super::content::{Reader, changed};
use super::ledger::CONCURRENCY;
use super::staging::Staged;
use super::{Content, Entry, Source, tables};
use crate::error::{At, Error, Result, optional};
use crate::path::{join, name, split};
use crate::progress::Progress;

/// The files of an earlier version, whose chunks a new one can share.
#[derive(Default)]
pub(super) struct Previous {
    dir: String,
    paths_by_hash: HashMap<String, String>,
    sizes: HashSet<u64>,
    /// One of its files could not be read or shared. No other is tried, since each attempt may last until the timeout.
    is_unreadable: AtomicBool,
}

impl Previous {
    pub(super) fn new(dir: String, files: Vec<Entry>) -> Previous {
        let mut previous = Previous { dir, ..Previous::default() };
        for Entry { path, content } in files {
            if let Content::File { size, sha256, .. } = content {
                previous.sizes.insert(size);
                previous.paths_by_hash.insert(sha256, path);
            }
        }
        previous
    }

    /// The path of a file with this content. It is read back, because a manifest outlives chunks that were lost.
    async fn find(&self, fs: &Fs, size: u64, hash: &str) -> Option<String> {
        let path = join(&self.dir, self.paths_by_hash.get(hash)?);
        let read = async { Reader::cluster(fs, &path, size).await?.finish().await }.await;
        match read {
            Ok(found) => (found.as_deref() == Some(hash)).then_some(path),
            Err(error) => {
                tracing::debug!(%error, "the files of the previous version are not shared");
                self.is_unreadable.store(true, Ordering::Relaxed);
                None
            }
        }
    }
}

/// The content of a file whose hash is known.
pub(super) enum Blob {
    Bytes(Bytes),
    /// The path of a file in the same volume.
    Stored(String),
}

/// One upload.
pub(super) struct Upload<'a> {
    pub(super) staged: &'a Staged,
    pub(super) root: &'a Source,
    /// If the root is in a snapshot of it: the directory whose unchanged files can share their chunks.
    pub(super) live_root: Option<&'a str>,
    pub(super) previous: Previous,
    /// By path, the files that are not read from the root.
    pub(super) blobs: HashMap<String, Blob>,
    pub(super) progress: &'a dyn Progress,
    /// The bytes that were sent, as opposed to shared.
    pub(super) uploaded: AtomicU64,
}

/// The entries of a directory, as they were written.
pub(super) type Written = Vec<(Name, Revision)>;

impl Upload<'_> {
    /// Writes the entries and fills in their hashes. Returns the entries of the root, which is not sealed yet.
    pub(super) async fn run(&self, entries: &mut [Entry]) -> Result<Written> {
        self.progress.expect(entries.iter().map(Entry::size).sum());

        let mut levels: BTreeMap<usize, Vec<String>> = BTreeMap::new();
        for entry in entries.iter().filter(|entry| entry.content == Content::Directory) {
            levels.entry(entry.path.matches('/').count()).or_default().push(entry.path.clone());
        }

        let mut dirs = HashMap::from([("", self.staged.ino)]);
        for level in levels.values() {
            let made = stream::iter(level).map(|dir| self.make_dir(dirs[split(dir).0], dir));
            let made: Vec<Ino> = made.buffered(CONCURRENCY).try_collect().await?;
            dirs.extend(level.iter().map(String::as_str).zip(made));
        }

        let mut written: HashMap<Ino, Written> = HashMap::new();
        let mut files = stream::iter(entries.iter_mut().filter(|entry| entry.content != Content::Directory))
            .map(|entry| self.write(dirs[split(&entry.path).0], entry))
            .buffer_unordered(CONCURRENCY);
        while let Some((dir, entry)) = files.try_next().await? {
            written.entry(dir).or_default().push(entry);
        }

        for level in levels.values().rev() {
            let sealed = stream::iter(level).map(|dir| {
                let ino = dirs[dir.as_str()];
                self.seal(ino, written.remove(&ino).unwrap_or_default())
            });
            let sealed: Vec<Attr> = sealed.buffered(CONCURRENCY).try_collect().await?;
            for (dir, attr) in level.iter().zip(sealed) {
                let (parent, last) = split(dir);
                written.entry(dirs[parent]).or_default().push((name(last)?, (&attr).into()));
            }
        }
        Ok(written.remove(&self.staged.ino).unwrap_or_default())
    }

    /// Fails if an entry is not as it was written.
    pub(super) async fn seal(&self, dir: Ino, entries: Written) -> Result<Attr> {
        self.volume().seal(self.fs().cred(), dir, &entries).await.at(&self.staged.path)
    }

    fn fs(&self) -> &Fs {
        &self.staged.ledger.fs
    }

    fn volume(&self) -> &Volume {
        &self.staged.ledger.volume
    }

    /// How errors name an entry: users do not know the staging directory.
    fn shown(&self, path: &str) -> String {
        format!("{} ({path})", self.staged.ledger.path)
    }

    async fn make_dir(&self, parent: Ino, path: &str) -> Result<Ino> {
        Ok(self.volume().mkdir(self.fs().cred(), parent, name(split(path).1)?, 0o777).await.at(self.shown(path))?.ino)
    }

    async fn write(&self, dir: Ino, entry: &mut Entry) -> Result<(Ino, (Name, Revision))> {
        let path = entry.path.as_str();
        let last = name(split(&entry.path).1)?;
        let attr = match &mut entry.content {
            Content::File { size, sha256, executable } => {
                let file = NewFile {
                    dir,
                    name: last.clone(),
                    path,
                    size: *size,
                    mode: if *executable { 0o777 } else { 0o666 },
                };
                let (attr, hash) = match self.blobs.get(path) {
                    Some(blob) => (self.write_blob(file, blob).await?, sha256.clone()),
                    None if *size <= MAX_INLINE.into() => self.write_inline(file).await?,
                    None => self.write_chunks(file).await?,
                };
                *sha256 = hash;
                if tables::keeps_time(path) { self.keep_time(path, attr).await? } else { attr }
            }
            Content::Symlink { target } => {
                let made = self.volume().symlink(self.fs().cred(), dir, last.clone(), target.clone().into());
                made.await.at(self.shown(path))?
            }
            Content::Directory => unreachable!("directories are created first"),
        };
        Ok((dir, (last, (&attr).into())))
    }

    /// Gives a file the modification time of its source.
    async fn keep_time(&self, path: &str, written: Attr) -> Result<Attr> {
        let Some(source) = self.root.find(self.fs(), path).await? else { return Ok(written) };
        let set = SetAttr { mtime: Some(SetTime::To(source.modified)), ..SetAttr::default() };
        self.volume().setattr(self.fs().cred(), written.ino, set).await.at(self.shown(path))
    }

    async fn read(&self, file: &NewFile<'_>) -> Result<Reader> {
        match self.root {
            Source::Local(root) => Ok(Reader::local(&root.join(file.path), file.size)),
            Source::Cluster(root) => Reader::cluster(self.fs(), &join(root, file.path), file.size).await,
        }
    }

    async fn write_blob(&self, file: NewFile<'_>, blob: &Blob) -> Result<Attr> {
        if file.size <= MAX_INLINE.into() {
            let data = match blob {
                Blob::Bytes(data) => data.clone(),
                Blob::Stored(path) => self.fs().read(path).await?,
            };
            return self.put_inline(file, data).await;
        }

        let shown = self.shown(file.path);
        let created = self.volume().create_file(self.fs().cred(), file.dir, file.name.clone(), file.mode, true);
        let target = created.await.at(&shown)?.0;
        match blob {
            Blob::Stored(path) => match self.reflink(&self.fs().open(path).await?, &file, &target).await {
                // An upload has the policies of the latest version, of which this one may keep no file.
                Err(error) if leaves_policy(&error) && split(path).0 == self.staged.ledger.staging_path() => {
                    let reader = Reader::cluster(self.fs(), path, file.size).await?;
                    Ok(self.copy(reader, &file, &target).await?.0)
                }
                shared => shared,
            },
            Blob::Bytes(data) => {
                target.write_at(0, data.clone()).await.at(&shown)?;
                target.flush().await.at(&shown)?;
                target.attr().await.at(&shown)
            }
        }
    }

    async fn write_inline(&self, file: NewFile<'_>) -> Result<(Attr, String)> {
        let mut reader = self.read(&file).await?;
        let (_, data) = reader.next().await?.unwrap_or_default();
        let hash = reader.finish_source().await?;
        Ok((self.put_inline(file, data).await?, hash))
    }

    /// One log entry.
    async fn put_inline(&self, file: NewFile<'_>, data: Bytes) -> Result<Attr> {
        let source = weft_client::Source::Inline { data, mode: file.mode, metadata: FileMetadata::default() };
        let switch = Switch { parent: file.dir, name: file.name, expect: Expect::Absent, source, note: String::new() };
        let attr = self.volume().switch(self.fs().cred(), switch).await.at(self.shown(file.path))?;
        self.sent(file.size);
        Ok(attr)
    }

    async fn write_chunks(&self, file: NewFile<'_>) -> Result<(Attr, String)> {
        let shown = self.shown(file.path);
        let created = self.volume().create_file(self.fs().cred(), file.dir, file.name.clone(), file.mode, true);
        let (target, ..) = created.await.at(&shown)?;
        if let Some(shared) = self.share(&file, &target).await? {
            self.progress.advance(file.size);
            return Ok(shared);
        }

        self.copy(self.read(&file).await?, &file, &target).await
    }

    async fn copy(&self, mut reader: Reader, file: &NewFile<'_>, target: &weft_client::File) -> Result<(Attr, String)> {
        let shown = self.shown(file.path);
        while let Some((offset, piece)) = reader.next().await? {
            let len = piece.len() as u64;
            target.write_at(offset, piece).await.at(&shown)?;
            self.sent(len);
        }

        let hash = reader.finish_source().await?;
        target.flush().await.at(&shown)?;
        Ok((target.attr().await.at(&shown)?, hash))
    }

    /// Shares the chunks of the source, or of an equal file of the previous version, if it can.
    async fn share(&self, file: &NewFile<'_>, target: &weft_client::File) -> Result<Option<(Attr, String)>> {
        if let Some(shared) = self.share_source(file, target).await? {
            return Ok(Some(shared));
        }

        // Only a file of a known size is read twice.
        if !self.previous.sizes.contains(&file.size) || self.previous.is_unreadable.load(Ordering::Relaxed) {
            return Ok(None);
        }

        let hash = self.read(file).await?.finish_source().await?;
        let Some(same) = self.previous.find(self.fs(), file.size, &hash).await else { return Ok(None) };
        // That version may have been retired meanwhile.
        let Some(source) = optional(self.fs().open(same).await)? else { return Ok(None) };
        match self.reflink(&source, file, target).await {
            Err(error) if leaves_policy(&error) => {
                self.previous.is_unreadable.store(true, Ordering::Relaxed);
                Ok(None)
            }
            shared => Ok(Some((shared?, hash))),
        }
    }

    async fn share_source(&self, file: &NewFile<'_>, target: &weft_client::File) -> Result<Option<(Attr, String)>> {
        let Source::Cluster(root) = self.root else { return Ok(None) };
        let mut source = self.fs().open(join(root, file.path)).await?;
        if source.handle().volume().info().space != self.volume().info().space {
            return Ok(None);
        }

        let listed = Revision::from(&source.metadata().await?);
        if let Some(live_root) = self.live_root {
            let Some(live) = optional(self.fs().open(join(live_root, file.path)).await)? else { return Ok(None) };
            source = live;
        }
        if !source.handle().volume().is_live() || Revision::from(&source.metadata().await?) != listed {
            return Ok(None);
        }

        let attr = self.reflink(&source, file, target).await?;
        if self.live_root.is_some() && Revision::from(&source.metadata().await?) != listed {
            return Err(changed(file.path.as_ref()));
        }
        // Hash the copy, which cannot change unnoticed.
        let copy = Reader::cluster(self.fs(), &join(&self.staged.path, file.path), file.size).await?;
        Ok(Some((attr, copy.finish_source().await?)))
    }

    async fn reflink(&self, source: &fs::File, file: &NewFile<'_>, target: &weft_client::File) -> Result<Attr> {
        let source = source.handle();
        let cred = self.fs().cred();
        let mut offset = 0;
        loop {
            // Asking for one more byte shows whether the source has grown.
            let left = file.size - offset + 1;
            let copied =
                source.volume().copy_range(cred, source.ino(), offset, self.volume(), target.ino(), offset, left);
            let (len, attr) = copied.await.at(self.shown(file.path))?;

            offset += len;
            if offset == file.size {
                return Ok(attr);
            } else if len == 0 || offset > file.size {
                return Err(changed(file.path.as_ref()));
            }
        }
    }

    fn sent(&self, bytes: u64) {
        self.uploaded.fetch_add(bytes, Ordering::Relaxed);
        self.progress.advance(bytes);
    }
}

/// Whether chunks were not shared because their file has a policy that the new version lacks.
fn leaves_policy(error: &Error) -> bool {
    error.refusal() == Some(&Refusal::CrossVolume)
}

struct NewFile<'a> {
    dir: Ino,
    name: Name,
    path: &'a str,
    size: u64,
    mode: u16,
}
