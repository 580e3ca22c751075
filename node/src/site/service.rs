//! The `Site` gRPC service. Any node serves the cluster map and its own status; all other calls go to the leader of the
//! system group.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tonic::{Request, Response, Status};
use weft_core::access::group_gids::{carried, unresolved};
use weft_core::codec;
use weft_core::governance::Rules;
use weft_core::governance::reserved_gids::ReservedGids;
use weft_core::ids::{
    ClientId, Epoch, GroupId, Incarnation, NodeId, PgEpoch, PgId, ReplicaId, SiteId, TenantId, VolumeId,
};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_NAME;
use weft_core::namespace::clone::Origin;
use weft_core::refusal::Refusal;
use weft_core::site::promotion::PromotionCommand;
use weft_core::site::trash::TrashCommand;
use weft_core::site::{ClusterMap, Labels, NodeJoin, SiteCommand, Volume, map_version, tenant, trust};
use weft_proto::convert::{Envelope, parse_envelope};
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb;
use weft_proto::pb::site_server::{Site, SiteServer};
use weft_proto::status;

use super::failure_detector::Heartbeat;
use super::heartbeat::NodeState;
use super::lead::{Act, ClusterLeader};
use super::releases::{self, Fate};
use super::route::{Ask, AskOver, PASSED, Route, client};
use super::{findings, promotion, upgrade};
use crate::cancel::shield;
use crate::governance::origin;
use crate::level::LevelFence;
use crate::map::SharedMap;
use crate::meta::Group;
use crate::recovery::Generations;
use crate::settings::{check_addr, check_label};
use crate::trust::expired::ExpiredRenewal;
use crate::trust::{KeyStore, admin, auth, known_users};

/// The deadline of a request that sets none, and the cap on any deadline.
const USUAL_DEADLINE: Duration = Duration::from_secs(5);
const LONGEST_DEADLINE: Duration = Duration::from_secs(30);

/// Implements the `Site` gRPC service. Clones share their state.
#[derive(Clone)]
pub struct SiteService {
    pub(crate) route: Arc<Route>,
    pub(crate) leader: Arc<ClusterLeader>,
    pub(crate) map: SharedMap,
    pub(crate) node_state: Arc<NodeState>,
    pub(crate) fence: Arc<LevelFence>,
    pub(crate) generations: Arc<Generations>,
    pub(crate) expired_renewal: Arc<ExpiredRenewal>,
    /// `None` in a cluster without TLS.
    pub(crate) key_store: Option<Arc<KeyStore>>,
}

impl SiteService {
    /// Allocates a client id for this node itself, from the system group's leader.
    pub(crate) async fn client_id(&self) -> Result<ClientId, Refusal> {
        let envelope = Envelope { deadline_ms: USUAL_DEADLINE.as_millis() as u32, ..Envelope::default() };
        let request = pb::ClientIdsRequest { envelope: Some(envelope.to_wire()), count: 1 };
        match tokio::time::timeout(USUAL_DEADLINE, self.client_ids(Request::new(request))).await {
            Ok(Ok(reply)) => {
                let reply = reply.into_inner();
                Ok(ClientId::new(SiteId(reply.site), reply.first))
            }
            Ok(Err(status)) => Err(status::from_status(&status)),
            Err(_) => Err(Refusal::Unknown { why: "timed out allocating a client id".into() }),
        }
    }
}

/// A request with an envelope.
pub(super) trait Enveloped: Clone + Send + Sync + 'static {
    fn envelope(&self) -> Option<pb::Envelope>;
    fn envelope_mut(&mut self) -> &mut Option<pb::Envelope>;
}

