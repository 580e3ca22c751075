//! One model server: its start, its probes and its end.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use http::{Request, StatusCode};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::body::full;
use super::health::{Health, Observation, Probe};
use super::model::Model;
use super::pool::Replica;
use super::processes::Processes;
use super::proxy::Proxy;
use super::transport::{SendError, Socket, Transport};
use crate::env::start_error;
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Between the probes of a server that is in good health, and of one that has failed the last.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const DOUBT_INTERVAL: Duration = Duration::from_millis(500);
/// After this a probe counts as unanswered.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// After this it is sent again. Until then it stays open, so that probes do not fill a busy server's listen backlog.
const PROBE_LIFETIME: Duration = Duration::from_secs(30);
/// A shadow's servers get the processor after those that callers wait for.
const SHADOW_NICENESS: i32 = 10;

/// How to start and probe a server.
pub(super) struct Launch<'a> {
    pub(super) words: &'a [String],
    /// `None` asks for `/ping`, and accepts that it is unknown.
    pub(super) ready: Option<PathAndQuery>,
    pub(super) start_timeout: Duration,
    pub(super) proxy: &'a Proxy,
    /// The servers whose ports are taken, although they may not listen yet.
    pub(super) started: Mutex<Vec<Weak<Replica>>>,
}

/// A running server. Dropping it kills its processes.
pub(super) struct Server {
    pub(super) replica: Arc<Replica>,
    processes: Processes,
}

impl Launch<'_> {
    /// Starts a server, and waits until it is ready.
    pub(super) async fn start(
        &self,
        model: &Model,
        transport: Transport,
        nth: usize,
        is_shadow: bool,
    ) -> Result<Server> {
        let replica = self.new_replica(transport)?;
        let mut command = model.command(self.words, replica.addr.port(), replica.socket.as_ref(), nth)?;
        if is_shadow {
            // SAFETY: the closure only makes system calls, which are async-signal-safe.
            unsafe { command.pre_exec(|| Ok(rustix::process::nice(SHADOW_NICENESS).map(drop)?)) };
        }

        let program = command.as_std().get_program().to_string_lossy().into_owned();
        let mut processes = Processes::spawn(&mut command).map_err(|error| start_error(&program, &error))?;

        let until_ready = async {
            while self.probe(&replica).await != Probe::Passed {
                sleep(POLL_INTERVAL).await;
            }
        };
        let why = tokio::select! {
            () = until_ready => return Ok(Server { replica, processes }),
            status = processes.exited() => format!("exited before it was ready ({status})"),
            () = sleep(self.start_timeout) => {
                format!("did not answer {} within {}", self.path(), humantime::format_duration(self.start_timeout))
            }
        };
        Err(Error::Program(format!("{program} {why}")))
    }

    /// Probes a server until it must be replaced, and returns why. `changed` is called when its condition changes.
    pub(super) async fn watch(&self, server: &mut Server, changed: impl Fn()) -> String {
        let mut health = Health::default();
        let mut open: Option<BoxFuture<'static, Probe>> = None;
        let mut began = Instant::now();

        loop {
            let pause = if health.is_in_doubt() { DOUBT_INTERVAL } else { PROBE_INTERVAL };
            let step = async {
                sleep_until(began + pause).await;
                began = Instant::now();
                timeout(PROBE_TIMEOUT, open.get_or_insert_with(|| self.probe(&server.replica))).await
            };
            let answer = tokio::select! {
                answer = step => answer,
                status = server.processes.exited() => return format!("its server exited ({status})"),
            };

            if answer.is_ok() {
                open = None;
            } else if server.processes.is_stopped().await {
                server.replica.activity.lock().was_stopped = true;
                return "a signal has stopped its server".into();
            }

            let mut activity = server.replica.activity.lock();
            let verdict = health.observe(Observation {
                probe: answer.unwrap_or(Probe::Unanswered),
                began,
                ended: Instant::now(),
                oldest_request: activity.in_flight.values().next().copied(),
                answers: activity.answers,
                timeouts: activity.timeouts,
            });
            match verdict {
                Ok(condition) if std::mem::replace(&mut activity.condition, condition) != condition => changed(),
                Ok(_) => {}
                Err(why) => return why,
            }
        }
    }

    fn path(&self) -> PathAndQuery {
        self.ready.clone().unwrap_or(PathAndQuery::from_static("/ping"))
    }

    fn probe(&self, replica: &Replica) -> BoxFuture<'static, Probe> {
        let unknown = [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED, StatusCode::NOT_IMPLEMENTED];
        let may_be_unknown = self.ready.is_none();
        let mut request = Request::new(full(Bytes::new()));
        *request.uri_mut() = replica.uri(self.path());

        let response = self.proxy.send(replica, request);
        Box::pin(async move {
            match timeout(PROBE_LIFETIME, response).await.map(|it| it.map(|response| response.status())) {
                Ok(Ok(status)) if status.is_success() || may_be_unknown && unknown.contains(&status) => Probe::Passed,
                Ok(Ok(status)) => Probe::Failed(status.to_string()),
                Ok(Err(SendError::Connect(_))) => Probe::Failed("it does not listen".into()),
                Ok(Err(_)) => Probe::Failed("it closes the connection".into()),
                Err(_) => Probe::Unanswered,
            }
        })
    }

    fn new_replica(&self, transport: Transport) -> Result<Arc<Replica>> {
        let mut started = self.started.lock();
        started.retain(|replica| replica.strong_count() > 0);
        let is_taken = |addr: SocketAddr| started.iter().filter_map(Weak::upgrade).any(|replica| replica.addr == addr);

        let addr = loop {
            let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
            match free.map_err(|error| Error::Program(format!("no port is free: {error}")))? {
                addr if is_taken(addr) => {}
                addr => break addr,
            }
        };
        let socket = if transport == Transport::Socket { Some(Socket::new(addr.port())?) } else { None };

        let replica = Arc::new(Replica::new(addr, socket));
        started.push(Arc::downgrade(&replica));
        Ok(replica)
    }
}

impl Server {
    /// Waits for the requests in flight, for at most `limit`, and ends the processes.
    pub(super) async fn drain(self, limit: Duration) {
        let deadline = Instant::now() + limit;
        loop {
            // A stopped server would neither answer nor exit.
            if self.processes.is_stopped().await {
                self.replica.activity.lock().was_stopped = true;
                return self.processes.kill().await;
            }
            if self.replica.activity.lock().in_flight.is_empty() || Instant::now() >= deadline {
                return self.processes.terminate().await;
            }
            sleep(DOUBT_INTERVAL).await;
        }
    }
}
