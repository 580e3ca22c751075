//! The steps that start a node.
//!
//! Every step that can fail comes before the node's own tasks are spawned, except for creating a cluster, which needs
//! them.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::Either;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tower::layer::util::{Identity as NoLayer, Stack};
use weft_core::codec;
use weft_proto::get::ZeroCopy;
use weft_proto::link::{self, Accept};
use weft_proto::pb::cluster_server::ClusterServer;
use weft_proto::pb::upkeep_server::UpkeepServer;
use weft_proto::trust::{self, SecureDial};

use super::{Node, StartError, close};
use crate::chunk::ChunkServer;
use crate::clock::SettledClock;
use crate::env::NodeEnv;
use crate::fsck::FsckService;
use crate::governance::{self, Enforcer};
use crate::health::HealthService;
use crate::http;
use crate::identity::{Bootstrap, DataDir, DataDirError, Identity};
use crate::image::{self, Images};
use crate::level::LevelFence;
use crate::map::SharedMap;
use crate::meta::compact::{self, NewClient};
use crate::meta::copier::Copier;
use crate::meta::{Groups, MetaService, RaftService, SessionService, losses, relocate};
use crate::metrics::{CountLayer, Metrics};
use crate::mirror::{self, Mirrors};
use crate::peers::Peers;
use crate::recovery::{self, Generations, RecoveryService};
use crate::settings::Settings;
use crate::shutdown::{stopped, until_stopped};
use crate::site::control;
use crate::site::heartbeat::{self, NodeState};
use crate::site::lead::ClusterLeader;
use crate::site::readiness::Probes;
use crate::site::route::Route;
use crate::site::service::SiteService;
use crate::storage::keeper::Keepers;
use crate::storage::reader::Reader;
use crate::storage::{self, Storage, StorageService, TierStores};
use crate::trust::admin::TrustAdmin;
use crate::trust::audit::Writer as AuditWriter;
use crate::trust::auth::AuthLayer;
use crate::trust::connection::Accepted;
use crate::trust::expired::ExpiredRenewal;
use crate::trust::{Audit, KeyStore, renew};

/// Concurrent HTTP/2 streams per connection.
const MAX_STREAMS: u32 = 4096;

/// The node's gRPC services behind its middleware.
type Router = tonic::transport::server::Router<Stack<AuthLayer, Stack<CountLayer, NoLayer>>>;

pub(super) async fn run(
    mut settings: Settings,
    mut env: NodeEnv,
    tiers: Arc<dyn TierStores>,
) -> Result<Node, StartError> {
    settings.check("settings")?;
    let saved = SavedState::load(&settings, &env).await?;
    let clock = SettledClock::open(env.clock.clone(), &*env.disk).await;
    env.clock = clock.clone();
    let security = Security::open(&settings, &mut env, &saved).await?;

    let grpc_port = Port::bind(&env, &settings.listen).await?;
    let http_port = match settings.http.as_str() {
        "" => None,
        addr => Some(Port::bind(&env, addr).await?),
    };
    settings.advertise = settings.advertised(&grpc_port.addr);
    let peers = Peers::new(env.dial.clone(), saved.map.clone());

    let spool = governance::Spool::open(env.disk.clone(), saved.identity.node).await;
    let spool = spool.map_err(|error| StartError::Open { what: "the audit spool", why: error.to_string() })?;
    let stores = Stores::open(&settings, &env, &saved, &peers).await?;
    let components = Components::new(settings, env, &saved, &security, peers, stores, tiers);

    // Only users' accesses are batched.
    if components.groups.is_some() && components.key_store.is_some() {
        spool.mark_running().await;
    }

    let (stop, stop_seen) = watch::channel(false);
    let router = components.router();
    let leader_services = components.leader_services(spool);
    let router = components.add_metadata_services(router, &leader_services);

    let mut tasks = Tasks { set: JoinSet::new(), stop: stop_seen };
    components.node_state.clock.get_or_init(|| clock.clone());
    tasks.spawn(clock.keep_saved(components.env.disk.clone(), tasks.stop_signal()));
    let router = components.start_data_path(router, &mut tasks).await;
    let server = components.serve(router, grpc_port.accept, tasks.stop_signal());

    let mut audit_writer = JoinSet::new();
    if let Some(writer) = security.audit_writer {
        // Runs until the server has ended, so that the last requests are logged too.
        audit_writer.spawn(writer.run(server.ended.clone()));
    }
    if let Some(key_store) = &components.key_store {
        tasks.spawn_until_stopped(renew::serve_stock_clients(components.site.clone(), key_store.clone()));
    }
    let http_addr = http_port.map(|port| components.serve_http(port, &mut tasks));
    let enforcer = leader_services.enforcer.clone();
    components.spawn_metadata_tasks(leader_services, grpc_port.addr, &mut tasks);
    tasks.spawn(recovery::run(components.site.clone(), tasks.stop_signal()));

    let mut node = Node {
        identity: saved.identity,
        addr: components.settings.advertise.clone(),
        http_addr,
        map: saved.map,
        node_state: components.node_state.clone(),
        enforcer,
        stop,
        server: server.task,
        ended: server.ended,
        tasks: tasks.set,
        audit_writer,
    };
    if let Some(mark) = saved.bootstrap
        && let Err(error) = components.create_cluster(&node, mark).await
    {
        node.shutdown().await;
        return Err(error);
    }

    let interval = Duration::from_millis(components.settings.heartbeat_ms);
    node.tasks.spawn(heartbeat::run(components.site, interval, tasks.stop));
    tracing::info!(node = %node.identity.node, site = node.identity.site_name, addr = node.addr, "started");
    Ok(node)
}

