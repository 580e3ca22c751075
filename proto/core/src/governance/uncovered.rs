//! The strict policies that a mirror, a restore or a late input has brought to data that may have results already.
//!
//! The cluster or a governor searches for those. Each policy counts such events, and records the count at which the last
//! complete search began, so an event during a search is not lost.

use std::ops::ControlFlow;

use super::hints::Birth;
use super::strict;
use crate::ids::VolumeId;
use crate::namespace::records::{damaged, scan};
use crate::site::records::get;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The inodes after which a page of [`arrivals`] ends.
const PAGE_INODES: usize = 8192;
/// The most records of arrivals that the end of one search removes. The next takes the rest.
const MAX_CLEARED: usize = 4096;

/// Inodes with their volumes, and the event after which the next page begins.
type ArrivalPage = (Vec<(VolumeId, Birth)>, Option<u64>);

/// A search that a strict policy needs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingSearch {
    /// The policy's name.
    pub policy: String,
    /// Its count of events.
    pub events: u64,
    /// None of those since the last search is likely to have left results open.
    pub is_deferred: bool,
}

/// All searches that are needed.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn pending(view: &dyn View) -> Result<Vec<PendingSearch>, ViewError> {
    let mut found = Vec::new();
    for policy in strict::names(view)? {
        let (events, searched) = counts(view, &policy)?;
        if searched < events {
            let is_deferred = events - searched <= deferred(view, &policy)?;
            found.push(PendingSearch { policy, events, is_deferred });
        }
    }
    Ok(found)
}

/// The strict policies that need a search which is not deferred, each with its count of events.
///
/// # Errors
/// As [`pending`].
pub fn list(view: &dyn View) -> Result<Vec<(String, u64)>, ViewError> {
    let urgent = pending(view)?.into_iter().filter(|each| !each.is_deferred);
    Ok(urgent.map(|each| (each.policy, each.events)).collect())
}

/// The number of a policy's last event that was not deferred, and the count at which its last complete search began.
///
/// # Errors
/// As [`pending`].
pub fn progress(view: &dyn View, policy: &str) -> Result<(u64, u64), ViewError> {
    let (events, searched) = counts(view, policy)?;
    Ok((events.saturating_sub(deferred(view, policy)?), searched))
}

/// A page of the inodes that have moved under a policy since its last complete search. They count although they may be
/// deleted by now. `after` is 0 at first.
///
/// # Errors
/// As [`pending`].
pub fn arrivals(view: &dyn View, policy: &str, after: u64) -> Result<ArrivalPage, ViewError> {
    let mut found = Vec::new();
    let mut next = None;
    let range = keys::site_arrivals(policy, after.saturating_add(1))..keys::site_arrivals(policy, u64::MAX);
    scan(view, range, |key, value| {
        let (event, (volume, inodes)): (u64, (VolumeId, Vec<Birth>)) =
            codec::decode(value).map_err(|err| damaged(key, &err))?;
        found.extend(inodes.into_iter().map(|inode| (volume, inode)));
        next = (found.len() >= PAGE_INODES).then_some(event);
        Ok(if next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok((found, next))
}

pub(super) fn note_arrivals(
    out: &mut Overlay<'_>,
    policy: &str,
    volume: VolumeId,
    inodes: &[Birth],
    is_deferred: bool,
) -> Result<(), ViewError> {
    if is_deferred { defer(out, policy) } else { mark(out, policy) }?;

    let (event, _) = counts(out, policy)?;
    out.put(keys::site_arrivals(policy, event), codec::encode(&(event, (volume, inodes.to_vec()))));
    Ok(())
}

/// The policy need not be strict, or exist, yet.
pub(crate) fn mark(out: &mut Overlay<'_>, policy: &str) -> Result<(), ViewError> {
    if deferred(out, policy)? > 0 {
        out.remove(keys::site_deferred_searches(policy));
    }
    count_event(out, policy)
}

pub(super) fn defer(out: &mut Overlay<'_>, policy: &str) -> Result<(), ViewError> {
    let count = deferred(out, policy)? + 1;
    out.put(keys::site_deferred_searches(policy), codec::encode(&count));
    count_event(out, policy)
}

fn count_event(out: &mut Overlay<'_>, policy: &str) -> Result<(), ViewError> {
    let (events, searched) = counts(out, policy)?;
    out.put(keys::site_uncovered(policy), codec::encode(&(events + 1, searched)));
    Ok(())
}

/// Gives a policy a record, without an event.
pub(super) fn register(out: &mut Overlay<'_>, policy: &str) -> Result<(), ViewError> {
    clear(out, policy, 0)
}

pub(super) fn clear(out: &mut Overlay<'_>, policy: &str, up_to: u64) -> Result<(), ViewError> {
    let (events, searched) = counts(out, policy)?;
    out.put(keys::site_uncovered(policy), codec::encode(&(events, searched.max(up_to.min(events)))));

    let mut covered = Vec::new();
    scan(out, keys::site_arrivals(policy, 0)..keys::site_arrivals(policy, up_to.min(events) + 1), |key, _| {
        covered.push(bytes::Bytes::copy_from_slice(key));
        Ok(if covered.len() < MAX_CLEARED { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    covered.into_iter().for_each(|key| out.remove(key));
    Ok(())
}

fn deferred(view: &dyn View, policy: &str) -> Result<u64, ViewError> {
    Ok(get(view, &keys::site_deferred_searches(policy))?.unwrap_or(0))
}

fn counts(view: &dyn View, policy: &str) -> Result<(u64, u64), ViewError> {
    Ok(get(view, &keys::site_uncovered(policy))?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_deferred_search_is_not_reported_and_hides_no_other() {
        let records = BTreeMap::from([(keys::site_strict_policies(), codec::encode(&vec!["risk".to_string()]))]);
        let mut out = Overlay::new(&records);
        defer(&mut out, "risk").unwrap();
        assert!(list(&out).unwrap().is_empty());

        mark(&mut out, "risk").unwrap();
        defer(&mut out, "risk").unwrap();
        assert_eq!(list(&out).unwrap(), [("risk".to_string(), 3)]);
        assert_eq!(progress(&out, "risk").unwrap(), (2, 0));

        clear(&mut out, "risk", 2).unwrap();
        assert_eq!(pending(&out).unwrap(), [PendingSearch { policy: "risk".into(), events: 3, is_deferred: true }]);
    }

    #[test]
    fn an_arrival_stays_until_a_search_that_began_after_it_is_complete() {
        let records = BTreeMap::new();
        let mut out = Overlay::new(&records);
        for volume in [1, 2] {
            note_arrivals(&mut out, "risk", VolumeId(volume), &[Birth::default(); PAGE_INODES], true).unwrap();
        }
        assert_eq!([0, 1, 2].map(|after| arrivals(&out, "risk", after).unwrap().1), [Some(1), Some(2), None]);

        clear(&mut out, "risk", 1).unwrap();
        assert_eq!(arrivals(&out, "risk", 0).unwrap().0[0].0, VolumeId(2));
    }

    #[test]
    fn an_event_during_a_search_needs_another() {
        let records = BTreeMap::from([(keys::site_strict_policies(), codec::encode(&vec!["risk".to_string()]))]);
        let mut out = Overlay::new(&records);
        for policy in ["risk", "not-strict", "risk"] {
            mark(&mut out, policy).unwrap();
        }

        clear(&mut out, "risk", 1).unwrap();
        assert_eq!(list(&out).unwrap(), [("risk".to_string(), 2)]);
        clear(&mut out, "risk", 2).unwrap();
        assert!(list(&out).unwrap().is_empty());
    }
}
