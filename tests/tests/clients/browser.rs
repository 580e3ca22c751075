//! Runs the console's pytest suite, in which headless Chromium uses a cluster with TLS.

use std::path::Path;

use weft_tests::tools::{node_packages, python_requirements};
use weft_tests::{Cluster, Shell};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/gateway/console/tests");

fn pytest(nodes: usize, files: &str) {
    let cluster = Cluster::start_secure(nodes);
    let pids: Vec<_> = cluster.nodes.iter().map(|node| node.pid().unwrap().to_string()).collect();
    let shell = cluster.shell().with("NODE_PIDS", pids.join(" "));
    let shell = shell.with("PYTHONPATH", python_requirements(&Path::new(TESTS).join("requirements.txt")));
    let shell = shell.with("NOTICE_SECONDS", if cfg!(debug_assertions) { "60" } else { "10" });
    shell.pytest(TESTS, files);
}

#[test]
#[ignore = "system tier: needs Python and Chromium"]
fn the_console_serves_its_users_and_nobody_else() {
    pytest(1, "test_{pages,safety}.py -k 'not every_page_fits'");
}

#[test]
#[ignore = "long tier: opens every page at several widths"]
fn every_page_fits() {
    pytest(1, "test_pages.py -k every_page_fits");
}

#[test]
#[ignore = "system tier: needs Python and Chromium"]
fn the_console_shows_failures() {
    pytest(3, "test_failures.py");
}

fn with_provider(cluster: &Cluster) -> Shell {
    let tests = Path::new(TESTS);
    let shell = cluster.shell().with("NODE_PACKAGES", node_packages(&tests.join("provider")));
    let shell = shell.with("MLFLOW_PACKAGES", python_requirements(&tests.join("../../api/tests/requirements.txt")));
    shell.with("PYTHONPATH", python_requirements(&tests.join("requirements.txt")))
}

#[test]
#[ignore = "system tier: needs Python, Node.js and Chromium"]
fn people_sign_in_with_an_identity_provider() {
    with_provider(&Cluster::start_secure(1)).pytest(TESTS, "test_sso.py -k 'newcomer or wrong_token or laptop'");
}

#[test]
#[ignore = "long tier: waits for sign-ins to end, and needs three clusters"]
fn sign_ins_end_and_survive_failures() {
    let cluster = Cluster::start_secure(1);
    let others = [("RESTORED", cluster.start_beside()), ("STANDBY", cluster.start_beside())];

    let mut shell = with_provider(&cluster);
    for (name, other) in &others {
        shell = shell.with(&format!("{name}_WEFT_CONNECT"), other.connect());
        shell = shell.with(&format!("{name}_WEFT_CREDENTIAL"), other.credential().unwrap());
    }
    shell.pytest(TESTS, "test_sso.py -k 'not (newcomer or wrong_token or laptop)'");
}
