//! Files by path, in the manner of `tokio::fs`.
//!
//! An [`Fs`] is a view of the cluster's namespace on behalf of one user. Paths start at its root, with or without a
//! leading `/`. They follow symlinks and junctions, and `.snapshot/NAME` in the root of a volume leads to a snapshot.
//!
//! Once a rollback or a promotion has returned, every call goes to the new volume. Open files stay in theirs.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use futures::TryStreamExt;
//! use weft_client::fs::Fs;
//!
//! let fs = Fs::connect().await?;
//! fs.create_dir_all("/projects/churn").await?;
//! let project = fs.confine("/projects/churn").await?;
//! project.write("notes.md", "# Churn").await?;
//! project.copy("notes.md", "notes.bak").await?;
//! let mut entries = project.walk("/");
//! while let Some(entry) = entries.try_next().await? {
//!     println!("{}", entry.path().display());
//! }
//! # Ok(()) }
//! ```

mod compare;
mod copy;
mod dir;
mod error;
mod file;
mod open;
mod resolve;
mod restore;
mod streams;
mod walk;

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use weft_core::entry::Cred;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::{RenameMode, SetAttr};
use weft_core::refusal::Refusal;

use crate::client::Client;
use crate::connect::{ConnectError, Connector, process_cred};
use crate::path::Resolved;
pub use copy::CopyMode;
pub use dir::{DirEntry, Entries};
use error::at;
pub use error::{Error, Result};
pub use file::File;
pub use open::OpenOptions;
pub use restore::{RestoreOptions, Restored};
pub use walk::WalkOptions;

/// Bytes read or written per call to the layer below.
const STEP: usize = 1 << 20;

/// The namespace of a cluster, or a directory of it, as one user sees it. Cloning is cheap.
#[derive(Clone)]
pub struct Fs {
    client: Client,
    cred: Cred,
    /// The directory that paths cannot leave. `None`: the whole namespace.
    confined: Option<Arc<Resolved>>,
    /// Whether calls go on in the new volume after a rollback or a promotion.
    follows: bool,
}

impl Fs {
    /// Connects as the `weft` command does ([`Connector::from_env`]), with this process's user, groups and umask.
    pub async fn connect() -> Result<Fs, ConnectError> {
        Ok(Fs::new(Connector::from_env()?.connect().await?, process_cred()))
    }

    /// The whole namespace, on behalf of `cred`. New files get mode 666 and new directories 777, less `cred.umask`.
    /// With a credential from `weft login`, the person's ids take the place of those in `cred`.
    pub fn new(client: Client, cred: Cred) -> Fs {
        let mapped = client.federated_ids().and_then(|_| client.effective_cred(&cred).ok());
        let cred = mapped.unwrap_or(cred);
        Fs { client, cred, confined: None, follows: true }
    }

    /// A view whose root is the directory at `path`, as with `chroot`.
    ///
    /// `..` in the root is the root, and absolute symlink targets start there. Junctions are listed, but entering one
    /// fails with EXDEV. The view follows the directory if it is renamed, and into the new volume after a rollback or
    /// a promotion. If it is the root of a volume, that volume's snapshots are inside it, at `.snapshot`.
    pub async fn confine(&self, path: impl AsRef<Path>) -> Result<Fs> {
        let path = path.as_ref();
        let root = self.resolve_dir(path).await.map_err(at(path))?;
        Ok(Fs { confined: Some(Arc::new(root)), ..self.clone() })
    }

    /// A view that is [confined](Fs::confine) to a volume, which needs no junction.
    pub async fn of_volume(client: Client, cred: Cred, name: &str) -> crate::Result<Fs> {
        let fs = Fs::new(client, cred);
        let root = fs.client.root_of(&fs.cred, fs.client.volume(name).await?).await?;
        Ok(Fs { confined: Some(Arc::new(root)), ..fs })
    }

