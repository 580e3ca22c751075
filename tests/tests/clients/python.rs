//! Runs the package's pytest suite against real clusters.

use std::path::{Path, PathBuf};

use weft_tests::tools::{python_requirements, target_directory};
use weft_tests::{Cluster, Shell, guide_code};

const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/python");

/// A shell whose Python has the tests' dependencies, those of a further list, and the module that Cargo built.
fn python(cluster: &Cluster, more: Option<&str>) -> Shell {
    let module = weft_tests::built().join("libweft_python.so");
    let shell = cluster.shell().with("MODULE", module).with("PACKAGE", PACKAGE);
    shell.run(r#"mkdir lib; cp -r "$PACKAGE/python/weft" lib; ln -s "$MODULE" lib/weft/_native.abi3.so"#);
    let lists = ["requirements.txt"].into_iter().chain(more);
    let installed = lists.map(|list| python_requirements(&Path::new(PACKAGE).join("tests").join(list)));
    let path: Vec<PathBuf> = [shell.directory.join("lib")].into_iter().chain(installed).collect();
    let home = shell.directory.join("huggingface");
    shell.with("PYTHONPATH", std::env::join_paths(path).unwrap()).with("HF_HOME", home)
}

fn pytest(shell: &Shell, file: &str) {
    shell.pytest(&format!("{PACKAGE}/tests"), file);
}

fn run_guide(shell: &Shell, guide: &str, mount: &Path) {
    shell.run(&guide_code(guide, "sh", mount));
    std::fs::write(shell.directory.join("guide.py"), guide_code(guide, "python", mount)).unwrap();
    shell.run("python3 guide.py");
}

#[test]
#[ignore = "system tier: needs Python"]
fn the_file_system_passes_the_fsspec_suite_and_its_own_tests() {
    // Two thirds of the suite are variants of glob patterns, which fsspec matches itself.
    let options = if weft_tests::OPTIMISED { "" } else { "-k 'not glob_edge_cases'" };
    pytest(&python(&Cluster::start(1), None).with("PYTEST_ADDOPTS", options), "test_filesystem.py");
}

#[test]
#[ignore = "system tier: needs Python"]
fn releases_snapshots_and_tables_work_with_a_credential() {
    pytest(&python(&Cluster::start_secure(1), None), "test_client.py");
}

#[test]
#[ignore = "system tier: needs Python"]
fn the_released_api_is_still_there() {
    pytest(&python(&Cluster::start(1), None), "test_released_api.py");
}

#[test]
#[ignore = "long tier: imports several large engines"]
fn engines_read_and_write() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    pytest(&python(&cluster, None).with("MOUNT", &mount.path), "test_engines.py");
}

#[test]
#[ignore = "system tier: needs Python"]
fn forks_interrupts_and_a_killed_node_do_no_harm() {
    let cluster = Cluster::start(3);
    let leader = cluster.nodes[cluster.leader(1).expect("a leader")].pid().unwrap();
    let nodes: Vec<String> = cluster.nodes.iter().map(|node| node.pid().unwrap().to_string()).collect();
    pytest(
        &python(&cluster, None).with("LEADER_PID", leader.to_string()).with("NODE_PIDS", nodes.join(" ")),
        "test_processes.py",
    );
}

#[test]
#[ignore = "system tier: needs Python"]
fn the_python_guide_runs() {
    let cluster = Cluster::start(1);
    run_guide(&python(&cluster, None), include_str!("../../../docs/guide/python.md"), Path::new("/none"));
}

const TABLES: &str = include_str!("../../../docs/guide/tables.md");

#[test]
#[ignore = "system tier: needs a mount and Python"]
fn the_tables_guide_runs_with_documents() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    run_guide(&python(&cluster, None), TABLES.split("\n## Delta").next().unwrap(), &mount.path);
}

#[test]
#[ignore = "long tier: installs Delta and Lance"]
fn the_tables_guide_runs_with_every_format() {
    let mut cluster = Cluster::start(3);
    let mount = cluster.mount();
    run_guide(&python(&cluster, Some("requirements-long.txt")), TABLES, &mount.path);
}

#[test]
#[ignore = "long tier: needs Java and R"]
fn spark_and_r_use_a_mount() {
    let mut cluster = Cluster::start(3);
    let mount = cluster.mount();
    pytest(&python(&cluster, Some("requirements-long.txt")).with("MOUNT", &mount.path), "test_mount.py");
}

#[test]
#[ignore = "long tier: builds the package twice, optimised"]
fn pip_installs_a_wheel_and_a_git_url() {
    let cluster = Cluster::start(1);
    let target = target_directory().join("wheel");
    let shell = cluster.shell().with("PACKAGE", PACKAGE).with("CARGO_TARGET_DIR", target);
    shell.run(r#"python3 -m venv builder; builder/bin/pip wheel --no-deps "$PACKAGE""#);
    for source in
        ["weft_dataops-*-cp311-abi3-*.whl", r#""git+file://$(realpath "$PACKAGE/../..")#subdirectory=client/python""#]
    {
        let read = r#"import fsspec; fs = fsspec.filesystem("weft"); fs.pipe("/a", b"hello"); print(fs.cat("/a"))"#;
        let script =
            format!("python3 -m venv --clear fresh; fresh/bin/pip install -q {source}; fresh/bin/python -c '{read}'");
        assert_eq!(shell.run(&script), "b'hello'");
    }
}
