//! Finds the policies that govern an inode, and those that a change of a directory's entry touches.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::{Judge, Target, seen};
use crate::access::{EXECUTE, verdict};
use crate::entry::Cred;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::bindings::{Binding, Bindings, Bound};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::labels::ancestry;
use crate::namespace::records;
use crate::view::{View, ViewError};

/// A lookup costs about as much as scanning this many entries.
const ENTRIES_PER_LOOKUP: u64 = 8;

pub(super) type Policies = BTreeSet<String>;

/// An inode with what governs it.
#[derive(Clone)]
pub(super) struct Place {
    pub(super) target: Target,
    /// The inode first.
    pub(super) chain: Vec<(Ino, Inode)>,
    pub(super) policies: Policies,
    /// Those that govern its directory.
    pub(super) above: Policies,
    /// The bindings of the paths that lead through it, by their positions in the space's list.
    pub(super) ways: Vec<usize>,
}

impl Place {
    pub(super) fn inode(&self) -> &Inode {
        &self.chain[0].1
    }

    pub(super) fn named(mut self, name: &Name) -> Place {
        self.target.name = Some(name.clone());
        self
    }

    pub(super) fn is_reachable(&self, cred: &Cred) -> bool {
        self.chain[1..].iter().all(|(_, dir)| verdict(cred, dir.into(), EXECUTE).is_allowed())
    }

    /// The same inode, under further policies.
    pub(super) fn with(&self, policies: impl IntoIterator<Item = String>) -> Place {
        let mut place = self.clone();
        place.policies.extend(policies);
        place
    }
}

impl Judge<'_> {
    /// The bindings of all volumes of the space.
    pub(super) fn bindings(&self) -> Result<&[Binding], Fail> {
        if let Some(known) = self.bindings.get() {
            return Ok(known);
        }
        let stored = Bindings::of(self.view, records::head(self.view, self.volume)?.space)?;
        Ok(self.bindings.get_or_init(|| stored.list))
    }

    pub(super) fn all_policies(&self) -> Result<Policies, Fail> {
        let own = self.bindings()?.iter().filter(|each| each.holds_in(self.volume)).map(|each| &each.bound.policy);
        Ok(own.chain(self.guard.attachments.iter().flat_map(|each| &each.policies)).cloned().collect())
    }

    /// An inode in a snapshot is also governed by where it is now or, if it is gone, by where its directory is.
    pub(super) fn place(&self, epoch: Option<Epoch>, ino: Ino) -> Result<Place, Fail> {
        let mut place = self.place_in(self.volume, epoch, ino)?;
        if epoch.is_none() {
            return Ok(place);
        }

        let now = seen(self.view, self.volume, None)?;
        for (at, then) in &place.chain {
            if records::inode_if(&now, self.volume, *at)?.is_some_and(|is| is.nlink > 0 && is.btime == then.btime) {
                let today = self.place_in(self.volume, None, *at)?;
                place.above.extend(if *at == ino { today.above } else { today.policies.clone() });
                place.policies.extend(today.policies);
                break;
            }
        }
        Ok(place)
    }

    pub(super) fn place_in(&self, volume: VolumeId, epoch: Option<Epoch>, ino: Ino) -> Result<Place, Fail> {
        let layers = seen(self.view, volume, epoch)?;
        let chain = ancestry(&layers, volume, ino)?;
        let target = Target { epoch, ino, name: None };
        if chain.last().is_none_or(|(top, _)| *top != Ino::ROOT) {
            // Its directory is gone, and could have been under any of them.
            let policies = self.all_policies()?;
            return Ok(Place { target, chain, above: policies.clone(), policies, ways: Vec::new() });
        }

        let list = self.bindings()?;
        let bound = |at: &usize| &list[*at].bound;
        let (dirs, mut ways): (Vec<usize>, Vec<usize>) =
            (0..list.len()).filter(|at| list[*at].holds_in(volume)).partition(|at| bound(at).dir.is_some());
        let dirs: Vec<&Bound> =
            dirs.iter().map(bound).filter(|dir| chain.iter().any(|(at, inode)| dir.is_on(*at, inode))).collect();
        let likely = dirs.iter().map(|dir| &dir.path[..]).max_by_key(|path| path.len()).unwrap_or_default();

        let mut policies = Policies::new();
        let mut above = Policies::new();
        for (depth, (at, inode)) in chain.iter().rev().enumerate() {
            // A removed directory could have had any of the names.
            let is_removed = inode.kind == Kind::Directory && inode.nlink == 0;
            if depth > 0 && !ways.is_empty() && !is_removed {
                let dir = &chain[chain.len() - depth];
                // A directory has one name, most likely the one under which it, or one in it, was attached.
                let likely = likely.get(depth - 1).filter(|_| inode.kind == Kind::Directory).map(Name::as_bytes);
                let mut names = names_of(&layers, volume, dir, *at, likely.into_iter().collect())?;
                if names.is_empty() {
                    let all = ways.iter().map(|way| bound(way).path[depth - 1].as_bytes()).collect();
                    names = names_of(&layers, volume, dir, *at, all)?;
                }
                ways.retain(|way| names.contains(bound(way).path[depth - 1].as_bytes()));
            }

            if *at == ino {
                above.clone_from(&policies);
            }
            policies.extend(
                ways.extract_if(.., |way| bound(way).path.len() == depth).map(|way| bound(&way).policy.clone()),
            );
            policies.extend(dirs.iter().filter(|dir| dir.is_on(*at, inode)).map(|dir| dir.policy.clone()));
            policies.extend(self.guard.policies_on(*at, inode).iter().cloned());
        }
        Ok(Place { target, chain, policies, above, ways })
    }

    /// The bound paths that lead through an entry of a directory, each with the rest of it after that entry.
    pub(super) fn paths_through(&self, dir: &Place, name: &Name) -> Result<Vec<(Bound, Vec<Name>)>, Fail> {
        let list = self.bindings()?;
        let depth = dir.chain.len() - 1;
        let through = dir.ways.iter().map(|way| &list[*way].bound).filter(|bound| bound.path[depth] == *name);
        Ok(through.map(|bound| (bound.clone(), bound.path[depth + 1..].to_vec())).collect())
    }

    /// The policies that are bound to a directory itself or, with `below`, to one in it.
    pub(super) fn bound_to(&self, dir: Ino, below: bool) -> Result<Policies, Fail> {
        let own = self.bindings()?.iter().filter(|each| each.holds_in(self.volume)).map(|each| each.bound.clone());
        let layers = seen(self.view, self.volume, None)?;

        let mut policies = Policies::new();
        for bound in own.filter(|bound| bound.dir.is_some()).chain(self.guard.bounds()) {
            if (below || bound.dir.is_some_and(|(ino, _)| ino == dir))
                && let Some((ino, _)) = locate(&layers, self.volume, &bound)?
                && ancestry(&layers, self.volume, ino)?.iter().any(|(above, _)| *above == dir)
            {
                policies.insert(bound.policy);
            }
        }
        Ok(policies)
    }
}

