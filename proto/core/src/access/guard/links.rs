//! Places a file by the names that it has. They are all in its recorded parent, unless it was linked before the guard.

use std::collections::BTreeMap;

use super::place::{Place, names_in};
use super::{Judge, Note, Target};
use crate::governance::Right;
use crate::ids::{Ino, VolumeId};
use crate::level::FeatureLevel;
use crate::machine;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::labels::{Guard, ancestry};
use crate::namespace::{names, records};
use crate::view::View;

/// Where an inode has names.
#[derive(Clone)]
pub(super) enum Links {
    InParent,
    /// One for each directory.
    Elsewhere(Vec<Link>),
    /// The index has yet to reach one of them.
    Unindexed,
}

#[derive(Clone)]
pub(super) struct Link {
    name: Name,
    /// The file first.
    chain: Vec<(Ino, Inode)>,
    is_governed: bool,
}

impl Place {
    /// The inode with the directories above it, by each of its directories.
    pub(super) fn chains(&self) -> Vec<&[(Ino, Inode)]> {
        match &self.links {
            Links::Elsewhere(links) => links.iter().map(|link| &link.chain[..]).collect(),
            Links::InParent | Links::Unindexed => vec![&self.chain],
        }
    }

    /// For the audit trail. A request does not say which name it came by, so each governed one gets a note.
    pub(super) fn notes(&self, right: Right, action: &'static str, policies: &str) -> Vec<Note> {
        let note = |target| Note { target, right, action, policies: policies.into() };
        let Links::Elsewhere(links) = &self.links else { return vec![note(self.target.clone())] };

        let mut chosen: Vec<&Link> = links.iter().filter(|link| link.is_governed).collect();
        if chosen.is_empty() {
            chosen.extend(links.first());
        }

        let entry =
            |link: &Link| Target { epoch: self.target.epoch, ino: link.chain[1].0, name: Some(link.name.clone()) };
        chosen.into_iter().map(entry).map(note).collect()
    }
}

impl Judge<'_> {
    /// An inode under the policies of every directory that has a name for it. Its chain is one that the caller reaches.
    pub(super) fn place_by_names(&self, layers: &dyn View, volume: VolumeId, target: &Target) -> Result<Place, Fail> {
        let chain = ancestry(layers, volume, target.ino)?;
        let file = chain[0].clone();

        let found = match self.names_elsewhere(layers, volume, target.ino, &file.1)? {
            Some(found) if found.is_empty() => return self.place_along(layers, volume, target, chain),
            Some(found) => found,
            None => {
                let place = self.under_all(self.place_along(layers, volume, target, chain)?)?;
                return Ok(Place { links: Links::Unindexed, ..place });
            }
        };

        let mut links = Vec::new();
        let mut places = Vec::new();
        for (dir, name) in found {
            let chain: Vec<_> = std::iter::once(file.clone()).chain(ancestry(layers, volume, dir)?).collect();
            let place = self.place_along(layers, volume, target, chain.clone())?;
            links.push(Link { name, chain, is_governed: !place.deciding(Right::Read).is_empty() });
            places.push(place);
        }

        let reached = places.iter().position(|place| place.is_reachable(self.subject.cred));
        let mut place = Place { links: Links::Elsewhere(links), ..places.swap_remove(reached.unwrap_or(0)) };
        places.into_iter().for_each(|other| place.absorb(other));
        Ok(place)
    }

    /// A name in each of an inode's directories. Empty if that is only its parent, and `None` if one is unknown.
    fn names_elsewhere(
        &self,
        layers: &dyn View,
        volume: VolumeId,
        ino: Ino,
        file: &Inode,
    ) -> Result<Option<BTreeMap<Ino, Name>>, Fail> {
        let in_parent = Some(BTreeMap::new());
        if file.kind == Kind::Directory || file.nlink == 0 {
            return Ok(in_parent);
        }
        if file.nlink == 1
            && let Some(name) = self.index()?.hint(ino)
            && records::dirent(layers, volume, file.parent, &name)? == Some(Dirent::Inode { ino, kind: file.kind })
        {
            return Ok(in_parent);
        }

        let found = names::of_file(layers, volume, ino, file)?;
        if !found.is_empty() && (file.nlink == 1 || names::has_all_files(self.view, volume)?) {
            let Some(name) = found.get(&file.parent).filter(|_| found.len() == 1) else { return Ok(Some(found)) };
            self.index()?.set_hint(ino, name.clone());
            return Ok(in_parent);
        }

        let has_index = machine::has_level(self.view, FeatureLevel::REFERENCES)?
            && Guard::exists(self.view, records::head(self.view, volume)?.space)?;
        let is_known = !has_index || names_in(layers, volume, file.parent, ino)?.len() == file.nlink as usize;
        Ok(in_parent.filter(|_| is_known))
    }
}
