//! Places an open file whose directory was removed.
//!
//! Invariant: forgetting grants nothing. A file without a place is under all policies of its volume.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use super::place::Policies;
use super::{Judge, Target, path_of, seen, split};
use crate::governance::audit::{Ancestry, MAX_TEXT};
use crate::ids::{Ino, VolumeId};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::flags::Flags;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::labels::ancestry;
use crate::namespace::op::Op;
use crate::namespace::records;
use crate::namespace::restrictions::Restriction;
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

/// A [`Recent`] keeps at least this many entries, and at most twice as many.
const GENERATION: usize = 16 << 10;

/// What a leader has seen of such files.
#[derive(Default)]
pub struct PlaceMemory {
    removed: Recent<(VolumeId, Ino), Arc<FormerDir>>,
}

/// The directories that a mutation may remove.
#[derive(Default)]
pub struct Removals(BTreeMap<Ino, FormerDir>);

#[derive(Clone)]
pub(super) struct FormerDir {
    parent: Ino,
    path: String,
    ancestry: Ancestry,
    pub(super) policies: Policies,
    pub(super) restrictions: Vec<(Ino, Restriction)>,
}

impl Removals {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a mutation can have any.
    pub fn are_possible(op: &Op) -> bool {
        match op {
            Op::Held { items, .. } => items.iter().any(|item| replaced_entry(&item.op).is_some()),
            op => replaced_entry(op).is_some(),
        }
    }
}

impl PlaceMemory {
    /// Keeps the directories that are removed in `view`.
    ///
    /// # Errors
    /// The store failed.
    pub fn note_removed(&self, view: &dyn View, volume: VolumeId, removals: Removals) -> Result<(), ViewError> {
        let Ok(layers) = split(seen(view, volume, None))? else { return Ok(()) };
        for (ino, mut dir) in removals.0 {
            if records::inode_if(&layers, volume, ino)?.is_some_and(|now| now.nlink == 0 && now.parent == dir.parent) {
                dir.path = dir.path[..dir.path.floor_char_boundary(MAX_TEXT)].to_string();
                self.removed.insert((volume, ino), Arc::new(dir));
            }
        }
        Ok(())
    }

    /// The path and the ancestry of a target, for an audit event.
    ///
    /// # Errors
    /// The store failed.
    pub fn locate(
        &self,
        view: &dyn View,
        volume: VolumeId,
        target: &Target,
    ) -> Result<(String, Option<Ancestry>), ViewError> {
        let path = path_of(view, volume, target)?;
        if path.ends_with(&format!("/#{}", target.ino))
            && let Ok(Some((path, ancestry))) = split(self.recall(view, volume, target))?
        {
            return Ok((path, Some(ancestry)));
        }
        Ok((path, Ancestry::of(view, volume, target)?))
    }

    fn recall(&self, view: &dyn View, volume: VolumeId, target: &Target) -> Result<Option<(String, Ancestry)>, Fail> {
        let layers = seen(view, volume, target.epoch)?;
        let chain = ancestry(&layers, volume, target.ino)?;
        let btime = chain[0].1.btime;
        let of_file = |dir: Arc<FormerDir>| {
            (format!("{}/#{}", dir.path, target.ino), dir.ancestry.clone().child(target.ino, btime))
        };
        Ok(self.former_dir(volume, &chain).map(of_file))
    }

    /// The removed directory of an unlinked file. A released file is placed by its ledger instead.
    pub(super) fn former_dir(&self, volume: VolumeId, chain: &[(Ino, Inode)]) -> Option<Arc<FormerDir>> {
        let (_, file) = chain.first()?;
        if file.kind != Kind::File || file.nlink > 0 || file.flags().has(Flags::SEALED) {
            return None;
        }
        if chain.get(1).is_some_and(|(_, dir)| dir.nlink > 0) {
            return None;
        }
        self.removed.get(&(volume, file.parent))
    }
}

