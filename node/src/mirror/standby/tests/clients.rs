//! Clients that stay connected during a switchover.

use std::sync::Arc;

use futures::FutureExt;
use tokio::time::Instant;
use weft_client::fs::Fs;
use weft_client::{Cred, Lock, Name, XattrMode, XattrName};
use weft_core::entry::{Caller, Command};
use weft_core::ids::{ClientId, Ino, Seq};
use weft_core::image::intake::ImageStep;
use weft_core::namespace::fence;
use weft_core::namespace::lease::{self, LeaseInfo, WriteBackItem};
use weft_core::namespace::op::Op;

use super::support::{PATIENCE, capture_logs, until};
use super::{Cluster, Pair, connect};
use crate::image::step;
use crate::meta::Group;

/// Gives a write lease in the volume `other` to a client that never answers.
async fn silent_writer(source: &Cluster) -> (Arc<Group>, LeaseInfo) {
    let other = source.client.volume("other").await.unwrap();
    let dir = other.mkdir(&Cred::root(), Ino::ROOT, Name::parse("leased").unwrap(), 0o755).await.unwrap().ino;
    let group = source.node.groups().unwrap().group(other.info().group).unwrap();
    let client = ClientId::new(source.node.identity().site, 1 << 30);
    let space = other.info().space;
    let volume = other.id();

    group.propose(None, Command::OpenSession { client, space }).await.unwrap();
    group.sessions().lock().seen((client, space), Instant::now() + PATIENCE);
    let caller = Caller { client, space, seq: Seq(1), acked_below: Seq(1), cred: Cred::root() };
    group.propose(Some(caller), Command::Op { volume, op: Op::Lease { dir, numbers: 8 } }).await.unwrap();
    (group, LeaseInfo { volume, dir, client, space, shared: false })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_is_given_up_rather_than_discard_a_silent_mounts_changes() {
    capture_logs();
    let Pair { source, standby, site, rounds, .. } = Pair::start().boxed_local().await;
    drop(rounds);

    let (group, LeaseInfo { volume, dir, client, space, .. }) = silent_writer(&source).await;

    let error = standby.client.switch_over(site, &|_| {}).boxed_local().await.unwrap_err().to_string();
    assert!(error.contains(&format!("weft session end {client}-{space}")), "{error}");
    until("the source to write again", async || !group.is_frozen()).await;
    assert!(group.read_local(|view| lease::has(view, volume, dir, client)).unwrap());

    drop(group);
    standby.stop().boxed_local().await;
    source.stop().boxed_local().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_holder_of_a_lock_cannot_overwrite_what_the_successor_wrote() {
    capture_logs();
    let Pair { source, standby, site, rounds, .. } = Pair::start().boxed_local().await;
    drop(rounds);

    let holder = connect(&source.node).await;
    let other = holder.volume("other").await.unwrap();
    let name = Name::parse("log").unwrap();
    let (file, ..) = other.create_file(&Cred::root(), Ino::ROOT, name, 0o644, true).await.unwrap();
    file.lock(Lock::WRITER, false).await.unwrap();

    standby.client.switch_over(site, &|_| {}).boxed_local().await.unwrap();
    Fs::new(standby.client.clone(), Cred::root()).write("/other/log", "new").await.unwrap();
    let follows = async || source.client.import_status().await.unwrap().import.unwrap().is_following();
    until("the source to follow", follows).await;
    source.client.switch_over(standby.node.identity().site, &|_| {}).boxed_local().await.unwrap();

    let written = file.write_at(0, bytes::Bytes::from("old")).await;
    assert!(written.is_err() || file.sync().await.is_err());
    assert_eq!(Fs::new(source.client.clone(), Cred::root()).read("/other/log").await.unwrap(), "new");

    drop((file, other, holder));
    standby.stop().boxed_local().await;
    source.stop().boxed_local().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_map_from_before_the_sources_rollback_is_refused_after_the_takeover() {
    capture_logs();
    let Pair { source, standby, site, rounds, .. } = Pair::start().boxed_local().await;
    drop(rounds);
    let before = standby.client.refresh_map().await.unwrap();

    let other = source.client.volume("other").await.unwrap();
    let snapshot = other.take_snapshot(&Cred::root(), Name::parse("good").unwrap(), &[]).await.unwrap();
    source.client.roll_back(&other, &snapshot, "kept", None).boxed_local().await.unwrap();
    standby.client.switch_over(site, &|_| {}).boxed_local().await.unwrap();

    let after = standby.client.refresh_map().await.unwrap();
    let group = standby.node.groups().unwrap().group(after.volume(other.id()).unwrap().group).unwrap();
    let passes = |version| group.read_local(|view| fence::check(view, other.id(), version)).unwrap().is_ok();
    assert_eq!([before.version, after.version].map(passes), [false, true]);

    drop((other, group));
    standby.stop().boxed_local().await;
    source.stop().boxed_local().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_back_is_accepted_while_a_move_is_given_up() {
    capture_logs();
    let source = Cluster::start("source").boxed_local().await;
    let site = source.node.identity().site;
    source.client.create_volume("other", 1, None).await.unwrap();
    let (group, LeaseInfo { volume, dir, client, space, .. }) = silent_writer(&source).await;

    assert!(step(&group, ImageStep::Fence { round: 1, site }).await.unwrap());
    assert!(step(&group, ImageStep::End { round: 1, site, random: 1 }).await.unwrap());

    let op =
        Op::SetXattr { ino: dir, name: XattrName::parse("user.a").unwrap(), value: "1".into(), mode: XattrMode::Set };
    let items = vec![WriteBackItem { root: dir, new_ino: None, time: group.now(), cred: Cred::root(), op }];
    let caller = Caller { client, space, seq: Seq(2), acked_below: Seq(2), cred: Cred::root() };
    group.propose(Some(caller), Command::Op { volume, op: Op::Held { items, give_up: vec![dir] } }).await.unwrap();

    let other = source.client.volume("other").await.unwrap();
    assert_eq!(other.list_xattr(&Cred::root(), dir).await.unwrap().len(), 1);

    drop((other, group));
    source.stop().boxed_local().await;
}
