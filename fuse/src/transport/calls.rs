//! Requests in flight, and what a signal does to them.
//!
//! # Invariants
//! - A request gets one reply. If that was `EINTR`, its work still completes, like that of a request whose reply was
//!   lost.
//! - A caller that the signal terminates gets `EINTR` after [`FATAL_GRACE`]. A healthy cluster replies long before.
//! - A caller that handles the signal gets it only after [`HANDLED_GRACE`]. Local file systems never return `EINTR`, so
//!   programs cope badly with it, and a leader election must not cause it.
//! - A lock request is notified instead and replies by itself, because only it knows whether the lock was granted.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::request::Interrupted;

const FATAL_GRACE: Duration = Duration::from_secs(1);
/// Longer than a cluster needs to fail over from any one node.
const HANDLED_GRACE: Duration = Duration::from_secs(15);
/// Signals whose default action does not terminate a process.
const HARMLESS: [i32; 8] = [
    libc::SIGCHLD,
    libc::SIGCONT,
    libc::SIGURG,
    libc::SIGWINCH,
    libc::SIGSTOP,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
];

/// A reply that can carry an error.
pub(super) trait Fail: Send + 'static {
    fn fail(self, errno: i32);
}

/// The requests of a mount whose handler returned without a reply.
pub(super) struct Calls {
    runtime: Handle,
    waiting: Mutex<HashMap<u64, Arc<dyn Interrupt>>>,
}

/// One request and its reply, until that is sent.
pub(super) struct Call<R> {
    id: u64,
    /// The calling thread; 0 if it is in another pid namespace.
    caller: u32,
    reply: Mutex<Option<R>>,
    /// Whether it was entered in [`Calls::waiting`]. Set while `reply` is locked.
    registered: AtomicBool,
    calls: Arc<Calls>,
    interrupted: OnceLock<Interrupted>,
}

trait Interrupt: Send + Sync {
    fn interrupt(self: Arc<Self>);
}

impl Calls {
    pub(super) fn new(runtime: Handle) -> Arc<Calls> {
        Arc::new(Calls { runtime, waiting: Mutex::default() })
    }

    pub(super) fn begin<R: Fail>(self: &Arc<Calls>, id: u64, caller: u32, reply: R) -> Arc<Call<R>> {
        let reply = Mutex::new(Some(reply));
        let registered = AtomicBool::new(false);
        Arc::new(Call { id, caller, reply, registered, calls: self.clone(), interrupted: OnceLock::new() })
    }

    /// The caller of a request got a signal. If its handler is still running, fuser reports this again afterwards.
    pub(super) fn interrupt(&self, id: u64) {
        let call = self.waiting.lock().remove(&id);
        if let Some(call) = call {
            call.interrupt();
        }
    }
}

impl<R: Fail> Call<R> {
    /// Routes signals to the request's handler, which must then reply by itself.
    pub(super) fn interrupted(&self) -> Interrupted {
        self.interrupted.get_or_init(Interrupted::default).clone()
    }

    /// The reply, unless it was sent already.
    pub(super) fn take(&self) -> Option<R> {
        let reply = self.reply.lock().take();
        if reply.is_some() && self.registered.load(Ordering::Relaxed) {
            self.calls.waiting.lock().remove(&self.id);
        }
        reply
    }

    /// Called when the handler has returned: a request that still waits can be interrupted from now on. Returns whether it
    /// waits.
    pub(super) fn register(self: &Arc<Self>) -> bool {
        let reply = self.reply.lock();
        if reply.is_some() {
            self.registered.store(true, Ordering::Relaxed);
            self.calls.waiting.lock().insert(self.id, self.clone());
        }
        reply.is_some()
    }
}

impl<R: Fail> Interrupt for Call<R> {
    fn interrupt(self: Arc<Self>) {
        if let Some(interrupted) = self.interrupted.get() {
            interrupted.tell();
        }
        self.calls.runtime.clone().spawn(async move {
            let since = Instant::now();
            loop {
                tokio::time::sleep(FATAL_GRACE).await;
                // The kernel reports only the first signal, and a later one may terminate the caller.
                if self.reply.lock().is_none() || since.elapsed() >= HANDLED_GRACE || is_terminating(self.caller) {
                    break;
                }
            }
            if let Some(interrupted) = self.interrupted.get() {
                interrupted.free();
            } else if let Some(reply) = self.take() {
                tracing::debug!(id = self.id, "a signal interrupted a request; its work continues");
                reply.fail(libc::EINTR);
            }
        });
    }
}

