//! Tests that the cost of replica comparison and of the orphan scan follows the change.

use tokio::time::sleep;
use weft_core::site::{Group, Volume};

use super::*;

fn settings() -> ChunkSettings {
    ChunkSettings { scrub_mib_s: 0, compare_s: 10, missing_s: 2, segment_mib: 8, reserve_mib: 0, ..Default::default() }
}

impl TestCluster {
    /// Adds a volume for the chunks' space, and a second placement group that is degraded.
    async fn with_volume(settings: ChunkSettings) -> TestCluster {
        let mut three = TestCluster::start_with(settings).await;
        three.next();
        let mut map = three.map([Serving; 3]);
        map.groups = vec![Group { id: GroupId(1), replicas: vec![replica(1)] }];
        map.volumes = vec![Volume { space: SPACE, group: GroupId(1), ..Volume::default() }];
        map.pgs.push(Pg { id: PgId(5), ..three.map([Serving, Serving, Away]).pgs.remove(0) });
        three.nodes.iter().for_each(|node| node.map.offer(map.clone()));

        for counter in 1..=5 {
            three.send(0, three.put(counter, 10)).await.unwrap();
        }
        three
    }

    /// The chunks that all servers read from their indexes to answer comparisons within some seconds.
    async fn digested_in(&self, seconds: u64) -> u64 {
        let count = |node: &TestNode| node.server.counters().digested.load(Ordering::Relaxed);
        let before: u64 = self.nodes.iter().map(count).sum();
        sleep(Duration::from_secs(seconds)).await;
        self.nodes.iter().map(count).sum::<u64>() - before
    }
}

#[tokio::test(start_paused = true)]
async fn indexes_are_walked_only_for_a_new_difference() {
    let three = TestCluster::with_volume(settings()).await;
    assert_eq!(three.digested_in(70).await, 0);

    three.names.forget(2);
    three.lose(0, &[2]).await;
    assert!(three.digested_in(20).await > 0);
    assert_eq!(three.digested_in(30).await, 0, "the difference is known to be garbage");

    three.lose(0, &[3]).await;
    sleep(Duration::from_secs(20)).await;
    assert!(three.has(0, 3) && !three.has(0, 2));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_often_checks_only_the_chunks_that_may_be_orphans() {
    let mut three = TestCluster::with_volume(settings()).await;
    // The full pass, which checks a page after each start, stays within these groups.
    for pg in 0..PG.0 {
        let put = three.put(100, 10);
        let chunk = ChunkId { client: ClientId(7), counter: 100 };
        let key = ChunkKey { pg: PgId(pg), space: SPACE, chunk };
        let new = crate::chunk::store::NewChunk { key, uploader: chunk.client, data: put.data, sums: put.sums };
        three.nodes[2].server.store().put(new).await.unwrap();
    }
    let after_restart = async |three: &mut TestCluster| {
        three.reopen(2, &settings()).await;
        sleep(Duration::from_secs(65)).await;
        (1..=5).filter(|counter| three.has(2, *counter)).collect::<Vec<u64>>()
    };

    three.names.forget(1);
    three.names.leave_open(2);
    assert_eq!(after_restart(&mut three).await, [2, 3, 4, 5]);

    (2..=4).for_each(|counter| three.names.forget(counter));
    assert_eq!(after_restart(&mut three).await, [3, 4, 5], "referenced chunks are not checked again");

    after_restart(&mut three).await;
    after_restart(&mut three).await;
    assert_eq!(after_restart(&mut three).await, [5], "the full pass goes on where it was");
}

#[tokio::test(start_paused = true)]
async fn a_chunk_that_another_member_lacks_is_checked_again() {
    for lacked in [3, 5] {
        let three = TestCluster::with_volume(settings()).await;
        sleep(Duration::from_secs(65)).await;
        let shared = &three.nodes[2].server.shared;

        three.names.forget(lacked);
        three.lose(0, &[lacked]).await;
        sleep(Duration::from_secs(15)).await;
        crate::chunk::orphans::check_agenda(shared, Duration::ZERO).await;
        assert!((1..=5).all(|counter| three.has(2, counter) == (counter != lacked)));
    }
}
