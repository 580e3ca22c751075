//! Finds the policies that govern an inode, and those that a change of a directory's entry touches.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::index::{BindingCache, Index};
use super::links::Links;
use super::moved::PolicySources;
use super::{Judge, Target, seen};
use crate::access::{EXECUTE, teams, verdict};
use crate::entry::Cred;
use crate::governance::Right;
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, VolumeId};
use crate::keys;
use crate::name::Name;
use crate::namespace::bindings::{Binding, Bound};
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::labels::ancestry;
use crate::namespace::restrictions::Restriction;
use crate::namespace::{moves, records};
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
    /// Those of the directories of `chain`.
    pub(super) restrictions: Vec<(Ino, Restriction)>,
    /// The policies under which inodes of `chain` have moved in another state of the space.
    pub(super) moved: Vec<(Ino, String)>,
    /// Such a move gives the inode itself a policy that its directory lacks.
    pub(super) has_moved: bool,
    /// Where all these policies come from.
    pub(super) sources: PolicySources,
    pub(super) links: Links,
}

impl Place {
    fn ungoverned(target: &Target, chain: Vec<(Ino, Inode)>) -> Place {
        Place {
            target: target.clone(),
            chain,
            policies: Policies::new(),
            above: Policies::new(),
            ways: Vec::new(),
            restrictions: Vec::new(),
            moved: Vec::new(),
            has_moved: false,
            sources: PolicySources::default(),
            links: Links::InParent,
        }
    }

    /// Adds what governs another place of the same inode.
    pub(super) fn absorb(&mut self, other: Place) {
        self.policies.extend(other.policies);
        self.above.extend(other.above);
        self.moved.extend(other.moved);
        self.has_moved |= other.has_moved;
        self.sources.add(&other.sources);
        for each in other.restrictions {
            if !self.restrictions.contains(&each) {
                self.restrictions.push(each);
            }
        }
    }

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

    /// Whether a [team's volume](teams) leaves the caller these rights here.
    pub(super) fn is_within_shares(&self, cred: &Cred, mask: u8) -> bool {
        let chain: Vec<_> = self.chain.iter().map(|(_, inode)| inode.into()).collect();
        teams::limit(cred, &chain) & mask == mask
    }

    /// The policies in force that come from inputs.
    pub(super) fn inherited(&self) -> impl Iterator<Item = &str> {
        self.restrictions.iter().flat_map(|(_, each)| each.in_force()).map(|each| each.policy.as_str())
    }

    /// The policies that are attached here, or where an inode of `chain` has moved.
    pub(super) fn attached(&self) -> impl Iterator<Item = &str> {
        self.policies.iter().chain(self.moved.iter().map(|(_, policy)| policy)).map(String::as_str)
    }

    /// The policies that decide a right.
    pub(super) fn deciding(&self, right: Right) -> BTreeSet<&str> {
        match right {
            Right::Read => self.attached().chain(self.inherited()).collect(),
            Right::Write => self.policies.iter().map(String::as_str).collect(),
        }
    }

    pub(super) fn is_erased(&self) -> bool {
        self.restrictions.iter().any(|(_, each)| each.is_erased)
    }

    /// The same inode, under further policies.
    pub(super) fn with(&self, policies: impl IntoIterator<Item = String>) -> Place {
        let mut place = self.clone();
        place.policies.extend(policies);
        place
    }
}

