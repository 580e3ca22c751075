//! The bindings of a space, decoded once and sorted, so that a request costs the same however many there are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

use crate::ids::{Ino, SpaceId};
use crate::name::Name;
use crate::namespace::bindings::{Binding, Bindings};
use crate::namespace::records::damaged;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The spaces that a cache holds, and the hints of each. Either is emptied when it is full.
const MAX_SPACES: usize = 256;
const MAX_HINTS: usize = 4096;

/// Keeps decoded bindings between requests. It never changes a decision: every use checks it against the records.
#[derive(Default)]
pub struct BindingCache(Mutex<BTreeMap<SpaceId, Arc<Index>>>);

#[derive(Default)]
pub(super) struct Index {
    /// The record that it was made from.
    record: Bytes,
    pub(super) list: Vec<Binding>,
    /// The positions of those that are bound to paths, in the order of the paths.
    pub(super) paths: Vec<usize>,
    dirs: BTreeMap<Ino, Vec<usize>>,
    /// The attachment of each, and the positions by attachment.
    pub(super) attachments: Vec<u64>,
    by_attachment: BTreeSet<(u64, usize)>,
    /// The names under which inodes were last found.
    hints: Mutex<BTreeMap<Ino, Name>>,
}

impl BindingCache {
    pub(super) fn get(&self, view: &dyn View, space: SpaceId) -> Result<Arc<Index>, ViewError> {
        let key = keys::bindings(space);
        let Some(record) = view.get(&key)? else { return Ok(Arc::default()) };
        let spaces = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = spaces().get(&space).cloned();
        if let Some(known) = known.filter(|known| known.record == record) {
            return Ok(known);
        }

        let bindings: Bindings = codec::decode(&record).map_err(|err| damaged(&key, &err))?;
        let index = Arc::new(Index::new(record, bindings.list));
        let mut spaces = spaces();
        if spaces.len() >= MAX_SPACES {
            spaces.clear();
        }
        spaces.insert(space, index.clone());
        Ok(index)
    }
}

impl Index {
    fn new(record: Bytes, list: Vec<Binding>) -> Index {
        let mut paths = Vec::new();
        let mut dirs = BTreeMap::<Ino, Vec<usize>>::new();
        for (at, binding) in list.iter().enumerate() {
            match binding.bound.dir {
                Some((ino, _)) => dirs.entry(ino).or_default().push(at),
                None => paths.push(at),
            }
        }

        paths.sort_by_key(|at| &list[*at].bound.path);
        let attachments: Vec<u64> = list.iter().map(|binding| binding.bound.attachment()).collect();
        let by_attachment = attachments.iter().copied().zip(0..).collect();
        Index { record, list, paths, dirs, attachments, by_attachment, hints: Mutex::default() }
    }

    /// Those that are bound to a directory with this number, in any volume.
    pub(super) fn on(&self, ino: Ino) -> impl Iterator<Item = &Binding> {
        self.positions_on(ino).iter().map(|at| &self.list[*at])
    }

    pub(super) fn positions_on(&self, ino: Ino) -> &[usize] {
        self.dirs.get(&ino).map_or(&[], Vec::as_slice)
    }

    pub(super) fn of_attachment(&self, id: u64) -> impl Iterator<Item = &Binding> {
        self.by_attachment.range((id, 0)..=(id, usize::MAX)).map(|(_, at)| &self.list[*at])
    }

    pub(super) fn path(&self, at: usize) -> &[Name] {
        &self.list[at].bound.path
    }

    /// Those of `ways` that have `name` at `depth`. They are sorted, agree above that depth, and reach it.
    pub(super) fn through<'a>(&self, ways: &'a [usize], depth: usize, name: &Name) -> &'a [usize] {
        let start = ways.partition_point(|at| self.path(*at)[depth] < *name);
        let end = ways.partition_point(|at| self.path(*at)[depth] <= *name);
        &ways[start..end]
    }

    /// The positions of those that are bound to a path, or to one above it.
    pub(super) fn along<'a>(&self, mut path: impl Iterator<Item = &'a Name>) -> Vec<usize> {
        let mut found = Vec::new();
        let mut ways = &self.paths[..];
        for depth in 0.. {
            let (ending, longer) = ways.split_at(ways.partition_point(|way| self.path(*way).len() == depth));
            found.extend(ending);
            let Some(name) = path.next() else { break };
            ways = self.through(longer, depth, name);
        }
        found
    }

    pub(super) fn hint(&self, ino: Ino) -> Option<Name> {
        self.hints.lock().unwrap_or_else(PoisonError::into_inner).get(&ino).cloned()
    }

    pub(super) fn set_hint(&self, ino: Ino, name: Name) {
        let mut hints = self.hints.lock().unwrap_or_else(PoisonError::into_inner);
        if hints.len() >= MAX_HINTS {
            hints.clear();
        }
        hints.insert(ino, name);
    }
}
