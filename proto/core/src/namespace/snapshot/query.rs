//! Queries about snapshots, and queries on the contents of a snapshot.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::changes::{changes, scan_markers};
use super::{Snapshot, above, born, named, of_epoch, schedule};
use crate::access::{self, EXECUTE, READ, WRITE};
use crate::codec;
use crate::entry::Cred;
use crate::ids::{ClientId, Epoch, Ino, VolumeId};
use crate::keys;
use crate::limits::{MAX_READDIR, MAX_SNAPSHOTS_LISTED};
use crate::mirror;
use crate::name::Name;
use crate::namespace::clone;
use crate::namespace::fail::Fail;
use crate::namespace::inode::Dirent;
use crate::namespace::layers::Layers;
use crate::namespace::query::{self, Answer, Found, Query, VolumeUse};
use crate::namespace::records::{self, damaged};
use crate::record::Head;
use crate::refusal::Refusal;
use crate::view::View;

/// Answers a snapshot query. `None` if the query is about the volume's current state.
pub(crate) fn answer(view: &dyn View, volume: VolumeId, cred: &Cred, query: &Query) -> Result<Option<Answer>, Fail> {
    match query {
        Query::At { epoch, query } => at(view, volume, cred, *epoch, query).map(Some),
        Query::Snapshots { after, limit } => {
            may(view, volume, cred, READ)?;
            list(view, volume, after.as_ref(), *limit).map(Some)
        }
        Query::Snapshot { name } => {
            may(view, volume, cred, EXECUTE)?;
            Ok(Some(Answer::Snapshots { snapshots: vec![named(view, volume, name)?.1], end: true }))
        }
        Query::Schedule => {
            may(view, volume, cred, EXECUTE)?;
            Ok(Some(Answer::Schedule(schedule(view, volume)?)))
        }
        Query::Changes { from, to, start } => changes(view, volume, cred, *from, *to, start).map(Some),
        Query::OnlyIn { epoch, start } => {
            may(view, volume, cred, EXECUTE)?;
            unique_bytes(view, volume, *epoch, start).map(Some)
        }
        Query::Mirrors => {
            may(view, volume, cred, EXECUTE)?;
            Ok(Some(Answer::Mirrors(Box::new(mirror::read_state(view, volume)?))))
        }
        _ => Ok(None),
    }
}

/// Access to snapshots is governed by the permissions of the root directory.
fn may(view: &dyn View, volume: VolumeId, cred: &Cred, mask: u8) -> Result<(), Fail> {
    // Read the header first, so that a missing volume is reported as such.
    let head = records::head(view, volume)?;
    access::may(cred, &records::named_inode(&Layers::now(view, volume, &head)?, volume, Ino::ROOT)?, mask)?;
    Ok(())
}

fn at(view: &dyn View, volume: VolumeId, cred: &Cred, epoch: Epoch, query: &Query) -> Result<Answer, Fail> {
    let head = records::head(view, volume)?;
    let Snapshot { bytes, inodes, .. } = of_epoch(view, volume, epoch)?;
    match query {
        Query::Statfs => Ok(Answer::Statfs(VolumeUse { bytes, inodes, max_bytes: 0, max_inodes: 0 })),
        Query::Open { write: true, .. } => Err(Refusal::ReadOnly.into()),
        Query::Access { mask, .. } if mask & WRITE != 0 => Err(Refusal::ReadOnly.into()),
        // Lock queries are included: a snapshot is immutable and has no locks.
        Query::At { .. }
        | Query::Snapshots { .. }
        | Query::Snapshot { .. }
        | Query::Schedule
        | Query::Changes { .. }
        | Query::OnlyIn { .. }
        | Query::Usage
        | Query::Mirrors
        | Query::Obstacle { .. } => {
            Err(Refusal::Invalid { why: "this query is not supported on a snapshot".into() }.into())
        }
        // A snapshot is immutable, so leases are not checked.
        query => query::answer_from(&Layers::at(view, volume, epoch)?, &head, volume, ClientId(0), cred, query),
    }
}

