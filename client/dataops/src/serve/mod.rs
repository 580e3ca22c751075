//! An HTTP endpoint for a model's aliases. It runs a model server for each version, and moves the traffic when an
//! alias moves. `docs/guide/serving.md` describes the behaviour.

mod body;
mod headers;
mod health;
mod keys;
mod log;
mod metrics;
mod model;
mod policies;
mod pool;
mod processes;
mod proxy;
mod resolver;
mod route;
mod server;
mod supervisor;
mod transport;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use http::uri::PathAndQuery;
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use weft_client::ConnectOptions;
use weft_listener::{Limits, Listener, Network};

use self::keys::Keys;
use self::log::Log;
pub use self::log::LogSink;
use self::policies::VersionWatch;
use self::proxy::{Front, Proxy};
use self::resolver::Resolver;
pub use self::route::Routes;
use self::route::Selector;
use self::server::Launch;
use self::supervisor::{Arm, Context, Id, Supervisor, Target};
#[doc(hidden)]
#[allow(deprecated)]
pub use crate::deprecated::serve;
use crate::error::{Error, Result, optional};
use crate::release::{Ledger, Ref, Releases};

/// How often the aliases are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the requests in flight may delay the stop of a server, unless they may take longer anyway.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the last records of the log may delay the end.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
const CHAMPION: &str = "champion";
/// The most servers of one version.
pub const MAX_REPLICAS: usize = 64;

/// How to serve a model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServeOptions {
    /// `None` serves `champion` if that alias exists at the start or once it is protected, and otherwise `latest`.
    pub routes: Option<Routes>,
    /// The path that answers with 2xx while a server is ready. `None` asks for `/ping`, and accepts that it is unknown.
    pub ready: Option<String>,
    /// The server's command line, with `{dir}`, `{replica}`, and `{port}` or `{socket}`. Empty for MLflow's.
    pub command: Vec<String>,
    /// How long a server may take to become ready.
    pub start_timeout: Duration,
}

/// What [`ServeOptions`] leaves open.
#[non_exhaustive]
pub struct ServeSettings {
    /// The servers of each version. Default: 1.
    pub replicas: usize,
    /// How long a server may take to begin its answer, and to send each further piece. Default: 60 s.
    pub request_timeout: Duration,
    /// `None` serves plain HTTP.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// If set, a caller needs an access key and the right to read the model. Callers are connected with these options.
    /// A version under a strict policy needs a key in any case.
    pub require_key: Option<ConnectOptions>,
    /// Serves such a version without TLS although the port is not on loopback.
    pub allow_plaintext: bool,
    /// The reverse proxies that may name a request's client.
    pub trusted_proxies: &'static [Network],
    /// Lets the servers of such a version listen on loopback ports, where local users need no key.
    pub allow_local_users: bool,
    /// A version that gets a copy of each request. Its answers are discarded.
    pub shadow: Option<Ref>,
    /// Gets a record of each request and answer, also of the shadow's.
    pub log: Option<Box<dyn LogSink>>,
}

impl Default for ServeSettings {
    fn default() -> ServeSettings {
        let request_timeout = Duration::from_secs(60);
        ServeSettings {
            replicas: 1,
            request_timeout,
            tls: None,
            require_key: None,
            allow_plaintext: false,
            trusted_proxies: &[],
            allow_local_users: false,
            shadow: None,
            log: None,
        }
    }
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
    /// A version did not start, or one of its servers exited or hung.
    Failed { version: u64, reason: String, retry_in_s: u64 },
    /// A route cannot be resolved. It keeps its version, unless the path now holds another model or that version
    /// is erased or may lack a strict policy.
    Unresolved { route: String, reason: String },
}

/// Serves the model at `path` until `stop` completes, then drains. Fails if no version starts at first.
///
/// Run it on a thread that lives as long as the process: the servers are signalled when that thread ends.
pub async fn serve_model(
    models: &Releases,
    path: &str,
    listener: TcpListener,
    options: &ServeOptions,
    report: &dyn Fn(Event),
    stop: impl Future<Output = ()>,
) -> Result<()> {
    serve_with(models, path, listener, options, ServeSettings::default(), report, stop).await
}

