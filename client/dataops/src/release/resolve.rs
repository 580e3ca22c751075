//! Follows each hint of a version to its dependents.
//!
//! An identity leads to every volume of its space, whatever their paths are. A path alone, as earlier clients have
//! registered it, leads to every ledger that may have had it.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use weft_client::fs::Fs;
use weft_client::governance::TenantId;
use weft_client::{Flags, Ino, Refusal, Volume};
use weft_core::governance::hints::{Birth, Hint, HintKind, ReleaseIdentity};

use super::dependents::{Dependent, Hints, State};
use super::erase::permitted;
use super::former::FormerLedgers;
use super::identity;
use super::ledger::{DEPENDENTS, Ledger};
use super::register::link_name;
use super::wanted::{Use, Wanted};
use super::whereabouts::Volumes;
use crate::error::{At, Error, Result, optional, visible};
use crate::locate::{DirId, Location, locate};
use crate::path::join;

/// What a user is told in place of a path in a tenant that it does not see.
const HIDDEN_PATH: &str = "/(another tenant)";

/// What to do about dependents that have registered, but are not committed yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Staging {
    /// Wait until each is committed or abandoned, as `retire` must.
    Await,
    Skip,
}

/// In order of their paths. A release that clones have too is there once for each volume.
pub(super) fn dependents<'a>(wanted: &'a Wanted<'a>, staging: Staging) -> BoxFuture<'a, Result<Vec<Dependent>>> {
    Box::pin(async move {
        let fs = &wanted.ledger.fs;
        let hints = wanted.ledger.hints(wanted.version, wanted.dir).await?;
        if hints.all.is_empty() {
            return Ok(Vec::new());
        }

        let volumes = Volumes::fetch(fs).await?;
        let mut resolver = Resolver {
            fs,
            wanted,
            hints: &hints,
            staging,
            volumes,
            has_newest_map: false,
            mirrored: BTreeMap::new(),
            former: BTreeMap::new(),
            found: BTreeSet::new(),
        };
        let site = fs.client().cluster_map().site;

        let mut hidden = BTreeSet::new();
        for hint in &hints.all {
            // The index outlasts a failover, which changes the cluster's id.
            let is_local =
                |identity: &ReleaseIdentity| identity.site == site || hints.indexed.contains(&hint.to_string());
            let tenant = match &hint.kind {
                HintKind::Identity(identity) if !is_local(identity) => {
                    resolver.follow_foreign(hint, identity).await?;
                    continue;
                }
                HintKind::Identity(identity) => identity.tenant,
                HintKind::Tenant(tenant) => *tenant,
                HintKind::Path | HintKind::Companion | HintKind::Subscribed(_) | HintKind::Remote(_) => continue,
            };

            if !resolver.sees(tenant).await? {
                hidden.insert(hint.release());
                let why = "only a user who sees that tenant can tell whether it exists".into();
                let dependent = Dependent::of(hint, State::Unresolved { why });
                resolver.found.insert(Dependent { path: HIDDEN_PATH.into(), ..dependent });
            } else if let HintKind::Identity(identity) = &hint.kind {
                resolver.follow_local(hint, identity).await?;
            }
        }

        let unidentified = hints.unidentified();
        for hint in &hints.all {
            match &hint.kind {
                HintKind::Path if hidden.contains(&hint.release()) => {}
                HintKind::Path if unidentified.contains(&hint.release()) => resolver.follow_path(hint).await?,
                HintKind::Path => resolver.check_path(hint).await?,
                HintKind::Companion if !hidden.contains(&hint.release()) => resolver.check_companion(hint).await?,
                _ => {}
            }
        }

        resolver.add_other_sites(&hints.all).await?;
        Ok(resolver.found.into_iter().collect())
    })
}

struct Resolver<'a> {
    fs: &'a Fs,
    wanted: &'a Wanted<'a>,
    hints: &'a Hints,
    staging: Staging,
    volumes: Volumes,
    /// Whether `volumes` is known to lack no new volume.
    has_newest_map: bool,
    /// The volumes that have each ledger of another site.
    mirrored: BTreeMap<Birth, Vec<Volume>>,
    /// By path.
    former: BTreeMap<String, FormerLedgers>,
    found: BTreeSet<Dependent>,
}

