//! Lazy mirrors: they apply the source's deltas without its chunks. Each chunk gets a local id and a
//! [locator](crate::storage::locator) that leads to the source.
//!
//! Invariants:
//! - The source holds the snapshot that the mirror shows, and nothing else can outlive that hold: a lazy mirror is
//!   never promoted, cloned or mirrored onwards.
//! - A snapshot is published only when the data of its kept paths is local.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{MirrorState, read_state};
use crate::ids::{ChunkId, Ino, SpaceId, VolumeId};
use crate::machine::ReferencedChunk;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, ExtentBody, Kind};
use crate::namespace::records;
use crate::namespace::relocate;
use crate::namespace::tx::Tx;
use crate::path_walk::PathWalk;
use crate::refusal::Refusal;
use crate::storage::junctions::{entries, link_target};
use crate::time::Timestamp;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The most records that one page of a walk reads.
const PAGE_RECORDS: usize = 512;
/// The most bytes of a report.
const MAX_REPORT_BYTES: u64 = 80 << 10;

/// A kept path, and what it leads to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeptPath {
    /// As it was given.
    pub path: String,
    /// The same without symbolic links, so an alias gives its version. `None` if it does not exist.
    pub target: Option<String>,
}

/// What a lazy mirror tells its source about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The mirror's token.
    pub token: u64,
    /// An upper bound on its lag.
    pub lag_s: u64,
    /// Its kept paths, in the snapshot that it shows.
    pub kept: Vec<KeptPath>,
    /// Its last error, while that persists.
    pub trouble: Option<String>,
}

/// A report, as the source keeps it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reported {
    /// When it arrived.
    pub heard: Timestamp,
    /// The report.
    pub report: Report,
}

/// Whether a volume is a lazy mirror.
///
/// # Errors
/// The store failed.
pub fn is_lazy(view: &dyn View, volume: VolumeId) -> Result<bool, ViewError> {
    Ok(view.get(&keys::lazy(volume))?.is_some())
}

/// Fails for a lazy mirror. The reason is stored in session replies, and must not change.
pub(crate) fn refuse(view: &dyn View, volume: VolumeId) -> Result<(), Fail> {
    if !is_lazy(view, volume)? {
        return Ok(());
    }
    let why = "a lazy mirror has only part of its source's data: use a full mirror of the source for that";
    Err(Refusal::Invalid { why: why.into() }.into())
}

/// The id by which other sites know a chunk.
///
/// # Errors
/// The store failed.
pub fn origin(view: &dyn View, space: SpaceId, chunk: ChunkId) -> Result<ChunkId, ViewError> {
    relocate::origin(view, space, chunk)
}

/// The reports of a volume's present mirrors.
///
/// # Errors
/// The store failed.
pub fn reports(view: &dyn View, volume: VolumeId) -> Result<Vec<Reported>, ViewError> {
    let followers = read_state(view, volume)?.followers;
    followers
        .iter()
        .filter_map(|follower| records::get(view, &keys::report(volume, follower.token)).transpose())
        .collect()
}

pub(super) fn store_report(tx: &mut Tx<'_>, state: &MirrorState, report: &Report) -> Result<(), Fail> {
    let encoded = codec::encode(&Reported { heard: tx.now, report: report.clone() });
    Refusal::check_size("the report", encoded.len() as u64, MAX_REPORT_BYTES)?;

    if state.followers.iter().any(|follower| follower.token == report.token) {
        tx.out.put(keys::report(tx.volume, report.token), encoded);
    }
    Ok(())
}

/// Removes the reports of the mirrors that a change of the state removes.
pub(super) fn drop_reports(tx: &mut Tx<'_>, before: &MirrorState, state: &MirrorState) {
    let remaining: std::collections::BTreeSet<u64> = state.followers.iter().map(|follower| follower.token).collect();
    for gone in before.followers.iter().filter(|follower| !remaining.contains(&follower.token)) {
        let key = keys::report(tx.volume, gone.token);
        if tx.out.get(&key).is_ok_and(|report| report.is_some()) {
            tx.out.remove(key);
        }
    }
}

