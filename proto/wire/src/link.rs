//! The injectable network interface, and gRPC connections over it. Production code opens and accepts connections only
//! through these traits, so the simulator can substitute its own network.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::{Channel, Endpoint, Server, server::Connected};

use weft_core::limits::MAX_MESSAGE;

use crate::cork::Corked;
use crate::trust::{ExpectedPeer, Name, Peer};

/// A byte stream to another process.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// Opens connections. `addr` is `host:port`. Callers enforce their deadline by wrapping the call in a timeout.
#[async_trait::async_trait]
pub trait Dial: Send + Sync + 'static {
    /// Connects to `addr`.
    async fn dial(&self, addr: &str) -> io::Result<Link>;

    /// Connects to `addr` and verifies that the peer is `expected`. A plaintext connection cannot verify this, and
    /// accepts any peer.
    async fn dial_to(&self, addr: &str, expected: ExpectedPeer) -> io::Result<Link> {
        let _ = expected;
        self.dial(addr).await
    }

    /// The identity that this side presents; `None` in plaintext. The same `Arc` is returned until the certificate is
    /// replaced.
    fn shown(&self) -> Option<Arc<Name>> {
        None
    }

    /// When the certificate that this side presents expires, in Unix seconds; `None` in plaintext.
    fn shown_until(&self) -> Option<i64> {
        None
    }

    /// Looks for a replacement of this side's certificate, and presents it from then on. By default there is none.
    async fn reload(&self) {}
}

/// Accepts connections.
#[async_trait::async_trait]
pub trait Accept: Send + 'static {
    /// Waits for the next connection.
    async fn accept(&mut self) -> io::Result<Link>;
    /// The bound address, as `host:port` with the actual port.
    fn local_addr(&self) -> io::Result<String>;
}

/// Opens listeners.
#[async_trait::async_trait]
pub trait Listen: Send + Sync + 'static {
    /// Listens on `addr`, given as `host:port`. Port 0 picks a free port.
    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Accept>>;
}

/// One connection.
pub struct Link {
    stream: Pin<Box<dyn Stream>>,
    peer: Peer,
    peer_until: Option<i64>,
}

impl Link {
    /// Wraps a stream whose peer is unauthenticated.
    pub fn new(stream: impl Stream) -> Link {
        Link { stream: Box::pin(stream), peer: Peer::default(), peer_until: None }
    }

    /// Attaches the peer's identity and address.
    #[must_use]
    pub fn with_peer(self, peer: Peer) -> Link {
        Link { peer, ..self }
    }

    /// The peer's identity and address.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    pub(crate) fn with_peer_until(self, peer_until: Option<i64>) -> Link {
        Link { peer_until, ..self }
    }

    /// When the certificate of an accepted connection's peer expires, in Unix seconds; `None` without one.
    pub fn peer_until(&self) -> Option<i64> {
        self.peer_until
    }
}

impl AsyncRead for Link {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_read(cx, buf)
    }
}

impl AsyncWrite for Link {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write(cx, buf)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write_vectored(cx, bufs)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(cx)
    }
}

impl Connected for Link {
    type ConnectInfo = Peer;
    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

/// The real network: TCP with `TCP_NODELAY`.
pub struct Tcp;

#[async_trait::async_trait]
impl Dial for Tcp {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        dialled(tokio::net::TcpStream::connect(addr).await?)
    }
}

/// TCP restricted to loopback addresses, for plaintext clusters. Loopback traffic cannot be intercepted or spoofed from
/// the network.
pub struct Loopback;

