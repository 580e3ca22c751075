//! A directory in a snapshot is also governed by the place where it is now, and a table in a clone by that of the present table.
//! Before the directory is removed, or the table dropped, those policies are bound to the directory, so that nothing opens.

use std::ops::ControlFlow;

use super::former::Removals;
use super::ledger::descend;
use super::paths::names_to;
use super::place::{Place, Policies};
use super::tables::POINTER;
use super::{Edit, Judge, seen, split};
use crate::ids::{Epoch, Ino};
use crate::name::Name;
use crate::namespace::bindings::Bound;
use crate::namespace::fail::Fail;
use crate::namespace::inode::Inode;
use crate::namespace::op::Op;
use crate::namespace::switch::Source;
use crate::namespace::{clone, records, snapshot};
use crate::view::ViewError;
use crate::{codec, keys};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// The mutation fails unless the directory is empty.
    RemovedIfEmpty,
    /// By a batch, which may empty it first.
    Removed,
    /// The directory stays, and is a table no more.
    Dropped,
}

/// The directories of the tables that a mutation drops.
pub fn dropped_tables(op: &Op) -> impl Iterator<Item = Ino> {
    let removed = op.switches().iter().filter(|switch| switch.source == Source::Nothing);
    removed.filter(|switch| switch.name.as_bytes() == POINTER.as_bytes()).map(|switch| switch.parent)
}

impl Judge<'_> {
    /// The edit that must precede a mutation with these removals, if any.
    ///
    /// # Errors
    /// The store failed.
    pub fn before_removals(&self, op: &Op, removals: &Removals) -> Result<Option<Edit>, ViewError> {
        let fate = if matches!(op, Op::Held { .. }) { Fate::Removed } else { Fate::RemovedIfEmpty };
        let removed = removals.governed().map(|dir| (dir, fate));

        let mut bounds = Vec::new();
        for (dir, fate) in removed.chain(dropped_tables(op).map(|dir| (dir, Fate::Dropped))) {
            // A batch may remove a directory that it makes.
            bounds.extend(split(self.bounds_for_snapshots(dir, fate))?.unwrap_or_default());
        }
        Ok((!bounds.is_empty()).then_some(Edit::KeepInSnapshots(bounds)))
    }

    fn bounds_for_snapshots(&self, dir: Ino, fate: Fate) -> Result<Vec<Bound>, Fail> {
        let place = self.place(None, dir)?;
        let inode = place.inode();
        if place.policies.is_empty() || fate == Fate::RemovedIfEmpty && inode.size > 0 {
            return Ok(Vec::new());
        }
        // Nearly every directory only has the policies of the parent that it always had.
        if place.policies == place.above && !self.had_another_parent(dir, inode)? {
            return Ok(Vec::new());
        }

        // The path only names the binding, and must not be taken for that of a later directory.
        let mut path = names_to(&seen(self.view, self.volume, None)?, self.volume, dir)?;
        if let Some(last) = path.last_mut()
            && let Ok(marked) = Name::parse([last.as_bytes(), b"~removed"].concat())
        {
            *last = marked;
        }

        let bound = |policy| Bound { policy, path: path.clone(), dir: Some((dir, inode.btime)) };
        Ok(self.lacking_in_snapshots(dir, &place, fate)?.into_iter().map(bound).collect())
    }

    /// The policies of a directory that its own place in some snapshot does not give it.
    fn lacking_in_snapshots(&self, dir: Ino, place: &Place, fate: Fate) -> Result<Policies, Fail> {
        let mut lacking = Policies::new();
        let mut epoch = Epoch(0);
        // A clone also has the earlier snapshots of its origins.
        for (holder, last) in clone::ancestry(self.view, self.volume)?.into_iter().rev() {
            while let Some(next) = snapshot::above(self.view, holder, epoch)?.filter(|next| next.epoch <= last) {
                epoch = next.epoch;
                let layers = seen(self.view, self.volume, Some(epoch))?;
                let found = records::inode_if(&layers, self.volume, dir)?;
                let has_it = found.is_some_and(|then| then.nlink > 0 && then.btime == place.inode().btime);

                // A clone follows a snapshot's table to its directory, whatever that is now.
                let is_followed = fate == Fate::Dropped && descend(&layers, self.volume, dir, &[POINTER])?.is_some();
                if has_it && !is_followed {
                    lacking.extend(&place.policies - &self.place_in(self.volume, Some(epoch), dir)?.policies);
                }
            }
        }
        Ok(lacking)
    }

    /// Reads only the old versions of the inode, however many snapshots there are.
    fn had_another_parent(&self, dir: Ino, inode: &Inode) -> Result<bool, Fail> {
        for (holder, _) in clone::ancestry(self.view, self.volume)? {
            let key = keys::inode(holder, dir);
            let mut versions = Vec::from_iter(self.view.get(&key)?);
            records::scan(self.view, keys::past_after(&key, Epoch(0)), |_, value| {
                versions.push(value.clone());
                Ok(ControlFlow::Continue(()))
            })?;

            for version in versions.iter().filter(|version| !codec::is_gone(version)) {
                if records::born::<Inode>(&key, version)?.parent != inode.parent {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
