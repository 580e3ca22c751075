//! The node's Prometheus metrics. Requests are counted as they pass; everything else is sampled at scrape time.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::task::{Context, Poll};

use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry};
use tokio::time::Instant;

use crate::chunk::ChunkHealth;
pub use crate::deprecated::metrics::*;

/// Labels of the request counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    rpc: String,
    outcome: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RpcLabels {
    rpc: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GroupLabels {
    group: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VolumeLabels {
    volume: String,
}

type MirrorGauges = Family<VolumeLabels, Gauge<i64, AtomicI64>>;
type GroupGauges = Family<GroupLabels, Gauge<i64, AtomicI64>>;
type IntGauge = Gauge<i64, AtomicI64>;

/// The metric values of one metadata group.
#[derive(Clone, Copy, Debug, Default)]
pub struct GroupMetrics {
    /// The group's id.
    pub group: u32,
    /// Whether this node is the leader.
    pub leader: bool,
    /// The Raft term.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log: u64,
    /// Index of the last committed entry.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last purged entry.
    pub purged: u64,
    /// Whether its records were lost and are being rebuilt.
    pub rebuilding: bool,
}

/// The metric values of a mirror whose group this node leads.
#[derive(Clone, Debug, Default)]
pub struct MirrorMetrics {
    /// The name of the destination volume.
    pub volume: String,
    /// Upper bound on the replication lag, in seconds.
    pub lag_s: u64,
    /// Number of newer snapshots on the source.
    pub lag_snapshots: u64,
    /// Whether replication is blocked.
    pub waiting: bool,
    /// Bytes sent in the current transfer, or else in the last one.
    pub sent_bytes: u64,
}

/// Directory lease counts, over the groups that the node has led since it started.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaseMetrics {
    /// Leases granted.
    pub given: u64,
    /// Leases recalled.
    pub recalled: u64,
    /// Mutations that sent invalidations instead of recalling leases.
    pub noticed: u64,
    /// Leases revoked from unresponsive clients.
    pub expired: u64,
    /// Requests that waited for another client's lease.
    pub waits: u64,
    /// Their total waiting time.
    pub waited_ms: u64,
}

/// The node-wide metric values.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeMetrics {
    /// Size of the data directory's file system, in bytes.
    pub total_bytes: u64,
    /// Its free bytes.
    pub free_bytes: u64,
    /// Bytes of stored chunks.
    pub chunk_bytes: u64,
    /// Number of stored chunks.
    pub chunks: u64,
    /// Whether the chunk server is too full to accept new chunks.
    pub full: bool,
    /// Whether the disk failed.
    pub disk_failed: bool,
    /// Whether the chunk index was corrupt or missing at startup, and was rebuilt.
    pub rebuilt_index: bool,
    /// Chunk segments quarantined at startup because of corrupt headers.
    pub set_aside: u64,
    /// Chunks stored by put requests.
    pub chunk_puts: u64,
    /// Bytes stored by put requests.
    pub chunk_put_bytes: u64,
    /// Chunk reads served.
    pub chunk_gets: u64,
    /// Bytes sent in reply to chunk reads.
    pub chunk_get_bytes: u64,
    /// Chunks copied here from other members.
    pub chunks_fetched: u64,
    /// Chunks deleted here, for any reason.
    pub chunks_deleted: u64,
    /// The subset deleted by the orphan scan.
    pub chunks_orphaned: u64,
    /// Inline extents that this node compacted into chunks, as a leader.
    pub extents_compacted: u64,
    /// Bytes in those extents.
    pub bytes_compacted: u64,
    /// Directory lease counts.
    pub leases: LeaseMetrics,
    /// Bytes of chunk segments reclaimed by the file system.
    pub chunk_bytes_given_back: u64,
    /// Blocks that failed checksum verification on disk.
    pub bad_sums: u64,
    /// Raft logs discarded.
    pub lost_logs: u32,
    /// Times that a group's records were found corrupt or missing.
    pub lost_records: u64,
    /// Scrub, repair and backfill counts.
    pub chunk_health: ChunkHealth,
    /// Remaining time of the chunk server's lease, during which it may acknowledge writes.
    pub lease_left_ms: u64,
    /// Version of the node's cluster map.
    pub map_version: u64,
    /// Nodes that are up in that map.
    pub nodes_up: u64,
    /// Placement groups with fewer serving members than their replication factor.
    pub pgs_degraded: u64,
    /// Calls denied by authentication or authorisation.
    pub trust_denied: u64,
    /// Peers that failed certificate verification or the TLS handshake.
    pub trust_refused: u64,
    /// Calls denied by file permissions, ACLs or ownership.
    pub trust_forbidden: u64,
    /// Connections and requests shed because of a concurrency limit.
    pub trust_crowded: u64,
    /// Chunk requests rejected for lack of a valid capability.
    pub chunks_not_trusted: u64,
    /// Seconds until the node's certificate expires; 0 in a plaintext cluster.
    pub certificate_left_s: u64,
    /// Seconds until the newest CA certificate expires; 0 in a plaintext cluster.
    pub authority_left_s: u64,
    /// Users whose credential expires soon; 0 on a node without a replica of the system group.
    pub users_expiring: u64,
}

