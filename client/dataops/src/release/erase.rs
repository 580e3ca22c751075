//! Erasing a version although releases depend on it, and finding what else holds its bytes.
//!
//! A governor may have no right to read the version. Everything here works without, except what needs its manifest.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use weft_client::erasures::{FoundVersion, VersionPath};
use weft_client::fs::Fs;
use weft_client::governance::governs;
use weft_client::{Attr, Found, Ino, Refusal, Timestamp, Volume};

use super::ledger::{Ledger, STAGING};
use super::resolve::{self, Staging};
use super::wanted::Wanted;
use super::{Content, Dependent, Info, Input, Manifest, Releases, State};
use super::{identity, pins};
use crate::catalog::Catalog;
use crate::error::{At, Error, Result, optional};
use crate::governance::time;
use crate::path::{self, join};

/// What erasing a version affects, and what it leaves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ErasePlan {
    /// The path that holds the version.
    pub path: String,
    /// Its number.
    pub version: u64,
    /// The aliases that point to it. `latest` moves back, and the others are removed.
    pub aliases: Vec<String>,
    /// The releases that were made from it, directly or not, each as `PATH@VERSION` with its present path. Further
    /// words describe one that has no path here, is at another site, or is unresolved.
    pub affected: Vec<String>,
    /// Where the same files are removed: the artifacts that it was published from, and files elsewhere in its run.
    pub artifacts: Vec<String>,
    /// What still holds its bytes afterwards.
    pub holders: Vec<Holder>,
    /// What could not be checked or done.
    pub warnings: Vec<String>,
    /// Those warnings which mean that copies of its files may stay readable.
    pub incomplete: Vec<String>,
    /// False below feature level 12, where an erasure only removes the version from its path.
    #[serde(skip)]
    pub is_lasting: bool,
}

/// Something that holds bytes of a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Holder {
    /// What it is.
    pub kind: HolderKind,
    /// `VOLUME@SNAPSHOT`, `VOLUME`, `SITE`, `SITE:VOLUME`, `PATH@VERSION` or a path.
    pub name: String,
}

/// The kinds of [`Holder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum HolderKind {
    /// A snapshot that has the version.
    Snapshot,
    /// Such a snapshot that keeps the inputs of a release.
    Pin,
    /// A related volume that has the version: a clone, an origin, or one that a rollback has kept.
    Clone,
    /// A mirror of a volume that has it.
    Mirror,
    /// Another version, of this path or another, with one of the same files.
    Version,
    /// What the version was made from.
    Input,
    /// A site that may have a read-only copy of the cluster.
    Standby,
}

/// Who erased a version, and when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Erasure {
    /// The governor's name.
    pub by: String,
    /// In RFC 3339, by the cluster's clock.
    pub time: String,
}

impl ErasePlan {
    /// Whether copies of its files may stay readable. Below feature level 12 that is never ruled out, so there only a
    /// snapshot, pin or clone that has the version counts.
    pub fn has_failed(&self) -> bool {
        if self.is_lasting {
            return !self.incomplete.is_empty();
        }
        self.holders.iter().any(|each| matches!(each.kind, HolderKind::Snapshot | HolderKind::Pin | HolderKind::Clone))
    }

    pub(super) fn leave(&mut self, warning: String) {
        if !self.incomplete.contains(&warning) {
            self.warnings.push(warning.clone());
            self.incomplete.push(warning);
        }
    }
}

impl HolderKind {
    /// In lower case.
    pub fn name(self) -> &'static str {
        match self {
            HolderKind::Snapshot => "snapshot",
            HolderKind::Pin => "pin",
            HolderKind::Clone => "clone",
            HolderKind::Mirror => "mirror",
            HolderKind::Version => "version",
            HolderKind::Input => "input",
            HolderKind::Standby => "standby",
        }
    }
}

