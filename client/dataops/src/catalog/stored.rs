//! Entries as the cluster stores them, and where their directories are now.
//!
//! An entry belongs to a directory of the volume in a slot. Its document has the path at which it was listed, which
//! everyone who sees the entry may know. A reader replaces that with the current path, as far as it may see its names.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::{BoxFuture, try_join_all};
use serde::{Deserialize, Serialize};
use weft_client::fs::Fs;
use weft_client::governance::{CatalogEntry, EntryId};
use weft_client::locate::DirLookup;
use weft_client::{Ino, SlotId, Timestamp, Volume, VolumeId, site};

use super::Entry;
use crate::error::{Error, Result};
use crate::locate::{Outage, Route, VolumePaths, volume_paths};
use crate::path;

/// The volumes that are asked at once.
const CONCURRENCY: usize = 32;

/// The JSON of an entry.
#[derive(Serialize, Deserialize)]
pub(super) struct Document {
    #[serde(flatten)]
    pub(super) entry: Entry,
    /// Missing if the entry was stored below feature level 12, or by a client of that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) directory: Option<Directory>,
}

/// What the inode number and the path do not tell of a listed directory.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Directory {
    /// Seconds and nanoseconds. A clone and its origin give the same numbers to different directories.
    born: (i64, u32),
    /// How many of the names of the listed path are in its volume.
    depth: usize,
}

impl Directory {
    /// `None` until the cluster has indexed the directory.
    pub(super) async fn of(fs: &Fs, volume: &Volume, ino: Ino) -> Result<Option<Directory>> {
        let found = volume.find_directories(fs.cred(), &[ino]).await?;
        Ok(match found.as_deref() {
            Some([DirLookup::Present { born, path }]) => {
                Some(Directory { born: (born.secs, born.nanos), depth: path.len() })
            }
            _ => None,
        })
    }
}

/// An entry with its key.
pub(super) struct Stored {
    pub(super) id: EntryId,
    /// After [`follow`], it has the current path.
    pub(super) entry: Entry,
    /// Whether [`follow`] has found that its directory is not in the slot's volume. A rollback may bring it back.
    pub(super) is_gone: bool,
    listed_at: String,
    directory: Option<Directory>,
}

impl Stored {
    /// Any client may have written a document, so one that does not parse must not break the catalog.
    pub(super) fn parse(stored: CatalogEntry) -> Option<Stored> {
        let Document { mut entry, directory } = serde_json::from_str(&stored.document).ok()?;
        if !stored.user.is_empty() {
            entry.owner = stored.user;
        }
        Some(Stored { id: stored.id, listed_at: entry.path.clone(), entry, is_gone: false, directory })
    }

    /// An entry whose volume is not attached still goes by the path at which it was listed.
    pub(super) fn is_at(&self, path: &str) -> bool {
        self.entry.path == path || (!self.entry.path.starts_with('/') && self.listed_at == path)
    }

    /// Whether it describes the directory that now has its inode number in `volume`.
    fn describes(&self, volume: &site::Volume, born: Timestamp, below: &Route) -> bool {
        if self.id.1 == Ino::ROOT {
            return true;
        }
        if let Some(directory) = self.directory {
            return directory.born == (born.secs, born.nanos);
        }

        // A directory that was made in a clone may have the number of one that was listed in the clone's origin.
        let may_be_another = volume.origin.is_some() && born >= volume.created;
        !may_be_another || below.name().is_none_or(|name| name == path::split(&self.listed_at).1)
    }

