//! Promotions and rollbacks as resumable operations.
//!
//! A promotion spans two groups and a client, so the system group keeps a record of it until every part is done:
//!
//! 1. For a rollback, the clone is registered together with the record.
//! 2. One entry swaps the names and slots, and takes the catalog entries of the promoted volume along.
//! 3. The volumes' group [fences](crate::namespace::fence) them, and swaps their settings. The leader of the system
//!    group sees to that, with or without the client.
//! 4. The client updates the catalog, and removes the record. Until then a repeated command resumes the promotion.

use std::ops::ControlFlow;

use super::records::{self, SiteHead};
use super::{SiteOutcome, Volume, clone};
use crate::governance::audit::Event;
use crate::governance::{self, Change};
use crate::ids::{Epoch, PrincipalId, SlotId, SpaceId, VolumeId};
use crate::namespace::clone::Origin;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// A step of a promotion. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PromotionCommand {
    /// Registers the clone for a rollback, as `CloneVolume` does. Returns `Volume`.
    BeginRollback { name: String, from: Origin, token: u64 },
    /// Swaps names and slots, as `PromoteVolume` does, and adds `event` to the audit trail.
    Swap { volume: VolumeId, name: String, is_resumable: bool, event: Box<Event> },
    /// Reports that the volumes' group has done its part of the promotion with this map version.
    Fenced { volume: VolumeId, map_version: u64, kept_quotas: bool },
    /// Reports that the client has done its part.
    Finish { volume: VolumeId },
}

/// A promotion that is not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Promotion {
    /// The volume that takes the name.
    pub promoted: VolumeId,
    /// The volume that it replaces.
    pub former: VolumeId,
    /// For a rollback, the epoch of its snapshot.
    pub rollback: Option<Epoch>,
    /// How far it has come.
    pub stage: PromotionStage,
}

/// The last step that a promotion has taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PromotionStage {
    /// The clone of a rollback is registered.
    Cloned,
    /// The map with this version shows the swap. Unless the promotion is resumable, its client is of an earlier
    /// release: it swaps the settings by itself, and never reports that it has finished.
    Swapped { map_version: u64, is_resumable: bool },
    /// Only the client's part is left.
    Fenced { kept_quotas: bool },
}

impl Promotion {
    /// Whether the volumes' group still has to do its part.
    pub fn needs_fence(&self) -> bool {
        matches!(self.stage, PromotionStage::Swapped { .. })
    }

    fn involves(&self, volume: VolumeId) -> bool {
        self.promoted == volume || self.former == volume
    }
}

/// The lasting record of a promotion. It outlives both volumes, and goes with the last volume of their space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlotSwap {
    /// The first version of the map that shows it.
    pub map_version: u64,
    /// The promoted volume, and the slot that it left.
    pub promoted: (VolumeId, SlotId),
    /// The replaced volume, and the slot that it left.
    pub former: (VolumeId, SlotId),
}

impl SlotSwap {
    /// The volume that left this slot, if one did.
    pub fn volume_leaving(&self, slot: SlotId) -> Option<VolumeId> {
        [self.promoted, self.former].into_iter().find(|(_, left)| *left == slot).map(|(volume, _)| volume)
    }
}

/// The swaps in a space, oldest first. `None` while one of them waits for its fence.
///
/// # Errors
/// The store failed.
pub fn fenced_swaps(view: &dyn View, space: SpaceId) -> Result<Option<Vec<SlotSwap>>, ViewError> {
    for promotion in unfinished(view)? {
        if let PromotionStage::Swapped { map_version, .. } = promotion.stage
            && view.get(&keys::site_slot_swap(space, map_version))?.is_some()
        {
            return Ok(None);
        }
    }

    swaps(view, space).map(Some)
}

