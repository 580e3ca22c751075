//! Runs the pytest suites in which MLflow's own clients use the gateway, and a stock `mlflow server` for comparison.

use std::path::Path;

use weft_tests::tools::{conda_package, python_requirements};
use weft_tests::{Cluster, Shell};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/gateway/api/tests");
const QUICK: &str = "requirements.txt";
const LONG: &str = "requirements-long.txt";

fn shell(cluster: &Cluster, requirements: &str) -> Shell {
    cluster.shell().with("PYTHONPATH", python_requirements(&Path::new(TESTS).join(requirements)))
}

#[test]
#[ignore = "system tier: needs Python and a mount"]
fn runs_are_tracked_and_versions_are_releases() {
    shell(&Cluster::start_secure(1), QUICK).pytest(TESTS, "test_{tracking,registry,weft,former_ids}.py");
}

#[test]
#[ignore = "system tier: needs Python"]
fn each_kind_of_input_passes_on_its_policy() {
    shell(&Cluster::start_secure(1), QUICK).pytest(TESTS, "test_inputs.py");
}

#[test]
#[ignore = "system tier: needs Python"]
fn a_late_input_waits_for_the_search() {
    shell(&Cluster::start_secure(1), QUICK).pytest(TESTS, "test_late_inputs.py");
}

#[test]
#[ignore = "system tier: needs Python"]
fn an_unreadable_file_gets_an_error_status() {
    shell(&Cluster::start_on(&[None], "[chunks]\ngc_grace_s = 1\n"), QUICK).pytest(TESTS, "test_unreadable.py");
}

#[test]
#[ignore = "long tier: installs MLflow's server"]
fn a_stock_server_passes_the_same_tests() {
    shell(&Cluster::start(1), LONG).with("SERVER", "stock").pytest(TESTS, "test_{tracking,registry}.py");
}

#[test]
#[ignore = "long tier: installs MLflow 2"]
fn the_client_of_mlflow_2_passes_the_same_tests() {
    shell(&Cluster::start_secure(1), "requirements-mlflow2.txt").pytest(TESTS, "test_{tracking,registry}.py");
}

#[test]
#[ignore = "long tier: installs MLflow's server and scikit-learn"]
fn autolog_and_random_searches_match_a_stock_server() {
    shell(&Cluster::start_secure(1), LONG).pytest(TESTS, "test_autolog.py");
}

#[test]
#[ignore = "long tier: installs MLflow's server"]
fn a_stock_server_is_imported() {
    shell(&Cluster::start_secure(1), LONG).pytest(TESTS, "test_import.py");
}

#[test]
#[ignore = "long tier: loads three nodes from sixteen processes"]
fn a_killed_gateway_loses_and_doubles_no_point() {
    shell(&Cluster::start_secure(3), QUICK).pytest(TESTS, "test_faults.py");
}

#[test]
#[ignore = "long tier: installs R from conda-forge, and needs micromamba"]
fn the_r_client_logs_a_run() {
    let prefix = conda_package("r-mlflow=3.10.1");
    shell(&Cluster::start_secure(1), QUICK).with("R_PREFIX", prefix).pytest(TESTS, "test_r.py");
}
