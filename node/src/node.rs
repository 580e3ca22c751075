//! Assembles, starts and stops a node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Either};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use weft_core::codec;
use weft_core::ids::GroupId;
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::trash::{DEFAULT_RETENTION_S, TrashCommand};
use weft_core::site::{NodeJoin, SiteCommand};
use weft_proto::get::ZeroCopy;
use weft_proto::link;
use weft_proto::pb::cluster_server::ClusterServer;
use weft_proto::pb::upkeep_server::UpkeepServer;
use weft_proto::trust::{self, SecureDial};

use crate::chunk::ChunkServer;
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
use crate::meta::{Groups, MetaService, RaftService, relocate};
use crate::metrics::Metrics;
use crate::mirror::{self, Mirrors};
use crate::peers::Peers;
use crate::recovery::{self, Generations, RecoveryService};
use crate::settings::{Settings, SettingsError};
use crate::shutdown::{stopped, until_stopped};
use crate::site::control;
use crate::site::heartbeat::{self, NodeState};
use crate::site::lead::ClusterLeader;
use crate::site::route::Route;
use crate::site::service::SiteService;
use crate::storage::keeper::Keepers;
use crate::storage::reader::Reader;
use crate::storage::{self, NoStores, Storage, StorageService, TierStores};
use crate::trust::admin::TrustAdmin;
use crate::trust::auth::AuthLayer;
use crate::trust::expired::ExpiredRenewal;
use crate::trust::key_store::KeyStoreError;
use crate::trust::renew;
use crate::trust::{Audit, KeyStore, bootstrap};

/// How long the first node of a cluster waits to become leader of its groups.
const BOOTSTRAP: Duration = Duration::from_secs(30);
/// Grace period for requests in flight at shutdown.
const DRAIN: Duration = Duration::from_millis(500);
/// Concurrent HTTP/2 streams per connection.
const MAX_STREAMS: u32 = 4096;

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings are invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The data directory is unusable.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// Binding a port failed.
    #[error("listen on {addr}: {source}")]
    Listen { addr: String, source: io::Error },
    /// The settings give the node other roles than those it joined with.
    #[error("this node joined its cluster with meta = {meta} and chunk = {chunk}: its settings must say the same")]
    Roles {
        /// Whether it holds metadata replicas.
        meta: bool,
        /// Whether it holds chunks.
        chunk: bool,
    },
    /// The node's credential is unusable.
    #[error(transparent)]
    Trust(#[from] KeyStoreError),
    /// Opening a component failed.
    #[error("open {what}: {why}")]
    Open {
        /// The component.
        what: &'static str,
        why: String,
    },
    /// Creating the cluster failed. Starting the node again resumes it.
    #[error("create the cluster: {0}")]
    Bootstrap(Refusal),
}

/// A running node. Dropping it without [`Node::shutdown`] is like a crash: acknowledged writes are durable.
pub struct Node {
    identity: Identity,
    addr: String,
    http_addr: Option<String>,
    map: SharedMap,
    node_state: Arc<NodeState>,
    stop: watch::Sender<bool>,
    server: JoinHandle<()>,
    ended: watch::Receiver<bool>,
    tasks: JoinSet<()>,
}

