//! Runs the pytest suites in which Hugging Face's clients use the gateway as their Hub.

use std::path::Path;

use weft_tests::tools::python_requirements;
use weft_tests::{Cluster, Shell};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/gateway/api/tests");
const QUICK: &[&str] = &["requirements-hub.txt"];
const LONG: &[&str] = &["requirements-hub.txt", "requirements-hub-long.txt"];

/// A shell in which the clients are installed, keep their files to themselves, and report to no one.
fn shell(cluster: &Cluster, requirements: &[&str]) -> Shell {
    let installed = requirements.iter().map(|list| python_requirements(&Path::new(TESTS).join(list)));
    cluster
        .shell()
        .with("PYTHONPATH", std::env::join_paths(installed).unwrap())
        .with("HF_HOME", cluster.directory().join("huggingface"))
        .with("HF_HUB_OFFLINE", "0")
        .with("HF_HUB_DISABLE_XET", "1")
        .with("HF_HUB_DISABLE_TELEMETRY", "1")
        .with("HF_HUB_DISABLE_PROGRESS_BARS", "1")
        .with("HF_UPDATE_DOWNLOAD_COUNTS", "0")
}

#[test]
#[ignore = "system tier: needs Python"]
fn repositories_are_releases() {
    let cluster = Cluster::start_secure(1);
    shell(&cluster, QUICK).pytest(TESTS, "test_hub.py");
}

#[test]
#[ignore = "long tier: installs datasets and transformers"]
fn libraries_push_and_load() {
    let cluster = Cluster::start(1);
    shell(&cluster, LONG).pytest(TESTS, "test_hub_libraries.py");
}

#[test]
#[ignore = "long tier: installs huggingface_hub 0.36 and 1"]
fn earlier_clients_push_and_load() {
    for list in ["requirements-hub-0.txt", "requirements-hub-1.txt"] {
        let cluster = Cluster::start_secure(1);
        let shell = shell(&cluster, &[list]);
        shell.pytest(TESTS, "test_hub.py");
        shell.pytest(TESTS, "test_hub_libraries.py");
    }
}

#[test]
#[ignore = "long tier: downloads a model from Hugging Face"]
fn an_edge_serves_a_public_model_without_its_source() {
    let cloud = Cluster::start_secure(1);
    let edge = cloud.start_beside();
    shell(&cloud, LONG)
        .with("CLOUD_PID", cloud.nodes[0].pid().unwrap().to_string())
        .with("EDGE_CONNECT", edge.connect())
        .with("EDGE_CREDENTIAL", edge.credential().unwrap())
        .pytest(TESTS, "test_hub_edge.py");
}
