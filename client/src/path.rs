//! Path resolution across directories, junctions and symbolic links.

use bytes::Bytes;
use futures::future::BoxFuture;
use weft_core::entry::Cred;
use weft_core::ids::Ino;
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::query::Found;
use weft_core::path_walk::PathWalk;
use weft_core::refusal::Refusal;
use weft_core::site::ROOT_VOLUME;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::volume::Volume;

/// What path resolution does at a junction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Junctions {
    Follow,
    /// Fail with EXDEV.
    Refuse,
}

/// The target of a path.
#[derive(Clone)]
pub struct Resolved {
    /// The volume that the path ends in, after crossing any junctions.
    pub volume: Volume,
    /// The target's attributes. For a junction, those of its volume's root.
    pub found: Attr,
}

/// The parent directory and last component of a path.
#[derive(Clone)]
pub struct ResolvedParent {
    /// The volume of the parent directory.
    pub volume: Volume,
    /// The parent directory.
    pub parent: Ino,
    /// The last component, which need not exist.
    pub name: Name,
}

impl Client {
    /// Resolves a path from the root of the root volume, through directories, junctions and symbolic links. A symbolic
    /// link in the last component is not followed. `/`, `.` and `..` have their usual meanings. `.snapshot` in a
    /// volume's root leads to its snapshots.
    ///
    /// # Errors
    /// As POSIX path resolution: ENOENT, ENOTDIR, EACCES, ELOOP, ENAMETOOLONG.
    pub async fn resolve(&self, cred: &Cred, path: &[u8]) -> Result<Resolved> {
        self.walk(cred, path, false).await
    }

    /// Like [`Client::resolve`], but follows a symbolic link in the last component.
    ///
    /// # Errors
    /// As [`Client::resolve`].
    pub async fn resolve_follow(&self, cred: &Cred, path: &[u8]) -> Result<Resolved> {
        self.walk(cred, path, true).await
    }

    /// As [`Client::resolve_follow`], with the root of `volume` as `/`.
    ///
    /// # Errors
    /// As [`Client::resolve`].
    pub async fn resolve_in(&self, volume: Volume, cred: &Cred, path: &[u8]) -> Result<Resolved> {
        let root = self.root_of(cred, volume).await?;
        self.resolve_below(root, cred, path, true, Junctions::Follow).await.map(Resolved::unfenced)
    }

    /// Resolves the parent directory of a path. The last component need not exist.
    ///
    /// # Errors
    /// As [`Client::resolve`]; EINVAL if the path does not end in a name, such as `/` or `a/..`.
    pub async fn resolve_parent(&self, cred: &Cred, path: &[u8]) -> Result<ResolvedParent> {
        let (dir, name) = split_last(path)?;
        let at = self.walk(cred, dir, true).await?;
        if at.found.kind != Kind::Directory {
            return Err(Error::Refused(Refusal::NotDirectory { ino: at.found.ino }));
        }
        Ok(ResolvedParent { volume: at.volume, parent: at.found.ino, name })
    }

    async fn walk(&self, cred: &Cred, path: &[u8], follow_last: bool) -> Result<Resolved> {
        let volume = self.volume(ROOT_VOLUME).await?;
        let root = self.root_of(cred, volume).await?;
        self.resolve_below(root, cred, path, follow_last, Junctions::Follow).await.map(Resolved::unfenced)
    }

    /// Resolves a path with a directory as `/`. `..` retraces the path taken, so it never leads above that directory.
    pub(crate) fn resolve_below<'a>(
        &'a self,
        root: Resolved,
        cred: &'a Cred,
        path: &'a [u8],
        follow_last: bool,
        junctions: Junctions,
    ) -> BoxFuture<'a, Result<Resolved>> {
        Box::pin(async move {
            let mut walk = PathWalk::new(path);
            while !walk.is_done() {
                let here = walk.here().unwrap_or(&root).clone();
                if here.found.kind != Kind::Directory {
                    return Err(Error::Refused(Refusal::NotDirectory { ino: here.found.ino }));
                }
                let Some(component) = walk.step() else { continue };

                let name = Name::parse(component.clone())?;
                if let Some(volume) = here.volume.lookup_virtual(cred, here.found.ino, &name).await? {
                    walk.enter(self.root_of(cred, volume).await?);
                    continue;
                }

                let found = match here.volume.lookup(cred, here.found.ino, name.clone()).await? {
                    Found::Inode(found) => found,
                    Found::Junction(_) if junctions == Junctions::Refuse => return Err(Refusal::CrossVolume.into()),
                    Found::Junction(slot) => {
                        here.volume.note_junction(here.found.ino, name, slot);
                        walk.enter(self.cross_junction(cred, slot).await?);
                        continue;
                    }
                };
                if found.kind != Kind::Symlink || (walk.is_done() && !follow_last) {
                    walk.enter(Resolved { volume: here.volume, found });
                    continue;
                }

                match here.volume.readlink(cred, found.ino).await {
                    // The link was replaced after its lookup, as when a mirror moves an alias.
                    Err(Error::Refused(Refusal::NoInode { .. })) => walk.follow(&component)?,
                    target => walk.follow(&target?)?,
                }
            }
            Ok(walk.here().cloned().unwrap_or(root))
        })
    }

    pub(crate) async fn root_of(&self, cred: &Cred, volume: Volume) -> Result<Resolved> {
        let found = volume.getattr(cred, Ino::ROOT).await?;
        Ok(Resolved { volume, found })
    }
}

/// Splits a path into its directory and its last name. Trailing slashes are ignored.
pub(crate) fn split_last(path: &[u8]) -> Result<(&[u8], Name), Refusal> {
    let end = path.iter().rposition(|byte| *byte != b'/').map_or(0, |at| at + 1);
    let start = path[..end].iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
    Ok((&path[..start], Name::parse(Bytes::copy_from_slice(&path[start..end]))?))
}
