//! Helpers for the simulator's tests.

use std::process::Command;

/// Runs `weft-sim`, and returns whether it succeeded and its output.
pub(crate) fn weft_sim(args: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_weft-sim")).args(args).output().expect("run weft-sim");
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

/// The first seed to run. Fixed, unless the long tier has drawn one into `WEFT_SEED`.
pub(crate) fn first_seed() -> String {
    std::env::var("WEFT_SEED").unwrap_or_else(|_| "1".into())
}