/// A node's metrics. Clones share them and are cheap, because each request makes one.
#[derive(Clone)]
pub struct Metrics(Arc<Inner>);

struct Inner {
    registry: Registry,
    requests: Family<RequestLabels, Counter>,
    seconds: Family<RpcLabels, Histogram>,
    /// The count and microseconds of metadata requests, which a histogram does not give back.
    metadata: (Counter, Counter),
    leads: GroupGauges,
    term: GroupGauges,
    last_log: GroupGauges,
    committed: GroupGauges,
    applied: GroupGauges,
    purged: GroupGauges,
    rebuilding: GroupGauges,
    mirror_lag_s: MirrorGauges,
    mirror_lag_snapshots: MirrorGauges,
    mirror_waiting: MirrorGauges,
    mirror_sent_bytes: MirrorGauges,
    mirror_given_bytes: Counter,
    mirror_link_bytes: Counter,
    total_bytes: IntGauge,
    free_bytes: IntGauge,
    chunk_bytes: IntGauge,
    chunks: IntGauge,
    full: IntGauge,
    disk_failed: IntGauge,
    rebuilt_index: IntGauge,
    set_aside: IntGauge,
    chunk_puts: Counter,
    chunk_put_bytes: Counter,
    chunk_gets: Counter,
    chunk_get_bytes: Counter,
    chunks_fetched: Counter,
    chunks_deleted: Counter,
    chunks_orphaned: Counter,
    extents_compacted: Counter,
    bytes_compacted: Counter,
    leases_given: Counter,
    leases_recalled: Counter,
    lease_notices: Counter,
    leases_expired: Counter,
    lease_waits: Counter,
    lease_waited_ms: Counter,
    lease_waited_s: Counter<f64, AtomicU64>,
    lease_left_s: Gauge<f64, AtomicU64>,
    chunk_bytes_given_back: Counter,
    bad_sums: Counter,
    lost_logs: Counter,
    lost_records: Counter,
    chunks_reread: Counter,
    chunks_damaged: Counter,
    chunks_missing: Counter,
    chunks_healed: Counter,
    chunks_ill: IntGauge,
    chunks_unhealed: IntGauge,
    catch_up_chunks: IntGauge,
    catch_up_bytes: IntGauge,
    lease_left_ms: IntGauge,
    map_version: IntGauge,
    nodes_up: IntGauge,
    pgs_degraded: IntGauge,
    trust_denied: Counter,
    trust_refused: Counter,
    trust_forbidden: Counter,
    trust_crowded: Counter,
    chunks_not_trusted: Counter,
    certificate_left_s: IntGauge,
    authority_left_s: IntGauge,
    users_expiring: IntGauge,
    uptime_s: Gauge<f64, AtomicU64>,
    started: Instant,
}

/// Upper bounds of the latency buckets: 50 us to 13 s, each twice the last.
fn latency() -> Histogram {
    Histogram::new(exponential_buckets(50e-6, 2.0, 19))
}

/// Released metric names that have a standard replacement, as (old, new). Both are exported.
const RENAMED: &[(&str, &str)] = &[
    ("authority_left_seconds", "ca_certificate_left_seconds"),
    ("chunk_bad_sums", "chunk_checksum_errors"),
    ("chunk_bytes_given_back", "chunk_reclaimed_bytes"),
    ("chunk_segments_set_aside", "chunk_segments_quarantined"),
    ("chunks_ill", "chunks_awaiting_repair"),
    ("chunks_not_trusted", "chunk_capability_errors"),
    ("chunks_reread", "chunks_scrubbed"),
    ("lease_notices", "lease_invalidations"),
    ("leases_given", "leases_granted"),
    ("mirror_given_bytes", "mirror_served_bytes"),
    ("site_map_version", "cluster_map_version"),
    ("site_nodes_up", "cluster_nodes_up"),
    ("site_pgs_degraded", "cluster_pgs_degraded"),
    ("trust_crowded", "auth_throttled"),
    ("trust_denied", "auth_denied"),
    ("trust_forbidden", "auth_permission_errors"),
    ("trust_refused", "auth_handshake_errors"),
];

