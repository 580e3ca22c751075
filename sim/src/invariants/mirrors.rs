//! Invariants of mirrors. A mirror always matches some snapshot of its source, and never goes back to an earlier one.
//! The source retains the snapshots that a mirror needs. Promotion preserves a mirror's contents, and reversing source
//! and destination loses no data. After the faults stop, all mirrors converge and no chunk is sent twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_client::mirrors::DestinationState;
use weft_client::{Attr, Cred, Epoch, Error, Ino, Kind, Snapshot, Timestamp, Volume};
use weft_core::ids::{ChunkId, ClientId};
use weft_core::machine;

use crate::run::Violation;
use crate::state::NodeState;
use crate::workload::Shared;
use crate::world;

const MATCHES_SOURCE: &str = "a mirror matches a snapshot of its source";
const MONOTONIC: &str = "a mirror never goes backwards";
const BASE_RETAINED: &str = "a source retains the snapshots that its mirrors need";
const PROMOTED: &str = "promotion preserves a mirror's contents";
/// The invariant violated by data loss in a reversal.
pub const NO_DATA_LOST: &str = "reversing a mirror loses no data";
/// The invariant violated when a mirror does not catch up.
pub const CONVERGED: &str = "mirrors converge after the faults stop";
const SENT_ONCE: &str = "no chunk is sent twice unless a reply was lost";

/// Simulated time allowed for a mirror to converge after the last fault. Detecting a dead connection takes 30 s, and
/// the retry backoff grows as long.
pub const CONVERGE_TIMEOUT: Duration = Duration::from_secs(180);
/// Simulated time allowed for the mirror workload to finish after the last fault.
pub const FINISH_TIMEOUT: Duration = Duration::from_secs(360);
/// Page size for listing directories.
const PAGE: u32 = 1000;

/// Why a step did not complete.
#[derive(Debug)]
pub enum StepError {
    /// The cluster timed out or returned an error.
    Unavailable(Error),
    /// An invariant is violated.
    Broken(Violation),
}

impl From<Error> for StepError {
    fn from(error: Error) -> StepError {
        StepError::Unavailable(error)
    }
}

impl From<Violation> for StepError {
    fn from(violation: Violation) -> StepError {
        StepError::Broken(violation)
    }
}

/// Builds a violation of the named invariant.
pub fn broken(invariant: &'static str, what: impl Into<String>) -> StepError {
    StepError::Broken(Violation { invariant, what: what.into() })
}

/// The length and checksum of a file's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    len: usize,
    sum: u32,
}

impl Content {
    /// Summarises `bytes`.
    pub fn of(bytes: &[u8]) -> Content {
        Content { len: bytes.len(), sum: world::sum(bytes) }
    }
}

/// An inode as applications see it, excluding atime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InodeState {
    ino: Ino,
    kind: Kind,
    mode: u16,
    owner: (u32, u32),
    nlink: u32,
    size: u64,
    allocated: u64,
    times: [Timestamp; 3],
    /// Set for regular files.
    pub content: Option<Content>,
}

impl InodeState {
    fn new(attr: &Attr, content: Option<Content>) -> InodeState {
        InodeState {
            ino: attr.ino,
            kind: attr.kind,
            mode: attr.mode,
            owner: (attr.uid, attr.gid),
            nlink: attr.nlink,
            size: attr.size,
            allocated: attr.allocated,
            times: [attr.mtime, attr.ctime, attr.btime],
            content,
        }
    }
}

/// A volume's contents, by path.
pub type Tree = BTreeMap<String, InodeState>;

/// Reads a volume's whole tree.
///
/// # Errors
/// The cluster timed out, or the volume changed concurrently.
pub async fn tree(volume: &Volume) -> Result<Tree, Error> {
    let cred = Cred::root();
    let mut found = Tree::new();
    let mut left = vec![(String::new(), Ino::ROOT)];
    while let Some((above, dir)) = left.pop() {
        let mut after = None;
        loop {
            let page = volume.readdir(&cred, dir, after, PAGE, true).await?;
            found.insert(format!("{above}/"), InodeState::new(&page.dir, None));
            for entry in &page.entries {
                let Some(attr) = &entry.attr else { continue };
                let path = format!("{above}/{}", entry.name);
                match attr.kind {
                    Kind::Directory => left.push((path, attr.ino)),
                    Kind::File => {
                        let content = read(volume, attr).await?;
                        found.insert(path, InodeState::new(attr, Some(content)));
                    }
                    _ => drop(found.insert(path, InodeState::new(attr, None))),
                }
            }
            after = page.entries.last().map(|last| last.name.clone());
            if page.end || after.is_none() {
                break;
            }
        }
    }
    Ok(found)
}

