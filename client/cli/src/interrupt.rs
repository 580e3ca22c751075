//! Handling of Ctrl-C, SIGTERM and SIGHUP: the running command is cancelled, and can clean up.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::OptionFuture;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{Doing, Failure};
use crate::system;

/// The signals that ask the process to stop.
pub(crate) struct Interrupts {
    ctrl_c: Signal,
    terminate: Signal,
    /// `None` under `nohup`.
    hangup: Option<Signal>,
}

impl Interrupts {
    /// Installs handlers in place of the default action, which would terminate the process.
    pub(crate) fn take() -> Result<Interrupts, Failure> {
        let take = |kind| signal(kind).doing("install signal handlers");
        let hangup = (!system::ignores_hangup()).then(|| take(SignalKind::hangup())).transpose()?;
        Ok(Interrupts { ctrl_c: take(SignalKind::interrupt())?, terminate: take(SignalKind::terminate())?, hangup })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            biased;
            _ = self.ctrl_c.recv() => {}
            _ = self.terminate.recv() => {}
            Some(_) = OptionFuture::from(self.hangup.as_mut().map(Signal::recv)) => {}
        }
    }
}

/// Runs a command to completion, or drops its future on an interrupt.
pub(crate) async fn until_interrupted<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut interrupts = Interrupts::take()?;
    tokio::select! {
        biased;
        () = interrupts.next() => Err(Failure::interrupted()),
        result = work => result,
    }
}

/// Records non-fatal failures, so that the command still exits with code 1.
#[derive(Default)]
pub(crate) struct FailureLog(AtomicBool);

impl FailureLog {
    /// Prints and records a failure.
    pub(crate) fn report(&self, failure: &Failure) {
        crate::output::failure(failure);
        self.0.store(true, Ordering::Relaxed);
    }

    /// Fails if any failure was recorded.
    pub(crate) fn outcome(&self) -> Result<(), Failure> {
        if self.0.load(Ordering::Relaxed) { Err(Failure::reported()) } else { Ok(()) }
    }
}
