//! An HTTP endpoint for a model's aliases. It runs a model server for each version, and moves the traffic when an
//! alias moves. `docs/guide/serving.md` describes the behaviour.

mod metrics;
mod proxy;
mod route;
mod server;
mod supervisor;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::watch;

use self::proxy::Proxy;
pub use self::route::Routes;
use self::supervisor::{Id, Supervisor};
use crate::error::{Error, Result, optional};
use crate::release::{Ledger, Ref, Releases};

/// How often the aliases and the servers' processes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the requests in flight may delay the stop of a server.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How to serve a model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServeOptions {
    /// `None` serves `champion` if that alias exists at the start, and otherwise `latest`.
    pub routes: Option<Routes>,
    /// The path that answers with 2xx once a server is ready. `None` asks for `/ping`, and accepts that it is unknown.
    pub ready: Option<String>,
    /// The server's command line, with `{dir}` and `{port}`. Empty for MLflow's.
    pub command: Vec<String>,
    /// How long a server may take to become ready.
    pub start_timeout: Duration,
}

/// What the endpoint reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// Connections are accepted. They get 503 until a version is ready.
    Listening { address: SocketAddr },
    /// A version is being fetched and started.
    Starting { version: u64 },
    /// A route's traffic goes to a version.
    Serving { route: String, version: u64, previous: Option<u64> },
    /// A version did not start, or its server exited.
    Failed { version: u64, reason: String, retry_in_s: u64 },
    /// A route cannot be resolved, and keeps its version.
    Unresolved { route: String, reason: String },
}

/// Serves the model at `path` until `stop` completes, then drains. Fails if no version starts at first.
///
/// Run it on a thread that lives as long as the process: the servers are signalled when that thread ends.
pub async fn serve(
    (models, path): (&Releases, &str),
    listener: TcpListener,
    options: &ServeOptions,
    report: &dyn Fn(Event),
    stop: impl Future<Output = ()>,
) -> Result<()> {
    if let Some(ready) = &options.ready
        && !(ready.starts_with('/') && ready.parse::<http::uri::PathAndQuery>().is_ok())
    {
        return Err(Error::Invalid(format!("{ready:?} is not the path of a URL, such as /ping")));
    }
    let ledger = models.ledger(path).await?;
    let Routes(routes) = match &options.routes {
        Some(routes) => routes.clone(),
        None => default_route(&ledger).await?,
    };
    let mut first = Vec::new();
    for (at, _) in &routes {
        first.push((at.clone(), Id::of(&ledger, at).await?));
    }
    let address = listener.local_addr().map_err(|error| Error::Program(format!("cannot listen: {error}")))?;
    let (proxy, (stop_proxy, stopped)) = (Arc::new(Proxy::new(routes.iter().map(|route| route.1))), watch::channel(()));
    let mut accepting = tokio::spawn(proxy.clone().run(listener, stopped));
    report(Event::Listening { address });

    let mut supervisor = Supervisor::new((models, &ledger.path), first.into_iter(), options, &proxy, report);
    // A stream of its own, so that servers are supervised while the cluster does not reply.
    let polls = stream::unfold(vec![true; routes.len()], async |mut resolved| {
        tokio::time::sleep(POLL_INTERVAL).await;
        Some((poll((models, path), &routes, &mut resolved, report).await, resolved))
    });
    let (mut polls, mut stop) = (std::pin::pin!(polls), std::pin::pin!(stop));
    let result = loop {
        supervisor.reconcile();
        tokio::select! {
            () = &mut stop => break Ok(()),
            Some(versions) = polls.next() => supervisor.want(&versions),
            started = supervisor.next_start() => if started.is_err() {
                break started;
            },
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    };
    drop(stop_proxy);
    if tokio::time::timeout(DRAIN_TIMEOUT, &mut accepting).await.is_err() {
        accepting.abort();
    }
    supervisor.stop().await;
    result
}

async fn default_route(ledger: &Ledger) -> Result<Routes> {
    let champion = Ref::Alias("champion".into());
    let exists = optional(ledger.resolve(&champion).await)?.is_some();
    Ok(Routes(vec![(if exists { champion } else { Ref::latest() }, 1)]))
}

/// The version of each route. A failure is reported once, until the route has been resolved again.
async fn poll(
    (models, path): (&Releases, &str),
    routes: &[(Ref, u32)],
    resolved: &mut [bool],
    report: &dyn Fn(Event),
) -> Vec<Option<Id>> {
    // Opened anew, since the volume at the path may have been replaced.
    let (ledger, mut versions) = (models.ledger(path).await, Vec::new());
    for ((at, _), resolved) in routes.iter().zip(resolved) {
        let version = match &ledger {
            Ok(ledger) => Id::of(ledger, at).await.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let (true, Err(error)) = (std::mem::replace(resolved, version.is_ok()), &version) {
            report(Event::Unresolved { route: at.to_string(), reason: error.clone() });
        }
        versions.push(version.ok());
    }
    versions
}