/// What the data directory says about the node and its cluster.
struct SavedState {
    identity: Identity,
    /// Set if this node has yet to create the cluster.
    bootstrap: Option<Bootstrap>,
    /// Starts as the last map that was saved, if any.
    map: SharedMap,
}

impl SavedState {
    /// Also checks that the settings give the node the roles that it joined with.
    async fn load(settings: &Settings, env: &NodeEnv) -> Result<SavedState, StartError> {
        let data_dir = DataDir(&*env.disk);
        let identity = data_dir.identity().await?.ok_or(DataDirError::Fresh)?;
        let bootstrap = data_dir.bootstrap().await?;
        let map = SharedMap::default();
        if let Some(last) = data_dir.last_map().await.and_then(|bytes| codec::decode_sitemap(&bytes).ok()) {
            map.offer(last);
        }

        if let Some(record) = map.node(identity.node).filter(|record| record.incarnation == identity.incarnation)
            && (record.meta, record.chunk) != (settings.meta, settings.chunk)
        {
            return Err(StartError::Roles { meta: record.meta, chunk: record.chunk });
        }
        Ok(SavedState { identity, bootstrap, map })
    }
}

/// The node's credential and audit log. A cluster without TLS has neither a key store nor an audit writer.
struct Security {
    expired_renewal: Arc<ExpiredRenewal>,
    key_store: Option<Arc<KeyStore>>,
    audit: Audit,
    audit_writer: Option<AuditWriter>,
}

impl Security {
    /// Renews the node's certificate if it has expired. If the cluster uses TLS, makes `env` dial with it.
    async fn open(settings: &Settings, env: &mut NodeEnv, saved: &SavedState) -> Result<Security, StartError> {
        let expired_renewal = Arc::new(ExpiredRenewal {
            identity: saved.identity.clone(),
            dial: env.dial.clone(),
            clock: env.clock.clone(),
            seeds: settings.peers.clone(),
        });
        expired_renewal.at_start(settings, env, &saved.map.get()).await?;

        let Some(key_store) = KeyStore::open(env.disk.clone(), env.clock.clone()).await? else {
            let audit = Audit::silent(env.clock.clone());
            return Ok(Security { expired_renewal, key_store: None, audit, audit_writer: None });
        };

        let (audit, writer) = Audit::new(env.clock.clone(), env.disk.clone());
        let dial = SecureDial::new(env.dial.clone(), key_store.trust.clone());
        env.dial = Arc::new(dial.with_observer(Arc::new(audit.clone())));
        Ok(Security { expired_renewal, key_store: Some(key_store), audit, audit_writer: Some(writer) })
    }
}

/// A listening port.
struct Port {
    accept: Box<dyn Accept>,
    /// The bound address, with the actual port number.
    addr: String,
}

impl Port {
    async fn bind(env: &NodeEnv, addr: &str) -> Result<Port, StartError> {
        let failed = |source| StartError::Listen { addr: addr.to_string(), source };
        let accept = env.listen.listen(addr).await.map_err(failed)?;
        let bound = accept.local_addr().map_err(failed)?;
        Ok(Port { accept, addr: bound })
    }
}

