//! Keeps the versions of a source for the releases that were made from them at a mirror's site.
//!
//! The mirror's leader works out which of its versions have a dependent that still exists, and sends the whole list.
//! The source replaces that mirror's earlier list. A lost message, a new leader and a restored source therefore all
//! need only the next report, and a release that goes is withdrawn however it went.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use weft_core::access::guard;
use weft_core::governance::hints::{self, Birth, Hint, HintKind};
use weft_core::governance::holds::{MirrorDependents, RemoteDependent};
use weft_core::governance::{Change, GovernAsk};
use weft_core::ids::{GroupId, Ino, SlotId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::mirror::frame::{DependentsReport, MirrorRequest, MirrorResponse};
use weft_core::mirror::{self, DestinationState, MirrorFailure, MirrorState};
use weft_core::refusal::Refusal;
use weft_core::site::Volume;
use weft_core::site::peers::PeerSite;
use weft_core::storage::{StorageAsk, StorageReply};

use super::Mirrors;
use super::link::unexpected;
use crate::governance::{Liveness, ask_as_node, remote_dependents, revise_dependents};
use crate::meta::Group;
use crate::storage::CALL_TIMEOUT;

/// The interval between two rounds, and how much each hint adds to it.
const INTERVAL: Duration = Duration::from_secs(10);
const INTERVAL_PER_HINT: Duration = Duration::from_millis(20);
/// A list that has not changed is sent again after this long.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// How long a publisher waits for the source. It is less than the timeout of its request.
const PUBLISHER_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REDIRECTS: usize = 6;
/// The paths of a report take at most this much. Further ones are left out, so that it fits into a request.
const MAX_PATH_BYTES: usize = 32 << 10;
const OMITTED_PATH: &str = "/...";

/// What a mirror's leader knows of its reports. Its lock keeps them in order.
#[derive(Default)]
pub(super) struct Reports {
    /// The list that the source has acknowledged, and when. `None` if it may have another.
    acknowledged: Option<(Vec<RemoteDependent>, Instant)>,
    /// The number of hints in the last round.
    hints: u32,
}

/// Reports a mirror's dependents until the task is aborted.
pub(super) async fn run(mirrors: Arc<Mirrors>, group: Arc<Group>, volume: VolumeId) {
    // Another leader may have reported since this node last did.
    let reports = mirrors.reports_of(volume);
    *reports.lock().await = Reports::default();
    mirrors.groups.report_failures().lock().remove(&volume);

    loop {
        let hints = reports.lock().await.hints;
        tokio::time::sleep(INTERVAL + INTERVAL_PER_HINT * hints).await;

        let reported = mirrors.report_dependents(&group, volume, None).await;
        let mut failures = mirrors.groups.report_failures().lock();
        let earlier = failures.remove(&volume);
        if let Err(refusal) = reported {
            let now = mirrors.clock.now();
            let since = earlier.map_or(now, |earlier| earlier.since.min(now));
            let why = format!("it cannot report its dependents, so its source may retire their inputs: {refusal}");
            failures.insert(volume, MirrorFailure { since, why });
        }
    }
}

impl Mirrors {
    /// Reports at once, for a publisher that has registered with `version`.
    ///
    /// # Errors
    /// `InUse`, which clients do not retry, says why the source does not keep the version.
    pub(crate) async fn report_dependents_now(
        &self,
        group: &Group,
        volume: VolumeId,
        version: Birth,
    ) -> Result<(), Refusal> {
        let reported = self.report_dependents(group, volume, Some(version));
        let why = match tokio::time::timeout(PUBLISHER_TIMEOUT, reported).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(Refusal::InUse { why } | Refusal::Unknown { why })) => why,
            Ok(Err(refusal)) => refusal.to_string(),
            Err(_) => "the site does not answer".into(),
        };
        Err(Refusal::InUse { why })
    }

    /// Takes a report, as the source. It follows the publisher's protocol for a version that is awaited: store, change
    /// the revision, and check that the version is still there.
    pub(super) async fn accept_dependents(
        &self,
        peer: &PeerSite,
        volume: &Volume,
        group: &Group,
        report: DependentsReport,
    ) -> Result<MirrorResponse, Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        let DependentsReport { token, mirror, dependents, awaited } = report;

        let followers = group.read(|view| mirror::read_state(view, volume.id)).await?.followers;
        let is_follower = followers.iter().any(|follower| follower.token == token && follower.site == peer.site);
        if !is_follower && !dependents.is_empty() {
            return Err(Refusal::InUse {
                why: format!("volume {} is no longer the source of this mirror", volume.name),
            });
        }

        let site = peer.name.clone();
        let report = MirrorDependents { site, mirror, volume: volume.id, slot: volume.slot, dependents };
        let change = Change::SetMirrorDependents { space: volume.space, report };
        ask_as_node(&self.site, GovernAsk::Change(change)).await?;

        let Some(version) = awaited else { return Ok(MirrorResponse::Done) };
        revise_dependents(group, volume.id, version.ino).await?;
        if group.read(|view| guard::version_birth(view, volume.id, version.ino)).await? != Some(version) {
            return Err(Refusal::InUse { why: "it has been retired there already".into() });
        }

        // This volume may be a mirror itself.
        self.report_dependents_now(group, volume.id, version).await?;
        Ok(MirrorResponse::Done)
    }

    fn reports_of(&self, volume: VolumeId) -> Arc<tokio::sync::Mutex<Reports>> {
        self.fleet.reports.lock().entry(volume).or_default().clone()
    }

    pub(super) fn report_dependents<'a>(
        &'a self,
        group: &'a Group,
        id: VolumeId,
        awaited: Option<Birth>,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(async move {
            let MirrorState { target, followers, .. } = group.read_local(|view| mirror::read_state(view, id))?;
            let Some(target) = target else { return Ok(()) };
            let Some(volume) = self.map.get().volume(id).cloned() else { return Err(busy()) };
            if group.cluster_level() < FeatureLevel::REFERENCES || (awaited.is_some() && !target.follows()) {
                return Ok(());
            }

            let reports = self.reports_of(id);
            let mut reports = reports.lock().await;
            let hints = self.hints_in(volume.slot).await?;
            reports.hints = hints.values().map(|hints| hints.len() as u32).sum();

            // Hints stay when their releases go, so most mirrors can tell that they have never reported any.
            let has_reported = reports.acknowledged.as_ref().is_some_and(|(known, _)| !known.is_empty());
            let downstream = remote_dependents(&self.site, id, None).await?;
            if hints.is_empty() && downstream.is_empty() && followers.is_empty() && !has_reported {
                return Ok(());
            }

            // A promoted volume keeps its versions itself.
            let mut dependents = Vec::new();
            if target.follows() {
                dependents = self.existing_dependents(group, id, &hints).await?;
                add_downstream(&mut dependents, downstream, &target.site_name);
                omit_paths(&mut dependents);
            }

            let is_known = |(known, at): &(Vec<RemoteDependent>, Instant)| {
                *known == dependents && (known.is_empty() || at.elapsed() < REPEAT_INTERVAL)
            };
            if awaited.is_none() && reports.acknowledged.as_ref().is_some_and(is_known) {
                return Ok(());
            }

            reports.acknowledged = None;
            let report =
                DependentsReport { token: target.token, mirror: volume.space, dependents: dependents.clone(), awaited };
            self.send_report(&target, report).await?;
            reports.acknowledged = Some((dependents, Instant::now()));
            Ok(())
        })
    }

    /// The index of dependents, by the directories of the versions.
    async fn hints_in(&self, slot: SlotId) -> Result<BTreeMap<Ino, Vec<Hint>>, Refusal> {
        let mut found = BTreeMap::<Ino, Vec<Hint>>::new();
        let mut after = Ino(0);
        loop {
            let ask = StorageAsk::Dependents { slot, after };
            let reply = self.copier.storage.ask_leader(GroupId::SYSTEM, &ask, CALL_TIMEOUT).await?;
            let StorageReply::Dependents(page) = reply else { return Err(unexpected()) };
            let Some((last, _)) = page.last() else { return Ok(found) };
            after = *last;

            for (dir, text) in page {
                found.entry(dir).or_default().extend(Hint::parse(&text));
            }
        }
    }

    /// For each version that the mirror has, the first of its dependents that is not proven gone.
    async fn existing_dependents(
        &self,
        group: &Group,
        volume: VolumeId,
        hints: &BTreeMap<Ino, Vec<Hint>>,
    ) -> Result<Vec<RemoteDependent>, Refusal> {
        let liveness = Liveness::new(&self.site, &self.copier.storage).await?;

        let mut found = Vec::new();
        for (dir, hints) in hints {
            let Some(input) = group.read_local(|view| guard::version_birth(view, volume, *dir))? else { continue };
            if let Some(hint) = first_existing(&liveness, hints, &BTreeSet::new()).await {
                found.push(RemoteDependent { input, path: hint.path.clone(), version: hint.version });
            }
        }
        Ok(found)
    }

    async fn send_report(&self, target: &DestinationState, report: DependentsReport) -> Result<(), Refusal> {
        let needs_nothing = report.dependents.is_empty() && report.awaited.is_none();
        let ask = MirrorRequest::Dependents { volume: target.volume.clone(), report: Box::new(report) };
        match self.ask_source(target, &ask).await? {
            Some(MirrorResponse::Done) => Ok(()),
            Some(_) => Err(unexpected()),
            None if needs_nothing => Ok(()),
            None => Err(Refusal::InUse { why: "that site needs a newer weft".into() }),
        }
    }

    /// Sends a request of feature level 12 to the leader of a mirror's source. `None` if that is too old for it.
    pub(super) async fn ask_source(
        &self,
        target: &DestinationState,
        ask: &MirrorRequest,
    ) -> Result<Option<MirrorResponse>, Refusal> {
        let mut leader = None;
        for _ in 0..MAX_REDIRECTS {
            let link = self.shared_link(target.site, target.terms.waits, leader.as_ref()).await?;
            if link.level() < FeatureLevel::REFERENCES {
                return Ok(None);
            }

            match self.while_alive(&link, link.ask(ask)).await? {
                MirrorResponse::Elsewhere { node, addr } => leader = Some((node, addr)),
                response => return Ok(Some(response)),
            }
        }
        Err(busy())
    }
}

