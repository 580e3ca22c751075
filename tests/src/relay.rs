//! A link between two sites in user space: datagrams that arrive later, in another order, no faster than so, or never.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// What waits longer for its turn is dropped, as a router does.
const QUEUE: Duration = Duration::from_millis(300);
/// Bytes of the largest datagram that gets through, as over Ethernet.
const LARGEST: usize = 1472;
/// Bytes that the kernel is to hold while a thread waits for a processor: no more is to be lost than the road says.
const HELD: usize = 8 << 20;
/// How much later the second of two that are the same comes.
const AGAIN: Duration = Duration::from_millis(30);
/// How often a thread looks whether it is over.
const LOOK: Duration = Duration::from_millis(100);

/// What happens to datagrams on their way.
#[derive(Clone, Copy, Debug, Default)]
pub struct Road {
    /// Each arrives so much later.
    pub delay: Duration,
    /// And one of a hundred up to so much later still, behind others that were sent after it.
    pub jitter: Duration,
    /// So many of a thousand never do.
    pub lost: u32,
    /// So many of a thousand arrive with a bit flipped.
    pub harmed: u32,
    /// So many of a thousand arrive a second time, behind others.
    pub doubled: u32,
    /// Bytes per second in each direction; 0: all.
    pub bytes_per_s: u64,
    /// Nothing gets through.
    pub cut: bool,
}

/// A datagram on its way.
struct Late {
    at: Instant,
    nth: u64,
    from: Arc<UdpSocket>,
    to: SocketAddr,
    data: Vec<u8>,
}

impl PartialEq for Late {
    fn eq(&self, other: &Late) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Late {}

impl PartialOrd for Late {
    fn partial_cmp(&self, other: &Late) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Late {
    fn cmp(&self, other: &Late) -> std::cmp::Ordering {
        (self.at, self.nth).cmp(&(other.at, other.nth))
    }
}

struct Ways {
    road: Road,
    late: BinaryHeap<Reverse<Late>>,
    /// When each direction can take the next one.
    free: [Instant; 2],
    count: u64,
    rng: SmallRng,
    /// The socket on which each caller is seen from the other side.
    seen_as: HashMap<SocketAddr, Arc<UdpSocket>>,
}

struct Shared {
    ways: Mutex<Ways>,
    more: Condvar,
    bytes: AtomicU64,
    handshakes: AtomicU64,
    over: AtomicBool,
    front: Arc<UdpSocket>,
    target: SocketAddr,
}

/// Stands before a site. Ends with the value.
pub struct Relay {
    /// Where the site is reached through it.
    pub addr: String,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Relay {
    /// Leads to `target`, `host:port`.
    pub fn start(target: &str, road: Road) -> Relay {
        let front = socket();
        let addr = front.local_addr().expect("an address").to_string();
        let now = Instant::now();
        let ways = Ways {
            road,
            late: BinaryHeap::new(),
            free: [now; 2],
            count: 0,
            rng: SmallRng::seed_from_u64(7),
            seen_as: HashMap::new(),
        };
        let shared = Arc::new(Shared {
            ways: Mutex::new(ways),
            more: Condvar::new(),
            bytes: AtomicU64::new(0),
            handshakes: AtomicU64::new(0),
            over: AtomicBool::new(false),
            front,
            target: target.parse().expect("an address"),
        });
        let (calls, waits) = (shared.clone(), shared.clone());
        let threads = vec![std::thread::spawn(move || calls.take_calls()), std::thread::spawn(move || waits.deliver())];
        Relay { addr, shared, threads }
    }

    /// Makes the road another one.
    pub fn set(&self, road: Road) {
        self.shared.ways().road = road;
    }

    /// Bytes that got through in both directions.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Datagrams that callers sent to begin a connection: those of QUIC that have the first bit set.
    pub fn handshakes(&self) -> u64 {
        self.shared.handshakes.load(Ordering::Relaxed)
    }

    /// Callers have other addresses from now on, as after a router's restart.
    pub fn renumber(&self) {
        self.shared.ways().seen_as.clear();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.over.store(true, Ordering::Relaxed);
        self.shared.more.notify_all();
        for thread in self.threads.drain(..) {
            // It has said why, if it failed.
            let _ = thread.join();
        }
    }
}

fn socket() -> Arc<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port for datagrams");
    socket.set_read_timeout(Some(LOOK)).expect("a time limit");
    rustix::net::sockopt::set_socket_recv_buffer_size(&socket, HELD).expect("room for datagrams");
    Arc::new(socket)
}

impl Shared {
    fn ways(&self) -> MutexGuard<'_, Ways> {
        self.ways.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    fn take_calls(self: Arc<Shared>) {
        let mut buffer = vec![0; 65_536];
        let mut answers = Vec::new();
        while !self.is_over() {
            let Ok((len, caller)) = self.front.recv_from(&mut buffer) else { continue };
            if len > 0 && buffer[0] & 0x80 != 0 {
                self.handshakes.fetch_add(1, Ordering::Relaxed);
            }
            let known = self.ways().seen_as.get(&caller).cloned();
            let seen_as = known.unwrap_or_else(|| {
                let fresh = socket();
                self.ways().seen_as.insert(caller, fresh.clone());
                let (shared, back) = (self.clone(), fresh.clone());
                answers.push(std::thread::spawn(move || shared.take_answers(&back, caller)));
                fresh
            });
            self.send(0, &seen_as, self.target, &buffer[..len]);
        }
        for thread in answers {
            let _ = thread.join();
        }
    }