/// As [`serve_model`], with further settings.
pub async fn serve_with(
    models: &Releases,
    path: &str,
    listener: TcpListener,
    options: &ServeOptions,
    settings: ServeSettings,
    report: &dyn Fn(Event),
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let ready = options.ready.as_deref().map(probe_path).transpose()?;
    if !(1..=MAX_REPLICAS).contains(&settings.replicas) {
        return Err(Error::Invalid(format!("a version has 1 to {MAX_REPLICAS} replicas")));
    }
    let address = listener.local_addr().map_err(|error| Error::Program(format!("cannot listen: {error}")))?;

    model::sweep().await?;
    let ledger = models.ledger(path).await?;
    let Routes(routes) = match &options.routes {
        Some(routes) => routes.clone(),
        None => default_route(models, &ledger).await?,
    };

    let shadow = settings.shadow.clone().map(Selector::Ref);
    let mut refs: Vec<Selector> = routes.iter().map(|(at, _)| at.clone()).chain(shadow).collect();
    let mut arms = Vec::new();
    for (nth, at) in refs.iter().enumerate() {
        let is_shadow = nth == routes.len();
        let name = if is_shadow { format!("shadow {at}") } else { at.to_string() };
        let found = Resolver::default().resolve(models, &ledger, at).await;
        let awaits_approval = options.routes.is_none() && !is_shadow && *at == Selector::Ref(champion());
        let wanted = if awaits_approval { optional(found)? } else { Some(found?) };
        arms.push(Arm { name, is_shadow, wanted, serving: None });
    }

    let keys = Keys::new(models.fs().clone(), &settings, address.ip().is_loopback(), &ledger.path);
    if let Some(why) = keys.obstacle.filter(|_| keys.are_required) {
        return Err(Error::Denied(why.into()));
    }

    let mut proxy = Proxy::new(routes.iter().map(|(_, weight)| *weight), &settings, keys);
    for id in arms.iter().filter_map(|arm| arm.wanted) {
        let mut version = VersionWatch::new(models.fs(), &ledger.path, id);
        Box::pin(version.refresh()).await?;
        proxy.policies.note(&version);
    }

    let mut logging = JoinSet::new();
    if let Some(mut sink) = settings.log {
        let inherited = proxy.policies.inherited.borrow().clone();
        if !inherited.is_empty() {
            let refused = |why| Error::Denied(format!("the log cannot inherit the model's strict policy: {why}"));
            sink.inherit(&inherited).await.map_err(refused)?;
        }

        let (log, writer) = Log::new(sink, &ledger.path, &proxy.metrics, &proxy.policies);
        proxy.log = Some(log);
        logging.spawn(writer);
    }
    let proxy = Arc::new(proxy);

    let mut limits = Limits::default();
    limits.trusted_proxies = settings.trusted_proxies;
    limits.drain = DRAIN_TIMEOUT.max(settings.request_timeout);
    let (accepting, stopped) = oneshot::channel::<()>();
    let listener = Listener::new("model", listener, settings.tls, limits);
    let listening = tokio::spawn(listener.serve_http(Arc::new(Front(proxy.clone())), async { _ = stopped.await }));
    report(Event::Listening { address });

    let words = &options.command;
    let launch =
        Launch { words, ready, start_timeout: options.start_timeout, proxy: &proxy, started: Vec::new().into() };
    let context = Context {
        models,
        path: &ledger.path,
        launch,
        replicas: settings.replicas,
        allow_local_users: settings.allow_local_users,
        drain_timeout: limits.drain,
        report,
    };
    let mut supervisor = Supervisor::new(&context, arms);
    let mut stop = std::pin::pin!(stop);
    let mut result = loop {
        let is_champion = refs[0] == Selector::Ref(champion());
        let is_fallback = options.routes.is_none() && !is_champion && models.fs().client().is_authenticated();
        let approved = tokio::select! {
            result = supervise(&mut supervisor, models, path, &refs, report, stop.as_mut()) => break result,
            approved = Box::pin(until_protected(models, path)), if is_fallback => approved,
        };
        refs[0] = Selector::Ref(champion());
        supervisor.reroute(CHAMPION.into(), approved);
    };

    // A server that hangs during the drain is still replaced.
    drop(accepting);
    let drained = async { _ = listening.await };
    if result.is_ok() {
        result = supervise(&mut supervisor, models, path, &[], report, drained).await;
    } else {
        drained.await;
    }
    supervisor.stop().await;

    proxy.keys.identities.close().await;
    drop(proxy);
    if timeout(FLUSH_TIMEOUT, logging.join_next()).await.is_err() {
        tracing::warn!("the last records of requests were dropped");
    }
    result
}