impl Erasure {
    /// The latest erasure of a version. A mirror knows it only from the path's history.
    pub(crate) async fn find(fs: &Fs, path: &str, version: u64, digest: Option<&str>) -> Result<Option<Erasure>> {
        let mut all = fs.client().erasures(path, version).await?;
        let is_recorded = !all.is_empty();
        all.retain(|each| each.digest.is_empty() || digest.is_none_or(|digest| digest == each.digest));
        if is_recorded {
            return Ok(all.pop().map(|found| Erasure { by: found.user, time: time(found.time) }));
        }

        let Some(ledger) = permitted(optional(Ledger::open(fs, path).await))?.flatten() else { return Ok(None) };
        ledger.erasure(version).await
    }
}

impl Releases {
    /// What [`Releases::erase`] would do or, for a version that is gone, what still holds it. For governors.
    pub async fn plan_erase(&self, path: &str, version: u64) -> Result<ErasePlan> {
        let mut target = Box::pin(self.target(path, version)).await?;
        let tree = Box::pin(target.tree()).await?;
        let manifest = target.manifest(&tree).await?;
        let mut plan = Box::pin(target.plan(&tree, manifest.as_ref())).await?;
        if let Some(found) = &tree.found {
            Box::pin(target.ledger.erase_run_copies(&found.trace, None, &mut plan)).await?;
        }
        Ok(plan)
    }

    /// The erased versions whose directories a snapshot, a clone or a rollback has kept. Other calls leave them out.
    pub async fn erased_versions(&self, path: &str) -> Result<Vec<u64>> {
        Ok(self.ledger(path).await?.erased().await?.into_iter().collect())
    }

    /// Removes a version, its aliases and its files, although releases depend on it. Their lineage then says who erased
    /// it. For governors. If it fails or is interrupted, it can be called again. Copies may stay readable unless
    /// [`ErasePlan::incomplete`] is empty.
    ///
    /// It waits up to ten seconds, until no client can open the files from its cache of a snapshot.
    pub async fn erase(&self, path: &str, version: u64, reason: &str) -> Result<ErasePlan> {
        self.erase_with(path, version, reason, false, |_| {}).await
    }

    /// As [`Releases::erase`], and calls `on_wait` before it waits. With `skips_unreadable`, a lost manifest is only
    /// reported.
    pub async fn erase_with(
        &self,
        path: &str,
        version: u64,
        reason: &str,
        skips_unreadable: bool,
        on_wait: impl Fn(Duration),
    ) -> Result<ErasePlan> {
        let mut target = Target { skips_unreadable, ..Box::pin(self.target(path, version)).await? };
        let mut erasure = weft_client::releases::Erasure::default();
        erasure.path = target.ledger.path.clone();
        erasure.version = version;

        let (plan, volumes) = match Box::pin(self.remove_erased(&mut target, &mut erasure, reason)).await {
            Ok(removed) => removed,
            Err(error @ Error::NotFound(_)) => return Err(error),
            Err(error) => return Err(Box::pin(target.leave_withheld(&erasure, reason, error)).await),
        };

        for volume in volumes {
            let left = Box::pin(volume.snapshot_caches_expire_in(self.fs.cred())).await.at(path)?;
            if !left.is_zero() {
                on_wait(left);
                tokio::time::sleep(left).await;
            }
        }
        Ok(plan)
    }