impl FormerDir {
    /// The nearest directory above it that still exists.
    pub(super) fn survivor(&self, layers: &dyn View, volume: VolumeId) -> Result<Ino, ViewError> {
        for id in self.ancestry.inodes.iter().rev() {
            if records::inode_if(layers, volume, id.ino)?.is_some_and(|dir| dir.nlink > 0) {
                return Ok(id.ino);
            }
        }
        Ok(Ino::ROOT)
    }
}

impl<'a> Judge<'a> {
    /// Decides an open file of a removed directory by the place that it had.
    #[must_use]
    pub fn with_memory(self, memory: &'a PlaceMemory) -> Judge<'a> {
        Judge { memory: Some(memory), ..self }
    }

    /// Describes the directories that a mutation may remove, while they have their names.
    ///
    /// # Errors
    /// The store failed.
    pub fn removals(&self, op: &Op) -> Result<Removals, ViewError> {
        let mut found = Removals::default();
        // The mutation fails for the same reason.
        let _ = split(self.add_removals(op, &mut found))?;
        Ok(found)
    }

    fn add_removals(&self, op: &Op, found: &mut Removals) -> Result<(), Fail> {
        let layers = seen(self.view, self.volume, None)?;
        let Op::Held { items, .. } = op else { return self.add_replaced(&layers, op, found) };

        for item in items {
            self.add_replaced(&layers, &item.op, found)?;

            // The batch may remove a directory that it makes. No further policy can be below a lease.
            if let Op::Mkdir { parent, name, .. } = &item.op
                && let Some(ino) = item.new_ino
                && records::inode_if(&layers, self.volume, ino)?.is_none()
            {
                let mut dir = match found.0.get(parent) {
                    Some(known) => known.clone(),
                    None => self.as_former(*parent)?,
                };
                dir.parent = *parent;
                dir.path = format!("{}/{}", dir.path, String::from_utf8_lossy(name.as_bytes()));
                dir.ancestry = dir.ancestry.child(ino, item.time);
                found.0.insert(ino, dir);
            }
        }
        Ok(())
    }

    fn add_replaced(&self, layers: &dyn View, op: &Op, found: &mut Removals) -> Result<(), Fail> {
        let Some((parent, name)) = replaced_entry(op) else { return Ok(()) };
        if let Some(Dirent::Inode { ino, kind: Kind::Directory }) = records::dirent(layers, self.volume, parent, name)?
        {
            found.0.insert(ino, self.as_former(ino)?);
        }
        Ok(())
    }

    fn as_former(&self, ino: Ino) -> Result<FormerDir, Fail> {
        let place = self.place(None, ino)?;
        let ancestry = Ancestry::of(self.view, self.volume, &place.target)?;
        Ok(FormerDir {
            parent: place.inode().parent,
            path: path_of(self.view, self.volume, &place.target)?,
            ancestry: ancestry.ok_or(Refusal::NoEntry)?,
            policies: place.policies,
            restrictions: place.restrictions,
        })
    }
}

fn replaced_entry(op: &Op) -> Option<(Ino, &Name)> {
    match op {
        Op::Rmdir { parent, name } | Op::RmdirUnless { parent, name, .. } => Some((*parent, name)),
        Op::Rename { new_parent, new_name, .. } => Some((*new_parent, new_name)),
        _ => None,
    }
}

/// A generational cache: the newer map first.
struct Recent<K, V>(Mutex<[BTreeMap<K, V>; 2]>);

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Recent(Mutex::new([BTreeMap::new(), BTreeMap::new()]))
    }
}

impl<K: Ord, V: Clone> Recent<K, V> {
    fn insert(&self, key: K, value: V) {
        let mut maps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if maps[0].len() >= GENERATION {
            maps.swap(0, 1);
            maps[0].clear();
        }
        maps[0].insert(key, value);
    }

    fn get(&self, key: &K) -> Option<V> {
        let maps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        maps.iter().find_map(|map| map.get(key)).cloned()
    }
}
