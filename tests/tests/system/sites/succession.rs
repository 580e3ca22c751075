//! An edge follows its hub to another cluster, which lacks the hub's last changes.

use weft_client::fs::Fs;
use weft_client::{Connector, Cred, SetAttr};
use weft_tests::{Cluster, wait_for};

use super::succeeds;
use crate::backup::follow;
use crate::mirrors::trust_by;

const TOKEN: &str = "weft site token --read same,older,later --name van";

#[test]
fn an_edge_follows_a_restored_hub_and_keeps_what_that_has_lost() {
    let mut hub = Cluster::start(1);
    let edge = hub.start_beside();
    let mut new = hub.start_beside();
    let at_hub = hub.shell();
    let at_new = new.shell().with("OLD", &at_hub.directory);

    at_hub.run("for v in same older; do weft volume create $v; seq 10000 | weft put - /$v/file; done");
    edge.shell().with("TOKEN", at_hub.run(TOKEN)).run(
        "weft site enrol $TOKEN --as hub --continuous --wait
        weft mirror keep hub:same file --wait; weft mirror keep hub:older file --wait
        weft mirror create --from hub:same --to copy --continuous --wait",
    );
    at_hub.run(
        "weft backup init repo --key-file key; weft backup create repo --key-file key
        seq 20000 | weft put - /older/file; weft volume create later; seq 30000 | weft put - /later/file",
    );

    let at_edge = edge.shell().with("TOKEN", at_new.run(TOKEN));
    wait_for("the new volume", || succeeds(&at_edge, "weft stat /sites/hub/later/file"));
    at_edge.run("weft mirror keep hub:later file --wait; weft mirror status hub:older --wait");
    hub.nodes[0].stop();

    at_edge.fails("weft site enrol $TOKEN --as hub", "another trusted site is already named hub");
    assert_eq!(at_edge.json("weft site trust list --json").as_array().unwrap().len(), 1);

    at_new.run("weft backup restore $OLD/repo --key-file $OLD/key; echo new | weft put - /same/new");
    at_edge.run("weft site enrol $TOKEN --as hub --wait; weft cat /sites/hub/same/new");
    wait_for("the full mirror", || succeeds(&at_edge, "weft cat /copy/new"));
    wait_for("the former mirrors", || succeeds(&at_edge, "weft stat /sites/.former/hub.older/file"));
    assert_eq!(at_edge.run("weft ls /sites/.former | xargs"), "hub.later hub.older");

    // Not even a volume that is gone at once leaves a mirror behind.
    at_new.run("weft volume delete same --yes --now");
    wait_for("the deletion", || !at_edge.run("weft volume list").contains("hub.same"));

    new.nodes[0].stop();
    let lines = |volume: &str| at_edge.run(&format!("weft cat /sites/{volume}/file | wc -l"));
    assert_eq!(["hub/older", ".former/hub.older", ".former/hub.later"].map(lines), ["10000", "20000", "30000"]);
}

#[test]
fn a_former_source_reads_its_kept_data_while_it_is_the_standby() {
    let home = Cluster::start(1);
    let away = home.start_beside();
    let mut edge = home.start_beside();
    let here = home.shell();

    edge.shell().run("weft volume create e; seq 10000 | weft put - /e/file");
    trust_by(&edge, &home, "home", &[]);
    trust_by(&home, &edge, "edge", &["--none"]);
    here.run("weft site subscribe edge --wait; weft mirror keep edge:e file --wait");
    edge.nodes[0].stop();

    follow(&away, &home, "home");
    away.weft(&["site", "switchover", "home"]);
    wait_for("the successor to drop the junction", || !succeeds(&away.shell(), "weft stat /sites/edge"));
    here.run("weft site standby --from standby --wait; weft cat /sites/edge/e/file | cmp - <(seq 10000)");
    assert_eq!(here.run("weft ls /sites/edge | xargs"), "e root");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sites_directory_keeps_its_mode_through_a_switchover() {
    let home = Cluster::start(1);
    let away = home.start_beside();
    let edge = home.start_beside();
    trust_by(&edge, &home, "home", &[]);
    trust_by(&home, &edge, "edge", &["--none"]);
    home.weft(&["site", "subscribe", "edge", "--wait"]);

    let connector = Connector::from_env_or(Some(&home.connect()), home.credential()).unwrap();
    let fs = Fs::new(connector.connect().await.unwrap(), Cred::root());
    fs.set_metadata("/sites/edge", SetAttr { mode: Some(0o705), ..SetAttr::default() }).await.unwrap();

    follow(&away, &home, "home");
    away.weft(&["site", "switchover", "home"]);
    wait_for("the successor to drop the other sites", || !succeeds(&away.shell(), "weft ls /sites/edge | grep root"));
    home.weft(&["site", "standby", "--from", "standby", "--wait"]);
    assert_eq!(fs.metadata("/sites/edge").await.unwrap().mode, 0o705);
}
