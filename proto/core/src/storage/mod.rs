//! Data that is not on the cluster's own disks: in a *tier*, which is an object store, or at the source of a *lazy
//! mirror*.
//!
//! The system group holds the [`Directory`] of these places. A space's group holds a [`locator`] for each chunk that is
//! in one. See `docs/internals/locators.md`.

pub mod cold;
mod enrolment;
pub mod junctions;
mod lazy;
pub mod listings;
pub mod locator;
pub mod losses;
mod message;
mod removed;
pub mod subscriptions;
mod succession;
mod tiers;
pub mod tracking;
pub mod unneeded;

pub use self::enrolment::Invitation;
pub use self::lazy::{DEFAULT_DIRECTORY, LazyMirror, Subscription};
pub(crate) use self::lazy::{owner_of_policy, refuse as refuse_lazy};
pub use self::message::{
    Checked, FailedAttempt, Fault, LazyStatus, StorageAsk, StorageReply, StorageUsage, SubscriptionStatus,
};
pub use self::removed::was_removed;
pub use self::tiers::{Tier, TierId, TierRule};
use bytes::Bytes;

use crate::ids::{SiteId, SpaceId, VolumeId};
use crate::keys;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::peers::PeerSite;
use crate::site::records::{self, SiteHead};
use crate::site::{SiteOutcome, Volume};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};

/// The places outside the cluster, and what is to go there. Every node has a copy. A change raises the version of the
/// cluster map, which cannot hold it, unless a standby takes the change over from its source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Directory {
    /// The version of the cluster map when it was read.
    pub version: u64,
    /// All tiers, including deleted ones.
    pub tiers: Vec<Tier>,
    /// In the order of their spaces.
    pub rules: Vec<TierRule>,
    /// In the order of their volumes.
    pub lazy_mirrors: Vec<LazyMirror>,
    /// The sites whose volumes appear here.
    pub subscriptions: Vec<Subscription>,
    /// The name of the top-level directory in which they do.
    pub sites_directory: Option<String>,
    /// The tokens with which sites may enrol.
    pub invitations: Vec<Invitation>,
}

impl Directory {
    /// Reads it from the system group.
    ///
    /// # Errors
    /// The store failed.
    pub fn read(view: &dyn View) -> Result<Directory, ViewError> {
        let subscriptions: Vec<Subscription> = records::table(view, &keys::site_subscription(SiteId(0)))?;
        let mut sites_directory = records::get(view, &keys::site_directory_name())?;
        // A former source keeps its subscriptions, but takes the name from its successor, which may have none.
        if sites_directory.is_none() && !subscriptions.is_empty() && view.get(&keys::site_lineage())?.is_some() {
            sites_directory = Some(DEFAULT_DIRECTORY.into());
        }

        Ok(Directory {
            version: records::map_version(view)?,
            tiers: records::table(view, &keys::site_tier(TierId(0)))?,
            rules: records::table(view, &keys::site_tier_rule(SpaceId(0)))?,
            lazy_mirrors: records::table(view, &keys::site_lazy(VolumeId(0)))?,
            subscriptions,
            sites_directory,
            invitations: records::table(view, &keys::site_invitation(0))?,
        })
    }

    /// A tier, even if it is deleted.
    pub fn tier(&self, id: TierId) -> Option<&Tier> {
        self.tiers.iter().find(|tier| tier.id == id)
    }

    /// The tiers that are not deleted.
    pub fn live_tiers(&self) -> impl Iterator<Item = &Tier> {
        self.tiers.iter().filter(|tier| !tier.is_deleted)
    }

    /// The budget of a [pool](locator::Location::pool).
    pub fn cache_bytes(&self, pool: u64) -> u64 {
        let of_tier = self.live_tiers().find(|tier| tier.id.0 == pool).map(|tier| tier.cache_bytes);
        of_tier.or_else(|| self.lazy_mirror(VolumeId(pool)).map(|mirror| mirror.cache_bytes)).unwrap_or(0)
    }

    /// The settings of a volume, if it is a lazy mirror.
    pub fn lazy_mirror(&self, volume: VolumeId) -> Option<&LazyMirror> {
        self.lazy_mirrors.binary_search_by_key(&volume, |mirror| mirror.volume).ok().map(|at| &self.lazy_mirrors[at])
    }

    /// The subscription to a site.
    pub fn subscription(&self, site: SiteId) -> Option<&Subscription> {
        self.subscriptions.iter().find(|subscription| subscription.site == site)
    }

    /// The rule of a space.
    pub fn rule(&self, space: SpaceId) -> Option<TierRule> {
        self.rules.binary_search_by_key(&space, |rule| rule.space).ok().map(|at| self.rules[at])
    }
}

