//! What a node counts, as Prometheus reads it. Requests are counted as they pass; everything else is looked up when
//! the page is asked for.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::task::{Context, Poll};

use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use crate::chunk::ChunkHealth;

/// What a request was and how it ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Ended {
    rpc: String,
    outcome: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Rpc {
    rpc: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OfGroup {
    group: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OfVolume {
    volume: String,
}

type MirrorGauges = Family<OfVolume, Gauge<i64, AtomicI64>>;
type Levels = Family<OfGroup, Gauge<i64, AtomicI64>>;
type Level = Gauge<i64, AtomicI64>;

/// What one group reports.
#[derive(Clone, Copy, Debug, Default)]
pub struct GroupLevels {
    /// The group.
    pub group: u32,
    /// Whether this node leads it.
    pub leader: bool,
    /// Its term.
    pub term: u64,
    /// Last entry in the log.
    pub last_log: u64,
    /// Last committed entry.
    pub committed: u64,
    /// Last applied entry.
    pub applied: u64,
    /// First entry still in the log, less one.
    pub purged: u64,
    /// Whether its records were lost and are being rebuilt.
    pub rebuilding: bool,
}

/// What a volume reports that follows one of another site, where this node leads its group.
#[derive(Clone, Debug, Default)]
pub struct MirrorLevels {
    /// What it is called.
    pub volume: String,
    /// Seconds that it lies behind at the most.
    pub lag_s: u64,
    /// Snapshots of its source that are newer.
    pub lag_snapshots: u64,
    /// Whether something stands in its way.
    pub waiting: bool,
    /// Bytes that the transfer under way was sent, or else the last one.
    pub sent_bytes: u64,
}

/// What became of the leases that clients have on directories, in the groups that a node led since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaseLevels {
    /// Given to clients.
    pub given: u64,
    /// Wanted back.
    pub recalled: u64,
    /// Changes over which some were kept.
    pub noticed: u64,
    /// Taken from clients that were silent.
    pub expired: u64,
    /// Requests that waited for leases of others.
    pub waits: u64,
    /// For how long, in all.
    pub waited_ms: u64,
}

/// What a node reports besides its groups.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeLevels {
    /// Bytes of the disk.
    pub total_bytes: u64,
    /// Bytes free on it.
    pub free_bytes: u64,
    /// Bytes of chunks.
    pub chunk_bytes: u64,
    /// Chunks.
    pub chunks: u64,
    /// Whether the chunk server takes no new chunks.
    pub full: bool,
    /// Whether the disk failed.
    pub disk_failed: bool,
    /// Whether the start found the chunk index damaged or lost, and made it anew.
    pub rebuilt_index: bool,
    /// Chunk segments that the start found with damaged headers.
    pub set_aside: u64,
    /// Chunks stored on request.
    pub chunk_puts: u64,
    /// Their bytes.
    pub chunk_put_bytes: u64,
    /// Reads of chunks answered.
    pub chunk_gets: u64,
    /// Bytes sent in answer.
    pub chunk_get_bytes: u64,
    /// Chunks copied here from other members.
    pub chunks_fetched: u64,
    /// Chunks deleted here, for whatever reason.
    pub chunks_deleted: u64,
    /// Of these, those that a walk found.
    pub chunks_orphaned: u64,
    /// Extent records whose bytes this node moved into chunks, as a leader.
    pub extents_compacted: u64,
    /// Their bytes.
    pub bytes_compacted: u64,
    /// Leases of clients.
    pub leases: LeaseLevels,
    /// Bytes of chunk segments given back to the file system.
    pub chunk_bytes_given_back: u64,
    /// Blocks found damaged on the disk.
    pub bad_sums: u64,
    /// Damaged Raft logs given up.
    pub lost_logs: u32,
    /// Times that a group's records were found damaged.
    pub lost_records: u64,
    /// What was found damaged or missing, and what became of it.
    pub chunk_health: ChunkHealth,
    /// Milliseconds for which chunks may still be acknowledged.
    pub lease_left_ms: u64,
    /// Version of the site map held.
    pub map_version: u64,
    /// Nodes of the site that are up, as far as this node knows.
    pub nodes_up: u64,
    /// Placement groups with a member that does not serve.
    pub pgs_degraded: u64,
    /// Calls that were denied for want of trust.
    pub trust_denied: u64,
    /// Peers that were not believed.
    pub trust_refused: u64,
    /// Calls that modes, access lists or ownership forbid.
    pub trust_forbidden: u64,
    /// Connections closed, and requests put off, because there were too many.
    pub trust_crowded: u64,
    /// Requests for chunks refused for want of a capability.
    pub chunks_not_trusted: u64,
    /// Seconds for which the node's certificate is good; 0 in a site in plain text.
    pub certificate_left_s: u64,
    /// The same of the authority that signs.
    pub authority_left_s: u64,
    /// Users whose credential ends soon; 0 where the node keeps no users.
    pub users_expiring: u64,
}

