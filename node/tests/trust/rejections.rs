//! Tests every reason for rejecting a peer on a running node. The peer gets the reason, and the rejection is counted
//! and audited. The same applies to a listener that impersonates a node.

use std::io;
use std::sync::Arc;

use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, PKCS_ED25519, SanType};
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use weft_client::{ClientEnv, Refusal};
use weft_core::ids::{GroupId, SiteId};
use weft_core::site::trust::{self, Authority};
use weft_node::env::Clock;
use weft_node::node::Node;
use weft_node::real::RealClock;
use weft_node::trust::authority;
use weft_proto::link::{self, Dial, Link, Tcp};
use weft_proto::pb;
use weft_proto::pb::site_client::SiteClient;
use weft_proto::trust::{Fingerprint, Identity, Name, SecureDial, SiteTls, Trust, UserName, new_key};

use crate::trust::common::*;
use crate::trust::links::{as_server, older_hello, self_signed};

const DAY_S: i64 = 86_400;

fn now() -> i64 {
    RealClock.now().secs
}

/// Presents any certificate and accepts any server, which Weft's own dialler never does.
struct UnverifiedDial(Arc<rustls::ClientConfig>);

#[async_trait::async_trait]
impl Dial for UnverifiedDial {
    async fn dial(&self, addr: &str) -> io::Result<Link> {
        let stream = TcpStream::connect(addr).await?;
        let name = ServerName::try_from("weft.invalid").map_err(io::Error::other)?;
        Ok(Link::new(TlsConnector::from(self.0.clone()).connect(name, stream).await?))
    }
}

fn unverified_dial(held: &Identity) -> Arc<dyn Dial> {
    let shown = SiteTls::new(held, b"h2", Arc::new(|| now().unsigned_abs())).expect("a matching key");
    Arc::new(UnverifiedDial(Arc::new(shown.client)))
}

/// The cluster's CA, with its key.
pub(crate) fn authority_of(node: &Node) -> Authority {
    let view = node.groups().unwrap().group(GroupId::SYSTEM).unwrap().local_view().unwrap();
    trust::record(&*view).unwrap().unwrap().authorities.pop().unwrap()
}

/// A certificate for `name`, valid from `from` to `until`.
fn signed(by: &Authority, name: &Name, from: i64, until: i64) -> Identity {
    let key = new_key().unwrap();
    let certificate = authority::sign(by, name, &key.public, from, until).unwrap();
    Identity { certificate, key: key.private, authorities: vec![by.certificate.to_vec()], crosses: Vec::new() }
}

/// A certificate for an arbitrary URI, signed with the cluster CA's key.
fn signed_for_uri(by: &Authority, site: SiteId, uri: &str) -> Identity {
    let its_key = PrivatePkcs8KeyDer::from(by.key.bytes());
    let its_key = KeyPair::from_pkcs8_der_and_sign_algo(&its_key, &PKCS_ED25519).unwrap();
    let mut issuer = CertificateParams::new(Vec::<String>::new()).unwrap();
    issuer.distinguished_name = DistinguishedName::new();
    issuer.distinguished_name.push(DnType::CommonName, format!("Weft site {site}, authority {}", by.number));
    let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
    params.subject_alt_names = vec![SanType::URI(uri.to_string().try_into().unwrap())];
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let certificate = params.signed_by(&key, &Issuer::new(issuer, its_key)).unwrap().der().to_vec();
    let authorities = vec![by.certificate.to_vec()];
    Identity { certificate, key: key.serialize_der().into(), authorities, crosses: Vec::new() }
}

