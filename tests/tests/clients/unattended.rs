//! Runs the command's pytest suites: the Helm chart's pods as plain processes, and the tokens of jobs.

use std::path::Path;

use weft_tests::tools::{conda_package_alone, python_requirements};
use weft_tests::{Cluster, Shell};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/cli/tests");

fn shell(cluster: &Cluster) -> Shell {
    let lists = ["requirements.txt", "../../gateway/s3/tests/requirements.txt"];
    let installed = lists.map(|list| python_requirements(&Path::new(TESTS).join(list)));
    cluster.shell().with("PYTHONPATH", std::env::join_paths(installed).unwrap())
}

#[test]
#[ignore = "system tier: needs root, Python and Helm from conda-forge"]
fn the_charts_pods_form_one_cluster() {
    let helm = conda_package_alone("kubernetes-helm=4.2.0").join("bin");
    let cluster = Cluster::start(1);
    shell(&cluster).with_programs(&helm).with("TESTS", TESTS).run(
        r#"unshare --net --mount --pid --fork --kill-child --mount-proc \
               python3 -B -m pytest -q -x -p no:cacheprovider --tb short "$TESTS/test_chart.py""#,
    );
}

#[test]
#[ignore = "system tier: needs Python"]
fn jobs_exchange_their_tokens() {
    shell(&Cluster::start_secure(1)).pytest(TESTS, "test_jobs.py");
}
