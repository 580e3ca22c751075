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
use crate::release::{self, Ledger};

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
    /// Missing on a lazy mirror, and if a client of Weft 0.2.1 or earlier stored the entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) source: Option<Source>,
}

/// The JSON of an entry that is not shown, until a rollback brings back a version that it may describe.
#[derive(Serialize, Deserialize)]
struct Withdrawn {
    /// Released clients and lazy mirrors skip a document whose path is null.
    path: (),
    withdrawn: Document,
}

impl Document {
    /// A withdrawn entry that is stale in every volume, so that readers show it once its path has a version.
    pub(super) fn placeholder(entry: Entry, directory: Option<Directory>) -> String {
        Document { entry, directory, source: Some(Source { volume: 0, version: None }) }.withdrawn()
    }

    fn withdrawn(self) -> String {
        serde_json::to_string(&Withdrawn { path: (), withdrawn: self }).expect("the keys are strings")
    }
}

/// What an entry was described from.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Source {
    pub(super) volume: u64,
    pub(super) version: Option<VersionId>,
}

/// The directory of a version.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VersionId {
    pub(super) ino: u64,
    pub(super) born: (i64, u32),
}

impl VersionId {
    pub(super) async fn of(ledger: &Ledger, version: u64) -> Result<VersionId> {
        let dir = ledger.version_dir(version).await?;
        Ok(VersionId { ino: dir.ino.0, born: (dir.btime.secs, dir.btime.nanos) })
    }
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
    /// Whether [`follow`] has found that it may describe the releases of a volume that has left the slot.
    pub(super) is_stale: bool,
    pub(super) is_withdrawn: bool,
    listed_at: String,
    directory: Option<Directory>,
    source: Option<Source>,
}

impl Stored {
    /// Any client may have written a document, so one that does not parse must not break the catalog.
    pub(super) fn parse(stored: CatalogEntry) -> Option<Stored> {
        let (document, is_withdrawn) = match serde_json::from_str(&stored.document) {
            Ok(document) => (document, false),
            Err(_) => (serde_json::from_str::<Withdrawn>(&stored.document).ok()?.withdrawn, true),
        };
        let Document { mut entry, directory, source } = document;
        if !stored.user.is_empty() {
            entry.owner = stored.user;
        }

        let listed_at = entry.path.clone();
        Some(Stored {
            id: stored.id,
            entry,
            is_gone: false,
            is_stale: false,
            is_withdrawn,
            listed_at,
            directory,
            source,
        })
    }

    pub(super) fn is_release(&self) -> bool {
        release::Kind::parse(&self.entry.kind).is_some()
    }

    /// A volume's root outlasts the deletion of its releases, as a plain directory.
    pub(super) fn may_have_versions(&self) -> bool {
        self.is_release() || self.id.1 == Ino::ROOT
    }

    /// The version that it describes, if that is recorded.
    pub(super) fn version(&self) -> Option<VersionId> {
        self.source?.version
    }

    /// The entry without anything that is taken from a version.
    pub(super) fn bare_entry(&self) -> Entry {
        let Entry { path, kind, owner, .. } = self.entry.clone();
        Entry { title: path::split(&path).1.into(), path, kind, owner, ..Entry::default() }
    }

    /// The document that withdraws it in `volume`.
    pub(super) fn withdrawal(&self, volume: VolumeId) -> String {
        let entry = Entry { path: self.listed_at.clone(), title: String::new(), ..self.bare_entry() };
        let source = Some(Source { volume: volume.0, version: None });
        Document { entry, directory: self.directory, source }.withdrawn()
    }

    fn is_stale_in(&self, volume: &site::Volume) -> bool {
        self.may_have_versions() && self.source.map_or(volume.origin.is_some(), |source| source.volume != volume.id.0)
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
        for &at in &by_slot[&volume.slot] {
            entries[at].is_stale = entries[at].is_stale_in(volume);
        }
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
        let document = serde_json::to_string(&Document { entry: entry.clone(), directory, source: None }).unwrap();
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
    fn released_clients_skip_a_withdrawn_entry() {
        let stored = listed("/v/t", Some(1));
        let document = stored.withdrawal(VolumeId(2));
        assert!(serde_json::from_str::<Entry>(&document).is_err());
        assert!(Stored::parse(CatalogEntry { id: stored.id, user: String::new(), document }).unwrap().is_withdrawn);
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
