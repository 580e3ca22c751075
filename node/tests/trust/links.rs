//! Mutual TLS verification, tested over in-memory links with controlled clocks.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use weft_core::access::principal::Principal;
use weft_core::ids::{Incarnation, NodeId, PrincipalId, ReplicaId, SiteId};
use weft_core::site::trust::Authority;
use weft_proto::link::{Accept, Dial, Link};
use weft_proto::trust::{
    ExpectedPeer, Fingerprint, HandshakeObserver, Identity, Limits, Name, NodeName, SecureDial, Trust, UserName,
    VerifyError, Who, good_until, new_key, secured,
};

use weft_node::trust::authority;

const NOW: i64 = 1_800_000_000;
const SITE: SiteId = SiteId(5);

/// An in-memory transport: every dialled link reaches the listener.
struct Wire(mpsc::Sender<Link>);

#[async_trait::async_trait]
impl Dial for Wire {
    async fn dial(&self, _: &str) -> io::Result<Link> {
        let (near, far) = tokio::io::duplex(64 << 10);
        self.0.send(Link::new(far)).await.map_err(|_| io::Error::other("no listener"))?;
        Ok(Link::new(near))
    }
}

struct Listener(mpsc::Receiver<Link>);

#[async_trait::async_trait]
impl Accept for Listener {
    async fn accept(&mut self) -> io::Result<Link> {
        match self.0.recv().await {
            Some(link) => Ok(link),
            None => std::future::pending().await,
        }
    }
    fn local_addr(&self) -> io::Result<String> {
        Ok("memory:1".into())
    }
}

#[derive(Default)]
struct HandshakeEvents(Mutex<Vec<String>>);

impl HandshakeObserver for HandshakeEvents {
    fn refused(&self, _: Option<SocketAddr>, why: &VerifyError) {
        self.0.lock().push(why.to_string());
    }
    fn crowded(&self, _: Option<SocketAddr>) {
        self.0.lock().push("crowded".into());
    }
    fn misled(&self, addr: &str, why: &VerifyError) {
        self.0.lock().push(format!("{addr}: {why}"));
    }
}

fn node(number: u32) -> Name {
    let replica = ReplicaId { node: NodeId(number), incarnation: Incarnation(7) };
    Name::Node(NodeName { site: SITE, replica })
}

fn user(number: u64) -> Name {
    let principal = Principal { id: PrincipalId(number), name: "anna".into(), ..Principal::default() };
    Name::User(UserName { site: SITE, principal })
}

/// A certificate from `by`, valid for a day from `from`, with the CAs that its holder trusts.
fn held(by: &Authority, name: &Name, from: i64, believes: &[&Authority]) -> Identity {
    let key = new_key().unwrap();
    let certificate = authority::sign(by, name, &key.public, from, from + 86_400).unwrap();
    let authorities = believes.iter().map(|authority| authority.certificate.to_vec()).collect();
    let crosses = believes.iter().map(|authority| authority.cross.to_vec()).filter(|der| !der.is_empty()).collect();
    Identity { certificate, key: key.private, authorities, crosses }
}

fn clock(at: i64) -> Arc<dyn Fn() -> u64 + Send + Sync> {
    Arc::new(move || at.unsigned_abs())
}

fn trust(held: &Identity, at: i64) -> Trust {
    Trust::new(held, clock(at)).unwrap()
}

/// Connects `client` to `server`. Returns the client's error or the identity that the server saw, and the server's
/// handshake events.
async fn handshake(client: &Trust, server: &Trust, whom: ExpectedPeer) -> (Result<Who, String>, Vec<String>) {
    let (send, receive) = mpsc::channel(4);
    let events = Arc::new(HandshakeEvents::default());
    let links = secured(Box::new(Listener(receive)), server.clone(), Limits::default(), events.clone());
    tokio::pin!(links);
    let dial = SecureDial::new(Arc::new(Wire(send)), client.clone());
    let (dialled, accepted) = tokio::join!(dial.dial_to("memory:1", whom), async {
        tokio::time::timeout(Duration::from_secs(5), links.next()).await.ok().flatten()
    });
    let said = match dialled {
        Err(error) => Err(error.to_string()),
        Ok(mut near) => {
            let mut far = accepted.expect("a link").expect("no error");
            near.write_all(b"hello").await.unwrap();
            near.flush().await.unwrap();
            let mut bytes = [0; 5];
            far.read_exact(&mut bytes).await.unwrap();
            assert_eq!(&bytes, b"hello");
            Ok(far.peer().who.clone())
        }
    };
    let events = events.0.lock().clone();
    (said, events)
}