    /// Fills in the digest. Also returns the volumes in whose spaces files may have become unreadable.
    async fn remove_erased(
        &self,
        target: &mut Target,
        erasure: &mut weft_client::releases::Erasure,
        reason: &str,
    ) -> Result<(ErasePlan, Vec<Volume>)> {
        let version = erasure.version;
        let tree = Box::pin(target.tree()).await?;
        let Target { ledger, at, .. } = &*target;
        let path = &ledger.path;
        let cred = self.fs.cred();
        if tree.found.is_none() && tree.attr.is_none() && Erasure::find(&self.fs, path, version, None).await?.is_none()
        {
            let remedy = "--dry-run lists what still holds its bytes; to erase it, run `weft cluster upgrade` first";
            return Err(Error::NotFound(format!("{path}@{version} has been retired: {remedy}")));
        }

        erasure.digest = tree.found.as_ref().map(|found| found.digest.clone()).unwrap_or_default();
        let manifest = target.manifest(&tree).await?;
        if let Some(manifest) = &manifest {
            erasure.digest.clone_from(&manifest.info.digest);
        }
        let described = match target.reads_manifest(&tree) {
            true => legible(Info::read_with_provenance(&self.fs, &join(path, version)).await)?,
            false => None,
        };
        let mut plan = Box::pin(target.plan(&tree, manifest.as_ref())).await?;

        let mut volumes = Vec::new();
        if let Some(FoundVersion { trace, .. }) = &tree.found {
            // The version is unreadable while its run is searched.
            if !trace.sources.is_empty() || tree.is_deleted() {
                Box::pin(ledger.volume.withhold_version(cred, at, erasure, reason)).await.at(path)?;
            }
            volumes = Box::pin(ledger.erase_run_copies(trace, Some(reason), &mut plan)).await?;
            volumes.push(ledger.volume.clone());
        }
        if !tree.is_deleted() {
            ledger.volume.erase_version(cred, ledger.ino, erasure, reason).await.at(path)?;
        }

        if tree.found.is_some() {
            for left in &plan.incomplete {
                Box::pin(ledger.volume.note_incomplete_erasure(cred, at, left.clone())).await.at(path)?;
            }
        }

        if target.skips_unreadable {
            plan.warnings.push("pins of its inputs may stay: `weft snapshot delete --force` removes one".into());
        }

        let is_deleted = tree.is_deleted();
        if let Some(((info, provenance), attr)) = described.zip(tree.attr) {
            plan.warnings.extend(ledger.release_pins(&attr, &info, &provenance).await?);
        } else if let Some(birth) = tree.found.as_ref().and_then(|found| found.trace.tree) {
            plan.warnings.extend(Box::pin(pins::end_everywhere(&self.fs, birth)).await?);
        }
        if !is_deleted && let Err(error) = ledger.sweep_annotations().await {
            plan.warnings.push(format!("annotations of the version stay until the path's next retire: {error}"));
        }

        // An entry may describe the erased version, so it must not stay as it is.
        let catalog = Catalog::new(self.fs.clone());
        if !is_deleted && !catalog.refresh(path).await.is_empty() && optional(catalog.remove(path).await)?.is_some() {
            plan.warnings.push(format!("{path} was taken out of the catalog: `weft catalog add` lists it again"));
        }
        if tree.found.is_some() {
            plan.warnings.extend(Box::pin(catalog.refresh_copies(&ledger.volume, ledger.ino, version)).await?);
        }
        Ok((plan, volumes))
    }

    /// A governor may be unable to read which kind it holds.
    pub(super) async fn ledger_to_govern(&self, path: &str) -> Result<Ledger> {
        if let Some(ledger) = permitted(self.ledger(path).await)? {
            return Ok(ledger);
        }

        let path = path::canonicalize(&self.fs, &path::normalize(path)?).await?;
        let dir = self.fs.locate(&path).await?;
        let created = dir.found.btime;
        Ok(Ledger { fs: self.fs.clone(), path, volume: dir.volume, ino: dir.found.ino, kind: self.kind, created })
    }

