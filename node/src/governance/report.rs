//! Sends a node's events to the audit trail. Accesses are coalesced and batched; a change is sent at once.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use weft_core::governance::audit::{Event, MAX_BATCH};
use weft_core::governance::{Change, GovernAnswer, GovernAsk};
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb::site_server::Site;
use weft_proto::{pb, status};

use super::Enforcer;
use super::window::{Access, Window};
use crate::site::service::SiteService;

/// Beyond this many unsent events, further accesses are dropped, logged and counted.
const MAX_QUEUED: usize = 20_000;
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Reporter {
    site: SiteService,
    window: Mutex<Window>,
    queue: Mutex<VecDeque<Event>>,
    sending: tokio::sync::Mutex<()>,
    /// How many events have left the queue. It changes under the queue's lock.
    sent: AtomicU64,
    /// The value of `sent` from which the trail has every reader.
    readers_end: AtomicU64,
    /// The dropped events that the trail does not mention yet.
    dropped: AtomicU64,
    /// A flush has sent nothing, and no batch has arrived since.
    is_stalled: AtomicBool,
}

impl Reporter {
    pub(super) fn new(site: SiteService) -> Reporter {
        Reporter {
            site,
            window: Mutex::default(),
            queue: Mutex::default(),
            sending: tokio::sync::Mutex::default(),
            sent: AtomicU64::new(0),
            readers_end: AtomicU64::new(0),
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
        let is_new_reader = self.window.lock().listed(access, &event);
        self.push(event);
        if is_new_reader {
            self.readers_end.fetch_max(self.end(), Ordering::Relaxed);
        }
    }

    /// The value of `sent` once all that is queued now has been sent.
    fn end(&self) -> u64 {
        let queue = self.queue.lock();
        self.sent.load(Ordering::Relaxed) + queue.len() as u64
    }

    /// Waits until the first read in each directory is replicated, unless the system group is down.
    pub(super) async fn flush_readers(&self) {
        if !self.is_stalled.load(Ordering::Relaxed) {
            Box::pin(self.flush_until(self.readers_end.load(Ordering::Relaxed))).await;
        }
    }

    /// Ends the window if it is over, and records its counts.
    pub(super) fn advance(&self, now: i64, rules: u64) {
        let counts = self.window.lock().advance(now, rules);
        counts.into_iter().for_each(|event| self.push(event));

        if self.dropped.load(Ordering::Relaxed) > 0 && self.has_room() {
            let count = self.dropped.swap(0, Ordering::Relaxed);
            let detail = format!("{count} records are only in a node's log: the system group did not keep up");
            self.push(Event { time_ms: now * 1000, action: "audit-dropped".into(), detail, ..Event::default() });
        }
    }

    /// Backpressure for the reads that clients report, well before events are dropped. There is none while the system
    /// group is down: a client may exit before it is back, and this node at least logs and counts what it drops.
    pub(super) fn check_room(&self) -> Result<(), Refusal> {
        let accepts = self.has_room() || self.is_stalled.load(Ordering::Relaxed);
        if accepts { Ok(()) } else { Err(Refusal::Busy { retry_after_ms: 200 }) }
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

    /// Sends the queued events. Those that cannot be sent in time stay queued, and may then be recorded twice.
    pub(super) async fn flush(&self) {
        self.flush_until(self.end()).await;
    }

    async fn flush_until(&self, end: u64) {
        let before = self.sent.load(Ordering::Relaxed);
        if before >= end {
            return;
        }

        let send_all = async {
            let _alone = self.sending.lock().await;
            while self.sent.load(Ordering::Relaxed) < end {
                let batch: Vec<_> = self.queue.lock().iter().take(MAX_BATCH).cloned().collect();
                let count = batch.len();
                self.change(Change::Record(batch)).await?;
                self.dequeue(count);
            }
            Ok::<_, Refusal>(())
        };
        let sent = tokio::time::timeout(SEND_TIMEOUT, send_all).await;
        if let failed @ (Err(_) | Ok(Err(_))) = sent {
            self.is_stalled.store(self.sent.load(Ordering::Relaxed) == before, Ordering::Relaxed);
            tracing::debug!(?failed, "failed to send audit events");
        }
    }

    fn dequeue(&self, count: usize) {
        let mut queue = self.queue.lock();
        queue.drain(..count);
        self.sent.fetch_add(count as u64, Ordering::Relaxed);
        self.is_stalled.store(false, Ordering::Relaxed);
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
    /// Ends the window early, and sends all events. For a node that is stopping.
    pub(crate) fn drain_events(&self) -> BoxFuture<'_, ()> {
        // No rules have this version.
        self.reporter.advance(self.clock.now().secs, u64::MAX);
        Box::pin(self.reporter.flush())
    }

    pub(crate) fn log_unsent_events(&self) {
        let unsent = self.reporter.queue.lock().clone();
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
