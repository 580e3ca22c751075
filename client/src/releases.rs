//! What the cluster enforces for releases beyond their seals: protected aliases, proposals and erasure. They need
//! [`crate::FeatureLevel::RECOVERY`]. `weft_dataops` has the same by path.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_core::entry::Cred;
pub use weft_core::governance::erasures::Erasure;
use weft_core::governance::hints::{Birth, ReleaseIdentity};
use weft_core::governance::holds::PinId;
pub use weft_core::governance::proposals::{AliasMove, Proposal};
use weft_core::governance::protection::COMPARED_AT_ONCE;
pub use weft_core::governance::protection::Protection;
use weft_core::governance::{Expr, GovernAnswer, GovernAsk, Inspection, VolumeAsk};
use weft_core::ids::Ino;
use weft_core::name::Name;
pub use weft_core::namespace::comments::Comment;
pub use weft_core::namespace::snapshot::PinUsage;
use weft_core::namespace::snapshot::{Snapshot, parse_pin_name};
use weft_core::refusal::Refusal;

use crate::Flags;
use crate::client::Client;
use crate::error::Result;
use crate::governance::{is_too_new, unexpected};
use crate::volume::Volume;

/// What to do if a volume that is to be deleted or replaced holds releases, or their pinned inputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum HeldReleases {
    /// The servers refuse, with EBUSY. Those of Weft 0.2 do not check.
    #[default]
    Keep,
    /// Go ahead. The audit trail says that they were discarded.
    Discard,
}

/// What the pins of a volume hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pins {
    /// By uid.
    pub users: Vec<PinUsage>,
    /// Whether the count ran out of time, so that the bytes are lower bounds.
    pub is_partial: bool,
}

/// The name of the manifest in a version's directory.
pub const MANIFEST: &str = "weft-release.json";

/// Whether a directory is the top of a sealed tree that is not being removed.
pub(crate) fn is_version(dir: &crate::Attr) -> bool {
    let flags = dir.flags();
    flags.has(Flags::SEALED) && !flags.has(Flags::COUNTED) && !flags.has(Flags::DISCARDED)
}

