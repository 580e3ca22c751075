//! Holds named snapshots for releases, and ends the holds and pins of releases that are gone. It runs on the leader of
//! the group that has the snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_core::entry::{Command, Cred};
use weft_core::governance::audit::Event;
use weft_core::governance::hints::{Birth, ReleaseIdentity};
use weft_core::governance::holds::PinId;
use weft_core::governance::{Change, GovernAnswer, GovernAsk, governs};
use weft_core::ids::{Epoch, GroupId, Ino, SpaceId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::op::Op;
use weft_core::namespace::snapshot::{self, SnapshotHold, parse_pin_name};
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, Volume};

use super::leader::malformed;
use super::liveness::is_purged;
use super::{Enforcer, Liveness, Request};
use crate::meta::{Group, Groups};

/// Between attempts to clean up after a purge.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

impl Request<'_> {
    pub(super) async fn hold_snapshot(
        &self,
        group: &Group,
        cred: &Cred,
        input: Ino,
        hold: SnapshotHold,
    ) -> Result<(), Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;

        let volumes = BTreeSet::from([self.volume]);
        let is_owner = group.read(|view| snapshot::may_take(view, cred, &volumes)).await?;
        if !is_owner && !governs(self.user, self.tenant()) {
            let found = group.read(|view| self.judging(view, cred, |judge| judge.inspect_at(Some(hold.epoch), input)));
            if !found.await?.ok_or(Refusal::NoEntry)?.readable {
                return Err(Refusal::Denied);
            }
        }

        let step = Step::HoldSnapshot { volume: self.volume, hold: Box::new(hold) };
        group.propose(None, Command::Step(step)).await.map(drop)
    }

    /// It needs no permission, because it ends only the holds of a release that is gone. For a governor, who may have
    /// erased the release unread, it ends the pins too.
    pub(super) async fn end_holds(&self, group: &Group, tree: Birth) -> Result<(), Refusal> {
        let space = self.volume_in_map().await?.space;
        let volumes: Vec<Volume> = self.enforcer.map.index().volumes_of(space).cloned().collect();
        for volume in volumes {
            self.enforcer.end_holds(group, volume.id, |holder| holder.tree == tree).await?;
            if governs(self.user, self.user.tenant) && !is_purged(&volume) {
                self.enforcer.end_pins(group, &volume, |holder| holder.tree == tree).await?;
            }
        }
        Ok(())
    }
}

impl Enforcer {
    /// Whether a volume's snapshots, or one of them, may keep the input of a release. A pin without a holder counts.
    pub(super) async fn keeps_inputs(
        &self,
        group: &Group,
        volume: VolumeId,
        epoch: Option<Epoch>,
    ) -> Result<bool, Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        let space = self.map.get().volume(volume).ok_or(Refusal::Busy { retry_after_ms: 100 })?.space;
        let mut snapshots = group.read(|view| snapshot::protected(view, volume)).await?;
        snapshots.retain(|each| epoch.is_none_or(|epoch| epoch == each.epoch));

