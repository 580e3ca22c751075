//! Retiring versions, and deleting a path.

use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use weft_client::{Expect, Flags, Refusal};
use weft_core::namespace::flags::HISTORY;

use super::copies::MovedVolumes;
use super::history::note;
use super::ledger::{DEPENDENTS, Ledger, Names, STAGING, lost_race, user_name};
use super::reference::LATEST;
use super::staging::remove_tree;
use super::{Ref, Reference, Releases};
use crate::catalog::Catalog;
use crate::error::{At, Error, Result, optional};
use crate::path::{self, join};
use crate::task::detached;

const RETIRE: &str = "retire";

impl Releases {
    /// Removes a version's files, and the snapshots that pinned its inputs. Its number is not used again. Returns
    /// warnings.
    ///
    /// Fails while an alias other than `latest`, or a known release, depends on the version. If it is interrupted, it
    /// can be called again.
    pub async fn retire(&self, path: &str, version: u64) -> Result<Vec<String>> {
        let ledger = self.ledger(path).await?;
        match self.move_to_trash(&ledger, version, &mut MovedVolumes::default()).await {
            Err(gone @ Error::NotFound(_)) if ledger.was_published(version).await? => {
                let was_interrupted = !ledger.staged(true).await?.is_empty();
                let finished = self.finish_retiring(&ledger).await;
                if was_interrupted { finished } else { Err(gone) }
            }
            Err(error) => Err(error),
            Ok(()) => self.finish_retiring(&ledger).await,
        }
    }

    pub(super) async fn move_to_trash(&self, ledger: &Ledger, version: u64, moved: &mut MovedVolumes) -> Result<()> {
        let note = note(RETIRE, &user_name(&self.fs).await?);
        let _lock = ledger.lock().await?;
        loop {
            let retired = try_retire(ledger, version, &note, moved).await;
            if !lost_race(&retired) && retired? {
                return Ok(());
            }
        }
    }

    /// Frees the space of the versions in the trash, and brings `@latest` and the catalog up to date.
    pub(super) async fn finish_retiring(&self, ledger: &Ledger) -> Result<Vec<String>> {
        ledger.sweep_annotations().await?;
        let mut warnings = ledger.reclaim().await?;

        let note = note(RETIRE, &user_name(&self.fs).await?);
        let _lock = ledger.lock().await?;
        if let Err(error) = ledger.repair_latest(note).await {
            warnings.push(format!("@{LATEST} is out of date until the next publish: {error}"));
        }

        warnings.extend(Catalog::new(self.fs.clone()).refresh(&ledger.path).await);
        Ok(warnings)
    }

    /// Removes what publishers that were interrupted have left in a path. `publish` and `retire` do so too.
    pub async fn reclaim(&self, path: &str) -> Result<Vec<String>> {
        self.ledger(path).await?.reclaim().await
    }

    /// Removes a path whose versions are all retired, with its history.
    pub async fn delete(&self, path: &str) -> Result<Vec<String>> {
        let path = path::normalize(path)?;
        let history = optional(self.fs.metadata(join(&path, HISTORY)).await)?;
        let interrupted = history.is_some_and(|history| history.flags().has(Flags::DISCARDED));
        let mut warnings = if interrupted { Vec::new() } else { self.end_ledger(&path).await? };

        self.remove_hidden(&path).await?;
        if self.fs.metadata(&path).await?.ino != weft_client::Ino::ROOT {
            self.fs.remove_dir(path::canonicalize(&self.fs, &path).await?).await?;
        }

        warnings.extend(Catalog::new(self.fs.clone()).refresh(&path).await);
        Ok(warnings)
    }

    /// Retires all versions of a path, and deletes it. Nothing is retired if an alias or another path needs one, or if
    /// this user may not remove the path.
    pub async fn retire_and_delete(&self, path: &str) -> Result<()> {
        let ledger = self.ledger(path).await?;
        let uid = self.fs.client().effective_cred(self.fs.cred())?.uid;
        if ![0, self.fs.metadata(&ledger.path).await?.uid].contains(&uid) {
            let why = "only its owner can delete it; others may retire its versions".into();
            return Err(weft_client::Error::from(Refusal::NotTrusted { why })).at(&ledger.path);
        }
        self.check_writable(&join(path::split(&ledger.path).0, "")).await?;

        let releases = self.clone();
        let work = move || async move {
            let names = ledger.names().await?;
            let mut moved = MovedVolumes::default();
            for version in &names.versions {
                check_unneeded(&ledger, &names, *version, &mut moved, |user| user.path != ledger.path).await?;
            }

            // A version can only depend on earlier ones.
            for version in names.versions.iter().rev() {
                releases.move_to_trash(&ledger, *version, &mut moved).await?;
                releases.finish_retiring(&ledger).await?;
            }
            releases.delete(&ledger.path).await.map(drop)
        };
        detached(move || work().boxed_local()).await
    }

