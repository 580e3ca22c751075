//! Path resolution below the root of an [`Fs`]. Every call goes through here, which is what confines it.

use std::path::Path;

use futures::future::BoxFuture;
use weft_core::ids::Ino;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::query::Found;
use weft_core::path_walk::MAX_SYMLINKS;
use weft_core::refusal::{Reason, Refusal};
use weft_core::site::ROOT_VOLUME;

use super::{Fs, bytes_of, has_trailing_slash, is_dir, path_of};
use crate::error::Result;
use crate::path::{Junctions, Resolved, ResolvedParent, split_last};

impl Fs {
    pub(super) fn junctions(&self) -> Junctions {
        if self.confined.is_some() { Junctions::Refuse } else { Junctions::Follow }
    }

    pub(super) async fn resolve(&self, path: &Path, follow_last: bool) -> Result<Resolved> {
        let root = self.root().await?;
        self.client.resolve_below(root, &self.cred, bytes_of(path), follow_last, self.junctions()).await
    }

    /// A handle for the caller to keep. It is fenced only if the caller has asked for [`Fs::stay_in_volume`].
    pub(super) fn hand_out(&self, resolved: Resolved) -> Resolved {
        if self.follows { resolved.unfenced() } else { resolved }
    }

    fn root(&self) -> BoxFuture<'_, Result<Resolved>> {
        Box::pin(async move {
            let Some(root) = &self.confined else {
                let volume = self.client.volume(ROOT_VOLUME).await?;
                return self.client.root_of(&self.cred, volume).await;
            };
            if self.follows {
                return root.follow(&self.cred).await;
            }

            let found = root.volume.getattr(&self.cred, root.found.ino).await?;
            Ok(Resolved { volume: root.volume.clone(), found })
        })
    }

    /// Runs a call that resolves a path and then changes something there, and repeats it if a rollback or a promotion
    /// came between the two steps. Each repetition needs another one, so there is no limit.
    pub(super) async fn following<T, F>(&self, call: impl Fn() -> F) -> super::Result<T>
    where
        F: Future<Output = super::Result<T>>,
    {
        loop {
            match call().await {
                Err(error) if self.follows && error.reason() == Reason::Replaced => {}
                result => return result,
            }
        }
    }

    pub(super) async fn resolve_dir(&self, path: &Path) -> Result<Resolved> {
        let dir = self.resolve(path, true).await?;
        if is_dir(&dir.found) { Ok(dir) } else { Err(Refusal::NotDirectory { ino: dir.found.ino }.into()) }
    }

    /// The directory and last component of a path. The entry need not exist.
    pub(super) async fn resolve_parent(&self, path: &Path) -> Result<ResolvedParent> {
        let (dir, name) = split_last(bytes_of(path))?;
        let dir = self.resolve_dir(&path_of(dir)).await?;
        Ok(ResolvedParent { volume: dir.volume, parent: dir.found.ino, name })
    }

    /// The entry that writing to `path` creates or replaces, and the file that is there now. Follows symlinks, also
    /// dangling ones, as `open` with `O_CREAT` does.
    pub(super) async fn resolve_for_write(&self, path: &Path) -> Result<(ResolvedParent, Option<Attr>)> {
        let mut path = path.to_path_buf();
        for _ in 0..=MAX_SYMLINKS {
            if has_trailing_slash(&path) || split_last(bytes_of(&path)).is_err_and(|error| error == Refusal::BadName) {
                return Err(Refusal::IsDirectory { ino: self.resolve_dir(&path).await?.found.ino }.into());
            }

            let entry = self.resolve_parent(&path).await?;
            let attr = match entry.volume.lookup(&self.cred, entry.parent, entry.name.clone()).await {
                Ok(Found::Inode(attr)) => attr,
                Ok(Found::Junction(_)) => return Err(Refusal::IsDirectory { ino: Ino::ROOT }.into()),
                Err(error) if error.refusal() == Some(&Refusal::NoEntry) => return Ok((entry, None)),
                Err(error) => return Err(error),
            };

            match attr.kind {
                Kind::File => return Ok((entry, Some(attr))),
                Kind::Directory => return Err(Refusal::IsDirectory { ino: attr.ino }.into()),
                Kind::Symlink => {
                    let target = entry.volume.readlink(&self.cred, attr.ino).await?;
                    path = path_of(split_last(bytes_of(&path))?.0).join(path_of(&target));
                }
                _ => return Err(Refusal::Invalid { why: "not a regular file".into() }.into()),
            }
        }
        Err(Refusal::TooDeep.into())
    }

    /// ENOTDIR unless the entry itself is a directory or a junction.
    pub(super) async fn require_directory(&self, entry: &ResolvedParent) -> Result<()> {
        match entry.volume.lookup(&self.cred, entry.parent, entry.name.clone()).await? {
            Found::Inode(attr) if !is_dir(&attr) => Err(Refusal::NotDirectory { ino: attr.ino }.into()),
            Found::Inode(_) | Found::Junction(_) => Ok(()),
        }
    }
}