    /// What comes for a caller on the socket that stands for it, until another one does.
    fn take_answers(&self, socket: &Arc<UdpSocket>, caller: SocketAddr) {
        let mut buffer = vec![0; 65_536];
        while !self.is_over() && self.ways().seen_as.get(&caller).is_some_and(|known| Arc::ptr_eq(known, socket)) {
            if let Ok((len, _)) = socket.recv_from(&mut buffer) {
                self.send(1, &self.front, caller, &buffer[..len]);
            }
        }
    }

    fn send(&self, way: usize, from: &Arc<UdpSocket>, to: SocketAddr, data: &[u8]) {
        let now = Instant::now();
        let mut ways = self.ways();
        let ways = &mut *ways;
        let road = ways.road;
        if road.cut || data.len() > LARGEST || ways.rng.random_range(0..1000) < road.lost {
            return;
        }
        let mut at = now;
        if road.bytes_per_s > 0 {
            at = ways.free[way].max(now);
            if at > now + QUEUE {
                return;
            }
            at += Duration::from_secs_f64(data.len() as f64 / road.bytes_per_s as f64);
            ways.free[way] = at;
        }
        at += road.delay;
        if ways.rng.random_range(0..100) == 0 {
            at += road.jitter.mul_f64(ways.rng.random());
        }
        let mut data = data.to_vec();
        if !data.is_empty() && ways.rng.random_range(0..1000) < road.harmed {
            let at = ways.rng.random_range(0..data.len());
            data[at] ^= 1 << ways.rng.random_range(0..8);
        }
        ways.count += 1;
        if ways.rng.random_range(0..1000) < road.doubled {
            let twin = Late { at: at + AGAIN, nth: ways.count, from: from.clone(), to, data: data.clone() };
            ways.late.push(Reverse(twin));
            ways.count += 1;
        }
        ways.late.push(Reverse(Late { at, nth: ways.count, from: from.clone(), to, data }));
        self.more.notify_one();
    }

    fn deliver(&self) {
        let mut ways = self.ways();
        while !self.is_over() {
            let now = Instant::now();
            let wait = ways.late.peek().map_or(LOOK, |next| next.0.at.saturating_duration_since(now));
            if !wait.is_zero() {
                ways = self.more.wait_timeout(ways, wait).unwrap_or_else(PoisonError::into_inner).0;
                continue;
            }
            if let Some(Reverse(late)) = ways.late.pop() {
                drop(ways);
                // A site that is away takes nothing.
                if late.from.send_to(&late.data, late.to).is_ok() {
                    self.bytes.fetch_add(late.data.len() as u64, Ordering::Relaxed);
                }
                ways = self.ways();
            }
        }
    }
}
