//! Sends a node's events to the audit trail. Accesses are coalesced and batched; a change is sent at once.
//! Events leave the queue only for the system group or, if that does not take them, for the [`Spool`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use weft_core::governance::audit::{Event, MAX_BATCH, action};
use weft_core::governance::{Change, GovernAnswer, GovernAsk};
use weft_core::ids::VolumeId;
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb::site_server::Site;
use weft_proto::{pb, status};

use super::window::{Access, Window};
use super::{Enforcer, Spool};
use crate::site::service::SiteService;

/// Beyond this many unsent events, further accesses are dropped, logged and counted.
const MAX_QUEUED: usize = 20_000;
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Reporter {
    site: SiteService,
    window: Mutex<Window>,
    queue: Mutex<VecDeque<Event>>,
    sending: tokio::sync::Mutex<()>,
    pub(super) spool: Arc<Spool>,
    spooling: tokio::sync::Mutex<()>,
    /// How many events have left the queue. It changes under the queue's lock.
    sent: AtomicU64,
    /// The value of `sent` from which the trail has every event that a request waits for.
    awaited_end: AtomicU64,
    /// The dropped events that the trail does not mention yet.
    dropped: AtomicU64,
    /// A flush has failed, and no batch has arrived since.
    is_stalled: AtomicBool,
}

impl Reporter {
    pub(super) fn new(site: SiteService, spool: Arc<Spool>) -> Reporter {
        Reporter {
            site,
            window: Mutex::default(),
            queue: Mutex::default(),
            sending: tokio::sync::Mutex::default(),
            spool,
            spooling: tokio::sync::Mutex::default(),
            sent: AtomicU64::new(0),
            awaited_end: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            is_stalled: AtomicBool::new(false),
        }
    }

    /// Whether an access is the first of its kind in this window, and is to be listed. See [`Window::admit`].
    pub(super) fn admit(&self, access: &Access, now: i64, rules: u64) -> bool {
        self.advance(now, rules);
        self.window.lock().admit(access)
    }

    /// Records an access that was admitted.
    pub(super) fn list(&self, access: &Access, event: Event) {
        let is_awaited = self.window.lock().listed(access, &event);
        self.push(event);
        if is_awaited {
            self.awaited_end.fetch_max(self.end(), Ordering::Relaxed);
        }
    }

    /// The value of `sent` once all that is queued now has been sent.
    fn end(&self) -> u64 {
        let queue = self.queue.lock();
        self.sent.load(Ordering::Relaxed) + queue.len() as u64
    }

