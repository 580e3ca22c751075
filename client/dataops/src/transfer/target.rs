//! Where a transfer writes: a name or a directory on this machine or in the cluster.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use weft_client::fs::{self, Fs};
use weft_client::{Cred, Found, Ino, Kind, Name, Refusal, RenameMode, SetAttr, Volume, local_tree};

use super::data::Writer;
use super::source::Source;
use crate::error::{At, Result, optional};
use crate::random;

/// A name in a directory. It need not exist.
#[derive(Clone)]
pub(super) enum Target {
    Local(PathBuf),
    Cluster { volume: Volume, parent: Ino, name: Name, path: PathBuf },
}

/// A directory that exists.
#[derive(Clone)]
pub(super) enum Directory {
    Local(PathBuf),
    Cluster { volume: Volume, ino: Ino, path: PathBuf },
}

impl Directory {
    /// The directory in the cluster that `path` leads to, if the path ends in a slash and there is one.
    pub(super) async fn named_with_slash(fs: &Fs, path: &Path) -> Result<Option<Directory>> {
        if !path.as_os_str().as_bytes().ends_with(b"/") {
            return Ok(None);
        }

        let resolved =
            optional(fs.locate_fenced(path).await)?.filter(|resolved| resolved.found.kind == Kind::Directory);
        Ok(resolved.map(|dir| Directory::Cluster { volume: dir.volume, ino: dir.found.ino, path: path.into() }))
    }

    pub(super) fn entry(&self, name: &OsStr) -> Result<Target> {
        match self {
            Directory::Local(path) => Ok(Target::Local(path.join(name))),
            Directory::Cluster { volume, ino, path } => {
                let path = path.join(name);
                let name = Name::parse(name.as_bytes().to_vec()).map_err(|refusal| fs::Error::new(&path, refusal))?;
                Ok(Target::Cluster { volume: volume.clone(), parent: *ino, name, path })
            }
        }
    }

    pub(super) async fn set_attributes(&self, fs: &Fs, attributes: SetAttr) -> Result<()> {
        match self {
            Directory::Local(path) => local_tree::set_attributes(path, &attributes).at(path),
            Directory::Cluster { volume, ino, path } => {
                volume.setattr(fs.cred(), *ino, attributes).await.map(drop).at(path)
            }
        }
    }
}

impl Target {
    pub(super) async fn cluster(fs: &Fs, path: &Path) -> Result<Target> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else {
            return Err(fs::Error::new(path, Refusal::Invalid { why: "the path must end in a name".into() }).into());
        };

