//! All processes of one model server: its process group, and those that have left it but kept its variables.

use std::io::{self, Write};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group, set_parent_process_death_signal};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use crate::error::blocking;
use crate::random;

const MARKER: &str = "WEFT_MODEL_SERVER";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the processes may take to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Ends the processes once its input does, which also happens if the endpoint is killed. `$1` is the marker.
const WATCHDOG: &str = r#"
trap '' HUP INT TERM
marker=$1
read -r group
read -r _
send() {
    status=1
    kill -s "$1" -- "-$group" && status=0
    for file in $(grep -lsF "$marker" /proc/[0-9]*/environ); do
        pid=${file#/proc/}
        kill -s "$1" "${pid%/*}" && status=0
    done
    return $status
}
send TERM || exit
send CONT
for _ in 1 2 3 4 5 6 7 8; do sleep 1; send 0 || exit; done
send KILL
"#;

/// Dropping it kills them.
pub(super) struct Processes {
    child: Child,
    group: Pid,
    /// `NAME=VALUE`.
    marker: String,
    _watchdog: Option<io::PipeWriter>,
}

struct Member {
    pid: Pid,
    is_stopped: bool,
}

impl Processes {
    pub(super) fn spawn(command: &mut Command) -> io::Result<Processes> {
        let id = format!("{:016x}", random::unique());
        let marker = format!("{MARKER}={id}");
        let watchdog = spawn_watchdog(&marker);
        let mut watchdog =
            watchdog.inspect_err(|error| tracing::warn!(%error, "without sh, a server may outlive a kill")).ok();

        // SAFETY: the closure makes one system call, which is async-signal-safe.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
        let child = command.env(MARKER, id).process_group(0).spawn()?;
        let group = child.id().and_then(|id| Pid::from_raw(id as i32)).expect("a new child has an id");

        if let Some(watchdog) = &mut watchdog {
            // Without the group, it goes by the marker alone.
            let _ = writeln!(watchdog, "{}", group.as_raw_nonzero());
        }
        Ok(Processes { child, group, marker, _watchdog: watchdog })
    }

    /// Waits for the first process to exit, and describes how it did. Cancel safe.
    pub(super) async fn exited(&mut self) -> String {
        self.child.wait().await.as_ref().map_or_else(ToString::to_string, ExitStatus::to_string)
    }

    /// Whether a signal has stopped one of them.
    pub(super) async fn is_stopped(&self) -> bool {
        self.members().await.iter().any(|member| member.is_stopped)
    }

    /// Sends SIGTERM, and waits until none is left: a launcher may exit before its server has.
    pub(super) async fn terminate(self) {
        self.signal(Signal::TERM).await;

        let deadline = Instant::now() + EXIT_TIMEOUT;
        while !self.members().await.is_empty() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        self.kill().await;
    }

    pub(super) async fn kill(self) {
        self.signal(Signal::KILL).await;
    }

    async fn signal(&self, signal: Signal) {
        for member in self.members().await {
            // Fails only if the process has exited meanwhile.
            let _ = kill_process(member.pid, signal);
        }
    }

    async fn members(&self) -> Vec<Member> {
        let group = self.group;
        let marker = self.marker.clone();
        let scan = move || {
            let names = std::fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.file_name());
            Ok(names.filter_map(|name| member(name.to_str()?.parse().ok()?, group, &marker)).collect())
        };
        blocking(scan).await.unwrap_or_default()
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        // Fails only if the group has no process left.
        let _ = kill_process_group(self.group, Signal::KILL);
    }
}

fn spawn_watchdog(marker: &str) -> io::Result<io::PipeWriter> {
    let (input, pipe) = io::pipe()?;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", WATCHDOG, "weft-watchdog", marker]).stdin(input).stdout(Stdio::null()).stderr(Stdio::null());
    shell.current_dir("/").process_group(0).spawn()?;
    Ok(pipe)
}

/// `None` for another process, and for a zombie.
fn member(pid: i32, group: Pid, marker: &str) -> Option<Member> {
    // `PID (NAME) STATE PARENT GROUP ...`
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let state = fields.next().filter(|state| *state != "Z")?;

    let has_marker = || {
        let variables = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        variables.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes())
    };
    let is_member = fields.nth(1)?.parse() == Ok(group.as_raw_nonzero().get()) || has_marker();
    is_member.then_some(Member { pid: Pid::from_raw(pid)?, is_stopped: state == "T" })
}
