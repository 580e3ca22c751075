//! A source that is fenced.

use futures::FutureExt;
use weft_client::Cred;
use weft_client::fs::Fs;
use weft_core::ids::GroupId;
use weft_core::image::ImageAsk;
use weft_core::refusal::Refusal;
use weft_proto::image::ImageCalls;

use super::support::capture_logs;
use super::{Cluster, DIRS, Pair};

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