macro_rules! enveloped {
    ($($request:ident),*) => {
        $(impl Enveloped for pb::$request {
            fn envelope(&self) -> Option<pb::Envelope> {
                self.envelope.clone()
            }
            fn envelope_mut(&mut self) -> &mut Option<pb::Envelope> {
                &mut self.envelope
            }
        })*
    };
}
enveloped!(
    MapRequest,
    JoinRequest,
    HeartbeatRequest,
    CreateVolumeRequest,
    DeleteVolumeRequest,
    PromoteVolumeRequest,
    PromotionsRequest,
    ClientIdsRequest,
    KeysRequest,
    GovernRequest,
    NodeStatusRequest,
    DrainNodeRequest,
    RemoveNodeRequest,
    TrustRequest,
    RedeemSecretRequest,
    RenewRequest,
    UpgradeRequest,
    SetReplicationRequest,
    RenewExpiredRequest,
    ReassignRequest,
    ReinstateRequest,
    AcceptChunkLossRequest,
    NumberingRequest,
    TrashRequest
);

/// The leader's handler for a request.
type Here<Q, A> = for<'a> fn(&'a ClusterLeader, &'a Group, Envelope, Q) -> BoxFuture<'a, Result<A, Refusal>>;

impl SiteService {
    /// The gRPC service, with Weft's message size limits.
    pub fn server(self) -> SiteServer<SiteService> {
        SiteServer::new(self).max_decoding_message_size(MESSAGE_LIMIT).max_encoding_message_size(MESSAGE_LIMIT)
    }

    /// Handles the request here if this node leads the system group, and otherwise forwards it. A request is forwarded
    /// at most once; after that it gets `NotLeader`.
    async fn at_leader<Q: Enveloped, A: Send + 'static>(
        &self,
        request: Request<Q>,
        here: Here<Q, A>,
        there: Ask<Q, A>,
    ) -> Result<Response<A>, Status> {
        self.at_leader_over(request, here, &move |channel, request| there(client(channel), request)).await
    }

    /// [`SiteService::at_leader`] for any gRPC service.
    pub(super) async fn at_leader_over<Q: Enveloped, A: Send + 'static>(
        &self,
        request: Request<Q>,
        here: Here<Q, A>,
        there: &AskOver<'_, Q, A>,
    ) -> Result<Response<A>, Status> {
        self.route.check_cluster(request.metadata()).map_err(|refusal| status::to_status(&refusal))?;

        let passed = request.metadata().contains_key(PASSED);
        let who = auth::who(&request);
        let from = origin::of(&request, request.get_ref().envelope().as_ref());
        let mut question = request.into_inner();
        if let Some(envelope) = question.envelope_mut() {
            envelope.origin.clone_from(&from);
        }

        let answer = async {
            // Before forwarding: the next hop sees only this node's certificate.
            auth::admit(&who, question.envelope_mut())?;
            let envelope = parse_envelope(question.envelope())?;
            let time = deadline(&envelope);
            if let Some(group) = self.route.led() {
                // A change and its audit record are separate entries.
                let leader = self.leader.clone();
                let question = question.clone();
                let work = async move { here(&leader, &group, envelope, question).await };
                match shield(origin::scope(from, work)).await {
                    Err(Refusal::NotLeader { .. }) if !passed => {}
                    answer => return answer,
                }
            }
            if passed {
                return Err(self.route.not_leader());
            }
            self.route.ask_over(time, &question, there).await
        };
        answer.await.map(Response::new).map_err(|refusal| status::to_status(&refusal))
    }
}

fn deadline(envelope: &Envelope) -> Duration {
    match envelope.deadline_ms {
        0 => USUAL_DEADLINE,
        ms => Duration::from_millis(u64::from(ms)).min(LONGEST_DEADLINE),
    }
}

/// Checks that a node sends heartbeats and renewals only for itself. It calls its own service, which forwards them to
/// the leader, so on a connection they always come from that node.
fn speaks_for_itself<T>(request: &Request<T>, node: u32, incarnation: u64) -> Result<(), Status> {
    let of = ReplicaId { node: NodeId(node), incarnation: Incarnation(incarnation) };
    match auth::who(request).node() {
        Some(name) if name.replica != of => {
            let why = format!("{} sent a request on behalf of {of}", name.replica);
            Err(status::to_status(&Refusal::NotTrusted { why }))
        }
        _ => Ok(()),
    }
}

