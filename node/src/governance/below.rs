//! Binds a strict policy to the root of each volume that is attached below it, so that it holds under any name.
//!
//! The leader that has the junction searches the nested volumes, and each one's own leader binds it. A volume is bound
//! before its junctions are listed, so a later junction finds the policy. Only a governor's detachment ends a binding.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_core::access::guard::{Edit, GovernedJunction, governed_junctions};
use weft_core::access::principal::Principal;
use weft_core::entry::Cred;
use weft_core::governance::audit::Event;
use weft_core::governance::{GovernAnswer, VolumeAsk, governs};
use weft_core::ids::{TenantId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::inode::SlotRef;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::names;
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;
use weft_core::site::{ClusterMap, ROOT_VOLUME, Volume, VolumeState};
use weft_core::view::{View, ViewError};

use super::leader::malformed;
use super::{Enforcer, Request, rebind};
use crate::meta::{Group, Groups};
use crate::site::query::guard;

const MAP_WAIT: Duration = Duration::from_secs(2);
/// Binding a volume waits for the recall of its leases.
const ASK_TIMEOUT: Duration = Duration::from_secs(15);
const INTERVAL: Duration = Duration::from_secs(1);
/// A junction is made just after its volume, and may have been decided under earlier rules.
const ROUNDS: u8 = 2;
/// A search that fails after binding a volume leaves the nested ones to a leader whose rounds may be over.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Fewer failures in a row are usual during an election.
const FAILURES_PER_WARNING: u64 = 30;
const RETRY_AFTER_MS: u32 = 100;

/// One search for the volumes below a policy.
struct Search<'a> {
    enforcer: &'a Enforcer,
    map: &'a ClusterMap,
    policy: &'a str,
    /// `None` in the background.
    user: Option<&'a Principal>,
    dry_run: bool,
}

impl Search<'_> {
    /// Starts at those junctions of a group that are under the policy.
    async fn run_in(&self, junctions: &[(Volume, GovernedJunction)]) -> Result<Vec<VolumeId>, Refusal> {
        let mut pending = Vec::new();
        for (holder, junction) in junctions {
            if junction.policies.contains(self.policy) && self.user.is_none_or(|user| governs(user, holder.tenant)) {
                pending.extend(target(self.map, holder.id, junction.slot).map(|id| (holder.tenant, id)));
            }
        }
        self.run(pending).await
    }

    /// Each volume comes with the tenant that has its junction. Covers all that it can, and returns the live ones.
    async fn run(&self, mut pending: Vec<(TenantId, VolumeId)>) -> Result<Vec<VolumeId>, Refusal> {
        let mut seen = BTreeSet::new();
        let mut covered = BTreeSet::new();
        let mut result = Ok(());
        while let Some((holder, id)) = pending.pop() {
            if !seen.insert((holder, id)) {
                continue;
            }

            let volume = self.map.volume(id).ok_or(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS })?;
            match self.visit(holder, volume).await {
                Ok(nested) => pending.extend(nested.into_iter().map(|id| (volume.tenant, id))),
                Err(refusal) => result = Err(refusal),
            }
            covered.extend(volume.is_live().then_some(id));
        }
        result.map(|()| covered.into_iter().collect())
    }

    /// Returns the volumes to go on with.
    async fn visit(&self, holder: TenantId, volume: &Volume) -> Result<Vec<VolumeId>, Refusal> {
        self.check_authority(holder, volume)?;

        let map_version = self.map.version;
        if !self.dry_run {
            let user = self.user.map(|user| user.name.clone()).unwrap_or_default();
            let bound = self.ask(volume, VolumeAsk::BindRoot { policy: self.policy.into(), user, map_version }).await?;
            // It had the policy already, so its own leader's round covers what is below.
            if bound.is_empty() && self.user.is_none() {
                return Ok(Vec::new());
            }
        }
        self.ask(volume, VolumeAsk::NestedVolumes { map_version }).await
    }

    /// A junction must not let a user or a tenant close a volume that it does not govern.
    fn check_authority(&self, holder: TenantId, volume: &Volume) -> Result<(), Refusal> {
        let reaches = |tenant: TenantId| [TenantId(0), volume.tenant].contains(&tenant);
        let fits = self.enforcer.rules().policy(self.policy).is_some_and(|policy| reaches(policy.tenant));
        if fits && reaches(holder) && self.user.is_none_or(|user| governs(user, volume.tenant)) {
            return Ok(());
        }

        let is_visible = self.user.is_none_or(|user| user.sees(volume.tenant));
        let name = if is_visible { volume.name.clone() } else { volume.id.to_string() };
        let why = format!(
            "the strict policy {} cannot govern volume {name}, which is another tenant's or not yours to govern: attach \
             that volume elsewhere",
            self.policy
        );
        Err(Refusal::InUse { why })
    }

    async fn ask(&self, volume: &Volume, ask: VolumeAsk) -> Result<Vec<VolumeId>, Refusal> {
        let asked = Box::pin(guard(&self.enforcer.reporter.site().leader, volume, &ask));
        let answer = tokio::time::timeout(ASK_TIMEOUT, asked).await;
        match answer.unwrap_or(Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS }))? {
            GovernAnswer::Volumes(volumes) => Ok(volumes),
            _ => Err(malformed("a group sent no list of volumes")),
        }
    }
}