/// Registers a metric, and also under its deprecated name if it has one. Clones of a metric share its value.
fn register(registry: &mut Registry, name: &str, help: &str, metric: &(impl Metric + Clone)) {
    registry.register(name, help, metric.clone());
    if let Some((old, _)) = RENAMED.iter().find(|(_, new)| *new == name) {
        let suffix = if matches!(metric.metric_type(), MetricType::Counter) { "_total" } else { "" };
        // The registry adds the full stop.
        registry.register(*old, format!("Deprecated: use weft_{name}{suffix}"), metric.clone());
    }
}

impl Metrics {
    /// Registers all metrics, at zero.
    pub fn new() -> Metrics {
        let mut registry = Registry::with_prefix("weft");
        let requests = Family::default();
        registry.register("requests", "Requests served, by RPC and outcome", requests.clone());
        let seconds = Family::new_with_constructor(latency as fn() -> Histogram);
        registry.register("request_seconds", "Request latency up to the response headers, by RPC", seconds.clone());
        registry.register("build", "Weft version of this node", Info::new([("version", env!("CARGO_PKG_VERSION"))]));
        let lease_left_s = Gauge::default();
        let lease_waited_s = Counter::default();
        registry.register(
            "lease_left_seconds",
            "Remaining time of the chunk server's lease, during which it may acknowledge writes",
            lease_left_s.clone(),
        );
        registry.register(
            "lease_waited_seconds",
            "Time that requests spent waiting for other clients' directory leases",
            lease_waited_s.clone(),
        );
        let mut of_group = |name: &str, help: &str| {
            let family = GroupGauges::default();
            register(&mut registry, name, help, &family);
            family
        };
        let leads = of_group("raft_leader", "1 if this node is the leader of the metadata group");
        let term = of_group("raft_term", "Current Raft term");
        let last_log = of_group("raft_last_log", "Index of the last Raft log entry");
        let committed = of_group("raft_committed", "Index of the last committed entry");
        let applied = of_group("raft_applied", "Index of the last applied entry");
        let purged = of_group("raft_purged", "Index of the last entry purged from the Raft log");
        let rebuilding =
            of_group("raft_rebuilding", "1 while the replica rebuilds its lost records from a Raft snapshot");
        let mut of_mirror = |name: &str, help: &str| {
            let family = MirrorGauges::default();
            register(&mut registry, name, help, &family);
            family
        };
        let mirror_lag_s = of_mirror("mirror_lag_seconds", "Upper bound on a mirror's replication lag");
        let mirror_lag_snapshots =
            of_mirror("mirror_lag_snapshots", "Source snapshots that a mirror has yet to receive");
        let mirror_waiting = of_mirror("mirror_waiting", "1 while a mirror's replication is blocked");
        let mirror_sent_bytes =
            of_mirror("mirror_sent_bytes", "File data sent to a mirror in its current or last transfer");
        let mut level = |name: &str, help: &str| {
            let level = IntGauge::default();
            register(&mut registry, name, help, &level);
            level
        };
        let total_bytes = level("disk_total_bytes", "Size of the file system that holds the data directory");
        let free_bytes = level("disk_free_bytes", "Free space on the file system that holds the data directory");
        let chunk_bytes = level("chunk_bytes", "Size of the chunks stored on this node");
        let chunks = level("chunks", "Chunks stored on this node");
        let full = level("chunk_full", "1 while the node is too full to accept new chunks");
        let disk_failed = level("disk_failed", "1 while chunks, the Raft log or the records cannot be written");
        let rebuilt_index = level("chunk_index_rebuilt", "1 if the chunk index was rebuilt at startup");
        let set_aside =
            level("chunk_segments_quarantined", "Chunk segments quarantined at startup because of corrupt headers");
        let lease_left_ms = level("lease_left_ms", "Remaining time of the chunk server's lease, in milliseconds");
        let map_version = level("cluster_map_version", "Version of this node's cluster map");
        let nodes_up = level("cluster_nodes_up", "Nodes that are up in this node's cluster map");
        let pgs_degraded =
            level("cluster_pgs_degraded", "Placement groups with fewer serving members than their replication factor");
        let certificate_left_s =
            level("certificate_left_seconds", "Time until this node's certificate expires; 0 in a plaintext cluster");
        let authority_left_s = level(
            "ca_certificate_left_seconds",
            "Time until the newest CA certificate expires; 0 in a plaintext cluster",
        );
        let users_expiring =
            level("users_expiring", "Users whose credential expires within two weeks or expired recently");
        let chunks_ill = level("chunks_awaiting_repair", "Corrupt or missing chunks that await repair");
        let chunks_unhealed =
            level("chunks_unhealed", "Corrupt or missing chunks for which no other member has an intact copy");
        let catch_up_chunks =
            level("catch_up_chunks", "Chunks still to be backfilled after an outage or on a new member");
        let catch_up_bytes = level("catch_up_bytes", "Size of the chunks still to be backfilled");
        let mut counter = |name: &str, help: &str| {
            let counter = Counter::default();
            register(&mut registry, name, help, &counter);
            counter
        };
        let trust_denied = counter("auth_denied", "Calls denied by authentication or authorisation");
        let trust_refused =
            counter("auth_handshake_errors", "Peers that failed certificate verification or the TLS handshake");
        let trust_forbidden = counter("auth_permission_errors", "Calls denied by file permissions, ACLs or ownership");
        let trust_crowded = counter("auth_throttled", "Connections and requests shed because of a concurrency limit");
        let chunks_not_trusted =
            counter("chunk_capability_errors", "Chunk requests rejected for lack of a valid capability");
        let mirror_given_bytes =
            counter("mirror_served_bytes", "Chunk data sent to mirrors on other sites, before compression");
        let mirror_link_bytes =
            counter("mirror_link_bytes", "Chunk data sent to mirrors on other sites, after compression");
        let chunk_puts = counter("chunk_puts", "Chunks stored by put requests");
        let chunk_put_bytes = counter("chunk_put_bytes", "Bytes stored by put requests");
        let chunk_gets = counter("chunk_gets", "Chunk reads served");
        let chunk_get_bytes = counter("chunk_get_bytes", "Bytes sent in reply to chunk reads");
        let chunks_fetched = counter("chunks_fetched", "Chunks copied to this node from other members");
        let chunks_deleted = counter("chunks_deleted", "Chunks deleted on this node");
        let chunks_orphaned = counter(
            "chunks_orphaned",
            "Chunks deleted by the orphan scan: unreferenced, or of a placement group that this node left",
        );
        let extents_compacted = counter("extents_compacted", "Inline extents compacted into chunks");
        let bytes_compacted = counter("bytes_compacted", "Bytes of inline extents compacted into chunks");
        let leases_given = counter("leases_granted", "Directory leases granted to clients");
        let leases_recalled = counter("leases_recalled", "Directory leases recalled from clients");
        let lease_notices =
            counter("lease_invalidations", "Mutations that sent invalidations instead of recalling read leases");
        let leases_expired = counter("leases_expired", "Directory leases revoked from unresponsive clients");
        let lease_waits = counter("lease_waits", "Requests that waited for other clients' directory leases");
        let lease_waited_ms =
            counter("lease_waited_ms", "Time that requests spent waiting for leases, in milliseconds");
        let chunk_bytes_given_back =
            counter("chunk_reclaimed_bytes", "Space of chunk segments returned to the file system");
        let bad_sums = counter("chunk_checksum_errors", "Chunk blocks that failed checksum verification on disk");
        let lost_logs =
            counter("raft_lost_logs", "Raft logs that this data directory has discarded as corrupt or lost");
        let lost_records = counter(
            "meta_lost_records",
            "Times that a group's records were found corrupt or missing and were discarded",
        );
        let chunks_reread = counter("chunks_scrubbed", "Chunks verified by the scrub");
        let chunks_damaged = counter("chunks_damaged", "Chunks found corrupt on disk");
        let chunks_missing = counter("chunks_missing", "Chunks found missing here that other members have");
        let chunks_healed = counter("chunks_healed", "Corrupt or missing chunks repaired from other members");
        let uptime_s = Gauge::<f64, AtomicU64>::default();
        registry.register("uptime_seconds", "Time since the node started", uptime_s.clone());
        Metrics(Arc::new(Inner {
            registry,
            requests,
            seconds,
            metadata: Default::default(),
            leads,
            term,
            last_log,
            committed,
            applied,
            purged,
            rebuilding,
            mirror_lag_s,
            mirror_lag_snapshots,
            mirror_waiting,
            mirror_sent_bytes,
            mirror_given_bytes,
            mirror_link_bytes,
            total_bytes,
            free_bytes,
            chunk_bytes,
            chunks,
            full,
            disk_failed,
            rebuilt_index,
            set_aside,
            chunk_puts,
            chunk_put_bytes,
            chunk_gets,
            chunk_get_bytes,
            chunks_fetched,
            chunks_deleted,
            chunks_orphaned,
            extents_compacted,
            bytes_compacted,
            leases_given,
            leases_recalled,
            lease_notices,
            leases_expired,
            lease_waits,
            lease_waited_ms,
            lease_waited_s,
            lease_left_s,
            chunk_bytes_given_back,
            bad_sums,
            lost_logs,
            lost_records,
            chunks_reread,
            chunks_damaged,
            chunks_missing,
            chunks_healed,
            chunks_ill,
            chunks_unhealed,
            catch_up_chunks,
            catch_up_bytes,
            lease_left_ms,
            map_version,
            nodes_up,
            pgs_degraded,
            trust_denied,
            trust_refused,
            trust_forbidden,
            trust_crowded,
            chunks_not_trusted,
            certificate_left_s,
            authority_left_s,
            users_expiring,
            uptime_s,
            started: Instant::now(),
        }))
    }

