//! The duties of process 1, for `weft model serve` in a container: the orphans of its model servers become its children.
//!
//! Reaping them in the same process would take the exit codes of its own children, so the command runs in a second one.

use std::process::{Command, ExitCode};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::{Doing, Failure};
use crate::interrupt::Interrupts;

/// Runs this program again as a child, passes requests to stop on to it, and reaps all processes until it ends.
pub(crate) fn run() -> Result<ExitCode, Failure> {
    let doing = "act as process 1";
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().doing(doing)?;
    runtime.block_on(async {
        let mut interrupts = Interrupts::take()?;
        let mut exits = signal(SignalKind::child()).doing(doing)?;
        let mut command = Command::new(std::env::current_exe().doing(doing)?);
        let child = Pid::from_child(&command.args(std::env::args_os().skip(1)).spawn().doing(doing)?);

        loop {
            while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
                if pid == child {
                    let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
                    return Ok(ExitCode::from(code.unwrap_or(1) as u8));
                }
            }
            tokio::select! {
                _ = exits.recv() => {}
                // It fails only if the child has just ended.
                () = interrupts.next() => drop(kill_process(child, Signal::TERM)),
            }
        }
    })
}
