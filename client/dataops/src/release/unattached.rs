//! Dependents that no path leads to: their volume is deleted but can come back, or its junction cannot be found.
//!
//! A publisher adds a hint that names its release by identity. Only the cluster's own index is searched for these,
//! because the links in a mirror hold the ids of another site.

use futures::FutureExt;
use weft_client::{Found, Ino, SpaceId, Volume, VolumeId, site};

use super::dependents::Wanted;
use super::erase::permitted;
use super::ledger::Ledger;
use super::{Info, MANIFEST, Reference};
use crate::error::{At, Error, Result, optional};
use crate::path::name;

/// Begins a hint `volume:SPACE:VOLUME:INODE:PATH@VERSION`. The inode is the directory of the path.
const OF_VOLUME: &str = "volume:";

/// The hint for the release `dependent` in `own`.
pub(super) fn hint(own: &Ledger, dependent: &str) -> String {
    let volume = own.volume.info();
    format!("{OF_VOLUME}{}:{}:{}:{dependent}", volume.space.0, volume.id.0, own.ino.0)
}

/// Where a dependent was published.
struct Place {
    space: SpaceId,
    volume: VolumeId,
    ledger: Ino,
    release: Reference,
}

impl Place {
    fn parse(hint: &str) -> Option<Place> {
        let mut fields = hint.strip_prefix(OF_VOLUME)?.splitn(4, ':');
        Some(Place {
            space: SpaceId(fields.next()?.parse().ok()?),
            volume: VolumeId(fields.next()?.parse().ok()?),
            ledger: Ino(fields.next()?.parse().ok()?),
            release: fields.next()?.parse().ok()?,
        })
    }

    /// The deleted volume that may have the only copy of the release. Other deleted clones do not count, or a volume
    /// that is cloned every day would keep its inputs for good.
    fn deleted_holder<'a>(&self, volumes: &'a [site::Volume]) -> Option<&'a site::Volume> {
        let is_space_deleted = volumes.iter().all(|volume| volume.space != self.space || volume.deleting);
        let may_have_it = |volume: &site::Volume| volume.id == self.volume || is_space_deleted;
        volumes.iter().find(|volume| volume.space == self.space && volume.is_retained() && may_have_it(volume))
    }
}

impl Ledger {
    /// Says what uses a version, or may, although [`Ledger::dependents`] does not find it.
    pub(super) async fn unattached_dependent(&self, version: u64) -> Result<Option<String>> {
        let dir = self.version_dir(version).await?;
        let hints = optional(self.volume.dependents(self.fs.cred(), dir.ino).await.at(&self.path))?.unwrap_or_default();
        if hints.is_empty() {
            return Ok(None);
        }

        let volumes = self.fs.client().volumes().await?;
        let places: Vec<Place> = hints.iter().filter_map(|hint| Place::parse(hint)).collect();
        if let Some(found) = in_deleted_volume(&hints, &places, &volumes) {
            return Ok(Some(found));
        }

        let digest = self.digest(version).await?;
        let wanted = Wanted { ledger: self, version, digest: digest.as_deref() };
        for place in &places {
            for other in &volumes {
                // The versions of this path are found by their names.
                let is_own_path = other.id == self.volume.id() && place.ledger == self.ino;
                if other.space != place.space || !other.is_live() || is_own_path {
                    continue;
                }

                let volume = self.fs.client().volume_by_id(other.id).await?;
                let read = self.read_by_inode(&volume, place).boxed().await;
                if permitted(wanted.is_input_of(read).await)?.unwrap_or(true) {
                    return Ok(Some(format!("the release of volume {} that was {}", other.name, place.release)));
                }
            }
        }
        Ok(None)
    }

    async fn read_by_inode(&self, volume: &Volume, place: &Place) -> Result<(VolumeId, Info)> {
        let cred = self.fs.cred();
        let shown = place.release.to_string();

        let mut ino = place.ledger;
        for entry in [name(&place.release.at.to_string())?, name(MANIFEST)?] {
            match volume.lookup(cred, ino, entry).await.at(&shown)? {
                Found::Inode(attr) => ino = attr.ino,
                Found::Junction(_) => return Err(Error::NotFound(format!("{shown} is not a release"))),
            }
        }

        let file = volume.open(cred, ino, true, false).await.at(&shown)?;
        Ok((volume.id(), Info::read_file(&file, &shown).await?.0))
    }
}

/// A deleted volume cannot be examined, so a hint counts there as it is.
fn in_deleted_volume(hints: &[String], places: &[Place], volumes: &[site::Volume]) -> Option<String> {
    for release in hints.iter().filter_map(|hint| hint.parse::<Reference>().ok()) {
        let mut known = places.iter().filter(|place| place.release == release).peekable();
        let holder = match known.peek() {
            Some(_) => known.find_map(|place| place.deleted_holder(volumes)),
            // Earlier clients recorded only the path. A junction usually has the name of its volume.
            None => volumes.iter().find(|volume| volume.is_retained() && has_component(&release.path, &volume.name)),
        };

        if let Some(volume) = holder {
            let remedy = format!("`weft volume delete {} --now` removes it", volume.id);
            return Some(format!("{release}, if the deleted volume {} still has that ({remedy})", volume.name));
        }
    }
    None
}

fn has_component(path: &str, wanted: &str) -> bool {
    path.split('/').any(|component| component == wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(id: u64, name: &str, is_deleted: bool) -> site::Volume {
        site::Volume {
            id: VolumeId(id),
            name: name.into(),
            space: SpaceId(5),
            ready: !is_deleted,
            deleting: is_deleted,
            ..site::Volume::default()
        }
    }

    fn is_kept(hints: &[&str], volumes: &[site::Volume]) -> bool {
        let hints: Vec<String> = hints.iter().map(ToString::to_string).collect();
        let places: Vec<Place> = hints.iter().filter_map(|hint| Place::parse(hint)).collect();
        in_deleted_volume(&hints, &places, volumes).is_some()
    }

    #[test]
    fn a_deleted_volume_counts_if_it_may_have_the_only_copy() {
        let hints = ["/a:b/m@1", "volume:5:5:9:/a:b/m@1"];
        assert!(is_kept(&hints, &[volume(5, "ml", true), volume(6, "try", false)]));
        assert!(is_kept(&hints, &[volume(6, "try", true)]));
        assert!(!is_kept(&hints, &[volume(5, "ml", false), volume(6, "try", true)]));
        assert!(!is_kept(&hints, &[]));
    }

    #[test]
    fn a_hint_of_an_earlier_client_is_matched_by_name() {
        assert!(is_kept(&["/ml/m@1"], &[volume(5, "ml", true)]));
        assert!(!is_kept(&["/other/m@1"], &[volume(5, "ml", true)]));
    }
}
