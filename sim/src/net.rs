//! The network traits implemented over turmoil: streams that can be reset, and datagrams that are dropped, duplicated
//! and reordered by the seed. turmoil itself provides latency, partitions and slow links.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::{TcpListener, TcpStream, UdpSocket};
use weft_node::env::{DatagramSocket, Datagrams, Received};
use weft_proto::link::{Accept, Dial, Link, Listen};

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Connections through turmoil. Addresses are `host:port` with turmoil's host names. Clones share the connections that
/// can be reset.
#[derive(Clone, Default)]
pub struct SimNet(Arc<Mutex<Wires>>);

#[derive(Default)]
struct Wires {
    next: u64,
    open: BTreeMap<u64, Wire>,
}

/// One end of a connection.
struct Wire {
    ends: (IpAddr, IpAddr),
    reset: bool,
    wakers: [Option<Waker>; 2],
}

const READING: usize = 0;
const WRITING: usize = 1;

impl SimNet {
    /// Resets all connections between two hosts; both ends see it immediately. Returns the number of ends reset.
    pub fn reset(&self, a: IpAddr, b: IpAddr) -> u64 {
        let mut wakers = Vec::new();
        let mut ends = 0;
        for wire in locked(&self.0).open.values_mut() {
            if !wire.reset && (wire.ends == (a, b) || wire.ends == (b, a)) {
                wire.reset = true;
                ends += 1;
                wakers.extend(wire.wakers.iter_mut().filter_map(Option::take));
            }
        }
        wakers.into_iter().for_each(Waker::wake);
        ends
    }

    fn link(&self, stream: TcpStream) -> io::Result<Link> {
        let ends = (stream.local_addr()?.ip(), stream.peer_addr()?.ip());
        let mut wires = locked(&self.0);
        let id = wires.next;
        wires.next += 1;
        wires.open.insert(id, Wire { ends, reset: false, wakers: [None, None] });
        drop(wires);
        Ok(Link::new(SimStream { id, net: self.clone(), stream }))
    }
}

struct SimStream {
    id: u64,
    net: SimNet,
    stream: TcpStream,
}

impl SimStream {
    fn alive(&self, cx: &Context<'_>, direction: usize) -> io::Result<()> {
        let mut wires = locked(&self.net.0);
        match wires.open.get_mut(&self.id) {
            Some(wire) if !wire.reset => {
                wire.wakers[direction] = Some(cx.waker().clone());
                Ok(())
            }
            _ => Err(io::ErrorKind::ConnectionReset.into()),
        }
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        locked(&self.net.0).open.remove(&self.id);
    }
}

impl AsyncRead for SimStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.alive(cx, READING)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.alive(cx, WRITING)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.alive(cx, WRITING)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.alive(cx, WRITING)?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[async_trait::async_trait]
impl Dial for SimNet {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        self.link(TcpStream::connect(addr).await?)
    }
}

struct SimAccept(SimNet, TcpListener);

#[async_trait::async_trait]
impl Accept for SimAccept {
    async fn accept(&mut self) -> io::Result<Link> {
        self.0.link(self.1.accept().await?.0)
    }
    fn local_addr(&self) -> io::Result<String> {
        Ok(self.1.local_addr()?.to_string())
    }
}

#[async_trait::async_trait]
impl Listen for SimNet {
    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Accept>> {
        Ok(Box::new(SimAccept(self.clone(), TcpListener::bind(addr).await?)))
    }
}

/// Datagram fault rates, per thousand, on top of turmoil's latency.
#[derive(Clone, Copy, Debug, Default)]
pub struct DatagramFaults {
    /// Dropped.
    pub lost: u32,
    /// Delivered twice.
    pub doubled: u32,
    /// Delayed by up to [`DatagramFaults::late_by`], which reorders them.
    pub late: u32,
    /// Maximum extra delay.
    pub late_by: Duration,
}

/// Counts of the datagram faults injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatagramCounts {
    /// Dropped.
    pub lost: u64,
    /// Delivered twice.
    pub doubled: u64,
    /// Delayed.
    pub late: u64,
}

/// Datagrams through turmoil. Clones share the fault rates and the RNG.
#[derive(Clone)]
pub struct SimDatagrams(Arc<Mutex<DatagramState>>);

struct DatagramState {
    rng: SmallRng,
    fault_rates: DatagramFaults,
    injected: DatagramCounts,
}

