//! Tests of repairing one server's corrupt or missing chunks from the others.

use std::collections::BTreeMap;

use weft_core::site::{Group, Volume};

use super::super::format::head_len;
use super::super::{orphans, segment};
use super::*;

/// Settings with scrubbing off and immediate replica comparison.
fn quick() -> ChunkSettings {
    ChunkSettings {
        scrub_mib_s: 0,
        missing_s: 0,
        compare_s: 1,
        segment_mib: 8,
        reserve_mib: 0,
        ..ChunkSettings::default()
    }
}

fn key(counter: u64) -> ChunkKey {
    ChunkKey { pg: PG, space: SPACE, chunk: ChunkId { client: ClientId(7), counter } }
}

impl TestCluster {
    /// Flips a bit of a chunk's data on one server, or of its header.
    async fn corrupt(&self, at: usize, counter: u64, header: bool) {
        let (place, _) = self.nodes[at].server.store().location_and_sums(key(counter)).await.unwrap().expect("there");
        let path = segment::path(Path::new("chunks/segments"), place.segment);
        let within = if header { 40 } else { head_len(place.len) + place.len as usize / 2 };
        self.nodes[at].disk.corrupt(&path, place.offset as usize + within, 4);
    }

    async fn is_intact(&self, at: usize, counter: u64) -> bool {
        self.nodes[at].server.store().verify(key(counter)).await.is_ok()
    }

