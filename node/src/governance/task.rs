//! Background work: sends audit events, and ends grants and the pins of purged releases.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use weft_core::governance::{Change, Grant};

use super::Enforcer;
use crate::meta::Groups;
use crate::shutdown::stopped;

const INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(enforcer: Arc<Enforcer>, groups: Arc<Groups>, mut stop: watch::Receiver<bool>) {
    let report = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let now = enforcer.clock.now().secs;
            enforcer.reporter.advance(now, enforcer.rules().version);
            if let Err(refusal) = enforcer.reporter.flush().await {
                tracing::warn!(%refusal, "audit events are only in memory");
            }
            if may_expire(&enforcer.rules().grants, now, enforcer.clock.settled().secs)
                && enforcer.reporter.leads_the_cluster()
                && let Err(refusal) = enforcer.reporter.change(Change::Expire).await
            {
                tracing::debug!(%refusal, "failed to end expired grants");
            }
        }
    };
    tokio::select! {
        biased;
        () = stopped(&mut stop) => {}
        () = report => {}
        () = Box::pin(super::resend::run(&enforcer, &groups)) => {}
        () = Box::pin(super::below::reconcile(&enforcer, &groups)) => {}
        () = Box::pin(super::moves::run(&enforcer, &groups)) => {}
        () = Box::pin(super::archive::run(&enforcer.reporter, &groups)) => {}
        () = Box::pin(super::holds::follow_purges(&enforcer, &groups)) => {}
    }
}

/// Whether to propose [`Change::Expire`]. That ends for good all grants that are over `now`, so the settled time must
/// agree about each. Enforcement does not wait for it.
fn may_expire(grants: &[Grant], now: i64, settled: i64) -> bool {
    let last_end = grants.iter().map(|grant| grant.until).filter(|until| *until <= now).max();
    last_end.is_some_and(|until| until <= settled)
}

#[cfg(test)]
mod tests {
    use weft_core::ids::PrincipalId;

    use super::*;

    #[test]
    fn a_jump_of_the_clock_ends_no_grant() {
        let grants = [100, 200].map(|until| Grant { request: 1, user: PrincipalId(1), policy: "p".into(), until });
        for (now, settled, expected) in [(99, 99, false), (100, 100, true), (900, 100, false), (900, 200, true)] {
            assert_eq!(may_expire(&grants, now, settled), expected, "at {now}, settled {settled}");
        }
    }
}
