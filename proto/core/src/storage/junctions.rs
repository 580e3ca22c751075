//! The directory in which sites appear: `/sites/SITE/VOLUME`.
//!
//! A subscribed volume is a junction to its lazy mirror. A volume of this site is a relative symbolic link to where it
//! is attached, so that the permissions on the way to it apply, and the root volume makes no cycle. A mirror
//! that has left its subscription is a junction in `/sites/.former`.

mod standby;

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;

use bytes::Bytes;

pub use self::standby::with_own_mirrors;
use super::Directory;
use super::subscriptions::{DETACHED_DIRECTORY, detached_entry};
use crate::ids::{Ino, VolumeId};
use crate::keys;
use crate::name::{Name, XattrName};
use crate::namespace::inode::{Dirent, Kind, SlotRef};
use crate::namespace::labels::labels;
use crate::namespace::names::{self, Candidate};
use crate::namespace::op::{Op, RenameMode, XattrMode};
use crate::namespace::records::{self, damaged};
use crate::site::{ClusterMap, Volume};
use crate::view::{View, ViewError};

/// The attribute that tells Weft's directory from one that a user has made.
pub const MARK: &str = "user.weft.sites";
/// The directory's name until it has its mark.
const UNFINISHED: &str = ".weft-sites";
/// The most directory entries that one search for this site's junctions reads, until the index of names is complete.
const MAX_SEARCHED: usize = 10_000;
const MODE: u16 = 0o755;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Entry {
    Junction(SlotRef),
    Link(Bytes),
}

type Site = BTreeMap<Name, Entry>;

/// The next changes that give the directory what it should have; none if it has, or if a user's directory has its name.
///
/// # Errors
/// The store failed.
pub fn plan(view: &dyn View, root: &Volume, map: &ClusterMap, directory: &Directory) -> Result<Vec<Op>, ViewError> {
    let Some(name) = directory.sites_directory.as_deref().and_then(parsed) else { return Ok(Vec::new()) };
    let tree = Tree { view, volume: root.id };

    match tree.get(Ino::ROOT, &name)? {
        None => Ok(Vec::from_iter(tree.create(name)?)),
        Some(Dirent::Inode { ino, kind: Kind::Directory }) if tree.is_marked(ino)? => {
            tree.update(ino, wanted(&tree, ino, root, map, directory)?)
        }
        Some(_) => Ok(Vec::new()),
    }
}

fn parsed(name: &str) -> Option<Name> {
    Name::parse(name.to_string()).ok()
}

fn wanted(
    tree: &Tree<'_>,
    top: Ino,
    root: &Volume,
    map: &ClusterMap,
    directory: &Directory,
) -> Result<BTreeMap<Name, Site>, ViewError> {
    let mut sites = mirrored_sites(map, directory);

    let own = map.volumes.iter().filter(|volume| !volume.deleting && directory.lazy_mirror(volume.id).is_none());
    let slot_of = |volume: &Volume| SlotRef { space: volume.space, slot: volume.slot };
    let mut unplaced: BTreeMap<SlotRef, Name> =
        own.filter_map(|volume| Some((slot_of(volume), parsed(&volume.name)?))).collect();
    let mut links = Site::from_iter(unplaced.remove(&slot_of(root)).map(|name| (name, Entry::Link("../..".into()))));
    if names::is_complete(tree.view)? {
        tree.look_up_junctions(root, top, &mut unplaced, &mut links)?;
    } else {
        tree.find_junctions(top, &mut unplaced, &mut links)?;
    }
    sites.extend(parsed(&map.name).map(|name| (name, links)));
    Ok(sites)
}

/// The directories with junctions to lazy mirrors.
fn mirrored_sites(map: &ClusterMap, directory: &Directory) -> BTreeMap<Name, Site> {
    let mut sites = BTreeMap::new();
    let detached = detached_mirrors(map, directory);
    if !detached.is_empty() {
        sites.extend(parsed(DETACHED_DIRECTORY).map(|name| (name, detached)));
    }

    for peer in map.peers.iter().filter(|peer| directory.subscription(peer.site).is_some()) {
        let mirrors = directory.lazy_mirrors.iter().filter(|mirror| mirror.site == peer.site);
        let entries = mirrors.filter(|mirror| mirror.subscribed.is_some() && mirror.has_arrived).filter_map(|mirror| {
            let Volume { space, slot, .. } = *map.volume(mirror.volume).filter(|volume| !volume.deleting)?;
            Some((parsed(&mirror.source)?, Entry::Junction(SlotRef { space, slot })))
        });
        sites.extend(parsed(&peer.name).map(|name| (name, entries.collect())));
    }
    sites
}