/// The stores of the node's roles, and the durable state that they share.
struct Stores {
    groups: Option<Arc<Groups>>,
    fence: Arc<LevelFence>,
    generations: Arc<Generations>,
    chunk: Option<Arc<ChunkServer>>,
}

impl Stores {
    async fn open(settings: &Settings, env: &NodeEnv, saved: &SavedState, peers: &Peers) -> Result<Stores, StartError> {
        let SavedState { identity, map, .. } = saved;
        let groups = match settings.meta {
            true => Some(
                Groups::open(env, settings, identity, map.clone(), peers.clone())
                    .await
                    .map_err(|error| StartError::Open { what: "the metadata groups", why: error.to_string() })?,
            ),
            false => None,
        };

        let fence = match &groups {
            Some(groups) => groups.fence().clone(),
            None => LevelFence::open(env.disk.clone()).await?,
        };
        let generations = match &groups {
            Some(groups) => groups.guard().generations.clone(),
            None => Generations::open(env.disk.clone()).await?,
        };

        let chunk = match settings.chunk {
            true => match ChunkServer::open(env, &settings.chunks, identity, map.clone(), peers.clone()).await {
                Ok(chunk) => Some(chunk),
                Err(error) => {
                    close(&groups, &None).await;
                    return Err(StartError::Open { what: "the chunk server", why: error.to_string() });
                }
            },
            false => None,
        };
        Ok(Stores { groups, fence, generations, chunk })
    }
}

/// The components that the node's services and tasks share.
struct Components {
    settings: Settings,
    env: NodeEnv,
    map: SharedMap,
    peers: Peers,
    groups: Option<Arc<Groups>>,
    chunk: Option<Arc<ChunkServer>>,
    key_store: Option<Arc<KeyStore>>,
    audit: Audit,
    metrics: Metrics,
    node_state: Arc<NodeState>,
    storage: Arc<Storage>,
    site: SiteService,
}

/// What the leaders of metadata groups use, in both their services and their tasks.
struct LeaderServices {
    enforcer: Arc<Enforcer>,
    copier: Copier,
    /// `None` on a node without metadata groups.
    images: Option<Images>,
}

/// The running gRPC server.
struct Server {
    task: JoinHandle<()>,
    /// Closed when the task ends.
    ended: watch::Receiver<bool>,
}

impl Components {
    fn new(
        settings: Settings,
        env: NodeEnv,
        saved: &SavedState,
        security: &Security,
        peers: Peers,
        stores: Stores,
        tiers: Arc<dyn TierStores>,
    ) -> Components {
        let Stores { groups, fence, generations, chunk } = stores;
        let identity = &saved.identity;
        let map = saved.map.clone();
        let key_store = security.key_store.clone();
        let audit = security.audit.clone();
        let addr = &settings.advertise;
        let metrics = Metrics::new();

        let known = settings.peers.iter().filter(|peer| *peer != addr).cloned().collect();
        let route = Route::new(identity.node, groups.clone(), map.clone(), peers.clone(), known);
        let route = Arc::new(route.in_cluster(identity.site));

        let trust_admin = TrustAdmin {
            clock: env.clock.clone(),
            dice: env.dice.clone(),
            audit: audit.clone(),
            keeper: key_store.clone(),
        };
        let lease = Duration::from_millis(settings.lease_ms);
        let repair_after = Duration::from_secs(settings.repair_after_s);
        let leader = Arc::new(ClusterLeader::new(map.clone(), lease, repair_after, trust_admin.clone()));

        let node_state = Arc::new(NodeState::new(
            identity.clone(),
            (addr.clone(), settings.labels_at(addr)),
            groups.clone(),
            chunk.clone(),
            map.clone(),
            env.disk.clone(),
            metrics.clone(),
        ));
        node_state.set_trust_admin(trust_admin);
        node_state.set_generations(generations.clone());
        node_state.volume_warn_files.get_or_init(|| settings.volume_warn_files);
        leader.generations.get_or_init(|| generations.clone());
        leader.peers.get_or_init(|| peers.clone());

        let storage = Storage::new(storage::NodeParts {
            identity: identity.clone(),
            map: map.clone(),
            peers: peers.clone(),
            groups: groups.clone(),
            fence: fence.clone(),
            rng: env.dice.clone(),
            stores: tiers,
        });
        node_state.storage.get_or_init(|| storage.clone());

        let site = SiteService {
            route,
            leader,
            map: map.clone(),
            node_state: node_state.clone(),
            fence,
            generations,
            expired_renewal: security.expired_renewal.clone(),
            key_store: key_store.clone(),
        };
        Components { settings, env, map, peers, groups, chunk, key_store, audit, metrics, node_state, storage, site }
    }

