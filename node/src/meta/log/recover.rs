//! Log recovery: determines which segments form the log, where it ends, and the state of each group.
//!
//! Each segment records where its predecessor ends, so the live segments form a chain back from the newest. A gap is a
//! torn tail only if no record anywhere has a durability mark beyond it; otherwise it is corruption. Data after a torn
//! tail was never acknowledged and is dropped. Every later recovery drops the same data, because the next segment
//! records the chosen end.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;

use super::record::{FIRST_RECORD, HEAD_BYTES, Head, Kind, Position, size};
use super::segment::{Name, ReadAhead, Scan, Segment};
use super::{LogError, disk_error};
use crate::env::{Disk, OpenMode};

/// Maximum size of a segment file.
pub(super) const MAX_SEGMENT: u64 = 1 << 30;

/// The result of recovery.
pub(super) struct Recovered {
    /// The live segments, oldest first, each with the end of its records.
    pub(super) live: Vec<(Segment, Position)>,
    /// Files to recycle.
    pub(super) free: Vec<Name>,
    /// The end of the log. The next segment continues from here.
    pub(super) end: Position,
    /// Higher than any segment number seen.
    pub(super) next: u32,
    /// The state of each group.
    pub(super) groups: BTreeMap<u32, RecoveredGroup>,
}

/// The recovered state of one group.
#[derive(Default)]
pub(super) struct RecoveredGroup {
    pub(super) vote: Option<(Bytes, Position)>,
    pub(super) purge: Option<(u64, Bytes, Position)>,
    /// Position and payload length, by index.
    pub(super) entries: BTreeMap<u64, (Position, u32)>,
}

fn damaged(dir: &Path, at: Position, what: &str) -> LogError {
    LogError::Damaged {
        segment: Name::Segment(at.segment()).path(dir).display().to_string(),
        offset: u64::from(at.offset()),
        what: what.to_string(),
    }
}

/// Recovers the log in `dir`. Renames files that turn out to be free, and rewrites records not known to be durable.
pub(super) async fn recover(disk: &dyn Disk, dir: &Path) -> Result<Recovered, LogError> {
    let mut free = Vec::new();
    let mut scans = BTreeMap::new();
    let mut headless = Vec::new();
    let mut next = 1;
    for name in disk.list(dir).await.map_err(disk_error("list the segments"))? {
        let Some(name) = Name::parse(&name) else {
            tracing::warn!(file = name, "ignoring an unknown file in the Raft log directory");
            continue;
        };
        next = next.max(name.number().saturating_add(1));
        let Name::Segment(number) = name else {
            free.push(name);
            continue;
        };
        let doing = || disk_error(format!("read segment {number:08x}"));
        let file = disk.open(&name.path(dir), OpenMode::Write).await.map_err(doing())?;
        match Segment::read_header(&*file).await.map_err(doing())? {
            Some(header) if header.segment == number && file.len() <= MAX_SEGMENT => {
                let segment = Segment { number, salt: header.salt, file };
                scans.insert(number, segment.scan().await.map_err(doing())?);
            }
            header => {
                next = next.max(header.map_or(0, |header| header.segment).saturating_add(1));
                headless.push(number);
            }
        }
    }
    let mark = scans.values().map(|scan| scan.mark).max().unwrap_or_default();
    rewrite_tail(&mut scans, mark).await?;
    let chain = chain(&scans, mark);
    let (taken, end, tail) = valid_prefix(dir, &scans, &chain, mark)?;
    if let Some(number) = headless.iter().find(|number| **number >= tail) {
        return Err(damaged(dir, Position::new(*number, 0), "the segment has no header"));
    }

    let mut live = Vec::new();
    for (n, number) in taken.iter().enumerate().filter(|(_, number)| **number >= tail) {
        let Some(scan) = scans.remove(number) else { continue };
        let end = match taken.get(n + 1).and_then(|next| scans.get(next)?.origin) {
            Some(origin) => origin,
            None => end,
        };
        live.push((scan.segment, end));
    }
    for (number, scan) in scans {
        // Close the file before renaming it.
        drop(scan);
        if number >= tail {
            let from = Name::Segment(number).path(dir);
            let to = Name::Free(number).path(dir);
            disk.rename(&from, &to).await.map_err(disk_error("free a segment"))?;
            free.push(Name::Free(number));
        } else {
            free.push(Name::Segment(number));
        }
    }
    free.extend(headless.into_iter().map(Name::Segment));
    let mut groups = BTreeMap::new();
    for (segment, end) in &live {
        replay(dir, segment, *end, &mut groups).await?;
    }
    for (group, found) in &groups {
        check_gaps(dir, *group, found)?;
    }
    Ok(Recovered { live, free, end, next, groups })
}