fn detached_mirrors(map: &ClusterMap, directory: &Directory) -> Site {
    let entries = map.volumes.iter().filter(|volume| !volume.deleting).filter_map(|volume| {
        let name = detached_entry(directory.lazy_mirror(volume.id)?, &volume.name)?;
        Some((parsed(name)?, Entry::Junction(SlotRef { space: volume.space, slot: volume.slot })))
    });
    entries.collect()
}

/// The root volume.
struct Tree<'a> {
    view: &'a dyn View,
    volume: VolumeId,
}

impl Tree<'_> {
    fn get(&self, dir: Ino, name: &Name) -> Result<Option<Dirent>, ViewError> {
        records::dirent(self.view, self.volume, dir, name)
    }

    fn list(&self, dir: Ino, limit: usize) -> Result<Vec<(Name, Dirent)>, ViewError> {
        entries(self.view, self.volume, dir, None, limit)
    }

    fn is_marked(&self, dir: Ino) -> Result<bool, ViewError> {
        Ok(self.is_roots(dir)? && records::xattr(self.view, self.volume, dir, &mark())?.is_some())
    }

    fn is_roots(&self, ino: Ino) -> Result<bool, ViewError> {
        Ok(records::inode_if(self.view, self.volume, ino)?.is_some_and(|inode| inode.uid == 0))
    }

    /// A site's directory with other rights stays, or they would be gone when the site appears again.
    fn has_initial_rights(&self, dir: Ino) -> Result<bool, ViewError> {
        let inode = records::named_inode(self.view, self.volume, dir)?;
        Ok(inode.mode == MODE && inode.acl.is_none() && labels(&inode).is_empty())
    }

    fn create(&self, name: Name) -> Result<Option<Op>, ViewError> {
        let parent = Ino::ROOT;
        let Some(unfinished) = parsed(UNFINISHED) else { return Ok(None) };

        Ok(match self.get(parent, &unfinished)? {
            None => Some(Op::Mkdir { parent, name: unfinished, mode: MODE }),
            Some(Dirent::Inode { ino, .. }) if self.is_marked(ino)? => Some(Op::Rename {
                parent,
                name: unfinished,
                new_parent: parent,
                new_name: name,
                mode: RenameMode::NoReplace,
            }),
            Some(Dirent::Inode { ino, kind: Kind::Directory }) if self.is_roots(ino)? => {
                Some(Op::SetXattr { ino, name: mark(), value: "1".into(), mode: XattrMode::Set })
            }
            Some(_) => None,
        })
    }

    /// Moves the volumes that have a junction outside `skipped` from `unplaced` to `links`. The shortest path wins.
    fn look_up_junctions(
        &self,
        root: &Volume,
        skipped: Ino,
        unplaced: &mut BTreeMap<SlotRef, Name>,
        links: &mut Site,
    ) -> Result<(), ViewError> {
        let slots: Vec<SlotRef> = unplaced.keys().copied().collect();
        let candidates = names::junction_candidates(self.view, &slots)?.remove(&root.space).unwrap_or_default();
        let skipped = names::path_to(self.view, self.volume, skipped)?;

        let mut found = Vec::new();
        for Candidate { slot, dir, name } in candidates {
            if self.get(dir, &name)? == Some(Dirent::Junction(slot))
                && let Some(mut path) = names::path_to(self.view, self.volume, dir)?
                && skipped.as_ref().is_none_or(|skipped| !path.starts_with(skipped))
            {
                path.push(name);
                found.push((path.len(), path, slot));
            }
        }

        found.sort();
        for (_, path, slot) in found {
            let below: Vec<&[u8]> = path.iter().map(Name::as_bytes).collect();
            let target = [b"../../".to_vec(), below.join(&b'/')].concat();
            links.extend(unplaced.remove(&slot).map(|name| (name, Entry::Link(target.into()))));
        }
        Ok(())
    }

    /// As [`Tree::look_up_junctions`], by a breadth-first search that may miss some.
    fn find_junctions(
        &self,
        skipped: Ino,
        unplaced: &mut BTreeMap<SlotRef, Name>,
        links: &mut Site,
    ) -> Result<(), ViewError> {
        let mut dirs = VecDeque::from([(Ino::ROOT, b"../..".to_vec())]);
        let mut budget = MAX_SEARCHED;
        while let Some((dir, path)) = dirs.pop_front().filter(|_| !unplaced.is_empty() && budget > 0) {
            let entries = self.list(dir, budget)?;
            budget -= entries.len();

            for (name, entry) in entries {
                let path = [&path[..], b"/", name.as_bytes()].concat();
                match entry {
                    Dirent::Junction(to) => {
                        links.extend(unplaced.remove(&to).map(|name| (name, Entry::Link(path.into()))))
                    }
                    Dirent::Inode { ino, kind: Kind::Directory } if ino != skipped => dirs.push_back((ino, path)),
                    Dirent::Inode { .. } => {}
                }
            }
        }
        Ok(())
    }

    fn update(&self, top: Ino, mut sites: BTreeMap<Name, Site>) -> Result<Vec<Op>, ViewError> {
        let mut ops = Vec::new();
        for (name, entry) in self.list(top, usize::MAX)? {
            let wanted = sites.remove(&name);
            let Dirent::Inode { ino, kind: Kind::Directory } = entry else { continue };

            if wanted.is_none() && self.list(ino, 1)?.is_empty() && self.has_initial_rights(ino)? {
                ops.push(Op::Rmdir { parent: top, name });
            }
            self.update_site(ino, wanted.unwrap_or_default(), &mut ops)?;
        }

        ops.extend(sites.into_keys().map(|name| Op::Mkdir { parent: top, name, mode: MODE }));
        Ok(ops)
    }

    /// Files and directories that a user has put there stay.
    fn update_site(&self, parent: Ino, mut wanted: Site, ops: &mut Vec<Op>) -> Result<(), ViewError> {
        for (name, entry) in self.list(parent, usize::MAX)? {
            let there = match entry {
                Dirent::Junction(to) => Some(Entry::Junction(to)),
                Dirent::Inode { ino, .. } => link_target(self.view, self.volume, ino)?.map(Entry::Link),
            };
            match there {
                Some(there) if wanted.get(&name) != Some(&there) => ops.push(match there {
                    Entry::Junction(_) => Op::RemoveJunction { parent, name },
                    Entry::Link(_) => Op::Unlink { parent, name },
                }),
                _ => _ = wanted.remove(&name),
            }
        }

        ops.extend(wanted.into_iter().map(|(name, entry)| match entry {
            Entry::Junction(slot) => Op::MakeJunction { parent, name, slot },
            Entry::Link(target) => Op::Symlink { parent, name, target },
        }));
        Ok(())
    }
}

