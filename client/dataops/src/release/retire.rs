//! Retiring versions, and deleting a path.

use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use weft_client::{Expect, Flags, Refusal, Revision};
use weft_core::governance::holds::FORCE;
use weft_core::namespace::flags::HISTORY;

use super::erase::permitted;
use super::history::note;
use super::ledger::{DEPENDENTS, FileLock, Ledger, Names, STAGING, lost_race, user_name};
use super::reference::LATEST;
use super::resolve::{self, Staging};
use super::staging::remove_tree;
use super::wanted::Wanted;
use super::{Dependent, Ref, Releases, State};
use crate::catalog::Catalog;
use crate::error::{At, Error, Result, optional};
use crate::path::{self, join};
use crate::task::detached;
use crate::tracking::Stage;

const RETIRE: &str = "retire";
/// How often a retirement starts again because an alias has changed, or a dependent has registered.
const MAX_ATTEMPTS: u32 = 100;

/// Whether a retirement passes over the dependents that this cluster cannot verify.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Force {
    No,
    Yes,
    /// As `No`, and a stage keeps the version too, since the user has not named it.
    Prune,
}

impl Releases {
    /// Removes a version's files, and the snapshots that pinned its inputs. Its number is not used again. Returns
    /// warnings.
    ///
    /// Fails while an alias other than `latest`, or a release, depends on the version. So it does for a dependent that
    /// is neither found nor proven gone. If it is interrupted, it can be called again.
    pub async fn retire(&self, path: &str, version: u64) -> Result<Vec<String>> {
        self.retire_with(path, version, Force::No).await
    }

    /// As [`Releases::retire`], but dependents that are unresolved or at another site do not prevent it. The history
    /// and the audit trail record that.
    pub async fn force_retire(&self, path: &str, version: u64) -> Result<Vec<String>> {
        self.retire_with(path, version, Force::Yes).await
    }

    async fn retire_with(&self, path: &str, version: u64, force: Force) -> Result<Vec<String>> {
        let ledger = self.ledger(path).await?;
        match self.move_to_trash(&ledger, version, force).await {
            Err(gone @ Error::NotFound(_)) if ledger.was_published(version).await? => {
                let was_interrupted = !ledger.staged(true).await?.is_empty();
                let finished = self.finish_retiring(&ledger).await;
                if was_interrupted { finished } else { Err(gone) }
            }
            Err(error) => Err(error),
            Ok(()) => self.finish_retiring(&ledger).await,
        }
    }

    pub(super) async fn move_to_trash(&self, ledger: &Ledger, version: u64, force: Force) -> Result<()> {
        if let Err(error) = ledger.register_identity(version).await {
            tracing::warn!(%error, version, "its inputs will need `retire --force` if its path is deleted");
        }

        let note = note(if force == Force::Yes { FORCE } else { RETIRE }, &user_name(&self.fs).await?);
        let mut retirement = Retirement { ledger, version, force, note, lock: ledger.lock().await?, is_atomic: true };

        for _ in 0..MAX_ATTEMPTS {
            let progress = retirement.step().await;
            if lost_race(&progress) {
                continue;
            }
            match progress? {
                Progress::Retired => return Ok(()),
                Progress::MovedLatest => {}
                Progress::NeedsUpgrade => {
                    let Retirement { note, lock, .. } = retirement;
                    drop(lock);
                    let lock = ledger.lock_against_dependents().await?;
                    retirement = Retirement { ledger, version, force, note, lock, is_atomic: false };
                }
            }
        }
        Err(Error::Conflict(format!("the aliases or dependents of {} keep changing: try again later", ledger.path)))
    }

