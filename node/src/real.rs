//! The real environment of a node: this machine's clock, randomness, disk and network.
#![allow(clippy::disallowed_methods, reason = "this module implements the injected environment")]

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use rand::TryRng;
use rand::rngs::SysRng;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::Instant;
use weft_core::time::Timestamp;
use weft_proto::link::Tcp;

use crate::chunk::index::GrowingIndexes;
pub use crate::deprecated::real::*;
use crate::disk::RealDisk;
use crate::env::{Clock, DatagramSocket, Datagrams, NodeEnv, Received, Rng};
use crate::identity::{DataDirError, DataDirLock};
use crate::meta::RECORDS_DIR;
use crate::records::RecordStores;
use crate::records::fjall::FjallRecords;
use crate::records::memory::MemoryRecords;
use crate::records::sled::SledRecords;
use crate::settings::{RecordStoreKind, Settings};

/// Builds the real environment and locks the data directory, creating it if it is missing. Keep the lock until the node
/// has shut down. Blocks briefly, so call it once at startup.
///
/// # Errors
/// Another process holds the lock, the directory cannot be created, or its records are of another engine.
pub fn open(settings: &Settings) -> Result<(NodeEnv, DataDirLock), DataDirError> {
    let lock = DataDirLock::take(&settings.data)?;
    let disk = RealDisk::open(&settings.data).map_err(|source| DataDirError::Disk {
        doing: format!("open data directory {}", settings.data.display()),
        source,
    })?;
    check_engine(&settings.data, settings.record_store)?;

    // The hot-record cache is split four ways: the system group, the two volume groups of a small cluster, and a
    // spare.
    let cache = settings.records.cache_mib << 20;
    let hot = ((settings.records.hot_mib as usize) << 20) / 4;
    let records: Arc<dyn RecordStores> = match settings.record_store {
        RecordStoreKind::Fjall => {
            let cores = weft_proto::resources::Resources::get().cores_for(settings.threads);
            let stores = FjallRecords::new(cache, hot).with_cores(cores);
            Arc::new(stores.with_memtable_bytes(settings.records.write_buffer_bytes()))
        }
        RecordStoreKind::Sled => Arc::new(SledRecords::new(cache, hot)),
        RecordStoreKind::Memory => Arc::new(MemoryRecords::new()),
    };
    let index_cache = settings.chunks.index_cache_mib << 20;
    let index_dir = &settings.chunks.index_dir;
    let is_apart = !index_dir.as_os_str().is_empty() && !index_dir.canonicalize().is_ok_and(|dir| dir == disk.root());
    let indexes = Arc::new(match is_apart {
        true => GrowingIndexes::apart(index_dir, index_cache)?,
        false => GrowingIndexes::new(disk.root(), index_cache),
    });
    let env = NodeEnv {
        clock: Arc::new(RealClock),
        dice: Arc::new(SystemRng),
        disk: Arc::new(disk),
        dial: Arc::new(Tcp),
        listen: Arc::new(Tcp),
        datagrams: Arc::new(Udp),
        records,
        indexes,
    };
    Ok((env, lock))
}

/// Refuses an engine that would not see the existing records, and would take them for lost.
fn check_engine(data: &Path, wanted: RecordStoreKind) -> Result<(), DataDirError> {
    // Each engine, with a file that only it creates.
    let engines = [(RecordStoreKind::Fjall, "fjall", "version"), (RecordStoreKind::Sled, "sled", "conf")];
    let mut other = None;
    for (kind, name, marker) in engines {
        if data.join(RECORDS_DIR).join(marker).exists() {
            if kind == wanted {
                return Ok(());
            }
            other = Some(name);
        }
    }

    let Some(name) = other else { return Ok(()) };
    Err(DataDirError::Disk {
        doing: format!("open data directory {}", data.display()),
        source: io::Error::other(format!(
            "its records were written by {name}, and the engine cannot be changed: set record_store = \"{name}\", or \
             join as a new node with an empty directory"
        )),
    })
}

/// The machine's wall clock.
pub struct RealClock;

impl Clock for RealClock {
    fn now(&self) -> Timestamp {
        match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(since) => Timestamp { secs: since.as_secs() as i64, nanos: since.subsec_nanos() },
            // Before 1970, the nanoseconds count forwards from the earlier second.
            Err(before) => {
                let before = before.duration();
                let nanos = (1_000_000_000 - before.subsec_nanos()) % 1_000_000_000;
                Timestamp { secs: -(before.as_secs() as i64) - i64::from(nanos != 0), nanos }
            }
        }
    }

    fn was_suspended_since(&self, at: Instant) -> bool {
        weft_proto::suspend::since(at)
    }
}

/// The operating system's random number generator.
pub struct SystemRng;

impl Rng for SystemRng {
    fn roll(&self) -> u64 {
        // Without randomness, ids may collide and record stamps may be forged, so the node cannot continue.
        SysRng.try_next_u64().expect("the operating system provides random bytes")
    }
}

/// Real UDP sockets.
pub struct Udp;

/// The requested socket buffer size in each direction, capped by `net.core.rmem_max` and `wmem_max`. The default buffer
/// overflows after a pause of one millisecond.
const SOCKET_BUFFER: usize = 8 << 20;

#[derive(Debug)]
struct UdpDatagrams {
    socket: UdpSocket,
    /// Enables segmentation offload (GSO, GRO) where it is available.
    state: UdpSocketState,
    /// On a wildcard socket: the local address that each peer last used. A peer discards replies from any other.
    reply_from: Option<Mutex<BTreeMap<SocketAddr, IpAddr>>>,
}

/// Peers whose local address is remembered. Each one's next datagram restores it.
const MAX_PEERS: usize = 4096;

