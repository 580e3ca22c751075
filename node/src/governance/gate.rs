//! Queues users' requests by tenant: the driver of [`FairQueue`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_core::governance::fair::{FairQueue, Share};
use weft_core::ids::TenantId;
use weft_core::refusal::Refusal;
use weft_core::site::MapIndex;

use super::LiveRules;

const METADATA_SLOTS: Slots = Slots { count: 8, hold_us: 20_000 };
const DATA_SLOTS: Slots = Slots { count: 4, hold_us: 100_000 };
/// What a small read or write costs beyond its bytes.
const DATA_OVERHEAD_BYTES: u64 = 4096;
/// A request that waits longer is told to come again, before its client gives up on this node.
const MAX_WAIT: Duration = Duration::from_millis(1500);

/// What a request uses, and how much.
#[derive(Clone, Copy)]
pub(crate) enum Resource {
    Metadata {
        ops: u64,
    },
    /// The tenant's bandwidth is divided between the `servers`.
    Data {
        bytes: u64,
        servers: usize,
    },
}

impl Resource {
    pub(crate) fn data(bytes: u64, map: &MapIndex) -> Resource {
        Resource::Data { bytes, servers: map.live_servers() }
    }
}

/// The concurrency limit of a gate.
struct Slots {
    /// Requests in service under contention.
    count: usize,
    /// How long a request keeps its slot.
    hold_us: u64,
}

pub(super) struct Gate {
    state: Mutex<State>,
    started: Instant,
}

struct State {
    queue: FairQueue,
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
    /// When the earliest timer fires.
    timer: Option<u64>,
}

/// A request's place in the queue, and then its slot.
pub(crate) struct Turn {
    gate: Arc<Gate>,
    tenant: TenantId,
    id: u64,
}

impl LiveRules {
    /// Waits for a request's turn. Nothing waits in a cluster that defines no tenants.
    ///
    /// # Errors
    /// `Busy`: the client must send it again.
    pub(crate) async fn turn(&self, tenant: TenantId, resource: Resource) -> Result<Option<Turn>, Refusal> {
        let Some((gate, share, cost)) = self.terms(tenant, resource) else { return Ok(None) };
        let (admit, admitted) = oneshot::channel();
        let turn = gate.change(|state, now| {
            let id = state.queue.push(share, cost, now);
            state.waiting.insert(id, admit);
            Turn { gate: gate.clone(), tenant, id }
        });
        match tokio::time::timeout(MAX_WAIT, admitted).await {
            Ok(_) => Ok(Some(turn)),
            Err(_) => Err(Refusal::Busy { retry_after_ms: 10 }),
        }
    }

    /// Counts a request that others may be waiting for, without delaying it.
    pub(crate) fn charge(&self, tenant: TenantId, resource: Resource) {
        if let Some((gate, share, cost)) = self.terms(tenant, resource) {
            gate.change(|state, now| state.queue.charge(share, cost, now));
        }
    }

    fn terms(&self, tenant: TenantId, resource: Resource) -> Option<(&Arc<Gate>, Share, u64)> {
        let rules = self.get();
        if rules.tenants.is_empty() {
            return None;
        }

        let known = rules.tenant(tenant);
        let weight = known.map_or(1, |known| known.weight);
        let max_ops = known.map_or(0, |known| known.max_ops);
        let bandwidth = known.map_or(0, |known| known.max_bandwidth);
        Some(match resource {
            Resource::Metadata { ops } => (&self.metadata, Share { tenant, weight, rate: max_ops }, ops),
            Resource::Data { bytes, servers } => {
                let rate = bandwidth.div_ceil(servers.max(1) as u64);
                (&self.data, Share { tenant, weight, rate }, bytes + DATA_OVERHEAD_BYTES)
            }
        })
    }
}

impl Gate {
    pub(super) fn metadata() -> Arc<Gate> {
        Gate::new(METADATA_SLOTS)
    }

    pub(super) fn data() -> Arc<Gate> {
        Gate::new(DATA_SLOTS)
    }

    fn new(slots: Slots) -> Arc<Gate> {
        let state = State { queue: FairQueue::new(slots.count, slots.hold_us), waiting: BTreeMap::new(), timer: None };
        Arc::new(Gate { state: Mutex::new(state), started: Instant::now() })
    }

    /// Changes the queue, and admits the requests that are due.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut State, u64) -> T) -> T {
        let state = &mut *self.state.lock();
        let now = self.started.elapsed().as_micros() as u64;
        let result = change(state, now);
        while let Some(id) = state.queue.pop(now) {
            // A request that has just timed out drops its turn itself.
            state.waiting.remove(&id).map(|admit| admit.send(()));
        }
        if let Some(at) = state.queue.next_wake(now).filter(|at| state.timer.is_none_or(|set| *at < set))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            state.timer = Some(at);
            let gate = self.clone();
            runtime.spawn(async move {
                tokio::time::sleep_until(gate.started + Duration::from_micros(at)).await;
                gate.on_timer(at);
            });
        }
        result
    }

    fn on_timer(self: &Arc<Self>, at: u64) {
        self.change(|state, _| state.timer.take_if(|set| *set == at));
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.gate.change(|state, _| {
            state.queue.remove(self.tenant, self.id);
            state.waiting.remove(&self.id);
        });
    }
}