    /// Time since the node started.
    pub fn uptime(&self) -> std::time::Duration {
        self.0.started.elapsed()
    }

    /// Updates the sampled metrics with these values and encodes all metrics as OpenMetrics text.
    pub fn page(&self, node: NodeMetrics, groups: &[GroupMetrics], mirrors: &[MirrorMetrics]) -> String {
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        for level in groups {
            let of = GroupLabels { group: level.group };
            self.0.leads.get_or_create(&of).set(i64::from(level.leader));
            self.0.term.get_or_create(&of).set(number(level.term));
            self.0.last_log.get_or_create(&of).set(number(level.last_log));
            self.0.committed.get_or_create(&of).set(number(level.committed));
            self.0.applied.get_or_create(&of).set(number(level.applied));
            self.0.purged.get_or_create(&of).set(number(level.purged));
            self.0.rebuilding.get_or_create(&of).set(i64::from(level.rebuilding));
        }
        // Drop the mirrors of groups that another node now leads and reports.
        let Inner { mirror_lag_s, mirror_lag_snapshots, mirror_waiting, mirror_sent_bytes, .. } = &*self.0;
        let of_mirrors = [mirror_lag_s, mirror_lag_snapshots, mirror_waiting, mirror_sent_bytes];
        of_mirrors.iter().for_each(|family| family.clear());
        for mirror in mirrors {
            let of = VolumeLabels { volume: escape_label(&mirror.volume) };
            mirror_lag_s.get_or_create(&of).set(number(mirror.lag_s));
            mirror_lag_snapshots.get_or_create(&of).set(number(mirror.lag_snapshots));
            mirror_waiting.get_or_create(&of).set(i64::from(mirror.waiting));
            mirror_sent_bytes.get_or_create(&of).set(number(mirror.sent_bytes));
        }
        self.0.total_bytes.set(number(node.total_bytes));
        self.0.free_bytes.set(number(node.free_bytes));
        self.0.chunk_bytes.set(number(node.chunk_bytes));
        self.0.chunks.set(number(node.chunks));
        self.0.full.set(i64::from(node.full));
        self.0.disk_failed.set(i64::from(node.disk_failed));
        self.0.rebuilt_index.set(i64::from(node.rebuilt_index));
        self.0.set_aside.set(number(node.set_aside));
        // These counters are maintained elsewhere; copy their current values.
        self.0.chunk_puts.inner().store(node.chunk_puts, Ordering::Relaxed);
        self.0.chunk_put_bytes.inner().store(node.chunk_put_bytes, Ordering::Relaxed);
        self.0.chunk_gets.inner().store(node.chunk_gets, Ordering::Relaxed);
        self.0.chunk_get_bytes.inner().store(node.chunk_get_bytes, Ordering::Relaxed);
        self.0.chunks_fetched.inner().store(node.chunks_fetched, Ordering::Relaxed);
        self.0.chunks_deleted.inner().store(node.chunks_deleted, Ordering::Relaxed);
        self.0.chunks_orphaned.inner().store(node.chunks_orphaned, Ordering::Relaxed);
        self.0.extents_compacted.inner().store(node.extents_compacted, Ordering::Relaxed);
        self.0.bytes_compacted.inner().store(node.bytes_compacted, Ordering::Relaxed);
        let leases = &node.leases;
        self.0.leases_given.inner().store(leases.given, Ordering::Relaxed);
        self.0.leases_recalled.inner().store(leases.recalled, Ordering::Relaxed);
        self.0.lease_notices.inner().store(leases.noticed, Ordering::Relaxed);
        self.0.leases_expired.inner().store(leases.expired, Ordering::Relaxed);
        self.0.lease_waits.inner().store(leases.waits, Ordering::Relaxed);
        self.0.lease_waited_ms.inner().store(leases.waited_ms, Ordering::Relaxed);
        self.0.lease_waited_s.inner().store((leases.waited_ms as f64 / 1000.0).to_bits(), Ordering::Relaxed);
        self.0.lease_left_s.set(node.lease_left_ms as f64 / 1000.0);
        self.0.chunk_bytes_given_back.inner().store(node.chunk_bytes_given_back, Ordering::Relaxed);
        self.0.bad_sums.inner().store(node.bad_sums, Ordering::Relaxed);
        self.0.lost_logs.inner().store(u64::from(node.lost_logs), Ordering::Relaxed);
        self.0.lost_records.inner().store(node.lost_records, Ordering::Relaxed);
        let health = &node.chunk_health;
        self.0.chunks_reread.inner().store(health.reread, Ordering::Relaxed);
        self.0.chunks_damaged.inner().store(health.damaged, Ordering::Relaxed);
        self.0.chunks_missing.inner().store(health.missing, Ordering::Relaxed);
        self.0.chunks_healed.inner().store(health.healed, Ordering::Relaxed);
        self.0.chunks_ill.set(number(health.waiting));
        self.0.chunks_unhealed.set(number(health.unhealed));
        self.0.catch_up_chunks.set(number(health.catch_up.chunks));
        self.0.catch_up_bytes.set(number(health.catch_up.bytes));
        self.0.lease_left_ms.set(number(node.lease_left_ms));
        self.0.map_version.set(number(node.map_version));
        self.0.nodes_up.set(number(node.nodes_up));
        self.0.pgs_degraded.set(number(node.pgs_degraded));
        self.0.trust_denied.inner().store(node.trust_denied, Ordering::Relaxed);
        self.0.trust_refused.inner().store(node.trust_refused, Ordering::Relaxed);
        self.0.trust_forbidden.inner().store(node.trust_forbidden, Ordering::Relaxed);
        self.0.trust_crowded.inner().store(node.trust_crowded, Ordering::Relaxed);
        self.0.chunks_not_trusted.inner().store(node.chunks_not_trusted, Ordering::Relaxed);
        self.0.certificate_left_s.set(number(node.certificate_left_s));
        self.0.authority_left_s.set(number(node.authority_left_s));
        self.0.users_expiring.set(number(node.users_expiring));
        self.0.uptime_s.set(self.uptime().as_secs_f64());
        let mut page = String::new();
        // Writing to a `String` cannot fail.
        let _ = text::encode(&mut page, &self.0.registry);
        page
    }