#[async_trait::async_trait]
impl Datagrams for Udp {
    async fn bind(&self, addr: &str) -> io::Result<Arc<dyn DatagramSocket>> {
        let socket = UdpSocket::bind(addr).await?;
        let state = UdpSocketState::new((&socket).into())?;
        state.set_recv_buffer_size((&socket).into(), SOCKET_BUFFER)?;
        state.set_send_buffer_size((&socket).into(), SOCKET_BUFFER)?;
        let reply_from = socket.local_addr()?.ip().is_unspecified().then(Mutex::default);
        Ok(Arc::new(UdpDatagrams { socket, state, reply_from }))
    }

    async fn find(&self, addr: &str) -> io::Result<SocketAddr> {
        let mut found = tokio::net::lookup_host(addr).await?;
        found.next().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address"))
    }

    async fn find_all(&self, addr: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(tokio::net::lookup_host(addr).await?.collect())
    }
}

impl DatagramSocket for UdpDatagrams {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn at_once(&self) -> (usize, usize) {
        (self.state.max_gso_segments(), self.state.gro_segments())
    }

    fn try_send(&self, to: SocketAddr, datagrams: &[u8], each: usize) -> io::Result<()> {
        let segment_size = (each < datagrams.len()).then_some(each);
        let src_ip = self.reply_from.as_ref().and_then(|peers| peers.lock().get(&to).copied());
        let transmit = Transmit { destination: to, ecn: None, contents: datagrams, segment_size, src_ip };
        let sent = self.socket.try_io(Interest::WRITABLE, || self.state.try_send((&self.socket).into(), &transmit));
        if let Err(error) = &sent
            && let Some(peers) = &self.reply_from
            && error.kind() != io::ErrorKind::WouldBlock
        {
            // The machine may have lost that address.
            peers.lock().remove(&to);
        }
        sent
    }

    fn poll_send_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_send_ready(cx)
    }

    fn poll_recv(&self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<Received>> {
        loop {
            ready!(self.socket.poll_recv_ready(cx))?;
            let mut meta = [RecvMeta::default()];
            let receive = || self.state.recv((&self.socket).into(), &mut [IoSliceMut::new(buf)], &mut meta);
            match self.socket.try_io(Interest::READABLE, receive) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => {
                    let [RecvMeta { len, stride: each, addr: from, dst_ip, .. }] = meta;
                    if let Some(peers) = &self.reply_from
                        && let Some(local) = dst_ip
                    {
                        let mut peers = peers.lock();
                        if peers.len() >= MAX_PEERS {
                            peers.clear();
                        }
                        peers.insert(from, local);
                    }
                    return Poll::Ready(result.map(|_| Received { len, each, from }));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use weft_core::ids::GroupId;

    use super::*;

    #[tokio::test]
    async fn only_the_engine_that_wrote_the_records_is_accepted() {
        let engines: [(RecordStoreKind, Arc<dyn RecordStores>); 2] = [
            (RecordStoreKind::Fjall, Arc::new(FjallRecords::new(1 << 20, 0))),
            (RecordStoreKind::Sled, Arc::new(SledRecords::new(1 << 20, 0))),
        ];
        for (written, stores) in engines {
            let data = tempfile::tempdir().unwrap();
            check_engine(data.path(), written).unwrap();
            let _store = stores.open(&data.path().join(RECORDS_DIR), GroupId::SYSTEM).await.unwrap();

            for wanted in [RecordStoreKind::Fjall, RecordStoreKind::Sled, RecordStoreKind::Memory] {
                assert_eq!(check_engine(data.path(), wanted).is_ok(), wanted == written);
            }
        }
    }

    #[tokio::test]
    async fn datagrams_arrive_with_their_sender_and_are_truncated_to_the_buffer() {
        let a = Udp.bind("127.0.0.1:0").await.unwrap();
        let b = Udp.bind("127.0.0.1:0").await.unwrap();
        let from = a.local_addr().unwrap();
        let to = b.local_addr().unwrap();
        for (datagram, room, expected) in [(&b"whole"[..], 16, &b"whole"[..]), (b"", 16, b""), (b"too long", 3, b"too")]
        {
            poll_fn(|cx| a.poll_send_ready(cx)).await.unwrap();
            a.try_send(to, datagram, datagram.len()).unwrap();
            let mut buf = vec![0; room];
            let Received { len, from: sender, .. } = poll_fn(|cx| b.poll_recv(cx, &mut buf)).await.unwrap();
            assert_eq!((&buf[..len], sender), (expected, from));
        }
    }

    #[tokio::test]
    async fn batched_datagrams_keep_their_boundaries() {
        let a = Udp.bind("127.0.0.1:0").await.unwrap();
        let b = Udp.bind("127.0.0.1:0").await.unwrap();
        let sent = &[vec![1; 1200], vec![2; 1200], vec![3; 70]][..a.at_once().0.min(3)];
        poll_fn(|cx| a.poll_send_ready(cx)).await.unwrap();
        a.try_send(b.local_addr().unwrap(), &sent.concat(), 1200).unwrap();
        let mut buf = vec![0; 4096];
        let mut came = Vec::<Vec<u8>>::new();
        while came.concat().len() < sent.concat().len() {
            let Received { len, each, .. } = poll_fn(|cx| b.poll_recv(cx, &mut buf)).await.unwrap();
            came.extend(buf[..len].chunks(each).map(<[u8]>::to_vec));
        }
        assert_eq!(came, sent);
    }

    #[tokio::test]
    async fn a_numeric_address_resolves_to_itself() {
        assert_eq!(Udp.find("127.0.0.1:7400").await.unwrap(), SocketAddr::from(([127, 0, 0, 1], 7400)));
        assert!(Udp.find("no port").await.is_err());
    }
}
