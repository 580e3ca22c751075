//! The paths of directories and junctions, from the [index of names](crate::namespace::names), as one caller may see
//! them. It sees a name if it governs the volume, or may list the directory that has the name.

use std::collections::BTreeSet;

use super::{Judge, Subject, seen, split};
use crate::access::{EXECUTE, READ, verdict};
use crate::governance::{Right, governs};
use crate::ids::{Ino, SlotId, VolumeId};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind, SlotRef};
use crate::namespace::labels::ancestry;
use crate::namespace::layers::Layers;
use crate::namespace::names::{self, Candidate};
use crate::namespace::{lease, records, snapshot};
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{View, ViewError};

/// An answer takes no further path once it has this many names.
const MAX_NAMES: usize = 16_384;

/// The names from a volume's root, with `None` for each that is hidden from the caller.
pub type VisiblePath = Vec<Option<Name>>;

/// Where a directory is in its volume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DirLookup {
    /// It exists. The birth time tells it from a directory to which a clone has given the same number.
    Present { born: Timestamp, path: VisiblePath },
    /// The volume has no such inode.
    Absent,
    /// It exists, but the index lacks a name on its path.
    Unindexed,
    /// The inode exists, but is of another kind.
    NotDirectory,
}

/// A junction that clients can follow now.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Junction {
    /// Where it leads.
    pub slot: SlotId,
    /// The volume that it is in.
    pub holder: VolumeId,
    /// Its path there.
    pub path: VisiblePath,
}

/// The junctions to some slots in the volumes of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Junctions {
    /// In no particular order.
    pub list: Vec<Junction>,
    /// Whether the list lacks none.
    pub is_complete: bool,
}

impl Junctions {
    /// An empty list, for [`Judge::add_junctions`].
    ///
    /// # Errors
    /// The store failed.
    pub fn new(view: &dyn View) -> Result<Junctions, ViewError> {
        Ok(Junctions { list: Vec::new(), is_complete: names::is_complete(view)? })
    }

    /// The junctions to `slots` in one volume, with no name hidden.
    ///
    /// # Errors
    /// The store failed.
    pub fn in_volume(view: &dyn View, holder: VolumeId, slots: &[SlotRef]) -> Result<Junctions, ViewError> {
        let layers = Layers::of(view, holder)?;
        let candidates: BTreeSet<Candidate> =
            names::junction_candidates(view, slots)?.into_values().flatten().collect();

        let mut found = Junctions::new(view)?;
        for Candidate { slot, dir, name } in candidates {
            if records::dirent(&layers, holder, dir, &name)? != Some(Dirent::Junction(slot)) {
                continue;
            }
            let Some(dirs) = names::path_to(view, holder, dir)? else {
                found.is_complete = false;
                continue;
            };

            let path = dirs.into_iter().chain([name]).map(Some).collect();
            found.list.push(Junction { slot: slot.slot, holder, path });
        }
        Ok(found)
    }
}

