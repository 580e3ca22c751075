//! Conversions of the invalidations sent to read lease holders, and of their acknowledgements.

use weft_core::ids::{Ino, NodeId, VolumeId};
use weft_core::limits::{MAX_NOTICES, MAX_WATCHED};
use weft_core::namespace::lease::{InvalidationId, LeaseInvalidation};
use weft_core::refusal::Refusal;

use super::ids::parse_ino;
use super::{garbled, need};
use crate::pb;

/// The directories for which a session wants invalidations instead of recalls, and the invalidations that it has
/// received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watching {
    /// The volume.
    pub volume: VolumeId,
    /// The watched directories.
    pub dirs: Vec<Ino>,
    /// The invalidations that the session considers outstanding, in order, each with whether it is acknowledged.
    pub open: Vec<(InvalidationId, bool)>,
}

/// Converts a watch list to its wire form.
pub fn watching(Watching { volume, dirs, open }: &Watching) -> pb::Watching {
    let open = open.iter().map(|(of, heeded)| pb::OpenNotice { id: Some(id(*of)), heeded: *heeded }).collect();
    pb::Watching { volume: volume.0, dirs: numbers(dirs), open }
}

/// Validates and converts a watch list.
///
/// # Errors
/// A list is too long, an invalidation has no id, or an inode number has more than 40 bits.
pub fn parse_watching(wire: pb::Watching) -> Result<Watching, Refusal> {
    let lists =
        [("watched directories", wire.dirs.len(), MAX_WATCHED), ("invalidations", wire.open.len(), MAX_NOTICES)];
    if let Some((what, size, limit)) = lists.into_iter().find(|(_, size, limit)| size > limit) {
        return Err(Refusal::TooLarge { what: format!("the list of {what}"), size: size as u64, limit: limit as u64 });
    }
    let open = wire.open.into_iter().map(|open| Ok((parse_id(open.id)?, open.heeded)));
    let open = open.collect::<Result<_, Refusal>>()?;
    Ok(Watching { volume: VolumeId(wire.volume), dirs: parse_numbers(wire.dirs)?, open })
}

/// Converts an invalidation to its wire form.
pub fn notice((of, notice): &(InvalidationId, LeaseInvalidation)) -> pb::Notice {
    pb::Notice { id: Some(id(*of)), dirs: numbers(&notice.dirs), files: numbers(&notice.files) }
}

/// Validates and converts an invalidation in a response.
///
/// # Errors
/// `Unknown` if it is malformed.
pub fn parse_notice(wire: pb::Notice) -> Result<(InvalidationId, LeaseInvalidation), Refusal> {
    let parse = || {
        let dirs = parse_numbers(wire.dirs)?;
        let files = parse_numbers(wire.files)?;
        Ok((parse_id(wire.id)?, LeaseInvalidation { dirs, files }))
    };
    parse().map_err(garbled)
}

fn id(InvalidationId { term, leader, number }: InvalidationId) -> pb::NoticeId {
    pb::NoticeId { term, leader: leader.0, number }
}

fn parse_id(wire: Option<pb::NoticeId>) -> Result<InvalidationId, Refusal> {
    let pb::NoticeId { term, leader, number } = need(wire, "an invalidation id")?;
    Ok(InvalidationId { term, leader: NodeId(leader), number })
}

fn numbers(inos: &[Ino]) -> Vec<u64> {
    inos.iter().map(|ino| ino.0).collect()
}

fn parse_numbers(wire: Vec<u64>) -> Result<Vec<Ino>, Refusal> {
    wire.into_iter().map(parse_ino).collect()
}
