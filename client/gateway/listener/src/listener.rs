//! Accepting connections, and draining them.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::http::{self, OnlyStatus, Service, Status};
use crate::metrics::Metrics;
use crate::proxies::Network;
use crate::socket::Socket;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a peer may leave sent data unread or unacknowledged.
const STALL_TIMEOUT_MS: u32 = 60_000;
/// How long the port of another protocol waits for a first byte that may be HTTP's.
const SNIFF_TIMEOUT: Duration = Duration::from_secs(2);
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// The limits of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Further connections wait in the listen backlog. Default: 1,024.
    pub connections: usize,
    /// How long an HTTP connection may take to send the headers of its next request. Default: 75 s, which is longer
    /// than load balancers keep an idle connection.
    pub idle: Duration,
    /// How long requests in flight may delay a stop. Default: 30 s.
    pub drain: Duration,
    /// The peers that may name an HTTP request's client in `X-Forwarded-For`. Default: none.
    pub trusted_proxies: &'static [Network],
    /// The users for whom a gateway stays connected to the cluster. Default: 1,024.
    pub users: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: 1024,
            idle: Duration::from_secs(75),
            drain: Duration::from_secs(30),
            trusted_proxies: &[],
            users: 1024,
        }
    }
}

/// A bound port.
pub struct Listener {
    tcp: TcpListener,
    tls: Option<TlsAcceptor>,
    limits: Limits,
    metrics: Metrics,
}

/// The bytes of a connection, after TLS.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// An accepted connection.
#[non_exhaustive]
pub struct Connection {
    /// Its bytes.
    pub stream: Box<dyn Stream>,
    /// Where it comes from.
    pub peer: SocketAddr,
    /// Changes when the connection should finish its requests and end.
    pub stop: watch::Receiver<()>,
}

/// A [`Connection`] that still has access to its socket.
pub(crate) struct Accepted {
    pub(crate) socket: Box<dyn Socket>,
    pub(crate) peer: SocketAddr,
    pub(crate) stop: watch::Receiver<()>,
}

/// The connections of a listener that has stopped accepting. Dropping it closes them.
#[must_use]
pub struct Drain {
    connections: JoinSet<()>,
    limit: Duration,
}

type Handler<C> = Arc<dyn Fn(C) -> BoxFuture<'static, ()> + Send + Sync>;

impl Listener {
    /// `protocol` labels its metrics.
    pub fn new(
        protocol: &'static str,
        tcp: TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        limits: Limits,
    ) -> Listener {
        Listener { tcp, tls: tls.map(TlsAcceptor::from), limits, metrics: Metrics::of(protocol) }
    }

    /// Serves HTTP/1 until `stop` completes, closes the port, and drains.
    pub async fn serve_http(self, service: Arc<dyn Service>, stop: impl Future<Output = ()>) {
        let limits = self.limits;
        let drain = self.accept(Arc::new(move |accepted| http::serve(accepted, service.clone(), limits)), stop).await;

        drop(self);
        drain.finish().await;
    }

    /// Passes connections to `handler` until `stop` completes. Dropping the future closes them.
    ///
    /// A connection that begins with `G` is HTTP, and asks `status`. No request of the protocol may begin so.
    pub async fn serve(
        &self,
        handler: impl Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync + 'static,
        status: Arc<dyn Status>,
        stop: impl Future<Output = ()>,
    ) -> Drain {
        let handler: Handler<Connection> = Arc::new(handler);
        let status: Arc<dyn Service> = Arc::new(OnlyStatus(status));
        self.accept(Arc::new(move |accepted| sniff(accepted, handler.clone(), status.clone())), stop).await
    }

    async fn accept(&self, handler: Handler<Accepted>, stop: impl Future<Output = ()>) -> Drain {
        let mut connections = JoinSet::new();
        // Dropping the sender tells the connections to finish.
        let (_stopping, stopped) = watch::channel(());
        let mut stop = std::pin::pin!(stop);

        loop {
            let accepted = tokio::select! {
                () = &mut stop => break,
                Some(_) = connections.join_next() => continue,
                accepted = self.tcp.accept(), if connections.len() < self.limits.connections => accepted,
            };
            match accepted {
                Ok((tcp, peer)) => drop(connections.spawn(self.open(tcp, peer, handler.clone(), stopped.clone()))),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    sleep(ACCEPT_RETRY).await;
                }
            }
        }
        Drain { connections, limit: self.limits.drain }
    }

    fn open(
        &self,
        tcp: TcpStream,
        peer: SocketAddr,
        handler: Handler<Accepted>,
        mut stop: watch::Receiver<()>,
    ) -> BoxFuture<'static, ()> {
        let tls = self.tls.clone();
        let open = self.metrics.open();

        Box::pin(async move {
            let socket = tokio::select! {
                socket = handshake(tcp, tls) => socket,
                _ = stop.changed() => return,
            };
            match socket {
                Ok(socket) => handler(Accepted { socket, peer, stop }).await,
                Err(error) => {
                    open.handshake_failed();
                    tracing::debug!(%peer, %error, "handshake failed");
                }
            }
        })
    }
}