/// A change of the [`Directory`]. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StorageCommand {
    /// Adds a tier, or replaces the one with its id.
    PutTier(Tier),
    /// Frees a tier's name. Its record stays, because a leader with an old directory may still commit a locator to it.
    DeleteTier { tier: TierId },
    /// Moves the cold chunks of a volume's space to a tier.
    SetRule { volume: VolumeId, tier: TierId, after_s: u32 },
    /// Brings the chunks of a volume's space back.
    ClearRule { volume: VolumeId },
    /// Creates a volume that is a lazy mirror for all its life. `token` makes that idempotent.
    CreateLazy { name: String, replication: u8, token: u64, mirror: LazyMirror },
    /// Adds paths to those that a lazy mirror keeps, and removes others.
    Keep { volume: VolumeId, add: Vec<String>, remove: Vec<String> },
    /// Changes the budget of a lazy mirror's cache.
    SetCache { volume: VolumeId, bytes: u64 },
    /// Notes that a lazy mirror has its first snapshot.
    Arrived { volume: VolumeId },
    /// Deletes a lazy mirror, and gives its name, kept paths and cache budget to another.
    Replace { old: VolumeId, new: VolumeId },
    /// Adds or changes a subscription.
    Subscribe(Subscription),
    /// Ends a subscription. Its mirrors are then deleted.
    Unsubscribe { site: SiteId },
    /// Names the directory in which sites appear.
    SetSitesDirectory { name: String },
    /// Adds a token.
    Invite(Invitation),
    /// Spends a token, whose secret has this hash, and trusts the site that presents it.
    Redeem { id: u64, hash: Bytes, peer: PeerSite },
    /// Gives a trusted site the name, permissions, subscription, lazy mirrors and kept paths of the site that it
    /// continues, and forgets that one.
    ReplaceSite { old: SiteId, new: SiteId },
    /// Notes that the source of a subscribed mirror lacks its snapshot, so that the subscription makes a new mirror.
    Diverged { volume: VolumeId },
    /// Takes a lazy mirror out of its subscription, and renames it. `successor` gets its name and settings.
    Detach { volume: VolumeId, successor: Option<VolumeId> },
}

impl StorageCommand {
    /// Whether it needs [`crate::level::FeatureLevel::HANDOVER`].
    pub(crate) fn needs_handover(&self) -> bool {
        matches!(self, Self::ReplaceSite { .. } | Self::Diverged { .. } | Self::Detach { .. })
    }
}

pub(crate) fn apply(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    command: &StorageCommand,
) -> Result<SiteOutcome, Fail> {
    head.version += 1;
    match command {
        StorageCommand::PutTier(tier) => tiers::put(out, tier)?,
        StorageCommand::DeleteTier { tier } => tiers::delete(out, *tier)?,
        StorageCommand::SetRule { volume, tier, after_s } => {
            lazy::refuse(out, *volume, "its data is at its source")?;
            let space = space_of(out, *volume)?;
            tiers::set_rule(out, TierRule { space, tier: *tier, after_s: *after_s, serial: head.version })?;
        }
        StorageCommand::ClearRule { volume } => out.remove(keys::site_tier_rule(space_of(out, *volume)?)),
        StorageCommand::CreateLazy { name, replication, token, mirror } => {
            let made = crate::site::create_volume(out, head, now, name, *replication, *token, Default::default())?;
            if let SiteOutcome::Volume(volume) = &made {
                lazy::create(out, LazyMirror { volume: volume.id, serial: head.version, ..mirror.clone() })?;
            }
            return Ok(made);
        }
        StorageCommand::Keep { volume, add, remove } => {
            lazy::change(out, *volume, |mirror| {
                mirror.kept.retain(|path| !remove.contains(path) && !add.contains(path));
                mirror.kept.extend(add.iter().cloned());
                mirror.serial = head.version;
            })?;
            lazy::remember_kept(out, *volume)?;
        }
        StorageCommand::SetCache { volume, bytes } => lazy::change(out, *volume, |mirror| mirror.cache_bytes = *bytes)?,
        StorageCommand::Arrived { volume } => lazy::change(out, *volume, |mirror| mirror.has_arrived = true)?,
        StorageCommand::Subscribe(wanted) => {
            lazy::subscribe(out, Subscription { serial: head.version, ..wanted.clone() })?
        }
        StorageCommand::Replace { old, new } => lazy::replace(out, *old, *new, head.version)?,
        StorageCommand::Unsubscribe { site } => lazy::unsubscribe(out, *site)?,
        StorageCommand::SetSitesDirectory { name } => lazy::set_directory(out, name)?,
        StorageCommand::Invite(invitation) => enrolment::invite(out, now, invitation)?,
        StorageCommand::Redeem { id, hash, peer } => enrolment::redeem(out, head, now, *id, hash, peer)?,
        StorageCommand::ReplaceSite { old, new } => succession::replace_site(out, head, *old, *new)?,
        StorageCommand::Diverged { volume } => {
            lazy::change(out, *volume, |mirror| mirror.subscribed = mirror.subscribed.and(Some(lazy::DIVERGED)))?
        }
        StorageCommand::Detach { volume, successor } => lazy::detach(out, *volume, *successor, head.version)?,
    }
    Ok(SiteOutcome::Done)
}

fn space_of(view: &dyn View, id: VolumeId) -> Result<SpaceId, Fail> {
    let volume = records::volume(view, id)?;
    Ok(volume.ok_or_else(|| Refusal::NoVolume { what: id.to_string() })?.space)
}

/// Removes what the directory says of a volume that has just left the cluster map.
pub(crate) fn forget(out: &mut Overlay<'_>, volume: &Volume) -> Result<(), ViewError> {
    if out.get(&keys::site_lazy(volume.id))?.is_some() {
        out.remove(keys::site_lazy(volume.id));
    } else {
        removed::note(out, volume.id)?;
    }

    let rule = keys::site_tier_rule(volume.space);
    if out.get(&rule)?.is_some() && records::volumes(out)?.iter().all(|other| other.space != volume.space) {
        out.remove(rule);
    }
    Ok(())
}
