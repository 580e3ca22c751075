//! Runs a seed in a child process: this program again, with other arguments.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A seed that runs longer than this is considered hung.
const TIMEOUT: Duration = Duration::from_secs(600);

/// How a child ended.
pub(crate) struct Finished {
    pub(crate) ok: bool,
    /// Its standard output.
    pub(crate) line: String,
    /// Its standard error.
    pub(crate) errors: String,
}

/// Runs this program with `args` and waits for it to exit.
pub(crate) fn run(args: &[String]) -> std::io::Result<Finished> {
    let child = Command::new(std::env::current_exe()?)
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    finish(child)
}

/// Waits for a child, and kills it on timeout.
fn finish(mut child: Child) -> std::io::Result<Finished> {
    let pid = child.id();
    let mut out = child.stdout.take();
    let mut err = child.stderr.take();
    let reader = std::thread::spawn(move || read_all(err.as_mut()));
    let (over, watch) = std::sync::mpsc::channel::<()>();
    let watchdog = std::thread::spawn(move || {
        let hangs = watch.recv_timeout(TIMEOUT).is_err();
        if hangs {
            // SAFETY: signals our own child, which has not been reaped: the channel would have reported that first.
            unsafe { libc::kill(pid as i32, libc::SIGKILL) };
        }
        hangs
    });
    let line = read_all(out.as_mut());
    let status = child.wait()?;
    // The watchdog may already have fired and exited.
    let _ = over.send(());
    let mut errors = reader.join().unwrap_or_default();
    // The watchdog exits by itself in either case.
    if watchdog.join().unwrap_or_default() {
        errors.push_str(&format!("killed after {} s without a result: the run hangs\n", TIMEOUT.as_secs()));
    }
    Ok(Finished { ok: status.success(), line: line.trim().to_string(), errors })
}

fn read_all(from: Option<&mut impl std::io::Read>) -> String {
    let mut bytes = Vec::new();
    if let Some(from) = from {
        // Partial output is still shown; the exit status decides the result.
        let _ = from.read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