        for each in snapshots {
            let holds = group.read_local(|view| snapshot::holds(view, volume, Some(each.epoch)))?;
            let mut holders: Vec<ReleaseIdentity> = holds.iter().map(|hold| hold.holder).collect();
            if let Some((uid, id)) = parse_pin_name(&each.name) {
                let Some(holder) = self.pin_holder(space, PinId { uid, id }).await? else { return Ok(true) };
                holders.push(holder);
            }

            for holder in holders {
                if self.is_gone(&holder).await != Ok(true) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    pub(super) async fn pin_holder(&self, space: SpaceId, pin: PinId) -> Result<Option<ReleaseIdentity>, Refusal> {
        match self.reporter.ask(GovernAsk::PinHolder { space, pin }).await? {
            GovernAnswer::PinHolder(holder) => Ok(holder),
            _ => Err(malformed("the system group sent no holder")),
        }
    }

    async fn is_gone(&self, release: &ReleaseIdentity) -> Result<bool, Refusal> {
        Liveness::new(self.reporter.site(), &self.storage).await?.is_gone_for_good(release).await
    }

    async fn end_holds(
        &self,
        group: &Group,
        volume: VolumeId,
        may_be_gone: impl Fn(&ReleaseIdentity) -> bool,
    ) -> Result<(), Refusal> {
        for hold in group.read(|view| snapshot::holds(view, volume, None)).await? {
            if may_be_gone(&hold.holder) && self.is_gone(&hold.holder).await? {
                group.propose(None, Command::Step(Step::EndHold { volume, hold: Box::new(hold) })).await?;
            }
        }
        Ok(())
    }

    /// Ends a group's holds and pins for the releases that are gone from some spaces.
    async fn sweep(&self, group: &Group, spaces: &BTreeSet<SpaceId>) -> Result<(), Refusal> {
        if group.level()? < FeatureLevel::REFERENCES {
            return Ok(());
        }

        let map = self.map.get();
        for volume in &map.volumes {
            if volume.group != group.id() || is_purged(volume) {
                continue;
            }
            self.end_holds(group, volume.id, |holder| spaces.contains(&holder.space)).await?;
            self.end_pins(group, volume, |holder| spaces.contains(&holder.space)).await?;
        }
        Ok(())
    }

    async fn end_pins(
        &self,
        group: &Group,
        volume: &Volume,
        may_be_gone: impl Fn(&ReleaseIdentity) -> bool,
    ) -> Result<(), Refusal> {
        for each in group.read_local(|view| snapshot::protected(view, volume.id))? {
            let Some((uid, id)) = parse_pin_name(&each.name) else { continue };
            let pin = PinId { uid, id };
            if let Some(holder) = self.pin_holder(volume.space, pin).await?
                && may_be_gone(&holder)
                && self.is_gone(&holder).await?
            {
                self.end_pin(group, volume, pin).await?;
            }
        }
        Ok(())
    }

    async fn end_pin(&self, group: &Group, volume: &Volume, pin: PinId) -> Result<(), Refusal> {
        let op = Op::Unpin { uid: pin.uid, id: pin.id };
        match group.propose(None, Command::Op { volume: volume.id, op }).await {
            Ok(_) => {}
            // A clone or a mirror needs it, or it was deleted meanwhile.
            Err(Refusal::Cloned { .. } | Refusal::InUse { .. } | Refusal::Mirrored | Refusal::NoSnapshot { .. }) => {
                return Ok(());
            }
            Err(refusal) => return Err(refusal),
        }

        self.reporter.push(Event {
            time_ms: self.clock.now().millis(),
            tenant: volume.tenant,
            action: "snapshot-deleted".into(),
            volume: volume.id,
            path: "/".into(),
            detail: format!("snapshot {}, whose release is gone", snapshot::pin_name(pin.uid, pin.id)),
            ..Event::default()
        });
        self.reporter.change(Change::HoldPin { space: volume.space, pin, holder: None }).await
    }
}

/// No client retires the releases of a purged volume, so this ends their pins and holds. It acts only on a purge that it
/// has seen: a volume that is merely absent may have been left out of a restore. Followers keep the work, in case they
/// come to lead.
pub(super) async fn follow_purges(enforcer: &Enforcer, groups: &Groups) {
    let mut maps = enforcer.map.watch();
    let mut known = BTreeSet::new();
    let mut pending = BTreeMap::<GroupId, BTreeSet<SpaceId>>::new();
    loop {
        let present = unpurged(&maps.borrow_and_update());
        for (_, space) in known.difference(&present) {
            for group in groups.all() {
                pending.entry(group.id()).or_default().insert(*space);
            }
        }
        known = present;

        for group in groups.at_work() {
            let Some(spaces) = pending.get(&group.id()) else { continue };
            match enforcer.sweep(&group, spaces).await {
                Ok(()) => _ = pending.remove(&group.id()),
                Err(refusal) => {
                    tracing::debug!(group = %group.id(), %refusal, "failed to end the pins of purged releases")
                }
            }
        }
        _ = tokio::time::timeout(RETRY_INTERVAL, maps.changed()).await;
    }
}

fn unpurged(map: &ClusterMap) -> BTreeSet<(VolumeId, SpaceId)> {
    map.volumes.iter().filter(|volume| !is_purged(volume)).map(|volume| (volume.id, volume.space)).collect()
}
