//! Retiring the old versions that nothing needs.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;
use weft_client::Timestamp;
use weft_client::governance::RequestState;

use super::erase::permitted;
use super::ledger::Ledger;
use super::reference::LATEST;
use super::retire::{Force, check_unstaged, override_hint};
use super::{Action, Event, Release, Releases};
use crate::error::{At, Error, Result, optional};
use crate::governance::proposals;

/// Which versions to keep, beside those that are needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PruneOptions {
    /// This many of the newest.
    pub keep: usize,
    /// Also all that were published more recently than this, by the cluster's clock.
    pub older_than: Option<Duration>,
    /// Only report.
    pub dry_run: bool,
}

impl PruneOptions {
    /// Keeps this many of the newest versions.
    pub fn keep(keep: usize) -> PruneOptions {
        PruneOptions { keep, older_than: None, dry_run: false }
    }
}

/// The result of pruning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Pruned {
    /// The path.
    pub path: String,
    /// The versions that were retired or, in a dry run, would be. Oldest first.
    pub retired: Vec<u64>,
    /// The old versions that stay, oldest first.
    pub needed: Vec<Needed>,
    /// Whether nothing was changed.
    pub dry_run: bool,
    /// Problems that did not prevent it.
    pub warnings: Vec<String>,
}

/// An old version that stays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Needed {
    /// Its number.
    pub version: u64,
    /// What needs it.
    pub reason: String,
}

impl Releases {
    /// Retires the old versions that no alias, stage, release or pending proposal needs. If it is interrupted, it can be
    /// called again.
    pub async fn prune(&self, path: &str, options: PruneOptions) -> Result<Pruned> {
        let ledger = self.ledger(path).await?;
        self.check_writable(&ledger.path).await?;
        let proposed = self.proposed(&ledger).await?;
        let mut pruned = Pruned { path: ledger.path.clone(), dry_run: options.dry_run, ..Pruned::default() };

        let names = ledger.names().await?;
        let mut versions: Vec<u64> = names.versions.iter().copied().collect();
        let mut readable = self.versions(path).await?;
        versions.truncate(versions.len().saturating_sub(options.keep));
        if let Some(limit) = options.older_than {
            let history = ledger.history().await?;
            let ages = ages(&history, self.fs.client().settled_time().await?);
            versions.retain(|each| ages.get(each).is_some_and(|age| *age >= limit));
        }

        // The directory of an erased version is of no use, however new it is.
        for &version in &names.erased {
            let read = ledger.read_release(version, names.aliases_of(version)).await;
            readable.extend(permitted(optional(read))?.flatten());
            versions.push(version);
        }
        versions.sort_unstable();
        readable.sort_by_key(|each| each.info.version);

        // Newest first, since a version may be needed only by a newer one.
        for version in versions.into_iter().rev() {
            let found = readable.binary_search_by_key(&version, |each| each.info.version);
            let outcome = match (proposed.get(&version), found) {
                (Some(id), _) => Ok(Some(format!("proposal {id} is pending"))),
                (None, Ok(at)) => self.prune_one(&ledger, &readable[at], &pruned).await,
                (None, Err(_)) => ledger.version_dir(version).await.map(|_| Some("you may not read it".to_string())),
            };
            match outcome {
                Ok(None) => pruned.retired.push(version),
                Ok(Some(reason)) | Err(Error::Conflict(reason)) => pruned.needed.push(Needed { version, reason }),
                Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }

        if !options.dry_run {
            pruned.warnings = self.finish_retiring(&ledger).await?;
        }
        pruned.retired.reverse();
        pruned.needed.reverse();
        Ok(pruned)
    }

    /// Returns what needs the version, if it stays.
    async fn prune_one(&self, ledger: &Ledger, release: &Release, so_far: &Pruned) -> Result<Option<String>> {
        if let Some(alias) = release.aliases.iter().find(|alias| *alias != LATEST) {
            return Ok(Some(format!("the alias {alias} points to it")));
        }

        let version = release.info.version;
        check_unstaged(ledger, version).await?;

        let mut dependents = ledger.dependents(version).await?;
        dependents.retain(|each| !each.is_in(ledger) || !so_far.retired.contains(&each.version));
        if let Some(dependent) = dependents.iter().find(|each| !each.can_be_overridden()) {
            return Ok(Some(format!("it is used by {dependent}")));
        }
        if let Some(dependent) = dependents.first() {
            return Ok(Some(format!("it is used by {dependent}: {}", override_hint(ledger, version))));
        }

        if !so_far.dry_run {
            self.move_to_trash(ledger, version, Force::Prune).await?;
        }
        Ok(None)
    }

    /// The ids of the pending proposals, by version.
    async fn proposed(&self, ledger: &Ledger) -> Result<BTreeMap<u64, u64>> {
        let path = &ledger.path;
        if let Some(pending) = ledger.volume.proposed_versions(self.fs.cred(), ledger.ino).await.at(path)? {
            return Ok(pending.into_iter().collect());
        }

        // Nodes of earlier releases tell only of those that this user made, decides or governs.
        let mut all = proposals::list(&self.fs).await?;
        all.retain(|each| each.request.path == *path && each.request.state == RequestState::Pending.name());
        Ok(all.into_iter().map(|each| (each.version, each.request.id)).collect())
    }
}

/// The ages of the versions in a history. One that a wrong clock stamped is as old as the next record with a plausible
/// time. Without such a record its age is unknown.
fn ages(history: &[Event], now: Timestamp) -> BTreeMap<u64, Duration> {
    let mut found = BTreeMap::new();
    let mut age = None;
    for event in history.iter().rev() {
        age = age_of(event, now).or(age);
        if event.action == Action::Publish {
            found.extend(event.version.zip(age));
        }
    }
    found
}

/// `None` if its time is in the future, or from a clock that had not been set.
fn age_of(event: &Event, now: Timestamp) -> Option<Duration> {
    let since_epoch = humantime::parse_rfc3339(&event.time).ok()?.duration_since(UNIX_EPOCH).ok()?;
    let time = Timestamp { secs: since_epoch.as_secs() as i64, nanos: 0 };
    if time < Timestamp::EARLIEST || time.is_ahead_of(now) {
        return None;
    }
    Some(Duration::from_secs(u64::try_from(now.secs - time.secs).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(version: u64, time: &str) -> Event {
        Event {
            number: version + 1,
            time: time.into(),
            user: String::new(),
            user_id: 0,
            uid: 0,
            action: Action::Publish,
            alias: None,
            version: Some(version),
            previous: None,
        }
    }

    #[test]
    fn a_wrong_clock_makes_no_version_old() {
        let history = [
            published(1, "2025-01-01T00:00:00Z"),
            published(2, "1970-01-01T00:00:09Z"),
            published(3, "2035-01-01T00:00:00Z"),
            published(4, "2025-01-01T00:01:00Z"),
            published(5, "1970-01-01T00:00:09Z"),
        ];
        let now = Timestamp { secs: Timestamp::EARLIEST.secs + 100, nanos: 0 };

        let found: Vec<_> = ages(&history, now).into_iter().map(|(version, age)| (version, age.as_secs())).collect();
        assert_eq!(found, [(1, 100), (2, 40), (3, 40), (4, 40)]);
    }
}
