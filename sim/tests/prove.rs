//! The invariant checks can fail: they find each seeded bug.

use std::process::Command;

fn prove(args: &[&str]) {
    let output = Command::new(env!("CARGO_BIN_EXE_weft-sim")).arg("prove").args(args).output().expect("run weft-sim");
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}

#[test]
fn one_seeded_bug_is_found() {
    prove(&["--variant", "deletion-feigned"]);
}

#[test]
#[ignore = "long tier: minutes of CPU time"]
fn every_seeded_bug_is_found() {
    prove(&[]);
}
