//! A standby or a fenced source serves reads, but cannot append to the trail. It defers its own events.

use super::Event;
use super::read::{PAGE_EVENTS, shown};
use crate::access::principal::Principal;
use crate::governance::{GovernAnswer, governs};
use crate::image::{handover, import, intake};
use crate::keys;
use crate::namespace::records;
use crate::site::peers::PeerSite;
use crate::view::{View, ViewError};

/// Answers with `Standbys`. Only governors get the sites.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn summary(view: &dyn View, caller: Option<&Principal>) -> Result<GovernAnswer, ViewError> {
    let mut sites: Vec<String> = Vec::new();
    if caller.is_none_or(|caller| governs(caller, caller.tenant)) {
        for site in import::standbys(view)?.into_iter().chain(handover::possible_successors(view)?) {
            let peer: Option<PeerSite> = records::get(view, &keys::site_peer(site))?;
            sites.extend(peer.map(|peer| peer.name));
        }
    }
    sites.sort();
    sites.dedup();

    let positions = intake::deferred_events(view)?;
    Ok(GovernAnswer::Standbys { sites, deferred: positions.end - positions.start })
}

/// Answers with `Events`: as [`super::page`], for the deferred events of both rings.
///
/// # Errors
/// As [`summary`].
pub fn page(view: &dyn View, caller: Option<&Principal>, before: u64) -> Result<GovernAnswer, ViewError> {
    let positions = intake::deferred_events(view)?;
    let end = before.min(positions.end);
    let start = end.saturating_sub(PAGE_EVENTS).max(positions.start);

    let mut found = Vec::new();
    for position in start..end {
        let event: Option<Event> = records::get(view, &keys::site_deferred_event(position))?;
        // It will be stored after all that the rings have.
        found.extend(event.map(|event| (u64::MAX, event)));
    }

    let events = shown(view, caller, found)?.into_iter().map(|(_, event)| event).collect();
    Ok(GovernAnswer::Events { events, before: if start > positions.start { start } else { 0 } })
}
