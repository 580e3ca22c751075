//! The endpoint's Prometheus metrics, by version.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

type Version = [(&'static str, u64); 1];

pub(super) struct Metrics {
    pub(super) callers: Traffic,
    pub(super) shadow: Traffic,
    pub(super) failures: Family<Version, Counter>,
    pub(super) serving: Family<Version, Gauge>,
    pub(super) replicas: Family<Version, Gauge>,
    pub(super) rejected: Family<[(&'static str, u16); 1], Counter>,
    pub(super) shadow_dropped: Counter,
    pub(super) log_records: Counter,
    pub(super) log_dropped: Counter,
    pub(super) registry: Registry,
}

/// The requests of callers, or their copies.
pub(super) struct Traffic {
    requests: Family<Version, Counter>,
    errors: Family<Version, Counter>,
    latency: Family<Version, Histogram>,
}

/// The labels of a version. 0 stands for requests that no version took.
pub(super) fn of(version: u64) -> Version {
    [("version", version)]
}

impl Metrics {
    pub(super) fn new() -> Metrics {
        let mut registry = Registry::with_prefix("weft_model");
        Metrics {
            callers: Traffic::new(&mut registry),
            shadow: Traffic::new(registry.sub_registry_with_prefix("shadow")),
            failures: register(&mut registry, "server_failures", "Model servers that did not start, exited or hung"),
            serving: register(&mut registry, "serving", "1 while a route leads to a healthy server of the version"),
            replicas: register(&mut registry, "healthy_replicas", "Servers that have traffic and pass their probes"),
            rejected: register(&mut registry, "rejected", "Requests whose key was missing, bad or not checked"),
            shadow_dropped: register(&mut registry, "shadow_dropped", "Requests that were not copied to the shadow"),
            log_records: register(&mut registry, "log_records", "Records that were stored in the log"),
            log_dropped: register(&mut registry, "log_dropped", "Records that were not stored in the log"),
            registry,
        }
    }
}

impl Traffic {
    fn new(registry: &mut Registry) -> Traffic {
        let latency: Family<Version, Histogram> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 16)));
        registry.register("request_duration_seconds", "Time until the response's headers", latency.clone());

        Traffic {
            requests: register(registry, "requests", "Requests"),
            errors: register(registry, "errors", "Requests that got a status of 500 or above"),
            latency,
        }
    }

    pub(super) fn count(&self, version: Version, has_failed: bool, latency: Duration) {
        self.requests.get_or_create(&version).inc();
        self.errors.get_or_create(&version).inc_by(has_failed.into());
        self.latency.get_or_create(&version).observe(latency.as_secs_f64());
    }
}

fn register<M: prometheus_client::registry::Metric + Clone + Default>(
    registry: &mut Registry,
    name: &str,
    help: &str,
) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}
