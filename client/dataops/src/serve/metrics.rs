//! The endpoint's Prometheus metrics, by version.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

type ByVersion<M> = Family<[(&'static str, u64); 1], M>;

pub(super) struct Metrics {
    pub(super) requests: ByVersion<Counter>,
    pub(super) errors: ByVersion<Counter>,
    pub(super) latency: ByVersion<Histogram>,
    pub(super) failures: ByVersion<Counter>,
    pub(super) serving: ByVersion<Gauge>,
    registry: Registry,
}

/// The labels of a version. 0 stands for requests that no version took.
pub(super) fn of(version: u64) -> [(&'static str, u64); 1] {
    [("version", version)]
}

impl Metrics {
    pub(super) fn new() -> Metrics {
        let mut metrics = Metrics {
            requests: Family::default(),
            errors: Family::default(),
            latency: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 16))),
            failures: Family::default(),
            serving: Family::default(),
            registry: Registry::with_prefix("weft_model"),
        };
        let Metrics { requests, errors, latency, failures, serving, registry } = &mut metrics;
        registry.register("requests", "Requests", requests.clone());
        registry.register("errors", "Requests that got a status of 500 or above", errors.clone());
        registry.register("request_duration_seconds", "Time until the response's headers", latency.clone());
        registry.register("server_failures", "Model servers that did not start, or exited", failures.clone());
        registry.register("serving", "1 while a route leads to the version", serving.clone());
        metrics
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).expect("a string accepts all writes");
        text
    }
}
