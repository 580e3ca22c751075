//! Replicates one mirror from its source. The leader of the volume's group runs this driver, which carries out the
//! decisions of `weft_core::mirror`.

mod connection;
mod divergence;
mod exchange;
mod keep;
mod named;
mod neighbours;
mod pages;
mod poll;
mod publish;
mod restrictions;
mod succession;
mod transfer;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::time::Instant;
use weft_core::entry::Command;
use weft_core::ids::{ChunkId, NodeId, VolumeId};
use weft_core::mirror::copies::Copy;
use weft_core::mirror::{self, DestinationState, MirrorStep, State};
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;

use super::Mirrors;
use super::failures::{Attempt, no_source};
use super::link::Link;
use super::serve::step;
use crate::meta::Group;
use crate::meta::copier::Uploader;

/// Interval between polls of the source for a continuous mirror.
const CONTINUOUS: Duration = Duration::from_secs(1);
/// Interval between checks of the mirror's configured state.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Initial and maximum backoff after an error.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Lazy mirrors share their attempts to connect, so they can retry sooner.
const MAX_LAZY_BACKOFF: Duration = Duration::from_secs(4);
/// Timeout for telling a source that this volume no longer mirrors it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// Drives a mirror until this node loses leadership of its group, or the mirror is deleted. In the latter case it
/// notifies the source.
pub(super) async fn run(mirrors: Arc<Mirrors>, group: Arc<Group>, volume: VolumeId) {
    // In a task of its own, since a transfer may take hours.
    let _reporting = super::Task(tokio::spawn(super::dependents::run(mirrors.clone(), group.clone(), volume)));
    let mut follow = Replicator {
        mirrors,
        group,
        volume,
        link: None,
        leader: None,
        uploader: None,
        polled_at: None,
        reported_at: None,
        stored: BTreeMap::new(),
        copied: BTreeSet::new(),
        partial: BTreeMap::new(),
        is_lazy: false,
        keeping: keep::Keeping::default(),
        exchange: exchange::Exchange::default(),
    };
    follow.is_lazy = follow.group.read_local(|view| mirror::lazy::is_lazy(view, volume)).unwrap_or(true);

    let mut pause = INITIAL_BACKOFF;
    let mut last = None::<DestinationState>;
    let mut was_subscribed = false;
    let is_kept = |follow: &Replicator| follow.mirrors.map.index().volume(volume).is_some_and(|own| own.is_retained());
    let mut directories = follow.mirrors.copier.storage.watch_directory();
    while follow.group.leading() && !is_kept(&follow) {
        let ordered = follow.group.mirror_ordered();
        let serial = follow.settings().map(|mirror| mirror.serial);
        was_subscribed |= follow.settings().is_some_and(|mirror| mirror.subscribed.is_some());
        let target = match follow.target() {
            Ok(Some(target)) => target,
            Ok(None) => {
                if let Some(last) = last.as_ref().filter(|last| !follow.is_followed_by(last)) {
                    // If the source is unreachable, the operator can run `weft mirror delete` there.
                    let _ = tokio::time::timeout(RELEASE_TIMEOUT, follow.release(last, 0)).await;
                }
                break;
            }
            Err(refusal) => {
                tracing::warn!(%volume, %refusal, "cannot read the mirror's state");
                tokio::time::sleep(MAX_BACKOFF).await;
                continue;
            }
        };
        match last.take() {
            Some(former) if former.token != target.token => follow.leave(&former, &target).await,
            Some(before) if before.follows() && !target.follows() => Box::pin(follow.confirm_promotion(&target)).await,
            // A link's flow control windows are sized for the rate limit.
            Some(before) if before.terms.limit_kbit != target.terms.limit_kbit => follow.link = None,
            _ => {}
        }
        if let Some(uploader) = &follow.uploader {
            uploader.keep_alive(&follow.group);
        }
        let attempt = Attempt::begin();
        let rest = match follow.turn(&target).await.map_err(|refusal| follow.explain(&target, refusal)) {
            Ok(rest) => {
                follow.note(|status| status.stall = None);
                pause = INITIAL_BACKOFF;
                rest
            }
            Err(Refusal::NotLeader { .. }) => break,
            Err(refusal) => {
                if let Refusal::SessionEnded { .. } | Refusal::NoSession { .. } | Refusal::ChunkNotYours { .. } =
                    refusal
                {
                    follow.uploader = None;
                    follow.stored = BTreeMap::new();
                }
                follow.record_error(&target, &attempt, &refusal).await;
                follow.report(&target, Some(&refusal)).await;
                let rest = pause;
                pause = (2 * pause).min(if needs_operator(&refusal) { MAX_BACKOFF } else { follow.max_backoff() });
                follow.note(|status| status.stall = needs_operator(&refusal).then(|| refusal.to_string()));
                rest
            }
        };
        last = Some(target);
        // An operator command cuts the pause short.
        let changed =
            directories.wait_for(|directory| directory.lazy_mirror(volume).map(|mirror| mirror.serial) != serial);
        tokio::select! {
            biased;
            () = ordered => {}
            () = attempt.retry_wanted() => {}
            true = async { changed.await.is_ok() } => {}
            () = tokio::time::sleep(rest) => {}
        }
    }

    // No driver runs when the retention period ends, and a subscription does not come back to the volume.
    if was_subscribed
        && is_kept(&follow)
        && let Some(last) = &last
    {
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, follow.release(last, 0)).await;
    }
    follow.mirrors.fleet.lazy.lock().remove(&volume);
    follow.mirrors.fleet.sources.lock().remove(&volume);
    follow.mirrors.fleet.reports.lock().remove(&volume);
    follow.mirrors.fleet.missing_inputs.lock().remove(&volume);
    if let Some(uploader) = follow.uploader {
        let end = Command::EndSession { client: uploader.client, space: uploader.space };
        // If this fails, the next leader ends the session, because it did not open it.
        let _ = follow.group.propose(None, end).await;
    }
}