impl Judge<'_> {
    pub(super) fn index(&self) -> Result<&Index, Fail> {
        if let Some(known) = self.index.get() {
            return Ok(known);
        }
        let space = records::head(self.view, self.volume)?.space;
        let index = self.cache.unwrap_or(&BindingCache::default()).get(self.view, space)?;
        Ok(self.index.get_or_init(|| index))
    }

    /// The bindings of all volumes of the space.
    pub(super) fn bindings(&self) -> Result<&[Binding], Fail> {
        Ok(&self.index()?.list)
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
        let mut survivors = BTreeSet::new();
        for chain in place.chains() {
            for (at, then) in chain {
                let Some(is) = records::inode_if(&now, self.volume, *at)?.filter(|is| is.btime == then.btime) else {
                    continue;
                };
                // An unlinked inode keeps its place until the leader has examined it.
                if is.nlink > 0 || moves::is_queued(self.view, self.space()?, self.volume, *at)? {
                    survivors.insert(*at);
                }
                if is.nlink > 0 {
                    break;
                }
            }
        }

        for at in survivors {
            let mut today = self.place_in(self.volume, None, at)?;
            if at != ino {
                today.above.clone_from(&today.policies);
            }
            place.absorb(today);
        }
        Ok(place)
    }

    pub(super) fn place_in(&self, volume: VolumeId, epoch: Option<Epoch>, ino: Ino) -> Result<Place, Fail> {
        self.place_by_names(&seen(self.view, volume, epoch)?, volume, &Target { epoch, ino, name: None })
    }

    /// For an inode that could be under any policy of the volume.
    pub(super) fn under_all(&self, mut place: Place) -> Result<Place, Fail> {
        place.policies = self.all_policies()?;
        place.above.clone_from(&place.policies);
        place.restrictions.push((Ino::ROOT, self.all_inherited()?));
        Ok(place)
    }

    /// What governs the first inode of `chain` by way of the others.
    pub(super) fn place_along(
        &self,
        layers: &dyn View,
        volume: VolumeId,
        target: &Target,
        chain: Vec<(Ino, Inode)>,
    ) -> Result<Place, Fail> {
        let mut place = self.place_unmoved(layers, volume, target, chain)?;
        for (ino, inode) in &place.chain {
            if place.restrictions.iter().any(|(dir, each)| dir == ino && each.in_force().next().is_some()) {
                moves::insert(&mut place.sources.restricted, Birth { ino: *ino, time: inode.btime });
            }
        }

        self.add_moves(&mut place, volume)?;
        Ok(place)
    }

    fn place_unmoved(
        &self,
        layers: &dyn View,
        volume: VolumeId,
        target: &Target,
        chain: Vec<(Ino, Inode)>,
    ) -> Result<Place, Fail> {
        let Target { epoch, ino, .. } = *target;
        let mut restrictions = self.restrictions_of(&chain)?;
        restrictions.extend(self.of_version_file(layers, volume, &chain)?);
        if let Some(former) = self.memory.and_then(|memory| memory.former_dir(volume, &chain)) {
            // Policies may have been attached above it since.
            let survivor = self.place_in(volume, epoch, former.survivor(layers, volume)?)?;
            let policies = &former.policies | &survivor.policies;
            restrictions.extend(former.restrictions.iter().cloned().chain(survivor.restrictions));
            return Ok(Place { above: policies.clone(), policies, restrictions, ..Place::ungoverned(target, chain) });
        }
        if chain.last().is_none_or(|(top, _)| *top != Ino::ROOT) {
            // Its directory is gone.
            return self.under_all(Place { restrictions, ..Place::ungoverned(target, chain) });
        }

        let index = self.index()?;
        let is_own = |at: &usize| index.list[*at].holds_in(volume);
        // Runs of `index.paths`. There are several only for a file with several names, or below a removed directory.
        let mut ways: Vec<&[usize]> = vec![&index.paths];
        let mut policies = Policies::new();
        let mut above = Policies::new();
        let mut sources = PolicySources::default();
        for (depth, (at, inode)) in chain.iter().rev().enumerate() {
            ways.retain(|run| !run.is_empty());
            if depth > 0 && !ways.is_empty() {
                let step = Step { view: layers, volume, index, dir: &chain[chain.len() - depth], depth: depth - 1 };
                ways = step.follow(&ways, *at, inode)?;
            }

            if *at == ino {
                above.clone_from(&policies);
            }
            let mut applying = index.positions_on(*at).to_vec();
            applying.retain(|each| index.list[*each].bound.is_on(*at, inode));
            for run in &mut ways {
                let (ending, longer) = run.split_at(run.partition_point(|way| index.path(*way).len() == depth));
                applying.extend(ending);
                *run = longer;
            }
            for each in applying.into_iter().filter(is_own) {
                policies.insert(index.list[each].bound.policy.clone());
                moves::insert(&mut sources.attachments, index.attachments[each]);
            }
            policies.extend(self.guard.policies_on(*at, inode).iter().cloned());
        }

        let ways = ways.into_iter().flatten().copied().filter(is_own).collect();
        Ok(Place { policies, above, ways, restrictions, sources, ..Place::ungoverned(target, chain) })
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
        let index = self.index()?;
        let candidates: Vec<&Binding> = if below { index.list.iter().collect() } else { index.on(dir).collect() };
        let own = candidates.into_iter().filter(|each| each.holds_in(self.volume)).map(|each| &each.bound);
        let earlier = self.guard.bounds();
        let layers = seen(self.view, self.volume, None)?;

        let mut policies = Policies::new();
        for bound in own.filter(|bound| bound.dir.is_some()).chain(&earlier) {
            if (below || bound.dir.is_some_and(|(ino, _)| ino == dir))
                && !policies.contains(&bound.policy)
                && let Some((ino, _)) = locate(&layers, self.volume, bound)?
                && ancestry(&layers, self.volume, ino)?.iter().any(|(above, _)| *above == dir)
            {
                policies.insert(bound.policy.clone());
            }
        }
        Ok(policies)
    }
}

