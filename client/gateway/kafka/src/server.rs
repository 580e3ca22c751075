//! The gateway's life: terms, and their connections.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use weft_client::fs::Fs;
use weft_client::{Connector, Cred};
use weft_listener::{Certificate, Limits, Listener, Status};

use crate::broker::{Broker, TICK};
use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::membership::Member;
use crate::metrics::METRICS;
use crate::place::Place;

/// The memory for large requests that are being read or served.
const REQUEST_BUDGET_BYTES: usize = 128 << 20;
/// For each step of a clean stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Many partitions are read at once, and share one cache.
const READAHEAD_BYTES: u64 = 4 << 20;

/// How to run a gateway.
#[derive(Clone)]
pub struct Options {
    /// The directory of the topics. It is created if it is missing.
    pub streams: String,
    /// The host and port that clients are told to use.
    pub advertise: (String, u16),
    /// `None` serves plain TCP.
    pub tls: Option<Tls>,
    /// How to connect, at the start and after each loss of the session.
    pub connector: Connector,
    /// The user that reads and writes the topics' files.
    pub cred: Cred,
}

/// Further options of a gateway.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Tuning {
    /// Bounds the table of keys with which a partition is compacted. More keys take several passes.
    pub compaction_memory: u64,
    /// Whether metrics, which need no login, name topics and groups also on a cluster with users.
    pub names_in_metrics: bool,
    /// The users for whom it stays connected to the cluster.
    pub users: usize,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            compaction_memory: 128 << 20,
            names_in_metrics: false,
            users: weft_client::Identities::DEFAULT_CAPACITY,
        }
    }
}

/// A server's TLS configuration.
#[derive(Clone)]
pub struct Tls {
    /// With the certificate chain and the key.
    pub config: Arc<rustls::ServerConfig>,
    /// The first certificate of the chain, in DER. `weft stream produce` recognises the gateway by it.
    pub certificate: Vec<u8>,
}

/// A Kafka gateway that has joined the others.
pub struct Gateway {
    options: Options,
    tuning: Tuning,
    term: Term,
    certificate: Option<Certificate>,
}

struct Term {
    broker: Arc<Broker>,
    failed: mpsc::Receiver<Error>,
}

impl Gateway {
    /// Connects to the cluster, and announces the gateway.
    pub async fn start(options: Options) -> Result<Gateway> {
        Gateway::start_with(options, Tuning::default()).await
    }

    /// [`Gateway::start`] with further options.
    pub async fn start_with(options: Options, tuning: Tuning) -> Result<Gateway> {
        Ok(Gateway { term: Term::start(&options, tuning, None).await?, options, tuning, certificate: None })
    }

    /// Announces each renewal of the certificate that [`Options::tls`] was made from.
    #[must_use]
    pub fn following(self, certificate: Option<Certificate>) -> Gateway {
        Gateway { certificate, ..self }
    }

    /// Serves until `stop` completes, and then hands its partitions and groups to the other gateways.
    ///
    /// A gateway that loses its session closes its connections, forgets all that it knew, and joins again.
    pub async fn serve(self, listener: TcpListener, stop: impl Future<Output = ()>) {
        let Gateway { options, tuning, mut term, certificate } = self;
        let mut stop = std::pin::pin!(stop);

        let mut limits = Limits::default();
        limits.drain = DRAIN_TIMEOUT;
        let listener = Listener::new("kafka", listener, options.tls.as_ref().map(|tls| tls.config.clone()), limits);

        loop {
            let Err(error) = term.serve(&listener, &options, certificate.clone(), stop.as_mut()).await else {
                return drop(timeout(2 * DRAIN_TIMEOUT, term.end()).await);
            };

            tracing::warn!(%error, "the Kafka gateway gives up its partitions, and joins again");
            let before = term.broker.place;
            // The next term waits for this one's lock.
            tokio::spawn(term.end());
            term = tokio::select! {
                () = &mut stop => return,
                term = Term::restart(&options, tuning, before) => term,
            };
        }
    }
}

