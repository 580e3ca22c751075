//! Moving aliases, and rolling them back.

use futures::TryStreamExt;
use serde::Serialize;
use weft_client::Expect;

use super::history::{ROLLBACK, Undo, note};
use super::ledger::{Ledger, lost_race, user_name};
use super::reference::{LATEST, parse_alias};
use super::{Ref, Releases};
use crate::error::{Error, Result};

/// The result of changing an alias.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AliasChange {
    /// The path that holds the alias.
    pub path: String,
    /// The alias.
    pub alias: String,
    /// Its version now; `None` if it was removed.
    pub version: Option<u64>,
    /// Its version before; `None` if it is new.
    pub previous: Option<u64>,
}

impl Releases {
    /// Points an alias to a version, or removes it. With `expect`, only if it points to that version now; 0 means that
    /// it must not exist.
    pub async fn alias(&self, path: &str, alias: &str, to: Option<u64>, expect: Option<u64>) -> Result<AliasChange> {
        let ledger = self.ledger(path).await?;
        let alias = check_name(alias)?;
        let note = note("alias", &user_name(&self.fs).await?);

        loop {
            let revision = ledger.revision().await?;
            let previous = ledger.alias(alias).await?;
            if let Some(expected) = expect.filter(|expected| *expected != previous.unwrap_or(0)) {
                let state = |version| if version == 0 { "absent".into() } else { format!("at version {version}") };
                let now = state(previous.unwrap_or(0));
                let expected = state(expected);
                return Err(Error::Conflict(format!("{path}@{alias} is {now}, not {expected}: it was left unchanged")));
            }
            match to {
                Some(version) => ledger.resolve(&Ref::Version(version)).await?,
                None => ledger.resolve_entry(&Ref::Alias(alias.into())).await?,
            };

            let moved = match to == previous {
                true => Ok(()),
                false => ledger.set_alias(alias, to, Expect::Directory(revision), note.clone()).await,
            };
            if !lost_race(&moved) {
                moved?;
                return Ok(conclude(ledger, note, alias, to, previous).await);
            }
        }
    }

    /// Undoes the last change of an alias, passing over retired versions. Another rollback goes further back.
    pub async fn rollback(&self, path: &str, alias: &str) -> Result<AliasChange> {
        self.rollback_from(path, alias, None).await
    }

    /// The version that [`Releases::rollback`] would return to, if there is one.
    pub async fn rollback_target(&self, path: &str, alias: &str) -> Result<Option<u64>> {
        let ledger = self.ledger(path).await?;
        let current = ledger.alias(alias).await?;
        undo_target(&ledger, alias, current).await
    }

    /// As [`Releases::rollback`], but only while the alias points to `expect`.
    pub async fn rollback_from(&self, path: &str, alias: &str, expect: Option<u64>) -> Result<AliasChange> {
        let ledger = self.ledger(path).await?;
        let alias = check_name(alias)?;
        let note = note(ROLLBACK, &user_name(&self.fs).await?);
        let mut seen = expect.map(Some);

        loop {
            let revision = ledger.revision().await?;
            let previous = ledger.alias(alias).await?;
            // Two operators who roll back at once mean one step, not two.
            if *seen.get_or_insert(previous) != previous {
                return Err(Error::Conflict(format!("{path}@{alias} was moved meanwhile: check its history first")));
            }

            let Some(to) = undo_target(&ledger, alias, previous).await? else {
                ledger.resolve(&Ref::Alias(alias.into())).await?;
                let remedy = format!("`weft {} alias {path} {alias} VERSION` sets it", self.kind);
                return Err(Error::NotFound(format!("{path}@{alias} has no earlier version to return to: {remedy}")));
            };

            let moved = ledger.set_alias(alias, Some(to), Expect::Directory(revision), note.clone()).await;
            if !lost_race(&moved) {
                moved?;
                return Ok(conclude(ledger, note, alias, Some(to), previous).await);
            }
        }
    }
}

/// Mends `@latest` after a change. That may fail for an approver, who needs no write permission.
async fn conclude(
    ledger: Ledger,
    note: String,
    alias: &str,
    version: Option<u64>,
    previous: Option<u64>,
) -> AliasChange {
    if let Err(error) = ledger.repair_latest(note).await {
        tracing::warn!(%error, path = ledger.path, "@latest may be out of date until the next publish");
    }
    AliasChange { path: ledger.path, alias: alias.into(), version, previous }
}

/// An alias that users may set.
pub(super) fn check_name(given: &str) -> Result<&str> {
    match parse_alias(given)? {
        LATEST => Err(Error::Invalid("`latest` always points to the newest version: choose another name".into())),
        name => Ok(name),
    }
}

/// The last version that the alias has left and that still exists. The Hub moves a tag by removing it first.
async fn undo_target(ledger: &Ledger, alias: &str, current: Option<u64>) -> Result<Option<u64>> {
    let existing = ledger.names().await?.versions;
    let mut events = ledger.events().await?;
    let mut undo = Undo::default();

    while let Some(event) = events.try_next().await? {
        let is_usable = |version| Some(version) != current && existing.contains(&version);
        if undo.is_next(alias, &event) && event.previous.is_some_and(is_usable) {
            return Ok(event.previous);
        }
    }
    Ok(None)
}
