//! Opening and creating files.

use std::path::{Path, PathBuf};

use futures::future::BoxFuture;
use weft_core::ids::Ino;
use weft_core::name::Name;
use weft_core::namespace::op::{RenameMode, SetAttr};
use weft_core::refusal::{Reason, Refusal};

use super::error::at;
use super::{File, Fs, Result, has_trailing_slash};
use crate::path::ResolvedParent;

const DEFAULT_MODE: u16 = 0o666;
/// The `W_OK` of access(2).
const WRITE_ACCESS: u8 = 2;

/// How [`Fs::open_with`] opens a file. The options mean what they do in [`std::fs::OpenOptions`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct OpenOptions {
    read: bool,
    write: bool,
    append: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
    mode: Option<u16>,
}

impl OpenOptions {
    /// All options off.
    pub fn new() -> OpenOptions {
        OpenOptions::default()
    }

    /// Allows reading.
    pub fn read(self, read: bool) -> OpenOptions {
        OpenOptions { read, ..self }
    }

    /// Allows writing.
    pub fn write(self, write: bool) -> OpenOptions {
        OpenOptions { write, ..self }
    }

    /// Writes at the end of the file. Writes of up to 1 MiB are not interleaved with those of other clients.
    pub fn append(self, append: bool) -> OpenOptions {
        OpenOptions { append, ..self }
    }

    /// Empties an existing file.
    pub fn truncate(self, truncate: bool) -> OpenOptions {
        OpenOptions { truncate, ..self }
    }

    /// Creates the file if it is missing.
    pub fn create(self, create: bool) -> OpenOptions {
        OpenOptions { create, ..self }
    }

    /// Creates the file, and fails with EEXIST if the name exists.
    pub fn create_new(self, create_new: bool) -> OpenOptions {
        OpenOptions { create_new, ..self }
    }

    /// The mode of a new file, before the umask. The default is 666.
    pub fn mode(self, mode: u16) -> OpenOptions {
        OpenOptions { mode: Some(mode), ..self }
    }

    fn writes(self) -> bool {
        self.write || self.append
    }

    fn check(self) -> Result<(), Refusal> {
        let why = match self {
            _ if self.writes() => return Ok(()),
            _ if self.create || self.create_new || self.truncate => "creating or truncating needs `write` or `append`",
            _ if !self.read => "a file must be opened for reading, writing or appending",
            _ => return Ok(()),
        };
        Err(Refusal::Invalid { why: why.into() })
    }
}

impl Fs {
    /// Opens a file for reading.
    pub async fn open(&self, path: impl AsRef<Path>) -> Result<File> {
        self.open_with(path, OpenOptions::new().read(true)).await
    }

    /// Opens a file for writing, and creates or empties it. Readers may see it partly written.
    pub async fn create(&self, path: impl AsRef<Path>) -> Result<File> {
        self.open_with(path, OpenOptions::new().write(true).create(true).truncate(true)).await
    }

    /// Opens a file with options.
    pub async fn open_with(&self, path: impl AsRef<Path>, options: OpenOptions) -> Result<File> {
        let path = path.as_ref();
        self.following(|| self.open_once(path, options)).await
    }

    async fn open_once(&self, path: &Path, options: OpenOptions) -> Result<File> {
        let inner = self.open_inode(path, options).await.map_err(at(path))?;
        Ok(File::new(inner, path, options.append, None))
    }

    fn open_inode<'a>(&'a self, path: &'a Path, options: OpenOptions) -> BoxFuture<'a, crate::Result<crate::File>> {
        Box::pin(async move {
            options.check()?;

            let cred = &self.cred;
            let mode = options.mode.unwrap_or(DEFAULT_MODE);
            let (volume, existing) = if options.create_new && !has_trailing_slash(path) {
                let entry = self.resolve_parent(path).await?;
                return Ok(entry.volume.create_file(cred, entry.parent, entry.name, mode, true).await?.0);
            } else if options.create || options.create_new {
                match self.resolve_for_write(path).await? {
                    (entry, Some(existing)) => (entry.volume, existing),
                    (entry, None) => match entry.volume.create_file(cred, entry.parent, entry.name, mode, false).await?
                    {
                        (file, _, true) => return Ok(file),
                        // Another client created it first.
                        (_, existing, false) => (entry.volume, existing),
                    },
                }
            } else {
                let inode = self.resolve(path, true).await?;
                (inode.volume, inode.found)
            };

            let file = volume.open(cred, existing.ino, options.read, options.writes()).await?;
            if options.truncate {
                file.truncate(0).await?;
            }
            Ok(file)
        })
    }

