//! Creating, listing and removing directories.

use std::path::{Path, PathBuf};

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use weft_core::ids::Ino;
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Dirent, Kind, SlotRef};
use weft_core::namespace::query::{Found, ListedEntry};
use weft_core::refusal::Refusal;

use super::error::at;
use super::{Fs, Result, WalkOptions, path_of};
use crate::path::{Junctions, Resolved};
use crate::volume::Volume;

/// Entries fetched per request.
const PAGE: u32 = 1024;
const DEFAULT_MODE: u16 = 0o777;

/// A stream of directory entries, fetched a page at a time.
pub type Entries = BoxStream<'static, Result<DirEntry>>;

/// An entry of a directory. Its methods act on the listed inode, so they resolve no path again.
#[derive(Clone)]
pub struct DirEntry {
    fs: Fs,
    volume: Volume,
    parent: Ino,
    path: PathBuf,
    listed: ListedEntry,
}

impl DirEntry {
    /// The path that was listed, joined with the entry's name.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The last component of the path.
    pub fn name(&self) -> &Name {
        &self.listed.name
    }

    /// The type of the entry. Symlinks are not followed, and a junction is a directory.
    pub fn kind(&self) -> Kind {
        match self.listed.dirent {
            Dirent::Inode { kind, .. } => kind,
            Dirent::Junction(_) => Kind::Directory,
        }
    }

    /// Whether the entry leads to the root of another volume.
    pub fn is_junction(&self) -> bool {
        matches!(self.listed.dirent, Dirent::Junction(_))
    }

    /// The attributes at the time of listing. Symlinks are not followed. Costs a request only for a junction.
    pub async fn metadata(&self) -> Result<Attr> {
        if let Some(attr) = &self.listed.attr {
            return Ok(attr.clone());
        }
        Ok(self.locate().await?.found)
    }

    /// The volume and the attributes, for the API by inode number. Costs a request as [`DirEntry::metadata`] does.
    pub async fn locate(&self) -> Result<Resolved> {
        if let Dirent::Junction(slot) = self.listed.dirent {
            return Ok(self.fs.hand_out(self.cross(slot).await?));
        }

        let (volume, ino) = self.inode().await?;
        let found = match self.listed.attr.as_ref().filter(|attr| attr.ino == ino && volume.is_same(&self.volume)) {
            Some(attr) => attr.clone(),
            None => volume.getattr(&self.fs.cred, ino).await.map_err(at(&self.path))?,
        };
        Ok(self.fs.hand_out(Resolved { volume, found }))
    }

    /// The target, if the entry is a symlink.
    pub async fn read_link(&self) -> Result<PathBuf> {
        let (volume, ino) = self.inode().await?;
        Ok(path_of(&volume.readlink(&self.fs.cred, ino).await.map_err(at(&self.path))?))
    }

    /// Removes the entry, which must be empty if it is a directory. Succeeds if it is already gone.
    pub async fn remove(&self) -> Result<()> {
        let cred = &self.fs.cred;
        let name = self.listed.name.clone();
        let removed = match self.kind() {
            Kind::Directory => self.volume.rmdir(cred, self.parent, name).await,
            _ => self.volume.unlink(cred, self.parent, name).await,
        };
        match removed {
            Err(error) if error.refusal() != Some(&Refusal::NoEntry) => Err(at(&self.path)(error)),
            _ => Ok(()),
        }
    }

    pub(super) async fn inode(&self) -> Result<(Volume, Ino)> {
        match self.listed.dirent {
            // The entries of `.snapshot` are the roots of the snapshots.
            Dirent::Inode { ino, .. } if self.volume.is_snapshot_dir() => {
                let snapshot = self.volume.lookup_virtual(&self.fs.cred, self.parent, self.name()).await;
                Ok(snapshot.map_err(at(&self.path))?.map_or((self.volume.clone(), ino), |volume| (volume, Ino::ROOT)))
            }
            Dirent::Inode { ino, .. } => Ok((self.volume.clone(), ino)),
            Dirent::Junction(slot) => Ok((self.cross(slot).await?.volume, Ino::ROOT)),
        }
    }

    async fn cross(&self, slot: SlotRef) -> Result<Resolved> {
        if self.fs.junctions() == Junctions::Refuse {
            return Err(at(&self.path)(Refusal::CrossVolume));
        }
        self.fs.client.cross_junction(&self.fs.cred, slot).await.map_err(at(&self.path))
    }
}

impl std::fmt::Debug for DirEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DirEntry").field("path", &self.path).field("kind", &self.kind()).finish_non_exhaustive()
    }
}

impl Fs {
    /// Lists a directory in byte order of the names, without `.` and `..`. The stream ends after an error.
    ///
    /// An entry that exists during the whole listing is returned exactly once.
    pub async fn read_dir(&self, path: impl AsRef<Path>) -> Result<Entries> {
        let path = path.as_ref();
        let dir = self.resolve_dir(path).await.map_err(at(path))?;
        Ok(self.list(dir.volume, dir.found.ino, path.to_path_buf()))
    }

