//! Lets a search by time end early, from feature level 11 on. After a wrong clock, a ring is not in the order of its
//! times, so an old date proves nothing about the events before it.

use crate::namespace::records;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// Where the times of a ring last went back by more than [`super::SKEW_MS`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RingDates {
    /// The position of that step.
    pub(crate) ordered_from: u64,
    /// The highest time before it.
    pub(crate) earlier_max_ms: i64,
    /// The highest time from it on.
    pub(crate) later_max_ms: i64,
}

/// Notes the time of the event that was just stored at `position`.
pub(super) fn note(out: &mut Overlay<'_>, changes: bool, position: u64, time_ms: i64) -> Result<(), ViewError> {
    let key = keys::site_ring_dates(changes);
    let step = |earlier_max_ms| RingDates { ordered_from: position, earlier_max_ms, later_max_ms: time_ms };
    let dates = match records::get::<RingDates>(out, &key)? {
        None if super::first_in(out, changes, 0..position)?.is_none() => step(i64::MIN),
        // Nothing is known of the events from below level 11.
        None => step(i64::MAX),
        Some(known) if time_ms < known.later_max_ms.saturating_sub(super::SKEW_MS) => {
            step(known.earlier_max_ms.max(known.later_max_ms))
        }
        Some(known) => RingDates { later_max_ms: known.later_max_ms.max(time_ms), ..known },
    };
    out.put(key, codec::encode(&dates));
    Ok(())
}

/// The position before which a search for events from `since_ms` on continues, once it has come back to the event with
/// `time_ms` at `position`; 0 if there are no more.
pub(super) fn resume_before(
    view: &dyn View,
    changes: bool,
    position: u64,
    time_ms: i64,
    since_ms: i64,
) -> Result<u64, ViewError> {
    let Some(dates) = records::get::<RingDates>(view, &keys::site_ring_dates(changes))? else { return Ok(position) };
    if position > dates.ordered_from && time_ms.saturating_add(super::SKEW_MS) >= since_ms {
        return Ok(position);
    }
    Ok(if dates.earlier_max_ms >= since_ms { position.min(dates.ordered_from) } else { 0 })
}
