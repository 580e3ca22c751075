//! Samples the nodes in the background, so that the overview needs no quorum and has a history.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use weft_client::health::{self, ClusterState};
use weft_client::{Activity, Client, NodeId, NodeReport};

const INTERVAL: Duration = Duration::from_secs(2);
const SAMPLES: usize = 300;
const MAX_TOPICS: usize = 10_000;

/// The cluster's activity between two samples.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Rates {
    pub(crate) read_bytes: f64,
    pub(crate) written_bytes: f64,
    pub(crate) operations: f64,
    pub(crate) latency_ms: f64,
}

#[derive(Default)]
pub(crate) struct Monitor {
    state: watch::Sender<Option<ClusterState>>,
    rates: Mutex<VecDeque<Rates>>,
    topics: Mutex<BTreeMap<String, TopicSample>>,
}

/// A topic when a page last showed it.
struct TopicSample {
    records: i64,
    taken: Instant,
    rate: Option<f64>,
}

impl Monitor {
    pub(crate) fn run<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut last = Instant::now();
            loop {
                let map = tokio::time::timeout(INTERVAL / 2, client.refresh_map()).await.ok().and_then(Result::ok);
                let map = map.unwrap_or_else(|| client.cluster_map());
                let state = health::observe(client, &map).await;

                if let Some(before) = &*self.state.borrow() {
                    let mut all = self.rates.lock();
                    all.push_back(rates(&before.reports, &state.reports, last.elapsed()));
                    if all.len() > SAMPLES {
                        all.pop_front();
                    }
                }

                self.state.send_replace(Some(state));
                last = Instant::now();
                tokio::time::sleep(INTERVAL).await;
            }
        })
    }

    /// The latest sample, with the volumes that the console's own user sees.
    pub(crate) async fn state(&self) -> ClusterState {
        let mut states = self.state.subscribe();
        let state = states.wait_for(Option::is_some).await.expect("the sender is `self`");
        state.clone().expect("it was waited for")
    }

    /// False until the cluster has answered.
    pub(crate) fn is_standby(&self) -> bool {
        self.state.borrow().as_ref().is_some_and(|state| state.standby_of().is_some())
    }

    /// Whether the servers take comments from readers.
    pub(crate) fn has_comments(&self) -> bool {
        let level = self.state.borrow().as_ref().and_then(|state| weft_client::cluster_level(&state.reports));
        level.is_none_or(|level| level >= weft_client::FeatureLevel::REFERENCES)
    }

    /// Oldest first.
    pub(crate) fn rates(&self) -> Vec<Rates> {
        self.rates.lock().iter().copied().collect()
    }

    /// A topic's records per second since it was last asked for; `None` the first time.
    pub(crate) fn topic_rate(&self, topic: &str, records: i64) -> Option<f64> {
        let mut topics = self.topics.lock();
        if topics.len() > MAX_TOPICS {
            topics.clear();
        }

        let last = topics.entry(topic.into()).or_insert(TopicSample { records, taken: Instant::now(), rate: None });
        if last.taken.elapsed() >= INTERVAL / 2 {
            let rate = (records - last.records).max(0) as f64 / last.taken.elapsed().as_secs_f64();
            *last = TopicSample { records, taken: Instant::now(), rate: Some(rate) };
        }
        last.rate
    }
}

pub(crate) fn now_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}

/// Only nodes that gave both reports count. One that restarted between them counts as idle.
fn rates(before: &BTreeMap<NodeId, NodeReport>, after: &BTreeMap<NodeId, NodeReport>, elapsed: Duration) -> Rates {
    let sum = |count: fn(&Activity) -> u64| {
        let each =
            after.iter().filter_map(|(id, now)| count(&now.activity).checked_sub(count(&before.get(id)?.activity)));
        each.sum::<u64>() as f64
    };
    let requests = sum(|of| of.requests);
    let seconds = elapsed.as_secs_f64();
    Rates {
        read_bytes: sum(|of| of.read_bytes) / seconds,
        written_bytes: sum(|of| of.written_bytes) / seconds,
        operations: requests / seconds,
        latency_ms: sum(|of| of.request_micros) / requests.max(1.0) / 1000.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_or_a_new_node_makes_no_spike() {
        let reports = |counts: &[u64]| {
            let activity =
                |n: u64| Activity { requests: n, request_micros: 500 * n, read_bytes: 2 * n, written_bytes: 0 };
            let report =
                |(id, n): (u32, &u64)| (NodeId(id), NodeReport { activity: activity(*n), ..NodeReport::default() });
            (1..).zip(counts).map(report).collect()
        };
        let found = rates(&reports(&[10, 900]), &reports(&[30, 5, 7000]), Duration::from_secs(2));
        assert_eq!(found, Rates { read_bytes: 20.0, written_bytes: 0.0, operations: 10.0, latency_ms: 0.5 });
    }
}