impl Client {
    /// The proposals that the caller made, may decide or governs, oldest first. Each comes with whether the caller may
    /// decide it.
    pub async fn proposals(&self) -> Result<Vec<(Proposal, bool)>> {
        match self.ask(GovernAsk::Proposals).await {
            Ok(GovernAnswer::Proposals(all)) => Ok(all),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// The protected aliases in all volumes that the caller governs, each with the name of its volume.
    pub async fn governed_protections(&self) -> Result<Vec<(String, Protection)>> {
        let mut found = Vec::new();
        for volume in self.volumes().await? {
            match self.ask(GovernAsk::Protections { slot: volume.slot, path: None }).await {
                Ok(GovernAnswer::Protections(all)) => found.extend(all.into_iter().map(|it| (volume.name.clone(), it))),
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) || error.refusal() == Some(&Refusal::Denied) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// The erasures of a version of a path, oldest first. A path that was deleted and made again may have several.
    pub async fn erasures(&self, path: &str, version: u64) -> Result<Vec<Erasure>> {
        match self.ask(GovernAsk::Erasures { path: path.into(), version }).await {
            Ok(GovernAnswer::Erasures(all)) => Ok(all),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Whether a volume may have a release that was once `path@version`, and has an input with this digest. The volume
    /// may be deleted but kept, or closed to the caller. True if the cluster is too old to tell.
    ///
    /// # Errors
    /// The volume's group is unavailable.
    pub async fn may_have_dependent(
        &self,
        cred: &Cred,
        volume: &crate::site::Volume,
        path: &str,
        version: u64,
        digest: Option<&str>,
    ) -> Result<bool> {
        let ask = VolumeAsk::MayHaveDependent { path: path.into(), version, digest: digest.map(String::from) };
        match self.make_volume(volume).ask(cred, ask).await {
            Ok(GovernAnswer::MayHaveDependent(may)) => Ok(may),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(true),
            Err(error) => Err(error),
        }
    }
}

impl Volume {
    /// Lets only `approvers` move an alias in a directory of releases. `None` ends that.
    ///
    /// # Errors
    /// EACCES unless the caller governs the volume, is an approver already or, for a new protection, owns the
    /// directory.
    pub async fn protect_alias(&self, cred: &Cred, dir: Ino, alias: &str, approvers: Option<Expr>) -> Result<()> {
        self.ask(cred, VolumeAsk::Protect { dir, alias: alias.into(), approvers }).await.map(drop)
    }

    /// The protected aliases in a directory of releases.
    ///
    /// # Errors
    /// EACCES unless the caller may read the directory, or governs it.
    pub async fn protections(&self, cred: &Cred, dir: Ino) -> Result<Vec<Protection>> {
        match self.ask(cred, VolumeAsk::Protections(dir)).await {
            Ok(GovernAnswer::Protections(all)) => Ok(all),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Adds a comment to a version in a directory of releases. The servers set its author and time. Returns false, and
    /// does nothing, without TLS or below feature level 12.
    ///
    /// # Errors
    /// EACCES unless the caller may read the version; EROFS in a snapshot or a mirror; `TooLarge` beyond a limit.
    pub async fn add_comment(&self, cred: &Cred, ledger: Ino, version: u64, comment: Comment) -> Result<bool> {
        if !self.is_live() {
            return Err(Refusal::ReadOnly.into());
        }
        if !self.client.is_authenticated() {
            return Ok(false);
        }

        comment.check()?;
        match self.ask(cred, VolumeAsk::Comment { ledger, version, comment: Box::new(comment) }).await {
            Err(error) if is_too_new(&error) => Ok(false),
            added => added.map(|_| true),
        }
    }

    /// The comments that [`Volume::add_comment`] has added, oldest first.
    ///
    /// # Errors
    /// EACCES unless the caller may read the version; ENOENT if that is retired or erased.
    pub async fn comments(&self, cred: &Cred, ledger: Ino, version: u64) -> Result<Vec<Comment>> {
        if !self.client.is_authenticated() {
            return Ok(Vec::new());
        }

        let epoch = Some(self.epoch()).filter(|epoch| epoch.0 != 0);
        match self.ask(cred, VolumeAsk::Comments { epoch, ledger, version }).await {
            Ok(GovernAnswer::Comments(all)) => Ok(all),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// The protected aliases of this volume that lead to another version than in `former`, which it has replaced: the
    /// path of each in the volume, and its change in words. `None` if it has some, and they cannot be compared.
    ///
    /// # Errors
    /// EACCES unless the caller governs the volume.
    pub async fn moved_aliases(&self, former: Option<&Volume>) -> Result<Option<Vec<(String, String)>>> {
        let map = self.client.refresh_map().await?;
        let slot = map.volume(self.id()).map_or(self.info().slot, |volume| volume.slot);
        let protections = match self.client.ask(GovernAsk::Protections { slot, path: None }).await {
            Ok(GovernAnswer::Protections(all)) => all,
            Ok(_) => return Err(unexpected()),
            Err(error) if is_too_new(&error) => Vec::new(),
            Err(error) => return Err(error),
        };
        if protections.is_empty() {
            return Ok(Some(Vec::new()));
        }

        let Some(former) = former else { return Ok(None) };
        let mut moved = Vec::new();
        for page in protections.chunks(COMPARED_AT_ONCE) {
            let ask = VolumeAsk::MovedAliases { former: former.id(), protections: page.to_vec() };
            match self.ask(&Cred::root(), ask).await {
                Ok(GovernAnswer::MovedAliases(some)) => moved.extend(some),
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        Ok(Some(moved))
    }

    /// As [`Volume::inspect`], for up to 1,024 versions, each by its directory of releases and its number. Nodes before
    /// feature level 12 find none.
    pub async fn inspect_versions(&self, cred: &Cred, versions: &[(Ino, u64)]) -> Result<Vec<Option<Inspection>>> {
        match self.ask(cred, VolumeAsk::InspectVersions { user: None, versions: versions.to_vec() }).await {
            Ok(GovernAnswer::Inspections(all)) => Ok(all),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(vec![None; versions.len()]),
            Err(error) => Err(error),
        }
    }

    /// For each directory of releases, the version that its catalog entry should end with, or 0 for none. `None` where
    /// that is not known without a listing.
    ///
    /// # Errors
    /// No node replied within the deadline.
    pub async fn latest_listed(&self, cred: &Cred, dirs: &[Ino]) -> Result<Vec<Option<u64>>> {
        match self.ask(cred, VolumeAsk::LatestListed(dirs.to_vec())).await {
            Ok(GovernAnswer::LatestListed(all)) => Ok(all),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(vec![None; dirs.len()]),
            Err(error) => Err(error),
        }
    }

    /// The version and the id of each pending proposal in a directory of releases, also of those that
    /// [`Client::proposals`] does not show. `None` if the nodes are of an earlier release.
    ///
    /// # Errors
    /// As [`Volume::protections`].
    pub async fn proposed_versions(&self, cred: &Cred, dir: Ino) -> Result<Option<Vec<(u64, u64)>>> {
        match self.ask(cred, VolumeAsk::Proposed(dir)).await {
            Ok(GovernAnswer::Proposed(pending)) => Ok(Some(pending)),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes a version from a directory of releases, with its aliases and files, whatever depends on it. The caller
    /// sets the path, version and digest of `erasure`. Idempotent.
    ///
    /// # Errors
    /// EACCES unless the caller governs the volume.
    pub async fn erase_version(&self, cred: &Cred, dir: Ino, erasure: &Erasure, reason: &str) -> Result<()> {
        loop {
            match self.ask(cred, VolumeAsk::Erase { dir, erasure: erasure.clone(), reason: reason.into() }).await? {
                GovernAnswer::Erasing { more: true } => {}
                GovernAnswer::Erasing { more: false } => return Ok(()),
                _ => return Err(unexpected()),
            }
        }
    }
}

/// The protection of inputs. It needs [`crate::FeatureLevel::REFERENCES`].
impl Volume {
    /// Keeps the pin that `cred` took with this id for as long as a release exists. It does nothing in a cluster of a
    /// lower feature level.
    ///
    /// # Errors
    /// ENOENT without that pin; EBUSY if it is kept for another release.
    #[doc(hidden)]
    pub async fn hold_pin(&self, cred: &Cred, id: u64, holder: ReleaseIdentity) -> Result<()> {
        match self.ask(cred, VolumeAsk::HoldPin { id, holder }).await {
            Err(error) if is_too_new(&error) => Ok(()),
            held => held.map(drop),
        }
    }

    /// Protects a named snapshot for a release that has the inode `input` in it as an input. Returns false, and does
    /// nothing, in a cluster of a lower feature level.
    ///
    /// # Errors
    /// EACCES unless the caller may read the input, or owns or governs the volume; EROFS in a lazy mirror.
    #[doc(hidden)]
    pub async fn hold_snapshot(
        &self,
        cred: &Cred,
        snapshot: &Snapshot,
        input: Ino,
        holder: ReleaseIdentity,
    ) -> Result<bool> {
        match self.ask(cred, VolumeAsk::HoldSnapshot { epoch: snapshot.epoch, input, holder }).await {
            Err(error) if is_too_new(&error) => Ok(false),
            held => held.map(|_| true),
        }
    }

    /// Ends the holds of the release in the directory `tree`, in all volumes of this space, if that release is gone.
    ///
    /// # Errors
    /// The cluster is unavailable.
    #[doc(hidden)]
    pub async fn end_holds(&self, cred: &Cred, tree: Birth) -> Result<()> {
        match self.ask(cred, VolumeAsk::EndHolds(tree)).await {
            Err(error) if is_too_new(&error) => Ok(()),
            ended => ended.map(drop),
        }
    }

    /// Whether a snapshot that this volume took is protected for a release that may still exist. In a cluster of a
    /// lower feature level, that is known only of pins.
    ///
    /// # Errors
    /// EACCES unless the caller may list the volume's root.
    pub async fn keeps_inputs(&self, cred: &Cred, snapshot: &Snapshot) -> Result<bool> {
        if !snapshot.protected || self.client.predates_locators().await {
            return Ok(snapshot.is_pin());
        }

        match self.ask(cred, VolumeAsk::KeepsInputs(Some(snapshot.epoch))).await {
            Ok(GovernAnswer::KeepsInputs(keeps)) => Ok(keeps),
            Ok(_) => Err(unexpected()),
            Err(error) if is_too_new(&error) => Ok(snapshot.is_pin()),
            Err(error) => Err(error),
        }
    }

    /// As [`Volume::delete_snapshot`], but it also deletes a pin, whatever release needs it. That is audited.
    ///
    /// # Errors
    /// For a pin, as [`Volume::unpin`].
    pub async fn force_delete_snapshot(&self, cred: &Cred, name: Name) -> Result<()> {
        let is_protected = self.snapshot(cred, name.clone()).await?.protected;
        let Some((uid, id)) = parse_pin_name(&name).filter(|_| is_protected) else {
            return self.delete_snapshot(cred, name).await;
        };

        match self.ask(cred, VolumeAsk::DiscardPin(PinId { uid, id })).await {
            Err(error) if !is_too_new(&error) => Err(error),
            _ => self.unpin(cred, uid, id).await.map_err(|error| self.client.with_clone_name(error)),
        }
    }

    /// What each user's pins hold. The cost follows the changes since the oldest pin, and the count stops after
    /// `limit`. `None` if the nodes are of an earlier release.
    ///
    /// # Errors
    /// EACCES unless the caller may list the volume's root.
    pub async fn pins(&self, cred: &Cred, limit: Duration) -> Result<Option<Pins>> {
        let mut pins = Pins::default();
        // Nodes of Weft 0.1 have none, and do not know the call.
        let mut snapshots = self.snapshots(cred).await?;
        snapshots.retain(|snapshot| snapshot.protected);
        if snapshots.is_empty() || !snapshots.iter().any(Snapshot::is_pin) && self.client.predates_locators().await {
            return Ok(Some(pins));
        }

        let deadline = Instant::now() + limit;
        let mut start = Bytes::new();
        loop {
            let (users, next) = match self.ask(cred, VolumeAsk::PinUsage(start)).await {
                Ok(GovernAnswer::PinUsage { users, next }) => (users, next),
                Ok(_) => return Err(unexpected()),
                Err(error) if is_too_new(&error) => return Ok(None),
                Err(error) => return Err(error),
            };

            for earlier in std::mem::replace(&mut pins.users, users) {
                if let Some(user) = pins.users.iter_mut().find(|user| user.uid == earlier.uid) {
                    user.held_bytes += earlier.held_bytes;
                }
            }
            pins.is_partial = !next.is_empty();
            if next.is_empty() || Instant::now() >= deadline {
                return Ok(Some(pins));
            }
            start = next;
        }
    }

    /// In a mirror: has its source keep the version in a directory, for the releases that [`Volume::add_dependent`] has
    /// noted. The mirror does so by itself within seconds, and this tells whether it has succeeded.
    ///
    /// # Errors
    /// EBUSY says why the source does not keep it. Also fails in a cluster of a lower feature level.
    pub async fn register_at_source(&self, cred: &Cred, dir: Ino) -> Result<()> {
        self.ask(cred, VolumeAsk::RegisterAtSource(dir)).await.map(drop)
    }

    /// In a mirror that is stalled because its source lacks inputs of this site's releases: lets it drop those
    /// versions. This is audited. Superuser only.
    ///
    /// # Errors
    /// EPERM for other users. Also fails below feature level 12.
    pub async fn discard_missing_inputs(&self) -> Result<()> {
        self.ask(&Cred::root(), VolumeAsk::DiscardInputs).await.map(drop)
    }
}
