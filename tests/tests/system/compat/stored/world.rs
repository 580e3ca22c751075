//! The clock and the network of a fixture.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use weft_client::Timestamp;
use weft_node::env::{Clock, DatagramSocket, Datagrams};
use weft_node::real::Udp;
use weft_proto::link::{Accept, Dial, Link, Listen, Tcp};
use weft_tests::free_port;

pub(super) struct World {
    written_at: i64,
    started: Instant,
    addrs: BTreeMap<String, String>,
}

impl World {
    /// `written_at` is in Unix seconds. Each of the `stored` addresses gets a free port.
    pub(super) fn new(written_at: i64, stored: impl Iterator<Item = String>) -> World {
        let addrs = stored.map(|addr| (addr, format!("127.0.0.1:{}", free_port()))).collect();
        World { written_at, started: Instant::now(), addrs }
    }

    fn addr(&self, stored: &str) -> io::Result<&str> {
        self.addrs.get(stored).map(String::as_str).ok_or_else(|| io::Error::other(format!("no node at {stored}")))
    }
}

impl Clock for World {
    fn now(&self) -> Timestamp {
        let elapsed = self.started.elapsed();
        Timestamp { secs: self.written_at + 1 + elapsed.as_secs() as i64, nanos: elapsed.subsec_nanos() }
    }
}

impl weft_client::env::Clock for World {
    fn now(&self) -> Timestamp {
        Clock::now(self)
    }
}

#[tonic::async_trait]
impl Dial for World {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        Tcp.dial(self.addr(addr)?).await
    }
}

#[tonic::async_trait]
impl Listen for World {
    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Accept>> {
        Tcp.listen(self.addr(addr)?).await
    }
}

#[tonic::async_trait]
impl Datagrams for World {
    async fn bind(&self, addr: &str) -> io::Result<Arc<dyn DatagramSocket>> {
        Udp.bind(addr).await
    }

    async fn find(&self, addr: &str) -> io::Result<SocketAddr> {
        Udp.find(self.addr(addr)?).await
    }
}
