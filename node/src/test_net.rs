//! A network in memory, so that tests of several nodes can run on tokio's paused clock. Their timeouts then measure what
//! the code waits for, however busy the machine is.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::mpsc;
use weft_proto::link::{Accept, Dial, Link, Listen};

/// Bytes in flight on a link.
const WINDOW: usize = 256 << 10;

thread_local! {
    /// A test on the paused clock has one thread, and so a network of its own.
    static LISTENERS: RefCell<BTreeMap<String, mpsc::UnboundedSender<Link>>> = RefCell::default();
}

/// The network of this thread.
pub(crate) struct TestNet;

impl TestNet {
    /// An address that no node has had, so that those of a dropped cluster reach nothing.
    pub(crate) fn new_address() -> String {
        static HOSTS: AtomicU32 = AtomicU32::new(0);
        format!("host{}:7400", HOSTS.fetch_add(1, Ordering::Relaxed))
    }
}

#[async_trait::async_trait]
impl Dial for TestNet {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        let (near, far) = tokio::io::duplex(WINDOW);
        let sent = LISTENERS.with_borrow(|all| all.get(addr)?.send(Link::new(far)).ok());
        sent.map(|()| Link::new(near)).ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
    }
}

#[async_trait::async_trait]
impl Listen for TestNet {
    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Accept>> {
        let (sender, links) = mpsc::unbounded_channel();
        let former = LISTENERS.with_borrow_mut(|all| all.insert(addr.into(), sender));
        assert!(former.is_none_or(|former| former.is_closed()), "{addr} is in use");
        Ok(Box::new(Listener { addr: addr.into(), links }))
    }
}

struct Listener {
    addr: String,
    links: mpsc::UnboundedReceiver<Link>,
}

#[async_trait::async_trait]
impl Accept for Listener {
    async fn accept(&mut self) -> io::Result<Link> {
        self.links.recv().await.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    fn local_addr(&self) -> io::Result<String> {
        Ok(self.addr.clone())
    }
}