impl SimDatagrams {
    /// A datagram network whose faults derive from `seed`.
    pub fn new(seed: u64, fault_rates: DatagramFaults) -> SimDatagrams {
        let sky =
            DatagramState { rng: SmallRng::seed_from_u64(seed), fault_rates, injected: DatagramCounts::default() };
        SimDatagrams(Arc::new(Mutex::new(sky)))
    }

    /// Changes the fault rates.
    pub fn turn(&self, fault_rates: DatagramFaults) {
        locked(&self.0).fault_rates = fault_rates;
    }

    /// The faults injected so far.
    pub fn injected(&self) -> DatagramCounts {
        locked(&self.0).injected
    }

    /// The delay of each copy of an incoming datagram; empty if it is dropped.
    fn fate(&self) -> Vec<Duration> {
        let DatagramState { rng, fault_rates, injected } = &mut *locked(&self.0);
        let mut happens = |thousandths: u32| thousandths > 0 && rng.random_ratio(thousandths.min(1000), 1000);
        if happens(fault_rates.lost) {
            injected.lost += 1;
            return Vec::new();
        }
        let twice = happens(fault_rates.doubled);
        injected.doubled += u64::from(twice);
        let mut copies = Vec::new();
        for _ in 0..=u8::from(twice) {
            let late = fault_rates.late > 0 && rng.random_ratio(fault_rates.late.min(1000), 1000);
            injected.late += u64::from(late);
            copies.push(if late { rng.random_range(Duration::ZERO..=fault_rates.late_by) } else { Duration::ZERO });
        }
        copies
    }
}

#[async_trait::async_trait]
impl Datagrams for SimDatagrams {
    async fn bind(&self, addr: &str) -> io::Result<Arc<dyn DatagramSocket>> {
        let socket = Arc::new(UdpSocket::bind(addr).await?);
        let inbox = Arc::<Mutex<Inbox>>::default();
        let receiver = tokio::spawn(receive(socket.clone(), inbox.clone(), self.clone()));
        Ok(Arc::new(SimSocket { socket, inbox, receiver }))
    }

    async fn find(&self, addr: &str) -> io::Result<SocketAddr> {
        let (host, port) = addr.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
        let port: u16 = port.parse().map_err(|_| io::ErrorKind::InvalidInput)?;
        Ok(SocketAddr::new(turmoil::lookup(host), port))
    }
}

/// Capacity of a socket's receive queue; further datagrams are dropped.
const INBOX: usize = 1024;
/// Larger datagrams are dropped, as on Ethernet.
const MAX_DATAGRAM: usize = 1472;

#[derive(Default)]
struct Inbox {
    queue: VecDeque<(Vec<u8>, SocketAddr)>,
    waker: Option<Waker>,
}

impl Inbox {
    fn put(&mut self, datagram: Vec<u8>, from: SocketAddr) {
        if self.queue.len() < INBOX {
            self.queue.push_back((datagram, from));
        }
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Moves datagrams from turmoil into the inbox, applying the faults.
async fn receive(socket: Arc<UdpSocket>, inbox: Arc<Mutex<Inbox>>, sky: SimDatagrams) {
    let mut buf = vec![0; MAX_DATAGRAM];
    while let Ok((len, from)) = socket.recv_from(&mut buf).await {
        for wait in sky.fate() {
            let datagram = buf[..len].to_vec();
            let inbox = inbox.clone();
            if wait.is_zero() {
                locked(&inbox).put(datagram, from);
                continue;
            }
            tokio::spawn(async move {
                tokio::time::sleep(wait).await;
                locked(&inbox).put(datagram, from);
            });
        }
    }
}

struct SimSocket {
    socket: Arc<UdpSocket>,
    inbox: Arc<Mutex<Inbox>>,
    receiver: tokio::task::JoinHandle<()>,
}

impl fmt::Debug for SimSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket.fmt(f)
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        self.receiver.abort();
    }
}

