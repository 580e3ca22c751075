//! Finds a version for its erasure: in its ledger, in the snapshots and clones of its space, or by its tombstone.
//!
//! A clone numbers its versions and inodes by itself, so the history record of its publication identifies a version.

use std::ops::ControlFlow;

use super::copies::{SOURCE_XATTR, State, UnreadFile, VersionTrace, path_key, states};
use super::ledger::{MANIFEST, descend, inline_text};
use super::paths::{names_to, text};
use super::{seen, split};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino, SlotId, SpaceId, VolumeId};
use crate::name::XattrName;
use crate::namespace::bindings::mirror_token;
use crate::namespace::fail::Fail;
use crate::namespace::flags::{Flags, HISTORY, record_name};
use crate::namespace::outcome::Outcome;
use crate::namespace::records;
use crate::namespace::restrictions::Restriction;
use crate::namespace::tx::Tx;
use crate::refusal::Refusal;
use crate::site::Volume;
use crate::time::Timestamp;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// A tombstone with more files takes several records.
const FILES_PER_RECORD: usize = 4096;
/// A tombstone lists no files if there are more. So many fit into a command, but not into a manifest that is read.
const MAX_KEPT_FILES: usize = 200_000;
/// These serve only to list the releases that have the same files.
const MAX_FILES_WITHOUT_RUN: usize = 256;
/// Nor any if a source is longer.
const MAX_SOURCE_BYTES: usize = 4096;

/// Names a version whose ledger may be deleted, or closed to the caller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VersionPath {
    /// The snapshot, if any.
    pub epoch: Option<Epoch>,
    /// The ledger, or a directory above it.
    pub dir: Ino,
    /// The rest of the ledger's path: empty, or with a leading slash.
    pub below: String,
    /// The version's number.
    pub version: u64,
}

/// The newest version that has had a [`VersionPath`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FoundVersion {
    /// Its directory and its files.
    pub trace: VersionTrace,
    /// Empty if the manifest was not read.
    pub digest: String,
    /// Its ledger.
    pub ledger: Ino,
    /// The volume no longer has that ledger.
    pub is_deleted: bool,
    /// Another version has had the same path and number, and is not erased.
    pub has_namesakes: bool,
}

/// What a space keeps of a version that leaves its ledger, so that it can still be erased.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tombstone {
    pub(crate) volume: VolumeId,
    /// A rollback puts another volume there.
    pub(crate) slot: SlotId,
    /// The [`path_key`] of the ledger, which cannot move within its volume.
    pub(crate) path: u64,
    pub(crate) version: u64,
    pub(crate) record: Birth,
    pub(crate) found: FoundVersion,
}

/// The result of [`find_version`].
#[derive(Debug)]
#[non_exhaustive]
pub struct VersionSearch {
    /// It lacks what only `manifest` tells.
    pub found: FoundVersion,
    /// `None` if it is gone, or a tombstone stands for it.
    pub manifest: Option<UnreadFile>,
    /// The ledger's path in its volume.
    pub path: String,
    /// The name of an earlier volume with which this clone shares the version.
    pub original: Option<String>,
    /// Whether the volume follows another site's.
    pub is_mirrored: bool,
    volume: VolumeId,
    slot: SlotId,
    version: u64,
    record: Birth,
}

#[derive(Clone, Copy)]
struct Publication {
    ledger: Ino,
    record: Birth,
}

impl VersionPath {
    /// In a ledger of the live volume.
    pub fn new(dir: Ino, version: u64) -> VersionPath {
        VersionPath { epoch: None, dir, below: String::new(), version }
    }
}

impl VersionSearch {
    /// Of a bounded size.
    pub fn into_tombstone(self) -> Tombstone {
        let VersionSearch { mut found, path, volume, slot, version, record, .. } = self;
        let trace = &mut found.trace;
        if trace.sources.is_empty() {
            trace.files.iter_mut().filter(|files| files.len() > MAX_FILES_WITHOUT_RUN).for_each(Vec::clear);
        }
        if trace.sources.iter().any(|source| source.len() > MAX_SOURCE_BYTES) {
            trace.sources.clear();
            trace.files = None;
        }
        trace.files = trace.files.take().filter(|files| files.len() <= MAX_KEPT_FILES);
        Tombstone { volume, slot, path: path_key(&path), version, record, found }
    }
}

impl Tombstone {
    pub(crate) fn store(&self, tx: &mut Tx<'_>) -> Outcome {
        let key = keys::tombstone(tx.head.space, self.path, self.version, self.volume, self.record.ino);
        let Some(files) = self.found.trace.files.as_ref().filter(|files| !files.is_empty()) else {
            tx.out.put(key, codec::encode(self));
            return Outcome::Stepped { more: false };
        };

        let mut part = self.clone();
        for (number, some) in files.chunks(FILES_PER_RECORD).enumerate() {
            part.found.trace.files = Some(some.to_vec());
            tx.out.put(keys::tombstone_part(&key, number as u32), codec::encode(&part));
        }
        Outcome::Stepped { more: false }
    }

