//! What the servers keep from being deleted: pins, for the releases that took them, and versions, for the releases at
//! the sites of mirrors.
//!
//! The records are kept by space, so they outlast renames, promotions and undeletes, and go with its last volume.

use std::ops::ControlFlow;

use xxhash_rust::xxh3::xxh3_64;

use super::hints::{Birth, Hint, HintKind, ReleaseIdentity};
use crate::ids::{Ino, SlotId, SpaceId, VolumeId};
use crate::namespace::fail::Fail;
use crate::namespace::records::{self, damaged};
use crate::refusal::Refusal;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys, site};

/// The verb in the note of a retirement that overrides unresolved dependents, and those at other sites.
pub const FORCE: &str = "force";

/// Identifies a pin in its space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PinId {
    /// The user that took it.
    pub uid: u32,
    /// The random number in its name.
    pub id: u64,
}

/// A version in a mirror, and one of the releases that were made from it there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteDependent {
    /// The version's directory.
    pub input: Birth,
    /// The path of the release, at its own site.
    pub path: String,
    /// Its number.
    pub version: u64,
}

/// The versions that the releases at one mirror's site need, as that mirror last reported them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorDependents {
    /// This site's name for the mirror's.
    pub site: String,
    /// The mirror's space there.
    pub mirror: SpaceId,
    /// Its source.
    pub volume: VolumeId,
    /// The source's slot. After a rollback or a promotion, the report holds in both volumes.
    pub slot: SlotId,
    /// One for each version.
    pub dependents: Vec<RemoteDependent>,
}

impl RemoteDependent {
    /// As clients receive it.
    pub fn hint(&self, site: &str) -> Hint {
        Hint { kind: HintKind::Remote(site.into()), path: self.path.clone(), version: self.version }
    }
}

/// Whether the note of a switch has the verb [`FORCE`].
pub fn is_forced(note: &str) -> bool {
    note.split_once(" by ").is_some_and(|(verb, _)| verb == FORCE)
}

/// The release that a pin was taken for. `None` for the pins of uploads, and of clients of Weft 0.2.1 or earlier.
///
/// # Errors
/// The store failed, or the record does not decode.
pub fn pin_holder(view: &dyn View, space: SpaceId, pin: PinId) -> Result<Option<ReleaseIdentity>, ViewError> {
    records::get(view, &keys::site_pin_holder(space, pin.uid, pin.id))
}

/// A holder is never replaced: that would end its protection without a record.
pub(super) fn set_pin_holder(
    out: &mut Overlay<'_>,
    space: SpaceId,
    pin: PinId,
    holder: Option<&ReleaseIdentity>,
) -> Result<(), Fail> {
    let key = keys::site_pin_holder(space, pin.uid, pin.id);
    match (pin_holder(out, space, pin)?, holder) {
        (None, Some(holder)) => out.put(key, codec::encode(holder)),
        (Some(_), None) => out.remove(key),
        (Some(known), Some(holder)) if known != *holder => {
            return Err(Refusal::InUse { why: "the pin belongs to another release".into() }.into());
        }
        _ => {}
    }
    Ok(())
}

/// The releases at other sites that need a volume's versions, or only the one in a directory. Each comes with its site.
///
/// # Errors
/// The store failed, or a record does not decode.
pub fn remote_dependents(
    view: &dyn View,
    volume: VolumeId,
    dir: Option<Ino>,
) -> Result<Vec<(String, RemoteDependent)>, ViewError> {
    let Some(volume) = site::records::volume(view, volume)? else { return Ok(Vec::new()) };

    let mut found = Vec::new();
    records::scan(view, keys::site_all_mirror_dependents(volume.space), |key, value| {
        let report: MirrorDependents = codec::decode(value).map_err(|err| damaged(key, &err))?;
        if report.volume == volume.id || report.slot == volume.slot {
            let wanted = report.dependents.into_iter().filter(|each| dir.is_none_or(|dir| each.input.ino == dir));
            found.extend(wanted.map(|each| (report.site.clone(), each)));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Replaces a mirror's earlier report. The key has the site's name, which a successor of that site takes over.
pub(super) fn set_mirror_dependents(
    out: &mut Overlay<'_>,
    space: SpaceId,
    report: &MirrorDependents,
) -> Result<(), ViewError> {
    let key = keys::site_mirror_dependents(space, xxh3_64(report.site.as_bytes()), report.mirror);
    if !report.dependents.is_empty() {
        out.put(key, codec::encode(report));
    } else if out.get(&key)?.is_some() {
        out.remove(key);
    }
    Ok(())
}
