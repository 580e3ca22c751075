//! What to publish, and the listing of a tree on this machine or in the cluster.

use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use futures::TryStreamExt;
use weft_client::fs::Fs;
use weft_client::{Attr, Ino, Kind, VolumeId};

use super::tree::MAX_ENTRIES;
use super::{Content, Entry, MANIFEST};
use crate::error::{At, Error, Result, blocking};
use crate::path;

/// A file or directory to publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// On this machine.
    Local(PathBuf),
    /// In the cluster. Within a volume, the release shares its chunks.
    Cluster(String),
}

impl Source {
    /// `weft:/path` is in the cluster, and anything else is local.
    pub fn parse(given: PathBuf) -> Result<Source> {
        match given.to_str().filter(|text| text.starts_with("weft:")) {
            Some(text) => Ok(Source::Cluster(path::normalize(text)?)),
            None => Ok(Source::Local(given)),
        }
    }
}

/// The entries of a source, sorted, without their hashes and without a manifest.
pub(super) struct Listing {
    /// The directory that the paths are relative to.
    pub(super) root: Source,
    pub(super) entries: Vec<Entry>,
    /// In the cluster, the inodes whose policies govern the entries.
    pub(super) origins: Vec<(VolumeId, Ino)>,
}

impl Listing {
    /// A source that is a single file is listed together with those of its `companions` that exist beside it.
    pub(super) async fn of(fs: &Fs, source: &Source, companions: &'static [&'static str]) -> Result<Listing> {
        let mut listing = match source.clone() {
            Source::Local(path) => blocking(move || list_local(&path, companions)).await?,
            Source::Cluster(path) => list_cluster(fs, &path, companions).await?,
        };
        listing.entries.retain(|entry| entry.path != MANIFEST);
        listing.entries.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(listing)
    }

    fn add(&mut self, path: &Path, root: &Path, content: Content) -> Result<()> {
        if self.entries.len() > MAX_ENTRIES {
            let root = root.display();
            return Err(Error::Invalid(format!("{root} has more than {MAX_ENTRIES} entries: pack them into archives")));
        }
        self.entries.push(Entry { path: text(path.strip_prefix(root).unwrap_or(path), path)?, content });
        Ok(())
    }
}

fn list_local(source: &Path, companions: &[&str]) -> Result<Listing> {
    if !std::fs::metadata(source).at(source)?.is_dir() {
        let root = source.parent().unwrap_or(source);
        let mut listing = Listing { root: Source::Local(root.into()), entries: Vec::new(), origins: Vec::new() };
        let beside = companions.iter().map(|name| root.join(name)).filter(|path| path.is_file());
        for path in beside.chain([source.into()]) {
            listing.add(&path, root, local_content(&path, &std::fs::metadata(&path).at(&path)?)?)?;
        }
        return Ok(listing);
    }
    let mut listing = Listing { root: Source::Local(source.into()), entries: Vec::new(), origins: Vec::new() };
    let mut dirs = vec![source.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).at(&dir)? {
            let path = entry.at(&dir)?.path();
            let found = path.symlink_metadata().at(&path)?;
            listing.add(&path, source, local_content(&path, &found)?)?;
            dirs.extend(found.is_dir().then_some(path));
        }
    }
    Ok(listing)
}

fn local_content(path: &Path, found: &Metadata) -> Result<Content> {
    match found.file_type() {
        kind if kind.is_file() => Ok(file(found.len(), found.mode())),
        kind if kind.is_dir() => Ok(Content::Directory),
        kind if kind.is_symlink() => Ok(Content::Symlink { target: text(&path.read_link().at(path)?, path)? }),
        kind if kind.is_socket() => Err(special(path, Kind::Socket)),
        kind if kind.is_fifo() => Err(special(path, Kind::Fifo)),
        _ => Err(special(path, Kind::CharDevice)),
    }
}

async fn list_cluster(fs: &Fs, source: &str, companions: &[&str]) -> Result<Listing> {
    let content = |path: &Path, attr: Attr| match attr.kind {
        Kind::File => Ok(file(attr.size, attr.mode.into())),
        Kind::Directory => Ok(Content::Directory),
        kind => Err(special(path, kind)),
    };
    let top = fs.metadata(source).await?;
    if top.kind != Kind::Directory {
        let root = path::join(path::split(source).0, "");
        let mut listing = Listing { root: Source::Cluster(root.clone()), entries: Vec::new(), origins: Vec::new() };
        for path in companions.iter().map(|name| path::join(&root, name)).chain([source.into()]) {
            if fs.try_exists(&path).await? {
                let attr = fs.metadata(&path).await?;
                listing.origins.push((attr.volume, attr.ino));
                listing.add(path.as_ref(), root.as_ref(), content(path.as_ref(), attr)?)?;
            }
        }
        return Ok(listing);
    }
    // An alias in the path may move while the files are copied.
    let root = path::canonicalize(fs, source).await?;
    let mut listing = Listing { root: Source::Cluster(root.clone()), entries: Vec::new(), origins: Vec::new() };
    listing.origins.push((top.volume, top.ino));
    let mut walk = fs.walk(&root);
    while let Some(entry) = walk.try_next().await? {
        let found = match entry.kind() {
            Kind::Symlink => Content::Symlink { target: text(&entry.read_link().await?, entry.path())? },
            _ => {
                let attr = entry.metadata().await?;
                listing.origins.extend((attr.kind == Kind::Directory).then_some((attr.volume, attr.ino)));
                content(entry.path(), attr)?
            }
        };
        listing.add(entry.path(), root.as_ref(), found)?;
    }
    Ok(listing)
}

fn file(size: u64, mode: u32) -> Content {
    Content::File { size, sha256: String::new(), executable: mode & 0o100 != 0 }
}

fn text(name: &Path, of: &Path) -> Result<String> {
    let text = name.to_str().map(String::from);
    text.ok_or_else(|| Error::Invalid(format!("{}: names in a release must be UTF-8: rename it", of.display())))
}

fn special(path: &Path, kind: Kind) -> Error {
    let kind = match kind {
        Kind::Socket => "socket",
        Kind::Fifo => "named pipe",
        _ => "device",
    };
    Error::Invalid(format!("{} is a {kind}: a release holds only files, directories and symlinks", path.display()))
}
