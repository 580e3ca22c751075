//! Retiring the old versions that nothing needs.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use weft_client::governance::RequestState;

use super::copies::MovedVolumes;
use super::ledger::Ledger;
use super::reference::LATEST;
use super::{Ref, Release, Releases};
use crate::error::{Error, Result};
use crate::governance::proposals;

/// Which versions to keep, beside those that are needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PruneOptions {
    /// This many of the newest.
    pub keep: usize,
    /// Also all that were published more recently than this.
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
    /// Retires the old versions that no alias, release or pending proposal needs. If it is interrupted, it can be called
    /// again.
    pub async fn prune(&self, path: &str, options: PruneOptions) -> Result<Pruned> {
        let ledger = self.ledger(path).await?;
        self.check_writable(&ledger.path).await?;
        let proposed = self.proposed(&ledger.path).await?;
        let mut pruned = Pruned { path: ledger.path.clone(), dry_run: options.dry_run, ..Pruned::default() };
        let mut moved = MovedVolumes::default();

        // Newest first, since a version may be needed only by a newer one.
        let now = SystemTime::now();
        let versions = self.versions(path).await?;
        for release in versions.iter().rev().skip(options.keep).filter(|each| is_old(each, options.older_than, now)) {
            let version = release.info.version;
            let outcome = match proposed.get(&version) {
                Some(id) => Ok(Some(format!("proposal {id} is pending"))),
                None => self.prune_one(&ledger, release, &pruned, &mut moved).await,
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
    async fn prune_one(
        &self,
        ledger: &Ledger,
        release: &Release,
        so_far: &Pruned,
        moved: &mut MovedVolumes,
    ) -> Result<Option<String>> {
        if let Some(alias) = release.aliases.iter().find(|alias| *alias != LATEST) {
            return Ok(Some(format!("the alias {alias} points to it")));
        }

        let is_retired = |at: &Ref| matches!(at, Ref::Version(version) if so_far.retired.contains(version));
        let mut dependents = ledger.dependents(release.info.version, moved).await?;
        dependents.retain(|each| each.path != ledger.path || !is_retired(&each.at));
        if let Some(dependent) = dependents.first() {
            return Ok(Some(format!("it is used by {dependent}")));
        }

        if !so_far.dry_run {
            self.move_to_trash(ledger, release.info.version, moved).await?;
        }
        Ok(None)
    }

    /// The ids of the pending proposals that this user sees, by version.
    async fn proposed(&self, path: &str) -> Result<BTreeMap<u64, u64>> {
        let mut all = proposals::list(&self.fs).await?;
        all.retain(|each| each.request.path == path && each.request.state == RequestState::Pending.name());
        Ok(all.into_iter().map(|each| (each.version, each.request.id)).collect())
    }
}

fn is_old(release: &Release, older_than: Option<Duration>, now: SystemTime) -> bool {
    let age = || now.duration_since(humantime::parse_rfc3339(&release.info.time).ok()?).ok();
    older_than.is_none_or(|limit| age().is_some_and(|age| age > limit))
}