    async fn until(&self, what: &str, done: impl AsyncFn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !done().await {
            let health: Vec<_> = self.nodes.iter().map(|node| node.server.health()).collect();
            assert!(Instant::now() < deadline, "{what}: {health:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn corruption_found_by_a_read_is_repaired() {
    let three = TestCluster::start_with(quick()).await;
    for counter in 1..=20 {
        three.send(0, three.put(counter, 50_000)).await.unwrap();
    }
    three.corrupt(1, 5, false).await;
    let refused = three.get(1, 5, 0, 50_000).await;
    assert!(matches!(refused, Err(Refusal::BadSum { .. })), "corrupt data is never returned: {refused:?}");
    three.until("healed", async || three.nodes[1].server.health().healed == 1).await;
    assert_eq!(three.get(1, 5, 0, 50_000).await, Ok((0, bytes(5, 50_000))));
    let health = three.nodes[1].server.health();
    assert_eq!((health.damaged, health.missing, health.waiting, health.unhealed), (1, 0, 0, 0));

    // A client reports corrupt data. The server verifies the chunk instead of trusting the report.
    let suspect = async |at: usize, counter: u64| {
        let chunk = Some(pb::ChunkRef { client: 7, counter });
        let request = pb::SuspectRequest { envelope: Some(envelope()), space: SPACE.0, chunk, pg: PG.0 };
        let answer = three.nodes[at].client.clone().suspect(request).await;
        answer.map(drop).map_err(|status| from_status(&status))
    };
    assert_eq!(suspect(0, 99).await, Err(Refusal::NoChunk));
    three.corrupt(0, 7, true).await;
    assert_eq!((suspect(0, 6).await, suspect(0, 7).await), (Ok(()), Ok(())));
    three.until("healed", async || three.nodes[0].server.health().healed == 1).await;
    assert!(three.is_intact(0, 7).await);
    assert_eq!(three.nodes[0].server.health().damaged, 1, "the other chunk was intact");
}

#[tokio::test(start_paused = true)]
async fn scrub_finds_corruption_in_unread_chunks() {
    let three = TestCluster::start_with(ChunkSettings { scrub_mib_s: 64, scrub_pause_s: 0, ..quick() }).await;
    for counter in 1..=20 {
        three.send(0, three.put(counter, 50_000)).await.unwrap();
    }
    for counter in [3, 4, 11] {
        three.corrupt(2, counter, counter == 4).await;
    }
    three.corrupt(0, 12, false).await;
    three
        .until("healed", async || {
            three.nodes[2].server.health().healed == 3 && three.nodes[0].server.health().healed == 1
        })
        .await;
    for counter in 1..=20 {
        for node in 0..3 {
            assert!(three.is_intact(node, counter).await);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replica_comparison_finds_missing_chunks() {
    let mut three = TestCluster::start_with(quick()).await;
    for counter in 1..=700 {
        three.send(0, three.put(counter, 100)).await.unwrap();
    }
    for counter in [1, 300, 700] {
        three.nodes[1].server.store().delete(key(counter)).await.unwrap();
    }
    // A chunk that all members deleted is not resurrected.
    for node in &three.nodes {
        node.server.store().delete(key(400)).await.unwrap();
    }
    three.until("brought", async || three.nodes[1].server.health().healed == 3).await;
    for counter in (1..=700).filter(|counter| *counter != 400) {
        assert!(three.has(1, counter), "{counter}");
    }
    assert_eq!(three.nodes[1].server.health().missing, 3);

    // No repair while a member is down: the chunk may have been deleted in the meantime.
    three.members([Serving, Serving, Away]);
    three.nodes[1].server.store().delete(key(2)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(!three.has(1, 2) && !three.has(1, 400));
}

#[tokio::test(start_paused = true)]
async fn an_unreferenced_chunk_is_not_fetched_back_from_other_members() {
    let mut three = TestCluster::start_with(quick()).await;
    for counter in 1..=3 {
        three.send(0, three.put(counter, 3000)).await.unwrap();
    }
    three.names.forget(2);
    three.next();
    let mut map = three.map([Serving; 3]);
    map.groups = vec![Group { id: GroupId(1), replicas: vec![replica(1)] }];
    map.volumes = vec![Volume { space: SPACE, group: GroupId(1), ..Volume::default() }];
    three.nodes.iter().for_each(|node| node.map.offer(map.clone()));
    // Chunk 1 is lost. Chunk 2 was deleted by this server's orphan scan, and the others will not scan for hours.
    for counter in [1, 2] {
        three.nodes[0].server.store().delete(key(counter)).await.unwrap();
    }
    three.until("brought", async || three.has(0, 1)).await;
    let rounds = || three.nodes[0].server.shared.healer.compared.load(Ordering::Relaxed);
    let before = rounds();
    three.until("compared again", async || rounds() >= before + 3).await;
    assert!(!three.has(0, 2) && three.has(1, 2));
    assert_eq!(three.nodes[0].server.health().missing, 1);
}

#[tokio::test(start_paused = true)]
async fn a_chunk_without_an_intact_copy_is_kept_reported_and_repaired_later() {
    let mut three = TestCluster::start_with(quick()).await;
    for counter in 1..=3 {
        three.send(0, three.put(counter, 50_000)).await.unwrap();
    }
    three.members([Serving, Serving, Away]);
    for node in 0..3 {
        three.corrupt(node, 2, false).await;
    }
    assert!(three.get(0, 2, 0, 50_000).await.is_err());
    assert!(three.get(1, 2, 0, 50_000).await.is_err());
    three.until("reported as unrepairable", async || three.nodes[0].server.health().unhealed == 1).await;
    assert!(three.has(0, 2) && three.has(1, 2), "the corrupt copies are kept");
    assert_eq!(
        three.get(0, 2, 0, 8192).await,
        Ok((0, bytes(2, 50_000).slice(..8192))),
        "intact blocks are still readable"
    );
    // Flip the same bit back, so that one copy is intact again.
    three.corrupt(2, 2, false).await;
    three.members([Serving, Serving, Behind]);
    three.until("healed", async || three.is_intact(0, 2).await && three.is_intact(1, 2).await).await;
    assert_eq!(three.nodes[0].server.health().waiting, 0);
}

#[tokio::test(start_paused = true)]
async fn a_put_repairs_a_chunk_without_an_intact_copy() {
    let three = TestCluster::start_with(quick()).await;
    three.send(0, three.put(1, 50_000)).await.unwrap();
    for node in 0..3 {
        three.corrupt(node, 1, false).await;
    }
    assert!(three.get(0, 1, 0, 50_000).await.is_err());
    three.until("reported as unrepairable", async || three.nodes[0].server.health().unhealed == 1).await;

    assert_eq!(three.send(1, three.put(1, 50_000)).await, Ok(3));
    for node in 0..3 {
        assert!(three.is_intact(node, 1).await);
    }
    let stored = Instant::now();
    three.until("no longer reported", async || three.nodes[0].server.health().waiting == 0).await;
    assert!(stored.elapsed() < Duration::from_secs(5), "it waited for its backoff");
}

#[tokio::test(start_paused = true)]
async fn one_lost_chunk_does_not_block_backfill() {
    let mut three = TestCluster::start_with(quick()).await;
    three.members([Serving, Serving, Away]);
    for counter in 1..=600 {
        three.send(0, three.put(counter, 3000)).await.unwrap();
    }
    for counter in [1, 77] {
        three.corrupt(0, counter, false).await;
    }
    three.corrupt(1, 77, false).await;
    three.members([Serving, Serving, Behind]);
    three.until("complete", async || !three.nodes[2].server.heartbeat_facts().complete.is_empty()).await;
    for counter in (1..=600).filter(|counter| *counter != 77) {
        assert!(three.is_intact(2, counter).await, "{counter}");
    }
    assert!(!three.has(2, 77));
    let health = three.nodes[2].server.health();
    assert_eq!((health.missing, health.unhealed, health.catch_up.chunks), (1, 1, 0), "{health:?}");
    three.until("healed", async || three.is_intact(0, 1).await).await;
}

#[tokio::test(start_paused = true)]
async fn one_corrupt_chunk_does_not_block_the_hand_over_by_a_former_member() {
    let mut three = TestCluster::start().await;
    for counter in 1..=3 {
        three.send(0, three.put(counter, 50_000)).await.unwrap();
    }
    three.next();
    let mut map = three.map([Serving; 3]);
    map.pgs[0].members.pop();
    three.nodes.iter().for_each(|node| node.map.offer(map.clone()));
    three.grant(Duration::from_secs(60));
    for counter in [1, 2] {
        three.nodes[0].server.store().delete(key(counter)).await.unwrap();
    }
    three.corrupt(2, 1, false).await;
    orphans::hand_over::walk(&three.nodes[2].server.shared, Duration::ZERO, &mut BTreeMap::new(), Duration::ZERO).await;
    assert!(three.has(0, 2), "the chunk after the corrupt one was pushed");
    assert!(three.has(2, 1), "the corrupt copy is kept");
}

#[tokio::test(start_paused = true)]
async fn a_former_member_hands_over_the_last_intact_copy() {
    let mut three = TestCluster::start().await;
    three.send(0, three.put(1, 50_000)).await.unwrap();
    three.next();
    let mut map = three.map([Serving; 3]);
    map.pgs[0].members.pop();
    three.nodes.iter().for_each(|node| node.map.offer(map.clone()));
    three.grant(Duration::from_secs(60));
    three.corrupt(0, 1, true).await;
    three.corrupt(1, 1, false).await;

    let former = &three.nodes[2].server.shared;
    for is_kept in [true, false] {
        orphans::hand_over::walk(former, Duration::ZERO, &mut BTreeMap::new(), Duration::ZERO).await;
        assert!(three.is_intact(0, 1).await);
        assert_eq!(three.has(2, 1), is_kept);
    }
}

#[tokio::test(start_paused = true)]
async fn unreadable_chunks_block_backfill_only_while_their_whole_disk_fails() {
    let mut three = TestCluster::start_with(quick()).await;
    three.members([Serving, Serving, Away]);
    three.send(0, three.put(1, 3000)).await.unwrap();
    for node in &three.nodes[..2] {
        let store = &node.server.store().inner;
        let number = store.find(key(1)).unwrap().unwrap().segment;
        store.disk.remove(&segment::path(&store.segments, number)).await.unwrap();
        store.files.lock().remove(number);
    }
    three.nodes[0].disk.fail_writes(Some(std::io::ErrorKind::Other));

    three.members([Serving, Serving, Behind]);
    let is_complete = async || !three.nodes[2].server.heartbeat_facts().complete.is_empty();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!is_complete().await);

    three.nodes[0].disk.fail_writes(None);
    three.until("complete", is_complete).await;
    assert_eq!(three.nodes[2].server.health().unhealed, 1);
}
