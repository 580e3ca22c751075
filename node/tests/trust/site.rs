//! A cluster with TLS: how nodes join, what users may do, and what is always denied.

use std::sync::Arc;
use std::time::Duration;

use tonic::metadata::MetadataValue;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Credential, Error, Ino, NewUser, Refusal, Whoami};
use weft_core::access::principal::NOBODY;
use weft_node::env::Clock;
use weft_node::identity::Identity;
use weft_node::node::Node;
use weft_node::real::RealClock;
use weft_node::site::route::PASSED;
use weft_node::site::setup;
use weft_node::trust::token::JoinToken;
use weft_proto::link::{self, MESSAGE_LIMIT, Tcp};
use weft_proto::pb::raft_client::RaftClient;
use weft_proto::pb::site_client::SiteClient;
use weft_proto::trust::{SecureDial, Trust};
use weft_proto::{pb, status};

use crate::trust::common::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_only_with_a_valid_single_use_token() {
    let (_machines, nodes, client, _) = two().await;
    let peer = nodes[1].addr();
    let third = Machine::new();
    let join = async |token: Option<&JoinToken>| {
        let joined = setup::join_with(&third.settings, peer, token, &third.env).await;
        joined.map(|identity| identity.node.0).map_err(|error| error.to_string())
    };
    let token: JoinToken = client.join_token(60).await.unwrap().parse().unwrap();
    let mut forged = token.clone();
    forged.secret[0] ^= 1;
    assert!(join(Some(&forged)).await.unwrap_err().contains("not valid for this cluster"));
    let mut misled = token.clone();
    misled.authority.0[0] ^= 1;
    let said = join(Some(&misled)).await.unwrap_err();
    assert!(said.contains("not signed by this cluster's CA"), "{said}");
    assert_eq!(join(Some(&token)).await, Ok(3));
    // Another machine tries the same token.
    let fourth = Machine::new();
    let again = setup::join_with(&fourth.settings, peer, Some(&token), &fourth.env).await.unwrap_err().to_string();
    assert!(again.contains("has already been used"), "{again}");
    assert!(client.join_token(0).await.is_err());
}

/// A node's incarnation is public, because it is in the node's certificate.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_cannot_take_over_an_existing_node() {
    let (_machines, nodes, client, _) = two().await;
    let token: JoinToken = client.join_token(60).await.unwrap().parse().unwrap();
    let now = Arc::new(|| RealClock.now().secs.unsigned_abs());
    let dial = Arc::new(SecureDial::new(Arc::new(Tcp), Trust::joining(token.authority, now).unwrap()));
    let mut site = SiteClient::new(link::channel(dial, nodes[1].addr()).unwrap());
    let ask = pb::JoinRequest {
        envelope: envelope(),
        incarnation: nodes[0].identity().incarnation.0,
        addr: "127.0.0.1:9".into(),
        meta: true,
        chunk: true,
        token: token.id,
        token_secret: token.secret.to_vec().into(),
        public_key: vec![7u8; 32].into(),
        max_level: weft_client::FeatureLevel::MAX.0,
    };
    let said = refusal(site.join(ask).await);
    assert!(matches!(&said, Refusal::NotTrusted { why } if why.contains("node 1")), "{said}");
    let map = client.refresh_map().await.unwrap();
    assert!(map.nodes.len() == 2 && map.nodes.iter().all(|node| node.addr != "127.0.0.1:9"), "{:?}", map.nodes);
}

/// Any peer that reaches a node can try tokens, so failed attempts must not fill the Raft log.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_tokens_add_nothing_to_the_raft_log() {
    let (_machines, nodes, client, _) = two().await;
    let token: JoinToken = client.join_token(60).await.unwrap().parse().unwrap();
    let now = Arc::new(|| RealClock.now().secs.unsigned_abs());
    let trust = Trust::joining(token.authority, now).unwrap();
    let dial = Arc::new(SecureDial::new(Arc::new(Tcp), trust));
    let mut site = SiteClient::new(link::channel(dial, nodes[0].addr()).unwrap());
    let last = || {
        let groups = nodes[0].groups().unwrap().status();
        groups.iter().find(|group| group.group == 0).unwrap().last_log
    };
    let before = last();
    for n in 0..200u64 {
        let ask = pb::JoinRequest {
            envelope: envelope(),
            incarnation: n,
            addr: "127.0.0.1:9".into(),
            chunk: true,
            token: token.id,
            token_secret: vec![n as u8; 16].into(),
            max_level: weft_client::FeatureLevel::MAX.0,
            ..pb::JoinRequest::default()
        };
        let said = refusal(site.join(ask).await).to_string();
        assert!(said.contains("not valid for this cluster"), "{said}");
    }
    assert!(last() - before < 50, "{} entries", last() - before);
    // Oversized requests must not fill a node's memory either.
    let long = pb::JoinRequest { envelope: envelope(), addr: "x".repeat(1 << 20), ..pb::JoinRequest::default() };
    let said = refusal(site.join(long).await).to_string();
    assert!(said.contains("length limit"), "{said}");
}

