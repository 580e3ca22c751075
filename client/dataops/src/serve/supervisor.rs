//! Keeps a server running for the version of each route.
//!
//! Invariant: an arm moves only to a server that is ready, and a server is stopped only once no arm leads to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, Aborted, LocalBoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::task::JoinSet;
use tokio::time::Instant;
use weft_client::Timestamp;

use super::metrics::of;
use super::proxy::Proxy;
use super::server::{Model, Server};
use super::{DRAIN_TIMEOUT, Event, ServeOptions};
use crate::error::{Error, Result};
use crate::release::{Ledger, Ref, Releases};

const FIRST_RETRY: Duration = Duration::from_secs(1);
const LONGEST_RETRY: Duration = Duration::from_secs(300);

/// A version. Its number alone would also be that of another, once the path is deleted and published again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id {
    number: u64,
    created: Timestamp,
}

impl Id {
    pub(super) async fn of(ledger: &Ledger, at: &Ref) -> Result<Id> {
        let number = ledger.resolve(at).await?;
        Ok(Id { number, created: ledger.version_dir(number).await?.btime })
    }
}

/// The life cycle of one version's server.
enum State {
    Starting(AbortHandle),
    Running(Server),
    Waiting(Instant),
}

struct Version {
    state: State,
    /// Kept for a restart.
    model: Option<Arc<Model>>,
    /// Exponential backoff.
    retry_after: Duration,
}

/// One route.
struct Arm {
    at: Ref,
    /// The version that the alias points to.
    wanted: Id,
    /// The last version that was ready for it. Its server may be restarting.
    serving: Option<Id>,
}

type Start<'a> = LocalBoxFuture<'a, (Id, Result<Result<Server>, Aborted>)>;

pub(super) struct Supervisor<'a> {
    models: &'a Releases,
    path: &'a str,
    options: &'a ServeOptions,
    proxy: &'a Proxy,
    report: &'a dyn Fn(Event),
    arms: Vec<Arm>,
    versions: BTreeMap<Id, Version>,
    starts: FuturesUnordered<Start<'a>>,
    drains: JoinSet<()>,
}

impl<'a> Supervisor<'a> {
    pub(super) fn new(
        (models, path): (&'a Releases, &'a str),
        routes: impl Iterator<Item = (Ref, Id)>,
        options: &'a ServeOptions,
        proxy: &'a Proxy,
        report: &'a dyn Fn(Event),
    ) -> Supervisor<'a> {
        let arms = routes.map(|(at, wanted)| Arm { at, wanted, serving: None }).collect();
        let (versions, starts, drains) = Default::default();
        Supervisor { models, path, options, proxy, report, arms, versions, starts, drains }
    }

    /// Records the versions of the routes. A route without one keeps its last.
    pub(super) fn want(&mut self, versions: &[Option<Id>]) {
        for (arm, version) in self.arms.iter_mut().zip(versions) {
            arm.wanted = version.unwrap_or(arm.wanted);
        }
    }

    /// Waits until a start ends. Fails if it was the last, and no version has ever been ready. Cancel safe.
    pub(super) async fn next_start(&mut self) -> Result<()> {
        let Some((version, started)) = self.starts.next().await else { return std::future::pending().await };
        match (started, self.versions.get_mut(&version)) {
            (Ok(Ok(server)), Some(known)) => {
                (known.model, known.retry_after) = (Some(server.model.clone()), FIRST_RETRY);
                known.state = State::Running(server);
            }
            (Ok(Err(error)), _) => {
                let never_ready = self.arms.iter().all(|arm| arm.serving.is_none());
                if never_ready && self.starts.is_empty() {
                    return Err(Error::Program(format!("{}@{} did not start: {error}", self.path, version.number)));
                }
                self.failed(version, format!("it did not start: {error}"));
            }
            (Ok(Ok(_)), None) | (Err(Aborted), _) => {}
        }
        Ok(())
    }

    /// Moves the arms, and starts and stops servers.
    pub(super) fn reconcile(&mut self) {
        let exited = self.versions.iter_mut().filter_map(|(version, known)| match &mut known.state {
            State::Running(server) => Some((*version, server.exited()?)),
            State::Starting(_) | State::Waiting(_) => None,
        });
        for (version, status) in exited.collect::<Vec<_>>() {
            self.failed(version, format!("its server exited ({status})"));
        }
        self.route();
        let needed: Vec<Id> = self.arms.iter().flat_map(|arm| arm.serving.into_iter().chain([arm.wanted])).collect();
        for (version, known) in self.versions.extract_if(.., |version, _| !needed.contains(version)) {
            self.proxy.metrics.serving.get_or_create(&of(version.number)).set(0);
            match known.state {
                State::Starting(start) => start.abort(),
                State::Running(server) => drop(self.drains.spawn(server.drain(DRAIN_TIMEOUT))),
                State::Waiting(_) => {}
            }
        }
        needed.into_iter().for_each(|version| self.start_if_due(version));
        while self.drains.try_join_next().is_some() {}
    }

    /// Stops all servers.
    pub(super) async fn stop(mut self) {
        self.arms.clear();
        self.proxy.arms.write().clear();
        self.reconcile();
        self.drains.join_all().await;
    }

    fn route(&mut self) {
        let endpoint = |version: Id| match &self.versions.get(&version)?.state {
            State::Running(server) => Some(server.endpoint.clone()),
            State::Starting(_) | State::Waiting(_) => None,
        };
        for (index, arm) in self.arms.iter_mut().enumerate() {
            let previous = arm.serving;
            arm.serving = endpoint(arm.wanted).map(|_| arm.wanted).or(previous);
            let ready = arm.serving.and_then(endpoint);
            self.proxy.arms.write()[index].1 = ready.clone();
            if let Some(version) = arm.serving {
                self.proxy.metrics.serving.get_or_create(&of(version.number)).set(ready.is_some().into());
                if previous != arm.serving {
                    let previous = previous.map(|previous| previous.number);
                    (self.report)(Event::Serving { route: arm.at.to_string(), version: version.number, previous });
                }
            }
        }
    }

    fn start_if_due(&mut self, version: Id) {
        let new = Version { state: State::Waiting(Instant::now()), model: None, retry_after: FIRST_RETRY };
        let known = self.versions.entry(version).or_insert(new);
        if !matches!(known.state, State::Waiting(until) if until <= Instant::now()) {
            return;
        }
        let (models, path, options, proxy) = (self.models, self.path, self.options, self.proxy);
        let model = known.model.clone();
        let (start, handle) = abortable(async move {
            let model = match model {
                Some(model) => model,
                None => Arc::new(Model::fetch(models, path, version.number).await?),
            };
            Server::start(model, options, proxy).await
        });
        self.starts.push(start.map(move |started| (version, started)).boxed_local());
        known.state = State::Starting(handle);
        (self.report)(Event::Starting { version: version.number });
    }

    fn failed(&mut self, version: Id, reason: String) {
        let Some(known) = self.versions.get_mut(&version) else { return };
        let retry_in_s = known.retry_after.as_secs();
        known.state = State::Waiting(Instant::now() + known.retry_after);
        known.retry_after = (known.retry_after * 4).min(LONGEST_RETRY);
        self.proxy.metrics.failures.get_or_create(&of(version.number)).inc();
        (self.report)(Event::Failed { version: version.number, reason, retry_in_s });
    }
}
