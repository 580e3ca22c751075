//! Ages the audit trail's archive by monotonic time, on the leader of the system group.

use std::time::Duration;

use weft_core::governance::audit::AuditArchive;
use weft_core::governance::{Change, GovernAnswer, GovernAsk};
use weft_core::refusal::Refusal;

use super::leader::malformed;
use super::report::Reporter;

pub(super) async fn run(reporter: &Reporter) {
    loop {
        // Another leader may have counted a part of this time.
        let has_led = reporter.leads_the_cluster();
        tokio::time::sleep(Duration::from_secs(AuditArchive::TICK_S)).await;

        if has_led
            && reporter.leads_the_cluster()
            && let Err(refusal) = tick(reporter).await
        {
            tracing::debug!(%refusal, "failed to purge the audit archive");
        }
    }
}

async fn tick(reporter: &Reporter) -> Result<(), Refusal> {
    let mut archive = state(reporter).await?;
    let age_s = archive.age_s + AuditArchive::TICK_S;

    // Each command purges one batch.
    let mut before = u64::MAX;
    while (1..before).contains(&(archive.accesses + archive.changes)) {
        before = archive.accesses + archive.changes;
        reporter.change(Change::AgeAuditArchive { age_s }).await?;
        archive = state(reporter).await?;
    }
    Ok(())
}

async fn state(reporter: &Reporter) -> Result<AuditArchive, Refusal> {
    match reporter.ask(GovernAsk::AuditArchive).await? {
        GovernAnswer::AuditArchive(archive) => Ok(archive),
        _ => Err(malformed("the answer is not the state of the audit archive")),
    }
}
