//! POSIX conformance, tested with standard suites and real programs on a mount of a three-node cluster. Needs root and
//! fuse3, and cargo to install the suites.

mod hung;
mod languages;
mod programs;
mod quota;
mod shared;
mod suites;
mod torn;

use std::path::Path;

use weft_tests::number;

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}