    /// Frees the space of the versions in the trash, and brings `@latest` and the catalog up to date.
    pub(super) async fn finish_retiring(&self, ledger: &Ledger) -> Result<Vec<String>> {
        ledger.sweep_annotations().await?;
        let mut warnings = ledger.reclaim().await?;

        let note = note(RETIRE, &user_name(&self.fs).await?);
        if let Err(error) = ledger.repair_latest(note).await {
            warnings.push(format!("@{LATEST} is out of date until the next publish: {error}"));
        }

        let _lock = ledger.lock().await?;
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
            let versions = names.with_erased();
            for version in &versions {
                // Only a reader of a version can free its pins and files.
                ledger.digest(*version).await?;
                check_unneeded(&ledger, &names, *version, |user| !user.is_in(&ledger)).await?;
            }

            // A version can only depend on earlier ones.
            for version in versions.iter().rev() {
                releases.move_to_trash(&ledger, *version, Force::No).await?;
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
        let versions = ledger.names().await?.with_erased();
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

/// The removal of one version from its ledger.
struct Retirement<'a> {
    ledger: &'a Ledger,
    version: u64,
    force: Force,
    note: String,
    lock: FileLock,
    /// From feature level 12, one log entry removes the version and moves `@latest`, unless a dependent has registered
    /// since the checks. Below it, `lock` keeps dependents from registering.
    is_atomic: bool,
}

enum Progress {
    Retired,
    MovedLatest,
    /// The cluster cannot do it atomically, and nothing has changed.
    NeedsUpgrade,
}

impl Retirement<'_> {
    /// Checks that nothing needs the version, and makes the next change on the condition that this still holds.
    fn step(&self) -> BoxFuture<'_, Result<Progress>> {
        Box::pin(async move {
            let Retirement { ledger, version, force, .. } = *self;
            let expect = Expect::Directory(ledger.revision().await?);
            let dependents = Revision::from(&ledger.fs.metadata(join(&ledger.path, DEPENDENTS)).await?);

            ledger.resolve_entry(&Ref::Version(version)).await?;
            let names = ledger.names().await?;
            check_unneeded(ledger, &names, version, |user| force != Force::Yes || !user.can_be_overridden()).await?;
            if force == Force::Prune {
                // Transitions take the same lock.
                check_unstaged(ledger, version).await?;
            }

            let latest = names.aliases.get(LATEST).copied();
            let newest = names.versions.iter().rev().copied().find(|other| *other != version);
            if !self.is_atomic && latest == Some(version) {
                return self.move_latest(newest, expect).await.map(|()| Progress::MovedLatest);
            }

            let mut switches = Vec::new();
            // Beside erased versions, the stored target may differ from the one that the servers show.
            if self.is_atomic && (latest != newest || latest.is_some() && !names.erased.is_empty()) {
                switches.push(ledger.alias_switch(LATEST, newest, Expect::Any, self.note.clone())?);
            }
            switches.push(ledger.trash_switch(ledger.ino, &version.to_string(), Expect::Any, self.note.clone()).await?);
            switches[0].expect = expect;

            let unchanged = self.is_atomic.then_some(dependents);
            let switched = ledger.volume.switch_all(ledger.fs.cred(), &self.lock.file, switches, unchanged).await;
            Ok(if switched.at(&ledger.path)? { Progress::Retired } else { Progress::NeedsUpgrade })
        })
    }

    async fn move_latest(&self, to: Option<u64>, expect: Expect) -> Result<()> {
        match self.ledger.set_alias(LATEST, to, expect, self.note.clone()).await {
            // Only removals are exempt from the quota. The alias is set again once there is room.
            Err(error) if error.refusal() == Some(&Refusal::QuotaExceeded) => {
                self.ledger.set_alias(LATEST, None, expect, self.note.clone()).await
            }
            moved => moved,
        }
    }
}

/// Fails if an alias other than `latest` points to a version, or if it has a dependent that `counts`.
async fn check_unneeded(
    ledger: &Ledger,
    names: &Names,
    version: u64,
    counts: impl Fn(&Dependent) -> bool,
) -> Result<()> {
    let path = &ledger.path;
    if let Some(alias) = names.aliases_of(version).iter().find(|alias| *alias != LATEST) {
        let remedy = format!("move it, or remove it with `weft {} alias {path} {alias} --remove`", ledger.kind);
        return Err(Error::Conflict(format!("the alias {alias} points to {path}@{version}: {remedy}")));
    }

    let mut dependents = resolve::dependents(&Wanted::of(ledger, version).await?, Staging::Await).await?;
    dependents.retain(counts);
    if dependents.is_empty() {
        return Ok(());
    }

    let remedy = if dependents.iter().all(Dependent::can_be_overridden) {
        override_hint(ledger, version)
    } else if dependents.iter().any(|each| each.state == State::Publishing) {
        "wait for its publisher, or stop it".into()
    } else {
        "retire those first".into()
    };
    let dependents: Vec<String> = dependents.iter().map(Dependent::to_string).collect();
    Err(Error::Conflict(format!("{path}@{version} is used by {}: {remedy}", dependents.join(", "))))
}

/// Fails if a version is, or may be, in MLflow's stage Staging or Production.
pub(super) fn check_unstaged(ledger: &Ledger, version: u64) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        if ledger.is_erased(version).await? {
            return Ok(());
        }
        match permitted(ledger.annotations(version).await)?.as_deref().map(Stage::after) {
            Some(Stage::None | Stage::Archived) => Ok(()),
            Some(stage) => Err(Error::Conflict(format!("it is in the stage {}", stage.name()))),
            None => Err(Error::Conflict("you may not read its stage".into())),
        }
    })
}

/// The remedy for dependents that [can be overridden](Dependent::can_be_overridden).
pub(super) fn override_hint(ledger: &Ledger, version: u64) -> String {
    let command = format!("weft {} retire {}@{version} --force", ledger.kind, ledger.path);
    format!("if those are gone or can do without it, run `{command}`, which is audited")
}