    /// Keeps a [confined](Fs::confine) view in its volume, for a caller that carries inode numbers from one call to the
    /// next. After a rollback or a promotion it still reads that volume, and changes fail with
    /// [`Reason::Replaced`](crate::Reason), as do those through the handles that it locates.
    #[must_use]
    pub fn stay_in_volume(self) -> Fs {
        Fs { follows: self.confined.is_none(), ..self }
    }

    /// The same view on a new connection, with the same options and credential. It is the way on for a client whose
    /// session has ended after [`Client::forbid_new_sessions`]. Each of the two clients must be closed.
    pub async fn reconnect(&self) -> crate::Result<Fs> {
        let shared = &self.client.shared;
        let client = Client::connect(shared.options.clone(), shared.parts.clone()).await?;

        let confined = self.confined.as_deref().map(|root| {
            let volume = crate::Volume { client: client.clone(), ..root.volume.clone() };
            Arc::new(Resolved { volume, found: root.found.clone() })
        });
        Ok(Fs { client, confined, ..self.clone() })
    }

    /// The client, for snapshots, volumes and the API by inode number. [`Client::close`] ends its sessions.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The user on whose behalf calls are made.
    pub fn cred(&self) -> &Cred {
        &self.cred
    }

    /// The volume and inode at a path, for the API by inode number. Follows symlinks. The handle stays with its volume
    /// through a rollback or a promotion.
    pub async fn locate(&self, path: impl AsRef<Path>) -> Result<Resolved> {
        let path = path.as_ref();
        self.resolve(path, true).await.map(|found| self.hand_out(found)).map_err(at(path))
    }

    /// As [`Fs::locate`], for a caller that writes on behalf of the path. Once a rollback or a promotion has put
    /// another volume there, changes through the handle fail with [`Reason::Replaced`](crate::Reason).
    pub async fn locate_fenced(&self, path: impl AsRef<Path>) -> Result<Resolved> {
        let path = path.as_ref();
        self.resolve(path, true).await.map_err(at(path))
    }

    /// As [`Fs::locate`], but finds a symlink itself.
    pub async fn locate_symlink(&self, path: impl AsRef<Path>) -> Result<Resolved> {
        let path = path.as_ref();
        self.resolve(path, false).await.map(|found| self.hand_out(found)).map_err(at(path))
    }

    /// The attributes of a file or directory. Follows symlinks.
    pub async fn metadata(&self, path: impl AsRef<Path>) -> Result<Attr> {
        let path = path.as_ref();
        Ok(self.resolve(path, true).await.map_err(at(path))?.found)
    }

    /// As [`Fs::metadata`], but describes a symlink itself.
    pub async fn symlink_metadata(&self, path: impl AsRef<Path>) -> Result<Attr> {
        let path = path.as_ref();
        Ok(self.resolve(path, false).await.map_err(at(path))?.found)
    }

