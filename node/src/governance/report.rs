//! Sends a node's events to the audit trail. Accesses are coalesced and batched; a change is sent at once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use weft_core::access::guard::{Note, Target};
use weft_core::governance::audit::{Event, MAX_BATCH};
use weft_core::governance::{Change, GovernAsk, Right};
use weft_core::ids::{PrincipalId, VolumeId};
use weft_core::refusal::Refusal;
use weft_proto::convert::Envelope;
use weft_proto::pb::site_server::Site;
use weft_proto::{pb, status};

use crate::site::service::SiteService;

/// The same access is recorded once in this time.
const WINDOW_S: i64 = 60;
/// The paths that are recorded in one window for one user, volume, action and set of policies.
pub(super) const PATHS_PER_WINDOW: usize = 64;
/// Beyond this many unsent events, further accesses are dropped and logged.
const MAX_QUEUED: usize = 20_000;
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

type Stream = (PrincipalId, VolumeId, &'static str, String);

pub(super) struct Reporter {
    site: SiteService,
    window: Mutex<Window>,
    queue: Mutex<VecDeque<Event>>,
    sending: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Window {
    /// Its number, and the version of the rules: after a change, the same access is news again.
    id: (i64, u64),
    seen: BTreeMap<Stream, BTreeSet<(Target, Right)>>,
}

impl Reporter {
    pub(super) fn new(site: SiteService) -> Reporter {
        Reporter { site, window: Mutex::default(), queue: Mutex::default(), sending: tokio::sync::Mutex::default() }
    }

    /// If an access is to be recorded, how many like it were in this window, counting itself.
    pub(super) fn admit(
        &self,
        (user, volume): (PrincipalId, VolumeId),
        note: &Note,
        now: i64,
        rules: u64,
    ) -> Option<usize> {
        let (mut window, id) = (self.window.lock(), (now / WINDOW_S, rules));
        if window.id != id {
            *window = Window { id, seen: BTreeMap::new() };
        }
        let seen = window.seen.entry((user, volume, note.action, note.policies.clone())).or_default();
        (seen.len() < PATHS_PER_WINDOW && seen.insert((note.target.clone(), note.right))).then_some(seen.len())
    }

    pub(super) fn push(&self, event: Event) {
        let mut queue = self.queue.lock();
        if queue.len() < MAX_QUEUED || event.is_change() && queue.len() < 2 * MAX_QUEUED {
            queue.push_back(event.bounded());
        } else {
            tracing::error!(?event, "an audit event was dropped: the system group is not keeping up");
        }
    }

    /// Sends the queued events. Those that cannot be sent in time stay queued, and may then be recorded twice.
    pub(super) async fn flush(&self) {
        let send_all = async {
            let _alone = self.sending.lock().await;
            loop {
                let batch: Vec<_> = self.queue.lock().iter().take(MAX_BATCH).cloned().collect();
                let count = batch.len();
                if count == 0 {
                    return Ok::<_, Refusal>(());
                }
                self.change(Change::Record(batch)).await?;
                self.queue.lock().drain(..count);
            }
        };
        if let failed @ (Err(_) | Ok(Err(_))) = tokio::time::timeout(SEND_TIMEOUT, send_all).await {
            tracing::debug!(?failed, "failed to send audit events");
        }
    }

    /// Makes a change in the system group, as this node.
    pub(super) async fn change(&self, change: Change) -> Result<(), Refusal> {
        let envelope = Envelope { deadline_ms: SEND_TIMEOUT.as_millis() as u32, ..Envelope::default() };
        let request = pb::GovernRequest { envelope: Some(envelope.to_wire()), ask: GovernAsk::Change(change).encode() };
        self.site.govern(tonic::Request::new(request)).await.map(drop).map_err(|status| {
            match status::from_status(&status) {
                // The caller is not talking to the system group.
                Refusal::NotLeader { .. } => Refusal::Busy { retry_after_ms: 200 },
                refusal => refusal,
            }
        })
    }

    pub(super) fn leads_the_cluster(&self) -> bool {
        self.site.route.led().is_some()
    }
}
