//! The requests that start and end an import, on the leader of the system group.

use std::collections::BTreeMap;

use weft_core::ids::{GroupId, SiteId, SpaceId};
use weft_core::image::backups;
use weft_core::image::handover::{Claim, Role, Takeover};
use weft_core::image::import::{self, Import, Phase, Supplier};
use weft_core::image::intake::{self, ImageStep};
use weft_core::image::{Description, ImageAsk, ImageReply, Layout};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;
use weft_proto::image::{ImageCalls, unexpected};

use super::{Images, Sender, step};
use crate::meta::Group;
use crate::site::lead::Act;

/// The longest id of a backup.
const MAX_ID: u64 = 128;

impl Images {
    pub(super) async fn control(&self, sender: Sender, system: &Group, ask: ImageAsk) -> Result<ImageReply, Refusal> {
        let now = system.now();
        // A retry may find its act done and not recorded. So the record comes first, or a repeat has one too.
        let note = async |event, what| self.copier.site.leader.note(system, sender.user, Act::new(event, what)).await;
        match ask {
            ImageAsk::Status => {}
            ImageAsk::NoteBackup { backup, began } => {
                Refusal::check_size("the backup's id", backup.len() as u64, MAX_ID)?;
                step(system, ImageStep::NoteBackup { began }).await?;
                note("backup created", format!("backup {backup}")).await?;
                return Ok(ImageReply::Done);
            }
            ImageAsk::NoteRepository(report) => {
                Refusal::check_size("the location", report.location.len() as u64, backups::MAX_LOCATION_BYTES as u64)?;
                step(system, ImageStep::NoteRepository(report)).await?;
                return Ok(ImageReply::Done);
            }
            ImageAsk::AllowStandby { site, on } => {
                let name = self.site_name(site)?;
                if system.read(import::standbys).await?.contains(&site) != on {
                    note(if on { "standby allowed" } else { "standby disallowed" }, format!("site {name}")).await?;
                    step(system, ImageStep::AllowStandby { site, on }).await?;
                }
                return Ok(ImageReply::Done);
            }
            ImageAsk::Restore { backup, image } => return self.restore(sender, system, backup, &image, &[]).await,
            ImageAsk::RestoreWithOwners { backup, image, owners } => {
                return self.restore(sender, system, backup, &image, &owners).await;
            }
            ImageAsk::Touch { round } => {
                change(system, |known| known.require_receiving(round).map(|()| wanted_at(known, now))).await?;
            }
            ImageAsk::Commit { round, as_of } => drop(change(system, |known| known.commit(round, as_of)).await?),
            ImageAsk::Dismiss { round } => {
                let dismiss = |mut role: Role| {
                    role.import.take_if(|known| known.round == round && !known.is_active());
                    Ok(role)
                };
                change_role(system, dismiss).await?;
            }
            ImageAsk::Standby { site } => {
                let name = self.site_name(site)?;
                let (_, is_new) = self.start(system, Supplier::Site(site)).await?;
                note(if is_new { "standby started" } else { "standby repeated" }, format!("of site {name}")).await?;
            }
            ImageAsk::FollowWithLoss { site } => {
                let name = self.site_name(site)?;
                let before = system.read(Role::read).await?;
                let after = match before.is_bound_elsewhere(site) {
                    true => self.follow_successor(system, site).await?,
                    false => change_role(system, |role| Ok(role.accept_loss(site))).await?,
                };
                let repeat = if after == before { ", with nothing left to change" } else { "" };
                note("loss accepted", format!("to follow site {name}{repeat}")).await?;
                self.start(system, Supplier::Site(site)).await?;
            }
            ImageAsk::Cancel if system.read(Role::read).await?.plan().is_some() => {
                note("handover cancelled", "the source writes again".into()).await?;
                change_role(system, |role| Ok(role.abandon_plan())).await?;
            }
            ImageAsk::Cancel => drop(change(system, |known| known.cancel("it was cancelled")).await?),
            ImageAsk::FailOver { site } | ImageAsk::FailOverAndFence { site } => {
                let fence = matches!(ask, ImageAsk::FailOverAndFence { .. });
                if fence {
                    system.cluster_level().require(FeatureLevel::HANDOVER)?;
                }

                let was_ending = system.read(import::state).await?.is_some_and(|known| known.ends);
                change_role(system, |role| role.fail_over(site, fence)).await?;
                let event = if was_ending { "failover repeated" } else { "site failed over" };
                note(event, format!("from site {}", self.site_name(site).unwrap_or(site.to_string()))).await?;
            }
            ImageAsk::Prepare { site, takeover } => {
                system.cluster_level().require(FeatureLevel::HANDOVER)?;
                let name = self.site_name(site)?;
                if change_role(system, |role| role.prepare(site, takeover, now)).await?.plan().is_some() {
                    let event = if takeover == Takeover::Swap { "switchover started" } else { "failover started" };
                    note(event, format!("from site {name}")).await?;
                }
            }
            ImageAsk::Contact { site } => return self.contact(site).await.map(ImageReply::Claim),
            ImageAsk::Exchange { site, claim } => {
                return Ok(ImageReply::Claim(Some(self.hear(system, site, &claim).await?)));
            }
            _ => return Err(unexpected()),
        }

        system
            .read(|view| {
                Ok(ImageReply::Status { import: import::state(view)?, standbys: import::standbys(view)?, now })
            })
            .await
    }

