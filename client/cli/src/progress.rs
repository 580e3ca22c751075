//! A progress bar for long transfers, shown only on a terminal.

use std::sync::Mutex;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::output;

/// The progress of a multi-file transfer, shared by its tasks.
pub(crate) struct Progress {
    bar: ProgressBar,
    totals: Mutex<Totals>,
}

/// The files that were processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) files: u64,
    pub(crate) bytes: u64,
}

impl Progress {
    /// A bar on standard error; hidden if `quiet` or if that is not a terminal.
    pub(crate) fn new(quiet: bool) -> Progress {
        let target = if quiet || !output::stderr_is_terminal() {
            ProgressDrawTarget::hidden()
        } else {
            ProgressDrawTarget::stderr_with_hz(8)
        };

        let bar = ProgressBar::with_draw_target(Some(0), target);
        let style = ProgressStyle::with_template("{bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta} {wide_msg}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        bar.set_style(style);
        bar.enable_steady_tick(Duration::from_millis(250));
        Progress { bar, totals: Mutex::default() }
    }

    /// Adds a file of `bytes` bytes to the bar's length.
    pub(crate) fn begin(&self, name: &str, bytes: u64) {
        self.bar.inc_length(bytes);
        self.bar.set_message(name.to_string());
    }

    /// Records transferred bytes.
    pub(crate) fn advance(&self, bytes: u64) {
        self.bar.inc(bytes);
    }

    /// Updates the totals.
    pub(crate) fn count(&self, add: impl FnOnce(&mut Totals)) {
        add(&mut self.totals.lock().unwrap_or_else(std::sync::PoisonError::into_inner));
    }

    /// The totals so far.
    pub(crate) fn totals(&self) -> Totals {
        *self.totals.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Hides the bar while `say` prints.
    pub(crate) fn suspend(&self, say: impl FnOnce()) {
        self.bar.suspend(say);
    }
}

impl weft_dataops::Progress for Progress {
    fn expect(&self, bytes: u64) {
        self.bar.inc_length(bytes);
    }

    fn advance(&self, bytes: u64) {
        self.bar.inc(bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Shows how much of some work in the cluster is left, as a bar or in occasional lines.
pub(crate) struct Countdown {
    verb: &'static str,
    bar: Progress,
    left_bytes: u64,
    /// The last error that was printed, and when.
    trouble: Option<(String, tokio::time::Instant)>,
    last_line: tokio::time::Instant,
}

impl Countdown {
    /// The interval between lines where there is no terminal for a bar.
    const LINE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

    pub(crate) fn new(verb: &'static str) -> Countdown {
        let last_line = tokio::time::Instant::now();
        Countdown { verb, bar: Progress::new(false), left_bytes: 0, trouble: None, last_line }
    }

    pub(crate) fn show(&mut self, left_bytes: u64, trouble: Option<&str>) {
        // The amount grows while the groups' leaders are still counting.
        self.bar.begin(self.verb, left_bytes.saturating_sub(self.left_bytes));
        self.bar.advance(self.left_bytes.saturating_sub(left_bytes));
        self.left_bytes = left_bytes;

        if !crate::output::stderr_is_terminal() && self.last_line.elapsed() >= Countdown::LINE_INTERVAL {
            crate::output::note(format!("{} left to {}", crate::human::bytes(left_bytes), self.verb));
            self.last_line = tokio::time::Instant::now();
        }

        // An error's text may differ with each attempt.
        let is_due = |why: &&str| {
            self.trouble.as_ref().is_none_or(|(said, at)| said != why && at.elapsed() >= Countdown::LINE_INTERVAL)
        };
        if let Some(why) = trouble.filter(is_due) {
            self.bar.suspend(|| crate::output::note(format!("cannot {} some data yet: {why}", self.verb)));
            self.trouble = Some((why.into(), tokio::time::Instant::now()));
        }
    }
}