async fn read(volume: &Volume, attr: &Attr) -> Result<Content, Error> {
    let file = volume.open(&Cred::root(), attr.ino, true, false).await?;
    let bytes = file.read_at(0, attr.size as usize).await?;
    file.close().await?;
    Ok(Content::of(&bytes))
}

/// Describes the first path at which two trees differ.
fn differ(there: &Tree, here: &Tree) -> Option<String> {
    let paths: BTreeSet<&String> = there.keys().chain(here.keys()).collect();
    let path = paths.into_iter().find(|path| there.get(*path) != here.get(*path))?;
    Some(format!("{path}: {:?} at the source, {:?} at the destination", there.get(path), here.get(path)))
}

/// A mirror's contents at one point in time.
#[derive(Clone, Debug)]
pub struct MirrorContents {
    /// The mirror's state, which identifies the snapshot.
    pub target: DestinationState,
    /// The contents.
    pub tree: Tree,
}

async fn target(mirror: &Volume) -> Result<Option<DestinationState>, Error> {
    Ok(mirror.mirror_state(&Cred::root()).await?.target)
}

/// Reads a mirror; `None` if it advanced to another snapshot meanwhile, or has no source.
///
/// # Errors
/// The cluster timed out.
pub async fn shown(mirror: &Volume) -> Result<Option<MirrorContents>, Error> {
    let Some(before) = target(mirror).await?.filter(DestinationState::follows) else { return Ok(None) };
    let tree = tree(mirror).await?;
    let same =
        |now: &DestinationState| (now.token, now.base, &now.history) == (before.token, before.base, &before.history);
    Ok(target(mirror).await?.filter(same).map(|target| MirrorContents { target, tree }))
}

/// Compares a mirror with the same snapshot of its source, which must not be older than `last`. Returns whether a
/// comparison was possible.
///
/// # Errors
/// An invariant is violated, or a site timed out.
pub async fn check_mirror(mirror: &Volume, source: &Volume, last: &mut Epoch) -> Result<bool, StepError> {
    let Some(MirrorContents { target: following, tree: here }) = shown(mirror).await? else { return Ok(false) };
    // Until the first transfer completes, the volume shows its previous contents.
    if following.history.is_empty() {
        return Ok(false);
    }
    let base = following.base;
    // A source that was reversed may have taken the snapshot again, and drops that copy before the one that is shown.
    let copies = with_id(source, base.id).await?;
    let Some(snapshot) = copies.iter().find(|copy| copy.epoch >= *last).or(copies.last()) else {
        return match target(mirror).await? {
            Some(now) if now.follows() && now.base == base => Err(broken(
                BASE_RETAINED,
                format!("the source has no snapshot {:016x}, which its mirror shows", base.id),
            )),
            _ => Ok(false),
        };
    };
    if snapshot.epoch < *last {
        return Err(broken(
            MONOTONIC,
            format!("the mirror shows snapshot {} of its source after {last}", snapshot.epoch),
        ));
    }
    *last = snapshot.epoch;
    match differ(&tree(&source.at(snapshot)).await?, &here) {
        Some(what) => Err(broken(MATCHES_SOURCE, format!("{}: {what}", snapshot.name))),
        None => Ok(true),
    }
}

/// The snapshots with this id, oldest first. A mirror may have taken one more than once.
async fn with_id(volume: &Volume, id: u64) -> Result<Vec<Snapshot>, Error> {
    let mut found = volume.snapshots(&Cred::root()).await?;
    found.retain(|snapshot| snapshot.id == id);
    found.sort_by_key(|snapshot| snapshot.epoch);
    Ok(found)
}

/// Reads a just-promoted mirror, which must match `before` or a snapshot that it has completed since.
///
/// # Errors
/// As [`check_mirror`].
pub async fn promoted(mirror: &Volume, before: &MirrorContents) -> Result<Tree, StepError> {
    let now = tree(mirror).await?;
    let Some(what) = differ(&before.tree, &now) else { return Ok(now) };
    let base = target(mirror).await?.map(|target| target.base).unwrap_or_default();
    if base.epoch <= before.target.base.epoch {
        return Err(broken(PROMOTED, what));
    }
    let Some(newer) = with_id(mirror, base.id).await?.pop() else { return Err(broken(PROMOTED, what)) };
    match differ(&tree(&mirror.at(&newer)).await?, &now) {
        Some(what) => Err(broken(PROMOTED, what)),
        None => Ok(now),
    }
}