/// The encoded map if it is newer than `have`, else no bytes.
pub(crate) fn newer(map: &ClusterMap, have: u64) -> bytes::Bytes {
    if map.version > have { codec::encode_sitemap(map) } else { bytes::Bytes::new() }
}

impl SiteService {
    /// The map as the caller may see it: a tenant's user sees only that tenant's volumes, and no other clusters.
    fn visible_map(&self, request: Request<pb::MapRequest>) -> Result<Arc<ClusterMap>, Status> {
        let who = auth::who(&request);
        parse_envelope(request.into_inner().envelope).map_err(|refusal| status::to_status(&refusal))?;
        if let Some(refusal) = self.node_state.rejection().filter(|_| who.user().is_some()) {
            let what = format!("its outdated cluster map: the cluster rejects it: {refusal}");
            return Err(status::to_status(&Refusal::NotServed { what }));
        }

        let mut map = self.map.get();
        if let Some(user) = who.user().filter(|user| user.principal.tenant.0 != 0) {
            let mut seen = ClusterMap::clone(&map);
            seen.volumes.retain(|volume| user.principal.sees(volume.tenant));
            seen.peers.clear();
            map = Arc::new(seen);
        }
        if map.version == 0 {
            // The node has just started and has no map yet.
            return Err(status::to_status(&Refusal::Busy { retry_after_ms: 200 }));
        }
        Ok(map)
    }
}

#[tonic::async_trait]
impl pb::cluster_server::Cluster for SiteService {
    async fn get_map(&self, request: Request<pb::MapRequest>) -> Result<Response<pb::ClusterMap>, Status> {
        Ok(Response::new(weft_proto::convert::cluster_map(&*self.visible_map(request)?)))
    }
}