fn swaps(view: &dyn View, space: SpaceId) -> Result<Vec<SlotSwap>, ViewError> {
    let mut swaps = Vec::new();
    crate::namespace::records::scan(view, keys::site_slot_swaps(space), |key, value| {
        swaps.push(records::decode(key, value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(swaps)
}

/// The unfinished promotions.
///
/// # Errors
/// The store failed.
pub fn unfinished(view: &dyn View) -> Result<Vec<Promotion>, ViewError> {
    records::table(view, &keys::site_promotion(VolumeId(0)))
}

/// The unfinished promotion of a volume.
///
/// # Errors
/// The store failed.
pub fn of(view: &dyn View, promoted: VolumeId) -> Result<Option<Promotion>, ViewError> {
    records::get(view, &keys::site_promotion(promoted))
}

pub(super) fn apply(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    command: &PromotionCommand,
) -> Result<SiteOutcome, Fail> {
    match command {
        PromotionCommand::BeginRollback { name, from, token } => {
            return begin_rollback(out, head, now, name, *from, *token);
        }
        PromotionCommand::Swap { volume, name, is_resumable, event } => {
            if swap(out, head, now, *volume, name, *is_resumable)? {
                governance::apply(out, now, PrincipalId(0), &Change::Record(vec![Event::clone(event)]))?;
            }
        }
        PromotionCommand::Fenced { volume, map_version, kept_quotas } => {
            fenced(out, *volume, *map_version, *kept_quotas)?;
        }
        PromotionCommand::Finish { volume } => {
            if of(out, *volume)?.is_some_and(|promotion| !promotion.needs_fence()) {
                out.remove(keys::site_promotion(*volume));
            }
        }
    }
    Ok(SiteOutcome::Done)
}

/// Ends the promotions of a volume that is gone. One that needs a fence goes on, for the sake of the other volume.
pub(super) fn forget(out: &mut Overlay<'_>, volume: VolumeId) -> Result<(), ViewError> {
    for promotion in unfinished(out)? {
        if promotion.involves(volume) && !promotion.needs_fence() {
            out.remove(keys::site_promotion(promotion.promoted));
        }
    }
    governance::catalog::take_saved(out, volume).map(drop)
}

fn store(out: &mut Overlay<'_>, promotion: &Promotion) {
    out.put(keys::site_promotion(promotion.promoted), codec::encode(promotion));
}

fn begin_rollback(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    name: &str,
    from: Origin,
    token: u64,
) -> Result<SiteOutcome, Fail> {
    // A retry that arrives after the swap must not take the name for free.
    let is_retry = |volume: &Volume| volume.token == token && volume.origin == Some(from);
    if let Some(known) = records::volumes(out)?.into_iter().find(is_retry) {
        return Ok(SiteOutcome::Volume(known));
    }

    let outcome = clone::clone(out, head, now, name, from, token)?;
    if let SiteOutcome::Volume(made) = &outcome {
        let stage = PromotionStage::Cloned;
        store(out, &Promotion { promoted: made.id, former: from.volume, rollback: Some(from.epoch), stage });
    }
    Ok(outcome)
}

/// Returns false if the volume has the name already.
fn swap(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    promoted: VolumeId,
    name: &str,
    is_resumable: bool,
) -> Result<bool, Fail> {
    let Some(former) = clone::swap(out, head, now, promoted, name)? else { return Ok(false) };

    let mut rollback = None;
    for earlier in unfinished(out)?.into_iter().filter(|it| it.involves(promoted) || it.involves(former)) {
        match earlier.stage {
            // Settings are swapped in the order of the promotions.
            PromotionStage::Swapped { .. } => return Err(Refusal::Busy { retry_after_ms: 200 }.into()),
            PromotionStage::Cloned if (earlier.promoted, earlier.former) == (promoted, former) => {
                rollback = earlier.rollback;
            }
            PromotionStage::Cloned | PromotionStage::Fenced { .. } => {}
        }
        out.remove(keys::site_promotion(earlier.promoted));
    }

    if let Some((new, old)) = records::volume(out, promoted)?.zip(records::volume(out, former)?) {
        governance::catalog::follow_promotion(out, &new, &old)?;

        // The version names the swap in data that other sites inherit. It moves to the clock, as at a start, so that it
        // differs from theirs, and past the swaps that came with a restored image.
        let after_last = swaps(out, new.space)?.last().map_or(0, |last| last.map_version + 1);
        head.version = head.version.max(after_last).max(u64::try_from(now.millis()).unwrap_or(0));
        let swap = SlotSwap { map_version: head.version, promoted: (promoted, old.slot), former: (former, new.slot) };
        out.put(keys::site_slot_swap(new.space, head.version), codec::encode(&swap));
    }

    let stage = PromotionStage::Swapped { map_version: head.version, is_resumable };
    store(out, &Promotion { promoted, former, rollback, stage });
    Ok(true)
}

fn fenced(out: &mut Overlay<'_>, volume: VolumeId, fenced_version: u64, kept_quotas: bool) -> Result<(), Fail> {
    let Some(promotion) = of(out, volume)? else { return Ok(()) };
    let PromotionStage::Swapped { map_version, is_resumable } = promotion.stage else { return Ok(()) };
    if map_version != fenced_version {
        return Ok(());
    }

    let both_exist = records::volume(out, volume)?.is_some() && records::volume(out, promotion.former)?.is_some();
    if !is_resumable || !both_exist {
        out.remove(keys::site_promotion(volume));
        return Ok(());
    }

    if !kept_quotas {
        swap_shares(out, volume, promotion.former)?;
    }
    store(out, &Promotion { stage: PromotionStage::Fenced { kept_quotas }, ..promotion });
    Ok(())
}

/// Lets the shares of a tenant's quota follow the swapped quotas. A single share has moved with the name already.
fn swap_shares(out: &mut Overlay<'_>, promoted: VolumeId, former: VolumeId) -> Result<(), ViewError> {
    let mut rules = governance::rules(out)?;
    let Some((new, old)) = rules.allocation(promoted).zip(rules.allocation(former)) else { return Ok(()) };
    if new == old {
        return Ok(());
    }

    rules.allocations.retain(|(volume, _)| ![promoted, former].contains(volume));
    rules.allocations.extend([(promoted, old), (former, new)]);
    out.put(keys::site_rules(), codec::encode(&rules));
    governance::raise_version(out, 0)
}