/// An oversized request is rejected, and the connection stays usable.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_headers_and_messages_are_rejected() {
    let (_machines, nodes, _, credential) = two().await;
    let parts = ClientEnv::with_credential(&credential).unwrap();
    let mut site = SiteClient::new(link::channel(parts.dial.clone(), nodes[0].addr()).unwrap());
    let mut asked = async |header: usize, message: usize| {
        let capability = vec![7u8; message].into();
        let envelope = pb::Envelope { capability, ..envelope().expect("an envelope") };
        let mut request = tonic::Request::new(pb::WhoamiRequest { envelope: Some(envelope) });
        request.metadata_mut().insert("x-long", "x".repeat(header).parse().expect("letters"));
        site.whoami(request).await.map(drop)
    };
    asked(12 << 10, 1 << 20).await.expect("within the limits");
    assert!(asked(20 << 10, 1).await.is_err());
    let said = status::from_status(&asked(1, MESSAGE_LIMIT).await.unwrap_err());
    assert!(matches!(said, Refusal::TooLarge { .. }), "{said}");
    asked(1, 1).await.expect("the connection still works");
}

#[tokio::test(flavor = "multi_thread")]
async fn users_act_only_as_their_listed_ids_and_cannot_administer() {
    let (_machines, nodes, admin, _) = two().await;
    let root = admin.volume("root").await.unwrap();
    root.mkdir(&Cred::root(), Ino::ROOT, name("open"), 0o777).await.unwrap();

    let (made, credential) = admin.add_user(user("anna", "1000")).await.unwrap();
    let anna = connect(&nodes[1], &credential).await.unwrap();
    assert_eq!(anna.whoami().await.unwrap(), Whoami::User(made.principal.clone()));
    let theirs = anna.volume("root").await.unwrap();
    let parent = match theirs.lookup(&as_uid(1000), Ino::ROOT, name("open")).await.unwrap() {
        weft_client::Found::Inode(attr) => attr.ino,
        other => panic!("{other:?}"),
    };
    let owner = async |cred: Cred, at: &str| {
        theirs.mkdir(&cred, parent, name(at), 0o755).await.map(|attr| (attr.uid, attr.gid))
    };
    assert_eq!(owner(as_uid(1000), "own").await.unwrap(), (1000, 1000));
    assert_eq!(owner(Cred { uid: 1000, gid: 27, ..Cred::default() }, "group").await.unwrap(), (1000, NOBODY));
    assert_eq!(owner(Cred::root(), "root").await.unwrap(), (NOBODY, NOBODY), "root is squashed to nobody");
    let denied = owner(as_uid(1001), "other").await.unwrap_err();
    assert_eq!(denied.errno(), 13);
    assert!(not_trusted::<()>(Err(denied)).contains("uid 1001"));

    for why in [
        not_trusted(anna.add_user(user("bert", "0")).await),
        not_trusted(anna.join_token(60).await),
        not_trusted(anna.users().await),
        not_trusted(anna.create_volume("mine", 1, None).await),
        not_trusted(anna.drain_node(weft_client::NodeId(1), true).await),
    ] {
        assert!(why.contains("role admin"), "{why}");
    }

    // Revocation applies to existing connections too.
    admin.revoke_user("anna").await.unwrap();
    until("anna's existing connection to be rejected", async || {
        matches!(anna.whoami().await, Err(Error::Refused(Refusal::NotTrusted { .. })))
    })
    .await;
    until("anna's new connections to be rejected", async || {
        matches!(connect(&nodes[0], &credential).await, Err(Error::Refused(Refusal::NotTrusted { why })) if why.contains("revoked"))
    })
    .await;
    assert!(admin.users().await.unwrap().iter().any(|user| user.principal.name == "anna" && user.revoked));
}

