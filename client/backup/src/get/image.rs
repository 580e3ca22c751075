//! The namespace of a backup. Pages are fetched when they are needed, and the latest few are kept.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use weft_core::governance::hints::Birth;
use weft_core::ids::{Ino, SpaceId, VolumeId};
use weft_core::image::Record;
use weft_core::image::browse::Tree;
use weft_core::name::Name;
use weft_core::namespace::inode::{Dirent, Extent, Inode, Kind};
use weft_core::namespace::restrictions::Restriction;
use weft_core::namespace::snapshot::DIRECTORY;
use weft_core::path_walk::PathWalk;
use weft_core::site::{ROOT_VOLUME, Volume};
use weft_core::view::{BorrowedOverlay, Changes, Overlay, View, ViewError};

use crate::error::{Error, Result, damage};
use crate::format::{Manifest, Page};
use crate::repository::Repository;
use crate::transfer::wait;

const CACHED_PAGES: usize = 64;

/// An inode, and where it is.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) space: SpaceId,
    pub(super) tree: Tree,
    pub(super) ino: Ino,
    pub(super) inode: Inode,
}

impl Node {
    pub(crate) fn birth(&self) -> Birth {
        Birth { ino: self.ino, time: self.inode.btime }
    }
}

/// An error is damage to one entry.
type Children = Vec<(Name, Result<Node>)>;
/// A page's digest and records.
type Cached = (Bytes, Arc<Vec<Record>>);

pub(crate) struct Image {
    repository: Repository,
    id: String,
    manifest: Manifest,
    /// The live ones first, and then those that were deleted but kept, the newest first.
    volumes: Vec<Volume>,
    /// They take the place of the stored records. Space 0 is the cluster state.
    pub(crate) amendments: BTreeMap<SpaceId, Changes>,
    /// The most recently used first.
    cache: RefCell<VecDeque<Cached>>,
    /// The cause of the last failure of a view, which can only pass on a text.
    failure: RefCell<Option<Error>>,
    failed_space: Cell<Option<SpaceId>>,
}

impl Image {
    pub(crate) fn new(repository: Repository, id: &str, manifest: Manifest) -> Result<Image> {
        let mut volumes = manifest.backup(id)?.cluster.volumes;
        volumes.retain(|volume| !volume.deleting || volume.is_retained());
        volumes.sort_by_key(|volume| (volume.deleting, std::cmp::Reverse(volume.id)));

        Ok(Image {
            repository,
            id: id.into(),
            manifest,
            volumes,
            amendments: BTreeMap::new(),
            cache: RefCell::default(),
            failure: RefCell::default(),
            failed_space: Cell::default(),
        })
    }

    /// The space whose records could last not be read.
    pub(crate) fn failed_space(&self) -> Option<SpaceId> {
        self.failed_space.get()
    }

    pub(crate) fn volumes(&self) -> &[Volume] {
        &self.volumes
    }

    /// A path that leads to a volume.
    pub(crate) fn path_of(&self, id: VolumeId) -> PathBuf {
        let name = self.volumes.iter().find(|volume| volume.id == id).map_or("", |volume| &volume.name);
        let path = Path::new("/").join(if name == ROOT_VOLUME { "" } else { name });

        let tree = self.root_of(|volume| volume.id == id).ok().flatten().map(|root| root.tree);
        match self.resolve(&path) {
            Ok(found) if found.ino != Ino::ROOT || tree.is_some_and(|tree| tree != found.tree) => {
                format!("/{name}@{id}").into()
            }
            _ => path,
        }
    }

    /// `None` for a volume that has no tree yet.
    pub(super) fn root(&self, id: VolumeId) -> Result<Option<Node>> {
        self.root_of(|volume| volume.id == id)
    }

    /// Follows a path, and the symbolic links in it. Each volume is also at `/NAME`, unless that is taken, and at
    /// `/NAME@ID`.
    pub(crate) fn resolve(&self, path: &Path) -> Result<Node> {
        let absent = || Error::Invalid(format!("backup {} has no {}", self.id, path.display()));
        let root = self.root_of(|volume| volume.name == ROOT_VOLUME)?.ok_or_else(absent)?;

        let mut walk = PathWalk::new(path.as_os_str().as_bytes());
        while let Some(part) = walk.next_name() {
            let dir = walk.here().unwrap_or(&root).clone();
            let name = Name::parse(part).ok().filter(|_| dir.inode.kind == Kind::Directory).ok_or_else(absent)?;
            let next = match self.ask(dir.space, |view| dir.tree.lookup(view, dir.ino, &name))? {
                _ if dir.ino == Ino::ROOT && name.as_bytes() == DIRECTORY => self.snapshot(&dir, walk.step())?,
                Some(Dirent::Junction(to)) => {
                    self.root_of(|volume| volume.space == to.space && volume.slot == to.slot)?
                }
                Some(dirent) => self.follow(&dir, dirent)?,
                None if walk.here().is_none() => self.root_of(|volume| is_named(volume, name.as_bytes()))?,
                None => None,
            };
            let next = next.ok_or_else(absent)?;
            if self.is_erased(&next)? {
                return Err(Error::Invalid(format!("{} belongs to a version that was erased", path.display())));
            }

            if next.inode.kind != Kind::Symlink {
                walk.enter(next);
            } else if walk.follow(&next.inode.target).is_err() {
                return Err(Error::Invalid(format!("{} has too many symbolic links", path.display())));
            }
        }
        Ok(walk.here().cloned().unwrap_or(root))
    }