fn rejection_reason(said: Result<Who, String>) -> VerifyError {
    match said {
        Ok(Who::Nobody(why)) => (*why).clone(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn trusted_peers_are_identified_by_name() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let server = trust(&held(&ours, &node(1), NOW, &[&ours]), NOW);
    for name in [node(2), user(3)] {
        let client = trust(&held(&ours, &name, NOW, &[&ours]), NOW);
        let (said, events) = handshake(&client, &server, ExpectedPeer::Node(NodeId(1))).await;
        assert!(matches!(said, Ok(Who::Known(known)) if *known == name));
        assert!(events.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn untrusted_peers_are_unauthenticated_with_a_reason() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let theirs = authority::make(SITE, NOW, None).unwrap();
    let server = trust(&held(&ours, &node(1), NOW, &[&ours]), NOW);
    let meets = async |held: &Identity, at: i64| {
        let (said, events) = handshake(&trust(held, at), &server, ExpectedPeer::AnyNode).await;
        let why = rejection_reason(said);
        assert_eq!(events, [why.to_string()], "the listener reports it too");
        why
    };
    // Each client trusts the server, so that only the server's verdict is tested.
    let mut alien = held(&theirs, &user(3), NOW, &[&theirs]);
    alien.authorities.push(ours.certificate.to_vec());
    assert_eq!(meets(&alien, NOW).await, VerifyError::WrongAuthority);

    // A client detects by itself that its certificate is expired or not yet valid.
    let old = held(&ours, &user(3), NOW - 90_000, &[&ours]);
    assert!(matches!(Trust::new(&old, clock(NOW)).unwrap_err(), VerifyError::Expired { .. }), "detected locally");
    let early = held(&ours, &user(3), NOW + 90_000, &[&ours]);
    assert!(matches!(Trust::new(&early, clock(NOW)).unwrap_err(), VerifyError::NotYet { .. }));

    let elsewhere = Name::User(UserName { site: SiteId(6), ..user_name(3) });
    let six = authority::make(SiteId(6), NOW, None).unwrap();
    // A self-signed client trusts its own certificate.
    let lone = self_signed(&user(3));
    let believes = [lone.certificate.clone(), ours.certificate.to_vec()].to_vec();
    assert_eq!(meets(&Identity { authorities: believes, ..lone }, NOW).await, VerifyError::SelfSigned);

    let refused = Trust::new(&held(&six, &elsewhere, NOW, &[&six, &ours]), clock(NOW)).unwrap();
    // This client trusts only nodes of its own site.
    let (said, _) = handshake(&refused, &server, ExpectedPeer::AnyNode).await;
    assert!(said.unwrap_err().contains("cluster 5, but this is cluster 6"));

    server.revoke(BTreeSet::from([PrincipalId(3)]));
    assert_eq!(meets(&held(&ours, &user(3), NOW, &[&ours]), NOW).await, VerifyError::Revoked { name: "anna".into() });
    let (said, _) = handshake(&trust(&held(&ours, &user(4), NOW, &[&ours]), NOW), &server, ExpectedPeer::AnyNode).await;
    assert!(matches!(said, Ok(Who::Known(_))), "other users are unaffected");
}

/// A self-signed certificate.
pub(crate) fn self_signed(name: &Name) -> Identity {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
    params.subject_alt_names = vec![rcgen::SanType::URI(name.to_string().try_into().unwrap())];
    let certificate = params.self_signed(&key).unwrap().der().to_vec();
    Identity { certificate, key: key.serialize_der().into(), authorities: Vec::new(), crosses: Vec::new() }
}

fn user_name(number: u64) -> UserName {
    match user(number) {
        Name::User(user) => user,
        Name::Node(_) => unreachable!("it is a user"),
    }
}

/// The server's clock runs ahead, then behind.
#[tokio::test(start_paused = true)]
async fn certificate_validity_uses_the_verifiers_clock() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let time = Arc::new(AtomicU64::new(NOW.unsigned_abs()));
    let shared = time.clone();
    let far = authority::sign(&ours, &node(1), &[1; 32], NOW, NOW + 1);
    assert!(far.is_ok());
    let key = new_key().unwrap();
    let certificate = authority::sign(&ours, &node(1), &key.public, NOW - 900_000, NOW + 900_000).unwrap();
    let long =
        Identity { certificate, key: key.private, authorities: vec![ours.certificate.to_vec()], crosses: Vec::new() };
    let server = Trust::new(&long, Arc::new(move || shared.load(Ordering::Relaxed))).unwrap();
    let client = trust(&held(&ours, &user(3), NOW, &[&ours]), NOW);
    time.store((NOW + 86_500).unsigned_abs(), Ordering::Relaxed);
    let (said, _) = handshake(&client, &server, ExpectedPeer::AnyNode).await;
    assert_eq!(rejection_reason(said), VerifyError::Expired { whom: "user anna".into(), ago_s: 100 });
    time.store((NOW - 400).unsigned_abs(), Ordering::Relaxed);
    let (said, _) = handshake(&client, &server, ExpectedPeer::AnyNode).await;
    assert_eq!(rejection_reason(said), VerifyError::NotYet { whom: "user anna".into(), in_s: 100 });
}

#[test]
fn a_clock_in_1970_accepts_later_certificates_but_not_those_that_expired_long_ago() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    assert!(Trust::new(&held(&ours, &user(3), NOW, &[&ours]), clock(0)).is_ok());

    let old = held(&ours, &user(3), 1_700_000_000, &[&ours]);
    assert!(matches!(Trust::new(&old, clock(0)).unwrap_err(), VerifyError::Expired { .. }));
}

/// A connection does not outlive the certificate that it was opened with.
#[tokio::test(start_paused = true)]
async fn a_connection_ends_when_the_peers_certificate_expires() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let server = trust(&held(&ours, &node(1), NOW, &[&ours]), NOW);
    let (send, receive) = mpsc::channel(1);
    let links = secured(Box::new(Listener(receive)), server, Limits::default(), Arc::new(HandshakeEvents::default()));
    tokio::pin!(links);
    let dial = SecureDial::new(Arc::new(Wire(send)), trust(&held(&ours, &user(3), NOW, &[&ours]), NOW));
    let (near, far) = tokio::join!(dial.dial("memory:1"), links.next());
    let _near = near.unwrap();
    let mut far = far.unwrap().unwrap();
    let began = tokio::time::Instant::now();
    let ended = far.read(&mut [0]).await.unwrap_err();
    // Requests in flight get two seconds for their replies.
    assert_eq!((ended.kind(), began.elapsed().as_secs()), (io::ErrorKind::TimedOut, 86_400 + 2));
}

#[tokio::test(start_paused = true)]
async fn the_dialler_accepts_only_the_expected_node() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let theirs = authority::make(SITE, NOW, None).unwrap();
    let client = trust(&held(&ours, &node(2), NOW, &[&ours]), NOW);
    let (said, _) =
        handshake(&client, &trust(&held(&ours, &node(3), NOW, &[&ours]), NOW), ExpectedPeer::Node(NodeId(1))).await;
    assert!(said.unwrap_err().contains("expected node 1, but the peer is node 3"));
    let (said, events) =
        handshake(&client, &trust(&held(&theirs, &node(1), NOW, &[&theirs]), NOW), ExpectedPeer::AnyNode).await;
    assert!(said.unwrap_err().contains("not signed by this cluster's CA"));
    assert_eq!(events.len(), 1, "the listener reports it: {events:?}");
    // Weft's own listener does not serve with a user's certificate.
    let user = trust(&held(&ours, &user(3), NOW, &[&ours]), NOW);
    let (send, receive) = mpsc::channel(1);
    let events = Arc::new(HandshakeEvents::default());
    let links = secured(Box::new(Listener(receive)), user, Limits::default(), events);
    tokio::pin!(links);
    let dial = SecureDial::new(Arc::new(Wire(send)), client);
    let (dialled, _) = tokio::join!(dial.dial("memory:1"), tokio::time::timeout(Duration::from_secs(1), links.next()));
    assert!(dialled.is_err());
}

