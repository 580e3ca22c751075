//! The leader of the system group searches for derived data whenever a strict policy needs that.
//!
//! A search holds the lineage of all results in memory. It runs in a child process, so that it neither grows nor stalls
//! the node. Searches are idempotent, so those of two leaders, or of a governor, may overlap.

mod job;
mod schedule;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_node::meta::Groups;
use weft_node::real::RealClock;
use weft_node::trust::service_account;

pub(crate) use self::job::run_if_asked;
use self::job::{Job, Task};
use self::schedule::Schedule;
use crate::failure::Failure;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds a search, and the life of its credential.
const TIMEOUT_S: u32 = 2 * 3600;
/// The pause after a search, as a multiple of its duration.
const REST_FACTOR: u32 = 10;
const MAX_REST: Duration = Duration::from_secs(3600);

/// Runs until it is dropped. `addr` is the node's own.
pub(crate) async fn run(groups: Arc<Groups>, addr: String) {
    let mut schedules = BTreeMap::<String, Schedule>::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let pending = match service_account::pending_searches(&groups) {
            Ok(pending) => pending,
            Err(refusal) => {
                tracing::debug!(%refusal, "the pending searches for derived data were not read");
                continue;
            }
        };

        let now = Instant::now();
        schedules.retain(|policy, schedule| pending.iter().any(|each| each.policy == *policy) || schedule.idle(now));

        // Earliest deadline first, so that a busy policy starves no other.
        let timed = pending.into_iter().map(|search| {
            let schedule = schedules.entry(search.policy.clone()).or_default();
            (schedule.start(search.events, now), search)
        });
        let next = timed.filter(|(start, _)| *start <= now).min_by_key(|(start, _)| *start);
        let Some((_, search)) = next else { continue };

        let schedule = schedules.entry(search.policy.clone()).or_default();
        let task = if search.is_deferred && schedule.has_failed() { Task::Report } else { Task::Search };
        let job = Job { addr: addr.clone(), policy: search.policy, events: search.events, task };
        let result = execute(&groups, &job).await;
        if let Err(failure) = &result {
            tracing::warn!(policy = %job.policy, cause = failure.what(), "derived data may be left open");
        }

        schedule.ended(job.events, result.is_ok(), Instant::now());
        tokio::time::sleep((now.elapsed() * REST_FACTOR).min(MAX_REST)).await;
    }
}

async fn execute(groups: &Groups, job: &Job) -> Result<(), Failure> {
    let credential = service_account::credential(groups, &RealClock, TIMEOUT_S);
    let credential = credential.map_err(|refusal| Failure::new(format!("issue a credential: {refusal}")))?;

    let ended = tokio::time::timeout(Duration::from_secs(TIMEOUT_S.into()), job.run(&credential)).await;
    ended.map_err(|_| Failure::new("the search timed out"))?
}