impl Drain {
    /// Waits until the connections have ended, or the limit has passed.
    pub async fn finish(mut self) {
        let all_ended = async { while self.connections.join_next().await.is_some() {} };
        if timeout(self.limit, all_ended).await.is_err() {
            tracing::warn!(connections = self.connections.len(), "stopping with requests in flight");
        }
    }
}

async fn handshake(tcp: TcpStream, tls: Option<TlsAcceptor>) -> io::Result<Box<dyn Socket>> {
    tcp.set_nodelay(true)?;
    rustix::net::sockopt::set_tcp_user_timeout(&tcp, STALL_TIMEOUT_MS)?;

    match tls {
        None => Ok(Box::new(tcp)),
        Some(tls) => Ok(Box::new(timeout(HANDSHAKE_TIMEOUT, tls.accept(tcp)).await??)),
    }
}

fn sniff(accepted: Accepted, handler: Handler<Connection>, status: Arc<dyn Service>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Accepted { socket, peer, stop } = accepted;
        let mut socket = BufReader::new(socket);
        let is_http = matches!(timeout(SNIFF_TIMEOUT, socket.fill_buf()).await, Ok(Ok([b'G', ..])));

        if is_http {
            let limits = Limits { idle: HANDSHAKE_TIMEOUT, ..Limits::default() };
            http::serve(Accepted { socket: Box::new(socket), peer, stop }, status, limits).await;
        } else {
            handler(Connection { stream: Box::new(socket), peer, stop }).await;
        }
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::oneshot;

    use super::*;

    struct Unhealthy;

    #[async_trait::async_trait]
    impl Status for Unhealthy {
        async fn health(&self) -> Result<(), String> {
            Err("out of order".into())
        }
    }

    /// Echoes one byte, and another after the stop.
    fn echo(Connection { mut stream, mut stop, .. }: Connection) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let byte = stream.read_u8().await.unwrap();
            stream.write_u8(byte).await.unwrap();
            tokio::select! {
                _ = stream.read_u8() => {}
                _ = stop.changed() => stream.write_u8(0).await.unwrap(),
            }
        })
    }

    async fn start(protocol: &'static str, connections: usize) -> (SocketAddr, oneshot::Sender<()>) {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = tcp.local_addr().unwrap();
        let listener = Listener::new(protocol, tcp, None, Limits { connections, ..Limits::default() });

        let (stop, stopped) = oneshot::channel();
        let stopped = async { _ = stopped.await };
        tokio::spawn(async move { listener.serve(echo, Arc::new(Unhealthy), stopped).await.finish().await });
        (addr, stop)
    }

    async fn send(addr: SocketAddr, bytes: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream
    }

    async fn get(addr: SocketAddr, path: &str) -> String {
        let mut page = String::new();
        let mut stream = send(addr, format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await;
        stream.read_to_string(&mut page).await.unwrap();
        page
    }

    #[tokio::test]
    async fn the_port_of_any_protocol_has_a_health_check_and_metrics() {
        let (addr, _stop) = start("echo", 8).await;

        let health = get(addr, "/.weft/health").await;
        assert!(health.starts_with("HTTP/1.0 503") && health.ends_with("out of order\n"), "{health}");
        assert!(get(addr, "/.weft/metrics").await.contains("weft_listener_accepted_total{protocol=\"echo\"} 2"));
        assert!(get(addr, "/").await.starts_with("HTTP/1.0 404"));
    }

    #[tokio::test]
    async fn a_connection_past_the_limit_waits_and_an_open_one_is_drained() {
        let (addr, stop) = start("limited", 1).await;
        let mut first = send(addr, &[1]).await;
        assert_eq!(first.read_u8().await.unwrap(), 1);

        let mut second = send(addr, &[2]).await;
        assert!(timeout(Duration::from_millis(100), second.read_u8()).await.is_err());
        drop(first);
        assert_eq!(second.read_u8().await.unwrap(), 2);

        drop(stop);
        assert_eq!(second.read_u8().await.unwrap(), 0);
    }
}
