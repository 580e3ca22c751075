//! The releases that were made from a version: the cluster's index of them, and the links in `.dependents`.
//!
//! Both are only hints, and the dependents' manifests decide. Any reader of the version may add to the index, and the
//! server then adds the link. The links go with the volume to mirrors, and are all that clients of Weft 0.2 know.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;

use futures::{FutureExt, TryStreamExt};
use weft_client::fs::Fs;
use weft_client::governance::TenantId;
use weft_client::{Ino, Refusal, VolumeId};

use super::content::sha256;
use super::copies::MovedVolumes;
use super::erase::permitted;
use super::ledger::{DEPENDENTS, FileLock, Ledger};
use super::{Info, Ref, Reference, ReleaseId, copies, unattached};
use crate::error::{At, Error, Result, optional};
use crate::governance::policies;
use crate::path::join;

/// Begins a second hint, `tenant:ID:PATH@VERSION`, for a dependent of another tenant. Its path looks deleted to a user
/// who does not see that tenant.
const OF_TENANT: &str = "tenant:";
/// What such a user is told in place of the path.
const HIDDEN_PATH: &str = "/(another tenant)";
/// Begins a hint `site:DIRECTORY:PATH@VERSION` for a dependent on the site that appears at `DIRECTORY`.
const OF_SITE: &str = "site:";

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

/// Tells each dependency that `info` is about to be published in `own`. Returns a warning for each that cannot know.
pub(super) async fn register(own: &Ledger, info: &Info) -> Result<Vec<String>> {
    let Ledger { fs, path, .. } = own;
    let tenant = own.volume.info().tenant;
    let dependent = format!("{path}@{}", info.version);

    let mut warnings = Vec::new();
    for id in info.dependencies() {
        let ledger = Ledger::open(fs, &id.path).await?;
        let dir = ledger.version_dir(id.version).await?;
        let is_indexed = ledger.volume.add_dependent(fs.cred(), dir.ino, &dependent).await.at(id.to_string())?;
        if is_indexed {
            let hint = unattached::hint(own, &dependent);
            ledger.volume.add_dependent(fs.cred(), dir.ino, &hint).await.at(id.to_string())?;
        }
        if ![TenantId(0), ledger.volume.info().tenant].contains(&tenant) {
            let hint = format!("{OF_TENANT}{}:{dependent}", tenant.0);
            ledger.volume.add_dependent(fs.cred(), dir.ino, &hint).await.at(id.to_string())?;
        }

        // An attempt that a policy denies would be on record as the user's.
        let is_known = is_indexed || policies::allow_writing(fs, &id.path).await? && link(fs, id, &dependent).await?;
        if !is_known {
            warnings.push(format!("{id} is read-only here, so it can be retired although {dependent} uses it"));
        }
        ledger.resolve(&Ref::Version(id.version)).await?;
    }
    Ok(warnings)
}

/// Returns whether the link exists.
async fn link(fs: &Fs, id: &ReleaseId, dependent: &str) -> Result<bool> {
    let link = join(&join(&id.path, DEPENDENTS), format!("{}-{}", id.version, &sha256(dependent)[..32]));
    let Err(error) = fs.symlink(dependent, link).await else { return Ok(true) };
    match error.kind() {
        ErrorKind::AlreadyExists => Ok(true),
        ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied => Ok(false),
        _ => Err(error.into()),
    }
}

impl Ledger {
    /// The existing releases that depend on a version. One that this user may not read counts too.
    pub(crate) async fn dependents(&self, version: u64, moved: &mut MovedVolumes) -> Result<Vec<Reference>> {
        let dir = self.version_dir(version).await?;
        let digest = self.digest(version).await?;
        self.dependents_of(version, dir.ino, digest.as_deref(), moved).await
    }

    /// `None` if the version's manifest cannot be parsed.
    pub(super) async fn digest(&self, version: u64) -> Result<Option<String>> {
        match Info::read(&self.fs, &join(&self.path, version)).await {
            Err(Error::Corrupt(_) | Error::NewerFormat(_)) => Ok(None),
            info => Ok(Some(info?.digest)),
        }
    }

    /// As [`Ledger::dependents`], for the version's directory and, if it is known, its digest.
    pub(super) async fn dependents_of(
        &self,
        version: u64,
        dir: Ino,
        digest: Option<&str>,
        moved: &mut MovedVolumes,
    ) -> Result<Vec<Reference>> {
        let hints = self.hints(version, dir).await?;

        let wanted = Wanted { ledger: self, version, digest };
        let mut found = self.hidden(&hints).await?;
        for hint in hints.iter().filter_map(|hint| hint.parse::<Reference>().ok()) {
            found.extend(wanted.confirm(hint, moved).await?);
        }
        for (site, hint) in hints.iter().filter_map(|hint| hint.strip_prefix(OF_SITE)?.split_once(':')) {
            if let Ok(hint) = hint.parse::<Reference>() {
                found.extend(wanted.first_needing(copies::at_site(site, &hint.path), &hint).await?);
            }
        }

        found.sort_by_key(Reference::to_string);
        found.dedup();
        Ok(found)
    }

    /// All that has been registered with the version in `dir`.
    pub(super) async fn hints(&self, version: u64, dir: Ino) -> Result<BTreeSet<String>> {
        let indexed = optional(self.volume.dependents(self.fs.cred(), dir).await.at(&self.path))?.unwrap_or_default();
        let linked = permitted(self.links(version).await)?.unwrap_or_default();
        Ok(indexed.into_iter().chain(linked).collect())
    }

