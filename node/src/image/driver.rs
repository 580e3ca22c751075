//! Takes the cluster's import through its phases. The leader of the system group does it, and the next one resumes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::sync::watch;
use weft_core::ids::GroupId;
use weft_core::image::ImageAsk;
use weft_core::image::handover::{Role, Stance};
use weft_core::image::import::{self, Import, Phase, RESUMABLE_S, Supplier};
use weft_core::image::intake::{self, ImageStep};
use weft_core::refusal::Refusal;

use super::Images;
use super::control::change;
use crate::meta::Group;
use crate::mirror::standby::Standby;
use crate::mirror::{Mirrors, handover};
use crate::shutdown::stopped;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A node that has no import polls less often.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
const ERROR_DELAY: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(crate) async fn run(mirrors: Arc<Mirrors>, mut stop: watch::Receiver<bool>) {
    let images = &mirrors.images;
    let work = async {
        let mut standby = Standby::default();
        loop {
            images.views.expire(|id| images.groups.group(id).is_some());
            images.rounds.expire();
            let system = images.copier.site.route.led();
            let import =
                system.as_ref().and_then(|system| system.read_local(import::state).ok()?).filter(Import::is_active);
            let Some((system, import)) = system.zip(import) else {
                standby = Standby::default();
                // Either way it looks again.
                let _ = tokio::time::timeout(IDLE_INTERVAL, images.fenced.notified()).await;
                continue;
            };

            let turn = async {
                match (import.phase, &import.supplier) {
                    (Phase::Receiving, Supplier::Site(site)) => {
                        Box::pin(standby.turn(&mirrors, &system, *site, &import)).await
                    }
                    _ => Box::pin(images.advance(&system, &import)).await,
                }
            };
            let result = tokio::select! {
                biased;
                result = turn => result,
                () = until_abandoned(&system, &import) => Ok(()),
            };
            if let Err(refusal) = result {
                tracing::info!(%refusal, phase = ?import.phase, "the import failed; will retry");
                tokio::time::sleep(ERROR_DELAY).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = stopped(&mut stop) => {}
        () = work => {}
        () = handover::run(mirrors.clone()) => {}
    }
}

/// Returns when this node stops leading, or the import is ended while it receives or fences.
async fn until_abandoned(system: &Group, import: &Import) {
    let may_be_ended = import.phase == Phase::Receiving || import.is_fenced();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_ended = |now: Import| now.supplier != import.supplier || now.phase == Phase::Ending && may_be_ended;
        if !system.leading() || system.read_local(import::state).is_ok_and(|now| now.is_none_or(is_ended)) {
            return;
        }
    }
}

impl Images {
    /// Does the work of one phase.
    async fn advance(&self, system: &Group, import: &Import) -> Result<(), Refusal> {
        let round = import.round;
        let next = async |how: &(dyn Fn(Import) -> Result<Import, Refusal> + Sync)| {
            let is_current = |known: &Import| known.round == round && known.phase == import.phase;
            change(system, |known| if is_current(&known) { how(known) } else { Ok(known) }).await.map(drop)
        };

        match import.phase {
            Phase::Receiving => match self.reason_to_give_up(system, import)? {
                Some(why) => next(&|known| known.cancel(&why)).await,
                None => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    Ok(())
                }
            },
            Phase::Freezing => match self.freeze(round).await {
                Err(Refusal::Invalid { why }) if import.current.is_none() => next(&|known| known.cancel(&why)).await,
                Err(refusal) => Err(refusal),
                Ok(()) => next(&|known| Ok(in_phase(known, Phase::Applying))).await,
            },
            Phase::Applying => {
                self.system_last(system, &ImageStep::Apply { round }).await?;
                next(&|known| Ok(known.applied())).await
            }
            Phase::Ending => {
                // The image has only the time of the backup before it.
                if let Some(began) = import.current.filter(|_| !import.is_standby()) {
                    self.finish(GroupId::SYSTEM, &ImageStep::NoteBackup { began }).await?;
                }
                if import.current.is_some() && import.is_standby() {
                    self.fence_older_maps(system).await?;
                }
                let site = self.copier.map.get().site;
                self.system_last(system, &ImageStep::End { round, site, random: self.copier.rng.roll() }).await?;
                // The image may be of a cluster whose clock was ahead.
                system.rewind_times().await?;
                next(&|known| Ok(in_phase(known, Phase::Done))).await
            }
            Phase::Fencing => match self.fence(system, round).await {
                Ok(()) => next(&|known| Ok(in_phase(with_trouble(known, None), Phase::Fenced))).await,
                Err(why) => {
                    next(&|known| Ok(with_trouble(known, Some(why.clone())))).await?;
                    Err(Refusal::InUse { why })
                }
            },
            _ => {
                tokio::time::sleep(POLL_INTERVAL).await;
                Ok(())
            }
        }
    }

    /// An interrupted restore keeps chunks that nothing counts.
    fn reason_to_give_up(&self, system: &Group, import: &Import) -> Result<Option<String>, Refusal> {
        if system.settled_now().secs > import.wanted.secs + RESUMABLE_S {
            return Ok(Some("the restore was interrupted for more than a day".into()));
        }
        Ok(system
            .read_local(|view| intake::check_empty(view, GroupId::SYSTEM))?
            .err()
            .map(|refusal| refusal.to_string()))
    }

    /// The system group is first, so that no volume is created meanwhile. A group that was added during the round has
    /// not begun it.
    async fn freeze(&self, round: u64) -> Result<(), Refusal> {
        let site = self.copier.map.get().site;
        for group in self.all_groups() {
            self.finish(group, &ImageStep::Begin { round, site }).await?;
            self.finish(group, &ImageStep::Freeze { round }).await?;
        }
        Ok(())
    }

    /// The system group is first, so that no volume is created meanwhile. The error gives the cause and its remedy.
    async fn fence(&self, system: &Group, round: u64) -> Result<(), String> {
        let site = self.copier.map.get().site;
        let role = system.read_local(Role::read).map_err(|refusal| refusal.to_string())?;
        let ask = match role.handover.yielded {
            Some((_, claim)) if claim.stance == Stance::Preparing => ImageAsk::FenceForMove { round, site },
            _ => ImageAsk::Step(ImageStep::Fence { round, site }),
        };
        self.fence_group(GroupId::SYSTEM, &ask).await?;

        crate::site::refresh(system, &self.copier.map).map_err(|refusal| refusal.to_string())?;
        try_join_all(self.all_groups().into_iter().map(|group| self.fence_group(group, &ask))).await.map(drop)
    }

    async fn fence_group(&self, group: GroupId, ask: &ImageAsk) -> Result<(), String> {
        self.call_until_done(group, ask).await.map_err(|refusal| match refusal {
            Refusal::InUse { why } => why,
            other => format!("metadata group {group} is unavailable ({other}); bring its nodes back"),
        })
    }

    /// Has all groups finish a step. The map then shows no volume before its records exist.
    async fn system_last(&self, system: &Group, step: &ImageStep) -> Result<(), Refusal> {
        let others = self.all_groups().into_iter().filter(|group| *group != GroupId::SYSTEM);
        try_join_all(others.map(|group| self.finish(group, step))).await?;
        self.finish(GroupId::SYSTEM, step).await?;

        crate::site::refresh(system, &self.copier.map)?;
        crate::governance::leader::distribute(&self.copier.site.leader, system).await
    }
}

fn in_phase(mut import: Import, phase: Phase) -> Import {
    import.phase = phase;
    import
}

fn with_trouble(mut import: Import, why: Option<String>) -> Import {
    import.trouble = why;
    import
}