    /// The next entries of a directory, and the last name read; `None` at its end.
    pub(super) fn children(&self, dir: &Node, after: Option<&Name>) -> Result<Option<(Name, Children)>> {
        let entries = self.ask(dir.space, |view| dir.tree.entries(view, dir.ino, after))?;
        let Some((last, _)) = entries.last().cloned() else { return Ok(None) };

        let mut children = Vec::new();
        for (name, dirent) in entries {
            children.extend(damage(self.follow(dir, dirent))?.transpose().map(|child| (name, child)));
        }
        Ok(Some((last, children)))
    }

    pub(crate) fn extents(&self, file: &Node, offset: u64) -> Result<Vec<Extent>> {
        self.ask(file.space, |view| file.tree.extents(view, file.ino, &file.inode, offset))
    }

    pub(super) fn is_erased(&self, node: &Node) -> Result<bool> {
        Ok(self.ask(node.space, |view| Restriction::of(view, node.space, node.birth()))?.is_erased)
    }

    /// Changes the records of a space, in memory.
    pub(crate) fn amend<T>(
        &mut self,
        space: SpaceId,
        change: impl FnOnce(&mut Overlay<'_>) -> Result<T, ViewError>,
    ) -> Result<T> {
        let (result, changes) = self.ask(space, |view| {
            let mut out = Overlay::new(view);
            let result = change(&mut out)?;
            Ok((result, out.into_changes()))
        })?;

        if !changes.is_empty() {
            self.amendments.entry(space).or_default().extend(changes);
        }
        Ok(result)
    }

    fn snapshot(&self, root: &Node, name: Option<Bytes>) -> Result<Option<Node>> {
        let unnamed = || Error::Invalid("name one snapshot, as in /VOLUME/.snapshot/NAME".into());
        let name = Name::parse(name.ok_or_else(unnamed)?).map_err(|_| unnamed())?;
        let tree = self.ask(root.space, |view| root.tree.snapshot(view, &name))?;
        tree.map(|tree| self.node(root.space, tree, Ino::ROOT)).transpose()
    }

    /// `None` for a junction that leads to no live volume.
    fn follow(&self, dir: &Node, dirent: Dirent) -> Result<Option<Node>> {
        match dirent {
            Dirent::Inode { ino, .. } => self.node(dir.space, dir.tree, ino).map(Some),
            Dirent::Junction(to) => {
                self.root_of(|volume| !volume.deleting && volume.space == to.space && volume.slot == to.slot)
            }
        }
    }

    fn root_of(&self, is_it: impl Fn(&Volume) -> bool) -> Result<Option<Node>> {
        let Some(volume) = self.volumes.iter().find(|volume| is_it(volume)) else { return Ok(None) };
        let tree = self.ask(volume.space, |view| Tree::of(view, volume.id))?;
        tree.map(|tree| self.node(volume.space, tree, Ino::ROOT)).transpose()
    }

    fn node(&self, space: SpaceId, tree: Tree, ino: Ino) -> Result<Node> {
        Ok(Node { space, tree, ino, inode: self.ask(space, |view| tree.inode(view, ino))? })
    }

    pub(crate) fn ask<T>(&self, space: SpaceId, ask: impl FnOnce(&dyn View) -> Result<T, ViewError>) -> Result<T> {
        let stored = Records { image: self, pages: self.manifest.pages(space) };
        let none = Changes::new();
        let view = BorrowedOverlay { base: &stored, changes: self.amendments.get(&space).unwrap_or(&none) };
        ask(&view).map_err(|error| {
            self.failed_space.set(Some(space));
            self.failure.take().unwrap_or_else(|| Error::Damaged(format!("backup {} ({error})", self.id)))
        })
    }

    fn load(&self, page: &Page) -> Result<Arc<Vec<Record>>, ViewError> {
        let mut cache = self.cache.borrow_mut();
        let cached = cache.iter().position(|(digest, _)| *digest == page.digest).and_then(|at| cache.remove(at));
        let records = match cached {
            Some((_, records)) => records,
            None => wait(self.repository.read_page(page)).map(Arc::new).map_err(|error| {
                self.failure.replace(Some(error));
                ViewError("a page cannot be read".into())
            })?,
        };

        cache.push_front((page.digest.clone(), records.clone()));
        cache.truncate(CACHED_PAGES);
        Ok(records)
    }
}

fn is_named(volume: &Volume, name: &[u8]) -> bool {
    volume.name.as_bytes() == name || format!("{}@{}", volume.name, volume.id).as_bytes() == name
}

/// The records of one space.
struct Records<'a> {
    image: &'a Image,
    pages: &'a [Page],
}

impl View for Records<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let mut found = None;
        self.scan(key, &[key, &[0]].concat(), &mut |_, value| {
            found = Some(value.clone());
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        let later = &self.pages[self.pages.partition_point(|page| page.end[..] <= *from)..];
        for page in later.iter().take_while(|page| page.start[..] < *to) {
            let records = self.image.load(page)?;
            let later = &records[records.partition_point(|(key, _)| key[..] < *from)..];
            if later.iter().take_while(|(key, _)| key[..] < *to).any(|(key, value)| each(key, value).is_break()) {
                break;
            }
        }
        Ok(())
    }
}
