//! Chunks that one of the two sites has lost.

use futures::FutureExt;
use weft_client::Cred;
use weft_client::fs::Fs;
use weft_core::ids::{ChunkId, GroupId};
use weft_core::image::ImageAsk;
use weft_core::image::handover::Takeover;
use weft_core::image::import::Import;
use weft_core::machine::{self, ChunkState};
use weft_core::refusal::Refusal;
use weft_proto::image::{Export, ImageCalls};

use super::support::{PATIENCE, capture_logs, until};
use super::{Cluster, DIRS, FILE_BYTES, Fault, Pair};
use crate::chunk::index::ChunkKey;

impl Cluster {
    /// Its referenced replicas, with their lengths.
    fn chunks(&self) -> Vec<(ChunkKey, u32)> {
        let map = self.node.map().get();
        let is_referenced = |key: &ChunkKey| {
            let Some(volume) = map.volumes.iter().find(|volume| volume.space == key.space) else { return false };
            let group = self.node.groups().unwrap().group(volume.group).unwrap();
            let state = group.read_local(|view| machine::chunk_state(view, key.space, key.chunk));
            matches!(state, Ok(ChunkState::Named { .. }))
        };

        let store = self.node.chunk().unwrap().store();
        let stored = map.pgs.iter().flat_map(|pg| store.list(pg.id, None, 1000).unwrap());
        stored.filter(|(key, _)| is_referenced(key)).collect()
    }

    /// Deletes them unnoticed.
    async fn lose_chunks(&self) -> Vec<(ChunkKey, u32)> {
        let chunks = self.chunks();
        let keys: Vec<ChunkKey> = chunks.iter().map(|(key, _)| *key).collect();
        assert!(self.node.chunk().unwrap().store().delete_many(&keys).await.unwrap() > 0);
        chunks
    }

    async fn import(&self) -> Import {
        self.client.import_status().await.unwrap().import.unwrap()
    }
}

impl Pair {
    async fn run_round(&mut self, fault: Option<(usize, Fault)>) {
        tokio::time::timeout(PATIENCE, self.rounds.run_one(fault)).await.expect("the round ends");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_fetches_what_it_has_lost_before_it_takes_over_and_a_former_source_keeps_its_copy() {
    capture_logs();
    let mut pair = Pair::start().boxed_local().await;
    let site = pair.site;

    // Nothing has changed at the source, and no server knows of the loss.
    let lost = pair.standby.lose_chunks().await;
    until("the repair", async || {
        pair.standby.client.start_standby(site).await.unwrap();
        pair.run_round(None).await;
        pair.standby.chunks() == lost && pair.standby.import().await.is_caught_up()
    })
    .boxed_local()
    .await;

    // No command asks for these rounds, but a file shares a chunk.
    pair.standby.lose_chunks().await;
    let (path, data) = pair.written.iter().find(|(path, _)| path.starts_with(DIRS[0])).unwrap();
    let data = data.clone();
    let twin = format!("{}/twin", DIRS[0]);
    Fs::new(pair.source.client.clone(), Cred::root()).copy(path, &twin).boxed_local().await.unwrap();
    pair.written.insert(twin.into(), data);
    until("the shared chunk", async || {
        pair.run_round(None).await;
        !pair.standby.chunks().is_empty()
    })
    .boxed_local()
    .await;

    // A server reports a loss, and the first attempt to repair it fails.
    let (key, len) = pair.standby.lose_chunks().await[0];
    assert!(pair.standby.node.chunk().unwrap().own_service().0.healer.report_lost(key, len));
    pair.standby.client.allow_standby(site, true).await.unwrap();
    pair.standby.client.call(GroupId::SYSTEM, ImageAsk::Prepare { site, takeover: Takeover::Swap }).await.unwrap();
    pair.run_round(Some((0, Fault::Error))).await;

    let import = pair.standby.import().await;
    assert!(!import.ends && !import.is_caught_up(), "{import:?}");
    assert!(import.trouble.is_some_and(|why| why.contains("has lost data")));

    let Pair { source, standby, rounds, written, .. } = pair;
    drop(rounds);
    standby.client.wait_for_import().await.unwrap().unwrap();
    assert!(standby.files().boxed_local().await == written);

    // The former source now has the only copies.
    standby.lose_chunks().await;
    let successor = standby.node.identity().site;
    until("the former source to follow", async || source.client.start_standby(successor).await.is_ok()).await;
    until("a round", async || source.import().await.is_caught_up()).await;
    assert!(source.files().boxed_local().await == written);

    standby.stop().boxed_local().await;
    source.stop().boxed_local().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_that_is_deleted_after_its_hold_has_lapsed_fails_the_transfer_without_stalling_it() {
    capture_logs();
    let cluster = Cluster::start("source").boxed_local().await;
    let fs = Fs::new(cluster.client.clone(), Cred::root());
    fs.write("/file", vec![7_u8; FILE_BYTES]).boxed_local().await.unwrap();
    let (key, len) = cluster.chunks()[0];

    let export = Export::open(&cluster.client, 1, true).await.unwrap();
    let group = export.survey().cluster.volumes[0].group;
    export.close(true).await;

    fs.remove_file("/file").await.unwrap();
    until("the chunk to be freed", async || cluster.chunks().is_empty()).await;
    cluster.node.chunk().unwrap().store().delete_many(&[key]).await.unwrap();

    // With its tombstone, and without any record.
    for chunk in [key.chunk, ChunkId::default()] {
        let error = export.fetch(group, key.space, &[(chunk, len)]).await.unwrap_err();
        assert!(matches!(error.refusal(), Some(Refusal::InUse { .. })), "{error}");
    }

    drop((export, fs));
    cluster.stop().boxed_local().await;
}