/// One step from a directory towards an inode, along the bound paths that lead through that directory.
struct Step<'a, 'b> {
    view: &'b dyn View,
    volume: VolumeId,
    index: &'a Index,
    dir: &'b (Ino, Inode),
    /// That of the directory.
    depth: usize,
}

impl<'a> Step<'a, '_> {
    /// The runs of `ways` that lead on to an inode. Within each, all have the same name for it.
    fn follow(&self, ways: &[&'a [usize]], ino: Ino, inode: &Inode) -> Result<Vec<&'a [usize]>, Fail> {
        let has_one_name = inode.kind == Kind::Directory || inode.nlink == 1;
        let through =
            |name: &Name| -> Vec<_> { ways.iter().map(|run| self.index.through(run, self.depth, name)).collect() };
        let is_removed_dir = inode.kind == Kind::Directory && inode.nlink == 0;
        if is_removed_dir && let Ok(name) = Name::parse(inode.target.to_vec()) {
            return Ok(through(&name));
        }
        if has_one_name
            && let Some(name) = self.index.hint(ino)
            && self.leads_to(&name, ino)?
        {
            return Ok(through(&name));
        }

        let name_of = |way: &usize| &self.index.path(*way)[self.depth];
        let mut runs = Vec::new();
        for mut rest in ways.iter().copied() {
            while let Some(first) = rest.first() {
                let run = self.index.through(rest, self.depth, name_of(first));
                runs.push(run);
                rest = &rest[run.len()..];
            }
        }
        // It was removed by a mirror or at a lower feature level, and could have had any of the names.
        if is_removed_dir {
            return Ok(runs);
        }

        let mut names = Vec::new();
        if runs.len() <= 1 || (runs.len() as u64) * ENTRIES_PER_LOOKUP < self.dir.1.size {
            for name in runs.iter().map(|run| name_of(&run[0])) {
                if !names.contains(name) && self.leads_to(name, ino)? {
                    names.push(name.clone());
                }
            }
        } else {
            names = names_in(self.view, self.volume, self.dir.0, ino)?;
        }

        if has_one_name && let [name] = &names[..] {
            self.index.set_hint(ino, name.clone());
        }
        Ok(names.iter().flat_map(through).collect())
    }

    fn leads_to(&self, name: &Name, wanted: Ino) -> Result<bool, ViewError> {
        let entry = records::dirent(self.view, self.volume, self.dir.0, name)?;
        Ok(matches!(entry, Some(Dirent::Inode { ino, .. }) if ino == wanted))
    }
}

/// All names that an inode has in a directory.
pub(super) fn names_in(view: &dyn View, volume: VolumeId, dir: Ino, wanted: Ino) -> Result<Vec<Name>, Fail> {
    let mut names = Vec::new();
    records::scan(view, keys::dirents(volume, dir, None), |key, value| {
        if matches!(records::born(key, value)?, Dirent::Inode { ino, .. } if ino == wanted) {
            let name = keys::ino_and_rest(key).and_then(|(_, rest)| keys::name_rest(rest));
            names.push(name.map_err(|err| records::damaged(key, &err))?.to_vec());
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(names.into_iter().map(Name::parse).collect::<Result<_, _>>()?)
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
