//! Runs the gateway's pytest suite, in which real S3 clients and two mounts share a cluster.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use weft_tests::tools::{conda_package, python_requirements};
use weft_tests::{Cluster, Shell, guide_code};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/gateway/s3/tests");
const QUICK: &[&str] = &["requirements.txt"];
const LONG: &[&str] = &["requirements.txt", "requirements-long.txt"];

fn pytest(mut cluster: Cluster, requirements: &[&str], file: &str, prepare: impl FnOnce(&Cluster, Shell) -> Shell) {
    let a = cluster.mount();
    let b = cluster.mount();
    let installed = requirements.iter().map(|list| python_requirements(&Path::new(TESTS).join(list)));
    let shell = cluster.shell().with("A", &a.path).with("B", &b.path);
    let shell = shell.with("PYTHONPATH", std::env::join_paths(installed).unwrap());
    prepare(&cluster, shell).pytest(TESTS, file);
}

#[test]
#[ignore = "system tier: needs a mount and Python"]
fn objects_are_files() {
    pytest(Cluster::start(1), QUICK, "test_{objects,prefixes,requests}.py", |_, shell| shell);
}

#[test]
#[ignore = "system tier: needs a mount and Python"]
fn a_key_has_the_rights_of_its_user() {
    pytest(Cluster::start_secure(1), QUICK, "test_access.py", |cluster, shell| {
        std::fs::set_permissions(cluster.directory(), std::fs::Permissions::from_mode(0o711)).unwrap();
        shell
    });
}

#[test]
#[ignore = "system tier: needs a mount and Python"]
fn races_and_kills_lose_nothing() {
    pytest(Cluster::start(3), QUICK, "test_faults.py", |cluster, shell| {
        let leader = &cluster.nodes[cluster.leader(1).expect("a leader")];
        shell.with("LEADER_PID", leader.pid().unwrap().to_string())
    });
}

#[test]
#[ignore = "long tier: installs AWS CLI 2 from conda-forge, and needs micromamba and Chromium"]
fn the_aws_cli_and_a_browser_work() {
    let aws = conda_package("awscli=2.36.47").join("bin/aws");
    let with_playwright = ["requirements.txt", "../../console/tests/requirements.txt"];
    pytest(Cluster::start(1), &with_playwright, "test_programs.py", |_, shell| shell.with("AWS_CLI", aws));
}

#[test]
#[ignore = "long tier: installs data tools, and needs rclone"]
fn data_tools_and_the_guide_work() {
    pytest(Cluster::start(3), LONG, "test_tools.py", |_, shell| {
        let guide = guide_code(include_str!("../../../docs/guide/s3.md"), "python", Path::new("/none"));
        shell.with("GUIDE", guide)
    });
}