    /// Gives it the path of its directory, which is at `below` in its volume.
    fn move_to(&mut self, volume: &VolumePaths, below: &Route) {
        let depth = self.directory.map_or(below.depth(), |directory| directory.depth);
        let (listed_top, listed_below) = Route::parse(&self.listed_at).split_end(depth);
        let below = below.or_earlier(&listed_below);

        let is_as_listed = |top: &&Route| top.depth() == listed_top.depth() && top.agrees_with(&listed_top);
        let as_listed = volume.routes.iter().find(is_as_listed);
        self.entry.path = match as_listed.or(volume.routes.first()) {
            Some(top) => top.or_earlier(&listed_top).join(&below).text(),
            None if volume.is_unknown => listed_top.join(&below).text(),
            None => volume.by_name(&below),
        };

        // Without a title of its own, it has the name of its directory.
        if self.entry.title == path::split(&self.listed_at).1 {
            self.entry.title = path::split(&self.entry.path).1.to_string();
        }
    }
}

/// Gives the entries the paths that their directories have now, and marks those whose directories are gone. Where a
/// group is down, they keep the paths at which they were listed.
pub(super) fn follow<'a>(fs: &'a Fs, entries: &'a mut [Stored]) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        if entries.is_empty() {
            return Ok(());
        }

        let present = find_in_volumes(fs, entries).await?;
        let wanted: BTreeSet<VolumeId> = present.iter().map(|each| each.volume).collect();
        if let Some(paths) = Outage::Tolerated.answer(volume_paths(fs, &wanted)).await? {
            for Present { at, volume, below } in present {
                entries[at].move_to(&paths[&volume], &below);
            }
        }
        Ok(())
    })
}

/// Copies the entries of the slot that a promoted volume has left, for its directories that are not listed in its
/// present one. The originals stay, and count again if the promotion is undone.
pub(super) async fn adopt(fs: &Fs, promoted: &Volume, left: SlotId, entries: &[Stored]) -> Result<()> {
    let volume = promoted.info();
    let mut present = BTreeMap::new();
    let mut earlier = Vec::new();
    for stored in entries {
        if stored.id.0 == volume.slot {
            present.insert(stored.id.1, stored);
        } else if stored.id.0 == left {
            earlier.push(stored);
        }
    }

    let dirs: Vec<Ino> = earlier.iter().map(|stored| stored.id.1).collect();
    let Some(lookups) = promoted.find_directories(fs.cred(), &dirs).await? else { return Ok(()) };
    for (stored, lookup) in earlier.into_iter().zip(lookups) {
        let DirLookup::Present { born, path } = lookup else { continue };
        let dir = stored.id.1;
        let below = Route::of(&path);
        let other = present.get(&dir);
        if !stored.describes(volume, born, &below) || other.is_some_and(|other| other.describes(volume, born, &below)) {
            continue;
        }

        // An update would keep the owner of that entry, which is of another directory.
        if other.is_some() {
            promoted.set_catalog_entry(fs.cred(), dir, None).await?;
        }
        let document = Document { entry: stored.entry.clone(), directory: stored.directory };
        let document = serde_json::to_string(&document).expect("the keys are strings");
        promoted.update_catalog_entry(fs.cred(), dir, document).await?;
    }
    Ok(())
}

/// The directory of the entry at a position in the list.
struct Present {
    at: usize,
    volume: VolumeId,
    below: Route,
}

/// Finds the entries' directories in their volumes, and marks the entries whose directories are gone.
async fn find_in_volumes(fs: &Fs, entries: &mut [Stored]) -> Result<Vec<Present>> {
    let mut by_slot = BTreeMap::<SlotId, Vec<usize>>::new();
    for (at, stored) in entries.iter().enumerate() {
        by_slot.entry(stored.id.0).or_default().push(at);
    }

    let mut volumes = fs.client().volumes().await?;
    volumes.retain(|volume| volume.is_live() && by_slot.contains_key(&volume.slot));

    let mut answers = Vec::new();
    for some in volumes.chunks(CONCURRENCY) {
        let mut requests = Vec::new();
        for volume in some {
            let dirs: Vec<Ino> = by_slot[&volume.slot].iter().map(|at| entries[*at].id.1).collect();
            requests.push(look_up(fs, volume.id, dirs));
        }
        answers.extend(try_join_all(requests).await?);
    }

    let mut present = Vec::new();
    for (volume, lookups) in volumes.iter().zip(answers) {
        for (&at, lookup) in by_slot[&volume.slot].iter().zip(lookups) {
            match lookup {
                DirLookup::Present { born, path } if entries[at].describes(volume, born, &Route::of(&path)) => {
                    present.push(Present { at, volume: volume.id, below: Route::of(&path) });
                }
                DirLookup::Present { .. } | DirLookup::Absent | DirLookup::NotDirectory => entries[at].is_gone = true,
                _ => {}
            }
        }
    }
    Ok(present)
}

