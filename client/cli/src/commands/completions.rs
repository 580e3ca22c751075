//! `weft completions SHELL` and `weft man DIR`: files that are generated from the command line's definition.

use std::path::Path;

use clap_complete::Shell;

use crate::args;
use crate::failure::{Doing, Failure};
use crate::output;

/// Prints the completion script.
pub(crate) fn run(shell: Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut args::command(), "weft", &mut script);
    output::bytes(&script)
}

/// Writes a manual page for each command.
pub(crate) fn man_pages(dir: &Path) -> Result<(), Failure> {
    let written = std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(args::command(), dir));
    written.doing(format!("write the manual pages to {}", dir.display()))
}