/// Follows the aliases, and keeps the servers running.
async fn supervise(
    supervisor: &mut Supervisor<'_>,
    models: &Releases,
    path: &str,
    refs: &[Selector],
    report: &dyn Fn(Event),
    stop: impl Future<Output = ()>,
) -> Result<()> {
    // A stream of its own, so that servers are supervised while the cluster does not reply.
    let start = (Resolver::default(), vec![true; refs.len()]);
    let polls = stream::unfold(start, |(mut resolver, mut resolved)| async move {
        tokio::time::sleep(POLL_INTERVAL).await;
        Some((poll(models, path, refs, &mut resolver, &mut resolved, report).await, (resolver, resolved)))
    });
    let mut polls = std::pin::pin!(polls);
    let mut stop = std::pin::pin!(stop);

    loop {
        supervisor.reconcile();
        tokio::select! {
            () = &mut stop => return Ok(()),
            Some(targets) = polls.next() => supervisor.follow(&targets),
            changed = supervisor.next_change() => changed?,
        }
    }
}

fn probe_path(given: &str) -> Result<PathAndQuery> {
    let path = given.parse().ok().filter(|_| given.starts_with('/'));
    path.ok_or_else(|| Error::Invalid(format!("{given:?} is not the path of a URL, such as /ping")))
}

fn champion() -> Ref {
    Ref::Alias(CHAMPION.into())
}

/// Any publisher moves `latest`, so it must not stand in for an alias that needs approval.
async fn default_route(models: &Releases, ledger: &Ledger) -> Result<Routes> {
    let exists = optional(ledger.resolve(&champion()).await)?.is_some();
    let at = if exists || is_protected(models, &ledger.path).await? { champion() } else { Ref::latest() };
    Ok(Routes(vec![(Selector::Ref(at), 1)]))
}

async fn is_protected(models: &Releases, path: &str) -> Result<bool> {
    Ok(optional(models.protections(path).await)?.is_some_and(|all| all.contains_key(CHAMPION)))
}

/// Returns the champion's version, if that is known. Otherwise the route has none until a poll resolves it: retrying
/// here would keep the unapproved version in service.
async fn until_protected(models: &Releases, path: &str) -> Option<Id> {
    while !matches!(is_protected(models, path).await, Ok(true)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Id::of(&models.ledger(path).await.ok()?, &champion()).await.ok()
}

/// The version of each route. A failure is reported once, until the route has been resolved again.
async fn poll(
    models: &Releases,
    path: &str,
    routes: &[Selector],
    resolver: &mut Resolver,
    resolved: &mut [bool],
    report: &dyn Fn(Event),
) -> Vec<Target> {
    // Opened anew, since the volume at the path may have been replaced.
    let ledger = models.ledger(path).await;
    let mut targets = Vec::new();

    for (at, resolved) in routes.iter().zip(resolved) {
        let (target, failure) = match &ledger {
            Err(error) => (Target::Unknown, Some(error.to_string())),
            Ok(ledger) => match resolver.resolve(models, ledger, at).await {
                Ok(version) => (Target::Version(version), None),
                Err(error @ (Error::NotFound(_) | Error::Denied(_))) => {
                    (Target::Missing(ledger.created), Some(error.to_string()))
                }
                Err(error) => (Target::Unknown, Some(error.to_string())),
            },
        };
        if std::mem::replace(resolved, failure.is_none())
            && let Some(reason) = failure
        {
            report(Event::Unresolved { route: at.to_string(), reason });
        }
        targets.push(target);
    }
    targets
}
