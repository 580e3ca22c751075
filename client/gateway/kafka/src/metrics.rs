//! The metrics of the Kafka gateway of this process. They outlive its terms.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::Code;

type By<M> = Family<[(&'static str, String); 1], M>;

#[derive(Default)]
pub(crate) struct Metrics {
    requests: By<Counter>,
    errors: By<Counter>,
    produced_bytes: By<Counter>,
    produced_records: By<Counter>,
    fetched_bytes: By<Counter>,
    /// The labels of the three above.
    topics: Mutex<BTreeSet<String>>,
    lag: Family<[(&'static str, String); 2], Gauge>,
    pub(crate) compactions: Counter,
    pub(crate) compaction_failures: Counter,
    pub(crate) registry: Registry,
}

pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
    let mut all = Metrics { registry: Registry::with_prefix("weft_kafka"), ..Metrics::default() };
    all.registry.register("requests", "Requests, by API", all.requests.clone());
    all.registry.register("errors", "Error codes in responses", all.errors.clone());
    all.registry.register("produced_bytes", "Acknowledged bytes, as stored", all.produced_bytes.clone());
    all.registry.register("produced_records", "Acknowledged records", all.produced_records.clone());
    all.registry.register("fetched_bytes", "Bytes of records sent to consumers", all.fetched_bytes.clone());
    all.registry.register("group_lag", "Offsets that the groups of this gateway have yet to commit", all.lag.clone());
    all.registry.register("compactions", "Completed compactions of a partition", all.compactions.clone());
    all.registry.register("compaction_failures", "Compactions that failed", all.compaction_failures.clone());
    all
});

impl Metrics {
    pub(crate) fn request(&self, api: String) {
        self.requests.get_or_create(&[("api", api)]).inc();
    }

    /// Counts an error, and returns its number.
    pub(crate) fn error(&self, code: Code) -> i16 {
        self.errors.get_or_create(&[("error", format!("{code:?}"))]).inc();
        code.code()
    }

    pub(crate) fn produced(&self, topic: &str, records: u64, bytes: u64) {
        let label = self.label(topic);
        self.produced_records.get_or_create(&label).inc_by(records);
        self.produced_bytes.get_or_create(&label).inc_by(bytes);
    }

    pub(crate) fn fetched(&self, topic: &str, bytes: u64) {
        self.fetched_bytes.get_or_create(&self.label(topic)).inc_by(bytes);
    }

    /// Drops the series of deleted topics.
    pub(crate) fn retain_topics(&self, exists: impl Fn(&str) -> bool) {
        for gone in self.topics.lock().extract_if(.., |topic| !topic.is_empty() && !exists(topic)) {
            for family in [&self.produced_bytes, &self.produced_records, &self.fetched_bytes] {
                family.remove(&[("topic", gone.clone())]);
            }
        }
    }

    /// By group and topic.
    pub(crate) fn set_lags(&self, lags: BTreeMap<(String, String), i64>) {
        // The encoder writes labels as they are.
        let escape = |name: String| name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        self.lag.clear();
        for ((group, topic), lag) in lags {
            self.lag.get_or_create(&[("group", escape(group)), ("topic", topic)]).set(lag);
        }
    }

    fn label(&self, topic: &str) -> [(&'static str, String); 1] {
        self.topics.lock().insert(topic.into());
        [("topic", topic.into())]
    }
}
