//! Runs the gateway's pytest suite, in which real Kafka clients and a mount share a cluster.

use std::path::Path;

use weft_tests::tools::{conda_package, python_requirements};
use weft_tests::{Cluster, LinkProfile, Relay, Shell, guide_code, number};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/gateway/kafka/tests");
const GUIDE: &str = include_str!("../../../docs/guide/streams.md");

fn python(cluster: &Cluster, requirements: &[&str]) -> Shell {
    let installed = requirements.iter().map(|list| python_requirements(&Path::new(TESTS).join(list)));
    cluster.shell().with("PYTHONPATH", std::env::join_paths(installed).unwrap())
}

fn pytest(cluster: &Cluster, files: &str, prepare: impl FnOnce(Shell) -> Shell) {
    prepare(python(cluster, &["requirements.txt"])).pytest(TESTS, files);
}

#[test]
#[ignore = "system tier: needs a mount and Python"]
fn stock_clients_work() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    pytest(&cluster, "test_{clients,protocol,files}.py", |shell| shell.with("MOUNT", &mount.path));
}

#[test]
#[ignore = "system tier: needs Python"]
fn topics_are_compacted_and_administered() {
    pytest(&Cluster::start(1), "test_{admin,compaction,quota}.py", |shell| shell);
}

#[test]
#[ignore = "long tier: installs Quix Streams"]
fn a_stream_processor_recovers_its_state() {
    python(&Cluster::start(1), &["requirements-quix.txt"]).pytest(TESTS, "test_quix.py");
}

#[test]
#[ignore = "long tier: installs Java's client from conda-forge, and needs micromamba"]
fn javas_client_works() {
    let prefix = conda_package("trino-server=434");
    pytest(&Cluster::start(1), "test_java.py", |shell| shell.with("TRINO", prefix));
}

#[test]
#[ignore = "system tier: needs a mount and Python"]
fn a_key_has_the_rights_of_its_user() {
    let mut cluster = Cluster::start_secure(1);
    let mount = cluster.mount();
    pytest(&cluster, "test_access.py", |shell| shell.with("MOUNT", &mount.path));
}

#[test]
#[ignore = "system tier: needs Python"]
fn kills_and_pauses_lose_nothing() {
    let cluster = Cluster::start(3);
    let leader = cluster.nodes[cluster.leader(1).expect("a leader")].pid().unwrap();
    pytest(&cluster, "test_faults.py", |shell| shell.with("LEADER_PID", leader.to_string()));
}

#[test]
#[ignore = "system tier: needs Python"]
fn a_group_skips_no_record_after_a_rollback() {
    pytest(&Cluster::start(1), "test_rollback.py", |shell| shell);
}

#[test]
#[ignore = "system tier: needs Python"]
fn a_mirror_serves_every_record_after_a_cut() {
    let edge = Cluster::start(1);
    let cloud = edge.start_beside();
    let relay = Relay::start(&edge.nodes[0].addr, LinkProfile::default());
    let at_edge = edge.shell().with("RELAY", &relay.addr);
    let in_cloud = cloud.shell().with("RELAY", &relay.addr);
    let bundles = [&at_edge, &in_cloud].map(|shell| shell.run("weft site trust export"));
    at_edge.clone().with("B", &bundles[1]).run(r#"echo "$B" >b; weft site trust import b --as cloud"#);
    in_cloud.clone().with("B", &bundles[0]).run(r#"echo "$B" >b; weft site trust import b --as edge --at $RELAY"#);
    at_edge.run("weft volume create streams; weft stream create sensors --partitions 2");
    in_cloud.run("weft mirror create --from edge:streams --to streams --continuous --wait");
    // The test cuts the link by creating a file.
    let cut = in_cloud.directory.join("cut");
    std::thread::scope(|scope| {
        let test = scope.spawn(|| {
            pytest(&cloud, "test_mirror.py", |shell| {
                let shell = shell.with("EDGE_CONNECT", edge.connect()).with("CUT", &cut);
                shell.with("CUT_SECONDS", number("WEFT_SECONDS", 2).to_string())
            });
        });
        while !test.is_finished() {
            relay.set(LinkProfile { cut: cut.exists(), ..LinkProfile::default() });
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    });
}

#[test]
#[ignore = "long tier: installs deltalake"]
fn the_guide_works() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    let code = |language| guide_code(GUIDE, language, &mount.path);
    let shell = python(&cluster, &["requirements.txt", "requirements-long.txt"]);
    let shell = shell.with("BASH_CODE", code("bash")).with("PYTHON_CODE", code("python")).with("MOUNT", &mount.path);
    shell.pytest(TESTS, "test_guide.py");
}
