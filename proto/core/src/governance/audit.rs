//! The audit trail: two replicated rings of events, so that accesses never displace changes.

use std::ops::ControlFlow;

use super::change::Context;
use super::{Counters, governs};
use crate::access::principal::Principal;
use crate::ids::{TenantId, VolumeId};
use crate::namespace::records::{self, damaged};
use crate::time::Timestamp;
use crate::view::{View, ViewError};
use crate::{codec, keys};

/// The events that each ring keeps.
pub const RING_EVENTS: u64 = 500_000;
/// The most events in one command.
pub const MAX_BATCH: usize = 256;
/// The longest text of an event, in bytes.
pub const MAX_TEXT: usize = 1024;
/// The events that one page examines.
const PAGE_EVENTS: u64 = 2048;
const FURTHER: &str = " further paths: ";

/// The actions of the ring of accesses. All others are changes.
pub mod action {
    /// Data under a policy was read.
    pub const READ: &str = "read";
    /// Data under a policy was changed.
    pub const WRITE: &str = "write";
    /// A policy or a file's permissions denied a request.
    pub const DENIED: &str = "denied";
    /// A policy would have denied a request, but is only audited.
    pub const WOULD_DENY: &str = "would-deny";
    /// The catalog was searched.
    pub const SEARCH: &str = "search";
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
        use action::{DENIED, READ, SEARCH, WOULD_DENY, WRITE};
        ![READ, WRITE, DENIED, WOULD_DENY, SEARCH].contains(&self.action.as_str())
    }

    /// The record of `count` accesses like this one, anywhere in its volume, whose paths are not listed.
    #[must_use]
    pub fn for_further(self, count: u64) -> Event {
        Event { path: String::new(), detail: format!("{count}{FURTHER}{}", self.detail), ..self }
    }

    /// Whether it is a result of [`Event::for_further`].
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

pub(super) fn append(cx: &mut Context<'_, '_>, event: Event) {
    let changes = event.is_change();
    let count = if changes { &mut cx.counters.changes } else { &mut cx.counters.accesses };
    cx.out.put(keys::site_event(changes, *count), codec::encode(&event.bounded()));
    if let Some(oldest) = count.checked_sub(RING_EVENTS) {
        cx.out.remove(keys::site_event(changes, oldest));
    }
    *count += 1;
}

/// An earlier user may have had the same name. `added` is unknown for users from below feature level 6.
fn is_own(caller: &Principal, added: Option<Timestamp>, event: &Event) -> bool {
    caller.name == event.user && caller.sees(event.tenant) && added.is_none_or(|added| added.millis() <= event.time_ms)
}

/// The events of a ring before the position `before`, oldest first, and the position of the page before them; 0 if none
/// of that is as new as `since_ms`. Users see their own events, and governors those of their tenant.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn page(
    view: &dyn View,
    caller: Option<&Principal>,
    changes: bool,
    before: u64,
    since_ms: i64,
) -> Result<(Vec<Event>, u64), ViewError> {
    let added = caller.map_or(Ok(None), |caller| records::get(view, &keys::site_user_since(caller.id)))?;
    let counters = Counters::read(view)?;
    let end = before.min(if changes { counters.changes } else { counters.accesses });
    let (start, mut events, mut any_recent) = (end.saturating_sub(PAGE_EVENTS), Vec::new(), false);
    records::scan(view, (keys::site_event(changes, start), keys::site_event(changes, end)), |key, value| {
        let event: Event = codec::decode(value).map_err(|err| damaged(key, &err))?;
        any_recent |= event.time_ms >= since_ms;
        if event.time_ms >= since_ms
            && caller.is_none_or(|caller| governs(caller, event.tenant) || is_own(caller, added, &event))
        {
            events.push(event);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((events, if any_recent { start } else { 0 }))
}