    /// Counts `bytes` of chunk data sent to a mirror, compressed to `sent` bytes.
    pub(crate) fn record_served(&self, bytes: usize, sent: usize) {
        self.0.mirror_given_bytes.inc_by(bytes as u64);
        self.0.mirror_link_bytes.inc_by(sent as u64);
    }

    /// The number of metadata requests so far, and the microseconds that they took.
    pub(crate) fn metadata_requests(&self) -> (u64, u64) {
        (self.0.metadata.0.get(), self.0.metadata.1.get())
    }

    fn record_request(&self, rpc: &str, outcome: &str, took: std::time::Duration) {
        if matches!(rpc, "Meta/Apply" | "Meta/Query") {
            self.0.metadata.0.inc();
            self.0.metadata.1.inc_by(took.as_micros() as u64);
        }
        let rpc = rpc.to_string();
        self.0.seconds.get_or_create(&RpcLabels { rpc: rpc.clone() }).observe(took.as_secs_f64());
        self.0.requests.get_or_create(&RequestLabels { rpc, outcome: outcome.to_string() }).inc();
    }

    /// A tower layer that counts the requests of a gRPC server.
    pub fn layer(&self) -> CountLayer {
        CountLayer(self.clone())
    }
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new()
    }
}

/// Wraps a service in [`Count`].
#[derive(Clone)]
pub struct CountLayer(Metrics);

