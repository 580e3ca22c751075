//! Acknowledged data reads back unchanged: after the faults stop, a fresh client reads every file and finds the last
//! acknowledged contents, or one of the possibilities left by an unknown outcome.

use std::collections::BTreeSet;

use weft_client::{Cred, Error};

use crate::run::Violation;
use crate::workload::{self, Shared};

const INVARIANT: &str = "acknowledged data reads back unchanged";

/// Reads everything back. The inner `Err` is a violation.
///
/// # Errors
/// The cluster timed out.
pub async fn check(shared: &Shared) -> Result<Result<(), Violation>, Error> {
    let (client, volume) = workload::connect().await?;
    let dir = workload::directory(&volume, workload::DIRECTORY).await?;
    let cred = Cred::root();
    let expected = shared.borrow().names.clone();
    let places = shared.borrow().places.clone();
    let place = |name: &str| places.get(&workload::worker_of(name)).copied();
    for (name, possible) in &expected {
        let found = workload::read_name(&volume, &cred, place(name).unwrap_or(dir), name).await?;
        if !possible.contains(&found) {
            let what = format!("{name}: {}", workload::differs(possible, &found));
            return Ok(Err(Violation { invariant: INVARIANT, what }));
        }
        shared.borrow_mut().faults.reads += 1;
    }
    let mut listed = BTreeSet::new();
    let mut after = None;
    loop {
        let page = volume.readdir(&cred, dir, after.clone(), 100, false).await?;
        listed.extend(page.entries.iter().map(|entry| entry.name.to_string()));
        after = page.entries.last().map(|entry| entry.name.clone()).or(after);
        if page.end {
            break;
        }
    }
    client.close().await?;
    for name in &listed {
        if !expected.get(name).is_some_and(|possible| possible.iter().any(Option::is_some)) {
            return Ok(Err(Violation { invariant: INVARIANT, what: format!("{name} is listed but should not exist") }));
        }
    }
    for (name, possible) in &expected {
        if place(name).is_none() && possible.iter().all(Option::is_some) && !listed.contains(name) {
            return Ok(Err(Violation { invariant: INVARIANT, what: format!("{name} exists but is not listed") }));
        }
    }
    Ok(Ok(()))
}