/// Calls `Whoami` on a node.
async fn asked(node: &Node, dial: &Arc<dyn Dial>) -> Result<(), Refusal> {
    let mut site = SiteClient::new(link::channel(dial.clone(), node.addr()).unwrap());
    let answer = site.whoami(pb::WhoamiRequest { envelope: envelope() }).await;
    answer.map(drop).map_err(|status| weft_proto::status::from_status(&status))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_peer_is_told_why_and_is_counted_and_audited() {
    let (machines, nodes, admin, _) = two().await;
    let node = &nodes[0];
    let site = nodes[0].identity().site;
    let ours = authority_of(node);
    let theirs = authority::make(site, now(), None).unwrap();
    let principal = admin.users().await.unwrap().remove(0).principal;
    let name = Name::User(UserName { site, principal });
    let good = unverified_dial(&signed(&ours, &name, now(), now() + DAY_S));
    assert_eq!(asked(node, &good).await, Ok(()), "a valid test certificate is accepted");

    let (_, carl) = admin.add_user(user("carl", "1000")).await.unwrap();
    let carl = ClientEnv::with_credential(&carl).unwrap().dial;
    assert_eq!(asked(node, &carl).await, Ok(()));
    admin.revoke_user("carl").await.unwrap();
    until("carl to be rejected", async || asked(node, &carl).await.is_err()).await;
    let joiner = Trust::joining(Fingerprint::of(&ours.certificate), Arc::new(|| now().unsigned_abs())).unwrap();
    let joiner: Arc<dyn Dial> = Arc::new(SecureDial::new(Arc::new(Tcp), joiner));

    let elsewhere = format!("weft://{}/user/1/admin", site.0 ^ 1);
    let refused: Vec<(Arc<dyn Dial>, &str)> = vec![
        (unverified_dial(&signed(&theirs, &name, now(), now() + DAY_S)), "not signed by this cluster's CA"),
        (unverified_dial(&signed(&ours, &name, now() - 2 * DAY_S, now() - DAY_S)), "expired"),
        (unverified_dial(&signed(&ours, &name, now() + DAY_S, now() + 2 * DAY_S)), "is not valid for another"),
        (
            unverified_dial(&signed_for_uri(&ours, site, "https://example.org/")),
            "does not identify a Weft node or user",
        ),
        (unverified_dial(&signed_for_uri(&ours, site, &elsewhere)), "the certificate is for cluster"),
        (unverified_dial(&self_signed(&name)), "self-signed"),
        (carl, "carl was revoked"),
        (joiner, "no credential was presented"),
    ];
    let counted = async |what: &str| metric(node, &format!("weft_trust_{what}_total")).await;
    for (dial, why) in &refused {
        let before = (counted("refused").await, counted("denied").await);
        match asked(node, dial).await {
            Err(Refusal::NotTrusted { why: said }) => assert!(said.contains(why), "{said} should say {why}"),
            other => panic!("{why}: {other:?}"),
        }
        // A peer without a certificate may be a joining node, so only its request is denied, not its connection.
        let has_credential = *why != "no credential was presented";
        assert!(counted("refused").await >= before.0 + u64::from(has_credential), "{why}");
        assert!(counted("denied").await > before.1, "{why}");
    }

    // A peer that fails the handshake gets at most a TLS alert.
    let old = older_hello();
    let plain = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    for (hello, why) in [(&old, "TLS configuration is incompatible"), (&plain, "does not use TLS")] {
        let before = counted("refused").await;
        let mut stream = TcpStream::connect(node.addr()).await.unwrap();
        stream.write_all(hello).await.unwrap();
        // The read may also end with an error.
        let _ = stream.read_to_end(&mut Vec::new()).await;
        until(why, async || counted("refused").await > before).await;
    }
    let reasons = refused.iter().map(|(_, why)| *why).chain(["TLS configuration is incompatible", "does not use TLS"]);
    let reasons: Vec<&str> = reasons.collect();
    until("all reasons to be in the audit log", async || {
        let text = machines[0].audit().await;
        reasons.iter().all(|why| text.contains(why))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_that_impersonates_a_node_is_audited() {
    let (machines, [first, second], admin, _) = two().await;
    let (_, anna) = admin.add_user(user("anna", "1000")).await.unwrap();
    second.shutdown().await;
    let listener = TcpListener::bind(&machines[1].settings.listen).await.expect("its port is free");
    let impostor = TlsAcceptor::from(as_server(&anna.held));
    let answers = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // The dialler aborts the handshake.
            let _ = impostor.accept(stream).await;
        }
    });
    until("the first node to notice", async || {
        machines[0].audit().await.contains("expected a node's certificate, but the peer presented that of user anna")
    })
    .await;
    assert!(metric(&first, "weft_trust_refused_total").await > 0);
    answers.abort();
}
