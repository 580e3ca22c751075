//! Placement: other nodes take over the data of nodes that are drained and removed, or that fail permanently.

use std::path::Path;

use serde_json::Value;
use weft_tests::{Cluster, evict, make_tree, run, wait_for};

fn write_tree(cluster: &mut Cluster) -> (std::path::PathBuf, weft_tests::Mount) {
    let source = cluster.directory().join("source");
    make_tree(&source, 120, 7).expect("make a tree");
    let mount = cluster.mount();
    run("cp", &["-a", text(&source), text(&mount.path.join("copy"))]);
    cluster.weft(&["sync", text(&mount.path.join("copy"))]);
    (source, mount)
}

fn compare(source: &Path, mount: &weft_tests::Mount) {
    // Reads from the kernel's cache would prove nothing.
    evict(&mount.path.join("copy"));
    run("diff", &["-r", text(source), text(&mount.path.join("copy"))]);
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// The number of placement groups with a member on `node`.
fn members_on(status: &Value, node: u64) -> usize {
    let groups = status["placement"].as_array().expect("placement groups").iter();
    groups.filter(|pg| pg["members"].as_array().expect("members").iter().any(|member| member["node"] == node)).count()
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_drained_node_can_be_removed() {
    let mut cluster = Cluster::start(4);
    let (source, mut mount) = write_tree(&mut cluster);
    let said: Value = serde_json::from_str(&cluster.weft(&["node", "drain", "2", "--json"])).expect("JSON");
    assert_eq!((&said["safe"], &said["pgs"]), (&Value::from(true), &Value::from(0)), "{said}");
    let status = cluster.status().expect("status");
    assert_eq!(members_on(&status, 2), 0, "{status}");
    cluster.nodes[1].kill();
    compare(&source, &mount);
    cluster.wait_healthy();
    wait_for("the node to be removed", || cluster.try_weft(&["node", "remove", "2"]).status.success());
    let nodes: Value = serde_json::from_str(&cluster.weft(&["node", "list", "--json"])).expect("JSON");
    assert_eq!(nodes.as_array().expect("nodes").len(), 3, "{nodes}");
    // With three nodes left and three copies, a further drain stalls and reports why.
    let stuck: Value =
        serde_json::from_str(&cluster.weft(&["node", "drain", "3", "--no-wait", "--json"])).expect("JSON");
    assert_eq!(stuck["safe"], false, "{stuck}");
    assert!(
        stuck["stalls"].to_string().contains("3 other chunk nodes with free space are needed, 2 available"),
        "{stuck}"
    );
    cluster.weft(&["node", "undrain", "3"]);
    // A removed node that returns learns of its removal, and does no harm.
    cluster.nodes[1].start();
    let node = &cluster.nodes[1];
    wait_for("the removed node to report its removal", || node.log().contains("was removed from this cluster"));
    compare(&source, &mount);
    mount.unmount();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_dead_node_is_replaced() {
    let mut cluster = Cluster::start(4);
    for node in &mut cluster.nodes {
        node.configure("repair_after_s = 2");
        node.stop();
        node.start();
    }
    cluster.wait_healthy();
    let (source, mut mount) = write_tree(&mut cluster);
    cluster.nodes[3].kill();
    wait_for("the dead node to be replaced", || {
        let Some(status) = cluster.status() else { return false };
        let pgs = status["placement"].as_array().expect("placement groups").iter();
        let many = |pg: &Value| pg["factor"].as_u64() > Some(1);
        let mut replicated = pgs.filter(|pg| many(pg));
        replicated.all(|pg| {
            let members = pg["members"].as_array().expect("members").iter();
            pg["healthy"] == true && members.into_iter().all(|m| m["node"] != 4 && m["state"] == "serving")
        })
    });
    compare(&source, &mount);
    cluster.weft(&["node", "remove", "4", "--force"]);
    cluster.wait_healthy();
    compare(&source, &mount);
    mount.unmount();
}
