//! A group that is applying an image answers no reads, and must finish all the same.

use weft_core::entry::Command;
use weft_core::ids::{GroupId, SiteId};
use weft_core::image::intake::ImageStep;
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;

use super::cluster::{Cluster, quick};
use crate::meta::Group;

const DATA: GroupId = GroupId(1);

async fn step(group: &Group, step: ImageStep) -> Result<Outcome, Refusal> {
    group.propose(None, Command::Step(Step::Image(Box::new(step)))).await
}

#[tokio::test(start_paused = true)]
async fn a_group_finishes_applying_an_image_after_a_restart_or_a_clock_step() {
    for restarts in [true, false] {
        let mut cluster = Cluster::new(1, quick()).await;
        cluster.groups(0).bootstrap(DATA).await.unwrap();
        let mut group = cluster.groups(0).group(DATA).unwrap();
        group.propose(None, Command::RaiseFeatureLevel(FeatureLevel::MAX.0)).await.unwrap();

        let (round, site) = (1, SiteId(1));
        for next in [ImageStep::Begin { round, site }, ImageStep::Freeze { round }, ImageStep::Apply { round }] {
            step(&group, next).await.unwrap();
        }
        assert!(matches!(group.read_local(machine::volume_list), Err(Refusal::Busy { .. })));

        if restarts {
            drop(group);
            cluster.stop(0).await;
            cluster.start(0).await;
            cluster.groups(0).bootstrap(DATA).await.unwrap();
            group = cluster.groups(0).group(DATA).unwrap();
        } else {
            group.advance().check_clock(group.now());
            cluster.pass(3600);
            group.advance().check_clock(group.now());
        }

        assert_eq!(step(&group, ImageStep::Apply { round }).await, Ok(Outcome::Stepped { more: false }));
        assert_eq!(group.read_local(machine::volume_list), Ok(Vec::new()));
    }
}
