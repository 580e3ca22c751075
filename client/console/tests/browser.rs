//! Runs the console's pytest suite, in which headless Chromium uses a cluster with TLS.

use std::path::Path;

use weft_tests::Cluster;
use weft_tests::tools::python_requirements;

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests");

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
