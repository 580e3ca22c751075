//! Snapshots are immutable: every later read returns the contents at the time of the snapshot, regardless of changes,
//! deletions and faults since.

use std::collections::VecDeque;

use weft_client::{Cred, Error, Found, Ino, Kind, Name, Snapshot, Volume};
use weft_core::ids::{ClientId, Epoch, VolumeId};
use weft_core::machine;
use weft_core::namespace::inode::{Attr, Dirent};
use weft_core::namespace::query::{Answer, ListedEntry, Query};
use weft_core::view::View;

use crate::run::Violation;
use crate::workload::{self, Shared};

const INVARIANT: &str = "snapshots are immutable";
/// Page size for listing directories and extents.
const PAGE: u32 = 1000;
/// Approximate number of files per snapshot whose data is read.
const READ: usize = 6;

/// A client's observation of a snapshot.
#[derive(Clone, Debug)]
pub struct SnapshotFingerprint {
    /// A snapshot of the root volume.
    pub snapshot: Snapshot,
    /// Fingerprint of its contents.
    pub fingerprint: u32,
}

/// Fingerprints the records of a live volume or a snapshot: names, attributes and extent maps. A new clone has the
/// fingerprint of its origin.
///
/// # Errors
/// A query failed that must succeed on every volume and snapshot.
pub fn fingerprint_records(view: &dyn View, volume: VolumeId, at: Option<Epoch>) -> Result<u32, String> {
    let ask = |query: Query| ask(view, volume, at, query);
    let mut sum = crc32fast::Hasher::new();
    let mut dirs = VecDeque::from([Ino::ROOT]);
    while let Some(dir) = dirs.pop_front() {
        let mut after = None;
        loop {
            let answer = ask(Query::Readdir { dir, after, limit: PAGE, with_attrs: true })?;
            let Answer::Entries { mut entries, end, dir } = answer else {
                return Err(format!("unexpected answer to a listing of {dir}: {answer:?}"));
            };
            entries.iter_mut().for_each(clear_volume_id);
            sum.update(format!("{entries:?} {:?}", Attr { volume: VolumeId(0), ..dir }).as_bytes());
            for entry in &entries {
                match entry.dirent {
                    Dirent::Inode { ino, kind: Kind::Directory } => dirs.push_back(ino),
                    Dirent::Inode { ino, .. } => {
                        sum.update(format!("{:?}", ask(Query::ListXattr { ino })?).as_bytes());
                        let mut from = Some(0);
                        while let Some(offset) = from {
                            let answer = ask(Query::Map { ino, offset, limit: PAGE })?;
                            let Answer::Map { extents, more_from, .. } = answer else {
                                return Err(format!("{ino} has no extent map"));
                            };
                            sum.update(format!("{extents:?}").as_bytes());
                            from = more_from;
                        }
                    }
                    Dirent::Junction(_) => {}
                }
            }
            after = entries.last().map(|last| last.name.clone());
            if end {
                break;
            }
        }
    }
    Ok(sum.finalize())
}

/// Queries the records of a live volume, or of its snapshot at epoch `at`.
pub(super) fn ask(view: &dyn View, volume: VolumeId, at: Option<Epoch>, query: Query) -> Result<Answer, String> {
    let query = match at {
        Some(epoch) => Query::At { epoch, query: Box::new(query) },
        None => query,
    };
    let answer = machine::query(view, volume, ClientId(0), &Cred::root(), &query);
    answer.map_err(|error| error.to_string())?.map_err(|refusal| format!("{query:?}: {refusal}"))
}

/// Clears an entry's volume id.
fn clear_volume_id(entry: &mut ListedEntry) {
    if let Some(attr) = &mut entry.attr {
        attr.volume = VolumeId(0);
    }
}

/// Fingerprints a volume through a client: all names and attributes, and the data of some files. A new clone has the
/// fingerprint of its origin.
///
/// # Errors
/// The cluster timed out, or the snapshot was deleted.
pub async fn fingerprint(volume: &Volume) -> Result<u32, Error> {
    let cred = Cred::root();
    let mut sum = crc32fast::Hasher::new();
    let mut dirs = VecDeque::from([Ino::ROOT]);
    let mut files = Vec::new();
    while let Some(dir) = dirs.pop_front() {
        let mut after: Option<Name> = None;
        loop {
            let mut page = volume.readdir(&cred, dir, after, PAGE, true).await?;
            page.entries.iter_mut().for_each(clear_volume_id);
            sum.update(format!("{:?}", page.entries).as_bytes());
            for attr in page.entries.iter().filter_map(|entry| entry.attr.as_ref()) {
                match attr.kind {
                    Kind::Directory => dirs.push_back(attr.ino),
                    Kind::File => files.push((attr.ino, attr.size)),
                    _ => {}
                }
            }
            after = page.entries.last().map(|last| last.name.clone());
            if page.end || after.is_none() {
                break;
            }
        }
    }
    // An evenly spaced sample, the same each time.
    for (ino, size) in files.iter().step_by((files.len() / READ).max(1)) {
        let file = volume.open(&cred, *ino, true, false).await?;
        // In a clone, the read would change the next fingerprint.
        file.keep_atime();
        sum.update(&file.read_at(0, *size as usize).await?);
    }
    Ok(sum.finalize())
}

