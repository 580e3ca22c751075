//! Runs the pytest suites in which PyIceberg, Spark, Trino and DuckDB use the gateway's Iceberg catalog.

use std::path::Path;

use weft_tests::tools::{conda_package_alone, python_requirements};
use weft_tests::{Cluster, Shell};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/gateway/api/tests");
const QUICK: &[&str] = &["requirements-iceberg.txt"];
const LONG: &[&str] = &["requirements-iceberg.txt", "requirements-engines.txt"];

fn shell(cluster: &Cluster, requirements: &[&str]) -> Shell {
    let installed = requirements.iter().map(|list| python_requirements(&Path::new(TESTS).join(list)));
    cluster.shell().with("PYTHONPATH", std::env::join_paths(installed).unwrap())
}

fn with_trino(shell: Shell) -> Shell {
    shell.with("TRINO", conda_package_alone("trino-server=434").join("opt/trino-server"))
}

/// With a second site for mirrors, and an empty cluster for a restore.
fn copies(requirements: &[&str], prepare: fn(Shell) -> Shell) {
    let home = Cluster::start_secure(1);
    let mut shell = prepare(shell(&home, requirements));
    let others = [("AWAY", home.start_beside()), ("EMPTY", home.start_beside())];
    for (name, cluster) in &others {
        shell = shell.with(&format!("{name}_CONNECT"), cluster.connect());
        shell = shell.with(&format!("{name}_CREDENTIAL"), cluster.credential().unwrap());
    }
    shell.pytest(TESTS, "test_iceberg_copies.py");
}

#[test]
#[ignore = "system tier: needs Python and a mount"]
fn the_catalog_follows_the_specification_and_the_policies() {
    let mut cluster = Cluster::start_secure(1);
    let mount = cluster.mount();
    shell(&cluster, QUICK).with("MOUNT", &mount.path).pytest(TESTS, "test_iceberg{,_updates}.py");
}

#[test]
#[ignore = "system tier: needs Python"]
fn no_commit_is_lost_or_doubled_when_a_gateway_is_killed() {
    shell(&Cluster::start(1), QUICK).pytest(TESTS, "test_iceberg_writers.py");
}

#[test]
#[ignore = "system tier: needs Python"]
fn each_copy_of_a_table_stands_alone() {
    copies(QUICK, |shell| shell);
}

#[test]
#[ignore = "system tier: needs Python and a mount"]
fn tables_are_published_whole_or_refused() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    shell(&cluster, QUICK).with("MOUNT", &mount.path).pytest(TESTS, "test_table_releases.py");
}

#[test]
#[ignore = "long tier: needs Java and micromamba, and installs Spark, Trino and DuckDB"]
fn every_engine_reads_each_copy() {
    copies(LONG, with_trino);
}

#[test]
#[ignore = "long tier: needs Java and micromamba, and installs Spark, Trino, DuckDB and Dask"]
fn the_guides_run() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    let shell = with_trino(shell(&cluster, LONG)).with("MOUNT", &mount.path);
    let guides = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide");
    shell.with("GUIDES", guides).pytest(TESTS, "test_engine_guides.py");
}