/// A listener at a node's address presents a user's certificate.
#[tokio::test(start_paused = true)]
async fn a_user_certificate_is_rejected_as_a_server() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let impostor = tokio_rustls::TlsAcceptor::from(as_server(&held(&ours, &user(3), NOW, &[&ours])));
    let (send, mut receive) = mpsc::channel(1);
    let client = trust(&held(&ours, &node(2), NOW, &[&ours]), NOW);
    let events = Arc::new(HandshakeEvents::default());
    let dial = SecureDial::new(Arc::new(Wire(send)), client).with_observer(events.clone());
    for _ in 0..2 {
        let (dialled, accepted) = tokio::join!(dial.dial("memory:1"), async {
            let link = receive.recv().await.unwrap();
            impostor.accept(link).await.map(drop)
        });
        let said = dialled.map(drop).unwrap_err().to_string();
        assert!(said.contains("expected a node's certificate, but the peer presented that of user anna"), "{said}");
        assert!(accepted.is_err(), "the handshake fails before a request is sent");
        assert_eq!(*events.0.lock(), [format!("memory:1: {said}")], "once");
    }
}

/// A TLS server configuration for any certificate.
pub(crate) fn as_server(held: &Identity) -> Arc<rustls::ServerConfig> {
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(held.key.to_vec());
    let provider = weft_proto::trust::provider();
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![held.certificate.clone().into()], key.into())
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}

