//! Conversions of queries and their results.

use weft_core::codec;
use weft_core::ids::{ClientId, Epoch, GroupId, VolumeId};
use weft_core::limits::{MAX_MAP, MAX_READDIR, MAX_SNAPSHOTS_LISTED};
use weft_core::name::{Name, XattrName};
use weft_core::namespace::inode::{Attr, Dirent, Extent};
use weft_core::namespace::lock::LockConflict;
use weft_core::namespace::query::{Answer, Found, ListedEntry, Query};
use weft_core::refusal::Refusal;

use super::attr::{attr, kind, parse_attr, parse_kind, parse_slot_ref, slot_ref};
use super::envelope::{Envelope, parse_envelope};
use super::extent::{extent, parse_extent};
use super::ids::parse_ino;
use super::lock::{lock, parse_lock};
use super::snapshot::{changes, parse_changes, parse_schedule, parse_snapshot, schedule, snapshot};
use super::usage::{parse_usage, parse_volume_use, usage, volume_use};
use super::{garbled, invalid, need};
use crate::pb::{self, query_reply::Answer as WireAnswer, query_request::Query as WireQuery};

/// A validated query request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedQuery {
    /// The caller.
    pub envelope: Envelope,
    /// The group that the caller expects this node to lead.
    pub group: GroupId,
    /// The volume to query.
    pub volume: VolumeId,
    /// The query, with its limits clamped to the allowed maximum.
    pub query: Query,
}

/// Builds a query request.
pub fn query_request(envelope: Envelope, group: GroupId, volume: VolumeId, query: &Query) -> pb::QueryRequest {
    let at = match query {
        Query::At { epoch, .. } => epoch.0,
        _ => 0,
    };
    pb::QueryRequest {
        envelope: Some(envelope.to_wire()),
        group: group.0,
        volume: volume.0,
        query: Some(wire_query(query)),
        at,
    }
}

/// Validates and converts a query request.
///
/// # Errors
/// The request is malformed: see [`super::parse_envelope`] and [`Name::parse`].
pub fn parse_query(wire: pb::QueryRequest) -> Result<ParsedQuery, Refusal> {
    Ok(ParsedQuery {
        envelope: parse_envelope(wire.envelope)?,
        group: GroupId(wire.group),
        volume: VolumeId(wire.volume),
        query: match (parse_question(need(wire.query, "a known query")?)?, wire.at) {
            (query, 0) => query,
            (query, at) => Query::At { epoch: Epoch(at), query: Box::new(query) },
        },
    })
}

fn wire_query(query: &Query) -> WireQuery {
    match query {
        Query::Lookup { parent, name } => WireQuery::Lookup(pb::Lookup { parent: parent.0, name: name.to_bytes() }),
        Query::Getattr { ino } => WireQuery::Getattr(pb::Getattr { ino: ino.0 }),
        Query::Open { ino, read, write } => WireQuery::Open(pb::Open { ino: ino.0, read: *read, write: *write }),
        Query::Readdir { dir, after, limit, with_attrs } => WireQuery::Readdir(pb::Readdir {
            dir: dir.0,
            after: after.as_ref().map(Name::to_bytes),
            limit: *limit,
            with_attrs: *with_attrs,
        }),
        Query::Contents { dir, after } => {
            WireQuery::Contents(pb::ReadContents { dir: dir.0, after: after.as_ref().map(Name::to_bytes) })
        }
        Query::Readlink { ino } => WireQuery::Readlink(pb::Readlink { ino: ino.0 }),
        Query::Map { ino, offset, limit } => WireQuery::Map(pb::ReadMap { ino: ino.0, offset: *offset, limit: *limit }),
        Query::GetXattr { ino, name } => WireQuery::GetXattr(pb::GetXattr { ino: ino.0, name: name.to_bytes() }),
        Query::ListXattr { ino } => WireQuery::ListXattr(pb::ListXattr { ino: ino.0 }),
        Query::Statfs => WireQuery::Statfs(pb::Statfs {}),
        Query::Access { ino, mask } => WireQuery::Access(pb::Access { ino: ino.0, mask: (*mask).into() }),
        Query::Obstacle { ino, lock: wanted, wait } => {
            WireQuery::Obstacle(pb::FindObstacle { ino: ino.0, lock: Some(lock(wanted)), wait: *wait })
        }
        // The epoch is sent in a separate field.
        Query::At { query, .. } => wire_query(query),
        Query::Snapshots { after, limit } => {
            WireQuery::Snapshots(pb::ListSnapshots { after: after.as_ref().map(Name::to_bytes), limit: *limit })
        }
        Query::Snapshot { name } => WireQuery::Snapshot(pb::FindSnapshot { name: name.to_bytes() }),
        Query::Schedule => WireQuery::Schedule(pb::ReadSchedule {}),
        Query::Usage => WireQuery::Usage(pb::ReadUsage {}),
        Query::OnlyIn { epoch, start } => WireQuery::OnlyIn(pb::ReadOnlyIn { epoch: epoch.0, start: start.clone() }),
        Query::Changes { from, to, start } => {
            WireQuery::Changes(pb::ReadChanges { from: from.0, to: to.0, start: start.clone() })
        }
        Query::Mirrors => WireQuery::Mirrors(true),
    }
}

