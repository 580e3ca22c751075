//! Max-min fair eviction from the audit trail, from feature level 6 on: a full ring drops the oldest event of the user
//! who has the most. A user therefore keeps at least an equal share, however busy the others are.
//!
//! Two indexes serve this: each user's positions, and the users ordered by their counts. Events from below level 6 are
//! added to them gradually, one with each new event.

use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_64;

use super::{Event, archive, first_in};
use crate::codec;
use crate::keys::{self, KeyRange};
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::namespace::records::{self, damaged};
use crate::view::{Overlay, View, ViewError};

/// The state of one ring's indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RingIndex {
    /// The events that are indexed.
    pub(crate) len: u64,
    /// The positions from this one up to `backlog_end` are not indexed yet.
    pub(crate) backlog_start: u64,
    pub(crate) backlog_end: u64,
}

/// Indexes the event that was just stored at `position`, and evicts others until `capacity` are left.
pub(super) fn admit(out: &mut Overlay<'_>, position: u64, event: &Event, capacity: u64) -> Result<(), ViewError> {
    let ring = event.is_change();
    let stored = records::get(out, &keys::site_ring_index(ring))?;
    let mut state = stored.unwrap_or(RingIndex { backlog_end: position, ..RingIndex::default() });

    index(out, position, event)?;
    state.len += 1;

    match first_in(out, ring, state.backlog_start..state.backlog_end)? {
        Some((position, old)) => {
            index(out, position, &old)?;
            state.len += 1;
            state.backlog_start = position + 1;
        }
        None => state.backlog_start = state.backlog_end,
    }

    while state.len > capacity {
        evict(out, ring)?;
        state.len -= 1;
    }
    out.put(keys::site_ring_index(ring), codec::encode(&state));
    Ok(())
}

fn index(out: &mut Overlay<'_>, position: u64, event: &Event) -> Result<(), ViewError> {
    let ring = event.is_change();
    let user = xxh3_64(event.user.as_bytes());
    out.put(keys::site_user_event(ring, user, position), codec::encode(&position));
    count(out, ring, user, 1)
}

fn evict(out: &mut Overlay<'_>, ring: bool) -> Result<(), ViewError> {
    let user = first_value(out, keys::site_busiest_users(ring))?;
    let position = first_value(out, keys::site_user_events(ring, user))?;

    out.remove(keys::site_user_event(ring, user, position));
    match has_level(out, FeatureLevel::REFERENCES)? {
        true => archive::admit(out, ring, position)?,
        false => super::remove(out, ring, position)?,
    }
    count(out, ring, user, -1)
}

fn count(out: &mut Overlay<'_>, ring: bool, user: u64, change: i64) -> Result<(), ViewError> {
    let key = keys::site_user_event_count(ring, user);
    let before: u64 = records::get(out, &key)?.unwrap_or(0);
    out.remove(keys::site_busiest_user(ring, before, user));

    match before.saturating_add_signed(change) {
        0 => out.remove(key),
        after => {
            out.put(key, codec::encode(&after));
            out.put(keys::site_busiest_user(ring, after, user), codec::encode(&user));
        }
    }
    Ok(())
}

fn first_value(view: &dyn View, range: KeyRange) -> Result<u64, ViewError> {
    let mut first = None;
    records::scan(view, range, |key, value| {
        first = Some(codec::decode(value).map_err(|err| damaged(key, &err))?);
        Ok(ControlFlow::Break(()))
    })?;
    first.ok_or_else(|| ViewError("an index of the audit trail has fewer entries than its count".into()))
}