impl<S> tower::Layer<S> for CountLayer {
    type Service = Count<S>;
    fn layer(&self, inner: S) -> Count<S> {
        Count { metrics: self.0.clone(), inner }
    }
}

/// Middleware that records the outcome and latency of each request.
#[derive(Clone)]
pub struct Count<S> {
    metrics: Metrics,
    inner: S,
}

impl<S, In, Out> tower::Service<http::Request<In>> for Count<S>
where
    S: tower::Service<http::Request<In>, Response = http::Response<Out>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<In>) -> Self::Future {
        let rpc = rpc_name(request.uri().path());
        let metrics = self.metrics.clone();
        let began = Instant::now();
        let answer = self.inner.call(request);
        Box::pin(async move {
            let answer = answer.await;
            let outcome = match &answer {
                Ok(answer) => outcome(answer.headers()),
                Err(_) => "broken",
            };
            metrics.record_request(rpc, outcome, began.elapsed());
            answer
        })
    }
}

/// prometheus-client does not escape label values.
fn escape_label(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// The RPCs that get their own label value.
const RPCS: &[&str] = &[
    "Chunk/Delete",
    "Chunk/Digest",
    "Chunk/Get",
    "Chunk/GetMany",
    "Chunk/List",
    "Chunk/Locate",
    "Chunk/Put",
    "Chunk/Suspect",
    "Cluster/GetMap",
    "Fsck/Audit",
    "Fsck/ChunkStates",
    "Fsck/Digest",
    "Fsck/FilesOf",
    "Fsck/Mark",
    "Fsck/NamedChunks",
    "Fsck/Sick",
    "Fsck/Verify",
    "Meta/Apply",
    "Meta/EndSession",
    "Meta/Fence",
    "Meta/Garbage",
    "Meta/KeepAlive",
    "Meta/Limit",
    "Meta/OpenSession",
    "Meta/Query",
    "Meta/Recalls",
    "Raft/Append",
    "Raft/Call",
    "Raft/Snapshot",
    "Recovery/Force",
    "Recovery/Survey",
    "Site/ClientIds",
    "Site/CreateVolume",
    "Site/DeleteVolume",
    "Site/DrainNode",
    "Site/Heartbeat",
    "Site/Join",
    "Site/Keys",
    "Site/Govern",
    "Meta/Guard",
    "Site/Map",
    "Site/NodeStatus",
    "Site/PromoteVolume",
    "Site/RemoveNode",
    "Site/Renew",
    "Site/Trust",
    "Site/Upgrade",
    "Site/Whoami",
    "Upkeep/AcceptChunkLoss",
    "Upkeep/Numbering",
    "Upkeep/Promotions",
    "Upkeep/Reassign",
    "Upkeep/Reinstate",
    "Upkeep/RenewExpired",
    "Upkeep/SetReplication",
    "Upkeep/SkipNumbers",
];

/// Maps `/weft.v1.Meta/Apply` to `Meta/Apply`, and unknown paths to `other`. This bounds the label's cardinality: each
/// value takes memory for the life of the process, and unauthenticated peers can request any path.
fn rpc_name(path: &str) -> &'static str {
    let asked = path.strip_prefix("/weft.v1.").unwrap_or_default();
    RPCS.iter().find(|call| **call == asked).copied().unwrap_or("other")
}

