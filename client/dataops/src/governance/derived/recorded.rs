//! Follows the [resolved origins](crate::governance::resolved) of products to where their directories are now.

use std::collections::{BTreeMap, BTreeSet};

use weft_client::locate::DirLookup;
use weft_client::{Ino, Volume, site};
use weft_core::governance::hints::Birth;

use super::{Graph, Key, Node, Source, is_within};
use crate::error::{Error, Result};
use crate::governance::resolved::ResolvedOrigin;
use crate::locate::{Doubt, Route};

/// A recorded directory in one live volume.
pub(super) struct Place {
    volume: String,
    path: String,
    pub(super) is_governed: bool,
}

impl Graph<'_> {
    /// Fills `places` and `governed_files`. Returns a problem for each volume that could not be asked.
    pub(super) async fn locate_origins(&mut self, volumes: &[site::Volume]) -> Vec<String> {
        // The birth of its root identifies a volume and its copies, also at another site.
        let mut by_root = BTreeMap::<Birth, BTreeSet<Ino>>::new();
        for origin in self.nodes.iter().flat_map(Node::origins) {
            if let Some(root) = root_of(origin) {
                by_root.entry(root).or_default().extend(births(origin).map(|dir| dir.ino));
            }
        }

        for root in self.nodes.iter().flat_map(Node::files).filter_map(|record| Birth::parse(&record.root)) {
            by_root.entry(root).or_default();
        }

        let mut problems = Vec::new();
        for volume in volumes {
            if volume.is_live()
                && !by_root.is_empty()
                && let Err(error) = self.locate_in(volume, &by_root).await
            {
                problems.push(format!("the inputs in volume {} were not examined: {error}", volume.name));
            }
        }
        problems
    }

    async fn locate_in(&mut self, info: &site::Volume, by_root: &BTreeMap<Birth, BTreeSet<Ino>>) -> Result<()> {
        let fs = self.fs;
        let volume = fs.client().volume_by_id(info.id).await?;
        let root = volume.find_directories(fs.cred(), &[Ino::ROOT]).await?.ok_or_else(unindexed)?.pop();
        let Some(DirLookup::Present { born, .. }) = root else { return Ok(()) };
        let root = Birth { ino: Ino::ROOT, time: born };
        let Some(inos) = by_root.get(&root) else { return Ok(()) };

        for (dir, place) in self.find_places(info, &volume, inos.iter().copied().collect()).await? {
            self.places.entry(dir).or_default().push(place);
        }
        Box::pin(self.locate_files(info, &volume, root)).await
    }

    /// Those of these directories that exist.
    pub(super) async fn find_places(
        &self,
        info: &site::Volume,
        volume: &Volume,
        inos: Vec<Ino>,
    ) -> Result<Vec<(Birth, Place)>> {
        let lookups = volume.find_directories(self.fs.cred(), &inos).await?.ok_or_else(unindexed)?;
        let policies = volume.governing(self.fs.cred(), &inos).await?;

        let mut found = Vec::new();
        for ((ino, lookup), governing) in inos.into_iter().zip(lookups).zip(policies) {
            let (time, route) = match lookup {
                DirLookup::Present { born, path } => (born, Route::of(&path)),
                DirLookup::Absent | DirLookup::NotDirectory => continue,
                _ => return Err(unindexed()),
            };
            let Some(governing) = governing else { continue };

            let path = self.shown(info, &route);
            let place = Place { volume: info.name.clone(), is_governed: self.governs(&path, &governing), path };
            found.push((Birth { ino, time }, place));
        }
        Ok(found)
    }

    pub(super) fn of_restored(&self, copy: &Node) -> Vec<Source> {
        let Some(original) = copy.document.copy_of.as_deref().and_then(Birth::parse) else { return Vec::new() };
        let found = prefer(self.get(Key::Birth(original)), |at| self.nodes[*at].volume.id == copy.volume.id);
        if found.is_empty() {
            return vec![Source::Missing("(the result that it was restored from)".into())];
        }
        found.into_iter().map(Source::Node).collect()
    }

    pub(super) fn of_origin(&self, origin: &ResolvedOrigin) -> Vec<Source> {
        if origin.dangling {
            return vec![Source::Uncertain(origin.path.clone())];
        }

        let has_path = !origin.path.is_empty();
        let name = if has_path { origin.path.clone() } else { format!("{}:/", origin.volume) };
        let mut is_governed = has_path && self.attached.iter().any(|top| is_within(&origin.path, top));
        let has_policy_below = has_path && self.attached.iter().any(|top| is_within(top, &origin.path));
        let mut is_missing = origin.partial || root_of(origin).is_none_or(|root| !self.places.contains_key(&root));

        let mut found = Vec::new();
        for dir in births(origin) {
            let products = prefer(self.get(Key::Birth(dir)), |at| self.nodes[*at].volume.name == origin.volume);
            is_missing |= products.is_empty() && origin.versions.contains(&dir.to_string());
            found.extend(products.into_iter().map(Source::Node));
            is_governed |= self.has_arrived(dir, &origin.volume);

            let places: Vec<&Place> = self.places.get(&dir).into_iter().flatten().collect();
            is_missing |= places.is_empty() && has_policy_below;
            for place in prefer(places, |place| place.volume == origin.volume) {
                is_governed |= place.is_governed;
                if origin.trees.contains(&dir.to_string()) {
                    found.push(self.of_tree(&place.path));
                }
            }
        }

        for product in origin.products.iter().filter_map(|text| Birth::parse(text)) {
            is_missing |= self.get(Key::Birth(product)).is_empty() && !self.places.contains_key(&product);
        }

        if is_governed {
            found.push(Source::Governed(name));
        } else if is_missing {
            found.push(Source::Missing(name));
        }
        found
    }
}

impl Node {
    pub(super) fn origins(&self) -> impl Iterator<Item = &ResolvedOrigin> {
        self.document.provenance.resolved.iter().flat_map(|resolved| &resolved.origins)
    }
}

fn unindexed() -> Error {
    Error::Conflict(Doubt::NotRecorded.to_string())
}

fn births(origin: &ResolvedOrigin) -> impl Iterator<Item = Birth> {
    origin.directories.iter().filter_map(|text| Birth::parse(text))
}

fn root_of(origin: &ResolvedOrigin) -> Option<Birth> {
    births(origin).find(|dir| dir.ino == Ino::ROOT)
}

/// A clone may have policies of its own, so other copies count only if the recorded one is gone.
pub(super) fn prefer<T>(mut copies: Vec<T>, is_recorded: impl Fn(&T) -> bool) -> Vec<T> {
    if copies.iter().any(&is_recorded) {
        copies.retain(is_recorded);
    }
    copies
}
