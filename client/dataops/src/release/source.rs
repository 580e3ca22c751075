//! What to publish, and access to a tree on this machine or in the cluster. Paths are relative to that tree.

use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::TryStreamExt;
use rustix::io::Errno;
use weft_client::fs::Fs;
use weft_client::{Attr, Kind, Timestamp};

use crate::catalog::decode_text;
use crate::error::{At, Error, Result, blocking, optional};
use crate::path::{self, join};

/// Writes through a memory map set a file's times only after each write-back, which Linux starts within 30 s.
const RECENT: Duration = Duration::from_secs(120);
const MAX_TEXT_BYTES: u64 = 64 << 20;

/// A file or directory to publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// On this machine.
    Local(PathBuf),
    /// In the cluster. Within a volume, the release shares its chunks.
    Cluster(String),
}

/// The attributes of an entry of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stat {
    pub(crate) kind: Kind,
    pub(crate) size: u64,
    pub(super) modified: Timestamp,
    pub(super) mode: u32,
    /// The device or volume, and the inode.
    pub(super) id: (u64, u64),
    /// Differs after a write. On this machine, that holds only if the file is not `is_recent`.
    pub(super) revision: [i64; 2],
    pub(super) is_recent: bool,
    pub(super) nlink: u64,
}

impl Source {
    /// `weft:/path` is in the cluster, and anything else is local.
    pub fn parse(given: PathBuf) -> Result<Source> {
        match given.to_str().filter(|text| text.starts_with("weft:")) {
            // It sets a directory apart from an Iceberg table with its name.
            Some(text) if text.trim_end_matches('/').ends_with("/.") => {
                Ok(Source::Cluster(join(&path::normalize(text)?, ".")))
            }
            Some(text) => Ok(Source::Cluster(path::normalize(text)?)),
            None => Ok(Source::Local(given)),
        }
    }

    /// How messages name an entry.
    pub(crate) fn shown(&self, path: &str) -> String {
        match self {
            Source::Local(root) => below(root, path).display().to_string(),
            Source::Cluster(root) if path.is_empty() => format!("weft:{root}"),
            Source::Cluster(root) => format!("weft:{}", join(root, path)),
        }
    }

    /// One of its subdirectories, or itself for an empty path.
    pub(crate) fn below(&self, dir: &str) -> Source {
        match self {
            Source::Local(root) => Source::Local(below(root, dir)),
            Source::Cluster(root) if dir.is_empty() => Source::Cluster(root.clone()),
            Source::Cluster(root) => Source::Cluster(join(root, dir)),
        }
    }

    /// Follows symlinks.
    pub(super) async fn stat(&self, fs: &Fs, path: &str) -> Result<Stat> {
        match self {
            Source::Local(root) => {
                let path = below(root, path);
                blocking(move || Ok(Stat::local(&path.metadata().at(&path)?))).await
            }
            Source::Cluster(root) if path.is_empty() => Ok(Stat::cluster(&fs.metadata(root).await?)),
            Source::Cluster(root) => Ok(Stat::cluster(&fs.metadata(join(root, path)).await?)),
        }
    }

