//! An edge node: it connects outbound to the centre, works while disconnected, catches up by itself, and uses little
//! memory.

use std::fs;
use std::time::{Duration, Instant};

use weft_tests::{Cluster, LinkProfile, PATIENCE, Relay, resident, resident_own, say, wait_for};

use crate::mirrors::{WAN_LINK, caught_up, noise, same, status, trust_by};

const MIB: u64 = 1 << 20;
/// Memory limit of an idle edge node.
const MAX_IDLE_MEMORY: u64 = 150 * MIB;
/// An address with no listener.
const NOWHERE: &str = "127.0.0.1:9";

#[test]
#[ignore = "system tier: needs a mount"]
fn an_edge_node_works_offline_and_catches_up() {
    let mut centre = Cluster::start(1);
    let mut edge = centre.start_beside_on(None, "role = \"edge\"");
    let relay = Relay::start(&centre.nodes[0].addr, WAN_LINK);
    // The centre cannot reach the edge, so the edge connects outbound. Data flows both ways.
    trust_by(&edge, &centre, "centre", &["--at", &relay.addr, "--outbound"]);
    trust_by(&centre, &edge, "edge", &["--at", NOWHERE]);
    centre.weft(&["volume", "create", "models"]);
    edge.weft(&["volume", "create", "photos"]);
    let there = centre.mount();
    let here = edge.mount();
    for n in 0..4 {
        noise(there.path.join(format!("models/{n}")), n, 6 * MIB);
        noise(here.path.join(format!("photos/{n}")), 10 + n, 6 * MIB);
    }
    edge.weft(&["mirror", "create", "--from", "centre:models", "--to", "models", "--continuous"]);
    centre.weft(&["mirror", "create", "--from", "edge:photos", "--to", "photos", "--continuous", "--push"]);
    let same_again = |centre: &Cluster, edge: &Cluster| {
        caught_up(edge, "models");
        caught_up(centre, "photos");
        same(&there.path.join("models"), &here.path.join("models"));
        same(&here.path.join("photos"), &there.path.join("photos"));
    };
    same_again(&centre, &edge);

    // Partitioned, and across a restart: both sites can write their own volumes and read their mirrors.
    relay.set(LinkProfile { cut: true, ..WAN_LINK });
    edge.nodes[0].kill();
    edge.nodes[0].start();
    fs::write(there.path.join("models/new"), b"made in the centre").expect("write in the centre");
    noise(here.path.join("photos/new"), 20, 2 * MIB);
    wait_for("the link failure to be reported", || !status(&edge, "models")["trouble"].is_null());
    assert!(here.path.join("models/0").exists() && !here.path.join("models/new").exists());
    for (mount, mirror) in [(&here, "models/mine"), (&there, "photos/mine")] {
        let refused = fs::write(mount.path.join(mirror), b"x").expect_err("a mirror is read-only");
        assert_eq!(refused.raw_os_error(), Some(libc::EROFS));
    }
    relay.set(WAN_LINK);
    same_again(&centre, &edge);

    let pid = edge.nodes[0].pid().expect("the process is running");
    let takes = || if cfg!(debug_assertions) { resident_own(pid) } else { resident(pid).0 };
    let since = Instant::now();
    // Wait for temporary buffers to be released.
    while takes() >= MAX_IDLE_MEMORY {
        assert!(since.elapsed() < PATIENCE, "the idle node uses {} MiB of memory", takes() / MIB);
        std::thread::sleep(Duration::from_secs(1));
    }
    let (now, peak) = resident(pid);
    say(&format!("edge node: {} MiB, peak {} MiB", now / MIB, peak / MIB));
}
