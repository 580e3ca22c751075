//! `weft cluster wait`: polls until the cluster is healthy.

use std::pin::pin;
use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};
use weft_client::Client;
use weft_client::health::{self, Health, Problem};

use super::status::json::FindingJson;
use super::status::text::problem_lines;
use crate::args::ConnectArgs;
use crate::connect::{close, connect_with, credential, options};
use crate::failure::Failure;
use crate::{human, output};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Caps the retries of one request, so that a cluster that stops responding is reported as such, and not by its last
/// known problems.
const REQUEST_DEADLINE: Duration = Duration::from_secs(10);

/// A shorter wait is not announced.
const QUIET_WAIT: Duration = Duration::from_secs(2);

#[derive(Serialize)]
struct WaitJson<'a> {
    healthy: bool,
    waited_ms: u128,
    /// Why the last check got no result; `null` if it got one.
    error: Option<&'a str>,
    /// As in `weft cluster status`.
    problems: Vec<String>,
    findings: Vec<FindingJson>,
}

/// Waits for up to `--timeout`, and fails with the remaining problems after that.
pub(crate) async fn run(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    let started = Instant::now();
    let limit = Duration::from_secs(to.timeout);
    let connect = async || {
        let mut options = options(to);
        options.deadline = options.deadline.min(REQUEST_DEADLINE);
        // Loaded for each attempt: `weft cluster init` may not have written it yet.
        connect_with(options, credential(to)?.as_ref()).await
    };
    let mut waiting = pin!(until_healthy(limit, connect));
    let last = match timeout(QUIET_WAIT, &mut waiting).await {
        Ok(last) => last,
        Err(_) => {
            let limit = human::millis(to.timeout * 1000);
            output::note(format!("waiting up to {limit} for `weft cluster status` to show a healthy cluster"));
            waiting.await
        }
    };

    if json {
        let health = last.as_ref().ok();
        output::json(&WaitJson {
            healthy: health.is_some_and(Health::is_healthy),
            waited_ms: started.elapsed().as_millis(),
            error: last.as_ref().err().and_then(Failure::what),
            problems: health.into_iter().flat_map(Health::blocking).map(Problem::to_string).collect(),
            findings: health.into_iter().flat_map(|health| &health.problems).map(FindingJson::from).collect(),
        })?;
    }

    match last {
        Ok(health) if health.is_healthy() && json => Ok(()),
        Ok(health) if health.is_healthy() => output::line("the cluster is healthy"),
        Ok(health) => Err(Failure::new(still_unhealthy(limit, &health))),
        Err(failure) => {
            output::note(format!("the cluster is still unreachable after {}", human::millis(to.timeout * 1000)));
            Err(failure)
        }
    }
}

/// Describes the problems that remain at a timeout.
pub(crate) fn still_unhealthy(after: Duration, health: &Health) -> String {
    let after = human::millis(after.as_secs() * 1000);
    let problems = problem_lines(health.blocking());
    format!("the cluster is still unhealthy after {after}:\n{}", problems.trim_end())
}

/// Checks the cluster until it is healthy or `limit` has passed, and returns the result of the last completed check.
///
/// Every error is retried, because the nodes, the cluster and the credential may not exist yet.
pub(crate) async fn until_healthy(
    limit: Duration,
    connect: impl AsyncFn() -> Result<Client, Failure>,
) -> Result<Health, Failure> {
    let mut last = Err(Failure::new("check the cluster's health: no response"));
    let poll = async {
        // Connecting commits a client id, so a client is kept for as long as it works.
        let mut client = None;
        loop {
            last = check(&mut client, &connect).await;
            match (&last, &client) {
                (Ok(health), Some(client)) if health.is_healthy() => return close(client).await,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };

    if let Ok(closed) = timeout(limit, poll).await {
        closed?;
    }
    last
}

/// Runs one check, connecting first if necessary. Drops the client after an error.
async fn check(
    kept: &mut Option<Client>,
    connect: &impl AsyncFn() -> Result<Client, Failure>,
) -> Result<Health, Failure> {
    let client = match kept.take() {
        Some(client) => client,
        None => connect().await?,
    };
    let state =
        health::gather(&client).await.map_err(|error| Failure::new(format!("fetch the cluster map: {error}")))?;
    *kept = Some(client);
    Ok(health::judge(&state))
}
