//! The two compatibility promises: stored data opens in every later release, and the released interface keeps working.

pub(crate) mod interface;
mod proxies;
mod rolling;
mod server;
mod stored;

use std::path::{Path, PathBuf};

fn fixture(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(path)
}

/// The format that a data directory declares.
fn format_of(data: &Path) -> u32 {
    let text = std::fs::read_to_string(data.join("format")).expect("read the format file");
    text.split_whitespace().nth(1).and_then(|number| number.parse().ok()).expect("a format number")
}