    fn all(view: &dyn View, space: SpaceId, path: &str, version: u64) -> Result<Vec<Tombstone>, ViewError> {
        let mut all: Vec<Tombstone> = Vec::new();
        records::scan(view, keys::tombstones(space, path_key(path), version), |key, value| {
            all.push(codec::decode(value).map_err(|err| records::damaged(key, &err))?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(all)
    }
}

/// `volumes` are those of the cluster map.
///
/// # Errors
/// The store failed. The inner error: ENOENT if nothing shows that the path has had that version.
pub fn find_version(
    view: &dyn View,
    volumes: &[Volume],
    volume: VolumeId,
    at: &VersionPath,
) -> Result<Result<VersionSearch, Refusal>, ViewError> {
    split(search(view, volumes, volume, at, &[]))
}

/// The result of [`find_version`], and then the other versions with that path and number of which a copy is left.
///
/// # Errors
/// As [`find_version`], but the list is empty in place of ENOENT.
pub fn find_namesakes(
    view: &dyn View,
    volumes: &[Volume],
    volume: VolumeId,
    at: &VersionPath,
) -> Result<Result<Vec<VersionSearch>, Refusal>, ViewError> {
    let mut all = Vec::new();
    let mut skipped: Vec<Birth> = Vec::new();
    loop {
        match split(search(view, volumes, volume, at, &skipped))? {
            Ok(next) => {
                skipped.push(next.record);
                all.push(next);
            }
            Err(Refusal::NoEntry) => return Ok(Ok(all)),
            Err(refusal) => return Ok(Err(refusal)),
        }
    }
}

/// `skipped` has the history records of earlier results.
fn search(
    view: &dyn View,
    volumes: &[Volume],
    volume: VolumeId,
    at: &VersionPath,
    skipped: &[Birth],
) -> Result<VersionSearch, Fail> {
    let space = records::head(view, volume)?.space;
    let slot = volumes.iter().find(|each| each.id == volume).ok_or(Refusal::Busy { retry_after_ms: 100 })?.slot;
    let version = at.version;
    let layers = seen(view, volume, at.epoch)?;
    let path = text(&names_to(&layers, volume, at.dir)?) + &at.below;

    let all = states(view, volume)?;
    let tombstones = Tombstone::all(view, space, &path, version)?;
    let mut known: Vec<Publication> = publication(&layers, volume, at.dir, &at.below, version)?.into_iter().collect();
    let named = known.first().copied().filter(|_| skipped.is_empty());
    if at.epoch.is_none() {
        let own = tombstones.iter().filter(|each| each.volume == volume || each.slot == slot);
        known.extend(own.map(|each| Publication { ledger: each.found.ledger, record: each.record }));
        for state in all.iter().filter(|state| state.volume == volume) {
            add_publication(state, &path, version, &mut known)?;
        }
    }
    if !skipped.is_empty() {
        for each in std::mem::take(&mut known) {
            if !skipped.contains(&each.record) && find_copy(&all, space, each, version)?.is_some() {
                known.push(each);
            }
        }
    }

    let newest = known.iter().copied().max_by_key(|each| each.record.time);
    let wanted = named.or(newest).ok_or(Refusal::NoEntry)?;
    let record = wanted.record;

    let describe = |published: Publication| -> Result<(FoundVersion, Option<UnreadFile>), Fail> {
        let own = tombstones.iter().filter(|each| each.record == published.record);
        let mut kept = own.clone().max_by_key(|each| each.found.trace.files.is_some()).map(|each| each.found.clone());
        if let Some(files) = kept.as_mut().and_then(|found| found.trace.files.as_mut()) {
            *files = own.flat_map(|part| part.found.trace.files.iter().flatten().copied()).collect();
            files.sort_unstable();
            files.dedup();
        }

        let is_complete = kept.as_ref().is_some_and(|found| found.trace.files.is_some());
        let copy = if is_complete { None } else { find_copy(&all, space, published, version)? };

        let (mut found, manifest) = copy.unwrap_or((kept.unwrap_or_default(), None));
        if let Some(tree) = found.trace.tree {
            found.trace.is_erased = Restriction::of(view, space, tree)?.is_erased;
        }
        Ok((found, manifest))
    };

    let (found, manifest) = describe(wanted)?;
    let mut found = FoundVersion { ledger: wanted.ledger, is_deleted: named.is_none(), has_namesakes: false, ..found };
    if at.epoch.is_some() {
        let live = publication(&seen(view, volume, None)?, volume, wanted.ledger, "", version)?;
        found.is_deleted = live.is_none_or(|live| live.record != record);
    }
    for other in known.iter().filter(|other| other.record != record) {
        found.has_namesakes |= !describe(*other)?.0.trace.is_erased;
    }

    let mut originals = Vec::new();
    for earlier in volumes.iter().filter(|other| other.space == space && other.slot < slot && other.is_live()) {
        for state in all.iter().filter(|state| state.volume == earlier.id) {
            if state.has(record)? {
                originals.push(earlier);
            }
        }
    }
    let original = originals.into_iter().min_by_key(|each| each.slot).map(|each| each.name.clone());

    let is_mirrored = mirror_token(view, volume)?.is_some();
    Ok(VersionSearch { found, manifest, path, original, is_mirrored, volume, slot, version, record })
}

/// Searches the history of a state only if it has the version's directory, and none of the known records.
fn add_publication(state: &State<'_>, path: &str, version: u64, known: &mut Vec<Publication>) -> Result<(), ViewError> {
    for each in known.iter() {
        if state.has(each.record)? {
            return Ok(());
        }
    }
    if follow(&state.layers, state.volume, Ino::ROOT, &format!("{path}/{version}"))?.is_some() {
        known.extend(publication(&state.layers, state.volume, Ino::ROOT, path, version)?);
    }
    Ok(())
}

/// With its manifest.
fn find_copy(
    all: &[State<'_>],
    space: SpaceId,
    published: Publication,
    version: u64,
) -> Result<Option<(FoundVersion, Option<UnreadFile>)>, Fail> {
    // The trash comes last, because it may be incomplete.
    for path in [version.to_string(), format!(".staging/trash-erased-{version}")] {
        for state in all {
            if state.has(published.record)?
                && let Some(ino) = follow(&state.layers, state.volume, published.ledger, &path)?
            {
                let tree = Birth { ino, time: state.inode(ino)?.btime };
                let source = records::xattr(&state.layers, state.volume, ino, &XattrName::parse(SOURCE_XATTR)?)?;
                let sources = source.iter().map(|path| String::from_utf8_lossy(path).into_owned()).collect();
                let trace = VersionTrace { tree: Some(tree), is_erased: false, sources, files: None };

                let manifest = descend(&state.layers, state.volume, ino, &[MANIFEST])?;
                let manifest = manifest.map(|file| state.unread(space, file)).transpose()?;
                return Ok(Some((FoundVersion { trace, ..FoundVersion::default() }, manifest)));
            }
        }
    }
    Ok(None)
}

/// In the history of the ledger at `path` below `dir`.
fn publication(
    view: &dyn View,
    volume: VolumeId,
    dir: Ino,
    path: &str,
    version: u64,
) -> Result<Option<Publication>, ViewError> {
    let Some(ledger) = follow(view, volume, dir, path)? else { return Ok(None) };
    if !records::inode_if(view, volume, ledger)?.is_some_and(|inode| inode.flags().has(Flags::LEDGER)) {
        return Ok(None);
    }
    let Some(history) = descend(view, volume, ledger, &[HISTORY])? else { return Ok(None) };

    // The text of a record is part of the format, and quotes within its values are escaped.
    let wanted = format!(r#""name":"{version}","old":null,"new":{{"directory":"#);
    let count = records::named_inode(view, volume, history)?.size;
    // A version is published soon after its directory is made. Starting there keeps `prune` linear.
    let start = match follow(view, volume, ledger, &version.to_string())? {
        Some(tree) => first_since(view, volume, history, count, records::named_inode(view, volume, tree)?.btime)?,
        None => count + 1,
    };

    for number in (start..=count).chain((1..start).rev()) {
        if let Some(ino) = descend(view, volume, history, &[record_name(number).as_str()])?
            && inline_text(view, volume, ino)?.is_some_and(|text| text.contains(&wanted))
        {
            let record = Birth { ino, time: records::named_inode(view, volume, ino)?.btime };
            return Ok(Some(Publication { ledger, record }));
        }
    }
    Ok(None)
}

/// The number of the first of `count` records that is not older than `time`, if the clock has never gone back.
fn first_since(view: &dyn View, volume: VolumeId, history: Ino, count: u64, time: Timestamp) -> Result<u64, ViewError> {
    let mut range = 1..count + 1;
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        match descend(view, volume, history, &[record_name(middle).as_str()])? {
            Some(ino) if records::named_inode(view, volume, ino)?.btime < time => range.start = middle + 1,
            _ => range.end = middle,
        }
    }
    Ok(range.start)
}

fn follow(view: &dyn View, volume: VolumeId, dir: Ino, path: &str) -> Result<Option<Ino>, ViewError> {
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    descend(view, volume, dir, &names)
}
