//! Reads the audit trail in pages, backwards or forwards. Positions have gaps, from evictions and from restarts.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{ControlFlow, Range};

use super::{Event, first_in};
use crate::access::principal::Principal;
use crate::governance::{Counters, governs};
use crate::ids::{SlotId, VolumeId};
use crate::namespace::records::{self, damaged};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys, site};

/// The events that one page examines.
const PAGE_EVENTS: u64 = 2048;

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
    // An event from a clock that was not set says nothing about the age of those before it.
    let is_undated = found.first().is_some_and(|(_, event)| event.time_ms < Timestamp::EARLIEST.millis());
    found.retain(|(_, event)| event.time_ms >= since_ms);
    let earlier = if found.is_empty() && !is_undated { 0 } else { start };
    Ok((shown(view, caller, found)?.into_iter().map(|(_, event)| event).collect(), earlier))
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

/// Notes that a volume leaves its slot, so that its events until now stay with the name that it had.
pub(crate) fn note_swap(out: &mut Overlay<'_>, now: Timestamp, volume: &site::Volume) {
    out.put(keys::site_former_slot(volume.id, now.millis() as u64), codec::encode(&(now, volume.slot)));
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
fn shown(
    view: &dyn View,
    caller: Option<&Principal>,
    mut events: Vec<(u64, Event)>,
) -> Result<Vec<(u64, Event)>, ViewError> {
    if let Some(caller) = caller {
        let added = records::get(view, &keys::site_user_since(caller.id))?;
        events.retain(|(_, event)| governs(caller, event.tenant) || is_own(caller, added, event));
    }

    let mut successors = BTreeMap::new();
    for (_, event) in &mut events {
        let of_volume = match successors.entry(event.volume) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(successors_of(view, event.volume)?),
        };
        if let Some((_, successor)) = of_volume.iter().find(|(until, _)| event.time_ms <= until.millis()) {
            event.volume = *successor;
        }
    }
    Ok(events)
}

/// An earlier user may have had the same name. `added` is unknown for users from below feature level 6.
fn is_own(caller: &Principal, added: Option<Timestamp>, event: &Event) -> bool {
    caller.name == event.user && caller.sees(event.tenant) && added.is_none_or(|added| added.millis() <= event.time_ms)
}

/// The times at which a volume left a slot, each with the volume that is there now, or else itself.
fn successors_of(view: &dyn View, volume: VolumeId) -> Result<Vec<(Timestamp, VolumeId)>, ViewError> {
    let mut left: Vec<(Timestamp, SlotId)> = Vec::new();
    records::scan(view, keys::site_former_slots(volume), |key, value| {
        left.push(codec::decode(value).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Continue(()))
    })?;
    if left.is_empty() {
        return Ok(Vec::new());
    }

    let all = site::records::volumes(view)?;
    let in_slot = |slot| all.iter().find(|other| other.slot == slot).map_or(volume, |other| other.id);
    Ok(left.into_iter().map(|(until, slot)| (until, in_slot(slot))).collect())
}