    async fn contact(&self, site: SiteId) -> Result<Option<Claim>, Refusal> {
        let mirrors = self.copier.storage.mirrors.get().and_then(std::sync::Weak::upgrade);
        let mirrors = mirrors.ok_or(Refusal::Busy { retry_after_ms: 100 })?;
        mirrors.contact(site).await
    }

    async fn follow_successor(&self, system: &Group, site: SiteId) -> Result<Role, Refusal> {
        system.cluster_level().require(FeatureLevel::HANDOVER)?;
        let Some(claim) = self.contact(site).await? else {
            let why = "that site does not say which sites it has taken over from: check its status, and run `weft site \
                       trust import --standby FILE` there";
            return Err(Refusal::Invalid { why: why.into() });
        };

        let here = self.copier.map.get().site;
        change_role(system, |role| {
            let round = next_round(system, role.import.as_ref())?;
            role.follow_successor(site, &claim, here, round)
        })
        .await
    }

    pub(super) fn site_name(&self, site: SiteId) -> Result<String, Refusal> {
        let map = self.copier.map.get();
        let peer = map.peers.iter().find(|peer| peer.site == site);
        peer.map(|peer| peer.name.clone()).ok_or_else(|| Refusal::Invalid { why: "that site is not trusted".into() })
    }

    async fn restore(
        &self,
        sender: Sender,
        system: &Group,
        backup: String,
        image: &Description,
        owners: &[SpaceId],
    ) -> Result<ImageReply, Refusal> {
        Refusal::check_size("the backup's id", backup.len() as u64, MAX_ID)?;
        let what = format!("backup {backup} of cluster {}", image.name);
        let known = system.read(import::state).await?;
        if known.is_none_or(|known| known.current.is_none() && known.phase == Phase::Receiving) {
            // An image that does not fit must not displace a restore that is under way.
            self.check_empty().await?;
            self.plan(system, image, &[], owners).await?;
        }

        let (import, is_new) = self.start(system, Supplier::Backup(backup)).await?;
        if !is_new {
            self.copier.site.leader.note(system, sender.user, Act::new("restore repeated", what)).await?;
            return Ok(ImageReply::Started { import, layout: Layout::default() });
        }

        let layout = self.begin(system, import.round, image, owners).await?;
        self.copier.site.leader.note(system, sender.user, Act::new("restore started", what)).await?;
        Ok(ImageReply::Started { import, layout })
    }

    /// Starts an import, unless the same one is too far along. Returns it, and whether it is new.
    async fn start(&self, system: &Group, supplier: Supplier) -> Result<(Import, bool), Refusal> {
        let now = system.now();
        let known = system.read(Role::read).await?;
        let round = next_round(system, known.import.as_ref())?;

        let import = Import::start(known.import.clone(), supplier, round, now)?;
        let is_new = import.round == round;
        let mut role = known.clone();
        if is_new {
            self.check_empty().await?;
            role = role.with_new_import(import.clone());
        } else {
            role.import = Some(import.clone());
        }

        match swap(system, known, role).await {
            Err(Refusal::Changed) => Err(Refusal::Busy { retry_after_ms: 0 }),
            swapped => swapped.map(|()| (import, is_new)),
        }
    }

    async fn check_empty(&self) -> Result<(), Refusal> {
        for group in self.all_groups() {
            self.call(group, ImageAsk::CheckEmpty).await?;
        }
        Ok(())
    }

    /// The system group is first.
    pub(crate) fn all_groups(&self) -> Vec<GroupId> {
        self.copier.map.get().groups.iter().map(|group| group.id).collect()
    }