fn parse_question(wire: WireQuery) -> Result<Query, Refusal> {
    Ok(match wire {
        WireQuery::Lookup(pb::Lookup { parent, name }) => {
            Query::Lookup { parent: parse_ino(parent)?, name: Name::parse(name)? }
        }
        WireQuery::Getattr(pb::Getattr { ino }) => Query::Getattr { ino: parse_ino(ino)? },
        WireQuery::Open(pb::Open { ino, read, write }) => Query::Open { ino: parse_ino(ino)?, read, write },
        WireQuery::Readdir(pb::Readdir { dir, after, limit, with_attrs }) => Query::Readdir {
            dir: parse_ino(dir)?,
            after: after.map(Name::parse).transpose()?,
            limit: limit.min(MAX_READDIR),
            with_attrs,
        },
        WireQuery::Contents(pb::ReadContents { dir, after }) => {
            Query::Contents { dir: parse_ino(dir)?, after: after.map(Name::parse).transpose()? }
        }
        WireQuery::Readlink(pb::Readlink { ino }) => Query::Readlink { ino: parse_ino(ino)? },
        WireQuery::Map(pb::ReadMap { ino, offset, limit }) => {
            Query::Map { ino: parse_ino(ino)?, offset, limit: limit.min(MAX_MAP) }
        }
        WireQuery::GetXattr(pb::GetXattr { ino, name }) => {
            Query::GetXattr { ino: parse_ino(ino)?, name: XattrName::parse(name)? }
        }
        WireQuery::ListXattr(pb::ListXattr { ino }) => Query::ListXattr { ino: parse_ino(ino)? },
        WireQuery::Statfs(pb::Statfs {}) => Query::Statfs,
        WireQuery::Access(pb::Access { ino, mask }) => match mask {
            0..=7 => Query::Access { ino: parse_ino(ino)?, mask: mask as u8 },
            _ => return Err(invalid(format!("access mask {mask} is above 7"))),
        },
        WireQuery::Obstacle(pb::FindObstacle { ino, lock, wait }) => {
            Query::Obstacle { ino: parse_ino(ino)?, lock: parse_lock(need(lock, "a lock")?)?, wait }
        }
        WireQuery::Snapshots(pb::ListSnapshots { after, limit }) => {
            Query::Snapshots { after: after.map(Name::parse).transpose()?, limit: limit.min(MAX_SNAPSHOTS_LISTED) }
        }
        WireQuery::Snapshot(pb::FindSnapshot { name }) => Query::Snapshot { name: Name::parse(name)? },
        WireQuery::Schedule(pb::ReadSchedule {}) => Query::Schedule,
        WireQuery::Usage(pb::ReadUsage {}) => Query::Usage,
        WireQuery::OnlyIn(pb::ReadOnlyIn { epoch, start }) => Query::OnlyIn { epoch: Epoch(epoch), start },
        WireQuery::Changes(pb::ReadChanges { from, to, start }) => {
            Query::Changes { from: Epoch(from), to: Epoch(to), start }
        }
        WireQuery::Mirrors(_) => Query::Mirrors,
    })
}

/// Builds the reply to a query.
pub fn query_reply(answer: &Answer) -> pb::QueryReply {
    let answer = match answer {
        Answer::Found(found) => WireAnswer::Found(pb::Found {
            what: Some(match found {
                Found::Inode(of) => pb::found::What::Inode(attr(of)),
                Found::Junction(slot) => pb::found::What::Junction(slot_ref(*slot)),
            }),
        }),
        Answer::Attr(of) => WireAnswer::Attr(attr(of)),
        Answer::Entries { entries, end, dir } => WireAnswer::Entries(pb::Entries {
            entries: entries.iter().map(wire_entry).collect(),
            end: *end,
            dir: Some(attr(dir)),
        }),
        Answer::Map { attr: of, extents, more_from } => WireAnswer::Map(file_map(of, extents, *more_from)),
        Answer::Contents { files, next } => WireAnswer::Contents(pb::Contents {
            files: files.iter().map(|(of, extents)| file_map(of, extents, None)).collect(),
            next: next.as_ref().map(Name::to_bytes),
        }),
        Answer::Bytes(bytes) => WireAnswer::Bytes(bytes.clone()),
        Answer::Names(names) => WireAnswer::Names(pb::Names { names: names.clone() }),
        Answer::Statfs(used) => WireAnswer::Statfs(volume_use(used)),
        Answer::Usage(of) => WireAnswer::Usage(usage(of)),
        Answer::OnlyIn { bytes, next } => WireAnswer::OnlyIn(pb::OnlyIn { bytes: *bytes, next: next.clone() }),
        Answer::Obstacle(found) => WireAnswer::Obstacle(pb::Obstacle {
            client: found.map_or(0, |found| found.client.0),
            lock: found.as_ref().map(|found| lock(&found.lock)),
        }),
        Answer::Done => WireAnswer::Done(pb::Done {}),
        Answer::Snapshots { snapshots, end } => {
            WireAnswer::Snapshots(pb::Snapshots { snapshots: snapshots.iter().map(snapshot).collect(), end: *end })
        }
        Answer::Schedule(of) => WireAnswer::Schedule(schedule(*of)),
        Answer::Changes { changes: found, next } => WireAnswer::Changes(changes(found, next)),
        Answer::Mirrors(state) => WireAnswer::Mirrors(codec::encode_book(state)),
    };
    pb::QueryReply { answer: Some(answer), ..pb::QueryReply::default() }
}