    async fn target(&self, path: &str, version: u64) -> Result<Target> {
        let mut target = match permitted(optional(self.ledger_to_govern(path).await))?.flatten() {
            Some(ledger) => {
                let at = VersionPath::new(ledger.ino, version);
                Target { is_open: ledger.volume.is_live(), ledger, at, skips_unreadable: false }
            }
            None => self.target_from_above(path, version).await?,
        };

        let ledger = &mut target.ledger;
        let caller = self.fs.client().governance().await?.caller;
        if caller.is_some_and(|caller| !governs(&caller, ledger.volume.info().tenant)) {
            let why = "only the roles admin and governance erase a version, each in its own tenant".into();
            return Err(weft_client::Error::from(Refusal::NotTrusted { why }).into());
        }
        if ledger.volume.is_snapshot_dir() {
            return Err(Error::NotFound(format!("nothing is published at {path}")));
        }
        if !ledger.volume.is_live() {
            target.at.epoch = Some(ledger.volume.epoch());
            ledger.volume = self.fs.client().volume_by_id(ledger.volume.id()).await?;
        }
        Ok(target)
    }

    /// For a path that is deleted, or closed to the governor. The leader follows the rest of it.
    async fn target_from_above(&self, path: &str, version: u64) -> Result<Target> {
        let given = path::normalize(path)?;
        let mut above = given.as_str();
        while !above.is_empty() && permitted(optional(self.fs.metadata(above).await))?.flatten().is_none() {
            above = path::split(above).0;
        }

        let dir = self.fs.locate(join(above, "")).await?;
        let mut at = VersionPath::new(dir.found.ino, version);
        at.below = given[above.len()..].to_string();

        let top = path::canonicalize(&self.fs, &join(above, "")).await?;
        let path = format!("{}{}", top.trim_end_matches('/'), at.below);
        let created = dir.found.btime;
        let ledger = Ledger { fs: self.fs.clone(), path, volume: dir.volume, ino: at.dir, kind: self.kind, created };
        Ok(Target { ledger, at, is_open: false, skips_unreadable: false })
    }
}

/// The version that a governor has named.
struct Target {
    ledger: Ledger,
    at: VersionPath,
    /// Whether the path leads to a ledger of the live volume. If not, only [`Target::tree`] finds the ledger's inode.
    is_open: bool,
    skips_unreadable: bool,
}

/// The directory of a version.
struct Tree {
    version: u64,
    ino: Ino,
    /// `None` once it is gone from this volume.
    attr: Option<Attr>,
    /// `None` below feature level 12.
    found: Option<FoundVersion>,
}

impl Tree {
    fn is_deleted(&self) -> bool {
        self.found.as_ref().is_some_and(|found| found.is_deleted)
    }

    fn born(&self) -> Option<Timestamp> {
        let traced = self.found.as_ref().and_then(|found| found.trace.tree);
        self.attr.as_ref().map(|attr| attr.btime).or(traced.map(|tree| tree.time))
    }
}

impl Target {
    /// Makes the version of a failed erasure unreadable. Returns the error to report, which says so if that worked.
    async fn leave_withheld(&self, erasure: &weft_client::releases::Erasure, reason: &str, cause: Error) -> Error {
        let Ledger { fs, volume, path, .. } = &self.ledger;
        if volume.withhold_version(fs.cred(), &self.at, erasure, reason).await.is_err() {
            return cause;
        }
        if let Err(error) = volume.note_incomplete_erasure(fs.cred(), &self.at, cause.to_string()).await {
            tracing::warn!(%error, "the audit trail does not show that the erasure is incomplete");
        }

        Error::Conflict(format!(
            "{path}@{} is unreadable, but its erasure is incomplete, and files in its run may remain. Erase it again \
             once this is resolved, or with --skip-unreadable if a manifest is lost for good: {cause}",
            erasure.version
        ))
    }

    async fn tree(&mut self) -> Result<Tree> {
        let Ledger { fs, volume, path, .. } = &self.ledger;
        let version = self.at.version;
        let found = Box::pin(volume.find_version(fs.cred(), &self.at, self.skips_unreadable)).await;
        let Some(found) = optional(found.at(path))? else {
            let unknown = if self.is_open { "" } else { ", or you may not reach its volume" };
            return Err(Error::NotFound(format!("{path} has no version {version}{unknown}")));
        };

        match &found {
            Some(found) => self.ledger.ino = found.ledger,
            None if self.is_open => {}
            None => {
                let remedy = "erasing there needs `weft cluster upgrade`";
                return Err(Error::NotFound(format!("{path} is absent, closed to you or in a snapshot: {remedy}")));
            }
        }
        self.ledger.tree(version, found).await
    }