fn source(target: &DestinationState) -> String {
    format!("{}:{}", target.site_name, target.volume)
}

struct Replicator {
    mirrors: Arc<Mirrors>,
    group: Arc<Group>,
    volume: VolumeId,
    link: Option<Link>,
    /// The last known leader of the source's group, and its address.
    leader: Option<(NodeId, String)>,
    uploader: Option<Arc<Uploader>>,
    /// When the source was last polled.
    polled_at: Option<Instant>,
    reported_at: Option<Instant>,
    /// Chunks that are stored but not referenced yet, by origin id.
    stored: BTreeMap<ChunkId, Copy>,
    /// Those of `stored` that were copied from another local space.
    copied: BTreeSet<ChunkId>,
    /// Partly received chunks, by origin id.
    partial: BTreeMap<ChunkId, BytesMut>,
    is_lazy: bool,
    keeping: keep::Keeping,
    exchange: exchange::Exchange,
}

impl Replicator {
    fn target(&self) -> Result<Option<DestinationState>, Refusal> {
        Ok(self.group.read_local(|view| mirror::read_state(view, self.volume))?.target)
    }

    fn max_backoff(&self) -> Duration {
        if self.is_lazy { MAX_LAZY_BACKOFF } else { MAX_BACKOFF }
    }

    /// Whether the former source now mirrors this volume, or might. It then releases its snapshots itself. A release
    /// that arrived after the two had swapped roles again would drop their common snapshot.
    fn is_followed_by(&self, former: &DestinationState) -> bool {
        let state = self.group.read_local(|view| mirror::read_state(view, self.volume));
        state.map_or(true, |state| state.followers.iter().any(|follower| former.is(follower)))
    }

