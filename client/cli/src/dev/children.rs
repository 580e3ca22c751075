//! The node processes of a `weft dev`.

use std::fs::File;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use futures::future::{join_all, select_all};
use tokio::process::{Child, ChildStdin, Command};

use super::layout::NodeDir;
use crate::failure::{Doing, Failure};
use crate::system;

/// How long a node may take to shut down before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The node processes. Each exits when its standard input closes, so none outlives this process.
#[derive(Default)]
pub(crate) struct Children(Vec<NodeChild>);

struct NodeChild {
    place: NodeDir,
    process: Child,
    _alive: Option<ChildStdin>,
}

/// A node process that exited unexpectedly.
pub(crate) struct Ended {
    pub(crate) place: NodeDir,
    /// How it exited, phrased to follow "node N".
    pub(crate) how: String,
}

impl Children {
    /// Starts a node, which logs to a file in its directory.
    pub(crate) fn start(&mut self, place: &NodeDir) -> Result<(), Failure> {
        let doing = format!("start node {}", place.number);
        let log = File::options().create(true).append(true).open(place.log());
        let log = log.doing(format!("open {}", place.log().display()))?;

        let mut command = Command::new(std::env::current_exe().doing(&doing)?);
        // They are meant for another node.
        for (name, _) in crate::local_node::variables() {
            command.env_remove(name);
        }

        let mut process = command
            .arg("node")
            .arg("--config")
            .arg(place.config())
            .arg("--end-with-stdin")
            .stdin(Stdio::piped())
            .stdout(log.try_clone().doing(&doing)?)
            .stderr(log)
            // Ctrl-C in the terminal must reach only the parent, which stops the nodes in order.
            .process_group(0)
            .spawn()
            .doing(&doing)?;

        if let Some(pid) = process.id() {
            std::fs::write(place.pid_file(), format!("{pid}\n")).doing(&doing)?;
        }

        let alive = process.stdin.take();
        self.0.push(NodeChild { place: place.clone(), process, _alive: alive });
        Ok(())
    }

    /// Kills a node with SIGKILL.
    pub(crate) async fn kill(&mut self, number: u32) -> Result<(), Failure> {
        let Some(at) = self.0.iter().position(|child| child.place.number == number) else { return Ok(()) };
        let mut child = self.0.remove(at);
        child.process.kill().await.doing(format!("kill node {number}"))?;
        remove_pid_file(&child.place);
        Ok(())
    }

    /// A node's process id, while it runs.
    pub(crate) fn pid(&self, number: u32) -> Option<u32> {
        self.0.iter().find(|child| child.place.number == number)?.process.id()
    }

    /// Waits until a node exits; never returns if none is running.
    pub(crate) async fn ended(&mut self) -> Ended {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        let (status, at, _) = select_all(self.0.iter_mut().map(|child| Box::pin(child.process.wait()))).await;
        let child = self.0.remove(at);
        remove_pid_file(&child.place);
        Ended { how: describe(status), place: child.place }
    }

    /// Sends SIGTERM to all nodes and waits. Kills those that take too long.
    pub(crate) async fn stop(&mut self) {
        let waits = self.0.iter_mut().map(async |child| {
            if let Some(pid) = child.process.id() {
                system::terminate(pid);
            }
            if tokio::time::timeout(STOP_TIMEOUT, child.process.wait()).await.is_err() {
                tracing::warn!(node = child.place.number, "node did not stop within {STOP_TIMEOUT:?}; killing it");
            }
        });

        join_all(waits).await;
        self.kill_all().await;
    }

    /// Kills all remaining nodes.
    pub(crate) async fn kill_all(&mut self) {
        for mut child in std::mem::take(&mut self.0) {
            // It may have exited already, and nothing more can be done if the kill fails.
            let _ = child.process.kill().await;
            remove_pid_file(&child.place);
        }
    }
}

fn remove_pid_file(place: &NodeDir) {
    if let Err(error) = std::fs::remove_file(place.pid_file())
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot remove {}", place.pid_file().display());
    }
}

fn describe(status: std::io::Result<ExitStatus>) -> String {
    use std::os::unix::process::ExitStatusExt;
    match status {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("exited with code {code}"),
            (None, Some(9)) => "was killed (signal 9)".into(),
            (None, Some(signal)) => format!("was terminated by signal {signal}"),
            (None, None) => "exited".into(),
        },
        Err(error) => format!("could not be waited for: {error}"),
    }
}
