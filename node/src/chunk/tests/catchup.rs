//! Tests of backfill: its sources, progress reporting and resumption.

use super::*;
use crate::recovery::Generations;

/// Number of placement groups.
const PGS: u32 = 5;
/// Chunks per group. The total exceeds `MAX_LACKING`.
const EACH: u64 = 8;
const LEN: usize = 100 << 10;

impl TestCluster {
    /// Sets these member states in all groups and sends the map to all three servers.
    fn many(&mut self, states: [MemberState; 3]) {
        self.next();
        let mut map = self.map(states);
        map.pgs = (1..=PGS).map(|id| Pg { id: PgId(id), ..map.pgs[0].clone() }).collect();
        self.nodes.iter().for_each(|node| node.map.offer(map.clone()));
    }

    /// Makes a server forget chunks.
    pub(super) async fn lose(&self, at: usize, counters: &[u64]) {
        for &counter in counters {
            let chunk = ChunkId { client: ClientId(7), counter };
            self.nodes[at].server.store().delete(ChunkKey { pg: PG, space: SPACE, chunk }).await.unwrap();
        }
    }

    /// Tells a server that it has started from an older copy.
    async fn revert(&self, at: usize) -> Arc<Generations> {
        let generations = Generations::open(Arc::new(MemDisk::new())).await.unwrap();
        generations.compare_own(5);
        self.nodes[at].server.watch_reverts(generations.clone());
        generations
    }

