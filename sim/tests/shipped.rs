//! The release binary contains nothing of the simulator.

use std::process::Command;

/// A package's dependency tree, with the enabled features.
fn built(package: &str) -> String {
    let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["tree", "--locked", "--prefix", "none", "--edges", "normal,features", "--package", package])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("run cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn release_binary_has_no_simulator_and_no_seeded_bugs() {
    let weft = built("weft");
    let sim = built("weft-sim");
    assert!(weft.contains("weft-node "));
    for strange in ["turmoil ", "weft-sim ", "weft-core feature \"broken\""] {
        assert!(sim.contains(strange), "the check could not detect {strange}");
        assert!(!weft.contains(strange), "{strange}");
    }
}
