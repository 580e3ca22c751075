//! What a transfer reads: a file, directory or symlink on this machine or in the cluster.

use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use walkdir::WalkDir;
use weft_client::fs::Fs;
use weft_client::{Baseline, Download, Ino, Kind, Refusal, Resolved, SetAttr, SetTime, Timestamp, Volume};

use super::data::Reader;
use super::local::LocalFile;
use crate::error::{At, Error, Result, blocking};

/// Local entries that are listed in one trip to a blocking thread.
const LOCAL_BATCH: usize = 256;
/// A deep tree must not use up the descriptors.
const OPEN_DIRECTORIES: usize = 16;

pub(super) struct Source {
    pub(super) path: PathBuf,
    pub(super) file_type: FileType,
    pub(super) mode: u16,
    /// The mode of a copy on this machine, which has no ACL.
    pub(super) local_mode: u16,
    pub(super) size: u64,
    accessed: Timestamp,
    modified: Timestamp,
    location: Location,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FileType {
    Directory,
    Regular,
    Symlink,
    /// A device, FIFO or socket.
    Special,
}

enum Location {
    Local,
    Cluster { volume: Volume, ino: Ino },
}

impl Source {
    /// Follows a symlink at `path`.
    pub(super) fn local(path: &Path) -> Result<Source> {
        Ok(Source::from_metadata(path.into(), &std::fs::metadata(path).at(path)?))
    }

    /// Follows a symlink at `path`.
    pub(super) async fn cluster(fs: &Fs, path: &Path) -> Result<Source> {
        Ok(Source::from_resolved(path.into(), fs.locate(path).await?))
    }

    fn from_metadata(path: PathBuf, metadata: &Metadata) -> Source {
        let file_type = match metadata.file_type() {
            kind if kind.is_dir() => FileType::Directory,
            kind if kind.is_file() => FileType::Regular,
            kind if kind.is_symlink() => FileType::Symlink,
            _ => FileType::Special,
        };

        let mode = (metadata.mode() & 0o7777) as u16;
        Source {
            path,
            file_type,
            mode,
            local_mode: mode,
            size: metadata.len(),
            accessed: Timestamp { secs: metadata.atime(), nanos: metadata.atime_nsec() as u32 },
            modified: Timestamp { secs: metadata.mtime(), nanos: metadata.mtime_nsec() as u32 },
            location: Location::Local,
        }
    }

    fn from_resolved(path: PathBuf, resolved: Resolved) -> Source {
        let attr = resolved.found;
        let file_type = match attr.kind {
            Kind::Directory => FileType::Directory,
            Kind::File => FileType::Regular,
            Kind::Symlink => FileType::Symlink,
            Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice => FileType::Special,
        };

        Source {
            path,
            file_type,
            mode: attr.mode,
            local_mode: attr.acl.as_ref().map_or(attr.mode, |acl| acl.narrow_mode(attr.mode)),
            size: attr.size,
            accessed: attr.atime,
            modified: attr.mtime,
            location: Location::Cluster { volume: resolved.volume, ino: attr.ino },
        }
    }

    pub(super) fn is_in_cluster(&self) -> bool {
        matches!(self.location, Location::Cluster { .. })
    }

    pub(super) fn times(&self) -> SetAttr {
        SetAttr {
            atime: Some(SetTime::To(self.accessed)),
            mtime: Some(SetTime::To(self.modified)),
            ..SetAttr::default()
        }
    }

    pub(super) fn mode_and_times(&self) -> SetAttr {
        SetAttr { mode: Some(self.mode), ..self.times() }
    }

    /// Every entry below a directory: depth first, in name order, each directory before its contents. It leaves
    /// out the locks and the consumer groups of topics, if they are closed to this user.
    pub(super) fn walk(&self, fs: &Fs) -> BoxStream<'static, Result<Source>> {
        if !self.is_in_cluster() {
            return walk_local(&self.path);
        }

        let fs = fs.clone();
        let top = self.path.clone();
        let entries = fs.walk(&top).filter(move |entry| {
            std::future::ready(!entry.as_ref().is_err_and(|error| error.denies_consumer_groups() && error.path != top))
        });
        let entries = entries.try_filter_map(move |entry| {
            let fs = fs.clone();
            async move {
                let resolved = entry.locate().await?;
                let is_left_out = Box::pin(fs.is_closed_partition_lock(entry.path(), &resolved.found)).await;
                Ok((!is_left_out).then(|| Source::from_resolved(entry.path().into(), resolved)))
            }
        });
        entries.map_err(Error::from).boxed()
    }

    pub(super) async fn open(&self, fs: &Fs) -> Result<Reader> {
        match &self.location {
            Location::Cluster { volume, ino } => {
                let file = volume.open(fs.cred(), *ino, true, false).await.at(&self.path)?;
                let baseline = Baseline::of(&file).await.at(&self.path)?;
                let size = baseline.attr().size;
                let download = Box::new(Download::new(baseline, 0..size));
                Ok(Reader::Cluster { file, size, download })
            }
            Location::Local => Ok(Reader::Local(Box::new(LocalFile::open(&self.path).await?))),
        }
    }

    pub(super) async fn read_link(&self, fs: &Fs) -> Result<PathBuf> {
        match &self.location {
            Location::Local => std::fs::read_link(&self.path).at(&self.path),
            Location::Cluster { volume, ino } => {
                let target = volume.readlink(fs.cred(), *ino).await.at(&self.path)?;
                Ok(OsString::from_vec(target.to_vec()).into())
            }
        }
    }

    /// The error for a special file.
    pub(super) fn unsupported(&self) -> Error {
        let why = "only files, directories and symlinks are copied";
        match self.location {
            Location::Local => {
                Error::Local { path: self.path.clone(), source: io::Error::new(io::ErrorKind::InvalidInput, why) }
            }
            Location::Cluster { .. } => {
                weft_client::fs::Error::new(&self.path, Refusal::Invalid { why: why.into() }).into()
            }
        }
    }
}

fn walk_local(top: &Path) -> BoxStream<'static, Result<Source>> {
    let entries = WalkDir::new(top).min_depth(1).max_open(OPEN_DIRECTORIES).sort_by_file_name().into_iter();
    let batches = stream::try_unfold(entries, |mut entries| {
        blocking(move || {
            let batch: Vec<Result<Source>> = entries.by_ref().take(LOCAL_BATCH).map(local_entry).collect();
            Ok((!batch.is_empty()).then(|| (stream::iter(batch), entries)))
        })
    });
    batches.try_flatten().boxed()
}

fn local_entry(entry: Result<walkdir::DirEntry, walkdir::Error>) -> Result<Source> {
    let entry = entry.map_err(|error| Error::Local {
        path: error.path().map(Path::to_path_buf).unwrap_or_default(),
        // Only a walk that follows symlinks has errors of another kind.
        source: error.into_io_error().unwrap_or_else(|| io::ErrorKind::Other.into()),
    })?;
    let path = entry.path();
    Ok(Source::from_metadata(path.into(), &std::fs::symlink_metadata(path).at(path)?))
}