    /// The dependents in tenants that this user does not see.
    async fn hidden(&self, hints: &BTreeSet<String>) -> Result<Vec<Reference>> {
        let parse = |hint: &String| {
            let (tenant, dependent) = hint.strip_prefix(OF_TENANT)?.split_once(':')?;
            Some((TenantId(tenant.parse().ok()?), dependent.parse::<Reference>().ok()?.at))
        };
        let mut found: Vec<_> = hints.iter().filter_map(parse).collect();

        if !found.is_empty() {
            let caller = self.fs.client().governance().await?.caller;
            found.retain(|(tenant, _)| caller.as_ref().is_some_and(|caller| !caller.sees(*tenant)));
        }
        Ok(found.into_iter().map(|(_, at)| Reference { path: HIDDEN_PATH.into(), at }).collect())
    }

    async fn links(&self, version: u64) -> Result<Vec<String>> {
        let prefix = format!("{version}-");
        let mut targets = Vec::new();
        let mut links = self.fs.read_dir(join(&self.path, DEPENDENTS)).await?;
        while let Some(link) = links.try_next().await? {
            if link.kind() == weft_client::Kind::Symlink && link.name().as_bytes().starts_with(prefix.as_bytes()) {
                targets.push(link.read_link().await?.to_string_lossy().into_owned());
            }
        }
        Ok(targets)
    }
}

/// The version whose dependents are sought.
pub(super) struct Wanted<'a> {
    pub(super) ledger: &'a Ledger,
    pub(super) version: u64,
    pub(super) digest: Option<&'a str>,
}

impl Wanted<'_> {
    /// The release that a hint names, if it depends on the version. Otherwise its copies elsewhere that do.
    async fn confirm(&self, hint: Reference, moved: &mut MovedVolumes) -> Result<Vec<Reference>> {
        let fs = &self.ledger.fs;
        if permitted(self.is_needed_by(&hint).await)?.unwrap_or(true) {
            return Ok(vec![hint]);
        }
        if let Some(found) =
            self.first_needing(copies::at_site_of(fs, &hint.path, &self.ledger.path).await?, &hint).await?
        {
            return Ok(vec![found]);
        }

        let known = copies::in_relatives(fs, &hint.path).await?.into_iter().map(|path| (path, true));
        let mut guessed = copies::near(fs, &hint.path, &self.ledger.path).await?;
        guessed.extend(moved.candidates(fs, &hint.path).await?);
        let guessed = guessed.into_iter().map(|path| (path, false));

        let mut found = Vec::new();
        for (path, if_denied) in known.chain(guessed) {
            let copy = Reference { path, at: hint.at.clone() };
            if permitted(self.is_needed_by(&copy).await)?.unwrap_or(if_denied) {
                found.push(copy);
            }
        }
        Ok(found)
    }

    /// The hinted version at the first of `paths` where it depends on this one, or may not be read.
    async fn first_needing(&self, paths: Vec<String>, hint: &Reference) -> Result<Option<Reference>> {
        for path in paths {
            let release = Reference { path, at: hint.at.clone() };
            if permitted(self.is_needed_by(&release).await)?.unwrap_or(true) {
                return Ok(Some(release));
            }
        }
        Ok(None)
    }

    async fn is_needed_by(&self, release: &Reference) -> Result<bool> {
        let fs = &self.ledger.fs;
        let read = async {
            let info = Info::read(fs, &join(&release.path, &release.at)).await?;
            Ok::<_, Error>((fs.locate(&release.path).await?.volume.id(), info))
        };
        self.is_input_of(read.await).await
    }

    /// Judges an attempt to read a release and find its volume. A manifest of a newer format may name the version.
    pub(super) async fn is_input_of(&self, read: Result<(VolumeId, Info)>) -> Result<bool> {
        let needed = match if_present(read) {
            Ok(Some((volume, info))) => self.is_named_in(&info, volume).boxed().await,
            Ok(None) => Ok(false),
            Err(error) => Err(error),
        };
        match needed {
            Err(Error::NewerFormat(_)) => Ok(true),
            needed => needed,
        }
    }

    /// A release needs this copy of the version if it names its path, or another path that has lost it. After a
    /// promotion, it also needs the copy that has come with it.
    async fn is_named_in(&self, info: &Info, volume: VolumeId) -> Result<bool> {
        let is_same = |id: &&ReleaseId| id.version == self.version && self.digest.is_none_or(|it| it == id.digest);

        for id in info.dependencies().filter(is_same) {
            if id.path == self.ledger.path {
                return Ok(true);
            }

            let named = if_present(Info::read(&self.ledger.fs, &join(&id.path, id.version)).await)?;
            if named.is_none_or(|named| named.digest != id.digest)
                || self.leads_here(&id.path).await?
                || self.were_promoted_together(volume, id).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Another site names a release of this one by its path under `/sites`.
    async fn leads_here(&self, path: &str) -> Result<bool> {
        let named = self.ledger.fs.locate(path).await?;
        Ok(named.volume.id() == self.ledger.volume.id() && named.found.ino == self.ledger.ino)
    }

    /// Whether a release is in this volume, and names a volume that this one has replaced.
    async fn were_promoted_together(&self, of_release: VolumeId, input: &ReleaseId) -> Result<bool> {
        let Ledger { fs, volume, .. } = self.ledger;
        let own = volume.info();
        let named = fs.locate(&input.path).await?.volume;
        let was_replaced = named.info().space == own.space && named.info().slot > own.slot;
        Ok(was_replaced && of_release == own.id)
    }
}

/// Any reader can add a hint, so one that leads to no release must not block the version.
fn if_present<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(error) if error.refusal() == Some(&Refusal::Denied) => Err(error),
        Err(error) if matches!(error, Error::Corrupt(_)) || copies::is_unreachable(&error) => Ok(None),
        read => read.map(Some),
    }
}
