//! A cluster of one node in this process, with its disk and records in memory.

use std::sync::Arc;

use weft_client::fs::Fs;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred};
use weft_node::chunk::index::{ChunkKey, MemoryIndexes};
use weft_node::disk::MemDisk;
use weft_node::env::NodeEnv;
use weft_node::node::Node;
use weft_node::real::{RealClock, SystemRng, Udp};
use weft_node::records::memory::MemoryRecords;
use weft_node::settings::Settings;
use weft_node::site::setup;
use weft_proto::link::Tcp;

use super::support::{PATIENT_SETTINGS, capture_logs, free_port, until};

pub(super) struct Cluster {
    node: Node,
    pub(super) client: Client,
}

impl Cluster {
    pub(super) async fn start() -> Cluster {
        capture_logs();
        let mut settings = Settings::parse(PATIENT_SETTINGS, "the tests").unwrap();
        settings.listen = format!("127.0.0.1:{}", free_port());
        settings.http = String::new();
        settings.chunks.reserve_mib = 0;

        let env = NodeEnv {
            clock: Arc::new(RealClock),
            dice: Arc::new(SystemRng),
            disk: Arc::new(MemDisk::new()),
            dial: Arc::new(Tcp),
            listen: Arc::new(Tcp),
            datagrams: Arc::new(Udp),
            records: Arc::new(MemoryRecords::default()),
            indexes: Arc::new(MemoryIndexes),
        };
        setup::init(&settings, "test", 1, 1, &env).await.unwrap();
        let node = Node::start(settings, env).await.unwrap();

        let client = Client::connect(ConnectOptions::new([node.addr()]), ClientEnv::real()).await.unwrap();
        until("the root volume", async || {
            let map = client.refresh_map().await.unwrap();
            !map.pgs.is_empty() && map.volumes.iter().any(|volume| volume.ready)
        })
        .await;
        Cluster { node, client }
    }

    pub(super) fn fs(&self) -> Fs {
        Fs::new(self.client.clone(), Cred::root())
    }

    /// Its stored chunks, with their lengths.
    pub(super) async fn chunks(&self) -> Vec<(ChunkKey, u32)> {
        let map = self.client.refresh_map().await.unwrap();
        let store = self.node.chunk().unwrap().store();
        map.pgs.iter().flat_map(|pg| store.list(pg.id, None, 1000).unwrap()).collect()
    }

    /// Deletes them unnoticed.
    pub(super) async fn lose_chunks(&self) {
        let keys: Vec<ChunkKey> = self.chunks().await.into_iter().map(|(key, _)| key).collect();
        assert!(self.node.chunk().unwrap().store().delete_many(&keys).await.unwrap() > 0);
    }

    pub(super) async fn stop(self) {
        self.client.close().await.unwrap();
        drop(self.client);
        self.node.shutdown().await;
    }
}