/// Sends raw parts to a listener. Returns its response bytes and its handshake events.
async fn sent(server: Trust, parts: &[&[u8]]) -> (Vec<u8>, Vec<String>) {
    let (send, receive) = mpsc::channel(1);
    let events = Arc::new(HandshakeEvents::default());
    let links = secured(Box::new(Listener(receive)), server, Limits::default(), events.clone());
    tokio::pin!(links);
    let mut link = Wire(send).dial("memory:1").await.unwrap();
    let mut said = Vec::new();
    let none = tokio::time::timeout(Duration::from_secs(20), links.next());
    let (came, ()) = tokio::join!(none, async {
        for part in parts {
            link.write_all(part).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        // The read may also end with an error.
        let _ = link.read_to_end(&mut said).await;
    });
    assert!(came.is_err(), "no connection is accepted");
    let events = events.0.lock().clone();
    (said, events)
}

/// A TLS 1.2 ClientHello: random bytes, no session, two cipher suites, no compression, groups and signature algorithms.
pub(crate) fn older_hello() -> Vec<u8> {
    let extensions = [&[0, 10, 0, 4, 0, 2, 0, 29][..], &[0, 13, 0, 6, 0, 4, 4, 3, 8, 4]].concat();
    let body = [
        &[3, 3][..],
        &[7; 32],
        &[0],
        &[0, 4, 0xc0, 0x2b, 0xc0, 0x2f],
        &[1, 0],
        &[0, extensions.len() as u8],
        &extensions,
    ]
    .concat();
    [&[22, 3, 1, 0, body.len() as u8 + 4, 1, 0, 0, body.len() as u8][..], &body].concat()
}

#[tokio::test(start_paused = true)]
async fn tls_1_2_is_rejected() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let (said, events) = sent(trust(&held(&ours, &node(1), NOW, &[&ours]), NOW), &[&older_hello()]).await;
    assert_eq!((said[0], said[6]), (21, 70), "an alert: protocol_version");
    assert!(events.len() == 1 && events[0].contains("TLS configuration is incompatible"), "{events:?}");
}

