//! The results that a complete search has left open because their lineage is unknown.
//!
//! A governor's command prints them. After the cluster's own search, the status reports them until a governor has seen
//! them. Only fingerprints of the set are stored, with 0 for the empty one.

use std::collections::BTreeSet;

use super::{strict, uncovered};
use crate::site::records::get;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Doubts {
    /// Of the cluster's last search.
    pub(crate) found: u64,
    /// Of a governor's last search, which may identify more inputs.
    pub(crate) reviewed: u64,
    pub(crate) is_reported: bool,
}

/// The strict policies that the status reports: they need a search, or a governor's review of the last one.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn reported_policies(view: &dyn View) -> Result<Vec<String>, ViewError> {
    let mut all: BTreeSet<String> = uncovered::list(view)?.into_iter().map(|(policy, _)| policy).collect();
    for policy in strict::names(view)? {
        if read(view, &policy)?.is_reported {
            all.insert(policy);
        }
    }
    Ok(all.into_iter().collect())
}

pub(super) fn note_found(out: &mut Overlay<'_>, policy: &str, found: u64) -> Result<(), ViewError> {
    let known = read(out, policy)?;
    if found != known.found {
        let is_reported = found != 0 && found != known.reviewed;
        out.put(keys::site_doubts(policy), codec::encode(&Doubts { found, is_reported, ..known }));
    }
    Ok(())
}

pub(super) fn note_reviewed(out: &mut Overlay<'_>, policy: &str, reviewed: u64) -> Result<(), ViewError> {
    let known = read(out, policy)?;
    out.put(keys::site_doubts(policy), codec::encode(&Doubts { reviewed, is_reported: false, ..known }));
    Ok(())
}

fn read(view: &dyn View, policy: &str) -> Result<Doubts, ViewError> {
    Ok(get(view, &keys::site_doubts(policy))?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn open_results_are_reported_until_a_governor_has_seen_them() {
        let records = BTreeMap::from([(keys::site_strict_policies(), codec::encode(&vec!["risk".to_string()]))]);
        let mut out = Overlay::new(&records);
        note_found(&mut out, "risk", 5).unwrap();
        assert_eq!(reported_policies(&out).unwrap(), ["risk"]);

        note_reviewed(&mut out, "risk", 6).unwrap();
        for (found, reports) in [(5, 0), (6, 0), (7, 1), (7, 1), (0, 0)] {
            note_found(&mut out, "risk", found).unwrap();
            assert_eq!(reported_policies(&out).unwrap().len(), reports);
        }
    }
}