#[tonic::async_trait]
impl Site for SiteService {
    async fn map(&self, request: Request<pb::MapRequest>) -> Result<Response<pb::MapReply>, Status> {
        let have = request.get_ref().have_version;
        let weights = self.map.other_weights(request.get_ref().have_weights);
        let group_gids = auth::who(&request).user().map_or_else(Vec::new, |user| carried(&user.principal));
        if have > 0 && self.map.get().version <= have {
            // Most polls end here, before the map is copied for a tenant.
            parse_envelope(request.into_inner().envelope).map_err(|refusal| status::to_status(&refusal))?;
            return Ok(Response::new(pb::MapReply { weights, group_gids, ..Default::default() }));
        }
        Ok(Response::new(pb::MapReply { map: newer(&*self.visible_map(request)?, have), weights, group_gids }))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinReply>, Status> {
        self.at_leader(request, join, |mut to, request| Box::pin(async move { to.join(request).await })).await
    }

    async fn heartbeat(&self, request: Request<pb::HeartbeatRequest>) -> Result<Response<pb::HeartbeatReply>, Status> {
        speaks_for_itself(&request, request.get_ref().node, request.get_ref().incarnation)?;
        // A node that finds no leader tries every address that it knows, so nodes that have moved find each other.
        let beat = request.get_ref();
        if check_addr(&beat.addr).is_ok() {
            self.map.note_address(
                ReplicaId { node: NodeId(beat.node), incarnation: Incarnation(beat.incarnation) },
                &beat.addr,
            );
        }
        self.at_leader(request, heartbeat, |mut to, request| Box::pin(async move { to.heartbeat(request).await })).await
    }

    async fn create_volume(
        &self,
        request: Request<pb::CreateVolumeRequest>,
    ) -> Result<Response<pb::CreateVolumeReply>, Status> {
        self.at_leader(request, create_volume, |mut to, request| {
            Box::pin(async move { to.create_volume(request).await })
        })
        .await
    }

    async fn delete_volume(
        &self,
        request: Request<pb::DeleteVolumeRequest>,
    ) -> Result<Response<pb::DeleteVolumeReply>, Status> {
        self.at_leader(request, delete_volume, |mut to, request| {
            Box::pin(async move { to.delete_volume(request).await })
        })
        .await
    }

    async fn promote_volume(
        &self,
        request: Request<pb::PromoteVolumeRequest>,
    ) -> Result<Response<pb::PromoteVolumeReply>, Status> {
        self.at_leader(request, promotion::promote, |mut to, request| {
            Box::pin(async move { to.promote_volume(request).await })
        })
        .await
    }

    async fn client_ids(&self, request: Request<pb::ClientIdsRequest>) -> Result<Response<pb::ClientIdsReply>, Status> {
        self.at_leader(request, client_ids, |mut to, request| Box::pin(async move { to.client_ids(request).await }))
            .await
    }

    async fn drain_node(&self, request: Request<pb::DrainNodeRequest>) -> Result<Response<pb::DrainNodeReply>, Status> {
        self.at_leader(request, drain_node, |mut to, request| Box::pin(async move { to.drain_node(request).await }))
            .await
    }

    async fn remove_node(
        &self,
        request: Request<pb::RemoveNodeRequest>,
    ) -> Result<Response<pb::RemoveNodeReply>, Status> {
        self.at_leader(request, remove_node, |mut to, request| Box::pin(async move { to.remove_node(request).await }))
            .await
    }

    async fn node_status(
        &self,
        request: Request<pb::NodeStatusRequest>,
    ) -> Result<Response<pb::NodeStatusReply>, Status> {
        let who = auth::who(&request);
        parse_envelope(request.into_inner().envelope).map_err(|refusal| status::to_status(&refusal))?;
        let mut report = pb::NodeStatusReply { level: self.fence.level().0, ..self.node_state.report().await };
        if let (Some(user), Some(found)) =
            (who.user().filter(|user| user.principal.tenant.0 != 0), &mut report.findings)
        {
            findings::confine(found, &user.principal, &self.map.get());
        }
        if let Some(key_store) = &self.key_store {
            report.certificate_until = key_store.until();
            report.authority_until = key_store.authority_until();
        }
        Ok(Response::new(report))
    }

    async fn whoami(&self, request: Request<pb::WhoamiRequest>) -> Result<Response<pb::WhoamiReply>, Status> {
        let who = auth::who(&request);
        parse_envelope(request.into_inner().envelope).map_err(|refusal| status::to_status(&refusal))?;
        let name = match (who.user(), who.node()) {
            (Some(user), _) => user.principal.name.clone(),
            (None, Some(node)) => format!("node {}", node.replica.node),
            (None, None) => String::new(),
        };
        let principal = who.user().map(|user| admin::principal_to_wire(&unresolved(&user.principal)));
        Ok(Response::new(pb::WhoamiReply { name, site: self.node_state.identity.site.0, principal }))
    }

    async fn trust(&self, request: Request<pb::TrustRequest>) -> Result<Response<pb::TrustReply>, Status> {
        self.at_leader(request, admin::trust, |mut to, request| Box::pin(async move { to.trust(request).await })).await
    }

    async fn keys(&self, mut request: Request<pb::KeysRequest>) -> Result<Response<pb::KeysReply>, Status> {
        crate::trust::access_keys::limit_to_certificate(&mut request);
        let keys = crate::trust::access_keys::keys;
        self.at_leader(request, keys, |mut to, request| Box::pin(async move { to.keys(request).await })).await
    }

    async fn govern(&self, request: Request<pb::GovernRequest>) -> Result<Response<pb::GovernReply>, Status> {
        let govern = crate::governance::leader::govern;
        self.at_leader(request, govern, |mut to, request| Box::pin(async move { to.govern(request).await })).await
    }

    async fn renew(&self, request: Request<pb::RenewRequest>) -> Result<Response<pb::RenewReply>, Status> {
        speaks_for_itself(&request, request.get_ref().node, request.get_ref().incarnation)?;
        self.at_leader(request, admin::renew, |mut to, request| Box::pin(async move { to.renew(request).await })).await
    }

    async fn upgrade(&self, request: Request<pb::UpgradeRequest>) -> Result<Response<pb::UpgradeReply>, Status> {
        self.at_leader(request, upgrade::upgrade, |mut to, request| Box::pin(async move { to.upgrade(request).await }))
            .await
    }
}

pub(super) fn join<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    _: Envelope,
    request: pb::JoinRequest,
) -> BoxFuture<'a, Result<pb::JoinReply, Refusal>> {
    Box::pin(async move {
        check_addr(&request.addr).map_err(|why| Refusal::Invalid { why })?;
        if !request.meta && !request.chunk {
            return Err(Refusal::Invalid { why: "a node needs a role: meta, chunk or both".into() });
        }
        let join = NodeJoin {
            incarnation: Incarnation(request.incarnation),
            addr: request.addr.clone(),
            meta: request.meta,
            chunk: request.chunk,
        };
        // Before the token check, which consumes the token.
        upgrade::admit_node(group.cluster_level(), FeatureLevel(request.max_level))?;
        let certified = admin::check_token(leader, group, &request).await?;
        let (node, site, site_name) = leader.join(group, join).await?;
        let certificate = match certified {
            true => Some(admin::certify_joined(leader, group, node, site, &request).await?),
            false => None,
        };
        Ok(pb::JoinReply { node: node.0, site: site.0, site_name, certificate, level: group.cluster_level().0 })
    })
}