    pub(super) fn list(&self, volume: Volume, dir: Ino, path: PathBuf) -> Entries {
        let fs = self.clone();
        // The state is the name to continue after, or `None` once the last page was fetched.
        let pages = stream::try_unfold(Some(None), move |cursor: Option<Option<Name>>| {
            let fs = fs.clone();
            let volume = volume.clone();
            let path = path.clone();
            async move {
                let Some(after) = cursor else { return Ok(None) };
                let page = volume.readdir(&fs.cred, dir, after, PAGE, true).await.map_err(at(&path))?;
                let next = page.entries.last().filter(|_| !page.end).map(|last| Some(last.name.clone()));

                let entries = page.entries.into_iter().map(move |listed| {
                    let path = path.join(path_of(listed.name.as_bytes()));
                    Ok(DirEntry { fs: fs.clone(), volume: volume.clone(), parent: dir, path, listed })
                });
                Result::Ok(Some((stream::iter(entries), next)))
            }
        });
        pages.try_flatten().boxed()
    }

    /// Creates a directory. Its parent must exist.
    pub async fn create_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        self.create_dir_with(path, DEFAULT_MODE).await
    }

    /// As [`Fs::create_dir`], with a mode. The umask applies.
    pub async fn create_dir_with(&self, path: impl AsRef<Path>, mode: u16) -> Result<()> {
        let path = path.as_ref();
        self.following(|| self.create_dir_once(path, mode)).await
    }

    async fn create_dir_once(&self, path: &Path, mode: u16) -> Result<()> {
        let entry = self.resolve_parent(path).await.map_err(at(path))?;
        entry.volume.mkdir(&self.cred, entry.parent, entry.name, mode).await.map(drop).map_err(at(path))
    }

    /// Creates a directory and its missing parents. Succeeds if it exists, also when another client creates it
    /// concurrently.
    ///
    /// It fails with ENOENT rather than recreate the path of a deleted volume that was guarded. The same holds for a
    /// volume that this client has used, and that another has deleted or detached, for as long as it can come back.
    pub async fn create_dir_all(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref();
        self.following(|| self.create_dir_all_once(path)).await
    }

    async fn create_dir_all_once(&self, path: &Path) -> Result<()> {
        let mut missing = Vec::new();
        for dir in path.ancestors() {
            match self.resolve_dir(dir).await {
                Ok(_) => break,
                Err(error) if error.refusal() == Some(&Refusal::NoEntry) => missing.push(dir),
                Err(error) => return Err(at(dir)(error)),
            }
        }
        for dir in missing.into_iter().rev() {
            if let Err(error) = self.create_missing_dir(dir.components().as_path()).await
                && self.resolve_dir(dir).await.is_err()
            {
                return Err(error);
            }
        }
        Ok(())
    }

    async fn create_missing_dir(&self, path: &Path) -> Result<()> {
        let entry = self.resolve_parent(path).await.map_err(at(path))?;
        let made = entry.volume.mkdir_implicit(&self.cred, entry.parent, entry.name, DEFAULT_MODE).await;
        made.map(drop).map_err(at(path))
    }

    /// Removes an empty directory.
    pub async fn remove_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref();
        self.following(|| self.remove_dir_once(path)).await
    }

    async fn remove_dir_once(&self, path: &Path) -> Result<()> {
        let entry = self.resolve_parent(path).await.map_err(at(path))?;
        entry.volume.rmdir(&self.cred, entry.parent, entry.name).await.map(drop).map_err(at(path))
    }

    /// Removes a directory and everything below it, and stops at the first error.
    ///
    /// A symlink is removed, never followed. A junction fails with EBUSY, and its volume is untouched. A path that
    /// ends in `.` or `..`, and the root, fail with EINVAL. A rollback stops it, and what that restores stays.
    pub async fn remove_dir_all(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref();
        let entry = self.resolve_parent(path).await.map_err(at(path))?;

        match entry.volume.lookup(&self.cred, entry.parent, entry.name.clone()).await.map_err(at(path))? {
            Found::Inode(attr) if attr.kind == Kind::Directory => {
                let options = WalkOptions::default().contents_first(true).same_volume(true);
                let entries = self.walk_inode(entry.volume.clone(), attr.ino, path.to_path_buf(), options);
                entries.try_for_each(|entry| async move { entry.remove().await }).await?;
            }
            Found::Inode(attr) if attr.kind == Kind::Symlink => return self.remove_file(path).await,
            // `rmdir` has the right error for these.
            Found::Inode(_) | Found::Junction(_) => {}
        }

        entry.volume.rmdir(&self.cred, entry.parent, entry.name).await.map(drop).map_err(at(path))
    }
}