fn mark() -> XattrName {
    XattrName::parse(MARK).expect("a valid name")
}

/// Up to `limit` entries of a directory after `after`.
pub(crate) fn entries(
    view: &dyn View,
    volume: VolumeId,
    dir: Ino,
    after: Option<&Name>,
    limit: usize,
) -> Result<Vec<(Name, Dirent)>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::dirents(volume, dir, after), |key, value| {
        if found.len() == limit {
            return Ok(ControlFlow::Break(()));
        }

        let name = keys::ino_and_rest(key)
            .and_then(|(_, rest)| keys::name_rest(rest))
            .map_err(|error| damaged(key, &error))?;
        if let Ok(name) = Name::parse(name.to_vec()) {
            found.push((name, records::born(key, value)?));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Whether a symbolic link looks like one to a volume of this site, or is gone.
pub(crate) fn may_be_own_link(view: &dyn View, root: VolumeId, ino: Ino) -> bool {
    link_target(view, root, ino).ok().flatten().is_none_or(|target| target.starts_with(b"../../"))
}

/// Where an inode leads, if it is a symbolic link.
pub(crate) fn link_target(view: &dyn View, volume: VolumeId, ino: Ino) -> Result<Option<Bytes>, ViewError> {
    Ok(records::inode_if(view, volume, ino)?.filter(|inode| inode.kind == Kind::Symlink).map(|inode| inode.target))
}