/// Rewrites the records after the durability mark in place. They may exist only in the page cache, possibly forever, so
/// a later recovery could miss them. They may also be evicted before they are rewritten, so the segments are scanned
/// again; what that scan finds is durable.
async fn rewrite_tail(scans: &mut BTreeMap<u32, Scan>, mark: Position) -> Result<(), LogError> {
    for (number, scan) in scans.range_mut(mark.segment()..) {
        let from = if *number == mark.segment() { mark.offset().max(FIRST_RECORD) } else { FIRST_RECORD };
        if scan.end.offset() <= from {
            continue;
        }
        let doing = || disk_error(format!("rewrite the tail of segment {number:08x}"));
        let segment = scan.segment.clone();
        segment.rewrite(from, scan.end.offset()).await.map_err(doing())?;
        *scan = segment.scan().await.map_err(doing())?;
    }
    Ok(())
}

/// The chain of segment numbers, oldest first, traced back from the newest segment that has a start record. If the
/// chain reaches a segment whose start record a crash lost before anything in it was durable, that segment and all
/// later ones were never acknowledged, and tracing restarts from an earlier segment.
fn chain(scans: &BTreeMap<u32, Scan>, mark: Position) -> Vec<u32> {
    let mut end = u32::MAX;
    loop {
        let mut chain = Vec::new();
        let mut tail = 0;
        let mut lost = None;
        let mut at = scans.range(..end).rev().map(|(_, scan)| scan).find(|scan| scan.origin.is_some());
        while let Some(scan) = at {
            chain.push(scan.segment.number);
            tail = scan.tails.iter().map(|(_, tail)| *tail).fold(tail, u32::max);
            at = match scan.origin {
                // Segment numbers decrease along the chain, so this terminates.
                Some(origin) if origin.segment() < scan.segment.number => {
                    let older = scans.get(&origin.segment());
                    lost = older.filter(|older| older.origin.is_none()).map(|older| older.segment.number);
                    older.filter(|older| older.origin.is_some())
                }
                _ => None,
            };
        }
        match lost {
            // The segment is live, and nothing from its start onwards is known to be durable.
            Some(lost) if lost >= tail && mark <= Position::new(lost, FIRST_RECORD) => end = lost,
            _ => {
                chain.reverse();
                return chain;
            }
        }
    }
}

