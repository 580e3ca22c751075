//! Chunk access requires an unexpired capability for the chunk's space.

use bytes::Bytes;
use weft_client::{Client, Cred, Ino, NewUser, Refusal};
use weft_core::access::capability::{Capability, LIFETIME_S};
use weft_core::ids::{ChunkId, ClientId, PgId, SpaceId};
use weft_core::namespace::inode::ExtentBody;
use weft_core::namespace::query::{Answer, Query};
use weft_node::node::Node;
use weft_proto::convert::{Envelope, chunk_ref, parse_query_reply, query_request};
use weft_proto::pb;
use weft_proto::pb::chunk_client::ChunkClient;

use crate::trust::common::*;

/// Sends raw requests for one chunk to one node.
pub(crate) struct ChunkRequester<'a> {
    pub(crate) hand: &'a RawSession,
    pub(crate) node: &'a Node,
    pub(crate) pg: PgId,
    pub(crate) chunk: ChunkId,
}

impl ChunkRequester<'_> {
    fn client(&self) -> ChunkClient<tonic::transport::Channel> {
        ChunkClient::new(self.hand.channel(self.node.addr()))
    }

    async fn get(&self, envelope: Envelope, space: SpaceId) -> Result<usize, Refusal> {
        self.get_with(envelope, space, Bytes::new()).await
    }

    pub(crate) async fn get_with(&self, envelope: Envelope, space: SpaceId, ticket: Bytes) -> Result<usize, Refusal> {
        let request = pb::GetRequest {
            envelope: Some(pb::Envelope { ticket, ..envelope.to_wire() }),
            space: space.0,
            chunk: Some(chunk_ref(self.chunk)),
            pg: self.pg.0,
            offset: 0,
            len: 10,
            reach: pb::Reach::Any.into(),
        };
        let refused = |status| weft_proto::status::from_status(&status);
        let mut pieces = self.client().get(request).await.map_err(refused)?.into_inner();
        Ok(pieces.message().await.map_err(refused)?.map_or(0, |piece| piece.data.len()))
    }

    /// Puts a new chunk whose id belongs to the client that stored the existing one.
    async fn put(&self, envelope: Envelope, forward: bool) -> Refusal {
        let request = pb::PutRequest {
            envelope: Some(envelope.to_wire()),
            space: self.hand.space.0,
            chunk: Some(chunk_ref(ChunkId { counter: self.chunk.counter + 100, ..self.chunk })),
            pg: self.pg.0,
            data: Bytes::from_static(b"bytes"),
            forward,
            ..pb::PutRequest::default()
        };
        refusal(self.client().put(request).await)
    }

    async fn suspect(&self, envelope: Envelope) -> Refusal {
        let request = pb::SuspectRequest {
            envelope: Some(envelope.to_wire()),
            space: self.hand.space.0,
            chunk: Some(chunk_ref(self.chunk)),
            pg: self.pg.0,
        };
        refusal(self.client().suspect(request).await)
    }
}

