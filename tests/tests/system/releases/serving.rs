//! `weft model serve`: aliases and routes.

use std::collections::BTreeMap;

use weft_tests::{Cluster, LinkProfile, Relay, guide_code, wait_for};

use super::Site;
use super::endpoint::{COMMAND, ECHO, Endpoint, Request, publish};
use crate::mirrors::{WAN_LINK, caught_up, trust};

#[test]
#[ignore = "system tier: needs Python"]
fn traffic_follows_an_alias_without_a_failed_request() {
    let cluster = Cluster::start(3);
    let shell = &cluster.shell();
    publish(shell, "/m", 2);
    shell.run("rm out/answer; weft model publish out /m");
    let endpoint = &Endpoint::start(shell, "/m", COMMAND);
    endpoint.wait_for_version(ECHO, 1);
    let gate = shell.directory.join("gate").display().to_string();
    let bodies = endpoint.under_load(ECHO, || {
        std::thread::scope(|scope| {
            let slow = scope.spawn(|| endpoint.post("/slow", "", &gate));
            wait_for("the slow request", || shell.directory.join("gate.waits").exists());
            shell.run("weft model alias /m champion 2");
            endpoint.wait_for_version(ECHO, 2);
            shell.run("touch gate");
            assert_eq!(slow.join().unwrap().body, format!("v1:{gate}"), "the old version is drained");
        });
        // Version 3 does not start.
        shell.run("weft model alias /m champion 3");
        wait_for("the report", || shell.run("cat serve.log").contains("version 3 failed"));
        assert_eq!(endpoint.post("/", "", "").version, 2);
        shell.run("weft model rollback /m champion; weft model rollback /m champion");
        endpoint.wait_for_version(ECHO, 1);
    });
    assert_eq!(bodies, BTreeMap::from([(1, "v1:x".into()), (2, "v2:x".into())]));

    assert_eq!(endpoint.post("/exit", "", "").status, 502);
    endpoint.wait_for_version(ECHO, 1);
    let metrics = endpoint.post("/metrics", "", "").body;
    for line in
        ["errors_total{version=\"2\"} 0", "server_failures_total{version=\"1\"} 1", "seconds_count{version=\"2\"}"]
    {
        assert!(metrics.contains(line), "{line}: {metrics}");
    }
    wait_for("the copies of old versions to go", || shell.run("ls .cache/serve").lines().count() == 1);
    shell.fails("weft model serve /m --listen :0", "no MLmodel file");
    shell.fails("weft model serve /m --listen :0 --route none", "has no alias none");
    shell.fails("weft model serve /m --listen :0 --start-timeout 1 -- sleep 99", "did not answer /ping");
}

#[test]
#[ignore = "system tier: needs Python"]
fn another_model_with_the_same_path_and_number_is_served() {
    let cluster = Cluster::start(1);
    let shell = &cluster.shell();
    publish(shell, "/m", 1);
    let endpoint = Endpoint::start(shell, "/m", COMMAND);
    endpoint.wait_for_version(ECHO, 1);

    shell.run("weft model alias /m champion --remove; weft model retire /m@1; weft model delete /m");
    shell.run("echo -n new: >out/answer; weft model publish out /m --alias champion");
    wait_for("the new model", || endpoint.post("/", "", "").body == "new:");
}

#[test]
#[ignore = "system tier: needs Python"]
fn routes_share_requests_by_weight_and_keep_a_caller_on_one_arm() {
    let cluster = Cluster::start(1);
    let shell = &cluster.shell();
    publish(shell, "/m", 2);
    shell.run("weft model promote /m challenger latest");
    let endpoint = Endpoint::start(shell, "/m", &format!("--route champion=90,challenger=10 {COMMAND}"));
    endpoint.assert_90_to_10(ECHO);
    let arms =
        || (0..50).map(|key| endpoint.post("/", &format!("Weft-Route-Key: {key}\r\n"), "").version).collect::<Vec<_>>();
    let first = arms();
    assert!(first.contains(&1) && first.contains(&2));
    assert_eq!(arms(), first);
    drop(endpoint);
    assert_eq!(shell.run("ls .cache/serve; grep -ls \"$WEFT_CACHE_DIR/[s]erve\" /proc/[0-9]*/cmdline || true"), "");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_mirror_has_sealed_releases_and_serves_them_while_the_link_is_down() {
    let cloud = Cluster::start(1);
    let mut edge = cloud.start_beside();
    let relay = Relay::start(&cloud.nodes[0].addr, WAN_LINK);
    trust(&edge, &cloud, "cloud", &relay.addr);
    trust(&cloud, &edge, "edge", &edge.nodes[0].addr);
    let mount = edge.mount();
    let there = cloud.shell();
    let here = edge.shell().with("A", &mount.path);
    there.run("weft volume create models");
    publish(&there, "/models/m", 2);
    here.run("weft mirror create --from cloud:models --to models --continuous --wait");
    let endpoint = Endpoint::start(&here, "/models/m", COMMAND);
    endpoint.wait_for_version(ECHO, 1);
    endpoint.under_load(ECHO, || {
        there.run("weft model alias /models/m champion 2");
        endpoint.wait_for_version(ECHO, 2);
    });
    caught_up(&edge, "models");
    assert_eq!(here.run("weft model history /models/m"), there.run("weft model history /models/m"));

    relay.set(LinkProfile { cut: true, ..WAN_LINK });
    assert_eq!(endpoint.post("/", "", "").body, "v2:");
    drop(endpoint);
    Endpoint::start(&here, "/models/m", COMMAND).wait_for_version(ECHO, 2);
    here.fails("weft model rollback /models/m champion", "read-only mirror");
    // Once the volume is writable, only the seals protect it.
    here.run("weft mirror promote models; weft model verify /models/m@1; weft model rollback /models/m champion");
    for change in ["echo x >1/answer", "rm .history/0000000002", "rm @champion"] {
        here.fails(&format!("cd $A/models/m; {change}"), "Operation not permitted");
    }
}

#[test]
#[ignore = "long tier: installs MLflow and scikit-learn"]
fn the_guide_serves_an_mlflow_model_through_a_move_and_a_rollback() {
    let site = Site::start();
    let shell = &site.shell.clone().with_programs(&weft_tests::tools::uv());
    let guide = include_str!("../../../../docs/guide/serving.md");
    std::fs::write(shell.directory.join("train.py"), guide_code(guide, "python", &site.a.path)).unwrap();
    shell.run(&guide_code(guide, "sh", &site.a.path));
    let request = Request { path: "/invocations", body: r#"{"inputs": [[6.5, 3.0, 5.8, 2.2]]}"# };
    let endpoint = Endpoint::start(shell, "/models/iris", "");
    endpoint.wait_for_version(request, 1);
    let bodies = endpoint.under_load(request, || {
        shell.run("weft model alias /models/iris champion 2");
        endpoint.wait_for_version(request, 2);
        shell.run("weft model rollback /models/iris champion");
        endpoint.wait_for_version(request, 1);
    });
    assert_eq!(bodies, BTreeMap::from([(1, r#"{"predictions": [1]}"#.into()), (2, r#"{"predictions": [2]}"#.into())]));
    drop(endpoint);
    Endpoint::start(shell, "/models/iris", "--route champion=90,challenger=10").assert_90_to_10(request);
}
