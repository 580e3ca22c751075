//! Secrets never appear in the nodes' logs or audit files.

use std::io;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use parking_lot::Mutex;
use tracing_subscriber::fmt::MakeWriter;
use weft_client::{Credential, Ino};
use weft_core::ids::GroupId;
use weft_core::site::trust;
use weft_node::node::Node;
use weft_node::site::setup;
use weft_node::trust::token::JoinToken;

use crate::trust::common::*;

/// Captures all log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Log {
    type Writer = Log;
    fn make_writer(&'a self) -> Log {
        self.clone()
    }
}

/// The text encodings in which a part of a secret could appear.
fn shapes(secret: &[u8]) -> Vec<String> {
    let part = &secret[4..];
    let hex = |digits: fn(&u8) -> String| part[..8].iter().map(digits).collect::<String>();
    let list = part[..8].iter().map(u8::to_string).collect::<Vec<_>>();
    let escaped = format!("{:?}", Bytes::copy_from_slice(&part[..8]));
    let mut shapes = vec![
        hex(|byte| format!("{byte:02x}")),
        hex(|byte| format!("{byte:02X}")),
        list.join(", "),
        list.join(","),
        escaped[2..escaped.len() - 1].to_string(),
    ];
    // Base64 encodes groups of three bytes, so try all three alignments.
    for shift in 0..3 {
        let three_times = &part[shift..shift + 9];
        shapes.extend([STANDARD_NO_PAD.encode(three_times), URL_SAFE_NO_PAD.encode(three_times)]);
    }
    shapes
}

/// The private seed of an Ed25519 key in PKCS#8.
fn private(key: &[u8]) -> Vec<u8> {
    key[16..48].to_vec()
}

fn keys_of_site(node: &Node, secrets: &mut Vec<(&str, Vec<u8>)>) {
    let view = node.groups().unwrap().group(GroupId::SYSTEM).unwrap().local_view().unwrap();
    let record = trust::record(&*view).unwrap().unwrap();
    secrets.extend(record.authorities.iter().map(|each| ("a CA key", private(each.key.bytes()))));
    secrets.extend(record.keys.iter().map(|key| ("a capability key", key.secret.bytes().to_vec())));
}

// Single-threaded, so that the subscriber sees everything that the nodes log.
#[tokio::test]
async fn logs_and_audit_files_contain_no_secrets() {
    let log = Log::default();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_writer(log.clone()).finish();
    // With a single subscriber, the first thread to reach a call site caches for all threads whether it is enabled, and
    // other tests have no subscriber. With two, tracing consults both.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
    let _logged = tracing::subscriber::set_default(subscriber);
    let mut secrets = Vec::new();
    let machines = [Machine::new(), Machine::new()];
    let (_, boss) = setup::init_with_tls(&machines[0].settings, "test", 1, 2, &machines[0].env).await.unwrap();
    let first = machines[0].start().await;
    let admin = connect(&first, &boss).await.unwrap();
    let token: JoinToken = admin.join_token(60).await.unwrap().parse().unwrap();
    let mut wrong = token.clone();
    wrong.secret[0] ^= 1;
    let join = async |token: &JoinToken| {
        setup::join_with(&machines[1].settings, first.addr(), Some(token), &machines[1].env).await
    };
    assert!(join(&wrong).await.is_err());
    join(&token).await.unwrap();
    let second = machines[1].start().await;
    let (_, anna) = admin.add_user(user("anna", "1000")).await.unwrap();
    secrets.extend([("a join token", token.secret.to_vec()), ("a wrong join token", wrong.secret.to_vec())]);
    secrets.extend([&boss, &anna].map(|user| ("a user's key", private(&user.held.key))));
    let node_keys = async |secrets: &mut Vec<(&str, Vec<u8>)>| {
        for machine in &machines {
            let held = Credential::parse(&read(&*machine.env.disk, "trust").await).unwrap().held;
            secrets.push(("a node's key", private(&held.key)));
        }
    };
    node_keys(&mut secrets).await;
    keys_of_site(&first, &mut secrets);

    // Rotate all keys once, and provoke some denied requests.
    admin.rotate_ca().await.unwrap();
    admin.replace_keys().await.unwrap();
    let before = secrets.len();
    until("new certificates", async || {
        secrets.truncate(before);
        node_keys(&mut secrets).await;
        let (old, new) = secrets.split_at(before);
        new.iter().all(|key| !old.contains(key))
    })
    .await;
    keys_of_site(&first, &mut secrets);
    let theirs = connect(&second, &anna).await.unwrap();
    assert!(theirs.users().await.is_err());
    let volume = theirs.volume("root").await.unwrap();
    volume.mkdir(&as_uid(1000), Ino::ROOT, name("dir"), 0o700).await.unwrap();
    let locked = volume.mkdir(&as_uid(1000), Ino::ROOT, name("locked"), 0o000).await.unwrap().ino;
    assert!(volume.mkdir(&as_uid(1000), locked, name("no"), 0o700).await.is_err());
    theirs.close().await.unwrap();

    let mut outputs = vec![("the log", String::from_utf8_lossy(&log.0.lock()).into_owned())];
    for machine in &machines {
        outputs.push(("the audit log", machine.audit().await));
        outputs.push(("the audit log of changes", read(&*machine.env.disk, "audit/changes").await));
    }
    assert!(
        outputs[0].1.contains("renewed this node's certificate") && outputs[0].1.contains("DEBUG"),
        "the log was captured"
    );
    assert_eq!(secrets.len(), 14);
    for (what, secret) in &secrets {
        for shape in shapes(secret) {
            let found = outputs.iter().find(|(_, text)| text.contains(&shape));
            assert!(found.is_none(), "{what} is in {}", found.unwrap().0);
        }
    }
}

#[test]
fn a_secret_is_detected_in_every_encoding() {
    let secret: Vec<u8> = (40..72).map(|byte: u8| byte.wrapping_mul(7)).collect();
    let hex = secret.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let around = |before: usize| STANDARD_NO_PAD.encode([&vec![1; before][..], &secret].concat());
    let texts =
        [hex, format!("{secret:?}"), format!("{:?}", Bytes::from(secret.clone())), around(0), around(1), around(2)];
    for text in texts {
        assert!(shapes(&secret).iter().any(|shape| text.contains(shape)), "{text}");
    }
}
