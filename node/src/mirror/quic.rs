//! QUIC over the datagram seam.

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

use super::window::Bbr;
use crate::parts::{DatagramSocket, Dice, Received};

/// A connection over which nothing came for so long is dead.
const IDLE: Duration = Duration::from_secs(30);
/// So often something is sent where there is nothing to say, which also keeps the way through a NAT open.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Streams that the other side may have open. Those that ended within the last trip still count.
const STREAMS: u32 = 2048;
/// Bytes of one stream on their way. More make a receiver that lost something give up.
const STREAM_WINDOW: u32 = 2 << 20;
/// Bytes of a connection on their way where the rate of the link is not known, and the least and the most where it is.
const WINDOW: u64 = 16 << 20;
const LEAST_WINDOW: u64 = 256 << 10;
/// A round trip for which the windows are made: 1.5 times what a link takes in it may be under way.
const TRIP_MS: u64 = 200;
/// Bytes of a datagram where the way is found to take them, as within a data centre. Ten are handed to the kernel at once, which
/// takes 64 KiB.
const LARGEST_DATAGRAM: u16 = 6500;

/// A socket of the seam in the shape that quinn takes.
#[derive(Debug)]
struct Socket {
    inner: Arc<dyn DatagramSocket>,
    writers: Arc<Writers>,
}

/// Who waits to send, each once. The seam remembers one task, and there may be one for each connection.
#[derive(Debug, Default)]
struct Writers(Mutex<Vec<Waker>>);

