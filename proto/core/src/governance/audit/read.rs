//! Reads the audit trail in pages, backwards or forwards. Positions have gaps, from evictions and from restarts.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{ControlFlow, Range};

use super::owners::{self, Author};
use super::{Event, dates, first_in};
use crate::access::principal::Principal;
use crate::governance::{Counters, governs};
use crate::keys;
use crate::namespace::records;
use crate::view::{View, ViewError};

/// The events that one page examines.
pub(super) const PAGE_EVENTS: u64 = 2048;

/// The events of a ring before the position `before` that are as new as `since_ms`, oldest first, and the position of
/// the page before them; 0 if there is none. Users see their own events, and governors those of their tenant.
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
    let (events, earlier) = ranked_page(view, caller, changes, before, since_ms)?;
    Ok((events.into_iter().map(|(_, event)| event).collect(), earlier))
}

/// As [`page`], with ranks that order the two rings: a change was stored before the accesses whose ranks are at least
/// its own. A change from below feature level 11 has the rank 0.
///
/// # Errors
/// As [`page`].
pub fn ranked_page(
    view: &dyn View,
    caller: Option<&Principal>,
    changes: bool,
    before: u64,
    since_ms: i64,
) -> Result<(Vec<(u64, Event)>, u64), ViewError> {
    let mut start = before.min(end_of(view, changes)?);
    let mut found = Vec::new();
    while (found.len() as u64) < PAGE_EVENTS {
        let Some(last) = last_before(view, changes, start)? else {
            start = 0;
            break;
        };
        start = (last + 1).saturating_sub(PAGE_EVENTS - found.len() as u64);
        found.extend(events_in(view, changes, start..last + 1)?.into_iter().rev());
    }

    found.reverse();
    let earlier = match found.first() {
        Some((position, event)) if start > 0 => {
            dates::resume_before(view, changes, *position, event.time_ms, since_ms)?.min(start)
        }
        _ => 0,
    };
    found.retain(|(_, event)| event.time_ms >= since_ms);

    let mut ranked = Vec::new();
    for (position, event) in shown(view, caller, found)? {
        let access: Option<u64> =
            if changes { records::get(view, &keys::site_next_access(position))? } else { Some(position) };
        ranked.push((access.map_or(0, |access| access + 1), event));
    }
    Ok((ranked, earlier))
}

/// The events of a ring from the position `from` on, with their positions, and the `from` of the next page. That equals
/// this one once there are no more, and is lower if the ring has not reached it. Users see the same as in [`page`].
///
/// # Errors
/// As [`page`].
pub fn page_from(
    view: &dyn View,
    caller: Option<&Principal>,
    changes: bool,
    from: u64,
) -> Result<(Vec<(u64, Event)>, u64), ViewError> {
    let found = events_in(view, changes, from..u64::MAX)?;
    let next = found.last().map_or(from.min(end_of(view, changes)?), |(position, _)| position + 1);
    Ok((shown(view, caller, found)?, next))
}

fn end_of(view: &dyn View, changes: bool) -> Result<u64, ViewError> {
    let counters = Counters::read(view)?;
    Ok(if changes { counters.changes } else { counters.accesses })
}

/// The first page of events in a range.
fn events_in(view: &dyn View, changes: bool, range: Range<u64>) -> Result<Vec<(u64, Event)>, ViewError> {
    let mut found = Vec::new();
    super::scan(view, changes, range, |position, event| {
        found.push((position, event));
        if (found.len() as u64) < PAGE_EVENTS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(found)
}

/// The position of the last event before `end`, by binary search: views scan only forwards.
fn last_before(view: &dyn View, changes: bool, mut end: u64) -> Result<Option<u64>, ViewError> {
    let Some((mut known, _)) = first_in(view, changes, 0..end)? else { return Ok(None) };
    while known + 1 < end {
        let middle = known + (end - known) / 2;
        match first_in(view, changes, middle..end)? {
            Some((later, _)) => known = later,
            None => end = middle,
        }
    }
    Ok(Some(known))
}

/// The events that the caller may see, each in the volume that now has the name under which it happened.
pub(super) fn shown(
    view: &dyn View,
    caller: Option<&Principal>,
    mut events: Vec<(u64, Event)>,
) -> Result<Vec<(u64, Event)>, ViewError> {
    if let Some(caller) = caller {
        let author = Author::read(view, caller)?;
        events.retain(|(position, event)| {
            // A gap concerns every tenant.
            let tenant = if event.is_gap() || event.resumes_from_copy() { caller.tenant } else { event.tenant };
            governs(caller, tenant) || author.owns(*position, event)
        });
    }

    let mut successors = BTreeMap::new();
    for (position, event) in &mut events {
        let of_volume = match successors.entry(event.volume) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(owners::successors(view, event.volume)?),
        };
        if let Some((_, successor)) = of_volume.iter().find(|(swap, _)| swap.follows(*position, event)) {
            event.volume = *successor;
        }
    }
    Ok(events)
}
