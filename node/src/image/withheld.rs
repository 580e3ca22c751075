//! Refuses a standby's record of an erasure while this cluster serves the version.
//!
//! The record comes without a restriction if the standby purged the volume, or erased below feature level 12. It has
//! no identity, so a governor must confirm the version by erasing it here.

use weft_core::access::guard::{VersionPath, VersionSearch, find_namesakes};
use weft_core::governance::erasures::Erasure;
use weft_core::ids::{Ino, SpaceId};
use weft_core::image::withdrawals::Withdrawal;
use weft_core::image::{ImageAsk, Part};
use weft_core::refusal::Refusal;
use weft_core::site::Volume;
use weft_proto::image::{ImageCalls, unexpected};

use super::Images;
use crate::governance::{Liveness, read_digest};
use crate::meta::Group;

impl Images {
    /// On the leader of the system group.
    pub(super) async fn check_withheld(&self, erasure: &Erasure) -> Result<(), Refusal> {
        let liveness = Liveness::new(&self.copier.site, &self.copier.storage).await?;
        if let Some((volume, rest)) = liveness.last_volume(&erasure.path).await? {
            let ask = ImageAsk::Withdraw { space: volume.space, list: vec![with_path(erasure, &rest)] };
            match self.call(volume.group, ask).await {
                Err(Refusal::NoEntry) => {}
                checked => return checked.map(drop),
            }
        }

        // The volume may have moved. A ledger cannot move within it, so its path there is a suffix.
        let mut list = vec![with_path(erasure, "")];
        list.extend(erasure.path.match_indices('/').map(|(at, _)| with_path(erasure, &erasure.path[at..])));
        let map = self.copier.map.get();
        let parts = Part::of_volumes(map.volumes.iter().filter(|volume| volume.tenant == erasure.tenant));

        let mut verdict = Ok(());
        for (group, part) in parts {
            match self.call(group, ImageAsk::Withdraw { space: part.space(), list: list.clone() }).await {
                Err(Refusal::NoEntry) => {}
                Err(refusal @ Refusal::Invalid { .. }) => verdict = Err(refusal),
                checked => return checked.map(drop),
            }
        }
        verdict
    }

    /// `list` has one record under each path that it may have within a volume. ENOENT if the space lacks the version.
    pub(super) async fn check_withheld_in(
        &self,
        group: &Group,
        space: SpaceId,
        list: Vec<Withdrawal>,
    ) -> Result<(), Refusal> {
        let mut volumes: Vec<Volume> = self.copier.map.index().volumes_of(space).cloned().collect();
        volumes.retain(|volume| volume.is_live() || volume.is_retained());

        let mut refusal = Refusal::NoEntry;
        for withdrawal in list {
            let Withdrawal::Erasure(erasure) = withdrawal else { return Err(unexpected()) };
            let mut at = VersionPath::new(Ino::ROOT, erasure.version);
            at.below.clone_from(&erasure.path);

            for volume in &volumes {
                let namesakes = group.read(|view| find_namesakes(view, &volumes, volume.id, &at)).await??;
                let mut is_erased = false;
                let mut served = None;
                for mut search in namesakes {
                    if !self.may_be_erased_by(&mut search, &erasure).await? {
                        continue;
                    }
                    if search.found.trace.is_erased {
                        is_erased = true;
                    } else {
                        served = Some(still_served(&erasure, search.original.as_deref().unwrap_or(&volume.name)));
                    }
                }

                // The record may mean any of a volume's namesakes, so an erased one does not excuse the others.
                if is_erased {
                    return served.map_or(Ok(()), Err);
                }
                refusal = served.unwrap_or(refusal);
            }
        }
        Err(refusal)
    }

    /// Both sites may have given the number out, so this reads and compares the version's digest.
    async fn may_be_erased_by(&self, search: &mut VersionSearch, erasure: &Erasure) -> Result<bool, Refusal> {
        if search.is_mirrored || search.found.trace.tree.is_none() {
            return Ok(false);
        }

        // A manifest that is lost must not block an erased version.
        if let Some(manifest) = search.manifest.take() {
            match Box::pin(read_digest(self.copier.clone(), manifest)).await {
                Err(_) if search.found.trace.is_erased => {}
                digest => search.found.digest = digest?,
            }
        }
        Ok(erasure.may_have_digest(&search.found.digest))
    }
}

fn with_path(erasure: &Erasure, path: &str) -> Withdrawal {
    let mut moved = erasure.clone();
    moved.path = path.to_string();
    Withdrawal::Erasure(moved)
}

fn still_served(erasure: &Erasure, volume: &str) -> Refusal {
    let Erasure { path, version, user, .. } = erasure;
    let why = format!(
        "the source still serves {path}@{version} of its volume {volume}, which {user} has erased here: erase it there \
         too, by its path in a snapshot if a newer release has its number. If that is another version, \
         set up a new standby instead"
    );
    Refusal::Invalid { why }
}