/// Rechecks every snapshot that clients have recorded.
///
/// # Errors
/// The cluster timed out.
pub async fn check(shared: &Shared) -> Result<Result<(), Violation>, Error> {
    let remembered = shared.borrow().snapshots.clone();
    if remembered.is_empty() {
        return Ok(Ok(()));
    }
    let (client, volume) = workload::connect().await?;
    for seen in &remembered {
        if let Err(violation) = recheck(&volume, seen).await? {
            return Ok(Err(violation));
        }
    }
    client.close().await?;
    Ok(Ok(()))
}

/// Rechecks one snapshot.
///
/// # Errors
/// The cluster timed out.
pub async fn recheck(volume: &Volume, seen: &SnapshotFingerprint) -> Result<Result<(), Violation>, Error> {
    let SnapshotFingerprint { snapshot, fingerprint: before } = seen;
    let what = match fingerprint(&volume.at(snapshot)).await {
        Ok(now) if now == *before => return Ok(Ok(())),
        Ok(now) => format!("{} has fingerprint {now:08x}, previously {before:08x}", snapshot.name),
        Err(error) if error.errno() == libc::ENOENT => format!("{} no longer exists", snapshot.name),
        Err(error) => return Err(error),
    };
    Ok(Err(Violation { invariant: INVARIANT, what }))
}

/// Whether a name exists in a directory.
///
/// # Errors
/// The cluster timed out.
pub async fn has(volume: &Volume, dir: Ino, name: &Name) -> Result<bool, Error> {
    match volume.lookup(&Cred::root(), dir, name.clone()).await {
        Ok(Found::Inode(_) | Found::Junction(_)) => Ok(true),
        Err(error) if error.errno() == libc::ENOENT => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use weft_core::entry::{Command, Entry};
    use weft_core::ids::{GroupId, SpaceId};
    use weft_core::limits::MAX_COMMIT_EXTENTS;
    use weft_core::namespace::inode::{Extent, ExtentBody};
    use weft_core::namespace::op::{Commit, Op, SetAttr};
    use weft_core::namespace::volume::AttachVolume;
    use weft_core::time::Timestamp;

    use super::*;

    #[test]
    fn fingerprint_covers_the_last_extent_of_a_long_file() {
        let volume = VolumeId(1);
        let ino = Ino(Ino::ROOT.0 + 1);
        let mut records: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        let mut apply = |command: Command| {
            let entry = Entry { time: Timestamp::from_nanos(1_000), caller: None, command };
            let applied = machine::apply(&records, GroupId(1), &entry).expect("in-memory records cannot fail");
            assert!(applied.reply.is_ok(), "{:?}", applied.reply);
            records.extend(applied.changes.into_iter().filter_map(|(key, value)| Some((key, value?))));
        };
        apply(Command::AttachVolume(AttachVolume { volume, space: SpaceId(1), mode: 0o755, uid: 0, gid: 0 }));
        let name = Name::parse("long").expect("a valid name");
        apply(Command::Op { volume, op: Op::Create { parent: Ino::ROOT, name, mode: 0o644, exclusive: true } });
        let last = u64::from(PAGE);
        let extent = |nth: u64| {
            let bytes = Bytes::from_static(if nth == last { b"last" } else { b"some" });
            Extent { offset: 10 * nth, len: 4, body: ExtentBody::Inline(bytes) }
        };
        for extents in (0..=last).map(extent).collect::<Vec<_>>().chunks(MAX_COMMIT_EXTENTS) {
            let extents = extents.to_vec();
            let set = SetAttr::default();
            let commit = Commit { ino, extents, size_at_least: 0, mtime: None, set, clear_suid: false };
            apply(Command::Op { volume, op: Op::Commit(commit) });
        }
        let whole = fingerprint_records(&records, volume, None).expect("the volume exists");
        records.retain(|_, value| !value.ends_with(b"last"));
        assert_ne!(fingerprint_records(&records, volume, None), Ok(whole));
    }
}