/// Answers a query on a mirror destination, where clients see the latest complete snapshot.
pub(crate) fn answer_mirrored(
    view: &dyn View,
    volume: VolumeId,
    cred: &Cred,
    head: &Head,
    query: &Query,
) -> Result<Answer, Fail> {
    let found = match query {
        Query::Statfs => {
            let Snapshot { bytes, inodes, .. } = of_epoch(view, volume, head.shown)?;
            let Head { max_bytes, max_inodes, .. } = *head;
            return Ok(Answer::Statfs(VolumeUse { bytes, inodes, max_bytes, max_inodes }));
        }
        // Mirror destinations keep no locks.
        Query::Obstacle { .. } => return Ok(Answer::Obstacle(None)),
        Query::Readdir { limit, .. } => list_mirrored(view, volume, cred, head.shown, query, *limit),
        query => at(view, volume, cred, head.shown, query),
    };
    match found {
        // Hide junctions: they point to volumes of the source site.
        Ok(Answer::Found(Found::Junction(_))) => Err(Refusal::NoEntry.into()),
        Err(Fail::Refused(Refusal::ReadOnly)) => Err(Refusal::Mirrored.into()),
        answer => answer,
    }
}

/// Lists a directory without its junctions, which point to volumes of the source site. `limit` is the limit in `query`.
fn list_mirrored(
    view: &dyn View,
    volume: VolumeId,
    cred: &Cred,
    epoch: Epoch,
    query: &Query,
    limit: u32,
) -> Result<Answer, Fail> {
    let max = limit.clamp(1, MAX_READDIR) as usize;
    let mut query = query.clone();
    loop {
        let mut answer = at(view, volume, cred, epoch, &query)?;
        let Query::Readdir { after, limit, .. } = &mut query else { return Ok(answer) };
        let Answer::Entries { entries, end, .. } = &mut answer else { return Ok(answer) };

        let last = entries.last().map(|last| last.name.clone());
        entries.retain(|entry| matches!(entry.dirent, Dirent::Inode { .. }));
        // The last entry is the caller's cursor, so only the final page may be empty.
        if *end || !entries.is_empty() {
            *end &= entries.len() <= max;
            entries.truncate(max);
            return Ok(answer);
        }
        // Use full pages to skip a long run of junctions, however small the caller's limit.
        *after = last;
        *limit = MAX_READDIR;
    }
}

/// Lists snapshots in name order, including those that a clone inherits.
fn list(view: &dyn View, volume: VolumeId, after: Option<&Name>, limit: u32) -> Result<Answer, Fail> {
    let limit = limit.clamp(1, MAX_SNAPSHOTS_LISTED) as usize;
    let mut all: BTreeMap<Name, Snapshot> = BTreeMap::new();
    for (holder, until) in clone::ancestry(view, volume)? {
        let mut epochs = Vec::<Epoch>::new();
        records::scan(view, keys::snapshot_names(holder, after), |key, value| {
            let epoch = codec::decode(value).map_err(|err| damaged(key, &err))?;
            if epoch <= until {
                epochs.push(epoch);
            }
            // Read one extra to detect a further page.
            Ok(if epochs.len() > limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        for epoch in epochs {
            let snapshot = of_epoch(view, holder, epoch)?;
            all.entry(snapshot.name.clone()).or_insert(snapshot);
        }
    }
    let end = all.len() <= limit;
    Ok(Answer::Snapshots { snapshots: all.into_values().take(limit).collect(), end })
}

/// The bytes unique to a snapshot: extents that were born after the previous snapshot and died before the next.
/// Computed from the change markers of those epochs, one page at a time.
fn unique_bytes(view: &dyn View, volume: VolumeId, epoch: Epoch, start: &Bytes) -> Result<Answer, Fail> {
    let (holder, _) = clone::holder(view, volume, epoch)?;
    let below = of_epoch(view, holder, epoch)?.before;
    let markers = keys::changed_between(holder, epoch, above(view, holder, epoch)?.map(|next| next.epoch));
    let mut bytes = 0;
    let next = scan_markers(view, markers.start.max(start.clone())..markers.end, &mut 0, |mark, death, record| {
        if !keys::is_extent(&record) {
            let extents = keys::changed_extents(holder, death).start;
            let skip_to = if mark < &extents[..] { extents } else { keys::changed_between(holder, death, None).start };
            return Ok(Some(skip_to));
        }
        let past = keys::past(&record, death);
        if let Some(value) = view.get(&past)?
            && (below.0 + 1..=epoch.0).contains(&born(&past, &value)?.0)
        {
            bytes += records::extent(&past, &value)?.map_or(0, |extent| u64::from(extent.len));
        }
        Ok(None)
    })?;
    Ok(Answer::OnlyIn { bytes, next })
}
