//! The last failed attempt of each mirror and subscription, for the commands that wait for them.
//!
//! A mirror's record has only the text of its error, which may be older than the operator's remedy. The leader keeps
//! the typed error and its age, and cuts the backoff short while a client asks.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use weft_core::ids::{SiteId, VolumeId};
use weft_core::mirror::frame::{MirrorRequest, MirrorResponse};
use weft_core::mirror::{self, DestinationState, State};
use weft_core::refusal::{Reason, Refusal};
use weft_core::site::peers::PeerSite;
use weft_core::site::{ClusterMap, Volume};
use weft_core::storage::FailedAttempt;

use super::Mirrors;
use super::replicate::needs_operator;
use crate::meta::Group;

/// Clients cannot make a driver try more often than this.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A transfer whose last failed attempt is older has resumed. This is less than a waiting client's grace period.
const RESUMED_AFTER_MS: u64 = 10_000;
/// The limits of a search for a cycle: its length in mirrors, and its duration.
const MAX_CYCLE: usize = 64;
const CYCLE_TIMEOUT: Duration = Duration::from_secs(5);

/// One attempt of a driver.
#[derive(Clone)]
pub(super) struct Attempt {
    began: Instant,
    retry: Arc<Notify>,
}

/// An attempt that failed.
#[derive(Clone)]
pub(crate) struct LastFailure {
    attempt: Attempt,
    cause: Refusal,
}

impl Attempt {
    pub(super) fn begin() -> Attempt {
        Attempt { began: Instant::now(), retry: Arc::default() }
    }

    pub(super) fn failed(&self, cause: &Refusal) -> LastFailure {
        LastFailure { attempt: self.clone(), cause: cause.clone() }
    }

    /// Completes when a client waits for the next attempt.
    pub(super) async fn retry_wanted(&self) {
        self.retry.notified().await;
    }
}

impl LastFailure {
    /// Whether retrying cannot cure it.
    pub(super) fn is_stall(&self) -> bool {
        is_stall(&self.cause)
    }

    /// Asks for the next attempt, and describes this one.
    fn retry(self) -> FailedAttempt {
        let age = self.attempt.began.elapsed();
        if age >= MIN_RETRY_INTERVAL {
            self.attempt.retry.notify_one();
        }
        FailedAttempt::new(self.cause, age)
    }
}

impl Mirrors {
    pub(crate) async fn retry_mirror(&self, group: &Group, volume: VolumeId) -> Result<Option<FailedAttempt>, Refusal> {
        let state = group.read(|view| mirror::read_state(view, volume)).await?;
        let Some(target) = state.target.filter(DestinationState::follows) else { return Ok(None) };
        if let Some(why) = why_untrusted(&target, &self.map.get()) {
            return Ok(Some(FailedAttempt::new(Refusal::NotTrusted { why }, Duration::ZERO)));
        }
        Ok(recorded_failure(group, volume, &target).map(LastFailure::retry))
    }

    /// The error for the mirrors of a mirror that has no snapshot yet. They are stalled while it is. The cause concerns
    /// a third site, so it is not passed on.
    pub(super) async fn why_empty(
        &self,
        group: &Group,
        volume: &Volume,
        target: &DestinationState,
    ) -> Result<Refusal, Refusal> {
        let failed = self.retry_mirror(group, volume.id).await?;
        if Box::pin(self.waits_in_cycle(group, volume.id, Vec::new())).await? {
            let why = format!(
                "the source {} waits for a cycle of mirrors, none of which has a snapshot: run `weft mirror delete` on \
                 the volume that should be the source",
                volume.name
            );
            return Ok(Refusal::Invalid { why });
        }

        let is_stalled = failed.is_some_and(|failed| {
            let has_resumed = target.transfer.is_some() && failed.age_ms >= RESUMED_AFTER_MS;
            let is_lost = matches!(failed.cause, Refusal::NoChunk | Refusal::BadSum { .. });
            !has_resumed && (is_lost || is_stall(&failed.cause))
        });

        let name = &volume.name;
        let (state, command) = if target.state == State::Paused {
            ("paused", "resume")
        } else if is_stalled {
            ("stalled", "status")
        } else {
            let why = format!("{name} is a mirror that has not received its first snapshot yet");
            return Ok(Refusal::new(Reason::SourceNotReady, why));
        };
        let remedy = format!("run `weft mirror {command} {name}` at its site");
        Ok(Refusal::Invalid { why: format!("the source {name} is a {state} mirror without a snapshot: {remedy}") })
    }

