//! Hundreds of edges at one hub. Each is only a CA and a QUIC client that speaks the mirror protocol.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, Endpoint};
use weft_client::{Client, Connector};
use weft_core::ids::{Epoch, Incarnation, NodeId, ReplicaId, SiteId};
use weft_core::mirror::Delta;
use weft_core::mirror::frame::{ALPN, MirrorRequest, MirrorResponse, Offer, alpn_names, decode_told, encode_ask};
use weft_core::namespace::inode::ExtentBody;
use weft_core::site::peers::PeerSite;
use weft_node::trust::authority;
use weft_proto::trust::{Credential, Name, NodeName, SiteTls, new_key};
use weft_tests::{Cluster, number, resident, say};

/// What the hub may take for all edges together. Each asks for 12 MiB at once.
const MAX_GROWTH_BYTES: u64 = 600 << 20;

struct Edge {
    bundle: PeerSite,
    config: ClientConfig,
}

impl Edge {
    fn new(id: u32) -> Edge {
        let site = SiteId(id);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let ca = authority::make(site, now as i64, None).unwrap();
        let key = new_key().unwrap();
        let name = Name::Node(NodeName { site, replica: ReplicaId { node: NodeId(1), incarnation: Incarnation(1) } });
        let until = now as i64 + 3600;
        let certificate = authority::sign(&ca, &name, &key.public, now as i64, until).unwrap();

        let held = Credential::of(certificate, key.private, [ca.certificate.to_vec()], until).held;
        let mut tls = SiteTls::new(&held, ALPN, Arc::new(move || now)).unwrap().client;
        tls.alpn_protocols = alpn_names();
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        let mut transport = quinn::TransportConfig::default();
        transport.keep_alive_interval(Some(Duration::from_secs(5)));
        config.transport_config(Arc::new(transport));

        let bundle =
            PeerSite { site, name: format!("edge-{id}"), authorities: vec![ca.certificate], ..PeerSite::default() };
        Edge { bundle, config }
    }

    /// Connects, takes the newest snapshot, and fetches all its chunks at once. Returns their size.
    async fn catch_up(&self, hub: &str) -> usize {
        let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let connect = || endpoint.connect_with(self.config.clone(), hub.parse().unwrap(), "weft.invalid").unwrap();
        // The hub drops handshakes beyond its limit.
        let link = loop {
            if let Ok(link) = connect().await {
                break link;
            }
        };

        let offer =
            Offer { volume: "v".into(), token: self.bundle.site.0.into(), follower: "v".into(), have: Vec::new() };
        let Ok(MirrorResponse::Offered(offered)) = decode_told(&ask(&link, MirrorRequest::Offer(offer)).await) else {
            panic!("no offer")
        };
        let page = MirrorRequest::Page {
            volume: offered.volume,
            from: Epoch(0),
            to: offered.latest.epoch,
            place: Default::default(),
        };
        let Ok(MirrorResponse::Packed { pieces, .. }) = decode_told(&ask(&link, page).await) else {
            panic!("no packed page")
        };
        let Ok(MirrorResponse::Page(page)) = decode_told(&zstd::decode_all(&pieces[4..]).unwrap()) else {
            panic!("no page")
        };

        let extents = page
            .deltas
            .iter()
            .flat_map(|delta| if let Delta::Stretch { extents, .. } = delta { &extents[..] } else { &[] });
        let fetches = extents.filter_map(|extent| match extent.body {
            ExtentBody::Chunk { chunk, chunk_len, .. } => Some(ask(
                &link,
                MirrorRequest::ChunkByOrigin { volume: "v".into(), origin: chunk, len: chunk_len, packs: false },
            )),
            _ => None,
        });
        futures::future::join_all(fetches.map(async |fetch| fetch.await.len())).await.into_iter().sum()
    }
}

async fn ask(link: &Connection, ask: MirrorRequest) -> Vec<u8> {
    let (mut send, mut receive) = link.open_bi().await.unwrap();
    send.write_all(&encode_ask(&ask)).await.unwrap();
    send.finish().unwrap();
    receive.read_to_end(8 << 20).await.unwrap()
}

async fn connect(hub: &Cluster) -> Client {
    Connector::from_env_or(Some(&hub.connect()), None).unwrap().connect().await.unwrap()
}

#[tokio::test]
async fn a_second_site_with_a_known_id_is_refused() {
    let hub = Cluster::start(1);
    let client = connect(&hub).await;
    let first = Edge::new(7).bundle;
    client.trust_site(&first).await.unwrap();
    client.trust_site(&first).await.unwrap();

    let refused = client.trust_site(&PeerSite { name: "other".into(), ..Edge::new(7).bundle }).await.unwrap_err();
    assert!(refused.to_string().contains("edge-7 has the same id"), "{refused}");
    assert_eq!(client.refresh_map().await.unwrap().peers, [first]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: sends 3.5 GiB"]
async fn hundreds_of_edges_reconnect_at_once_within_a_memory_budget() {
    let hub = Cluster::start(1);
    let client = connect(&hub).await;
    hub.shell().run("weft volume create v; head -c 12M /dev/urandom | weft put - /v/model");
    let edges: Vec<Edge> = (1..=number("WEFT_CLIENTS", 300) as u32).map(Edge::new).collect();
    for edge in &edges {
        client.trust_site(&edge.bundle).await.unwrap();
    }

    let pid = hub.nodes[0].pid().unwrap();
    let (before, _) = resident(pid);
    let addr = &hub.nodes[0].addr;
    let received = futures::future::join_all(edges.iter().map(|edge| edge.catch_up(addr))).await;
    assert!(received.iter().all(|bytes| *bytes > 12 << 20), "{received:?}");

    let (_, peak) = resident(pid);
    say(&format!("{} edges: the hub grew from {} to {} MiB", edges.len(), before >> 20, peak >> 20));
    assert!(peak - before < MAX_GROWTH_BYTES);
    assert_eq!(hub.shell().json("weft snapshot list v --json").as_array().unwrap().len(), 1, "they share one snapshot");
}
