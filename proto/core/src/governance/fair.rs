//! Fair sharing between tenants: start-time fair queueing with a bounded number of requests in service, and a token
//! bucket for each tenant. Pure: the caller supplies the time, in microseconds.
//!
//! The bound applies only while several tenants are active, so a tenant alone gets all of a node.

use std::collections::{BTreeMap, VecDeque};

use crate::ids::TenantId;

/// A tenant is active for this long after a request.
const ACTIVE_US: u64 = 200_000;
/// How far a tenant may run ahead of its rate.
const BURST_US: u64 = 100_000;
/// Keeps precision when a cost is divided by a weight.
const SCALE: u128 = 1 << 16;

/// A tenant's terms for one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The tenant.
    pub tenant: TenantId,
    /// At least 1.
    pub weight: u32,
    /// In units of cost per second; 0 for no limit.
    pub rate: u64,
}

/// Orders the requests for one resource. A request is known by its id from [`FairQueue::push`] to
/// [`FairQueue::remove`].
pub struct FairQueue {
    slots: usize,
    /// A request that is blocked, such as by a lease recall, gives up its slot after this long.
    hold_us: u64,
    /// The start tag of the latest request that entered service.
    virtual_time: u128,
    flows: BTreeMap<TenantId, Flow>,
    /// In the order of entry, each with the end of its slot.
    serving: VecDeque<(u64, TenantId, u64)>,
    last_id: u64,
}

struct Flow {
    share: Share,
    /// The virtual time at which its next request starts.
    tag: u128,
    /// When its token bucket is full again.
    paid_until: u64,
    active_until: u64,
    /// The id and cost of each.
    waiting: VecDeque<(u64, u64)>,
}

impl Flow {
    fn ready_at(&self) -> u64 {
        self.paid_until.saturating_sub(BURST_US)
    }

    fn charge(&mut self, cost: u64, now: u64) {
        self.tag += u128::from(cost) * SCALE / u128::from(self.share.weight.max(1));
        let time = cost.saturating_mul(1_000_000).checked_div(self.share.rate);
        self.paid_until = time.map_or(0, |time| self.paid_until.max(now).saturating_add(time));
    }
}

impl FairQueue {
    /// An empty queue.
    pub fn new(slots: usize, hold_us: u64) -> FairQueue {
        FairQueue { slots, hold_us, virtual_time: 0, flows: BTreeMap::new(), serving: VecDeque::new(), last_id: 0 }
    }

