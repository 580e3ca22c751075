//! Recovery from quorum loss: two of three nodes are lost, the survivor is forced to continue alone, and the cluster
//! heals once nodes are added.

use std::fs;

use weft_tests::{Fabric, make_tree, run, wait_for};

#[test]
fn a_site_that_lost_its_majority_goes_on_from_one_node() {
    let mut fabric = Fabric::start_secure(3);
    let (source, back) = (fabric.folder().join("source"), fabric.folder().join("back"));
    make_tree(&source, 60, 11).expect("make a tree");
    let [source, back] = [source, back].map(|path| path.to_str().expect("a UTF-8 path").to_string());
    fabric.weft(&["put", "-r", &source, "/tree"]);
    let config = fabric.nodes[0].config().to_str().expect("a UTF-8 path").to_string();
    let accept = ["cluster", "accept-loss", "--config", &config, "--yes"];
    let refused = |fabric: &Fabric| {
        let output = fabric.try_weft(&accept);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(refused(&fabric).contains("in use by another process"), "the node is running");
    fabric.nodes[0].stop();
    assert!(refused(&fabric).contains("answers at"), "the other nodes are reachable");
    fabric.nodes[1].kill();
    fabric.nodes[2].kill();
    // The second node's disk is lost; the third node returns later.
    fs::remove_dir_all(fabric.nodes[1].folder.join("data")).expect("remove the data directory");

    let said = fabric.weft(&accept);
    assert!(said.contains("the site itself") && said.contains("(root)") && !said.contains("LOST"), "{said}");
    fabric.nodes[0].start();
    // Everything is readable from the single node.
    wait_for("the cluster to respond", || fabric.try_weft(&["ls", "/tree"]).status.success());
    fabric.weft(&["get", "-r", "/tree", &back]);
    run("diff", &["-r", &source, &back]);

    fabric.join(1);
    fabric.nodes[1].start();
    fabric.nodes[2].start();
    fabric.wait_whole();
    assert!(fabric.nodes[2].log().contains("has gone on without this node's log"), "{}", fabric.nodes[2].log());
    fabric.weft(&["put", "-r", &source, "/again"]);
    fabric.weft(&["fsck", "--deep"]);
}
