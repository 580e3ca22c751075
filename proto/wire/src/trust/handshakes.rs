//! Limits a listener's pending handshakes. When the limit is exceeded, the network with the most pending handshakes
//! loses one.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::AbortHandle;

/// A handshake in progress.
pub struct PendingHandshake {
    /// Aborts the handshake.
    pub handshake: AbortHandle,
    /// The peer's address, if it is known and verified.
    pub from: Option<SocketAddr>,
    /// Whether the peer has sent its first message, as opposed to holding the connection idle.
    pub spoke: Arc<AtomicBool>,
}

/// The pending handshakes of a listener, oldest first.
pub struct PendingHandshakes {
    pending: VecDeque<PendingHandshake>,
    all: usize,
}

impl PendingHandshakes {
    /// Allows at most `all` pending handshakes.
    pub fn new(all: usize) -> PendingHandshakes {
        PendingHandshakes { pending: VecDeque::new(), all }
    }

    /// Whether the limit is reached.
    pub fn is_full(&mut self) -> bool {
        self.pending.retain(|pending| !pending.handshake.is_finished());
        self.pending.len() >= self.all
    }

    /// Adds a handshake. If that exceeds the limit, aborts and returns one from the networks that have the most: the
    /// oldest idle one, or else the oldest.
    pub fn add(&mut self, pending: PendingHandshake) -> Option<PendingHandshake> {
        let was_full = self.is_full();
        self.pending.push_back(pending);
        if !was_full {
            return None;
        }
        let mut by = BTreeMap::<_, usize>::new();
        for pending in &self.pending {
            *by.entry(pending.from.map(network)).or_default() += 1;
        }
        let max = by.values().max().copied();
        let is_from_busiest = |pending: &PendingHandshake| by.get(&pending.from.map(network)).copied() == max;
        let idle =
            self.pending.iter().position(|pending| is_from_busiest(pending) && !pending.spoke.load(Ordering::Relaxed));
        let evicted = self.pending.remove(idle.or_else(|| self.pending.iter().position(is_from_busiest))?)?;
        evicted.handshake.abort();
        Some(evicted)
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

    fn pending(from: &str, spoke: bool) -> PendingHandshake {
        let handshake = tokio::spawn(std::future::pending::<()>()).abort_handle();
        PendingHandshake { handshake, from: Some(from.parse().unwrap()), spoke: Arc::new(AtomicBool::new(spoke)) }
    }

    #[tokio::test]
    async fn a_flooding_network_evicts_only_its_own_handshakes() {
        let mut handshakes = PendingHandshakes::new(8);
        assert!(handshakes.add(pending("192.0.2.7:1", false)).is_none());
        assert!(handshakes.add(pending("[2001:db8:1::1]:1", false)).is_none());
        // Other addresses of the same network, including IPv4-mapped IPv6 addresses.
        for host in 1..1000 {
            let from = match host % 3 {
                0 => format!("[2001:db8:2::{host:x}]:1"),
                1 => format!("198.51.100.1:{host}"),
                _ => format!("[::ffff:198.51.100.1]:{host}"),
            };
            if let Some(evicted) = handshakes.add(pending(&from, true)) {
                let evicted = evicted.from.unwrap().to_string();
                assert!(evicted.contains("198.51.100.1") || evicted.starts_with("[2001:db8:2:"), "{evicted}");
            }
        }
        assert_eq!(handshakes.pending.len(), 8);
        let left: Vec<String> =
            handshakes.pending.iter().take(2).map(|pending| pending.from.unwrap().to_string()).collect();
        assert_eq!(left, ["192.0.2.7:1", "[2001:db8:1::1]:1"]);
    }

    #[tokio::test]
    async fn idle_handshakes_are_evicted_first() {
        let mut handshakes = PendingHandshakes::new(2);
        handshakes.add(pending("192.0.2.7:1", true));
        handshakes.add(pending("192.0.2.7:2", false));
        assert_eq!(handshakes.add(pending("192.0.2.7:3", true)).unwrap().from.unwrap().port(), 2);
        assert_eq!(handshakes.add(pending("192.0.2.7:4", true)).unwrap().from.unwrap().port(), 1);
        handshakes.pending.iter().for_each(|pending| pending.handshake.abort());
        tokio::task::yield_now().await;
        assert!(handshakes.add(pending("192.0.2.7:5", true)).is_none(), "finished handshakes do not count");
    }
}
