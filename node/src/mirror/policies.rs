//! Gives a mirror the policies, protected aliases and tenant of its source. They travel with each offer.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_core::access::guard::{self, Edit, Mirrored};
use weft_core::governance::protection::Protection;
use weft_core::governance::{Change, GovernAnswer, GovernAsk};
use weft_core::ids::VolumeId;
use weft_core::level::FeatureLevel;
use weft_core::mirror::frame::{MirrorResponse, Offered};
use weft_core::mirror::restrictions::{attached_late, check_unrestricted};
use weft_core::namespace::restrictions::{RestrictionSummary, space_of};
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, Volume};

use super::Mirrors;
use crate::governance::{ask_as_node, protections, rebind};
use crate::meta::Group;

/// How long a new mirror waits for this node's map to show its tenant, before it asks again.
const MAP_WAIT: Duration = Duration::from_secs(2);

/// As in [`MirrorResponse::Shared`].
#[derive(Default)]
pub(super) struct Governance {
    pub(super) policies: Option<Mirrored>,
    pub(super) tenant: Option<String>,
    /// `None` if the source did not say.
    pub(super) protections: Option<Vec<Protection>>,
    pub(super) groups: Vec<String>,
}

impl Mirrors {
    /// The response to a request for a volume's snapshots, for a peer of level `peer`.
    pub(super) async fn with_governance(
        &self,
        group: &Group,
        volume: &Volume,
        offered: Offered,
        peer: FeatureLevel,
    ) -> Result<MirrorResponse, Refusal> {
        if peer < FeatureLevel::REFERENCES {
            group
                .read_local(|view| check_unrestricted(view, volume.id, offered.base.epoch, offered.latest.epoch))??;
        }

        let map = self.map.get();
        let policies = group.read_local(|view| guard::for_mirror(view, &map.volumes, volume.id))??;
        let tenant = self.site.key_store.as_ref().filter(|_| volume.tenant.0 != 0).map(|key_store| {
            let named = key_store.rules.get().tenant(volume.tenant).map(|tenant| tenant.name.clone());
            named.unwrap_or_else(|| format!("tenant-{}-{}", map.site, volume.tenant))
        });

        // Data must reach the mirror also while the system group is unavailable.
        let mut known = None;
        if self.site.key_store.is_some()
            && peer.min(group.level()?) >= FeatureLevel::RECOVERY
            && let Ok(protections) = protections(&self.site, volume.slot, None).await
        {
            known = Some(protections);
        }

        let groups = match &self.site.key_store {
            Some(keys) if peer >= FeatureLevel::REFERENCES => {
                keys.rules.reserved().names(&keys.rules.get(), volume.tenant)
            }
            _ => Vec::new(),
        };
        if !groups.is_empty() {
            let offered = Box::new(offered);
            return Ok(MirrorResponse::Shared { offered, policies, tenant, protections: known, groups });
        }
        if let Some(protections) = known {
            return Ok(MirrorResponse::Protected { offered: Box::new(offered), policies, tenant, protections });
        }

        match policies {
            _ if peer >= FeatureLevel::RECOVERY && (policies.is_some() || tenant.is_some()) => {
                Ok(MirrorResponse::Governed { offered: Box::new(offered), policies, tenant })
            }
            Some((_, false)) => Err(too_old()),
            Some((_, true)) | None => Ok(MirrorResponse::Offered(offered)),
        }
    }

    /// Gives a new mirror to the tenant of its source. Until then it looks shared.
    pub(super) async fn place_in_tenant(&self, group: &Group, volume: VolumeId, tenant: String) -> Result<(), Refusal> {
        let has_tenant = |map: &ClusterMap| map.volume(volume).is_some_and(|volume| volume.tenant.0 != 0);
        if group.level()? < FeatureLevel::RECOVERY || self.site.key_store.is_none() || has_tenant(&self.map.get()) {
            return Ok(());
        }

        ask_as_node(&self.site, GovernAsk::Change(Change::PlaceMirror { volume, tenant })).await?;
        if !self.map.watch_until(MAP_WAIT, has_tenant).await {
            return Err(Refusal::Busy { retry_after_ms: 100 });
        }
        Ok(())
    }