        let resolved = fs.locate_fenced(Path::new("/").join(parent)).await?;
        Directory::Cluster { volume: resolved.volume, ino: resolved.found.ino, path: parent.into() }.entry(name)
    }

    pub(super) fn path(&self) -> &Path {
        match self {
            Target::Local(path) | Target::Cluster { path, .. } => path,
        }
    }

    /// A hidden, random name in the same directory.
    pub(super) fn temporary(&self) -> Target {
        let verb = if matches!(self, Target::Local(_)) { "get" } else { "put" };
        let name = format!(".weft-{verb}-{:016x}", random::unique());
        let path = self.path().with_file_name(&name);

        match self {
            Target::Local(_) => Target::Local(path),
            Target::Cluster { volume, parent, .. } => {
                let name = Name::parse(name.into_bytes()).expect("a temporary name is valid");
                Target::Cluster { volume: volume.clone(), parent: *parent, name, path }
            }
        }
    }

    /// Creates a copy of the directory `source`, or accepts an existing directory. Also returns the attributes that it
    /// must get once it is filled.
    pub(super) async fn create_directory(
        &self,
        fs: &Fs,
        source: &Source,
        preserve: bool,
    ) -> Result<(Directory, Option<SetAttr>)> {
        let mode_only = |mode| SetAttr { mode: Some(mode), ..SetAttr::default() };
        let preserved = preserve.then(|| source.mode_and_times());

        let Target::Cluster { volume, parent, name, path } = self else {
            let path = self.path();
            local_tree::create_directory_like(path, source.local_mode).at(path)?;
            let attributes = SetAttr { mode: Some(source.local_mode), ..preserved.unwrap_or_default() };
            return Ok((Directory::Local(path.into()), Some(attributes)));
        };

        let (cred, mode) = creation(fs, source.mode, preserve);
        // Its owner can write to it until it is filled, whatever its final mode.
        let error = match volume.mkdir_implicit(&cred, *parent, name.clone(), mode | 0o700).await {
            Err(error) => error,
            Ok(attr) => {
                let restricted = (source.mode & 0o700 != 0o700).then(|| mode_only(attr.mode & (source.mode | !0o700)));
                let dir = Directory::Cluster { volume: volume.clone(), ino: attr.ino, path: path.clone() };
                return Ok((dir, preserved.or(restricted)));
            }
        };

        // A symlink to a directory does not count: copying through it would write outside the target.
        let existing = match volume.lookup(fs.cred(), *parent, name.clone()).await {
            Ok(Found::Inode(attr)) if attr.kind == Kind::Directory => {
                Directory::Cluster { volume: volume.clone(), ino: attr.ino, path: path.clone() }
            }
            Ok(Found::Junction(_)) => {
                Directory::Cluster { volume: fs.locate_fenced(path).await?.volume, ino: Ino::ROOT, path: path.clone() }
            }
            Ok(Found::Inode(_)) | Err(_) => return Err(fs::Error::new(path, error).into()),
        };
        Ok((existing, preserved))
    }

    /// Creates a new file. Errors name `shown`, because users do not know temporary names.
    pub(super) async fn create_file(&self, fs: &Fs, mode: u16, preserve: bool, shown: &Path) -> Result<Writer> {
        match self {
            Target::Local(path) => Writer::local(path, mode).at(shown),
            Target::Cluster { volume, parent, name, .. } => {
                let (cred, mode) = creation(fs, mode, preserve);
                let (file, ..) = volume.create_file(&cred, *parent, name.clone(), mode, true).await.at(shown)?;
                Ok(Writer::Cluster(file))
            }
        }
    }

    /// Creates a new symlink to `link`. Errors name `shown`.
    pub(super) async fn create_symlink(
        &self,
        fs: &Fs,
        link: &Path,
        times: Option<SetAttr>,
        shown: &Path,
    ) -> Result<()> {
        match self {
            Target::Local(path) => {
                std::os::unix::fs::symlink(link, path).at(shown)?;
                local_tree::set_attributes(path, &times.unwrap_or_default()).at(shown)
            }
            Target::Cluster { volume, parent, name, .. } => {
                let link = Bytes::copy_from_slice(link.as_os_str().as_bytes());
                let attr = volume.symlink(fs.cred(), *parent, name.clone(), link).await.at(shown)?;
                match times {
                    Some(times) => volume.setattr(fs.cred(), attr.ino, times).await.map(drop).at(shown),
                    None => Ok(()),
                }
            }
        }
    }

    /// Replaces this name with `temporary`, which [`Target::temporary`] made from it.
    pub(super) async fn replace_with(&self, fs: &Fs, temporary: &Target) -> Result<()> {
        match (self, temporary) {
            (Target::Cluster { volume, parent, name, path }, Target::Cluster { name: old, .. }) => {
                let renamed =
                    volume.rename(fs.cred(), *parent, old.clone(), *parent, name.clone(), RenameMode::Replace);
                renamed.await.map(drop).at(path)
            }
            _ => std::fs::rename(temporary.path(), self.path()).at(self.path()),
        }
    }

    /// Removes a file, if there is one.
    pub(super) async fn remove(&self, fs: &Fs) -> Result<()> {
        match self {
            Target::Local(path) if path.symlink_metadata().is_err() => Ok(()),
            Target::Local(path) => std::fs::remove_file(path).at(path),
            Target::Cluster { volume, parent, name, path } => {
                // A partial file is removed from a volume that a rollback has replaced too.
                let volume = volume.unfenced();
                let Err(error) = volume.unlink(fs.cred(), *parent, name.clone()).await else { return Ok(()) };
                match error.refusal() {
                    Some(Refusal::NoEntry | Refusal::NotDirectory { .. }) => Ok(()),
                    _ => Err(fs::Error::new(path, error).into()),
                }
            }
        }
    }
}

/// The credentials and mode with which to create a copy. A source's usual 644 or 755 would mask the writers that a
/// default ACL names. So the missing bit moves to the umask, which counts only where there is no such ACL.
fn creation(fs: &Fs, mode: u16, preserve: bool) -> (Cred, u16) {
    let group_write = if !preserve && mode & 0o260 == 0o240 { 0o020 } else { 0 };
    (Cred { umask: fs.cred().umask | group_write, ..fs.cred().clone() }, mode | group_write)
}
