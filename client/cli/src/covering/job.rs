//! The child process of one search. It gets its job as an argument and its credential on standard input, and writes to
//! the node's log.

use std::io;
use std::process::{ExitCode, Stdio};

use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use weft_client::fs::Fs;
use weft_client::governance::Change;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Credential};
use weft_dataops::governance::strict;
use zeroize::Zeroizing;

use crate::failure::{Doing, Failure};
use crate::{connect, output};

const ARGUMENT: &str = "--cover-derived-data";
/// Of each of a search's problems and warnings.
const MAX_LOGGED: usize = 20;

#[derive(Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) addr: String,
    pub(super) policy: String,
    pub(super) events: u64,
    pub(super) task: Task,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Task {
    Search,
    /// Makes the cluster's status report the policy, after a deferred search has failed.
    Report,
}

/// Does the job, if this process was started for one.
pub(crate) fn run_if_asked() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    if args.next()? != ARGUMENT {
        return None;
    }
    let job = args.next()?;

    output::log_to_stderr("warn");
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "1000") {
        tracing::warn!(%error, "the OOM killer may choose the node instead of its search");
    }

    if let Err(failure) = run(&job.to_string_lossy()) {
        tracing::warn!(cause = failure.what(), "the search for derived data failed");
        return Some(ExitCode::FAILURE);
    }
    Some(ExitCode::SUCCESS)
}

fn run(job: &str) -> Result<(), Failure> {
    let job = serde_json::from_str::<Job>(job).map_err(io::Error::from).doing("read the job")?;
    let text = Zeroizing::new(io::read_to_string(io::stdin()).doing("read the credential")?);
    let credential = Credential::parse(&text).ok_or_else(|| Failure::new("the credential is malformed"))?;

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.doing("start the runtime")?.block_on(Box::pin(job.connect_and_work(&credential)))
}

impl Job {
    pub(super) async fn run(&self, credential: &Credential) -> Result<(), Failure> {
        match self.task {
            // The search may have failed because no child can start.
            Task::Report => Box::pin(self.connect_and_work(credential)).await,
            Task::Search => self.run_in_child(credential).await,
        }
    }

    async fn run_in_child(&self, credential: &Credential) -> Result<(), Failure> {
        let doing = "start the search";
        let job = serde_json::to_string(self).map_err(io::Error::from).doing(doing)?;
        // This link works also after an upgrade has replaced the program's file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("weft").arg(ARGUMENT).arg(job).stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true);
        let mut child = command.spawn().doing(doing)?;

        if let Some(mut input) = child.stdin.take() {
            input.write_all(credential.print().as_bytes()).await.doing(doing)?;
        }

        let status = child.wait().await.doing("wait for the search")?;
        if status.success() { Ok(()) } else { Err(Failure::new(format!("the search ended with {status}"))) }
    }

    async fn connect_and_work(&self, credential: &Credential) -> Result<(), Failure> {
        let env = ClientEnv::with_credential(credential).map_err(|why| Failure::new(why.to_string()))?;
        let client = Client::connect(ConnectOptions::new([self.addr.clone()]), env).await.doing("connect")?;
        let fs = Fs::new(client, Cred::root());

        let result = match self.task {
            Task::Search => self.search(&fs).await,
            Task::Report => {
                let change = Change::MarkUncovered { policy: self.policy.clone() };
                fs.client().govern(change).await.doing("report the policy")
            }
        };
        result.and(connect::close(fs.client()).await)
    }

    async fn search(&self, fs: &Fs) -> Result<(), Failure> {
        let policy = &self.policy;
        let done = Box::pin(strict::cover_unattended(fs, policy, self.events)).await.doing("search")?;
        for text in done.problems.iter().take(MAX_LOGGED).chain(done.warnings.iter().rev().take(MAX_LOGGED)) {
            tracing::warn!(%policy, "{}", text.escape_debug());
        }

        if done.problems.is_empty() {
            return Ok(());
        }
        Err(Failure::new(format!("if its problems last, a governor must run `weft policy set {policy} --strict`")))
    }
}