/// Where a tree is in one volume.
enum Stage {
    Absent,
    Publishing,
    Committed,
}

impl Resolver<'_> {
    /// The volumes of a tenant that this user does not see look purged.
    async fn sees(&self, tenant: TenantId) -> Result<bool> {
        if tenant.0 == 0 || self.volumes.all.iter().any(|volume| volume.tenant == tenant) {
            return Ok(true);
        }
        Ok(self.fs.client().governance().await?.caller.is_none_or(|caller| caller.sees(tenant)))
    }

    async fn follow_local(&mut self, hint: &Hint, identity: &ReleaseIdentity) -> Result<()> {
        // The node that served the map may not know a new volume yet.
        if !self.has_newest_map && self.volumes.all.last().is_none_or(|newest| newest.id < identity.volume) {
            self.fs.client().wait_for_same_map().await?;
            self.volumes = Volumes::fetch(self.fs).await?;
            self.has_newest_map = true;
        }

        // A link that the index lacks may have been mirrored away and back, with its release, into another space.
        let mut spaces = vec![identity.space];
        if !self.hints.indexed.contains(&hint.to_string()) {
            spaces.push(self.wanted.ledger.volume.info().space);
        }

        let volumes = self.volumes.of(&spaces).await?;
        if !self.follow_identity(hint, identity, &volumes).await?
            && let Some(deleted) = identity.deleted_holder(&self.volumes.all)
        {
            let remedy = format!("`weft volume delete {} --now` removes it", deleted.id);
            let why = format!("the deleted volume {} may have it; {remedy}", deleted.name);
            self.found.insert(Dependent::of(hint, State::Unresolved { why }));
        }
        Ok(())
    }

    /// For a link that a mirror has brought.
    async fn follow_foreign(&mut self, hint: &Hint, identity: &ReleaseIdentity) -> Result<()> {
        let volumes = match self.mirrored.get(&identity.ledger) {
            Some(volumes) => volumes.clone(),
            None => self.volumes.with_ledger(identity, Some(self.wanted.ledger.volume.info().space)).await?,
        };
        self.mirrored.insert(identity.ledger, volumes.clone());

        if volumes.is_empty() {
            let why = "it was published at another site, in a volume that was not found here".into();
            self.found.insert(Dependent::of(hint, State::Unresolved { why }));
        }
        self.follow_identity(hint, identity, &volumes).await.map(drop)
    }

    /// Returns whether any of the volumes has the release.
    async fn follow_identity(&mut self, hint: &Hint, identity: &ReleaseIdentity, volumes: &[Volume]) -> Result<bool> {
        let mut exists = false;
        for volume in volumes {
            match permitted(self.stage(volume, identity).await)?.unwrap_or(Stage::Committed) {
                Stage::Absent => continue,
                Stage::Publishing => _ = self.found.insert(Dependent::of(hint, State::Publishing)),
                Stage::Committed => {
                    if self.wanted.use_by(volume, identity.tree.ino).await?.counts() {
                        self.add(hint, volume, identity.ledger.ino).await?;
                    }
                }
            }
            exists = true;
        }
        Ok(exists)
    }

    /// A tree moves from staging to its ledger, so that is checked again after the wait.
    async fn stage(&self, volume: &Volume, identity: &ReleaseIdentity) -> Result<Stage> {
        if !identity::has(self.fs, volume, identity.tree).await? {
            return Ok(Stage::Absent);
        }
        if self.is_committed(volume, identity).await? {
            return Ok(Stage::Committed);
        }
        if self.staging == Staging::Await && self.wanted.is_pending(volume, identity.tree.ino).await? {
            return Ok(Stage::Publishing);
        }
        Ok(if self.is_committed(volume, identity).await? { Stage::Committed } else { Stage::Absent })
    }

    async fn is_committed(&self, volume: &Volume, identity: &ReleaseIdentity) -> Result<bool> {
        let tree = optional(volume.getattr(self.fs.cred(), identity.tree.ino).await.at(&volume.info().name))?;
        Ok(tree.is_some_and(|tree| tree.parent == identity.ledger.ino))
    }

    /// Adds the hinted version of a ledger, under the path that this has now.
    async fn add(&mut self, hint: &Hint, volume: &Volume, ledger: Ino) -> Result<()> {
        let at_path = visible(self.fs.locate(&hint.path).await.map_err(Error::from))?;
        let location = if at_path.is_some_and(|dir| dir.volume.is_same(volume) && dir.found.ino == ledger) {
            Location::At(hint.path.clone())
        } else {
            locate(self.fs, DirId::new(volume.id(), ledger)).await?
        };

        self.found.insert(match location {
            Location::At(path) => Dependent { path, ..Dependent::of(hint, State::Published) },
            _ => Dependent::of(hint, State::Pathless { volume: volume.info().name.clone() }),
        });
        Ok(())
    }

    /// A copy of the release may be at its path in another space, as after a restore.
    async fn check_companion(&mut self, hint: &Hint) -> Result<()> {
        let dependent = Dependent::of(hint, State::Published);
        if !self.found.contains(&dependent)
            && let Some(dir) = visible(self.fs.locate(&hint.path).await.map_err(Error::from))?
            && dir.found.flags().has(Flags::LEDGER)
            && self.wanted.use_by_version(&dir.volume, dir.found.ino, hint.version).await? == Use::ThisCopy
        {
            self.found.insert(dependent);
        }
        Ok(())
    }

    /// For a path that has an identity beside it. Other releases may have registered the same path and number.
    async fn check_path(&mut self, hint: &Hint) -> Result<()> {
        let unresolved = self.add_moved(hint).await?;
        self.found.extend(unresolved.map(|state| Dependent::of(hint, state)));
        Ok(())
    }

    /// Adds the dependents in the ledgers that may have had a hint's path. The hint is unresolved unless it could
    /// check them all: equal paths, numbers and times do not prove which ledger registered it.
    async fn add_moved(&mut self, hint: &Hint) -> Result<Option<State>> {
        if !self.former.contains_key(&hint.path) {
            let former = Box::pin(FormerLedgers::find(self.fs, &self.volumes.all, &hint.path)).await?;
            self.former.insert(hint.path.clone(), former);
        }

        let FormerLedgers { found, mut unchecked } = self.former[&hint.path].clone();
        for (volume, ledger) in found {
            match self.wanted.use_by_version(&volume, ledger, hint.version).await? {
                Use::ThisCopy => self.add(hint, &volume, ledger).await?,
                Use::Unreadable => unchecked.push(volume.info().clone()),
                Use::Gone | Use::Unrelated | Use::OtherCopy => {}
            }
        }

        if self.found.contains(&Dependent::of(hint, State::Published)) {
            return Ok(None);
        }
        for volume in unchecked {
            let name = &volume.name;
            let digest = self.wanted.digest.as_deref();
            let asked = self.fs.client().may_have_dependent(self.fs.cred(), &volume, &hint.path, hint.version, digest);
            if asked.await.at(name)? {
                let why = format!("it may have moved with volume {name}, which is deleted or closed to you");
                return Ok(Some(State::Unresolved { why }));
            }
        }
        Ok(None)
    }

    async fn follow_path(&mut self, hint: &Hint) -> Result<()> {
        let state = match self.follow_to_ledger(hint).await {
            Ok(state) => state,
            Err(error) if error.refusal() == Some(&Refusal::Denied) => Some(State::Published),
            Err(error) if error.is_absent() || matches!(error, Error::Corrupt(_)) => {
                let found = visible(self.fs.metadata(&hint.path).await.map_err(Error::from))?;
                // Ledgers do not nest, so a path inside a release is forged, unless its ledger has moved.
                if found.is_some_and(|found| found.flags().has(Flags::SEALED)) {
                    self.add_moved(hint).await?
                } else {
                    Some(State::Unresolved {
                        why: "nothing is published at that path now, and it may have moved".into(),
                    })
                }
            }
            Err(error) => return Err(error),
        };
        self.found.extend(state.map(|state| Dependent::of(hint, state)));
        Ok(())
    }

    /// Adds the copies that it finds. Returns what else the hint stands for.
    async fn follow_to_ledger(&mut self, hint: &Hint) -> Result<Option<State>> {
        let ledger = Ledger::open(self.fs, &hint.path).await?;
        if self.staging == Staging::Await && ledger.is_publishing(hint.version, self.wanted).await? {
            return Ok(Some(State::Publishing));
        }

        let space = ledger.volume.info().space;
        let mut is_found = false;
        let mut is_taken = false;
        for volume in self.volumes.of(&[space]).await? {
            let found = self.wanted.use_by_version(&volume, ledger.ino, hint.version).await?;
            if found.counts() {
                self.add(hint, &volume, ledger.ino).await?;
            }
            is_found |= found.counts() || found == Use::OtherCopy;
            is_taken |= found == Use::Unrelated && volume.id() == ledger.volume.id();
        }

        let unresolved = self.add_moved(hint).await?;
        if !self.found.contains(&Dependent::of(hint, State::Published)) && self.may_be_foreign(hint, &ledger).await? {
            return Ok(Some(State::Unresolved { why: "a mirror may have brought that path from another site".into() }));
        }
        if is_found {
            return Ok(unresolved);
        }

        // A ledger may have taken the path if it is younger than the hint, has never given out the number, or has
        // another release under it.
        if is_taken || self.hints.predates(hint, ledger.created) || hint.version > ledger.numbering().await?.last {
            return Ok(Some(State::Unresolved { why: "that path may hold other releases now".into() }));
        }
        Ok(unresolved)
    }

    /// Whether a mirror may have brought a hint, even one that has been deleted since. The ledger that has its path here
    /// then proves nothing.
    async fn may_be_foreign(&self, hint: &Hint, at_path: &Ledger) -> Result<bool> {
        if self.hints.indexed.contains(&hint.to_string()) {
            return Ok(false);
        }

        // A server adds a link only after the index. Without an index, a publisher adds one just before it commits.
        let link = join(&join(&self.wanted.ledger.path, DEPENDENTS), link_name(self.wanted.version, &hint.release()));
        let Some(link) = optional(self.fs.symlink_metadata(link).await)? else { return Ok(true) };
        let published = at_path.published_at(hint.version).await?;
        if published.is_some_and(|at| at.is_ahead_of(link.btime) || link.btime.is_ahead_of(at)) {
            return Ok(true);
        }

        for volume in self.volumes.of(&[self.wanted.ledger.volume.info().space]).await? {
            let state = permitted(volume.mirror_state(self.fs.cred()).await.at(&volume.info().name))?;
            if state.is_some_and(|state| state.target.is_some()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A mirror reports the releases at its site. One that a subscription shows here is named by that path instead.
    async fn add_other_sites(&mut self, hints: &[Hint]) -> Result<()> {
        let mut shown = BTreeSet::new();
        for hint in hints {
            let HintKind::Subscribed(top) = &hint.kind else { continue };
            for path in paths_at_site(top, &hint.path) {
                if let Some(dir) = visible(self.fs.locate(&path).await.map_err(Error::from))?
                    && dir.found.flags().has(Flags::LEDGER)
                    && self.wanted.use_by_version(&dir.volume, dir.found.ino, hint.version).await?.counts()
                {
                    self.found.insert(Dependent { path, ..Dependent::of(hint, State::Published) });
                    shown.insert((crate::path::split(top).1.to_string(), hint.release()));
                    break;
                }
            }
        }

        for hint in hints {
            if let HintKind::Remote(site) = &hint.kind
                && !shown.contains(&(site.clone(), hint.release()))
            {
                self.found.insert(Dependent::of(hint, State::Remote { site: site.clone() }));
            }
        }
        Ok(())
    }
}

/// What a path of the site that appears at `top` may be here: its volume is one of its directories, or the root volume.
fn paths_at_site(top: &str, path: &str) -> Vec<String> {
    let ends = path.match_indices('/').map(|(at, _)| format!("{top}{}", &path[at..]));
    ends.chain([format!("{top}/{}{path}", weft_client::site::ROOT_VOLUME)]).collect()
}
