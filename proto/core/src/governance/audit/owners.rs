//! Decides which user and which volume an event belongs to. Names pass from one to another, and events record names.
//!
//! From feature level 11 on, such a change records the ends of both rings, and an event's position decides. Earlier
//! changes recorded only their time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::{Event, SKEW_MS};
use crate::access::principal::Principal;
use crate::governance::{Counters, service_account};
use crate::ids::{PrincipalId, SlotId, VolumeId};
use crate::level::FeatureLevel;
use crate::machine::has_level;
use crate::namespace::records::{self, damaged};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys, site};

/// The next positions among the accesses and among the changes.
type Ends = (u64, u64);

fn ends(view: &dyn View) -> Result<Ends, ViewError> {
    let counters = Counters::read(view)?;
    Ok((counters.accesses, counters.changes))
}

fn was_stored_before((accesses, changes): Ends, position: u64, event: &Event) -> bool {
    position < if event.is_change() { changes } else { accesses }
}

/// Notes where a new user's events begin. The user is not stored yet.
pub(crate) fn note_user(out: &mut Overlay<'_>, now: Timestamp, id: PrincipalId, name: &str) -> Result<(), ViewError> {
    let has_positions = has_level(out, FeatureLevel::HANDOVER)?;
    if has_positions {
        let start = ends(out)?;
        out.put(keys::site_user_start(id), codec::encode(&start));
    }

    // A node may still send events of an earlier user with this name, and only their times tell them apart.
    if !has_positions || site::trust::users(out)?.iter().any(|earlier| earlier.principal.name == name) {
        out.put(keys::site_user_since(id), codec::encode(&now));
    }
    Ok(())
}

/// For each user's name, the name of the user who last added or changed it, as far as the trail reaches.
pub(crate) fn user_editors(view: &dyn View) -> Result<BTreeMap<String, String>, ViewError> {
    let mut editors = BTreeMap::new();
    super::scan(view, true, 0..Counters::read(view)?.changes, |_, mut event| {
        if ["user-added", "user-changed"].contains(&event.action.as_str()) {
            event.take_origin();
            // Both details begin with `user NAME`.
            if let Some(name) = event.detail.split(' ').nth(1) {
                editors.insert(name.trim_end_matches(':').to_string(), event.user);
            }
        }
        ControlFlow::Continue(())
    })?;
    Ok(editors)
}

/// For each `key ID` and `user NAME (ID)`, the names of the users who made its secrets, as far as the trail reaches.
pub(crate) fn secret_makers(view: &dyn View) -> Result<BTreeMap<String, BTreeSet<String>>, ViewError> {
    let mut makers = BTreeMap::<String, BTreeSet<String>>::new();
    super::scan(view, true, 0..Counters::read(view)?.changes, |_, mut event| {
        let separator = match event.action.as_str() {
            "user-added" | "user-renewed" => ":",
            "access-key-created" => " of ",
            _ => return ControlFlow::Continue(()),
        };

        event.take_origin();
        if let Some((secret, _)) = event.detail.split_once(separator) {
            makers.entry(secret.to_string()).or_default().insert(event.user);
        }
        ControlFlow::Continue(())
    })?;
    Ok(makers)
}

/// Recognises a user's own events.
pub(super) struct Author<'a> {
    user: &'a Principal,
    start: Option<Ends>,
    added: Option<Timestamp>,
}

impl<'a> Author<'a> {
    pub(super) fn read(view: &dyn View, user: &'a Principal) -> Result<Author<'a>, ViewError> {
        let start = records::get(view, &keys::site_user_start(user.id))?;
        let added = records::get(view, &keys::site_user_since(user.id))?;
        Ok(Author { user, start, added })
    }

    pub(super) fn owns(&self, position: u64, event: &Event) -> bool {
        self.user.name == event.user
            && event.user != service_account::NAME
            && self.user.sees(event.tenant)
            && self.start.is_none_or(|start| !was_stored_before(start, position, event))
            && self.added.is_none_or(|added| added.millis() <= event.time_ms)
    }
}

/// Notes that a volume leaves its slot, so that its events until now stay with the name that it had.
pub(crate) fn note_swap(
    out: &mut Overlay<'_>,
    now: Timestamp,
    volume: VolumeId,
    slot: SlotId,
) -> Result<(), ViewError> {
    if !has_level(out, FeatureLevel::HANDOVER)? {
        date_swap(out, now, volume, slot);
        return Ok(());
    }

    let nth = swaps(out, volume)?.len() as u64;
    let swap = (ends(out)?, (now, slot));
    out.put(keys::site_swap(volume, nth), codec::encode(&swap));
    Ok(())
}

/// Stores a swap as feature levels 6 to 10 do.
pub(crate) fn date_swap(out: &mut Overlay<'_>, time: Timestamp, volume: VolumeId, slot: SlotId) {
    out.put(keys::site_former_slot(volume, time.millis() as u64), codec::encode(&(time, slot)));
}

/// An occasion on which a volume left a slot.
pub(super) struct Swap {
    ends: Option<Ends>,
    time: Timestamp,
    slot: SlotId,
}

impl Swap {
    /// Whether it happened after an event.
    pub(super) fn follows(&self, position: u64, event: &Event) -> bool {
        let lead_ms = self.time.millis().saturating_sub(event.time_ms);
        match self.ends {
            // Nodes send their events in batches, so the last ones before a swap are stored after it.
            Some(ends) => was_stored_before(ends, position, event) || (0..=SKEW_MS).contains(&lead_ms),
            None => lead_ms >= 0,
        }
    }
}

/// The swaps of a volume, oldest first, each with the volume that is in that slot now, or else itself.
pub(super) fn successors(view: &dyn View, volume: VolumeId) -> Result<Vec<(Swap, VolumeId)>, ViewError> {
    let swaps = swaps(view, volume)?;
    if swaps.is_empty() {
        return Ok(Vec::new());
    }

    let all = site::records::volumes(view)?;
    let with_successor = |swap: Swap| {
        let successor = all.iter().find(|other| other.slot == swap.slot).map_or(volume, |other| other.id);
        (swap, successor)
    };
    Ok(swaps.into_iter().map(with_successor).collect())
}

fn swaps(view: &dyn View, volume: VolumeId) -> Result<Vec<Swap>, ViewError> {
    let mut found = Vec::new();
    records::scan(view, keys::site_former_slots(volume), |key, value| {
        let (time, slot) = codec::decode::<(Timestamp, SlotId)>(value).map_err(|err| damaged(key, &err))?;
        found.push(Swap { ends: None, time, slot });
        Ok(ControlFlow::Continue(()))
    })?;
    records::scan(view, keys::site_swaps(volume), |key, value| {
        let (ends, (time, slot)) =
            codec::decode::<(Ends, (Timestamp, SlotId))>(value).map_err(|err| damaged(key, &err))?;
        found.push(Swap { ends: Some(ends), time, slot });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}
