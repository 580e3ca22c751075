//! Finds the version that a route selects.

use std::collections::BTreeMap;

use weft_client::{Revision, VolumeId};

use super::route::Selector;
use super::supervisor::Id;
use crate::error::{Error, Result};
use crate::release::{Ledger, Ref, Releases};
use crate::tracking::Stage;

/// Caches the version in each stage, so that a poll reads annotations only after a change.
#[derive(Default)]
pub(super) struct Resolver {
    /// Of `.staging`, which changes with each annotation and retirement.
    revision: Option<(VolumeId, Revision)>,
    newest: BTreeMap<Stage, Option<u64>>,
}

impl Resolver {
    pub(super) async fn resolve(&mut self, models: &Releases, ledger: &Ledger, selector: &Selector) -> Result<Id> {
        match selector {
            Selector::Ref(at) => Id::of(ledger, at).await,
            Selector::Stage(stage) => Box::pin(self.resolve_stage(models, ledger, *stage)).await,
        }
    }

    async fn resolve_stage(&mut self, models: &Releases, ledger: &Ledger, stage: Stage) -> Result<Id> {
        let staging = models.fs().metadata(ledger.staging_path()).await?;
        let revision = Some((staging.volume, Revision::from(&staging)));
        if self.revision != revision {
            self.revision = revision;
            self.newest.clear();
        }

        let newest = match self.newest.get(&stage) {
            Some(known) => *known,
            None => newest_in(ledger, stage).await?,
        };
        self.newest.insert(stage, newest);

        // Checked last, so that no transition that follows a protection is served.
        check_unprotected(models, &ledger.path).await?;

        let empty = || Error::NotFound(format!("{} has no version in the stage {}", ledger.path, stage.name()));
        Id::of(ledger, &Ref::Version(newest.ok_or_else(empty)?)).await
    }
}

/// Fails if the stage of a later version cannot be read.
async fn newest_in(ledger: &Ledger, stage: Stage) -> Result<Option<u64>> {
    for version in ledger.versions().await?.into_iter().rev() {
        let annotations = ledger.annotations(version).await?;
        if Stage::after(&annotations) == stage {
            return Ok(Some(version));
        }
    }
    Ok(None)
}

/// Any publisher changes stages, so they must not move the endpoint of a model that needs approval.
async fn check_unprotected(models: &Releases, path: &str) -> Result<()> {
    if !models.fs().client().is_authenticated() {
        return Ok(());
    }

    let Some((alias, _)) = models.protections(path).await?.pop_first() else { return Ok(()) };
    Err(Error::Denied(format!(
        "{path}@{alias} is protected, and a stage changes without approval: use --route {alias}"
    )))
}
