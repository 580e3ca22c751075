//! Holds on garbage collection. While an image is read, no chunk that is freed after its hold began is deleted.

use crate::ids::VolumeId;
use crate::machine;
use crate::namespace::fail::Fail;
use crate::namespace::{lease, records};
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// How long a hold lasts unless it is renewed.
pub const TERM_S: i64 = 120;
const MAX_HOLDS: usize = 64;

/// Each hold's id, and its end in Unix seconds.
type Holds = Vec<(u64, i64)>;

/// The ids of the holds that are in force.
///
/// # Errors
/// The store failed.
pub fn active(view: &dyn View, now: Timestamp) -> Result<Vec<u64>, ViewError> {
    Ok(unexpired(view, now)?.into_iter().map(|(id, _)| id).collect())
}

fn unexpired(view: &dyn View, now: Timestamp) -> Result<Holds, ViewError> {
    let mut holds: Holds = records::get(view, &keys::holds())?.unwrap_or_default();
    holds.retain(|(_, until)| *until > now.secs);
    Ok(holds)
}

/// Takes or renews a hold.
pub(super) fn take(out: &mut Overlay<'_>, now: Timestamp, id: u64) -> Result<(), Fail> {
    let mut holds = unexpired(out, now)?;
    holds.retain(|(other, _)| *other != id);
    if holds.len() >= MAX_HOLDS {
        return Err(Refusal::InUse { why: format!("{MAX_HOLDS} backups are running already") }.into());
    }

    holds.push((id, now.secs + TERM_S));
    out.put(keys::holds(), codec::encode(&holds));
    Ok(())
}

pub(super) fn release(out: &mut Overlay<'_>, now: Timestamp, id: u64) -> Result<(), Fail> {
    let mut holds = unexpired(out, now)?;
    holds.retain(|(other, _)| *other != id);
    out.put(keys::holds(), codec::encode(&holds));
    Ok(())
}

/// Ends the holds that were taken while the clock was ahead after one more term.
pub(crate) fn rewind(out: &mut Overlay<'_>, now: Timestamp) -> Result<(), ViewError> {
    let holds: Holds = unexpired(out, now)?.into_iter().map(|(id, until)| (id, until.min(now.secs + TERM_S))).collect();
    if !holds.is_empty() {
        out.put(keys::holds(), codec::encode(&holds));
    }
    Ok(())
}

/// Fails with `Leased` while a mount may have changes that the group lacks.
pub(super) fn require_written_back(view: &dyn View, volume: VolumeId) -> Result<(), Fail> {
    lease::first_write_leased(view, volume)?.map_or(Ok(()), |dir| Err(Refusal::Leased { volume, dir }.into()))
}

/// Fails with `Leased` while a client may answer for the volume from its cache.
pub(super) fn require_unleased(view: &dyn View, volume: VolumeId) -> Result<(), Fail> {
    lease::first_leased(view, volume)?.map_or(Ok(()), |dir| Err(Refusal::Leased { volume, dir }.into()))
}

/// [`require_unleased`] for all volumes of the group.
pub(super) fn require_no_leases(view: &dyn View) -> Result<(), Fail> {
    machine::volume_list(view)?.into_iter().try_for_each(|(volume, _)| require_unleased(view, volume))
}