    /// Ends the ledger that a failed publication has begun, unless another client has used it.
    pub(super) async fn end_unused_ledger(&self, path: &str) -> Result<()> {
        let Some(ledger) = optional(self.ledger(path).await)? else { return Ok(()) };
        let lock = ledger.lock().await?;
        let records = self.fs.metadata(join(&ledger.path, HISTORY)).await?.size;
        if records > 1 || self.fs.read_dir(ledger.staging_path()).await?.try_next().await?.is_some() {
            return Ok(());
        }
        ledger.volume.end_ledger(self.fs.cred(), ledger.ino).await.at(path)?;
        drop(lock);

        self.remove_hidden(&ledger.path).await
    }

    /// Empties a directory whose ledger has ended. The history goes last, since it marks an interrupted deletion.
    async fn remove_hidden(&self, path: &str) -> Result<()> {
        for hidden in [STAGING, DEPENDENTS, HISTORY] {
            optional(remove_tree(&self.fs, &join(path, hidden)).await)?;
        }
        Ok(())
    }

    async fn end_ledger(&self, path: &str) -> Result<Vec<String>> {
        let ledger = self.ledger(path).await?;
        let versions = ledger.names().await?.versions;
        if let Some(oldest) = versions.first() {
            let count = versions.len();
            let kind = self.kind;
            let why = format!("retire them first, for example with `weft {kind} retire {path}@{oldest}`");
            return Err(Error::Conflict(format!("{path} still has versions ({count}): {why}")));
        }

        let warnings = self.reclaim(path).await?;
        // Trash that had to stay is the only record of its pins.
        if !warnings.is_empty() && !ledger.staged(true).await?.is_empty() {
            return Err(Error::Conflict(format!("{path} cannot be deleted yet: {}", warnings.join("; "))));
        }

        let _lock = ledger.lock().await?;
        if !ledger.staged(false).await?.is_empty() {
            return Err(Error::Conflict(format!("a version of {path} is being published")));
        }
        ledger.volume.end_ledger(self.fs.cred(), ledger.ino).await.at(path)?;
        Ok(warnings)
    }
}

impl Ledger {
    async fn reclaim(&self) -> Result<Vec<String>> {
        let lock = self.lock().await?;
        self.trash_abandoned().await?;
        drop(lock);
        self.empty_trash().await
    }
}

/// Takes one step. Returns whether the version is retired.
fn try_retire<'a>(
    ledger: &'a Ledger,
    version: u64,
    note: &'a str,
    moved: &'a mut MovedVolumes,
) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let expect = Expect::Directory(ledger.revision().await?);
        ledger.resolve(&Ref::Version(version)).await?;
        let names = ledger.names().await?;
        check_unneeded(ledger, &names, version, moved, |_| true).await?;

        if names.aliases_of(version).is_empty() {
            return ledger.trash(ledger.ino, &version.to_string(), expect, note.into()).await.map(|()| true);
        }

        let newest = names.versions.iter().rev().copied().find(|other| *other != version);
        match ledger.set_alias(LATEST, newest, expect, note.into()).await {
            // Only removals are exempt from the quota. The caller sets the alias again once there is room.
            Err(error) if error.refusal() == Some(&Refusal::QuotaExceeded) => {
                ledger.set_alias(LATEST, None, expect, note.into()).await?;
            }
            result => result?,
        }
        Ok(false)
    })
}

/// Fails if an alias other than `latest` points to a version, or if it has a dependent that `counts`.
async fn check_unneeded(
    ledger: &Ledger,
    names: &Names,
    version: u64,
    moved: &mut MovedVolumes,
    counts: impl Fn(&Reference) -> bool,
) -> Result<()> {
    let path = &ledger.path;
    if let Some(alias) = names.aliases_of(version).iter().find(|alias| *alias != LATEST) {
        let remedy = format!("move it, or remove it with `weft {} alias {path} {alias} --remove`", ledger.kind);
        return Err(Error::Conflict(format!("the alias {alias} points to {path}@{version}: {remedy}")));
    }

    let dependents = ledger.dependents(version, moved).await?;
    let dependents: Vec<String> = dependents.iter().filter(|each| counts(each)).map(ToString::to_string).collect();
    if !dependents.is_empty() {
        let dependents = dependents.join(", ");
        return Err(Error::Conflict(format!("{path}@{version} is used by {dependents}: retire those first")));
    }

    if let Some(dependent) = ledger.unattached_dependent(version).await? {
        return Err(Error::Conflict(format!("{path}@{version} is used by {dependent}")));
    }
    Ok(())
}