/// A node's metrics. Cloning shares them, and costs little: each request does so.
#[derive(Clone)]
pub struct Metrics(Arc<Counted>);

struct Counted {
    registry: Registry,
    requests: Family<Ended, Counter>,
    seconds: Family<Rpc, Histogram>,
    leads: Levels,
    term: Levels,
    last_log: Levels,
    committed: Levels,
    applied: Levels,
    purged: Levels,
    rebuilding: Levels,
    mirror_lag_s: MirrorGauges,
    mirror_lag_snapshots: MirrorGauges,
    mirror_waiting: MirrorGauges,
    mirror_sent_bytes: MirrorGauges,
    mirror_given_bytes: Counter,
    mirror_link_bytes: Counter,
    total_bytes: Level,
    free_bytes: Level,
    chunk_bytes: Level,
    chunks: Level,
    full: Level,
    disk_failed: Level,
    rebuilt_index: Level,
    set_aside: Level,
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
    chunks_ill: Level,
    chunks_unhealed: Level,
    catch_up_chunks: Level,
    catch_up_bytes: Level,
    lease_left_ms: Level,
    map_version: Level,
    nodes_up: Level,
    pgs_degraded: Level,
    trust_denied: Counter,
    trust_refused: Counter,
    trust_forbidden: Counter,
    trust_crowded: Counter,
    chunks_not_trusted: Counter,
    certificate_left_s: Level,
    authority_left_s: Level,
    users_expiring: Level,
    uptime_s: Gauge<f64, AtomicU64>,
    started: Instant,
}

/// Upper bounds of the latency buckets: 50 us to 13 s, each twice the last.
fn latency() -> Histogram {
    Histogram::new(exponential_buckets(50e-6, 2.0, 19))
}

