//! Deleted volumes that are kept for a while, so that a deletion can be undone.
//!
//! In the cluster map such a volume is `deleting` but not `ready` ([`Volume::is_retained`]), so released clients take
//! it for deleted. Its group keeps its records until it is purged, which makes it `ready` again.

use super::apply::{invalid, volume_of_name};
use super::records::{self, SiteHead};
use super::{ROOT_VOLUME, SiteOutcome, Volume, VolumeState};
use crate::governance::{self, Change};
use crate::ids::{PrincipalId, VolumeId};
use crate::limits::STEP_RECORDS;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The retention of a new cluster.
pub const DEFAULT_RETENTION_S: u32 = 24 * 3600;

/// A command about deleted volumes. Each is idempotent, and returns `Done`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TrashCommand {
    /// Sets how long volumes are kept that are deleted from now on; 0 keeps none.
    SetRetention { seconds: u32 },
    /// Deletes a volume, and keeps it for the retention period.
    Retain { volume: VolumeId, had_junction: bool },
    /// Brings a kept volume back, under a name.
    Undelete { volume: VolumeId, name: String },
    /// Removes a kept volume whose time is up.
    Expire { volume: VolumeId },
}

/// A deleted volume that is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// The volume.
    pub volume: VolumeId,
    /// When it was deleted.
    pub since: Timestamp,
    /// When it is removed, in Unix seconds.
    pub until: i64,
    /// Whether its junction at `/NAME` was removed.
    pub had_junction: bool,
    /// The share of its tenant's quota that it had, and needs again to come back.
    pub(crate) allocation: Option<u64>,
}

/// How long deleted volumes are kept, in seconds.
///
/// # Errors
/// The store failed.
pub fn retention_s(view: &dyn View) -> Result<u32, ViewError> {
    Ok(records::get(view, &keys::site_retention())?.unwrap_or(0))
}

/// The deleted volumes that are kept.
///
/// # Errors
/// The store failed.
pub fn deleted(view: &dyn View) -> Result<Vec<Deleted>, ViewError> {
    records::table(view, &keys::site_deleted(VolumeId(0)))
}

/// Counts the retention of the volumes that were deleted while the clock was ahead from `now`.
pub(super) fn rewind(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    let mut ahead = deleted(out)?;
    ahead.retain(|deleted| deleted.since > now);
    ahead.sort_by_key(|deleted| deleted.since);

    // An undeletion by name takes the latest, so each keeps its place by a millisecond.
    for (nth, early) in ahead.into_iter().rev().take(STEP_RECORDS).enumerate() {
        let since = Timestamp::from_millis(now.millis() - nth as i64);
        let until = now.secs + (early.until - early.since.secs);
        out.put(keys::site_deleted(early.volume), codec::encode(&Deleted { since, until, ..early }));
    }
    Ok(())
}

/// Starts the retention of a restored backup's deleted volumes again, since it may have ended long ago.
pub(crate) fn renew(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    let seconds = retention_s(out)?.max(DEFAULT_RETENTION_S);
    for old in deleted(out)?.into_iter().rev().take(STEP_RECORDS) {
        let until = now.secs + i64::from(seconds);
        out.put(keys::site_deleted(old.volume), codec::encode(&Deleted { until, ..old }));
    }
    Ok(())
}

pub(super) fn apply(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    command: &TrashCommand,
) -> Result<SiteOutcome, Fail> {
    match command {
        TrashCommand::SetRetention { seconds } => out.put(keys::site_retention(), codec::encode(seconds)),
        TrashCommand::Retain { volume, had_junction } => retain(out, head, now, *volume, *had_junction)?,
        TrashCommand::Undelete { volume, name } => undelete(out, head, now, *volume, name)?,
        TrashCommand::Expire { volume } => {
            let deleted: Option<Deleted> = records::get(out, &keys::site_deleted(*volume))?;
            if deleted.is_some_and(|deleted| deleted.until <= now.secs) {
                purge(out, head, find(out, *volume)?);
            }
        }
    }
    Ok(SiteOutcome::Done)
}

fn find(view: &dyn View, id: VolumeId) -> Result<Volume, Fail> {
    records::volume(view, id)?.ok_or_else(|| Refusal::NoVolume { what: id.to_string() }.into())
}

fn store(out: &mut Overlay<'_>, head: &mut SiteHead, volume: &Volume) {
    out.put(keys::site_volume(volume.id), codec::encode(volume));
    head.version += 1;
}

fn retain(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    id: VolumeId,
    had_junction: bool,
) -> Result<(), Fail> {
    let volume = find(out, id)?;
    match volume.state() {
        VolumeState::Retained | VolumeState::Purging => return Ok(()),
        _ if volume.name == ROOT_VOLUME => return Err(invalid("the root volume cannot be deleted").into()),
        VolumeState::Creating => return Err(Refusal::Busy { retry_after_ms: 200 }.into()),
        VolumeState::Live => {}
    }

    let seconds = retention_s(out)?;
    if seconds > 0 {
        let allocation = governance::rules(out)?.allocation(id);
        let deleted =
            Deleted { volume: id, since: now, until: now.secs + i64::from(seconds), had_junction, allocation };
        out.put(keys::site_deleted(id), codec::encode(&deleted));
    }
    store(out, head, &Volume { deleting: true, ready: seconds == 0, ..volume });
    Ok(())
}

/// Lets the volume's group remove its records.
pub(super) fn purge(out: &mut Overlay<'_>, head: &mut SiteHead, volume: Volume) {
    out.remove(keys::site_deleted(volume.id));
    store(out, head, &Volume { deleting: true, ready: true, ..volume });
}

fn undelete(out: &mut Overlay<'_>, head: &mut SiteHead, now: Timestamp, id: VolumeId, name: &str) -> Result<(), Fail> {
    let volume = find(out, id)?;
    if !volume.deleting && volume.name == name {
        return Ok(());
    }
    let deleted: Option<Deleted> = records::get(out, &keys::site_deleted(id))?;
    let deleted = deleted.ok_or_else(|| invalid(&format!("volume {} is not kept any more", volume.name)))?;
    if volume_of_name(out, name, volume.token)?.is_some() {
        return Err(Refusal::VolumeExists { name: name.into() }.into());
    }

    out.remove(keys::site_deleted(id));
    store(out, head, &Volume { name: name.into(), deleting: false, ready: true, ..volume });
    match deleted.allocation {
        Some(bytes) => governance::apply(out, now, PrincipalId(0), &Change::Allocate { volume: id, bytes }),
        None => Ok(()),
    }
}
