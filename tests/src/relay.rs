//! A user-space UDP relay that emulates a WAN link: delay, reordering, rate limits, loss, corruption and duplication.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Maximum queueing delay; beyond it datagrams are tail-dropped, as by a router.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(300);
/// Maximum datagram size, as on Ethernet.
const MAX_DATAGRAM: usize = 1472;
/// Socket receive buffer size: large enough that scheduling delays cause no loss beyond the configured rate.
const RECV_BUFFER: usize = 8 << 20;
/// Extra delay of a duplicate.
const DUPLICATE_DELAY: Duration = Duration::from_millis(30);
/// How often threads poll for shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The emulated link's properties.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkProfile {
    /// One-way delay.
    pub delay: Duration,
    /// Maximum extra delay for 1% of datagrams, which reorders them.
    pub jitter: Duration,
    /// Datagrams dropped, per thousand.
    pub lost: u32,
    /// Datagrams with a flipped bit, per thousand.
    pub corrupted: u32,
    /// Datagrams duplicated, per thousand.
    pub duplicated: u32,
    /// Rate limit in each direction; 0 is unlimited.
    pub bytes_per_s: u64,
    /// Drop everything.
    pub cut: bool,
}

/// A datagram in flight.
struct InFlight {
    at: Instant,
    nth: u64,
    from: Arc<UdpSocket>,
    to: SocketAddr,
    data: Vec<u8>,
}

impl PartialEq for InFlight {
    fn eq(&self, other: &InFlight) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for InFlight {}

impl PartialOrd for InFlight {
    fn partial_cmp(&self, other: &InFlight) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for InFlight {
    fn cmp(&self, other: &InFlight) -> std::cmp::Ordering {
        (self.at, self.nth).cmp(&(other.at, other.nth))
    }
}

struct LinkState {
    profile: LinkProfile,
    late: BinaryHeap<Reverse<InFlight>>,
    /// When each direction is next free to send.
    free: [Instant; 2],
    count: u64,
    rng: SmallRng,
    /// Each client's outbound socket, like a NAT mapping.
    seen_as: HashMap<SocketAddr, Arc<UdpSocket>>,
}

struct Shared {
    link: Mutex<LinkState>,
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
    pub fn start(target: &str, profile: LinkProfile) -> Relay {
        let front = socket();
        let addr = front.local_addr().expect("an address").to_string();
        let now = Instant::now();
        let link = LinkState {
            profile,
            late: BinaryHeap::new(),
            free: [now; 2],
            count: 0,
            rng: SmallRng::seed_from_u64(7),
            seen_as: HashMap::new(),
        };
        let shared = Arc::new(Shared {
            link: Mutex::new(link),
            more: Condvar::new(),
            bytes: AtomicU64::new(0),
            handshakes: AtomicU64::new(0),
            over: AtomicBool::new(false),
            front,
            target: target.parse().expect("an address"),
        });
        let calls = shared.clone();
        let waits = shared.clone();
        let threads =
            vec![std::thread::spawn(move || calls.forward_requests()), std::thread::spawn(move || waits.deliver())];
        Relay { addr, shared, threads }
    }

    /// Changes the link's properties.
    pub fn set(&self, profile: LinkProfile) {
        self.shared.link().profile = profile;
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
        self.shared.link().seen_as.clear();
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
    socket.set_read_timeout(Some(POLL_INTERVAL)).expect("set the read timeout");
    rustix::net::sockopt::set_socket_recv_buffer_size(&socket, RECV_BUFFER).expect("set the receive buffer size");
    Arc::new(socket)
}

impl Shared {
    fn link(&self) -> MutexGuard<'_, LinkState> {
        self.link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    fn forward_requests(self: Arc<Shared>) {
        let mut buffer = vec![0; 65_536];
        let mut answers = Vec::new();
        while !self.is_over() {
            let Ok((len, caller)) = self.front.recv_from(&mut buffer) else { continue };
            if len > 0 && buffer[0] & 0x80 != 0 {
                self.handshakes.fetch_add(1, Ordering::Relaxed);
            }
            let known = self.link().seen_as.get(&caller).cloned();
            let seen_as = known.unwrap_or_else(|| {
                let fresh = socket();
                self.link().seen_as.insert(caller, fresh.clone());
                let shared = self.clone();
                let back = fresh.clone();
                answers.push(std::thread::spawn(move || shared.forward_replies(&back, caller)));
                fresh
            });
            self.send(0, &seen_as, self.target, &buffer[..len]);
        }
        for thread in answers {
            let _ = thread.join();
        }
    }

    /// Forwards replies to a client from its outbound socket, until that is replaced.
    fn forward_replies(&self, socket: &Arc<UdpSocket>, caller: SocketAddr) {
        let mut buffer = vec![0; 65_536];
        while !self.is_over() && self.link().seen_as.get(&caller).is_some_and(|known| Arc::ptr_eq(known, socket)) {
            if let Ok((len, _)) = socket.recv_from(&mut buffer) {
                self.send(1, &self.front, caller, &buffer[..len]);
            }
        }
    }

    fn send(&self, way: usize, from: &Arc<UdpSocket>, to: SocketAddr, data: &[u8]) {
        let now = Instant::now();
        let mut link = self.link();
        let link = &mut *link;
        let profile = link.profile;
        if profile.cut || data.len() > MAX_DATAGRAM || link.rng.random_range(0..1000) < profile.lost {
            return;
        }
        let mut at = now;
        if profile.bytes_per_s > 0 {
            at = link.free[way].max(now);
            if at > now + MAX_QUEUE_DELAY {
                return;
            }
            at += Duration::from_secs_f64(data.len() as f64 / profile.bytes_per_s as f64);
            link.free[way] = at;
        }
        at += profile.delay;
        if link.rng.random_range(0..100) == 0 {
            at += profile.jitter.mul_f64(link.rng.random());
        }
        let mut data = data.to_vec();
        if !data.is_empty() && link.rng.random_range(0..1000) < profile.corrupted {
            let at = link.rng.random_range(0..data.len());
            data[at] ^= 1 << link.rng.random_range(0..8);
        }
        link.count += 1;
        if link.rng.random_range(0..1000) < profile.duplicated {
            let twin =
                InFlight { at: at + DUPLICATE_DELAY, nth: link.count, from: from.clone(), to, data: data.clone() };
            link.late.push(Reverse(twin));
            link.count += 1;
        }
        link.late.push(Reverse(InFlight { at, nth: link.count, from: from.clone(), to, data }));
        self.more.notify_one();
    }

    fn deliver(&self) {
        let mut link = self.link();
        while !self.is_over() {
            let now = Instant::now();
            let wait = link.late.peek().map_or(POLL_INTERVAL, |next| next.0.at.saturating_duration_since(now));
            if !wait.is_zero() {
                link = self.more.wait_timeout(link, wait).unwrap_or_else(PoisonError::into_inner).0;
                continue;
            }
            if let Some(Reverse(late)) = link.late.pop() {
                drop(link);
                // Sending fails while the site is down.
                if late.from.send_to(&late.data, late.to).is_ok() {
                    self.bytes.fetch_add(late.data.len() as u64, Ordering::Relaxed);
                }
                link = self.link();
            }
        }
    }
}