    /// Waits until the events that [`Window::listed`] singles out are durable, but not for a system group that is down.
    pub(super) fn flush_awaited(&self) -> BoxFuture<'_, Result<(), Refusal>> {
        let end = self.awaited_end.load(Ordering::Relaxed);
        Box::pin(async move {
            if !self.is_stalled.load(Ordering::Relaxed) {
                self.send_until(end).await;
            }
            self.spool_until(end).await
        })
    }

    /// Ends the window if it is over, and records its counts.
    pub(super) fn advance(&self, now: i64, rules: u64) {
        let counts = self.window.lock().advance(now, rules);
        counts.into_iter().for_each(|event| self.push(event));

        if self.dropped.load(Ordering::Relaxed) > 0 && self.has_room() {
            let count = self.dropped.swap(0, Ordering::Relaxed);
            let detail = format!("{count} records are only in a node's log: the system group did not keep up");
            self.push(Event { time_ms: now * 1000, action: action::DROPPED.into(), detail, ..Event::default() });
        }
    }

    /// Backpressure for the reads that clients report, well before events are dropped.
    pub(super) fn check_room(&self) -> Result<(), Refusal> {
        if self.has_room() { Ok(()) } else { Err(Refusal::Busy { retry_after_ms: 200 }) }
    }

    fn has_room(&self) -> bool {
        self.queue.lock().len() < MAX_QUEUED / 2
    }

    pub(super) fn push(&self, event: Event) {
        let mut queue = self.queue.lock();
        if queue.len() < MAX_QUEUED || event.is_change() && queue.len() < 2 * MAX_QUEUED {
            queue.push_back(event.bounded());
        } else {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            tracing::error!(?event, "an audit event was dropped: the system group is not keeping up");
        }
    }

    /// Returns once a change's event is durable.
    pub(super) async fn record(&self, event: Event) -> Result<(), Refusal> {
        self.push(event);
        self.flush().await
    }

    /// Makes the queued events durable. Those that cannot be sent in time are spooled, and may be recorded twice.
    pub(super) fn flush(&self) -> BoxFuture<'_, Result<(), Refusal>> {
        let end = self.end();
        Box::pin(async move {
            self.send_until(end).await;
            self.spool_until(end).await
        })
    }

    async fn send_until(&self, end: u64) {
        if self.sent.load(Ordering::Relaxed) >= end {
            return;
        }

        let send_all = async {
            let _alone = self.sending.lock().await;
            while let Some((batch, after)) = self.next_batch(end) {
                self.send(batch).await?;
                self.dequeue(after);
            }
            Ok::<_, Refusal>(())
        };
        let sent = tokio::time::timeout(SEND_TIMEOUT, send_all).await;
        if let failed @ (Err(_) | Ok(Err(_))) = sent {
            self.is_stalled.store(true, Ordering::Relaxed);
            tracing::debug!(?failed, "failed to send audit events");
        }
    }

    async fn spool_until(&self, end: u64) -> Result<(), Refusal> {
        if self.sent.load(Ordering::Relaxed) >= end {
            return Ok(());
        }

        let _alone = self.spooling.lock().await;
        while let Some((batch, after)) = self.next_batch(end) {
            self.spool.append(batch).await?;
            self.dequeue(after);
        }
        Ok(())
    }

    /// The head of the queue and the value of `sent` after it, unless that has reached `end`.
    fn next_batch(&self, end: u64) -> Option<(Vec<Event>, u64)> {
        let queue = self.queue.lock();
        let sent = self.sent.load(Ordering::Relaxed);
        if sent >= end {
            return None;
        }

        let batch: Vec<Event> = queue.iter().take(MAX_BATCH).cloned().collect();
        let after = sent + batch.len() as u64;
        Some((batch, after))
    }

    /// Idempotent, since a batch may be spooled while it is being sent.
    fn dequeue(&self, after: u64) {
        let mut queue = self.queue.lock();
        let before = self.sent.fetch_max(after, Ordering::Relaxed);
        queue.drain(..after.saturating_sub(before) as usize);
    }

    pub(super) async fn send(&self, batch: Vec<Event>) -> Result<(), Refusal> {
        self.change(Change::Record(batch)).await?;
        self.is_stalled.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Makes a change in the system group, as this node.
    pub(super) async fn change(&self, change: Change) -> Result<(), Refusal> {
        self.ask(GovernAsk::Change(change)).await.map(drop)
    }

    /// As [`Reporter::change`], for a user's request with this origin.
    pub(super) async fn change_from(&self, origin: &str, change: Change) -> Result<(), Refusal> {
        ask_from(&self.site, origin, GovernAsk::Change(change)).await.map(drop)
    }

    pub(super) async fn ask(&self, ask: GovernAsk) -> Result<GovernAnswer, Refusal> {
        ask_as_node(&self.site, ask).await
    }

    pub(super) fn site(&self) -> &SiteService {
        &self.site
    }

    pub(super) fn leads_the_cluster(&self) -> bool {
        self.site.route.led().is_some()
    }
}

impl Enforcer {
    /// Ends the window early, and makes all events durable.
    pub(crate) async fn drain_events(&self) {
        // No rules have this version.
        self.reporter.advance(self.clock.now().secs, u64::MAX);
        if let Err(refusal) = self.reporter.flush().await {
            tracing::error!(%refusal, "audit events are only in memory");
        }
    }

    /// Records the pending changes of a volume's shares. Once it is purged, a backup has no other trace of them.
    pub(crate) async fn drain_shares(&self, volume: VolumeId) {
        if self.reporter.window.lock().has_shares_of(volume) {
            self.drain_events().await;
        }
    }

    /// Notes a clean stop, unless events are lost with it.
    pub(crate) async fn close_trail(&self) {
        let unsent = self.reporter.queue.lock().clone();
        if unsent.is_empty() && self.reporter.dropped.load(Ordering::Relaxed) == 0 {
            self.reporter.spool.mark_stopped().await;
        }
        for event in unsent {
            tracing::warn!(?event, "an audit event may be lost: the system group did not confirm it before the stop");
        }
    }
}

/// Asks the leader of the system group, as this node.
pub(crate) async fn ask_as_node(site: &SiteService, ask: GovernAsk) -> Result<GovernAnswer, Refusal> {
    ask_from(site, "", ask).await
}

async fn ask_from(site: &SiteService, origin: &str, ask: GovernAsk) -> Result<GovernAnswer, Refusal> {
    let envelope = Envelope { deadline_ms: SEND_TIMEOUT.as_millis() as u32, ..Envelope::default() };
    let envelope = Some(pb::Envelope { origin: origin.into(), ..envelope.to_wire() });
    let request = pb::GovernRequest { envelope, ask: ask.encode() };
    let reply =
        site.govern(tonic::Request::new(request)).await.map_err(|status| match status::from_status(&status) {
            // The caller is not talking to the system group.
            Refusal::NotLeader { .. } => Refusal::Busy { retry_after_ms: 200 },
            refusal => refusal,
        })?;
    GovernAnswer::decode(&reply.into_inner().answer).map_err(super::leader::malformed)
}