    async fn until_backfilled(&self, at: usize) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.nodes[at].server.heartbeat_facts().complete.is_empty() {
            assert!(Instant::now() < deadline, "backfill did not finish");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Shuts a server down and reopens its disk. The new server can call the others, but does not listen.
    pub(super) async fn reopen(&mut self, at: usize, settings: &ChunkSettings) {
        let TestNode { server, map, disk, .. } = &mut self.nodes[at];
        server.shutdown().await;
        let node = at as u32 + 1;
        let env = env(disk, u64::from(node) << 32);
        let peers = Peers::new(Arc::new(TestNet), map.clone());
        *server = ChunkServer::open(&env, settings, &identity(node), map.clone(), peers).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn remaining_work_is_known_before_anything_is_fetched() {
    // Slow enough to observe the progress.
    let settings =
        ChunkSettings { catch_up_mib_s: 2, scrub_mib_s: 0, segment_mib: 8, reserve_mib: 0, ..ChunkSettings::default() };
    let mut three = TestCluster::start_with(settings).await;
    three.many([Serving, Serving, Away]);
    for pg in 1..=PGS {
        for counter in 0..EACH {
            let request = pb::PutRequest { pg, ..three.put(u64::from(pg) * 100 + counter, LEN) };
            assert_eq!(three.send(0, request).await, Ok(2));
        }
    }
    three.many([Serving, Serving, Behind]);
    let all = (u64::from(PGS) * EACH, u64::from(PGS) * EACH * LEN as u64);
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut samples = 0;
    while three.nodes[2].server.heartbeat_facts().complete.len() < PGS as usize {
        let tally = three.nodes[2].server.health().catch_up;
        if tally.groups > 0 && tally.unknown == 0 {
            let sum = (tally.chunks + tally.done_chunks, tally.bytes + tally.done_bytes);
            assert_eq!(sum, all, "{tally:?}");
            samples += 1;
        }
        assert!(Instant::now() < deadline, "backfill did not finish: {tally:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(samples > 0, "progress was never observed");
}

#[tokio::test(start_paused = true)]
async fn backfill_resumes_after_a_restart_without_refetching() {
    const ALL: u64 = 20;
    const LARGE: usize = 512 << 10;
    // The whole backfill takes several seconds.
    let slow =
        ChunkSettings { catch_up_mib_s: 1, scrub_mib_s: 0, segment_mib: 8, reserve_mib: 0, ..ChunkSettings::default() };
    let mut three = TestCluster::start_with(slow.clone()).await;
    three.members([Serving, Serving, Away]);
    for counter in 0..ALL {
        assert_eq!(three.send(0, three.put(counter, LARGE)).await, Ok(2));
    }
    three.members([Serving, Serving, Behind]);
    let held = |three: &TestCluster| (0..ALL).filter(|counter| three.has(2, *counter)).count() as u64;
    let deadline = Instant::now() + Duration::from_secs(60);
    while held(&three) < 3 {
        assert!(Instant::now() < deadline, "nothing was fetched");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    three.reopen(2, &ChunkSettings { catch_up_mib_s: 0, ..slow }).await;
    let before = held(&three);
    assert!(before >= 3, "{before} chunks are present");
    while three.nodes[2].server.heartbeat_facts().complete.is_empty() {
        assert!(Instant::now() < deadline, "backfill did not finish");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!((held(&three), three.nodes[2].server.counters().fetched.load(Ordering::Relaxed)), (ALL, ALL - before));
}

#[tokio::test(start_paused = true)]
async fn backfill_takes_the_union_of_the_serving_and_leaving_members() {
    for second in [Serving, Leaving] {
        let mut three = TestCluster::start().await;
        three.members([Serving, Serving, Away]);
        for counter in 1..=3 {
            assert_eq!(three.send(0, three.put(counter, 100)).await, Ok(2));
        }
        three.lose(0, &[1]).await;
        three.lose(1, &[3]).await;

        three.members([Serving, second, Behind]);
        three.until_backfilled(2).await;
        assert!((1..=3).all(|counter| three.has(2, counter)), "{second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn backfill_waits_for_a_silent_member_until_it_answers_or_is_marked_down() {
    for (second, returns) in [(Serving, true), (Leaving, true), (Leaving, false)] {
        let mut three = TestCluster::start().await;
        three.members([Serving, Serving, Away]);
        for counter in 1..=2 {
            assert_eq!(three.send(0, three.put(counter, 100)).await, Ok(2));
        }
        three.lose(0, &[1]).await;

        let address = std::mem::replace(&mut three.addrs[1], TestNet::new_address());
        three.members([Serving, second, Behind]);
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert!(three.nodes[2].server.heartbeat_facts().complete.is_empty(), "{second:?}");

        if returns {
            three.addrs[1] = address;
        }
        three.members([Serving, if returns { second } else { Away }, Behind]);
        three.until_backfilled(2).await;
        assert_eq!((three.has(2, 1), three.has(2, 2)), (returns, true), "{second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_reverted_member_lists_what_it_has() {
    let mut three = TestCluster::start().await;
    three.members([Serving, Serving, Away]);
    assert_eq!(three.send(0, three.put(1, 100)).await, Ok(2));
    three.lose(0, &[1]).await;
    three.revert(1).await;

    three.members([Serving, Serving, Behind]);
    three.until_backfilled(2).await;
    assert!(three.has(2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_reverted_server_gathers_from_every_member_before_it_is_a_source() {
    let mut three = TestCluster::start().await;
    for counter in 1..=3 {
        assert_eq!(three.send(0, three.put(counter, 100)).await, Ok(3));
    }
    three.lose(0, &[1, 2]).await;
    three.lose(1, &[2]).await;
    three.lose(2, &[1]).await;
    let generations = three.revert(0).await;
    three.revert(1).await;
    three.members([Serving, Away, Behind]);

    let pg = three.nodes[0].map.pg(PG).unwrap();
    for member in [2, 3] {
        assert_eq!(three.nodes[0].server.gather_from(&pg, replica(member)).await, Ok(()));
    }
    assert!((1..=3).all(|counter| three.has(0, counter)));
    assert!(three.nodes[2].server.heartbeat_facts().complete.is_empty(), "its only source is still in doubt");

    generations.narrow_doubts(5, [PgId(99)].into());
    three.until_backfilled(2).await;
    assert!(three.has(2, 1), "a doubt about another group does not matter");
}

#[tokio::test(start_paused = true)]
async fn small_chunks_are_fetched_together_before_any_is_flushed() {
    let mut three = TestCluster::start().await;
    three.members([Serving, Serving, Away]);
    for counter in 0..50 {
        three.send(0, three.put(counter, 100)).await.unwrap();
    }
    three.lose(0, &[7]).await;

    three.nodes[2].disk.hold(true);
    three.members([Serving, Serving, Behind]);
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(three.nodes[2].server.counters().fetched.load(Ordering::Relaxed), 49);

    three.nodes[2].disk.hold(false);
    three.until_backfilled(2).await;
    assert!((0..50).all(|counter| three.has(2, counter)));
}
