//! QUIC over the injected datagram socket.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{
    AsyncUdpSocket, ClientConfig, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, MtuDiscoveryConfig,
    ServerConfig, TokioRuntime, TransportConfig, UdpPoller, VarInt,
};
use ring::hmac::Key;

use super::congestion::Bbr;
use crate::env::{DatagramSocket, Received, Rng};

/// Idle timeout of a connection.
const IDLE: Duration = Duration::from_secs(30);
/// Keep-alive interval, which also keeps NAT mappings open.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Maximum streams that the peer may have open. Streams closed within the last round trip still count.
const STREAMS: u32 = 2048;
/// Flow control window of one stream. With a larger one, a receiver gives up after packet loss.
const STREAM_WINDOW: u32 = 2 << 20;
/// Flow control window of a connection. `WINDOW` applies if the link's rate is unknown; otherwise the two bound the
/// window.
const WINDOW: u64 = 16 << 20;
const MIN_WINDOW: u64 = 256 << 10;
/// The round-trip time that windows are sized for. A window is 1.5 times the bandwidth-delay product.
const ASSUMED_RTT_MS: u64 = 200;
/// Upper bound for path MTU discovery, reachable within a data centre. Ten datagrams go to the kernel in one call,
/// which takes at most 64 KiB.
const LARGEST_DATAGRAM: u16 = 6500;

/// Adapts the injected socket to quinn's trait.
#[derive(Debug)]
struct Socket {
    inner: Arc<dyn DatagramSocket>,
    writers: Arc<Writers>,
}

/// The tasks waiting to send, without duplicates. The socket stores only one waker, but each connection may have a
/// task.
#[derive(Debug, Default)]
struct Writers(Mutex<Vec<Waker>>);

impl Writers {
    fn unregister(&self, task: &Waker) {
        self.0.lock().retain(|waiting| !waiting.will_wake(task));
    }
}

impl Wake for Writers {
    fn wake(self: Arc<Self>) {
        std::mem::take(&mut *self.0.lock()).into_iter().for_each(Waker::wake);
    }
}

#[derive(Debug)]
struct Writable(Arc<Socket>);

impl UdpPoller for Writable {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        let writers = &self.0.writers;
        writers.unregister(cx.waker());
        writers.0.lock().push(cx.waker().clone());
        let all = Waker::from(writers.clone());
        let ready = self.0.inner.poll_send_ready(&mut Context::from_waker(&all));
        if ready.is_ready() {
            // This is polled before every datagram, so do not leave a waker behind.
            writers.unregister(cx.waker());
        }
        ready
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable(self))
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let each = transmit.segment_size.unwrap_or(transmit.contents.len());
        match self.inner.try_send(transmit.destination, transmit.contents, each) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            Err(error) => {
                // Treat it as packet loss: a brief network outage must not end the connection.
                tracing::trace!(%error, to = %transmit.destination, "cannot send a datagram");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut count = 0;
        for (buf, meta) in bufs.iter_mut().zip(meta.iter_mut()) {
            match self.inner.poll_recv(cx, buf) {
                Poll::Ready(Ok(Received { len, each, from })) => {
                    *meta = RecvMeta { addr: from, len, stride: each, ..RecvMeta::default() };
                }
                _ if count > 0 => break,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => return Poll::Pending,
            }
            count += 1;
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.at_once().0
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.at_once().1
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// Generates random connection ids. They do not identify the process that issued them, so a restarted node also sends
/// stateless resets for ids from before the restart.
struct RandomConnectionIds(Arc<dyn Rng>);

impl ConnectionIdGenerator for RandomConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&self.0.roll().to_be_bytes())
    }

    fn cid_len(&self) -> usize {
        size_of::<u64>()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Creates an endpoint, which accepts no connections until it has a server configuration. Packets of unknown
/// connections get a stateless reset derived from `key`. If the key is stable across restarts, peers learn of a restart
/// without waiting for a timeout.
pub(super) fn endpoint(socket: Arc<dyn DatagramSocket>, rng: &Arc<dyn Rng>, key: Key) -> io::Result<Endpoint> {
    let mut config = EndpointConfig::new(Arc::new(key));
    let numbers = rng.clone();
    config.cid_generator(move || -> Box<dyn ConnectionIdGenerator> { Box::new(RandomConnectionIds(numbers.clone())) });
    let mut seed = [0; 32];
    for part in seed.as_chunks_mut().0 {
        *part = rng.roll().to_be_bytes();
    }
    config.rng_seed(Some(seed));
    config.max_udp_payload_size(LARGEST_DATAGRAM).map_err(io::Error::other)?;
    let socket = Arc::new(Socket { inner: socket, writers: Arc::default() });
    Endpoint::new_with_abstract_socket(config, None, socket, Arc::new(TokioRuntime))
}

/// The configuration for inbound connections.
pub(super) fn server(crypto: rustls::ServerConfig) -> io::Result<ServerConfig> {
    let crypto = QuicServerConfig::try_from(crypto).map_err(io::Error::other)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(Arc::new(transport(None)));
    Ok(config)
}

/// The configuration for an outbound connection over a link of `bytes_per_s`.
pub(super) fn client(crypto: rustls::ClientConfig, bytes_per_s: Option<u64>) -> io::Result<ClientConfig> {
    let crypto = QuicClientConfig::try_from(crypto).map_err(io::Error::other)?;
    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport(bytes_per_s)));
    Ok(config)
}

