//! A warehouse: a bucket, or a snapshot of one.

use weft_client::Kind;
use weft_client::fs::Fs;

use super::error::{Error, Result};
use super::files::Files;
use super::view::{snapshot_of, volume_root};
use crate::dir::Dir;
use crate::path::{components, join};

/// The namespaces and tables of a bucket, as one user sees them.
///
/// It stays with one volume: after a rollback or a promotion its changes fail, and it must be opened again.
#[derive(Clone)]
pub struct Warehouse {
    /// The whole namespace.
    pub(super) cluster: Fs,
    /// The bucket's path in that.
    pub(super) path: String,
    /// Confined to the bucket.
    pub(super) root: Dir,
    url: String,
}

impl Warehouse {
    /// Opens `BUCKET` or `BUCKET@SNAPSHOT`. The buckets are the directories in `buckets`.
    pub async fn open(fs: &Fs, buckets: &str, name: &str) -> Result<Warehouse> {
        let (bucket, snapshot) = name.split_once('@').map_or((name, None), |(bucket, at)| (bucket, Some(at)));
        let path = join(buckets, bucket);
        let missing = || {
            let remedy = "a warehouse is BUCKET or BUCKET@SNAPSHOT, and `weft volume create NAME` makes a bucket";
            Error::NoWarehouse(format!("there is no warehouse {name:?}: {remedy}"))
        };

        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
        if !bucket.starts_with(|first: char| first.is_ascii_alphanumeric()) || !bucket.chars().all(is_plain) {
            return Err(missing());
        }

        let open = async {
            if fs.symlink_metadata(&path).await?.kind != Kind::Directory {
                return Err(crate::Error::NotFound(String::new()));
            }
            let confined = match snapshot {
                Some(snapshot) => snapshot_of(fs, &path, snapshot).await?,
                None => fs.confine(&path).await?.stay_in_volume(),
            };
            Dir::open(&confined, "/").await
        };
        let root = match Box::pin(open).await {
            Err(error) if error.is_absent() => return Err(missing()),
            root => root?,
        };

        let url = snapshot.map_or(format!("s3://{bucket}"), |snapshot| format!("s3://{bucket}/.snapshot/{snapshot}"));
        Ok(Warehouse { cluster: fs.clone(), path, root, url })
    }

    /// For looking up names in a view that is confined already. Its URLs are only paths.
    pub(super) async fn within(confined: &Fs) -> crate::Result<Warehouse> {
        let root = Dir::open(confined, "/").await?;
        Ok(Warehouse { cluster: confined.clone(), path: String::new(), root, url: String::new() })
    }

    /// Opens the directory at `path`, whatever its name. Its URLs are those of the bucket `name`.
    pub(super) async fn at(fs: &Fs, path: &str, name: &str) -> crate::Result<Warehouse> {
        let root = Dir::open(&fs.confine(join(path, "")).await?.stay_in_volume(), "/").await?;
        Ok(Warehouse { cluster: fs.clone(), path: path.into(), root, url: format!("s3://{name}") })
    }

    /// The URL of a directory, by its path from the bucket.
    pub(super) fn url(&self, dir: &str) -> String {
        format!("{}{}", self.url, dir.trim_end_matches('/'))
    }

    pub(super) fn files(&self, dir: &Dir) -> Files {
        Files::in_bucket(&dir.fs, &dir.path, &self.url(&dir.path))
    }

    /// Follows neither symlinks nor junctions, which would give a table a second URL.
    pub(super) async fn directory(&self, path: &str) -> Result<Option<Dir>> {
        let mut dir = self.root.clone();
        for part in components(path) {
            let Some(below) = dir.subdirectory(part).await? else { return Ok(None) };
            dir = below;
        }
        Ok(Some(dir))
    }

    /// Creates a subdirectory unless it exists.
    pub(super) async fn make(&self, parent: &Dir, name: &str) -> Result<Dir> {
        if let Some(dir) = parent.subdirectory(name).await? {
            return Ok(dir);
        }

        let made = parent.make(name).await;
        if let Some(dir) = parent.subdirectory(name).await? {
            return Ok(dir);
        }
        match made {
            Err(error) if !error.is_absent() && error.refusal() != Some(&weft_client::Refusal::CrossVolume) => {
                Err(error.into())
            }
            _ => Err(Error::Exists(format!(
                "{} is a file, a link or another volume",
                self.url(&join(&parent.path, name))
            ))),
        }
    }

    /// The bucket's path from the root of its volume.
    pub(super) async fn path_in_volume(&self) -> crate::Result<&str> {
        Ok(&self.path[volume_root(&self.cluster, &self.path).await?.len()..])
    }

    pub(super) fn cluster_path(&self, dir: &Dir) -> String {
        format!("{}{}", self.path, dir.path)
    }
}
