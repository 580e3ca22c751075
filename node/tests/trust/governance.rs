//! Policies hold for a client that names inodes and chunks by number.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use weft_client::governance::{Change, PolicyUpdate};
use weft_client::{Client, Cred, Error, Ino, Refusal, RenameMode, Volume};
use weft_core::ids::Seq;
use weft_core::namespace::inode::ExtentBody;
use weft_core::namespace::op::{Op, WriteBackItem};
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::query::{Answer, Query};
use weft_proto::convert::{Envelope, apply_request, parse_apply_reply, parse_query_reply, query_request};

use crate::trust::chunks::ChunkRequester;
use crate::trust::common::*;

async fn set_policy(admin: &Client, create: bool, read: &str) {
    let update = PolicyUpdate { read: read.parse().ok(), write: "p".parse().ok(), ..PolicyUpdate::default() };
    admin.govern(Change::SetPolicy { name: "risk".into(), create, update }).await.unwrap();
}

async fn write(volume: &Volume, dir: Ino, file: &str, len: usize) -> Result<Ino, Error> {
    let file = volume.create_file(&Cred::root(), dir, name(file), 0o666, true).await?.0;
    let written = file.write_at(0, vec![7; len].into()).await;
    written.and(file.close().await).map(|()| file.ino())
}

fn refused<T>(result: Result<T, Error>) -> Option<Refusal> {
    result.err().and_then(|error| error.refusal().cloned())
}