fn heartbeat<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    _: Envelope,
    request: pb::HeartbeatRequest,
) -> BoxFuture<'a, Result<pb::HeartbeatReply, Refusal>> {
    Box::pin(async move {
        check_addr(&request.addr).map_err(|why| Refusal::Invalid { why })?;
        if request.complete.len() != request.complete_epochs.len() {
            return Err(Refusal::Invalid { why: "each complete placement group needs an epoch".into() });
        }
        let labels = Labels { host: request.host, rack: request.rack, zone: request.zone };
        for label in [&labels.host, &labels.rack, &labels.zone] {
            check_label(label).map_err(|why| Refusal::Invalid { why: format!("label {why}") })?;
        }
        // An old binary can start while the feature level is being raised. Without a lease it receives no data.
        let max_level = FeatureLevel(request.max_level);
        upgrade::admit_node(group.cluster_level(), max_level)?;
        let from = ReplicaId { node: NodeId(request.node), incarnation: Incarnation(request.incarnation) };
        let epochs = request.complete_epochs.into_iter().map(PgEpoch);
        let beat = Heartbeat {
            addr: request.addr,
            full: request.full,
            failed: request.failed,
            packed: request.packed,
            // Older nodes do not report the duration.
            cramped_ms: request.cramped_ms.max(u64::from(request.full)),
            log_failed_ms: request.log_failed_ms,
            complete: request.complete.into_iter().map(PgId).zip(epochs).collect(),
            attached: request.attached.into_iter().map(VolumeId).collect(),
            dropped: request.dropped.into_iter().map(VolumeId).collect(),
            adopted: request.adopted_map,
            labels,
            total_bytes: request.total_bytes,
            free_bytes: request.free_bytes,
            lost_logs: request.lost_logs,
            authority: request.authority,
            max_level,
        };
        // Before the planner sees the node alive. A reverted node may learn that it is one only from this reply.
        let seen = leader.generations.get().map_or(0, |generations| generations.seen(from));
        leader.known(from)?;
        leader.planner.report(from, request.sizes);
        leader.reverted.note(from, request.reverted || (1..seen).contains(&request.generation));
        leader.degraded_disks.note(from.node, request.disk, tokio::time::Instant::now());

        let granted = leader.heartbeat(group, from, beat).await?;
        let lease_ms = u32::try_from(granted.lease.as_millis()).unwrap_or(u32::MAX);
        let failed = |error: weft_core::view::ViewError| Refusal::DiskFailed { why: error.to_string() };
        let view = group.local_view()?;
        let news = trust::news(&*view).map_err(failed)?;
        let versions = [
            (request.have_map, map_version(&*view).map_err(failed)?),
            (request.have_trust, news.version),
            (request.have_rules, Rules::stored_version(&*view).map_err(failed)?),
        ];
        for (theirs, _) in versions.into_iter().filter(|(theirs, ours)| theirs > ours) {
            // The node remembers a future that this cluster has lost, and would ignore every update.
            group.advance().note_version(theirs);
        }

        let users =
            known_users::for_node(&*view, granted.map.site, news.version, request.have_users).map_err(failed)?;
        let trust = if news.version > request.have_trust { codec::encode_trust(&news) } else { bytes::Bytes::new() };
        let rules = group.read_local(|view| leader.distribution.for_node(view, from.node, request.have_rules))?;
        let strict_policies =
            if rules.is_empty() { Vec::new() } else { group.read_local(weft_core::governance::strict::names)? };
        let reserved_gids =
            if rules.is_empty() { bytes::Bytes::new() } else { group.read_local(ReservedGids::read)?.encode() };
        let level = group.cluster_level().0;
        let new_groups = leader.new_groups.on_heartbeat(group, from.node, &request.leading)?;
        for (led, load) in request.leading.iter().zip(&request.leading_loads) {
            leader.group_loads.report(GroupId(*led), *load, tokio::time::Instant::now());
        }
        let map = newer(&granted.map, request.have_map);
        let mut reply = pb::HeartbeatReply {
            lease_ms,
            map,
            trust,
            rules,
            strict_policies,
            reserved_gids,
            level,
            new_groups,
            users,
            keeps_users: true,
            weights: leader.map.other_weights(request.have_weights),
            settled_ms: group.counted_now().millis(),
            ..Default::default()
        };
        leader.degraded_disks.answer(from.node, &mut reply, tokio::time::Instant::now());
        leader.standby_check.end_if_suspended(|at| group.was_suspended_since(at));
        group.read_local(|view| leader.standby_check.on_heartbeat(view, &mut reply))?;

        if let Some(generations) = leader.generations.get() {
            reply.your_generation = generations.witness(from, request.generation);
            if granted.map.node(from.node).is_some_and(|node| node.meta) {
                (reply.generations, reply.generations_version) = generations.seen_since(request.have_generations);
            }
        }
        Ok(reply)
    })
}

