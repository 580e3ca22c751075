//! Installs the system tier's tools from crates.io and PyPI, so that no test waits for them. The arguments are lists
//! of Python packages.

use std::path::PathBuf;

use weft_tests::tools;

fn main() {
    tools::pjdfstest();
    tools::grpcio();

    for list in std::env::args_os().skip(1) {
        tools::python_requirements(&PathBuf::from(list));
    }
}