#[tokio::test(flavor = "multi_thread")]
async fn numbers_give_no_more_than_paths() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, anna) = admin.add_user(user("anna", "1000")).await.unwrap();
    let (_, intern) = admin.add_user(user("intern", "1000")).await.unwrap();
    let volume = admin.volume("root").await.unwrap();
    let root = Cred::root();
    let cred = as_uid(1000);
    let mkdir = async |dir, mode| volume.mkdir(&root, Ino::ROOT, name(dir), mode).await.unwrap().ino;
    let risk = mkdir("risk", 0o777).await;
    let private = mkdir("private", 0o700).await;
    let secret = write(&volume, risk, "secret", 100_000).await.unwrap();
    let hidden = write(&volume, private, "a", 10).await.unwrap();
    let open = write(&volume, Ino::ROOT, "b", 100_000).await.unwrap();
    let before = volume.take_snapshot(&root, name("before"), &[]).await.unwrap();
    set_policy(&admin, true, "!u:intern").await;
    volume.set_policy(risk, "risk", true).await.unwrap();
    admin.clone_volume(&volume, &before, "clone", None).await.unwrap();

    let allowed = connect(&nodes[0], &anna).await.unwrap();
    let denied = connect(&nodes[0], &intern).await.unwrap();
    for (client, expected) in [(&allowed, None), (&denied, Some(Refusal::Denied))] {
        let live = client.volume("root").await.unwrap();
        for volume in [live.at(&before), client.volume("clone").await.unwrap(), live] {
            let read = async { volume.open(&cred, secret, true, false).await?.read_at(0, 100_000).await }.await;
            assert!(read.as_ref().map_or(true, |data| data[..] == [7; 100_000]));
            assert_eq!(refused(read), expected);
            assert_eq!(
                refused(volume.open(&cred, hidden, true, false).await),
                Some(Refusal::Denied),
                "mode 700 above it"
            );
        }
    }
    // The intern may write there, but cannot move the data to where it could read it.
    let own = denied.volume("root").await.unwrap();
    let moved = own.rename(&cred, risk, name("secret"), Ino::ROOT, name("out"), RenameMode::NoReplace).await;
    assert_eq!(refused(moved), Some(Refusal::CrossVolume));
    assert_eq!(refused(own.link(&cred, secret, Ino::ROOT, name("out")).await), Some(Refusal::CrossVolume));
    assert!(refused(own.set_policy(risk, "risk", false).await).is_some());

    let space = volume.info().space;
    let group = volume.info().group;
    let map = async |hand: &RawSession, ino| {
        let envelope = Envelope { cred: cred.clone(), ..hand.envelope() };
        let query = Query::Map { ino, offset: 0, limit: 1 };
        let reply = hand.meta().query(query_request(envelope, group, volume.id(), &query)).await.ok()?.into_inner();
        let ticket = reply.tickets[0].clone();
        let Ok(Answer::Map { extents, .. }) = parse_query_reply(reply) else { panic!("no map") };
        let ExtentBody::Chunk { chunk, pg, .. } = extents[0].body else { panic!("inline") };
        Some((pg, chunk, ticket))
    };
    let annas = RawSession::open(&nodes, &anna, space, group).await;
    let interns = RawSession::open(&nodes, &intern, space, group).await;
    let (pg, chunk, ticket) = map(&annas, secret).await.unwrap();
    let (.., other) = map(&interns, open).await.unwrap();
    assert!(map(&interns, secret).await.is_none());
    let get = async |hand: &RawSession, ticket: &Bytes| {
        let envelope = Envelope { capability: hand.capability.clone(), ..hand.envelope() };
        ChunkRequester { hand, node: &nodes[0], pg, chunk }.get_with(envelope, space, ticket.clone()).await
    };
    assert_eq!(get(&annas, &ticket).await, Ok(4096));
    for shown in [Bytes::new(), ticket, other] {
        assert_eq!(get(&interns, &shown).await, Err(Refusal::Denied));
    }

    set_policy(&admin, false, "p").await;
    assert!(own.open(&cred, secret, true, false).await.is_ok(), "with the same credential");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_is_exact_under_write_leases() {
    const QUOTA: u64 = 3_000_000;
    let (_machines, nodes, admin, _) = two().await;
    let (_, writer) = admin.add_user(user("writer", "*")).await.unwrap();
    let volume = admin.create_volume("limited", 1, None).await.unwrap();
    volume.set_quota(QUOTA, 0).await.unwrap();
    let fill = async |seed: u64| {
        let client = connect_with(&nodes[0], &writer, true).await.unwrap();
        let mut rng = SmallRng::seed_from_u64(seed);
        let volume = client.volume("limited").await.unwrap();
        let dir = volume.mkdir(&Cred::root(), Ino::ROOT, name(&seed.to_string()), 0o777).await.unwrap().ino;
        let mut written = 0;
        let mut len = 0;
        for nth in 0.. {
            len = rng.random_range(1..20_000);
            match write(&volume, dir, &nth.to_string(), len).await {
                Ok(_) => written += len as u64,
                failed => {
                    assert_eq!(refused(failed), Some(Refusal::QuotaExceeded));
                    break;
                }
            }
        }
        // It reports the file that was refused once more. The usage shows that all others are whole.
        assert!(matches!(refused(client.close().await), None | Some(Refusal::QuotaExceeded)));
        (written, len as u64, client.lease_stats().held)
    };
    let (first, second) = tokio::join!(fill(1), fill(2));
    let used = volume.statfs(&Cred::root()).await.unwrap().bytes;
    assert_eq!(used, first.0 + second.0);
    assert!(used <= QUOTA && used + first.1.min(second.1) > QUOTA, "{used} bytes, {first:?}, {second:?}");
    assert!(first.2 + second.2 > 100, "most files are written under a lease: {first:?}, {second:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn durable_appends_do_not_reserve_quota_each_time() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, writer) = admin.add_user(user("writer", "*")).await.unwrap();
    admin.create_volume("limited", 1, None).await.unwrap().set_quota(1 << 40, 0).await.unwrap();
    let client = connect_with(&nodes[0], &writer, true).await.unwrap();
    let volume = client.volume("limited").await.unwrap();
    let dir = volume.mkdir(&Cred::root(), Ino::ROOT, name("dir"), 0o777).await.unwrap().ino;
    let log = volume.create_file(&Cred::root(), dir, name("log"), 0o666, true).await.unwrap().0;

    for _ in 0..50 {
        log.append(vec![7; 1024].into()).await.unwrap();
        log.sync().await.unwrap();
    }
    let before = client.lease_stats();
    assert!(before.taken < 10, "{before:?}");

    for nth in 0..20 {
        write(&volume, dir, &nth.to_string(), 10).await.unwrap();
    }
    assert!(client.lease_stats().held >= before.held + 20, "the lease still serves new files");
    log.close().await.unwrap();
    client.close().await.unwrap();
    assert_eq!(admin.volume("limited").await.unwrap().statfs(&Cred::root()).await.unwrap().bytes, 50 * 1024 + 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_back_batch_does_not_reach_outside_its_lease() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, intern) = admin.add_user(user("intern", "1000")).await.unwrap();
    let volume = admin.volume("root").await.unwrap();
    let root = Cred { umask: 0, ..Cred::root() };
    let mkdir = async |parent, dir, mode| volume.mkdir(&root, parent, name(dir), mode).await.unwrap().ino;
    let start = mkdir(Ino::ROOT, "start", 0o777).await;
    let outer = mkdir(Ino::ROOT, "outer", 0o777).await;
    let risk = mkdir(start, "risk", 0o777).await;
    let plain = mkdir(start, "plain", 0o777).await;
    for dir in [risk, plain] {
        write(&volume, dir, "f", 10).await.unwrap();
    }
    set_policy(&admin, true, "!u:intern").await;
    volume.set_policy(risk, "risk", true).await.unwrap();
    let info = volume.info();
    let cred = as_uid(1000);
    let hand = RawSession::open(&nodes, &intern, info.space, info.group).await;
    let apply = async |seq, op: Op| {
        let envelope = Envelope { seq: Seq(seq), cred: cred.clone(), ..hand.envelope() };
        parse_apply_reply(
            hand.meta().apply(apply_request(envelope, info.group, info.id, &op)).await.unwrap().into_inner(),
        )
    };
    let Ok(Outcome::Leased { now, .. }) = apply(1, Op::Lease { dir: outer, numbers: 1 }).await else {
        panic!("no lease")
    };
    let move_out = |parent: Ino| {
        let new_name = name(&parent.to_string());
        let mode = RenameMode::NoReplace;
        let op = Op::Rename { parent, name: name("f"), new_parent: outer, new_name, mode };
        WriteBackItem { root: outer, new_ino: None, time: now, cred: cred.clone(), op }
    };
    let outcome = apply(2, Op::Held { items: [risk, plain].map(move_out).into(), give_up: vec![outer] }).await;
    assert_eq!(outcome, Ok(Outcome::Held { refused: vec![(0, Refusal::Denied), (1, Refusal::Denied)] }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_lease_does_not_reach_a_governed_directory_below_it() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, intern) = admin.add_user(user("intern", "1000")).await.unwrap();
    let volume = admin.volume("root").await.unwrap();
    let root = Cred { umask: 0, ..Cred::root() };
    let mkdir = async |parent, dir| volume.mkdir(&root, parent, name(dir), 0o777).await.unwrap().ino;

    // They move after their policy is attached, so that `top` is not on the way to an attached path.
    let top = mkdir(Ino::ROOT, "top").await;
    let risk = mkdir(Ino::ROOT, "risk").await;
    let empty = mkdir(Ino::ROOT, "empty").await;
    for dir in [top, risk] {
        write(&volume, dir, "f", 10).await.unwrap();
    }
    let only_others = "!u:intern".parse().ok();
    let update = PolicyUpdate { read: only_others.clone(), write: only_others, ..PolicyUpdate::default() };
    admin.govern(Change::SetPolicy { name: "risk".into(), create: true, update }).await.unwrap();
    for (dir, called) in [(risk, "risk"), (empty, "empty")] {
        volume.set_policy(dir, "risk", true).await.unwrap();
        volume.rename(&root, Ino::ROOT, name(called), top, name(called), RenameMode::NoReplace).await.unwrap();
    }

    let info = volume.info();
    let cred = as_uid(1000);
    let hand = RawSession::open(&nodes, &intern, info.space, info.group).await;
    let apply = async |seq, op: Op| {
        let envelope = Envelope { seq: Seq(seq), cred: cred.clone(), ..hand.envelope() };
        let reply = hand.meta().apply(apply_request(envelope, info.group, info.id, &op)).await.unwrap();
        parse_apply_reply(reply.into_inner())
    };
    let Ok(Outcome::LeasedForRemoval { dirs, now }) =
        apply(1, Op::LeaseForRemoval { dirs: vec![top, risk, empty] }).await
    else {
        panic!("no lease")
    };
    assert_eq!(dirs, [top]);

    let ops = [
        Op::Unlink { parent: risk, name: name("f") },
        Op::Rename { parent: risk, name: name("f"), new_parent: top, new_name: name("g"), mode: RenameMode::NoReplace },
        Op::Rmdir { parent: top, name: name("empty") },
        Op::Unlink { parent: top, name: name("f") },
    ];
    let items = ops.map(|op| WriteBackItem { root: top, new_ino: None, time: now, cred: cred.clone(), op }).into();
    let refused = (0..3).map(|nth| (nth, Refusal::Denied)).collect();
    assert_eq!(apply(2, Op::Held { items, give_up: vec![top] }).await, Ok(Outcome::Held { refused }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_within_a_directory_keeps_the_write_lease() {
    let (_machines, nodes, admin, _) = two().await;
    admin.volume("root").await.unwrap().guard().await.unwrap();
    let client = connect_with(&nodes[0], &admin.add_user(user("writer", "*")).await.unwrap().1, true).await.unwrap();
    let volume = client.volume("root").await.unwrap();
    let root = Cred::root();
    let dir = volume.mkdir(&root, Ino::ROOT, name("dir"), 0o777).await.unwrap().ino;
    let file = write(&volume, dir, "f", 10).await.unwrap();
    let inner = volume.mkdir(&root, dir, name("inner"), 0o777).await;
    let held = client.lease_stats().held;
    volume.link(&root, file, dir, name("g")).await.unwrap();
    assert_eq!(client.lease_stats().held, held + 1);
    assert_eq!(refused(volume.link(&root, file, inner.unwrap().ino, name("g")).await), Some(Refusal::CrossVolume));
}

/// The files of the Iceberg table `pay` in a namespace. Returns its directory.
async fn make_table(volume: &Volume, namespace: Ino) -> Ino {
    let root = Cred::root();
    let dir = volume.mkdir(&root, namespace, name("pay"), 0o777).await.unwrap().ino;
    let names = volume.mkdir(&root, namespace, name(".iceberg"), 0o777).await.unwrap().ino;

    let pointer = (dir, ".weft-table.json", r#"{"name":{"namespace":"..","table":"pay"}}"#);
    for (dir, file, text) in [pointer, (names, "pay.table", r#"{"directory":"pay"}"#)] {
        let file = volume.create_file(&root, dir, name(file), 0o666, true).await.unwrap().0;
        file.write_at(0, text.into()).await.unwrap();
        file.close().await.unwrap();
    }
    dir
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_has_moved_keeps_its_policy_in_snapshots_and_clones() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, anna) = admin.add_user(user("anna", "1000")).await.unwrap();
    let (_, intern) = admin.add_user(user("intern", "1000")).await.unwrap();
    let volume = admin.volume("root").await.unwrap();
    let root = Cred::root();
    let mkdir = async |dir| volume.mkdir(&root, Ino::ROOT, name(dir), 0o777).await.unwrap().ino;

    let staging = mkdir("staging").await;
    let table = make_table(&volume, staging).await;
    let rows = write(&volume, table, "rows", 10).await.unwrap();
    let open = write(&volume, staging, "open", 10).await.unwrap();
    let before = volume.take_snapshot(&root, name("before"), &[]).await.unwrap();

    let sales = mkdir("sales").await;
    set_policy(&admin, true, "!u:intern").await;
    volume.set_policy(sales, "risk", true).await.unwrap();
    volume.rename(&root, staging, name("pay"), sales, name("pay"), RenameMode::NoReplace).await.unwrap();
    // The policy follows its namespace.
    volume.rename(&root, Ino::ROOT, name("sales"), Ino::ROOT, name("moved"), RenameMode::NoReplace).await.unwrap();
    admin.clone_volume(&volume, &before, "clone", None).await.unwrap();

    for file in ["rows", ".weft-table.json"] {
        volume.unlink(&root, table, name(file)).await.unwrap();
    }
    volume.rmdir(&root, sales, name("pay")).await.unwrap();
    admin.clone_volume(&volume, &before, "after-purge", None).await.unwrap();

    for (user, expected) in [(&anna, None), (&intern, Some(Refusal::Denied))] {
        let client = connect(&nodes[0], user).await.unwrap();
        let named = async |name| client.volume(name).await.unwrap();
        for copy in [named("clone").await, named("after-purge").await, named("root").await.at(&before)] {
            assert_eq!(refused(copy.open(&as_uid(1000), rows, true, false).await), expected);
            assert_eq!(refused(copy.open(&as_uid(1000), open, true, false).await), None);
        }
    }
    let in_origin = volume.attachments(&root).await.unwrap().unwrap();
    assert!(in_origin.iter().all(|(path, _)| !path.starts_with("/staging")), "{in_origin:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_was_renamed_to_a_governed_path_stays_closed_after_its_removal() {
    let (_machines, nodes, admin, _) = two().await;
    let (_, intern) = admin.add_user(user("intern", "1000")).await.unwrap();
    let volume = admin.volume("root").await.unwrap();
    let root = Cred::root();
    let new = volume.mkdir(&root, Ino::ROOT, name("new"), 0o777).await.unwrap().ino;
    let rows = write(&volume, new, "rows", 10).await.unwrap();
    let before = volume.take_snapshot(&root, name("before"), &[]).await.unwrap();

    set_policy(&admin, true, "!u:intern").await;
    admin.attach_at(volume.info(), "/pay", "risk").await.unwrap();
    volume.rename(&root, Ino::ROOT, name("new"), Ino::ROOT, name("pay"), RenameMode::NoReplace).await.unwrap();

    volume.unlink(&root, new, name("rows")).await.unwrap();
    volume.rmdir(&root, Ino::ROOT, name("pay")).await.unwrap();

    let then = connect(&nodes[0], &intern).await.unwrap().volume("root").await.unwrap().at(&before);
    assert_eq!(refused(then.open(&as_uid(1000), rows, true, false).await), Some(Refusal::Denied));
}
