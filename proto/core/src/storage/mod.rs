//! Data that is not on the cluster's own disks: in a *tier*, which is an object store, or at the source of a *lazy
//! mirror*.
//!
//! The system group holds the [`Directory`] of these places. A space's group holds a [`locator`] for each chunk that is
//! in one. See `docs/internals/locators.md`.

pub mod cold;
pub mod locator;
mod message;
mod tiers;

pub use self::message::{Checked, Fault, StorageAsk, StorageReply, StorageUsage};
pub use self::tiers::{Tier, TierId, TierRule};
use crate::ids::{SpaceId, VolumeId};
use crate::keys;
use crate::namespace::fail::Fail;
use crate::site::records::{self, SiteHead};
use crate::site::{SiteOutcome, Volume};
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};

/// The places outside the cluster, and what is to go there. Every node has a copy. A change raises the version of the
/// cluster map, which cannot hold it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Directory {
    /// The version of the cluster map when it was read.
    pub version: u64,
    /// All tiers, including deleted ones.
    pub tiers: Vec<Tier>,
    /// In the order of their spaces.
    pub rules: Vec<TierRule>,
}

impl Directory {
    /// Reads it from the system group.
    ///
    /// # Errors
    /// The store failed.
    pub fn read(view: &dyn View) -> Result<Directory, ViewError> {
        Ok(Directory {
            version: records::map_version(view)?,
            tiers: records::table(view, &keys::site_tier(TierId(0)))?,
            rules: records::table(view, &keys::site_tier_rule(SpaceId(0)))?,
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
        self.live_tiers().find(|tier| tier.id.0 == pool).map_or(0, |tier| tier.cache_bytes)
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
}

pub(crate) fn apply(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    _now: Timestamp,
    command: &StorageCommand,
) -> Result<SiteOutcome, Fail> {
    head.version += 1;
    match command {
        StorageCommand::PutTier(tier) => tiers::put(out, tier)?,
        StorageCommand::DeleteTier { tier } => tiers::delete(out, *tier)?,
        StorageCommand::SetRule { volume, tier, after_s } => {
            let space = space_of(out, *volume)?;
            tiers::set_rule(out, TierRule { space, tier: *tier, after_s: *after_s, serial: head.version })?;
        }
        StorageCommand::ClearRule { volume } => out.remove(keys::site_tier_rule(space_of(out, *volume)?)),
    }
    Ok(SiteOutcome::Done)
}

fn space_of(view: &dyn View, id: VolumeId) -> Result<SpaceId, Fail> {
    let volume = records::volume(view, id)?;
    Ok(volume.ok_or_else(|| crate::refusal::Refusal::NoVolume { what: id.to_string() })?.space)
}

/// Removes what the directory says of a volume that has just left the cluster map.
pub(crate) fn forget(out: &mut Overlay<'_>, volume: &Volume) -> Result<(), ViewError> {
    let rule = keys::site_tier_rule(volume.space);
    if out.get(&rule)?.is_some() && records::volumes(out)?.iter().all(|other| other.space != volume.space) {
        out.remove(rule);
    }
    Ok(())
}
