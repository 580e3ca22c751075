//! A source that is fenced.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::Instant;
use weft_client::fs::Fs;
use weft_client::handover::{FailoverOptions, SourceState};
use weft_client::{Cred, Name, health};
use weft_core::entry::{Caller, Command};
use weft_core::ids::{ClientId, GroupId, Ino, Seq};
use weft_core::image::ImageAsk;
use weft_core::image::handover::Takeover;
use weft_core::namespace::op::Op;
use weft_core::refusal::Refusal;
use weft_core::time::Timestamp;
use weft_proto::image::ImageCalls;

use super::support::{PATIENCE, capture_logs, until};
use super::{Cluster, DIRS, Pair};
use crate::env::{Clock, NodeEnv};
use crate::real::RealClock;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_source_that_returns_after_a_failover_acknowledges_no_write_and_follows_only_if_told_to() {
    capture_logs();
    let Pair { source, standby, site, rounds, written, .. } = Pair::start().boxed_local().await;
    let settings = source.settings.clone();
    let env = source.env.clone();
    source.stop().boxed_local().await;

    standby.client.call(GroupId::SYSTEM, ImageAsk::FailOverAndFence { site }).await.unwrap();
    standby.client.wait_for_import().await.unwrap().unwrap();
    drop(rounds);

    let source = Cluster::open(settings, env).boxed_local().await;
    let fs = Fs::new(source.client.clone(), Cred::root());
    let (first, second, volume) = futures::join!(
        fs.create_dir(format!("{}/late", DIRS[0])).boxed_local(),
        fs.create_dir(format!("{}/late", DIRS[1])).boxed_local(),
        source.client.create_volume("late", 1, None).boxed_local(),
    );
    assert_eq!([first, second].map(|made| made.unwrap_err().errno()), [Refusal::Mirrored.errno(); 2]);
    assert!(volume.is_err_and(|error| error.to_string().contains("read-only")));

    let successor = standby.node.identity().site;
    assert!(source.client.start_standby(successor).await.is_err());
    assert!(source.client.switch_over(successor, &|_| {}).boxed_local().await.is_err());
    assert!(source.client.import_status().await.unwrap().import.unwrap().is_fenced());
    assert!(source.files().boxed_local().await == written);

    drop(fs);
    standby.stop().boxed_local().await;
    source.stop().boxed_local().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sites_say_why_a_source_does_not_stop() {
    capture_logs();
    let Pair { source, standby, site, rounds, .. } = Pair::start().boxed_local().await;
    drop(rounds);

    // A client that renews a write lease, and never releases it.
    let other = source.client.volume("other").await.unwrap();
    let dir = other.mkdir(&Cred::root(), Ino::ROOT, Name::parse("leased").unwrap(), 0o755).await.unwrap().ino;
    let group = source.node.groups().unwrap().group(other.info().group).unwrap();
    let client = ClientId::new(site, 1 << 30);
    let space = other.info().space;
    let volume = other.id();

    group.propose(None, Command::OpenSession { client, space }).await.unwrap();
    group.sessions().lock().seen((client, space), Instant::now() + PATIENCE);
    group.leases().lock().heard((client, space), Instant::now() + PATIENCE);
    let caller = Caller { client, space, seq: Seq(1), acked_below: Seq(1), cred: Cred::root() };
    group.propose(Some(caller), Command::Op { volume, op: Op::Lease { dir, numbers: 8 } }).await.unwrap();

    standby.client.call(GroupId::SYSTEM, ImageAsk::Prepare { site, takeover: Takeover::Fence }).await.unwrap();
    for (cluster, kind) in [(&source, "fence_stalled"), (&standby, "standby_stalled")] {
        until(kind, async || reports(cluster, kind, "changes to volume other").await).await;
    }

    group.propose(None, Command::Revoke { volume, dir, client }).await.unwrap();
    standby.client.wait_for_import().await.unwrap().unwrap();
    until("the fence", async || reports(&source, "fenced", "read-only").await).await;

    let switched = standby.client.switch_over(site, &|_| {}).boxed_local().await;
    assert!(switched.is_err_and(|error| error.to_string().contains("has failed over")));

    drop((other, group));
    standby.stop().boxed_local().await;
    source.stop().boxed_local().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_standby_names_the_successor_and_follows_it_if_told_to() {
    capture_logs();
    let Pair { source, standby, site, rounds, .. } = Pair::start().boxed_local().await;
    drop(rounds);

    let second = Cluster::start("second").boxed_local().await;
    let bundle = second.client.trust_bundle().await.unwrap();
    for other in [&source, &standby] {
        other.client.trust_site(&bundle).await.unwrap();
        second.client.trust_site(&other.client.trust_bundle().await.unwrap()).await.unwrap();
        until("the trust", async || other.client.allow_standby(bundle.site, true).await.is_ok()).await;
    }
    let is_caught_up = async || second.client.import_status().await.unwrap().import.unwrap().is_caught_up();
    until("the start", async || second.client.start_standby(site).await.is_ok()).await;
    until("the first copy", is_caught_up).await;

    standby.client.call(GroupId::SYSTEM, ImageAsk::FailOverAndFence { site }).await.unwrap();
    standby.client.wait_for_import().await.unwrap().unwrap();
    Fs::new(standby.client.clone(), Cred::root()).write("/data/later", b"later").boxed_local().await.unwrap();

    let is_stalled = async || reports(&second, "standby_stalled", "--from standby --accept-loss").await;
    until("the stall", is_stalled).await;
    assert!(second.client.switch_over(site, &|_| {}).boxed_local().await.is_err());

    // As if it had caught up just before the other took over.
    second.client.call(GroupId::SYSTEM, ImageAsk::Prepare { site, takeover: Takeover::Swap }).await.unwrap();
    assert!(second.client.wait_for_standby(PATIENCE, PATIENCE, &|_| {}).await.unwrap().trouble.is_some());

    let successor = standby.node.identity().site;
    assert!(second.client.start_standby(successor).await.is_err());
    second.client.follow_with_loss(successor).await.unwrap();
    until("the successor's copy", is_caught_up).await;
    assert!(second.files().boxed_local().await == standby.files().boxed_local().await);

    for cluster in [second, standby, source] {
        cluster.stop().boxed_local().await;
    }
}

/// A clock by which the certificates of other nodes have expired.
struct Ahead;

impl Clock for Ahead {
    fn now(&self) -> Timestamp {
        RealClock.now().after(Duration::from_secs(100 * 86_400))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_source_whose_handshake_fails_is_left_behind_only_if_the_loss_is_accepted() {
    capture_logs();
    let Pair { source, standby, site, rounds, .. } = Pair::start().boxed_local().await;
    drop(rounds);

    let settings = standby.settings.clone();
    let env = NodeEnv { clock: Arc::new(Ahead), ..standby.env.clone() };
    standby.stop().boxed_local().await;
    let standby = Cluster::open(settings, env).boxed_local().await;

    let mut options = FailoverOptions::default();
    let refused = standby.client.take_over(site, options, &|_| {}).boxed_local().await.unwrap_err();
    assert!(refused.to_string().contains("--accept-loss"), "{refused}");

    options.accept_loss = true;
    let moved = standby.client.take_over(site, options, &|_| {}).boxed_local().await.unwrap();
    assert_eq!(moved.source, SourceState::Writable);

    standby.stop().boxed_local().await;
    source.stop().boxed_local().await;
}

async fn reports(cluster: &Cluster, kind: &str, text: &str) -> bool {
    let state = health::gather(&cluster.client).boxed_local().await.unwrap();
    health::judge(&state).problems.iter().any(|problem| problem.kind() == kind && problem.to_string().contains(text))
}
