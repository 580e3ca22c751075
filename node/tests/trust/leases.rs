//! Under a write lease a mount enforces the same rules as the cluster. A credential acts only as the ids that it lists,
//! and a rejected operation does not take acknowledged ones with it.

use weft_client::{Cred, Ino, Refusal};
use weft_core::access::principal::NOBODY;
use weft_core::ids::Seq;
use weft_core::namespace::lease::WriteBackItem;
use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_proto::convert::{apply_request, parse_apply_reply};

use crate::trust::common::*;

#[tokio::test(flavor = "multi_thread")]
async fn credential_ids_are_enforced_under_a_write_lease() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, credential) = admin.add_user(user("anna", "1000")).await.unwrap();
    let anna = connect_with(&nodes[0], &credential, true).await.unwrap();
    let volume = anna.volume("root").await.unwrap();
    // Like a machine's root user on its mount.
    let dir = volume.mkdir(&Cred::root(), Ino::ROOT, name("dir"), 0o777).await.unwrap();
    assert_eq!(dir.uid, NOBODY);
    let make = async |uid: u32, called: &str| {
        volume.create(&as_uid(uid), dir.ino, name(called), 0o644, true).await.map(|(attr, _)| (attr.uid, attr.gid))
    };
    assert_eq!(make(0, "root").await, Ok((NOBODY, NOBODY)));
    assert_eq!(make(1000, "own").await, Ok((1000, 1000)));
    assert_eq!(make(1001, "another").await.unwrap_err().errno(), 13);
    assert_eq!(make(1000, "later").await, Ok((1000, 1000)));
    assert!(anna.lease_stats().held >= 3, "answered locally: {:?}", anna.lease_stats());
    volume.sync().await.expect("the acknowledged operations are committed");

    let theirs = admin.volume("root").await.unwrap();
    let listed = theirs.readdir(&Cred::root(), dir.ino, None, 100, true).await.unwrap().entries;
    let owners: Vec<_> = listed.iter().map(|entry| entry.attr.as_ref().unwrap().uid).collect();
    assert_eq!((listed.len(), owners.iter().sum::<u32>()), (3, NOBODY + 2000));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unauthorised_operation_in_a_write_back_batch_fails_alone() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, credential) = admin.add_user(user("anna", "1000")).await.unwrap();
    let root = admin.volume("root").await.unwrap();
    let info = root.info();
    let hand = RawSession::open(&nodes, &credential, info.space, info.group).await;
    let apply = async |seq: u64, op: Op| {
        let envelope = weft_proto::convert::Envelope { seq: Seq(seq), cred: as_uid(1000), ..hand.envelope() };
        let reply = hand.meta().apply(apply_request(envelope, hand.group, info.id, &op)).await.unwrap();
        parse_apply_reply(reply.into_inner()).unwrap()
    };
    let Outcome::Created { attr: dir, .. } =
        apply(1, Op::Mkdir { parent: Ino::ROOT, name: name("held"), mode: 0o777 }).await
    else {
        panic!("no directory")
    };
    let Outcome::Leased { first, now, .. } = apply(2, Op::Lease { dir: dir.ino, numbers: 8 }).await else {
        panic!("no lease")
    };
    let held = |nth: u64, uid: u32| WriteBackItem {
        root: dir.ino,
        new_ino: Some(Ino(first.0 + nth)),
        time: now,
        cred: as_uid(uid),
        op: Op::Create { parent: dir.ino, name: name(&format!("{nth}")), mode: 0o644, exclusive: true },
    };
    // The second uses a uid that the credential does not list, and the last a name that already exists.
    let mut items = vec![held(0, 1000), held(1, 1001), held(2, 1000), held(3, 1000)];
    items[3].op = items[0].op.clone();
    let Outcome::Held { refused } = apply(3, Op::Held { items, give_up: vec![dir.ino] }).await else {
        panic!("unexpected outcome")
    };
    let refused: Vec<_> = refused.into_iter().map(|(at, refusal)| (at, refusal.errno())).collect();
    assert_eq!(refused, [(1, 13), (3, 17)], "each error carries its index");
    assert_eq!(root.readdir(&Cred::root(), dir.ino, None, 100, false).await.unwrap().entries.len(), 2);
    // An unlisted uid in the envelope fails the whole request.
    let envelope = weft_proto::convert::Envelope { seq: Seq(4), cred: as_uid(1001), ..hand.envelope() };
    let op = Op::Mkdir { parent: Ino::ROOT, name: name("no"), mode: 0o777 };
    let said = refusal(hand.meta().apply(apply_request(envelope, hand.group, info.id, &op)).await);
    assert!(matches!(&said, Refusal::NotTrusted { why } if why.contains("uid 1001")), "{said}");
}
