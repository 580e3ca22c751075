//! Keeps servers running for the version of each route.
//!
//! Invariant: an arm moves only to a version that is ready, and a version is stopped only once no arm leads to it, or
//! it is erased, or it has left its path and may lack a strict policy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{LocalBoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use weft_client::Timestamp;

use super::Event;
use super::health::{Backoff, Condition};
use super::keys::PLAINTEXT;
use super::metrics::of;
use super::model::Model;
use super::policies::VersionWatch;
use super::pool::Pool;
use super::server::{Launch, Server};
use super::transport::Transport;
use crate::error::{Error, Result};
use crate::release::{Ledger, Ref, Releases};

/// For a server that has failed, and so holds up its successor, and for a shadow's, which no caller waits for.
const SHORT_DRAIN: Duration = Duration::from_secs(5);
/// How often a version's policies and erasure are checked.
const POLICY_INTERVAL: Duration = Duration::from_millis(250);
const OPEN_PORT: &str = "it is under a strict policy, and its server's port would answer every local user: let the \
    server listen on the Unix socket {socket} instead of {port}, or pass --allow-local-users";

/// A version. Its number alone would also be that of another, once the path is deleted and published again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id {
    pub(super) number: u64,
    pub(super) created: Timestamp,
    /// When its path was created.
    pub(super) ledger: Timestamp,
}

/// What an alias leads to now.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Version(Id),
    /// The path, which was created at this time, has no version for the route.
    Missing(Timestamp),
    /// The cluster does not say.
    Unknown,
}

impl Id {
    pub(super) async fn of(ledger: &Ledger, at: &Ref) -> Result<Id> {
        let number = ledger.resolve(at).await?;
        Ok(Id { number, created: ledger.version_dir(number).await?.btime, ledger: ledger.created })
    }
}

/// A shadow has servers of its own, even for a version that also answers callers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    version: Id,
    is_shadow: bool,
}

/// One route, or the shadow.
pub(super) struct Arm {
    pub(super) name: String,
    pub(super) is_shadow: bool,
    /// The version that the alias points to.
    pub(super) wanted: Option<Id>,
    /// The last version that was ready for it. Its servers may be restarting.
    pub(super) serving: Option<Id>,
}

impl Arm {
    fn key(&self, version: Id) -> Key {
        Key { version, is_shadow: self.is_shadow }
    }

    /// A route outlasts its alias, but not its path's passing to another model. A shadow ends with either.
    fn follow(&mut self, target: Target) {
        match target {
            Target::Version(version) => {
                self.wanted = Some(version);
                self.serving = self.serving.filter(|serving| !self.is_shadow || serving.ledger == version.ledger);
            }
            Target::Missing(ledger) => {
                let stays = |version: &Id| !self.is_shadow && version.ledger == ledger;
                self.serving = self.serving.filter(stays);
                self.wanted = self.wanted.filter(stays);
            }
            Target::Unknown => {}
        }
    }
}

/// What the servers of all versions share.
pub(super) struct Context<'a> {
    pub(super) models: &'a Releases,
    pub(super) path: &'a str,
    pub(super) launch: Launch<'a>,
    pub(super) replicas: usize,
    pub(super) allow_local_users: bool,
    pub(super) drain_timeout: Duration,
    pub(super) report: &'a dyn Fn(Event),
}

/// From a version's servers to the supervisor. The backoff and the probes' interval bound their rate.
enum Change {
    Condition,
    Failed { version: u64, reason: String, retry_in: Duration },
}

pub(super) struct Supervisor<'a> {
    context: &'a Context<'a>,
    arms: Vec<Arm>,
    has_served: bool,
    /// Dropping the sender stops the version's servers.
    pools: BTreeMap<Key, (Arc<Pool>, watch::Sender<()>)>,
    keepers: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    changes: mpsc::UnboundedReceiver<Change>,
    sender: mpsc::UnboundedSender<Change>,
}

