//! The gateway's life: terms, and the accepting of connections.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use weft_client::fs::Fs;
use weft_client::{Connector, Cred};

use crate::broker::{Broker, TICK};
use crate::connection::{self, Connection};
use crate::error::{Error, Result};
use crate::membership::Member;
use crate::place::Place;

/// Further connections wait in the listen backlog.
const MAX_CONNECTIONS: usize = 1024;
/// The memory for large requests that are being read or served.
const REQUEST_BUDGET_BYTES: usize = 96 << 20;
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
    term: Term,
}

struct Term {
    broker: Arc<Broker>,
    failed: mpsc::Receiver<Error>,
}

impl Gateway {
    /// Connects to the cluster, and announces the gateway.
    pub async fn start(options: Options) -> Result<Gateway> {
        Ok(Gateway { term: Term::start(&options, None).await?, options })
    }

    /// Serves until `stop` completes, and then hands its partitions and groups to the other gateways.
    ///
    /// A gateway that loses its session closes its connections, forgets all that it knew, and joins again.
    pub async fn serve(self, listener: TcpListener, stop: impl Future<Output = ()>) {
        let (Gateway { options, mut term }, mut stop) = (self, std::pin::pin!(stop));
        loop {
            let Err(error) = term.serve(&listener, &options, stop.as_mut()).await else {
                return drop(timeout(2 * DRAIN_TIMEOUT, term.end()).await);
            };
            tracing::warn!(%error, "the Kafka gateway gives up its partitions, and joins again");
            let before = term.broker.place;
            // The next term waits for this one's lock.
            tokio::spawn(term.end());
            term = tokio::select! {
                () = &mut stop => return,
                term = Term::restart(&options, before) => term,
            };
        }
    }
}

impl Term {
    /// `before` is where the topics were in the last term.
    fn start(options: &Options, before: Option<Place>) -> BoxFuture<'_, Result<Term>> {
        Box::pin(async move {
            let mut connector = options.connector.clone();
            // Leases would make other clients wait for this one, and write-back would acknowledge too early.
            (connector.options.read_leases, connector.options.write_leases) = (false, false);
            (connector.options.read_near, connector.options.readahead_bytes) = (true, READAHEAD_BYTES);
            let connected = connector.connect().await;
            let client =
                connected.map_err(|error| weft_client::Error::Local { what: "connect", why: error.to_string() })?;
            let certificate = options.tls.as_ref().map(|tls| BASE64_STANDARD.encode(&tls.certificate));
            let own = Member { host: options.advertise.0.clone(), port: options.advertise.1, certificate };
            match Broker::start(Fs::new(client.clone(), options.cred.clone()), options, &own, before).await {
                Ok((broker, failed)) => Ok(Term { broker: Arc::new(broker), failed }),
                Err(error) => {
                    // A session that is not ended expires.
                    let _ = client.close().await;
                    Err(error)
                }
            }
        })
    }

    async fn restart(options: &Options, before: Option<Place>) -> Term {
        loop {
            match Term::start(options, before).await {
                Ok(term) => return term,
                Err(error) => tracing::warn!(%error, "the Kafka gateway failed to join"),
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn serve(&mut self, listener: &TcpListener, options: &Options, stop: impl Future<Output = ()>) -> Result<()> {
        let (mut connections, (stopping, stopped)) = (JoinSet::new(), watch::channel(()));
        let budget = Arc::new(Semaphore::new(REQUEST_BUDGET_BYTES));
        let accept = async {
            loop {
                while connections.try_join_next().is_some() {}
                if connections.len() >= MAX_CONNECTIONS {
                    connections.join_next().await;
                }
                match listener.accept().await {
                    Ok((stream, peer)) => {
                        let connection = Connection::new(self.broker.clone(), peer, budget.clone());
                        connections.spawn(converse(stream, options.tls.clone(), connection, stopped.clone()));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a connection");
                        tokio::time::sleep(TICK / 20).await;
                    }
                }
            }
        };
        tokio::select! {
            () = stop => {}
            error = accept => return Err(error),
            error = self.broker.watch_members() => return Err(error),
            error = self.broker.maintain() => return Err(error),
            Some(error) = self.failed.recv() => return Err(error),
        }
        drop(stopping);
        // Clients repeat what is not answered by then.
        let _ = timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await;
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

fn converse(
    stream: TcpStream,
    tls: Option<Tls>,
    connection: Connection,
    stop: watch::Receiver<()>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let peer = stream.peer_addr().ok();
        let served = async {
            stream.set_nodelay(true)?;
            let Some(tls) = tls else { return connection.serve(stream, stop).await };
            let stream = timeout(connection::LOGIN_TIMEOUT, TlsAcceptor::from(tls.config).accept(stream)).await??;
            connection.serve(stream, stop).await
        };
        match served.await {
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                tracing::warn!(?peer, %error, "closing a connection")
            }
            Err(error) => tracing::debug!(?peer, %error, "connection failed"),
            Ok(()) => {}
        }
    })
}
