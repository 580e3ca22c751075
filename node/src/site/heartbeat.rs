//! Node heartbeats and local status. The node periodically reports its liveness and disk state to the leader of the
//! system group, and receives a lease and the latest cluster map.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use weft_core::codec;
use weft_core::ids::{GroupId, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::{Labels, MemberState, NodeStatus, trust};
use weft_core::time::Timestamp;
use weft_proto::convert::Envelope;
use weft_proto::pb;
use weft_proto::pb::site_server::Site;
use weft_proto::status;

use super::findings;
use super::service::SiteService;
use crate::chunk::{ChunkHealth, ChunkServer};
use crate::clock::SettledClock;
pub use crate::deprecated::site_heartbeat::*;
use crate::env::{Clock, Disk};
use crate::governance::Enforcer;
use crate::identity::{DataDir, Identity};
use crate::map::SharedMap;
use crate::meta::Groups;
use crate::metrics::{GroupMetrics, Metrics, NodeMetrics};
use crate::mirror;
use crate::recovery::{Generations, doubts};
use crate::storage::Storage;
use crate::trust::admin::TrustAdmin;

/// Twice the default lease.
const MIN_BACKFILL_PAUSE: Duration = Duration::from_secs(6);
/// The difference between the repeated pauses of two reverted nodes.
const BACKFILL_STAGGER: Duration = Duration::from_millis(500);
/// Timeout of one heartbeat, after which the leader is looked up again.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Minimum interval between writes of the cluster map to the data directory.
const MAP_SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The state of this node, from which heartbeats, status reports and metrics are built.
pub struct NodeState {
    /// The node's identity.
    pub identity: Identity,
    /// Its advertised address.
    pub addr: String,
    /// Its failure domains.
    pub labels: Labels,
    /// Its metadata groups.
    pub groups: Option<Arc<Groups>>,
    /// Its chunk server.
    pub chunk: Option<Arc<ChunkServer>>,
    /// Its copy of the cluster map.
    pub map: SharedMap,
    /// Its disk.
    pub disk: Arc<dyn Disk>,
    /// Its metrics.
    pub metrics: Metrics,
    lease_until: Mutex<Option<Instant>>,
    attached: Mutex<Vec<VolumeId>>,
    dropped: Mutex<Vec<VolumeId>>,
    send_now: Notify,
    /// Why the cluster rejects its heartbeats.
    unwelcome: Mutex<Option<Refusal>>,
    trust: OnceLock<TrustAdmin>,
    generations: OnceLock<Arc<Generations>>,
    pub(crate) storage: OnceLock<Arc<Storage>>,
    pub(crate) clock: OnceLock<Arc<SettledClock>>,
    pub(crate) volume_warn_files: OnceLock<u64>,
    pub(crate) enforcer: OnceLock<Weak<Enforcer>>,
}

impl NodeState {
    /// Creates the state of a node, without a lease, given its advertised address and failure domains.
    pub fn new(
        identity: Identity,
        (addr, labels): (String, Labels),
        groups: Option<Arc<Groups>>,
        chunk: Option<Arc<ChunkServer>>,
        map: SharedMap,
        disk: Arc<dyn Disk>,
        metrics: Metrics,
    ) -> NodeState {
        NodeState {
            identity,
            addr,
            labels,
            groups,
            chunk,
            map,
            disk,
            metrics,
            lease_until: Mutex::new(None),
            attached: Mutex::default(),
            dropped: Mutex::default(),
            send_now: Notify::new(),
            unwelcome: Mutex::new(None),
            trust: OnceLock::new(),
            generations: OnceLock::new(),
            storage: OnceLock::new(),
            clock: OnceLock::new(),
            volume_warn_files: OnceLock::new(),
            enforcer: OnceLock::new(),
        }
    }

    /// Enables the security metrics.
    pub(crate) fn set_trust_admin(&self, trust_admin: TrustAdmin) {
        // Set once, at startup.
        let _ = self.trust.set(trust_admin);
    }

    /// Enables the findings.
    pub(crate) fn set_generations(&self, generations: Arc<Generations>) {
        // Set once, at startup.
        let _ = self.generations.set(generations);
    }

    /// Why the cluster rejects its heartbeats, if it does.
    pub(super) fn rejection(&self) -> Option<Refusal> {
        self.unwelcome.lock().clone()
    }

    /// Whether it has started from an older copy of its disk, and not caught up yet.
    pub(super) fn is_reverted(&self) -> bool {
        self.generations.get().is_some_and(|generations| generations.is_reverted())
    }

    fn findings(&self) -> Option<pb::NodeFindings> {
        let mut found = findings::gather(self.groups.as_deref(), self.generations.get()?, &self.map.get());
        if let Some(groups) = &self.groups
            && let Some(limit @ 1..) = self.volume_warn_files.get().copied()
        {
            found.large_volumes = findings::large_volumes(groups, &self.map.get(), limit);
        }

        let storage = self.storage.get()?;
        found.tiers = storage.findings();
        found.disk_degraded = self.chunk.as_ref().map(|chunk| chunk.disk_health().report().cause).unwrap_or_default();
        found.rival = storage
            .mirrors
            .get()
            .and_then(Weak::upgrade)
            .and_then(|mirrors| mirrors.images.rival())
            .unwrap_or_default()
            .0;
        if let Some(clock) = self.clock.get() {
            found.clock_ms = clock.shown().millis();
            found.settled_ms = clock.counted().millis();
        }

        // Nobody has asked for each of a site's volumes, and some, such as clones, cannot be mirrored.
        let directory = storage.directory();
        let is_awaited =
            |id| directory.lazy_mirror(id).is_some_and(|lazy| lazy.subscribed.is_some() && !lazy.has_arrived);
        found.mirrors.retain(|trouble| !is_awaited(VolumeId(trouble.volume)));
        Some(found)
    }

    /// A counter that changes whenever the node stores data.
    fn activity(&self) -> u64 {
        let groups = self.groups.iter().flat_map(|groups| groups.all());
        let applied: u64 = groups.map(|group| *group.watch_applied().borrow()).sum();
        applied + self.chunk.as_ref().map_or(0, |chunk| chunk.counters().puts.load(Ordering::Relaxed))
    }

    /// The remaining time of the node's lease.
    pub fn lease_left(&self) -> Duration {
        self.lease_until.lock().map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Reports that a volume's records were created, with an immediate heartbeat.
    pub fn attached(&self, volume: VolumeId) {
        let mut attached = self.attached.lock();
        if !attached.contains(&volume) {
            attached.push(volume);
            self.send_now.notify_one();
        }
    }

    /// Whether a volume's records are known to have been created.
    pub fn has_attached(&self, volume: VolumeId) -> bool {
        self.attached.lock().contains(&volume)
    }

    /// Reports that a volume's records were deleted, with an immediate heartbeat.
    pub fn dropped(&self, volume: VolumeId) {
        let mut dropped = self.dropped.lock();
        if !dropped.contains(&volume) {
            dropped.push(volume);
            self.send_now.notify_one();
        }
    }

    /// Whether a volume's records are known to have been deleted.
    pub fn has_dropped(&self, volume: VolumeId) -> bool {
        self.dropped.lock().contains(&volume)
    }

    /// What `weft cluster status` shows of this node.
    pub async fn report(&self) -> pb::NodeStatusReply {
        let levels = self.levels().await;
        let (requests, request_micros) = self.metrics.metadata_requests();
        pb::NodeStatusReply {
            requests,
            request_micros,
            read_bytes: levels.chunk_get_bytes,
            written_bytes: levels.chunk_put_bytes,
            node: self.identity.node.0,
            incarnation: self.identity.incarnation.0,
            version: env!("CARGO_PKG_VERSION").into(),
            groups: self.groups.as_ref().map(|groups| groups.status()).unwrap_or_default(),
            total_bytes: levels.total_bytes,
            free_bytes: levels.free_bytes,
            chunk_bytes: levels.chunk_bytes,
            chunks: levels.chunks,
            lease_left_ms: u32::try_from(levels.lease_left_ms).unwrap_or(u32::MAX),
            map_version: levels.map_version,
            uptime_ms: self.metrics.uptime().as_millis() as u64,
            chunk_health: self.chunk.as_ref().map(|chunk| wire_health(&chunk.health())),
            member_bytes: self.chunk.as_ref().map_or(0, |chunk| chunk.member_bytes()),
            lost_logs: levels.lost_logs,
            lost_records: levels.lost_records,
            certificate_until: 0,
            authority_until: 0,
            disk_failed: self.disk_failed().unwrap_or_default(),
            rebuilt_index: levels.rebuilt_index,
            set_aside: levels.set_aside,
            max_level: FeatureLevel::MAX.0,
            level: 0,
            findings: self.findings(),
        }
    }

    /// The error with which the node's disk failed, if any.
    fn disk_failed(&self) -> Option<String> {
        let chunks = self.chunk.as_ref().and_then(|chunk| chunk.store().facts().failed);
        chunks
            .or_else(|| self.groups.as_ref().and_then(|groups| groups.log_failed().or_else(|| groups.records_failed())))
    }

    /// Number of users whose credential expires soon; 0 without a replica of the system group.
    fn users_expiring(&self, now: i64) -> u64 {
        let system = self.groups.as_ref().and_then(|groups| groups.group(GroupId::SYSTEM));
        let users = system.and_then(|group| group.local_view().ok()).and_then(|view| trust::users(&*view).ok());
        let ends = |user: &&trust::User| {
            !user.revoked && !user.principal.is_federated() && trust::expires_soon(user.until, now)
        };
        users.map_or(0, |users| users.iter().filter(ends).count() as u64)
    }

    async fn levels(&self) -> NodeMetrics {
        let map = self.map.get();
        let mut levels = NodeMetrics {
            lease_left_ms: self.lease_left().as_millis() as u64,
            map_version: map.version,
            nodes_up: map.nodes.iter().filter(|node| node.status != NodeStatus::Away).count() as u64,
            pgs_degraded: map
                .pgs
                .iter()
                .filter(|pg| {
                    let serving = pg.members.iter().filter(|member| member.state == MemberState::Serving);
                    serving.count() < usize::from(pg.factor)
                })
                .count() as u64,
            ..NodeMetrics::default()
        };
        if let Some(groups) = &self.groups {
            levels.lost_logs = groups.lost_logs();
            levels.lost_records = groups.records_thrown_away();
        }
        if let Some(chunk) = &self.chunk {
            let facts = chunk.heartbeat_facts();
            levels.chunk_bytes = facts.chunk_bytes;
            levels.chunks = facts.chunks;
            levels.full = facts.full;
            let recovery = chunk.store().recovery_report();
            levels.rebuilt_index = recovery.index;
            levels.set_aside = recovery.set_aside;
            let asked = chunk.counters();
            levels.chunk_puts = asked.puts.load(Ordering::Relaxed);
            levels.chunk_put_bytes = asked.put_bytes.load(Ordering::Relaxed);
            levels.chunk_gets = asked.gets.load(Ordering::Relaxed);
            levels.chunk_get_bytes = asked.get_bytes.load(Ordering::Relaxed);
            levels.chunks_not_trusted = asked.not_trusted.load(Ordering::Relaxed);
            levels.chunks_fetched = asked.fetched.load(Ordering::Relaxed);
            levels.bad_sums = chunk.checksum_errors();
            levels.chunks_orphaned = asked.orphans.load(Ordering::Relaxed) + asked.left.load(Ordering::Relaxed);
            (levels.chunks_deleted, levels.chunk_bytes_given_back) = chunk.store().reclaimed();
            levels.chunk_health = chunk.health();
        }
        levels.disk_failed = self.disk_failed().is_some();
        if let Some(groups) = &self.groups {
            levels.extents_compacted = groups.compacted().extents.load(Ordering::Relaxed);
            levels.bytes_compacted = groups.compacted().bytes.load(Ordering::Relaxed);
            groups.all().iter().for_each(|group| group.lease_counts().add_to(&mut levels.leases));
        }
        if let Some(trust_admin) = self.trust.get() {
            let tally = trust_admin.audit.tally();
            levels.trust_denied = tally.denied;
            levels.trust_refused = tally.refused;
            levels.trust_forbidden = tally.forbidden;
            levels.trust_crowded = tally.crowded;
            let now = trust_admin.clock.now().secs;
            if let Some(key_store) = &trust_admin.keeper {
                let left = |until: i64| u64::try_from(until - now).unwrap_or(0);
                levels.certificate_left_s = left(key_store.until());
                levels.authority_left_s = left(key_store.authority_until());
                levels.users_expiring = self.users_expiring(now);
            }
        }
        match self.disk.space().await {
            Ok(space) => {
                levels.total_bytes = space.total_bytes;
                levels.free_bytes = space.free_bytes;
            }
            Err(error) => tracing::warn!(%error, "failed to query the free disk space"),
        }
        levels
    }
}

fn wire_health(health: &ChunkHealth) -> pb::ChunkHealth {
    let catch_up = &health.catch_up;
    pb::ChunkHealth {
        reread: health.reread,
        reread_bytes: health.reread_bytes,
        damaged: health.damaged,
        missing: health.missing,
        healed: health.healed,
        waiting: health.waiting,
        unhealed: health.unhealed,
        catch_up_chunks: catch_up.chunks,
        catch_up_bytes: catch_up.bytes,
        caught_up_chunks: catch_up.done_chunks,
        caught_up_bytes: catch_up.done_bytes,
        catch_up_ms: catch_up.since.map_or(0, |since| since.elapsed().as_millis() as u64),
        catch_up_groups: catch_up.groups,
        catch_up_unknown: catch_up.unknown,
    }
}

impl crate::http::Pages for NodeState {
    fn metrics(&self) -> futures::future::BoxFuture<'_, String> {
        Box::pin(async {
            let levels = self.levels().await;
            let groups = self.groups.as_ref().map(|groups| groups.status()).unwrap_or_default();
            let groups: Vec<GroupMetrics> = groups
                .iter()
                .map(|group| GroupMetrics {
                    group: group.group,
                    leader: group.leader,
                    term: group.term,
                    last_log: group.last_log,
                    committed: group.committed,
                    applied: group.applied,
                    purged: group.purged,
                    rebuilding: group.rebuilding,
                })
                .collect();
            let mirrors = match (&self.groups, self.trust.get()) {
                (Some(groups), Some(trust_admin)) => mirror::levels(groups, &self.map.get(), trust_admin.clock.now()),
                _ => Vec::new(),
            };
            let page = self.metrics.page(levels, &groups, &mirrors);

            let Some(found) = self.findings() else { return page };
            let Some(trust_admin) = self.trust.get() else { return page };

            let admin_until = self.groups.as_deref().and_then(findings::last_admin_until);
            let admin_left_s = admin_until.map(|until| until - trust_admin.clock.now().secs);
            let more = findings::metrics(&found, &self.map.get(), admin_left_s, trust_admin.clock.now().secs);
            format!("{}{more}", page.trim_end_matches("# EOF\n"))
        })
    }

    fn health(&self) -> Result<String, String> {
        if let Some(why) = self.groups.as_ref().and_then(|groups| groups.records_failed()) {
            return Err(format!("the metadata records cannot be written or read: {why}"));
        }
        if self.map.get().version == 0 {
            return Err("no cluster map yet: no other node has responded".into());
        }
        if self.chunk.is_some() && self.lease_left().is_zero() {
            return Err(match &*self.unwelcome.lock() {
                Some(refusal) => format!("no lease: the cluster rejects this node: {refusal}"),
                None => "no lease: the leader of the system group is not responding".into(),
            });
        }
        Ok("ok".into())
    }
}

/// Sends heartbeats until `stop` is true or its sender is dropped.
pub async fn run(service: SiteService, every: Duration, stop: watch::Receiver<bool>) {
    let sent = Notify::new();
    tokio::join!(send_heartbeats(&service, every, &sent, stop.clone()), after_heartbeats(&service, &sent, stop));
}

/// Renews the certificate and saves the map. Both wait for the disk, which must not cost the node its lease.
async fn after_heartbeats(service: &SiteService, sent: &Notify, mut stop: watch::Receiver<bool>) {
    let mut remembered = (0, Instant::now() - MAP_SAVE_INTERVAL);
    let mut renewal = None;
    loop {
        tokio::select! {
            biased;
            () = crate::shutdown::stopped(&mut stop) => return save_map(&service.node_state, &mut remembered).await,
            () = sent.notified() => {}
        }

        crate::trust::renew::renew_if_due(service, &mut renewal).await;
        if remembered.1.elapsed() >= MAP_SAVE_INTERVAL {
            save_map(&service.node_state, &mut remembered).await;
        }
    }
}

async fn send_heartbeats(service: &SiteService, every: Duration, on_sent: &Notify, mut stop: watch::Receiver<bool>) {
    let unwelcome = &service.node_state.unwelcome;
    let mut have_generations = 0;
    loop {
        let sent = Instant::now();
        match send_heartbeat(service, sent, &mut have_generations).await {
            Ok(()) if service.generations.needs_backfill() => tokio::select! {
                biased;
                () = crate::shutdown::stopped(&mut stop) => {}
                () = provoke_backfill(service) => {}
            },
            Ok(()) => *unwelcome.lock() = None,
            // Retrying cannot fix this, so log it once for the operator.
            Err(refusal @ (Refusal::WrongRecipient { .. } | Refusal::NotTrusted { .. })) => {
                if unwelcome.lock().replace(refusal.clone()).as_ref() != Some(&refusal) {
                    tracing::error!(%refusal, "the cluster rejects this node's heartbeats");
                }
            }
            Err(refusal) => tracing::debug!(%refusal, "heartbeat"),
        }

        on_sent.notify_one();
        tokio::select! {
            biased;
            () = crate::shutdown::stopped(&mut stop) => return,
            () = service.node_state.send_now.notified() => {}
            () = user_refresh_wanted(service) => {}
            () = tokio::time::sleep_until(sent + every) => {}
        }
    }
}

/// Completes when a request waits for a newer list of users.
async fn user_refresh_wanted(service: &SiteService) {
    match &service.key_store {
        Some(key_store) => key_store.users.heartbeat_wanted.notified().await,
        None => std::future::pending().await,
    }
}

/// Has the cluster backfill a reverted node: after each heartbeat it stays silent, until one shows that no doubted
/// placement group has both it and another member serving. Members that are down together all go on serving, so it may
/// have to be marked down again.
async fn provoke_backfill(service: &SiteService) {
    let node_state = &service.node_state;
    let me = node_state.identity.replica();
    let map = node_state.map.get();
    if !doubts::review(&service.generations, &map, me) {
        return;
    }

    tracing::warn!("pausing heartbeats, so that the cluster backfills the chunks that this node has lost");
    let is_down = map.node(me.node).is_some_and(|node| node.status == NodeStatus::Away);
    // Reverted nodes that paused in step would always be down together.
    let rank = map.nodes.iter().filter(|node| node.status == NodeStatus::Away && node.id < me.node).count();
    let stagger = if is_down { BACKFILL_STAGGER * rank as u32 } else { Duration::ZERO };
    tokio::time::sleep(MIN_BACKFILL_PAUSE.max(2 * node_state.lease_left()) + stagger).await;
}

/// Saves the cluster map to the data directory if it is newer than the saved one.
async fn save_map(node_state: &NodeState, last: &mut (u64, Instant)) {
    let map = node_state.map.get();
    if map.version > last.0 {
        match DataDir(&*node_state.disk).set_last_map(&codec::encode_sitemap(&map)).await {
            Ok(()) => *last = (map.version, Instant::now()),
            Err(error) => tracing::warn!(%error, "failed to save the cluster map"),
        }
    }
}

async fn send_heartbeat(service: &SiteService, sent: Instant, have_generations: &mut u64) -> Result<(), Refusal> {
    let node_state = &service.node_state;
    let map = node_state.map.get();
    node_state
        .attached
        .lock()
        .retain(|volume| map.volume(*volume).is_some_and(|known| !known.ready) || map.version == 0);
    node_state.dropped.lock().retain(|volume| map.volume(*volume).is_some());
    let mut request = pb::HeartbeatRequest {
        envelope: Some(Envelope { deadline_ms: HEARTBEAT_TIMEOUT.as_millis() as u32, ..Envelope::default() }.to_wire()),
        node: node_state.identity.node.0,
        incarnation: node_state.identity.incarnation.0,
        addr: node_state.addr.clone(),
        host: node_state.labels.host.clone(),
        rack: node_state.labels.rack.clone(),
        zone: node_state.labels.zone.clone(),
        have_map: map.version,
        have_weights: Some(node_state.map.write_weights().digest()),
        adopted_map: map.version,
        have_rules: service.key_store.as_ref().map_or(0, |key_store| key_store.rules.get().version),
        have_trust: service.key_store.as_ref().map_or(0, |key_store| key_store.news().version),
        authority: service.key_store.as_ref().map(|key_store| key_store.signed_by()).unwrap_or_default(),
        attached: node_state.attached.lock().iter().map(|volume| volume.0).collect(),
        dropped: node_state.dropped.lock().iter().map(|volume| volume.0).collect(),
        lost_logs: node_state.groups.as_ref().map_or(0, |groups| groups.lost_logs()),
        packed: node_state.groups.as_ref().is_some_and(|groups| groups.is_packed()),
        log_failed_ms: node_state.groups.as_ref().map_or(0, |groups| groups.log_failed_ms()),
        generation: service.generations.own(),
        reverted: service.generations.needs_backfill(),
        have_generations: *have_generations,
        have_users: service.key_store.as_ref().map_or(0, |key_store| key_store.users.version()),
        max_level: FeatureLevel::MAX.0,
        ..pb::HeartbeatRequest::default()
    };
    for group in node_state.groups.iter().flat_map(|groups| groups.led()) {
        request.leading.push(group.id().0);
        request.leading_loads.push(group.activity().requests_per_s());
    }
    if let Some(chunk) = &node_state.chunk {
        let facts = chunk.heartbeat_facts();
        // The planner must not count on the reserve. A size of 0 would mean unknown.
        let reserve_bytes = chunk.reserve_bytes().min(facts.total_bytes.saturating_sub(1));
        request.total_bytes = facts.total_bytes - reserve_bytes;
        request.free_bytes = facts.free_bytes.saturating_sub(reserve_bytes);
        request.chunk_bytes = facts.chunk_bytes;
        request.chunks = facts.chunks;
        request.full = facts.full;
        request.failed = facts.failed.is_some();
        request.disk = Some(chunk.disk_health().report());
        request.cramped_ms = facts.cramped.map_or(0, |time| (time.as_millis() as u64).max(1));
        request.adopted_map = facts.adopted_map;
        for (pg, epoch) in facts.complete {
            request.complete.push(pg.0);
            request.complete_epochs.push(epoch.0);
        }

        // After `complete`, so that a finished backfill is reported with its full size.
        let sizes = chunk.store().usage_by_pg().into_iter();
        let pgs = sizes.map(|(pg, usage)| pb::PgSize { pg: pg.0, bytes: usage.bytes, chunks: usage.chunks }).collect();
        request.sizes = Some(pb::PgSizes { pgs });
    }
    // Call the local service, which forwards the request to the leader.
    let reply = tokio::time::timeout(HEARTBEAT_TIMEOUT, service.heartbeat(tonic::Request::new(request))).await;
    let reply = reply.map_err(|_| Refusal::Unknown { why: "the heartbeat timed out".into() })?;
    let reply = reply.map_err(|status| status::from_status(&status))?.into_inner();

    if let Some(clock) = node_state.clock.get().filter(|_| reply.settled_ms > 0) {
        clock.follow(Timestamp::from_millis(reply.settled_ms));
    }

    if let Some(chunk) = &node_state.chunk {
        chunk.disk_health().on_heartbeat(&reply);
        chunk.store().note_reported();
    }

    let generations = &service.generations;
    generations.compare_own(reply.your_generation);
    reply.generations.iter().for_each(|seen| _ = generations.witness_wire(seen));
    *have_generations = reply.generations_version;
    generations.note_contact(node_state.activity());

    if let Err(error) = service.fence.raise(FeatureLevel(reply.level)).await {
        tracing::error!(%error, "failed to record the cluster's feature level");
    }
    if !reply.map.is_empty() {
        let newest = codec::decode_sitemap(&reply.map)
            .map_err(|error| Refusal::Invalid { why: format!("malformed cluster map from the leader: {error}") })?;
        node_state.map.offer(newest);
    }
    if let Some(groups) = &node_state.groups {
        super::new_groups::initialise(groups, &reply.new_groups);
        groups.write_gate().on_heartbeat(&reply, sent);
    }
    node_state.map.set_recoveries(reply.recoveries);
    if let Some(weights) = reply.weights {
        node_state.map.set_write_weights(weights.into());
    }
    // Before the trust update, with which a node that has just started begins to serve users.
    if let Some(key_store) = &service.key_store
        && !reply.rules.is_empty()
    {
        let rules = weft_core::governance::Rules::decode(&reply.rules)
            .map_err(|error| Refusal::Invalid { why: format!("malformed rules from the leader: {error}") })?;
        let reserved = weft_core::governance::reserved_gids::ReservedGids::decode(&reply.reserved_gids)
            .map_err(|error| Refusal::Invalid { why: format!("malformed gids from the leader: {error}") })?;
        key_store.rules.offer(rules, &reply.strict_policies, reserved);
    }
    if let Some(key_store) = &service.key_store {
        key_store.users.update(reply.users, reply.keeps_users, sent);
    }
    if let Some(key_store) = &service.key_store
        && !reply.trust.is_empty()
    {
        let news = codec::decode_trust(&reply.trust)
            .map_err(|error| Refusal::Invalid { why: format!("malformed trust update from the leader: {error}") })?;
        if let Err(error) = key_store.apply_update(news).await {
            tracing::error!(%error, "failed to apply a trust update");
        }
    }
    let was_suspended = node_state.clock.get().is_some_and(|clock| clock.was_suspended_since(sent));
    if reply.lease_ms > 0 && !was_suspended {
        let until = sent + Duration::from_millis(u64::from(reply.lease_ms));
        *node_state.lease_until.lock() = Some(until);
        if let Some(chunk) = &node_state.chunk {
            chunk.grant(until, node_state.map.get().version);
        }
    }
    Ok(())
}

/// Keeps the cluster map up to date with this node's replica of the system group, while it has one.
pub async fn follow_group(groups: Arc<Groups>, map: SharedMap, mut stop: watch::Receiver<bool>) {
    loop {
        let Some(group) = groups.group(GroupId::SYSTEM) else {
            tokio::select! {
                biased;
                () = crate::shutdown::stopped(&mut stop) => return,
                () = tokio::time::sleep(Duration::from_millis(100)) => {}
            }
            continue;
        };
        let mut applied = group.watch_applied();
        while groups.group(GroupId::SYSTEM).is_some_and(|open| Arc::ptr_eq(&open, &group)) {
            applied.borrow_and_update();
            if let Err(refusal) = super::refresh(&group, &map) {
                tracing::warn!(%refusal, "failed to read the cluster map");
            }
            tokio::select! {
                biased;
                () = crate::shutdown::stopped(&mut stop) => return,
                changed = applied.changed() => {
                    if changed.is_err() {
                        // The replica was closed; it may be reopened.
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        break;
                    }
                }
            }
        }
    }
}