    /// Deadlock detection by edge chasing: each mirror that its source has refused a first snapshot adds its token to
    /// `waiting`, and asks that source. A search that fails is repeated with the next offer.
    pub(super) async fn waits_in_cycle(
        &self,
        group: &Group,
        volume: VolumeId,
        mut waiting: Vec<u64>,
    ) -> Result<bool, Refusal> {
        let state = group.read_local(|view| mirror::read_state(view, volume))?;
        let Some(target) = state.target.filter(DestinationState::follows) else { return Ok(false) };
        if waiting.contains(&target.token) {
            return Ok(true);
        }

        let failure = recorded_failure(group, volume, &target);
        let was_refused = failure.is_some_and(|failure| matches!(failure.cause, Refusal::Invalid { .. }));
        if !was_refused || !target.history.is_empty() || target.transfer.is_some() || waiting.len() >= MAX_CYCLE {
            return Ok(false);
        }

        waiting.push(target.token);
        let ask = MirrorRequest::FindCycle { volume: target.volume.clone(), waiting };
        let response = tokio::time::timeout(CYCLE_TIMEOUT, self.ask_source(&target, &ask)).await;
        Ok(matches!(response, Ok(Ok(Some(MirrorResponse::Cycle(true))))))
    }

    pub(crate) fn retry_subscription(&self, site: SiteId) -> Option<FailedAttempt> {
        if self.copier.storage.directory().subscription(site).is_none() {
            let why = "the subscription has ended: run `weft site subscribe` again".into();
            return Some(FailedAttempt::new(Refusal::Invalid { why }, Duration::ZERO));
        }
        let failure = self.fleet.subscription_failures.lock().get(&site).cloned();
        failure.map(LastFailure::retry)
    }
}

fn is_stall(cause: &Refusal) -> bool {
    needs_operator(cause) && cause.reason() != Reason::SourceNotReady
}

/// The failure behind the error in a mirror's record, if this node had it.
pub(super) fn recorded_failure(group: &Group, volume: VolumeId, target: &DestinationState) -> Option<LastFailure> {
    let recorded = target.trouble.as_ref()?;
    let failure = group.mirror_failures().lock().get(&volume).cloned();
    failure.filter(|failure| failure.cause.to_string() == recorded.why)
}

/// Without any trusted site no driver runs, so none records this. A site with the source's name may be its successor,
/// which the driver finds out.
pub(super) fn why_untrusted(target: &DestinationState, map: &ClusterMap) -> Option<String> {
    let may_be_source = |peer: &PeerSite| peer.site == target.site || peer.name == target.site_name;
    let is_untrusted = target.state == State::Running && !map.peers.iter().any(may_be_source);
    is_untrusted.then(|| format!("site {} is no longer trusted; run `weft site trust import`", target.site_name))
}

/// The error of the mirror `name`, whose source's site has no such volume for it.
pub(super) fn no_source(target: &DestinationState, name: &str, is_lazy: bool) -> Refusal {
    let DestinationState { volume, site_name, .. } = target;
    let advice = if target.base.id == 0 && target.known.is_empty() {
        format!(
            "does not exist, or is not shared with this site. The mirror starts once that changes; if the name is \
             wrong, run `weft volume delete {name}`"
        )
    } else {
        let otherwise = match is_lazy {
            true => format!("copy the kept data that you need, and run `weft mirror delete {name}`"),
            false => format!("`weft mirror promote {name}` makes this copy writable"),
        };
        format!(
            "was deleted or renamed, or is no longer shared with this site. The mirror keeps its data, and goes on \
             once the source is back, as after `weft volume undelete {volume}` there. Otherwise, {otherwise}"
        )
    };
    Refusal::new(Reason::NoSource, format!("{volume} of site {site_name} {advice}"))
}
