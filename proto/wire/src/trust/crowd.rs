//! Limits a listener's pending handshakes. When the limit is exceeded, the network with the most pending handshakes
//! loses one.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::AbortHandle;

/// A handshake in progress.
pub struct Young {
    /// Aborts the handshake.
    pub handshake: AbortHandle,
    /// The peer's address, if it is known and verified.
    pub from: Option<SocketAddr>,
    /// Whether the peer has sent its first message, as opposed to holding the connection idle.
    pub spoke: Arc<AtomicBool>,
}

/// The pending handshakes of a listener, oldest first.
pub struct Crowd {
    young: VecDeque<Young>,
    all: usize,
}

impl Crowd {
    /// Allows at most `all` pending handshakes.
    pub fn new(all: usize) -> Crowd {
        Crowd { young: VecDeque::new(), all }
    }

    /// Whether the limit is reached.
    pub fn is_full(&mut self) -> bool {
        self.young.retain(|young| !young.handshake.is_finished());
        self.young.len() >= self.all
    }

    /// Adds a handshake. If that exceeds the limit, aborts and returns one from the networks that have the most: the
    /// oldest idle one, or else the oldest.
    pub fn add(&mut self, young: Young) -> Option<Young> {
        let was_full = self.is_full();
        self.young.push_back(young);
        if !was_full {
            return None;
        }
        let mut by = BTreeMap::<_, usize>::new();
        for young in &self.young {
            *by.entry(young.from.map(network)).or_default() += 1;
        }
        let most = by.values().max().copied();
        let greedy = |young: &Young| by.get(&young.from.map(network)).copied() == most;
        let silent = self.young.iter().position(|young| greedy(young) && !young.spoke.load(Ordering::Relaxed));
        let gone = self.young.remove(silent.or_else(|| self.young.iter().position(greedy))?)?;
        gone.handshake.abort();
        Some(gone)
    }
}

/// The smallest address block that one party is assigned: an IPv4 address or an IPv6 /64.
fn network(from: SocketAddr) -> IpAddr {
    match from.ip().to_canonical() {
        IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() & !u128::from(u64::MAX))),
        ip => ip,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn young(from: &str, spoke: bool) -> Young {
        let handshake = tokio::spawn(std::future::pending::<()>()).abort_handle();
        Young { handshake, from: Some(from.parse().unwrap()), spoke: Arc::new(AtomicBool::new(spoke)) }
    }

    #[tokio::test]
    async fn whoever_fills_the_door_pushes_out_its_own() {
        let mut crowd = Crowd::new(8);
        assert!(crowd.add(young("192.0.2.7:1", false)).is_none());
        assert!(crowd.add(young("[2001:db8:1::1]:1", false)).is_none());
        // Other addresses of the same network, including IPv4-mapped IPv6 addresses.
        for host in 1..1000 {
            let from = match host % 3 {
                0 => format!("[2001:db8:2::{host:x}]:1"),
                1 => format!("198.51.100.1:{host}"),
                _ => format!("[::ffff:198.51.100.1]:{host}"),
            };
            if let Some(gone) = crowd.add(young(&from, true)) {
                let gone = gone.from.unwrap().to_string();
                assert!(gone.contains("198.51.100.1") || gone.starts_with("[2001:db8:2:"), "{gone}");
            }
        }
        assert_eq!(crowd.young.len(), 8);
        let left: Vec<String> = crowd.young.iter().take(2).map(|young| young.from.unwrap().to_string()).collect();
        assert_eq!(left, ["192.0.2.7:1", "[2001:db8:1::1]:1"]);
    }

    #[tokio::test]
    async fn whoever_says_nothing_goes_before_those_who_speak() {
        let mut crowd = Crowd::new(2);
        crowd.add(young("192.0.2.7:1", true));
        crowd.add(young("192.0.2.7:2", false));
        assert_eq!(crowd.add(young("192.0.2.7:3", true)).unwrap().from.unwrap().port(), 2);
        assert_eq!(crowd.add(young("192.0.2.7:4", true)).unwrap().from.unwrap().port(), 1);
        crowd.young.iter().for_each(|young| young.handshake.abort());
        tokio::task::yield_now().await;
        assert!(crowd.add(young("192.0.2.7:5", true)).is_none(), "finished handshakes do not count");
    }
}