/// Those of `names` that an inode has in its directory.
fn names_of<'a>(
    view: &dyn View,
    volume: VolumeId,
    (dir, dir_inode): &(Ino, Inode),
    wanted: Ino,
    names: BTreeSet<&'a [u8]>,
) -> Result<BTreeSet<&'a [u8]>, Fail> {
    let is_it = |dirent| matches!(dirent, Dirent::Inode { ino, .. } if ino == wanted);
    let mut found = BTreeSet::new();
    if (names.len() as u64) * ENTRIES_PER_LOOKUP < dir_inode.size || names.len() <= 1 {
        for name in names {
            if records::dirent(view, volume, *dir, &Name::parse(name.to_vec())?)?.is_some_and(is_it) {
                found.insert(name);
            }
        }
        return Ok(found);
    }

    records::scan(view, keys::dirents(volume, *dir, None), |key, value| {
        if is_it(records::born(key, value)?) {
            let name = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
            found.extend(names.get(name.map_err(|err| records::damaged(key, &err))?));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The last inode on a path from `dir`, and whether that is the path's end.
pub(super) fn descend(
    view: &dyn View,
    volume: VolumeId,
    mut dir: Ino,
    path: &[Name],
) -> Result<(Ino, bool), ViewError> {
    for name in path {
        match records::dirent(view, volume, dir, name)? {
            Some(Dirent::Inode { ino, .. }) => dir = ino,
            Some(Dirent::Junction(_)) | None => return Ok((dir, false)),
        }
    }
    Ok((dir, true))
}

/// The inode that a policy is bound to in a volume, if there is one.
pub(super) fn locate(view: &dyn View, volume: VolumeId, bound: &Bound) -> Result<Option<(Ino, Inode)>, ViewError> {
    let ino = match bound.dir {
        Some((ino, _)) => ino,
        None => match descend(view, volume, Ino::ROOT, &bound.path)? {
            (ino, true) => ino,
            (_, false) => return Ok(None),
        },
    };
    let inode = records::inode_if(view, volume, ino)?;
    Ok(inode.filter(|inode| inode.nlink > 0 && (bound.dir.is_none() || bound.is_on(ino, inode))).map(|is| (ino, is)))
}