impl Term {
    /// `before` is where the topics were in the last term.
    fn start(options: &Options, tuning: Tuning, before: Option<Place>) -> BoxFuture<'_, Result<Term>> {
        Box::pin(async move {
            let mut connector = options.connector.clone();
            // Leases would make other clients wait for this one, and write-back would acknowledge too early.
            connector.options.read_leases = false;
            connector.options.write_leases = false;
            connector.options.read_near = true;
            connector.options.readahead_bytes = READAHEAD_BYTES;

            let connected = connector.connect().await;
            let client =
                connected.map_err(|error| weft_client::Error::Local { what: "connect", why: error.to_string() })?;

            let own = member(options, options.tls.as_ref().map(|tls| &tls.certificate[..]));
            match Broker::start(Fs::new(client.clone(), options.cred.clone()), options, tuning, &own, before).await {
                Ok((broker, failed)) => Ok(Term { broker: Arc::new(broker), failed }),
                Err(error) => {
                    // A session that is not ended expires.
                    let _ = client.close().await;
                    Err(error)
                }
            }
        })
    }

    async fn restart(options: &Options, tuning: Tuning, before: Option<Place>) -> Term {
        loop {
            match Term::start(options, tuning, before).await {
                Ok(term) => return term,
                Err(error) => tracing::warn!(%error, "the Kafka gateway failed to join"),
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn serve(
        &mut self,
        listener: &Listener,
        options: &Options,
        certificate: Option<Certificate>,
        stop: impl Future<Output = ()>,
    ) -> Result<()> {
        let broker = self.broker.clone();
        let budget = Arc::new(Semaphore::new(REQUEST_BUDGET_BYTES));
        let handler = move |accepted| serve_connection(accepted, broker.clone(), budget.clone());

        let drain = tokio::select! {
            drain = listener.serve(handler, self.broker.clone(), stop) => drain,
            error = announce_renewals(&self.broker, options, certificate) => return Err(error),
            error = self.broker.watch_members() => return Err(error),
            error = self.broker.maintain() => return Err(error),
            Some(error) = self.failed.recv() => return Err(error),
        };
        // Clients repeat what is not answered by then.
        drain.finish().await;
        Ok(())
    }

    fn end(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.broker.resign();
            let released = timeout(DRAIN_TIMEOUT, async { while self.failed.recv().await.is_some() {} }).await;
            let (closed, ()) = tokio::join!(self.broker.topics.fs.client().close(), self.broker.identities.close());
            tracing::debug!(?released, ?closed, "ended a term");
        })
    }
}

#[async_trait::async_trait]
impl Status for Broker {
    async fn health(&self) -> Result<(), String> {
        weft_listener::check_cluster(&self.topics.fs).await
    }

    async fn measure(&self) {
        if let Err(error) = self.measure_lags().await {
            tracing::warn!(%error, "failed to measure the lags of the groups");
        }
    }

    fn registry(&self) -> Option<&Registry> {
        Some(&METRICS.registry)
    }
}

fn member(options: &Options, certificate: Option<&[u8]>) -> Member {
    let (host, port) = options.advertise.clone();
    Member { host, port, certificate: certificate.map(|der| BASE64_STANDARD.encode(der)) }
}

/// Weft's own producers accept only the certificate that a gateway has announced.
async fn announce_renewals(broker: &Broker, options: &Options, certificate: Option<Certificate>) -> Error {
    let Some(mut certificate) = certificate else { return std::future::pending().await };
    loop {
        certificate.renewed().await;
        if let Err(error) = member(options, Some(&certificate.leaf())).update(&broker.gateways, &broker.alive).await {
            return error;
        }
    }
}

fn serve_connection(
    accepted: weft_listener::Connection,
    broker: Arc<Broker>,
    budget: Arc<Semaphore>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let peer = accepted.peer;
        match Connection::new(broker, peer, budget).serve(accepted.stream, accepted.stop).await {
            // The gateway itself has closed it, and the protocol cannot tell the client why.
            Err(error) if matches!(error.kind(), std::io::ErrorKind::InvalidData | std::io::ErrorKind::Other) => {
                tracing::warn!(%peer, %error, "closing a connection")
            }
            Err(error) => tracing::debug!(%peer, %error, "connection failed"),
            Ok(()) => {}
        }
    })
}