impl DatagramSocket for SimSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn at_once(&self) -> (usize, usize) {
        (8, 1)
    }

    fn try_send(&self, to: SocketAddr, datagrams: &[u8], each: usize) -> io::Result<()> {
        let mut fitting = datagrams.chunks(each).filter(|datagram| datagram.len() <= MAX_DATAGRAM);
        fitting.try_for_each(|datagram| self.socket.try_send_to(datagram, to).map(drop))
    }

    fn poll_send_ready(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_recv(&self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<Received>> {
        let mut inbox = locked(&self.inbox);
        let Some((datagram, from)) = inbox.queue.pop_front() else {
            inbox.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        let len = datagram.len().min(buf.len());
        buf[..len].copy_from_slice(&datagram[..len]);
        Poll::Ready(Ok(Received { len, each: len, from }))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const COUNT: u32 = 1000;

    /// Sends [`COUNT`] numbered datagrams, and returns them in order of arrival.
    fn exchange(seed: u64, fault_rates: DatagramFaults) -> (Vec<u32>, DatagramCounts) {
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .udp_capacity(4096)
            .max_message_latency(Duration::from_millis(1))
            .build();
        let sky = SimDatagrams::new(seed, fault_rates);
        let got = Arc::new(Mutex::new(Vec::new()));
        let there = sky.clone();
        let seen = got.clone();
        sim.host("receiver", move || {
            let there = there.clone();
            let seen = seen.clone();
            async move {
                let socket = there.bind("0.0.0.0:9000").await?;
                let mut buf = [0; 16];
                loop {
                    let Received { len, .. } = poll_fn(|cx| socket.poll_recv(cx, &mut buf)).await?;
                    assert_eq!(len, 4);
                    locked(&seen).push(u32::from_be_bytes([buf[0], buf[1], buf[2], buf[3]]));
                }
            }
        });
        let here = sky.clone();
        sim.client("sender", async move {
            let socket = here.bind("0.0.0.0:0").await?;
            let to = here.find("receiver:9000").await?;
            for number in 0..COUNT {
                poll_fn(|cx| socket.poll_send_ready(cx)).await?;
                socket.try_send(to, &number.to_be_bytes(), 4)?;
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(())
        });
        sim.run().unwrap();
        let got = locked(&got).clone();
        (got, sky.injected())
    }

    #[test]
    fn datagrams_arrive_in_order_without_faults() {
        let (got, injected) = exchange(1, DatagramFaults::default());
        assert_eq!((got, injected), ((0..COUNT).collect(), DatagramCounts::default()));
    }

    #[test]
    fn datagrams_are_dropped_duplicated_and_reordered_deterministically() {
        let foul = DatagramFaults { lost: 50, doubled: 30, late: 100, late_by: Duration::from_millis(50) };
        let (got, injected) = exchange(7, foul);
        assert!(injected.lost > 20 && injected.doubled > 10 && injected.late > 50, "{injected:?}");
        assert_eq!(got.len() as u64, u64::from(COUNT) - injected.lost + injected.doubled);
        assert!(got.windows(2).filter(|pair| pair[0] > pair[1]).count() > 20, "overtaken");
        assert_eq!(exchange(7, foul), (got.clone(), injected));
        assert_ne!(exchange(8, foul).0, got);
    }

    #[test]
    fn reset_affects_both_ends_and_no_other_connection() {
        let mut sim = turmoil::Builder::new().build();
        let net = SimNet::default();
        let serving = net.clone();
        sim.host("server", move || {
            let serving = serving.clone();
            async move {
                let mut accept = serving.listen("0.0.0.0:80").await?;
                loop {
                    let mut link = accept.accept().await?;
                    tokio::spawn(async move {
                        let mut byte = [0];
                        while link.read_exact(&mut byte).await.is_ok() {
                            // The client's read checks the echo.
                            let _ = link.write_all(&byte).await;
                        }
                    });
                }
            }
        });
        for (name, torn) in [("torn", true), ("spared", false)] {
            let net = net.clone();
            sim.client(name, async move {
                let mut link = net.dial("server:80").await?;
                let mut byte = [7];
                link.write_all(&byte).await?;
                link.read_exact(&mut byte).await?;
                if torn {
                    let waiting = tokio::spawn(async move { link.read_exact(&mut byte).await.map(drop) });
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    assert_eq!(net.reset(turmoil::lookup("torn"), turmoil::lookup("server")), 2);
                    assert_eq!(waiting.await?.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
                } else {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    link.write_all(&byte).await?;
                    link.read_exact(&mut byte).await?;
                }
                Ok(())
            });
        }
        sim.run().unwrap();
        assert!(locked(&net.0).open.values().all(|wire| !wire.reset), "reset connections are removed");
    }
}
