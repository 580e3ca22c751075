//! Clients that stay connected during a switchover.

use futures::FutureExt;
use tokio::time::Instant;
use weft_client::fs::Fs;
use weft_client::{Cred, Lock, Name};
use weft_core::entry::{Caller, Command};
use weft_core::ids::{ClientId, Ino, Seq};
use weft_core::namespace::op::Op;
use weft_core::namespace::{fence, lease};

use super::support::{PATIENCE, capture_logs, until};
use super::{Pair, connect};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_is_given_up_rather_than_discard_a_silent_mounts_changes() {
    capture_logs();
    let Pair { source, standby, site, rounds, .. } = Pair::start().boxed_local().await;
    drop(rounds);

    let other = source.client.volume("other").await.unwrap();
    let dir = other.mkdir(&Cred::root(), Ino::ROOT, Name::parse("leased").unwrap(), 0o755).await.unwrap().ino;
    let group = source.node.groups().unwrap().group(other.info().group).unwrap();
    let client = ClientId::new(site, 1 << 30);
    let space = other.info().space;
    let volume = other.id();

    group.propose(None, Command::OpenSession { client, space }).await.unwrap();
    group.sessions().lock().seen((client, space), Instant::now() + PATIENCE);
    let caller = Caller { client, space, seq: Seq(1), acked_below: Seq(1), cred: Cred::root() };
    group.propose(Some(caller), Command::Op { volume, op: Op::Lease { dir, numbers: 8 } }).await.unwrap();

    let error = standby.client.switch_over(site, &|_| {}).boxed_local().await.unwrap_err().to_string();
    assert!(error.contains(&format!("weft session end {client}-{space}")), "{error}");
    until("the source to write again", async || !group.is_frozen()).await;
    assert!(group.read_local(|view| lease::has(view, volume, dir, client)).unwrap());

    drop((other, group));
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
