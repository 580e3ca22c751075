//! The audit trail: two replicated rings of events, so that accesses never displace changes.

mod ancestry;
pub(super) mod archive;
mod dates;
mod eviction;
mod origin;
mod owners;
mod read;
pub mod standby;
#[cfg(test)]
mod tests;

use std::ops::{ControlFlow, Range};

pub use self::ancestry::{Ancestry, InodeId};
pub use self::archive::AuditArchive;
pub(crate) use self::dates::RingDates;
pub(crate) use self::eviction::RingIndex;
pub use self::origin::Origin;
pub(crate) use self::owners::{date_swap, note_swap, note_user, secret_makers, user_editors};
pub use self::read::{page, page_from, ranked_page};
use super::Counters;
use super::change::Context;
use crate::ids::{TenantId, VolumeId};
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::namespace::fail::Fail;
use crate::namespace::records::{self, damaged};
use crate::time::{MAX_SKEW_S, Timestamp};
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The events that each ring keeps.
pub const RING_EVENTS: u64 = 500_000;
/// The most events in one command.
pub const MAX_BATCH: usize = 256;
/// The longest text of an event, in bytes.
pub const MAX_TEXT: usize = 1024;
/// More than a cluster records. Positions still stay below 2^53, the limit of JSON's integers.
const MAX_EVENTS_PER_MS: u64 = 1000;
/// Times that differ by no more than this come from clocks that agree.
const SKEW_MS: i64 = MAX_SKEW_S * 1000;
const FURTHER: &str = " further paths: ";

/// The actions that nodes record by themselves. Unless noted, they are in the ring of accesses; all others are changes.
pub mod action {
    /// The contents of a governed or released file were read. Below feature level 12, also [`OPEN`] and [`INSPECT`].
    pub const READ: &str = "read";
    /// A client got the means to read a governed file: it opened the file, or fetched it ahead.
    pub const OPEN: &str = "open";
    /// Under a policy, a directory was listed, an extended attribute was read, or the right to read was checked.
    pub const INSPECT: &str = "inspect";
    /// A name under a policy was removed. Below feature level 12 that is a [`WRITE`].
    pub const DELETE: &str = "delete";
    /// Data under a policy was changed.
    pub const WRITE: &str = "write";
    /// A policy or a file's permissions denied a request.
    pub const DENIED: &str = "denied";
    /// A policy would have denied a request, but is only audited.
    pub const WOULD_DENY: &str = "would-deny";
    /// The catalog was searched.
    pub const SEARCH: &str = "search";
    /// A node was killed or lost, and its unsent records with it. Needs feature level 12.
    pub const GAP: &str = "audit-gap";
    /// A share of a file or directory was added, changed or removed. It is coalesced, but in the ring of changes.
    pub const SHARE: &str = "share";
    /// A node could not keep some records. It is in the ring of changes.
    pub const DROPPED: &str = "audit-dropped";
}

/// Something that a user did or tried.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// In Unix milliseconds.
    pub time_ms: i64,
    /// The user's name; empty for the cluster itself.
    pub user: String,
    /// The tenant of the data or, if that is 0, of the user.
    pub tenant: TenantId,
    /// One of [`action`], or a change such as `policy-created`.
    pub action: String,
    /// The volume that `path` is in; 0 if it is a path in the cluster, or empty.
    pub volume: VolumeId,
    /// What it concerns.
    pub path: String,
    /// The rest, in words.
    pub detail: String,
}

impl Event {
    /// Whether it belongs to the ring of changes.
    pub fn is_change(&self) -> bool {
        use action::{DELETE, DENIED, GAP, INSPECT, OPEN, READ, SEARCH, WOULD_DENY, WRITE};
        ![READ, OPEN, INSPECT, WRITE, DELETE, DENIED, WOULD_DENY, SEARCH, GAP].contains(&self.action.as_str())
    }

    /// Whether it says that the trail may lack records.
    pub fn is_gap(&self) -> bool {
        [action::GAP, action::DROPPED].contains(&self.action.as_str())
    }

