//! Conversions of file locks.

use weft_core::limits::MAX_LOCKS;
use weft_core::namespace::lock::{Lock, LockKind, LockSet};
use weft_core::refusal::Refusal;
use weft_core::span::Span;

use super::invalid;
use crate::pb;

/// A lock on the wire.
pub fn lock(lock: &Lock) -> pb::Lock {
    let Lock { kind, owner, span, write, pid } = *lock;
    let kind = match kind {
        LockKind::Range => pb::LockKind::Range,
        LockKind::Whole => pb::LockKind::Whole,
        LockKind::End => pb::LockKind::End,
    };
    pb::Lock { kind: kind.into(), owner, start: span.start, end: span.end, write, pid }
}

/// # Errors
/// The kind is unknown, or the range is empty.
pub fn parse_lock(wire: pb::Lock) -> Result<Lock, Refusal> {
    let pb::Lock { kind, owner, start, end, write, pid } = wire;
    let kind = match pb::LockKind::try_from(kind) {
        Ok(pb::LockKind::Range) => LockKind::Range,
        Ok(pb::LockKind::Whole) => LockKind::Whole,
        Ok(pb::LockKind::End) => LockKind::End,
        Err(_) => return Err(invalid(format!("unknown lock type {kind}"))),
    };
    if start >= end {
        return Err(invalid("a lock must cover at least one byte"));
    }
    Ok(Lock { kind, owner, span: Span { start, end }, write, pid })
}

pub(super) fn parse_lock_set(wire: Vec<pb::Lock>) -> Result<LockSet, Refusal> {
    if wire.len() > MAX_LOCKS {
        return Err(Refusal::TooLarge {
            what: "list of locks".into(),
            size: wire.len() as u64,
            limit: MAX_LOCKS as u64,
        });
    }
    let locks = wire.into_iter().map(parse_lock).collect::<Result<_, _>>()?;
    LockSet::parse(locks).ok_or_else(|| invalid("locks must be sorted, and those of one owner must not overlap"))
}