impl<'a> Supervisor<'a> {
    pub(super) fn new(context: &'a Context<'a>, arms: Vec<Arm>) -> Supervisor<'a> {
        let (sender, changes) = mpsc::unbounded_channel();
        Supervisor {
            context,
            arms,
            has_served: false,
            pools: BTreeMap::new(),
            keepers: FuturesUnordered::new(),
            changes,
            sender,
        }
    }

    pub(super) fn follow(&mut self, targets: &[Target]) {
        self.arms.iter_mut().zip(targets).for_each(|(arm, target)| arm.follow(*target));
    }

    /// Gives the first route to another alias. No version but that alias's answers for it from now on.
    pub(super) fn reroute(&mut self, name: String, wanted: Option<Id>) {
        let serving = self.arms[0].serving.filter(|serving| Some(*serving) == wanted);
        self.arms[0] = Arm { name, is_shadow: false, wanted, serving };
    }

    /// Runs the servers until one changes. Fails if all starts have failed, and no route has been served. Cancel safe.
    pub(super) async fn next_change(&mut self) -> Result<()> {
        let change = tokio::select! {
            change = self.changes.recv() => change,
            Some(()) = self.keepers.next() => None,
        };
        let Some(Change::Failed { version, reason, retry_in }) = change else { return Ok(()) };

        let has_failed = |arm: &Arm| {
            let is_hopeless =
                |pool: &Pool| pool.untried.load(Ordering::Relaxed) == 0 && pool.count(Condition::Failing) == 0;
            arm.wanted.and_then(|wanted| self.pools.get(&arm.key(wanted))).is_some_and(|(pool, _)| is_hopeless(pool))
        };
        if !self.has_served && self.arms.iter().filter(|arm| !arm.is_shadow).all(has_failed) {
            return Err(Error::Program(format!(
                "{}@{version} {}",
                self.context.path,
                reason.trim_start_matches("it ")
            )));
        }

        self.context.launch.proxy.metrics.failures.get_or_create(&of(version)).inc();
        (self.context.report)(Event::Failed { version, reason, retry_in_s: retry_in.as_secs() });
        Ok(())
    }

    /// Moves the arms, and starts and stops versions.
    pub(super) fn reconcile(&mut self) {
        self.route();

        let keys = |arm: &Arm| [arm.wanted, arm.serving].map(|version| Some(arm.key(version?)));
        let needed: Vec<Key> = self.arms.iter().flat_map(keys).flatten().collect();

        let metrics = &self.context.launch.proxy.metrics;
        for (key, (pool, _)) in self.pools.iter().filter(|(key, _)| !key.is_shadow) {
            let is_routed = self.arms.iter().any(|arm| !arm.is_shadow && arm.serving == Some(key.version));
            let healthy = if is_routed { pool.count(Condition::Healthy) } else { 0 };
            metrics.serving.get_or_create(&of(key.version.number)).set(healthy.min(1) as i64);
            metrics.replicas.get_or_create(&of(key.version.number)).set(healthy as i64);
        }

        self.pools.retain(|key, _| needed.contains(key));
        for key in needed {
            self.pools.entry(key).or_insert_with(|| {
                let pool = Arc::new(Pool::new(key.version, self.context.replicas));
                let (running, stop) = watch::channel(());
                let keeper =
                    Keeper { context: self.context, key, pool: pool.clone(), stop, changes: self.sender.clone() };
                self.keepers.push(keeper.run().boxed_local());
                (pool, running)
            });
        }
    }

    /// Stops all servers.
    pub(super) async fn stop(mut self) {
        self.pools.clear();
        while self.keepers.next().await.is_some() {}
    }

    fn route(&mut self) {
        for (index, arm) in self.arms.iter_mut().enumerate() {
            let is_shadow = arm.is_shadow;
            let available = |version: Id| {
                let (pool, _) = self.pools.get(&Key { version, is_shadow })?;
                (pool.count(Condition::Silent) > 0).then_some(pool)
            };

            // A version that serves keeps its traffic until the next one has all the replicas that will start.
            let previous = arm.serving;
            let is_complete = |pool: &Arc<Pool>| pool.untried.load(Ordering::Relaxed) == 0;
            if arm
                .wanted
                .and_then(available)
                .is_some_and(|pool| is_complete(pool) || previous.and_then(available).is_none())
            {
                arm.serving = arm.wanted;
                self.has_served |= !is_shadow;
            }
            self.context.launch.proxy.set_pool(index, arm.serving.and_then(available).cloned());

            if let Some(version) = arm.serving.filter(|_| previous != arm.serving) {
                let previous = previous.map(|previous| previous.number);
                (self.context.report)(Event::Serving { route: arm.name.clone(), version: version.number, previous });
            }
        }
    }
}

