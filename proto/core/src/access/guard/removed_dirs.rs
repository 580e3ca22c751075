//! A directory in a snapshot is also governed by the place where it is now. Before it is removed from there, those policies are
//! bound to the directory itself, so that the removal opens no snapshot.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::former::Removals;
use super::paths::names_to;
use super::place::Policies;
use super::{Edit, Judge, seen, split};
use crate::ids::{Epoch, Ino};
use crate::name::Name;
use crate::namespace::bindings::Bound;
use crate::namespace::fail::Fail;
use crate::namespace::inode::Inode;
use crate::namespace::{clone, records};
use crate::view::ViewError;
use crate::{codec, keys};

impl Judge<'_> {
    /// The edit that must precede these removals, if any.
    ///
    /// # Errors
    /// The store failed.
    pub fn before_removals(&self, removals: &Removals) -> Result<Option<Edit>, ViewError> {
        let mut bounds = Vec::new();
        for (dir, policies) in removals.governed() {
            // The mutation fails for the same reason.
            bounds.extend(split(self.bounds_for_snapshots(dir, policies))?.unwrap_or_default());
        }
        Ok((!bounds.is_empty()).then_some(Edit::KeepInSnapshots(bounds)))
    }

    fn bounds_for_snapshots(&self, dir: Ino, policies: &Policies) -> Result<Vec<Bound>, Fail> {
        let now = seen(self.view, self.volume, None)?;
        let Some(inode) = records::inode_if(&now, self.volume, dir)? else { return Ok(Vec::new()) };

        let mut needed = Policies::new();
        for parent in self.former_parents(dir, &inode)? {
            let is_there = records::inode_if(&now, self.volume, parent)?.is_some_and(|parent| parent.nlink > 0);
            let held = if is_there { self.place(None, parent)?.policies } else { Policies::new() };
            needed.extend(policies.difference(&held).cloned());
        }
        if needed.is_empty() {
            return Ok(Vec::new());
        }

        // The path only names the binding, and must not be taken for that of a later directory.
        let mut path = names_to(&now, self.volume, dir)?;
        if let Some(last) = path.last_mut()
            && let Ok(marked) = Name::parse([last.as_bytes(), b" (removed)"].concat())
        {
            *last = marked;
        }

        let own = self.bound_to(dir, false)?;
        let bound =
            |policy: &String| Bound { policy: policy.clone(), path: path.clone(), dir: Some((dir, inode.btime)) };
        Ok(needed.difference(&own).map(bound).collect())
    }

    /// The other parents that a directory has in snapshots, also in those of a clone's origins.
    fn former_parents(&self, dir: Ino, inode: &Inode) -> Result<BTreeSet<Ino>, Fail> {
        let mut parents = BTreeSet::new();
        for (holder, last) in clone::ancestry(self.view, self.volume)? {
            let key = keys::inode(holder, dir);
            let mut versions = Vec::from_iter(self.view.get(&key)?);
            records::scan(self.view, keys::past_after(&key, Epoch(0)), |_, value| {
                versions.push(value.clone());
                Ok(ControlFlow::Continue(()))
            })?;

            for version in versions.iter().filter(|version| !codec::is_gone(version)) {
                let (born, then) = codec::decode_born::<Inode>(version).map_err(|err| records::damaged(&key, &err))?;
                if born <= last && then.btime == inode.btime && then.parent != inode.parent {
                    parents.insert(then.parent);
                }
            }
        }
        Ok(parents)
    }
}