/// Recorded traffic cannot be replayed.
#[tokio::test(start_paused = true)]
async fn a_recorded_connection_cannot_be_replayed() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let server = trust(&held(&ours, &node(1), NOW, &[&ours]), NOW);
    let (send, receive) = mpsc::channel(1);
    let links =
        secured(Box::new(Listener(receive)), server.clone(), Limits::default(), Arc::new(HandshakeEvents::default()));
    tokio::pin!(links);
    let recorder = Arc::new(Recorder { wire: Wire(send), taken: Arc::default() });
    let dial = SecureDial::new(recorder.clone(), trust(&held(&ours, &user(3), NOW, &[&ours]), NOW));
    let (near, far) = tokio::join!(dial.dial("memory:1"), links.next());
    let mut near = near.unwrap();
    let mut far = far.unwrap().unwrap();
    near.write_all(b"a request").await.unwrap();
    near.flush().await.unwrap();
    far.read_exact(&mut [0; 9]).await.unwrap();
    let taken = recorder.taken.lock().clone();
    assert!(taken.len() > 500, "{} bytes", taken.len());
    // The ClientHello is accepted, but the records that follow the server's reply are not.
    let (hello, rest) = taken.split_at(5 + usize::from(u16::from_be_bytes([taken[3], taken[4]])));
    let (_, events) = sent(server, &[hello, rest]).await;
    assert!(events.len() == 1 && events[0].contains("cannot be decrypted with this connection's keys"), "{events:?}");
}

/// Records the bytes sent over a link.
struct Recorder {
    wire: Wire,
    taken: Arc<Mutex<Vec<u8>>>,
}

#[async_trait::async_trait]
impl Dial for Recorder {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        let (mut from, mut to) = tokio::io::split(self.wire.dial(addr).await?);
        let (near, middle) = tokio::io::duplex(64 << 10);
        let (mut sent, mut answered) = tokio::io::split(middle);
        tokio::spawn(async move { tokio::io::copy(&mut from, &mut answered).await });
        let taken = self.taken.clone();
        tokio::spawn(async move {
            let mut bytes = vec![0; 64 << 10];
            while let Ok(len @ 1..) = sent.read(&mut bytes).await {
                taken.lock().extend_from_slice(&bytes[..len]);
                to.write_all(&bytes[..len]).await?;
                to.flush().await?;
            }
            io::Result::Ok(())
        });
        Ok(Link::new(near))
    }
}

