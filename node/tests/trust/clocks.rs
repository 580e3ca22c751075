//! A one-node cluster starts after its clock was wrong, and while it is.

use weft_client::Credential;
use weft_node::env::Clock;
use weft_node::node::Node;
use weft_node::real::RealClock;
use weft_node::site::setup;
use weft_node::trust::authority::{self, NODE_S};
use weft_node::trust::key_store;
use weft_proto::trust::{Name, NodeName, new_key};

use crate::trust::common::{Machine, connect, until};
use crate::trust::rejections::authority_of;

const DAY_S: i64 = 86_400;

/// Starts the node, and waits until it serves a client with the right time.
async fn serving(machine: &Machine, admin: &Credential) -> Node {
    let node = machine.start().await;
    let client = connect(&node, admin).await.expect("connect");
    until("the list of users", async || client.users().await.is_ok()).await;
    client.close().await.expect("close");
    node
}

async fn stored(machine: &Machine) -> Credential {
    key_store::read(&*machine.env.disk).await.expect("read the credential").expect("a credential")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_clock_does_not_keep_a_node_from_starting() {
    let machine = Machine::new();
    let (_, admin) = setup::init_with_tls(&machine.settings, "test", 1, 1, &machine.env).await.unwrap();
    serving(&machine, &admin).await.shutdown().await;

    machine.clock.by(100 * DAY_S);
    serving(&machine, &admin).await.shutdown().await;
    let is_far = async || stored(&machine).await.until > RealClock.now().secs + NODE_S + DAY_S;
    assert!(is_far().await);

    machine.clock.by(0);
    let node = serving(&machine, &admin).await;
    until("a certificate with the usual lifetime", async || !is_far().await).await;
    let ca = authority_of(&node);
    let name = Name::Node(NodeName { site: node.identity().site, replica: node.identity().replica() });
    node.shutdown().await;

    machine.clock.by(-RealClock.now().secs);
    serving(&machine, &admin).await.shutdown().await;

    // Earlier releases began a certificate at the time of its issue.
    let key = new_key().unwrap();
    let from = RealClock.now().secs + 100 * DAY_S;
    let certificate = authority::sign(&ca, &name, &key.public, from, from + NODE_S).unwrap();
    let early = Credential::of(certificate, key.private, [ca.certificate.to_vec()], from + NODE_S);
    key_store::write(&*machine.env.disk, &early).await.unwrap();

    machine.clock.by(0);
    serving(&machine, &admin).await.shutdown().await;
    assert!(!is_far().await);
}
