//! What the builds contain: the installed binary nothing of the simulator, and the demo's what the tests need.

use std::collections::BTreeSet;
use std::process::Command;

/// The lines of `cargo tree`.
fn tree(args: &[&str]) -> BTreeSet<String> {
    let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["tree", "--locked", "--prefix", "none"])
        .args(args)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .expect("run cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| line.trim_end_matches(" (*)").into()).collect()
}

#[test]
fn the_installed_binary_has_no_simulator_and_no_seeded_bugs() {
    let [weft, sim] = ["weft", "weft-sim"].map(|package| tree(&["--edges", "normal,features", "--package", package]));
    let has = |tree: &BTreeSet<String>, what| tree.iter().any(|line| line.starts_with(what));

    assert!(has(&weft, "weft-node "));
    for strange in ["turmoil ", "weft-sim ", "weft-core feature \"broken\"", "tokio feature \"test-util\""] {
        assert!(has(&sim, strange), "the check could not detect {strange}");
        assert!(!has(&weft, strange), "{strange}");
    }
}

#[test]
fn the_tests_build_no_dependency_of_the_demo_again() {
    let demo = tree(&["--format", "{p} {f}", "--edges", "normal,build"]);
    let tests = tree(&["--format", "{p} {f}", "--edges", "normal,build,dev", "--workspace"]);
    assert!(demo.iter().any(|line| line.starts_with("tokio v")));

    let rebuilt: Vec<_> = demo.difference(&tests).collect();
    assert!(rebuilt.is_empty(), "add the tests' other features of these to tests/features/Cargo.toml: {rebuilt:#?}");
}