/// Finds the valid prefix of the chain. Returns its segments, the end of the log, and the oldest live segment.
fn valid_prefix(
    dir: &Path,
    scans: &BTreeMap<u32, Scan>,
    chain: &[u32],
    mark: Position,
) -> Result<(Vec<u32>, Position, u32), LogError> {
    if chain.is_empty() && mark == Position::default() {
        return Ok((Vec::new(), Position::default(), 0));
    }
    let chain: Vec<&Scan> = chain.iter().filter_map(|number| scans.get(number)).collect();
    let mut holes = Vec::new();
    let mut taken = 0;
    let mut end = None;
    for (n, scan) in chain.iter().enumerate() {
        let wanted = chain.get(n + 1).and_then(|next| next.origin);
        taken = n + 1;
        match wanted {
            Some(wanted) if scan.end >= wanted => {}
            _ if scan.end >= mark => {
                end = Some(scan.end);
                break;
            }
            _ => holes.push(scan.end),
        }
    }
    let mut tail = 0;
    for (n, scan) in chain[..taken].iter().enumerate() {
        let limit = match chain[..taken].get(n + 1).and_then(|next| next.origin) {
            Some(origin) => origin,
            None => end.unwrap_or(Position(u64::MAX)),
        };
        let recorded_tails = scan.tails.iter().filter(|(at, _)| *at < limit).map(|(_, tail)| *tail);
        tail = recorded_tails.fold(tail, u32::max);
    }
    if let Some(hole) = holes.iter().find(|hole| hole.segment() >= tail) {
        return Err(damaged(dir, *hole, "a durable record does not decode"));
    }
    let Some(end) = end else {
        return Err(damaged(dir, Position::new(mark.segment(), 0), "a durable segment has no start record"));
    };
    let taken: Vec<u32> = chain[..taken].iter().map(|scan| scan.segment.number).collect();
    if !taken.contains(&tail) {
        return Err(damaged(dir, Position::new(tail, 0), "the segment is missing"));
    }
    Ok((taken, end, tail))
}

/// Replays one segment's records into the group states.
async fn replay(
    dir: &Path,
    segment: &Segment,
    end: Position,
    groups: &mut BTreeMap<u32, RecoveredGroup>,
) -> Result<(), LogError> {
    let mut window = ReadAhead::new(segment.file.clone());
    let mut at = Position::new(segment.number, FIRST_RECORD);
    while at < end {
        let doing = || disk_error(format!("read segment {:08x}", segment.number));
        let Some((head, payload)) = segment.record_at(&mut window, at.offset()).await.map_err(doing())? else {
            return Err(damaged(dir, at, "a record that decoded earlier no longer does"));
        };
        let bytes = size(payload.len()).unwrap_or(HEAD_BYTES);
        replay_record(&head, payload, at, groups);
        at = at.plus(bytes);
    }
    Ok(())
}

fn replay_record(head: &Head, payload: Bytes, at: Position, groups: &mut BTreeMap<u32, RecoveredGroup>) {
    if matches!(head.kind, Kind::Start | Kind::Mark) {
        return;
    }
    let group = groups.entry(head.group).or_default();
    match head.kind {
        Kind::Start | Kind::Mark => {}
        // A slice would pin the whole read buffer in memory.
        Kind::Vote => group.vote = Some((Bytes::copy_from_slice(&payload), at)),
        Kind::Entry => {
            // Splitting allocates, and nearly every entry is simply the next.
            if group.entries.last_key_value().is_some_and(|(last, _)| *last >= head.index) {
                group.entries.split_off(&head.index);
            }
            group.entries.insert(head.index, (at, head.len));
        }
        Kind::Relocated => {
            group.entries.insert(head.index, (at, head.len));
        }
        Kind::Truncate => {
            group.entries.split_off(&head.index);
        }
        Kind::Purge => {
            group.entries = match head.index.checked_add(1) {
                Some(first) => group.entries.split_off(&first),
                None => BTreeMap::new(),
            };
            group.purge = Some((head.index, Bytes::copy_from_slice(&payload), at));
        }
        Kind::Erase => {
            groups.remove(&head.group);
        }
    }
}

/// Checks that a group's entries are consecutive and follow its purge marker.
fn check_gaps(dir: &Path, group: u32, found: &RecoveredGroup) -> Result<(), LogError> {
    let mut before = found.purge.as_ref().map(|(index, ..)| *index);
    for (index, (at, _)) in &found.entries {
        if before.is_some_and(|before| before.checked_add(1) != Some(*index)) {
            let what = format!("group {group} is missing entries before {index}");
            return Err(damaged(dir, *at, &what));
        }
        before = Some(*index);
    }
    Ok(())
}