/// Fetches one version, and keeps its replicas running.
struct Keeper<'a> {
    context: &'a Context<'a>,
    key: Key,
    pool: Arc<Pool>,
    stop: watch::Receiver<()>,
    changes: mpsc::UnboundedSender<Change>,
}

impl Keeper<'_> {
    async fn run(self) {
        loop {
            let mut version = VersionWatch::new(self.context.models.fs(), self.context.path, self.key.version);
            let Some(model) = self.until_stopped(self.fetch(&mut version)).await else { return };

            // A withdrawal drops the servers, which kills them without a drain, and then the copy.
            let error = tokio::select! {
                () = Box::pin(self.keep_replicas(&model)) => return,
                error = Box::pin(self.until_withdrawn(&mut version, &model)) => error,
            };

            self.pool.clear();
            self.tell(Change::Condition);
            let route = self.key.version.number.to_string();
            (self.context.report)(Event::Unresolved { route, reason: error.to_string() });

            // An erasure is final. Any other version starts again if it returns to its path.
            if version.missed_policy.is_none() {
                return;
            }
        }
    }

    /// While the cluster does not answer, the version keeps the policies that it had.
    async fn until_withdrawn(&self, version: &mut VersionWatch<'_>, model: &Model) -> Error {
        loop {
            sleep(POLICY_INTERVAL).await;
            if let Err(error) = self.apply_policies(version, model).await {
                tracing::debug!(%error, "failed to check the policies of a version");
            }
            if let Some(error) = missed_policy(version) {
                return error;
            }
            if matches!(version.is_erased(&model.digest).await, Ok(true)) {
                return erased(version);
            }
        }
    }

    async fn apply_policies(&self, version: &mut VersionWatch<'_>, model: &Model) -> Result<()> {
        version.refresh().await?;
        self.context.launch.proxy.policies.note(version);
        if let Some(why) = self.obstacle_to_keys(version)
            && !self.pool.needs_key()
        {
            tracing::warn!("{why}");
        }

        self.pool.strict.write().clone_from(&version.governing.strict);
        *self.pool.audited.write() = version.audit_target();
        if version.is_governed() { model.make_private() } else { Ok(()) }
    }

    /// Why no caller can be admitted to the version.
    fn obstacle_to_keys(&self, version: &VersionWatch<'_>) -> Option<String> {
        let policy = version.governing.strict.first().filter(|_| !self.key.is_shadow)?;
        let why = self.context.launch.proxy.keys.obstacle?;
        Some(format!("under the strict policy {policy} callers need a key, but {why}"))
    }

    async fn fetch_once(&self, version: &mut VersionWatch<'_>) -> Result<Model> {
        let Context { models, path, launch, .. } = self.context;
        version.refresh().await?;
        if let Some(why) = self.obstacle_to_keys(version) {
            return Err(Error::Denied(why));
        }
        if !version.governing.strict.is_empty() && !self.key.is_shadow && !launch.proxy.keys.are_accepted {
            return Err(Error::Denied(PLAINTEXT.into()));
        }

        let model = Model::fetch(models, path, self.key.version.number, version.is_governed()).await?;
        Box::pin(version.load_origin()).await?;
        self.apply_policies(version, &model).await?;
        if let Some(error) = missed_policy(version) {
            return Err(error);
        }
        if version.is_erased(&model.digest).await? { Err(erased(version)) } else { Ok(model) }
    }

    async fn fetch(&self, version: &mut VersionWatch<'_>) -> Model {
        let mut backoff = Backoff::default();
        loop {
            self.announce_start();
            match Box::pin(self.fetch_once(version)).await {
                Ok(model) => return model,
                Err(error) => {
                    self.pool.untried.store(0, Ordering::Relaxed);
                    sleep_until(self.failed(format!("it did not start: {error}"), backoff.next(Duration::ZERO))).await;
                }
            }
        }
    }

    /// Starts over when a policy changes the transport. The servers on ports are then killed without a drain.
    async fn keep_replicas(&self, model: &Model) {
        loop {
            let transport = self.transport();
            let changed = async {
                while self.transport() == transport {
                    sleep(POLICY_INTERVAL).await;
                }
            };

            self.pool.untried.store(self.context.replicas, Ordering::Relaxed);
            tokio::select! {
                _ = join_all((0..self.context.replicas).map(|nth| self.keep_replica(model, transport, nth))) => return,
                () = changed, if transport != Some(Transport::Socket) => {}
            }

            self.pool.clear();
            self.tell(Change::Condition);
            self.announce_start();
        }
    }

    fn transport(&self) -> Option<Transport> {
        Transport::choose(self.context.launch.words, self.pool.needs_key() && !self.context.allow_local_users)
    }

    async fn start(&self, model: &Model, transport: Option<Transport>, nth: usize) -> Result<Server> {
        let transport = transport.ok_or_else(|| Error::Denied(OPEN_PORT.into()))?;
        self.context.launch.start(model, transport, nth, self.key.is_shadow).await
    }

    /// Returns once the version is stopped.
    async fn keep_replica(&self, model: &Model, transport: Option<Transport>, nth: usize) -> Option<()> {
        let Context { launch, drain_timeout, .. } = self.context;
        let mut backoff = Backoff::default();
        let mut started = self.until_stopped(self.start(model, transport, nth)).await?;
        self.pool.untried.fetch_sub(1, Ordering::Relaxed);

        loop {
            let retry_at = match started {
                Err(error) => self.failed(format!("it did not start: {error}"), backoff.next(Duration::ZERO)),
                Ok(mut server) => {
                    let ready_at = Instant::now();
                    self.pool.add(server.replica.clone());
                    self.tell(Change::Condition);

                    let reason = self.until_stopped(launch.watch(&mut server, || self.tell(Change::Condition))).await;
                    self.pool.remove(&server.replica);
                    let retry_at = reason.map(|reason| self.failed(reason, backoff.next(ready_at.elapsed())));
                    server
                        .drain(if retry_at.is_some() || self.key.is_shadow { SHORT_DRAIN } else { *drain_timeout })
                        .await;
                    retry_at?
                }
            };

            self.until_stopped(sleep_until(retry_at)).await?;
            self.announce_start();
            started = self.until_stopped(self.start(model, transport, nth)).await?;
        }
    }

    async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut stop = self.stop.clone();
        tokio::select! {
            biased;
            _ = stop.changed() => None,
            result = work => Some(result),
        }
    }

    fn announce_start(&self) {
        (self.context.report)(Event::Starting { version: self.key.version.number });
    }

    /// Returns the time of the next attempt.
    fn failed(&self, reason: String, retry_in: Duration) -> Instant {
        self.tell(Change::Failed { version: self.key.version.number, reason, retry_in });
        Instant::now() + retry_in
    }

    fn tell(&self, change: Change) {
        // Fails only once the supervisor is gone.
        let _ = self.changes.send(change);
    }
}

fn erased(version: &VersionWatch<'_>) -> Error {
    Error::NotFound(format!("{} has been erased", version.name()))
}

fn missed_policy(version: &VersionWatch<'_>) -> Option<Error> {
    let policy = version.missed_policy.as_ref()?;
    Some(Error::Denied(format!(
        "{} is retired or out of reach, and strict policy {policy} may now govern its inputs: point the route at a \
         published version",
        version.name()
    )))
}
