//! Sends the spool to the audit trail, and records there that an unclean stop may have lost events.

use std::sync::atomic::Ordering;
use std::time::Duration;

use weft_core::governance::audit::{Event, action};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;

use super::Enforcer;
use crate::meta::Groups;

const INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(enforcer: &Enforcer, groups: &Groups) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if enforcer.key_store.is_some() {
            enforcer.reporter.spool.mark_running().await;
        }

        let noted = note_gap(enforcer, groups).await;
        let sent = send_all(enforcer).await;
        if let Err(refusal) = noted.and(sent) {
            tracing::debug!(%refusal, "failed to send spooled audit events");
        }
    }
}

async fn note_gap(enforcer: &Enforcer, groups: &Groups) -> Result<(), Refusal> {
    let spool = &enforcer.reporter.spool;
    if !spool.owes_gap.load(Ordering::Relaxed) {
        return Ok(());
    }
    // Older nodes would store it in the other ring.
    if !groups.all().iter().any(|group| group.level().is_ok_and(|level| level >= FeatureLevel::REFERENCES)) {
        return Ok(());
    }

    let detail = format!("node {} did not stop cleanly: the records of its last minute may be incomplete", spool.node);
    spool.append(vec![event(enforcer, action::GAP, detail)]).await?;
    spool.owes_gap.store(false, Ordering::Relaxed);
    Ok(())
}

async fn send_all(enforcer: &Enforcer) -> Result<(), Refusal> {
    let reporter = &enforcer.reporter;
    let spool = &reporter.spool;
    while let Some(number) = spool.oldest() {
        match spool.read(number).await {
            Ok(batch) => {
                reporter.send(batch).await?;
                spool.remove(number).await;
            }
            Err(error) => {
                let detail = format!("node {} cannot read records that it has kept: {error}", spool.node);
                reporter.send(vec![event(enforcer, action::DROPPED, detail)]).await?;
                spool.skip(number);
            }
        }
    }
    Ok(())
}

fn event(enforcer: &Enforcer, action: &str, detail: String) -> Event {
    Event { time_ms: enforcer.clock.now().millis(), action: action.into(), detail, ..Event::default() }
}