    /// The path of a deleted ledger may lead to another one.
    fn reads_manifest(&self, tree: &Tree) -> bool {
        !tree.is_deleted() && !self.skips_unreadable
    }

    async fn manifest(&self, tree: &Tree) -> Result<Option<Manifest>> {
        if !self.reads_manifest(tree) {
            return Ok(None);
        }
        legible(Manifest::read(&self.ledger.fs, &join(&self.ledger.path, tree.version)).await)
    }

    async fn plan(&self, tree: &Tree, manifest: Option<&Manifest>) -> Result<ErasePlan> {
        let mut plan = ErasePlan { path: self.ledger.path.clone(), version: tree.version, ..ErasePlan::default() };
        match self.ledger.plan_erase(tree, manifest, &mut plan).await {
            // It reads the manifests of other releases.
            Err(error) if self.skips_unreadable => plan.warnings.push(format!("the lists are partial: {error}")),
            listed => listed?,
        }

        for name in Box::pin(self.ledger.fs.client().read_only_copies()).await?.sites {
            let remedy = "`weft site standby --from SITE --wait` there makes sure of that";
            plan.warnings.push(format!("site {name} may serve the version until it has caught up: {remedy}"));
            plan.holders.push(Holder { kind: HolderKind::Standby, name });
        }

        let Some(found) = &tree.found else {
            let remedy = "run `weft cluster upgrade`, and erase it again";
            plan.leave(format!("its copies in snapshots, clones and runs stay readable: {remedy}"));
            return Ok(plan);
        };
        plan.is_lasting = true;
        if found.trace.tree.is_none() {
            let why = "it was removed below feature level 12 or at another site";
            plan.leave(format!("{why}: any copies in its run, in mirrors and in backups stay readable"));
        }
        if found.has_namesakes {
            let remedy = "erase that by its path in a snapshot, if one has it";
            plan.warnings.push(format!("a deleted release had the same path and number, and is not erased: {remedy}"));
        }
        Ok(plan)
    }
}

impl Ledger {
    async fn tree(&self, version: u64, found: Option<FoundVersion>) -> Result<Tree> {
        if let Some(FoundVersion { trace, is_deleted, .. }) = &found {
            let attr = if *is_deleted { None } else { permitted(optional(self.version_dir(version).await))?.flatten() };
            // No directory has the number 0.
            let ino = trace.tree.map_or(Ino(0), |tree| tree.ino);
            return Ok(Tree { version, ino, attr, found });
        }

        let trash = join(&join(&self.path, STAGING), format!("trash-erased-{version}"));
        let attr = match optional(self.version_dir(version).await)? {
            None => permitted(optional(self.fs.metadata(trash).await))?.flatten(),
            attr => attr,
        };
        if let Some(attr) = attr {
            return Ok(Tree { version, ino: attr.ino, attr: Some(attr), found });
        }

        let last = permitted(self.last_record_of(version).await)?.flatten();
        let ino = last.and_then(|(_, record)| record.removed_directory());
        let ino = ino.ok_or_else(|| Error::NotFound(format!("{} has no version {version}", self.path)))?;
        Ok(Tree { version, ino: Ino(ino), attr: None, found })
    }