/// Validates and converts the reply to a query.
///
/// # Errors
/// [`Refusal::Unknown`] if the reply is malformed.
pub fn parse_query_reply(wire: pb::QueryReply) -> Result<Answer, Refusal> {
    parse_answer(wire).map_err(garbled)
}

fn parse_answer(wire: pb::QueryReply) -> Result<Answer, Refusal> {
    Ok(match need(wire.answer, "a known query result")? {
        WireAnswer::Found(found) => Answer::Found(match need(found.what, "a lookup result")? {
            pb::found::What::Inode(of) => Found::Inode(parse_attr(Some(of))?),
            pb::found::What::Junction(slot) => Found::Junction(parse_slot_ref(Some(slot))?),
        }),
        WireAnswer::Attr(of) => Answer::Attr(parse_attr(Some(of))?),
        WireAnswer::Entries(pb::Entries { entries, end, dir }) => Answer::Entries {
            entries: entries.into_iter().map(parse_entry).collect::<Result<_, _>>()?,
            end,
            dir: parse_attr(dir)?,
        },
        WireAnswer::Map(pb::FileMap { attr: of, extents, more_from }) => Answer::Map {
            attr: parse_attr(of)?,
            extents: extents.into_iter().map(parse_extent).collect::<Result<_, _>>()?,
            more_from,
        },
        WireAnswer::Contents(pb::Contents { files, next }) => {
            let file = |pb::FileMap { attr: of, extents, .. }: pb::FileMap| -> Result<(Attr, Vec<Extent>), Refusal> {
                Ok((parse_attr(of)?, extents.into_iter().map(parse_extent).collect::<Result<_, _>>()?))
            };
            let files = files.into_iter().map(file).collect::<Result<_, _>>()?;
            Answer::Contents { files, next: next.map(Name::parse).transpose()? }
        }
        WireAnswer::Bytes(bytes) => Answer::Bytes(bytes),
        WireAnswer::Names(pb::Names { names }) => Answer::Names(names),
        WireAnswer::Statfs(used) => Answer::Statfs(parse_volume_use(used)),
        WireAnswer::Usage(of) => Answer::Usage(Box::new(parse_usage(of)?)),
        WireAnswer::OnlyIn(pb::OnlyIn { bytes, next }) => Answer::OnlyIn { bytes, next },
        WireAnswer::Obstacle(pb::Obstacle { client, lock }) => {
            let lock = lock.map(parse_lock).transpose()?;
            Answer::Obstacle(lock.map(|lock| LockConflict { client: ClientId(client), lock }))
        }
        WireAnswer::Done(pb::Done {}) => Answer::Done,
        WireAnswer::Snapshots(pb::Snapshots { snapshots, end }) => {
            Answer::Snapshots { snapshots: snapshots.into_iter().map(parse_snapshot).collect::<Result<_, _>>()?, end }
        }
        WireAnswer::Schedule(of) => Answer::Schedule(parse_schedule(of)),
        WireAnswer::Changes(found) => parse_changes(found)?,
        WireAnswer::Mirrors(state) => {
            let state =
                codec::decode_book(&state).map_err(|error| invalid(format!("malformed mirror state: {error}")))?;
            Answer::Mirrors(Box::new(state))
        }
    })
}

fn file_map(of: &Attr, extents: &[Extent], more_from: Option<u64>) -> pb::FileMap {
    pb::FileMap { attr: Some(attr(of)), extents: extents.iter().map(extent).collect(), more_from }
}

fn wire_entry(entry: &ListedEntry) -> pb::Entry {
    pb::Entry {
        name: entry.name.to_bytes(),
        what: Some(match entry.dirent {
            Dirent::Inode { ino, kind: of } => {
                pb::entry::What::Inode(pb::EntryInode { ino: ino.0, kind: kind(of).into() })
            }
            Dirent::Junction(slot) => pb::entry::What::Junction(slot_ref(slot)),
        }),
        attr: entry.attr.as_ref().map(attr),
    }
}

fn parse_entry(wire: pb::Entry) -> Result<ListedEntry, Refusal> {
    Ok(ListedEntry {
        name: Name::parse(wire.name)?,
        dirent: match need(wire.what, "a directory entry's target")? {
            pb::entry::What::Inode(pb::EntryInode { ino, kind }) => {
                Dirent::Inode { ino: parse_ino(ino)?, kind: parse_kind(kind)? }
            }
            pb::entry::What::Junction(slot) => Dirent::Junction(parse_slot_ref(Some(slot))?),
        },
        attr: wire.attr.map(|of| parse_attr(Some(of))).transpose()?,
    })
}