#[async_trait::async_trait]
impl Dial for Loopback {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        let loopback: Vec<_> = tokio::net::lookup_host(addr).await?.filter(|to| to.ip().is_loopback()).collect();
        if loopback.is_empty() {
            let why = format!(
                "{addr} is a remote host, and without a credential the connection would be plaintext, open \
                 to eavesdropping and tampering"
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        dialled(tokio::net::TcpStream::connect(&loopback[..]).await?)
    }
}

/// If nothing listens on a local port, the kernel may choose that port as the source, and connect the socket to itself.
fn dialled(stream: tokio::net::TcpStream) -> io::Result<Link> {
    if stream.local_addr()? == stream.peer_addr()? {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }

    stream.set_nodelay(true)?;
    Ok(Link::new(stream))
}

struct TcpAccept(tokio::net::TcpListener);

#[async_trait::async_trait]
impl Accept for TcpAccept {
    async fn accept(&mut self) -> io::Result<Link> {
        let (stream, from) = self.0.accept().await?;
        stream.set_nodelay(true)?;
        Ok(Link::new(stream).with_peer(Peer { from: Some(from), ..Peer::default() }))
    }
    fn local_addr(&self) -> io::Result<String> {
        Ok(self.0.local_addr()?.to_string())
    }
}

#[async_trait::async_trait]
impl Listen for Tcp {
    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Accept>> {
        Ok(Box::new(TcpAccept(tokio::net::TcpListener::bind(addr).await?)))
    }
}

const STREAM_WINDOW: u32 = 8 << 20;
const CONNECTION_WINDOW: u32 = 32 << 20;
/// The largest frame that a side accepts. The receiver sets the limit, which is 16 KiB by default.
const FRAME: u32 = 1 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of streams that a client reset before the server accepted them. A node that was paused for a few
/// seconds finds one for each request sent meanwhile. Beyond this limit the connection is closed, which also fails its
/// live requests.
const MAX_PENDING_RESETS: usize = 4096;
/// The maximum size of a request's headers in bytes. Weft's own take a few hundred.
const MAX_HEADERS: u32 = 16 << 10;

/// A lazily connected, self-reconnecting gRPC channel to `addr` (`host:port`). Its frame size and flow control windows
/// are tuned for chunk transfers, and keep-alives detect an unresponsive peer.
pub fn channel(dial: Arc<dyn Dial>, addr: &str) -> Result<Channel, tonic::transport::Error> {
    channel_to(dial, addr, ExpectedPeer::AnyNode)
}

/// Like [`channel`], but verifies that the peer is `expected`.
pub fn channel_to(dial: Arc<dyn Dial>, addr: &str, expected: ExpectedPeer) -> Result<Channel, tonic::transport::Error> {
    let addr = addr.to_string();
    Ok(Endpoint::from_shared(format!("http://{addr}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME)
        .http2_keep_alive_interval(KEEPALIVE_EVERY)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
            let dial = dial.clone();
            let addr = addr.clone();
            async move {
                Ok::<_, io::Error>(hyper_util::rt::TokioIo::new(Corked::new(dial.dial_to(&addr, expected).await?)))
            }
        })))
}

/// A gRPC server with the same frame size, windows and keep-alive settings.
pub fn server() -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME)
        .http2_max_header_list_size(MAX_HEADERS)
        .http2_keepalive_interval(Some(KEEPALIVE_EVERY))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
}

/// Adapts a listener to the stream that `serve_with_incoming` takes. A failed accept is logged and retried after a
/// short delay, since the usual cause, running out of file descriptors, is transient.
pub fn incoming(accept: Box<dyn Accept>) -> impl futures::Stream<Item = io::Result<Link>> {
    futures::stream::unfold(accept, |mut accept| async move {
        loop {
            match accept.accept().await {
                Ok(link) => return Some((Ok(link), accept)),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    })
}

/// The `max_decoding_message_size` and `max_encoding_message_size` for every generated client and server.
pub const MESSAGE_LIMIT: usize = MAX_MESSAGE;

/// The port used when an address has none.
pub const DEFAULT_PORT: u16 = 7400;

/// Adds `port` to an address that has none. Anything else is only trimmed, and left for the caller to check.
pub fn with_port(addr: &str, port: u16) -> String {
    match addr.trim() {
        addr if addr.parse::<std::net::Ipv6Addr>().is_ok() => format!("[{addr}]:{port}"),
        addr if addr.ends_with(']') || !addr.is_empty() && !addr.contains(':') => format!("{addr}:{port}"),
        addr => addr.to_string(),
    }
}