    async fn plan_erase(&self, tree: &Tree, manifest: Option<&Manifest>, plan: &mut ErasePlan) -> Result<()> {
        let mut descendants = Vec::new();
        if !tree.is_deleted() {
            plan.aliases = permitted(self.names().await)?.unwrap_or_default().aliases_of(tree.version);
            descendants = self.find_descendants(tree, manifest, plan).await?;
        }

        let relatives = self.volume.relatives().await.at(&self.path)?;
        for volume in [self.volume.clone()].into_iter().chain(relatives) {
            match permitted(self.holders_in(&volume, tree, &mut plan.warnings).await)? {
                Some(holders) => plan.holders.extend(holders),
                None => plan.warnings.push(format!("you may not examine volume {}", volume.info().name)),
            }
        }

        let pinned: Vec<&str> =
            plan.holders.iter().filter(|each| each.kind == HolderKind::Pin).map(|each| each.name.as_str()).collect();
        match Box::pin(pins::name_keepers(&self.fs, &pinned)).await {
            Ok(lines) => plan.warnings.extend(lines),
            Err(error) => plan.warnings.push(format!("the releases that keep its pins are not named: {error}")),
        }

        // A deleted volume cannot be examined.
        let volumes = self.fs.client().volumes().await?;
        for kept in volumes.iter().filter(|other| other.space == self.volume.info().space && other.is_retained()) {
            let remedy = format!("`weft volume delete {} --now` removes it", kept.id);
            plan.warnings.push(format!("the deleted volume {} is still kept, and may have it: {remedy}", kept.name));
        }

        match manifest {
            Some(manifest) => {
                plan.holders.extend(self.holders_by_content(manifest, descendants, &mut plan.warnings).await?)
            }
            None => {
                let unknown = "its aliases and its inputs are not listed, nor perhaps all versions with its files";
                plan.warnings.push(format!("the version is damaged or gone, or you may not read it: {unknown}"));
            }
        }
        Ok(())
    }

    /// Breadth first.
    async fn find_descendants(
        &self,
        tree: &Tree,
        manifest: Option<&Manifest>,
        plan: &mut ErasePlan,
    ) -> Result<Vec<Dependent>> {
        let born = tree.born();
        let digest = manifest.map(|manifest| manifest.info.digest.clone());
        let wanted = Wanted { ledger: self, version: tree.version, dir: tree.ino, born, digest };
        let mut found = resolve::dependents(&wanted, Staging::Skip).await?;
        let mut known: BTreeSet<Dependent> = found.iter().cloned().collect();

        let mut next = 0;
        while let Some(dependent) = found.get(next).cloned() {
            next += 1;
            if dependent.state != State::Published {
                plan.warnings.push(format!("what was made from {dependent} is not listed"));
                continue;
            }

            let further = async { Ledger::open(&self.fs, &dependent.path).await?.dependents(dependent.version).await };
            let Some(further) = permitted(optional(further.await))? else {
                plan.warnings.push(format!("you may not read {dependent}: what was made from it is not listed"));
                continue;
            };
            found.extend(further.into_iter().flatten().filter(|each| known.insert(each.clone())));
        }

        plan.affected = found.iter().map(Dependent::to_string).collect();
        Ok(found)
    }