    /// The middleware, and the services of every node.
    fn router(&self) -> Router {
        let Components { settings, node_state, site, .. } = self;
        link::server()
            .max_concurrent_streams(MAX_STREAMS)
            .concurrency_limit_per_connection(settings.requests_per_connection)
            .layer(self.metrics.layer())
            .layer(AuthLayer::new(self.key_store.clone(), self.map.clone(), self.audit.clone()))
            .add_service(site.clone().server())
            .add_service(ClusterServer::new(site.clone()))
            .add_service(UpkeepServer::new(site.clone()))
            .add_service(StorageService { storage: self.storage.clone(), leader: site.leader.clone() }.server())
            .add_service(HealthService::server(node_state.clone(), settings.meta, settings.chunk))
            .add_service(reflection().build_v1().expect("the schema was compiled"))
            .add_service(reflection().build_v1alpha().expect("the schema was compiled"))
            .add_service(
                FsckService::new(node_state.identity.replica(), self.groups.clone(), self.chunk.clone()).server(),
            )
    }

    fn leader_services(&self, spool: Arc<governance::Spool>) -> LeaderServices {
        let copier = Copier {
            map: self.map.clone(),
            peers: self.peers.clone(),
            chunks: self.chunk.as_ref().map(|chunk| chunk.own_service()),
            rng: self.env.dice.clone(),
            site: self.site.clone(),
            storage: self.storage.clone(),
        };
        self.site.leader.spool.get_or_init(|| spool.clone());
        let enforcer = Enforcer::new(self.site.clone(), copier.clone(), self.env.clock.clone(), spool);
        let images = self.groups.as_ref().map(|groups| Images::new(groups.clone(), copier.clone()));
        LeaderServices { enforcer, copier, images }
    }

    fn add_metadata_services(&self, router: Router, services: &LeaderServices) -> Router {
        let Some(groups) = &self.groups else { return router };

        let router = router.add_optional_service(services.images.clone().map(Images::server));
        let meta =
            MetaService::new(groups.clone()).guarded(self.key_store.clone(), self.map.clone(), self.audit.clone());
        router
            .add_service(meta.governed(services.enforcer.clone()).with_storage(self.storage.clone()).server())
            .add_service(SessionService::server(groups.clone(), services.enforcer.clone(), self.audit.clone()))
            .add_service(RaftService::new(groups.clone()).server())
            .add_service(RecoveryService::server(groups.clone()))
    }

    /// Starts the tasks of tiers and caches, and adds the chunk service if the node has that role.
    async fn start_data_path(&self, router: Router, tasks: &mut Tasks) -> Router {
        if let Some(chunk) = &self.chunk
            && let Some(key_store) = &self.key_store
        {
            chunk.guard(key_store.clone());
        }
        tasks.spawn_until_stopped(self.storage.clone().run());

        let Some(chunk) = &self.chunk else { return router };
        let reader = Reader::open(self.storage.clone(), self.env.disk.clone(), &self.settings.chunks).await;
        chunk.read_through(reader.clone());
        tasks.spawn_until_stopped(reader.run());

        chunk.watch_reverts(self.site.generations.clone());
        router.add_service(ZeroCopy::new(chunk.service()))
    }

    /// Starts the gRPC server.
    fn serve(&self, router: Router, accept: Box<dyn Accept>, mut stop: watch::Receiver<bool>) -> Server {
        let (ending, ended) = watch::channel(false);
        let links = match &self.key_store {
            Some(key_store) => {
                let observer = Arc::new(self.audit.clone());
                Either::Left(trust::secured(accept, key_store.trust.clone(), trust::Limits::default(), observer))
            }
            None => Either::Right(link::incoming(accept)),
        };

        let task = tokio::spawn(async move {
            let _ending = ending;
            let stopping = async move { stopped(&mut stop).await };
            if let Err(error) = router.serve_with_incoming_shutdown(links.map_ok(Accepted), stopping).await {
                tracing::error!(%error, "serve");
            }
        });
        Server { task, ended }
    }