/// Follows a path from the root of a volume's current records. Returns its inode, and the path without symbolic links.
/// A path that leaves the volume leads to nothing.
///
/// # Errors
/// The store failed.
pub fn resolve(view: &dyn View, volume: VolumeId, path: &str) -> Result<Option<(Ino, String)>, ViewError> {
    let mut walk = PathWalk::<(Ino, Name)>::new(path.as_bytes());
    let here = |walk: &PathWalk<(Ino, Name)>| walk.here().map_or(Ino::ROOT, |(ino, _)| *ino);

    while let Some(part) = walk.next_name() {
        let Ok(name) = Name::parse(part) else { return Ok(None) };
        let Some(Dirent::Inode { ino, .. }) = records::dirent(view, volume, here(&walk), &name)? else {
            return Ok(None);
        };
        match link_target(view, volume, ino)? {
            None => walk.enter((ino, name)),
            Some(target) if walk.follow(&target).is_ok() => {}
            Some(_) => return Ok(None),
        }
    }

    let names: Vec<_> = walk.trail().iter().map(|(_, name)| String::from_utf8_lossy(name.as_bytes())).collect();
    Ok((!walk.has_escaped()).then(|| (here(&walk), names.join("/"))))
}

/// A walk over the extent records below a volume's kept paths. The volume's names must not change meanwhile.
#[derive(Debug)]
pub struct Walk {
    volume: VolumeId,
    left: Vec<Visit>,
    /// What the paths lead to.
    pub kept: Vec<KeptPath>,
}

#[derive(Debug)]
enum Visit {
    Directory { ino: Ino, after: Option<Name> },
    File { ino: Ino, offset: u64 },
}

impl Walk {
    /// # Errors
    /// The store failed.
    pub fn new(view: &dyn View, volume: VolumeId, paths: &[String]) -> Result<Walk, ViewError> {
        let mut walk = Walk { volume, left: Vec::new(), kept: Vec::new() };
        for path in paths {
            let mut found = resolve(view, volume, path)?;
            // A reference to a release, such as `churn@champion` or `churn@3`.
            if let Some((ledger, at)) = path.rsplit_once('@').filter(|_| found.is_none()) {
                let entry =
                    if at.parse::<u64>().is_ok() { format!("{ledger}/{at}") } else { format!("{ledger}/@{at}") };
                found = resolve(view, volume, &entry)?;
            }
            if let Some((ino, _)) = found {
                walk.add(ino, records::named_inode(view, volume, ino)?.kind);
            }
            walk.kept.push(KeptPath { path: path.clone(), target: found.map(|(_, target)| target) });
        }
        Ok(walk)
    }

    fn add(&mut self, ino: Ino, kind: Kind) {
        match kind {
            Kind::Directory => self.left.push(Visit::Directory { ino, after: None }),
            Kind::File => self.left.push(Visit::File { ino, offset: 0 }),
            _ => {}
        }
    }

    /// The next records that reference a chunk, with their keys; `None` at the end.
    ///
    /// # Errors
    /// The store failed.
    pub fn page(&mut self, view: &dyn View) -> Result<Option<Vec<(Bytes, ReferencedChunk)>>, ViewError> {
        let mut found = Vec::new();
        let mut read = 0;
        while read < PAGE_RECORDS
            && let Some(visit) = self.left.pop()
        {
            read += 1 + match visit {
                Visit::Directory { ino, after } => self.read_directory(view, ino, after)?,
                Visit::File { ino, offset } => self.read_file(view, ino, offset, &mut found)?,
            };
        }
        Ok((read > 0).then_some(found))
    }

    fn read_directory(&mut self, view: &dyn View, ino: Ino, after: Option<Name>) -> Result<usize, ViewError> {
        let page = entries(view, self.volume, ino, after.as_ref(), PAGE_RECORDS)?;
        if let Some((last, _)) = page.get(PAGE_RECORDS - 1) {
            self.left.push(Visit::Directory { ino, after: Some(last.clone()) });
        }

        for (_, entry) in &page {
            if let Dirent::Inode { ino, kind } = entry {
                self.add(*ino, *kind);
            }
        }
        Ok(page.len())
    }

    fn read_file(
        &mut self,
        view: &dyn View,
        ino: Ino,
        mut offset: u64,
        found: &mut Vec<(Bytes, ReferencedChunk)>,
    ) -> Result<usize, ViewError> {
        let Some(inode) = records::inode_if(view, self.volume, ino)? else { return Ok(0) };

        let mut read = 0;
        records::scan(view, keys::extents(self.volume, ino, inode.generation, offset), |key, value| {
            if read == PAGE_RECORDS {
                self.left.push(Visit::File { ino, offset });
                return Ok(ControlFlow::Break(()));
            }

            read += 1;
            let Some(extent) = records::extent(key, value)? else { return Ok(ControlFlow::Continue(())) };
            offset = extent.span().end;
            if let ExtentBody::Chunk { chunk, pg, chunk_len: len, .. } = extent.body {
                found.push((Bytes::copy_from_slice(key), ReferencedChunk { chunk, pg, len }));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(read)
    }
}