#[tokio::test(start_paused = true)]
async fn a_joining_node_trusts_its_tokens_ca_and_presents_no_certificate() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let server = trust(&held(&ours, &node(1), NOW, &[&ours]), NOW);
    let joiner = Trust::joining(Fingerprint::of(&ours.certificate), clock(NOW)).unwrap();
    let (said, events) = handshake(&joiner, &server, ExpectedPeer::AnyNode).await;
    assert_eq!((rejection_reason(said), events.len()), (VerifyError::NoCertificate, 0));
    let misled = Trust::joining(Fingerprint([1; 32]), clock(NOW)).unwrap();
    let (said, _) = handshake(&misled, &server, ExpectedPeer::AnyNode).await;
    assert!(said.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_new_ca_is_trusted_by_peers_that_know_only_the_previous_one() {
    let first = authority::make(SITE, NOW, None).unwrap();
    let second = authority::make(SITE, NOW, Some(&first)).unwrap();
    // The server has renewed its certificate; a user and a node missed the rotation.
    let server = trust(&held(&second, &node(1), NOW, &[&first, &second]), NOW);
    for name in [user(3), node(2)] {
        let old = trust(&held(&first, &name, NOW, &[&first]), NOW);
        let (said, _) = handshake(&old, &server, ExpectedPeer::Node(NodeId(1))).await;
        assert!(matches!(said, Ok(Who::Known(known)) if *known == name));
    }
    let sleeper = trust(&held(&first, &node(2), NOW, &[&first]), NOW);
    let renewed = trust(&held(&second, &node(3), NOW, &[&first, &second]), NOW);
    let (said, _) = handshake(&renewed, &sleeper, ExpectedPeer::AnyNode).await;
    assert!(matches!(said, Ok(Who::Known(_))), "{said:?}");
    // Once the first CA is dropped, its certificates are rejected.
    server.replace(&held(&second, &node(1), NOW, &[&second])).unwrap();
    let (said, _) = handshake(&sleeper, &server, ExpectedPeer::AnyNode).await;
    assert_eq!(rejection_reason(said), VerifyError::WrongAuthority);
}

/// Some peers send nothing and some send garbage, while others are still served.
#[tokio::test(start_paused = true)]
async fn slow_and_malformed_handshakes_do_not_block_others() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let server = trust(&held(&ours, &node(1), NOW, &[&ours]), NOW);
    let (send, receive) = mpsc::channel(4);
    let events = Arc::new(HandshakeEvents::default());
    let limits = Limits { handshakes: 8, ..Limits::default() };
    let links = secured(Box::new(Listener(receive)), server, limits, events.clone());
    tokio::pin!(links);
    let wire = Arc::new(Wire(send));
    let mut slow = Vec::new();
    for n in 0..40 {
        let mut link = wire.dial("memory:1").await.unwrap();
        if n % 2 == 0 {
            link.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        }
        slow.push(link);
        tokio::task::yield_now().await;
    }
    let dial = SecureDial::new(wire, trust(&held(&ours, &user(3), NOW, &[&ours]), NOW));
    let (dialled, accepted) = tokio::join!(dial.dial("memory:1"), links.next());
    assert!(matches!(accepted.unwrap().unwrap().peer().who, Who::Known(_)) && dialled.is_ok());
    tokio::time::sleep(limits.handshake * 2).await;
    let mut byte = [0];
    for link in &mut slow {
        // All were closed: none outlives the handshake timeout.
        assert!(matches!(link.read(&mut byte).await, Ok(0 | 1) | Err(_)));
    }
    assert!(events.0.lock().iter().any(|why| why.contains("does not use TLS")), "{:?}", events.0.lock());
}

/// Delays the data sent over a link, like a slow machine or network.
struct Slow(Arc<Wire>);

const SLOW: Duration = Duration::from_millis(200);

#[async_trait::async_trait]
impl Dial for Slow {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        let (mut from, mut to) = tokio::io::split(self.0.dial(addr).await?);
        let (near, middle) = tokio::io::duplex(64 << 10);
        let (mut sent, mut answered) = tokio::io::split(middle);
        tokio::spawn(async move { tokio::io::copy(&mut from, &mut answered).await });
        tokio::spawn(async move {
            let mut bytes = vec![0; 64 << 10];
            while let Ok(len @ 1..) = sent.read(&mut bytes).await {
                tokio::time::sleep(SLOW).await;
                to.write_all(&bytes[..len]).await?;
                to.flush().await?;
            }
            io::Result::Ok(())
        });
        Ok(Link::new(near))
    }
}

/// A handshake in progress is not evicted in favour of connections that have sent nothing.
#[tokio::test(start_paused = true)]
async fn silent_connections_are_evicted_before_active_handshakes() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let server = trust(&held(&ours, &node(1), NOW, &[&ours]), NOW);
    let (send, receive) = mpsc::channel(4);
    let limits = Limits { handshakes: 8, ..Limits::default() };
    let links = secured(Box::new(Listener(receive)), server, limits, Arc::new(HandshakeEvents::default()));
    tokio::pin!(links);
    let wire = Arc::new(Wire(send));
    let dial = SecureDial::new(Arc::new(Slow(wire.clone())), trust(&held(&ours, &user(3), NOW, &[&ours]), NOW));
    let crowd = async {
        // The ClientHello has arrived, and the rest is in flight.
        tokio::time::sleep(SLOW + SLOW / 2).await;
        let mut silent = Vec::new();
        for _ in 0..40 {
            silent.push(wire.dial("memory:1").await.unwrap());
            tokio::task::yield_now().await;
        }
        tokio::time::sleep(SLOW * 4).await;
    };
    let accepted = tokio::time::timeout(Duration::from_secs(3), links.next());
    let (dialled, accepted, ()) = tokio::join!(dial.dial("memory:1"), accepted, crowd);
    assert!(dialled.is_ok() && matches!(accepted.unwrap().unwrap().unwrap().peer().who, Who::Known(_)));
}