impl Judge<'_> {
    /// Looks up the first of `dirs`, and as many more as fit into an answer.
    ///
    /// # Errors
    /// The store failed. The inner error is `Leased` if a client may have renamed a directory on the way in its cache.
    pub fn find_directories(&self, dirs: &[Ino]) -> Result<Result<Vec<DirLookup>, Refusal>, ViewError> {
        let find = || {
            let layers = seen(self.view, self.volume, None)?;
            let mut found = Vec::new();
            let mut names = 0;
            for dir in dirs {
                let lookup = self.find_directory(&layers, *dir)?;
                if let DirLookup::Present { path, .. } = &lookup {
                    names += path.len();
                }

                found.push(lookup);
                if names >= MAX_NAMES {
                    break;
                }
            }
            Ok::<_, Fail>(found)
        };
        split(find())
    }

    /// Adds those of its space's candidates that this volume has.
    ///
    /// # Errors
    /// As [`Judge::find_directories`].
    pub fn add_junctions(
        &self,
        candidates: &BTreeSet<Candidate>,
        found: &mut Junctions,
    ) -> Result<Result<(), Refusal>, ViewError> {
        match split(self.confirm_junctions(candidates, found))? {
            // It has just been deleted.
            Err(Refusal::NoVolume { .. }) => Ok(Ok(())),
            added => Ok(added),
        }
    }

    fn find_directory(&self, layers: &dyn View, dir: Ino) -> Result<DirLookup, Fail> {
        let Some(inode) = records::inode_if(layers, self.volume, dir)?.filter(|inode| inode.nlink > 0) else {
            return Ok(DirLookup::Absent);
        };
        if inode.kind != Kind::Directory {
            return Ok(DirLookup::NotDirectory);
        }

        let path = self.visible_path(layers, dir, None)?;
        Ok(path.map_or(DirLookup::Unindexed, |path| DirLookup::Present { born: inode.btime, path }))
    }

    fn confirm_junctions(&self, candidates: &BTreeSet<Candidate>, found: &mut Junctions) -> Result<(), Fail> {
        // A mirror hides its junctions.
        if records::head(self.view, self.volume)?.shown != snapshot::NONE {
            return Ok(());
        }

        let layers = seen(self.view, self.volume, None)?;
        let mut names: usize = found.list.iter().map(|junction| junction.path.len()).sum();
        for Candidate { slot, dir, name } in candidates {
            if records::dirent(&layers, self.volume, *dir, name)? != Some(Dirent::Junction(*slot)) {
                continue;
            }

            if names < MAX_NAMES
                && let Some(path) = self.visible_path(&layers, *dir, Some(name))?
            {
                names += path.len();
                found.list.push(Junction { slot: slot.slot, holder: self.volume, path });
            } else {
                found.is_complete = false;
            }
        }
        Ok(())
    }

    /// The path of a directory, or of an entry in it; `None` if the index lacks a name.
    fn visible_path(&self, layers: &dyn View, dir: Ino, entry: Option<&Name>) -> Result<Option<VisiblePath>, Fail> {
        let mut parents = ancestry(layers, self.volume, dir)?;
        let Some(mut path) = names::along(layers, self.volume, &parents)? else { return Ok(None) };
        path.extend(entry.cloned());

        // From here on, each name is an entry of the directory at the same position.
        parents.reverse();
        parents.truncate(path.len());
        for (parent, _) in &parents {
            if lease::leases_on(self.view, self.volume, *parent)?.iter().any(|lease| !lease.shared) {
                return Err(Refusal::Leased { volume: self.volume, dir: *parent }.into());
            }
        }

        let listable = self.listable(&parents)?;
        Ok(Some(path.into_iter().zip(listable).map(|(name, is_shown)| is_shown.then_some(name)).collect()))
    }

    /// For each directory on a path from the root, whether the caller may know its names.
    fn listable(&self, dirs: &[(Ino, Inode)]) -> Result<Vec<bool>, Fail> {
        let Subject { user, cred, tenant, .. } = self.subject;
        let Some((deepest, _)) = dirs.last() else { return Ok(Vec::new()) };
        if governs(user, tenant) {
            return Ok(vec![true; dirs.len()]);
        }

        // Policies only add up along a path, so usually one decision covers all of it.
        let is_denied = |dir: Ino| self.place(None, dir).map(|place| !self.allows(&place, Right::Read));
        let is_any_denied = is_denied(*deepest)?;

        let mut listable = vec![false; dirs.len()];
        for (at, (ino, inode)) in dirs.iter().enumerate() {
            if !verdict(cred, inode.into(), EXECUTE).is_allowed() || (is_any_denied && is_denied(*ino)?) {
                break;
            }
            listable[at] = verdict(cred, inode.into(), READ | EXECUTE).is_allowed();
        }
        Ok(listable)
    }
}