fn create_volume<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::CreateVolumeRequest,
) -> BoxFuture<'a, Result<pb::CreateVolumeReply, Refusal>> {
    Box::pin(async move {
        check_volume_name(&request.name)?;
        let name = request.name;
        let token = request.token;
        let command = if request.from_volume == 0 {
            let replication = u8::try_from(request.replication).unwrap_or(u8::MAX);
            let tenant = tenant::of_new(envelope.cred.tenant, TenantId(request.tenant))?;
            if request.own_group {
                group.level()?.require(FeatureLevel::REFERENCES)?;
                leader.provide_empty_group(group, &name).await?;
                SiteCommand::CreateVolumeInOwnGroup { name, replication, token, tenant }
            } else {
                SiteCommand::CreateVolume { name, replication, token, tenant }
            }
        } else if request.own_group {
            return Err(Refusal::Invalid { why: "a clone stays in the metadata group of its origin".into() });
        } else {
            let from = Origin { volume: VolumeId(request.from_volume), epoch: Epoch(request.from_epoch) };
            ruled(leader, group, &envelope, from.volume)?;
            match request.for_rollback && group.level()? >= FeatureLevel::REFERENCES {
                true => promotion::command(PromotionCommand::BeginRollback { name, from, token }),
                false => SiteCommand::CloneVolume { name, from, token },
            }
        };
        let volume = leader.create_volume(group, command).await?;
        let Volume { id, name, tenant, origin, .. } = &volume;
        let origin = origin.and_then(|origin| Some(leader.map().volume(origin.volume)?.name.clone()));
        let origin = origin.map(|name| format!(", a clone of {name}")).unwrap_or_default();
        let act =
            Act::new("volume made", format!("volume {name} ({id}) of tenant {tenant}{origin}")).in_tenant(*tenant);
        leader.note(group, envelope.cred.principal, act).await?;
        Ok(pb::CreateVolumeReply {
            volume: volume.id.0,
            space: volume.space.0,
            slot: volume.slot.0,
            group: volume.group.0,
        })
    })
}