impl Node {
    /// Starts a node in an initialised data directory. Returns once it listens; it may still be waiting for its peers.
    ///
    /// # Errors
    /// The settings, data directory, port or a component are unusable. No background task is left running.
    pub fn start(settings: Settings, env: NodeEnv) -> BoxFuture<'static, Result<Node, StartError>> {
        Node::start_with_tiers(settings, env, Arc::new(NoStores))
    }

    /// As [`Node::start`], for a node that can use tiers.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start_with_tiers(
        settings: Settings,
        env: NodeEnv,
        stores: Arc<dyn TierStores>,
    ) -> BoxFuture<'static, Result<Node, StartError>> {
        // An `async fn` is compiled in the crate that awaits it. Boxing keeps each program and test from compiling the
        // whole node again.
        Box::pin(Node::start_unboxed(settings, env, stores))
    }

    async fn start_unboxed(
        mut settings: Settings,
        mut env: NodeEnv,
        stores: Arc<dyn TierStores>,
    ) -> Result<Node, StartError> {
        settings.check("settings")?;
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
        let expired_renewal = Arc::new(ExpiredRenewal {
            identity: identity.clone(),
            dial: env.dial.clone(),
            clock: env.clock.clone(),
            seeds: settings.peers.clone(),
        });
        expired_renewal.at_start(&settings, &env, &map.get()).await?;
        let key_store = KeyStore::open(env.disk.clone(), env.clock.clone()).await?;
        let (audit, audit_writer) = match &key_store {
            Some(key_store) => {
                let (audit, writer) = Audit::new(env.clock.clone(), env.disk.clone());
                let dial = SecureDial::new(env.dial.clone(), key_store.trust.clone());
                env.dial = Arc::new(dial.with_observer(Arc::new(audit.clone())));
                (audit, Some(writer))
            }
            None => (Audit::silent(env.clock.clone()), None),
        };
        let (accept, bound) = listen(&env, &settings.listen).await?;
        let web = match settings.http.as_str() {
            "" => None,
            addr => Some(listen(&env, addr).await?),
        };
        let addr = settings.advertised(&bound);
        settings.advertise = addr.clone();
        let peers = Peers::new(env.dial.clone(), map.clone());

        let groups = match settings.meta {
            true => Some(
                Groups::open(&env, &settings, &identity, map.clone(), peers.clone())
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
            true => match ChunkServer::open(&env, &settings.chunks, &identity, map.clone(), peers.clone()).await {
                Ok(chunk) => Some(chunk),
                Err(error) => {
                    close(&groups, &None).await;
                    return Err(StartError::Open { what: "the chunk server", why: error.to_string() });
                }
            },
            false => None,
        };

        let metrics = Metrics::new();
        let lease = Duration::from_millis(settings.lease_ms);
        let known = settings.peers.iter().filter(|peer| **peer != addr).cloned().collect();
        let route = Route::new(identity.node, groups.clone(), map.clone(), peers.clone(), known);
        let route = Arc::new(route.in_cluster(identity.site));
        let trust_admin = TrustAdmin {
            clock: env.clock.clone(),
            dice: env.dice.clone(),
            audit: audit.clone(),
            keeper: key_store.clone(),
        };
        let leader = Arc::new(ClusterLeader::new(
            map.clone(),
            lease,
            Duration::from_secs(settings.repair_after_s),
            trust_admin.clone(),
        ));
        let node_state = Arc::new(NodeState::new(
            identity.clone(),
            (addr.clone(), settings.labels_at(&addr)),
            groups.clone(),
            chunk.clone(),
            map.clone(),
            env.disk.clone(),
            metrics.clone(),
        ));
        node_state.set_trust_admin(trust_admin);
        node_state.set_generations(generations.clone());
        leader.generations.get_or_init(|| generations.clone());
        leader.peers.get_or_init(|| peers.clone());
        let storage = Storage::new(storage::NodeParts {
            identity: identity.clone(),
            map: map.clone(),
            peers: peers.clone(),
            groups: groups.clone(),
            fence: fence.clone(),
            rng: env.dice.clone(),
            stores,
        });
        node_state.storage.get_or_init(|| storage.clone());
        let site = SiteService {
            route: route.clone(),
            leader: leader.clone(),
            map: map.clone(),
            node_state: node_state.clone(),
            fence,
            generations,
            expired_renewal,
            key_store: key_store.clone(),
        };

        let (stop, stop_seen) = watch::channel(false);
        let mut router = link::server()
            .max_concurrent_streams(MAX_STREAMS)
            .concurrency_limit_per_connection(settings.requests_per_connection)
            .layer(metrics.layer())
            .layer(AuthLayer::new(key_store.clone(), map.clone(), audit.clone()))
            .add_service(site.clone().server())
            .add_service(ClusterServer::new(site.clone()))
            .add_service(UpkeepServer::new(site.clone()))
            .add_service(StorageService { storage: storage.clone(), leader: leader.clone() }.server())
            .add_service(HealthService::server(node_state.clone(), settings.meta, settings.chunk))
            .add_service(reflection().build_v1().expect("the schema was compiled"))
            .add_service(reflection().build_v1alpha().expect("the schema was compiled"))
            .add_service(FsckService::new(identity.replica(), groups.clone(), chunk.clone()).server());
        let enforcer = Enforcer::new(site.clone(), env.clock.clone());
        let copier = Copier {
            map: map.clone(),
            peers: peers.clone(),
            chunks: node_state.chunk.as_ref().map(|chunk| chunk.own_service()),
            rng: env.dice.clone(),
            site: site.clone(),
            storage: storage.clone(),
        };
        let images = groups.as_ref().map(|groups| Images::new(groups.clone(), copier.clone()));
        router = router.add_optional_service(images.clone().map(Images::server));
        if let Some(groups) = &groups {
            let meta = MetaService::new(groups.clone()).guarded(key_store.clone(), map.clone(), audit.clone());
            router = router
                .add_service(meta.governed(enforcer.clone()).server())
                .add_service(RaftService::new(groups.clone()).server())
                .add_service(RecoveryService::server(groups.clone()));
        }
        if let (Some(chunk), Some(key_store)) = (&chunk, &key_store) {
            chunk.guard(key_store.clone());
        }
        let mut tasks = JoinSet::new();
        tasks.spawn(until_stopped(storage.clone().run(), stop_seen.clone()));
        if let Some(chunk) = &chunk {
            let reader = Reader::open(storage.clone(), env.disk.clone(), &settings.chunks).await;
            chunk.read_through(reader.clone());
            tasks.spawn(until_stopped(reader.run(), stop_seen.clone()));
            chunk.watch_reverts(site.generations.clone());
            router = router.add_service(ZeroCopy::new(chunk.service()));
        }
        let mut until = stop_seen.clone();
        let (ending, ended) = watch::channel(false);
        let links = match &key_store {
            Some(key_store) => {
                let observer = Arc::new(audit.clone());
                Either::Left(trust::secured(accept, key_store.trust.clone(), trust::Limits::default(), observer))
            }
            None => Either::Right(link::incoming(accept)),
        };
        let server = tokio::spawn(async move {
            let _ending = ending;
            let stopping = async move { stopped(&mut until).await };
            if let Err(error) = router.serve_with_incoming_shutdown(links, stopping).await {
                tracing::error!(%error, "serve");
            }
        });

        if let Some(writer) = audit_writer {
            // Runs until the server has ended, so that the last requests are logged too.
            tasks.spawn(writer.run(ended.clone()));
        }
        if let Some(key_store) = &key_store {
            tasks.spawn(until_stopped(renew::serve_stock_clients(site.clone(), key_store.clone()), stop_seen.clone()));
        }
        let http_addr = web.map(|(accept, bound)| {
            tasks.spawn(http::serve(accept, node_state.clone(), stop_seen.clone()));
            bound
        });
        if let Some((groups, images)) = groups.as_ref().zip(images) {
            tasks.spawn(heartbeat::follow_group(groups.clone(), map.clone(), stop_seen.clone()));
            tasks.spawn(control::run_groups(groups.clone(), node_state.clone(), stop_seen.clone()));
            tasks.spawn(governance::run(enforcer, groups.clone(), stop_seen.clone()));
            let asked = site.clone();
            let client: NewClient = Box::new(move || {
                let asked = asked.clone();
                Box::pin(async move { asked.client_id().await })
            });
            tasks.spawn(compact::run(groups.clone(), peers.clone(), client, stop_seen.clone()));
            let bytes_per_s = settings.chunks.catch_up_mib_s << 20;
            tasks.spawn(relocate::run(groups.clone(), copier.clone(), bytes_per_s, stop_seen.clone()));
            tasks.spawn(until_stopped(Keepers::new(copier.clone(), &settings.chunks).run(), stop_seen.clone()));
            let mirrors = Mirrors {
                groups: groups.clone(),
                map: map.clone(),
                copier,
                images,
                site: site.clone(),
                audit: audit.clone(),
                clock: env.clock.clone(),
                rng: env.dice.clone(),
                datagrams: env.datagrams.clone(),
                metrics: metrics.clone(),
                bound: bound.clone(),
                site_endpoint: Mutex::default(),
                callers: Mutex::default(),
                fleet: mirror::Fleet::new(settings.role),
            };
            let mirrors = Arc::new(mirrors);
            storage.mirrors.get_or_init(|| Arc::downgrade(&mirrors));
            tasks.spawn(until_stopped(mirror::subscribe::run(mirrors.clone()), stop_seen.clone()));
            tasks.spawn(until_stopped(mirror::junctions::run(mirrors.clone()), stop_seen.clone()));
            tasks.spawn(image::driver::run(mirrors.clone(), stop_seen.clone()));
            tasks.spawn(mirror::run(mirrors, stop_seen.clone()));
            tasks.spawn(control::run_system(route, leader.clone(), node_state.clone(), stop_seen.clone()));
        }
        tasks.spawn(recovery::run(site.clone(), stop_seen.clone()));
        let node = Node { identity, addr, http_addr, map, node_state, stop, server, ended, tasks };
        if let Some(mark) = bootstrap {
            if let Err(refusal) = node.begin_site(&settings, &leader, mark).await {
                node.shutdown().await;
                return Err(StartError::Bootstrap(refusal));
            }
            if let Err(error) = data_dir.set_bootstrap(None).await {
                node.shutdown().await;
                return Err(error.into());
            }
        }
        let mut node = node;
        node.tasks.spawn(heartbeat::run(site, Duration::from_millis(settings.heartbeat_ms), stop_seen));
        tracing::info!(node = %node.identity.node, site = node.identity.site_name, addr = node.addr, "started");
        Ok(node)
    }

    /// The advertised address.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// The address of the metrics endpoint, if there is one.
    pub fn http_addr(&self) -> Option<&str> {
        self.http_addr.as_deref()
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The node's copy of the cluster map, for programs that embed a node.
    pub fn map(&self) -> &SharedMap {
        &self.map
    }

    /// Its metadata groups, if it has that role.
    pub fn groups(&self) -> Option<&Arc<Groups>> {
        self.node_state.groups.as_ref()
    }

    /// Its chunk server, if it has one.
    pub fn chunk(&self) -> Option<&Arc<ChunkServer>> {
        self.node_state.chunk.as_ref()
    }

    /// Returns once the node has stopped serving.
    pub async fn wait(&self) {
        stopped(&mut self.ended.clone()).await;
    }

    /// Stops accepting requests, gives those in flight a grace period, and closes the stores.
    pub async fn shutdown(mut self) {
        // Fails only if every task has already ended.
        let _ = self.stop.send(true);
        if tokio::time::timeout(DRAIN, &mut self.server).await.is_err() {
            self.server.abort();
            // Only the task's end matters, not its result.
            let _ = (&mut self.server).await;
        }
        if tokio::time::timeout(DRAIN, async { while self.tasks.join_next().await.is_some() {} }).await.is_err() {
            self.tasks.shutdown().await;
        }
        close(&self.node_state.groups, &self.node_state.chunk).await;
    }

    /// Writes the first log entries of a new cluster. Idempotent, so it can be repeated after a crash at any point.
    async fn begin_site(&self, settings: &Settings, leader: &ClusterLeader, mark: Bootstrap) -> Result<(), Refusal> {
        let groups = self.node_state.groups.as_ref().ok_or_else(|| Refusal::NotServed { what: "metadata".into() })?;
        groups.bootstrap(GroupId::SYSTEM).await?;
        let system =
            groups.group(GroupId::SYSTEM).ok_or_else(|| Refusal::NotServed { what: "the system group".into() })?;
        let init = SiteCommand::Init {
            site: self.identity.site,
            name: self.identity.site_name.clone(),
            groups: mark.groups,
            replication: mark.replication,
            first: NodeJoin {
                incarnation: self.identity.incarnation,
                addr: self.addr.clone(),
                meta: settings.meta,
                chunk: settings.chunk,
            },
        };
        let end = Instant::now() + BOOTSTRAP;
        loop {
            let refusal = match leader.propose(&system, init.clone()).await {
                Ok(_) => break,
                Err(refusal) => refusal,
            };
            let passing = matches!(refusal, Refusal::NotLeader { .. } | Refusal::Busy { .. } | Refusal::Unknown { .. });
            if !passing || Instant::now() >= end {
                return Err(refusal);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let disk = &*self.node_state.disk;
        let data_dir = |error: DataDirError| Refusal::DiskFailed { why: error.to_string() };
        if let Some(founding) = bootstrap::pending_command(disk).await.map_err(data_dir)? {
            leader.propose(&system, founding).await?;
            bootstrap::finish(disk).await.map_err(data_dir)?;
        }
        if system.cluster_level() >= FeatureLevel::BACKUP {
            crate::site::upgrade::catch_up(&system).await?;
            let retention = TrashCommand::SetRetention { seconds: DEFAULT_RETENTION_S };
            leader.propose(&system, SiteCommand::Trash(retention)).await?;
        }
        for group in 1..=mark.groups {
            groups.bootstrap(GroupId(group)).await?;
        }
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.server.abort();
    }
}

/// gRPC server reflection. Tools differ in the version of it that they speak, so the node serves both.
fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(weft_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

async fn listen(env: &NodeEnv, addr: &str) -> Result<(Box<dyn link::Accept>, String), StartError> {
    let failed = |source| StartError::Listen { addr: addr.to_string(), source };
    let accept = env.listen.listen(addr).await.map_err(failed)?;
    let bound = accept.local_addr().map_err(failed)?;
    Ok((accept, bound))
}

async fn close(groups: &Option<Arc<Groups>>, chunk: &Option<Arc<ChunkServer>>) {
    if let Some(chunk) = chunk {
        chunk.shutdown().await;
    }
    if let Some(groups) = groups {
        groups.shutdown().await;
    }
}
