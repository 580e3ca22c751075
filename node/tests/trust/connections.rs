//! A client keeps its connections: a TLS handshake costs as much as dozens of requests.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use weft_client::{Client, ClientEnv, ConnectOptions, Cred};
use weft_proto::link::{Dial, Link};
use weft_proto::trust::Name;

use super::common::{PATIENCE, two};

struct CountingDial {
    inner: Arc<dyn Dial>,
    count: AtomicUsize,
}

#[async_trait::async_trait]
impl Dial for CountingDial {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.inner.dial(addr).await
    }

    fn shown(&self) -> Option<Arc<Name>> {
        self.inner.shown()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lookups_of_access_keys_share_a_connection() {
    let (_machines, nodes, admin, credential) = two().await;
    let (key, _) = admin.create_access_key(&Cred::root(), None).await.unwrap();

    let mut env = ClientEnv::with_credential(&credential).unwrap();
    let dial = Arc::new(CountingDial { inner: env.dial.clone(), count: AtomicUsize::new(0) });
    env.dial = dial.clone();
    let mut options = ConnectOptions::new([nodes[0].addr()]);
    options.deadline = PATIENCE;
    let gateway = Client::connect(options, env).await.unwrap();

    for _ in 0..50 {
        gateway.access_key_secret(&key.id).await.unwrap();
    }
    let dials = dial.count.load(Ordering::Relaxed);
    assert!(dials < 10, "{dials} connections");
}