/// Unauthenticated connections are limited in number and lifetime.
#[tokio::test(start_paused = true)]
async fn unauthenticated_connections_are_capped_and_time_out() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let server = trust(&held(&ours, &node(1), NOW, &[&ours]), NOW);
    let joiner = Trust::joining(Fingerprint::of(&ours.certificate), clock(NOW)).unwrap();
    let (send, receive) = mpsc::channel(4);
    let events = Arc::new(HandshakeEvents::default());
    let limits = Limits { strangers: 2, ..Limits::default() };
    let links = secured(Box::new(Listener(receive)), server, limits, events.clone());
    tokio::pin!(links);
    let dial = SecureDial::new(Arc::new(Wire(send)), joiner);
    let mut near = Vec::new();
    let mut far = Vec::new();
    for _ in 0..2 {
        let (dialled, accepted) = tokio::join!(dial.dial("memory:1"), links.next());
        near.push(dialled.unwrap());
        far.push(accepted.unwrap().unwrap());
    }
    let third = dial.dial("memory:1").await;
    let came = tokio::time::timeout(Duration::from_secs(1), links.next()).await;
    assert!(came.is_err(), "the third is closed");
    drop(third);
    assert_eq!(*events.0.lock(), ["crowded"]);
    let mut byte = [0];
    let began = tokio::time::Instant::now();
    assert_eq!(far[0].read(&mut byte).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert!(began.elapsed() <= limits.stranger);
}

/// Nodes have their own connection limit, and no user can exhaust that of all users.
#[tokio::test(start_paused = true)]
async fn connection_limits_are_separate_for_nodes_and_per_user() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    let server = trust(&held(&ours, &node(1), NOW, &[&ours]), NOW);
    let (send, receive) = mpsc::channel(4);
    let limits = Limits { nodes: 2, users: 3, one_user: 2, ..Limits::default() };
    let events = Arc::new(HandshakeEvents::default());
    let links = secured(Box::new(Listener(receive)), server, limits, events.clone());
    tokio::pin!(links);
    let wire = Arc::new(Wire(send));
    let mut open = Vec::new();
    let mut comes = async |name: Name| {
        let dial = SecureDial::new(wire.clone(), trust(&held(&ours, &name, NOW, &[&ours]), NOW));
        let accepted = tokio::time::timeout(Duration::from_secs(1), links.next());
        let (dialled, accepted) = tokio::join!(dial.dial("memory:1"), accepted);
        open.push((dialled, accepted));
        open.last().unwrap().1.is_ok()
    };
    assert!(comes(user(3)).await && comes(user(3)).await);
    assert!(!comes(user(3)).await, "the per-user limit is two");
    assert!(comes(user(4)).await);
    assert!(!comes(user(5)).await, "the limit for all users is three");
    assert!(comes(node(2)).await && comes(node(3)).await, "nodes have their own limit");
    assert_eq!(*events.0.lock(), ["crowded", "crowded"]);
}

#[test]
fn good_until_returns_the_certificates_expiry() {
    let ours = authority::make(SITE, NOW, None).unwrap();
    assert_eq!(good_until(&ours.certificate), Some(NOW + authority::AUTHORITY_S));
    assert_eq!(good_until(&held(&ours, &user(3), NOW, &[]).certificate), Some(NOW + 86_400));
    assert_eq!(good_until(b"none"), None);
}
