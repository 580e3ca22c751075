//! Recovery from quorum loss: two of three nodes are lost, the survivor is forced to continue alone, and the cluster
//! heals once nodes are added.

use std::fs;

use weft_tests::{Cluster, make_tree, run, wait_for};

#[test]
fn a_cluster_recovers_from_quorum_loss_with_one_node() {
    let mut cluster = Cluster::start_secure(3);
    let (source, back) = (cluster.directory().join("source"), cluster.directory().join("back"));
    make_tree(&source, 60, 11).expect("make a tree");
    let [source, back] = [source, back].map(|path| path.to_str().expect("a UTF-8 path").to_string());
    cluster.weft(&["put", "-r", &source, "/tree"]);
    let config = cluster.nodes[0].config().to_str().expect("a UTF-8 path").to_string();
    let accept = ["cluster", "accept-loss", "--config", &config, "--yes"];
    let refused = |cluster: &Cluster| {
        let output = cluster.try_weft(&accept);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(refused(&cluster).contains("in use by another process"), "the node is running");
    cluster.nodes[0].stop();
    assert!(refused(&cluster).contains("is reachable at"), "the other nodes are reachable");
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    // The second node's disk is lost; the third node returns later.
    fs::remove_dir_all(cluster.nodes[1].directory.join("data")).expect("remove the data directory");

    let said = cluster.weft(&accept);
    assert!(said.contains("the cluster map") && said.contains("(root)") && !said.contains("LOST"), "{said}");
    cluster.nodes[0].start();
    // Everything is readable from the single node.
    wait_for("the cluster to respond", || cluster.try_weft(&["ls", "/tree"]).status.success());
    cluster.weft(&["get", "-r", "/tree", &back]);
    run("diff", &["-r", &source, &back]);

    cluster.join(1);
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    cluster.wait_healthy();
    assert!(cluster.nodes[2].log().contains("has recorded this node's Raft log as lost"), "{}", cluster.nodes[2].log());
    cluster.weft(&["put", "-r", &source, "/again"]);
    cluster.weft(&["fsck", "--deep"]);
}
