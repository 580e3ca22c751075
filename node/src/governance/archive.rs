//! Ages the audit trail's archive by monotonic time, on the leader of the system group. While that node's disk is
//! critically full, the archived accesses do not grow in number, because the rest of the disk is needed for deletions.

use std::time::Duration;

use weft_core::governance::audit::AuditArchive;
use weft_core::governance::{Change, GovernAnswer, GovernAsk};
use weft_core::refusal::Refusal;

use super::leader::malformed;
use super::report::Reporter;
use crate::meta::Groups;

pub(super) async fn run(reporter: &Reporter, groups: &Groups) {
    // The archived accesses at the last tick.
    let mut accesses = None;
    loop {
        // Another leader may have counted a part of this time.
        let has_led = reporter.leads_the_cluster();
        tokio::time::sleep(Duration::from_secs(AuditArchive::TICK_S)).await;
        if !has_led || !reporter.leads_the_cluster() {
            accesses = None;
            continue;
        }

        let limit = if groups.is_packed() { accesses } else { None };
        let ticked = tick(reporter, limit).await;
        accesses = ticked.inspect_err(|refusal| tracing::debug!(%refusal, "failed to purge the audit archive")).ok();
    }
}

/// Returns the number of archived accesses.
async fn tick(reporter: &Reporter, limit: Option<u64>) -> Result<u64, Refusal> {
    let mut archive = state(reporter).await?;
    let age_s = archive.age_s + AuditArchive::TICK_S;

    // Each command purges one batch.
    let mut before = u64::MAX;
    while (1..before).contains(&(archive.accesses + archive.changes)) {
        before = archive.accesses + archive.changes;
        reporter.change(Change::AgeAuditArchive { age_s }).await?;
        if let Some(accesses) = limit
            && archive.accesses > accesses
        {
            reporter.change(Change::TrimAuditArchive { accesses }).await?;
        }
        archive = state(reporter).await?;
    }
    Ok(archive.accesses)
}

async fn state(reporter: &Reporter) -> Result<AuditArchive, Refusal> {
    match reporter.ask(GovernAsk::AuditArchive).await? {
        GovernAnswer::AuditArchive(archive) => Ok(archive),
        _ => Err(malformed("the answer is not the state of the audit archive")),
    }
}