impl Request<'_> {
    /// Covers the volumes below the places that have a policy, in all volumes of the group.
    pub(super) async fn cover(&self, group: &Group, policy: &str, dry_run: bool) -> Result<Vec<VolumeId>, Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        if self.rules.policy(policy).is_none_or(|known| !governs(self.user, known.tenant)) {
            let why = format!("you govern no policy {policy}: `weft policy list` shows them");
            return Err(Refusal::Invalid { why });
        }

        let map = self.enforcer.map_from(self.map_version).await?;
        let junctions = group.read(|view| junctions_in(view, &map, None)).await??;
        let search = Search { enforcer: self.enforcer, map: &map, policy, user: Some(self.user), dry_run };
        search.run_in(&junctions).await
    }

    /// Precedes an allowed mutation. Covers the volume of a new junction, and refuses to move a junction under a strict
    /// policy.
    pub(crate) async fn keep_covered(&self, group: &Group, cred: &Cred, op: &Op) -> Result<(), Refusal> {
        let may_attach = matches!(op, Op::MakeJunction { .. } | Op::Rename { .. }) || !op.switches().is_empty();
        if self.strict.is_empty()
            || !may_attach
            || group.read_local(|view| Guard::of_volume(view, self.volume))?.is_none()
        {
            return Ok(());
        }

        if let Op::MakeJunction { parent, name, slot } = op {
            let above = |view: &dyn View| self.judging(view, cred, |judge| judge.strict_above(*parent, name));
            let policies = group.read(above).await??;
            for policy in &policies {
                let map = self.enforcer.map_from(self.map_version).await?;
                let Some(id) = target(&map, self.volume, *slot) else { break };
                let search =
                    Search { enforcer: self.enforcer, map: &map, policy, user: Some(self.user), dry_run: false };
                search.run(vec![(self.tenant(), id)]).await?;
            }
            return Ok(());
        }

        let entering = group.read_local(|view| self.judging(view, cred, |judge| judge.entering(op)))?;
        if entering.is_empty() {
            return Ok(());
        }

        let map = self.enforcer.map_from(self.map_version).await?;
        let junctions = group.read(|view| junctions_in(view, &map, Some(self.volume))).await??;
        for (dir, policy) in &entering {
            if junctions.iter().any(|(_, each)| each.dirs.contains(dir) && !each.policies.contains(policy)) {
                // Not EXDEV, on which `mv` would copy the nested volume's files and delete them.
                let why =
                    format!("the directory contains a volume: attach the strict policy {policy} to it, then move it");
                return Err(Refusal::InUse { why });
            }
        }
        Ok(())
    }
}

impl Enforcer {
    /// Returns the volume, unless its root had the policy already.
    pub(super) async fn bind_root(
        &self,
        group: &Group,
        volume: VolumeId,
        policy: String,
        user: String,
        map_version: u64,
    ) -> Result<Vec<VolumeId>, Refusal> {
        let map = self.map_from(map_version).await?;
        let detail = format!("policy {policy}, which is strict and above the volume");
        let edit = Edit::Cover { path: Vec::new(), policy };
        if group.read(|view| edit.plan(view, &map.volumes, volume)).await??.is_none() {
            return Ok(Vec::new());
        }

        let time_ms = self.clock.now().millis();
        let tenant = map.volume(volume).map(|volume| volume.tenant).unwrap_or_default();
        let action = "policy-attached".into();
        // The record comes first, because a retry may find nothing left to do. A frozen group refuses the edit.
        if !group.is_frozen() {
            self.reporter.record(Event { time_ms, user, tenant, action, volume, path: String::new(), detail }).await?;
        }

        rebind(group, &self.map, volume, &edit).await?;
        Ok(vec![volume])
    }