    /// Queues a request, and returns its id.
    pub fn push(&mut self, share: Share, cost: u64, now: u64) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        self.flow(share, now).waiting.push_back((id, cost));
        id
    }

    /// Counts a request that must not wait against its tenant's later ones.
    pub fn charge(&mut self, share: Share, cost: u64, now: u64) {
        self.flow(share, now).charge(cost, now);
    }

    /// Ends a request, whether it is waiting or in service.
    pub fn remove(&mut self, tenant: TenantId, id: u64) {
        self.serving.retain(|(other, ..)| *other != id);
        if let Some(flow) = self.flows.get_mut(&tenant)
            && let Ok(at) = flow.waiting.binary_search_by_key(&id, |(id, _)| *id)
        {
            flow.waiting.remove(at);
        }
    }

    /// The next request to serve now.
    pub fn pop(&mut self, now: u64) -> Option<u64> {
        self.serving.retain(|(.., until)| now < *until);
        let contended =
            self.flows.values().filter(|flow| now < flow.active_until || !flow.waiting.is_empty()).count() > 1;
        let full = contended && self.serving.len() >= self.slots;
        // A tenant that is within its share and has nothing in service does not wait for a slot.
        let is_quiet = |flow: &Flow| {
            flow.tag <= self.virtual_time && self.serving.iter().all(|(_, tenant, _)| *tenant != flow.share.tenant)
        };
        let ready = self.flows.values().filter(|flow| !flow.waiting.is_empty() && flow.ready_at() <= now);
        let tenant = ready.filter(|flow| !full || is_quiet(flow)).min_by_key(|flow| flow.tag)?.share.tenant;
        let flow = self.flows.get_mut(&tenant)?;
        let (id, cost) = flow.waiting.pop_front()?;
        // A tenant earns no credit while it is idle or at its rate.
        flow.tag = flow.tag.max(self.virtual_time);
        self.virtual_time = flow.tag;
        flow.charge(cost, now);
        if contended {
            self.serving.push_back((id, tenant, now + self.hold_us));
        }
        Some(id)
    }

    /// When [`FairQueue::pop`] may have a request although none has come or ended. `None` if nothing waits.
    pub fn next_wake(&self, now: u64) -> Option<u64> {
        let slot = self.serving.front().map_or(now, |(.., until)| *until);
        let waiting = self.flows.values().filter(|flow| !flow.waiting.is_empty());
        waiting.map(|flow| if flow.ready_at() > now { flow.ready_at() } else { slot }).min()
    }

    fn flow(&mut self, share: Share, now: u64) -> &mut Flow {
        let idle = || Flow { share, tag: 0, paid_until: 0, active_until: 0, waiting: VecDeque::new() };
        let flow = self.flows.entry(share.tenant).or_insert_with(idle);
        if flow.share.rate != share.rate {
            flow.paid_until = 0;
        }
        flow.share = share;
        flow.active_until = now + ACTIVE_US;
        flow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients with a fixed number of requests in flight, each of which takes 1 ms. Returns the counts after a second.
    fn served(clients: &[(Share, usize)]) -> Vec<u64> {
        let mut queue = FairQueue::new(8, 20_000);
        let mut counts = vec![0; clients.len()];
        let mut owners = BTreeMap::new();
        let mut free: Vec<usize> = clients.iter().enumerate().flat_map(|(nth, (_, depth))| vec![nth; *depth]).collect();
        for now in (0..1_000_000).step_by(1000) {
            owners.extend(free.drain(..).map(|nth| (queue.push(clients[nth].0, 1, now), nth)));
            for id in std::iter::from_fn(|| queue.pop(now)).collect::<Vec<_>>() {
                let nth = owners.remove(&id).unwrap();
                queue.remove(clients[nth].0.tenant, id);
                counts[nth] += 1;
                free.push(nth);
            }
        }
        counts
    }

    fn share(tenant: u32, weight: u32, rate: u64) -> Share {
        Share { tenant: TenantId(tenant), weight, rate }
    }

    #[test]
    fn tenants_share_by_weight_and_one_alone_is_not_limited() {
        assert_eq!(served(&[(share(1, 1, 0), 100)]), [100_000]);
        let [small, large] = served(&[(share(1, 1, 0), 100), (share(2, 4, 0), 20)])[..] else { panic!() };
        assert!((390..410).contains(&(100 * large / small)), "{small} {large}");
        assert_eq!(served(&[(share(1, 1, 0), 100), (share(2, 1, 0), 1)])[1], 1000, "a quiet tenant never waits");
    }

    #[test]
    fn a_rate_delays_only_its_tenant() {
        let [limited, other] = served(&[(share(1, 9, 500), 100), (share(2, 1, 0), 100)])[..] else { panic!() };
        assert!((500..=551).contains(&limited) && limited + other >= 8000, "{limited} {other}");
    }

    #[test]
    fn a_blocked_request_gives_up_its_slot() {
        let mut queue = FairQueue::new(1, 20_000);
        queue.charge(share(2, 1, 0), 1, 0);
        let ids = [queue.push(share(1, 1, 0), 1, 0), queue.push(share(1, 1, 0), 1, 0)];
        assert_eq!((queue.pop(0), queue.pop(0), queue.next_wake(0)), (Some(ids[0]), None, Some(20_000)));
        assert_eq!((queue.pop(20_000), queue.next_wake(20_000)), (Some(ids[1]), None));
    }
}
