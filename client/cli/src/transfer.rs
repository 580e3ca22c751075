//! The front of `put`, `get` and `cp` on the library's transfer: its progress bar, its errors and its end.

use std::path::Path;
use std::sync::Arc;

use weft_client::fs::Fs;
use weft_dataops::transfer::{Action, Observer, Options, Transfer};

use crate::args::TransferArgs;
use crate::failure::{Doing, Failure};
use crate::interrupt::{FailureLog, until_interrupted};
use crate::output;
use crate::path::escape_path;
use crate::progress::Progress;

/// Shows the progress and the failures of a transfer.
pub(crate) struct Reporter {
    verb: &'static str,
    pub(crate) progress: Progress,
    failures: FailureLog,
}

impl Reporter {
    /// Reports a failure that does not end the transfer.
    pub(crate) fn report(&self, result: Result<(), Failure>) {
        if let Err(failure) = result {
            self.progress.suspend(|| self.failures.report(&failure));
        }
    }
}

impl Observer for Reporter {
    fn begin(&self, path: &Path, bytes: u64) {
        self.progress.begin(&escape_path(path), bytes);
    }

    fn advance(&self, bytes: u64) {
        self.progress.advance(bytes);
    }

    fn failed(&self, action: Action, error: &weft_dataops::Error) {
        let verb = match action {
            Action::List => "list",
            Action::CreateDirectory => "create directory",
            Action::SetAttributes => "set the mode and times of",
            Action::RemovePartialFile => "remove the partial file",
            _ => self.verb,
        };

        self.report(match error {
            weft_dataops::Error::Cluster(error) => Err(error.clone()).doing(verb),
            weft_dataops::Error::Local { path, source } => {
                Err(Failure::new(format!("{verb} {}: {source}", escape_path(path))))
            }
            error => Err(Failure::new(format!("{verb}: {error}"))),
        });
    }
}

/// Runs the copies that `start` begins to their end, and prints the totals. An interrupt leaves no partial file.
pub(crate) async fn run(
    fs: &Fs,
    verb: &'static str,
    how: &TransferArgs,
    start: impl AsyncFnOnce(&mut Transfer, &Reporter) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let progress = Progress::new(how.quiet || how.json);
    let reporter = Arc::new(Reporter { verb, progress, failures: FailureLog::default() });

    let mut options = Options::default();
    options.preserve = how.preserve;
    options.jobs = how.jobs.into();
    let mut transfer = Transfer::with_observer(fs.clone(), options, reporter.clone());

    let copies = until_interrupted(async {
        start(&mut transfer, &reporter).await?;
        Ok(transfer.finish().await.map_err(|_| Failure::reported()))
    });
    let finished = copies.await;
    transfer.abort().await;
    let finished = finished?;

    if how.json {
        output::json(&transfer.totals())?;
    }
    finished.and(reporter.failures.outcome())
}

/// Fails for a directory, unless the copy is recursive.
pub(crate) fn check_recursive(is_directory: bool, how: &TransferArgs, doing: String) -> Result<(), Failure> {
    if is_directory && !how.recursive {
        return Err(Failure::new(format!("{doing}: it is a directory")).hint("-r copies it recursively"));
    }
    Ok(())
}
