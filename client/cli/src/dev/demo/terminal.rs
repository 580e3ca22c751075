//! Prints the demonstration's commands, and runs them as a user would.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use tokio::process::Command;

use crate::failure::{Doing, Failure};
use crate::output;

/// Longer output is abbreviated.
const SHOWN_LINES: usize = 6;

/// A working directory with its own contexts, so that the user's configuration is neither read nor changed.
pub(super) struct Terminal {
    dir: PathBuf,
}

impl Terminal {
    pub(super) fn new(dir: &Path) -> Terminal {
        Terminal { dir: dir.into() }
    }

    /// The value of `XDG_CONFIG_HOME`.
    pub(super) fn config(&self) -> PathBuf {
        self.dir.join("config")
    }

    /// A file in the working directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Creates a file in the working directory.
    pub(super) fn write(&self, name: &str, text: &str) -> Result<(), Failure> {
        std::fs::write(self.path(name), text).doing(format!("write {name}"))
    }

    /// Runs a `weft` command that must succeed, and returns its standard output.
    pub(super) async fn weft(&self, line: &str) -> Result<String, Failure> {
        let (succeeded, said, errors) = self.run(line).await?;
        check(succeeded, format!("the command succeeds, but it said: {}", errors.trim()))?;
        Ok(said)
    }

    /// Runs a `weft` command whose output must contain `expected`.
    pub(super) async fn shows(&self, line: &str, expected: &str) -> Result<(), Failure> {
        check(self.weft(line).await?.contains(expected), format!("the output has {expected:?}"))
    }

    /// Runs a `weft` command that must be denied.
    pub(super) async fn denied(&self, line: &str) -> Result<(), Failure> {
        let (succeeded, said, errors) = self.run(line).await?;
        check(!succeeded && said.is_empty() && errors.contains("permission denied"), "the command is denied")
    }

    async fn run(&self, line: &str) -> Result<(bool, String, String), Failure> {
        detail(format!("$ weft {line}"))?;

        let mut command = Command::new("sh");
        // The shell is for quoting and redirection. No line contains text from outside this program.
        command.arg("-c").arg(format!("exec \"$0\" {line}")).arg(std::env::current_exe().doing("find this program")?);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"WEFT_")) {
            command.env_remove(name);
        }
        command.env("XDG_CONFIG_HOME", self.config()).current_dir(&self.dir).stdin(Stdio::null()).kill_on_drop(true);

        let Output { status, stdout, stderr } = command.output().await.doing("run weft")?;
        let [said, errors] = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());

        let lines: Vec<&str> = said.lines().chain(errors.lines()).collect();
        let shown = if lines.len() > SHOWN_LINES { SHOWN_LINES / 2 } else { lines.len() };
        lines[..shown].iter().try_for_each(|line| detail(format!("  {line}")))?;
        if shown < lines.len() {
            detail(format!("  ... {} more lines", lines.len() - shown))?;
        }

        Ok((status.success(), said, errors))
    }
}

/// Ends the demonstration unless `holds`.
pub(super) fn check(holds: bool, expected: impl AsRef<str>) -> Result<(), Failure> {
    let failure = || Failure::new(format!("expected that {}", expected.as_ref())).hint("please report this as a bug");
    if holds { Ok(()) } else { Err(failure()) }
}

pub(super) fn step(text: &str) -> Result<(), Failure> {
    output::line(format!("\n== {text}"))
}

pub(super) fn detail(text: impl AsRef<str>) -> Result<(), Failure> {
    output::line(format!("   {}", text.as_ref()))
}
