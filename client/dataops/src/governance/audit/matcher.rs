//! Decides which events concern a subject: by their paths, and by identity across renames and clones.

use std::collections::{BTreeMap, BTreeSet};

use weft_client::fs::Fs;
use weft_client::governance::{Event, action};
use weft_client::{ClusterMap, Flags, Ino, Kind, SpaceId, VolumeId};
use weft_core::governance::audit::InodeId;

use super::subject::{Anchor, Subject};
use super::unnamed::UnnamedReads;
use super::unplaced::LAST_KNOWN;
use super::{place, warnings, without_snapshot};
use crate::error::Result;
use crate::governance::inspect_all;
use crate::locate::{Outage, Route, VolumePaths};

/// A count may be dated this long after its first read.
const COUNT_DELAY_MS: i64 = 2 * 60 * 1000;
/// How the detail of a governed access begins.
const UNDER_POLICY: &str = "under policy ";

/// Matches one page of events.
pub(super) struct Matcher<'a> {
    subject: &'a Subject,
    map: &'a ClusterMap,
    volumes: &'a BTreeMap<VolumeId, VolumePaths>,
    doubts: &'a mut Doubts,
    /// Those with a volume that is attached at or below the subject.
    nested: BTreeSet<SpaceId>,
    /// For the inodes that were read elsewhere and still exist, whether they are below the subject now.
    is_inside: BTreeMap<InodeId, bool>,
    /// For the same inodes, the latest time at which a file may have left them.
    changed_ms: BTreeMap<InodeId, i64>,
    /// Those of them that have no policy.
    open: BTreeSet<InodeId>,
}

/// The evidence so far that a search misses readers.
#[derive(Default)]
pub(super) struct Doubts {
    unnamed: UnnamedReads,
    pub(super) warnings: BTreeSet<&'static str>,
}

impl Doubts {
    pub(super) fn warnings(&self) -> Vec<&'static str> {
        let mut all = self.warnings.clone();
        all.extend(self.unnamed.may_exist().then_some(warnings::UNNAMED));
        all.into_iter().collect()
    }
}

impl<'a> Matcher<'a> {
    /// `volumes` must have those of the events, and their [`relatives`].
    pub(super) fn new(
        subject: &'a Subject,
        map: &'a ClusterMap,
        volumes: &'a BTreeMap<VolumeId, VolumePaths>,
        doubts: &'a mut Doubts,
    ) -> Matcher<'a> {
        doubts.warnings.extend(subject.warning);