    async fn plan(
        &self,
        system: &Group,
        image: &Description,
        pending: &[(SpaceId, GroupId)],
        owners: &[SpaceId],
    ) -> Result<Layout, Refusal> {
        let here = system.read(Description::read).await?;
        crate::site::refresh(system, &self.copier.map)?;
        Layout::plan_with_owners(image, &here, &self.copier.map.get(), pending, owners)
    }

    /// [`Images::plan`], after adding a group for each new owner, so that none is taken from the other spaces. If that
    /// is impossible they share groups, because a copy of the data matters more.
    async fn plan_and_add_groups(
        &self,
        system: &Group,
        image: &Description,
        pending: &[(SpaceId, GroupId)],
        owners: &[SpaceId],
    ) -> Result<Layout, Refusal> {
        let mut layout = self.plan(system, image, pending, owners).await?;
        let mut new: BTreeMap<SpaceId, GroupId> = layout.pending(&self.copier.map.get(), &[]).into_iter().collect();
        for (space, _) in pending {
            new.remove(space);
        }

        for _ in owners.iter().filter(|space| new.contains_key(space)) {
            if !new.keys().any(|space| layout.shares_group(*space)) {
                break;
            }
            match self.copier.site.leader.add_group(system).await {
                Err(Refusal::NoSpace { why } | Refusal::Invalid { why }) => {
                    tracing::warn!(
                        why,
                        "cannot add a metadata group for a volume that had its own; volumes will share"
                    );
                    break;
                }
                added => added?,
            }
            layout = self.plan(system, image, pending, owners).await?;
        }
        Ok(layout)
    }

    /// Fixes where the spaces of an image go, and has all groups begin a round.
    pub(crate) async fn begin(
        &self,
        system: &Group,
        round: u64,
        image: &Description,
        owners: &[SpaceId],
    ) -> Result<Layout, Refusal> {
        let pending = system.read(import::state).await?.map(|known| known.groups).unwrap_or_default();
        let layout = self.plan_and_add_groups(system, image, &pending, owners).await?;
        let map = self.copier.map.get();
        change_role(system, |mut role| {
            let known = role.import.as_mut().ok_or_else(no_import)?;
            known.require_receiving(round)?;
            known.groups = layout.pending(&map, &pending);
            role.handover.origin = image.site;
            Ok(role)
        })
        .await?;

        for group in self.all_groups() {
            self.finish(group, &ImageStep::Begin { round, site: map.site }).await?;
        }
        Ok(layout)
    }
}

fn wanted_at(mut import: Import, now: Timestamp) -> Import {
    import.wanted = now;
    import
}

/// A round above all that any group has seen.
pub(crate) fn next_round(system: &Group, known: Option<&Import>) -> Result<u64, Refusal> {
    let (begun, _) = system.read_local(intake::progress)?;
    Ok(begun.max(known.map_or(0, |known| known.round)) + 1)
}

pub(crate) fn no_import() -> Refusal {
    Refusal::Invalid { why: "the cluster is not a standby, and is not being restored".into() }
}

/// Changes the cluster's import, and returns the result.
pub(crate) async fn change(system: &Group, how: impl Fn(Import) -> Result<Import, Refusal>) -> Result<Import, Refusal> {
    let of_role = |mut role: Role| {
        role.import = Some(how(role.import.take().ok_or_else(no_import)?)?);
        Ok(role)
    };
    change_role(system, of_role).await?.import.ok_or_else(no_import)
}

/// Changes the cluster's role, and returns the result.
pub(crate) async fn change_role(
    system: &Group,
    mut how: impl FnMut(Role) -> Result<Role, Refusal>,
) -> Result<Role, Refusal> {
    loop {
        let expected = system.read(Role::read).await?;
        let new = how(expected.clone())?;
        if new == expected {
            return Ok(new);
        }

        match swap(system, expected, new.clone()).await {
            Err(Refusal::Changed) => {}
            swapped => return swapped.map(|()| new),
        }
    }
}

/// Below its feature level, a role is only an import.
async fn swap(system: &Group, expected: Role, new: Role) -> Result<(), Refusal> {
    let swap = match system.cluster_level() >= FeatureLevel::HANDOVER {
        true => ImageStep::SetRole { expected: Box::new(expected), new: Box::new(new) },
        false => ImageStep::SetImport { expected: expected.import.map(Box::new), new: new.import.map(Box::new) },
    };
    step(system, swap).await.map(drop)
}