    /// Handles a switch to another source, or a new mirror of the same source. Discards all state about the former one.
    async fn leave(&mut self, former: &DestinationState, target: &DestinationState) {
        // If the source is the same, it moves the hold on the common snapshot to the new mirror.
        if (former.site, &former.volume) != (target.site, &target.volume) {
            // If the source is unreachable, the operator can run `weft mirror delete` there.
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, self.release(former, 0)).await;
        }
        self.forget_source();
    }

    fn forget_source(&mut self) {
        self.link = None;
        self.leader = None;
        self.polled_at = None;
        self.reported_at = None;
    }

    async fn record_status(&self, current: Option<Timestamp>, last_error: String) -> Result<(), Refusal> {
        step(&self.group, self.volume, MirrorStep::Say { current, trouble: last_error }).await.map(drop)
    }

    /// While the mirror's own volume exists, a missing one is its source.
    fn explain(&self, target: &DestinationState, refusal: Refusal) -> Refusal {
        match (&refusal, self.name()) {
            (Refusal::NoVolume { .. }, Some(name)) => no_source(target, &name, self.is_lazy),
            _ => refusal,
        }
    }

    /// Records an error in the mirror's state and in the log, unless it is already there.
    async fn record_error(&self, target: &DestinationState, attempt: &Attempt, refusal: &Refusal) {
        let why = refusal.to_string();
        if !self.target().is_ok_and(|now| now.is_some_and(|now| now.follows())) {
            return;
        }
        self.group.mirror_failures().lock().insert(self.volume, attempt.failed(refusal));
        if target.trouble.as_ref().is_none_or(|known| known.why != why) {
            tracing::info!(volume = %self.volume, source = %source(target), %refusal, "mirror failed; will retry");
            // If the group cannot commit, that is the bigger problem.
            let _ = self.record_status(None, why).await;
        }
    }

    /// Does the next piece of work, and returns how long to sleep.
    async fn turn(&mut self, target: &DestinationState) -> Result<Duration, Refusal> {
        let successor = self.successor(target).await?;

        let now = self.mirrors.clock.now();
        match &target.transfer {
            _ if !target.follows() => {
                self.check_divergence(target).await;
                Ok(CHECK_INTERVAL)
            }
            Some(transfer) if transfer.undo || target.state == State::Ending => {
                self.group.undo(self.volume, Instant::now() + CHECK_INTERVAL).await.or_else(busy)?;
                Ok(Duration::ZERO)
            }
            _ if let Some(site) = successor => self.repoint(target, site).await.map(|()| Duration::ZERO),
            _ if target.state != State::Running || !target.terms.open(now) => {
                // On resumption, poll at once and record the result.
                self.link = None;
                self.polled_at = None;
                self.reported_at = None;
                Ok(CHECK_INTERVAL)
            }
            _ if self.mirrors.groups.is_packed() => {
                self.link = None;
                Err(Refusal::NoSpace { why: "the metadata disk is full, so the mirror accepts no new data".into() })
            }
            Some(transfer) => match self.transfer(target, transfer).await {
                // Two successive leaders may each have been offered a snapshot, and the source keeps only the later
                // one.
                Err(refusal @ Refusal::NoSnapshot { .. }) => {
                    tracing::info!(volume = %self.volume, %refusal, "the snapshot being transferred is gone from the source; restarting with a newer one");
                    self.group.undo(self.volume, Instant::now() + CHECK_INTERVAL).await.or_else(busy)?;
                    Ok(Duration::ZERO)
                }
                over => over.map(|()| Duration::ZERO),
            },
            None => {
                // A path that cannot be kept must not hold back a snapshot in which it can.
                let attempt = Attempt::begin();
                let kept = self.keep_shown(target).await;
                if let Some(check) = target.check.as_ref().filter(|check| check.done.is_none()) {
                    self.verify(target, check).await?;
                    return Ok(Duration::ZERO);
                }

                // A named snapshot does not make the mirror current: more may be waiting behind it.
                let began = target.history.last().map(|last| last.began);
                let is_catching_up = began.is_some_and(|began| began > target.current && !began.is_ahead_of(now));
                let every = match target.terms.every_s {
                    _ if is_catching_up => CONTINUOUS,
                    0 => CONTINUOUS,
                    every => Duration::from_secs(every.into()),
                };
                let left = self.polled_at.map_or(Duration::ZERO, |polled_at| every.saturating_sub(polled_at.elapsed()));
                if !left.is_zero() {
                    kept?;
                    self.exchange(target).await?;
                    return Ok(left.min(CHECK_INTERVAL));
                }
                self.poll_source(target, now, kept.clone().err()).await?;
                if let Err(refusal) = &kept {
                    self.group.mirror_failures().lock().insert(self.volume, attempt.failed(refusal));
                }
                // After a reversal, the first poll only finds the common snapshot.
                self.polled_at = target.known.is_empty().then(Instant::now);
                Ok(Duration::ZERO)
            }
        }
    }

    /// The volume's name.
    fn name(&self) -> Option<String> {
        let map = self.mirrors.map.get();
        map.volume(self.volume).map(|volume| volume.name.clone())
    }

    async fn uploader(&mut self) -> Result<Arc<Uploader>, Refusal> {
        if let Some(uploader) = &self.uploader {
            return Ok(uploader.clone());
        }
        let map = self.mirrors.map.get();
        let volume = map.volume(self.volume);
        let volume = volume.ok_or_else(|| Refusal::NoVolume { what: self.volume.to_string() })?;
        let uploader = Uploader::open(&self.mirrors.copier, &self.group, volume.space, volume.replication).await?;
        let uploader = Arc::new(uploader);
        self.uploader = Some(uploader.clone());
        Ok(uploader)
    }
}

fn gone() -> Refusal {
    Refusal::Unknown { why: "the transfer's state is inconsistent; resuming from its last cursor".into() }
}

/// Whether an error persists until an operator acts.
pub(super) fn needs_operator(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::Invalid { .. }
            | Refusal::NotTrusted { .. }
            | Refusal::NoVolume { .. }
            | Refusal::NoSpace { .. }
            | Refusal::QuotaExceeded
            | Refusal::SnapshotExists { .. }
            | Refusal::Unsupported { .. }
            | Refusal::UpgradeRequired { .. }
            | Refusal::WrongVersion { .. }
    )
}

/// Treats `Busy` as success: the rollback needs more than one turn.
fn busy(refusal: Refusal) -> Result<(), Refusal> {
    if matches!(refusal, Refusal::Busy { .. }) { Ok(()) } else { Err(refusal) }
}