        let mut nested = BTreeSet::new();
        for (id, paths) in volumes {
            if paths.routes.iter().any(|top| top.is_whole() && is_within(top, &subject.path)) {
                nested.extend(map.volume(*id).map(|volume| volume.space));
            }
        }
        Matcher {
            subject,
            map,
            volumes,
            doubts,
            nested,
            is_inside: BTreeMap::new(),
            changed_ms: BTreeMap::new(),
            open: BTreeSet::new(),
        }
    }

    /// Looks up where the inodes that were read outside the subject are now.
    pub(super) async fn find_moved<T>(&mut self, fs: &Fs, events: &[(T, Event)]) -> Result<()> {
        let subject = self.subject;
        let Some(anchor) = &subject.anchor else { return Ok(()) };
        let Some(&dir) = anchor.inodes.last() else { return Ok(()) };
        if subject.missing > 0 || !anchor.is_plain_directory() || self.doubts.warnings.contains(warnings::OUTAGE) {
            return Ok(());
        }

        let inos = read_outside(events, anchor.space, dir);
        let request = async {
            let volume = fs.client().volume_by_id(anchor.volume).await?;
            inspect_all(fs, &volume, &inos).await
        };
        let Some(found) = Outage::Tolerated.answer(Box::pin(request)).await? else {
            self.doubts.warnings.insert(warnings::OUTAGE);
            return Ok(());
        };

        for inspection in found.into_iter().flatten() {
            let chain: Vec<InodeId> = inspection.ancestry.iter().map(InodeId::from).collect();
            if let Some(attr) = inspection.ancestry.first() {
                let id = InodeId::from(attr);
                self.is_inside.insert(id, chain.contains(&dir));
                self.open.extend(inspection.policies.is_empty().then_some(id));
                self.changed_ms.insert(id, if attr.flags().has(Flags::SEALED) { 0 } else { attr.ctime.millis() });
            } else {
                self.doubts.warnings.insert(warnings::NOT_GOVERNOR);
            }
        }
        Ok(())
    }

    /// As [`place`]. An event keeps the names that it had in its volume.
    pub(super) fn place(&mut self, event: &mut Event) -> bool {
        let subject = self.subject;
        let volumes = self.volumes;
        let volume = volumes.get(&event.volume);
        for top in volume.into_iter().flat_map(|volume| &volume.routes) {
            self.doubts.unnamed.note(event, top, &subject.path);
        }

        let space = space_of(event, self.map);
        let anchor = subject.anchor.as_ref().filter(|anchor| Some(anchor.space) == space);
        let is_same = anchor.is_some_and(|anchor| self.matches_identity(event, anchor));
        if std::iter::once(&subject.path).chain(&subject.spellings).any(|path| place(event, volume, Some(path))) {
            return true;
        }

        let Some(volume) = volume else { return false };
        let is_nested = is_read(event) && space.is_some_and(|space| self.nested.contains(&space));
        if is_same || is_nested || self.fits_former_junction(event, volume) {
            event.path = volume.shown(&Route::parse(&event.path));
            return true;
        }

        if event.action == action::READ {
            let warning = match anchor {
                Some(anchor) => doubt_in_space(event, anchor)
                    .or_else(|| self.doubt_of_count(event, anchor))
                    .or_else(|| self.doubt_of_copy(event, anchor)),
                None => self.may_have_held(volume).then_some(warnings::DETACHED),
            };
            self.doubts.warnings.extend(warning);
        }
        false
    }

    /// The files of a count are unknown, so any may have been moved to the subject if their directory has changed.
    fn doubt_of_count(&self, event: &Event, anchor: &Anchor) -> Option<&'static str> {
        if !event.is_count() || self.subject.missing > 0 || !anchor.is_plain_directory() {
            return None;
        }

        let changed_ms = inodes_of(event).pop().and_then(|dir| self.changed_ms.get(&dir).copied());
        changed_ms.is_none_or(|time| time >= event.time_ms - COUNT_DELAY_MS).then_some(warnings::COUNTED)
    }

    /// A deleted file whose copy has a policy that its directories lack has moved under that, perhaps to the subject.
    fn doubt_of_copy(&self, event: &Event, anchor: &Anchor) -> Option<&'static str> {
        let is_copy = event.volume != anchor.volume || event.path.starts_with("/.snapshot/");
        if !is_copy
            || !event.detail.starts_with(UNDER_POLICY)
            || self.subject.missing > 0
            || !anchor.is_plain_directory()
        {
            return None;
        }

        let inodes = inodes_of(event);
        let survivor = inodes.iter().rev().find(|id| self.is_inside.contains_key(id));
        (survivor != inodes.last() && survivor.is_none_or(|dir| self.open.contains(dir))).then_some(warnings::DELETED)
    }

    /// Translates an event's path to present names, from the deepest inode that it shares with the subject's.
    fn matches_identity(&mut self, event: &Event, anchor: &Anchor) -> bool {
        // A change in a clone leaves the subject as it is.
        let is_in_clone = event.volume != anchor.volume;
        if is_in_clone && !is_read(event) {
            return false;
        }

        let inodes = inodes_of(event);
        if inodes.iter().rev().find_map(|id| self.is_inside.get(id)) == Some(&true) {
            return true;
        }

        let subject = self.subject;
        let (depth_now, depth_then) = shared_depths(&anchor.inodes, &inodes);
        let then = without_snapshot(&event.path);
        let (shared, _) = subject.path.split_end(subject.missing + anchor.inodes.len() - depth_now);
        let (_, below) = then.split_end(then.depth().saturating_sub(depth_then));
        let now = shared.join(&below);

        // A clone may have other data under the same name, such as its own next version.
        let diverges = depth_now < anchor.inodes.len() && depth_then < inodes.len();
        if is_in_clone && diverges && now.agrees_with(&subject.path) {
            return false;
        }

        self.doubts.unnamed.note(&Event { path: below.text(), ..event.clone() }, &shared, &subject.path);
        is_within(&now, &subject.path)
    }

    /// Whether the event would concern the subject if its volume had been attached at one of the missing names. The
    /// cluster does not remember removed junctions.
    fn fits_former_junction(&self, event: &Event, volume: &VolumePaths) -> bool {
        let Subject { path, missing, .. } = self.subject;
        if *missing == 0 || !self.may_have_held(volume) {
            return false;
        }

        let below = without_snapshot(&event.path);
        path.name() == Some(volume.name.as_str())
            || (1..*missing).any(|depth| is_within(&below, &path.split_end(depth).1))
    }

    fn may_have_held(&self, volume: &VolumePaths) -> bool {
        volume.routes.is_empty() && self.subject.anchor.as_ref().is_some_and(Anchor::is_plain_directory)
    }
}

