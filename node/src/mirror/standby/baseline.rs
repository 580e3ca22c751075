//! What a standby's last round has brought, and so how much of each part the next must fetch.

use std::collections::BTreeMap;

use weft_core::ids::{GroupId, SpaceId, VolumeId};
use weft_core::image::patch::MarkedView;
use weft_core::image::{ImageAsk, ImageReply};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::Volume;
use weft_proto::image::{Export, ImageCalls, Survey, unexpected};

use super::Source;
use crate::meta::Group;
use crate::mirror::Mirrors;

/// The two sites at the start of a round.
#[derive(Clone, Default)]
pub(super) struct Baseline {
    pub(super) survey: Survey,
    /// Of the source's groups. Empty unless all nodes of both sites know patches.
    pub(super) views: BTreeMap<GroupId, MarkedView>,
    /// Of this cluster's groups. If it changes, a recovery may have cost the group some of what it had received.
    continuity: BTreeMap<GroupId, u64>,
}

/// How a part is fetched.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Need {
    /// The view whose records the standby has. Without one, all pages are compared.
    pub(super) since: Option<MarkedView>,
    /// The volumes that have come or gone since.
    pub(super) whole: Vec<VolumeId>,
    /// Whether the part is known to be as it was.
    pub(super) is_unchanged: bool,
}

impl Baseline {
    pub(super) async fn take(
        mirrors: &Mirrors,
        system: &Group,
        source: &Source,
        export: &Export<'_, Source>,
    ) -> Result<Baseline, Refusal> {
        let mut baseline = Baseline { survey: export.survey().clone(), ..Baseline::default() };
        if baseline.survey.cluster.level.min(system.cluster_level()) < FeatureLevel::REFERENCES {
            return Ok(baseline);
        }

        baseline.views = source.views.lock().clone();
        for group in mirrors.images.all_groups() {
            let ImageReply::Continuity(number) = mirrors.images.call(group, ImageAsk::Continuity).await? else {
                return Err(unexpected());
            };
            baseline.continuity.insert(group, number);
        }
        Ok(baseline)
    }

    /// What a standby that has `before` needs of a space, which is in the group `theirs` there and `ours` here.
    pub(super) fn need(&self, before: &Baseline, space: SpaceId, theirs: GroupId, ours: GroupId) -> Need {
        let [now, then] = [self, before].map(|baseline| {
            let is_in_part = |volume: &&Volume| volume.space == space && volume.group == theirs;
            baseline.survey.cluster.volumes.iter().filter(is_in_part).map(|volume| volume.id).collect::<Vec<_>>()
        });
        let is_new = then.is_empty() && !now.is_empty();
        if is_new || self.continuity.get(&ours) != before.continuity.get(&ours) {
            return Need::default();
        }

        let whole: Vec<_> =
            now.iter().chain(&then).copied().filter(|id| now.contains(id) != then.contains(id)).collect();
        let is_unchanged = whole.is_empty() && self.survey.is_unchanged(&before.survey, theirs);
        Need { since: before.views.get(&theirs).copied(), whole, is_unchanged }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patches_cover_only_what_both_rounds_had_in_a_group_that_has_lost_nothing() {
        let group = GroupId(1);
        let space = SpaceId(1);
        let view = MarkedView::new(5, 6);
        let baseline = |volumes: &[u64], continuity| {
            let mut survey = Survey::default();
            let volume = |id: &u64| Volume { id: VolumeId(*id), space, group, ..Volume::default() };
            survey.cluster.volumes = volumes.iter().map(volume).collect();
            Baseline { survey, views: [(group, view)].into(), continuity: [(group, continuity)].into() }
        };
        let need = |before| baseline(&[1, 3], 7).need(&before, space, group, group);

        let whole = vec![VolumeId(3), VolumeId(2)];
        assert_eq!(need(baseline(&[1, 2], 7)), Need { since: Some(view), whole, is_unchanged: false });
        assert_eq!(need(baseline(&[1, 3], 8)), Need::default());
        assert_eq!(need(baseline(&[], 7)), Need::default());
    }
}