/// A release whose group does not answer counts, so that it delays no report. Those that are `leaving` do not.
pub(super) async fn first_existing<'a>(
    liveness: &Liveness<'_>,
    hints: &'a [Hint],
    leaving: &BTreeSet<Birth>,
) -> Option<&'a Hint> {
    for hint in hints {
        if let HintKind::Identity(identity) = &hint.kind
            && !leaving.contains(&identity.tree)
            && !matches!(liveness.volume_with(identity).await, Ok(None))
        {
            return Some(hint);
        }
    }

    // Several releases may have registered one path, so an identity beside it does not replace the search.
    for hint in hints {
        if hint.kind == HintKind::Path && liveness.is_gone_from(&hint.path, hint.version).await != Ok(true) {
            return Some(hint);
        }
    }
    for hint in hints::unidentified(hints) {
        if liveness.is_ledger(&hint.path).await != Ok(true) {
            return Some(hint);
        }
    }
    None
}

/// Passes on what the mirror's own mirrors need. What its source reported before a reversal must not return to it.
fn add_downstream(dependents: &mut Vec<RemoteDependent>, downstream: Vec<(String, RemoteDependent)>, source: &str) {
    let others = downstream.into_iter().filter(|(site, _)| site != source);
    dependents.extend(others.map(|(_, dependent)| dependent));
    dependents.sort_by_key(|dependent| dependent.input);
    dependents.dedup_by_key(|dependent| dependent.input);
}