    pub(super) async fn nested_volumes(
        &self,
        group: &Group,
        volume: VolumeId,
        map_version: u64,
    ) -> Result<Vec<VolumeId>, Refusal> {
        let map = self.map_from(map_version).await?;
        let junctions = group.read(|view| junctions_in(view, &map, Some(volume))).await??;
        Ok(junctions.iter().filter_map(|(_, junction)| target(&map, volume, junction.slot)).collect())
    }

    /// An older map could lack a volume, or have another one in its slot.
    async fn map_from(&self, version: u64) -> Result<Arc<ClusterMap>, Refusal> {
        if !self.map.watch_until(MAP_WAIT, |map| map.version >= version).await {
            return Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS });
        }
        Ok(self.map.get())
    }

    async fn cover_all(&self, group: &Group, map: &ClusterMap, strict: &[String]) -> Result<(), Refusal> {
        let junctions = group.read(|view| junctions_in(view, map, None)).await??;
        let mut result = Ok(());
        for policy in strict {
            let search = Search { enforcer: self, map, policy, user: None, dry_run: false };
            result = result.and(search.run_in(&junctions).await.map(drop));
        }
        result
    }
}

/// Covers what no request does: after a promotion, and if the client that made a policy strict has not gone on.
pub(super) async fn reconcile(enforcer: &Enforcer, groups: &Groups) {
    let mut known = None;
    let mut rounds = BTreeMap::new();
    let mut failures = BTreeMap::new();
    let mut started = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let strict = enforcer.strict();
        if strict.is_empty() {
            known = None;
            continue;
        }

        let map = enforcer.map.get();
        let slots: Vec<_> = map.volumes.iter().map(|volume| (volume.id, volume.slot, volume.is_live())).collect();
        let state = Some((strict.clone(), slots));
        if known != state || started.elapsed() >= REPEAT_INTERVAL {
            known = state;
            started = Instant::now();
            rounds.clear();
        }

        for group in groups.all() {
            let Some(term) = group.led_term() else { continue };
            let done: &mut u8 = rounds.entry((group.id(), term)).or_default();
            if *done >= ROUNDS || group.is_frozen() {
                continue;
            }

            let result = enforcer.cover_all(&group, &map, &strict).await;
            let failed: &mut u64 = failures.entry(group.id()).or_default();
            *failed = if result.is_ok() { 0 } else { *failed + 1 };
            match result {
                Ok(()) => *done += 1,
                Err(refusal @ Refusal::InUse { .. }) => {
                    tracing::warn!(%refusal, "a volume below a strict policy is not covered");
                    *done += 1;
                }
                Err(refusal) if failed.is_multiple_of(FAILURES_PER_WARNING) => {
                    tracing::warn!(%refusal, "volumes below strict policies may be open: the search keeps failing");
                }
                Err(refusal) => tracing::debug!(%refusal, "failed to cover the volumes below strict policies"),
            }
        }
    }
}

/// The volume below a junction. One that leads back to its holder or to the root volume has none.
fn target(map: &ClusterMap, holder: VolumeId, slot: SlotRef) -> Option<VolumeId> {
    let is_there = |volume: &&Volume| slot_of(volume) == slot && volume.state() != VolumeState::Purging;
    let volume = map.volumes.iter().find(is_there)?;
    (volume.id != holder && volume.name != ROOT_VOLUME).then_some(volume.id)
}

fn slot_of(volume: &Volume) -> SlotRef {
    SlotRef { space: volume.space, slot: volume.slot }
}

/// Junctions, each with the volume that has it.
type HeldJunctions = Vec<(Volume, GovernedJunction)>;

/// Those in one volume, or else in all live ones of the group.
fn junctions_in(
    view: &dyn View,
    map: &ClusterMap,
    only: Option<VolumeId>,
) -> Result<Result<HeldJunctions, Refusal>, ViewError> {
    if !names::is_complete(view)? {
        return Ok(Err(Refusal::Busy { retry_after_ms: RETRY_AFTER_MS }));
    }

    let slots: Vec<SlotRef> = map.volumes.iter().map(slot_of).collect();
    let by_space = names::junction_candidates(view, &slots)?;
    let mut found = Vec::new();
    for holder in map.volumes.iter().filter(|volume| only.map_or(volume.is_live(), |id| id == volume.id)) {
        let Some(candidates) = by_space.get(&holder.space) else { continue };
        match governed_junctions(view, holder.id, candidates)? {
            Ok(junctions) => found.extend(junctions.into_iter().map(|junction| (holder.clone(), junction))),
            // It has just been deleted.
            Err(Refusal::NoVolume { .. }) => {}
            Err(refusal) => return Ok(Err(refusal)),
        }
    }
    Ok(Ok(found))
}