#[tokio::test(flavor = "multi_thread")]
async fn users_cannot_call_node_rpcs_and_plain_text_is_rejected() {
    let (machines, nodes, admin, _) = two().await;
    let (_, credential) = admin.add_user(user("anna", "1000")).await.unwrap();
    let parts = ClientEnv::with_credential(&credential).unwrap();
    let channel = || link::channel(parts.dial.clone(), nodes[0].addr()).unwrap();
    let refused = |status: tonic::Status| match status::from_status(&status) {
        Refusal::NotTrusted { why } => why,
        other => panic!("{other}"),
    };
    let vote = RaftClient::new(channel()).call(pb::RaftMessage::default()).await.map(drop);
    assert!(refused(vote.unwrap_err()).contains("may be called only by nodes"));
    let beat = pb::HeartbeatRequest { envelope: envelope(), node: 2, ..pb::HeartbeatRequest::default() };
    let beat = SiteClient::new(channel()).heartbeat(beat).await.map(drop);
    assert!(refused(beat.unwrap_err()).contains("may be called only by nodes"));
    let renew = pb::RenewRequest { envelope: envelope(), node: 2, ..pb::RenewRequest::default() };
    assert!(
        refused(SiteClient::new(channel()).renew(renew).await.map(drop).unwrap_err())
            .contains("may be called only by nodes")
    );

    let mut options = ConnectOptions::new([nodes[0].addr()]);
    options.deadline = Duration::from_secs(1);
    assert!(Client::connect(options, ClientEnv::real()).await.is_err(), "plain text");

    // Another cluster with its own CA neither trusts this one nor is trusted by it.
    let alien = Machine::new();
    let (_, theirs) = setup::init_with_tls(&alien.settings, "alien", 1, 1, &alien.env).await.unwrap();
    let mut options = ConnectOptions::new([nodes[0].addr()]);
    options.deadline = Duration::from_secs(1);
    assert!(Client::connect(options, ClientEnv::with_credential(&theirs).unwrap()).await.is_err());

    // The audit log names the user and the denied call, and contains no secret.
    until("the audit log entries", async || {
        let text = machines[0].audit().await;
        text.contains("user anna") && text.contains("Raft/Call") && text.contains("refused")
    })
    .await;
    let secret = credential.print();
    let key = secret.split("PRIVATE KEY-----\n").nth(1).unwrap().lines().next().unwrap();
    assert!(key.len() > 20 && !machines[0].audit().await.contains(key));
}

/// A node's key authenticates only that node, even if the request claims to be forwarded.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_cannot_act_for_another_node() {
    let (machines, nodes, _, _) = two().await;
    let second = Credential::parse(&read(&*machines[1].env.disk, "trust").await).expect("its certificate");
    let parts = ClientEnv::with_credential(&second).unwrap();
    let Identity { node, incarnation, .. } = nodes[0].identity().clone();
    for asked in &nodes {
        let mut site = SiteClient::new(link::channel(parts.dial.clone(), asked.addr()).unwrap());
        let passed_on = MetadataValue::from_static("1");
        let mut renew = tonic::Request::new(pb::RenewRequest {
            envelope: envelope(),
            node: node.0,
            incarnation: incarnation.0,
            public_key: vec![7u8; 32].into(),
        });
        renew.metadata_mut().insert(PASSED, passed_on.clone());
        let mut beat = tonic::Request::new(pb::HeartbeatRequest {
            envelope: envelope(),
            node: node.0,
            incarnation: incarnation.0,
            addr: "127.0.0.1:9".into(),
            ..pb::HeartbeatRequest::default()
        });
        beat.metadata_mut().insert(PASSED, passed_on);
        for said in [refusal(site.renew(renew).await), refusal(site.heartbeat(beat).await)] {
            assert!(
                matches!(&said, Refusal::NotTrusted { why } if why.contains("sent a request on behalf of")),
                "{said}"
            );
        }
    }
}