/// Whether a thread has exited, or will as soon as it gets its reply. One in another pid namespace is assumed to
/// survive.
fn is_terminating(thread: u32) -> bool {
    thread != 0 && std::fs::read_to_string(format!("/proc/{thread}/status")).ok().is_none_or(|text| terminates(&text))
}

/// Whether `/proc/PID/status` shows a pending signal that is not handled, blocked or ignored. For a fatal signal, the
/// kernel makes SIGKILL pending in every thread.
fn terminates(status: &str) -> bool {
    let signals = |name: &str| {
        let mask = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("");
        u64::from_str_radix(mask.trim(), 16).unwrap_or(0)
    };
    let harmless = HARMLESS.iter().fold(0, |all, signal| all | 1 << (signal - 1));
    let pending = signals("SigPnd:") | signals("ShdPnd:");
    pending & !(signals("SigBlk:") | signals("SigIgn:") | signals("SigCgt:") | harmless) != 0
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const GONE: u32 = u32::MAX;

    #[derive(Clone, Default)]
    struct Errors(Arc<Mutex<Vec<i32>>>);

    impl Fail for Errors {
        fn fail(self, errno: i32) {
            self.0.lock().push(errno);
        }
    }

    /// A request whose caller has just got a signal.
    fn interrupted(caller: u32) -> (Arc<Call<Errors>>, Errors) {
        let calls = Calls::new(Handle::current());
        let errors = Errors::default();
        let call = calls.begin(7, caller, errors.clone());
        call.register();
        calls.interrupt(7);
        calls.interrupt(7);
        (call, errors)
    }

    #[tokio::test(start_paused = true)]
    async fn a_signal_ends_a_hanging_request_once() {
        let (call, errors) = interrupted(GONE);
        sleep(FATAL_GRACE * 2).await;
        assert!(call.take().is_none());
        assert_eq!(*errors.0.lock(), [libc::EINTR]);
        assert!(call.calls.waiting.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_that_may_survive_the_signal_waits_out_a_failover() {
        for caller in [std::process::id(), 0] {
            let (_call, errors) = interrupted(caller);
            sleep(HANDLED_GRACE - FATAL_GRACE).await;
            assert!(errors.0.lock().is_empty());
            sleep(2 * FATAL_GRACE).await;
            assert_eq!(*errors.0.lock(), [libc::EINTR]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_timely_reply_hides_the_signal() {
        let (call, errors) = interrupted(GONE);
        sleep(FATAL_GRACE / 2).await;
        assert!(call.take().is_some());
        sleep(FATAL_GRACE).await;
        assert!(errors.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_request_is_notified_and_replies_by_itself() {
        let calls = Calls::new(Handle::current());
        let call = calls.begin(7, GONE, Errors::default());
        let signal = call.interrupted();
        call.register();
        calls.interrupt(7);
        signal.wait().await;
        let since = Instant::now();
        signal.wait_until_freed().await;
        assert!(since.elapsed() >= FATAL_GRACE);
        assert!(call.take().is_some());
    }

    #[tokio::test]
    async fn requests_leave_the_table_with_their_reply() {
        let calls = Calls::new(Handle::current());
        let [early, late] = [7, 8].map(|id| calls.begin(id, GONE, Errors::default()));
        early.take();
        early.register();
        late.register();
        assert_eq!(calls.waiting.lock().len(), 1);
        late.take();
        assert!(calls.waiting.lock().is_empty());
    }

    #[test]
    fn an_unhandled_signal_terminates_a_thread() {
        let status = |pending: u64, handled: u64| {
            format!(
                "Name:\tmake\nSigPnd:\t{pending:016x}\nShdPnd:\t0\nSigBlk:\t0\nSigIgn:\t0\nSigCgt:\t{handled:016x}\n"
            )
        };
        let bit = |signal: i32| 1 << (signal - 1);
        assert!(terminates(&status(bit(libc::SIGKILL), !bit(libc::SIGKILL))));
        assert!(terminates(&status(bit(libc::SIGQUIT), 0)));
        assert!(!terminates(&status(bit(libc::SIGINT), bit(libc::SIGINT))));
        assert!(!terminates(&status(bit(libc::SIGTSTP), 0)), "it is only stopped");
        assert!(!terminates(&status(0, 0)));
    }
}