    /// Whether the path leads to something. A dangling symlink does not.
    pub async fn try_exists(&self, path: impl AsRef<Path>) -> Result<bool> {
        match self.metadata(path).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sets the mode, owner or times. Follows symlinks.
    pub async fn set_metadata(&self, path: impl AsRef<Path>, set: SetAttr) -> Result<Attr> {
        let path = path.as_ref();
        self.following(|| self.setattr_once(path, true, set.clone())).await
    }

    /// As [`Fs::set_metadata`], but changes a symlink itself.
    pub async fn set_symlink_metadata(&self, path: impl AsRef<Path>, set: SetAttr) -> Result<Attr> {
        let path = path.as_ref();
        self.following(|| self.setattr_once(path, false, set.clone())).await
    }

    async fn setattr_once(&self, path: &Path, follow_last: bool, set: SetAttr) -> Result<Attr> {
        let inode = self.resolve(path, follow_last).await.map_err(at(path))?;
        inode.volume.setattr(&self.cred, inode.found.ino, set).await.map_err(at(path))
    }

    /// Reads a whole file into memory. Use [`Fs::open`] for a file that may be large.
    pub async fn read(&self, path: impl AsRef<Path>) -> Result<Bytes> {
        let mut file = self.open(path).await?;
        let mut content = BytesMut::new();
        loop {
            let piece = file.read_at(content.len() as u64, STEP).await?;
            content.extend_from_slice(&piece);
            if piece.len() < STEP {
                return Ok(content.freeze());
            }
        }
    }

    /// Creates or replaces a file atomically, as [`Fs::create_atomic`] does. It is durable when this returns.
    pub async fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> Result<()> {
        let mut file = self.create_atomic(path).await?;
        for (index, piece) in content.as_ref().chunks(STEP).enumerate() {
            file.write_at((index * STEP) as u64, Bytes::copy_from_slice(piece)).await?;
        }
        file.close().await
    }

    /// Creates a symlink at `path` that points to `target`.
    pub async fn symlink(&self, target: impl AsRef<Path>, path: impl AsRef<Path>) -> Result<()> {
        let target = Bytes::copy_from_slice(bytes_of(target.as_ref()));
        let path = path.as_ref();
        self.following(|| self.symlink_once(target.clone(), path)).await
    }

    async fn symlink_once(&self, target: Bytes, path: &Path) -> Result<()> {
        let entry = self.resolve_parent(path).await.map_err(at(path))?;
        entry.volume.symlink(&self.cred, entry.parent, entry.name, target).await.map(drop).map_err(at(path))
    }

    /// The target of a symlink.
    pub async fn read_link(&self, path: impl AsRef<Path>) -> Result<PathBuf> {
        let path = path.as_ref();
        let link = self.resolve(path, false).await.map_err(at(path))?;
        let target = link.volume.readlink(&self.cred, link.found.ino).await.map_err(at(path))?;
        Ok(path_of(&target))
    }

    /// Renames atomically, replacing `to` if it exists. Fails with EXDEV between volumes.
    pub async fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        self.rename_with(from, to, RenameMode::Replace).await
    }

    /// As [`Fs::rename`], with the modes of `renameat2`.
    pub async fn rename_with(&self, from: impl AsRef<Path>, to: impl AsRef<Path>, mode: RenameMode) -> Result<()> {
        let from = from.as_ref();
        let to = to.as_ref();
        self.following(|| self.rename_once(from, to, mode)).await
    }

    async fn rename_once(&self, from: &Path, to: &Path, mode: RenameMode) -> Result<()> {
        let old = self.resolve_parent(from).await.map_err(at(from))?;
        let new = self.resolve_parent(to).await.map_err(at(to))?;

        if has_trailing_slash(from) || has_trailing_slash(to) {
            self.require_directory(&old).await.map_err(at(from))?;
        }
        if !old.volume.is_same(&new.volume) {
            old.volume.check_slot().map_err(at(from))?;
            return Err(at(from)(Refusal::CrossVolume));
        }

        let renamed = old.volume.rename(&self.cred, old.parent, old.name, new.parent, new.name, mode).await;
        renamed.map(drop).map_err(at(from))
    }

    /// Removes a file or symlink.
    pub async fn remove_file(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref();
        self.following(|| self.remove_file_once(path)).await
    }

    async fn remove_file_once(&self, path: &Path) -> Result<()> {
        let entry = self.resolve_parent(path).await.map_err(at(path))?;
        if has_trailing_slash(path) {
            self.require_directory(&entry).await.map_err(at(path))?;
        }
        entry.volume.unlink(&self.cred, entry.parent, entry.name).await.map(drop).map_err(at(path))
    }
}

fn bytes_of(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

fn path_of(bytes: &[u8]) -> PathBuf {
    OsString::from_vec(bytes.to_vec()).into()
}

/// A trailing slash means that only a directory may have this path.
fn has_trailing_slash(path: &Path) -> bool {
    bytes_of(path).ends_with(b"/")
}

fn is_dir(attr: &Attr) -> bool {
    attr.kind == Kind::Directory
}