/// A node renews its certificate automatically, a month before expiry.
#[tokio::test(flavor = "multi_thread")]
async fn expiry_is_reported_in_advance_and_node_certificates_are_renewed() {
    const DAY_S: u64 = 86_400;
    let (machines, nodes, admin, _) = two().await;
    admin.add_user(user("anna", "1000")).await.unwrap();
    admin.add_user(NewUser { days: 10, ..user("bert", "1000") }).await.unwrap();
    until("bert to be counted", async || metric(&nodes[0], "weft_users_expiring").await == 1).await;
    let authority = metric(&nodes[0], "weft_authority_left_seconds").await;
    assert!((3649 * DAY_S..=3650 * DAY_S).contains(&authority), "{authority}");

    let left = async |node: &Node| metric(node, "weft_certificate_left_seconds").await / DAY_S;
    let later = |days: i64| machines.iter().for_each(|machine| machine.clock.by(days * 86_400));
    later(58);
    for node in &nodes {
        assert!((31..=32).contains(&left(node).await), "it is valid for 90 days");
    }
    later(61);
    for node in &nodes {
        until("a renewed certificate", async || left(node).await >= 89).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ca_rotation_causes_no_interruption() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, credential) = admin.add_user(user("anna", "1000")).await.unwrap();
    let anna = connect(&nodes[0], &credential).await.unwrap();
    admin.rotate_ca().await.unwrap();
    // Old credentials keep working, also on new connections, and so do the connections between nodes.
    for _ in 0..20 {
        anna.refresh_map().await.expect("no error during the CA rotation");
        connect(&nodes[1], &credential).await.expect("no error").close().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let (_, renewed) = admin.renew_user("anna", 0).await.unwrap();
    let (_, boss) = admin.renew_user("admin", 0).await.unwrap();
    assert_ne!(renewed.held.certificate, credential.held.certificate);
    until("both nodes to accept the new CA", async || {
        let mut both = true;
        for node in &nodes {
            both &= connect(node, &renewed).await.is_ok();
        }
        both
    })
    .await;
    let boss = connect(&nodes[0], &boss).await.unwrap();
    until("the old CA to be dropped", async || boss.drop_old_cas().await.is_ok()).await;
    until("the old CA's certificates to be rejected", async || {
        matches!(connect(&nodes[0], &credential).await, Err(Error::Refused(Refusal::NotTrusted { why }))
            if why.contains("not signed by this cluster's CA"))
            || ClientEnv::with_credential(&credential).is_err()
    })
    .await;
    until("the open connection to end", async || anna.whoami().await.is_err()).await;
    connect(&nodes[1], &renewed).await.expect("the new CA's certificates are valid").whoami().await.unwrap();
}

/// Rotates and drops in quick succession, as a script would. Dropping the CA before all nodes have new certificates
/// would lock them out and lose the cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_ca_is_dropped_only_once_no_node_needs_it() {
    let (machines, nodes, admin, _) = two().await;
    admin.rotate_ca().await.unwrap();
    let (_, boss) = admin.renew_user("admin", 0).await.unwrap();
    until("the old CA to be dropped", async || admin.drop_old_cas().await.is_ok()).await;
    // Restart, so that no connection verified under the old CA remains.
    drop(admin);
    futures::future::join_all(nodes.map(Node::shutdown)).await;
    let nodes = [machines[0].start().await, machines[1].start().await];
    let boss = connect(&nodes[1], &boss).await.expect("the cluster still works");
    let root = boss.volume("root").await.unwrap();
    root.mkdir(&Cred::root(), Ino::ROOT, name("later"), 0o755).await.expect("the two nodes trust each other");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_credential_file_is_reloaded_only_for_the_same_user() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, anna) = admin.add_user(user("anna", "1000")).await.unwrap();
    let (_, bert) = admin.add_user(user("bert", "0")).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("credential");
    anna.store(&file).unwrap();
    let parts = ClientEnv::with_credential_file(&anna, &file).unwrap();
    let client = Client::connect(ConnectOptions::new([nodes[0].addr()]), parts.clone()).await.unwrap();
    let first = parts.dial.shown().unwrap();
    bert.replace(&file).unwrap();
    parts.dial.reload().await;
    assert!(Arc::ptr_eq(&first, &parts.dial.shown().unwrap()), "sessions and files are anna's");
    let (_, renewed) = admin.renew_user("anna", 0).await.unwrap();
    renewed.replace(&file).unwrap();
    until("the new credential to be used", async || !Arc::ptr_eq(&first, &parts.dial.shown().unwrap())).await;
    assert_eq!(first, parts.dial.shown().unwrap(), "it is the same user to the cluster");
    assert!(matches!(client.whoami().await.unwrap(), Whoami::User(who) if who.name == "anna"));
}