fn delete_volume<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::DeleteVolumeRequest,
) -> BoxFuture<'a, Result<pb::DeleteVolumeReply, Refusal>> {
    Box::pin(async move {
        let id = VolumeId(request.volume);
        if request.fence_only {
            return promotion::fence_deleted_again(leader, group, &envelope, id).await;
        }

        let volume = ruled(leader, group, &envelope, id)?;
        let lost = releases::check(leader, group, &volume, Fate::Deleted, request.keep_releases).await?;
        let command = match request.retain && group.level()? >= FeatureLevel::BACKUP {
            true => SiteCommand::Trash(TrashCommand::Retain { volume: volume.id, had_junction: request.had_junction }),
            false => SiteCommand::DeleteVolume { volume: volume.id },
        };
        leader.propose(group, command).await?;

        let is_kept = leader.map().volume(volume.id).is_some_and(Volume::is_retained);
        let kept = if is_kept { "; it can be undeleted" } else { "" };
        let what = format!("volume {} ({}){lost}{kept}", volume.name, volume.id);
        let act = Act::new("volume deleted", what).in_tenant(volume.tenant);
        leader.note(group, envelope.cred.principal, act).await?;

        Ok(promotion::fence_deleted(leader, group, &volume).await)
    })
}

/// Finds a volume that the caller may administer.
pub(super) fn ruled(
    leader: &ClusterLeader,
    group: &Group,
    envelope: &Envelope,
    id: VolumeId,
) -> Result<Volume, Refusal> {
    super::refresh(group, &leader.map)?;
    let map = leader.map.get();
    let volume = map.volume(id);
    let volume = volume.ok_or_else(|| Refusal::NoVolume { what: id.to_string() })?;
    tenant::may_manage(envelope.cred.tenant, volume)?;
    Ok(volume.clone())
}

/// A volume name is one printable word, so that it is safe on a command line.
pub(crate) fn check_volume_name(name: &str) -> Result<(), Refusal> {
    if name.len() > MAX_NAME {
        return Err(Refusal::TooLarge { what: "volume name".into(), size: name.len() as u64, limit: MAX_NAME as u64 });
    }
    if name.is_empty() || name.contains(|c: char| c.is_whitespace() || c.is_control() || c == '/' || c == ':') {
        return Err(Refusal::Invalid { why: "a volume name must not be empty or contain spaces, '/' or ':'".into() });
    }
    Ok(())
}

fn client_ids<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    _: Envelope,
    request: pb::ClientIdsRequest,
) -> BoxFuture<'a, Result<pb::ClientIdsReply, Refusal>> {
    Box::pin(async move {
        let (site, first, count) = leader.client_ids(group, request.count).await?;
        Ok(pb::ClientIdsReply { site: site.0, first, count })
    })
}

fn drain_node<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::DrainNodeRequest,
) -> BoxFuture<'a, Result<pb::DrainNodeReply, Refusal>> {
    Box::pin(async move {
        let map = leader.drain_node(group, NodeId(request.node), request.on).await?;
        let event = if request.on { "node drained" } else { "node takes part again" };
        leader.note(group, envelope.cred.principal, Act::new(event, format!("node {}", request.node))).await?;
        Ok(pb::DrainNodeReply { map: newer(&map, 0) })
    })
}

fn remove_node<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    envelope: Envelope,
    request: pb::RemoveNodeRequest,
) -> BoxFuture<'a, Result<pb::RemoveNodeReply, Refusal>> {
    Box::pin(async move {
        let map = leader.remove_node(group, NodeId(request.node), request.force).await?;
        let force = if request.force { ", by force" } else { "" };
        let act = Act::new("node removed", format!("node {}{force}", request.node));
        leader.note(group, envelope.cred.principal, act).await?;
        Ok(pb::RemoveNodeReply { map: newer(&map, 0) })
    })
}