fn transport(bytes_per_s: Option<u64>) -> TransportConfig {
    let window = bytes_per_s.map_or(WINDOW, |rate| rate.saturating_mul(ASSUMED_RTT_MS * 3 / 2) / 1000);
    let window = window.clamp(MIN_WINDOW, WINDOW);
    let mut config = TransportConfig::default();
    let mut sizes = MtuDiscoveryConfig::default();
    sizes.upper_bound(LARGEST_DATAGRAM);
    config
        .mtu_discovery_config(Some(sizes))
        .congestion_controller_factory(Arc::new(Bbr))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW.min(window as u32)))
        .receive_window(VarInt::from_u32(window as u32))
        .send_window(window)
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_idle_timeout(Some(VarInt::from_u32(IDLE.as_millis() as u32).into()))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .datagram_receive_buffer_size(None);
    config
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use futures::task::{ArcWake, waker};
    use quinn::ConnectionError;
    use ring::hmac::HMAC_SHA256;
    use tokio::runtime::{Builder, Runtime};
    use weft_core::ids::{Incarnation, NodeId, ReplicaId, SiteId};
    use weft_core::mirror::frame::ALPN;
    use weft_proto::trust::{Identity, Name, NodeName, SiteTls, new_key};

    use super::*;
    use crate::env::{Clock, Datagrams};
    use crate::real::{RealClock, SystemRng, Udp};
    use crate::trust::authority;

    /// A socket whose send buffer is either free or full.
    #[derive(Debug, Default)]
    struct Full(AtomicBool);

    impl DatagramSocket for Full {
        fn local_addr(&self) -> io::Result<SocketAddr> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn at_once(&self) -> (usize, usize) {
            (1, 1)
        }

        fn try_send(&self, _: SocketAddr, _: &[u8], _: usize) -> io::Result<()> {
            Ok(())
        }

        fn poll_send_ready(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            if self.0.load(Ordering::Relaxed) { Poll::Pending } else { Poll::Ready(Ok(())) }
        }

        fn poll_recv(&self, _: &mut Context<'_>, _: &mut [u8]) -> Poll<io::Result<Received>> {
            Poll::Pending
        }
    }

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl ArcWake for Woken {
        fn wake_by_ref(task: &Arc<Woken>) {
            task.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn only_waiting_senders_are_woken_and_only_once() {
        let inner = Arc::new(Full::default());
        let socket = Arc::new(Socket { inner: inner.clone(), writers: Arc::default() });
        let tasks = [Arc::new(Woken::default()), Arc::new(Woken::default())];
        let wakers = tasks.clone().map(waker);
        let mut writable = Writable(socket.clone());
        let mut ask = |task: usize| Pin::new(&mut writable).poll_writable(&mut Context::from_waker(&wakers[task]));
        for _ in 0..1000 {
            assert!(ask(0).is_ready());
        }
        assert!(socket.writers.0.lock().is_empty(), "no waker is registered");
        inner.0.store(true, Ordering::Relaxed);
        for _ in 0..3 {
            assert!(ask(0).is_pending() && ask(1).is_pending());
        }
        inner.0.store(false, Ordering::Relaxed);
        assert!(ask(1).is_ready());
        socket.writers.clone().wake();
        assert_eq!(tasks.map(|task| task.0.load(Ordering::Relaxed)), [1, 0]);
    }

    /// TLS settings for a node of a test site.
    fn tls_settings() -> SiteTls {
        let site = SiteId(1);
        let now = RealClock.now().secs;
        let signs = authority::make(site, now, None).expect("a CA");
        let key = new_key().expect("a key");
        let node = NodeName { site, replica: ReplicaId { node: NodeId(1), incarnation: Incarnation(1) } };
        let certificate = authority::sign(&signs, &Name::Node(node), &key.public, now, now + 3600);
        let held = Identity {
            certificate: certificate.expect("a certificate"),
            key: key.private,
            authorities: vec![signs.certificate.to_vec()],
            crosses: Vec::new(),
        };
        SiteTls::new(&held, ALPN, Arc::new(move || now.unsigned_abs())).expect("a matching key")
    }

    /// A runtime that stands in for a process: dropping it ends its tasks and sockets.
    fn process() -> Runtime {
        Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
    }

    async fn open(addr: &str) -> io::Result<Endpoint> {
        let rng: Arc<dyn Rng> = Arc::new(SystemRng);
        endpoint(Udp.bind(addr).await?, &rng, Key::new(HMAC_SHA256, b"what stays over a restart"))
    }

    #[test]
    fn a_peer_gets_a_stateless_reset_after_a_restart() {
        let other = process();
        let before = process();
        let there = before.block_on(open("127.0.0.1:0")).expect("a socket");
        there.set_server_config(Some(server(tls_settings().server).expect("a QUIC configuration")));
        let addr = there.local_addr().expect("an address");
        before.spawn(async move {
            let conn = there.accept().await.expect("an incoming connection").await.expect("a handshake");
            conn.closed().await
        });
        let (_here, conn) = other.block_on(async {
            let here = open("127.0.0.1:0").await.expect("a socket");
            let config = client(tls_settings().client, None).expect("a QUIC configuration");
            let connecting = here.connect_with(config, addr, "weft.invalid").expect("a valid address");
            let conn = connecting.await.expect("a connection");
            (here, conn)
        });

        // Kill the node without notifying its peer.
        drop(before);
        let again = process();
        let _there = again.block_on(open(&addr.to_string())).expect("the port is free again");
        let over = other.block_on(async {
            // Any packet provokes the reset, so a late acknowledgement may have done so already.
            if let Ok((mut send, _receive)) = conn.open_bi().await {
                let _ = send.write_all(b"a question").await;
            }
            conn.closed().await
        });
        // Without a reset, the result would be a much later `TimedOut`.
        assert_eq!(over, ConnectionError::Reset);
    }
}