    /// Starts the metrics endpoint, and returns its address.
    fn serve_http(&self, port: Port, tasks: &mut Tasks) -> String {
        let pages = Arc::new(Probes::new(self.node_state.clone(), self.peers.clone()));
        tasks.spawn(http::serve(port.accept, pages, tasks.stop_signal()));
        port.addr
    }

    /// Spawns the tasks of a node with metadata groups. `bound` is the address of the gRPC port.
    fn spawn_metadata_tasks(&self, services: LeaderServices, bound: String, tasks: &mut Tasks) {
        let LeaderServices { enforcer, copier, images } = services;
        let Some((groups, images)) = self.groups.as_ref().zip(images) else { return };
        let Components { settings, node_state, site, .. } = self;

        tasks.spawn(heartbeat::follow_group(groups.clone(), self.map.clone(), tasks.stop_signal()));
        node_state.enforcer.get_or_init(|| Arc::downgrade(&enforcer));
        tasks.spawn(control::run_groups(groups.clone(), node_state.clone(), tasks.stop_signal()));
        tasks.spawn(governance::run(enforcer, groups.clone(), tasks.stop_signal()));
        tasks.spawn(compact::run(groups.clone(), self.peers.clone(), new_client(site.clone()), tasks.stop_signal()));
        let bytes_per_s = settings.chunks.catch_up_mib_s << 20;
        tasks.spawn(relocate::run(groups.clone(), copier.clone(), bytes_per_s, tasks.stop_signal()));
        tasks.spawn_until_stopped(losses::Finder::new(groups.clone(), &copier, &settings.chunks).run());
        tasks.spawn_until_stopped(Keepers::new(copier.clone(), &settings.chunks).run());

        let mirrors = self.mirrors(groups.clone(), copier, images, bound);
        self.storage.mirrors.get_or_init(|| Arc::downgrade(&mirrors));
        tasks.spawn_until_stopped(mirror::subscribe::run(mirrors.clone()));
        tasks.spawn_until_stopped(mirror::junctions::run(mirrors.clone()));
        tasks.spawn(image::driver::run(mirrors.clone(), tasks.stop_signal()));
        tasks.spawn(mirror::run(mirrors, tasks.stop_signal()));

        tasks.spawn(control::run_system(
            site.route.clone(),
            site.leader.clone(),
            node_state.clone(),
            tasks.stop_signal(),
        ));
    }

    fn mirrors(&self, groups: Arc<Groups>, copier: Copier, images: Images, bound: String) -> Arc<Mirrors> {
        Arc::new(Mirrors {
            groups,
            map: self.map.clone(),
            copier,
            images,
            site: self.site.clone(),
            audit: self.audit.clone(),
            clock: self.env.clock.clone(),
            rng: self.env.dice.clone(),
            datagrams: self.env.datagrams.clone(),
            metrics: self.metrics.clone(),
            bound,
            site_endpoint: Mutex::default(),
            callers: Mutex::default(),
            fleet: mirror::Fleet::new(self.settings.role),
        })
    }

    /// Creates the cluster, and then removes the marker that asked for it.
    async fn create_cluster(&self, node: &Node, mark: Bootstrap) -> Result<(), StartError> {
        node.begin_site(&self.settings, &self.site.leader, mark).await.map_err(StartError::Bootstrap)?;
        DataDir(&*self.env.disk).set_bootstrap(None).await?;
        Ok(())
    }
}

/// The node's background tasks, and the signal that stops them.
struct Tasks {
    set: JoinSet<()>,
    stop: watch::Receiver<bool>,
}

impl Tasks {
    fn stop_signal(&self) -> watch::Receiver<bool> {
        self.stop.clone()
    }

    /// Spawns a task that ends by itself when the node stops.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.set.spawn(task);
    }

    /// Spawns a task that is cancelled when the node stops.
    fn spawn_until_stopped(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.set.spawn(until_stopped(task, self.stop.clone()));
    }
}

/// Allocates client ids for the node itself.
fn new_client(site: SiteService) -> NewClient {
    Box::new(move || {
        let site = site.clone();
        Box::pin(async move { site.client_id().await })
    })
}

/// gRPC server reflection. Tools differ in the version of it that they speak, so the node serves both.
fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(weft_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