impl Metrics {
    /// All at zero.
    pub fn new() -> Metrics {
        let mut registry = Registry::with_prefix("weft");
        let requests = Family::default();
        registry.register("requests", "Requests answered, by call and outcome", requests.clone());
        let seconds = Family::new_with_constructor(latency as fn() -> Histogram);
        registry.register("request_seconds", "Time to the first byte of the answer, by call", seconds.clone());
        registry.register("build", "Version of this node", Info::new([("version", env!("CARGO_PKG_VERSION"))]));
        let (lease_left_s, lease_waited_s) = (Gauge::default(), Counter::default());
        registry.register(
            "lease_left_seconds",
            "Time for which chunks may still be acknowledged",
            lease_left_s.clone(),
        );
        registry.register("lease_waited_seconds", "Time that requests waited for leases", lease_waited_s.clone());
        let mut of_group = |name: &str, help: &str| {
            let family = Levels::default();
            registry.register(name, help, family.clone());
            family
        };
        let leads = of_group("raft_leader", "1 where this node leads the group");
        let term = of_group("raft_term", "Raft term");
        let last_log = of_group("raft_last_log", "Index of the last entry in the log");
        let committed = of_group("raft_committed", "Index of the last committed entry");
        let applied = of_group("raft_applied", "Index of the last applied entry");
        let purged = of_group("raft_purged", "Index of the last entry given back");
        let rebuilding = of_group("raft_rebuilding", "Whether the records were lost and are being rebuilt");
        let mut of_mirror = |name: &str, help: &str| {
            let family = MirrorGauges::default();
            registry.register(name, help, family.clone());
            family
        };
        let mirror_lag_s = of_mirror("mirror_lag_seconds", "Seconds that a mirror lies behind its source at the most");
        let mirror_lag_snapshots =
            of_mirror("mirror_lag_snapshots", "Snapshots of a mirror's source that it is getting");
        let mirror_waiting = of_mirror("mirror_waiting", "1 while something stands in a mirror's way");
        let mirror_sent_bytes = of_mirror("mirror_sent_bytes", "Bytes of files sent to a mirror in its last transfer");
        let mut level = |name: &str, help: &str| {
            let level = Level::default();
            registry.register(name, help, level.clone());
            level
        };
        let total_bytes = level("disk_total_bytes", "Bytes of the disk under the data folder");
        let free_bytes = level("disk_free_bytes", "Bytes free on the disk under the data folder");
        let chunk_bytes = level("chunk_bytes", "Bytes of chunks kept here");
        let chunks = level("chunks", "Chunks kept here");
        let full = level("chunk_full", "1 while no new chunks are taken for want of space");
        let disk_failed = level("disk_failed", "1 while chunks, the Raft log or the records cannot be written");
        let rebuilt_index = level("chunk_index_rebuilt", "1 if the last start made the chunk index anew");
        let set_aside =
            level("chunk_segments_set_aside", "Chunk segments found with damaged headers at the last start");
        let lease_left_ms = level("lease_left_ms", "Milliseconds for which chunks may still be acknowledged");
        let map_version = level("site_map_version", "Version of the site map held");
        let nodes_up = level("site_nodes_up", "Nodes of the site that are up in the map held");
        let pgs_degraded = level("site_pgs_degraded", "Placement groups with a member that does not serve");
        let certificate_left_s = level("certificate_left_seconds", "Seconds for which this node's certificate is good");
        let authority_left_s = level("authority_left_seconds", "Seconds for which the site's newest authority is good");
        let users_expiring = level("users_expiring", "Users whose credential ends within two weeks, or did lately");
        let chunks_ill = level("chunks_ill", "Damaged or missing chunks that are not healed yet");
        let chunks_unhealed = level("chunks_unhealed", "Damaged or missing chunks that no other member has whole");
        let catch_up_chunks =
            level("catch_up_chunks", "Chunks known to be lacking after an absence or on a new member");
        let catch_up_bytes = level("catch_up_bytes", "Their bytes");
        let mut counter = |name: &str, help: &str| {
            let counter = Counter::default();
            registry.register(name, help, counter.clone());
            counter
        };
        let trust_denied = counter("trust_denied", "Calls denied to whom they are not for");
        let trust_refused = counter("trust_refused", "Peers that were not believed or did not finish a handshake");
        let trust_forbidden = counter("trust_forbidden", "Calls that modes, access lists or ownership forbid");
        let trust_crowded = counter("trust_crowded", "Connections closed and requests put off: there were too many");
        let chunks_not_trusted = counter("chunks_not_trusted", "Requests for chunks refused for want of a capability");
        let mirror_given_bytes = counter("mirror_given_bytes", "Bytes of chunks given to mirrors on other sites");
        let mirror_link_bytes = counter("mirror_link_bytes", "What was sent for them: fewer where packing pays");
        let chunk_puts = counter("chunk_puts", "Chunks stored here on request");
        let chunk_put_bytes = counter("chunk_put_bytes", "Bytes of chunks stored here on request");
        let chunk_gets = counter("chunk_gets", "Reads of chunks answered");
        let chunk_get_bytes = counter("chunk_get_bytes", "Bytes of chunks sent in answer to reads");
        let chunks_fetched = counter("chunks_fetched", "Chunks copied here from other members");
        let chunks_deleted = counter("chunks_deleted", "Chunks deleted here");
        let chunks_orphaned = counter("chunks_orphaned", "Chunks deleted here that a walk found: not named, or left");
        let extents_compacted = counter("extents_compacted", "Extent records whose bytes moved into chunks");
        let bytes_compacted = counter("bytes_compacted", "Bytes moved from records into chunks");
        let leases_given = counter("leases_given", "Leases on directories given to clients");
        let leases_recalled = counter("leases_recalled", "Leases on directories wanted back for others");
        let lease_notices = counter("lease_notices", "Changes that holders of leases were told of instead of a recall");
        let leases_expired = counter("leases_expired", "Leases on directories taken from silent clients");
        let lease_waits = counter("lease_waits", "Requests that waited for leases of others");
        let lease_waited_ms = counter("lease_waited_ms", "Milliseconds that they waited");
        let chunk_bytes_given_back = counter("chunk_bytes_given_back", "Bytes of segments given back to the disk");
        let bad_sums = counter("chunk_bad_sums", "Blocks found damaged on the disk");
        let lost_logs = counter("raft_lost_logs", "Damaged Raft logs that this data folder gave up");
        let lost_records = counter("meta_lost_records", "Times that a group's records were found damaged");
        let chunks_reread = counter("chunks_reread", "Chunks read again to find what rots");
        let chunks_damaged = counter("chunks_damaged", "Chunks found damaged on the disk");
        let chunks_missing = counter("chunks_missing", "Chunks found missing that other members have");
        let chunks_healed =
            counter("chunks_healed", "Chunks fetched from other members in place of damaged or missing ones");
        let uptime_s = Gauge::<f64, AtomicU64>::default();
        registry.register("uptime_seconds", "Seconds since the node was started", uptime_s.clone());
        Metrics(Arc::new(Counted {
            registry,
            requests,
            seconds,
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

    /// Time since the node was started.
    pub fn uptime(&self) -> std::time::Duration {
        self.0.started.elapsed()
    }

    /// The page, with these levels.
    pub fn page(&self, node: NodeLevels, groups: &[GroupLevels], mirrors: &[MirrorLevels]) -> String {
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        for level in groups {
            let of = OfGroup { group: level.group };
            self.0.leads.get_or_create(&of).set(i64::from(level.leader));
            self.0.term.get_or_create(&of).set(number(level.term));
            self.0.last_log.get_or_create(&of).set(number(level.last_log));
            self.0.committed.get_or_create(&of).set(number(level.committed));
            self.0.applied.get_or_create(&of).set(number(level.applied));
            self.0.purged.get_or_create(&of).set(number(level.purged));
            self.0.rebuilding.get_or_create(&of).set(i64::from(level.rebuilding));
        }
        // Another node speaks for those that this one led before.
        let Counted { mirror_lag_s, mirror_lag_snapshots, mirror_waiting, mirror_sent_bytes, .. } = &*self.0;
        let of_mirrors = [mirror_lag_s, mirror_lag_snapshots, mirror_waiting, mirror_sent_bytes];
        of_mirrors.iter().for_each(|family| family.clear());
        for mirror in mirrors {
            let of = OfVolume { volume: escape_label(&mirror.volume) };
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
        // Counted elsewhere since the node's start: the page only shows where they are.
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
        // Strings take all that is written to them.
        let _ = text::encode(&mut page, &self.0.registry);
        page
    }

    /// Bytes of a chunk went to a mirror on another site, as so many.
    pub(crate) fn gave(&self, bytes: usize, sent: usize) {
        self.0.mirror_given_bytes.inc_by(bytes as u64);
        self.0.mirror_link_bytes.inc_by(sent as u64);
    }

    fn ended(&self, rpc: &str, outcome: &str, took: std::time::Duration) {
        let rpc = rpc.to_string();
        self.0.seconds.get_or_create(&Rpc { rpc: rpc.clone() }).observe(took.as_secs_f64());
        self.0.requests.get_or_create(&Ended { rpc, outcome: outcome.to_string() }).inc();
    }

    /// What counts the requests of a gRPC server.
    pub fn layer(&self) -> CountLayer {
        CountLayer(self.clone())
    }
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new()
    }
}

/// Puts [`Count`] around a service.
#[derive(Clone)]
pub struct CountLayer(Metrics);

impl<S> tower::Layer<S> for CountLayer {
    type Service = Count<S>;
    fn layer(&self, inner: S) -> Count<S> {
        Count { metrics: self.0.clone(), inner }
    }
}

/// Counts requests and how long they took.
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
        let (metrics, began) = (self.metrics.clone(), Instant::now());
        let answer = self.inner.call(request);
        Box::pin(async move {
            let answer = answer.await;
            let outcome = match &answer {
                Ok(answer) => outcome(answer.headers()),
                Err(_) => "broken",
            };
            metrics.ended(rpc, outcome, began.elapsed());
            answer
        })
    }
}

/// prometheus-client writes label values as they are.
fn escape_label(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// The calls that are counted under their names.
const CALLS: &[&str] = &[
    "Chunk/Delete",
    "Chunk/Digest",
    "Chunk/Get",
    "Chunk/List",
    "Chunk/Locate",
    "Chunk/Put",
    "Chunk/Suspect",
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
    "Meta/Garbage",
    "Meta/KeepAlive",
    "Meta/Limit",
    "Meta/OpenSession",
    "Meta/Query",
    "Meta/Recalls",
    "Raft/Append",
    "Raft/Call",
    "Raft/Snapshot",
    "Site/ClientIds",
    "Site/CreateVolume",
    "Site/DeleteVolume",
    "Site/DrainNode",
    "Site/Heartbeat",
    "Site/Join",
    "Site/Map",
    "Site/NodeStatus",
    "Site/PromoteVolume",
    "Site/RemoveNode",
    "Site/Renew",
    "Site/Trust",
    "Site/Upgrade",
    "Site/Whoami",
];

/// `/weft.v1.Meta/Apply` is `Meta/Apply`; whatever else is asked for is `other`. Each name takes memory for as long as
/// the node runs, and strangers may ask for whatever they like.
fn rpc_name(path: &str) -> &'static str {
    let asked = path.strip_prefix("/weft.v1.").unwrap_or_default();
    CALLS.iter().find(|call| **call == asked).copied().unwrap_or("other")
}

/// An answer that is nothing but a refusal carries its status in the headers.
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
    fn the_page_names_groups_requests_and_levels() {
        let metrics = Metrics::new();
        metrics.ended(rpc_name("/weft.v1.Meta/Apply"), "ok", std::time::Duration::from_millis(3));
        metrics.ended(rpc_name("/weft.v1.Nonsense/Apply"), "unimplemented", std::time::Duration::ZERO);
        let groups = [GroupLevels { group: 1, leader: true, term: 7, applied: 42, ..GroupLevels::default() }];
        let mirrors = [MirrorLevels { volume: "photos".into(), lag_s: 9, lag_snapshots: 1, ..MirrorLevels::default() }];
        let page = metrics.page(NodeLevels { chunks: 5, ..NodeLevels::default() }, &groups, &mirrors);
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
        let mirror = MirrorLevels { volume: "a\"b\\c\nd".into(), lag_s: 9, ..MirrorLevels::default() };
        let page = Metrics::new().page(NodeLevels::default(), &[], &[mirror]);
        assert!(page.contains(r#"weft_mirror_lag_seconds{volume="a\"b\\c\nd"} 9"#), "{page}");
        assert!(page.contains("weft_build_info{version="), "{page}");
    }

    #[test]
    fn calls_have_names_of_their_own_and_strangers_make_none() {
        for schema in
            [include_str!("../../proto/wire/schema/weft.proto"), include_str!("../../proto/wire/schema/meta.proto")]
        {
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
}