    /// Whether the trail went on from a copy here, which lacks the original's later records.
    pub fn resumes_from_copy(&self) -> bool {
        ["restore-started", "site-failed-over"].contains(&self.action.as_str())
    }

    /// The record of `count` accesses like this one, anywhere in its volume, whose paths are not listed.
    #[must_use]
    pub fn for_further(self, count: u64) -> Event {
        Event { path: String::new(), detail: format!("{count}{FURTHER}{}", self.detail), ..self }
    }

    /// Whether it is a result of [`Event::for_further`]. If it has a path, it counts files of that directory.
    pub fn is_count(&self) -> bool {
        self.detail.split_once(FURTHER).is_some_and(|(count, _)| count.parse::<u64>().is_ok())
    }

    /// Cuts its texts to [`MAX_TEXT`].
    #[must_use]
    pub fn bounded(mut self) -> Event {
        for text in [&mut self.path, &mut self.detail] {
            text.truncate(text.floor_char_boundary(MAX_TEXT));
        }
        self
    }
}

pub(super) fn append(cx: &mut Context<'_, '_>, event: Event) -> Result<(), Fail> {
    let event = event.with_origin(cx.origin).bounded();
    let changes = event.is_change();
    let next = if changes { &mut cx.counters.changes } else { &mut cx.counters.accesses };
    let position = *next;
    *next += 1;

    cx.out.put(keys::site_event(changes, position), codec::encode(&event));
    if has_level(cx.out, FeatureLevel::HANDOVER)? {
        dates::note(cx.out, changes, position, event.time_ms)?;
        if changes {
            cx.out.put(keys::site_next_access(position), codec::encode(&cx.counters.accesses));
        }
    }

    if has_level(cx.out, FeatureLevel::RECOVERY)? {
        eviction::admit(cx.out, position, &event, RING_EVENTS)?;
    } else if let Some(oldest) = position.checked_sub(RING_EVENTS) {
        cx.out.remove(keys::site_event(changes, oldest));
    }
    Ok(())
}

/// Moves the next positions on to the clock, so that a cursor from before a restore skips no new event. A clock that
/// was ahead has taken them beyond that for good, and from then on they move by `skip`.
pub(crate) fn advance(out: &mut Overlay<'_>, now: Timestamp, skip: u64) -> Result<(), ViewError> {
    let position_at = |time_ms: i64| u64::try_from(time_ms).unwrap_or(0).saturating_mul(MAX_EVENTS_PER_MS);
    let lowest = position_at(now.millis());
    let highest = position_at(now.millis().saturating_add(SKEW_MS));
    let may_skip = has_level(out, FeatureLevel::HANDOVER)?;

    let mut counters = Counters::read(out)?;
    for next in [&mut counters.changes, &mut counters.accesses] {
        *next = if may_skip && *next > highest { next.saturating_add(skip) } else { lowest.max(*next) };
    }
    out.put(keys::site_counters(), codec::encode(&counters));
    Ok(())
}

fn remove(out: &mut Overlay<'_>, changes: bool, position: u64) -> Result<(), ViewError> {
    out.remove(keys::site_event(changes, position));
    if changes && out.get(&keys::site_next_access(position))?.is_some() {
        out.remove(keys::site_next_access(position));
    }
    Ok(())
}

fn scan(
    view: &dyn View,
    changes: bool,
    range: Range<u64>,
    mut each: impl FnMut(u64, Event) -> ControlFlow<()>,
) -> Result<(), ViewError> {
    if range.is_empty() {
        return Ok(());
    }

    records::scan(view, keys::site_event(changes, range.start)..keys::site_event(changes, range.end), |key, value| {
        let position = key.last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
        Ok(each(position, codec::decode(value).map_err(|err| damaged(key, &err))?))
    })
}

fn first_in(view: &dyn View, changes: bool, range: Range<u64>) -> Result<Option<(u64, Event)>, ViewError> {
    let mut first = None;
    scan(view, changes, range, |position, event| {
        first = Some((position, event));
        ControlFlow::Break(())
    })?;
    Ok(first)
}
