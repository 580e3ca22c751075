//! Corrupts many chunks of a stopped node. Reads must stay correct, and the corruption must be counted, reported and
//! fully repaired.

use std::fs;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use weft_tests::{Cluster, flip, wait_for};

/// Scrub continuously, and compare replicas often.
const FAST_SCRUB: &str = "[chunks]\nscrub_mib_s = 256\nscrub_pause_s = 0\ncompare_s = 2\nmissing_s = 1\n";

#[test]
#[ignore = "system tier: needs a mount"]
fn corrupt_chunks_on_one_node_are_repaired() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let content = |n: usize| (0..100_000 + n * 7001).map(|at| (at * (n + 3) / 7) as u8 | 1).collect::<Vec<u8>>();
    let path = |n: usize| mount.path.join(format!("f{n}"));
    for n in 0..40 {
        fs::write(path(n), content(n)).expect("write");
    }
    cluster.nodes[1].stop();
    let mut rng = SmallRng::seed_from_u64(7);
    flip(&cluster.nodes[1].directory.join("data/chunks/segments"), 60, &mut rng);
    cluster.nodes[1].configure(FAST_SCRUB);
    cluster.nodes[1].start();

    // A fresh mount has an empty cache.
    let mut fresh = cluster.mount();
    for n in 0..40 {
        let found = fs::read(fresh.path.join(format!("f{n}"))).expect("read");
        assert!(found == content(n), "f{n} differs");
    }
    let health = |cluster: &Cluster| {
        let status = cluster.status()?;
        let node = status["nodes"].as_array()?.iter().find(|node| node["addr"] == cluster.nodes[1].addr.as_str())?;
        Some((status["healthy"] == true, node["report"]["chunk_health"].clone()))
    };
    // Wait for two more scrub passes after the last repair.
    let mut calm = None;
    wait_for("the node to be repaired", || {
        let Some((true, now)) = health(&cluster) else { return false };
        let number = |key: &str| now[key].as_u64().unwrap_or(0);
        let bad = number("damaged") + number("missing");
        let reread = number("reread");
        match calm {
            Some((seen, since)) if seen == bad => bad > 0 && reread > since + 200,
            _ => {
                calm = Some((bad, reread));
                false
            }
        }
    });
    let (_, now) = health(&cluster).expect("the status");
    assert_eq!((&now["waiting"], &now["unhealed"]), (&0.into(), &0.into()), "{now}");
    assert!(now["healed"].as_u64() > Some(10), "{now}");

    // Its copies are intact: read every file with each of the other nodes stopped in turn.
    let damaged = now["damaged"].clone();
    for gone in [0, 2] {
        cluster.nodes[gone].stop();
        let mut alone = cluster.mount();
        for n in 0..40 {
            assert!(fs::read(alone.path.join(format!("f{n}"))).expect("read") == content(n), "f{n} differs");
        }
        alone.unmount();
        cluster.nodes[gone].start();
        cluster.wait_healthy();
    }
    let (_, now) = health(&cluster).expect("the status");
    assert_eq!(now["damaged"], damaged, "no further corruption was found");
    fresh.unmount();
    mount.unmount();
}
