//! With any one node down, reads and writes continue without errors, and the node catches up when it returns.

use std::fs;

use weft_tests::{Cluster, evict, wait_for};

#[test]
#[ignore = "system tier: needs a mount"]
fn any_one_node_may_be_down() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let root = mount.path.clone();
    // Some files go in the root, one request each; others in directories that the mount creates and leases.
    let place = |round: usize, n: usize| match n % 2 {
        0 => root.join(format!("r{round}-{n}")),
        _ => root.join(format!("d{round}/{n}")),
    };
    let content = |round: usize, n: usize| vec![(round * 50 + n) as u8; 3000 + n * 1500];
    let write = |round: usize| {
        fs::create_dir(root.join(format!("d{round}"))).expect("create a directory");
        for n in 0..40 {
            let path = place(round, n);
            fs::write(&path, content(round, n)).unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
        }
    };
    let check = |round: usize| {
        for n in 0..40 {
            let path = place(round, n);
            let found = fs::read(&path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
            assert!(found == content(round, n), "{} differs", path.display());
        }
    };
    write(0);
    for node in 0..3 {
        cluster.nodes[node].kill();
        // Reads from the kernel's cache would prove nothing.
        evict(&root);
        for round in 0..=node {
            check(round);
        }
        write(node + 1);
        check(node + 1);
        cluster.nodes[node].start();
        cluster.wait_healthy();
        let id = node as u64 + 1;
        wait_for("the node to catch up with its groups", || {
            let Some(status) = cluster.status() else { return false };
            let groups = status["groups"].as_array().expect("groups").clone();
            groups.iter().all(|group| {
                let replicas = group["members"].as_array().expect("members");
                let applied = |of: u64| replicas.iter().find(|r| r["node"] == of).and_then(|r| r["applied"].as_u64());
                let max = replicas.iter().filter_map(|r| r["applied"].as_u64()).max();
                applied(id).is_some() && applied(id) == max
            })
        });
    }
    for round in 0..=3 {
        check(round);
    }
    mount.unmount();
}