    /// Call it before the offered snapshot is published.
    pub(super) async fn govern(
        &self,
        group: &Group,
        volume: VolumeId,
        token: u64,
        source: Governance,
    ) -> Result<(), Refusal> {
        if group.level()? < FeatureLevel::RECOVERY {
            return if matches!(source.policies, Some((_, false))) { Err(too_old()) } else { Ok(()) };
        }

        Box::pin(self.reserve_gids(group, volume, source.groups)).await?;
        if let Some(theirs) = source.protections.filter(|_| self.site.key_store.is_some()) {
            self.protect(group, volume, token, theirs).await?;
        }

        let Some((policies, _)) = source.policies else { return Ok(()) };
        let late = group.read_local(|view| attached_late(view, volume, &policies))?;

        // The first mark outlasts a crash, and the second a search that began in between.
        self.mark_uncovered(group, &late).await?;
        rebind(group, &self.map, volume, &Edit::Mirror(policies)).await?;
        self.mark_uncovered(group, &late).await
    }

    /// Notes that results at this site may have been derived from data before it came under these policies.
    pub(super) async fn mark_uncovered(&self, group: &Group, policies: &BTreeSet<String>) -> Result<(), Refusal> {
        self.ask_for_searches(group, policies, |policy| Change::MarkUncovered { policy }).await
    }

    pub(super) async fn ask_for_searches(
        &self,
        group: &Group,
        policies: &BTreeSet<String>,
        change: fn(String) -> Change,
    ) -> Result<(), Refusal> {
        if self.site.key_store.is_none() || group.cluster_level() < FeatureLevel::REFERENCES {
            return Ok(());
        }
        for policy in policies {
            Box::pin(ask_as_node(&self.site, GovernAsk::Change(change(policy.clone())))).await?;
        }
        Ok(())
    }

    /// Reserves the names of policies before a mirror first inherits them.
    pub(super) async fn note_inherited(
        &self,
        group: &Group,
        volume: VolumeId,
        policies: BTreeSet<String>,
    ) -> Result<(), Refusal> {
        let Some(key_store) = &self.site.key_store else { return Ok(()) };
        let known = group.read_local(|view| match space_of(view, volume)? {
            Some(space) => RestrictionSummary::of(view, space).map(|summary| summary.policies),
            None => Ok(Vec::new()),
        })?;

        for policy in policies {
            let is_shared = self.map.get().volume(volume).is_some_and(|volume| volume.tenant.0 == 0);
            if is_shared && key_store.rules.get().policy(&policy).is_some_and(|own| own.tenant.0 != 0) {
                tracing::warn!(%volume, %policy, "a tenant has this policy's name, so a shared mirror's results are closed");
            }
            if !known.contains(&policy) {
                Box::pin(ask_as_node(&self.site, GovernAsk::Change(Change::NoteInherited { volume, policy }))).await?;
            }
        }
        Ok(())
    }

    async fn reserve_gids(&self, group: &Group, volume: VolumeId, groups: Vec<String>) -> Result<(), Refusal> {
        let Some(key_store) = &self.site.key_store else { return Ok(()) };
        if groups.is_empty() || group.cluster_level() < FeatureLevel::REFERENCES {
            return Ok(());
        }

        let Some(space) = group.read_local(|view| space_of(view, volume))? else { return Ok(()) };
        if !key_store.rules.reserved().covers(space, &groups) {
            ask_as_node(&self.site, GovernAsk::Change(Change::MirrorGids { space, groups })).await?;
        }
        Ok(())
    }

    async fn protect(
        &self,
        group: &Group,
        volume: VolumeId,
        token: u64,
        theirs: Vec<Protection>,
    ) -> Result<(), Refusal> {
        let Some(slot) = self.map.get().volume(volume).map(|volume| volume.slot) else { return Ok(()) };
        let protections = theirs.clone();
        let (known, change) = if group.cluster_level() >= FeatureLevel::REFERENCES {
            (GovernAsk::ReceivedProtections { slot, token }, Change::MergeProtections { volume, token, protections })
        } else {
            (GovernAsk::Protections { slot, path: None }, Change::ProtectMirror { volume, protections })
        };

        if ask_as_node(&self.site, known).await? != GovernAnswer::Protections(theirs) {
            ask_as_node(&self.site, GovernAsk::Change(change)).await?;
        }
        Ok(())
    }
}

fn too_old() -> Refusal {
    let why = "the source has a policy on a directory that was rebuilt or cloned, which the mirror's site would not \
               enforce: upgrade that site, or attach the policy to the directory again";
    Refusal::Invalid { why: why.into() }
}