fn omit_paths(dependents: &mut [RemoteDependent]) {
    let mut bytes = 0;
    for dependent in dependents {
        bytes += dependent.path.len();
        if bytes > MAX_PATH_BYTES {
            dependent.path = OMITTED_PATH.into();
        }
    }
}

pub(super) fn busy() -> Refusal {
    Refusal::Busy { retry_after_ms: 500 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dependent(input: u64, path: &str) -> RemoteDependent {
        RemoteDependent { input: Birth { ino: Ino(input), ..Birth::default() }, path: path.into(), version: 1 }
    }

    #[test]
    fn a_chain_passes_on_each_version_once_and_none_back_to_the_source() {
        let mut all = vec![dependent(2, "/own")];
        let downstream =
            [("c", 2), ("c", 1), ("a", 3)].map(|(site, input)| (site.to_string(), dependent(input, "/theirs")));
        add_downstream(&mut all, downstream.into(), "a");
        assert_eq!(all, [dependent(1, "/theirs"), dependent(2, "/own")]);
    }

    #[test]
    fn a_long_report_loses_paths_but_no_version() {
        let long = "/".repeat(MAX_PATH_BYTES);
        let mut all = [dependent(1, &long), dependent(2, "/m")];
        omit_paths(&mut all);
        assert_eq!(all, [dependent(1, &long), dependent(2, OMITTED_PATH)]);
    }
}