/// Writes a file, and finds the chunk that holds its bytes.
async fn stored(admin: &Client, hand: &RawSession) -> (PgId, ChunkId) {
    let volume = admin.volume("root").await.unwrap();
    let made = volume.create_file(&Cred::root(), Ino::ROOT, name("file"), 0o600, true).await.unwrap().0;
    made.write_at(0, vec![7; 100_000].into()).await.unwrap();
    made.flush().await.unwrap();
    let query = Query::Map { ino: made.ino(), offset: 0, limit: 10 };
    let envelope = Envelope { cred: Cred::root(), ..hand.envelope() };
    let reply = hand.meta().query(query_request(envelope, hand.group, volume.id(), &query)).await.unwrap();
    let Answer::Map { extents, .. } = parse_query_reply(reply.into_inner()).unwrap() else { panic!("no map") };
    match &extents[0].body {
        ExtentBody::Chunk { chunk, pg, .. } => (*pg, *chunk),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn chunk_access_requires_a_capability_for_the_space() {
    let (machines, nodes, admin, _) = two().await;
    let (_, anna) = admin.add_user(NewUser { qos: 3, ..user("anna", "1000") }).await.unwrap();
    let (_, bert) = admin.add_user(user("bert", "1000")).await.unwrap();
    let info = admin.volume("root").await.unwrap().info().clone();
    let space = info.space;
    let group = info.group;
    let hand = RawSession::open(&nodes, &anna, space, group).await;
    let (pg, chunk) = stored(&admin, &hand).await;
    let asker = ChunkRequester { hand: &hand, node: &nodes[0], pg, chunk };
    let with = |client, capability: &[u8]| Envelope {
        client,
        capability: Bytes::copy_from_slice(capability),
        ..hand.envelope()
    };
    let client = hand.client;
    let capability = hand.capability.clone();
    assert_eq!(Capability::decode(&capability).unwrap().0.qos, 3, "the QoS class reaches chunk servers");
    assert_eq!(asker.get(with(client, &capability), space).await, Ok(4096), "a block");
    let missing = ChunkRequester { chunk: ChunkId { counter: 1 << 40, ..chunk }, ..asker };
    assert_eq!(missing.get(with(client, &capability), space).await, Err(Refusal::NoChunk));

    let before =
        (metric(&nodes[0], "weft_chunks_not_trusted_total").await, metric(&nodes[0], "weft_trust_denied_total").await);
    let end = capability.len() - 1;
    let forged = [&capability[..end], &[capability[end] ^ 1]].concat();
    for (envelope, space, expected) in [
        (with(client, &[]), space, "no capability"),
        (with(client, &capability), SpaceId(space.0 + 1), "another space"),
        (with(ClientId(client.0 + 1), &capability), space, "another client"),
        (with(client, &capability[..10]), space, "malformed"),
        (with(client, &forged), space, "forged"),
    ] {
        let said = asker.get(envelope.clone(), space).await.unwrap_err();
        assert!(matches!(&said, Refusal::NotTrusted { why } if why.contains(expected)), "{said} should say {expected}");
        assert_eq!(missing.get(envelope, space).await, Err(said), "the error does not reveal whether the chunk exists");
    }
    // Another user cannot use the capability.
    let thief = RawSession::open(&nodes, &bert, space, group).await;
    let stolen = ChunkRequester { hand: &thief, ..asker };
    let said = stolen.get(with(client, &capability), space).await.unwrap_err().to_string();
    assert!(said.contains("issued to another user"), "{said}");

    // A forged capability permits neither puts nor corruption reports.
    for said in [asker.put(with(client, &forged), true).await, asker.suspect(with(client, &forged)).await] {
        assert!(said.to_string().contains("forged"), "{said}");
    }
    // A valid one permits neither another client's chunk ids nor single-replica puts.
    for (forward, expected) in [(true, "belongs to another client"), (false, "single replica")] {
        let said = asker.put(with(client, &capability), forward).await.to_string();
        assert!(said.contains(expected), "{said}");
    }
    // An expired capability is rejected.
    machines.iter().for_each(|machine| machine.clock.by(LIFETIME_S + 1));
    let said = asker.get(with(client, &capability), space).await.unwrap_err().to_string();
    assert!(said.contains("expired"), "{said}");
    machines.iter().for_each(|machine| machine.clock.by(0));

    // Each denial was counted.
    let counted = metric(&nodes[0], "weft_chunks_not_trusted_total").await - before.0;
    assert_eq!((counted, metric(&nodes[0], "weft_trust_denied_total").await - before.1), (16, 16));
    // Another user cannot use the session either.
    let alive = pb::KeepAliveRequest {
        envelope: Some(Envelope { client, ..thief.envelope() }.to_wire()),
        group: group.0,
        ..pb::KeepAliveRequest::default()
    };
    let said = refusal(thief.meta().keep_alive(alive).await).to_string();
    assert!(said.contains("the session is another user's"), "{said}");
    until("the audit log entries", async || {
        let text = machines[0].audit().await + &machines[1].audit().await;
        [
            "another space",
            "another client",
            "issued to another user",
            "forged",
            "expired",
            "Chunk/Put",
            "Chunk/Suspect",
            "KeepAlive",
        ]
        .iter()
        .all(|what| text.contains(what))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn capability_keys_rotate_without_errors_and_can_be_replaced_at_once() {
    let (_machines, nodes, admin, credential) = two().await;
    let volume = admin.volume("root").await.unwrap();
    let space = volume.info().space;
    let group = volume.info().group;
    let write = async |n: u32| {
        // Use a new client, so that its session gets a fresh capability.
        let client = connect(&nodes[n as usize % 2], &credential).await.unwrap();
        let volume = client.volume("root").await.unwrap();
        let (file, ..) =
            volume.create_file(&Cred::root(), Ino::ROOT, name(&format!("{n}")), 0o644, true).await.unwrap();
        file.write_at(0, vec![n as u8; 50_000].into()).await.unwrap();
        file.flush().await.expect("stored");
        assert_eq!(file.read_at(0, 50_000).await.expect("read"), vec![n as u8; 50_000]);
        client.close().await.unwrap();
    };
    write(0).await;
    admin.rotate_keys().await.unwrap();
    write(1).await;
    // Capabilities signed with the first key stay valid for some minutes.
    let early = admin.rotate_keys().await.unwrap_err().to_string();
    assert!(early.contains("--now"), "{early}");
    let hand = RawSession::open(&nodes, &credential, space, group).await;
    let (pg, chunk) = stored(&admin, &hand).await;
    let asker = ChunkRequester { hand: &hand, node: &nodes[0], pg, chunk };
    let old = Envelope { capability: hand.capability.clone(), ..hand.envelope() };
    assert_eq!(asker.get(old.clone(), space).await, Ok(4096));
    admin.replace_keys().await.unwrap();
    write(2).await;
    until("the first key to be dropped", async || {
        asker.get(old.clone(), space).await.is_err_and(|said| said.to_string().contains("a key that has been retired"))
    })
    .await;
    write(3).await;
}
