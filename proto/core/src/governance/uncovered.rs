//! The strict policies that a mirror, a restore or a late input has brought to data that may have results already.
//!
//! Only a governor's client searches for those. Each policy counts such events, and records the count at which the last
//! complete search began, so an event during a search is not lost.

use super::strict;
use crate::site::records::get;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The strict policies that need a search, each with its count of events.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn list(view: &dyn View) -> Result<Vec<(String, u64)>, ViewError> {
    let mut found = Vec::new();
    for policy in strict::names(view)? {
        let (events, searched) = counts(view, &policy)?;
        if searched < events {
            found.push((policy, events));
        }
    }
    Ok(found)
}

/// The policy need not be strict, or exist, yet.
pub(crate) fn mark(out: &mut Overlay<'_>, policy: &str) -> Result<(), ViewError> {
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
    Ok(())
}

fn counts(view: &dyn View, policy: &str) -> Result<(u64, u64), ViewError> {
    Ok(get(view, &keys::site_uncovered(policy))?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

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
