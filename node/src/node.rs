//! Assembles, starts and stops a node.

mod startup;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use weft_core::ids::GroupId;
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::site::trash::{DEFAULT_RETENTION_S, TrashCommand};
use weft_core::site::{NodeJoin, SiteCommand};

use crate::chunk::ChunkServer;
use crate::env::NodeEnv;
use crate::governance::Enforcer;
use crate::identity::{Bootstrap, DataDirError, Identity};
use crate::map::SharedMap;
use crate::meta::Groups;
use crate::settings::{Settings, SettingsError};
use crate::shutdown::stopped;
use crate::site::heartbeat::NodeState;
use crate::site::lead::ClusterLeader;
use crate::storage::{NoStores, TierStores};
use crate::trust::bootstrap;
use crate::trust::key_store::KeyStoreError;

/// How long the first node of a cluster waits to become leader of its groups.
const BOOTSTRAP: Duration = Duration::from_secs(30);
/// Grace period for requests in flight at shutdown.
const DRAIN: Duration = Duration::from_millis(500);
/// How long a shutdown waits for the few flushes that end the audit log.
const AUDIT_DRAIN: Duration = Duration::from_secs(10);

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
    enforcer: Arc<Enforcer>,
    stop: watch::Sender<bool>,
    server: JoinHandle<()>,
    ended: watch::Receiver<bool>,
    tasks: JoinSet<()>,
    /// Empty in a cluster without TLS.
    audit_writer: JoinSet<()>,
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
        Box::pin(startup::run(settings, env, stores))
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
        // The system group may need this node for its quorum.
        self.enforcer.drain_events().await;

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

        // The requests that were in flight have added events.
        self.enforcer.drain_events().await;
        self.enforcer.close_trail().await;

        if tokio::time::timeout(AUDIT_DRAIN, self.audit_writer.join_next()).await.is_err() {
            tracing::error!("the disk did not take the last lines of the audit log");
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

async fn close(groups: &Option<Arc<Groups>>, chunk: &Option<Arc<ChunkServer>>) {
    if let Some(chunk) = chunk {
        chunk.shutdown().await;
    }
    if let Some(groups) = groups {
        groups.shutdown().await;
    }
}