    /// As [`Source::stat`]; `None` if nothing is there.
    pub(crate) async fn find(&self, fs: &Fs, path: &str) -> Result<Option<Stat>> {
        match self.stat(fs, path).await {
            Err(Error::Local { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => Ok(None),
            found => optional(found),
        }
    }

    /// At most `limit` entries.
    pub(super) async fn read_dir(&self, fs: &Fs, dir: &str, limit: usize) -> Result<Vec<(OsString, Stat)>> {
        match self {
            Source::Local(root) => {
                let dir = below(root, dir);
                blocking(move || read_local_dir(&dir, limit)).await
            }
            Source::Cluster(root) => {
                let mut entries = fs.read_dir(join(root, dir)).await?;
                let mut found = Vec::new();
                while found.len() < limit
                    && let Some(entry) = entries.try_next().await?
                {
                    let name = OsStr::from_bytes(entry.name().as_bytes());
                    found.push((name.into(), Stat::cluster(&entry.metadata().await?)));
                }
                Ok(found)
            }
        }
    }

    pub(super) async fn read_link(&self, fs: &Fs, path: &str) -> Result<PathBuf> {
        match self {
            Source::Local(root) => root.join(path).read_link().at(root.join(path)),
            Source::Cluster(root) => Ok(fs.read_link(join(root, path)).await?),
        }
    }

    pub(super) async fn has_xattr(&self, fs: &Fs, path: &str, name: &'static str) -> Result<bool> {
        match self {
            Source::Local(root) => {
                let path = below(root, path);
                let ask = move || match rustix::fs::getxattr(&path, name, &mut [0u8; 0]) {
                    Err(Errno::NODATA | Errno::NOTSUP) => Ok(false),
                    found => found.map(|_| true).map_err(std::io::Error::from).at(&path),
                };
                blocking(ask).await
            }
            Source::Cluster(root) => {
                let dir = fs.locate(join(root, path)).await?;
                let names = dir.volume.list_xattr(fs.cred(), dir.found.ino).await.at(self.shown(path))?;
                Ok(names.iter().any(|each| each == name.as_bytes()))
            }
        }
    }

    /// A text file, however it was saved.
    pub(crate) async fn read_text(&self, fs: &Fs, path: &str) -> Result<String> {
        let invalid = |why: String| Error::Invalid(format!("{}: {why}", self.shown(path)));
        if self.stat(fs, path).await?.size > MAX_TEXT_BYTES {
            return Err(invalid(format!("it is larger than {} MiB", MAX_TEXT_BYTES >> 20)));
        }

        let bytes = match self {
            Source::Local(root) => tokio::fs::read(root.join(path)).await.at(root.join(path))?.into(),
            Source::Cluster(root) => fs.read(join(root, path)).await?,
        };
        decode_text(&bytes).map_err(invalid)
    }
}

impl Stat {
    fn local(found: &Metadata) -> Stat {
        let kind = match found.file_type() {
            kind if kind.is_file() => Kind::File,
            kind if kind.is_dir() => Kind::Directory,
            kind if kind.is_symlink() => Kind::Symlink,
            kind if kind.is_socket() => Kind::Socket,
            kind if kind.is_fifo() => Kind::Fifo,
            _ => Kind::CharDevice,
        };
        let nanos = |secs: i64, nanos: i64| secs.wrapping_mul(1_000_000_000).wrapping_add(nanos);
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64);

        Stat {
            kind,
            size: found.len(),
            modified: Timestamp { secs: found.mtime(), nanos: found.mtime_nsec() as u32 },
            mode: found.mode(),
            id: (found.dev(), found.ino()),
            revision: [nanos(found.mtime(), found.mtime_nsec()), nanos(found.ctime(), found.ctime_nsec())],
            is_recent: now_s.saturating_sub(found.ctime()) < RECENT.as_secs() as i64,
            nlink: found.nlink(),
        }
    }

    fn cluster(attr: &Attr) -> Stat {
        Stat {
            kind: attr.kind,
            size: attr.size,
            modified: attr.mtime,
            mode: attr.mode.into(),
            id: (attr.volume.0, attr.ino.0),
            revision: [attr.ino.0 as i64, attr.version as i64],
            is_recent: false,
            nlink: attr.nlink.into(),
        }
    }
}

fn below(root: &Path, path: &str) -> PathBuf {
    if path.is_empty() { root.into() } else { root.join(path) }
}

fn read_local_dir(dir: &Path, limit: usize) -> Result<Vec<(OsString, Stat)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).at(dir)?.take(limit) {
        let entry = entry.at(dir)?;
        match entry.metadata() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            stat => found.push((entry.file_name(), Stat::local(&stat.at(entry.path())?))),
        }
    }
    Ok(found)
}