impl Writers {
    fn forget(&self, task: &Waker) {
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
        writers.forget(cx.waker());
        writers.0.lock().push(cx.waker().clone());
        let all = Waker::from(writers.clone());
        let ready = self.0.inner.poll_send_ready(&mut Context::from_waker(&all));
        if ready.is_ready() {
            // It is asked before each datagram.
            writers.forget(cx.waker());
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
                // As good as lost on the way: a network that is away for a moment must not end the connection.
                tracing::trace!(%error, to = %transmit.destination, "send a datagram");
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

/// Numbers of connections. They don't say which life of the node gave them out, so that one of a former life is answered
/// too.
struct Numbers(Arc<dyn Dice>);

impl ConnectionIdGenerator for Numbers {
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

/// An endpoint on a socket. It lets nobody in until it is told how. Whoever uses a connection that it does not know is
/// told so under `key`, and believes it if that is the one of before: so nobody waits for answers of a node that was
/// started again.
pub(super) fn endpoint(socket: Arc<dyn DatagramSocket>, dice: &Arc<dyn Dice>, key: Key) -> io::Result<Endpoint> {
    let (mut config, numbers) = (EndpointConfig::new(Arc::new(key)), dice.clone());
    config.cid_generator(move || -> Box<dyn ConnectionIdGenerator> { Box::new(Numbers(numbers.clone())) });
    let mut seed = [0; 32];
    for part in seed.chunks_exact_mut(8) {
        part.copy_from_slice(&dice.roll().to_be_bytes());
    }
    config.rng_seed(Some(seed));
    config.max_udp_payload_size(LARGEST_DATAGRAM).map_err(io::Error::other)?;
    let socket = Arc::new(Socket { inner: socket, writers: Arc::default() });
    Endpoint::new_with_abstract_socket(config, None, socket, Arc::new(TokioRuntime))
}

/// How the side that listens speaks.
pub(super) fn server(crypto: rustls::ServerConfig) -> io::Result<ServerConfig> {
    let crypto = QuicServerConfig::try_from(crypto).map_err(io::Error::other)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(Arc::new(transport(None)));
    Ok(config)
}

/// How the side that dials speaks, over a link of so many bytes per second.
pub(super) fn client(crypto: rustls::ClientConfig, bytes_per_s: Option<u64>) -> io::Result<ClientConfig> {
    let crypto = QuicClientConfig::try_from(crypto).map_err(io::Error::other)?;
    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport(bytes_per_s)));
    Ok(config)
}

fn transport(bytes_per_s: Option<u64>) -> TransportConfig {
    let window = bytes_per_s.map_or(WINDOW, |rate| rate.saturating_mul(TRIP_MS * 3 / 2) / 1000);
    let window = window.clamp(LEAST_WINDOW, WINDOW);
    let (mut config, mut sizes) = (TransportConfig::default(), MtuDiscoveryConfig::default());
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
    use weft_proto::trust::{BetweenSites, Held, Name, NodeName, new_key};

    use super::*;
    use crate::parts::{Clock, Datagrams};
    use crate::real::{OsDice, RealClock, Udp};
    use crate::trust::authority;

    /// Takes datagrams, or has no room for any.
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
    fn whoever_waits_to_send_is_woken_once_and_nobody_else() {
        let inner = Arc::new(Full::default());
        let socket = Arc::new(Socket { inner: inner.clone(), writers: Arc::default() });
        let tasks = [Arc::new(Woken::default()), Arc::new(Woken::default())];
        let wakers = tasks.clone().map(waker);
        let mut writable = Writable(socket.clone());
        let mut ask = |task: usize| Pin::new(&mut writable).poll_writable(&mut Context::from_waker(&wakers[task]));
        for _ in 0..1000 {
            assert!(ask(0).is_ready());
        }
        assert!(socket.writers.0.lock().is_empty(), "nobody waits");
        inner.0.store(true, Ordering::Relaxed);
        for _ in 0..3 {
            assert!(ask(0).is_pending() && ask(1).is_pending());
        }
        inner.0.store(false, Ordering::Relaxed);
        assert!(ask(1).is_ready());
        socket.writers.clone().wake();
        assert_eq!(tasks.map(|task| task.0.load(Ordering::Relaxed)), [1, 0]);
    }

    /// What a node of some site shows.
    fn shown() -> BetweenSites {
        let (site, now) = (SiteId(1), RealClock.now().secs);
        let signs = authority::make(site, now, None).expect("an authority");
        let key = new_key().expect("a key");
        let node = NodeName { site, replica: ReplicaId { node: NodeId(1), incarnation: Incarnation(1) } };
        let certificate = authority::sign(&signs, &Name::Node(node), &key.public, now, now + 3600);
        let held = Held {
            certificate: certificate.expect("a certificate"),
            key: key.private,
            authorities: vec![signs.certificate.to_vec()],
            crosses: Vec::new(),
        };
        BetweenSites::new(&held, ALPN, Arc::new(move || now.unsigned_abs())).expect("a key that fits")
    }

    /// A process, as far as its tasks and sockets go.
    fn process() -> Runtime {
        Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
    }

    async fn open(addr: &str) -> io::Result<Endpoint> {
        let dice: Arc<dyn Dice> = Arc::new(OsDice);
        endpoint(Udp.bind(addr).await?, &dice, Key::new(HMAC_SHA256, b"what stays over a restart"))
    }

    #[test]
    fn who_spoke_to_a_node_before_its_restart_hears_that_this_is_over() {
        let (other, before) = (process(), process());
        let there = before.block_on(open("127.0.0.1:0")).expect("a socket");
        there.set_server_config(Some(server(shown().server).expect("what QUIC needs")));
        let addr = there.local_addr().expect("an address");
        before.spawn(async move {
            let conn = there.accept().await.expect("a caller").await.expect("a handshake");
            conn.closed().await
        });
        let (_here, conn) = other.block_on(async {
            let here = open("127.0.0.1:0").await.expect("a socket");
            let config = client(shown().client, None).expect("what QUIC needs");
            let connecting = here.connect_with(config, addr, "weft.invalid").expect("an address to call");
            let conn = connecting.await.expect("a connection");
            (here, conn)
        });

        // It is killed, and nobody hears of that.
        drop(before);
        let again = process();
        let _there = again.block_on(open(&addr.to_string())).expect("the port is free again");
        let over = other.block_on(async {
            let (mut send, _receive) = conn.open_bi().await.expect("as far as is known here it lives");
            send.write_all(b"a question").await.expect("it is on its way");
            conn.closed().await
        });
        // Silence would come to `TimedOut`, and late.
        assert_eq!(over, ConnectionError::Reset);
    }
}
