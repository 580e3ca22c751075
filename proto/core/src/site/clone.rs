//! Creation and promotion of clones in the cluster map.

use super::apply::{add_volume, invalid, volume_of_name};
use super::records::{self, SiteHead};
use super::{ROOT_VOLUME, SiteOutcome, Volume, VolumeState};
use crate::codec;
use crate::ids::VolumeId;
use crate::keys;
use crate::level::FeatureLevel;
use crate::namespace::clone::Origin;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View};

/// Registers a clone of a snapshot. The clone shares its origin's chunks, and therefore its space.
pub(super) fn clone(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    name: &str,
    from: Origin,
    token: u64,
) -> Result<SiteOutcome, Fail> {
    if let Some(known) = volume_of_name(out, name, token)? {
        return Ok(SiteOutcome::Volume(known));
    }
    let of = usable(out, from.volume)?;
    crate::storage::refuse_lazy(
        out,
        of.id,
        "a clone would outlive the snapshot that its source holds: copy the files",
    )?;
    let like = Volume { name: name.to_owned(), created: now, token, origin: Some(from), ..of };
    let made = add_volume(out, head, like)?;
    Ok(SiteOutcome::Volume(made))
}

/// Atomically swaps the names and slots of `volume` and the volume called `name`, so that this name and its path
/// resolve to `volume` from now on. Returns the volume that had the name, unless that is `volume` itself.
pub(super) fn swap(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    volume: VolumeId,
    name: &str,
) -> Result<Option<VolumeId>, Fail> {
    let volume = usable(out, volume)?;
    if volume.name == name {
        return Ok(None);
    }
    let there = records::volumes(out)?.into_iter().find(|volume| volume.name == name && !volume.deleting);
    let there = there.ok_or_else(|| Refusal::NoVolume { what: name.to_owned() })?;
    let there = usable(out, there.id)?;
    if volume.space != there.space {
        return Err(invalid(&format!("volumes {} and {name} are not related by cloning", volume.name)).into());
    }
    if [&volume, &there].iter().any(|volume| volume.name == ROOT_VOLUME) {
        return Err(invalid("the root volume cannot be swapped with a clone: every mount uses it").into());
    }
    // Earlier entries must be replayed as the release that wrote them applied them.
    if crate::machine::has_level(out, FeatureLevel::RECOVERY)? {
        crate::governance::hand_over_share(out, there.id, volume.id)?;
        crate::governance::audit::note_swap(out, now, volume.id, volume.slot)?;
        crate::governance::audit::note_swap(out, now, there.id, there.slot)?;
    }

    let promoted = Volume { name: there.name.clone(), slot: there.slot, ..volume.clone() };
    let former = Volume { name: volume.name, slot: volume.slot, ..there };
    for volume in [&promoted, &former] {
        out.put(keys::site_volume(volume.id), codec::encode(volume));
    }
    head.version += 1;
    Ok(Some(former.id))
}

/// Looks up a volume that is ready and not being deleted.
fn usable(view: &dyn View, id: VolumeId) -> Result<Volume, Fail> {
    let Some(volume) = records::volume(view, id)? else {
        return Err(Refusal::NoVolume { what: id.to_string() }.into());
    };
    match volume.state() {
        VolumeState::Creating => Err(Refusal::Busy { retry_after_ms: 200 }.into()),
        VolumeState::Live => Ok(volume),
        VolumeState::Retained | VolumeState::Purging => Err(Refusal::NoVolume { what: volume.name }.into()),
    }
}
