//! A user-space UDP relay that emulates a WAN link: delay, reordering, rate limits, loss, corruption and duplication.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// Maximum queueing delay; beyond it datagrams are tail-dropped, as by a router.
const QUEUE: Duration = Duration::from_millis(300);
/// Maximum datagram size, as on Ethernet.
const LARGEST: usize = 1472;
/// Socket receive buffer size: large enough that scheduling delays cause no loss beyond the configured rate.
const HELD: usize = 8 << 20;
/// Extra delay of a duplicate.
const AGAIN: Duration = Duration::from_millis(30);
/// How often threads poll for shutdown.
const LOOK: Duration = Duration::from_millis(100);

/// The emulated link's properties.
#[derive(Clone, Copy, Debug, Default)]
pub struct Road {
    /// One-way delay.
    pub delay: Duration,
    /// Maximum extra delay for 1% of datagrams, which reorders them.
    pub jitter: Duration,
    /// Datagrams dropped, per thousand.
    pub lost: u32,
    /// Datagrams with a flipped bit, per thousand.
    pub harmed: u32,
    /// Datagrams duplicated, per thousand.
    pub doubled: u32,
    /// Rate limit in each direction; 0 is unlimited.
    pub bytes_per_s: u64,
    /// Drop everything.
    pub cut: bool,
}

/// A datagram in flight.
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
    /// When each direction is next free to send.
    free: [Instant; 2],
    count: u64,
    rng: SmallRng,
    /// Each client's outbound socket, like a NAT mapping.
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

/// A relay in front of a site. Stops on drop.
pub struct Relay {
    /// The address at which the site is reached through the relay.
    pub addr: String,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Relay {
    /// Starts a relay to `target`, given as `host:port`.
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

    /// Changes the link's properties.
    pub fn set(&self, road: Road) {
        self.shared.ways().road = road;
    }

    /// Bytes delivered, in both directions.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Handshake datagrams from clients: QUIC packets with a long header.
    pub fn handshakes(&self) -> u64 {
        self.shared.handshakes.load(Ordering::Relaxed)
    }

    /// Gives all clients new source addresses, as after a NAT rebinding.
    pub fn renumber(&self) {
        self.shared.ways().seen_as.clear();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.over.store(true, Ordering::Relaxed);
        self.shared.more.notify_all();
        for thread in self.threads.drain(..) {
            // A thread that panicked has already reported it.
            let _ = thread.join();
        }
    }
}

fn socket() -> Arc<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a UDP port");
    socket.set_read_timeout(Some(LOOK)).expect("set the read timeout");
    rustix::net::sockopt::set_socket_recv_buffer_size(&socket, HELD).expect("set the receive buffer size");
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

    /// Forwards replies to a client from its outbound socket, until that is replaced.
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
                // Sending fails while the site is down.
                if late.from.send_to(&late.data, late.to).is_ok() {
                    self.bytes.fetch_add(late.data.len() as u64, Ordering::Relaxed);
                }
                ways = self.ways();
            }
        }
    }
}