    async fn holders_in(&self, volume: &Volume, tree: &Tree, warnings: &mut Vec<String>) -> Result<Vec<Holder>> {
        let cred = self.fs.cred();
        let name = &volume.info().name;
        // A clone numbers its versions and its inodes by itself.
        let is_it = |found: &Attr| {
            found.ino == tree.ino && tree.born().map_or(tree.found.is_none(), |born| born == found.btime)
        };
        let traced = tree.found.as_ref().and_then(|found| found.trace.tree);
        let has_tree = async |volume: &Volume| match volume
            .lookup(cred, self.ino, path::name(&tree.version.to_string())?)
            .await
            .at(name)
        {
            Err(error) if error.is_gone() || matches!(error.refusal(), Some(Refusal::NotDirectory { .. })) => Ok(false),
            // The ledger's mode may deny the lookup.
            Err(error) if error.refusal() == Some(&Refusal::Denied) => match traced {
                Some(birth) => identity::has(&self.fs, volume, birth).await,
                None => Err(error),
            },
            found => Result::<_>::Ok(matches!(found?, Found::Inode(attr) if is_it(&attr))),
        };

        let mut holders = Vec::new();
        let is_live = has_tree(volume).await?;
        if is_live && volume.id() != self.volume.id() {
            holders.push(Holder { kind: HolderKind::Clone, name: name.clone() });
        }

        for snapshot in volume.snapshots(cred).await.at(name)? {
            if snapshot.was_taken_in(volume.info()) && has_tree(&volume.at(&snapshot)).await? {
                let kind = if snapshot.is_pin() { HolderKind::Pin } else { HolderKind::Snapshot };
                let name = format!("{name}@{}", snapshot.name);
                if snapshot.protected && !snapshot.is_pin() {
                    warnings.push(format!("releases whose input is a path in snapshot {name} are not listed"));
                }
                holders.push(Holder { kind, name });
            }
        }

        if is_live || !holders.is_empty() {
            for mirror in volume.mirror_state(cred).await.at(name)?.followers {
                holders
                    .push(Holder { kind: HolderKind::Mirror, name: format!("{}:{}", mirror.site_name, mirror.volume) });
            }
        }
        Ok(holders)
    }

    async fn holders_by_content(
        &self,
        erased: &Manifest,
        descendants: Vec<Dependent>,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<Holder>> {
        let sums = |manifest: &Manifest| -> BTreeSet<String> {
            let of_file = |content: &Content| match content {
                Content::File { size: 1.., sha256, .. } => Some(sha256.clone()),
                _ => None,
            };
            manifest.files.iter().filter_map(|entry| of_file(&entry.content)).collect()
        };

        let own = sums(erased);
        let mut holders = Vec::new();
        for version in self.versions().await?.into_iter().filter(|other| *other != erased.info.version) {
            let other = permitted(optional(Manifest::read(&self.fs, &join(&self.path, version)).await))?;
            let Some(other) = other else {
                warnings.push(format!("you may not read {}@{version}, which may have the same files", self.path));
                continue;
            };
            if other.is_some_and(|other| !sums(&other).is_disjoint(&own)) {
                holders.push(Holder { kind: HolderKind::Version, name: format!("{}@{version}", self.path) });
            }
        }

        // MLflow promotes a version by copying it to another model.
        for Dependent { path, version, state } in descendants {
            if state != State::Published || path == self.path {
                continue;
            }
            let name = format!("{path}@{version}");
            match Manifest::read(&self.fs, &join(&path, version)).await {
                Ok(other) if sums(&other).is_disjoint(&own) => {}
                Ok(_) => holders.push(Holder { kind: HolderKind::Version, name }),
                Err(error) => warnings.push(format!("{name} may have the same files: {error}")),
            }
        }

        for input in &erased.info.inputs {
            let name = match input {
                Input::Release(id) => id.to_string(),
                Input::Snapshot { snapshot_path, .. } => snapshot_path.clone(),
            };
            holders.push(Holder { kind: HolderKind::Input, name });
        }
        Ok(holders)
    }
}

/// `None` for a manifest that is gone, denied or malformed: none of those may prevent an erasure.
fn legible<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(Error::Corrupt(_)) => Ok(None),
        read => Ok(permitted(optional(read))?.flatten()),
    }
}

/// `None` if this user is denied.
pub(super) fn permitted<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.refusal() == Some(&Refusal::Denied) => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_erasure_that_does_not_last_fails_if_a_snapshot_has_the_version() {
        let mut plan = ErasePlan::default();
        plan.leave("its copies stay readable".into());
        plan.holders.push(Holder { kind: HolderKind::Input, name: "/raw@1".into() });
        assert!(!plan.has_failed());

        plan.holders.push(Holder { kind: HolderKind::Snapshot, name: "v@night".into() });
        assert!(plan.has_failed());

        plan.is_lasting = true;
        plan.incomplete.clear();
        assert!(!plan.has_failed());
    }
}
