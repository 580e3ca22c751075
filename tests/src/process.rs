//! Signalling child processes and waiting for them.

use std::process::Child;
use std::time::{Duration, Instant};

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use crate::{PATIENCE, wait_for};

/// Sends a signal to a child process. After SIGSTOP, waits until it has stopped: the kernel gives the signal to one
/// thread, and the others keep serving requests until that one is scheduled.
pub fn signal(pid: u32, signal: i32) {
    // SAFETY: kill has no memory effects; the pid is of a child that was not waited for.
    unsafe { libc::kill(pid as i32, signal) };
    if signal == libc::SIGSTOP {
        wait_for("the process to stop", || !is_running_child(pid));
    }
}

/// Whether `pid` is a child that has neither stopped nor exited. Does not reap it.
fn is_running_child(pid: u32) -> bool {
    let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    Pid::from_raw(pid as i32).is_some_and(|pid| matches!(waitid(WaitId::Pid(pid), options), Ok(None)))
}

/// Waits for a process to exit. On timeout, kills it and returns false.
pub fn ends(child: &mut Child) -> bool {
    let since = Instant::now();
    while since.elapsed() < PATIENCE {
        if child.try_wait().expect("poll the process").is_some() {
            return true;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    child.kill().expect("kill the process");
    child.wait().expect("reap the process");
    false
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn process_is_stopped_when_sigstop_returns() {
        for _ in 0..20 {
            let mut child = Command::new("sleep").arg("60").spawn().unwrap();
            signal(child.id(), libc::SIGSTOP);
            let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
            signal(child.id(), libc::SIGKILL);
            assert!(ends(&mut child));
            assert!(status.contains("(stopped)"), "{status}");
        }
    }
}
