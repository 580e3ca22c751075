//! What a cluster knows of the repositories that hold its backups. Commands report it, and the status shows it.

use crate::codec;
use crate::keys;
use crate::namespace::records;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};

/// The longest location that is recorded.
pub const MAX_LOCATION_BYTES: usize = 512;
const MAX_REPOSITORIES: usize = 8;
/// A repository counts as given up once others have had this many reports since its last.
const MAX_MISSED_REPORTS: u64 = 30;

/// The state of a repository, as a backup or a verification has found it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepositoryReport {
    /// Identifies the repository, wherever it is mounted.
    pub id: u64,
    /// As the command was given it.
    pub location: String,
    /// All its data has been read since then.
    pub verified: Option<Timestamp>,
    /// Whether the cluster's latest backup there lacks data, or is damaged.
    pub is_incomplete: bool,
    /// How many backups were found damaged. Without it, the cluster keeps the number that it has.
    pub damaged: Option<u32>,
    /// When the cluster first heard of the repository. It sets this itself.
    pub known_since: Timestamp,
}

/// A report, and the number of later ones about other repositories.
type Recorded = (RepositoryReport, u64);

/// The latest report of each repository that is in use.
///
/// # Errors
/// The store failed.
pub fn reports(view: &dyn View) -> Result<Vec<RepositoryReport>, ViewError> {
    Ok(recorded(view)?.into_iter().map(|(report, _)| report).collect())
}

fn recorded(view: &dyn View) -> Result<Vec<Recorded>, ViewError> {
    Ok(records::get(view, &keys::site_repositories())?.unwrap_or_default())
}

pub(super) fn note(out: &mut Overlay<'_>, now: Timestamp, report: &RepositoryReport) -> Result<(), ViewError> {
    let known = recorded(out)?;
    let before = known.iter().map(|(other, _)| other).find(|other| other.id == report.id);
    let report = RepositoryReport {
        verified: report.verified.map(|time| time.min(now)),
        damaged: report.damaged.or(before.and_then(|before| before.damaged)),
        known_since: before.map_or(now, |before| before.known_since.min(now)),
        ..report.clone()
    };

    let mut all = vec![(report.clone(), 0)];
    for (other, missed) in known {
        let is_replaced = other.id == report.id || other.location == report.location;
        if !is_replaced && missed < MAX_MISSED_REPORTS && all.len() < MAX_REPOSITORIES {
            all.push((other, missed + 1));
        }
    }

    out.put(keys::site_repositories(), codec::encode(&all));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_sound_repository_hides_no_damaged_one_until_that_is_given_up() {
        let report =
            |id: u64| RepositoryReport { id, location: id.to_string(), is_incomplete: id == 1, ..Default::default() };
        let none: BTreeMap<bytes::Bytes, bytes::Bytes> = BTreeMap::new();
        let mut out = Overlay::new(&none);

        note(&mut out, Timestamp::default(), &report(1)).unwrap();
        for _ in 0..MAX_MISSED_REPORTS {
            note(&mut out, Timestamp::default(), &report(2)).unwrap();
            assert_eq!(reports(&out).unwrap(), [report(2), report(1)]);
        }

        note(&mut out, Timestamp::default(), &report(2)).unwrap();
        assert_eq!(reports(&out).unwrap(), [report(2)]);
    }
}
