//! Gives a mirror the policies of its source. They travel with each offer, because they hold in every snapshot.

use weft_core::access::guard::{self, Edit};
use weft_core::ids::VolumeId;
use weft_core::level::FeatureLevel;
use weft_core::mirror::frame::{Offered, Told};
use weft_core::namespace::bindings::Bound;
use weft_core::refusal::Refusal;
use weft_core::site::Volume;

use crate::governance::rebind;
use crate::map::MapCell;
use crate::meta::Group;

/// The response to a request for a volume's snapshots, for a peer of level `peer`.
pub(super) fn offer(
    group: &Group,
    map: &MapCell,
    volume: &Volume,
    offered: Offered,
    peer: FeatureLevel,
) -> Result<Told, Refusal> {
    let map = map.get();
    match group.read_local(|view| guard::for_mirror(view, &map.volumes, volume.id))?? {
        Some((policies, is_labelled)) if peer >= FeatureLevel::RECOVERY => {
            Ok(Told::Governed { offered, policies, is_labelled })
        }
        Some((_, false)) => Err(too_old()),
        Some((_, true)) | None => Ok(Told::Offered(offered)),
    }
}

/// As in [`Told::Governed`].
pub(super) struct SourcePolicies {
    pub(super) policies: Vec<Bound>,
    pub(super) is_labelled: bool,
}

impl SourcePolicies {
    /// Call it before the offered snapshot is published.
    pub(super) async fn take_over(self, group: &Group, map: &MapCell, volume: VolumeId) -> Result<(), Refusal> {
        if group.level()? >= FeatureLevel::RECOVERY {
            return rebind(group, map, volume, &Edit::Mirror(self.policies)).await;
        }
        if self.is_labelled { Ok(()) } else { Err(too_old()) }
    }
}

fn too_old() -> Refusal {
    let why = "the source has a policy on a directory that was rebuilt or cloned, which the mirror's site would not \
               enforce: upgrade that site, or attach the policy to the directory again";
    Refusal::Invalid { why: why.into() }
}