/// An error response is trailers-only, so its status is in the headers.
fn outcome(headers: &http::HeaderMap) -> &'static str {
    match headers.get("grpc-status").map(http::HeaderValue::as_bytes) {
        None | Some(b"0") => "ok",
        Some(code) => match tonic::Code::from_bytes(code) {
            tonic::Code::Cancelled => "cancelled",
            tonic::Code::InvalidArgument => "invalid",
            tonic::Code::DeadlineExceeded => "deadline",
            tonic::Code::NotFound => "not_found",
            tonic::Code::AlreadyExists => "exists",
            tonic::Code::PermissionDenied => "denied",
            tonic::Code::ResourceExhausted => "exhausted",
            tonic::Code::FailedPrecondition => "precondition",
            tonic::Code::Aborted => "aborted",
            tonic::Code::OutOfRange => "out_of_range",
            tonic::Code::Unimplemented => "unimplemented",
            tonic::Code::Internal => "internal",
            tonic::Code::Unavailable => "unavailable",
            tonic::Code::DataLoss => "data_loss",
            tonic::Code::Unauthenticated => "unauthenticated",
            tonic::Code::Ok | tonic::Code::Unknown => "unknown",
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_has_request_group_mirror_and_node_metrics() {
        let metrics = Metrics::new();
        metrics.record_request(rpc_name("/weft.v1.Meta/Apply"), "ok", std::time::Duration::from_millis(3));
        metrics.record_request(rpc_name("/weft.v1.Nonsense/Apply"), "unimplemented", std::time::Duration::ZERO);
        let groups = [GroupMetrics { group: 1, leader: true, term: 7, applied: 42, ..GroupMetrics::default() }];
        let mirrors =
            [MirrorMetrics { volume: "photos".into(), lag_s: 9, lag_snapshots: 1, ..MirrorMetrics::default() }];
        let page = metrics.page(NodeMetrics { chunks: 5, ..NodeMetrics::default() }, &groups, &mirrors);
        for line in [
            "weft_requests_total{rpc=\"Meta/Apply\",outcome=\"ok\"} 1",
            "weft_requests_total{rpc=\"other\",outcome=\"unimplemented\"} 1",
            "weft_request_seconds_count{rpc=\"Meta/Apply\"} 1",
            "weft_raft_leader{group=\"1\"} 1",
            "weft_raft_applied{group=\"1\"} 42",
            "weft_mirror_lag_seconds{volume=\"photos\"} 9",
            "weft_mirror_lag_snapshots{volume=\"photos\"} 1",
            "weft_chunks 5",
        ] {
            assert!(page.contains(line), "{line} is not in\n{page}");
        }
    }

    #[tokio::test]
    async fn label_values_are_escaped() {
        let mirror = MirrorMetrics { volume: "a\"b\\c\nd".into(), lag_s: 9, ..MirrorMetrics::default() };
        let page = Metrics::new().page(NodeMetrics::default(), &[], &[mirror]);
        assert!(page.contains(r#"weft_mirror_lag_seconds{volume="a\"b\\c\nd"} 9"#), "{page}");
        assert!(page.contains("weft_build_info{version="), "{page}");
    }

    #[test]
    fn every_rpc_has_a_label_and_unknown_paths_share_one() {
        for schema in [
            include_str!("../../proto/wire/schema/cluster.proto"),
            include_str!("../../proto/wire/schema/weft.proto"),
            include_str!("../../proto/wire/schema/meta.proto"),
        ] {
            let mut service = "";
            for line in schema.lines() {
                if let Some(named) = line.strip_prefix("service ") {
                    service = named.trim_end_matches(" {");
                }
                if let Some((call, _)) = line.trim().strip_prefix("rpc ").and_then(|rest| rest.split_once('(')) {
                    let name = format!("{service}/{call}");
                    assert_eq!(rpc_name(&format!("/weft.v1.{name}")), name);
                }
            }
        }
        for made_up in ["/weft.v1.Meta/Apply7", "/weft.v1.Meta/", "/weft.v2.Meta/Apply", "/weft.v1.other", ""] {
            assert_eq!(rpc_name(made_up), "other", "{made_up}");
        }
    }

    /// The name to query and the type of each metric on a page.
    fn exported(page: &str) -> Vec<(String, &str)> {
        let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        let suffix = |kind: &str| match kind {
            "counter" => "_total",
            "info" => "_info",
            _ => "",
        };
        types.map(|(name, kind)| (format!("{name}{}", suffix(kind)), kind)).collect()
    }

    /// A page on which every metric has a sample, and every renamed one a value of its own.
    fn full_page() -> String {
        let metrics = Metrics::new();
        metrics.record_request("Meta/Apply", "ok", std::time::Duration::ZERO);
        metrics.record_served(1, 0);
        let node = NodeMetrics {
            authority_left_s: 2,
            bad_sums: 3,
            chunk_bytes_given_back: 4,
            set_aside: 5,
            chunks_not_trusted: 6,
            chunk_health: ChunkHealth { waiting: 7, reread: 8, ..ChunkHealth::default() },
            leases: LeaseMetrics { noticed: 9, given: 10, ..LeaseMetrics::default() },
            map_version: 11,
            nodes_up: 12,
            pgs_degraded: 13,
            trust_crowded: 14,
            trust_denied: 15,
            trust_forbidden: 16,
            trust_refused: 17,
            ..NodeMetrics::default()
        };
        metrics.page(node, &[GroupMetrics::default()], &[MirrorMetrics::default()])
    }

    #[test]
    fn renamed_metrics_are_exported_under_both_names_with_equal_values() {
        let page = full_page();
        let value = |name: &str| page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        for (old, new) in RENAMED {
            let suffix = if page.contains(&format!("# TYPE weft_{new} counter\n")) { "_total" } else { "" };
            let current = value(&format!("weft_{new}{suffix}"));
            assert!(current.is_some_and(|value| value != "0"), "{new} has no value in\n{page}");
            assert_eq!(value(&format!("weft_{old}{suffix}")), current, "{old}");
            assert!(page.contains(&format!("# HELP weft_{old} Deprecated: use weft_{new}{suffix}.\n")), "{page}");
        }
    }

    #[test]
    fn the_reference_lists_exactly_the_exported_metrics() {
        let mut listed = Vec::new();
        for row in include_str!("../../docs/reference/metrics.md").lines().filter(|row| row.starts_with("| `weft_")) {
            let cells: Vec<&str> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
            let ["", name, kind, _labels, _meaning, deprecated, ""] = cells[..] else { panic!("malformed row: {row}") };
            listed
                .extend([name, deprecated].iter().filter(|name| !name.is_empty()).map(|name| (name.to_string(), kind)));
        }
        let import = Some(weft_proto::pb::ImportReport { current: 1, ..Default::default() });
        let repositories = vec![weft_proto::pb::BackupRepository { verified: 1, ..Default::default() }];
        let findings = weft_proto::pb::NodeFindings { last_backup: 1, import, repositories, ..Default::default() };
        let page = full_page() + &crate::site::findings::metrics(&findings, &Default::default(), Some(1), 2);
        let exported = exported(&page);
        for metric in &exported {
            assert!(listed.contains(metric), "{metric:?} is missing from docs/reference/metrics.md");
        }
        for metric in &listed {
            assert!(exported.contains(metric), "{metric:?} is documented but not exported");
        }
    }
}