/// Empty if the volume's group cannot tell.
async fn look_up(fs: &Fs, volume: VolumeId, dirs: Vec<Ino>) -> Result<Vec<DirLookup>> {
    let request = async {
        let volume = fs.client().volume_by_id(volume).await?;
        Ok::<_, Error>(volume.find_directories(fs.cred(), &dirs).await?)
    };
    Ok(Outage::Tolerated.answer(request).await?.flatten().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use weft_core::namespace::clone::Origin;

    use super::*;

    const BORN: Timestamp = Timestamp { secs: 100, nanos: 5 };

    /// An entry of Weft 0.2.1, or with `depth` one of today.
    fn listed(path: &str, depth: Option<usize>) -> Stored {
        let entry = Entry { path: path.into(), title: path::split(path).1.into(), ..Entry::default() };
        let directory = depth.map(|depth| Directory { born: (BORN.secs, BORN.nanos), depth });
        let document = serde_json::to_string(&Document { entry: entry.clone(), directory }).unwrap();
        assert_eq!(serde_json::from_str::<Entry>(&document).unwrap(), entry, "released clients read it");
        Stored::parse(CatalogEntry { id: (SlotId(2), Ino(9)), user: String::new(), document }).unwrap()
    }

    fn moved(mut stored: Stored, tops: &[&str], below: &str) -> Entry {
        let routes = tops.iter().copied().map(Route::with_hidden).collect();
        stored.move_to(&VolumePaths { name: "v".into(), routes, is_unknown: false }, &Route::with_hidden(below));
        stored.entry
    }

    #[test]
    fn an_entry_gets_the_current_path_and_keeps_the_listed_names_for_hidden_ones() {
        for depth in [None, Some(2)] {
            let path = |tops: &[&str], below: &str| moved(listed("/risk/v/a/t", depth), tops, below).path;
            assert_eq!(path(&["/old"], "/b/u"), "/old/b/u");
            assert_eq!(path(&["/other", "/risk/v"], "/a/t"), "/risk/v/a/t");
            assert_eq!(path(&["/org/credit/…"], "/a/…"), "/org/credit/v/a/t");
            assert_eq!(path(&[], "/a/t"), "v:/a/t");
        }

        assert_eq!(moved(listed("/risk/v/t", Some(1)), &["/risk/…"], "/secret/…/…").path, "/risk/v/secret/…/t");
        assert_eq!(moved(listed("/t", Some(1)), &["/"], "/u").title, "u");
    }

    #[test]
    fn a_directory_of_a_promoted_clone_does_not_get_the_entry_of_its_number() {
        let origin = Origin { volume: VolumeId(1), epoch: weft_client::Epoch(1) };
        let plain = site::Volume::default();
        let clone = site::Volume { origin: Some(origin), created: Timestamp { secs: 50, nanos: 0 }, ..plain.clone() };
        let renamed = Route::parse("/u");

        assert!(listed("/v/t", Some(1)).describes(&clone, BORN, &renamed));
        assert!(!listed("/v/t", Some(1)).describes(&clone, Timestamp { nanos: 6, ..BORN }, &Route::parse("/t")));
        assert!(listed("/v/t", None).describes(&plain, BORN, &renamed));
        assert!(!listed("/v/t", None).describes(&clone, BORN, &renamed));
    }
}
