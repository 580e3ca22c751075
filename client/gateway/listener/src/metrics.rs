//! The metrics of all listeners of this process, by protocol.

use std::sync::LazyLock;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type ByProtocol<M> = Family<[(&'static str, &'static str); 1], M>;

#[derive(Default)]
struct All {
    connections: ByProtocol<Gauge>,
    accepted: ByProtocol<Counter>,
    handshake_failures: ByProtocol<Counter>,
    registry: Registry,
}

static ALL: LazyLock<All> = LazyLock::new(|| {
    let mut all = All { registry: Registry::with_prefix("weft_listener"), ..All::default() };
    all.registry.register("connections", "Open connections", all.connections.clone());
    all.registry.register("accepted", "Accepted connections", all.accepted.clone());
    all.registry.register("handshake_failures", "TLS handshakes that failed", all.handshake_failures.clone());
    all
});

pub(crate) fn registry() -> &'static Registry {
    &ALL.registry
}

/// Those of one protocol.
#[derive(Clone)]
pub(crate) struct Metrics {
    connections: Gauge,
    accepted: Counter,
    handshake_failures: Counter,
}

/// Counts a connection as open until it is dropped.
pub(crate) struct Open(Metrics);

impl Metrics {
    pub(crate) fn of(protocol: &'static str) -> Metrics {
        let labels = [("protocol", protocol)];
        Metrics {
            connections: ALL.connections.get_or_create_owned(&labels),
            accepted: ALL.accepted.get_or_create_owned(&labels),
            handshake_failures: ALL.handshake_failures.get_or_create_owned(&labels),
        }
    }

    pub(crate) fn open(&self) -> Open {
        self.accepted.inc();
        self.connections.inc();
        Open(self.clone())
    }
}

impl Open {
    pub(crate) fn handshake_failed(&self) {
        self.0.handshake_failures.inc();
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.connections.dec();
    }
}