    /// Creates a file that appears at `path`, complete, when [`File::close`] or `shutdown` returns. Until then readers
    /// see the previous file, if any. Dropping it, or a crash, leaves `path` as it was.
    ///
    /// The file is a new inode. It takes the mode of a file that it replaces, but not its owner, extended attributes
    /// or other hard links. Replacing needs write permission on the file and on its directory.
    ///
    /// If a rollback or a promotion comes before the close, the file appears at `path` in the new volume. If that lacks
    /// its directory, the close fails with [`Reason::Replaced`].
    pub async fn create_atomic(&self, path: impl AsRef<Path>) -> Result<File> {
        let path = path.as_ref();
        self.following(|| self.create_atomic_once(path, true)).await
    }

    /// As [`Fs::create_atomic`], but fails with EEXIST if the name exists, now or when the file is closed.
    pub async fn create_atomic_new(&self, path: impl AsRef<Path>) -> Result<File> {
        let path = path.as_ref();
        self.following(|| self.create_atomic_once(path, false)).await
    }

    async fn create_atomic_once(&self, path: &Path, replace: bool) -> Result<File> {
        let (inner, destination) = self.create_unnamed(path, replace).await.map_err(at(path))?;
        Ok(File::new(inner, path, false, Some(destination)))
    }

    fn create_unnamed<'a>(
        &'a self,
        path: &'a Path,
        replace: bool,
    ) -> BoxFuture<'a, crate::Result<(crate::File, Destination)>> {
        Box::pin(async move {
            let (entry, replaced) = self.resolve_for_write(path).await?;
            match &replaced {
                Some(existing) if !replace => return Err(Refusal::Exists { ino: existing.ino }.into()),
                Some(replaced) => entry.volume.access(&self.cred, replaced.ino, WRITE_ACCESS).await?,
                None => {}
            }

            let (inner, _) = entry.volume.create_tmpfile(&self.cred, entry.parent, DEFAULT_MODE).await?;
            if let Some(replaced) = replaced {
                inner.setattr(&self.cred, SetAttr { mode: Some(replaced.mode & 0o777), ..SetAttr::default() }).await?;
            }
            Ok((inner, Destination { fs: self.clone(), path: path.to_path_buf(), entry, replace }))
        })
    }
}

/// Where an atomic file appears when it is closed.
pub(super) struct Destination {
    fs: Fs,
    path: PathBuf,
    entry: ResolvedParent,
    replace: bool,
}

impl Destination {
    /// Gives a closed, unlinked file its name. If its volume has been replaced, a copy gets the name in the new one.
    pub(super) fn publish(self, file: crate::File) -> BoxFuture<'static, crate::Result<()>> {
        Box::pin(async move {
            let mut published = self.fs.link_unnamed(file.ino(), self.entry.clone(), self.replace).await;
            while self.fs.follows && published.as_ref().is_err_and(|error| error.reason() == Reason::Replaced) {
                match self.publish_copy(&file).await {
                    // The new volume lacks the directory. A caller that starts again makes it again.
                    Err(error) if error.refusal() == Some(&Refusal::NoEntry) => break,
                    copied => published = copied,
                }
            }
            published
        })
    }

    async fn publish_copy(&self, file: &crate::File) -> crate::Result<()> {
        let (copy, destination) = self.fs.create_unnamed(&self.path, self.replace).await?;
        self.fs.duplicate(file, &copy, &self.path).await?;
        self.fs.link_unnamed(copy.ino(), destination.entry, self.replace).await
    }
}

impl Fs {
    /// Links an unlinked file at `entry`.
    pub(super) async fn link_unnamed(&self, ino: Ino, entry: ResolvedParent, replace: bool) -> crate::Result<()> {
        let cred = &self.cred;
        let ResolvedParent { volume, parent, name } = entry;
        match volume.link(cred, ino, parent, name.clone()).await {
            Err(error) if replace && matches!(error.refusal(), Some(Refusal::Exists { .. })) => {}
            linked => return linked.map(drop),
        }

        // `link` cannot replace, so go through a temporary name. A crash between the two steps leaves that name behind.
        let temporary = Name::parse(format!(".weft-write-{:016x}", self.client.shared.parts.dice.roll()).into_bytes())?;
        volume.link(cred, ino, parent, temporary.clone()).await?;

        let renamed = volume.rename(cred, parent, temporary.clone(), parent, name, RenameMode::Replace).await;
        if renamed.is_err()
            && let Err(error) = volume.unfenced().unlink(cred, parent, temporary.clone()).await
        {
            tracing::warn!(%temporary, %error, "cannot remove a temporary file");
        }
        renamed.map(drop)
    }
}