/// Waits until a mirror equals its idle source, at most until simulated time `end`.
///
/// # Errors
/// The mirror did not converge.
pub async fn converge(mirror: &Volume, source: &Volume, end: Duration) -> Result<(), Violation> {
    loop {
        let what = match both(mirror, source).await {
            Ok(None) => return Ok(()),
            Ok(Some(what)) => what,
            Err(error) => error.to_string(),
        };
        if world::now() > end {
            return Err(Violation { invariant: CONVERGED, what });
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn both(mirror: &Volume, source: &Volume) -> Result<Option<String>, Error> {
    Ok(differ(&tree(source).await?, &tree(mirror).await?))
}

/// The chunks that a site references in a volume's space.
pub fn chunks(nodes: &[NodeState], volume: &Volume) -> BTreeSet<ChunkId> {
    let store = super::records(nodes, &super::map(nodes), volume.info().group);
    let named = store.and_then(|store| machine::named_chunks(&*store, volume.info().space, None, usize::MAX).ok());
    named.unwrap_or_default().into_iter().map(|named| named.chunk).collect()
}

/// Checks that each chunk transferred without faults was sent once. The destination numbers the chunks it stores
/// consecutively, so a chunk sent twice leaves a gap among the referenced ids.
///
/// # Errors
/// A chunk was sent twice.
pub fn check_sent_once(before: &BTreeSet<ChunkId>, after: &BTreeSet<ChunkId>) -> Result<(), Violation> {
    let mut last: BTreeMap<ClientId, u64> = BTreeMap::new();
    for ChunkId { client, counter } in after.difference(before).copied() {
        if let Some(last) = last.insert(client, counter).filter(|last| last + 1 != counter) {
            let what =
                format!("gap in the chunks of client {client}: {last} and {counter} are referenced, none between");
            return Err(Violation { invariant: SENT_ONCE, what });
        }
    }
    Ok(())
}

/// Waits for the mirror workload to finish.
///
/// # Errors
/// It timed out.
pub async fn wait_finished(shared: &Shared) -> Result<(), Violation> {
    let through = async {
        while !shared.borrow().mirrors_settled {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let what = || format!("the mirror workload took longer than {} s", FINISH_TIMEOUT.as_secs());
    tokio::time::timeout(FINISH_TIMEOUT, through).await.map_err(|_| Violation { invariant: CONVERGED, what: what() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(client: u64, counter: u64) -> ChunkId {
        ChunkId { client: ClientId(client), counter }
    }

    #[test]
    fn gap_in_chunk_ids_is_detected() {
        let before = BTreeSet::from([chunk(1, 2), chunk(2, 7)]);
        let mut after = before.clone();
        after.extend([chunk(1, 5), chunk(1, 6), chunk(3, 1), chunk(3, 2)]);
        assert_eq!(check_sent_once(&before, &after), Ok(()));
        after.insert(chunk(1, 8));
        assert!(check_sent_once(&before, &after).is_err_and(|violation| violation.what.contains("6 and 8")));
    }

    #[test]
    fn trees_differ_by_missing_paths_and_by_contents() {
        let seen = |bytes: &[u8]| InodeState {
            ino: Ino(2),
            kind: Kind::File,
            mode: 0o644,
            owner: (0, 0),
            nlink: 1,
            size: 1,
            allocated: 1,
            times: [Timestamp::default(); 3],
            content: Some(Content::of(bytes)),
        };
        let tree = |files: &[(&str, &[u8])]| -> Tree {
            files.iter().map(|(path, bytes)| (path.to_string(), seen(bytes))).collect()
        };
        let one = tree(&[("/a", b"x"), ("/b", b"y")]);
        assert_eq!(differ(&one, &one), None);
        assert!(differ(&one, &tree(&[("/a", b"x")])).is_some_and(|what| what.starts_with("/b")));
        assert!(differ(&one, &tree(&[("/a", b"z"), ("/b", b"y")])).is_some_and(|what| what.starts_with("/a")));
    }
}
