//! Applies the [withdrawals](weft_core::image::withdrawals) that a standby knows and its source has lost.

use weft_core::governance::Change;
use weft_core::governance::erasures::{self, Erasure};
use weft_core::governance::hints::Birth;
use weft_core::ids::{GroupId, PrincipalId, SpaceId, VolumeId};
use weft_core::image::Part;
use weft_core::image::withdrawals::Withdrawal;
use weft_core::level::FeatureLevel;
use weft_core::machine;
use weft_core::namespace::restrictions::{MAX_BATCH, Restriction, space_of};
use weft_core::refusal::Refusal;
use weft_core::site::trust::TrustCommand;
use weft_core::site::{SiteCommand, access_keys};
use weft_core::view::{View, ViewError};
use weft_proto::image::unexpected;

use super::Images;
use crate::governance::restrict;
use crate::meta::Group;
use crate::site::lead::Act;

impl Images {
    /// Proposes nothing for those that are known, so a source that has stopped writing accepts them too.
    pub(super) async fn withdraw(&self, group: &Group, space: SpaceId, list: Vec<Withdrawal>) -> Result<(), Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        if space != Part::Cluster.space() {
            let trees: Option<Vec<Birth>> = list.iter().map(Withdrawal::tree).collect();
            return match trees {
                Some(trees) => erase(group, space, trees).await,
                None => Box::pin(self.check_withheld_in(group, space, list)).await,
            };
        }
        if group.id() != GroupId::SYSTEM {
            return Err(unexpected());
        }

        for withdrawal in list {
            match withdrawal {
                Withdrawal::Erasure(erasure) => self.record_erasure(group, erasure).await?,
                Withdrawal::User { id, name } => self.revoke_user(group, id, name).await?,
                _ => return Err(unexpected()),
            }
        }
        Ok(())
    }

    async fn record_erasure(&self, system: &Group, erasure: Erasure) -> Result<(), Refusal> {
        let known = system.read(|view| erasures::find(view, None, &erasure.path, erasure.version)).await?;
        if known.iter().any(|each| each.time == erasure.time) {
            return Ok(());
        }

        Box::pin(self.check_withheld(&erasure)).await?;

        let what = format!("{}@{}, which {} had erased, from a standby", erasure.path, erasure.version, erasure.user);
        let act = Act::new("erasure recovered", what).in_tenant(erasure.tenant);
        self.repeat_change(system, SiteCommand::Govern { by: PrincipalId(0), change: Change::Erased(erasure) }, act)
            .await
    }

    async fn revoke_user(&self, system: &Group, id: PrincipalId, name: String) -> Result<(), Refusal> {
        // Another branch of the history may have given the id to another user.
        let user = system.read(|view| access_keys::user(view, id)).await?;
        let Some(user) = user.filter(|user| !user.revoked && user.principal.name == name) else { return Ok(()) };

        let act =
            Act::new("revocation recovered", format!("user {name}, from a standby")).in_tenant(user.principal.tenant);
        match self.repeat_change(system, SiteCommand::Trust(TrustCommand::RevokeUser { name: name.clone() }), act).await
        {
            Err(Refusal::Invalid { why }) => {
                let why = format!("user {name} is revoked at this standby, and its source cannot repeat that: {why}");
                Err(Refusal::Invalid { why })
            }
            result => result,
        }
    }

    async fn repeat_change(&self, system: &Group, command: SiteCommand, act: Act) -> Result<(), Refusal> {
        let leader = &self.copier.site.leader;
        Box::pin(leader.propose(system, command)).await?;
        Box::pin(leader.note(system, PrincipalId(0), act)).await
    }
}

async fn erase(group: &Group, space: SpaceId, trees: Vec<Birth>) -> Result<(), Refusal> {
    let Some(volume) = group.read(|view| any_volume(view, space)).await? else { return Ok(()) };

    let mut new = Vec::new();
    for tree in trees {
        if !group.read_local(|view| Restriction::of(view, space, tree))?.is_erased {
            new.push((tree, Restriction::erased()));
        }
    }

    for batch in new.chunks(MAX_BATCH) {
        Box::pin(restrict(group, volume, batch.to_vec())).await?;
    }
    Ok(())
}

/// One that is not being purged.
fn any_volume(view: &dyn View, space: SpaceId) -> Result<Option<VolumeId>, ViewError> {
    for (volume, of) in machine::volume_list(view)? {
        if of == space && space_of(view, volume)?.is_some() {
            return Ok(Some(volume));
        }
    }
    Ok(None)
}
