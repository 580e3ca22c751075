//! Tells the releases that a new version depends on, before that is committed.
//!
//! The cluster keeps an index of the hints, and the server also adds a link to `.dependents`. The links go with the
//! volume to mirrors, and are all that clients of Weft 0.2 know.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use futures::future::BoxFuture;
use weft_client::Ino;
use weft_client::governance::TenantId;
use weft_core::governance::hints::{Birth, Hint, HintKind, ReleaseIdentity};

use super::content::sha256;
use super::identity::{self, Identities};
use super::ledger::{DEPENDENTS, FileLock, Ledger};
use super::staging::Staged;
use super::{Info, Ref, ReleaseId};
use crate::error::{At, Result, visible};
use crate::governance::policies;
use crate::path::join;

/// Takes the lock of `own`, and shared locks of the ledgers that `info` depends on. Those hold up only a `retire` that
/// could miss the registration: one of an earlier client, or below feature level 12.
pub(super) async fn lock(own: &Ledger, info: &Info) -> Result<Vec<FileLock>> {
    // All publishers lock in this order, so two whose paths depend on each other do not deadlock.
    let key = |ledger: &Ledger| (ledger.volume.id(), ledger.ino);
    let mut ledgers = BTreeMap::from([(key(own), own.clone())]);
    for id in info.dependencies() {
        let ledger = Ledger::open(&own.fs, &id.path).await?;
        if ledger.volume.is_live() {
            ledgers.entry(key(&ledger)).or_insert(ledger);
        }
    }

    let mut locks = Vec::new();
    for ledger in ledgers.values() {
        locks.push(if key(ledger) == key(own) { ledger.lock().await? } else { ledger.lock_shared().await? });
    }
    Ok(locks)
}

/// Registers a sealed tree with each of its dependencies. Returns a warning for each that does not protect it.
pub(super) fn register<'a>(
    staged: &'a Staged,
    info: &'a Info,
    identities: &'a Identities,
) -> BoxFuture<'a, Result<Vec<String>>> {
    Box::pin(async move {
        let mut warnings = Vec::new();
        if info.dependencies().next().is_none() {
            return Ok(warnings);
        }

        let Ledger { fs, path, .. } = &staged.ledger;
        let own = staged.identity().await?;
        let dependent = format!("{path}@{}", info.version);
        for id in info.dependencies() {
            let ledger = Ledger::open(fs, &id.path).await?;
            let dir = Birth::from(&ledger.version_dir(id.version).await?);
            if identities.release(id).is_some_and(|recorded| recorded.tree != dir) {
                return Err(identity::replaced(id));
            }

            let mut is_known = true;
            for kind in kinds(own, ledger.volume.info().tenant) {
                let hint = Hint { kind, path: path.clone(), version: info.version };
                is_known &= ledger.add_hint(id.version, dir.ino, &hint).await?;
            }
            if !is_known {
                warnings.push(format!("{id} is read-only here, so it can be retired although {dependent} uses it"));
            }

            ledger.resolve(&Ref::Version(id.version)).await?;
            warnings.extend(ledger.register_at_source(id, dir.ino).await?);
        }
        Ok(warnings)
    })
}

/// The identity comes first, so that the path is never alone. The others are for clients of Weft 0.2.1 or earlier.
fn kinds(own: ReleaseIdentity, tenant_of_input: TenantId) -> Vec<HintKind> {
    let mut kinds = vec![HintKind::Identity(own)];
    if ![TenantId(0), tenant_of_input].contains(&own.tenant) {
        kinds.push(HintKind::Tenant(own.tenant));
    }
    kinds.push(HintKind::Companion);
    kinds
}

/// The name of a link that a client adds. The server uses another hash.
pub(super) fn link_name(version: u64, hint: &str) -> String {
    format!("{version}-{}", &sha256(hint)[..32])
}

impl Ledger {
    /// Registers the identity of a version that an earlier client has published, before it is retired. Its inputs can
    /// then tell that it is gone, also once its path is deleted.
    pub(super) fn register_identity(&self, version: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let read = Info::read_with_provenance(&self.fs, &join(&self.path, version)).await;
            let Some((info, provenance)) = visible(read)? else { return Ok(()) };
            if !provenance.identities.is_empty() || info.dependencies().next().is_none() {
                return Ok(());
            }

            let own = self.identity(Birth::from(&self.version_dir(version).await?)).await?;
            let hint = Hint { kind: HintKind::Identity(own), path: self.path.clone(), version };
            for id in info.dependencies() {
                let Some(input) = visible(Ledger::open(&self.fs, &id.path).await)? else { continue };
                let Some(dir) = visible(input.version_dir(id.version).await)? else { continue };
                visible(input.add_hint(id.version, dir.ino, &hint).await)?;
            }
            Ok(())
        })
    }

    /// Returns whether the hint is stored.
    async fn add_hint(&self, version: u64, dir: Ino, hint: &Hint) -> Result<bool> {
        let text = hint.to_string();
        if self.volume.add_dependent(self.fs.cred(), dir, &text).await.at(format!("{}@{version}", self.path))? {
            return Ok(true);
        }
        // An attempt that a policy denies would be on record as the user's.
        if !policies::allow_writing(&self.fs, &self.path).await? {
            return Ok(false);
        }

        let link = join(&join(&self.path, DEPENDENTS), link_name(version, &text));
        let Err(error) = self.fs.symlink(&text, link).await else { return Ok(true) };
        match error.kind() {
            ErrorKind::AlreadyExists => Ok(true),
            ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied => Ok(false),
            _ => Err(error.into()),
        }
    }

    /// In a mirror: returns a warning unless the source confirms that it keeps the version.
    async fn register_at_source(&self, id: &ReleaseId, dir: Ino) -> Result<Option<String>> {
        let cred = self.fs.cred();
        let state = self.volume.mirror_state(cred).await.at(&self.path)?;
        let Some(source) = state.target.filter(|target| target.follows()) else { return Ok(None) };
        let Err(error) = self.volume.register_at_source(cred, dir).await else { return Ok(None) };

        let site = source.site_name;
        Ok(Some(format!(
            "site {site} has not confirmed that it keeps {id} ({error}). The mirror keeps asking, but if that version \
             is retired there first, the mirror stalls to keep it"
        )))
    }
}