/// All volumes of the spaces in which the events have read.
pub(super) fn relatives<T>(events: &[(T, Event)], map: &ClusterMap) -> Vec<VolumeId> {
    let reads = events.iter().filter(|(_, event)| is_read(event));
    let spaces: BTreeSet<SpaceId> = reads.filter_map(|(_, event)| space_of(event, map)).collect();
    map.volumes.iter().filter(|volume| spaces.contains(&volume.space)).map(|volume| volume.id).collect()
}

/// The inodes on the paths of the reads in a space that did not lead through `dir`.
fn read_outside<T>(events: &[(T, Event)], space: SpaceId, dir: InodeId) -> Vec<Ino> {
    let reads = events.iter().filter(|(_, event)| is_read(event)).filter_map(|(_, event)| event.ancestry());
    let outside = reads.filter(|read| read.space == space && !read.inodes.contains(&dir));
    let inos: BTreeSet<Ino> = outside.flat_map(|read| read.inodes).map(|id| id.ino).collect();
    inos.into_iter().collect()
}

/// Why a read that does not match may still be one of the subject.
fn doubt_in_space(event: &Event, anchor: &Anchor) -> Option<&'static str> {
    if event.detail.starts_with(LAST_KNOWN)
        || inodes_of(event).first().is_some_and(|top| event.path.starts_with(&format!("/#{}", top.ino)))
    {
        return Some(warnings::UNPLACED);
    }
    if event.path.is_empty() || inodes_of(event).len() < without_snapshot(&event.path).depth() {
        return Some(warnings::UNIDENTIFIED);
    }

    // Until its last change, a file may have been in the counted directory.
    let attr = &anchor.attr;
    let may_have_moved = (attr.btime.millis()..=attr.ctime.millis()).contains(&event.time_ms);
    (event.is_count() && attr.kind != Kind::Directory && may_have_moved).then_some(warnings::UNNAMED)
}

/// The depth in each path of the last inode of `now` that both have. That of the root is 0.
fn shared_depths(now: &[InodeId], then: &[InodeId]) -> (usize, usize) {
    let depth_then = |id: &InodeId| then.iter().position(|other| other == id).map(|at| at + 1);
    now.iter().enumerate().rev().find_map(|(at, id)| Some((at + 1, depth_then(id)?))).unwrap_or((0, 0))
}

fn inodes_of(event: &Event) -> Vec<InodeId> {
    let mut inodes = event.ancestry().map(|ancestry| ancestry.inodes).unwrap_or_default();
    // A count has the path of a directory, and the ancestry of a file in it.
    if event.is_count() {
        inodes.truncate(without_snapshot(&event.path).depth());
    }
    inodes
}

fn space_of(event: &Event, map: &ClusterMap) -> Option<SpaceId> {
    event.ancestry().map(|ancestry| ancestry.space).or_else(|| map.volume(event.volume).map(|volume| volume.space))
}

fn is_read(event: &Event) -> bool {
    [action::READ, action::OPEN].contains(&event.action.as_str())
}

fn is_within(path: &Route, dir: &Route) -> bool {
    path.agrees_with(dir) && path.depth() >= dir.depth()
}
